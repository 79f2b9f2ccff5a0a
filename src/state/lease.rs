//! Leases: a key that is attached to a lease is deleted when the lease expires, unless a client renews the lease in time.
//!
//! The [`Lessor`] is a pure state machine. It reads no clock, does no I/O and keeps nothing on disk. Callers pass `now`, the monotonic time
//! since the server's start. The code that applies the log stores the result of [`Lease::encode`].
//!
//! # Replicated and local state
//!
//! *Replicated state*: which leases exist, their TTL, their keys, and their last *checkpoint*, which records a lease's remaining time
//! through the log. It changes only when a log entry is applied (`grant`, `revoke`, `attach`, `detach`, `set_checkpoint`), is the same on
//! every member, and never depends on `now`.
//!
//! *Local state*: when each lease expires. Only the *primary*, which is the leader, tracks expiries. It polls for
//! [`expired`](Lessor::expired) leases and proposes their revocation; a lease is removed when that entry is applied, not before. Expiries
//! are never replicated. So a new leader gives every lease its full TTL again, or the remaining time of its checkpoint if it has one. A
//! lease may thus outlive its TTL, but never expires early.
//!
//! The deadlines of one lease are its *clock*. There may be millions of leases, so no single call updates all clocks:
//! - A *promotion* to primary starts the clocks in steps. If a lease is used before the promotion has reached it, its clock starts at once.
//! - After an *outage*, during which clients could not renew their leases, [`postpone`](Lessor::postpone) delays all deadlines through one
//!   offset, which is subtracted from `now`.
//!
//! # Lease lifecycle on the primary
//!
//! A lease is in the queue `waiting` until `expired` returns it, and then in the queue `revoking` until its revocation is applied.
//!
//! ```text
//!            renew                   not applied within `revoke_retry`: offered again
//!           ┌─────┐                          ┌─────┐
//! grant ──► waiting ──── expired() offers it ──► revoking ──── revoke ──► gone
//! ```
//!
//! A lease can no longer be renewed once its expiry has passed or `expired` has returned it. `renew` then returns [`Renewal::Expired`],
//! since the revocation may already be in the log. The lease moves back to `waiting` only through [`promote`](Lessor::promote).
//!
//! # Example, in the commands of `tests/scripts/lease/*.txt`
//!
//! ```text
//! > promote now=0s
//! > grant 7 ttl=10 now=0s
//! ttl=10
//! > attach 7 locks/a
//! > renew 7 now=6s
//! ttl=10
//! > expired now=15.999s            # 6 s + 10 s has not elapsed
//! none
//! > expired now=16s
//! 7
//! > revoke 7                       # the entry is applied; the applier deletes these keys in one revision
//! locks/a
//! ```
//!
//! # Invariants
//!
//! - `Lessor::each_lease_queued_once`: on the primary each lease whose clock has started is in exactly one of the queues `waiting` and
//!   `revoking`, under the deadline recorded in its entry; on other members the queues are empty.
//! - `Lessor::keys_point_back`: a lease lists a key if and only if the key carries that lease's id in the store.
//! - `expired` returns a lease at or after its expiry, never before; a renewal never moves an expiry backwards.
//!
//! # Caveats
//!
//! - `min_ttl` is derived from the election timeout and may differ between members, so `grant` does not use it. The member that proposes a
//!   grant calls [`raised_ttl`](Lessor::raised_ttl) first.
//! - This module does not limit the number of leases. The member enforces the limit by refusing grants before it proposes them.
//! - On promotion, etcd spreads out expiries if more than 750 fall within one second, because etcd revokes one lease per log entry. This
//!   module does not, because one entry revokes many leases and `max` bounds each call of `expired`. An expired lease is therefore delayed
//!   only by the time that it takes to apply the proposals.
//! - `attach` keeps the `Bytes` that it receives, and a slice of a request would keep the whole request in memory. Pass the store's own
//!   copy of the key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use bytes::{Buf, Bytes};

use crate::error::ApplyError;
use crate::util::checksum::crc32c;

/// The id that means "no lease" on a key, and "choose an id" in a grant request. The proposing member chooses the id before it proposes the
/// grant.
pub const NO_LEASE: i64 = 0;

/// The largest TTL in seconds; a grant that asks for more is refused.
pub const MAX_TTL: i64 = 9_000_000_000;

/// Maximum number of checkpoints that [`Lessor::checkpoints_due`] returns at once; the next call returns the rest.
pub const MAX_CHECKPOINTS: usize = 1000;

