//! The state that a member shares with the embedded node, or the binary, that runs it:
//! - settings that control the member at runtime;
//! - warnings for the status page;
//! - two requests of the backup task: for a [`StoreCheck`], and for a [`LastRead`] of the log at shutdown.
//!
//! A cluster is *suspended* while another cluster of its deployment may have the data that counts: it has met an older one, or a divergence
//! has stopped it. Its answers could then be wrong, so it takes no write, answers no linearizable read, and renews and expires no lease.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::{oneshot, watch};
use tonic::Code;

use crate::error::{Error, Outage, Result};
use crate::net::peer::PeerKey;
use crate::proto::Divergence;
use crate::state::auth::PasswordTag;
use crate::telemetry::status::NodeWarning;
use crate::util::sync::lock;

/// A guard with which continuous backups read the last entries of a stopping server. The server keeps its log open until the guard is
/// dropped, or the server's timeout expires. Nothing is sent on this channel: the server only waits for it to close.
pub(crate) type LastRead = oneshot::Sender<()>;

/// The state of a *store check*: before it uploads, the backup task may ask whether the backup store holds a *successor*, a cluster that
/// was restored or recovered to replace this one. The member's [arbiter](crate::recovery::arbiter), which compares its cluster with other
/// clusters, carries out the check.
#[derive(Default, PartialEq)]
enum StoreCheck {
    /// The member has no arbiter, so requests are ignored.
    #[default]
    NoArbiter,
    Idle,
    Pending,
}

/// All controls are off by default.
#[derive(Default)]
pub(crate) struct NodeControls {
    is_embedded: AtomicBool,
    avoids_leading: AtomicBool,
    older_cluster: Mutex<Option<String>>,
    /// The reason that the cluster is suspended.
    suspension: watch::Sender<Option<String>>,
    /// Whether `suspension` is set, so that requests can test that without a lock.
    is_suspended: AtomicBool,
    startup_delay: Mutex<Option<String>>,
    divergence: Mutex<Option<Divergence>>,
    store_check: Mutex<StoreCheck>,
    writes_set_aside: Mutex<Option<NodeWarning>>,
    login_warning: Mutex<Option<NodeWarning>>,
    password_key: Mutex<Option<(PeerKey, Option<PasswordTag>)>>,
    listed_members: AtomicUsize,
    last_reader: Mutex<Option<oneshot::Sender<LastRead>>>,
}

