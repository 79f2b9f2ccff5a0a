//! A member as a separate process: started with real flags, and stopped in every possible way.
//!
//! Each member has its own loopback address from [`free_addresses`], so that no other test can take its ports between two starts, and its
//! client URL does not change.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use harness::{Kind, Process, free_addresses, log_tail, read_log, serves};
use rustix::process::{Pid, Signal};
use tempfile::TempDir;

/// Timeout for a start or a stop.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Request timeout, after which the outcome is unknown. It exceeds the member's own timeout of 7 seconds.
pub const REQUEST_LIMIT: Duration = Duration::from_secs(20);

/// A temporary directory, which is kept when the test fails and `QUORATE_CRASH_KEEP` is set.
pub struct Home(TempDir);

impl Home {
    pub fn new(name: &str) -> Home {
        let dir = tempfile::Builder::new().prefix(&format!("quorate-crash-{name}-")).tempdir();
        Home(dir.expect("a temporary directory"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if std::thread::panicking() && std::env::var_os("QUORATE_CRASH_KEEP").is_some() {
            self.0.disable_cleanup(true);
            eprintln!("kept: {}", self.path().display());
        }
    }
}

/// A start that failed: the process exited before it served.
#[derive(Debug)]
pub struct Refusal {
    pub status: ExitStatus,
    /// The output of this start.
    pub log: String,
}

/// A member, running or not. Its process is killed on drop.
pub struct Member {
    pub program: Kind,
    pub data: PathBuf,
    pub peer_address: SocketAddr,
    client_address: SocketAddr,
    flags: Vec<String>,
    /// The log file of the latest start. `earlier` holds the output of previous starts.
    log: PathBuf,
    earlier: String,
    process: Option<Process>,
}

impl Member {
    /// A stopped member with its data in `data`, and its log in `home`.
    pub fn new(program: &Kind, home: &Path, data: &Path, flags: &[&str]) -> Member {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let addresses = free_addresses(2);
        let flags = flags.iter().map(|flag| flag.to_string()).collect();
        Member {
            program: program.clone(),
            data: data.to_owned(),
            peer_address: addresses[0],
            client_address: addresses[1],
            flags,
            log: home.join(format!("log-{number}")),
            earlier: String::new(),
            process: None,
        }
    }

    /// Adds a flag for future starts; it overrides an earlier flag of the same name.
    pub fn add_flag(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    pub fn client_url(&self) -> String {
        format!("http://{}", self.client_address)
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the member is already running");
        let log = self.log();
        if self.earlier.len() + log.len() > 1 << 20 {
            self.earlier.clear();
        }
        self.earlier += &log;
        std::fs::write(&self.log, "").expect("the log file is writable");
        let (client, peer) = (self.client_url(), format!("http://{}", self.peer_address));
        let mut command = Command::new(self.program.program());
        command.env_clear().arg("--data-dir").arg(&self.data);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("default={peer}")]).args(&self.flags);
        self.process = Some(Process::logged(&mut command, &self.log));
    }

    /// Starts the member and waits until it serves.
    ///
    /// # Errors
    /// When the member exits before it serves.
    ///
    /// # Panics
    /// When the member neither serves nor exits in time.
    pub async fn try_start(&mut self) -> Result<(), Refusal> {
        self.spawn();
        let begun = Instant::now();
        while begun.elapsed() < LIMIT {
            if self.log().contains("ready to serve client requests") && self.answers().await {
                return Ok(());
            }
            if let Some(status) = self.exited() {
                self.process = None;
                return Err(Refusal { status, log: self.log() });
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the member neither served nor exited within {LIMIT:?}:\n{}", log_tail(&self.log()));
    }

    /// Starts the member, waits until it serves, and returns the time that this took.
    pub async fn start(&mut self) -> Duration {
        let begun = Instant::now();
        while let Err(refusal) = self.try_start().await {
            // Another program may have bound the port for a moment, on all addresses.
            let is_taken = refusal.log.to_lowercase().contains("address already in use");
            assert!(is_taken && begun.elapsed() < LIMIT, "the member did not start ({}):\n{}", refusal.status, log_tail(&refusal.log));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        begun.elapsed()
    }

    /// Whether the member serves a linearizable read.
    pub async fn answers(&self) -> bool {
        tokio::time::timeout(Duration::from_secs(5), serves(&self.client_url())).await.unwrap_or(false)
    }

    pub fn pid(&self) -> Pid {
        self.process.as_ref().expect("a running member").pid()
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("a running member").signal(signal);
    }

    /// The exit status, if the process has exited.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// Kills the process.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits until the process exits on its own.
    ///
    /// # Panics
    /// On timeout.
    pub async fn wait(&mut self) -> ExitStatus {
        let status = self.process.take().expect("a running member").exit_within(LIMIT).await;
        status.unwrap_or_else(|| panic!("the member did not exit within {LIMIT:?}:\n{}", log_tail(&self.log())))
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait().await
    }

    /// The output since the newest start.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    /// # Panics
    /// When the member has panicked since its newest start, even if it kept running.
    pub fn assert_calm(&self) {
        let log = self.log();
        assert!(self.program.is_etcd() || !log.contains("panicked at"), "the member panicked:\n{}", log_tail(&log));
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let state = match self.exited() {
            Some(status) => status.to_string(),
            None if self.process.is_some() => "running".into(),
            None => "stopped".into(),
        };
        self.kill();
        if std::thread::panicking() {
            let path = self.program.program().display();
            eprintln!("---- {path}, {state}; the end of its log:\n{}", log_tail(&(std::mem::take(&mut self.earlier) + &self.log())));
        }
    }
}
