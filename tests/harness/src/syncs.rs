//! Slow and stalled disks.
//!
//! A seccomp filter suspends the member's durable writes until a supervisor thread lets them continue: `fsync`, `fdatasync`, and
//! positioned writes to files opened with `O_DSYNC`. This works for Go and Rust alike, needs no root, and leaves the member killable.
//!
//! Buffered writes and reads are not delayed, as if the page cache absorbed them all. `sync_file_range` is not durable: a stall blocks it,
//! but it does not count as a slow sync.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use crate::host::Host;
use crate::system::{Call, Listener};

/// The resolution of delays.
const TICK: Duration = Duration::from_millis(5);

/// The longest sleep before the supervisor checks whether its [`Syncs`] was dropped.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// A part of the data directory that can be on a disk of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// `member/wal`.
    Log,
    /// All other files.
    State,
}

#[derive(Default)]
struct State {
    delay: Duration,
    stalled: Option<Disk>,
    suspended: Vec<Suspended>,
}

struct Suspended {
    call: Call,
    disk: Disk,
    since: Instant,
}

/// Controls the syncs of one member, across restarts.
pub struct Syncs {
    state: Arc<Mutex<State>>,
}

impl Syncs {
    /// Supervises all processes that `host` starts from now on.
    pub(crate) fn install(host: &Host) -> Syncs {
        let listener = host.run(Listener::install);
        let listener = listener.unwrap_or_else(|error| panic!("failed to install a seccomp listener, which needs Linux 5.19: {error}"));
        let state = Arc::default();
        let supervised = Arc::downgrade(&state);
        std::thread::spawn(move || supervise(&listener, &supervised));
        Syncs { state }
    }

    /// Adds `delay` to every sync, on both disks.
    pub fn delay(&self, delay: Duration) {
        self.state.lock().unwrap().delay = delay;
    }

    /// Blocks all syncs on `disk` until [`Syncs::heal`].
    pub fn stall(&self, disk: Disk) {
        self.state.lock().unwrap().stalled = Some(disk);
    }

    /// Removes the delay and the stall.
    pub fn heal(&self) {
        let mut state = self.state.lock().unwrap();
        (state.delay, state.stalled) = (Duration::ZERO, None);
    }

    /// Whether a sync of the member is blocked by the stall.
    pub fn is_blocked(&self) -> bool {
        let state = self.state.lock().unwrap();
        state.suspended.iter().any(|suspended| state.stalled == Some(suspended.disk))
    }
}

fn supervise(listener: &Listener, state: &Weak<Mutex<State>>) {
    let mut timeout = IDLE_TIMEOUT;
    while let Some(state) = state.upgrade() {
        let call = listener.receive(timeout);
        let State { delay, stalled, suspended } = &mut *state.lock().unwrap();
        if let Some(call) = call {
            let has_fault = stalled.is_some() || !delay.is_zero();
            match has_fault.then(|| synced_disk(&call)).flatten() {
                Some(disk) => suspended.push(Suspended { call, disk, since: Instant::now() }),
                None => listener.resume(&call),
            }
        }
        let is_due = |sync: &mut Suspended| *stalled != Some(sync.disk) && (sync.call.is_range_sync || sync.since.elapsed() >= *delay);
        suspended.extract_if(.., is_due).for_each(|sync| listener.resume(&sync.call));
        timeout = if suspended.is_empty() { IDLE_TIMEOUT } else { TICK };
    }
}

/// The disk that `call` waits for, or `None` for a buffered write.
fn synced_disk(call: &Call) -> Option<Disk> {
    let (thread, fd) = (call.thread, call.arguments[0]);
    if call.is_write {
        let info = std::fs::read_to_string(format!("/proc/{thread}/fdinfo/{fd}")).ok()?;
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        if i32::from_str_radix(flags.trim(), 8).ok()? & libc::O_DSYNC == 0 {
            return None;
        }
    }
    let path = std::fs::read_link(format!("/proc/{thread}/fd/{fd}")).ok()?;
    Some(if path.ancestors().any(|dir| dir.ends_with("member/wal")) { Disk::Log } else { Disk::State })
}
