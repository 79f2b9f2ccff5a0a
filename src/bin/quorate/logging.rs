//! The binary's log: `tracing` events in the format of zap, etcd's logger.
//!
//! A JSON line has the form `{"level":"info","ts":"2026-01-02T03:04:05.678901Z","caller":"server.rs:123","msg":"...","field":1}`, with the
//! keys in that order. A console line has the same parts, separated by tabs. Only the binary installs this subscriber; a program that
//! embeds the library has its own subscriber.
//!
//! A server's log comes with a panic hook, and optionally exports spans. A one-off command instead gets a [simpler
//! subscriber](install_for_command), which only prints warnings and errors; the invariants below do not apply to that subscriber.
//!
//! # Invariants
//! - Each line is one write per output, so lines from different threads do not interleave. All outputs are in timestamp order.
//! - Logging neither fails nor blocks the server. Each [output] has a queue, and drops the lines that it cannot write.
//! - The queues are flushed when the process exits or panics, with a timeout.
//!
//! # Caveats
//! A process that is killed loses its queued lines. While an output keeps up, those are only the lines of the last moment.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{self, Write as _};
use std::io::{self, Write};
use std::panic::{self, PanicHookInfo};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat, Utc};
use quorate::Error;
use quorate::internals::DroppedLogLines;
use quorate::internals::cli::{LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

#[cfg(feature = "opentelemetry")]
mod otlp;
mod output;
mod rotation;

use output::Output;
use rotation::RotatingFile;

/// How long a flush may delay an ordinary exit. The flush gives up sooner on a stalled output.
const EXIT_FLUSH_LIMIT: Duration = Duration::from_secs(10);
/// How long a flush may delay a panic or a forced exit.
const URGENT_FLUSH_LIMIT: Duration = Duration::from_millis(500);

/// A guard to hold until the process exits: spans are exported as long as it lives, and its drop flushes the log.
#[must_use]
pub struct Installed {
    #[cfg(feature = "opentelemetry")]
    exporter: Option<otlp::Exporter>,
}

impl Drop for Installed {
    fn drop(&mut self) {
        // Drop the exporter before the flush, because it may log a failure.
        #[cfg(feature = "opentelemetry")]
        drop(self.exporter.take());
        flush(EXIT_FLUSH_LIMIT);
    }
}

/// Flushes the log briefly, before an exit that does not drop [`Installed`].
pub fn flush_urgently() {
    flush(URGENT_FLUSH_LIMIT);
}

fn flush(limit: Duration) {
    let deadline = Instant::now() + limit;
    let outputs = tracing::dispatcher::get_default(|log| log.downcast_ref::<ZapLayer>().map(|zap| zap.outputs.clone()));
    outputs.iter().flatten().for_each(|output| output.flush(deadline));
}

/// Installs a panic hook that flushes the log, because a panic may abort the process.
///
/// If standard error is an output of the log, the panic message goes through that output's queue. The default hook would block on a full
/// pipe, and so hang a thread that could have continued: some panics, such as sled's, are caught.
fn handle_panics(stderr: Option<Output>) {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        match &stderr {
            Some(stderr) => stderr.push(&panic_text(info)),
            None => default_hook(info),
        }
        flush_urgently();
    }));
}

fn panic_text(info: &PanicHookInfo<'_>) -> String {
    let mut text = format!("thread '{}' {info}\n", std::thread::current().name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        let _ = writeln!(text, "stack backtrace:\n{backtrace}");
    }
    text
}

