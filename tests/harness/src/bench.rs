//! The parts that benchmarks share: their main function, their flags, and their test data.

use std::process::ExitCode;

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::pb::kv_client::KvClient;
use crate::pb::request_op::Request;
use crate::pb::{PutRequest, RequestOp, TxnRequest};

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

/// Writes `keys` keys below `key/`.
pub async fn fill(channel: Channel, keys: usize, value_bytes: usize) -> Result<()> {
    let kv = KvClient::new(channel);
    let mut txns: JoinSet<Result<()>> = JoinSet::new();
    for first in (0..keys).step_by(KEYS_AT_ONCE) {
        if txns.len() >= TXNS
            && let Some(done) = txns.join_next().await
        {
            done??;
        }
        let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
        let puts = (first..keys.min(first + KEYS_AT_ONCE)).map(|number| {
            let put = PutRequest { key: key(number), value: value.clone(), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        let mut kv = kv.clone();
        txns.spawn(async move {
            kv.txn(txn).await?;
            Ok(())
        });
    }
    while let Some(done) = txns.join_next().await {
        done??;
    }
    Ok(())
}

/// One of the keys that [`fill`] writes.
pub fn key(number: usize) -> bytes::Bytes {
    format!("key/{number:012}").into()
}
