//! A cluster of three processes that run quorate or etcd, with the same flags for both.

use std::path::PathBuf;
use std::process::Command;

use crate::ports::free_port;
use crate::{Clients, Kind, Process, log_tail, pb, read_log, serves, until, until_some};

pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// Three members, running or not. Dropping this value kills the members, and prints their last log lines if the test failed.
pub struct Trio {
    pub kind: Kind,
    pub client_ports: [u16; 3],
    pub peer_ports: [u16; 3],
    /// The environment of the members that are started from now on.
    pub variables: Vec<(&'static str, std::ffi::OsString)>,
    dir: tempfile::TempDir,
    processes: Vec<(String, Process)>,
}

impl Trio {
    /// Three members that were never started.
    pub fn new(kind: Kind) -> Trio {
        let ports = || [(); 3].map(|()| free_port());
        let dir = tempfile::Builder::new().prefix("quorate-trio-").tempdir().expect("a temporary directory");
        Trio { kind, client_ports: ports(), peer_ports: ports(), variables: Vec::new(), dir, processes: Vec::new() }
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
        self.processes.push((name.to_owned(), Process::logged(&mut command, &self.log_path(name))));
    }

    pub fn kill(&mut self, name: &str) {
        self.processes.remove(self.position(name));
    }

    pub fn signal(&self, name: &str, signal: rustix::process::Signal) {
        self.processes[self.position(name)].1.signal(signal);
    }

    /// Whether a member has exited on its own.
    pub fn has_exited(&mut self, name: &str) -> bool {
        let at = self.position(name);
        self.processes[at].1.exit_status().is_some()
    }

    fn position(&self, name: &str) -> usize {
        self.processes.iter().position(|(other, _)| other == name).expect("the member was started")
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// A member's complete output.
    pub fn log(&self, name: &str) -> String {
        read_log(&self.log_path(name))
    }

    pub fn url(&self, at: usize) -> String {
        url(self.client_ports[at])
    }

    pub async fn clients(&self, at: usize) -> Clients {
        Clients::connect(&self.url(at)).await
    }

    /// Whether a member serves a linearizable read.
    pub async fn answers(&self, at: usize) -> bool {
        serves(&self.url(at)).await
    }

    /// The member's id, and the id of the leader that it knows (0: none).
    pub async fn leader(&self, at: usize) -> (u64, u64) {
        let status = self.clients(at).await.maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner();
        (status.header.expect("a header").member_id, status.leader)
    }

    /// Waits until one of `members` is the leader, and returns it.
    pub async fn leader_among(&self, members: &[usize]) -> usize {
        until_some("a leader", async || {
            for &at in members {
                if matches!(self.leader(at).await, (id, leader) if id == leader) {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    /// Waits until the condition holds.
    pub async fn until(&mut self, expectation: &str, mut condition: impl AsyncFnMut(&mut Trio) -> bool) {
        until(expectation, async || condition(self).await).await;
    }
}

impl Drop for Trio {
    fn drop(&mut self) {
        self.processes.clear();
        if std::thread::panicking() {
            for name in NAMES {
                eprintln!("---- {name} ({:?}); the end of its log:\n{}", self.kind, log_tail(&self.log(name)));
            }
        }
    }
}

pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
