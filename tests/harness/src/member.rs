//! One member of a cluster: its process, its files and its faults.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use crate::host::Host;
use crate::volume::Volume;
use crate::{Client, Process, Syncs, read_log};

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A member that can be stopped and restarted with the same flags.
pub struct Member {
    /// Declared first, so that the process is killed before its environment is dropped.
    pub(crate) process: Option<Process>,
    pub(crate) binary: PathBuf,
    pub(crate) args: Vec<String>,
    pub(crate) data_dir: PathBuf,
    pub(crate) log: PathBuf,
    pub(crate) host: Host,
    pub(crate) client: Client,
    pub(crate) syncs: Option<Syncs>,
    pub(crate) volume: Option<Volume>,
}

impl Member {
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn flags(&self) -> &[String] {
        &self.args
    }

    pub fn peer_url(&self) -> &str {
        self.args.iter().find_map(|flag| flag.strip_prefix("--initial-advertise-peer-urls=")).expect("every member has this flag")
    }

    /// Adds a flag for the next start. It overrides an earlier flag of the same name.
    pub fn add_flag(&mut self, flag: impl Into<String>) {
        self.args.push(flag.into());
    }

    /// Sets the program for the next start.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = binary.into();
    }

    /// Starts the process, and does not wait until it serves.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "the member is already running");
        let (binary, args, log) = (self.binary.clone(), self.args.clone(), self.log.clone());
        self.process = Some(self.host.run(move || Process::spawn(&binary, &args, &log)));
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn terminate(&mut self) -> ExitStatus {
        self.process().terminate();
        self.wait_for_exit().await
    }

    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let status = self.process().exit_within(EXIT_TIMEOUT).await;
        self.process = None;
        status.unwrap_or_else(|| panic!("the member did not exit within {EXIT_TIMEOUT:?}"))
    }

    /// The process. Panics if the member was stopped.
    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the member was started")
    }

    /// The ID of the process. Panics if the member was stopped.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the member was started").id()
    }

    /// The output of all runs.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    pub fn syncs(&self) -> &Syncs {
        self.syncs.as_ref().expect("the cluster was built with `sync_faults`")
    }

    /// Uses up all free space of the member's disk. Space that the member has preallocated remains usable.
    pub fn fill_disk(&self) {
        self.volume.as_ref().expect("the cluster was built with `volumes`").fill();
    }

    /// Copies the data directory of the running member, like a snapshot of its disk.
    pub fn save_directory(&mut self) {
        let (host, data_dir, copy) = (self.host.clone(), self.data_dir.clone(), self.saved_directory());
        self.process().while_paused(|| host.exec("cp", [Path::new("-aT"), Path::new("--sparse=always"), &data_dir, &copy]));
    }

    /// Kills the member, replaces its data directory with the saved copy, and starts it.
    pub fn roll_back_directory(&mut self) {
        self.kill();
        let (data_dir, copy) = (self.data_dir.clone(), self.saved_directory());
        let replaced = self.host.run(move || std::fs::remove_dir_all(&data_dir).and_then(|()| std::fs::rename(copy, &data_dir)));
        replaced.expect("the directory was saved");
        self.start();
    }

    fn saved_directory(&self) -> PathBuf {
        self.data_dir.with_extension("saved")
    }
}
