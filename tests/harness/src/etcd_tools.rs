//! The command-line tools of the reference etcd.

use std::fmt::Display;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::{Member, Process, eventually, read_log, reference};

/// An etcdctl command for `endpoint`, with longer timeouts, because the defaults are too short for a busy machine.
pub fn etcdctl(endpoint: impl Display) -> Command {
    let mut command = Command::new(reference().etcdctl);
    command.args(["--dial-timeout=60s", "--command-timeout=60s", &format!("--endpoints={endpoint}")]);
    command
}

/// An etcdctl process whose output is recorded.
pub struct Background {
    pub process: Process,
    /// The standard output and the standard error.
    files: [tempfile::NamedTempFile; 2],
}

impl Background {
    pub fn start(command: &mut Command) -> Background {
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        command.stdin(Stdio::piped()).stdout(files[0].reopen().unwrap()).stderr(files[1].reopen().unwrap());
        Background { process: Process::start(command), files }
    }

    pub fn write(&mut self, input: &str) -> std::io::Result<()> {
        self.process.child().stdin.as_mut().expect("the input is open").write_all(input.as_bytes())
    }

    pub fn printed(&self) -> String {
        read_log(self.files[0].path())
    }

    pub fn errors(&self) -> String {
        read_log(self.files[1].path())
    }

    pub async fn wait_for_lines(&self, count: usize) -> Vec<String> {
        eventually(&format!("{count} lines from etcdctl"), Duration::from_secs(60), async || {
            let lines: Vec<_> = self.printed().lines().map(str::to_owned).collect();
            if lines.len() >= count { Ok(lines) } else { Err(format!("it has printed {lines:?}")) }
        })
        .await
    }

    /// Ends the command as Ctrl-C does, and returns its output. Uses SIGTERM, because SIGINT is ignored in a shell's background jobs.
    pub fn interrupt(mut self) -> String {
        self.process.terminate();
        self.process.wait();
        self.printed()
    }
}

/// Replaces a stopped member's data directory by one that etcdutl restores from `snapshot`. The cluster keeps its id, because the restore
/// gets the flags from which the id is derived.
pub fn restore(member: &Member, snapshot: &str, options: &[&str]) {
    restore_with(&reference().etcdutl, member, snapshot, options);
}

/// As [`restore`], with another release's etcdutl, or with the etcdctl of etcd 3.4.
pub fn restore_with(tool: &Path, member: &Member, snapshot: &str, options: &[&str]) {
    std::fs::remove_dir_all(member.data_dir()).expect("the member has a data directory");
    crate::run(Command::new(tool).args(["snapshot", "restore", snapshot]).args(options).args(member.identity()));
}
