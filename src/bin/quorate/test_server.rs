//! `quorate test-server`: runs an in-memory cluster until a signal arrives, standard input is closed, or the parent process exits. With
//! `--keep-running`, which `--detach` implies, only a signal stops it.
//!
//! Once the cluster serves, the command prints its *ready line*: a JSON object with the endpoints and the URL of the control API. With
//! `--detach`, the command starts itself again in the background, and exits after it has passed on the ready line.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use quorate::Error;
use quorate::client::Secret;
use quorate::internals::cli::TestServerCommand;
use quorate::testing::{ControlApi, TestCluster, TestOptions, TestTls};
use rustix::fs::FileType;
use rustix::process::{Pid, getppid};
use serde_json::json;

/// How often to check whether the parent process has exited. The kernel's parent-death signal is not used, because it fires when the
/// spawning thread exits, which may be much earlier.
const PARENT_POLL: Duration = Duration::from_millis(100);

pub fn run(command: TestServerCommand) -> Result<(), Error> {
    if command.detach {
        return detach();
    }
    command.warnings.iter().for_each(|warning| say(&format!("warning: {warning}")));
    let parent = getppid();
    let _installed = super::logging::install(&command.log, SystemTime::now)?;
    super::new_runtime("the main thread")?.block_on(serve(command, parent))
}

/// Runs the same command in a process group of its own, and relays its output up to the ready line.
fn detach() -> Result<(), Error> {
    let failed = |error| super::failed("the detached server", &error);
    let mut args: Vec<_> = std::env::args_os().skip(1).collect();
    // The last value of a flag wins, so append the overrides to the flags, before any `--`.
    let own_flags_end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
    args.splice(own_flags_end..own_flags_end, ["--detach=false".into(), "--keep-running=true".into()]);

    // The server must not inherit the output, because a caller that captures it would wait for the server's end.
    let (output, writer) = std::io::pipe().map_err(failed)?;
    let mut server = Command::new(std::env::current_exe().map_err(failed)?);
    server.args(args).process_group(0).stdin(Stdio::null()).stdout(writer.try_clone().map_err(failed)?).stderr(writer);
    let mut child = server.spawn().map_err(failed)?;
    // The `Command` holds the pipe's writing end. Close it, so that the loop ends if the server exits.
    drop(server);

    for line in BufReader::new(output).lines().map_while(Result::ok) {
        // The ready line is recognized by the URL of the control API; see `serve`.
        if serde_json::from_str::<serde_json::Value>(&line).is_ok_and(|ready| ready["control"].is_string()) {
            return print(&format!("{line}\n"));
        }
        let _ = writeln!(std::io::stderr(), "{line}");
    }
    Err(Error::Failed(format!("the detached server failed to start: {}", child.wait().map_err(failed)?)))
}

/// Writes to standard error, whatever the log level.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "quorate test-server: {text}");
}

async fn serve(command: TestServerCommand, parent: Option<Pid>) -> Result<(), Error> {
    let mut options = TestOptions::default();
    options.members = command.members;
    options.config = command.config;
    options.addresses = command.addresses;
    options.tls = command.mutual_tls.then_some(TestTls::Mutual).or(command.tls.then_some(TestTls::Server));
    options.root_password = Some(command.root_password).filter(|password| !password.is_empty()).map(Secret::new);
    let cluster = TestCluster::start_with(options).await?;
    let api = ControlApi::bind(&cluster).await?;

    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let mut ready = json!({"control": api.url().to_string(), "endpoints": endpoints, "pid": std::process::id()});
    let tls = cluster.tls_files();
    for (name, path) in [("ca_file", &tls.ca), ("cert_file", &tls.cert), ("key_file", &tls.key)] {
        path.iter().for_each(|path| ready[name] = path.to_string_lossy().into());
    }
    let signal = super::watch_signals()?;
    let stdin_closed = watch_stdin()?;
    print(&format!("{ready}\n"))?;

    let parent_exited = async {
        while getppid() == parent {
            tokio::time::sleep(PARENT_POLL).await;
        }
    };
    let reason = tokio::select! {
        never = api.serve() => match never {},
        name = signal => format!("it received {}", name.unwrap_or("a signal")),
        Ok(()) = stdin_closed, if !command.keep_running => "its standard input was closed; --detach keeps it running".into(),
        () = parent_exited, if !command.keep_running => "its parent has exited; --detach keeps it running".into(),
    };
    if command.keep_running {
        // Nobody reads the standard error of a detached server, so use the log, which may go to a file. The test server's default log level
        // shows only errors.
        tracing::error!("stopping, because {reason}");
    } else {
        say(&format!("stopping, because {reason}"));
    }
    Ok(())
}

/// Returns a receiver that gets `Ok` at the EOF of standard input, if that is a pipe or a socket. For any other input the receiver gets an
/// error at once, which `serve` ignores. Such input is not watched, because `/dev/null` returns EOF immediately, and a background job must
/// not read from a terminal.
fn watch_stdin() -> Result<tokio::sync::oneshot::Receiver<()>, Error> {
    let (sender, closed) = tokio::sync::oneshot::channel();
    let kind = rustix::fs::fstat(std::io::stdin().as_fd()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if matches!(kind, Ok(FileType::Fifo | FileType::Socket)) {
        let drain = move || {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            let _ = sender.send(());
        };
        std::thread::Builder::new()
            .name("stdin".into())
            .spawn(drain)
            .map_err(|error| super::failed("the reader of standard input", &error))?;
    }
    Ok(closed)
}

fn print(text: &str) -> Result<(), Error> {
    std::io::stdout().write_all(text.as_bytes()).map_err(|error| Error::Failed(format!("failed to write to standard output: {error}")))
}
