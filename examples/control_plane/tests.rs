use harness::{eventually, free_addresses};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(90);

async fn until_shown(plane: &ControlPlane, field: &str, expected: Value) {
    let is_shown = async || match plane.execute("view").await {
        Ok(view) if view[field] == expected => Ok(()),
        other => Err(format!("{other:?}")),
    };
    eventually(field, TIMEOUT, is_shown).await;
}

#[tokio::test]
async fn volumes_are_placed_and_stay_readable_without_a_server() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(4));
    let config = |node: usize| {
        let (peer, client) = (addresses[2 * node], addresses[2 * node + 1]);
        let variables = [
            ("JOIN", addresses[0].to_string()),
            ("ADVERTISE_IP", peer.ip().to_string()),
            ("HOSTNAME", format!("n{node}")),
            ("KV_PEER_PORT", peer.port().to_string()),
            ("KV_CLIENT_PORT", client.port().to_string()),
            ("KV_DATA_DIR", dir.path().join(node.to_string()).display().to_string()),
            ("KV_BOOTSTRAP_DELAY", "0s".into()),
        ];
        EmbedConfig::from_vars(variables.map(|(name, value)| (name.into(), value))).unwrap()
    };
    let (server, client) = (ControlPlane::start(config(0)).await.unwrap(), ControlPlane::start(config(1)).await.unwrap());
    let placed = json!({"volumes/a": "n0", "volumes/b": "n1"});
    let work = async {
        until_shown(&server, "nodes", json!(["n0", "n1"])).await;
        until_shown(&client, "nodes", json!(["n0", "n1"])).await;
        for key in ["volumes/0", "nodes/0"] {
            client.execute(&format!("put {key} undecodable")).await.unwrap();
        }
        for (command, answer) in [("create a 1", true), ("create a 2", false), ("create b 1", true), ("grow a", true), ("grow c", false)] {
            assert_eq!(client.execute(command).await.unwrap(), answer, "{command}");
        }
        until_shown(&client, "volumes", placed.clone()).await;
    };
    tokio::select! {
        () = work => {}
        failed = server.schedule() => panic!("{failed:?}"),
        failed = client.schedule() => panic!("{failed:?}"),
    }
    server.node.shutdown().await.unwrap();
    client.node.shutdown().await.unwrap();

    let client = ControlPlane::start(config(1)).await.unwrap();
    assert_eq!(client.execute("view").await.unwrap()["volumes"], placed);
    assert!(client.execute("put a b").await.is_err());
    client.node.shutdown().await.unwrap();
}
