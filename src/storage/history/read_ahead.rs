//! Scans a backend on a second thread, so that reading the values overlaps with verifying and indexing them.

use std::sync::mpsc;
use std::thread;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::runtime::threads;
use crate::storage::Backend;

/// The number of values per batch (at most 1 MiB in total), and the number of batches that may be queued for the visitor. When the queue is
/// full, the reading thread waits.
const BATCH_VALUES: usize = if cfg!(test) { 2 } else { 64 };
const BATCHES_QUEUED: usize = 4;

/// Visits the entries of `[start, end)` in order, on the calling thread. The reading thread has exited when this returns.
///
/// # Errors
/// The first error in key order, from the backend or from `visit`.
pub(super) fn scan_ahead(backend: &dyn Backend, start: &[u8], end: &[u8], visit: &mut dyn FnMut(&[u8], Bytes) -> Result<()>) -> Result<()> {
    let (sender, batches) = mpsc::sync_channel(BATCHES_QUEUED);
    let read = move || {
        let mut batch = Vec::new();
        let scanned = backend.scan(start, end, &mut |key, value| {
            batch.push((key.to_vec(), Bytes::copy_from_slice(value)));
            // Sending fails once the visitor has failed.
            Ok(batch.len() < BATCH_VALUES || sender.send(std::mem::take(&mut batch)).is_ok())
        });
        let _ = sender.send(batch);
        scanned
    };
    thread::scope(|scope| {
        let reader = threads::spawn_scoped(scope, "quorate-load", read);
        let reader = reader.map_err(|err| Error::io("start a thread to read", backend.path(), err))?;
        let visited = batches.into_iter().flatten().try_for_each(|(key, value)| visit(&key, value));
        visited.and(reader.join().unwrap_or_else(|_| Err(Error::Failed("the thread reading the state panicked".into()))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::WriteBatch;
    use crate::storage::mem::{Fault, Mem};

    /// More entries than the queue holds, and not a whole number of batches.
    const ENTRIES: u8 = 251;

    fn backend() -> Mem {
        Mem::with((0..ENTRIES).map(|n| (vec![n], Bytes::from(vec![n; 3]))).collect())
    }

    #[test]
    fn visits_all_entries_in_order() {
        let backend = backend();
        let mut seen = Vec::new();
        let mut visit = |key: &[u8], value| {
            seen.push((key.to_vec(), value));
            Ok(())
        };
        scan_ahead(&backend, &[], &[], &mut visit).unwrap();
        assert_eq!(seen, Vec::from_iter(backend.dump()));
    }

    #[test]
    fn visitor_error_stops_the_reader() {
        assert!(matches!(scan_ahead(&backend(), &[], &[], &mut |_, _| Err(Error::Timeout)), Err(Error::Timeout)));
    }

    #[test]
    fn backend_error_during_the_scan_is_returned() {
        let backend = backend();
        let mut visited = 0;
        let mut visit = |_: &[u8], _| {
            if visited == 0 {
                let mut batch = WriteBatch::default();
                batch.delete(vec![0]);
                backend.fail_next_apply(Fault::broken());
                backend.apply(&batch).unwrap_err();
            }
            visited += 1;
            Ok(())
        };
        assert!(matches!(scan_ahead(&backend, &[], &[], &mut visit), Err(Error::Io { .. })));
        assert!(visited < ENTRIES);
    }
}
