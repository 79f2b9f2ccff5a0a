//! The client's backend for a member in the same process. Its calls go to the same methods as calls from the network, so permissions are
//! checked in the same way.
//!
//! Most calls run in the caller's future, because they only wait for a reply. A call runs in a [task](super::runtime) instead if it holds
//! one of the member's locks or pins a revision, because the caller may stop polling at any time. A call that needs tokio's timers also
//! runs in a task.
//!
//! The [`HostCall`] around a call does not affect it, and only counts it for `quorate top`. [`InProcessWatch`] is this backend's watch.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

pub(super) use self::remote_caller::RemoteCaller;
use self::sampling::HostCall;
use super::events::{WatchMessage, confirm_creation, message_of};
use super::kept::{Anchored, Kept};
use super::runtime::Task;
use super::{LeaseTime, Result};
use crate::api::Api;
use crate::api::kv::collect;
use crate::api::methods;
use crate::api::request_keys::RequestKeys;
use crate::budget::memory::Account;
use crate::error::{ApplyError, Error};
use crate::member::{Health, Member, WatchAccess};
use crate::proto::etcdserverpb::{
    self, AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest,
    HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::state::auth::Caller;
use crate::state::mvcc::watch::Session;

mod remote_caller;
mod sampling;

/// A client's hold on its member, for the duration of one call.
#[derive(Clone)]
pub(super) struct InProcess {
    /// The member's API, and the values that are [kept](Kept) only as long as the member exists.
    pub anchored: Arc<Anchored>,
    pub identity: Identity,
}

/// The identity on whose behalf an in-process client acts. Its permissions are looked up on every call.
#[derive(Clone)]
pub(super) enum Identity {
    /// The program that runs the member.
    Host,
    /// A user that the host has named with `Client::as_user`. No password or token is checked.
    User(Arc<str>),
    /// A remote caller of the Lock or Election service. The member implements those services on top of this client.
    Client(Arc<RemoteCaller>),
}

impl Identity {
    fn caller(&self, member: &Member) -> Caller {
        match self {
            Identity::Host => Caller::host(),
            Identity::User(name) => Caller::user(&**name, member.auth().revision()),
            Identity::Client(remote) => remote.current(member),
        }
    }
}

impl InProcess {
    fn api(&self) -> &Api {
        &self.anchored.api
    }

    pub fn member(&self) -> &Arc<Member> {
        &self.api().member
    }

    fn caller(&self) -> Caller {
        self.identity.caller(self.member())
    }

    /// Checks that the caller may delete a key, by this member's current users and roles. Retries if they change during the check.
    pub fn check_delete(&self, key: &[u8]) -> Result<()> {
        let request = DeleteRangeRequest::key(key);
        loop {
            let caller = self.caller();
            let outcome = self.member().auth().check_delete(&caller, &request);
            // A `Caller` includes the auth revision at which it was made. Retry only if a new `Caller` would differ from the refused one.
            if outcome != Err(ApplyError::AuthOldRevision) || self.caller() == caller {
                return Ok(outcome?);
            }
        }
    }

    /// Makes a request on behalf of the caller. If the users or roles change while the request is queued, it is refused as outdated
    /// (`AuthOldRevision`) without being executed. It is then retried, provided that a new `Caller` differs from the refused one.
    async fn as_caller<Request: Clone, T, F: Future<Output = Result<T>>>(
        &self,
        request: Request,
        call: impl Fn(Caller, Request) -> F,
    ) -> Result<T> {
        if matches!(self.identity, Identity::Host) {
            return call(Caller::host(), request).await;
        }
        loop {
            let caller = self.caller();
            match call(caller.clone(), request.clone()).await {
                Err(Error::Apply(ApplyError::AuthOldRevision)) if self.caller() != caller => {}
                outcome => return outcome,
            }
        }
    }

    /// Runs a call on the member's runtime.
    fn in_task<T: Send + 'static, F>(&self, call: impl FnOnce(InProcess) -> F) -> Task<Result<T>>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        Task::call(self.member().runtime(), call(self.clone()).boxed())
    }

    /// Ignores `_bytes_max`, which limits only responses that are sent over the network.
    pub async fn range(&self, request: RangeRequest, _bytes_max: usize) -> Result<RangeResponse> {
        // Two kinds of read need no task: that of a single key, which takes one step; and those of `Identity::Client`, because the member's
        // Lock and Election services never stop polling a call.
        if request.range_end.is_empty() || matches!(self.identity, Identity::Client(_)) {
            return self.read(request).await;
        }

        // A long read holds off the compaction of its revision, so it runs in a task, which finishes even if the caller stops polling. A
        // short read often completes at its first poll, and then needs no task.
        let local = self.clone();
        let mut read = async move { local.read(request).await }.boxed();
        if let Some(outcome) = (&mut read).now_or_never() {
            return outcome;
        }
        Task::call(self.member().runtime(), read).await
    }

    async fn read(&self, request: RangeRequest) -> Result<RangeResponse> {
        let call = HostCall::begin(self, methods::RANGE, &request, || request.key.clone());
        let read = |caller: Caller, request: RangeRequest| async move {
            collect(self.member(), self.member().range(&caller, &request).await?).await
        };
        call.end(self.as_caller(request, read).await)
    }

    pub async fn put(&self, request: PutRequest) -> Result<PutResponse> {
        let call = HostCall::begin(self, methods::PUT, &request, || request.key.clone());
        call.end(self.written(self.as_caller(request, |caller, request| self.member().put(caller, request))).await)
    }

    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let call = HostCall::begin(self, methods::DELETE_RANGE, &request, || request.key.clone());
        call.end(self.written(self.as_caller(request, |caller, request| self.member().delete_range(caller, request))).await)
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        let call = HostCall::begin(self, methods::TXN, &request, || RequestKeys::of_txn(&request).key);
        call.end(self.written(self.as_caller(request, |caller, request| self.member().txn(caller, request))).await)
    }

    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        let call = HostCall::without_key(self, methods::COMPACT, &request);
        call.end(self.written(self.api().compact(&self.caller(), request)).await)
    }

    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        let call = HostCall::without_key(self, methods::LEASE_GRANT, &request);
        call.end(self.written(self.api().lease_grant(&self.caller(), request)).await)
    }

    pub async fn lease_revoke(&self, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        let call = HostCall::without_key(self, methods::LEASE_REVOKE, &request);
        call.end(self.written(self.as_caller(request, |caller, request| self.api().lease_revoke(caller, request))).await)
    }

    pub async fn lease_renew(&self, id: i64) -> Result<etcdserverpb::LeaseKeepAliveResponse> {
        let request = etcdserverpb::LeaseKeepAliveRequest { id };
        let call = HostCall::without_key(self, methods::LEASE_KEEP_ALIVE, &request);
        call.end(self.api().keep_alive(&self.caller(), request).await)
    }

    /// Renews a lease in the ordinary way, and returns its TTL. The timeout and the retry flag are ignored, because the member itself
    /// forwards the renewal to the leader, and retries every few milliseconds while there is no leader.
    pub async fn lease_renew_urgently(&self, id: i64, _: Duration, _: bool) -> Result<i64> {
        Ok(self.lease_renew(id).await?.ttl)
    }

    pub async fn lease_time_to_live(&self, id: i64) -> Result<Option<LeaseTime>> {
        let request = etcdserverpb::LeaseTimeToLiveRequest { id, keys: true };
        let call = HostCall::without_key(self, methods::LEASE_TIME_TO_LIVE, &request);
        let lease = self.as_caller(request, |caller, request| async move { self.api().time_to_live(&caller, request, None).await }).await;
        let lease = call.end(lease)?;
        // As in etcd, a TTL of -1 means that the lease does not exist.
        Ok((lease.ttl >= 0).then_some(LeaseTime { granted: lease.granted_ttl, remaining: lease.ttl, keys: lease.keys }))
    }

    pub async fn leases(&self) -> Result<Vec<i64>> {
        let call = HostCall::without_key(self, methods::LEASE_LEASES, &());
        // `Api::leases` reads only this member's state, so first wait until the member has applied every acknowledged write.
        self.member().reads.data_barrier().await?;
        Ok(call.end(self.api().leases(&self.caller(), None).await)?.leases.into_iter().map(|lease| lease.id).collect())
    }

    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        self.written(self.api().alarm(&self.caller(), request)).await
    }

    pub async fn member_list(&self) -> Result<Vec<etcdserverpb::Member>> {
        Ok(self.api().member_list(&self.caller(), etcdserverpb::MemberListRequest { linearizable: true }).await?.members)
    }

    pub async fn member_status(&self) -> Result<StatusResponse> {
        self.check_running()?;
        self.api().status(&self.caller())
    }

    pub async fn hash_kv(&self, request: HashKvRequest) -> Result<HashKvResponse> {
        let call = HostCall::without_key(self, methods::HASH_KV, &request);
        call.end(self.in_task(|local| async move { local.api().hash_kv(&local.caller(), request).await }).await)
    }

    pub async fn defragment(&self) -> Result<()> {
        self.api().defragment(&self.caller()).await
    }

    /// Starts a backup, and returns its chunks.
    pub async fn backup(&self) -> Result<BoxStream<'static, Result<Bytes>>> {
        let is_linearizable = true;
        let backup = self.in_task(|local| async move { local.api().backup(&local.caller(), is_linearizable).await }).await?;
        let chunks = stream::try_unfold(backup, |mut backup| async move { Ok(backup.next().await?.map(|chunk| (chunk, backup))) });

        // The host may keep the backup after a shutdown, and that must not hold the member's files open. So the member owns the stream.
        let chunks: Kept<BoxStream<'static, Result<Bytes>>> = Kept::new(&self.anchored, chunks.boxed());
        Ok(stream::poll_fn(move |cx| chunks.with(|_, chunks| chunks.poll_next_unpin(cx))?).boxed())
    }

    pub async fn move_leader(&self, request: etcdserverpb::MoveLeaderRequest) -> Result<()> {
        self.in_task(|local| async move { local.api().move_leader(&local.caller(), request).await }).await
    }

    pub async fn change_auth(&self, change: Change) -> Result<()> {
        let call =
            |local: InProcess| async move { local.as_caller(change, |caller, change| local.member().users.change(caller, change)).await };
        // `in_task` spawns at once. The `async` block delays that until `written` has checked that the member runs.
        self.written(async { self.in_task(call).await }).await
    }

    pub async fn auth_status(&self, _: etcdserverpb::AuthStatusRequest) -> Result<etcdserverpb::AuthStatusResponse> {
        self.api().auth_status(self.caller()).await
    }

    pub async fn user_get(&self, request: etcdserverpb::AuthUserGetRequest) -> Result<etcdserverpb::AuthUserGetResponse> {
        self.api().user_get(self.caller(), request).await
    }

    pub async fn user_list(&self, _: etcdserverpb::AuthUserListRequest) -> Result<etcdserverpb::AuthUserListResponse> {
        self.api().user_list(self.caller()).await
    }

    pub async fn role_get(&self, request: etcdserverpb::AuthRoleGetRequest) -> Result<etcdserverpb::AuthRoleGetResponse> {
        self.api().role_get(self.caller(), request).await
    }

    pub async fn role_list(&self, _: etcdserverpb::AuthRoleListRequest) -> Result<etcdserverpb::AuthRoleListResponse> {
        self.api().role_list(self.caller()).await
    }

    /// # Errors
    /// `Stopped`, also if the member has failed.
    pub fn check_running(&self) -> Result<()> {
        if matches!(*self.member().health().borrow(), Health::Running) { Ok(()) } else { Err(Error::Stopped) }
    }

    /// Awaits a write. Fails with `Stopped`, without beginning the write, if the member has already stopped, and with `OutcomeUnknown` if
    /// it stops during the write.
    async fn written<T>(&self, write: impl Future<Output = Result<T>>) -> Result<T> {
        self.check_running()?;
        write.await.map_err(Error::in_flight)
    }
}