/// Work that covers all leases proceeds in steps, and each step visits this many leases. A step takes about a millisecond.
pub(crate) const STEP_LEASES: usize = 4096;

/// A *long* lease (see `new_clock` for the threshold) is checkpointed about `INTERVALS_PER_TTL` times per TTL, but at least every
/// `INTERVAL_MAX`. A new leader counts from the last checkpoint, so a change of leader may extend the lease by one such interval.
const INTERVALS_PER_TTL: u32 = 8;
const INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);

/// Checkpoints wait for the next multiple of this many seconds, so that they share a log entry.
const CHECKPOINT_BATCH_SECONDS: u64 = 60;

/// The settings of a [`Lessor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LessorOptions {
    /// The lowest TTL that [`Lessor::raised_ttl`] returns, in seconds. etcd uses 1.5 election timeouts, rounded up. Default 2; at least 1.
    pub min_ttl: i64,
    /// The shortest time between two checkpoints of a lease. Leases with at most this much time left are skipped. Default 300 s;
    /// `None` or zero disables checkpoints.
    pub checkpoint_interval: Option<Duration>,
    /// `expired` returns a lease again if its revocation has not been applied after this time. Default 3 s; at least 1 ms.
    pub revoke_retry: Duration,
}

impl Default for LessorOptions {
    fn default() -> Self {
        LessorOptions { min_ttl: 2, checkpoint_interval: Some(Duration::from_secs(300)), revoke_retry: Duration::from_secs(3) }
    }
}

/// The persistent part of a lease. The attached keys are not stored with the lease, because each key in the store records the id of its
/// lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease's id. It is never [`NO_LEASE`], but may be negative.
    pub id: i64,
    /// The granted TTL in seconds, from 1 to [`MAX_TTL`].
    pub ttl: i64,
    /// The remaining time at the last checkpoint in seconds, from 1 to `ttl`; 0 if there is no checkpoint and the full TTL applies.
    pub remaining_ttl: i64,
}

impl Lease {
    /// The size of an encoded lease in bytes.
    pub const ENCODED: usize = 29;
    const FORMAT: u8 = 1;

    /// The stored form, all numbers little-endian:
    ///
    /// | offset | bytes | field |
    /// |---|---|---|
    /// | 0 | 1 | format, 1 |
    /// | 1 | 8 | id, i64 |
    /// | 9 | 8 | ttl, i64 |
    /// | 17 | 8 | remaining_ttl, i64 |
    /// | 25 | 4 | crc32c of bytes 0 to 24 |
    pub fn encode(&self) -> [u8; Lease::ENCODED] {
        let mut out = [0; Lease::ENCODED];
        out[0] = Lease::FORMAT;
        out[1..9].copy_from_slice(&self.id.to_le_bytes());
        out[9..17].copy_from_slice(&self.ttl.to_le_bytes());
        out[17..25].copy_from_slice(&self.remaining_ttl.to_le_bytes());
        let crc = crc32c(&out[..25]);
        out[25..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the result of [`encode`](Lease::encode).
    ///
    /// # Errors
    /// A description of why the bytes are invalid. The caller wraps the description in an `Error::Corrupt` with the location of the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Lease, String> {
        if bytes.len() != Lease::ENCODED {
            return Err(format!("a stored lease has {} bytes instead of {}", bytes.len(), Lease::ENCODED));
        }
        let (mut fields, mut crc) = bytes.split_at(Lease::ENCODED - 4);
        if crc.get_u32_le() != crc32c(fields) {
            return Err("a stored lease has a checksum mismatch".into());
        }
        let format = fields.get_u8();
        if format != Lease::FORMAT {
            return Err(format!("a stored lease has format {format}, this release reads {}", Lease::FORMAT));
        }
        let lease = Lease { id: fields.get_i64_le(), ttl: fields.get_i64_le(), remaining_ttl: fields.get_i64_le() };
        let is_valid = lease.id != NO_LEASE && (1..=MAX_TTL).contains(&lease.ttl) && (0..=lease.ttl).contains(&lease.remaining_ttl);
        if is_valid { Ok(lease) } else { Err(format!("a stored lease has impossible values: {lease:?}")) }
    }
}

/// The outcome of [`Lessor::renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease expires `ttl` seconds from now. If `clear_checkpoint` is set, the response must wait until `set_checkpoint(id, 0)` has
    /// been proposed and applied. Until then, a new leader would count from the old checkpoint, and expire the lease too early.
    Renewed { ttl: i64, clear_checkpoint: bool },
    /// The lease is past its expiry and about to be revoked. The response must wait until the revocation is applied or leadership is lost.
    /// In the first case, the response is "not found". In the second case, the lease may survive, and the request goes to the new leader.
    Expired,
}

