//! A TCP proxy that can cut connections, and hold, drop or delay their bytes. Unlike the [`Network`](crate::Network), it needs no root.
//!
//! With a delay, the proxy acknowledges bytes at once, so TCP's windows do not limit a transfer as they would on a real link.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};

use crate::{Client, TIMEOUT, retry};

/// The maximum size of a read, and the maximum number of delayed reads per direction. Beyond that, the sender has to wait.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 16_384;

/// The faults of one direction of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flow {
    /// Bytes, and the close, wait until this is cleared. They arrive however old they are by then.
    pub is_held: bool,
    pub is_dropped: bool,
    /// The pause for each read, which limits the bandwidth.
    pub pause: Duration,
    /// The latency, which does not.
    pub delay: Duration,
}

/// The flows of requests and of responses, by caller.
type Flows = BTreeMap<usize, [Flow; 2]>;

/// Given both addresses of a connection, returns the caller's number; `None` closes the connection. It may block.
pub type Identify = Arc<dyn Fn(SocketAddr, SocketAddr) -> Option<usize> + Send + Sync>;

pub struct Gate {
    address: SocketAddr,
    target: Client,
    identify: Identify,
    flows: watch::Sender<Flows>,
    resets: watch::Sender<()>,
    /// Accepts and holds the connections; `None` while the gate is cut.
    acceptor: Option<JoinHandle<()>>,
}

impl Gate {
    pub async fn new(target: SocketAddr) -> Gate {
        Gate::to(Client::at(target)).await
    }

    /// A gate on the test's own loopback to the address of this client, which may be isolated.
    pub async fn to(target: Client) -> Gate {
        Gate::identifying(target, Arc::new(|_, _| Some(0))).await
    }

    /// A gate that tells its callers apart. To other gates, every caller is number 0.
    pub async fn identifying(target: Client, identify: Identify) -> Gate {
        let address = ([127, 0, 0, 1], 0).into();
        let mut gate =
            Gate { address, target, identify, flows: watch::Sender::default(), resets: watch::Sender::default(), acceptor: None };
        gate.mend().await;
        gate
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Changes the flows of a caller's requests and responses.
    pub fn change(&self, caller: usize, change: impl FnOnce(&mut [Flow; 2])) {
        self.flows.send_modify(|flows| change(flows.entry(caller).or_default()));
    }

    /// Drops the member's responses from now on, and still forwards requests, until the gate is mended.
    pub fn mute(&self) {
        self.change(0, |[_, responses]| responses.is_dropped = true);
    }

    /// Closes all connections.
    pub fn reset(&self) {
        self.resets.send_replace(());
    }

    /// Closes all connections and refuses new ones.
    pub async fn cut(&mut self) {
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.abort();
            let _ = acceptor.await;
        }
    }

    /// Closes all connections, removes all faults, and accepts new connections.
    pub async fn mend(&mut self) {
        self.cut().await;
        self.flows.send_replace(Flows::new());
        // Another process may hold the port for a moment.
        let listener = retry(TIMEOUT, Duration::from_millis(100), async || TcpListener::bind(self.address).await).await.unwrap();
        self.address = listener.local_addr().unwrap();
        let route = (self.target.clone(), self.identify.clone(), self.flows.subscribe());
        let resets = self.resets.clone();
        self.acceptor = Some(tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let Ok((caller, _)) = listener.accept().await else { continue };
                while connections.try_join_next().is_some() {}
                let mut reset = resets.subscribe();
                let forwarding = forward(caller, route.clone());
                connections.spawn(async move {
                    tokio::select! { _ = forwarding => {}, _ = reset.changed() => {} }
                });
            }
        }));
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.acceptor.iter().for_each(JoinHandle::abort);
    }
}

async fn forward(caller: TcpStream, (target, identify, flows): (Client, Identify, watch::Receiver<Flows>)) -> Option<()> {
    let (theirs, ours) = caller.peer_addr().ok().zip(caller.local_addr().ok())?;
    let number = spawn_blocking(move || identify(theirs, ours)).await.ok()??;
    let flow = |direction: usize| move |flows: &Flows| flows.get(&number).map_or_else(Flow::default, |both| both[direction]);
    caller.set_nodelay(true).ok()?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_member, to_member) = target.connect().await.ok()?.into_split();
    // When either direction ends, both are closed.
    tokio::select! {
        ended = pump(from_caller, to_member, flows.clone(), flow(0)) => ended,
        ended = pump(from_member, to_caller, flows, flow(1)) => ended,
    }
}

async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut flows: watch::Receiver<Flows>,
    flow: impl Fn(&Flows) -> Flow,
) -> Option<()> {
    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let len = from.read(&mut buffer).await.unwrap_or(0);
            let pause = flow(&flows.borrow()).pause;
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let now = flow(&*flows.wait_for(|flows| !flow(flows).is_held).await.ok()?);
            if len == 0 {
                return Some(());
            } else if !now.is_dropped {
                sender.send((Instant::now() + now.delay, buffer[..len].to_vec())).await.ok()?;
            }
            if now.delay.is_zero() {
                // Wait until the queue is empty, so that a receiver that does not read blocks its sender.
                drop(sender.reserve_many(CHUNKS_MAX).await.ok()?);
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            if due > Instant::now() {
                // A thread's sleep is more exact than tokio's timers.
                spawn_blocking(move || std::thread::sleep(due.saturating_duration_since(Instant::now()))).await.ok()?;
            }
            to.write_all(&chunk).await.ok()?;
        }
        Some(())
    };
    tokio::join!(read, write).1
}
