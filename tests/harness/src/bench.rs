//! The parts that benchmarks share: their main function, their flags, their test data, and percentiles.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use futures_util::{StreamExt, stream};
use tonic::transport::Channel;

use crate::build::txn;
use crate::pb::PutRequest;
use crate::pb::kv_client::KvClient;

/// The number of puts per Txn, and the number of concurrent Txns, used to load the keys quickly.
const KEYS_AT_ONCE: usize = 100;
const TXNS: usize = 8;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The main function of the benchmark `name`: runs `work` with the parsed arguments. An interrupt cancels the work.
pub fn main<A: Parser>(name: &str, work: impl AsyncFnOnce(A) -> Result<()>) -> ExitCode {
    let args = args(name);
    let run = async || {
        tokio::select! {
            done = work(args) => done,
            // Dropping the work kills its processes.
            _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        }
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(run())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The arguments of this process. Exits after printing the help or an error.
pub fn args<A: Parser>(name: &str) -> A {
    parse(name, std::env::args().skip(1)).unwrap_or_else(|error| error.exit())
}

/// Parses the arguments of the benchmark `name`, ignoring the `--bench` that Cargo adds. A plain `cargo bench` runs every benchmark without
/// arguments and must not fail, so a benchmark that needs arguments then shows its help.
pub fn parse<A: Parser>(name: &str, words: impl Iterator<Item = String>) -> std::result::Result<A, clap::Error> {
    let words: Vec<_> = words.filter(|word| word != "--bench").collect();
    let command = || A::command().bin_name(format!("cargo bench --bench {name} --")).no_binary_name(true).args_override_self(true);
    let matches = match command().try_get_matches_from(&words) {
        Err(_) if words.is_empty() => command().try_get_matches_from(["--help"]),
        matches => matches,
    };
    A::from_arg_matches(&matches?)
}

/// A parser for numbers from 1 up.
pub fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}

/// An exact percentile, rounded up to the next sample. Panics without samples, or if one is NaN.
pub fn percentile<T: Copy + PartialOrd>(samples: &[T], percent: usize) -> T {
    let mut sorted = samples.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("no sample is NaN"));
    sorted[((sorted.len() - 1) * percent).div_ceil(100)]
}

/// The environment of one node of an embedded cluster whose first three nodes are the servers. Each node has its own address in
/// 127.`network`.0.0/16, and its own directory below `dir`.
pub fn node_variables(network: u8, node: usize, dir: &Path, is_tls: bool) -> Vec<(String, String)> {
    let address = |node: usize| Ipv4Addr::new(127, network, (node / 250) as u8, (node % 250 + 1) as u8).to_string();
    let mut variables = vec![
        ("JOIN", [0, 1, 2].map(address).join(",")),
        ("ADVERTISE_IP", address(node)),
        ("HOSTNAME", node.to_string()),
        ("KV_DATA_DIR", dir.join(node.to_string()).display().to_string()),
        ("KV_BOOTSTRAP_DELAY", "0s".into()),
    ];
    if is_tls {
        variables.extend([("KV_TOKEN", "a token for the benchmark only".into()), ("KV_TLS_MODE", "required".into())]);
    }
    variables.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

/// Writes `keys` keys below `key/`.
pub async fn fill(channel: Channel, keys: usize, value_bytes: usize) -> Result<()> {
    let txns = (0..keys).step_by(KEYS_AT_ONCE).map(|first| {
        let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
        let put = |number| PutRequest { key: key(number), value: value.clone(), ..Default::default() }.into();
        let (mut kv, request) = (KvClient::new(channel.clone()), txn((first..keys.min(first + KEYS_AT_ONCE)).map(put)));
        tokio::spawn(async move { kv.txn(request).await })
    });
    let mut txns = stream::iter(txns).buffer_unordered(TXNS);
    while let Some(done) = txns.next().await {
        done??;
    }
    Ok(())
}

/// One of the keys that [`fill`] writes.
pub fn key(number: usize) -> bytes::Bytes {
    format!("key/{number:012}").into()
}
