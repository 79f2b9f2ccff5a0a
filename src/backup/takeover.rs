//! Decides which earlier clusters a restored cluster *claims* to replace, and which of their writes may be lost.
//!
//! Both depend on the [`Kind`] of the restore. The result is stored in the new timeline's [forks](crate::raft::timeline::forks). When a
//! server of an earlier cluster meets the new cluster, the [recovery rule](crate::recovery::rule) reads those forks.
//!
//! Each fork has a [`Consent`], which names the earlier timeline's writes that may be lost: nothing, the *lost suffix* (its
//! last writes before a disaster), or all later writes. A fork can also be marked as unclaimed. A cluster's *family* is the cluster itself
//! and the clusters that it claims.
//!
//! # Example
//! Cluster A runs on the `auto` members a, b and c, with continuous backups. Its last backup ends at entry 300, and its shipped log at
//! entry 360. All three machines go down when A has writes up to entry 365, all in one term. Cluster B is then restored in one of these
//! ways. Later c restarts alone, with its data:
//!
//! | B is restored | kind | B has A up to | accepted loss | c then |
//! |---|---|---|---|---|
//! | from the backup, into an empty directory on a spare machine d | `Copy` | 300 | no claim | ignores B |
//! | automatically, by a and b, whose disks are empty | `SelfRestore` | 360 | none | keeps its data, and takes no write |
//! | with `--latest --rejoin`, into empty directories on a and b | `Rejoin` | 360 | the suffix | joins B, and reports the lost writes |
//! | from the backup, over the directories of a and b | `Rollback` | 300 | all writes | joins B |
//! | with `--latest`, over the directories of a and b | `Latest` | 360 | the suffix | joins B, and reports the lost writes |
//!
//! Before B first serves, it [checks](Takeover::confirmation) in the backup store that A has stopped. `Copy` and `Rollback` skip this
//! check.
//!
//! Now suppose that the operator repeats the first restore on d, over the directory of the copy B, and gets cluster C. That is a rollback
//! of B. [`Takeover::forks`] first claims both B and the backup's cluster A. But the operator gave no `--rejoin`, and A is not in B's
//! family, so [`Takeover::limit_claims`] withdraws the claim on A. C replaces B, and is still only a copy of A.
//!
//! # The steps of a restore
//! 1. A constructor chooses the kind, from the options and the data directory.
//! 2. With `--latest`, [`Takeover::of_latest`] may turn a `Rollback` into `Latest`. This needs the backup store, which is read later.
//! 3. [`Takeover::inherit`] adds the claims of the clusters that the operator gives up.
//! 4. [`Takeover::forks`] builds the new forks, all as claims. They are merged with the forks of the backup's timeline.
//! 5. [`Takeover::limit_claims`] withdraws the unintended claims. It comes last, because it also applies to the backup's own forks.

use std::path::Path;
use std::sync::Arc;

use super::catalog::Catalog;
use super::ends::StoreContent;
use crate::config::RestoreOptions;
use crate::error::Result;
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, Timeline, TimelinePoint};
use crate::proto::recovery::VerdictFile;
use crate::proto::recovery::confirmation::Cause;
use crate::proto::recovery::{Confirmation, Resolution};
use crate::raft::timeline::forks::{self, ForkKind};
use crate::storage::{dir, verdict_file};
use crate::util::shortage::if_usable;

/// The kinds of restore. Each determines which clusters the new cluster claims, and which of their writes may be lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An operator's restore without `--rejoin` that is not a rollback. It claims nothing.
    Copy,
    /// An automatic restore. It claims the backup's cluster, and no write may be lost.
    SelfRestore,
    /// An operator's restore with `--rejoin`, into a directory that belongs to no cluster. It claims the backup's cluster, whose lost
    /// suffix is accepted.
    Rejoin,
    /// An operator's restore over a cluster's data directory. Besides the backup's cluster, it claims the directory's cluster, inherits the
    /// claims of that cluster, and gives up all of that cluster's later writes.
    Rollback(Directory),
    /// Like `Rollback`, but restores the latest state of the cluster `source`. The operator does not mean to undo writes of `source`, so
    /// only its lost suffix is accepted.
    Latest { directory: Directory, source: u64 },
    /// A recovery from a backup. It claims all clusters that the recovery has found. It accepts the loss of the source's suffix, and of the
    /// writes of the diverged clusters that the operator has rejected.
    RecoveryFromBackup,
    /// Like `RecoveryFromBackup`, but from a surviving server. That server followed its cluster's leaders until the disaster, so the
    /// accepted suffix excludes writes of later terms.
    RecoveryFromServer,
}

