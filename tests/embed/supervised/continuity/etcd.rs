//! Three members of the reference etcd on a fleet's machines, with client certificates and users, and the hosts' routes to them.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use harness::secure::Pki;
use harness::{Fleet, HEALTH_PORT, Process, binary, eventually, reference, run, try_run};
use quorate::Client;

use super::balancer;
use crate::supervised::loopback::TIMEOUT;

pub const MEMBERS: [usize; 3] = [0, 1, 2];

/// The hosts' user may read and write only these keys.
const NAMESPACE: &str = "platform/";

/// A member forgets a token that it has not seen for this long.
pub const TOKEN_TTL: Duration = Duration::from_secs(6);

pub const PROXY_PORT: u16 = 23790;

/// The way from the hosts to the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    Addresses,
    Names,
    /// One name for all members.
    SharedName,
    /// etcd's `grpc-proxy` beside each member. It renews leases without its caller's token, so the store then has no users.
    EtcdProxy,
    /// quorate's `grpc-proxy` beside each host.
    Proxy,
    /// A [balancer] beside each host.
    Balancer,
}

pub const ROUTES: [Route; 6] = [Route::Addresses, Route::Names, Route::SharedName, Route::EtcdProxy, Route::Proxy, Route::Balancer];

pub struct Etcd {
    pub route: Route,
    proxies: Vec<Process>,
    /// The last count of each member's logins.
    logins: [u64; 3],
    pki: Pki,
}

fn client_url(fleet: &Fleet, member: usize) -> String {
    format!("https://{}:2379", fleet.address(member))
}

fn peer_url(fleet: &Fleet, member: usize) -> String {
    // `Fleet::cut_peer_traffic` blocks this port.
    format!("http://{}:{}", fleet.address(member), quorate::embed::PEER_PORT)
}

/// The flags that a restore shares with the start, so that the cluster keeps its id.
fn identity(fleet: &Fleet, member: usize) -> Vec<String> {
    vec![
        format!("--name=m{member}"),
        format!("--data-dir={}", fleet.dir(member).display()),
        format!("--initial-cluster={}", MEMBERS.map(|other| format!("m{other}={}", peer_url(fleet, other))).join(",")),
        format!("--initial-advertise-peer-urls={}", peer_url(fleet, member)),
    ]
}

impl Etcd {
    /// Starts the members, and configures the hosts for them.
    pub async fn start(fleet: &mut Fleet, hosts: &[usize]) -> Etcd {
        let mut pki = Pki::new();
        // A proxy accepts no certificate that names a user.
        pki.client = pki.ca.sign("", &[]).write(pki.dir.path(), "client");
        for member in MEMBERS {
            let name = format!("m{member}");
            let names = [&fleet.address(member).to_string(), &fleet.name(member), fleet.shared_name(&MEMBERS), "localhost"];
            let (cert, key) = pki.ca.sign(&name, &names).write(pki.dir.path(), &name);
            let mut flags = identity(fleet, member);
            flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={}", client_url(fleet, member))));
            flags.push(format!("--listen-peer-urls={}", peer_url(fleet, member)));
            for (flag, file) in [("cert", &cert), ("key", &key), ("trusted-ca", &pki.ca_file)] {
                flags.push(format!("--{flag}-file={}", file.display()));
            }
            flags.push(format!("--listen-metrics-urls=http://{}:{HEALTH_PORT}", fleet.address(member)));
            flags.extend(["--client-cert-auth".into(), format!("--auth-token-ttl={}", TOKEN_TTL.as_secs())]);
            // An election then outlasts the first attempts of a renewal.
            flags.push("--election-timeout=1800".into());
            fleet.set_program(member, reference().etcd, &flags);
        }
        fleet.start(&MEMBERS);

        let variables = [("KV_BACKEND", "etcd"), ("ETCD_USERNAME", "host"), ("ETCD_PASSWORD", "secret"), ("ETCD_NAMESPACE", NAMESPACE)];
        for (name, value) in variables {
            hosts.iter().for_each(|host| fleet.set(*host, name, value));
        }

        let mut etcd = Etcd { route: Route::Addresses, proxies: Vec::new(), logins: [0; 3], pki };
        etcd.until_healthy(fleet).await;
        etcd.lengthen_log(fleet);
        let grant = format!("role grant-permission host --prefix readwrite {NAMESPACE}");
        for command in ["user add root:secret", "user add host:secret", "role add host", &grant, "user grant-role host host"] {
            etcd.etcdctl(fleet, 0, &command.split(' ').collect::<Vec<_>>()).unwrap();
        }
        etcd.set_route(fleet, hosts, Route::Addresses);
        etcd
    }

