//! Wraps calls into sled, and converts sled's errors and panics into this crate's errors.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use crate::error::{Error, Result};

/// Runs a call into sled. Errors name the `operation` and the database's `path`.
///
/// `AssertUnwindSafe` holds for these reasons:
/// - None of our state is left half modified. Captured values are either moved into sled or discarded on error.
/// - sled's own state may be half modified. But the handle is not used again after a failed write, and a failed read changes nothing.
/// - sled's locks (parking_lot) are released by unwinding, and are not poisoned.
pub(super) fn guarded<T>(path: &Path, operation: &'static str, call: impl FnOnce() -> ::sled::Result<T>) -> Result<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| translate(path, operation, error)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
            // Some of sled's messages print a whole page.
            let text: String = text.unwrap_or("no message").chars().take(300).collect();
            Err(corrupt(path, format!("sled panicked: {text}")))
        }
    }
}

fn corrupt(path: &Path, what: String) -> Error {
    Error::Corrupt { path: path.to_owned(), offset: None, what }
}

fn translate(path: &Path, operation: &'static str, error: ::sled::Error) -> Error {
    use io::ErrorKind::{InvalidData, NotFound, Other, UnexpectedEof};
    match error {
        // A file that is missing, truncated, or rejected by sled itself (the kernel never returns `Other`): the disk works, but the file is
        // damaged.
        ::sled::Error::Io(e) if matches!(e.kind(), UnexpectedEof | InvalidData | NotFound | Other) && !is_lock_held(&e) => {
            corrupt(path, format!("sled: {e}"))
        }
        ::sled::Error::Io(e) => Error::io(operation, path, e),
        ::sled::Error::Corruption { .. } => corrupt(path, format!("sled: {error}")),
        other => Error::Failed(format!("failed to {operation} {}: sled: {other}", path.display())),
    }
}

/// Whether another handle holds the database's lock. sled has no error kind for this case, so the message is matched.
pub(super) fn is_lock_held(error: &io::Error) -> bool {
    error.to_string().starts_with("could not acquire lock")
}
