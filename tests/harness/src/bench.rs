//! The parts that benchmarks share: their main function, their flags, and their test data.

use std::collections::BTreeMap;
use std::process::ExitCode;

use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::pb::kv_client::KvClient;
use crate::pb::request_op::Request;
use crate::pb::{PutRequest, RequestOp, TxnRequest};

/// The number of puts per Txn, and the number of concurrent Txns, used to load the keys quickly.
const KEYS_AT_ONCE: usize = 100;
const TXNS: usize = 8;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A bench's main function: prints the usage if there is nothing to run, and returns the exit code. An interrupt cancels the work and kills
/// all started processes.
pub fn main<A>(name: &str, usage: &str, args: Result<Option<A>>, work: impl AsyncFnOnce(A) -> Result<()>) -> ExitCode {
    let run = async || {
        let Some(args) = args? else {
            print!("{usage}");
            return Ok(());
        };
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

/// Parses the arguments as pairs of flag and value. A flag that is not in `known` is an error.
pub fn flags(known: &[&str]) -> Result<BTreeMap<String, String>> {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let pairs = args.chunks(2).map(|pair| match pair {
        [name, value] if known.contains(&name.as_str()) => Ok((name.clone(), value.clone())),
        _ => Err(format!("{}: unknown, or its value is missing", pair[0]).into()),
    });
    pairs.collect()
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
