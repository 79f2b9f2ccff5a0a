//! One output of the log: a queue, and a thread that writes it. A pipe that is not read, or a disk that hangs, blocks only that thread.
//!
//! The queue and the thread are those of `tracing-appender`. This module adds three things: a limit in bytes, a count of dropped lines that
//! includes failed writes, and a flush.
//!
//! `tracing-appender` has a flush of its own, which runs when its guard is dropped. This module never drops the guard, because that flush
//! gives a slow reader only a second, and reports a full queue with `println!`, which may block or panic.
//!
//! # Invariants
//! - Each line is either written or counted as dropped.

use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate::Error;
use quorate::internals::DroppedLogLines;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

/// The limits of the queue. Further lines are dropped; an empty queue accepts a line of any size.
const QUEUED_LINES_MAX: usize = 32_768;
const QUEUED_BYTES_MAX: usize = 8 << 20;

/// A flush gives up on an output that has accepted nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a full pipe in non-blocking mode is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub struct Output {
    sender: NonBlocking,
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<Queue>,
    /// Notified when the queue becomes empty.
    drained: Condvar,
    dropped: DroppedLogLines,
}

/// Counts the lines that are queued or being written. The lines themselves are in the channel of `tracing-appender`.
struct Queue {
    lines: usize,
    bytes: usize,
    /// When the last write ended, or the queue stopped being empty.
    progressed: Instant,
    /// The dropped lines that the log has not mentioned yet.
    unreported: u64,
}

impl Output {
    /// Starts the thread. When lines can be written again after some were dropped, the thread calls `report` with the number dropped.
    ///
    /// # Errors
    /// `Failed` if the thread cannot be started.
    pub fn start(
        destination: Box<dyn Write + Send>,
        dropped: DroppedLogLines,
        report: impl Fn(u64) + Send + 'static,
    ) -> Result<Output, Error> {
        let queue = Queue { lines: 0, bytes: 0, progressed: Instant::now(), unreported: 0 };
        let shared = Arc::new(Shared { queue: Mutex::new(queue), drained: Condvar::new(), dropped });
        let writer = Writer { destination, shared: shared.clone(), report: Box::new(report) };
        let builder = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUED_LINES_MAX).thread_name("log");

