//! One member as a process that runs quorate or etcd, with the same flags for both. It forms a cluster of one unless flags say otherwise.
//!
//! ```text
//! let mut member = Standalone::start(Kind::subject(), &[]).await;
//! member.clients().await.kv.put(build::put("a", "1")).await.unwrap();
//! member.kill();
//! member.launch().await; // the same data, the same ports
//! ```
//!
//! Dropping the member kills its process, and prints its last log lines if the test failed.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::time::timeout;

use crate::ports::free_port;
use crate::trio::url;
use crate::{CALL_LIMIT, Clients, Kind, Process, TIMEOUT, TestServer, log_tail, pb, read_log, serves};

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A running or stopped member, with its own ports.
pub struct Standalone {
    pub kind: Kind,
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    /// The port for TLS clients, or 0.
    pub tls_port: u16,
    data_dir: PathBuf,
    flags: Vec<String>,
    log: PathBuf,
    /// The length of the log at the latest start.
    log_offset: usize,
    process: Option<Process>,
    test_server: Option<TestServer>,
    /// The directory of the data and the log, unless the caller owns it.
    temporary: Option<TempDir>,
}

/// A failed start: the process exited before it served.
#[derive(Debug)]
pub struct Refusal {
    pub status: ExitStatus,
    /// The output of this start.
    pub log: String,
}

impl Standalone {
    /// A stopped member named "default", with its log in `home`.
    pub fn in_dir(kind: &Kind, home: &Path, data_dir: &Path, flags: &[&str]) -> Standalone {
        let client_port = free_port();
        Standalone {
            kind: kind.clone(),
            name: "default".into(),
            client_port,
            peer_port: free_port(),
            tls_port: 0,
            data_dir: data_dir.into(),
            flags: flags.iter().map(|flag| flag.to_string()).collect(),
            log: home.join(format!("log-{client_port}")),
            log_offset: 0,
            process: None,
            test_server: None,
            temporary: None,
        }
    }

    /// A stopped member in a temporary directory. Its name is unique, so that a response identifies its member.
    pub fn new(kind: Kind, flags: &[&str]) -> Standalone {
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().expect("a temporary directory");
        let mut member = Standalone::in_dir(&kind, dir.path(), &dir.path().join("data"), flags);
        (member.name, member.temporary) = (format!("m{}x{}", std::process::id(), member.client_port), Some(dir));
        if kind.is_etcd() {
            // This flag only saves time; no test depends on the reference's durability.
            member.add_flag("--unsafe-no-fsync");
        }
        member
    }

    /// Starts a [new](Standalone::new) member and waits until it serves.
    pub async fn start(kind: Kind, flags: &[&str]) -> Standalone {
        let mut member = Standalone::new(kind, flags);
        if let Kind::TestServer(binary) = &member.kind {
            let server = TestServer::start(binary, &[&["--"], flags].concat());
            (member.name, member.client_port) = ("member-0".into(), server.client(0).address().port());
            member.test_server = Some(server);
        } else {
            member.launch().await;
        }
        member
    }

    /// Like [`Standalone::start`], with a second client port for TLS. `files` holds the server's certificate, its key, and the CA that
    /// verifies client certificates, which are required.
    pub async fn start_with_tls(kind: Kind, flags: &[&str], files: [&Path; 3]) -> Standalone {
        let mut member = Standalone::new(kind, flags);
        member.tls_port = free_port();
        for (flag, file) in ["cert-file", "key-file", "trusted-ca-file"].into_iter().zip(files) {
            member.add_flag(format!("--{flag}={}", file.display()));
        }
        member.add_flag("--client-cert-auth");
        member.add_flag(format!("--listen-client-urls={},{}", member.url(), member.tls_url()));
        member.launch().await;
        member
    }

    /// Adds a flag for future starts. It overrides an earlier flag of the same name.
    pub fn add_flag(&mut self, flag: impl Into<String>) {
        self.flags.push(flag.into());
    }

