//! Startup on the wrong directory, on all kinds of sockets, and with interruptions.

use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use harness::certificates::Ca;
use harness::etcd_tools::etcdctl;
use harness::pb::*;
use harness::ports::{free_port, url};
use harness::secure::Pki;
use harness::{Cluster, Fleet, Member, TIMEOUT, retry, until, until_some};
use quorate::client::RemoteOptions;
use quorate::{Client, Config, Server, Url};

use crate::field::{config, quorate};

/// The ids of the cluster and the member at a URL, in hexadecimal.
async fn ids(url: &str) -> [String; 2] {
    let client = Client::remote(vec![url.parse::<Url>().unwrap()], RemoteOptions::default()).unwrap();
    let header = until_some("a write", async || client.key("a").put("").await.ok()?.header).await;
    [header.cluster_id, header.member_id].map(|id| format!("{id:x}"))
}

#[tokio::test]
async fn foreign_data_dir_is_refused_with_both_ids() {
    let (mut trio, mut single) = (Cluster::launch(quorate()).await, Member::start(quorate(), &[]).await);
    let ([cluster, b], [_, c], [foreign, _]) = (ids(&trio[1].url()).await, ids(&trio[2].url()).await, ids(&single.url()).await);
    single.stop().await;
    let refused = async |trio: &mut Cluster, dir: PathBuf, named: [&String; 2]| {
        // On a busy machine, peers may respond too late and be considered down, and then the member starts. Retry only in that case.
        until("a refusal", async || {
            trio[2].kill();
            trio[2].spawn_with(&["--data-dir", dir.to_str().unwrap()]);
            until("the member's start", async || trio[2].exited().is_some() || trio[2].recent_log().contains("serving client traffic"))
                .await;
            let has_ended = trio[2].exited().is_some();
            assert!(has_ended || trio[2].recent_log().contains("peers do not answer"), "the member started on {}", dir.display());
            has_ended
        })
        .await;
        let log = trio[2].log();
        let error = log.lines().rfind(|line| line.contains("the server failed")).unwrap();
        assert!(named.iter().all(|id| error.contains(*id)), "{named:?}: {error}");
    };
    refused(&mut trio, single.data_dir().into(), [&cluster, &foreign]).await;
    trio[1].kill();
    let [dir_b, dir_c] = [1, 2].map(|at| trio[at].data_dir().to_owned());
    refused(&mut trio, dir_b, [&b, &c]).await;
    // The cluster is recreated at the same addresses, but one old directory is left over.
    trio[0].kill();
    for at in [0, 1] {
        std::fs::remove_dir_all(trio[at].data_dir()).unwrap();
        trio[at].spawn_with(&["--initial-cluster-token=anew", "--initial-cluster-state=new"]);
    }
    let [anew, _] = ids(&trio[0].url()).await;
    refused(&mut trio, dir_c, [&cluster, &anew]).await;
    // The refusal has not damaged the directory.
    single.launch().await;
}

#[tokio::test]
async fn standalone_member_warns_that_initial_cluster_is_ignored() {
    const WARNING: &str = "initial-cluster is ignored";
    let mut trio = Cluster::builder(quorate().program()).build();
    let alone = format!("--initial-cluster=m0={}", trio[0].peer_url());
    trio[0].spawn_with(&[alone.as_str()]);
    let [own, _] = ids(&trio[0].url()).await;
    trio[0].kill();
    (1..3).for_each(|at| trio[at].spawn_with(&["--initial-cluster-state=new"]));
    let [theirs, _] = ids(&trio[1].url()).await;
    let warnings = |trio: &Cluster| {
        trio[0].log().lines().filter(|line| line.contains(WARNING) && line.contains(&own) && line.contains(&theirs)).count()
    };
    trio[0].spawn();
    assert_eq!((&ids(&trio[0].url()).await[0], warnings(&trio)), (&own, 1));
    // The member also logs the warning while the other members are down.
    trio.iter_mut().for_each(harness::Member::kill);
    trio[0].spawn();
    assert_eq!((&ids(&trio[0].url()).await[0], warnings(&trio)), (&own, 2));
    // After `--force-new-cluster` a member is meant to be alone, whatever its other flags say.
    for flags in [&["--force-new-cluster"][..], &[]] {
        trio[1].spawn_with(flags);
        ids(&trio[1].url()).await;
        trio[1].kill();
    }
    assert!(!trio[1].log().contains(WARNING));
}