        // The builder panics if the thread cannot be started. Its guard must never be dropped; see the module docs.
        let started = panic::catch_unwind(AssertUnwindSafe(|| builder.finish(writer)));
        let (sender, guard) = started.map_err(|_| Error::Failed("cannot start the thread of the log".into()))?;
        std::mem::forget(guard);
        Ok(Output { sender, shared })
    }

    /// Queues a line, or drops it if the queue is full.
    pub fn push(&self, line: &str) {
        let mut queue = self.shared.queue();
        if queue.lines == 0 {
            queue.progressed = Instant::now();
        } else if queue.lines >= QUEUED_LINES_MAX || queue.bytes + line.len() > QUEUED_BYTES_MAX {
            return self.shared.count_drop(&mut queue);
        }

        queue.lines += 1;
        queue.bytes += line.len();
        drop(queue);
        // The channel holds `QUEUED_LINES_MAX` lines too, so it has room for every line that was counted.
        let _ = self.sender.clone().write_all(line.as_bytes());
    }

    /// Waits until the queue is empty, the output has stalled, or the deadline has passed.
    pub fn flush(&self, deadline: Instant) {
        let mut queue = self.shared.queue();
        while queue.lines > 0
            && let Some(left) = deadline.min(queue.progressed + STALL_TIMEOUT).checked_duration_since(Instant::now())
        {
            queue = self.shared.drained.wait_timeout(queue, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_drop(&self, queue: &mut Queue) {
        queue.unreported += 1;
        self.dropped.inc();
    }
}

/// The thread's end of the queue. Each write is one line.
struct Writer {
    destination: Box<dyn Write + Send>,
    shared: Arc<Shared>,
    report: Box<dyn Fn(u64) + Send>,
}

impl Writer {
    /// Like `write_all`, but waits for a pipe that the parent process has made non-blocking.
    fn write_line(&mut self, mut line: &[u8]) -> io::Result<()> {
        while !line.is_empty() {
            match self.destination.write(line) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => line = &line[written..],
                Err(err) if matches!(err.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => std::thread::sleep(RETRY_PAUSE),
                Err(err) => return Err(err),
            }
        }
        Ok(())
    }
}

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let is_written = self.write_line(line).is_ok();

        // `report` logs a line itself, so call it only if the queue is at most half full, and without the lock. The current line is
        // subtracted afterwards, so that a flush waits for the report too.
        let mut queue = self.shared.queue();
        let has_room = queue.lines <= QUEUED_LINES_MAX / 2 && queue.bytes - line.len() <= QUEUED_BYTES_MAX / 2;
        if !is_written {
            self.shared.count_drop(&mut queue);
        } else if has_room && queue.unreported > 0 {
            let lines = std::mem::take(&mut queue.unreported);
            drop(queue);
            (self.report)(lines);
            queue = self.shared.queue();
        }

        queue.lines -= 1;
        queue.bytes -= line.len();
        queue.progressed = Instant::now();
        if queue.lines == 0 {
            self.shared.drained.notify_all();
        }
        Ok(line.len())
    }

    /// Does nothing, because every destination is unbuffered or line-buffered.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, PipeReader};
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// An output to a pipe, with its counter and its reports.
    fn piped() -> (Output, BufReader<PipeReader>, DroppedLogLines, mpsc::Receiver<u64>) {
        let (reader, writer) = io::pipe().unwrap();
        let (report, reports) = mpsc::channel();
        let dropped = DroppedLogLines::default();
        let output = Output::start(Box::new(writer), dropped.clone(), move |lines| report.send(lines).unwrap()).unwrap();
        (output, BufReader::new(reader), dropped, reports)
    }

    #[test]
    fn burst_waits_for_a_slow_reader() {
        let (output, reader, dropped, _reports) = piped();
        let burst: Vec<String> = (0..20_000).map(|number| format!("{number:300}")).collect();
        burst.iter().for_each(|line| output.push(&format!("{line}\n")));

        assert_eq!(dropped.get(), 0);
        assert!(reader.lines().take(burst.len()).map(Result::unwrap).eq(burst));
    }

    #[test]
    fn unread_lines_are_dropped_counted_and_reported() {
        for (count, length) in [(3 * QUEUED_LINES_MAX, 50), (300, QUEUED_BYTES_MAX / 100)] {
            let (output, reader, dropped, reports) = piped();
            let line = "x".repeat(length) + "\n";
            (0..count).for_each(|_| output.push(&line));
            let lost = dropped.get();
            assert!(lost > count as u64 / 2, "{lost}");
            assert!(reports.try_recv().is_err());

            let kept = count - lost as usize;
            assert_eq!(reader.lines().take(kept).count(), kept);
            assert_eq!(reports.recv_timeout(TIMEOUT), Ok(lost));
        }
    }

    #[test]
    fn flush_gives_up_on_a_stalled_output() {
        let (output, _reader, _, _reports) = piped();
        output.push(&"x".repeat(2 << 20));

        let deadline = Instant::now() + TIMEOUT;
        output.flush(deadline);
        assert!(Instant::now() < deadline);
        assert_eq!(output.shared.queue().lines, 1);
    }

    #[test]
    fn failed_write_counts_as_dropped() {
        let (output, reader, dropped, _reports) = piped();
        drop(reader);
        output.push("line\n");

        let emptied = output.shared.drained.wait_timeout_while(output.shared.queue(), TIMEOUT, |queue| queue.lines > 0);
        drop(emptied.unwrap());
        assert_eq!(dropped.get(), 1);
    }
}
