//! Registrations and candidacies: keys that are attached to a session, and are recreated after the session or the key is lost.
//!
//! A *tenure* is one uninterrupted period in which the key is held. Its *condition* is a comparison with which a transaction writes only
//! during that period.
//!
//! ```text
//!  ┌──> a session ──> put the key, or campaign ──> a Tenure ──> the session is lost, or the key taken away ──┐
//!  └──────────────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! # Invariants
//! - The lease of a lost session is left to expire. A session counts as lost some time before its lease expires, so that the application
//!   can stop its work. Revoking the lease would cut that time short.
//! - The condition of an ended tenure never holds again. A registration's condition compares the key's lease, so each of its tenures needs
//!   a new session.
//! - If two registrations use the same key, the later one holds the key, and the earlier one waits until the key is released.

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::requests::copied;
use super::{Client, RETRY_BACKOFF, Session};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::Compare;
use crate::util::backoff::Backoff;

/// One uninterrupted period of a [`Registration`], or of a [`Candidacy`]'s leadership.
#[derive(Clone, Debug)]
pub struct Tenure {
    session: Session,
    revision: i64,
    began_at: i64,
    held_condition: Compare,
    ended: CancellationToken,
}

impl Tenure {
    /// Waits until the tenure has ended: the session is [lost](Session::lost), the key was deleted or overwritten without the session's
    /// lease, or the registration or candidacy was closed.
    pub async fn lost(&self) {
        self.ended.cancelled().await;
    }

    /// Whether the tenure has ended.
    pub fn is_lost(&self) -> bool {
        self.ended.is_cancelled() || self.session.is_lost()
    }

    /// A transaction condition that holds only while the store has this tenure's key.
    pub fn held_condition(&self) -> Compare {
        self.held_condition.clone()
    }

    /// The fencing token: every later tenure of the same key or election has a higher revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// A revision at which the tenure had already begun. The store at that revision has all writes that earlier tenures have made under
    /// their `held_condition`, so pass the revision to [`Mirror::wait_for`](super::Mirror::wait_for) before acting on a mirror.
    pub fn began_at(&self) -> i64 {
        self.began_at
    }

    /// The session, for further keys and locks that should expire with it. A registration's next tenure has another session.
    pub fn session(&self) -> &Session {
        &self.session
    }
}

/// A key that is kept in the store as long as this handle exists and the store is reachable. Created by [`Client::register`]. Dropping the
/// handle deletes the key in the background, on a best-effort basis.
#[derive(Debug)]
#[must_use = "dropping a registration deletes its key"]
pub struct Registration(Keeper, watch::Sender<Bytes>);

/// A candidate that campaigns again whenever it has lost its leadership or its place in the queue. Created by [`Client::candidacy`].
/// Dropping it resigns in the background, on a best-effort basis.
#[derive(Debug)]
#[must_use = "dropping a candidacy resigns"]
pub struct Candidacy(Keeper);

/// # Registrations and candidacies
impl Client {
    /// Keeps a key in the store, attached to a [session](Self::session) of `ttl` seconds. The work is done in the background.
    pub fn register(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: i64) -> Registration {
        let (sender, value) = watch::channel(copied(value));
        Registration(Keeper::start(self, ttl, Claim::Key { key: copied(key), value }), sender)
    }

    /// Campaigns in an [election](Session::election), with a [session](Self::session) of `ttl` seconds. The work is done in the background.
    pub fn candidacy(&self, election: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: i64) -> Candidacy {
        Candidacy(Keeper::start(self, ttl, Claim::Leadership { election: copied(election), value: copied(value) }))
    }
}

impl Registration {
    /// Changes the key's value, in the background and for all later tenures. The current tenure continues. If several values are set in
    /// quick succession, all but the last may be skipped.
    pub fn set_value(&self, value: impl AsRef<[u8]>) {
        let value = copied(value);
        // Send the value to the background task, and wake the task only if the value differs from the previous one.
        self.1.send_if_modified(|current| std::mem::replace(current, value) != *current);
    }
}

