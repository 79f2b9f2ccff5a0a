//! A child process that never outlives its owner.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// A child process. It is killed on drop, and when the thread that started it exits.
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts `binary` with no environment but `PATH`, and appends its output to `log`.
    pub fn spawn(binary: &Path, args: &[String], log: &Path) -> io::Result<Process> {
        let log = File::options().create(true).append(true).open(log)?;
        // setpriv execs the binary, so the process ID is the binary's.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(binary).args(args);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn();
        let child = child.map_err(|error| io::Error::new(error.kind(), format!("failed to run `setpriv`, from util-linux: {error}")))?;
        Ok(Process { child })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, or `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the process is our child")
    }

    /// Sends SIGTERM and returns at once.
    pub fn terminate(&mut self) {
        self.signal(Signal::TERM);
    }

    /// Runs `action` while all threads of the process are stopped.
    pub fn while_paused<T>(&mut self, action: impl FnOnce() -> T) -> T {
        self.signal(Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), options).expect("the process is running");
        let result = action();
        self.signal(Signal::CONT);
        result
    }

    /// Resident anonymous memory in bytes, which excludes mapped files. `None` after exit.
    pub fn memory(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).ok()?;
        let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
        field.split_whitespace().next()?.parse::<u64>().ok().map(|kibibytes| kibibytes << 10)
    }

    fn signal(&mut self, signal: Signal) {
        // The ID of a reaped process may have been reused.
        if self.exit_status().is_none() {
            kill_process(Pid::from_child(&self.child), signal).expect("the process is our child");
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
