//! Recognises damage, records it for the member, and copies the readable part of a damaged file.
//!
//! Damage is always an [`Error::Corrupt`], whether a checksum reveals it, a file is missing, or the system cannot read the data. File
//! systems with checksums of their own, such as Btrfs, report a flipped bit as an I/O error.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::system;
use crate::util::sync::lock;

/// An I/O error counts as damage if a read fails with it this many times in a row.
const READ_ATTEMPTS: usize = 3;

/// The pause between those attempts. It is short, because the reader may be the thread that applies entries.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Whether the system reports that stored data is unreadable, as opposed to a lack of resources or permissions.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| system::UNREADABLE.contains(&errno))
}

/// Runs a read, and repeats it after an I/O error that may be damage.
///
/// # Errors
/// `Corrupt` if that error lasts; otherwise those of `read`.
pub(crate) fn retry_read<T>(mut read: impl FnMut() -> Result<T>) -> Result<T> {
    let mut attempts = 1;
    loop {
        match read() {
            Err(Error::Io { path, source, .. }) if is_unreadable(&source) => {
                if attempts == READ_ATTEMPTS {
                    return Err(damaged(&path, format!("it cannot be read: {source}")));
                }
                attempts += 1;
                std::thread::sleep(RETRY_DELAY);
            }
            outcome => return outcome,
        }
    }
}

/// The length of a file, or `None` if it is missing. A file that this user may not reach is not missing.
///
/// # Errors
/// As [`retry_read`].
pub(super) fn length_if_existing(path: &Path) -> Result<Option<u64>> {
    retry_read(|| match path.metadata() {
        Ok(meta) => Ok(Some(meta.len())),
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(err) => Err(Error::io("read the size of", path, err)),
    })
}

/// Copies a file, with zeros in place of the pages that cannot be read. If the file is too damaged to open, the copy is empty.
pub(super) fn copy_readable(from: &Path, to: &Path) -> io::Result<()> {
    const PAGE: usize = 4096;
    // Try a plain copy first. The two empty arms fall through to copying page by page.
    match std::fs::copy(from, to) {
        Err(err) if is_unreadable(&err) => {}
        // The file system may have shared the blocks instead of reading them. The copy is then just as unreadable, so read it to check.
        Ok(_) if io::copy(&mut File::open(to)?, &mut io::sink()).is_err() => {}
        copied => return copied.map(drop),
    }

    let target = File::create(to)?;
    let source = match File::open(from) {
        Err(err) if is_unreadable(&err) => return Ok(()),
        opened => opened?,
    };
    let len = source.metadata()?.len();
    for at in (0..len).step_by(PAGE) {
        let page = &mut [0; PAGE][..(len - at).min(PAGE as u64) as usize];
        match source.read_exact_at(page, at) {
            Err(err) if is_unreadable(&err) => {}
            read => read.and_then(|()| target.write_all_at(page, at))?,
        }
    }
    target.set_len(len)
}

/// The error for a file that is damaged at an unknown offset.
pub(super) fn damaged(path: &Path, what: impl Into<String>) -> Error {
    Error::Corrupt { path: path.to_owned(), offset: None, what: what.into() }
}

/// Records whether a member's state is known to be damaged. Each reported error is a *finding*. Findings can be cleared after a clean
/// *scrub*, the background check that reads all stored data back.
#[derive(Default)]
pub(crate) struct Damage {
    found: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    first: Option<Error>,
    /// The number of all findings so far, including cleared ones.
    count: u64,
    is_permanent: bool,
}

impl Damage {
    /// Records an error if it is damage. The error is kept and logged only if no damage is currently known.
    pub fn report(&self, error: &Error) {
        if !matches!(error, Error::Corrupt { .. }) {
            return;
        }
        let mut found = lock(&self.found);
        found.count += 1;
        if found.first.is_none() {
            tracing::error!(%error, "the state is damaged");
            found.first = Some(error.clone());
        }
    }

    /// Records damage that a scrub cannot see, because the stored values match their checksums. It is never cleared.
    pub fn report_permanent(&self, error: &Error) {
        lock(&self.found).is_permanent = true;
        self.report(error);
    }

    /// The first finding since the damage was last cleared; `None` if no damage is known.
    pub fn first(&self) -> Option<Error> {
        lock(&self.found).first.clone()
    }

    /// The number of findings so far.
    pub fn count(&self) -> u64 {
        lock(&self.found).count
    }

    /// Forgets the damage after a clean scrub. `count` is the result of [`count`](Self::count) from before that scrub. The damage stays if
    /// it is permanent, or if there has been a new finding since.
    pub fn clear(&self, count: u64) {
        let mut found = lock(&self.found);
        if found.count == count && !found.is_permanent && found.first.take().is_some() {
            tracing::info!("the state is intact again: the damaged data is readable, or no longer in use");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_failing(mut times: usize, errno: Errno) -> Result<()> {
        retry_read(|| {
            let Some(left) = times.checked_sub(1) else { return Ok(()) };
            times = left;
            Err(Error::io("read", "file", errno.into()))
        })
    }

    #[test]
    fn scrub_clears_only_the_findings_that_it_has_checked() {
        let error = damaged(Path::new("file"), "a wrong checksum");
        let damage = Damage::default();
        damage.report(&error);
        damage.clear(0);
        assert!(damage.first().is_some(), "it was found during the scrub");
        damage.clear(1);
        assert!(damage.first().is_none());

        damage.report_permanent(&error);
        damage.clear(damage.count());
        assert!(damage.first().is_some());
    }

    #[test]
    fn lasting_error_of_the_disk_is_damage() {
        assert!(matches!(read_failing(READ_ATTEMPTS, Errno::IO), Err(Error::Corrupt { .. })));
    }

    #[test]
    fn passing_error_or_shortage_is_not_damage() {
        assert!(read_failing(READ_ATTEMPTS - 1, Errno::IO).is_ok());
        assert!(matches!(read_failing(READ_ATTEMPTS, Errno::MFILE), Err(Error::Io { .. })));
    }
}
