//! The controls that work on any set of running members: the clock, injected faults, alarms and compaction.
//!
//! The controls reach into the members directly. Each member tracks its leases in a *lessor*. Only the leader's lessor, the *primary*,
//! expires them, and a new primary gives every lease its full TTL again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::faults::{Fault, Faults, is_probe};
use super::streams::Streams;
use crate::api::intercept::{Interceptor, Interference, RequestTap, TestHooks};
use crate::api::methods;
use crate::error::{ApplyError, Error, Result};
use crate::member::{Health, Member};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, LeaseRevokeRequest};
use crate::runtime::tasks::join_few;
use crate::server::ClientPort;
use crate::state::auth::Caller;
use crate::util::sync::lock;

/// How long a control waits for its effect. The timeout is generous because test machines are often heavily loaded. It is measured
/// on the system's clock, because a test may have paused tokio's.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// How long a control polls without sleeping. Most effects take less than the timer's resolution of a millisecond.
const SPIN: Duration = Duration::from_millis(1);

/// How long after a lease grant `advance_renewing` waits for the lease's first renewal. etcd's Go client sends it within half a second.
const FIRST_RENEWAL: Duration = Duration::from_millis(600);

/// Controls the clock, the injected faults and the state of a test's members.
///
/// Methods that need a leader wait for an election, and fail with `NoLeader` if a majority of the members is stopped. That is also briefly
/// the case during the test cluster's `reset`.
#[derive(Debug, Default)]
pub struct Controls {
    state: Mutex<State>,
    /// Whether health probes are exempt from faults. This is set for embedded nodes, whose probes would otherwise use up the faults.
    spares_probes: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The most recently started instance of each member, by name.
    members: BTreeMap<String, Weak<Member>>,
    /// The members' names. A member's index here is its *number*, by which faults and streams refer to it.
    names: Vec<String>,
    /// The listeners that serve the members' clients. Embedded nodes register none.
    ports: Vec<Weak<ClientPort>>,
    /// The members that a partition separates from any majority.
    isolated: BTreeSet<String>,
    /// The open streams, and the leases that keep-alive streams have renewed.
    streams: Streams,
    /// The time of the last LeaseGrant request.
    last_grant: Option<Instant>,
    /// The total time by which the clock has been advanced, in nanoseconds.
    skipped: u64,
    faults: Faults,
    /// Cancelled when all members restart, which fails the calls that a fault is delaying.
    restart: CancellationToken,
    /// The open client connections, and the signal that closes them.
    connections: (TaskTracker, CancellationToken),
}

impl TestHooks for Controls {
    fn attach(self: Arc<Self>, member: &Arc<Member>) -> Arc<dyn Interceptor> {
        let mut state = lock(&self.state);
        // A member that starts late needs the same advanced clock as the others.
        member.machine.set_skipped_before_start(state.skipped);
        // Disable lease checkpoints, which save the remaining TTLs in the log. Otherwise a lease's remaining TTL after an election would
        // depend on whether its checkpoint was committed in time.
        lock(&member.machine.lessor).disable_checkpoints();

        state.members.insert(member.identity.name.clone(), Arc::downgrade(member));
        // A member that was not registered with `add_member` gets a number that is not in `names`.
        let number = state.names.iter().position(|name| *name == member.identity.name).unwrap_or(usize::MAX);
        Arc::new(MemberControls { controls: self.clone(), number })
    }
}

/// The controls as one member applies them.
struct MemberControls {
    controls: Arc<Controls>,
    number: usize,
}

impl Interceptor for MemberControls {
    fn intercept(&self, path: &str, request: Option<&[u8]>) -> Option<Interference> {
        if self.controls.spares_probes && is_probe(path, request) {
            return None;
        }
        let mut state = lock(&self.controls.state);
        if path == methods::LEASE_GRANT.path {
            state.last_grant = Some(Instant::now());
        }
        state.faults.take(self.number, path, request).map(|found| Interference { restart: state.restart.clone(), ..found })
    }

    fn track(&self, connection: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let (open, closing) = &lock(&self.controls.state).connections;
        Box::pin(open.track_future(closing.child_token().run_until_cancelled_owned(connection).map(drop)))
    }