/// The files that a server creates on its first start, in order.
const STARTUP_FILES: [&str; 7] =
    ["LOCK", "kv-state.json", "server", "server/member/identity", "server/member/wal", "server/member/state", "server/member/peers"];

/// Starts a node, and kills it as soon as it has created a file.
async fn interrupt(fleet: &mut Fleet, node: usize, file: &str) {
    fleet.start(&[node]);
    let is_created = async || fleet.dir(node).join(file).exists().then_some(()).ok_or(file);
    retry(TIMEOUT, Duration::from_millis(1), is_created).await.unwrap();
    fleet.kill(&[node]);
}

/// Waits until the node can write, as either a server or a client, and returns the id of its cluster.
async fn cluster_of(fleet: &Fleet, node: usize) -> String {
    until_some("a cluster that accepts writes", async || {
        let health = fleet.health(node).await;
        if health["access"] == "read-write" { health["cluster"].as_str().map(str::to_owned) } else { None }
    })
    .await
}

/// With three entries in JOIN, the bootstrap needs all three nodes, so the other nodes wait for the killed node.
#[tokio::test]
#[ignore = "slow"]
async fn node_killed_during_first_start_joins_the_others() {
    for file in STARTUP_FILES {
        let mut fleet = Fleet::on_loopback(harness::binary(), std::env::temp_dir(), 3, 3);
        fleet.start(&[0, 1]);
        interrupt(&mut fleet, 2, file).await;
        fleet.start(&[2]);
        assert_eq!(ids(&fleet.client_url(2)).await[0], ids(&fleet.client_url(0)).await[0], "killed at {file}");
    }
}

/// With four entries in JOIN, any three nodes can bootstrap. The killed node is first in the list, so it proposes first.
#[tokio::test]
#[ignore = "slow"]
async fn node_killed_during_first_start_joins_cluster_formed_without_it() {
    for file in STARTUP_FILES {
        let mut fleet = Fleet::on_loopback(harness::binary(), std::env::temp_dir(), 4, 4);
        // The fourth node starts late, so that the first node becomes a server if it gets that far before it is killed.
        fleet.start(&[1, 2]);
        interrupt(&mut fleet, 0, file).await;
        fleet.start(&[3]);
        let theirs = cluster_of(&fleet, 1).await;
        fleet.start(&[0]);
        assert_eq!(cluster_of(&fleet, 0).await, theirs, "killed at {file}");
    }
}

#[tokio::test]
async fn unix_sockets_work_with_tls_and_alongside_tcp() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("a CA"));
    let ((cert, key), ca_file) = (ca.sign("server", &["localhost"]).write(dir.path(), "server"), dir.path().join("ca.crt"));
    std::fs::write(&ca_file, &ca.pem).unwrap();
    let socket = |scheme: &str, name: &str| format!("{scheme}://{}/{name}", dir.path().display()).parse::<Url>().unwrap();
    let all = [socket("unix", "plain"), socket("unixs", "localhost:2379"), url(free_port()).parse().unwrap()];
    let (mut config, mut options) = (config(dir.path()), RemoteOptions::default());
    (config.client_transport_security.cert_file, config.client_transport_security.key_file) = (Some(cert), Some(key));
    options.tls.ca = Some(ca_file.clone());
    for urls in [&all[..1], &all[1..2], &all] {
        config.listen_client_urls = urls.to_vec();
        let server = Server::start(config.clone()).await.unwrap();
        for url in urls {
            let options = if url.is_tls() { options.clone() } else { RemoteOptions::default() };
            Client::remote(vec![url.clone()], options).unwrap().key("by").put(url.to_string()).await.unwrap();
            if harness::optional_reference().is_some() {
                let ca = url.is_tls().then(|| format!("--cacert={}", ca_file.display()));
                let run = etcdctl(url).args(["get", "by"]).args(ca).output().unwrap();
                assert_eq!(String::from_utf8_lossy(&run.stdout), format!("by\n{url}\n"), "{run:?}");
            }
        }
        server.shutdown().await.unwrap();
    }
}

