//! `quorate top`, and the access to members that it shares with `quorate usage`.

use harness::{Cluster, http1, until};
use quorate::Server;
use quorate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, TxnRequest, WatchCreateRequest};
use serde_json::json;

use super::*;

/// Repeats `round` during samples, until one of them is complete. Returns that sample.
async fn sample_during(url: &str, user: &'static str, mut round: impl AsyncFnMut(), is_complete: fn(&Value) -> bool) -> Value {
    let mut duration_ms = 0;
    until_some("a complete sample", async || {
        duration_ms += 300;
        let url = url.to_owned();
        let top = std::thread::spawn(move || report(&url, user, &format!("top --duration={duration_ms}ms")));
        while !top.is_finished() {
            round().await;
        }
        Some(top.join().unwrap()).filter(is_complete)
    })
    .await
}

#[track_caller]
fn row<'a>(table: &'a Value, column: &str, label: &str) -> &'a Value {
    rows(table).iter().find(|row| row[column] == label).unwrap_or_else(|| panic!("no {column} is {label} in {table}"))
}

#[tokio::test]
async fn puts_a_client_that_lists_in_a_loop_first() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = harness::in_process::single_member_config(dir.path());
    config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.bcrypt_cost = 4;
    let server = Server::start(config).await.unwrap();
    let url = format!("http://{}", server.client_addrs()[0]);

    let host = server.client();
    let users = ["lister", "writer", "watcher"];
    add_users(&host, &users).await;
    let [lister, writer, watcher] = users.map(|user| client_of(&url, user));
    for number in 0..20 {
        host.key(format!("/app/pods/{number}")).put(vec![0; 1000]).await.unwrap();
    }
    let lease = writer.lease_grant(0, 3600).await.unwrap().id;
    let watches = [watcher.prefix("/app/jobs/"), watcher.prefix("/app/idle/"), host.prefix("/app/idle/")];
    let mut watches = watches.map(|prefix| prefix.watch().unwrap());
    for watch in &mut watches {
        watch.started().await.unwrap();
    }

    let round = async || {
        lister.range(RangeRequest::prefix("/app/pods/")).await.unwrap();
        writer.key("/app/jobs/1").put("confidential").await.unwrap();
        writer.lease_keep_alive(lease).await.unwrap();
        watches[0].next().await.unwrap();
        host.key(&b"/own\xff/state"[..]).put("confidential").await.unwrap();
    };
    let top = sample_during(&url, "root", round, |top| top["total"]["events"].as_u64() >= Some(3)).await;

    let clients = &top["clients"];
    assert_eq!(clients[0]["user"], "lister", "{top}");
    assert!(clients[0]["address"].as_str().unwrap().parse::<SocketAddr>().is_ok());
    assert_eq!(clients[0]["sentBytes"].as_u64().unwrap() / clients[0]["requests"].as_u64().unwrap() / 1000, 20);
    assert_eq!(row(clients, "user", "watcher")["watches"], 2);
    assert_eq!(row(clients, "user", "watcher")["events"], top["total"]["events"]);
    assert_ne!(row(clients, "address", "host")["requests"], 0);
    assert_eq!(row(clients, "address", "host")["watches"], 1);

    let methods = &top["methods"];
    assert_eq!(methods[0]["method"], "Range");
    assert_eq!(methods[0]["prefix"], "/app/pods/");
    assert_eq!(row(methods, "prefix", r"/own\xff/")["method"], "Put");
    assert_eq!(row(methods, "prefix", "/app/idle/")["watches"], 2);
    assert_ne!(row(methods, "method", "LeaseKeepAlive")["requests"], 0);
    assert!(!top.to_string().contains("confidential"));
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn shows_deletions_replays_and_whole_prefixes() {
    let member = single_member(&[]).await;
    let client = client_of(&member.url(), "");
    let long = "k".repeat(200);
    let round = async || {
        client.key(&long).put("").await.unwrap();
        let revision = client.key("session:1").put("").await.unwrap().header.unwrap().revision;
        client.key("session:2").put("").await.unwrap();
        let _ = client.txn(TxnRequest::new().then(DeleteRangeRequest::prefix("session:"))).await.unwrap();
        let mut replay = client.watch(WatchCreateRequest { start_revision: revision, ..WatchCreateRequest::prefix("session:") }).unwrap();
        replay.next().await.unwrap();
    };
    let top = sample_during(&member.url(), "", round, |top| top["total"]["deletedKeys"].as_u64() >= Some(6)).await;

    let methods = &top["methods"];
    let deletes = row(methods, "method", "Txn");
    assert_eq!(deletes["prefix"], "session:");
    assert_eq!(deletes["deletedKeys"], 2 * deletes["requests"].as_u64().unwrap());
    assert!(row(methods, "method", "Watch")["timeMs"].as_f64() > Some(0.0), "{top}");
    assert_eq!(row(methods, "prefix", &long)["method"], "Put");
}

