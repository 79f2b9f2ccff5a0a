//! The latency floor for a single client of a three-member cluster: three processes that only relay a message, sync it and acknowledge it.
//!
//! Each is a [server without a store](crate::limits) with blocking sockets to the others, and writes to the disk as quorate's log does.
//! They send the fewest messages that Raft needs:
//!
//! ```text
//! put at the leader    to both followers; all three sync; the first follower's acknowledgement is awaited
//! put at a follower    to the leader, which does the same, and back
//! get                  one round trip between the leader and a follower
//! ```

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;

use rustix::fs::OFlags;

use crate::limits::{APPEND_BYTES, FILE_BYTES, serve_nothing, start_self, zeroed_file};
use crate::member::Cluster;
use crate::wire::{Result, lock};

/// The argument that makes this program a relay. It is followed by a directory and, for the leader, the followers' peer ports.
pub const SERVE_RELAY: &str = "serve-relay";

const BLOCK: usize = 4096;

/// The first byte of a message. A follower sends its requests on a connection that the leader has opened with `REVERSE`.
const ECHO: u8 = 0;
const SYNC: u8 = 1;
const REPLICATE: u8 = 2;
const REVERSE: u8 = 3;

struct Relay {
    log: Mutex<Log>,
    /// At the leader: each follower, and the number of its acknowledgements that have not been read.
    followers: Mutex<Vec<(TcpStream, usize)>>,
    /// At a follower: the connection to the leader.
    leader: OnceLock<TcpStream>,
}

struct Log {
    file: File,
    buffer: Vec<u8>,
    offset: usize,
}

fn send(mut peer: &TcpStream, kind: u8) -> io::Result<()> {
    peer.write_all(&[kind; APPEND_BYTES])
}

fn await_reply(mut peer: &TcpStream) -> io::Result<()> {
    peer.read_exact(&mut [0])
}

impl Relay {
    /// Does the work of one request of a client.
    fn execute(&self, is_read: bool) -> io::Result<()> {
        if let Some(leader) = self.leader.get() {
            return send(leader, if is_read { ECHO } else { REPLICATE }).and_then(|()| await_reply(leader));
        }
        let mut followers = lock(&self.followers);
        for (follower, unread) in followers.iter_mut().take(if is_read { 1 } else { 2 }) {
            send(follower, if is_read { ECHO } else { SYNC })?;
            *unread += 1;
        }
        if !is_read {
            self.sync()?;
        }
        // The second follower may lag by one message.
        for (lag, (follower, unread)) in followers.iter_mut().enumerate() {
            while *unread > lag {
                await_reply(follower)?;
                *unread -= 1;
            }
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut log = lock(&self.log);
        log.offset = (log.offset + APPEND_BYTES) % FILE_BYTES;
        let aligned = log.buffer.as_ptr().align_offset(BLOCK);
        log.file.write_all_at(&log.buffer[aligned..aligned + BLOCK], (log.offset - log.offset % BLOCK) as u64)
    }

    fn serve_peer(&self, mut peer: TcpStream) -> io::Result<()> {
        peer.set_nodelay(true)?;
        let mut message = [0; APPEND_BYTES];
        loop {
            peer.read_exact(&mut message)?;
            match message[0] {
                REVERSE => return self.leader.get_or_init(|| peer).write_all(&[0]),
                SYNC => self.sync()?,
                REPLICATE => self.execute(false)?,
                _ => {}
            }
            peer.write_all(&[0])?;
        }
    }
}

/// Runs a relay: prints its peer port and its client port, then responds until it is killed.
pub fn serve(args: &[String]) -> Result<()> {
    let (dir, followers) = args.split_first().ok_or("no directory")?;
    let zeroed = zeroed_file(Path::new(dir))?;
    let file = File::options().write(true).custom_flags((OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed()).open(zeroed.path())?;
    let log = Mutex::new(Log { file, buffer: vec![1; 2 * BLOCK], offset: 0 });
    let relay = Arc::new(Relay { log, followers: Mutex::default(), leader: OnceLock::new() });
    let serve_peer = |relay: Arc<Relay>, peer| thread::spawn(move || relay.serve_peer(peer));
    for port in followers {
        let connect = || TcpStream::connect(format!("127.0.0.1:{port}"));
        let (forward, reverse) = (connect()?, connect()?);
        forward.set_nodelay(true)?;
        lock(&relay.followers).push((forward, 0));
        send(&reverse, REVERSE)?;
        await_reply(&reverse)?;
        serve_peer(relay.clone(), reverse);
    }
    let (listener, accepting) = (TcpListener::bind("127.0.0.1:0")?, relay.clone());
    writeln!(io::stdout(), "{}", listener.local_addr()?.port())?;
    thread::spawn(move || listener.incoming().flatten().for_each(|peer| drop(serve_peer(accepting.clone(), peer))));
    serve_nothing(Some(Arc::new(move |is_read| relay.execute(is_read))))
}

/// Three running relays.
pub struct Relays {
    pub leader: Cluster,
    pub follower: Cluster,
    _processes: Vec<harness::Process>,
    _dir: tempfile::TempDir,
}

impl Relays {
    pub fn start(parent: &Path) -> Result<Relays> {
        let (dir, mut processes) = (tempfile::tempdir_in(parent)?, Vec::new());
        let mut start = |followers: &[&str]| -> Result<[String; 2]> {
            let path = dir.path().to_str().ok_or("the directory's name is not UTF-8")?;
            let (process, mut ports) = start_self(&[&[SERVE_RELAY, path], followers].concat())?;
            processes.push(process);
            Ok([ports.next().ok_or("no peer port")??, format!("http://127.0.0.1:{}", ports.next().ok_or("no client port")??)])
        };
        let ([first, follower], [second, _]) = (start(&[])?, start(&[])?);
        let [_, leader] = start(&[&first, &second])?;
        let pids: Vec<u32> = processes.iter().map(harness::Process::id).collect();
        let (leader, follower) = (Cluster::join("floor", &[leader], &pids)?, Cluster::join("floor", &[follower], &pids)?);
        Ok(Relays { leader, follower, _processes: processes, _dir: dir })
    }
}
