//! Tells in advance whether commits match too many watches to be published at once. Such commits are [published in
//! steps](super::large_commit), even if they have a single event.

use std::sync::MutexGuard;

use super::{GroupsByFilter, Registry, WatchHub};
use crate::state::mvcc::STEP_KEYS;
use crate::util::sync::lock;

/// The maximum number of deliveries that are made without a pause, which takes a few milliseconds. A delivery hands events to one watch.
const INLINE_DELIVERIES: usize = 8 * STEP_KEYS;

/// The number of deliveries to assume for each watched range if a commit's keys are unknown. It is a compromise: a delete of up to
/// [`STEP_KEYS`] keys may match a range once for each key, but most deletes match few ranges.
const DELIVERIES_PER_RANGE: usize = if cfg!(test) { 4 } else { 64 };

/// An estimate of the deliveries of consecutive commits. Each method returns whether the total is still within [`INLINE_DELIVERIES`]. The
/// methods stop at that limit, so estimating is always cheap.
pub(crate) struct FanOut<'a> {
    registry: MutexGuard<'a, Registry>,
    pub deliveries: usize,
}

impl WatchHub {
    /// Begins an estimate, which holds the hub's lock. `None` if there is no watch.
    pub fn fan_out(&self) -> Option<FanOut<'_>> {
        let registry = lock(&self.registry);
        (registry.watches > 0).then_some(FanOut { registry, deliveries: 0 })
    }
}

impl FanOut<'_> {
    /// Adds a write of one key.
    pub fn add_key(&mut self, key: &[u8]) -> bool {
        let mut add = |groups: &GroupsByFilter| {
            self.deliveries += groups.values().map(|group| group.members.len()).sum::<usize>();
            self.deliveries <= INLINE_DELIVERIES
        };
        self.registry.keys.get(key).is_none_or(&mut add) && self.registry.spans.stab_while(key, None, add).is_none()
    }

    /// Adds a commit whose keys are not known yet.
    pub fn add_any_keys(&mut self) -> bool {
        self.deliveries += self.registry.watches + DELIVERIES_PER_RANGE * self.registry.spans.len();
        self.deliveries <= INLINE_DELIVERIES
    }
}
