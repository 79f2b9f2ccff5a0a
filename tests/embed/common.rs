//! Functions that several tests of the embedded mode share.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use harness::nodes::{self, Place};
use harness::{Process, TIMEOUT};
use quorate::Error;
use quorate::embed::{EmbedConfig, Node};

/// Like [`nodes::config`], with this name for the node and its directory.
pub fn named_config(dir: &Path, name: &str, place: Place, join: Vec<String>) -> EmbedConfig {
    let mut config = nodes::config(dir, 0, place, join);
    config.hostname = name.into();
    config.data_dir = dir.join(name);
    config
}

/// Retries the start until it fails to find a cluster, with an error that contains all these texts.
pub async fn refused_until(config: &EmbedConfig, wanted: &[&str]) {
    let began = Instant::now();
    loop {
        match Node::start(config.clone()).await {
            Err(Error::NoCluster(why)) if wanted.iter().all(|text| why.contains(text)) => return,
            Err(Error::NoCluster(why)) => assert!(began.elapsed() < TIMEOUT, "{why}, wanted all of {wanted:?}"),
            other => panic!("{other:?}"),
        }
    }
}

/// The binary, with the variables for this node's name, addresses and directory.
pub fn node_command(config: &EmbedConfig) -> Command {
    let mut binary = Command::new(harness::binary());
    binary.env_clear().env("JOIN", config.join.join(",")).env("HOSTNAME", &config.hostname);
    binary.env("ADVERTISE_IP", config.advertise_ip.unwrap().to_string()).env("KV_DATA_DIR", &config.data_dir);
    binary.env("KV_PEER_PORT", config.peer_port.to_string()).env("KV_CLIENT_PORT", config.client_port.to_string());
    binary.env("KV_PLAINTEXT", config.plaintext.to_string());
    binary
}

/// Starts a node in its own process.
pub fn start_process(config: &EmbedConfig) -> Process {
    Process::silent(node_command(config).arg("embed").env("KV_TOKEN", "a secret"))
}
