//! Passwords: bcrypt hashes in etcd's format, computed and verified without slowing down requests.
//!
//! Hashing is slow by design: 50 to 100 ms of CPU at the default cost of 10, doubling with each increment of the cost. Callers therefore go
//! through a [`PasswordPool`]:
//!
//! ```text
//! verify(password, hash)
//!   1. verified in the last minute?            yes: true, at once
//!   2. another caller is verifying the same?   yes: wait for that caller; true if the password is right, otherwise go on
//!   3. wait for a thread (up to WAITING_MAX callers), run bcrypt, and cache the password if it is right
//! ```
//!
//! # Invariants
//! - The pool's hashing is [throttled](crate::runtime::throttle): it pauses regularly to leave the processor to requests, and pauses more
//!   while other callers are waiting for a thread.
//! - The number of concurrent hashes is limited to the number of processors minus one (but at least 1), which leaves a processor for other
//!   work.
//! - Each hash has its own salt. Changing a password therefore always produces a new hash, so cached results for the old hash no longer
//!   apply.
//! - Passwords never appear in errors or logs, and stay in memory only until their request and its hashing have ended.
//!
//! # Caveats
//! - As in Go's bcrypt, verification ignores everything after the 72nd byte of a password.
//! - A hash encodes its own cost. A hash with cost 31, which only root can store, keeps a thread busy for a day.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::Code;

use crate::config::BCRYPT_COSTS;
use crate::error::{ApplyError, Error, Result};
use crate::runtime::environment;
use crate::runtime::tasks::TaskHandle;
use crate::runtime::throttle::{SHARE_MAX, SHARE_MIN, throttled};
use crate::util::sync::lock;

mod bcrypt;
mod recent;

pub(super) use recent::{Digest, Recent};

/// The longest password, as in Go's bcrypt.
pub(crate) const PASSWORD_BYTES_MAX: usize = 72;

/// Maximum callers waiting for a thread. Further callers are refused, because they would time out anyway. While callers wait, a hash runs
/// for only a third of the time, so at the default cost one thread needs more than a minute to drain a full queue.
const WAITING_MAX: usize = 512;

/// Lifetime and capacity of the cache of verified passwords.
const CACHE_TTL: Duration = Duration::from_secs(60);
const CACHE_MAX: usize = 4096;

/// Hashes a password. This is slow: see [`PasswordPool::hash`].
///
/// # Errors
/// `Refused`, with the message of Go's bcrypt, for a password of more than 72 bytes. `Config` for a cost outside 4 to 31.
pub(crate) fn hash(password: &[u8], cost: u32) -> Result<Vec<u8>> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(Error::Refused { code: Code::Unknown as i32, message: "bcrypt: password length exceeds 72 bytes".into() });
    }
    if !BCRYPT_COSTS.contains(&cost) {
        return Err(Error::Config(format!("bcrypt-cost is {cost}; it must be from 4 to 31")));
    }
    let salt = (u128::from(environment::random()) << 64) | u128::from(environment::random());
    Ok(bcrypt::hash(password, cost, salt.to_be_bytes()).into_bytes())
}

/// A secret that all processes with this password share. Guessing the password from it is as slow as from a stored hash.
pub(crate) fn derive_secret(password: &[u8]) -> String {
    const COST: u32 = 10;
    bcrypt::hash(first(password, PASSWORD_BYTES_MAX), COST, *b"quorate peer key")
}

/// Whether a password matches a hash. This is slow, and takes the same time whether or not the password matches: see
/// [`PasswordPool::verify`].
pub(crate) fn verify(password: &[u8], hash: &[u8]) -> bool {
    bcrypt::verify(first(password, PASSWORD_BYTES_MAX), hash)
}

/// The number of blocking threads that password hashing may use at once.
pub(crate) fn threads() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    processors.saturating_sub(1).max(1)
}

/// A job for a blocking thread.
pub(crate) type Work = Box<dyn FnOnce() + Send>;

/// Hashes and verifies passwords off the serving threads, with bounded concurrency and a cache of recent successes.
pub(crate) struct PasswordPool {
    spawn: Box<dyn Fn(Work) -> TaskHandle<()> + Send + Sync>,
    /// One permit for each password that may be hashed now.
    threads: Arc<Semaphore>,
    /// One permit, or *slot*, for each caller that may wait for a thread.
    slots: Semaphore,
    /// The cache of verified passwords: a digest of each hash and its right password, with the time at which the entry expires.
    verified: Arc<Recent<(), Instant>>,
    /// The verifications in flight. Each holds a slot or a thread, so there are few.
    in_flight: Mutex<Vec<(Digest, Weak<OnceCell<bool>>)>>,
}

impl PasswordPool {
    /// Creates a pool that runs its work through `spawn`:
    ///
    /// ```ignore
    /// PasswordPool::new(move |work| environment::spawn_blocking(&runtime, work))
    /// ```
    pub fn new(spawn: impl Fn(Work) -> TaskHandle<()> + Send + Sync + 'static) -> PasswordPool {
        PasswordPool::with_threads(threads(), spawn)
    }