/// The outcome of [`Lessor::time_to_live`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// The TTL in seconds that was granted.
    pub granted: i64,
    /// Whole seconds until the expiry, rounded down; 0 if overdue. On a member that is not primary, this is the time that the lease would
    /// get on promotion.
    pub remaining: i64,
    /// The keys in order, if requested.
    pub keys: Vec<Bytes>,
}

/// The deadlines of one lease on the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Clock {
    expiry: Duration,
    /// The time at which `expired` will return the lease again. Set once `expired` has returned it for the first time.
    retry: Option<Duration>,
    /// The time of the lease's next checkpoint.
    checkpoint: Option<Duration>,
}

#[derive(Debug)]
struct Entry {
    ttl: i64,
    remaining_ttl: i64,
    /// Valid only on the primary, and only if `epoch` is that of the lessor. Otherwise the clock is left over from an earlier promotion.
    clock: Option<Clock>,
    /// The [`Lessor::epoch`] in which `clock` was set.
    epoch: u32,
    /// Whether a checkpoint may be in the log but not yet applied. Set when `checkpoints_due` returns a checkpoint for this lease. Covers
    /// only the time since the promotion, and is cleared when a checkpoint is applied.
    checkpoint_offered: bool,
    keys: BTreeSet<Bytes>,
    key_bytes: usize,
}

impl Entry {
    fn new(ttl: i64, remaining_ttl: i64, epoch: u32) -> Self {
        Entry { ttl, remaining_ttl, clock: None, epoch, checkpoint_offered: false, keys: BTreeSet::new(), key_bytes: 0 }
    }

    /// The time that a promotion gives the lease, in seconds.
    fn full(&self) -> i64 {
        if self.remaining_ttl > 0 { self.remaining_ttl } else { self.ttl }
    }
}

/// A promotion that has not started the clocks of all leases yet.
#[derive(Clone, Copy, Debug)]
struct Promotion {
    at: Duration,
    /// The extra time that every lease gets.
    extend: Duration,
    /// The id at which the next step begins.
    next: i64,
}

impl Promotion {
    fn clock_of(&self, entry: &Entry, options: &LessorOptions) -> Clock {
        // `new_clock` derives the checkpoint interval from the TTL. Pass a TTL of 0 to get the first checkpoint after the shortest
        // interval. Otherwise, under frequent changes of leader, a long lease would never be checkpointed, and would never expire.
        new_clock(options.checkpoint_interval, 0, self.at, self.at.saturating_add(seconds(entry.full())).saturating_add(self.extend))
    }
}

/// All leases, ordered by deadline. Each queue is an ordered set of (time, id), so that a renewal costs O(log n).
#[derive(Debug, Default)]
struct Queues {
    waiting: BTreeSet<(Duration, i64)>,
    revoking: BTreeSet<(Duration, i64)>,
    checkpoints: BTreeSet<(Duration, i64)>,
}

impl Queues {
    fn arm(&mut self, id: i64, clock: Clock) {
        match clock.retry {
            None => self.waiting.insert((clock.expiry, id)),
            Some(at) => self.revoking.insert((at, id)),
        };
        if let Some(at) = clock.checkpoint {
            self.checkpoints.insert((at, id));
        }
    }

    fn disarm(&mut self, id: i64, clock: Clock) {
        match clock.retry {
            None => self.waiting.remove(&(clock.expiry, id)),
            Some(at) => self.revoking.remove(&(at, id)),
        };
        if let Some(at) = clock.checkpoint {
            self.checkpoints.remove(&(at, id));
        }
    }

    /// The earliest deadline, either an expiry or a revocation retry, with the id of its lease.
    fn next(&self) -> Option<(Duration, i64)> {
        let waiting = self.waiting.first().copied();
        let revoking = self.revoking.first().copied();
        waiting.into_iter().chain(revoking).min()
    }
}

