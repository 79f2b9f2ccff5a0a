//! Keeps a cluster that has started empty from serving in the place of an older one with the same flags.
//!
//! Ids are derived from the flags, so a member that loses its disk bootstraps its first cluster again. The members of the real cluster keep
//! calling it, and name the [incarnation](crate::storage::dir) that it had. Such a caller is a [`Witness`].
//!
//! | the witness | this member |
//! |---|---|
//! | has a leader; or has never run in this cluster, which lists it or has no write | stops for good |
//! | has run in this cluster with another directory, and this cluster has writes | goes on, because either directory may be the newer one |
//! | any other | is [suspended](super::node_controls) until the witness falls silent, and then warns |
//!
//! For example, a starts alone, and is grown to a, b and c. It loses its disk, and starts alone again. While it
//! [listens](OlderCluster::listen), b calls it, so it stops before it has served a client. Had the cluster been recreated on purpose, and
//! b been switched on by mistake a month later, a would serve again once b is stopped.
//!
//! A survivor that was forced into a new cluster calls nobody, so this member [asks](OlderCluster::ask_absent_members) for it.
//!
//! # Invariants
//! - A cluster that was restored, or whose membership has changed since its bootstrap, is never affected.
//! - While users are on, a witness must have a pass, or have refused this member at an address of the membership. The older cluster has
//!   another key, so a pass takes root's password in both sides' settings.
//! - A stop, a suspension and the warning outlast a restart. The file [`MARK`] has the witness's id, `suspended` or `seen`, respectively.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::context::{Health, Mark, MemberContext};
use crate::error::{Error, Missing, Result};
use crate::net::peer::unary::known_members_at;
use crate::proto::stream::Hello;
use crate::storage::files;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// The name of the file in the member's directory.
const MARK: &str = "older-cluster";

/// The election timeouts without a call after which a witness counts as gone.
const SILENCE_TIMEOUTS: u32 = 10;

const SUSPENDED: &str = "this member has started empty, but another member still knows it with earlier data";

/// A member that expects this one to have another data directory.
#[derive(Clone, Copy, Default)]
struct Witness {
    id: u64,
    /// Whether its word stops this member for good.
    is_proof: bool,
}

pub(crate) struct OlderCluster {
    ctx: Arc<MemberContext>,
    /// Sent at each call of a witness. `None` unless the member is suspended.
    witness: watch::Sender<Option<Witness>>,
    /// Whether a suspension has ended.
    was_seen: AtomicBool,
    refusers: Mutex<BTreeSet<u64>>,
    ignored: LogLimiter,
}

/// Reads the mark in a member's directory.
///
/// # Errors
/// `DataMissing` if the member has stopped for good; `Io`.
pub(crate) fn read_mark(member: &Path) -> Result<Option<Mark>> {
    let path = member.join(MARK);
    let Some(content) = files::read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };
    match String::from_utf8_lossy(&content).trim() {
        "suspended" => Ok(Some(Mark::Suspended)),
        "seen" => Ok(Some(Mark::Seen)),
        witness => Err(stopped(witness, Some(member))),
    }
}

/// Lets the member in a directory serve again.
///
/// # Errors
/// `Io`.
pub(crate) fn dismiss(member: &Path) -> Result<()> {
    let path = member.join(MARK);
    files::if_existing(std::fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err))
}

fn stopped(witness: &str, member: Option<&Path>) -> Error {
    let mark = member.unwrap_or(Path::new("member")).join(MARK);
    let what = format!(
        "this member has started empty, but member {witness} knows it with earlier data. If its disk is only late, mount it. If the disk \
         is lost, keep this member stopped until it is added to the older cluster again, and then start it with \
         --initial-cluster-state=existing and another data directory; if that cluster has no quorum, first start its survivor with \
         --force-new-cluster (docs/recovery.md). This directory has any writes since the empty start. To keep them and give up the older \
         cluster, stop that cluster's members for good, and remove {}",
        mark.display()
    );
    Error::DataMissing { missing: Missing::Everything, what }
}

impl OlderCluster {
    pub(super) fn new(ctx: Arc<MemberContext>) -> Arc<OlderCluster> {
        let mark = ctx.options.older_cluster;
        let guard = OlderCluster {
            ctx,
            witness: watch::Sender::new(None),
            was_seen: AtomicBool::new(mark == Some(Mark::Seen)),
            refusers: Mutex::default(),
            ignored: LogLimiter::default(),
        };
        if mark == Some(Mark::Suspended) {
            guard.suspend(Witness::default());
        }
        Arc::new(guard)
    }

    /// Whether the cluster has the members that its flags have bootstrapped it with. The ids of embedded nodes are random.
    fn is_as_bootstrapped(&self) -> bool {
        let ctx = &self.ctx;
        let is_initial = ctx.raft.metrics().borrow_watched().membership_config.log_id().is_some_and(|id| id.index == 0);
        is_initial && !ctx.identity.joined && !ctx.controls.is_embedded()
    }

    /// Notes that a member of this cluster has refused a call of this one.
    pub(super) fn note_refuser(&self, id: u64) {
        if self.is_as_bootstrapped() {
            lock(&self.refusers).insert(id);
        }
    }