/// The log must name the reason, because a wrong clock can make every certificate appear expired.
#[tokio::test]
async fn expired_certificate_is_logged_as_expired() {
    let pki = Pki::new();
    let member = Member::start_with_tls(quorate(), &[], pki.server_files()).await;
    pki.ca.sign_expired("a client", &[]).write(pki.dir.path(), "client");
    let options = pki.options().with_request_timeout(Duration::from_secs(1));
    let client = Client::remote(vec![member.tls_url().parse::<Url>().unwrap()], options).unwrap();
    until("the reason", async || {
        assert!(client.key("a").put("").await.is_err());
        member.log().contains("certificate has expired or is not yet valid")
    })
    .await;
}

#[tokio::test]
async fn port_in_use_error_names_the_setting() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let settings: [(&str, fn(&mut Config) -> &mut Vec<Url>); 3] = [
        ("listen-client-urls", |config| &mut config.listen_client_urls),
        ("listen-peer-urls", |config| &mut config.listen_peer_urls),
        ("listen-metrics-urls", |config| &mut config.listen_metrics_urls),
    ];
    for (setting, urls) in settings {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        urls(&mut config).push(url(address.port()).parse().unwrap());
        let error = Server::start(config).await.unwrap_err().to_string();
        assert!(error.contains(setting) && error.contains(&address.to_string()) && error.contains("in use"), "{error}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn leader_logs_the_silence_and_the_return_of_a_member() {
    // The election timeout is long enough that the leader keeps leading on a busy machine.
    let flags = ["--election-timeout=3000"];
    let mut trio = Cluster::builder(quorate().program()).build();
    (0..3).for_each(|at| trio[at].spawn_with(&flags));
    trio.until_serving().await;
    let leader = trio.leader_among(&[0, 1, 2]).await;
    let absent = (leader + 1) % 3;

    trio[absent].kill();
    until("the warning", async || trio[leader].log().contains("a member does not respond")).await;
    trio[absent].spawn_with(&flags);
    until("the return is logged", async || trio[leader].log().contains("a member is active again")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn member_add_succeeds_at_once_or_logs_absent_members() {
    let mut trio = Cluster::builder(quorate().program()).build();
    // The election timeout is long enough that no member counts as absent on a busy machine.
    (0..3).for_each(|at| trio[at].spawn_with(&["--election-timeout=5000"]));
    trio.until_serving().await;
    trio.until_published().await;
    let leader = trio.leader_among(&[0, 1, 2]).await;
    let (mut cluster, absent) = (trio[leader].clients().await.cluster, (leader + 1) % 3);
    let add = MemberAddRequest { peer_urls: vec![url(free_port())], is_learner: false };
    let id = cluster.member_add(add.clone()).await.unwrap().into_inner().member.unwrap().id;
    cluster.member_remove(MemberRemoveRequest { id }).await.unwrap();
    let [_, id] = ids(&trio[absent].url()).await;
    trio[absent].kill();
    let is_logged =
        |trio: &Cluster, at: usize, parts: &[&str]| trio[at].log().lines().any(|line| parts.iter().all(|part| line.contains(*part)));
    let (unhealthy, refused) = ("etcdserver: unhealthy cluster", "refused a change of the members");
    until("the warning about the absent member", async || is_logged(&trio, leader, &["does not respond", id.as_str()])).await;
    assert_eq!(cluster.member_add(add.clone()).await.unwrap_err().message(), unhealthy);
    until("the logged refusal", async || is_logged(&trio, leader, &[refused, id.as_str()])).await;
    // Without a leader, the member that receives the request logs the absent members. Until that member detects the leader's loss, the
    // outcome may be unknown.
    let (last, leader_id) = ((leader + 2) % 3, format!("{:x}", trio[leader].ids().await.0));
    trio[leader].kill();
    let mut cluster = trio[last].clients().await.cluster;
    until("a refusal", async || cluster.member_add(add.clone()).await.unwrap_err().message() == unhealthy).await;
    until("the logged refusal", async || is_logged(&trio, last, &[refused, id.as_str(), leader_id.as_str()])).await;
}