macro_rules! member_changes {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl InProcess {
            $(pub async fn $call(&self, request: etcdserverpb::$request) -> Result<etcdserverpb::$response> {
                let call = |local: InProcess| async move { local.api().$call(&local.caller(), request).await };
                self.written(async { self.in_task(call).await }).await
            })*
        }
    };
}

member_changes! {
    member_add(MemberAddRequest) -> MemberAddResponse;
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
    member_update(MemberUpdateRequest) -> MemberUpdateResponse;
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
}

/// A watch on the member in this process.
pub(super) struct InProcessWatch {
    /// The watch's stream of events from the store (not a lease session). The member owns it, so that it ends with the member.
    session: Kept<Session>,
    identity: Identity,
    access: WatchAccess,
    health: watch::Receiver<Health>,
    /// Ticks when a progress notification is due, if notifications were requested.
    progress_ticks: Option<Interval>,
}

impl InProcessWatch {
    /// Creates a watch, and also returns the member's revision at that time. A proxy passes its caller's memory `account`: the events are
    /// charged to it, so a large event may have to wait until memory is available.
    ///
    /// # Errors
    /// As [`Watcher::next`](super::Watcher::next).
    pub fn new(local: &InProcess, request: &WatchCreateRequest, account: Option<Account>) -> Result<(Self, i64)> {
        local.check_running()?;
        let member = local.member();
        // A quarantined member knows that its state is corrupt.
        if member.is_quarantined() {
            return Err(ApplyError::Corrupt.into());
        }
        let access = WatchAccess::new(member);
        let mut session = member.watch();
        // Count the watch and its events in `quorate top`.
        session.attribute_to(local.client_id(), &member.sampler);
        member.create_watch(&mut session, Ok(local.caller()), request);
        let revision = confirm_creation(&mut session)?;
        // `copying` charges the session to the account. Do that only after the creation, because the proxy has already charged the watch
        // itself.
        if let Some(account) = account {
            session = session.copying(account);
        }

        let progress_ticks = request.progress_notify.then(|| {
            let _entered = member.runtime().enter();
            let every = local.api().info.watch_progress_interval;
            let mut ticks = interval_at(tokio::time::Instant::now() + every, every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let session = Kept::new(&local.anchored, session);
        Ok((InProcessWatch { session, identity: local.identity.clone(), access, health: member.health(), progress_ticks }, revision))
    }

    /// The next message. It must not be called after the watch has ended. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchMessage> {
        let InProcessWatch { session, identity, access, health, progress_ticks } = self;
        loop {
            let tick = async {
                match progress_ticks {
                    Some(ticks) => drop(ticks.tick().await),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = health.wait_for(|health| !matches!(health, Health::Running)) => return Err(Error::Stopped),
                message = poll_fn(|cx| session.with(|member, session| poll_message(member, session, identity, access, cx))?) => return message,
                () = tick => {}
            }
            session.with(|_, session| session.notify_progress())?;
        }
    }

    /// Requests a progress notification, and returns the member's revision.
    ///
    /// # Errors
    /// `Stopped` if the member is gone.
    pub fn request_progress(&mut self) -> Result<i64> {
        self.session.with(|member, session| {
            session.progress();
            member.store().revision()
        })
    }
}

fn poll_message(
    member: &Member,
    session: &mut Session,
    identity: &Identity,
    access: &mut WatchAccess,
    cx: &mut Context<'_>,
) -> Poll<Result<WatchMessage>> {
    let answer = session.poll_next(cx)?;
    // Poll first, and check for a quarantine afterwards. A quarantine wakes the waker that polling registers. In the opposite order, one
    // that began between the check and the poll could go unnoticed.
    if member.is_quarantined() {
        return Poll::Ready(Err(ApplyError::Corrupt.into()));
    }
    access.check(member, session, || identity.caller(member))?;
    answer.map(|answer| message_of(answer, session.store()))
}
