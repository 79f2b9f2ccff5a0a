//! Takes three servers through faults, in both modes, and compares everything that reports their health.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use harness::raw::http_get;
use harness::{Client, Cluster, Fleet, TIMEOUT, binary, disk, eventually, outcome, retry, until, until_some};
use quorate::proto::etcdserverpb::DefragmentRequest;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::health::HealthCheckRequest;
use quorate::proto::health::health_check_response::ServingStatus;
use quorate::proto::health::health_client::HealthClient;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{column, fleet, status_of};

const ALL: [usize; 3] = [0, 1, 2];
const READY_LINE: &str = "ready to serve client requests";

enum Processes {
    Members(Cluster),
    Nodes(Fleet),
}

/// Three servers. The first is the observed one, and reports to the test as to systemd.
struct Trio {
    processes: Processes,
    systemd: UnixDatagram,
    notifications: Vec<String>,
    dir: TempDir,
}

/// The state that all renderers must show.
struct Expected {
    problems: &'static [&'static str],
    is_writable: bool,
    /// The reason of `/health`.
    health: &'static str,
    /// The start of a line of `/metrics`, and its end.
    metric: (&'static str, &'static str),
    /// A part of systemd's status line.
    systemd: &'static str,
}

const HEALTHY: Expected =
    Expected { problems: &[], is_writable: true, health: "", metric: ("etcd_server_has_leader ", " 1"), systemd: "serving" };

const NO_QUORUM: Expected = Expected {
    problems: &["no-quorum"],
    is_writable: false,
    health: "RAFT NO LEADER",
    metric: ("etcd_server_has_leader ", " 0"),
    systemd: "there is no leader, and no connection to ",
};

impl Trio {
    fn new(is_embedded: bool) -> Trio {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&socket).unwrap();
        systemd.set_nonblocking(true).unwrap();

