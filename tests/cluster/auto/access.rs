//! The token of `quorate cluster`, and the effects of a root password in the settings.

use std::process::Command;

use harness::pb::{AuthDisableRequest, AuthUserAddRequest};
use harness::users::{User, settled};
use harness::{Member, TIMEOUT, binary, eventually, http1, outcome, until, until_logged};
use quorate::proto::authpb::UserAddOptions;
use serde_json::Value;
use tokio::net::TcpSocket;

use super::{PASSWORD, assert_cluster, cluster, command, list, root, start_with_key, until_ready, wipe};

/// `user` is a name with its password, or empty.
async fn until_problem(member: &Member, user: &str, id: &str) {
    let mut status = Command::new(binary());
    status.args(["status", "--json", "--endpoints", &member.url()]).env("ETCDCTL_USER", user);
    eventually(&format!("{} reports {id}", member.name), TIMEOUT, async || {
        let (_, body, _) = outcome(&mut status);
        let status: Value = serde_json::from_str(&body).unwrap_or_default();
        status["problems"].as_array().is_some_and(|all| all.iter().any(|problem| problem["id"] == id)).then_some(()).ok_or(body)
    })
    .await;
}

#[tokio::test]
async fn command_with_another_token_has_no_effect() {
    let mut cluster = cluster(3);
    cluster.iter_mut().for_each(|member| member.add_flag("--initial-cluster-token=ours"));
    start_with_key(&mut cluster).await;

    for order in [&["shrink"][..], &["recover", "--yes"]] {
        let (code, output) = command(&[order, &[&list(&cluster[..1]), "--initial-cluster-token=theirs"]].concat());
        assert_eq!(code, 1);
        assert!(output.contains("another initial-cluster-token"), "{output}");
    }

    // The refused list excludes nobody.
    wipe(&mut cluster[2]);
    cluster[2].spawn();
    assert_cluster(&cluster).await;

    let (code, output) = command(&["shrink", &list(&cluster[..1]), "--initial-cluster-token=ours"]);
    assert_eq!(code, 0, "{output}");
}

#[tokio::test]
async fn password_closes_a_used_store() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    let nobody = User::nobody(&cluster[1].client().reconnect().channel());
    nobody.add_user("root", "chosen by anyone").await.unwrap();

    cluster[0].stop().await;
    cluster[0].variables.push(("ETCD_ROOT_PASSWORD", PASSWORD.into()));
    cluster[0].spawn();
    until("anonymous reads are refused", async || {
        cluster[0].client().reconnect().get_serializable("key").await.unwrap_err().message().contains("user name is empty")
    })
    .await;
    let root = root(&cluster[0]).await;
    assert_eq!(root.get("key").await.unwrap().unwrap(), "kept");

    root.auth().auth_disable(AuthDisableRequest {}).await.unwrap();
    until_problem(&cluster[0], "", "store-open").await;
}

#[tokio::test]
async fn password_replaces_a_root_that_could_not_log_in() {
    let mut cluster = cluster(1);
    start_with_key(&mut cluster).await;
    let options = Some(UserAddOptions { no_password: true });
    let request = AuthUserAddRequest { name: "root".into(), options, ..Default::default() };
    User::nobody(&cluster[0].client().channel()).auth().user_add(request).await.unwrap();

    cluster[0].stop().await;
    cluster[0].variables.push(("ETCD_ROOT_PASSWORD", PASSWORD.into()));
    cluster[0].spawn();
    assert_eq!(root(&cluster[0]).await.get("key").await.unwrap().unwrap(), "kept");
}

#[tokio::test]
async fn monitoring_port_shows_other_machines_only_a_summary() {
    let mut cluster = cluster(1);
    let address = harness::free_addresses(1)[0];
    cluster[0].add_flag(format!("--listen-metrics-urls=http://{address}"));
    cluster[0].variables.push(("ETCD_ROOT_PASSWORD", PASSWORD.into()));
    cluster[0].spawn();
    until_ready(&cluster).await;

    let page = async |from: [u8; 4], login: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        http1::exchange(socket.connect(address).await.unwrap(), &(http1::get("/status.json") + login), "").await.unwrap()
    };
    // A service mesh relays other machines from this address.
    let relay = [127, 0, 0, 6];
    let summary = page(relay, "").await;
    assert!(summary.status == 200 && summary.body.contains(r#""state":""#) && !summary.body.contains("http://"), "{summary:?}");
    assert!(page([127, 0, 0, 1], "").await.body.contains("http://"));
    assert!(page(relay, "\r\nAuthorization: Basic cm9vdDpvcGVuIHNlc2FtZQ==").await.body.contains("http://"));
    assert_eq!(page(relay, "\r\nAuthorization: Basic cm9vdDp3cm9uZw==").await.status, 401);
}

#[tokio::test]
async fn lost_password_is_reported_and_reset_without_loss() {
    let mut cluster = cluster(1);
    cluster[0].variables = vec![("ETCD_ROOT_PASSWORD", "lost".into())];
    cluster[0].spawn();
    until_ready(&cluster).await;
    let channel = cluster[0].client().reconnect().channel();
    let former = settled(async || User::log_in(&channel, "root", "lost").await).await.unwrap();
    former.put("key", "kept").await.unwrap();

    cluster[0].stop().await;
    cluster[0].variables = vec![("ETCD_ROOT_PASSWORD", PASSWORD.into())];
    cluster[0].spawn();
    until_problem(&cluster[0], "root:lost", "password-refused").await;

    cluster[0].stop().await;
    cluster[0].spawn_with(&["--root-password-reset"]);
    until_logged("reset the password of the user root", || cluster[0].recent_log()).await;
    assert_eq!(root(&cluster[0]).await.get("key").await.unwrap().unwrap(), "kept");

    let anonymous = cluster[0].client().reconnect();
    assert!(anonymous.get("key").await.unwrap_err().message().contains("user name is empty"));
    assert!(User::log_in(&anonymous.channel(), "root", "lost").await.is_err());
}