    fn with_threads(threads: usize, spawn: impl Fn(Work) -> TaskHandle<()> + Send + Sync + 'static) -> PasswordPool {
        let threads = Arc::new(Semaphore::new(threads));
        let slots = Semaphore::new(WAITING_MAX);
        PasswordPool { spawn: Box::new(spawn), threads, slots, verified: Arc::new(Recent::new(CACHE_MAX)), in_flight: Mutex::default() }
    }

    /// Hashes a password for storage.
    ///
    /// # Errors
    /// Those of [`hash`]; `TooManyRequests` if too many callers are waiting; `Stopped` if the runtime is shutting down.
    pub async fn hash(&self, password: &[u8], cost: u32) -> Result<Vec<u8>> {
        // One byte over the limit is enough to trigger the error.
        let password = first(password, PASSWORD_BYTES_MAX + 1);
        let thread = self.thread().await?;
        let password = password.to_vec();
        self.run(thread, move || hash(&password, cost)).await?
    }

    /// Whether a password matches a hash.
    ///
    /// # Errors
    /// `TooManyRequests` if too many callers are waiting; `Stopped` if the runtime is shutting down.
    pub async fn verify(&self, password: &[u8], hash: &[u8]) -> Result<bool> {
        let password = first(password, PASSWORD_BYTES_MAX);
        let digest = self.verified.digest(&[hash, password]);
        if self.is_verified(&digest) {
            return Ok(true);
        }

        // When many clients log in as the same user at once, one check and one slot serve them all: the shared cell runs one caller's
        // `own_check`, and the other callers wait for its result.
        let mut is_own_check = false;
        let own_check = || {
            is_own_check = true;
            self.check(password, hash, digest)
        };
        let is_right = *self.shared_result(digest).get_or_try_init(own_check).await?;

        // Only success is shared. If the password is wrong, each caller runs its own slow check, which limits the rate of retries and of
        // warnings in the log.
        if is_right || is_own_check { Ok(is_right) } else { self.check(password, hash, digest).await }
    }

    fn is_verified(&self, digest: &Digest) -> bool {
        self.verified.get(digest, Instant::now()).is_some()
    }

    /// The cell for the result of a verification, which all concurrent callers with the same password and hash share.
    fn shared_result(&self, digest: Digest) -> Arc<OnceCell<bool>> {
        let mut in_flight = lock(&self.in_flight);
        in_flight.retain(|(_, result)| result.strong_count() > 0);
        let known = in_flight.iter().filter(|(other, _)| *other == digest).find_map(|(_, result)| result.upgrade());
        known.unwrap_or_else(|| {
            let result = Arc::default();
            in_flight.push((digest, Arc::downgrade(&result)));
            result
        })
    }

    async fn check(&self, password: &[u8], hash: &[u8], digest: Digest) -> Result<bool> {
        let thread = self.thread().await?;
        // A cancelled caller's check keeps running, and may have cached this password while we waited for the thread.
        if self.is_verified(&digest) {
            return Ok(true);
        }

        let password = password.to_vec();
        let hash = hash.to_vec();
        let verified = self.verified.clone();
        let work = move || {
            let is_right = verify(&password, &hash);
            // Cache the result before releasing the thread, because the next caller may be waiting with the same password.
            if is_right {
                let now = Instant::now();
                verified.insert(digest, (), now + CACHE_TTL, now);
            }
            is_right
        };
        self.run(thread, work).await
    }

    /// Waits for a thread.
    async fn thread(&self) -> Result<OwnedSemaphorePermit> {
        let _slot = self.slots.try_acquire().map_err(|_| ApplyError::TooManyRequests)?;
        self.threads.clone().acquire_owned().await.map_err(|_| Error::Stopped)
    }

    async fn run<T: Send + 'static>(&self, thread: OwnedSemaphorePermit, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        // `share` is the fraction of the time for which the hash may run. A single login may use nearly a whole processor. If a slot is
        // taken, logins are queueing up: pause more then, because other requests would otherwise constantly wait for a processor.
        let share = if self.slots.available_permits() < WAITING_MAX { SHARE_MIN } else { SHARE_MAX };
        let work = Box::new(move || {
            // Hold the permit until the work finishes, even if the caller is cancelled.
            let _thread = thread;
            if !sender.is_closed() {
                let _ = sender.send(throttled(share, work));
            }
        });
        match (self.spawn)(work).await {
            Err(err) if err.is_cancelled() => Err(Error::Stopped),
            _ => receiver.await.map_err(|_| Error::Failed("the password hashing task exited without a result".into())),
        }
    }
}

/// The first `bytes_max` bytes of a password.
fn first(password: &[u8], bytes_max: usize) -> &[u8] {
    password.get(..bytes_max).unwrap_or(password)
}

#[cfg(test)]
mod tests;
