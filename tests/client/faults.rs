//! Tests that mirrors stay consistent with the store while members and nodes are killed, paused and restarted, and
//! that a client copes with a faulty server.

use std::time::Duration;

use harness::Cluster;
use quorate::testing::TestNodes;
use rand::RngExt;
use tokio::time::sleep;

use crate::audit::{Audit, PREFIXES, series};
use crate::{remote, url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn mirrors_equal_the_store_while_members_are_killed_and_paused() {
    let mut cluster = Cluster::builder(harness::binary()).parent_dir(env!("CARGO_TARGET_TMPDIR")).start().await;
    let mut urls: Vec<_> = cluster.all().into_iter().map(|member| url(cluster[member].client().address())).collect();
    let client = remote(&urls);
    let (mut audit, mut mirrors) = (Audit::start(client.clone()), Vec::new());
    for _ in 0..urls.len() {
        urls.rotate_left(1);
        mirrors.push(remote(&urls).mirror_with(PREFIXES, usize::MAX).await.unwrap());
    }
    mirrors.iter().for_each(|mirror| audit.observe(mirror));
    let (rounds, mut rng) = series();
    for round in 0..rounds {
        let (victim, outage) = (rng.random_range(0..3), Duration::from_millis(rng.random_range(200..2500)));
        match round % 3 {
            0 => {
                cluster[victim].kill();
                sleep(outage).await;
                // Compact, so that a mirror that has not yet reconnected to another member cannot resume its watch.
                let _ = client.compact(audit.record().await).await;
                cluster[victim].spawn();
            }
            1 => tokio::task::block_in_place(|| cluster[victim].process().while_paused(|| std::thread::sleep(outage))),
            _ => {
                cluster.iter_mut().for_each(harness::Member::kill);
                sleep(outage).await;
                assert!(mirrors.iter().all(|mirror| mirror.list(PREFIXES[0]).is_ok()));
                cluster.iter_mut().for_each(harness::Member::spawn);
            }
        }
        cluster.wait_until_ready().await;
        audit.converge(&mirrors.iter().collect::<Vec<_>>()).await;
    }
    audit.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_mirrors_equal_the_store_through_restarts_and_a_change_of_role() {
    let mut urls = Vec::new();
    let configure = |_, config: &mut quorate::embed::EmbedConfig| {
        config.mirror = PREFIXES.map(String::from).into();
        config.server.auto_compaction_retention = "0".into();
        urls.push(config.client_url().unwrap());
    };
    let mut nodes = TestNodes::start_with(4, configure).await.unwrap();
    let mut audit = Audit::start(remote(&urls));
    let mirror = |nodes: &TestNodes, node| nodes.node(node).unwrap().mirror().unwrap().clone();
    (0..4).for_each(|node| audit.observe(&mirror(&nodes, node)));
    let (rounds, mut rng) = series();
    for round in 0..rounds {
        let victim = rng.random_range(0..4);
        if round == 1 {
            // Draining demotes a server to a client and promotes the client node. Both nodes keep their mirrors.
            let drain = async || nodes.node(0).unwrap().drain().await;
            harness::eventually("the server is drained", crate::TIMEOUT, drain).await;
        } else {
            nodes.stop_node(victim).await.unwrap();
            let _ = remote(&urls).compact(audit.record().await).await;
            nodes.start_node(victim).await.unwrap();
            audit.observe(&mirror(&nodes, victim));
        }
        audit.converge(&(0..4).map(|node| mirror(&nodes, node)).collect::<Vec<_>>().iter().collect::<Vec<_>>()).await;
    }
    for (node, source) in [(0, "copy"), (3, "server")] {
        let has_source = async || {
            let found = nodes.node(node).unwrap().health_json()["mirror"].clone();
            if found["source"] == source { Ok(()) } else { Err(found) }
        };
        harness::eventually(source, crate::TIMEOUT, has_source).await;
    }
    audit.finish().await;
}

#[tokio::test]
async fn undecodable_response_leaves_the_outcome_of_a_write_unknown() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = remote(&[url(listener.local_addr().unwrap())]);
    let server = async {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        // Dropping a request would reset its stream.
        let mut requests = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            if request.uri().path().ends_with("/Put") {
                let head = http::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                let mut body = respond.send_response(head, false).unwrap();
                // A message that ends in the middle of its first tag.
                body.send_data(quorate::Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]), false).unwrap();
                body.send_trailers([(http::HeaderName::from_static("grpc-status"), 0.into())].into_iter().collect()).unwrap();
            }
            requests.push((request, respond));
        }
        std::future::pending().await
    };

    let err = tokio::select! {
        outcome = client.key("a").put("1") => outcome.unwrap_err(),
        never = server => never,
    };
    assert_eq!(err.kind(), quorate::ErrorKind::OutcomeUnknown, "{err}");
    assert!(err.to_string().contains("decode"), "{err}");
}

/// Starts a gRPC server that ends every call with this status code.
async fn refusing_service(code: &'static str) -> quorate::config::Url {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stranger = url(listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(socket).await else { return };
                // Dropping a request would reset its stream.
                let mut requests = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let head = http::Response::builder().header("content-type", "application/grpc").header("grpc-status", code);
                    let _ = respond.send_response(head.body(()).unwrap(), true);
                    requests.push((request, respond));
                }
            });
        }
    });

    stranger
}

#[tokio::test]
async fn client_leaves_an_endpoint_that_is_another_service() {
    use quorate::ErrorKind::{PermissionDenied, Unsupported};

    let store = quorate::testing::TestServer::start().await.unwrap();
    for (code, kind) in [("12", Unsupported), ("7", PermissionDenied), ("16", PermissionDenied)] {
        let stranger = refusing_service(code).await;
        remote(&[stranger.clone(), store.endpoint().clone()]).key("a").put("1").await.unwrap();

        let all_refuse = remote(&[stranger, refusing_service(code).await]);
        assert_eq!(all_refuse.key("a").put("2").await.unwrap_err().kind(), kind);
    }
}
