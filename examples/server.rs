//! A store inside the program, without a socket: a put, a lease and a watch.
//!
//! ```text
//! cargo run --example server
//! ```

use quorate::{Config, Server, client::WatchMessage};

#[tokio::main]
async fn main() -> quorate::Result<()> {
    let server = Server::start(Config::default().with_data_dir("example.etcd").without_listeners()).await?;
    let client = server.client();
    client.key("volumes/a").put("3 replicas").await?; // returns once the write is on disk

    let mut nodes = client.prefix("nodes/").watch()?;
    let lease = client.lease_grant(0, 2).await?.id;
    client.key("nodes/a").put_with_lease("up", lease).await?; // deleted when the lease expires, in 2 s
    for _ in 0..2 {
        if let Some(WatchMessage::Events(events)) = nodes.next().await? {
            println!("{:?} {:?}", events[0].kind, events[0].kv.key); // Put b"nodes/a", then Delete b"nodes/a"
        }
    }
    server.shutdown().await
}