/// The leases of one member and, on the primary, their expiry times.
#[derive(Debug, Default)]
pub struct Lessor {
    options: LessorOptions,
    primary: bool,
    leases: BTreeMap<i64, Entry>,
    /// The number of attached keys, and their total length.
    attached: (usize, usize),
    queues: Queues,
    /// Counts the promotions. Incrementing it invalidates the clocks of all entries without visiting them.
    epoch: u32,
    /// Set until the last promotion has started all clocks.
    promotion: Option<Promotion>,
    /// The total length of the outages since the promotion. It is subtracted from `now` before any comparison with a deadline.
    postponed: Duration,
}

impl Lessor {
    /// Creates an empty lessor that is not primary. Settings below their minimum are raised to that minimum.
    pub fn new(mut options: LessorOptions) -> Self {
        options.min_ttl = options.min_ttl.clamp(1, MAX_TTL);
        options.checkpoint_interval = options.checkpoint_interval.filter(|interval| !interval.is_zero());
        options.revoke_retry = options.revoke_retry.max(Duration::from_millis(1));
        Lessor { options, ..Lessor::default() }
    }

    /// A lessor with the same settings that has no leases and is not primary.
    pub fn fresh(&self) -> Self {
        Lessor::new(self.options)
    }

    /// The TTL to propose, in seconds: the requested TTL, raised to this member's minimum if necessary.
    pub fn raised_ttl(&self, ttl: i64) -> i64 {
        ttl.max(self.options.min_ttl)
    }

    // Replicated state.

    /// Checks whether a grant would succeed, and returns the TTL in seconds that the lease would get. This is the part of
    /// [`grant`](Lessor::grant) on which all members must agree.
    ///
    /// # Errors
    /// `LeaseNotFound` for id 0, `LeaseTtlTooLarge` for a TTL above [`MAX_TTL`], and `LeaseExists` if the id is in use. They are checked in
    /// this order, as in etcd.
    pub fn check_grant(&self, id: i64, ttl: i64) -> Result<i64, ApplyError> {
        if id == NO_LEASE {
            return Err(ApplyError::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(ApplyError::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(ApplyError::LeaseExists);
        }
        Ok(ttl.max(1))
    }

    /// Creates a lease and returns its TTL in seconds; zero or a negative TTL is raised to 1. Only the primary uses `now`.
    ///
    /// # Errors
    /// The errors of [`check_grant`](Lessor::check_grant); the state is then unchanged.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Duration) -> Result<i64, ApplyError> {
        let ttl = self.check_grant(id, ttl)?;
        let mut entry = Entry::new(ttl, 0, self.epoch);
        if self.primary {
            let now = now.saturating_sub(self.postponed);
            let clock = new_clock(self.options.checkpoint_interval, ttl, now, now.saturating_add(seconds(ttl)));
            self.queues.arm(id, clock);
            entry.clock = Some(clock);
        }
        self.leases.insert(id, entry);
        Ok(ttl)
    }

    /// Removes a lease and returns its keys in order. The caller deletes them, and the stored lease, in one revision; there is no need to
    /// `detach` the keys.
    ///
    /// # Errors
    /// `LeaseNotFound` if the lease does not exist.
    pub fn revoke(&mut self, id: i64) -> Result<BTreeSet<Bytes>, ApplyError> {
        let entry = self.leases.remove(&id).ok_or(ApplyError::LeaseNotFound)?;
        if let Some(clock) = entry.clock {
            self.queues.disarm(id, clock);
        }
        self.attached = (self.attached.0 - entry.keys.len(), self.attached.1 - entry.key_bytes);
        Ok(entry.keys)
    }

    /// Attaches `key` to this lease. A key has at most one lease, so the caller must first detach the key from its old lease.
    ///
    /// # Errors
    /// `LeaseNotFound` if the lease does not exist. A Txn must check with [`contains`](Lessor::contains) before it writes anything.
    pub fn attach(&mut self, id: i64, key: Bytes) -> Result<(), ApplyError> {
        let entry = self.leases.get_mut(&id).ok_or(ApplyError::LeaseNotFound)?;
        let len = key.len();
        if entry.keys.insert(key) {
            entry.key_bytes += len;
            self.attached = (self.attached.0 + 1, self.attached.1 + len);
        }
        Ok(())
    }

    /// Detaches `key` from this lease and returns whether it was attached. Also returns false if the lease no longer exists, as happens
    /// while the keys of a revoked lease are being deleted.
    pub fn detach(&mut self, id: i64, key: &[u8]) -> bool {
        let Some(entry) = self.leases.get_mut(&id) else { return false };
        let was_attached = entry.keys.remove(key);
        if was_attached {
            entry.key_bytes -= key.len();
            self.attached = (self.attached.0 - 1, self.attached.1 - key.len());
        }
        was_attached
    }

    /// The number of keys that are attached to any lease, and their total length.
    pub fn attached(&self) -> (usize, usize) {
        self.attached
    }

    /// Sets the remaining time, in seconds, that the next promotion gives the lease; 0 means its full TTL. The current expiry does not
    /// change. Values are clamped to between 0 and the TTL. Returns the lease to store, or `None` if the lease no longer exists, which is
    /// not an error.
    pub fn set_checkpoint(&mut self, id: i64, remaining_ttl: i64) -> Option<Lease> {
        // The promotion derives the expiry from `remaining_ttl`, so start the clock before changing that.
        self.start_clock(id);
        let entry = self.leases.get_mut(&id)?;
        entry.remaining_ttl = remaining_ttl.clamp(0, entry.ttl);
        entry.checkpoint_offered = false;
        Some(Lease { id, ttl: entry.ttl, remaining_ttl: entry.remaining_ttl })
    }

    /// Replaces all leases with the leases from storage or a snapshot; the member is not primary afterwards. The store then attaches the
    /// keys one by one, while it reads them.
    pub fn restore(&mut self, leases: impl IntoIterator<Item = Lease>) {
        self.demote();
        self.attached = (0, 0);
        self.leases = leases.into_iter().map(|lease| (lease.id, Entry::new(lease.ttl, lease.remaining_ttl, self.epoch))).collect();
    }

    /// The keys attached to a lease; `None` if the lease does not exist.
    pub fn keys(&self, id: i64) -> Option<&BTreeSet<Bytes>> {
        self.leases.get(&id).map(|entry| &entry.keys)
    }

    /// The first `max` keys of a lease that follow `last`, in order.
    pub fn keys_after(&self, id: i64, last: Option<&Bytes>, max: usize) -> Vec<Bytes> {
        let after = (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.keys(id).into_iter().flat_map(|keys| keys.range::<Bytes, _>(after)).take(max).cloned().collect()
    }

    /// Whether the lease exists. An overdue lease exists until its revocation is applied.
    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// The persistent part of a lease.
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.leases.get(&id).map(|entry| Lease { id, ttl: entry.ttl, remaining_ttl: entry.remaining_ttl })
    }

    /// The persistent parts of the leases from the id `first` on, ordered by id.
    pub fn stored_from(&self, first: i64) -> impl Iterator<Item = Lease> + '_ {
        self.leases.range(first..).map(|(id, entry)| Lease { id: *id, ttl: entry.ttl, remaining_ttl: entry.remaining_ttl })
    }