#[tokio::test]
async fn takes_the_flags_of_etcdctl() {
    let dir = tempfile::tempdir().unwrap();
    let ca = harness::certificates::Ca::new("ca");
    let signed = ca.sign("root", &["127.0.0.1"]);
    let files = [("cert", &signed.cert), ("key", &signed.key), ("ca", &ca.pem)].map(|(name, pem)| {
        std::fs::write(dir.path().join(name), pem).unwrap();
        dir.path().join(name)
    });
    let kind = Kind::of(env!("CARGO_BIN_EXE_quorate"));
    let member = Member::start_with_tls(kind, &["--bcrypt-cost=4"], files.each_ref().map(|file| file.as_path())).await;
    add_users(&client_of(&member.url(), ""), &[]).await;

    let plain = format!("--endpoints={}", member.url());
    let secure = format!("--endpoints=127.0.0.1:{} --cert=cert --key=key", member.tls_port);
    for command in ["usage", "top --duration=1ms"] {
        for flags in [
            format!("{plain} --user=root:{PASSWORD}"),
            format!("{plain} --user root --password {PASSWORD}"),
            format!("{secure} --cacert=ca"),
            format!("{secure} --insecure-transport=false --insecure-skip-tls-verify"),
        ] {
            succeeds(dir.path(), &[], &format!("{command} {flags}"));
        }
        assert_fails(run(dir.path(), &[], &format!("{command} {plain} --user=root:wrong")), 1, "authentication failed");
        assert_fails(run(dir.path(), &[], &format!("{command} {secure}")), 2, "set --cacert");
    }
}

#[tokio::test]
async fn brief_connections_to_the_gateway_share_a_row() {
    let member = single_member(&[]).await;
    let get = async || {
        http1::request(member.client().address(), "POST /v3/kv/range HTTP/1.1\r\nHost: localhost", r#"{"key":"YQ=="}"#).unwrap();
    };
    let top = sample_during(&member.url(), "", get, |top| top["total"]["requests"].as_u64() >= Some(10)).await;
    assert_eq!(top["clients"][0]["address"], "127.0.0.1:*");
}

#[tokio::test]
async fn user_without_root_is_refused() {
    let member = single_member(&["--bcrypt-cost=4"]).await;
    add_users(&client_of(&member.url(), ""), &["alice"]).await;
    for line in ["usage /app/", "top --duration=1ms"] {
        assert_fails(run_as(&member.url(), "alice", line), 1, "permission denied; this command needs the role root");
        assert_fails(run_as(&member.url(), "", line), 1, "set ETCDCTL_USER");
        assert_eq!(report(&member.url(), "root", line)["missing"], json!([]));
    }
}

#[tokio::test]
async fn sample_ends_when_its_command_dies() {
    let member = single_member(&[]).await;
    let line = format!("top --duration=5m --endpoints={}", member.url());
    let mut commands: Vec<Process> = (0..5).map(|_| Process::silent(&mut command(member.scratch(), &[], &line))).collect();
    until("the fifth sample is refused", async || commands.iter_mut().any(|command| command.exit_status().is_some())).await;
    assert_fails(run_as(&member.url(), "", "top --duration=1ms"), 1, "too many requests");

    drop(commands);
    until("a new sample is accepted", async || run_as(&member.url(), "", "top --duration=1ms").0 == 0).await;
}

#[tokio::test]
async fn members_that_are_down_are_named() {
    let mut cluster = Cluster::builder(env!("CARGO_BIN_EXE_quorate")).size(3).start().await;
    let url = cluster[0].url();
    until("all members are sampled", async || rows(&report(&url, "", "top --duration=1ms")["members"]).len() == 3).await;

    // The second loss is that of the quorum.
    for lost in 1..=2 {
        cluster[lost].kill();
        assert_eq!(rows(&report(&url, "", "top --duration=1ms")["members"]).len(), 3 - lost);
        for line in ["usage", "top --duration=1ms"] {
            let text = succeeds(cluster[0].scratch(), &[("ETCDCTL_ENDPOINTS", url.clone())], line);
            assert_contains(&text, &format!("No report from {}: ", cluster[lost].name));
        }
    }
}

/// etcd answers an unknown method as earlier releases do.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn member_without_the_methods_is_named() {
    let etcd = Member::start(Kind::Etcd(harness::reference().etcd), &[]).await;
    for line in ["usage", "top"] {
        assert_fails(run_as(&etcd.url(), "", line), 1, &format!("{}: it lacks this command", etcd.name));
    }
}

#[test]
fn invalid_flags_are_refused() {
    for line in ["usage --depth=0", "top --duration=0s", "top --duration=1h"] {
        assert_fails(run_as("http://127.0.0.1:1", "", line), 2, "it must be");
    }
}
