//! Shared by all integration tests: member processes, clients for them, and a printed form of every response.
//!
//! A test compares two members. One member is always real etcd, the *reference*; the other member is the *subject*. The reference binaries
//! are not part of this repository: `QUORATE_REFERENCE_DIR` names a directory with `etcd`, `etcdctl` and `etcdutl` of release 3.5.30. A
//! test that needs these binaries calls [`reference`] and is marked `#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]`; `cargo test --
//! --include-ignored` runs it. A test that is also useful without them calls [`optional_reference`] and is not ignored.
//!
//! ```no_run
//! let reference = common::reference();
//! let mut member = Process::start(Kind::Etcd(reference.etcd), &[]).await;
//! member.clients().kv.put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
//! member.kill();
//! member.restart().await; // the same data, the same ports
//! ```
//!
//! A dropped member's process is killed by its id, and its last log lines are printed if the test failed. To check the tests themselves,
//! `QUORATE_SUBJECT=etcd` makes the subject a second etcd; the two must then agree everywhere.

#![allow(dead_code)]

pub mod build;
pub mod generate;
pub mod moving;
pub mod pb;
pub mod ports;
pub mod raw;
pub mod render;
pub mod trio;
pub mod watch;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use ports::free_port;

/// Timeout for a member's first response. Generous, because several members may start at once.
const START_LIMIT: Duration = Duration::from_secs(120);

/// How often a start is retried on other ports when another process has taken one of the member's ports.
const START_TRIES: u32 = 8;

/// Timeout for a single call. Only a stuck member reaches it.
pub const CALL_LIMIT: Duration = Duration::from_secs(30);

/// The three binaries of the reference release.
#[derive(Clone)]
pub struct Reference {
    pub etcd: PathBuf,
    pub etcdctl: PathBuf,
    pub etcdutl: PathBuf,
}

/// The reference binaries.
///
/// # Panics
/// When `QUORATE_REFERENCE_DIR` is not set, or the directory does not hold the binaries.
pub fn reference() -> Reference {
    let dir = std::env::var_os("QUORATE_REFERENCE_DIR").expect("set QUORATE_REFERENCE_DIR to a directory with etcd; see .ci/reference");
    let find = |name: &str| {
        let path = Path::new(&dir).join(name);
        assert!(path.is_file(), "QUORATE_REFERENCE_DIR has no {name}: {}", path.display());
        path
    };
    Reference { etcd: find("etcd"), etcdctl: find("etcdctl"), etcdutl: find("etcdutl") }
}

/// The reference binaries if `QUORATE_REFERENCE_DIR` is set, for tests in which the comparison with etcd is optional.
///
/// # Panics
/// When the variable is not set and `CI` is `true`, or the directory does not hold the binaries.
pub fn optional_reference() -> Option<Reference> {
    let is_required = std::env::var("CI").is_ok_and(|v| v == "true");
    (is_required || std::env::var_os("QUORATE_REFERENCE_DIR").is_some()).then(reference)
}

/// The program that a member runs. Tests pass the same flags to both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd(PathBuf),
    Quorate(PathBuf),
    /// `quorate test-server`, which has no directory, and whose member is stopped and started through its control API.
    TestServer(PathBuf),
}

impl Kind {
    /// The program under test: the package's own binary, or the one that `QUORATE_BIN` names. With `QUORATE_SUBJECT=etcd`, or if there is
    /// no such binary, it is a second etcd, which requires the [`reference`].
    pub fn subject() -> Kind {
        let etcd = || Kind::Etcd(reference().etcd);
        if std::env::var("QUORATE_SUBJECT").is_ok_and(|v| v == "etcd") {
            return etcd();
        }
        if let Some(path) = std::env::var_os("QUORATE_BIN") {
            return Kind::Quorate(path.into());
        }
        option_env!("CARGO_BIN_EXE_quorate").map_or_else(etcd, |path| Kind::Quorate(path.into()))
    }

    pub fn is_etcd(&self) -> bool {
        matches!(self, Kind::Etcd(_))
    }

