//! Runs a member of any build as a process, at fixed addresses.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::{Clients, pb};

/// The timeout for every wait in these tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for one attempt to read from a member that is starting.
const PROBE: Duration = Duration::from_secs(10);

/// The program under test.
pub fn current() -> PathBuf {
    std::env::var_os("QUORATE_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_quorate").into()).into()
}

/// The binary of the last release.
pub fn released() -> PathBuf {
    std::env::var_os("QUORATE_RELEASED_BIN").expect("QUORATE_RELEASED_BIN names the released binary; see tests/released/README.md").into()
}

/// A running member. Dropping it kills the process, and prints the end of its log if the test has failed.
pub struct Member {
    url: String,
    log: PathBuf,
    child: Child,
}

impl Member {
    /// Starts a program that will serve clients at `url`, with its log in a file.
    pub fn spawn(program: &Path, args: &[String], variables: &[(&str, String)], url: &str, log: PathBuf) -> Member {
        let out = File::options().create(true).append(true).open(&log).expect("the log file opens");
        let err = out.try_clone().expect("a second handle of the log");
        let mut command = Command::new(program);
        command.env_clear().envs(variables.iter().cloned()).args(args).stdin(Stdio::null()).stdout(out).stderr(err);
        let child = command.spawn().unwrap_or_else(|err| panic!("{}: {err}", program.display()));
        Member { url: url.to_owned(), log, child }
    }

    /// Waits until the member serves a linearizable read, and returns clients for it.
    pub async fn ready(&mut self) -> Clients {
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().expect("waiting for a child works") {
                panic!("{} has ended: {status}", self.url);
            }
            // An open port is not enough: a member with `auto` closes it once more before its server starts.
            let mut probe = Clients::lazy(&self.url, PROBE);
            let read = async {
                match probe.kv.range(pb::RangeRequest { key: "a".into(), ..Default::default() }).await {
                    // A side that has stopped still confirms its member list with a quorum.
                    Err(refusal) if refusal.message().contains("has diverged") => {
                        probe.cluster.member_list(pb::MemberListRequest { linearizable: true }).await.map(drop)
                    }
                    read => read.map(drop),
                }
            };
            if let Ok(Ok(_)) = tokio::time::timeout(PROBE, read).await {
                return Clients::connect(&self.url).await;
            }
            assert!(began.elapsed() < WAIT_TIMEOUT, "{} does not answer", self.url);
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    }

    /// Kills the process to simulate a crash.
    pub fn kill(mut self) {
        self.end();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("signalling a child works");
        let began = Instant::now();
        while self.child.try_wait().expect("waiting for a child works").is_none() {
            assert!(began.elapsed() < WAIT_TIMEOUT, "{} does not stop", self.url);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn end(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.end();
        if std::thread::panicking() {
            let log = std::fs::read(&self.log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("---- {}; the end of its log:\n{}", self.url, lines[lines.len().saturating_sub(20)..].join("\n"));
        }
    }
}

/// Starts one of three standalone members at consecutive addresses.
pub fn start_member(program: &Path, dir: &Path, subnet: &str, at: usize, flags: &[&str]) -> Member {
    let url = |at: usize, port: u16| format!("http://{subnet}.{}:{port}", at + 1);
    let all: Vec<String> = (0..3).map(|at| format!("m{at}={}", url(at, 2380))).collect();
    let (client, peer) = (url(at, 2379), url(at, 2380));
    let mut args = vec![
        format!("--name=m{at}"),
        format!("--data-dir={}", dir.join(format!("m{at}")).display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={}", all.join(",")),
    ];
    args.extend(flags.iter().map(|flag| flag.to_string()));
    Member::spawn(program, &args, &[], &client, dir.join(format!("m{at}.log")))
}

/// Embedded nodes at consecutive addresses. `JOIN` lists the first `servers` of them.
pub struct Fleet<'a> {
    pub dir: &'a Path,
    /// The first three numbers of the addresses.
    pub subnet: &'a str,
    pub servers: usize,
}

impl Fleet<'_> {
    pub fn data_dir(&self, at: usize) -> PathBuf {
        self.dir.join(format!("node-{at}"))
    }

    pub fn log(&self, at: usize) -> PathBuf {
        self.data_dir(at).with_extension("log")
    }

    pub fn variables(&self, at: usize) -> Vec<(&'static str, String)> {
        let join: Vec<String> = (0..self.servers).map(|at| format!("{}:2380", self.ip(at))).collect();
        vec![
            ("JOIN", join.join(",")),
            ("ADVERTISE_IP", self.ip(at)),
            ("HOSTNAME", format!("node-{at}")),
            ("KV_CLIENT_PORT", "2379".into()),
            ("KV_PEER_PORT", "2380".into()),
            ("KV_SERVERS", self.servers.to_string()),
            ("KV_PLAINTEXT", "true".into()),
            ("KV_TOKEN", "a secret".into()),
            ("KV_DATA_DIR", self.data_dir(at).display().to_string()),
        ]
    }

    pub fn start(&self, program: &Path, at: usize, more: &[(&'static str, String)]) -> Member {
        let variables = [&self.variables(at), more].concat();
        Member::spawn(program, &["embed".into()], &variables, &format!("http://{}:2379", self.ip(at)), self.log(at))
    }

    fn ip(&self, at: usize) -> String {
        format!("{}.{}", self.subnet, at + 1)
    }
}