    /// The number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    // Local state of the primary.

    /// Whether this member is the primary, which tracks the expiries.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// Makes this member the primary after it has become leader. Every lease gets its full TTL, or the remaining time of its checkpoint,
    /// plus `extend` (in etcd, one election timeout, during which clients could not reach a leader). Call this once all entries of earlier
    /// terms have been applied, so that no old checkpoint is applied afterwards.
    ///
    /// This starts only the first [`STEP_LEASES`] clocks. The other leases do not expire before
    /// [`continue_promotion`](Self::continue_promotion) has reached them.
    pub fn promote(&mut self, now: Duration, extend: Duration) {
        self.demote();
        self.primary = true;
        self.epoch = self.epoch.wrapping_add(1);
        self.promotion = Some(Promotion { at: now, extend, next: i64::MIN });
        self.continue_promotion();
    }

    /// Starts the clocks of the next [`STEP_LEASES`] leases, as of the promotion. Returns whether any are left.
    pub fn continue_promotion(&mut self) -> bool {
        let Some(promotion) = self.promotion else { return false };
        let mut ids = self.leases.range(promotion.next..).map(|(id, _)| *id);
        let step: Vec<i64> = ids.by_ref().take(STEP_LEASES).collect();
        let next = ids.next();

        step.into_iter().for_each(|id| self.start_clock(id));
        self.promotion = next.map(|next| Promotion { next, ..promotion });
        next.is_some()
    }

    /// Starts the clock of a lease, if the promotion has not done so yet.
    fn start_clock(&mut self, id: i64) {
        if let Some(promotion) = self.promotion
            && let Some(entry) = self.leases.get_mut(&id).filter(|entry| entry.epoch != self.epoch)
        {
            let clock = promotion.clock_of(entry, &self.options);
            self.queues.arm(id, clock);
            entry.clock = Some(clock);
            entry.epoch = self.epoch;
            entry.checkpoint_offered = false;
        }
    }

