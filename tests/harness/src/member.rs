//! One member as a process that runs quorate or etcd, with the same flags for both. It forms a cluster of one unless it belongs to a
//! [`Cluster`](crate::Cluster).
//!
//! ```text
//! let mut member = Member::start(Kind::subject(), &[]).await;
//! member.clients().await.kv.put(build::put("a", "1")).await.unwrap();
//! member.kill();
//! member.launch().await; // the same data, the same ports
//! ```
//!
//! Dropping the member kills its process, and prints its last log lines if the test failed.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::disk::PowerDisk;
use crate::host::Host;
use crate::ports::{free_port, url};
use crate::process::read_log_from;
use crate::volume::Volume;
use crate::{Client, Clients, Home, Kind, Process, Syncs, TIMEOUT, TestServer, log_tail, pb, read_log, until};

/// A running or stopped member, with its own ports.
pub struct Member {
    /// Declared first, so that the process is killed before its environment is dropped.
    process: Option<Process>,
    test_server: Option<TestServer>,
    pub kind: Kind,
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    /// The port for TLS clients, or 0.
    pub tls_port: u16,
    /// The environment of future starts.
    pub variables: Vec<(&'static str, OsString)>,
    pub disk: Option<PowerDisk>,
    pub(crate) peer_ip: Ipv4Addr,
    pub(crate) peer_url: String,
    pub(crate) initial_cluster: Option<String>,
    pub(crate) host: Host,
    pub(crate) syncs: Option<Syncs>,
    pub(crate) volume: Option<Volume>,
    pub exit_timeout: Duration,
    start_timeout: Duration,
    client: OnceLock<Client>,
    data_dir: PathBuf,
    flags: Vec<String>,
    log: PathBuf,
    /// The length of the log at the latest start.
    log_offset: u64,
    /// The directory of the data and the log, unless the caller owns it.
    home: Option<Home>,
}

/// A failed start: the process exited before it served.
#[derive(Debug)]
pub struct Refusal {
    pub status: ExitStatus,
    /// The output of this start.
    pub log: String,
}

impl Member {
    /// A stopped member named "default", with its log in `home`.
    pub fn in_dir(kind: &Kind, home: &Path, data_dir: &Path, flags: &[&str]) -> Member {
        let client_port = free_port();
        let peer_port = free_port();
        Member {
            process: None,
            test_server: None,
            kind: kind.clone(),
            name: "default".into(),
            client_port,
            peer_port,
            tls_port: 0,
            variables: Vec::new(),
            disk: None,
            peer_ip: Ipv4Addr::LOCALHOST,
            peer_url: url(peer_port),
            initial_cluster: None,
            host: Host::shared(),
            syncs: None,
            volume: None,
            exit_timeout: Duration::from_secs(60),
            start_timeout: Duration::from_secs(60),
            client: OnceLock::new(),
            data_dir: data_dir.into(),
            flags: flags.iter().map(|flag| flag.to_string()).collect(),
            log: home.join(format!("log-{client_port}")),
            log_offset: 0,
            home: None,
        }
    }

    /// A stopped member in a temporary directory. Its name is unique, so that a response identifies its member.
    pub fn new(kind: Kind, flags: &[&str]) -> Member {
        let home = Home::new("member");
        let mut member = Member::in_dir(&kind, home.path(), &home.path().join("data"), flags);
        member.name = format!("m{}x{}", std::process::id(), member.client_port);
        member.home = Some(home);
        member.start_timeout = TIMEOUT;
        // This flag only saves time; no test depends on the reference's durability.
        member.flags.extend(kind.is_etcd().then(|| "--unsafe-no-fsync".into()));
        member
    }

    /// Starts a [new](Member::new) member and waits until it serves.
    pub async fn start(kind: Kind, flags: &[&str]) -> Member {
        let mut member = Member::new(kind, flags);
        if let Kind::TestServer(binary) = &member.kind {
            let server = TestServer::start(binary, &[&["--"], flags].concat());
            member.name = "member-0".into();
            member.client_port = server.client(0).address().port();
            member.test_server = Some(server);
        } else {
            member.launch().await;
        }
        member
    }

    /// Like [`Member::start`], with a second client port for TLS. `files` holds the server's certificate, its key, and the CA that verifies
    /// client certificates, which are required.
    pub async fn start_with_tls(kind: Kind, flags: &[&str], files: [&Path; 3]) -> Member {
        let mut member = Member::new(kind, flags);
        member.tls_port = free_port();
        for (flag, file) in ["cert-file", "key-file", "trusted-ca-file"].into_iter().zip(files) {
            member.add_flag(format!("--{flag}={}", file.display()));
        }
        member.add_flag("--client-cert-auth");
        member.add_flag(format!("--listen-client-urls={},{}", member.url(), member.tls_url()));
        member.launch().await;
        member
    }

    // ---- Settings, which apply from the next start on

    /// Adds a flag. It overrides an earlier flag of the same name.
    pub fn add_flag(&mut self, flag: impl Into<String>) {
        self.flags.push(flag.into());
    }