/// The directory over which an operator restores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directory {
    Client,
    Server,
    /// A standalone member's directory, restored without `--rejoin` but with [its own member list](has_own_list). Only this member's family
    /// is claimed, so that a repeated trial of a backup stays a copy of the backup's cluster.
    ListedMember,
}

/// The kind of a restore and the operator's decisions, from which the new cluster's claims follow.
#[derive(Clone)]
pub(crate) struct Takeover {
    kind: Kind,
    /// The clusters whose writes the operator gives up by restoring over their directories, for example after an empty start. The id of the
    /// backup's cluster may be among them: a standalone cluster that starts empty with the same flags gets the same id.
    pub(super) given_up: Vec<u64>,
    /// The operator's decision: the forks from the timelines to replace and, in a recovery, the [watermarks](super::watch) that must not
    /// advance.
    resolution: Resolution,
    /// The content of the backup store when a recovery was planned. It is not read again, because the store may hang.
    pub(super) store: Option<Arc<StoreContent>>,
}

/// The cluster in whose directory an operator restores.
pub(crate) struct Previous {
    pub cluster_id: u64,
    pub forks: Vec<Fork>,
    pub has_server: bool,
}

impl Previous {
    /// Reads the forks of the cluster `cluster_id` from the directory `member`, and merges them with `known`. A client has no such
    /// directory, so it has only the `known` forks.
    pub fn read(member: &Path, cluster_id: u64, known: &[Fork]) -> Result<Previous> {
        let stored = verdict_file::read(member, cluster_id)?.timeline.unwrap_or_default().forks;
        Ok(Previous { cluster_id, forks: forks::merged(&[&stored, known]), has_server: member.exists() && !dir::is_removed(member) })
    }
}

impl Takeover {
    fn new(kind: Kind) -> Takeover {
        Takeover { kind, given_up: Vec::new(), resolution: Resolution::default(), store: None }
    }

    pub fn copy() -> Takeover {
        Takeover::new(Kind::Copy)
    }

    pub fn self_restore() -> Takeover {
        Takeover::new(Kind::SelfRestore)
    }

    pub fn recovery(resolution: Resolution, store: Option<Arc<StoreContent>>, is_from_backup: bool) -> Takeover {
        Takeover { resolution, store, ..Takeover::new(if is_from_backup { Kind::RecoveryFromBackup } else { Kind::RecoveryFromServer }) }
    }

    /// An operator's restore with `--rejoin`. It is a rollback if the directory belongs to a `previous` cluster.
    pub fn rejoin(previous: Option<Previous>) -> Takeover {
        match previous {
            Some(previous) => Takeover::rollback(&previous, if previous.has_server { Directory::Server } else { Directory::Client }),
            None => Takeover::new(Kind::Rejoin),
        }
    }

    fn rollback(previous: &Previous, directory: Directory) -> Takeover {
        // Inherit the previous cluster's claims: this may be a second rollback to another revision, before all servers have heard of the
        // first. In the fork from the previous cluster itself, timeline 0 stands for all of its timelines.
        let inherited = previous.forks.iter().filter(|fork| fork.is_claim()).map(Fork::inherited);
        let forks: Vec<Fork> = [Fork::replacing(previous.cluster_id, 0, Consent::All)].into_iter().chain(inherited).collect();
        let given_up = forks.iter().filter(|fork| fork.consent() == Consent::All).map(|fork| fork.cluster_id).collect();
        Takeover { given_up, resolution: Resolution { forks, ..Resolution::default() }, ..Takeover::new(Kind::Rollback(directory)) }
    }