    fn stream_end(&self, path: &str) -> BoxFuture<'static, Error> {
        lock(&self.controls.state).streams.open(self.number, path)
    }

    /// Observes the requests of a keep-alive stream, to record the leases that it renews.
    fn tap(&self, _: &str) -> Option<Arc<dyn RequestTap>> {
        Some(lock(&self.controls.state).streams.tap_keep_alives(self.number))
    }
}

impl Controls {
    pub(super) fn for_nodes() -> Controls {
        Controls { spares_probes: true, ..Controls::default() }
    }

    /// Registers a member under the next number.
    pub(super) fn add_member(&self, name: &str, port: Option<&Arc<ClientPort>>) {
        let mut state = lock(&self.state);
        state.names.push(name.to_owned());
        state.ports.extend(port.map(Arc::downgrade));
    }

    /// Sets the members that a partition separates from any majority. The controls disregard them.
    pub(super) fn set_isolated(&self, names: BTreeSet<String>) {
        lock(&self.state).isolated = names;
    }

    /// Called when all members have stopped. Fails the calls that a fault is delaying, and forgets which leases were renewed.
    pub(super) fn note_restart(&self) {
        let mut state = lock(&self.state);
        std::mem::take(&mut state.restart).cancel();
        state.streams.forget_renewals();
    }

    /// Advances the clock that leases and tokens use, and waits until all running members have revoked the leases that expire as a result.
    /// Open keep-alive streams for those leases get a response with a TTL of 0.
    ///
    /// Leases are not renewed during the skipped time, so a lease with less than `by` remaining expires even if a client is keeping it
    /// alive.
    ///
    /// # Errors
    /// `NoLeader`; `Config` if more than 584 years are skipped in total.
    pub async fn advance(&self, by: Duration) -> Result<()> {
        self.advance_sparing(by, &BTreeSet::new()).await
    }

    /// Like [`advance`](Self::advance), but spares the leases that clients keep alive. A lease is spared if it was renewed on a keep-alive
    /// stream that is still open, and no partition has isolated that stream's member.
    ///
    /// etcd's clients keep such a stream. A [`Session`](crate::client::Session) does not, so its lease is not spared. To hand a lock from
    /// one session to another, [`expire`](Self::expire) only the lease of the session that holds it.
    ///
    /// # Errors
    /// As [`advance`](Self::advance).
    pub async fn advance_renewing(&self, by: Duration) -> Result<()> {
        let leader = self.leader().await?;

        // A client may not have renewed a new lease yet. Wait until all leases have been renewed, but at most until `FIRST_RENEWAL` after
        // the last grant. If no grant was seen, do not wait.
        let last_grant = lock(&self.state).last_grant;
        self.until("the first renewals", || {
            let leases = lock(&leader.machine.lessor).leases();
            let state = lock(&self.state);
            last_grant.is_none_or(|at| at.elapsed() > FIRST_RENEWAL) || leases.iter().all(|lease| state.streams.was_renewed(*lease))
        })
        .await?;

        // Let the ports handle the renewals and disconnections that have already arrived, so that the list of open streams is current.
        let ports: Vec<_> = lock(&self.state).ports.iter().filter_map(Weak::upgrade).collect();
        join_few(ports.iter().map(|port| port.catch_up())).await;
        let spared = {
            let state = lock(&self.state);
            // Count only the streams at members that are not isolated. `member` is a number; a member without a registered name is never
            // isolated.
            state.streams.kept_alive(|member| state.names.get(member).is_none_or(|name| !state.isolated.contains(name)))
        };
        self.advance_sparing(by, &spared).await
    }

    /// Advances the clock, and postpones the expiry of the `spared` leases by the same time.
    async fn advance_sparing(&self, by: Duration, spared: &BTreeSet<i64>) -> Result<()> {
        // Retry if the leader is deposed before the clock moves.
        let mut skip = loop {
            let leader = self.leader().await?;
            if let Some(skip) = self.on_members_clock(|| self.skip_time(&leader, by, spared))? {
                break skip;
            }
        };

        // Wait until the leader has revoked the expired leases. `is_complete_at` also repeats the expiry at a new leader. Stop waiting if
        // the quorum is lost: `report_ended_leases` then fails with `NoLeader`.
        let is_done = || self.running().iter().any(|member| skip.is_complete_at(member)) || !self.has_quorum();
        self.until("the expiry of leases", is_done).await?;
        self.report_ended_leases().await
    }