/// Installs the global subscriber as configured. `now` supplies the timestamps.
///
/// # Errors
/// `Config` if the file of an output cannot be opened, or the filter is invalid; `Failed` if a thread cannot be started.
pub fn install(config: &LogConfig, now: fn() -> SystemTime) -> Result<Installed, Error> {
    let dropped = DroppedLogLines::default();
    let start = |output: &LogOutput| {
        let name = match output {
            LogOutput::Stderr => "stderr".into(),
            LogOutput::Stdout => "stdout".into(),
            LogOutput::File(path) => path.display().to_string(),
        };
        let report = move |lines: u64| tracing::warn!(output = name, lines, "dropped log lines that could not be written");
        Output::start(open(output, &config.rotation, now)?, dropped.clone(), report)
    };

    // If a thread cannot be started, the attempt panics; `Output::start` catches that panic, and returns an error. An empty hook keeps the
    // panic from being printed.
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let outputs = config.outputs.iter().map(start).collect::<Result<Vec<_>, Error>>();
    panic::set_hook(default_hook);
    let outputs = outputs?;
    let stderr = config.outputs.iter().position(|output| matches!(output, LogOutput::Stderr));
    handle_panics(stderr.map(|at| outputs[at].clone()));

    // Dependencies log many messages that are of little use to an operator. For example, openraft warns about every lost heartbeat, whereas
    // the member logs the problem only once.
    let (own, dependencies, openraft) = match config.level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO, LevelFilter::INFO),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::WARN, LevelFilter::ERROR),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::WARN, LevelFilter::ERROR),
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR, LevelFilter::ERROR),
    };
    let filter = match &config.filter {
        Some(text) => parse_filter(text).map_err(Error::Config)?,
        None => Targets::new().with_default(dependencies).with_target("quorate", own).with_target("openraft", openraft),
    };
    let zap = ZapLayer { format: config.format, outputs, order: Mutex::default(), now };
    // The level for the target of the requests' spans. It is added to the filter last, so only the tracing setting decides it.
    let spans = if config.tracing.is_enabled { LevelFilter::DEBUG } else { LevelFilter::OFF };
    // As a layer, `dropped` does nothing. It is added so that the metrics can find the counter in the global subscriber.
    let subscriber = tracing_subscriber::registry().with(zap).with(dropped);
    #[cfg(feature = "opentelemetry")]
    let exporter = config.tracing.is_enabled.then(|| otlp::Exporter::start(&config.tracing)).transpose()?;
    #[cfg(feature = "opentelemetry")]
    let subscriber = subscriber.with(exporter.as_ref().map(otlp::Exporter::layer));
    // This fails only if a subscriber is already installed.
    let _ = subscriber.with(filter.with_target(quorate::spans::TARGET, spans)).try_init();
    Ok(Installed {
        #[cfg(feature = "opentelemetry")]
        exporter,
    })
}

/// Installs the subscriber of a one-off command: the library's warnings and errors go to standard error, as plain sentences.
pub fn install_for_command() {
    // This fails only if a subscriber is already installed.
    let _ = of_command().try_init();
}

/// Runs `parse` with the subscriber of [`install_for_command`]. The global subscriber cannot be installed yet, because it depends on the
/// parsed arguments.
pub fn while_parsing<T>(parse: impl FnOnce() -> T) -> T {
    tracing::subscriber::with_default(of_command(), parse)
}

fn of_command() -> impl Subscriber + Send + Sync {
    tracing_subscriber::registry().with(WarningLayer).with(Targets::new().with_target("quorate", LevelFilter::WARN))
}

struct WarningLayer;

impl<S: Subscriber> Layer<S> for WarningLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let details = fields.json.strip_prefix(',').map(|json| format!(" {{{json}}}")).unwrap_or_default();
        super::output::complain(format_args!("warning: {}{details}", fields.message));
    }
}

/// Parses a filter: a comma-separated list of global levels (`info`) and per-module levels (`quorate::embed=debug`).
///
/// # Errors
/// A message with the invalid text and an example.
pub fn parse_filter(text: &str) -> Result<Targets, String> {
    let expected = "it must be levels and modules such as info,quorate::embed=debug,openraft=off";
    text.parse().map_err(|err| format!("the log filter is {text:?}: {err}; {expected}"))
}

fn open(output: &LogOutput, rotation: &LogRotation, now: fn() -> SystemTime) -> Result<Box<dyn Write + Send>, Error> {
    let unusable = |path: &Path, error| Error::Config(format!("log-outputs contains {path:?}, which cannot be opened: {error}"));
    Ok(match output {
        LogOutput::Stderr => Box::new(io::stderr()),
        LogOutput::Stdout => Box::new(io::stdout()),
        LogOutput::File(path) if rotation.is_enabled => {
            Box::new(RotatingFile::open(path, rotation, now).map_err(|error| unusable(path, error))?)
        }
        // In append mode the bytes of a single write stay contiguous in the file.
        LogOutput::File(path) => Box::new(rotation::append_to(path).map_err(|error| unusable(path, error))?),
    })
}

