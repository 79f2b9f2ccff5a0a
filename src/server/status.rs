//! A member's [status](crate::telemetry::status): samples its health and load periodically and, when the status is requested, queries the
//! other members at their peer ports.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;

use super::leader_log::LeaderLog;
use crate::api::Api;
use crate::config::Url;
use crate::member::Member;
use crate::net::tls::Tls;
use crate::runtime::environment;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::node::WriteAccess;
use crate::telemetry::status::samples::{INTERVAL, RecentSamples, Timed, Totals};
use crate::telemetry::status::{
    Check, LocalHealth, NodeRole, NotesSource, SERVER_TIMEOUT, ServerAnswer, ServerStatus, Status, StatusSource,
};
use crate::telemetry::status::{NodeNotes, NodeWarning};
use crate::util::sync::lock;

/// Collects a member's status and samples its load.
pub(super) struct MemberStatus {
    api: Api,
    metrics: Arc<Metrics>,
    /// Supplies the embedded node's part of the status. `None` means that the member belongs to no node.
    notes: Option<NotesSource>,
    samples: RecentSamples,
    /// Whether the member accepted writes when its health was last read.
    access: Mutex<Option<WriteAccess>>,
    leaders: Mutex<LeaderLog>,
}

impl MemberStatus {
    pub fn new(api: Api, metrics: Arc<Metrics>, notes: Option<NotesSource>) -> Arc<MemberStatus> {
        Arc::new(MemberStatus {
            api,
            metrics,
            notes,
            samples: RecentSamples::default(),
            access: Mutex::default(),
            leaders: Mutex::default(),
        })
    }

    /// Reads the member's health, logs a change of leader, and records a change of write access. Call this on the member's thread, where
    /// the leader and the term change together.
    pub fn observe(&self) -> LocalHealth {
        let health = self.api.member.local_health();
        lock(&self.leaders).observe(&self.api.member, &health);
        self.update_access(&health);
        health
    }

    /// Takes samples until the future is dropped.
    pub async fn sample(&self) {
        let member = &self.api.member;
        loop {
            self.observe();
            let wal = member.wal().metrics();
            self.samples.record(Totals {
                revision: Some(member.store().revision().unsigned_abs()),
                reads: Some(member.counters().ranges.get()),
                requests: Timed::of(&self.metrics.latencies("etcdserverpb.KV")),
                syncs: Timed { count: wal.fsync_buckets.iter().sum(), seconds: wal.fsync_seconds },
            });
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Reports the expiry of a standalone member's certificates, until the future is dropped. Does nothing for the member of an embedded
    /// node, because the node reports the expiry.
    pub async fn follow_expiry(&self, tls: &Tls) -> Infallible {
        if self.notes.is_some() {
            return std::future::pending().await;
        }

        // The certificates with which this member dials its peers count only while some peer URL uses TLS.
        let is_tls = |url: &String| url.parse::<Url>().is_ok_and(|url| url.is_tls());
        let has_tls_peers = || self.api.members().iter().flat_map(|member| &member.peer_urls).any(is_tls);
        tls.follow_expiry(has_tls_peers, |expiries| self.metrics.counters.node.set_expiries(move || expiries.clone())).await
    }

    /// Records whether this member accepts writes, judging by `health`, and returns the updated record.
    fn update_access(&self, health: &LocalHealth) -> WriteAccess {
        let refusal = health.obstacle(Check::Writes).map(|obstacle| obstacle.to_string());
        WriteAccess::update(&mut lock(&self.access), refusal).clone()
    }

    /// The write access to report. A standalone member reports its `own`. An embedded node probes the cluster, and its host acts on the
    /// result, so a node's member reports that `probed` access once it is known.
    ///
    /// The probes tolerate a short outage, so `probed` may still allow writes that this member already refuses. If the node sends its
    /// requests to this member, those writes fail, so `own` is reported in that case too.
    fn access(&self, health: &LocalHealth, uses_other_servers: bool) -> WriteAccess {
        let own = self.update_access(health);
        match self.metrics.counters.node.write_access() {
            Some(probed) if probed.refusal.is_some() || own.refusal.is_none() || uses_other_servers => probed,
            _ => own,
        }
    }
}

impl StatusSource for MemberStatus {
    fn status(&self) -> BoxFuture<'_, Status> {
        Box::pin(async {
            let local = &self.api.member;
            let servers = self.api.members().into_iter().map(|member| async move {
                let answer = match member.id == local.identity.member_id {
                    true => {
                        Ok(ServerAnswer { round_trip: None, applied: local.machine.applied_log_id().map(|id| id.index), problem: None })
                    }
                    false => local.membership.ask_applied(member.id, SERVER_TIMEOUT).await,
                };
                // A member's problem, such as a full disk, comes from this member's fitness monitor, not from the answer.
                let answer = answer.map(|answer| ServerAnswer { problem: local.fitness.problem_of(member.id), ..answer });
                ServerStatus { member, answer }
            });
            let mut servers = join_few(servers).await;
            servers.sort_by(|a, b| a.member.name.cmp(&b.member.name));

            let at = environment::now();
            let health = local.local_health();
            let notes = self.notes.as_ref().map_or_else(|| standalone_notes(local), |notes| notes());
            Status {
                at,
                name: local.identity.name.clone(),
                role: if self.notes.is_some() { NodeRole::Server } else { NodeRole::Member },
                access: self.access(&health, notes.uses_other_servers),
                health,
                servers,
                store: Some(self.api.status_now()),
                backups: self.metrics.counters.backups.state(at),
                samples: self.samples.list(),
                notes,
            }
        })
    }
}

/// The warnings of a member that belongs to no node.
fn standalone_notes(member: &Member) -> NodeNotes {
    // `controls` holds facts that are set from outside the member. `NodeWarning` explains each warning.
    let diverged = member.controls().divergence().map(|divergence| NodeWarning::Diverged(divergence.reason));
    let older = member.controls().older_cluster().map(NodeWarning::OlderCluster);
    let older = older.or_else(|| member.older_cluster.seen_warning().map(NodeWarning::OlderClusterSeen));
    let set_aside = member.controls().writes_set_aside();

    // Only a member with `initial-cluster-state=auto` records the size of its `initial-cluster`. For others, `listed_members` is 0.
    let voters = member.membership.members().1.values().filter(|listed| listed.votes).count();
    let shortage = match member.controls().listed_members() {
        listed if voters < listed => Some(format!("{voters} of the {listed} listed members vote")),
        _ if voters == 2 => Some("two members vote, so neither may fail".into()),
        _ => None,
    };

    let lists_only_itself = member.controls().listed_members() == 1 && voters > 1;
    let outdated = lists_only_itself.then(|| NodeWarning::ListOutdated(format!("it lists only itself, but {voters} members vote")));

    let transport = member.transport();
    let refusal = transport.linked_ids().into_iter().find_map(|id| transport.get(id)?.recent_refusal());
    let too_old = refusal.map(|refusal| NodeWarning::ReleaseTooOld(refusal.to_string()));

    let login = member.controls().login_warning();
    let warnings = [diverged, older, set_aside, outdated, too_old, login, shortage.map(NodeWarning::NotRedundant)];
    let is_auto = member.controls().listed_members() > 0;
    let certificates = member.counters().node.expiries().into_iter().map(|expiry| expiry.warning(environment::now()));
    NodeNotes { warnings: warnings.into_iter().chain(certificates).flatten().collect(), is_auto, ..NodeNotes::default() }
}
