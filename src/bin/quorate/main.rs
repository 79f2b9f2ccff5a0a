//! The binary: it runs a [`Standalone`] member as configured by flags, environment variables or a file, or runs one of its commands.
//!
//! `quorate backup`, `restore`, `import`, `export` and `inspect` are in `backups.rs`, `quorate embed` in `embedding.rs`, `quorate node`
//! in `nodes.rs`, `quorate grpc-proxy` in `proxy.rs`, `quorate status` in `status.rs`, `quorate test-server` in `test_server.rs`,
//! `quorate cluster` in `cluster.rs`, `quorate usage` and `top` in `diagnostics.rs`.
//!
//! Exit codes:
//! - 0 after a successful command, `--help`, `--version`, a shutdown requested by SIGTERM or SIGINT, or the removal of the member from its
//!   cluster.
//! - 1 if a command failed, or if the server failed to start or failed later.
//! - 2 if the configuration is invalid. Nothing was changed.
//! - 128 plus the signal number on a second signal. The process exits immediately; all acknowledged writes are already on disk.
#![forbid(unsafe_code)]

mod backups;
mod cluster;
mod diagnostics;
mod embedding;
mod logging;
mod nodes;
mod output;
mod ownership;
mod progress;
mod proxy;
mod recover;
mod status;
mod systemd;
mod test_server;

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use quorate::Error;
use quorate::embed::EmbedConfig;
use quorate::internals::cli::{self, Invocation, PrintLog, Run};
use quorate::internals::standalone::Standalone;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit code for an invalid configuration. etcd uses the same code for invalid flags.
const EXIT_USAGE: u8 = 2;

/// How long to wait for startup to finish after a shutdown signal. After that the process exits anyway; all acknowledged writes are already
/// on disk.
const START_GRACE: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    quorate::internals::system::raise_open_file_limit();

    // Skip a leading `etcd` or `/path/to/etcd`. etcd's image has no entry point, so container commands written for it begin that way.
    let mut args = std::env::args_os().skip(1).peekable();
    args.next_if(|first| first.to_str().is_some_and(|first| first == "etcd" || (first.starts_with('/') && first.ends_with("/etcd"))));
    let invocation = logging::while_parsing(|| cli::parse(args, std::env::vars_os(), cli::read_config_file));
    // An invocation that runs a server opens its socket to systemd here, and installs its logger later, from its own settings. All others
    // get the logger for commands here.
    let is_server = matches!(invocation, Ok(Invocation::Run(_) | Invocation::Embed | Invocation::Proxy(_) | Invocation::TestServer(_)));
    if is_server {
        systemd::prepare();
    } else {
        logging::install_for_command();
    }

    match invocation {
        Ok(Invocation::Print(text)) => output::print_result(&text, ExitCode::SUCCESS),
        Ok(Invocation::Run(run)) => serve(*run),
        Ok(Invocation::PrintLog(print)) => print_log(&print),
        Ok(Invocation::Backup(command)) => backups::backup(command),
        Ok(Invocation::Restore(command)) => backups::restore(*command),
        Ok(Invocation::Status(command)) => status::run(&command),
        Ok(Invocation::Usage(command)) => diagnostics::usage(&command),
        Ok(Invocation::Top(command)) => diagnostics::top(&command),
        Ok(Invocation::Embed) => embed(),
        Ok(Invocation::Node(command)) => nodes::run(command),
        Ok(Invocation::Cluster(command)) => cluster::run(*command),
        Ok(Invocation::Proxy(command)) => report(proxy::run(*command)),
        Ok(Invocation::TestServer(command)) => report(test_server::run(*command)),
        Err(error) => usage(&error),
    }
}

/// Converts a command's outcome to an exit code, and prints its error, if any. `Error::Config` counts as a usage error.
fn report(outcome: Result<(), Error>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ Error::Config(_)) => usage(&error),
        Err(error) => failure(&error),
    }
}

/// Runs an operator's command, and prints its outcome. The outer error is a failure to set the command up, and the inner one is the
/// command's own message.
fn run_command(command: impl Future<Output = Result<Result<String, String>, Error>>) -> ExitCode {
    match block_on(command) {
        Ok(Ok(text)) => output::print_result(&format!("{text}\n"), ExitCode::SUCCESS),
        Ok(Err(message)) => {
            output::complain(message);
            ExitCode::FAILURE
        }
        Err(error) => report(Err(error)),
    }
}

fn print_log(print: &PrintLog) -> ExitCode {
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    match quorate::internals::print_log(&print.wal_dir, print.from, print.json, &mut out) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe because it has read enough.
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(error) => failure(&error),
    }
}

/// Prints an error, and returns the exit code 1.
fn failure(error: &Error) -> ExitCode {
    output::complain(ownership::describe(error));
    ExitCode::FAILURE
}

/// Prints a configuration error with a pointer to the help, and returns [`EXIT_USAGE`].
fn usage(error: &Error) -> ExitCode {
    let help = cli::help_command(&std::env::args_os().nth(1).unwrap_or_default());
    output::complain(format_args!("{error}\nSee `{help}`."));
    ExitCode::from(EXIT_USAGE)
}

