//! A member's data for the [status page](crate::status). It queries the other members at their peer ports.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use futures_util::future::{BoxFuture, join_all};

use crate::api::Api;
use crate::metrics::Metrics;
use crate::metrics::node::WriteAccess;
use crate::status::history::{History, INTERVAL, Timed, Totals};
use crate::status::{NodeRole, NotesSource, SERVER_TIMEOUT, ServerAnswer, ServerStatus, Status, StatusSource};
use crate::util::sync::lock;

/// Collects a member's status and samples its history.
pub(super) struct MemberStatus {
    api: Api,
    metrics: Arc<Metrics>,
    /// Set if the member is a node's server.
    notes: Option<NotesSource>,
    history: History,
    /// The write access as of the last sample or page view.
    access: Mutex<Option<WriteAccess>>,
}

impl MemberStatus {
    pub fn new(api: Api, metrics: Arc<Metrics>, notes: Option<NotesSource>) -> Arc<MemberStatus> {
        Arc::new(MemberStatus { api, metrics, notes, history: History::default(), access: Mutex::default() })
    }

    /// Takes samples until the future is dropped.
    pub async fn sample(&self) {
        let member = &self.api.member;
        loop {
            self.observe_access();
            let wal = member.wal().metrics();
            self.history.record(Totals {
                revision: Some(member.store().revision().unsigned_abs()),
                reads: Some(member.counters().ranges.get()),
                requests: Timed::of(&self.metrics.latencies("etcdserverpb.KV")),
                syncs: Timed { count: wal.fsync_buckets.iter().sum(), seconds: wal.fsync_seconds },
            });
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn observe_access(&self) -> WriteAccess {
        let refusal = self.api.member.write_refusal().map(str::to_owned);
        let own = WriteAccess::update(&mut lock(&self.access), refusal).clone();
        // Prefer the embedded node's result. The node probes twice a second, so it knows more precisely when access changed, and its host
        // relies on that precision.
        self.metrics.counters.node.write_access().filter(|probed| probed.refusal.is_some() || own.refusal.is_none()).unwrap_or(own)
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
                let answer = answer.map(|answer| ServerAnswer { problem: local.fitness.problem_of(member.id), ..answer });
                ServerStatus { member, answer }
            });
            let mut servers = join_all(servers).await;
            servers.sort_by(|a, b| a.member.name.cmp(&b.member.name));
            let at = SystemTime::now();
            Status {
                at,
                name: local.identity.name.clone(),
                role: if self.notes.is_some() { NodeRole::Server } else { NodeRole::Member },
                access: self.observe_access(),
                servers,
                store: Some(self.api.status_now()),
                backups: self.metrics.counters.backups.state(at),
                history: self.history.samples(),
                notes: self.notes.as_ref().map(|notes| notes()).unwrap_or_default(),
            }
        })
    }
}