    /// Moves the clock of all members. Returns `None`, and changes nothing, if `leader` has been deposed.
    fn skip_time(&self, leader: &Member, by: Duration, spared: &BTreeSet<i64>) -> Result<Option<TimeSkip>> {
        let mut state = lock(&self.state);
        let mut lessor = lock(&leader.machine.lessor);
        let Some(epoch) = lessor.primary_epoch() else { return Ok(None) };

        let total = u64::try_from(by.as_nanos()).ok().and_then(|nanos| state.skipped.checked_add(nanos));
        state.skipped = total.ok_or_else(|| Error::Config(format!("the clock cannot advance by {by:?}: the total is too large")))?;
        spared.iter().for_each(|lease| lessor.postpone_one(*lease, by));
        state.members.values().filter_map(Weak::upgrade).for_each(|member| member.machine.set_skipped(state.skipped));

        Ok(Some(TimeSkip { expired: lessor.overdue(leader.machine.expiry_time()), primary: (leader.identity.member_id, epoch) }))
    }

    /// Ends one lease as its expiry would, and tells the open keep-alive streams that renew it.
    ///
    /// # Errors
    /// `NoLeader`; `Config` if there is no such lease.
    pub async fn expire(&self, lease: i64) -> Result<()> {
        let revoked = self.leader().await?.lease_revoke(Caller::host(), LeaseRevokeRequest { id: lease }).await;
        match revoked {
            Ok(_) => self.report_ended_leases().await,
            Err(Error::Apply(ApplyError::LeaseNotFound)) => Err(Error::Config(format!("there is no lease {lease}"))),
            Err(err) => Err(err),
        }
    }

    /// Like [`expire`](Self::expire), for the lease of a key.
    ///
    /// # Errors
    /// `NoLeader`; `Config` if the key does not exist, or has no lease.
    pub async fn expire_key(&self, key: impl AsRef<[u8]>) -> Result<()> {
        let key = key.as_ref();
        let leader = self.leader().await?;
        let lease = {
            let lessor = lock(&leader.machine.lessor);
            lessor.leases().into_iter().find(|lease| lessor.keys(*lease).is_some_and(|keys| keys.contains(key)))
        };
        self.expire(lease.ok_or_else(|| Error::Config(format!("there is no key \"{}\" with a lease", key.escape_ascii())))?).await
    }

    /// Waits until all members have caught up, and then tells the open keep-alive streams which of their leases have ended.
    async fn report_ended_leases(&self) -> Result<()> {
        let leader = self.leader().await?;
        // A revoked lease disappears before its log entry counts as applied, so `catch_up` might not wait for that entry. `applied_point`
        // returns only between two entries, so afterwards the entry does count.
        leader.applied_point().await?;
        self.catch_up().await?;
        let header = leader.header_now();

        // Hold the state's lock, so that a lease that is granted and renewed meanwhile does not count as ended.
        let state = lock(&self.state);
        let existing = lock(&leader.machine.lessor).leases().into_iter().collect();
        state.streams.report_ended_leases(&existing, header);
        Ok(())
    }

    /// Injects a fault into the next matching requests or, if it ends streams, into the matching open streams at once. In-process requests
    /// are not affected.
    ///
    /// # Errors
    /// `Config` for a fault that could never apply.
    pub fn inject(&self, fault: Fault) -> Result<()> {
        let mut state = lock(&self.state);
        fault.validate(state.names.len().max(1))?;
        // Only a fault that ends streams has a `stream_error`. Any other waits for its requests.
        let Some(error) = fault.stream_error() else { return state.faults.push(fault) };
        state.streams.end(error, |member, path| fault.matches(member, path, None));
        Ok(())
    }

    /// The number of requests for which faults are still pending.
    pub fn pending_faults(&self) -> u64 {
        lock(&self.state).faults.pending()
    }

    /// Removes the pending faults.
    pub fn clear_faults(&self) {
        lock(&self.state).faults = Faults::default();
    }

