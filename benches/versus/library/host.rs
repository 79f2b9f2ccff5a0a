//! quorate's host: a program on tokio's multi-threaded runtime. It embeds a [`Server`] if it is alone, and otherwise a [`Node`].

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::nodes;
use harness::ports::free_port;
use quorate::client::{Mirror, RemoteOptions};
use quorate::embed::Node;
use quorate::proto::etcdserverpb::{PutRequest, TxnRequest};
use quorate::{Client, Config, Server};
use tokio::task::JoinSet;

use crate::member::QUOTA_BYTES;
use crate::requests::{LOAD_BATCH, PREFIX, key};
use crate::stats::Rng;
use crate::wire::Result;

/// The first argument that makes this program a host.
pub const ARGUMENT: &str = "host";

/// The keys of a list. Their common prefix is a key without its last two digits.
const LIST_KEYS: u64 = 100;

/// Runs until the input ends.
pub fn run(args: &[String]) -> Result<()> {
    let [dir, keys, value, index, peer_ports @ ..] = args else { return Err("usage: host DIR KEYS VALUE INDEX PEER_PORT...".into()) };
    tokio::runtime::Runtime::new()?.block_on(async {
        let client_port = free_port();
        let store = Store::start(Path::new(dir), index.parse()?, peer_ports, client_port).await?;
        let host = Host { client: store.client(), client_port, keys: keys.parse()?, value: value.clone() };
        println!("quorate {}", env!("CARGO_PKG_VERSION"));

        // A mirror is loaded only once, so that its cost falls into no measured round.
        let mut mirror = None;

        // This thread is none of the runtime's workers, so it may block.
        for command in std::io::stdin().lines() {
            match command?.split(' ').collect::<Vec<_>>()[..] {
                ["leads"] => println!("{}", host.leads().await?),
                ["fill"] => host.fill().await.map(|()| println!("done"))?,
                [call, tasks, milliseconds] => {
                    let call = host.prepare(call, &mut mirror).await?;
                    let began = Instant::now();
                    let calls = host.load(call, tasks.parse()?, Duration::from_millis(milliseconds.parse()?)).await?;
                    println!("{calls} {}", began.elapsed().as_secs_f64());
                }
                ref words => return Err(format!("invalid command {words:?}").into()),
            }
        }
        Ok(())
    })
}

enum Store {
    Server(Server),
    Node(Box<Node>),
}

impl Store {
    async fn start(dir: &Path, index: usize, peer_ports: &[String], client_port: u16) -> Result<Store> {
        if peer_ports.len() == 1 {
            let mut config = Config::default();
            config.data_dir = Some(dir.into());
            config.listen_client_urls = vec![format!("http://127.0.0.1:{client_port}").parse()?];
            config.listen_peer_urls = Vec::new();
            config.quota_backend_bytes = QUOTA_BYTES.try_into()?;
            return Ok(Store::Server(Server::start(config).await?));
        }

        let join = peer_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut config = nodes::config(dir, index, (peer_ports[index].parse()?, client_port), join);
        config.server.quota_backend_bytes = QUOTA_BYTES.try_into()?;
        let node = nodes::start(&config).await?;
        nodes::until_writable([&node]).await;
        Ok(Store::Node(Box::new(node)))
    }

    fn client(&self) -> Client {
        match self {
            Store::Server(server) => server.client(),
            Store::Node(node) => node.client().clone(),
        }
    }
}

#[derive(Clone)]
enum Call {
    Put,
    Get,
    List,
    Mirror(Mirror),
}

#[derive(Clone)]
struct Host {
    client: Client,
    client_port: u16,
    keys: u64,
    value: String,
}

impl Host {
    async fn leads(&self) -> Result<bool> {
        let status = self.client.member_status().await?;
        Ok(status.header.is_some_and(|header| header.member_id == status.leader))
    }

    async fn fill(&self) -> Result<()> {
        for first in (0..self.keys).step_by(LOAD_BATCH as usize) {
            let puts = (first..self.keys.min(first + LOAD_BATCH)).map(|number| PutRequest::new(key(number), &self.value));
            let _ = self.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
        }
        Ok(())
    }

    async fn prepare(&self, call: &str, mirror: &mut Option<Mirror>) -> Result<Call> {
        Ok(match call {
            "put" => Call::Put,
            "get" => Call::Get,
            "list" => Call::List,
            "mirror" if let Some(loaded) = mirror => Call::Mirror(loaded.clone()),
            // Only a remote client's mirror is a copy, as on a client node. The member's own client would read the store.
            "mirror" => {
                let remote = Client::remote(format!("http://127.0.0.1:{}", self.client_port), RemoteOptions::default())?;
                Call::Mirror(mirror.insert(remote.mirror(PREFIX).await?).clone())
            }
            _ => return Err(format!("there is no call {call:?}").into()),
        })
    }

    /// Returns the number of calls that all tasks have made.
    async fn load(&self, call: Call, tasks: u64, length: Duration) -> Result<u64> {
        let is_over = Arc::new(AtomicBool::new(false));
        let task = |_| {
            let (host, call, is_over) = (self.clone(), call.clone(), is_over.clone());
            async move {
                let mut rng = Rng::new(rand::random());
                let mut calls = 0;
                while !is_over.load(Ordering::Relaxed) {
                    host.call(&call, &mut rng).await?;
                    calls += 1;
                }
                Result::Ok(calls)
            }
        };
        let tasks: JoinSet<_> = (0..tasks).map(task).collect();

        // A mirror's reads never yield, so the runtime's timers may not run until the tasks have ended.
        std::thread::sleep(length);
        is_over.store(true, Ordering::Relaxed);
        tasks.join_all().await.into_iter().sum()
    }

    async fn call(&self, call: &Call, rng: &mut Rng) -> Result<()> {
        let (found, expected) = match call {
            Call::Put => {
                // Each put has its own copy of the value, as in a real program.
                self.client.key(key(rng.below(self.keys))).put(&self.value).await?;
                return Ok(());
            }
            Call::Get => (self.client.key(key(rng.below(self.keys))).get().await?.is_some().into(), 1),
            Call::List => {
                let mut prefix = key(rng.below(self.keys / LIST_KEYS) * LIST_KEYS);
                prefix.truncate(prefix.len() - 2);
                (self.client.prefix(prefix).list().await?.kvs.len() as u64, LIST_KEYS)
            }
            Call::Mirror(mirror) => (mirror.get(key(rng.below(self.keys)))?.value.is_some().into(), 1),
        };
        if found == expected { Ok(()) } else { Err(format!("{found} keys were found instead of {expected}").into()) }
    }
}
