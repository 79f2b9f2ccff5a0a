//! Planned changes under load: no request fails at a host or a local endpoint that keeps running, and the status is never critical.
//!
//! `QUORATE_MAINTENANCE_SEED` and `QUORATE_MAINTENANCE_CHANGES` choose the changes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use harness::maintenance::{Observations, Workload};
use harness::nodes::until_access;
use harness::{Fleet, TlsClient, setting};
use quorate::Client;
use quorate::embed::CLIENT_PORT;
use quorate::embed::{Access, EmbedConfig, Node, Role};
use rand::prelude::*;
use tokio::runtime::{Builder, Runtime};

use crate::supervised::fleet::{command, fleet, wait_until_redundant};
use crate::supervised::loopback::until_role;
use crate::supervised::tls::credentials;

const NODES: usize = 5;

/// A host program: a node in this process, with a runtime whose threads are in the network of one of the fleet's hosts.
struct Host {
    name: String,
    node: Node,
    workloads: Vec<Workload>,
    runtime: Runtime,
}

impl Host {
    async fn start(fleet: &Fleet, at: usize) -> Host {
        let name = format!("n{at}");
        let mut config = EmbedConfig::from_vars(fleet.variables()).unwrap();
        config.data_dir = fleet.dir(at);
        config.hostname = name.clone();
        config.advertise_ip = Some(fleet.address(at).into());

        let runtime = fleet.beside(at, || Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
        let node = runtime.spawn(Node::supervise(config)).await.unwrap().unwrap();
        until_access(&node, Access::ReadWrite).await;
        Host { name, node, workloads: Vec::new(), runtime }
    }

    fn start_workloads(&mut self, files: &Path, observations: &Arc<Observations>) {
        let _runtime = self.runtime.enter();
        let channel = self.node.channel();
        let direct = Workload::start(format!("{}/host", self.name), self.node.client().clone(), move || channel.clone(), observations);

        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, CLIENT_PORT));
        let client = Client::remote(vec![format!("https://{address}").parse::<quorate::config::Url>().unwrap()], credentials(files));
        let tls = TlsClient::with_credentials(address, files);
        let at_endpoint = Workload::start(format!("{}/endpoint", self.name), client.unwrap(), move || tls.channel(), observations);
        self.workloads = vec![direct, at_endpoint];
    }

    async fn stop_workloads(&mut self) {
        join_all(self.workloads.drain(..).map(Workload::stop)).await;
    }

    async fn stop(mut self) {
        self.stop_workloads().await;
        self.node.shutdown().await.unwrap();
        self.runtime.shutdown_background();
    }
}

#[derive(Clone, Copy, Debug)]
enum Change {
    RestartServer,
    Drain,
    Replace,
    /// A client is removed for good, and a new node takes its address.
    ExchangeClient,
}

#[tokio::test]
#[ignore = "needs root"]
async fn planned_changes_fail_no_request() {
    let seed = setting("QUORATE_MAINTENANCE_SEED").unwrap_or(1);
    println!("QUORATE_MAINTENANCE_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let mut fleet = fleet(NODES, 3);
    fleet.set_all("KV_MIRROR", "all");
    let mut hosts = join_all((0..NODES).map(|at| Host::start(&fleet, at))).await;
    wait_until_redundant(&fleet);
    let files = fleet.dir(0).with_file_name("credentials");
    command(&fleet, &["credentials", files.to_str().unwrap()]).await;

    let observations = Arc::<Observations>::default();
    hosts.iter_mut().for_each(|host| host.start_workloads(&files, &observations));
    let mut status = fleet.node_command(0);
    status.args(["status", "--json"]);
    let polled = observations.clone();
    fleet.as_operator(move || polled.poll_status(status));

    for number in 1..=setting("QUORATE_MAINTENANCE_CHANGES").unwrap_or(50) {
        let [server, client] =
            [Role::Server, Role::Client].map(|role| (0..NODES).filter(|at| hosts[*at].node.role() == role).choose(&mut rng).unwrap());
        let change =
            *[Change::RestartServer, Change::Drain, Change::Drain, Change::Replace, Change::ExchangeClient].choose(&mut rng).unwrap();
        let at = if matches!(change, Change::ExchangeClient) { client } else { server };
        let name = hosts[at].name.clone();
        observations.begin_change(format!("change {number}, {change:?} of {name}"));

        let order: &[&str] = match change {
            Change::Drain => &["drain", &name],
            Change::Replace => &["replace", "--even-alive", &name, &hosts[client].name],
            Change::RestartServer | Change::ExchangeClient => &[],
        };
        if !order.is_empty() {
            fleet.command(order).unwrap();
            until_role(&hosts[at].node, Role::Client).await;
            wait_until_redundant(&fleet);
        }

        // Every change ends with the restart that the maintenance was for.
        hosts.remove(at).stop().await;
        if matches!(change, Change::ExchangeClient) {
            command(&fleet, &["remove", &name]).await;
            fleet.wipe(&[at]);
        }
        hosts.insert(at, Host::start(&fleet, at).await);
        hosts[at].start_workloads(&files, &observations);
        wait_until_redundant(&fleet);
    }

    join_all(hosts.iter_mut().map(Host::stop_workloads)).await;
    observations.verify();
    drop(observations);
    join_all(hosts.into_iter().map(Host::stop)).await;
}