    /// Closes all client connections. Calls in flight fail, and so may the next call of a client that has not noticed yet.
    pub async fn drop_connections(&self) {
        let (open, closing) = std::mem::take(&mut lock(&self.state).connections);
        closing.cancel();
        open.close();
        open.wait().await;
    }

    /// Compacts the whole history, and cancels all watches as if they had fallen behind the compaction. Returns the compacted revision.
    ///
    /// # Errors
    /// `NoLeader`.
    pub async fn compact(&self) -> Result<i64> {
        let leader = self.leader().await?;
        let revision = leader.store().revision();
        match leader.compact(CompactionRequest { revision, physical: false }).await {
            Ok(_) | Err(Error::Apply(ApplyError::Compacted)) => self.catch_up().await?,
            Err(err) => return Err(err),
        }
        // Move every watch back to before the compaction, which cancels it.
        self.running().iter().for_each(|member| member.machine.hub.rewind_all());
        Ok(revision)
    }

    /// Raises or clears the NOSPACE alarm. While it is raised, puts and lease grants fail with `database space exceeded`.
    ///
    /// # Errors
    /// `NoLeader`.
    pub async fn set_no_space(&self, is_raised: bool) -> Result<()> {
        let leader = self.leader().await?;
        let (action, members) = match is_raised {
            true => (AlarmAction::Activate, vec![leader.identity.member_id]),
            false => (AlarmAction::Deactivate, leader.machine.list_alarms(AlarmType::Nospace).iter().map(|it| it.member_id).collect()),
        };
        for member_id in members {
            leader.alarm(AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() }).await?;
        }
        self.catch_up().await
    }

    /// Transfers leadership to the member with the given name, or to any other member if `name` is `None`.
    pub(super) async fn move_leader_to(&self, name: Option<&str>) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await?;
            let is_wanted = |member: &Arc<Member>| name.map_or(!Arc::ptr_eq(member, &leader), |name| member.identity.name == name);
            let missing = || Error::Config(format!("there is no running member {} to lead", name.unwrap_or("besides the leader")));
            let to = self.running().into_iter().find(is_wanted).ok_or_else(missing)?.identity.member_id;

            let transfer = leader.runtime().clone().spawn(async move { leader.transfer.move_leader(to).await });
            match transfer.await.unwrap_or(Err(Error::Stopped)) {
                // The leader does not yet know that the target is up to date, so retry.
                Err(Error::Apply(ApplyError::TimeoutLeaderTransfer)) if Instant::now() < deadline => pause().await,
                moved => return moved.and(self.leader().await.map(drop)),
            }
        }
    }

    /// The running members that no partition has isolated.
    pub(crate) fn running(&self) -> Vec<Arc<Member>> {
        let mut members = self.all_running();
        members.retain(|member| !lock(&self.state).isolated.contains(&member.identity.name));
        members
    }

    pub(super) fn all_running(&self) -> Vec<Arc<Member>> {
        let members = lock(&self.state).members.values().filter_map(Weak::upgrade).collect::<Vec<_>>();
        members.into_iter().filter(|member| matches!(*member.health().borrow(), Health::Running)).collect()
    }

    /// Whether the running members that are not isolated are a majority of the voters. The members may know different memberships; it is
    /// enough that they are a majority in one of these.
    pub(super) fn has_quorum(&self) -> bool {
        let running = self.running();
        let is_running = |id: &u64| running.iter().any(|member| member.identity.member_id == *id);
        running.iter().any(|member| {
            let voters: Vec<u64> = member.machine.applied().membership.voter_ids().collect();
            // A member that has just started may not have applied its membership yet. Then count all known members as voters.
            if voters.is_empty() {
                return 2 * running.len() > lock(&self.state).members.len();
            }
            2 * voters.iter().copied().filter(is_running).count() > voters.len()
        })
    }

    /// Waits until there is a leader that has taken over lease expiry and is recognized by all running members. Fails with `NoLeader` as
    /// soon as the running members are no quorum.
    pub(super) async fn leader(&self) -> Result<Arc<Member>> {
        let mut leader = None;
        let is_settled = || {
            let running = self.running();
            let is_followed = |id| running.iter().all(|member| member.leadership.leader() == id && member.leadership.has_leader());
            let leads = |member: &&Arc<Member>| lock(&member.machine.lessor).is_primary() && is_followed(member.identity.member_id);
            let has_quorum = self.has_quorum();
            leader = if has_quorum { running.iter().find(leads).cloned() } else { None };
            leader.is_some() || !has_quorum
        };
        self.until("a leader", is_settled).await?;
        leader.ok_or(ApplyError::NoLeader.into())
    }

    /// If a majority is running, waits until the members have a leader, have published their names, and have caught up.
    pub(super) async fn settle(&self) -> Result<()> {
        if !self.has_quorum() {
            return Ok(());
        }
        let leader = self.leader().await?;
        // `attributes` are the name and client URLs that a member has published. A leader that is the only member need not wait for them.
        let is_published = |id| !leader.leadership.has_peers() || lock(&leader.machine.members).attributes(id).is_some();
        self.until("the members' names", || self.running().iter().all(|member| is_published(member.identity.member_id))).await?;
        self.catch_up().await
    }

    /// Waits until all running members have applied the newest entry that any of them has applied so far.
    pub(super) async fn catch_up(&self) -> Result<()> {
        let applied = || self.running().iter().map(|member| member.machine.applied_log_id()).collect::<Vec<_>>();
        // A member that has applied nothing has `None`, which is less than any log id.
        let newest = applied().into_iter().max().flatten();
        self.until("the members to catch up", || applied().iter().all(|own| *own >= newest)).await
    }

    /// Runs `inspect` in a member's runtime context, so that it sees the members' clock. tokio takes the time from the current runtime, and
    /// the test may have paused its own runtime's clock.
    pub(super) fn on_members_clock<T>(&self, inspect: impl FnOnce() -> T) -> T {
        let member = self.all_running().pop();
        let _entered = member.as_ref().map(|member| member.runtime().enter());
        inspect()
    }

    /// Polls until the goal is reached. `goal` names it in the error after [`TIMEOUT`].
    pub(super) async fn until(&self, goal: &str, mut is_reached: impl FnMut() -> bool) -> Result<()> {
        let began = Instant::now();
        while !self.on_members_clock(&mut is_reached) {
            if began.elapsed() < SPIN {
                std::thread::yield_now();
                tokio::task::yield_now().await;
                continue;
            }
            if began.elapsed() > TIMEOUT {
                return Err(Error::Unavailable(format!("timed out after {TIMEOUT:?} while waiting for {goal}").into()));
            }
            pause().await;
        }
        Ok(())
    }
}