impl NodeControls {
    /// Marks the member as part of an embedded node. Authentication then cannot be enabled, because nodes have no users. A member may also
    /// take another member's URL, because nodes can swap addresses.
    pub fn set_embedded(&self) {
        self.is_embedded.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_embedded(&self) -> bool {
        self.is_embedded.load(Ordering::Relaxed)
    }

    /// Makes the member stand for election later than the others.
    pub fn avoid_leading(&self) {
        self.avoids_leading.store(true, Ordering::Relaxed);
    }

    pub(super) fn avoids_leading(&self) -> bool {
        self.avoids_leading.load(Ordering::Relaxed)
    }

    /// Keeps the client port closed to requests, and fails the readiness checks with this reason. `None` opens the port.
    pub fn set_startup_delay(&self, reason: Option<&str>) {
        *lock(&self.startup_delay) = reason.map(str::to_owned);
    }

    pub fn startup_delay(&self) -> Option<String> {
        lock(&self.startup_delay).clone()
    }

    /// Suspends the cluster because it has met an older one, as the reason describes. `None` withdraws that reason.
    pub fn set_older_cluster(&self, reason: Option<String>) {
        *lock(&self.older_cluster) = reason;
        self.update_suspension();
    }

    pub fn older_cluster(&self) -> Option<String> {
        lock(&self.older_cluster).clone()
    }

    /// Reports that the cluster has diverged from another. It is suspended if the divergence has `stops_writes` set.
    pub fn set_divergence(&self, divergence: Option<Divergence>) {
        *lock(&self.divergence) = divergence;
        self.update_suspension();
    }

    fn update_suspension(&self) {
        self.suspension.send_if_modified(|reason| {
            let diverged = lock(&self.divergence).as_ref().and_then(Divergence::refusal).map(str::to_owned);
            let before = std::mem::replace(reason, diverged.or_else(|| lock(&self.older_cluster).clone()));
            self.is_suspended.store(reason.is_some(), Ordering::Release);
            before.is_some() != reason.is_some()
        });
    }

    /// Signals the beginning and the end of each suspension.
    pub(super) fn suspensions(&self) -> watch::Receiver<Option<String>> {
        self.suspension.subscribe()
    }

    fn suspension(&self) -> Option<String> {
        if self.is_suspended.load(Ordering::Acquire) { self.suspension.borrow().clone() } else { None }
    }

    pub fn divergence(&self) -> Option<Divergence> {
        lock(&self.divergence).clone()
    }

    /// Whether the cluster has stopped its writes because it has diverged from another cluster. It then writes no backups either.
    pub fn is_fenced(&self) -> bool {
        self.is_suspended.load(Ordering::Acquire) && lock(&self.divergence).as_ref().is_some_and(|divergence| divergence.stops_writes)
    }

    /// Asks the member's [arbiter](crate::recovery::arbiter), if it has one, to look for a successor in the backup store.
    pub fn request_store_check(&self) {
        let mut check = lock(&self.store_check);
        if *check != StoreCheck::NoArbiter {
            *check = StoreCheck::Pending;
        }
    }

    pub fn is_store_check_pending(&self) -> bool {
        *lock(&self.store_check) == StoreCheck::Pending
    }

    /// Marks the store check as done. The arbiter also calls this once when it attaches to the member, to end the state `NoArbiter`, in
    /// which requests are ignored.
    pub fn complete_store_check(&self) {
        *lock(&self.store_check) = StoreCheck::Idle;
    }

    /// Sets a warning for the status page about writes that were *set aside*. This directory once held a member of another cluster, whose
    /// data was moved away or saved. That data has writes that the current cluster lacks.
    pub fn set_writes_set_aside(&self, warning: Option<NodeWarning>) {
        *lock(&self.writes_set_aside) = warning;
    }

    pub fn writes_set_aside(&self) -> Option<NodeWarning> {
        lock(&self.writes_set_aside).clone()
    }

    /// Sets a warning for the status page about the configured root password: either it does not protect the store, or a login with it
    /// fails.
    pub fn set_login_warning(&self, warning: Option<NodeWarning>) {
        *lock(&self.login_warning) = warning;
    }

    pub fn login_warning(&self) -> Option<NodeWarning> {
        lock(&self.login_warning).clone()
    }

    /// Sets the key that is derived from the configured root password. `verified` is root's tag, once root is known to have that password.
    pub fn set_password_key(&self, key: PeerKey, verified: Option<PasswordTag>) {
        *lock(&self.password_key) = Some((key, verified));
    }

    pub(super) fn password_key(&self) -> Option<(PeerKey, Option<PasswordTag>)> {
        lock(&self.password_key).clone()
    }

    /// Sets the number of members in `initial-cluster`, so that the status page can warn if fewer vote. It stays 0 unless
    /// `initial-cluster-state` is `auto`.
    pub fn set_listed_members(&self, count: usize) {
        self.listed_members.store(count, Ordering::Relaxed);
    }

    pub fn listed_members(&self) -> usize {
        self.listed_members.load(Ordering::Relaxed)
    }

    /// Asks to read the log during shutdown. The receiver yields the guard once the server has answered all calls of its clients.
    pub fn request_last_read(&self) -> oneshot::Receiver<LastRead> {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.last_reader) = Some(sender);
        receiver
    }

    /// Hands the guard to the caller of [`request_last_read`](Self::request_last_read), if any, and waits until the guard is dropped.
    pub async fn grant_last_read(&self) {
        let Some(reader) = lock(&self.last_reader).take() else { return };
        let (guard, dropped) = oneshot::channel();
        if reader.send(guard).is_ok() {
            let _ = dropped.await;
        }
    }

    /// Fails if a divergence has stopped the cluster's writes.
    pub(super) fn check_not_diverged(&self) -> Result<()> {
        if self.is_fenced() { self.check_writable() } else { Ok(()) }
    }

    /// Refuses a write while the cluster is suspended.
    pub(super) fn check_writable(&self) -> Result<()> {
        self.suspension().map_or(Ok(()), |message| Err(Error::Refused { code: Code::FailedPrecondition as i32, message }))
    }

    /// Refuses a linearizable read or a renewal while the cluster is suspended. The error is that of an outage, so that clients try other
    /// members, and mirrors and sessions keep trying.
    pub(super) fn check_current(&self) -> Result<()> {
        self.suspension().map_or(Ok(()), |reason| Err(Error::Unavailable(Outage::ReadOnly(reason))))
    }
}
