//! `quorate backup check`: rehearses a restore into a temporary directory, and checks the age of the restored state.

use std::path::Path;
use std::time::{Duration, SystemTime};

use quorate::backup::{self, BackupConfig, Rehearsal};
use quorate::{Error, ErrorKind};

use super::super::output::as_columns;
use super::super::progress::with_progress;
use super::{CommandOutcome, reason, time, verdict};

/// The exit code after a signal, as a shell reports SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// Returns the report, and whether the check has passed. A failed restore is a check that has not passed, and not an `Err`.
pub fn check(mut config: BackupConfig, max_age: Option<Duration>, json: bool) -> CommandOutcome {
    // The age counts from here, so that a long restore does not make the backup store look old.
    let began = SystemTime::now();
    let scratch = tempfile::Builder::new().prefix("quorate-check-").tempdir();
    let scratch = scratch.map_err(|err| Error::Failed(format!("cannot create a temporary directory: {err}; set TMPDIR")))?;
    remove_on_signal(scratch.path())?;

    let rehearsed = with_progress("restoring", |progress| {
        config.progress = progress;
        backup::rehearse(&config, scratch.path())
    });
    let Rehearsal { revision, saved, current_at, keys, oldest, duration, .. } = match rehearsed {
        Ok(found) => found,
        Err(error) if json => return Ok((format!("{}\n", serde_json::json!({ "ok": false, "error": reason(&error) })), false)),
        // A check writes only to its temporary directory, so a full disk says nothing about the store.
        Err(error) if error.kind() == ErrorKind::NoSpace => {
            return Ok((format!("NOT CHECKED: {}; set TMPDIR to a directory with more space\n", reason(&error)), false));
        }
        Err(error) => return Ok((verdict(&Err(reason(&error))), false)),
    };

    // `saved` is when the restored state was saved, and `current_at` when the store last had all writes. In an idle cluster `current_at` is
    // later, because heartbeats advance it.
    let age = began.duration_since(current_at).unwrap_or_default();
    let too_old = max_age.filter(|max| age > *max);
    let too_old = too_old.map(|max| format!("the store was last up to date {} s ago, and --max-age is {max:?}", age.as_secs()));
    // If the writer's clock was ahead, `current_at` lies in the future, and would pass any --max-age. So also fail if it is more than
    // --max-age ahead of the present, which is `began` plus the time since then.
    let too_old = too_old.or_else(|| {
        let ahead = current_at
            .duration_since(began)
            .ok()
            .filter(|ahead| max_age.is_some_and(|max| *ahead > max + began.elapsed().unwrap_or_default()))?;
        Some(format!("the store's age is unknown, because its last time is {} s in the future; check the clocks", ahead.as_secs()))
    });

    let text = if json {
        let report = serde_json::json!({
            "ok": too_old.is_none(),
            "error": too_old,
            "revision": revision,
            "saved": time(saved),
            "current_at": time(current_at),
            "age_seconds": age.as_secs(),
            "keys": keys,
            "oldest_revision": oldest.revision,
            "oldest_saved": time(oldest.created),
            "duration_seconds": duration.as_secs_f64(),
        });
        format!("{report}\n")
    } else {
        let facts = as_columns(&[
            ("revision", format!("{revision}, saved at {}", time(saved))),
            ("up to date", format!("at {}, {} s ago", time(current_at), age.as_secs())),
            ("keys", keys.to_string()),
            ("oldest", format!("revision {}, saved at {}", oldest.revision, time(oldest.created))),
            ("duration", format!("{:.1} s", duration.as_secs_f64())),
        ]);
        facts + &too_old.as_ref().map_or_else(|| verdict(&Ok(revision)), |why| format!("TOO OLD: {why}\n"))
    };
    Ok((text, too_old.is_none()))
}

/// Makes SIGINT and SIGTERM remove `dir`, which holds the decrypted data, and then exit the process.
fn remove_on_signal(dir: &Path) -> Result<(), Error> {
    let signal = super::super::watch_signals()?;
    let dir = dir.to_owned();
    let wait = move || {
        if signal.blocking_recv().is_ok() {
            // Try twice: the restore is still running, and a file that it creates can make the first removal fail.
            let _ = std::fs::remove_dir_all(&dir).or_else(|_| std::fs::remove_dir_all(&dir));
            std::process::exit(EXIT_INTERRUPTED);
        }
    };
    std::thread::Builder::new()
        .name("cleanup".into())
        .spawn(wait)
        .map(drop)
        .map_err(|error| super::super::failed("the signal handler", &error))
}
