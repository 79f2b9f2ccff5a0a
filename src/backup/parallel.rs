//! Overlaps the requests to a store, so that many objects are read in the time of one round trip.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::{Error, Result};
use crate::runtime::threads::spawn_scoped;

/// Calls `read` for each item, on up to `threads` threads including this one. Returns the results in the order of the items.
///
/// # Errors
/// The error of the first item that fails. No further call begins after a failure.
pub(super) fn read_all<T: Sync, R: Send>(items: &[T], threads: usize, read: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    // Each thread runs `work`, which claims one index after another from `next`, and returns each result with its index. A failure moves
    // `next` to the end, so that all threads stop.
    let next = AtomicUsize::new(0);
    let work = || {
        let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let stop_others = |_: &Error| next.store(items.len(), Ordering::Relaxed);
        indexes.map_while(|index| Some((index, read(items.get(index)?).inspect_err(stop_others)))).collect::<Vec<_>>()
    };

    std::thread::scope(|scope| {
        // A shortage of threads only makes the work slower.
        let helpers: Vec<_> = (1..threads.min(items.len())).map_while(|_| spawn_scoped(scope, "quorate-read", work).ok()).collect();
        let mut results = work();
        for helper in helpers {
            results.extend(helper.join().map_err(|_| Error::Failed("a thread that reads the backup store has panicked".into()))?);
        }

        results.sort_by_key(|(index, _)| *index);
        results.into_iter().map(|(_, result)| result).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_overlap_and_results_keep_their_order() {
        let items: Vec<usize> = (0..64).collect();
        let together = std::sync::Barrier::new(8);
        let read = |item: &usize| {
            together.wait();
            Ok(*item)
        };
        assert_eq!(read_all(&items, 8, read).unwrap(), items);
    }

    #[test]
    fn failing_store_gets_one_request_from_each_thread_at_most() {
        let calls = AtomicUsize::new(0);
        let read = |_: &u8| Err::<(), _>(Error::Failed(calls.fetch_add(1, Ordering::Relaxed).to_string()));
        assert!(read_all(&[0; 1000], 8, read).is_err());
        assert!(calls.into_inner() <= 8);
    }
}