/// Runs a node in embedded mode.
fn embed() -> ExitCode {
    // Reads the log settings from the environment. The inner closure only validates a log filter.
    let log = || embedding::log_config(|text| logging::parse_filter(text).map(drop));
    let (config, log) = match EmbedConfig::from_env().and_then(|config| Ok((config, log()?))) {
        Ok(both) => both,
        Err(error) => return usage(&error),
    };
    let _installed = match logging::install(&log, SystemTime::now) {
        Ok(installed) => installed,
        Err(error) => return failure(&error),
    };
    let served = watch_signals().and_then(|shutdown_signal| {
        let shutdown_signal = async { shutdown_signal.await.unwrap_or("none") };
        block_on(embedding::run(config, shutdown_signal))
    });
    exit_code(served, "the node failed")
}

/// Runs a standalone member until it stops.
fn serve(run: Run) -> ExitCode {
    let _installed = match logging::install(&run.log, SystemTime::now) {
        Ok(installed) => installed,
        Err(error) => return failure(&error),
    };
    for note in &run.notes {
        if note.is_warning {
            tracing::warn!("{}", note.text);
        } else {
            tracing::info!("{}", note.text);
        }
    }
    let served = watch_signals().and_then(|shutdown_signal| block_on(run_server(run, shutdown_signal)));
    // As in etcd: a removed member need not be restarted.
    if let Err(reason @ Error::Removed) = &served {
        tracing::info!(%reason, "server stopped");
        return ExitCode::SUCCESS;
    }
    exit_code(served, "the server failed")
}

fn exit_code(served: Result<(), Error>, message: &str) -> ExitCode {
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(error = %ownership::describe(&error), "{message}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the server until a signal arrives. After a signal during startup, shutdown waits for startup to finish, because interrupted work
/// would have to be redone. The wait is limited to [`START_GRACE`].
async fn run_server(run: Run, shutdown_signal: oneshot::Receiver<&'static str>) -> Result<(), Error> {
    let member = Standalone::new(run.config, run.standalone);
    let mut running = std::pin::pin!(member.run());
    let signal = tokio::select! {
        biased;
        result = &mut running => return result,
        // The two systemd futures never complete. They are here so that they run alongside the member.
        never = systemd::report(|| member.readiness()) => match never {},
        never = systemd::feed_watchdog(async || member.ping().await) => match never {},
        signal = shutdown_signal => signal.unwrap_or("none"),
    };

    member.stop();
    if !member.is_running() {
        tracing::info!(signal, "received signal during startup, shutting down once startup ends");
        return tokio::time::timeout(START_GRACE, running).await.unwrap_or_else(|_| {
            tracing::warn!(waited = ?START_GRACE, "the start was interrupted");
            Ok(())
        });
    }

    tracing::info!(signal, "received signal, shutting down");
    systemd::notify("STOPPING=1");
    running.await?;
    tracing::info!("server stopped");
    Ok(())
}

/// Sends the name of the first SIGTERM or SIGINT through the returned channel, for the log. A second signal exits the process.
///
/// The signal handler has its own thread and runtime, so that the second signal works even if the main thread hangs.
fn watch_signals() -> Result<oneshot::Receiver<&'static str>, Error> {
    let (sender, received) = oneshot::channel();
    let runtime = new_runtime("the signal handler")?;
    let listen = |kind| {
        let _inside = runtime.enter();
        signal(kind).map_err(|error| failed("the signal handler", &error))
    };
    let mut term = listen(SignalKind::terminate())?;
    let mut int = listen(SignalKind::interrupt())?;
    let wait = move || {
        runtime.block_on(async move {
            let (first, _) = next(&mut term, &mut int).await;
            // If the receiver was dropped, the process is about to exit anyway.
            let _ = sender.send(first);
            let (_, number) = next(&mut term, &mut int).await;
            logging::flush_urgently();
            std::process::exit(128 + number);
        });
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map_err(|error| failed("the signal handler", &error))?;
    Ok(received)
}

/// The next signal's name and number.
async fn next(term: &mut Signal, int: &mut Signal) -> (&'static str, i32) {
    tokio::select! {
        _ = term.recv() => ("terminated", SignalKind::terminate().as_raw_value()),
        _ = int.recv() => ("interrupt", SignalKind::interrupt().as_raw_value()),
    }
}

/// Creates a runtime for the main thread or the signal handler. These threads only wait for events, because the server has its own runtime.
fn new_runtime(what: &str) -> Result<Runtime, Error> {
    Builder::new_current_thread().enable_all().build().map_err(|error| failed(what, &error))
}

/// Runs `work` on a new runtime, and then shuts the runtime down without waiting, because a DNS lookup may still hang on it.
fn block_on<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let runtime = new_runtime("the main thread")?;
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

fn failed(what: &str, error: &std::io::Error) -> Error {
    Error::Failed(format!("cannot start {what}: {error}"))
}