struct ZapLayer {
    format: LogFormat,
    outputs: Vec<Output>,
    /// Locked before the time is read, so that the lines are in order.
    order: Mutex<()>,
    now: fn() -> SystemTime,
}

impl<S: Subscriber> Layer<S> for ZapLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let _order = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        let line = match self.format {
            LogFormat::Json => json_line(event.metadata(), &fields, (self.now)()),
            LogFormat::Console => console_line(event.metadata(), &fields, (self.now)()),
        };
        for output in &self.outputs {
            output.push(&line);
        }
    }
}

/// The values of an event.
#[derive(Default)]
struct EventFields {
    message: String,
    /// All other fields, each formatted as `,"name":value`.
    json: String,
    /// The source location of an event from the `log` crate. Such events do not carry it in their metadata.
    log_file: Option<String>,
    log_line: Option<u64>,
}

impl EventFields {
    fn push(&mut self, field: &Field, value: impl fmt::Display) {
        // These keys are reserved for the line's own fields.
        let prefix = if matches!(field.name(), "level" | "ts" | "caller" | "msg") { "field." } else { "" };
        let _ = write!(self.json, ",{}:{value}", quoted(&format!("{prefix}{}", field.name())));
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => {
                let _ = write!(self.message, "{value:?}");
            }
            // The `log.*` fields hold the metadata of an event from the `log` crate. They are not printed as fields.
            name if name.starts_with("log.") => {}
            _ => self.push(field, quoted(&format!("{value:?}"))),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message.push_str(value),
            "log.file" => self.log_file = Some(value.to_owned()),
            name if name.starts_with("log.") => {}
            _ => self.push(field, quoted(value)),
        }
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        if field.name() == "log.line" {
            self.log_line = Some(value);
        } else {
            self.push(field, value);
        }
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.push(field, value);
        } else {
            self.push(field, quoted(&value.to_string()));
        }
    }
}

fn json_line(metadata: &Metadata<'_>, fields: &EventFields, now: SystemTime) -> String {
    let level = level_name(metadata);
    let caller = quoted(&caller(metadata, fields));
    let msg = quoted(&fields.message);
    format!("{{\"level\":\"{level}\",\"ts\":\"{}\",\"caller\":{caller},\"msg\":{msg}{}}}\n", timestamp(now), fields.json)
}

fn console_line(metadata: &Metadata<'_>, fields: &EventFields, now: SystemTime) -> String {
    // Escape line breaks, so that a message cannot be mistaken for several log lines.
    let message = fields.message.replace('\n', "\\n").replace('\r', "\\r");
    let mut line = format!("{}\t{}\t{}\t{message}", timestamp(now), level_name(metadata), caller(metadata, fields));
    if let Some(json) = fields.json.strip_prefix(',') {
        let _ = write!(line, "\t{{{json}}}");
    }
    line.push('\n');
    line
}