    /// An operator's restore of a standalone member into the directory `member`.
    pub(super) fn of_member(member: &Path, options: &RestoreOptions) -> Result<Takeover> {
        // A damaged identity must not prevent a restore.
        let identity = if_usable(dir::identity_in(member))?.flatten();
        // Even without `--rejoin`, this is a rollback if the member was not removed, and the options describe its cluster.
        let is_rollback = match &identity {
            Some(identity) if !dir::is_removed(member) => {
                has_own_list(&verdict_file::read(member, identity.cluster_id)?, identity, options)
            }
            _ => false,
        };
        if !options.rejoin && !is_rollback {
            return Ok(Takeover::copy());
        }
        let previous = identity.map(|identity| Previous::read(member, identity.cluster_id, &[])).transpose()?;
        Ok(match previous {
            Some(previous) if !options.rejoin => Takeover::rollback(&previous, Directory::ListedMember),
            previous => Takeover::rejoin(previous),
        })
    }

    /// Adjusts this takeover for a restore of the latest state of the cluster `source`. `has_log` says whether that cluster shipped its
    /// log.
    ///
    /// An operator who asks for the latest state does not mean to give up writes of `source`, so a [`Kind::Rollback`] becomes
    /// [`Kind::Latest`]. The exception is a restore over a server's data without a shipped log. The latest state is then only the last
    /// backup, and replacing the server's data with it is still a rollback.
    pub(super) fn of_latest(&self, source: u64, has_log: bool) -> Takeover {
        let mut adjusted = self.clone();
        if let Kind::Rollback(directory) = self.kind
            && (has_log || directory == Directory::Client)
        {
            adjusted.resolution.forks.retain(|fork| fork.cluster_id != source);
            adjusted.kind = Kind::Latest { directory, source };
        }
        adjusted
    }

    fn cause(&self) -> Cause {
        match self.kind {
            Kind::Copy | Kind::Rejoin | Kind::Rollback(_) | Kind::Latest { .. } => Cause::ManualRestore,
            Kind::SelfRestore => Cause::SelfRestore,
            Kind::RecoveryFromBackup | Kind::RecoveryFromServer => Cause::Recovery,
        }
    }

    pub fn is_manual(&self) -> bool {
        self.cause() == Cause::ManualRestore
    }

    pub(super) fn is_recovery(&self) -> bool {
        self.cause() == Cause::Recovery
    }

    /// The forks that an operator has decided on.
    pub(super) fn decided_forks(&self) -> &[Fork] {
        &self.resolution.forks
    }

    /// The forks that the restore adds to the new timeline:
    ///
    /// - one from `parent`, the restored state, whose last entry has `term`;
    /// - those that the operator has decided on;
    /// - one for each timeline in `replaced`, whose backups in the store the new timeline supersedes.
    ///
    /// [`limit_claims`](Self::limit_claims) may then withdraw some of their claims.
    pub(crate) fn forks(&self, parent: TimelinePoint, term: u64, replaced: &[TimelinePoint]) -> Vec<Fork> {
        let consent = if self.kind == Kind::SelfRestore { Consent::None } else { Consent::LostSuffix };
        // `covers_later_terms` extends the accepted suffix to writes of terms after `term`: a backup may predate any number of elections.
        let parent = Fork { covers_later_terms: self.kind != Kind::RecoveryFromServer, ..Fork::at(parent, term, consent) };
        let replaced = replaced.iter().map(|point| Fork::replacing(point.cluster_id, point.timeline, Consent::None));
        [parent].into_iter().chain(self.resolution.forks.iter().copied()).chain(replaced).collect()
    }

