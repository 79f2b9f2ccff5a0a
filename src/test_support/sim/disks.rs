//! Faults of a simulated member's disks. They take effect immediately, and persist across restarts.

use std::time::Duration;

use tokio::sync::watch;

use super::Cluster;

/// A fault of a member's disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskFault {
    /// The disks work.
    #[default]
    None,
    /// Each sync of the log takes this many milliseconds longer.
    Slow(u64),
    /// Syncs of the log never complete. The state is written only after the log, so it stalls too.
    LogStalled,
    /// Writes of the state never complete, while the log works.
    StateStalled,
    /// The disks are full: neither the log nor the state can grow.
    Full,
}

impl DiskFault {
    pub(super) fn stalls_state(self) -> bool {
        matches!(self, DiskFault::LogStalled | DiskFault::StateStalled)
    }
}

/// Waits for a sync of the log that takes `usual` on a healthy disk.
pub(super) async fn sync(mut faults: watch::Receiver<DiskFault>, usual: Duration) {
    let extra_ms = if let DiskFault::Slow(extra_ms) = *faults.borrow() { extra_ms } else { 0 };
    tokio::time::sleep(usual + Duration::from_millis(extra_ms)).await;
    let _ = faults.wait_for(|fault| *fault != DiskFault::LogStalled).await;
}

impl Cluster {
    /// Sets the fault of a member's disks.
    pub fn set_disk_fault(&self, member: usize, fault: DiskFault) {
        let state = self.state();
        let Some(slot) = state.slots.get(member) else { return };
        if slot.disk_fault.send_replace(fault) == fault {
            return;
        }
        slot.disk.set_free(if fault == DiskFault::Full { 0 } else { u64::MAX });
        slot.mem.reopened().set_capacity((fault == DiskFault::Full).then_some(0));
        if let Some(running) = &slot.running {
            running.process.stall_state_disk(fault.stalls_state());
        }
        drop(state);
        self.note(&format!("the disks of member {member}: {fault:?}"));
    }
}
