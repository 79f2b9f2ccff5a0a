//! The links between members, which can be cut and slowed down, each direction separately.
//!
//! Every member advertises the address of a [`Gate`] to its peers, and the gate forwards to the member's listener. There is one gate
//! per member, so a gate knows only a connection's destination. It gets the source from the kernel: `/proc/net/tcp` has the socket at the
//! other end, and `/proc/PID/fd` shows its process.
//!
//! ```text
//! a ---connects---> [gate of b]  ---> b        a's bytes to b wait while the link a->b is cut, b's answers while b->a is
//! ```
//!
//! No bytes are dropped, as with TCP: delayed data arrives when the link heals, however old it is by then, or the connection is reset.

use std::net::{SocketAddr, SocketAddrV4};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use harness::gate::{Flow, Gate};
use harness::{Client, Cluster, lock};

pub const MEMBERS: usize = 3;

struct Shared {
    /// The members' process ids; 0: not running.
    pids: [AtomicU32; MEMBERS],
    /// The kernel's table of connections, and when it was read. Callers that arrive during a read share the next read, because on a busy
    /// machine a read is slow, and a member whose connection times out connects again.
    sockets: Mutex<(Instant, String)>,
}

pub struct Links {
    shared: Arc<Shared>,
    gates: Vec<Gate>,
}

impl Links {
    /// Connects members that have never started, without faults.
    pub async fn between(cluster: &mut Cluster) -> Links {
        let shared = Arc::new(Shared { pids: Default::default(), sockets: Mutex::new((Instant::now(), String::new())) });
        let mut gates = Vec::new();
        for (to, member) in cluster.iter().enumerate() {
            let shared = shared.clone();
            let identify = move |theirs, ours| {
                let (SocketAddr::V4(theirs), SocketAddr::V4(ours)) = (theirs, ours) else { return None };
                owner(&shared, theirs, ours).filter(|from| *from != to)
            };
            gates.push(Gate::identifying(Client::at(([127, 0, 0, 1], member.peer_port).into()), Arc::new(identify)).await);
        }
        cluster.advertise(gates.iter().map(Gate::url).collect());
        Links { shared, gates }
    }

    pub fn set_pid(&self, member: usize, pid: u32) {
        self.shared.pids[member].store(pid, SeqCst);
    }

    /// Changes links, by source and destination.
    pub fn change(&self, change: impl Fn(usize, usize, &mut Flow)) {
        for (to, gate) in self.gates.iter().enumerate() {
            for from in (0..MEMBERS).filter(|from| *from != to) {
                gate.change(from, |[requests, responses]| {
                    change(from, to, requests);
                    change(to, from, responses);
                });
            }
        }
    }

    /// Cuts all links of this member, and no others.
    pub fn isolate(&self, member: usize) {
        self.change(|from, to, link| link.is_held = from == member || to == member);
    }

    /// Heals all links. With `reset` it closes all connections, which drops the delayed data.
    pub fn heal(&self, reset: bool) {
        self.change(|_, _, link| *link = Flow::default());
        if reset {
            self.gates.iter().for_each(Gate::reset);
        }
    }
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
            let mut sockets = lock(&shared.sockets);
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
