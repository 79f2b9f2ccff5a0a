//! Runs the watch checker on streams with many watches: at a member, at a proxy and at a node's local endpoint.
//!
//! The proxy and the node mirror some of the keys. They are repeatedly cut off from the store, miss compactions, and restart from their
//! copy on disk. New watches start right after the store's newest revision, as those of a client that has just listed the keys.

use std::collections::BTreeSet;
use std::time::Duration;

use harness::checkers::history::Change;
use harness::checkers::log::Log;
use harness::checkers::requests::{self, step_of};
use harness::checkers::watch::{Scope, Told, check_with_compactions, next_revision};
use harness::gate::Gate;
use harness::{eventually, free_addresses};
use quorate::Url;
use quorate::embed::{Backend, EmbedConfig, Node};
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest};
use quorate::proxy::GrpcProxy;
use quorate::testing::TestServer;
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Endpoint;

use crate::{TIMEOUT, put, remote, url, within};

/// The keys with the prefix `a` are mirrored. Those with `c` are not watched, so only progress reveals their revisions.
const KEYS: [&str; 6] = ["a1", "a2", "b", "c1", "c2", "c3"];
const MIRRORED: &[Scope] = &[Scope::Key("a1"), Scope::Prefix("a"), Scope::Key("a-idle")];
const MIXED: &[Scope] = &[Scope::Prefix("a"), Scope::Key("b"), Scope::Key("b-idle")];

/// The interval between progress requests, and between attempts to open a stream.
const TICK: Duration = Duration::from_millis(20);

/// The instructions for all witnesses.
#[derive(Clone, Default)]
struct Plan {
    /// The start revision of each watch.
    starts: Vec<i64>,
    /// The last revision of the test, once it is known.
    end: Option<i64>,
}

/// A client that keeps all watches of the plan on one stream, and resumes them when it breaks.
struct Witness {
    url: Url,
    scopes: &'static [Scope],
    plan: watch::Receiver<Plan>,
    /// The history of each watch. Its id on the stream is its index plus one.
    histories: Vec<Vec<Told>>,
}

impl Witness {
    fn scope(&self, index: usize) -> Scope {
        self.scopes[index % self.scopes.len()]
    }

    /// The next revision of a watch; `None` if it needs no further one.
    fn next_of(&self, index: usize) -> Option<i64> {
        let plan = self.plan.borrow();
        let history = &self.histories[index];
        let next = next_revision(history, plan.starts[index]);
        let is_done = matches!(history.last(), Some(Told::Compacted(_))) || plan.end.is_some_and(|end| next > end);
        (!is_done).then_some(next)
    }

    async fn run(mut self) -> Witness {
        while self.follow().await.is_none() {
            sleep(TICK).await;
        }
        self
    }

    /// Follows one stream. Returns `None` if it breaks before all watches are done.
    async fn follow(&mut self) -> Option<()> {
        let (requests, queue) = mpsc::unbounded_channel();
        let send = |request| requests.send(WatchRequest { request_union: Some(request) }).ok();
        let channel = Endpoint::from_shared(self.url.to_string()).unwrap().connect().await.ok()?;
        let mut responses = WatchClient::new(channel).watch(UnboundedReceiverStream::new(queue)).await.ok()?.into_inner();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut requested = 0;
        let mut open = BTreeSet::new();
        let mut reported = 0;

        loop {
            let plan = self.plan.borrow().clone();
            self.histories.resize(plan.starts.len(), Vec::new());
            for index in std::mem::replace(&mut requested, plan.starts.len())..plan.starts.len() {
                let Some(next) = self.next_of(index) else { continue };
                self.histories[index].push(Told::Opened(next));
                let request = WatchCreateRequest { watch_id: index as i64 + 1, ..requests::watch(self.scope(index), next) };
                send(RequestUnion::CreateRequest(request))?;
            }
            if plan.end.is_some() && (0..requested).all(|index| self.next_of(index).is_none()) {
                return Some(());
            }

            let response = tokio::select! {
                response = responses.message() => response.ok()??,
                _ = ticks.tick() => {
                    send(RequestUnion::ProgressRequest(WatchProgressRequest {}))?;
                    continue;
                }
            };
            assert_eq!(response.cancel_reason, "");
            let Ok(index) = usize::try_from(response.watch_id - 1) else {
                // Progress for the whole stream, which a client applies to every confirmed watch.
                let revision = requests::revision(response.header);
                assert!(revision >= reported, "{}: the stream's progress fell from {reported} to {revision}", self.url);
                reported = revision;
                open.iter().for_each(|index: &usize| self.histories[*index].push(Told::Progress(revision)));
                continue;
            };

            if response.created {
                open.insert(index);
            } else if open.contains(&index) {
                self.histories[index].push(step_of(&response));
            }
            // As in etcd, a member reports no progress until a compacted watch is cancelled.
            if response.canceled && open.remove(&index) {
                send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: response.watch_id }))?;
            }
        }
    }
}

