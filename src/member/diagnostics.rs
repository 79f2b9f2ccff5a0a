//! Runs the [scans](crate::state::mvcc::usage) of `quorate usage` and the [samples](crate::telemetry::sampler) of `quorate top`.
//!
//! Both use only this member's own state, and write nothing, so they work without a quorum and under a NOSPACE alarm. Both end when their
//! future is dropped.

use std::time::Duration;

use super::Member;
use crate::error::{ApplyError, Result};
use crate::proto::diagnostics::{SampleRequest, SampleResponse, UsageRequest, UsageResponse};
use crate::proto::etcdserverpb::AlarmType;
use crate::runtime::throttle::{IdleDetector, SHARE_MIN, throttled};
use crate::state::mvcc::usage::UsageScan;
use crate::telemetry::sampler::DURATION_MAX;

impl Member {
    /// Measures the space that keys take. Scans run one at a time, and yield to clients that write.
    ///
    /// # Errors
    /// `Corrupt` at a quarantined member; `Compacted` if the scan delays a compaction under a NOSPACE alarm; `Stopped`; the errors of
    /// [`UsageScan::step`].
    pub async fn usage(&self, request: UsageRequest) -> Result<UsageResponse> {
        let _turn = self.usage_turn.lock().await;
        self.ctx.check_not_quarantined()?;

        let mut scan = UsageScan::new(&self.store(), request);
        let mut writes = IdleDetector::default();
        let mut is_first_step = true;
        loop {
            self.ctx.check_running()?;
            // The scan pins the history that it reads, which may block the compaction that would free space. The background writer aborts
            // such reads only after clients have written much more. They cannot write under a NOSPACE alarm, so the scan has to give up by
            // itself.
            if scan.delays_compaction() && self.local_health().has_alarm(AlarmType::Nospace) {
                return Err(ApplyError::Compacted.into());
            }

            // Throttle the scan while clients write. Assume that they do in the first step, because the detector needs two observations.
            // But run at full speed if a compaction has been blocked for too long.
            let may_have_writes = writes.is_recent(self.machine.now(), self.store().revision()) || is_first_step;
            let share = if may_have_writes && !self.background().must_hurry_reads() { SHARE_MIN } else { 1.0 };
            is_first_step = false;

            let outcome;
            (outcome, scan) = self.blocking(move || (throttled(share, || scan.step()), scan)).await?;
            if let Some(response) = outcome? {
                return Ok(response);
            }
        }
    }

    /// Counts this member's requests for the requested duration, at most `DURATION_MAX`. At the end, also counts its open watches.
    ///
    /// # Errors
    /// `TooManyRequests` if too many samples are running; `Stopped`.
    pub async fn sample(&self, request: SampleRequest) -> Result<SampleResponse> {
        let sample = self.sampler.start(request.depth).ok_or_else(|| {
            self.options.budget.memory.pressure.count(crate::budget::pressure::Refusal::Maintenance);
            ApplyError::TooManyRequests
        })?;
        self.pause(Duration::from_millis(request.duration_ms).min(DURATION_MAX)).await?;

        let mut tables = sample.finish();
        let hub = self.machine.hub.clone();
        self.blocking(move || {
            hub.count_watches(&mut tables);
            tables.to_response()
        })
        .await
    }
}
