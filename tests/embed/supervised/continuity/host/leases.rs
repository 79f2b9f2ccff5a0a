//! The model host's sessions, locks, election and registration, and its lease over the node's channel.

use std::time::{Duration, SystemTime};

use harness::lock;
use quorate::client::Session;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::response_op::Response;
use quorate::proto::etcdserverpb::{Compare, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, TxnRequest};
use tokio::time::{sleep, timeout};

use super::{ELECTION, Host, LONG_TTL, PAUSE, Report, SHARED_LOCK, number_in};

impl Host {
    pub(super) async fn keep_leases(&self) {
        let short = self.keep_session(self.ttl, async |session| {
            tokio::join!(self.contend(session), self.use_private_locks(session));
        });
        let long = self.keep_session(LONG_TTL, async |session| self.hold_step_lock(session).await);
        tokio::join!(short, long, self.lead(), self.renew_over_channel());
    }

    pub(super) async fn close_sessions(&self) {
        let sessions = std::mem::take(&mut lock(&self.state).sessions);
        for (session, _) in sessions.into_values() {
            let _ = timeout(PAUSE, session.close()).await;
        }
    }

    /// Runs `work` with one session after another. It must return once its session is lost.
    async fn keep_session(&self, ttl: i64, work: impl AsyncFn(&Session)) {
        loop {
            let Some(session) = self.checked("session", self.client().session(ttl).await).await else { continue };
            lock(&self.state).sessions.insert(ttl, (session.clone(), SystemTime::now()));
            let report_loss = async {
                session.lost().await;
                self.report(Report::LeaseLost(format!("its session of {ttl} s")));
            };
            tokio::join!(work(&session), report_loss);
        }
    }

    /// Takes turns with the other hosts.
    async fn contend(&self, session: &Session) {
        while !session.is_lost() {
            let Some(held) = self.checked("lock", session.lock(SHARED_LOCK).await).await else { continue };
            let token = held.revision();
            let condition = held.held_condition();
            for _ in 0..2 {
                self.report_holding(SHARED_LOCK, token, session, || session.is_lost());
                self.write_fenced(SHARED_LOCK, token, condition.clone()).await;
                sleep(PAUSE / 2).await;
            }
            self.report_holding(SHARED_LOCK, token, session, || session.is_lost());

            let since = SystemTime::now();
            if self.checked("unlock", held.unlock().await).await.is_some() && self.write_fenced(SHARED_LOCK, token, condition).await {
                self.report(Report::RolledBack { subject: "a released lock".into(), since });
            }
        }
    }

    async fn lead(&self) {
        let candidacy = self.client().candidacy(ELECTION, &self.id, self.ttl);
        loop {
            let Some(tenure) = self.checked("elected", candidacy.elected().await).await else { continue };
            let report = async {
                while self.report_holding(ELECTION, tenure.revision(), tenure.session(), || tenure.is_lost()) {
                    sleep(PAUSE).await;
                }
                self.report(Report::LeaseLost("its leadership".into()));
            };
            // Like a leader that was paused, it writes once more after its tenure.
            let write = async {
                while !tenure.is_lost() {
                    sleep(2 * PAUSE).await;
                    self.write_fenced(ELECTION, tenure.revision(), tenure.held_condition()).await;
                }
            };
            tokio::join!(report, write);
        }
    }

    /// Returns whether the host still believes that it is the holder.
    fn report_holding(&self, name: &str, token: i64, session: &Session, is_lost: impl Fn() -> bool) -> bool {
        let at = SystemTime::now();
        let is_held = !is_lost();
        if is_held {
            self.report_at(at, Report::Holds { name: name.into(), token, lease: session.lease() });
        }
        is_held
    }

    /// Stores the token if the condition holds, and returns whether it did. A former holder would overwrite a higher token.
    async fn write_fenced(&self, name: &str, token: i64, condition: Compare) -> bool {
        let put = PutRequest { prev_kv: true, ..PutRequest::new(format!("tokens/{name}"), token.to_string()) };
        let response = self.checked("txn", self.client().txn(TxnRequest::new().when(condition).then(put)).await).await;
        let Some(Response::ResponsePut(put)) = response.and_then(|mut response| response.responses.pop()?.response) else { return false };

        let previous = put.prev_kv.map_or(0, |kv| number_in(&kv.decode().unwrap().value));
        if previous > token as u64 {
            self.violation(format!("a former holder of {name} has written: its token {token} has replaced {previous}"));
        }
        true
    }