    /// Postpones all deadlines by the length of an outage. A lease that [`expired`](Self::expired) has returned stays expired.
    pub(crate) fn postpone(&mut self, by: Duration) {
        self.postponed = self.postponed.saturating_add(by);
    }

    /// Gives up the primary role after a loss of leadership. No lease expires on this member until the next promotion. Returns the old
    /// deadlines, so that the caller can choose where to drop them: freeing many takes long.
    pub fn demote(&mut self) -> impl Send + use<> {
        self.primary = false;
        self.promotion = None;
        self.postponed = Duration::ZERO;
        std::mem::take(&mut self.queues)
    }

    /// Renews a lease for its full TTL from `now`. O(log n).
    ///
    /// # Errors
    /// `NotLeader` if the member is not primary, `LeaseNotFound` if the lease does not exist.
    pub fn renew(&mut self, id: i64, now: Duration) -> Result<Renewal, ApplyError> {
        if !self.primary {
            return Err(ApplyError::NotLeader);
        }
        self.start_clock(id);
        let now = now.saturating_sub(self.postponed);
        let entry = self.leases.get_mut(&id).ok_or(ApplyError::LeaseNotFound)?;
        let Some(old) = entry.clock else { return Err(ApplyError::NotLeader) };
        if old.retry.is_some() || now >= old.expiry {
            return Ok(Renewal::Expired);
        }
        // Never move the expiry backwards, because another renewal with a slightly later `now`, or a promotion, may have promised a later
        // expiry.
        let expiry = now.saturating_add(seconds(entry.ttl)).max(old.expiry);
        let new = new_clock(self.options.checkpoint_interval, entry.ttl, now, expiry);
        self.queues.disarm(id, old);
        self.queues.arm(id, new);
        entry.clock = Some(new);
        // A checkpoint that is still in flight must be cleared too. It would be applied after this renewal, and a new leader would count
        // from it.
        Ok(Renewal::Renewed { ttl: entry.ttl, clear_checkpoint: entry.remaining_ttl > 0 || entry.checkpoint_offered })
    }

    /// Delays a lease's expiry, so that the lease survives when a test advances the time by the same amount.
    #[cfg(feature = "testing")]
    pub(crate) fn postpone_one(&mut self, id: i64, by: Duration) {
        self.move_expiry(id, |expiry| expiry.saturating_add(by));
    }

    /// Makes a lease expire now. A test needs this if it has advanced the time past the lease's expiry, and the leader has changed since.
    #[cfg(feature = "testing")]
    pub(crate) fn expire_one(&mut self, id: i64) {
        self.move_expiry(id, |_| Duration::ZERO);
    }

    #[cfg(feature = "testing")]
    fn move_expiry(&mut self, id: i64, moved: impl FnOnce(Duration) -> Duration) {
        if !self.primary {
            return;
        }
        self.start_clock(id);
        let Some(clock) = self.leases.get_mut(&id).and_then(|entry| entry.clock.as_mut()).filter(|clock| clock.retry.is_none()) else {
            return;
        };
        self.queues.disarm(id, *clock);
        clock.expiry = moved(clock.expiry);
        self.queues.arm(id, *clock);
    }

    /// Returns up to `max` leases to revoke, the longest overdue first. A lease is returned when its expiry has passed, and again if it
    /// still exists `revoke_retry` after it was last returned. The result is empty if this member is not primary. Costs O(log n) per lease.
    pub fn expired(&mut self, now: Duration, max: usize) -> Vec<i64> {
        let mut ids = Vec::new();
        let now = now.saturating_sub(self.postponed);
        let retry = now.saturating_add(self.options.revoke_retry);
        while ids.len() < max
            && let Some((at, id)) = self.queues.next()
            && at <= now
        {
            let Some(entry) = self.leases.get_mut(&id) else { break };
            let Some(old) = entry.clock else { break };
            let new = Clock { expiry: old.expiry, retry: Some(retry), checkpoint: None };
            self.queues.disarm(id, old);
            self.queues.arm(id, new);
            entry.clock = Some(new);
            ids.push(id);
        }
        ids
    }

