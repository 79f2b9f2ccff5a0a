//! A log file that is rotated when it is full, for `enable-log-rotation`.
//!
//! ```text
//! quorate.log                            the current file
//! quorate-2026-01-02T03-04-05.678.log    rotated at that time, in UTC; removed when it is too old, or when there are too many
//!                                .log.gz the same, compressed
//! ```
//!
//! If rotation fails, the file keeps growing, because exceeding the limit is better than losing log lines.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use chrono::{DateTime, NaiveDateTime, Utc};
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate::internals::cli::LogRotation;

/// Timestamp format in the names of old files. It sorts chronologically.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// The suffix of compressed files.
const COMPRESSED: &str = ".gz";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub struct RotatingFile {
    path: PathBuf,
    file: File,
    /// Bytes in the file, or bytes written since a rotation failed.
    size: u64,
    /// Whether the file has been renamed, and a new one could not be created yet.
    lacks_file: bool,
    rotation: LogRotation,
    now: fn() -> SystemTime,
    compression: Option<JoinHandle<()>>,
}

impl RotatingFile {
    /// # Errors
    /// Fails if the file cannot be opened for appending.
    pub fn open(path: &Path, rotation: &LogRotation, now: fn() -> SystemTime) -> io::Result<RotatingFile> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = append_to(path)?;
        let size = file.metadata()?.len();
        Ok(RotatingFile { path: path.to_owned(), file, size, lacks_file: false, rotation: rotation.clone(), now, compression: None })
    }

    fn rotate(&mut self) -> io::Result<()> {
        match fs::rename(&self.path, self.old_path(&format_time((self.now)()))) {
            // The file may have been removed, or an earlier rotation may have failed to create it.
            Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
            _ => {}
        }
        self.lacks_file = true;
        self.file = append_to(&self.path)?;
        self.lacks_file = false;
        self.remove_old()?;
        if self.rotation.compress { self.compress_old() } else { Ok(()) }
    }

    /// Compresses old files, including those left by an earlier run, one at a time on a background thread. If the previous thread is still
    /// running, new files wait for the next rotation.
    fn compress_old(&mut self) -> io::Result<()> {
        if self.compression.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }
        let old: Vec<PathBuf> = self.old_times()?.iter().map(|time| self.old_path(time)).filter(|path| path.exists()).collect();
        // Failures are retried after the next rotation.
        let compress_all = move || old.iter().for_each(|path| drop(compress(path)));
        self.compression = Some(thread::Builder::new().name("log-compression".into()).spawn(compress_all)?);
        Ok(())
    }

    /// The prefix and suffix around the timestamp in the names of old files.
    fn name_parts(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let ending = part(self.path.extension());
        (format!("{}-", part(self.path.file_stem())), if ending.is_empty() { ending } else { format!(".{ending}") })
    }

    fn old_path(&self, time: &str) -> PathBuf {
        let (before, after) = self.name_parts();
        self.path.with_file_name(format!("{before}{time}{after}"))
    }

    /// The timestamps of old files, newest first.
    fn old_times(&self) -> io::Result<Vec<String>> {
        let (before, after) = self.name_parts();
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let mut times = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let name = name.strip_suffix(COMPRESSED).unwrap_or(&name);
            let time = name.strip_prefix(&before).and_then(|rest| rest.strip_suffix(&after));
            times.extend(time.filter(|time| NaiveDateTime::parse_from_str(time, TIME_FORMAT).is_ok()).map(str::to_owned));
        }
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.dedup();
        Ok(times)
    }

    /// Removes the old files beyond `max_backups`, and those older than `max_age_days`. A limit of 0 does not apply.
    fn remove_old(&self) -> io::Result<()> {
        let times = self.old_times()?;
        let LogRotation { max_age_days, max_backups, .. } = self.rotation;
        let oldest = if max_age_days > 0 { (self.now)().checked_sub(DAY * max_age_days).map(format_time) } else { None };
        for (newer_files, time) in times.iter().enumerate() {
            let is_surplus = max_backups > 0 && newer_files >= max_backups as usize;
            if is_surplus || oldest.as_ref().is_some_and(|oldest| time < oldest) {
                let path = self.old_path(time);
                for path in [compressed(&path), path] {
                    match fs::remove_file(path) {
                        Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.lacks_file || (self.size > 0 && self.size + line.len() as u64 > self.rotation.max_bytes) {
            // If the new file cannot be created, the next write tries again. Any other failure is retried after another `max_bytes`.
            let _ = self.rotate();
            self.size = 0;
        }
        let written = self.file.write(line)?;
        self.size += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn compressed(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED);
    name.into()
}

/// Replaces a file with its compressed version.
fn compress(path: &Path) -> io::Result<()> {
    // Open the source before creating the target. If `remove_old` has removed the source meanwhile, this leaves no empty target behind.
    let mut source = File::open(path)?;
    // If the target exists, it is a partial file from an earlier run, so overwrite it.
    let target = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(compressed(path))?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

pub(super) fn append_to(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

fn format_time(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).format(TIME_FORMAT).to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::UNIX_EPOCH;

    use super::*;

    /// A clock that advances by a day on each call.
    fn daily() -> SystemTime {
        static DAYS: AtomicU64 = AtomicU64::new(20_000);
        UNIX_EPOCH + DAY * DAYS.fetch_add(1, Ordering::Relaxed) as u32
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn rotates_full_files_and_removes_old_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("q.log");
        fs::write(&path, "before\n").unwrap();
        fs::write(dir.path().join("q-notes.log"), "").unwrap();
        let mut rotation = LogRotation::default();
        (rotation.max_bytes, rotation.max_backups) = (20, 2);
        let mut file = RotatingFile::open(&path, &rotation, daily).unwrap();
        file.write_all(b"a line\n").unwrap();
        assert_eq!(names(dir.path()), ["q-notes.log", "q.log"]);
        file.write_all(b"another line\n").unwrap();
        let old = names(dir.path()).into_iter().find(|name| name.starts_with("q-2")).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(&old)).unwrap(), "before\na line\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "another line\n");
        for _ in 0..5 {
            file.write_all(b"a line of more than twenty bytes\n").unwrap();
        }
        let left = names(dir.path());
        assert_eq!(left.len(), 4, "{left:?}");
        assert!(left.contains(&"q-notes.log".to_owned()) && !left.contains(&old));

        // Each rotation reads the clock twice, and removes files older than a day.
        (rotation.max_age_days, rotation.max_backups) = (1, 0);
        let mut file = RotatingFile::open(&path, &rotation, daily).unwrap();
        file.write_all(b"a line of more than twenty bytes\n").unwrap();
        assert_eq!(names(dir.path()).len(), 3, "{:?}", names(dir.path()));
    }

    #[test]
    fn rotation_recreates_a_missing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("q.log");
        let rotation = LogRotation { max_bytes: 10, ..LogRotation::default() };
        let mut file = RotatingFile::open(&path, &rotation, SystemTime::now).unwrap();
        file.write_all(b"first\n").unwrap();
        fs::remove_file(&path).unwrap();
        file.write_all(b"second\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second\n");
    }

    #[test]
    fn next_line_repeats_a_failed_creation() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("logs");
        let rotation = LogRotation { max_bytes: 20, ..LogRotation::default() };
        let mut file = RotatingFile::open(&logs.join("q.log"), &rotation, SystemTime::now).unwrap();
        file.write_all(b"a line of 19 bytes\n").unwrap();
        fs::remove_dir_all(&logs).unwrap();
        file.write_all(b"second\n").unwrap();

        fs::create_dir(&logs).unwrap();
        file.write_all(b"third\n").unwrap();
        assert_eq!(fs::read_to_string(logs.join("q.log")).unwrap(), "third\n");
    }

    #[test]
    fn old_files_are_compressed() {
        fn hourly() -> SystemTime {
            static HOURS: AtomicU64 = AtomicU64::new(500_000);
            UNIX_EPOCH + Duration::from_secs(3600 * HOURS.fetch_add(1, Ordering::Relaxed))
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("q.log");
        let mut rotation = LogRotation::default();
        (rotation.max_bytes, rotation.max_backups, rotation.compress) = (20, 2, true);
        let mut file = RotatingFile::open(&path, &rotation, hourly).unwrap();
        for number in 0..5 {
            file.write_all(format!("line {number} has twenty bytes\n").as_bytes()).unwrap();
            if let Some(thread) = file.compression.take() {
                thread.join().unwrap();
            }
        }
        let mut old: Vec<_> = names(dir.path()).into_iter().filter(|name| name.ends_with(".log.gz")).collect();
        assert_eq!((old.len(), names(dir.path()).len()), (2, 3), "{:?}", names(dir.path()));
        let mut text = String::new();
        let newest = File::open(dir.path().join(old.pop().unwrap())).unwrap();
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(newest), &mut text).unwrap();
        assert_eq!(text, "line 3 has twenty bytes\n");
    }
}