    /// Locks and unlocks a new name each time, because a session that locks a name again adopts its own stray key.
    async fn use_private_locks(&self, session: &Session) {
        while !session.is_lost() {
            let name = format!("private/{:x}/{:08}", session.lease(), lock(&self.state).private_lock);
            self.checked("lock", async { session.lock(name).await?.unlock().await }.await).await;
            lock(&self.state).private_lock += 1;
            sleep(PAUSE).await;
        }
    }

    /// Holds one lock for each step.
    async fn hold_step_lock(&self, session: &Session) {
        while !session.is_lost() {
            let step = self.step();
            let Some(held) = self.checked("lock", session.lock(format!("steps/{:x}/{step}", session.lease())).await).await else {
                continue;
            };
            let check = TxnRequest::new().when(held.held_condition());
            lock(&self.state).step_lock = Some((held, step));
            while !session.is_lost() && self.step() == step {
                // etcd answers a Txn that only compares from one member's state.
                self.checked("txn", self.client().txn(check.clone()).await).await;
                sleep(PAUSE / 5).await;
            }
        }
    }

    /// Renews a lease at half of its TTL, as the users of other client libraries do.
    async fn renew_over_channel(&self) {
        let mut leases = LeaseClient::new(self.node.channel());
        loop {
            let Ok(granted) = leases.lease_grant(LeaseGrantRequest { id: 0, ttl: self.ttl }).await else {
                sleep(PAUSE).await;
                continue;
            };
            let request = LeaseKeepAliveRequest { id: granted.into_inner().id };
            loop {
                let renewal = async { leases.lease_keep_alive(tokio_stream::once(request)).await?.into_inner().message().await };
                match renewal.await {
                    Ok(Some(renewed)) if renewed.ttl > 0 => sleep(Duration::from_secs(self.ttl as u64) / 2).await,
                    Ok(Some(_)) => break,
                    Ok(None) | Err(_) => sleep(PAUSE / 5).await,
                }
            }
            self.report(Report::LeaseLost("its lease over the channel".into()));
        }
    }

    /// Compares the keys of the host's leases with its handles. Returns the creation time of the oldest session.
    pub(super) async fn inspect_leases(&self, step: u64) -> Result<SystemTime, String> {
        let session = |ttl| lock(&self.state).sessions.get(&ttl).cloned().filter(|(session, _)| !session.is_lost()).ok_or("no session");
        let list = async |prefix: String| self.checked("list", self.client().prefix(prefix).list().await).await.ok_or("failed to list");
        let (short, short_created) = session(self.ttl)?;
        let (long, long_created) = session(LONG_TTL)?;

        let prefix = format!("private/{:x}/", short.lease());
        let in_use = format!("{prefix}{:08}", lock(&self.state).private_lock);
        if let Some(orphan) = list(prefix).await?.kvs.iter().find(|kv| kv.key < in_use) {
            let age = *lock(&self.state).orphans.entry(orphan.key.clone()).and_modify(|age| *age += PAUSE).or_default();
            if age > Duration::from_secs(self.ttl as u64) {
                self.violation(format!("the released lock {:?} was not free within one TTL", orphan.key));
            }
            return Err(format!("the key {:?} of a released lock has no owner", orphan.key));
        }

        let held = match &lock(&self.state).step_lock {
            Some((held, of_step)) if *of_step == step => (held.key().clone(), held.revision()),
            _ => return Err("the step's lock is not held".into()),
        };
        let stored = list(format!("steps/{:x}/", long.lease())).await?.kvs;
        let stored: Vec<_> = stored.into_iter().map(|kv| (kv.key, kv.create_revision)).collect();
        if stored != [held.clone()] {
            return Err(format!("a live session holds the lock {held:?}, but the store has {stored:?}"));
        }

        if self.candidacies.iter().any(|candidacy| candidacy.current().is_none()) {
            return Err("a volume has no leader".into());
        }
        let tenure = self.registration.current().ok_or("the host is not registered")?;
        let stored = list(format!("nodes/{}", self.id)).await?.kvs;
        if !stored.iter().any(|kv| kv.value == step.to_string() && kv.lease == tenure.session().lease()) {
            return Err(format!("the registration of step {step} is {stored:?}"));
        }
        Ok(short_created.min(long_created))
    }
}