        let processes = if is_embedded {
            let mut fleet = fleet(3, 3);
            fleet.set(0, "NOTIFY_SOCKET", socket.to_str().unwrap());
            Processes::Nodes(fleet)
        } else {
            let mut cluster = Cluster::builder(binary()).build();
            cluster[0].variables.push(("NOTIFY_SOCKET", socket.into()));
            Processes::Members(cluster)
        };
        Trio { processes, systemd, notifications: Vec::new(), dir }
    }

    /// Puts a proxy that passes only gRPC in front of each member's peer port.
    async fn forbid_streams(&mut self) {
        let Processes::Members(cluster) = &mut self.processes else { panic!("a node advertises its own port") };
        let mut urls = Vec::new();
        for member in cluster.iter() {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            urls.push(format!("http://{}", listener.local_addr().unwrap()));
            let port = member.peer_port;
            tokio::spawn(async move {
                while let Ok((caller, _)) = listener.accept().await {
                    tokio::spawn(pass_only_grpc(caller, port));
                }
            });
        }
        cluster.advertise(urls);
    }

    /// Gives each server a small file system of its own.
    fn mount_disks(&self) -> [disk::Mount; 3] {
        ALL.map(|at| {
            let mount = disk::small_disk(&self.dir.path().join(format!("disk{at}")), 120 << 20).unwrap();
            fs::create_dir(mount.path.join("data")).unwrap();
            std::os::unix::fs::symlink(mount.path.join("data"), self.data_dir(at)).unwrap();
            mount
        })
    }

    fn start(&mut self, servers: &[usize]) {
        match &mut self.processes {
            Processes::Members(cluster) => servers.iter().for_each(|at| cluster[*at].spawn()),
            Processes::Nodes(fleet) => fleet.start(servers),
        }
    }

    fn kill(&mut self, servers: &[usize]) {
        match &mut self.processes {
            Processes::Members(cluster) => servers.iter().for_each(|at| cluster[*at].kill()),
            Processes::Nodes(fleet) => fleet.kill(servers),
        }
    }

    fn url(&self, at: usize) -> String {
        match &self.processes {
            Processes::Members(cluster) => cluster[at].url(),
            Processes::Nodes(fleet) => fleet.client_url(at),
        }
    }

    fn data_dir(&self, at: usize) -> PathBuf {
        match &self.processes {
            Processes::Members(cluster) => cluster[at].data_dir().into(),
            Processes::Nodes(fleet) => fleet.dir(at),
        }
    }

    fn client(&self, at: usize) -> Client {
        Client::at(self.url(at).trim_start_matches("http://").parse().unwrap())
    }

    /// Runs `quorate status`, which finds the cluster as an operator of this mode would. Returns its exit code and its output.
    fn run_status(&self, flags: &[&str]) -> (i32, String) {
        let mut command = Command::new(binary());
        command.env_clear().arg("status").args(flags);
        match &self.processes {
            Processes::Members(_) => command.args(["--endpoints", &ALL.map(|at| self.url(at)).join(",")]),
            Processes::Nodes(fleet) => command.envs(fleet.variables()),
        };
        let (code, stdout, _) = outcome(&mut command);
        (code, stdout)
    }

    /// The entries of a server's log that have this message.
    fn logged(&self, at: usize, message: &str) -> Vec<Value> {
        let log = match &self.processes {
            Processes::Members(cluster) => cluster[at].log(),
            Processes::Nodes(fleet) => fleet.log(at),
        };
        log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).filter(|entry| entry["msg"] == message).collect()
    }

    /// All notifications to systemd so far.
    fn notifications(&mut self) -> &[String] {
        let mut buffer = [0; 1024];
        while let Ok(len) = self.systemd.recv(&mut buffer) {
            self.notifications.push(String::from_utf8_lossy(&buffer[..len]).into());
        }
        &self.notifications
    }

    fn ready_count(&mut self) -> usize {
        self.notifications().iter().filter(|state| *state == "READY=1").count()
    }

    /// The index and the label of the leader, according to a server's status.
    async fn leader(&self, at: usize) -> (usize, String) {
        until_some("a leader", async || {
            let status = status_of(&self.url(at));
            let leader = column(&status["servers"], "role").iter().position(|role| *role == "leader")?;
            Some((leader, status["servers"][leader]["label"].as_str()?.into()))
        })
        .await
    }

    /// Waits until all renderers of the first server show a state. A put precedes each attempt, so that a full disk is noticed.
    async fn until_all_show(&mut self, expected: Expected) {
        let client = self.client(0);
        let attempt = async || {
            let _ = tokio::time::timeout(Duration::from_secs(1), client.put("probe", vec![0; 10_000])).await;
            self.compare(&expected).await
        };
        let compared = retry(TIMEOUT, Duration::from_millis(300), attempt).await;
        compared.unwrap_or_else(|difference| panic!("expected {:?}: {difference}", expected.problems));
    }

    async fn compare(&mut self, expected: &Expected) -> Result<(), String> {
        let check = |renderer: &str, agrees: bool, shown: &str| if agrees { Ok(()) } else { Err(format!("{renderer} shows {shown}")) };
        let check_status = |renderer: &str, status: &Value| {
            let ids: BTreeSet<&str> = column(&status["problems"], "id").into_iter().collect();
            check(renderer, ids == expected.problems.iter().copied().collect::<BTreeSet<_>>(), &status.to_string())?;
            check(renderer, status["writable"] == expected.is_writable, &status.to_string())
        };
        let url = self.url(0);
        let get = |path: &str| http_get(&url, path).unwrap_or_default();

        let line = self.notifications().iter().rev().find_map(|state| state.strip_prefix("STATUS=")).unwrap_or("serving");
        check("systemd", line.contains(expected.systemd), line)?;

        let status = status_of(&url);
        check_status("/status.json", &status)?;
        let page = get("/status");
        check("/status", status["verdict"].as_str().is_some_and(|verdict| page.contains(verdict)), &page)?;
        let (code, printed) = self.run_status(&[]);
        check("quorate status", code == i32::from(!expected.problems.is_empty()), &format!("exit code {code}: {printed}"))?;
        for title in column(&status["problems"], "title") {
            check("/status", page.contains(title), &page)?;
            check("quorate status", printed.contains(title), &printed)?;
        }
        check_status("quorate status --json", &serde_json::from_str(&self.run_status(&["--json"]).1).unwrap_or_default())?;

        let health = get("/health");
        check("/health", health.contains(&format!(r#""reason":"{}""#, expected.health)), &health)?;
        let (start, end) = expected.metric;
        let metrics = get("/metrics");
        check("/metrics", metrics.lines().any(|line| line.starts_with(start) && line.ends_with(end)), &format!("no {start}...{end}"))?;

        // In all of these states the member serves serializable reads, so its clients must keep it.
        let live = get("/livez");
        check("/livez", live == "ok\n", &live)?;
        let grpc = HealthClient::new(self.client(0).channel()).check(HealthCheckRequest::default()).await;
        let grpc = grpc.map(|response| response.into_inner().status());
        check("gRPC health", matches!(grpc, Ok(ServingStatus::Serving)), &format!("{grpc:?}"))?;

        if let Processes::Nodes(fleet) = &self.processes {
            check_status("the health port", &fleet.get_json(0, "/status.json").await)?;
            let report = fleet.health(0).await;
            check("/v1/health", report["access"] == if expected.is_writable { "read-write" } else { "read-only" }, &report.to_string())?;
            let can_write = format!("\nquorate_node_can_write {}\n", u8::from(expected.is_writable));
            check("/metrics", metrics.contains(&can_write), &format!("no {can_write}"))?;
        }
        Ok(())
    }

    /// Damages one value on all servers, so that none can repair itself, and has each of them read it.
    async fn damage(&self) {
        // Such values are too large for the cache. The later ones keep the page of the first from being written again.
        for key in ["damaged", "second", "third"] {
            let mut value = format!("the value of {key}").into_bytes();
            value.resize(100_000, 0);
            eventually("a put", TIMEOUT, async || self.client(0).put(key, value.clone()).await).await;
        }
        for client in ALL.map(|at| self.client(at)) {
            eventually("a read", TIMEOUT, async || client.get("third").await).await;
            // This returns once the state is synced.
            eventually("a sync", TIMEOUT, async || MaintenanceClient::new(client.channel()).defragment(DefragmentRequest {}).await).await;
        }

        for at in ALL {
            overwrite(&self.data_dir(at), b"the value of damaged");
        }
        for client in ALL.map(|at| self.client(at)) {
            until("the read fails", async || client.get_serializable("damaged").await.is_err()).await;
        }
    }
}

async fn pass_only_grpc(mut caller: TcpStream, port: u16) -> std::io::Result<()> {
    let mut member = TcpStream::connect(("127.0.0.1", port)).await?;
    caller.set_nodelay(true)?;
    member.set_nodelay(true)?;

    let first = caller.read_u8().await?;
    if first == b'G' {
        caller.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await?;
        // Closing with unread data would reset the connection.
        return tokio::io::copy(&mut caller, &mut tokio::io::sink()).await.map(drop);
    }
    member.write_u8(first).await?;
    tokio::io::copy_bidirectional(&mut caller, &mut member).await.map(drop)
}

/// Overwrites the start of each copy of `text` in the value files below a directory.
fn overwrite(dir: &Path, text: &[u8]) {
    for path in disk::files_below(dir).into_iter().filter(|path| path.to_string_lossy().contains("/values-")) {
        let file = File::options().write(true).open(&path).unwrap();
        for (offset, _) in fs::read(&path).unwrap().windows(text.len()).enumerate().filter(|(_, window)| *window == text) {
            file.write_all_at(b"?", offset as u64).unwrap();
        }
    }
}

async fn walk_through_faults(is_embedded: bool) {
    let mut trio = Trio::new(is_embedded);
    let disks = trio.mount_disks();
    let ballasts = ALL.map(|at| disks[at].path.join("ballast"));
    trio.start(&ALL);
    trio.until_all_show(HEALTHY).await;

    let (follower, other) = if trio.leader(0).await.0 == 1 { (2, 1) } else { (1, 2) };
    trio.kill(&[follower]);
    trio.until_all_show(Expected { problems: &["server-away"], ..HEALTHY }).await;

    trio.kill(&[other]);
    trio.until_all_show(NO_QUORUM).await;

    trio.start(&[follower, other]);
    trio.until_all_show(HEALTHY).await;

    disk::fill(&ballasts[follower]);
    let metric = ("quorate_member_unfit{", r#"cause="disk_full"} 1"#);
    trio.until_all_show(Expected { problems: &["server-unfit"], metric, ..HEALTHY }).await;

    ballasts.iter().filter(|ballast| !ballast.exists()).for_each(|ballast| disk::fill(ballast));
    trio.until_all_show(Expected {
        problems: &["read-only", "server-unfit"],
        is_writable: false,
        health: "UNFIT disk_full",
        metric: ("quorate_disk_full ", " 1"),
        systemd: "its disk is full",
    })
    .await;

    ballasts.iter().for_each(|ballast| fs::remove_file(ballast).unwrap());
    trio.until_all_show(HEALTHY).await;

    trio.damage().await;
    trio.until_all_show(Expected {
        problems: &["server-unfit"],
        is_writable: true,
        health: "UNFIT damaged",
        metric: ("quorate_disk_damaged ", " 1"),
        systemd: "is damaged",
    })
    .await;
    trio.kill(&ALL);
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn renderers_of_a_member_agree() {
    walk_through_faults(false).await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn renderers_of_a_node_agree() {
    walk_through_faults(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a tmpfs"]
async fn members_without_streams_know_each_others_condition() {
    let mut trio = Trio::new(false);
    trio.forbid_streams().await;
    let disks = trio.mount_disks();
    trio.start(&ALL);
    trio.until_all_show(HEALTHY).await;
    assert!(!trio.logged(0, "a member accepts no streams; falling back to unary calls").is_empty());

    let full = trio.leader(0).await.0;
    let other = (full + 1) % 3;
    let ballast = disks[full].path.join("ballast");
    disk::fill(&ballast);
    until("the leader hands over", async || {
        let _ = trio.client(other).put("probe", vec![0; 10_000]).await;
        trio.leader(other).await.0 != full && status_of(&trio.url(other))["servers"][full]["unfit"] == "disk_full"
    })
    .await;
    fs::remove_file(ballast).unwrap();
    trio.until_all_show(HEALTHY).await;

    trio.damage().await;
    until("all are known to be damaged", async || column(&status_of(&trio.url(0))["servers"], "unfit") == ["damaged"; 3]).await;
    trio.kill(&ALL);
}

async fn restart_alone(is_embedded: bool) {
    let mut trio = Trio::new(is_embedded);
    trio.start(&ALL);
    trio.until_all_show(HEALTHY).await;
    until("READY=1", async || trio.ready_count() == 1).await;
    // Only a follower's stored vote names another member as the leader.
    if trio.leader(0).await.0 == 0 {
        trio.kill(&[0]);
        until("another leader", async || trio.leader(1).await.0 != 0).await;
        trio.start(&[0]);
        until("READY=1", async || trio.ready_count() == 2).await;
    }
    until("the line in the log", async || trio.logged(0, READY_LINE).len() == trio.ready_count()).await;

    trio.kill(&ALL);
    let earlier_starts = trio.ready_count();
    trio.notifications.clear();
    trio.start(&[0]);
    trio.until_all_show(NO_QUORUM).await;
    assert_eq!(trio.ready_count(), 0);
    assert_eq!(trio.logged(0, READY_LINE).len(), earlier_starts);

    trio.start(&[1]);
    until("READY=1", async || trio.ready_count() == 1).await;
    until("the line in the log", async || trio.logged(0, READY_LINE).len() > earlier_starts).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn member_that_restarts_alone_is_not_ready() {
    restart_alone(false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn server_node_that_restarts_alone_is_not_ready() {
    restart_alone(true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn new_and_lost_leaders_are_logged() {
    let mut trio = Trio::new(false);
    trio.start(&ALL);
    trio.until_all_show(HEALTHY).await;
    let (first, first_label) = trio.leader(0).await;
    let rest = [(first + 1) % 3, (first + 2) % 3];
    let last_entry = |trio: &Trio, at: usize, message: &str| trio.logged(at, message).pop().unwrap_or_default();
    for at in rest {
        until("the first leader is logged", async || last_entry(&trio, at, "elected leader")["leader"] == first_label).await;
    }

    trio.kill(&[first]);
    until("another leader", async || trio.leader(rest[0]).await.0 != first).await;
    let (second, second_label) = trio.leader(rest[0]).await;
    for at in rest {
        until("the second leader is logged", async || last_entry(&trio, at, "elected leader")["leader"] == second_label).await;
        let entries = trio.logged(at, "elected leader");
        let succession = entries.iter().rfind(|entry| entry["previous"] == first_label).expect("the previous leader is named");
        assert_eq!(succession["reason"], "the connection to it is lost");
    }

    trio.kill(&[second]);
    let last = if second == rest[0] { rest[1] } else { rest[0] };
    let mut missing = [first_label, second_label.clone()];
    missing.sort();
    until("the loss is logged", async || last_entry(&trio, last, "lost leader")["unreachable"] == missing.join(", ")).await;
    assert_eq!(last_entry(&trio, last, "lost leader")["leader"], second_label);
}
