//! The links between members, which can be cut and slowed down, each direction separately.
//!
//! Every member advertises the address of a test proxy to its peers, and the proxy forwards to the member's listener. There is one proxy
//! per member, so a proxy knows only a connection's destination. It gets the source from the kernel: `/proc/net/tcp` has the socket at the
//! other end, and `/proc/PID/fd` shows its process.
//!
//! ```text
//! a ---connects---> [proxy of b] ---> b        a's bytes to b wait while the link a->b is cut, b's answers while b->a is
//! ```
//!
//! No bytes are dropped, as with TCP: delayed data arrives when the link heals, however old it is by then, or the connection is reset.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub const MEMBERS: usize = 3;

/// Bytes forwarded at once. More data waits in the kernel's buffers, and then at its sender.
const CHUNK: usize = 64 << 10;

/// One direction between two members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub is_cut: bool,
    /// The delay of each chunk, which also limits the bandwidth.
    pub delay: Duration,
}

/// All links, by source and destination.
#[derive(Clone, Copy, Debug, Default)]
struct Table {
    links: [[Link; MEMBERS]; MEMBERS],
    /// Incremented to reset all connections.
    resets: u64,
}

struct Shared {
    table: watch::Sender<Table>,
    /// The members' process ids; 0: not running.
    pids: [AtomicU32; MEMBERS],
    /// The kernel's table of connections, and when it was read. Callers that arrive during a read share the next read, because on a busy
    /// machine a read is slow, and a member whose connection times out connects again.
    sockets: Mutex<(Instant, String)>,
}

pub struct Links {
    shared: Arc<Shared>,
    /// The addresses that members use to reach each other.
    pub addresses: [SocketAddrV4; MEMBERS],
    listeners: Vec<TcpListener>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Links {
    /// Healthy links on unused ports.
    pub async fn new() -> Links {
        let mut listeners = Vec::new();
        for _ in 0..MEMBERS {
            listeners.push(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port"));
        }
        let addresses = std::array::from_fn(|at| match listeners[at].local_addr() {
            Ok(SocketAddr::V4(address)) => address,
            other => panic!("{other:?}"),
        });
        let shared = Shared {
            table: watch::Sender::new(Table::default()),
            pids: Default::default(),
            sockets: Mutex::new((Instant::now(), String::new())),
        };
        Links { shared: Arc::new(shared), addresses, listeners, tasks: Vec::new() }
    }

    /// Starts to forward to the members' listeners.
    pub fn serve(&mut self, targets: [SocketAddr; MEMBERS]) {
        for (to, listener) in self.listeners.drain(..).enumerate() {
            let shared = self.shared.clone();
            self.tasks.push(tokio::spawn(async move {
                loop {
                    if let Ok((stream, _)) = listener.accept().await {
                        tokio::spawn(forward(shared.clone(), stream, to, targets[to]));
                    }
                }
            }));
        }
    }

    pub fn set_pid(&self, member: usize, pid: u32) {
        self.shared.pids[member].store(pid, SeqCst);
    }

    /// Changes links, by source and destination.
    pub fn change(&self, mut change: impl FnMut(usize, usize, &mut Link)) {
        self.shared.table.send_modify(|table| {
            for (from, row) in table.links.iter_mut().enumerate() {
                for (to, link) in row.iter_mut().enumerate().filter(|(to, _)| *to != from) {
                    change(from, to, link);
                }
            }
        });
    }

    /// Cuts all links of this member, and no others.
    pub fn isolate(&self, member: usize) {
        self.change(|from, to, link| link.is_cut = from == member || to == member);
    }

    /// Heals all links. With `reset` it closes all connections, which drops the delayed data.
    pub fn heal(&self, reset: bool) {
        self.change(|_, _, link| *link = Link::default());
        self.shared.table.send_modify(|table| table.resets += u64::from(reset));
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

async fn forward(shared: Arc<Shared>, inward: TcpStream, to: usize, target: SocketAddr) {
    let mut table = shared.table.subscribe();
    let resets = table.borrow_and_update().resets;
    // The other end may have closed the connection meanwhile.
    let (Ok(SocketAddr::V4(theirs)), Ok(SocketAddr::V4(ours))) = (inward.peer_addr(), inward.local_addr()) else { return };
    let found = tokio::task::spawn_blocking({
        let shared = shared.clone();
        move || owner(&shared, theirs, ours)
    });
    let Ok(Some(from)) = found.await else { return };
    if from == to {
        return;
    }
    let Ok(outward) = TcpStream::connect(target).await else { return };
    let _ = (inward.set_nodelay(true), outward.set_nodelay(true));
    let ((in_read, in_write), (out_read, out_write)) = (inward.into_split(), outward.into_split());
    tokio::select! {
        () = pump(shared.table.subscribe(), from, to, in_read, out_write) => {}
        () = pump(shared.table.subscribe(), to, from, out_read, in_write) => {}
        _ = table.wait_for(|table| table.resets != resets) => {}
    }
}

/// Forwards bytes in one direction until either end closes.
async fn pump(mut table: watch::Receiver<Table>, from: usize, to: usize, mut read: OwnedReadHalf, mut write: OwnedWriteHalf) {
    let mut chunk = vec![0; CHUNK];
    while let Ok(length @ 1..) = read.read(&mut chunk).await {
        let delay = table.borrow().links[from][to].delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if table.wait_for(|table| !table.links[from][to].is_cut).await.is_err() || write.write_all(&chunk[..length]).await.is_err() {
            return;
        }
    }
    // A cut link also delays the close of the connection.
    let _ = table.wait_for(|table| !table.links[from][to].is_cut).await;
}

/// The member at the other end of a connection.
fn owner(shared: &Shared, theirs: SocketAddrV4, ours: SocketAddrV4) -> Option<usize> {
    let text = |address: SocketAddrV4| format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());
    let ends = format!(" {} {} ", text(theirs), text(ours));
    /// The lookup is retried because the kernel's table may change while it is read, so that a row is missing.
    const TRIES: u32 = 2;
    for _ in 0..TRIES {
        let came = Instant::now();
        let inode = {
            let mut sockets = shared.sockets.lock().unwrap_or_else(PoisonError::into_inner);
            if sockets.0 < came {
                *sockets = (Instant::now(), std::fs::read_to_string("/proc/net/tcp").ok()?);
            }
            let rest = sockets.1.find(&ends).map(|at| &sockets.1[at + ends.len()..]);
            rest.and_then(|rest| rest.split_whitespace().nth(6)).map(String::from)
        };
        let Some(inode) = inode else { continue };
        if inode == "0" {
            // The member has abandoned this connection. Another search would only delay the other callers until they time out too.
            return None;
        }
        let socket = format!("socket:[{inode}]");
        for (member, pid) in shared.pids.iter().enumerate() {
            let pid = pid.load(SeqCst);
            let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { continue };
            if pid != 0 && files.flatten().any(|file| std::fs::read_link(file.path()).is_ok_and(|link| link == Path::new(&socket))) {
                return Some(member);
            }
        }
    }
    None
}
