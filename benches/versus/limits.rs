//! The limits of transport and disk, measured in the same run.
//!
//! - *Transport*: the load of the put rows against [`serve_nothing`], an HTTP/2 server that reads each request and answers it from memory,
//!   on one thread in its own process, so that its CPU time is separate from the generator's. No server on this transport is faster with
//!   the same generator on the same cores.
//! - *Disk*: one thread that repeatedly appends to a zero-filled file and calls `fdatasync`. A server that makes one client's put durable
//!   before it responds is no faster than this.

use std::io::{BufRead, BufReader, Lines, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{ChildStdout, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use harness::Process;
use http::{HeaderMap, Response};
use quorate::proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader};
use quorate::proto::{EncodedKv, KeyValue};
use tempfile::NamedTempFile;

use crate::member::Cluster;
use crate::requests::{RANGE, key, value};
use crate::rows::RANGE_KEYS;
use crate::stats::{Histogram, Latency};
use crate::wire::{Result, frame};

/// The argument that makes this program the server without a store.
pub const SERVE_NOTHING: &str = "serve-nothing";
/// Bytes of one append: a put of 256 bytes with its metadata in a log.
pub const APPEND_BYTES: usize = 320;
/// Length of the file; when the end is reached, appending starts again at the beginning.
pub const FILE_BYTES: usize = 64 << 20;
/// Bytes of a response to send at once: one HTTP/2 frame of default size.
const CHUNK_BYTES: usize = 16 << 10;

/// The work of a relay for one request, given whether it is a read.
pub type Relay = dyn Fn(bool) -> std::io::Result<()> + Send + Sync;

/// Runs the server without a store: prints its port to the standard output, then responds until it is killed. With a `relay`, it acts as
/// one of the three relay processes of the floor.
pub fn serve_nothing(relay: Option<Arc<Relay>>) -> Result<()> {
    crate::wire::block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        writeln!(std::io::stdout(), "{}", listener.local_addr()?.port())?;
        serve(listener, relay).await
    })
}

async fn serve(listener: tokio::net::TcpListener, relay: Option<Arc<Relay>>) -> Result<()> {
    let header = || Some(ResponseHeader { cluster_id: 1 << 60, member_id: 1 << 61, revision: 100_000, raft_term: 2 });
    let put = frame(&PutResponse { header: header(), prev_kv: None });
    let pair = |number| KeyValue {
        key: key(number).into(),
        create_revision: 100_000,
        mod_revision: 100_000,
        version: 1,
        value: value(256).into(),
        lease: 0,
    };
    let kvs: Vec<_> = (0..if relay.is_some() { 1 } else { RANGE_KEYS }).map(|number| EncodedKv::encode(&pair(number))).collect();
    let range = frame(&RangeResponse { header: header(), count: kvs.len().try_into()?, kvs, more: false });
    loop {
        let (tcp, _) = listener.accept().await?;
        tcp.set_nodelay(true)?;
        let (put, range, relay) = (put.clone(), range.clone(), relay.clone());
        tokio::spawn(async move {
            let Ok(mut connection) = h2::server::handshake(tcp).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                let is_read = request.uri().path() == RANGE;
                // This blocks the thread, which saves a wake-up and suffices for one client.
                if relay.as_ref().is_some_and(|relay| relay(is_read).is_err()) {
                    return;
                }
                let answer = if is_read { range.clone() } else { put.clone() };
                tokio::spawn(answer_one(request.into_body(), respond, answer));
            }
        });
    }
}

