//! `quorate test-server`: runs an in-memory cluster until a signal arrives, standard input is closed, or the parent process exits.

use std::io::Write;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime};

use quorate::Error;
use quorate::cli::TestServerCommand;
use quorate::client::Secret;
use quorate::testing::{ControlApi, TestCluster, TestOptions, TestTls};
use rustix::fs::FileType;
use rustix::process::{Pid, getppid};
use serde_json::json;

/// How often to check whether the parent process has exited. The kernel's parent-death signal is not used, because it fires when the
/// spawning thread exits, which may be much earlier.
const PARENT_POLL: Duration = Duration::from_millis(100);

pub fn run(command: TestServerCommand) -> Result<(), Error> {
    let parent = getppid();
    let _installed = super::logging::install(&command.log, SystemTime::now)?;
    super::new_runtime("the main thread")?.block_on(serve(command, parent))
}

async fn serve(command: TestServerCommand, parent: Option<Pid>) -> Result<(), Error> {
    let mut options = TestOptions::default();
    (options.members, options.config) = (command.members, command.config);
    options.tls = command.mutual_tls.then_some(TestTls::Mutual).or(command.tls.then_some(TestTls::Server));
    options.root_password = Some(command.root_password).filter(|password| !password.is_empty()).map(Secret::new);
    let cluster = TestCluster::start_with(options).await?;
    let api = ControlApi::bind(&cluster).await?;
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let (mut ready, tls) = (json!({"endpoints": endpoints, "control": api.url().to_string()}), cluster.tls_files());
    for (name, path) in [("ca_file", &tls.ca), ("cert_file", &tls.cert), ("key_file", &tls.key)] {
        path.iter().for_each(|path| ready[name] = path.to_string_lossy().into());
    }
    let (signal, stdin_closed) = (super::watch_signals()?, watch_stdin()?);
    print(&format!("{ready}\n"))?;
    let parent_exited = async {
        while getppid() == parent {
            tokio::time::sleep(PARENT_POLL).await;
        }
    };
    tokio::select! {
        never = api.serve() => match never {},
        _ = signal => Ok(()),
        Ok(()) = stdin_closed => Ok(()),
        () = parent_exited => Ok(()),
    }
}

/// Reports EOF on standard input, but only if it is a pipe or a socket: `/dev/null` returns EOF immediately, and a background job must not
/// read from a terminal.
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