fn level_name(metadata: &Metadata<'_>) -> &'static str {
    match *metadata.level() {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// Formats the source location, such as `server.rs:12` or `raft/log.rs:34`. A longer path, such as one in another crate, is cut to its last
/// two components.
fn caller(metadata: &Metadata<'_>, fields: &EventFields) -> String {
    let file = fields.log_file.as_deref().or(metadata.file()).unwrap_or_else(|| metadata.target());
    let line = fields.log_line.or(metadata.line().map(u64::from)).unwrap_or(0);
    let mut start = file.rmatch_indices(['/', '\\']).nth(1).map_or(0, |(at, _)| at + 1);
    if file[start..].starts_with("src/") {
        start += "src/".len();
    }
    format!("{}:{line}", &file[start..])
}

fn quoted(text: &str) -> String {
    // Serializing a string cannot fail.
    serde_json::to_string(text).unwrap_or_default()
}

/// The time in UTC to the microsecond, in RFC 3339.
fn timestamp(now: SystemTime) -> String {
    DateTime::<Utc>::from(now.max(UNIX_EPOCH)).to_rfc3339_opts(SecondsFormat::Micros, true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    /// 2026-01-02T03:04:05.678901Z, with further digits that are truncated.
    fn fixed() -> SystemTime {
        UNIX_EPOCH + Duration::new(1_767_323_045, 678_901_999)
    }

    #[derive(Clone, Default)]
    struct Collect(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Collect {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let mut fields = EventFields::default();
            event.record(&mut fields);
            // The line number changes with every edit of this file.
            let cut = |line: String| line.replace(&format!(":{}", event.metadata().line().unwrap()), ":LINE");
            let mut lines = self.0.lock().unwrap();
            lines.push(cut(json_line(event.metadata(), &fields, fixed())));
            lines.push(cut(console_line(event.metadata(), &fields, fixed())));
        }
    }

    fn lines(log: impl FnOnce()) -> Vec<String> {
        let collect = Collect::default();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(collect.clone()), log);
        collect.0.lock().unwrap().clone()
    }

    #[test]
    fn lines_match_zap_format() {
        let got = lines(|| {
            tracing::info!(name = "a", "data-dir" = "b\"c", count = 3u64, neg = -1, ok = true, ratio = 0.5, nan = f64::NAN, list = ?[1, 2], "a \"message\"\nof two lines");
            tracing::error!(msg = "x");
            tracing::trace!("quiet");
        });
        let fields = r#""name":"a","data-dir":"b\"c","count":3,"neg":-1,"ok":true,"ratio":0.5,"nan":"NaN","list":"[1, 2]""#;
        assert_eq!(
            got,
            [
                format!(
                    "{{\"level\":\"info\",\"ts\":\"2026-01-02T03:04:05.678901Z\",\"caller\":\"quorate/logging.rs:LINE\",\"msg\":\"a \\\"message\\\"\\nof two lines\",{fields}}}\n"
                ),
                format!("2026-01-02T03:04:05.678901Z\tinfo\tquorate/logging.rs:LINE\ta \"message\"\\nof two lines\t{{{fields}}}\n"),
                "{\"level\":\"error\",\"ts\":\"2026-01-02T03:04:05.678901Z\",\"caller\":\"quorate/logging.rs:LINE\",\"msg\":\"\",\"field.msg\":\"x\"}\n".to_owned(),
                "2026-01-02T03:04:05.678901Z\terror\tquorate/logging.rs:LINE\t\t{\"field.msg\":\"x\"}\n".to_owned(),
                "{\"level\":\"debug\",\"ts\":\"2026-01-02T03:04:05.678901Z\",\"caller\":\"quorate/logging.rs:LINE\",\"msg\":\"quiet\"}\n".to_owned(),
                "2026-01-02T03:04:05.678901Z\tdebug\tquorate/logging.rs:LINE\tquiet\n".to_owned(),
            ]
        );
        for line in got.iter().step_by(2) {
            serde_json::from_str::<serde_json::Value>(line).unwrap();
        }
    }

    #[test]
    fn filter_selects_by_module() {
        let filter = parse_filter("warn,quorate::embed=debug,openraft=off").unwrap();
        for (target, level, logged) in [
            ("quorate::embed::probe", Level::DEBUG, true),
            ("quorate::embed", Level::TRACE, false),
            ("quorate::server", Level::INFO, false),
            ("quorate::server", Level::WARN, true),
            ("openraft::engine", Level::ERROR, false),
        ] {
            assert_eq!(filter.would_enable(target, &level), logged, "{target} {level}");
        }
        let why = parse_filter("quorate=loud").unwrap_err();
        assert!(why.contains("\"quorate=loud\"") && why.contains("quorate::embed=debug"), "{why}");
    }

    #[test]
    fn timestamps() {
        for (seconds, want) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_399, "2000-02-28T23:59:59.000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000Z"),
            (951_868_800, "2000-03-01T00:00:00.000000Z"),
            (1_798_761_599, "2026-12-31T23:59:59.000000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000000Z"),
            (253_402_300_799, "9999-12-31T23:59:59.000000Z"),
        ] {
            assert_eq!(timestamp(UNIX_EPOCH + Duration::from_secs(seconds)), want);
        }
        assert_eq!(timestamp(UNIX_EPOCH - Duration::from_secs(1)), "1970-01-01T00:00:00.000000Z");
    }
}
