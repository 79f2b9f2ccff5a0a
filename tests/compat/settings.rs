//! quorate must start with the addresses, names and directories that etcd accepts.

use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};

use harness::{Cluster, eventually};
use quorate::proto::etcdserverpb::MemberListRequest;
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::{Config, Server};

use crate::{TIMEOUT, quorate};

#[tokio::test]
async fn unspecified_address_means_both_families() {
    let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    for host in ["0.0.0.0", "[::]"] {
        let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
        (config.data_dir, config.listen_client_urls) = (Some(dir.path().into()), vec![format!("http://{host}:0").parse().unwrap()]);
        config.listen_peer_urls.clear();
        let server = Server::start(config).await.unwrap();
        let address = server.client_addrs()[0];
        assert_eq!(address.to_string(), format!("{host}:{}", address.port()));
        TcpStream::connect((Ipv4Addr::LOCALHOST, address.port())).unwrap();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, address.port())).is_ok(), has_ipv6, "{host}");
        server.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_name_is_published() {
    for size in [1, 2] {
        let mut cluster = Cluster::builder(quorate()).size(size).start().await;
        cluster[0].kill();
        cluster[0].add_flag("--name=renamed");
        cluster[0].spawn();
        eventually("the new name is listed", TIMEOUT, async || {
            let list = ClusterClient::new(cluster[size - 1].client().channel()).member_list(MemberListRequest::default()).await?;
            list.into_inner().members.into_iter().find(|member| member.name == "renamed").ok_or_else(|| tonic::Status::not_found("name"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prepared_directories_and_new_log_directory_are_accepted() {
    let mut cluster = Cluster::builder(quorate()).size(1).start().await;
    cluster[0].kill();
    let data_dir = cluster[0].data_dir().to_owned();
    std::fs::remove_dir_all(&data_dir).unwrap();
    ["member/snap", "member/wal/lost+found"].iter().for_each(|name| std::fs::create_dir_all(data_dir.join(name)).unwrap());
    let log = data_dir.with_file_name("logs").join("etcd.log");
    cluster[0].add_flag("--enable-log-rotation");
    cluster[0].add_flag(format!("--log-outputs={}", log.display()));
    cluster[0].spawn();
    cluster.wait_until_ready().await;
    assert!(log.is_file());

    // A member with data ignores a malformed `--initial-cluster`.
    cluster[0].kill();
    cluster[0].add_flag("--initial-cluster=m0");
    cluster[0].spawn();
    cluster.wait_until_ready().await;
}
