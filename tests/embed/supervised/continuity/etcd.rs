//! Three members of the reference etcd on a fleet's machines, with client certificates and users.

use std::path::Path;
use std::process::Command;

use futures_util::future::try_join_all;
use harness::secure::Pki;
use harness::{Fleet, eventually, reference, run, try_run};
use quorate::Client;

use crate::supervised::loopback::TIMEOUT;

pub const MEMBERS: [usize; 3] = [0, 1, 2];

/// The hosts' user may read and write only these keys.
const NAMESPACE: &str = "platform/";

pub struct Etcd {
    pki: Pki,
}

fn client_url(fleet: &Fleet, member: usize) -> String {
    format!("https://{}:2379", fleet.address(member))
}

fn peer_url(fleet: &Fleet, member: usize) -> String {
    // `Fleet::cut_peer_traffic` blocks this port.
    format!("http://{}:{}", fleet.address(member), quorate::embed::config::PEER_PORT)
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
        let pki = Pki::new();
        for member in MEMBERS {
            let name = format!("m{member}");
            let (cert, key) = pki.ca.sign(&name, &[&fleet.address(member).to_string()]).write(pki.dir.path(), &name);
            let mut flags = identity(fleet, member);
            flags.extend(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={}", client_url(fleet, member))));
            flags.push(format!("--listen-peer-urls={}", peer_url(fleet, member)));
            for (flag, file) in [("cert", &cert), ("key", &key), ("trusted-ca", &pki.ca_file)] {
                flags.push(format!("--{flag}-file={}", file.display()));
            }
            flags.extend(["--client-cert-auth", "--bcrypt-cost=4"].map(String::from));
            fleet.set_program(member, reference().etcd, &flags);
        }
        fleet.start(&MEMBERS);

        let endpoints = MEMBERS.map(|member| client_url(fleet, member)).join(",");
        let variables = [
            ("KV_BACKEND", "etcd"),
            ("KV_ADDR", &endpoints),
            ("ETCD_USERNAME", "host"),
            ("ETCD_PASSWORD", "secret"),
            ("ETCD_NAMESPACE", NAMESPACE),
            ("TLS_ETCD_CA", pki.ca_file.to_str().unwrap()),
            ("TLS_ETCD_CLIENT_CERT", pki.client.0.to_str().unwrap()),
            ("TLS_ETCD_CLIENT_KEY", pki.client.1.to_str().unwrap()),
        ];
        for (name, value) in variables {
            hosts.iter().for_each(|host| fleet.set(*host, name, value));
        }

        let etcd = Etcd { pki };
        etcd.until_healthy(fleet).await;
        etcd.lengthen_log(fleet);
        let grant = format!("role grant-permission host --prefix readwrite {NAMESPACE}");
        for command in ["user add root:secret", "user add host:secret", "role add host", &grant, "user grant-role host host", "auth enable"]
        {
            etcd.etcdctl(fleet, 0, &command.split(' ').collect::<Vec<_>>()).unwrap();
        }
        etcd
    }

    /// A token holds a log index. A restored cluster would soon reach that of a young one by itself.
    fn lengthen_log(&self, fleet: &Fleet) {
        let url = client_url(fleet, 0);
        let options = self.pki.options();
        fleet.as_operator(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let client = Client::remote(url, options).unwrap();
                for _ in 0..20 {
                    try_join_all((0..50).map(|_| client.put("filler", ""))).await.unwrap();
                }
            });
        });
    }

    pub fn etcdctl(&self, fleet: &Fleet, member: usize, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(reference().etcdctl);
        command.args(["--user=root:secret", "--dial-timeout=10s", "--endpoints", &client_url(fleet, member)]);
        command
            .arg("--cacert")
            .arg(&self.pki.ca_file)
            .arg("--cert")
            .arg(&self.pki.client.0)
            .arg("--key")
            .arg(&self.pki.client.1)
            .args(args);
        fleet.as_operator(move || try_run(&mut command))
    }

    pub async fn until_healthy(&self, fleet: &Fleet) {
        for member in MEMBERS {
            eventually(&format!("m{member} serves"), TIMEOUT, async || self.etcdctl(fleet, member, &["get", "health"])).await;
        }
    }
}

/// Restores and starts all members, whose directories must be gone.
pub fn restore(fleet: &mut Fleet, snapshot: &Path, options: &[&str]) {
    for member in MEMBERS {
        run(Command::new(reference().etcdutl).args(["snapshot", "restore"]).arg(snapshot).args(options).args(identity(fleet, member)));
    }
    fleet.start(&MEMBERS);
}
