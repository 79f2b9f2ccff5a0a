//! Three members of one cluster as processes, of quorate or of etcd, with the same flags.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Clients, Kind, endpoint, pb, ports::free_port, tail};

pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// Timeout for the cluster to reach an expected state.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Three members, running or not. When dropped, it kills them, and prints their last log lines if the test failed.
pub struct Trio {
    pub kind: Kind,
    pub client_ports: [u16; 3],
    pub peer_ports: [u16; 3],
    /// The environment of the members that are started from now on.
    pub variables: Vec<(&'static str, std::ffi::OsString)>,
    dir: tempfile::TempDir,
    children: Vec<(String, Child)>,
}

impl Trio {
    /// Three members that were never started.
    pub fn new(kind: Kind) -> Trio {
        let ports = || [(); 3].map(|()| free_port());
        let dir = tempfile::Builder::new().prefix("quorate-trio-").tempdir().expect("a temporary directory");
        Trio { kind, client_ports: ports(), peer_ports: ports(), variables: Vec::new(), dir, children: Vec::new() }
    }

    /// Starts three new members, and waits until each of them responds.
    pub async fn start(kind: Kind) -> Trio {
        let mut trio = Trio::new(kind);
        (0..3).for_each(|at| trio.spawn(at, &[]));
        for at in 0..3 {
            trio.until("the member responds", async |trio| trio.answers(at).await).await;
        }
        trio
    }

    /// Starts one of the three members, with `flags` overriding the default flags.
    pub fn spawn(&mut self, at: usize, flags: &[&str]) {
        let (client, peer) = (self.client_ports[at], self.peer_ports[at]);
        self.spawn_other(NAMES[at], client, peer, flags);
    }

    /// Starts a member on these ports.
    pub fn spawn_other(&mut self, name: &str, client: u16, peer: u16, flags: &[&str]) {
        let log = File::options().create(true).append(true).open(self.log_path(name)).expect("the log file opens");
        let all: Vec<String> = (0..3).map(|at| format!("{}={}", NAMES[at], url(self.peer_ports[at]))).collect();
        let mut command = Command::new(self.kind.program());
        command
            .env_clear()
            .envs(self.variables.clone())
            .args(["--name", name, "--data-dir"])
            .arg(self.data_dir(name))
            .args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)])
            .args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)])
            .args(["--initial-cluster", &all.join(",")])
            .args(flags);
        let err = log.try_clone().expect("a second handle of the log");
        let child = command.stdin(Stdio::null()).stdout(log).stderr(err).spawn();
        let child = child.unwrap_or_else(|e| panic!("{}: {e}", self.kind.program().display()));
        self.children.push((name.to_owned(), child));
    }

    pub fn kill(&mut self, name: &str) {
        let at = self.children.iter().position(|(other, _)| other == name).expect("the member runs");
        let (_, mut child) = self.children.remove(at);
        let _ = child.kill();
        let _ = child.wait();
    }

    pub fn signal(&self, name: &str, signal: rustix::process::Signal) {
        let (_, child) = self.children.iter().find(|(other, _)| other == name).expect("the member runs");
        rustix::process::kill_process(rustix::process::Pid::from_child(child), signal).expect("signalling a child works");
    }

    /// Whether a member has exited on its own.
    pub fn has_ended(&mut self, name: &str) -> bool {
        let (_, child) = self.children.iter_mut().find(|(other, _)| other == name).expect("the member was started");
        child.try_wait().expect("waiting for a child works").is_some()
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// A member's complete output.
    pub fn log(&self, name: &str) -> String {
        read(&self.log_path(name))
    }

    pub fn url(&self, at: usize) -> String {
        url(self.client_ports[at])
    }

    pub async fn clients(&self, at: usize) -> Clients {
        Clients::connect(&self.url(at)).await
    }

    /// Whether a member serves a linearizable read.
    pub async fn answers(&self, at: usize) -> bool {
        let Ok(channel) = endpoint(&self.url(at)).connect().await else { return false };
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
        pb::kv_client::KvClient::new(channel).range(range).await.is_ok()
    }

    /// The member's id, and the id of the leader that it knows (0: none).
    pub async fn leader(&self, at: usize) -> (u64, u64) {
        let status = self.clients(at).await.maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner();
        (status.header.expect("a header").member_id, status.leader)
    }

    /// Waits until the condition holds.
    pub async fn until(&mut self, what: &str, mut condition: impl AsyncFnMut(&mut Trio) -> bool) {
        let began = Instant::now();
        while !condition(self).await {
            assert!(began.elapsed() < PATIENCE, "timed out: {what}");
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    }
}

impl Drop for Trio {
    fn drop(&mut self) {
        for (_, child) in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for name in NAMES {
                eprintln!("---- {name} ({:?}); the end of its log:\n{}", self.kind, tail(&self.log(name)));
            }
        }
    }
}

pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}