    /// Examines a call that the peer port has refused.
    pub fn note_refused(&self, hello: &Hello) {
        let ctx = &self.ctx;
        let own = &ctx.identity;
        let stored = ctx.machine.applied().membership;
        let is_member = |id| stored.membership().get_node(&id).is_some();
        // A restore or a recovery may have changed the id of the caller's cluster, and a replacement the id of this member.
        let is_of_flags = |cluster| cluster == own.cluster_id || Some(cluster) == ctx.options.sha256_cluster_id;
        let is_meant =
            [hello.cluster, hello.first_cluster].into_iter().any(is_of_flags) && (hello.to == own.member_id || !is_member(hello.to));
        let expects_other_data = hello.to_incarnation != 0 && hello.to_incarnation != own.incarnation;
        // Before the first election, `refusals` stops the member.
        let has_had_leader = ctx.machine.applied_log_id().is_some_and(|id| id.index > 0);
        if !is_meant || !expects_other_data || !has_had_leader || !self.is_as_bootstrapped() {
            return;
        }
        let is_connected = ctx.network.transport.get(hello.from).is_some_and(|link| link.is_connected());
        if !ctx.accepted_keys().admit(hello) && (is_connected || !lock(&self.refusers).contains(&hello.from)) {
            if self.ignored.admit().is_some() {
                tracing::warn!("a caller claims to know this member with earlier data, but is ignored, because it knows no secret");
            }
            return;
        }

        let has_run_here = lock(&ctx.machine.members).incarnation(hello.from).is_some();
        let has_writes = ctx.store().revision() > 1;
        if !has_run_here || !has_writes {
            let is_proof = hello.has_leader || (!has_run_here && (is_member(hello.from) || !has_writes));
            self.suspend(Witness { id: hello.from, is_proof });
        }
    }

    /// Polls the initial members that have never run in this cluster, in case one serves a cluster that descends from an older one.
    pub(super) async fn ask_absent_members(self: Arc<Self>) {
        let ctx = &self.ctx;
        let transport = &ctx.network.transport;
        // The first answer must arrive before the first election.
        sleep(ctx.options.heartbeat).await;
        while self.is_as_bootstrapped() {
            let stored = ctx.raft.metrics().borrow_watched().membership_config.clone();
            let is_absent = |id: u64| id != ctx.id() && lock(&ctx.machine.members).incarnation(id).is_none();
            let absent: Vec<_> = stored.nodes().filter(|(id, _)| is_absent(**id)).collect();
            if absent.is_empty() {
                return;
            }

            for (&id, member) in absent {
                if !transport.get(id).is_some_and(|link| link.is_connected())
                    && let Some(url) = member.peer_urls.first()
                    && let Ok(reply) = known_members_at(url, transport.connector()).await
                    && reply.timeline.and_then(|timeline| timeline.first_cluster(reply.cluster_id)) == Some(ctx.identity.cluster_id)
                    && self.is_as_bootstrapped()
                    && is_absent(id)
                {
                    return self.suspend(Witness { id, is_proof: true });
                }
            }
            sleep(2 * ctx.options.election_timeout).await;
        }
    }

    fn suspend(&self, witness: Witness) {
        self.ctx.controls.set_older_cluster(Some(SUSPENDED.into()));
        self.witness.send_modify(|last| *last = last.filter(|last| last.is_proof).or(Some(witness)));
    }

    /// Whether this is the only member of a cluster without a write, as it would be after the loss of its disk.
    pub fn may_have_lost_its_cluster(&self) -> bool {
        self.is_as_bootstrapped() && self.ctx.votes_alone() && self.ctx.store().revision() == 1
    }

    /// Waits until any member that still lists this one has dialed it again.
    ///
    /// # Errors
    /// The failure of the member, if it stops meanwhile.
    pub async fn listen(&self) -> Result<()> {
        let mut health = self.ctx.health.subscribe();
        let failed = health.wait_for(|health| matches!(health, Health::Failed(_)));
        let _ = timeout(self.ctx.network.transport.redial_time(), failed).await;
        if let Health::Failed(error) = &*health.borrow() { Err(error.clone()) } else { Ok(()) }
    }

    /// Stores each suspension, and ends it or stops the member.
    pub(super) async fn run(self: Arc<Self>) {
        let ctx = &self.ctx;
        let mut calls = self.witness.subscribe();
        while calls.wait_for(Option::is_some).await.is_ok() {
            tracing::error!("{SUSPENDED}: it answers only serializable reads until that member is stopped");
            self.store("suspended").await;

            loop {
                let witness = calls.borrow_and_update().unwrap_or_default();
                if witness.is_proof {
                    let id = format!("{:x}", witness.id);
                    self.store(&id).await;
                    return ctx.fail(stopped(&id, ctx.options.member_dir.as_deref()));
                }
                if timeout(SILENCE_TIMEOUTS * ctx.options.election_timeout, calls.changed()).await.is_err() {
                    break;
                }
            }

            tracing::warn!("the member that knew this one with earlier data no longer calls: this member serves again");
            self.witness.send_replace(None);
            ctx.controls.set_older_cluster(None);
            self.was_seen.store(true, Ordering::Relaxed);
            self.store("seen").await;
        }
    }

    /// The warning after a suspension, until an operator has removed the mark.
    pub fn seen_warning(&self) -> Option<String> {
        let mark = self.ctx.options.member_dir.as_ref()?.join(MARK);
        let is_due = self.was_seen.load(Ordering::Relaxed) && self.witness.borrow().is_none() && mark.exists();
        is_due.then(|| format!("this member has started empty, and another knew it with earlier data, as {} records", mark.display()))
    }

    async fn store(&self, mark: &str) {
        let mark = format!("{mark}\n");
        if let Err(error) = self.ctx.with_dir(move |member| files::write_whole(member, MARK, mark.as_bytes())).await {
            tracing::warn!(%error, "failed to store that there is an older cluster");
        }
    }
}
