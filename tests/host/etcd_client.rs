//! A host program that reaches its embedded node with the etcd-client of pins.toml: in memory and, without TLS, at the client port.

use std::error::Error;

use etcd_client::{Channel, Client, EventType, PutOptions};
use quorate::embed::{Access, EmbedConfig, Node};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = Node::start(EmbedConfig::from_env()?).await?;
    node.availability().wait_for(|now| now.access == Access::ReadWrite).await?;

    watch_leased_key(Client::from_channel(Channel::Tonic(node.channel()), None).await?).await?;
    println!("etcd-client works in memory");
    if std::env::var_os("KV_TLS_MODE").is_none() {
        watch_leased_key(Client::connect(["http://127.0.0.1:5706"], None).await?).await?;
        println!("etcd-client works at the client port");
    }
    Ok(node.shutdown().await?)
}

async fn watch_leased_key(mut etcd: Client) -> Result<(), Box<dyn Error>> {
    let key = "volumes/a";
    let (_watcher, mut changes) = etcd.watch(key, None).await?;
    let lease = etcd.lease_grant(60, None).await?.id();
    etcd.put(key, "3 replicas", Some(PutOptions::new().with_lease(lease))).await?;
    assert_eq!(etcd.get(key, None).await?.kvs()[0].value(), b"3 replicas");

    let (mut keeper, mut renewals) = etcd.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert!(renewals.message().await?.ok_or("the renewals ended")?.ttl() > 0);
    etcd.lease_revoke(lease).await?;
    assert!(etcd.get(key, None).await?.kvs().is_empty());

    let mut events: Vec<EventType> = Vec::new();
    while events.len() < 2 {
        let response = changes.message().await?.ok_or("the watch ended")?;
        events.extend(response.events().iter().map(|event| event.event_type()));
    }
    assert_eq!(events, [EventType::Put, EventType::Delete]);
    Ok(())
}
