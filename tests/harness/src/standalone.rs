//! A single-member cluster that runs quorate or etcd, with the same flags for both.
//!
//! ```text
//! let mut member = Standalone::start(Kind::subject(), &[]).await;
//! member.clients().await.kv.put(build::put("a", "1")).await.unwrap();
//! member.kill();
//! member.restart().await; // the same data, the same ports
//! ```
//!
//! Dropping the member kills its process, and prints its last log lines if the test failed.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::clients::endpoint;
use crate::pb::cluster_client::ClusterClient;
use crate::pb::kv_client::KvClient;
use crate::ports::free_port;
use crate::{Clients, Kind, Process, TestServer, log_tail, pb, read_log};

/// Timeout for a member's first response. Generous, because several members may start at once.
const START_LIMIT: Duration = Duration::from_secs(120);

/// How many times a start is retried on other ports when another process has taken one of the member's ports.
const START_TRIES: u32 = 8;

/// A running (or stopped) single-member cluster, with its own directory and ports.
pub struct Standalone {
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
    process: Option<Process>,
    test_server: Option<TestServer>,
}

impl Standalone {
    /// Starts a member with `flags` added to the usual ones and waits until it responds.
    pub async fn start(kind: Kind, flags: &[&str]) -> Standalone {
        Standalone::start_with_tls(kind, flags, None).await
    }

    /// Like [`Standalone::start`], with a second client port for TLS. `tls` holds the server's certificate, its key, and the CA that
    /// verifies client certificates, which are required.
    pub async fn start_with_tls(kind: Kind, flags: &[&str], tls: Option<[&Path; 3]>) -> Standalone {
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
            Standalone { kind, name, client_port: 0, peer_port: 0, tls_port: 0, tls_flags, flags, dir, process: None, test_server: None };
        if let Kind::TestServer(binary) = &member.kind {
            let flags: Vec<_> = ["--"].into_iter().chain(member.flags.iter().map(String::as_str)).collect();
            let server = TestServer::start(binary, &flags);
            (member.name, member.client_port) = ("member-0".into(), server.client(0).address().port());
            member.test_server = Some(server);
            return member;
        }
        member.launch(true).await;
        member
    }

    /// Starts a stopped member again, on the same data and the same ports.
    pub async fn restart(&mut self) {
        assert!(self.process.is_none(), "restart of a running member");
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
            assert!(this_try.to_lowercase().contains("in use"), "{} did not start:\n{}", self.name, log_tail(this_try));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        panic!("{}: no free ports after {START_TRIES} tries", self.name);
    }

    fn spawn(&mut self) {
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
        self.process = Some(Process::logged(&mut command, &self.log_path()));
    }

    /// Waits until the member responds with its own name; returns false if it exits first. The name distinguishes the member from another
    /// process on the same port.
    async fn wait_ready(&mut self) -> bool {
        let deadline = Instant::now() + START_LIMIT;
        while Instant::now() < deadline {
            if self.exited().is_some() {
                self.process = None;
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
        panic!("{} did not respond within {START_LIMIT:?}:\n{}", self.name, log_tail(&self.log()));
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
        read_log(&self.log_path())
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("a running member").id()
    }

    /// The exit status, if the process has exited on its own.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// Kills the process without a shutdown, like a crash.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Asks the process to stop (SIGTERM) and waits for it.
    pub async fn stop(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("a running member");
        process.terminate();
        let status = process.exit_within(START_LIMIT).await;
        status.unwrap_or_else(|| panic!("{} did not stop within {START_LIMIT:?}:\n{}", self.name, log_tail(&self.log())))
    }

    /// Clients over one new connection.
    pub async fn clients(&self) -> Clients {
        Clients::connect(&self.url()).await
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        let status = self.exited();
        self.kill();
        if std::thread::panicking() {
            let state = status.map_or("still running".to_owned(), |s| format!("{s}"));
            eprintln!("---- {} ({:?}), {state}; the end of its log:\n{}", self.name, self.kind, log_tail(&self.log()));
        }
    }
}
