//! Observes a cluster from a thread of its own, so that the work of the measured client delays no observation.
//!
//! Members reach each other through relays. A relay finds the heartbeats in the frames of a peer stream, which `src/net/peer/frame.rs`
//! describes. The leader sends a member no heartbeat before it has answered the last, so a gap shows a stall of either of them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::bench::Result;
use harness::pb::RangeRequest;
use harness::pb::kv_client::KvClient;
use harness::{Client, lock};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Code;

pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

const GET_INTERVAL: Duration = Duration::from_millis(5);

/// A cluster that answers no get for this long has failed.
const GET_TIMEOUT: Duration = Duration::from_secs(600);

/// The first line of each direction of a peer stream. Other connections are relayed unread.
const STREAM_HEADS: [&[u8]; 2] = [b"GET /quorate/stream", b"HTTP/1.1 101"];

/// The size of a frame's header, and its kind and method for a heartbeat.
const HEADER_BYTES: usize = 14;
const HEARTBEAT: [u8; 2] = [2, 2];

struct Gaps {
    since: Instant,
    /// `None` until two heartbeats have followed each other.
    longest: Option<Duration>,
}

pub struct Monitor {
    runtime: Option<Runtime>,
    handle: Handle,
    gaps: Arc<Mutex<Gaps>>,
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Monitor {
    pub fn new() -> Result<Monitor> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let gaps = Arc::new(Mutex::new(Gaps { since: Instant::now(), longest: None }));
        Ok(Monitor { handle: runtime.handle().clone(), runtime: Some(runtime), gaps })
    }

    /// Starts a relay to a peer port, and returns its URL.
    pub fn relay_to(&self, port: u16) -> Result<String> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let url = format!("http://{}", listener.local_addr()?);

        let _entered = self.handle.enter();
        let listener = TcpListener::from_std(listener)?;
        let gaps = self.gaps.clone();
        tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(relay(caller, port, gaps.clone()));
            }
        });
        Ok(url)
    }

    /// Starts to observe the heartbeats, and the gets at the member with this address.
    pub fn observe(&self, address: SocketAddr) -> Observation {
        *lock(&self.gaps) = Gaps { since: Instant::now(), longest: None };
        let stop = CancellationToken::new();
        let probes = [true, false].map(|serializable| self.handle.spawn(longest_get(address, serializable, stop.clone())));
        Observation { gaps: self.gaps.clone(), stop, probes }
    }
}

pub struct Observation {
    gaps: Arc<Mutex<Gaps>>,
    stop: CancellationToken,
    probes: [JoinHandle<Result<Duration>>; 2],
}

impl Observation {
    /// The longest gap in heartbeats, and the longest waits of a serializable and of a linearizable get.
    pub async fn finish(self) -> Result<(Duration, [Duration; 2])> {
        self.stop.cancel();
        let [serializable, linearizable] = self.probes;
        let waits = [serializable.await??, linearizable.await??];
        Ok((lock(&self.gaps).longest.ok_or("the relays have seen no heartbeats")?, waits))
    }
}

async fn longest_get(address: SocketAddr, serializable: bool, stop: CancellationToken) -> Result<Duration> {
    let client = Client::at(address);
    let mut longest = Duration::ZERO;
    while !stop.is_cancelled() {
        let began = Instant::now();
        get(&client, serializable).await?;
        longest = longest.max(began.elapsed());
        tokio::time::sleep(GET_INTERVAL).await;
    }
    Ok(longest)
}

/// Repeats a get until it is answered. A member checks the missing login last, so that refusal counts as an answer.
pub async fn get(client: &Client, serializable: bool) -> Result<()> {
    let mut kv = KvClient::new(client.channel());
    let answered = async {
        let request = RangeRequest { serializable, ..RangeRequest::key("probe") };
        while kv.range(request.clone()).await.is_err_and(|status| status.code() != Code::InvalidArgument) {
            tokio::time::sleep(GET_INTERVAL).await;
        }
    };
    tokio::time::timeout(GET_TIMEOUT, answered).await.map_err(|_| "a member answers no get".into())
}

/// A member's term; 0 if it does not tell, as without a login.
pub async fn term(client: &Client) -> u64 {
    client.status().await.map_or(0, |status| status.raft_term)
}

async fn relay(caller: TcpStream, port: u16, gaps: Arc<Mutex<Gaps>>) -> io::Result<()> {
    let member = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    caller.set_nodelay(true)?;
    member.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_member, to_member) = member.into_split();
    tokio::select! {
        ended = forward(from_caller, to_member, &gaps) => ended,
        ended = forward(from_member, to_caller, &gaps) => ended,
    }
}

/// Forwards one direction of a connection, and records the gaps between its heartbeats.
async fn forward(from: OwnedReadHalf, mut to: OwnedWriteHalf, gaps: &Mutex<Gaps>) -> io::Result<()> {
    let mut from = BufReader::with_capacity(256 << 10, from);
    let first = from.fill_buf().await?;
    if !STREAM_HEADS.iter().any(|head| first.starts_with(head)) {
        return tokio::io::copy_buf(&mut from, &mut to).await.map(drop);
    }

    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(from.read_u8().await?);
    }
    to.write_all(&head).await?;

    let mut last: Option<Instant> = None;
    loop {
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header).await?;
        if header[4..6] == HEARTBEAT {
            let mut gaps = lock(gaps);
            // A stream that was silent when the observation began is that of an earlier leader.
            let gap = last.filter(|last| *last + 2 * HEARTBEAT_INTERVAL > gaps.since).map(|last| last.elapsed());
            gaps.longest = gaps.longest.max(gap);
            last = Some(Instant::now());
        }

        to.write_all(&header).await?;
        let len = u32::from_be_bytes([header[0], header[1], header[2], header[3]]);
        tokio::io::copy_buf(&mut (&mut from).take(len.into()), &mut to).await?;
    }
}
