//! A backend's use of its disk, and the amount of waste that it tolerates. *Waste* is the disk space that deleted or overwritten values
//! still take.

use crate::runtime::environment::scaled;

/// The waste that even an empty store tolerates. Freeing waste means copying the live values around it. Values that were written together
/// tend to be deleted together, so waiting saves most of that copying.
const WASTE_BYTES: u64 = 32 << 20;

/// Like [`WASTE_BYTES`], for a nearly full disk.
pub(super) const WASTE_BYTES_MIN: u64 = 1 << 20;

/// The result of [`Backend::space`](super::Backend::space). Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// The size of the files that only a [rewrite](super::Backend::start_rewrite) shrinks.
    pub database_bytes: u64,
    /// The size of those files after the last rewrite, or an estimate of it; 0 if unknown.
    pub rewritten_bytes: u64,
    /// The waste that [`reclaim`](super::Backend::reclaim) has yet to free.
    pub reclaimable_bytes: u64,
    /// The free space of the disk; `u64::MAX` if unknown.
    pub free_bytes: u64,
    /// Whether the disk is too full to keep the backend's reserve. Requests that need space should then be refused.
    pub is_low: bool,
    /// The bytes that may still be written before the disk counts as full: the free space, less a margin for writes in flight.
    pub room_bytes: u64,
    /// The *reserve*: space that the backend allocates in advance, and releases on a full disk so that deletions can still be written.
    pub reserve_bytes: u64,
}

impl Space {
    /// The space of a backend without waste or limits.
    pub(super) const UNLIMITED: Space = Space {
        database_bytes: 0,
        rewritten_bytes: 0,
        reclaimable_bytes: 0,
        free_bytes: u64::MAX,
        is_low: false,
        room_bytes: u64::MAX,
        reserve_bytes: 0,
    };
}

/// The waste to tolerate before reclaiming it. The limit is half of the free space, clamped to between a sixteenth and a half of the live
/// bytes. A fixed allowance is added to each of the two bounds. (`scaled` shrinks the allowances in simulations only.)
pub(super) fn waste_max(live_bytes: u64, free_bytes: u64) -> u64 {
    (free_bytes / 2).clamp(live_bytes / 16 + scaled(WASTE_BYTES_MIN), live_bytes / 2 + scaled(WASTE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn less_waste_is_tolerated_as_the_disk_fills() {
        let tolerated = [u64::MAX, 400 << 20, 0].map(|free| waste_max(1600 << 20, free) >> 20);
        assert_eq!(tolerated, [832, 200, 101]);
    }
}
