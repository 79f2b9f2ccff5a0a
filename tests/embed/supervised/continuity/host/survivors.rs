//! The model host's handles that harmless events must not end, and the harmless events that the host causes itself.

use std::time::{Duration, SystemTime};

use futures_util::future::select_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::lock;
use quorate::client::{Candidacy, RemoteOptions};
use quorate::embed::{Backend, EmbedConfig, Node};
use quorate::{Client, Result};
use tokio::time::{sleep, timeout};

use super::{COMPACT_ORDER, DELETE_ORDER, END_TIMEOUT, Host, LONG_TTL, PAUSE, Report};

/// No outage lasts this long, so only the end of its epoch loses such a session.
const ENDLESS_TTL: i64 = 36_000;

/// etcd sends a watch 1000 old revisions in each 100 ms, so the replay of these is still in progress after the delay.
const JOBS: usize = 3500;
const COMPACTION_DELAY: Duration = Duration::from_millis(180);

/// With an external etcd, a further client for a user, which no probes assist. Otherwise the node's own client.
pub(super) fn client_of(node: &Node, config: &EmbedConfig, user: &str) -> Client {
    if config.backend != Backend::Etcd {
        return node.client().clone();
    }
    let options = RemoteOptions::default().with_tls(config.etcd_tls.clone()).with_user(user, "secret");
    Client::remote(config.addr.clone(), options).unwrap().namespaced(config.namespace.clone())
}

impl Host {
    pub(super) async fn keep_survivors(&self) {
        tokio::join!(self.follow_epochs(), self.follow_tenures(), self.carry_out_orders());
    }

    async fn follow_epochs(&self) {
        loop {
            let since = SystemTime::now();
            let Some(session) = self.checked("session", self.client().session(ENDLESS_TTL).await).await else { continue };
            lock(&self.state).epoch = Some((session.clone(), since));
            session.lost().await;
            self.report_end("its epoch", since).await;
        }
    }

    /// The time since which a restore may end a new handle. The client may have yet to notice one, and then ends its whole epoch.
    pub(super) fn epoch_start(&self) -> SystemTime {
        lock(&self.state).epoch.as_ref().filter(|(session, _)| !session.is_lost()).map_or_else(SystemTime::now, |(_, since)| *since)
    }

    /// Reports the end of a handle that only a restore may end. If the node has ended, this is cancelled.
    pub(super) async fn report_end(&self, subject: &str, since: SystemTime) {
        sleep(PAUSE).await;
        self.report(Report::RolledBack { subject: subject.into(), since });
    }

    async fn follow_tenures(&self) {
        loop {
            let mut tenures: Vec<_> = self.candidacies.iter().filter_map(Candidacy::current).collect();
            tenures.extend(self.registration.current());
            if tenures.is_empty() {
                sleep(PAUSE).await;
            } else if timeout(PAUSE, select_all(tenures.iter().map(|tenure| Box::pin(tenure.lost())))).await.is_ok() {
                self.report(Report::LeaseLost("its registration or the leadership of a volume".into()));
                sleep(PAUSE).await;
            }
        }
    }

    /// An order is a file, which the host removes when it is done.
    async fn carry_out_orders(&self) {
        loop {
            for order in [COMPACT_ORDER, DELETE_ORDER] {
                let file = self.dir.join(format!("{order}-{}", self.number));
                if file.exists() {
                    let outcome = if order == COMPACT_ORDER { self.compact_after_listing().await } else { self.delete_held_lock().await };
                    if self.checked(order, outcome).await.is_some() {
                        std::fs::remove_file(file).unwrap();
                    }
                }
            }
            sleep(PAUSE / 5).await;
        }
    }

    async fn compact_after_listing(&self) -> Result<()> {
        let client = self.client();
        let puts = stream::iter(0..JOBS).map(|job| client.key(format!("jobs/{job}")).put(""));
        puts.buffer_unordered(32).try_for_each(async |_| Ok(())).await?;
        client.prefix("jobs/").delete().await?;
        let revision = self.admin.key("after the jobs").put("").await?.header.unwrap().revision;

        let mut jobs = client.prefix("jobs/").list_then_watch();
        jobs.next().await?;
        sleep(COMPACTION_DELAY).await;
        self.admin.compact(revision).await?;
        client.key("jobs/last").put("").await?;
        jobs.next().await.map(drop)
    }

    async fn delete_held_lock(&self) -> Result<()> {
        let session = self.client().session(LONG_TTL).await?;
        let held = session.lock(format!("broken/{:x}", session.lease())).await?;
        self.client().key(held.key()).delete().await?;
        if timeout(END_TIMEOUT, held.lost()).await.is_err() || session.is_lost() {
            self.violation(format!("the deletion of a lock's key must end that lock, and no more: {held:?}"));
        }
        session.close().await
    }
}