    pub fn program(&self) -> &Path {
        match self {
            Kind::Etcd(path) | Kind::Quorate(path) | Kind::TestServer(path) => path,
        }
    }
}

/// A running (or stopped) single-member cluster, with its own directory and ports.
pub struct Process {
    pub kind: Kind,
    /// The member's name. It is unique in the process and on the machine, so that a response identifies its member.
    pub name: String,
    pub client_port: u16,
    pub peer_port: u16,
    /// The port for TLS clients, if there is one.
    pub tls_port: u16,
    tls_flags: Vec<String>,
    flags: Vec<String>,
    dir: TempDir,
    child: Option<Child>,
    test_server: Option<harness::TestServer>,
}

impl Process {
    /// Starts a member with `flags` added to the usual ones and waits until it responds.
    pub async fn start(kind: Kind, flags: &[&str]) -> Process {
        Process::start_with_tls(kind, flags, None).await
    }

    /// Like [`Process::start`], with a second client port for TLS. `tls` is its certificate, its key, and the CA for the required client
    /// certificates.
    pub async fn start_with_tls(kind: Kind, flags: &[&str], tls: Option<[&Path; 3]>) -> Process {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("m{}x{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let flags = flags.iter().map(|f| f.to_string()).collect();
        let dir = tempfile::Builder::new().prefix("quorate-test-").tempdir().expect("a temporary directory");
        let tls_flags = tls.map(|[cert, key, ca]| {
            let flags = [("--cert-file", cert), ("--key-file", key), ("--trusted-ca-file", ca)];
            let flags = flags.into_iter().flat_map(|(name, path)| [name.to_owned(), path.display().to_string()]);
            flags.chain(["--client-cert-auth".to_owned()]).collect()
        });
        let tls_flags: Vec<String> = tls_flags.unwrap_or_default();
        let mut member =
            Process { kind, name, client_port: 0, peer_port: 0, tls_port: 0, tls_flags, flags, dir, child: None, test_server: None };
        if let Kind::TestServer(binary) = &member.kind {
            let flags: Vec<_> = ["--"].into_iter().chain(member.flags.iter().map(String::as_str)).collect();
            let server = harness::TestServer::start(binary, &flags);
            (member.name, member.client_port) = ("member-0".into(), server.client(0).address().port());
            member.test_server = Some(server);
            return member;
        }
        member.launch(true).await;
        member
    }

    /// Starts a stopped member again, on the same data and the same ports.
    pub async fn restart(&mut self) {
        assert!(self.child.is_none(), "restart of a running member");
        self.launch(false).await;
    }

    /// Stops the member, and starts it again on the same data.
    pub async fn stop_and_restart(&mut self) {
        match &self.test_server {
            Some(server) => ["/stop", "/start"].into_iter().for_each(|path| drop(server.control(path, r#"{"member": 0}"#))),
            None => {
                self.stop().await;
                self.restart().await;
            }
        }
    }

    /// Starts a stopped member again; returns false if it exits before it responds.
    pub async fn try_restart(&mut self) -> bool {
        self.spawn();
        self.wait_ready().await
    }

    /// Starts the process and waits until it responds. If another process has taken a port meanwhile, the start is retried, on new ports if
    /// `choose_ports` is set.
    async fn launch(&mut self, choose_ports: bool) {
        for _ in 0..START_TRIES {
            if choose_ports {
                (self.client_port, self.peer_port, self.tls_port) = (free_port(), free_port(), free_port());
                // A failed attempt may have left an incomplete directory with the old URLs.
                let _ = std::fs::remove_dir_all(self.data_dir());
            }
            let log_start = std::fs::metadata(self.log_path()).map_or(0, |m| m.len() as usize);
            self.spawn();
            if self.wait_ready().await {
                return;
            }
            let log = self.log();
            let this_try = log.get(log_start..).unwrap_or(&log);
            assert!(this_try.to_lowercase().contains("in use"), "{} did not start:\n{}", self.name, tail(this_try));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        panic!("{}: no free ports after {START_TRIES} tries", self.name);
    }

    fn spawn(&mut self) {
        let log = File::options().create(true).append(true).open(self.log_path()).expect("the log file opens");
        let (client, peer) = (self.url(), format!("http://127.0.0.1:{}", self.peer_port));
        let listen = if self.tls_flags.is_empty() { client.clone() } else { format!("{client},{}", self.tls_url()) };
        let mut command = Command::new(self.kind.program());
        command
            .env_clear()
            .args(["--name", &self.name, "--data-dir"])
            .arg(self.data_dir())
            .args(["--listen-client-urls", &listen, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("{}={peer}", self.name)])
            .args(&self.tls_flags)
            .args(&self.flags);
        if self.kind.is_etcd() {
            // This flag only saves time; no test depends on the reference's durability.
            command.arg("--unsafe-no-fsync");
        }
        let err = log.try_clone().expect("a second handle of the log");
        let child = command.stdin(Stdio::null()).stdout(log).stderr(err).spawn();
        self.child = Some(child.unwrap_or_else(|e| panic!("{}: {e}", self.kind.program().display())));
    }

    /// Waits until the member responds with its own name; returns false if it exits first. The name distinguishes the member from another
    /// process on the same port.
    async fn wait_ready(&mut self) -> bool {
        let deadline = Instant::now() + START_LIMIT;
        while Instant::now() < deadline {
            if self.exited().is_some() {
                self.child = None;
                return false;
            }
            if let Ok(channel) = endpoint(&self.url()).connect().await {
                let list = ClusterClient::new(channel.clone()).member_list(pb::MemberListRequest { linearizable: true }).await;
                let range = KvClient::new(channel).range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await;
                if let (Ok(list), Ok(_)) = (list, range) {
                    return list.into_inner().members.iter().any(|m| m.name == self.name);
                }
            }
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
        panic!("{} did not respond within {START_LIMIT:?}:\n{}", self.name, tail(&self.log()));
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    pub fn tls_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.tls_port)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// A directory for the test's own files, removed with the member.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// The member's complete output since its first start.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("a running member").id()
    }

    /// The exit status, if the process has exited on its own.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("waiting for a child works")
    }

    /// Kills the process without a shutdown, like a crash.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Asks the process to stop (SIGTERM) and waits for it.
    pub async fn stop(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("a running member");
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("signalling a child works");
        let deadline = Instant::now() + START_LIMIT;
        loop {
            if let Some(status) = child.try_wait().expect("waiting for a child works") {
                return status;
            }
            if Instant::now() > deadline {
                let _ = child.kill();
                let _ = child.wait();
                panic!("{} did not stop within {START_LIMIT:?}:\n{}", self.name, tail(&self.log()));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Clients over one new connection.
    pub async fn clients(&self) -> Clients {
        Clients::connect(&self.url()).await
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let status = self.exited();
        self.kill();
        if std::thread::panicking() {
            let state = status.map_or("still running".to_owned(), |s| format!("{s}"));
            eprintln!("---- {} ({:?}), {state}; the end of its log:\n{}", self.name, self.kind, tail(&self.log()));
        }
    }
}

/// One client of each service, all on the same connection, without a limit on response sizes.
#[derive(Clone)]
pub struct Clients {
    pub url: String,
    pub channel: Channel,
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Clients {
    pub async fn connect(url: &str) -> Clients {
        let channel = endpoint(url).connect().await.unwrap_or_else(|e| panic!("{url}: {e}"));
        Clients {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            maintenance: MaintenanceClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            channel,
            url: url.to_owned(),
        }
    }
}

fn endpoint(url: &str) -> Endpoint {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("a member's URL is valid");
    endpoint.connect_timeout(Duration::from_secs(5)).timeout(CALL_LIMIT)
}

/// The last lines of a log.
fn tail(log: &str) -> String {
    const LINES: usize = 20;
    const WIDTH: usize = 250;
    let lines: Vec<String> = log.lines().map(|l| l.chars().take(WIDTH).collect()).collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}
