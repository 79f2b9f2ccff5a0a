//! Bootstrap with real processes: five of them in five network namespaces start in random order, and are disconnected and killed while they
//! bootstrap their cluster. In every case the result is one cluster, with three of the five as its servers.
//!
//! The test needs root and `ip`, so it is ignored by default. All traffic stays within the namespaces, which have their own bridge and no
//! route to other networks.
//!
//! ```text
//! FOUNDING_ROUNDS=50 cargo test --test embed namespaces:: -- --include-ignored --nocapture
//! FOUNDING_ROUND=17 cargo test --test embed namespaces:: -- --include-ignored --nocapture      # replays one round
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::{Process, TIMEOUT, setting};

use crate::common::Random;

const NODES: usize = 5;

fn ip(args: &str) -> bool {
    let run = Command::new("ip").args(args.split_whitespace()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    run.is_ok_and(|status| status.success())
}

/// The namespaces of a run, which are removed on drop.
struct Net {
    name: String,
}

impl Net {
    fn new() -> Option<Net> {
        let net = Net { name: format!("qf{}", std::process::id()) };
        let hub = format!("{}h", net.name);
        if !ip(&format!("netns add {hub}")) {
            return None;
        }
        let mut created = ip(&format!("-n {hub} link add br0 type bridge")) && ip(&format!("-n {hub} link set br0 up"));
        for at in 0..NODES {
            let ns = net.ns(at);
            for step in [
                format!("netns add {ns}"),
                format!("-n {ns} link set lo up"),
                format!("-n {hub} link add v{at} type veth peer name eth0 netns {ns}"),
                format!("-n {hub} link set v{at} master br0"),
                format!("-n {hub} link set v{at} up"),
                format!("-n {ns} addr add {}/24 dev eth0", address(at)),
                format!("-n {ns} link set eth0 up"),
            ] {
                created = created && ip(&step);
            }
        }
        created.then_some(net)
    }

    fn ns(&self, at: usize) -> String {
        format!("{}n{at}", self.name)
    }

    /// Disconnects a node at the bridge, or connects it again. Its own address stays up.
    fn connect(&self, at: usize, connected: bool) {
        let how = if connected { "up" } else { "down" };
        assert!(ip(&format!("-n {}h link set v{at} {how}", self.name)));
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        for at in 0..NODES {
            ip(&format!("netns del {}", self.ns(at)));
        }
        ip(&format!("netns del {}h", self.name));
    }
}

fn address(at: usize) -> String {
    format!("10.99.0.{}", at + 1)
}

/// The nodes' processes, which are killed at the end of the round.
struct Nodes<'a> {
    net: &'a Net,
    dir: PathBuf,
    running: [Option<Process>; NODES],
}

impl Nodes<'_> {
    fn start(&mut self, at: usize) {
        if self.running[at].is_some() {
            return;
        }
        let join = (0..NODES).map(address).collect::<Vec<_>>().join(",");
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.net.ns(at)])
            .arg(harness::binary())
            .arg("embed")
            .envs([("JOIN", join), ("ADVERTISE_IP", address(at)), ("HOSTNAME", format!("node-{at}")), ("KV_TOKEN", "secret".into())])
            .env("KV_DATA_DIR", self.data(at))
            .env("KV_PLAINTEXT", "true")
            .env("LOG_FORMAT", "console");
        self.running[at] = Some(Process::logged(&mut command, &self.dir.join(format!("node-{at}.log"))));
    }

    fn kill(&mut self, at: usize) {
        self.running[at] = None;
    }

    fn data(&self, at: usize) -> PathBuf {
        self.dir.join(format!("node-{at}"))
    }

    /// The role and the cluster in a node's stored state.
    fn bound(&self, at: usize) -> Option<(String, String)> {
        let text = fs::read_to_string(self.data(at).join("kv-state.json")).ok()?;
        let state: serde_json::Value = serde_json::from_str(&text).ok()?;
        let bound = state["state"].get("bound")?;
        Some((bound["role"].as_str()?.to_owned(), bound["cluster"].as_str()?.to_owned()))
    }

    fn log(&self, at: usize) -> String {
        fs::read_to_string(self.dir.join(format!("node-{at}.log"))).unwrap_or_default()
    }
}

fn round(net: &Net, number: u64, dir: &Path) -> String {
    let mut random = Random(number);
    let mut nodes = Nodes { net, dir: dir.to_owned(), running: [const { None }; NODES] };
    let mut order: Vec<usize> = (0..NODES).collect();
    random.shuffle(&mut order);
    let (mut cuts, mut kills) = (0, 0);
    // The faults last about as long as a bootstrap.
    let steps = 8 + random.below(16);
    for step in 0..steps {
        if random.below(2) == 0
            && let Some(at) = order.pop()
        {
            nodes.start(at);
        }
        match random.below(6) {
            0 | 1 => {
                net.connect(random.below(NODES as u64) as usize, false);
                cuts += 1;
            }
            2 => net.connect(random.below(NODES as u64) as usize, true),
            3 if step > 2 => {
                let at = random.below(NODES as u64) as usize;
                kills += u64::from(nodes.running[at].is_some());
                nodes.kill(at);
                if !order.contains(&at) {
                    order.insert(0, at);
                }
            }
            _ => {}
        }
        std::thread::sleep(Duration::from_millis(random.below(400)));
    }
    for at in 0..NODES {
        net.connect(at, true);
        nodes.start(at);
    }
    let began = Instant::now();
    let logs = |nodes: &Nodes<'_>| (0..NODES).map(|at| format!("--- node-{at}\n{}", nodes.log(at))).collect::<String>();
    loop {
        let bound: Vec<_> = (0..NODES).filter_map(|at| nodes.bound(at)).collect();
        let mut clusters: Vec<_> = bound.iter().map(|(_, cluster)| cluster.clone()).collect();
        clusters.sort();
        clusters.dedup();
        assert!(clusters.len() <= 1, "round {number}: two clusters, {clusters:?}\n{}", logs(&nodes));
        let writable = (0..NODES).all(|at| nodes.log(at).contains("read-write"));
        if bound.len() == NODES && writable {
            let servers = bound.iter().filter(|(role, _)| role == "server").count();
            assert_eq!(servers, 3, "round {number}: {bound:?}");
            let took = began.elapsed();
            return format!(
                "round {number}: one cluster, {}, after {cuts} cuts and {kills} kills; all could write {took:.1?} after the faults ended",
                clusters[0]
            );
        }
        assert!(began.elapsed() < TIMEOUT, "round {number}: timed out waiting for all nodes: {bound:?}\n{}", logs(&nodes));
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn five_processes_bootstrap_one_cluster() {
    let net = Net::new().expect("network namespaces need root and `ip`");
    let rounds = match setting("FOUNDING_ROUND") {
        Some(one) => one..one + 1,
        None => 0..setting("FOUNDING_ROUNDS").unwrap_or(2),
    };
    for at in rounds {
        let dir = tempfile::tempdir().unwrap();
        println!("{}", round(&net, at, dir.path()));
    }
}