    /// Starts the proxies of a route, and configures the stopped hosts for it.
    pub fn set_route(&mut self, fleet: &mut Fleet, hosts: &[usize], route: Route) {
        self.route = route;
        self.proxies.clear();
        self.etcdctl(fleet, 0, &["auth", if route == Route::EtcdProxy { "disable" } else { "enable" }]).unwrap();

        let members = MEMBERS.map(|member| client_url(fleet, member));
        let sidecar = format!("127.0.0.1:{PROXY_PORT}");
        let endpoints = match route {
            Route::Addresses => members.join(","),
            Route::Names => MEMBERS.map(|member| format!("https://{}:2379", fleet.name(member))).join(","),
            Route::SharedName => format!("https://{}:2379", fleet.shared_name(&MEMBERS)),
            Route::EtcdProxy => {
                let addresses = MEMBERS.map(|member| format!("{}:{PROXY_PORT}", fleet.address(member)));
                for member in MEMBERS {
                    self.start_proxy(fleet, member, self.grpc_proxy(&reference().etcd, &addresses[member], &members[member]));
                }
                addresses.map(|address| format!("http://{address}")).join(",")
            }
            Route::Proxy => {
                hosts.iter().for_each(|host| self.start_proxy(fleet, *host, self.grpc_proxy(&binary(), &sidecar, &members.join(","))));
                format!("http://{sidecar}")
            }
            Route::Balancer => {
                for host in hosts {
                    let mut command = Process::command(&std::env::current_exe().unwrap());
                    command.args(balancer::ARGS).env(balancer::CREDENTIALS_VARIABLE, self.pki.dir.path());
                    command.env(balancer::MEMBERS_VARIABLE, members.join(",").replace("https://", ""));
                    self.start_proxy(fleet, *host, command);
                }
                format!("http://{sidecar}")
            }
        };

        for &host in hosts {
            fleet.set(host, "KV_ADDR", &endpoints);
            // Behind a sidecar, the health port would listen on loopback.
            fleet.set(host, "KV_LISTEN_IP", &fleet.address(host).to_string());
            for (name, file) in [("CA", &self.pki.ca_file), ("CLIENT_CERT", &self.pki.client.0), ("CLIENT_KEY", &self.pki.client.1)] {
                fleet.set(host, &format!("TLS_ETCD_{name}"), if endpoints.starts_with("https") { file.to_str().unwrap() } else { "" });
            }
        }
    }

    fn grpc_proxy(&self, program: &Path, address: &str, endpoints: &str) -> Command {
        let mut command = Process::command(program);
        command
            .args(["grpc-proxy", "start", "--listen-addr", address, "--advertise-client-url", address, "--endpoints", endpoints])
            .args(self.tls_flags());
        command
    }

    fn start_proxy(&mut self, fleet: &Fleet, machine: usize, mut command: Command) {
        let log = fleet.dir(machine).with_extension("proxy.log");
        self.proxies.push(fleet.beside(machine, move || Process::logged(&mut command, &log)));
    }

    fn tls_flags(&self) -> [String; 3] {
        let files = [("cacert", &self.pki.ca_file), ("cert", &self.pki.client.0), ("key", &self.pki.client.1)];
        files.map(|(flag, file)| format!("--{flag}={}", file.display()))
    }

    /// The logins since the last call, except those that were refused at once. A restart of a member loses some.
    pub async fn take_logins(&mut self, fleet: &Fleet) -> u64 {
        let mut logins = 0;
        for member in MEMBERS {
            let Some(page) = fleet.get(member, "/metrics").await else { continue };
            let lines = page.body.lines().filter(|line| line.starts_with("grpc_server_handled_total") && line.contains("Authenticate"));
            let count: u64 =
                lines.filter(|line| !line.contains("Unavailable")).filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
            logins += count.saturating_sub(std::mem::replace(&mut self.logins[member], count));
        }
        logins
    }

    /// A token holds a log index. A restored cluster would soon reach that of a young one by itself.
    fn lengthen_log(&self, fleet: &Fleet) {
        let url = client_url(fleet, 0);
        let options = self.pki.options();
        fleet.as_operator(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let client = Client::remote(url, options).unwrap();
                for _ in 0..20 {
                    try_join_all((0..50).map(|_| client.key("filler").put(""))).await.unwrap();
                }
            });
        });
    }

    pub fn etcdctl(&self, fleet: &Fleet, member: usize, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(reference().etcdctl);
        command.args(["--user=root:secret", "--dial-timeout=10s", "--endpoints", &client_url(fleet, member)]);
        command.args(self.tls_flags()).args(args);
        fleet.as_operator(move || try_run(&mut command))
    }

    pub async fn move_leader(&self, fleet: &Fleet, member: usize) {
        let status = self.etcdctl(fleet, member, &["endpoint", "status"]).unwrap();
        let command = ["move-leader", status.split(", ").nth(1).unwrap()];
        harness::until("the leadership has moved", async || MEMBERS.iter().any(|at| self.etcdctl(fleet, *at, &command).is_ok())).await;
    }

    pub async fn until_healthy(&self, fleet: &Fleet) {
        for member in MEMBERS {
            eventually(&format!("m{member} serves"), TIMEOUT, async || self.etcdctl(fleet, member, &["get", "health"])).await;
        }
    }
}

/// The time from `since` until a new leader was at work, according to the members' logs. A new leader's Raft loop blocks for a second at a
/// time if the former leader's late answers to reads reach it.
pub fn time_to_election(fleet: &Fleet, since: SystemTime) -> Option<Duration> {
    let times_of = |log: &str, message: &str| -> Vec<Duration> {
        let time_of = |line| {
            let entry: serde_json::Value = serde_json::from_str(line).unwrap();
            SystemTime::from(entry["ts"].as_str().unwrap().parse::<DateTime<Utc>>().unwrap())
        };
        log.lines().filter(|line| line.contains(message)).filter_map(|line| time_of(line).duration_since(since).ok()).collect()
    };

    let logs = MEMBERS.map(|member| fleet.log(member));
    let (elected, log) = logs.iter().filter_map(|log| Some((*times_of(log, "became leader at term").first()?, log))).min()?;
    Some(times_of(log, "timed out sending read state").into_iter().fold(elected, Duration::max))
}

/// Restores and starts all members, whose directories must be gone.
pub fn restore(fleet: &mut Fleet, snapshot: &Path, options: &[&str]) {
    for member in MEMBERS {
        run(Command::new(reference().etcdutl).args(["snapshot", "restore"]).arg(snapshot).args(options).args(identity(fleet, member)));
    }
    fleet.start(&MEMBERS);
}