async fn answer_one(mut body: h2::RecvStream, mut respond: h2::server::SendResponse<Bytes>, mut answer: Bytes) -> Result<()> {
    while let Some(chunk) = body.data().await.transpose()? {
        body.flow_control().release_capacity(chunk.len())?;
    }
    let mut stream = respond.send_response(Response::builder().header("content-type", "application/grpc").body(())?, false)?;
    while !answer.is_empty() {
        stream.send_data(answer.split_to(answer.len().min(CHUNK_BYTES)), false)?;
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    Ok(stream.send_trailers(trailers)?)
}

/// Starts the server without a store in its own process.
pub fn start_nothing() -> Result<(Cluster, Process)> {
    let (process, mut ports) = start_self(&[SERVE_NOTHING])?;
    let endpoint = format!("http://127.0.0.1:{}", ports.next().ok_or("no port")??);
    Ok((Cluster::join("nothing", &[endpoint], &[process.id()])?, process))
}

/// Starts this program with other arguments, and returns the lines of its output.
pub fn start_self(args: &[&str]) -> Result<(Process, Lines<BufReader<ChildStdout>>)> {
    let mut process = Process::start(Process::command(&std::env::current_exe()?).args(args).stdin(Stdio::null()).stdout(Stdio::piped()));
    let output = BufReader::new(process.child().stdout.take().ok_or("no output")?).lines();
    Ok((process, output))
}

/// Creates a file of [`FILE_BYTES`] zeros below `dir`, so that a sync need not update the file system's metadata.
pub fn zeroed_file(dir: &Path) -> Result<NamedTempFile> {
    let file = NamedTempFile::new_in(dir)?;
    for start in (0..FILE_BYTES).step_by(1 << 20) {
        file.as_file().write_all_at(&[0; 1 << 20], start as u64)?;
    }
    file.as_file().sync_all()?;
    Ok(file)
}

/// The measured limit of the disk.
#[derive(Clone, Copy, Debug)]
pub struct Syncs {
    pub per_second: f64,
    pub latency: Latency,
}

/// Appends and calls `fdatasync` for the given time, in a file below `dir`.
pub fn syncs(dir: &Path, time: Duration) -> Result<Syncs> {
    let path = zeroed_file(dir)?;
    let (file, record) = (path.as_file(), [b'x'; APPEND_BYTES]);
    let (mut histogram, mut count, mut at) = (Histogram::default(), 0_u64, 0);
    let began = Instant::now();
    while began.elapsed() < time {
        let append = Instant::now();
        file.write_all_at(&record, at as u64)?;
        file.sync_data()?;
        histogram.record(append.elapsed());
        count += 1;
        at = (at + APPEND_BYTES) % (FILE_BYTES - APPEND_BYTES);
    }
    let per_second = count as f64 / began.elapsed().as_secs_f64();
    Ok(Syncs { per_second, latency: histogram.latency() })
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;
    use crate::load::{self, Settings};
    use crate::rows::{NULL_ROWS, ROWS};

    /// Tests the whole generator without an installed server: every response is received, checked and counted.
    #[test]
    fn generator_works_against_the_null_server() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        runtime.spawn(serve(listener, None));
        let cluster = Cluster::join("nothing", &[endpoint], &[]).unwrap();
        let time = Duration::from_millis(50);
        let settings =
            Settings { keys: 2000, value_bytes: 256, connections: 4, threads: 1, warm: time, measured: time, stagger: Duration::ZERO };
        for threads in [1, 2] {
            for row in NULL_ROWS {
                let round = load::run(&cluster, row, &Settings { threads, ..settings }).unwrap();
                assert_eq!(round.errors.first, None, "{}", row.name);
                assert!(round.operations > 0 && round.accounted_operations >= round.operations, "{}: {round:?}", row.name);
            }
        }
        // An unexpected kind of response is an error, and is never counted.
        let get = ROWS.iter().find(|row| row.name == "get-64").unwrap();
        let round = load::run(&cluster, get, &settings).unwrap();
        assert!(round.errors.count > 0 && round.operations == 0 && round.errors.first.is_some(), "{round:?}");
    }

    #[test]
    fn disk_syncs_are_measured() {
        let syncs = syncs(Path::new(env!("CARGO_TARGET_TMPDIR")), Duration::from_millis(20)).unwrap();
        assert!(syncs.per_second > 0.0 && syncs.latency.p50_us <= syncs.latency.p99_us, "{syncs:?}");
    }
}