    /// Inherits the claims of the clusters that the operator gives up. `stored` has the forks in each cluster's backups, which may include
    /// claims that the data directory does not know yet.
    pub(super) fn inherit<'a>(&mut self, stored: impl Iterator<Item = (u64, &'a [Fork])>) {
        let of_given_up = stored.filter(|(cluster_id, _)| self.given_up.contains(cluster_id)).flat_map(|(_, forks)| forks);
        // `Latest` inherits no claim on its `source`, because such a claim could give up all writes of `source`.
        let claims =
            of_given_up.filter(|fork| fork.is_claim() && !matches!(self.kind, Kind::Latest { source, .. } if source == fork.cluster_id));
        let inherited: Vec<Fork> = claims.map(Fork::inherited).collect();
        self.resolution.forks = forks::merged(&[&self.resolution.forks, &inherited]);
    }

    /// Withdraws unintended claims from the `forks` of a timeline that continues the cluster `source`:
    ///
    /// - A cluster that is restored as a mere copy claims nothing.
    /// - No restore claims one of the `strangers` merely because it supersedes that cluster's backups. The strangers are the clusters in
    ///   the backup store that are unrelated to `source`.
    /// - A rollback without `--rejoin` claims only the directory's own family, if `source` is outside that family.
    pub(crate) fn limit_claims(&self, forks: &mut [Fork], source: u64, strangers: &[u64]) {
        // The directory's own family: its cluster, and the clusters whose claims were inherited.
        let is_in_family = |id: u64| self.given_up.contains(&id) || self.resolution.forks.iter().any(|fork| fork.cluster_id == id);
        let is_rollback_without_rejoin =
            matches!(self.kind, Kind::Rollback(Directory::ListedMember) | Kind::Latest { directory: Directory::ListedMember, .. });
        let is_source_foreign = is_rollback_without_rejoin && !is_in_family(source);
        // `Automatic` is a claim without an operator's consent or decision, such as one for a timeline whose backups are superseded.
        let is_on_stranger = |fork: &Fork| strangers.contains(&fork.cluster_id) && fork.kind() == ForkKind::Automatic;
        let is_outside_family = |fork: &Fork| is_source_foreign && !is_in_family(fork.cluster_id);
        forks::disclaim(forks, |fork| self.kind == Kind::Copy || is_on_stranger(fork) || is_outside_family(fork));
    }

    /// The conditions for the first start of the cluster with this timeline: the watermarks that must not have advanced by then. A
    /// *watermark* is a timeline's last sign of life in a backup store. `stores` are the backup stores that the restore has read.
    pub(super) fn confirmation(&self, timeline: &Timeline, stores: &[Catalog]) -> Confirmation {
        // A claimed cluster must have stopped, unless the operator has given up all its writes. The strongest consent counts, in the order
        // `Unclaimed`, `None`, `LostSuffix`, `All`.
        let must_have_stopped = |cluster_id: u64| {
            let consents = timeline.forks.iter().filter(|fork| fork.cluster_id == cluster_id).map(Fork::consent);
            matches!(consents.max(), Some(Consent::None | Consent::LostSuffix))
        };
        let watermarks = if self.is_recovery() {
            self.resolution.watermarks.clone()
        } else {
            stores.iter().flat_map(Catalog::watermarks).filter(|watermark| must_have_stopped(watermark.cluster_id)).collect()
        };
        Confirmation { cause: self.cause().into(), watermarks }
    }
}

/// Whether the restore's options describe the cluster of the member in the directory. They must keep the member's peer URL, and also either
/// its name or one of its peers. Only `auto` members have these URLs in `stored`; for other members the name alone decides.
fn has_own_list(stored: &VerdictFile, identity: &dir::Identity, options: &RestoreOptions) -> bool {
    let Ok(config) = options.bootstrap_config() else { return false };
    let own_urls: Vec<String> = config.advertised_peer_urls(&[]).iter().map(ToString::to_string).collect();
    let listed = config.initial_members().unwrap_or_default().into_iter().flat_map(|(_, urls)| urls).map(|url| url.to_string());

    let has_moved = !own_urls.is_empty() && !stored.peer_urls.is_empty() && !own_urls.iter().any(|url| stored.peer_urls.contains(url));
    let keeps_peer = listed.filter(|url| !own_urls.contains(url)).any(|url| stored.voters.contains_key(&url));
    !has_moved && (options.name == identity.name || keeps_peer)
}
