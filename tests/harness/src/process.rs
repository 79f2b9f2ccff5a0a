//! A child process that never outlives its owner.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::container::{Container, anonymous_bytes};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The number of lines that [`log_tail`] keeps, and the maximum number of characters per line.
const TAIL_LINES: usize = 30;
const TAIL_WIDTH: usize = 400;

/// A child process. It is killed on drop, and then fails the test if it has outgrown its memory limit.
pub struct Process {
    child: Child,
    /// Set once the process is reaped. Its ID may have been reused after that.
    status: Option<ExitStatus>,
    container: Option<Container>,
}

impl Process {
    /// Starts `command` as it is configured.
    pub fn start(command: &mut Command) -> Process {
        let child = command.spawn().unwrap_or_else(|error| panic!("failed to run {}: {error}", command.get_program().display()));
        Process { container: Container::around(command, child.id()), child, status: None }
    }

    /// Starts `command` without input, and discards its output.
    pub fn silent(command: &mut Command) -> Process {
        Process::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
    }

    /// Starts `command` without input, and appends its output to `log`.
    pub fn logged(command: &mut Command, log: &Path) -> Process {
        let file = File::options().create(true).append(true).open(log).and_then(|file| Ok((file.try_clone()?, file)));
        let (stdout, stderr) = file.unwrap_or_else(|error| panic!("failed to open {}: {error}", log.display()));
        Process::start(command.stdin(Stdio::null()).stdout(stdout).stderr(stderr))
    }

    /// A command with only `PATH` in its environment. Its process is killed when the thread that started it exits, so it does not survive a
    /// test process that is killed.
    pub fn command(binary: &Path) -> Command {
        // setpriv execs the binary, so the process ID is the binary's.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(binary).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// The underlying child, for access to its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    /// The exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.status = self.child.try_wait().expect("the process is our child");
        self.status
    }

    /// Blocks until the process exits.
    pub fn wait(&mut self) -> ExitStatus {
        *self.status.insert(self.child.wait().expect("the process is our child"))
    }

    /// The exit status, or `None` if the process still runs after `timeout`.
    pub async fn exit_within(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let began = Instant::now();
        while self.exit_status().is_none() && began.elapsed() < timeout {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        self.status
    }

    /// Sends a signal, unless the process has been reaped.
    pub fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            kill_process(self.pid(), signal).expect("the process is our child");
        }
    }

    /// Sends SIGTERM and returns at once.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Runs `action` while all threads of the process are stopped.
    pub fn while_paused<T>(&self, action: impl FnOnce() -> T) -> T {
        self.signal(Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.pid()), options).expect("the process is running");
        let result = action();
        self.signal(Signal::CONT);
        result
    }

    /// Resident anonymous memory in bytes, which excludes mapped files. `None` after exit.
    pub fn memory(&self) -> Option<u64> {
        anonymous_bytes(&File::open(format!("/proc/{}/status", self.child.id())).ok()?)
    }

    /// The highest such memory since the last call, if the process has a memory limit.
    ///
    /// # Panics
    /// If that is beyond the limit's margin.
    pub fn take_peak_memory(&self) -> Option<u64> {
        self.container.as_ref().map(Container::take_peak)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The content of a log file; empty if the file does not exist.
pub fn read_log(path: &Path) -> String {
    read_log_from(path, 0)
}

pub(crate) fn read_log_from(path: &Path, offset: u64) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|mut file| file.seek(SeekFrom::Start(offset)).and_then(|_| file.read_to_end(&mut bytes)));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The last lines of a log, for failure reports.
pub fn log_tail(log: &str) -> String {
    let lines: Vec<String> = log.lines().map(|line| line.chars().take(TAIL_WIDTH).collect()).collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}
