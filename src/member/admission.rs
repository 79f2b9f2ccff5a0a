//! Counts a member's calls in flight, and refuses new calls while the member is about to be removed.
//!
//! The leader announces the removal with a *notice*, which expires after a while in case the removal fails.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use crate::error::{Error, Outage, Result};

/// Counts the calls that need the leader, and the notices that have not expired.
#[derive(Default)]
pub(super) struct Admission {
    calls: AtomicUsize,
    notices: AtomicUsize,
}

/// Counts a call as in flight until it is dropped.
pub(super) struct AdmittedCall<'a>(&'a Admission);

impl Drop for AdmittedCall<'_> {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, SeqCst);
    }
}

impl Admission {
    pub fn begin_notice(&self) {
        self.notices.fetch_add(1, SeqCst);
    }

    pub fn end_notice(&self) {
        self.notices.fetch_sub(1, SeqCst);
    }

    pub fn has_calls(&self) -> bool {
        self.calls.load(SeqCst) > 0
    }

    pub fn is_leaving(&self) -> bool {
        self.notices.load(SeqCst) > 0
    }

    /// Fails while the member is leaving. The error makes clients retry on another member.
    pub fn check(&self) -> Result<()> {
        if self.is_leaving() { Err(Error::Unavailable(Outage::Behind)) } else { Ok(()) }
    }

    pub fn admit(&self) -> Result<AdmittedCall<'_>> {
        // Count the call before the check, so that a concurrent notice is not missed. After a notice, the member waits for its counted
        // calls to finish. So either it waits for this call, or the check refuses the call.
        self.calls.fetch_add(1, SeqCst);
        let call = AdmittedCall(self);
        self.check().map(|()| call)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_calls_are_refused_while_any_notice_is_in_force() {
        let admission = Admission::default();
        admission.begin_notice();
        admission.begin_notice();
        admission.end_notice();
        assert!(admission.admit().is_err());
        assert!(!admission.has_calls());
    }

    #[test]
    fn calls_are_admitted_again_after_a_notice() {
        let admission = Admission::default();
        admission.begin_notice();
        admission.end_notice();
        let _call = admission.admit().unwrap();
        assert!(admission.has_calls());
    }
}