    /// Stops offering checkpoints, so that a new leader gives every lease its full TTL.
    #[cfg(feature = "testing")]
    pub(crate) fn disable_checkpoints(&mut self) {
        self.options.checkpoint_interval = None;
        self.queues.checkpoints.clear();
        self.leases.values_mut().filter_map(|entry| entry.clock.as_mut()).for_each(|clock| clock.checkpoint = None);
    }

    /// The leases that have expired by `now`, and are not revoked yet.
    #[cfg(feature = "testing")]
    pub(crate) fn overdue(&mut self, now: Duration) -> Vec<i64> {
        while self.continue_promotion() {}
        let waiting = self.queues.waiting.range(..=(now.saturating_sub(self.postponed), i64::MAX));
        waiting.chain(&self.queues.revoking).map(|(_, id)| *id).collect()
    }

    /// The number of this member's promotions, if it is primary.
    #[cfg(feature = "testing")]
    pub(crate) fn primary_epoch(&self) -> Option<u32> {
        self.primary.then_some(self.epoch)
    }

    /// Whether this member is primary, and every lease that has expired is revoked.
    #[cfg(feature = "testing")]
    pub(crate) fn is_up_to_date(&self, now: Duration) -> bool {
        self.primary && self.promotion.is_none() && self.queues.revoking.is_empty() && self.next_expiry().is_none_or(|at| at > now)
    }

    /// The time at which [`expired`](Lessor::expired) will next return a lease. It is in the past if a lease is already due, and `None` if
    /// no lease will be due.
    pub fn next_expiry(&self) -> Option<Duration> {
        self.queues.next().map(|(at, _)| at.saturating_add(self.postponed))
    }

    /// Returns up to [`MAX_CHECKPOINTS`] checkpoints to propose: (id, remaining seconds, rounded up). Each lease is returned again one
    /// checkpoint interval later, whether or not its checkpoint was applied. This repeats as long as the lease has more than one interval
    /// left and no client renews it.
    pub fn checkpoints_due(&mut self, now: Duration) -> Vec<(i64, i64)> {
        let mut due = Vec::new();
        let now = now.saturating_sub(self.postponed);
        while due.len() < MAX_CHECKPOINTS
            && let Some((at, id)) = self.queues.checkpoints.first().copied()
            && at <= now
        {
            self.queues.checkpoints.remove(&(at, id));
            let Some(entry) = self.leases.get_mut(&id) else { continue };
            let Some(clock) = entry.clock.as_mut() else { continue };
            clock.checkpoint = new_clock(self.options.checkpoint_interval, entry.ttl, now, clock.expiry).checkpoint;
            self.queues.checkpoints.extend(clock.checkpoint.map(|at| (at, id)));
            let left = clock.expiry.saturating_sub(now);
            let left = whole_seconds(left) + i64::from(left.subsec_nanos() > 0);
            // Overdue leases are revoked instead. A lease that still has its full TTL or more left, as after a promotion, needs no
            // checkpoint.
            if left > 0 && left < entry.ttl {
                entry.checkpoint_offered = true;
                due.push((id, left));
            }
        }
        due
    }

    /// The time at which to call [`checkpoints_due`](Lessor::checkpoints_due) for the next batch.
    pub fn next_checkpoint(&self) -> Option<Duration> {
        let (at, _) = self.queues.checkpoints.first()?;
        Some(round_up(*at, CHECKPOINT_BATCH_SECONDS).saturating_add(self.postponed))
    }

    /// The TTL of a lease, and its keys if `want_keys` is set. Returns `None` if the lease does not exist; etcd's API reports that case as
    /// TTL -1, not as an error.
    pub fn time_to_live(&self, id: i64, now: Duration, want_keys: bool) -> Option<TimeToLive> {
        let entry = self.leases.get(&id)?;
        let clock = match self.promotion {
            // The promotion has not reached this lease yet, so compute the clock that the lease will get.
            Some(promotion) if entry.epoch != self.epoch => Some(promotion.clock_of(entry, &self.options)),
            _ => entry.clock.filter(|_| self.primary),
        };
        let remaining = match clock {
            None => entry.full(),
            Some(Clock { retry: Some(_), .. }) => 0,
            Some(clock) => whole_seconds(clock.expiry.saturating_sub(now.saturating_sub(self.postponed))),
        };
        let keys = if want_keys { entry.keys.iter().cloned().collect() } else { Vec::new() };
        Some(TimeToLive { granted: entry.ttl, remaining, keys })
    }