    /// The flags that a restore or an import must share with the start.
    pub fn identity(&self) -> [String; 4] {
        let alone = format!("{}={}", self.name, self.peer_url);
        [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data_dir.display()),
            format!("--initial-cluster={}", self.initial_cluster.as_ref().unwrap_or(&alone)),
            format!("--initial-advertise-peer-urls={}", self.peer_url),
        ]
    }

    pub fn flags(&self) -> Vec<String> {
        let client = ["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={}", self.url()));
        [&self.identity()[..], &client, &[format!("--listen-peer-urls=http://{}:{}", self.peer_ip, self.peer_port)], &self.flags].concat()
    }

    /// Moves the data directory of a new member to a disk of its own. Returns the reason if this machine cannot create one.
    pub fn mount_disk(&mut self, bytes: u64) -> Result<(), String> {
        let disk = PowerDisk::new(self.data_dir.parent().expect("the data is in a directory"), bytes)?;
        self.data_dir = self.disk.insert(disk).mount.path.join("data");
        Ok(())
    }

    // ---- The process

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        self.spawn_with(&[]);
    }

    /// Like [`Member::spawn`], with further flags for this start only.
    pub fn spawn_with(&mut self, flags: &[&str]) {
        assert!(self.process.is_none(), "the member is already running");
        self.log_offset = self.log.metadata().map_or(0, |file| file.len());
        let mut command = Process::command(self.kind.program());
        command.envs(self.variables.clone()).args(self.flags()).args(flags);
        let log = self.log.clone();
        self.process = Some(self.host.run(move || Process::logged(&mut command, &log)));
    }

    /// Starts the process and waits until it serves or exits. Its name distinguishes it from another process on the same port.
    pub async fn try_launch(&mut self) -> Result<(), Refusal> {
        self.spawn();
        let began = Instant::now();
        let client = self.client().reconnect();
        while began.elapsed() < self.start_timeout {
            if let Some(status) = self.exited() {
                self.process = None;
                return Err(Refusal { status, log: self.recent_log() });
            }
            if client.get("a").await.is_ok() && client.members().await.is_ok_and(|all| all.iter().any(|other| other.name == self.name)) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{} neither served nor exited within {:?}", self.name, self.start_timeout);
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
        if let Some(server) = &self.test_server {
            return ["/stop", "/start"].into_iter().for_each(|path| drop(server.control(path, r#"{"member": 0}"#)));
        }
        self.stop().await;
        self.launch().await;
    }

    /// Runs a tool in the member's namespaces.
    pub fn exec(&self, tool: &str, args: &[&Path]) {
        self.host.exec(tool, args);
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
        let status = self.process.take().expect("a running member").exit_within(self.exit_timeout).await;
        status.unwrap_or_else(|| panic!("{} did not exit within {:?}", self.name, self.exit_timeout))
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.process().terminate();
        self.wait().await
    }

    // ---- Requests

    pub fn url(&self) -> String {
        url(self.client_port)
    }

    pub fn tls_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.tls_port)
    }

    pub fn peer_url(&self) -> &str {
        &self.peer_url
    }

    pub fn client(&self) -> &Client {
        self.client.get_or_init(|| Client::new(self.host.clone(), (Ipv4Addr::LOCALHOST, self.client_port).into()))
    }

    /// Clients over one new connection. They cannot reach an isolated member.
    pub async fn clients(&self) -> Clients {
        Clients::connect(&self.url()).await
    }

    /// Whether the member serves a linearizable read within 5 seconds.
    pub async fn serves(&self) -> bool {
        matches!(timeout(Duration::from_secs(5), self.client().reconnect().get("a")).await, Ok(Ok(_)))
    }

    pub async fn until_serving(&self) {
        until(&format!("{} serves a read", self.name), async || self.serves().await).await;
    }

    /// The member's id, and the id of the leader that it knows (0: none).
    pub async fn ids(&self) -> (u64, u64) {
        let status = self.clients().await.maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner();
        (status.header.expect("a header").member_id, status.leader)
    }

    // ---- Files

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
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
        read_log_from(&self.log, self.log_offset)
    }

    /// Whether quorate has panicked since its latest start, even if it kept running.
    pub fn has_panicked(&self) -> bool {
        !self.kind.is_etcd() && self.recent_log().contains("panicked at")
    }

    pub fn syncs(&self) -> &Syncs {
        self.syncs.as_ref().expect("the cluster was built with `sync_faults`")
    }

    /// Uses up all free space of the member's disk. Space that the member has preallocated remains usable.
    pub fn fill_disk(&self) {
        self.volume.as_ref().expect("the cluster was built with `volumes`").fill();
    }

    /// Copies the data directory of the running member, like a snapshot of its disk.
    pub fn save_directory(&self) {
        self.process().while_paused(|| self.host.copy_dir(&self.data_dir, &self.data_dir.with_extension("saved")));
    }

    /// Kills the member, replaces its data directory with the saved copy, and starts it.
    pub fn roll_back_directory(&mut self) {
        self.kill();
        self.host.copy_dir(&self.data_dir.with_extension("saved"), &self.data_dir);
        self.spawn();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = if self.process.is_some() { "running" } else { "stopped" };
            let state = self.exited().map_or(state.into(), |status| status.to_string());
            eprintln!("---- {} ({:?}), {state}; the end of its log:\n{}", self.name, self.kind, log_tail(&self.log()));
        }
    }
}