macro_rules! keeper_methods {
    ($type:ident, $(#[$doc:meta])* $wait:ident) => {
        impl $type {
            $(#[$doc])*
            ///
            /// Cancel-safe.
            ///
            /// # Errors
            /// The error of the last attempt if it requires operator action, such as `PermissionDenied` or `QueueBlocked`; retries
            /// continue in the background. `Stopped` if the client's member or node has stopped.
            pub async fn $wait(&self) -> Result<Tenure> {
                self.0.tenure().await
            }

            /// Returns the current tenure, if there is one.
            pub fn current(&self) -> Option<Tenure> {
                self.0.state.borrow().as_ref()?.clone().ok().filter(|tenure| !tenure.is_lost())
            }

            /// Ends the tenure, and deletes the key by revoking its lease.
            ///
            /// # Errors
            /// As [`Session::close`].
            pub async fn close(self) -> Result<()> {
                drop(self.0.stop);
                self.0.closed.await.unwrap_or(Err(Error::Stopped))
            }
        }
    };
}

keeper_methods!(
    Registration,
    #[doc = "Waits until the key is in the store."]
    registered
);
keeper_methods!(
    Candidacy,
    #[doc = "Waits until this candidate is the leader."]
    elected
);

/// The thing that a [`Keeper`] acquires again and again.
#[derive(Clone)]
enum Claim {
    Key { key: Bytes, value: watch::Receiver<Bytes> },
    Leadership { election: Bytes, value: Bytes },
}

/// The last tenure, which may have ended, or the last *permanent* error: one that needs an operator, although retries continue. `None` at
/// first, and while a candidacy campaigns.
type State = Option<Result<Tenure>>;

/// The handle of the task that maintains a [`Claim`]: a registration or a candidacy.
#[derive(Debug)]
struct Keeper {
    state: watch::Receiver<State>,
    stop: DropGuard,
    closed: oneshot::Receiver<Result<()>>,
}

impl Keeper {
    fn start(client: &Client, ttl: i64, claim: Claim) -> Keeper {
        let (state, receiver) = watch::channel(None);
        let (result, closed) = oneshot::channel();
        let stop = CancellationToken::new();
        let keeper = Keeper { state: receiver, stop: stop.clone().drop_guard(), closed };
        let mut task =
            KeeperTask { client: client.clone(), ttl, claim, state, stop, session: None, held_with: None, backoff: RETRY_BACKOFF };
        let run = async move {
            task.stop.clone().run_until_cancelled(task.run()).await;
            if let Some(session) = task.session {
                let _ = result.send(session.close().await);
            } else {
                let _ = result.send(Ok(()));
            }
        };
        client.backend.spawn(run).detach();
        keeper
    }

    async fn tenure(&self) -> Result<Tenure> {
        // Wait for a permanent error, or for a tenure that is not lost.
        let is_final = |state: &State| state.as_ref().is_some_and(|outcome| !outcome.as_ref().is_ok_and(Tenure::is_lost));
        let outcome = self.state.clone().wait_for(is_final).await.ok().and_then(|state| state.clone());
        // A caller that retries in a loop must not starve the background task.
        tokio::task::yield_now().await;
        outcome.unwrap_or(Err(Error::Stopped))
    }
}

struct KeeperTask {
    client: Client,
    ttl: i64,
    claim: Claim,
    state: watch::Sender<State>,
    stop: CancellationToken,
    session: Option<Session>,
    /// The lease of the last tenure.
    held_with: Option<i64>,
    backoff: Backoff,
}

impl KeeperTask {
    /// Begins one tenure after another, until the client stops.
    async fn run(&mut self) {
        loop {
            match self.attempt().await {
                Ok(()) => tracing::warn!("the key of a registration or a leader was deleted or overwritten; creating it again"),
                // Use a new session next: the lease may be gone from the store even if `Session::is_lost` does not show that yet.
                Err(Error::SessionLost) => self.session = None,
                Err(err) if err.is_transient() => tracing::debug!(error = %err, "failed to register or campaign; retrying"),
                Err(err) => {
                    // Report the error to the application, and log only the first of a series.
                    if !matches!(self.state.send_replace(Some(Err(err.clone()))), Some(Err(_))) {
                        tracing::warn!(error = %err, "failed to register or campaign; retrying");
                    }
                }
            }
            if self.client.sleep(self.backoff.next_jittered()).await.is_err() {
                return;
            }
        }
    }

    /// Begins a tenure, and waits for its end. Returns `Ok` if the key was deleted or overwritten.
    async fn attempt(&mut self) -> Result<()> {
        let mut claim = self.claim.clone();
        // Reuse the session if possible. A registration needs a new one after each tenure: its condition compares the lease, so with the
        // same lease the condition of the ended tenure would hold again.
        let is_spent = |session: &Session| matches!(claim, Claim::Key { .. }) && self.held_with == Some(session.lease());
        let session = match self.session.clone().filter(|session| !session.is_lost() && !is_spent(session)) {
            Some(session) => session,
            None => self.client.session(self.ttl).await?,
        };
        self.session = Some(session.clone());

        // `_leadership` is kept until the tenure ends, because dropping it resigns.
        let (_leadership, revision, began_at, held_condition) = match &mut claim {
            Claim::Key { key, value } => {
                if let Some(held_with) = self.held_with {
                    // After an earlier tenure, do not take the key back from another session, or the two would keep overwriting each other.
                    // The key is free if it has no lease (0), the earlier tenure's lease (`held_with`), or this session's.
                    let is_taken = |kv: &KeyValue| ![0, held_with, session.lease()].contains(&kv.lease);
                    session.wait_while(key, is_taken).await?;
                }
                let value = value.borrow_and_update().clone();
                // The put is unconditional, so `put_if` always returns a revision if it succeeds.
                let revision = session.put_if(key, value, |_| true).await?.ok_or(Error::SessionLost)?;
                (None, revision, revision, Compare::lease_is(key, session.lease()))
            }
            Claim::Leadership { election, value } => {
                // `QueueBlocked` means that a key without a lease is ahead in the election's queue. Each further attempt would cost two
                // writes, to enter and to leave the queue, so wait until that key is gone.
                let last = self.state.borrow().clone();
                if let Some(Err(Error::QueueBlocked { key })) = last {
                    session.wait_while(&key, |kv| kv.lease == 0).await?;
                }

                self.state.send_replace(None);
                let leadership = session.election(election.clone()).campaign(value.clone()).await?;
                let revision = leadership.revision();
                let began_at = leadership.elected_at();
                let held_condition = leadership.held_condition();
                (Some(leadership), revision, began_at, held_condition)
            }
        };

        let tenure = Tenure { session, revision, began_at, held_condition, ended: self.stop.child_token() };
        let _end = tenure.ended.clone().drop_guard();
        self.backoff = RETRY_BACKOFF;
        self.held_with = Some(tenure.session.lease());
        self.state.send_replace(Some(Ok(tenure.clone())));

        // The tenure lasts while its key exists with this session's lease.
        let session = &tenure.session;
        let key = &tenure.held_condition.key;
        tokio::select! {
            biased;
            ended = session.wait_while(key, |kv| kv.lease == session.lease()) => ended,
            () = self.write_values(&tenure, claim) => Ok(()),
        }
    }

    /// Writes each new value of a registration. Returns only if the key or the session turns out to be lost, which ends the tenure. In all
    /// other cases, and for a candidacy, it stays pending.
    async fn write_values(&self, tenure: &Tenure, claim: Claim) {
        let Claim::Key { key, mut value } = claim else { return std::future::pending().await };
        let mut backoff = RETRY_BACKOFF;
        let mut has_warned = false;
        let is_held = |stored: Option<&KeyValue>| stored.is_some_and(|kv| kv.lease == tenure.session.lease());
        while value.changed().await.is_ok() {
            let newest = value.borrow_and_update().clone();
            match tenure.session.put_if(&key, newest, is_held).await {
                Ok(None) | Err(Error::SessionLost) => return,
                Ok(Some(_)) => backoff.reset(),
                // The old value is still registered, so the tenure continues. `mark_changed` makes the loop try the write again.
                Err(err) => {
                    if !err.is_transient() && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(error = %err, "failed to change the value of a registration; retrying");
                    }
                    value.mark_changed();
                    if self.client.sleep(backoff.next_jittered()).await.is_err() {
                        break;
                    }
                }
            }
        }
        std::future::pending().await
    }
}