    /// The leases from the id `first` on, ordered by id, each with its expiry. The expiries are `None` unless this member is primary and
    /// has started all clocks. They do not include the delay from `postpone`, which is the same for all.
    pub fn expiries_from(&self, first: i64) -> impl Iterator<Item = (Option<Duration>, i64)> + '_ {
        let has_clocks = self.primary && self.promotion.is_none();
        self.leases.range(first..).map(move |(id, entry)| (entry.clock.filter(|_| has_clocks).map(|clock| clock.expiry), *id))
    }

    /// The ids of all leases, sorted by their [expiries](Self::expiries_from), and then by id.
    #[cfg(any(test, feature = "testing"))]
    pub fn leases(&self) -> Vec<i64> {
        let mut expiries: Vec<_> = self.expiries_from(i64::MIN).collect();
        expiries.sort_unstable();
        expiries.into_iter().map(|(_, id)| id).collect()
    }

    // Invariants, for tests. Each check scans all leases and keys.

    /// Checks the queues. On the primary:
    /// - Each lease whose clock has started is in exactly one of the queues `waiting` and `revoking`, under the deadline recorded in its
    ///   entry.
    /// - A lease that has a checkpoint time is also in the checkpoint queue.
    ///
    /// On other members all queues must be empty.
    ///
    /// # Errors
    /// A description of the first violation.
    #[cfg(any(test, fuzzing))]
    pub fn each_lease_queued_once(&self) -> Result<(), String> {
        let mut expected = Queues::default();
        for (id, entry) in &self.leases {
            match entry.clock {
                _ if !self.primary => {}
                Some(clock) if entry.epoch == self.epoch => expected.arm(*id, clock),
                _ if self.promotion.is_some_and(|promotion| promotion.next <= *id) => {}
                _ => return Err(format!("the clock of lease {id} has not started")),
            }
        }
        for (name, is, wanted) in [
            ("waiting", &self.queues.waiting, &expected.waiting),
            ("revoking", &self.queues.revoking, &expected.revoking),
            ("checkpoint", &self.queues.checkpoints, &expected.checkpoints),
        ] {
            if let Some(odd) = is.symmetric_difference(wanted).next() {
                return Err(format!("{name} queue: {odd:?} is {}", if is.contains(odd) { "left over" } else { "missing" }));
            }
        }
        Ok(())
    }

    /// Checks that the lessor and the store agree on which keys are attached to which leases. `attached` is the store's view: each live key
    /// and its lease id, which may be [`NO_LEASE`].
    ///
    /// # Errors
    /// A description of the first key on which the two views differ, or of their different key counts.
    #[cfg(any(test, fuzzing))]
    pub fn keys_point_back<'a>(&self, attached: impl IntoIterator<Item = (&'a [u8], i64)>) -> Result<(), String> {
        let mut count = 0;
        for (key, id) in attached.into_iter().filter(|(_, id)| *id != NO_LEASE) {
            count += 1;
            if !self.leases.get(&id).is_some_and(|entry| entry.keys.contains(key)) {
                return Err(format!("key {} has lease {id}, which does not list it", key.escape_ascii()));
            }
        }
        let listed: usize = self.leases.values().map(|entry| entry.keys.len()).sum();
        if listed == count { Ok(()) } else { Err(format!("leases list {listed} keys, but {count} keys have leases")) }
    }
}

/// The deadlines of a lease that has just received a new expiry. The checkpoint interval counts from now, so a lease that is renewed more
/// often than the interval is never checkpointed, and needs no log entries at all.
fn new_clock(interval: Option<Duration>, ttl: i64, now: Duration, expiry: Duration) -> Clock {
    let checkpoint = interval.map(|interval| match INTERVAL_MAX.min(seconds(ttl) / INTERVALS_PER_TTL) {
        // A lease is *long* if the interval derived from its TTL is more than twice `interval`, and then uses that longer interval. Its
        // checkpoint is moved earlier, to a multiple of `interval`, so that many leases share a log entry.
        longer if longer > 2 * interval => round_up(now.saturating_add(longer - interval), interval.as_secs().max(1)),
        _ => now.saturating_add(interval),
    });
    Clock { expiry, retry: None, checkpoint: checkpoint.filter(|at| *at < expiry) }
}

fn round_up(time: Duration, seconds: u64) -> Duration {
    let whole = time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0));
    Duration::from_secs(whole.div_ceil(seconds).saturating_mul(seconds))
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

fn whole_seconds(left: Duration) -> i64 {
    i64::try_from(left.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