/// The leases that a skip of the clock has expired.
struct TimeSkip {
    expired: Vec<i64>,
    /// The last leader that knows these leases to be expired: its member id, and its *epoch*, the number of times that it had become the
    /// primary. If the current leader differs in either, there has been an election.
    primary: (u64, u32),
}

impl TimeSkip {
    /// Whether this member leads, and has revoked all expired leases. If it is a new leader, first makes it expire the leases again.
    fn is_complete_at(&mut self, member: &Member) -> bool {
        let mut lessor = lock(&member.machine.lessor);
        let Some(epoch) = lessor.primary_epoch() else { return false };

        // An election since the skip has given every lease its full TTL again, so expire the leases at the new leader.
        if self.primary != (member.identity.member_id, epoch) {
            self.primary = (member.identity.member_id, epoch);
            self.expired.iter().for_each(|lease| lessor.expire_one(*lease));
            member.machine.leases_changed.notify_one();
        }
        lessor.is_up_to_date(member.machine.expiry_time())
    }
}

/// Waits between two polls, on any executor. Outside tokio there is no timer, and the wait is short enough to block for.
async fn pause() {
    if tokio::runtime::Handle::try_current().is_ok() {
        return tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::thread::sleep(POLL_INTERVAL);
    tokio::task::yield_now().await;
}

/// Runs a shutdown future to completion from `drop`. This needs a separate thread, because the calling thread may be driving a runtime.
pub(super) fn block_on(shutdown: impl Future<Output = ()> + Send) {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().map(|runtime| runtime.block_on(shutdown));
    // If the thread or the runtime cannot be created, the future is dropped, which stops the servers without waiting.
    std::thread::scope(|threads| drop(std::thread::Builder::new().spawn_scoped(threads, run).map(|thread| thread.join())));
}
