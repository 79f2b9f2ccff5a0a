//! A host program built outside the checkout: it starts one embedded node, writes a key and reads it back.

use quorate::embed::{Access, EmbedConfig, Node};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::start(EmbedConfig::from_env()?).await?;
    node.availability().wait_for(|now| now.access == Access::ReadWrite).await?;
    node.client().key("volumes/a").put("3 replicas").await?;
    assert_eq!(node.client().key("volumes/a").get().await?.ok_or("the key is missing")?.value, "3 replicas");
    Ok(node.shutdown().await?)
}
