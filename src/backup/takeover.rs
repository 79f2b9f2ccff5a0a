//! The claims of a restored cluster on the clusters before it, which depend on who has asked for the restore.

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

/// The kinds of restore, each with its claim and the writes that it may leave behind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// By hand, without `--rejoin`, and no rollback. It claims nothing.
    Copy,
    /// Claims the backup's cluster, and may lose no write.
    SelfRestore,
    /// By hand, with `--rejoin`, into a directory of no cluster. Claims the backup's cluster, and may lose the suffix of its timeline.
    Rejoin,
    /// By hand, over a directory of a cluster. Also claims that cluster and its claims, and gives up all of its writes.
    Rollback(Directory),
    /// The same, but for the latest state of the cluster `source`. Nothing of that is meant to be undone, so it may lose only a suffix.
    Latest { directory: Directory, source: u64 },
    /// Claims all sides. It may lose the suffix of its source's timeline, and the sides that the operator has chosen against.
    RecoveryFromBackup,
    /// The same, from a survivor. That had followed its cluster's leaders until the disaster, so the suffix includes no later term.
    RecoveryFromServer,
}

/// The directory over which an operator restores.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Directory {
    Client,
    Server,
    /// That of a member, with its own list and without `--rejoin`. The claim covers only this member's family, so that a repeated trial of
    /// a backup stays a copy.
    ListedMember,
}

/// The circumstances of a restore.
#[derive(Clone)]
pub(crate) struct Takeover {
    kind: Kind,
    /// The clusters over whose directories an operator restores, as after an empty start. A standalone one may have the source's id.
    pub(super) given_up: Vec<u64>,
    resolution: Resolution,
    /// The backup store as a recovery's survey has read it. It is not read again, because it may hang.
    pub(super) store: Option<Arc<StoreContent>>,
}

/// The cluster in whose directory an operator restores.
pub(crate) struct Previous {
    pub cluster_id: u64,
    pub forks: Vec<Fork>,
    pub has_server: bool,
}

impl Previous {
    /// The cluster `cluster_id`, as the directory `member` knows it. A client has only the `known` forks.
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

    /// An operator's restore that makes a claim.
    pub fn rejoin(previous: Option<Previous>) -> Takeover {
        match previous {
            Some(previous) => Takeover::rollback(&previous, if previous.has_server { Directory::Server } else { Directory::Client }),
            None => Takeover::new(Kind::Rejoin),
        }
    }

    fn rollback(previous: &Previous, directory: Directory) -> Takeover {
        // The operator may be trying another revision, before all servers have heard of the first rollback.
        let inherited = previous.forks.iter().filter(|fork| fork.is_claim()).map(Fork::inherited);
        let forks: Vec<Fork> = [Fork::replacing(previous.cluster_id, 0, Consent::All)].into_iter().chain(inherited).collect();
        let given_up = forks.iter().filter(|fork| fork.consent() == Consent::All).map(|fork| fork.cluster_id).collect();
        Takeover { given_up, resolution: Resolution { forks, ..Resolution::default() }, ..Takeover::new(Kind::Rollback(directory)) }
    }

    /// An operator's restore of a standalone member into the directory `member`.
    pub(super) fn of_member(member: &Path, options: &RestoreOptions) -> Result<Takeover> {
        // A damaged identity must not prevent a restore.
        let identity = if_usable(dir::identity_in(member))?.flatten();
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

    /// These circumstances for a restore of the latest state of the cluster `source`. That rolls the cluster back only if a server's data
    /// is exchanged for the last of its scheduled backups.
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

    /// The new forks of a timeline that continues `parent` after an entry of `term`, and is put in the place of the `replaced` backups.
    pub(crate) fn forks(&self, parent: TimelinePoint, term: u64, replaced: &[TimelinePoint]) -> Vec<Fork> {
        let consent = if self.kind == Kind::SelfRestore { Consent::None } else { Consent::LostSuffix };
        let parent = Fork { covers_later_terms: self.kind != Kind::RecoveryFromServer, ..Fork::at(parent, term, consent) };
        let replaced = replaced.iter().map(|point| Fork::replacing(point.cluster_id, point.timeline, Consent::None));
        [parent].into_iter().chain(self.resolution.forks.iter().copied()).chain(replaced).collect()
    }

    /// Adds the claims of the clusters that the operator gives up, from their `stored` forks. A directory may not know them yet.
    pub(super) fn inherit<'a>(&mut self, stored: impl Iterator<Item = (u64, &'a [Fork])>) {
        let of_given_up = stored.filter(|(cluster_id, _)| self.given_up.contains(cluster_id)).flat_map(|(_, forks)| forks);
        let claims =
            of_given_up.filter(|fork| fork.is_claim() && !matches!(self.kind, Kind::Latest { source, .. } if source == fork.cluster_id));
        let inherited: Vec<Fork> = claims.map(Fork::inherited).collect();
        self.resolution.forks = forks::merged(&[&self.resolution.forks, &inherited]);
    }

    /// Withdraws the claims that the operator has not made from the forks of a timeline that continues the cluster `source`. A successor
    /// makes none on `strangers` whose backups it merely replaces.
    pub(crate) fn limit_claims(&self, forks: &mut [Fork], source: u64, strangers: &[u64]) {
        let is_previous = |id: u64| self.given_up.contains(&id) || self.resolution.forks.iter().any(|fork| fork.cluster_id == id);
        let is_implied =
            matches!(self.kind, Kind::Rollback(Directory::ListedMember) | Kind::Latest { directory: Directory::ListedMember, .. });
        let is_foreign = is_implied && !is_previous(source);
        let is_unintended = |fork: &Fork| strangers.contains(&fork.cluster_id) && fork.kind() == ForkKind::Automatic;
        forks::disclaim(forks, |fork| self.kind == Kind::Copy || is_unintended(fork) || (is_foreign && !is_previous(fork.cluster_id)));
    }

    /// The conditions for the first start of the cluster with this timeline, given the stores that the restore has read.
    pub(super) fn confirmation(&self, timeline: &Timeline, stores: &[Catalog]) -> Confirmation {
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

/// Whether the options describe the cluster of the member in the directory: they keep its peer URL, and its name or one of its peers.
/// Only `auto` members store those URLs.
fn has_own_list(stored: &VerdictFile, identity: &dir::Identity, options: &RestoreOptions) -> bool {
    let Ok(config) = options.bootstrap_config() else { return false };
    let own_urls: Vec<String> = config.advertised_peer_urls(&[]).iter().map(ToString::to_string).collect();
    let listed = config.initial_members().unwrap_or_default().into_iter().flat_map(|(_, urls)| urls).map(|url| url.to_string());

    let has_moved = !own_urls.is_empty() && !stored.peer_urls.is_empty() && !own_urls.iter().any(|url| stored.peer_urls.contains(url));
    let keeps_peer = listed.filter(|url| !own_urls.contains(url)).any(|url| stored.voters.contains_key(&url));
    !has_moved && (options.name == identity.name || keeps_peer)
}