    /// The flags that a restore or an import must share with the start.
    pub fn identity(&self) -> [String; 4] {
        let (name, peer) = (&self.name, url(self.peer_port));
        [
            format!("--name={name}"),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--initial-cluster={name}={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ]
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the member is already running");
        self.log_offset = self.log().len();
        let (mut command, client, peer) = (Command::new(self.kind.program()), self.url(), url(self.peer_port));
        command.env_clear().args(self.identity());
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client, "--listen-peer-urls", &peer]).args(&self.flags);
        self.process = Some(Process::logged(&mut command, &self.log));
    }

    /// Starts the process and waits until it serves or exits. Its name distinguishes it from another process on the same port.
    pub async fn try_launch(&mut self) -> Result<(), Refusal> {
        self.spawn();
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            if let Some(status) = self.exited() {
                self.process = None;
                return Err(Refusal { status, log: self.recent_log() });
            }
            let mut cluster = Clients::lazy(&self.url(), CALL_LIMIT).cluster;
            if self.serves().await
                && let Ok(Ok(list)) = timeout(CALL_LIMIT, cluster.member_list(pb::MemberListRequest { linearizable: true })).await
                && list.get_ref().members.iter().any(|member| member.name == self.name)
            {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{} neither served nor exited within {TIMEOUT:?}", self.name);
    }

    /// Starts the process, waits until it serves, and returns the time that this took.
    pub async fn launch(&mut self) -> Duration {
        let began = Instant::now();
        while let Err(Refusal { status, log }) = self.try_launch().await {
            // Another program may have bound the port for a moment.
            let is_taken = log.to_lowercase().contains("address already in use");
            assert!(is_taken && began.elapsed() < TIMEOUT, "{} did not start: {status}", self.name);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        began.elapsed()
    }

    /// Stops the member, and starts it again on the same data.
    pub async fn restart(&mut self) {
        match &self.test_server {
            Some(server) => ["/stop", "/start"].into_iter().for_each(|path| drop(server.control(path, r#"{"member": 0}"#))),
            None => {
                self.stop().await;
                self.launch().await;
            }
        }
    }

    /// Whether the member serves a linearizable read within 5 seconds.
    pub async fn serves(&self) -> bool {
        timeout(Duration::from_secs(5), serves(&self.url())).await.unwrap_or(false)
    }

    pub fn url(&self) -> String {
        url(self.client_port)
    }

    pub fn tls_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.tls_port)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// A directory for the test's own files.
    pub fn scratch(&self) -> &Path {
        self.log.parent().expect("the log is in a directory")
    }

    /// The output since the first start.
    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    /// The output since the latest start.
    pub fn recent_log(&self) -> String {
        self.log().split_off(self.log_offset)
    }

    /// Whether quorate has panicked since its latest start, even if it kept running.
    pub fn has_panicked(&self) -> bool {
        !self.kind.is_etcd() && self.recent_log().contains("panicked at")
    }

    /// The process. Panics if the member is stopped.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("a running member")
    }

    /// The exit status, if the process has exited on its own.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// Kills the process without a shutdown, like a crash.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits until the process exits on its own.
    pub async fn wait(&mut self) -> ExitStatus {
        let status = self.process.take().expect("a running member").exit_within(EXIT_TIMEOUT).await;
        status.unwrap_or_else(|| panic!("{} did not exit within {EXIT_TIMEOUT:?}", self.name))
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.process().terminate();
        self.wait().await
    }

    /// Clients over one new connection.
    pub async fn clients(&self) -> Clients {
        Clients::connect(&self.url()).await
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state =
                self.exited().map_or(if self.process.is_some() { "running" } else { "stopped" }.into(), |status| status.to_string());
            eprintln!("---- {} ({:?}), {state}; the end of its log:\n{}", self.name, self.kind, log_tail(&self.log()));
        }
    }
}
