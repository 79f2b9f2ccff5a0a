//! A progress line for long commands. It is drawn on standard error, and only if that is a terminal.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use quorate::backup::Progress;

/// The total size is unknown, because backups and etcd's databases are read as streams.
const TEMPLATE: &str = "{msg}: {binary_bytes} in {elapsed}, {binary_bytes_per_sec}";

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `work` with a byte counter, and shows the count until `work` returns. `work` gets `None` if no line is drawn.
pub fn with_progress<T>(activity: &'static str, work: impl FnOnce(Option<Progress>) -> T) -> T {
    let line = ProgressBar::no_length().with_message(activity);
    if line.is_hidden() {
        return work(None);
    }
    let Ok(style) = ProgressStyle::with_template(TEMPLATE) else { return work(None) };
    line.set_style(style);
    let progress = Progress::default();
    // Nothing is sent: dropping `working` tells the drawing thread to stop.
    let (working, done) = mpsc::channel::<()>();
    let counted = progress.clone();
    std::thread::scope(|threads| {
        // If the thread cannot be started, the work is done without a progress line.
        let _ = std::thread::Builder::new().name("progress".into()).spawn_scoped(threads, move || {
            while done.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                line.set_position(counted.bytes());
            }
            line.finish_and_clear();
        });
        let outcome = work(Some(progress));
        drop(working);
        outcome
    })
}