/// The only writer of the store, which therefore knows its log.
struct Writer {
    server: TestServer,
    log: Log,
    rng: StdRng,
    plan: watch::Sender<Plan>,
}

impl Writer {
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let key = *KEYS.choose(&mut self.rng).unwrap();
            let value = self.log.end as u64;
            self.log.end = put(self.server.client(), key, &value.to_string()).await;
            self.log.revisions.insert(self.log.end, vec![Change { key: key.into(), value: Some(value) }]);
            sleep(self.rng.random_range(Duration::ZERO..TICK)).await;
        }
    }

    async fn add_watches(&self) {
        self.plan.send_modify(|plan| plan.starts.extend([self.log.end + 1; 2]));
        sleep(2 * TICK).await;
    }
}

#[tokio::test]
async fn progress_and_compactions_are_true_at_members_proxies_and_local_endpoints() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let server = TestServer::start().await.unwrap();
    let member = server.endpoint().clone();
    let mut gate = Gate::new(member.to_string().replace("http://", "").parse().unwrap()).await;

    let dir = tempfile::tempdir().unwrap();
    let [at_proxy, at_node] = free_addresses(2).try_into().unwrap();
    let flags =
        [format!("--listen-addr={at_proxy}"), format!("--endpoints={}", gate.url()), format!("--data-dir={}", dir.path().display())];
    let proxy_config = crate::proxy::parse(&["start", "--mirror=a", &flags[0], &flags[1], &flags[2]]).unwrap();
    let node_config = EmbedConfig::default()
        .with_backend(Backend::Etcd)
        .with_addr([gate.url().parse::<Url>().unwrap()])
        .with_data_dir(dir.path().join("node"))
        .with_mirror(["a"])
        .with_listen_ip(at_node.ip())
        .with_client_port(at_node.port());
    let start = async || (GrpcProxy::start(proxy_config.clone()).await.unwrap(), Node::supervise(node_config.clone()).await.unwrap());
    let (mut proxy, mut node) = start().await;

    let rng = StdRng::seed_from_u64(number("QUORATE_MIRROR_SEED", 1));
    let mut writer = Writer { server, log: Log { base: 1, end: 1, ..Log::default() }, rng, plan: watch::Sender::default() };
    let mut witnesses = Vec::new();
    for url in [member, url(at_proxy), url(at_node)] {
        for scopes in [MIRRORED, MIXED] {
            witnesses.push(tokio::spawn(Witness { url: url.clone(), scopes, plan: writer.plan.subscribe(), histories: Vec::new() }.run()));
        }
    }

    let through_proxy = remote(&[url(at_proxy)]);
    let mut compactions = BTreeSet::new();
    for round in 0..number("QUORATE_MIRROR_ROUNDS", 6) {
        within(node.mirror().unwrap().wait_for(writer.log.end)).await.unwrap();
        eventually("the proxy's mirror catches up", TIMEOUT, async || {
            let read = through_proxy.range(RangeRequest::key("a1").with_serializable(true)).await.map_err(|err| err.to_string())?;
            let revision = requests::revision(read.header);
            if revision == writer.log.end { Ok(()) } else { Err(format!("revision {revision}")) }
        })
        .await;
        for _ in 0..3 {
            writer.write(6).await;
            writer.add_watches().await;
        }

        gate.cut().await;
        writer.write(4).await;
        if round % 2 == 0 {
            writer.server.client().compact(writer.log.end).await.unwrap();
            compactions.insert(writer.log.end);
        }
        if round % 3 == 1 {
            proxy.shutdown().await;
            node.shutdown().await.unwrap();
            (proxy, node) = start().await;
        }
        writer.add_watches().await;
        gate.mend().await;
        writer.write(4).await;
    }

    // One more watch needs compacted history, so that even the member has to make a claim.
    writer.plan.send_modify(|plan| {
        plan.starts.push(2);
        plan.end = Some(writer.log.end + 1);
    });
    writer.write(1).await;

    let starts = writer.plan.borrow().starts.clone();
    for witness in witnesses {
        let witness = within(witness).await.unwrap();
        for (index, history) in witness.histories.iter().enumerate() {
            let violations = check_with_compactions(history, &writer.log, starts[index], witness.scope(index), &compactions);
            assert!(violations.is_empty(), "{}, {:?}: {violations:#?}", witness.url, witness.scope(index));
        }
        let steps = || witness.histories.iter().flatten();
        assert!(steps().any(|step| matches!(step, Told::Progress(_))), "{} reported no progress", witness.url);
        assert!(steps().any(|step| matches!(step, Told::Compacted(_))), "{} reported no compaction", witness.url);
    }
}
