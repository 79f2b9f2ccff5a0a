//! Tests that a running member counts its state, its reads and its connections in one budget.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::try_join_all;
use harness::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use super::Server;
use crate::api::CallerKind;
use crate::budget::memory::{Buffer, Ceiling, ClientMemory, Part, Queued, Standing};
use crate::config::{Budget, Config, MEMORY_LIMIT_MIN, Url};
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};
use crate::storage::{history, wal};

fn everything() -> RangeRequest {
    RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() }
}

/// Starts a member with a client port and a peer port. `adjust` may change its budget.
async fn start(adjust: impl FnOnce(&mut Budget)) -> (tempfile::TempDir, Server, Budget) {
    let dir = tempfile::tempdir().unwrap();
    let any: Url = "http://127.0.0.1:0".parse().unwrap();
    let config = Config::default().with_data_dir(dir.path()).with_listen_client_urls([any.clone()]).with_listen_peer_urls([any]);
    let config = config.with_memory_limit(MEMORY_LIMIT_MIN).with_max_connections(64);
    let mut budget = config.budget();
    adjust(&mut budget);
    let server = Server::start(Config { shared_budget: Some(budget.clone()), ..config }).await.unwrap();
    (dir, server, budget)
}

async fn status_page(server: &Server) -> String {
    let mut stream = TcpStream::connect(server.client_addrs()[0]).await.unwrap();
    stream.write_all(b"GET /status.json HTTP/1.0\r\n\r\n").await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    assert!(page.contains("problems"), "{page}");
    page
}

#[test]
fn sizes_without_a_limit_are_those_of_the_storage() {
    let budget = Config::default().budget();
    assert_eq!(budget.log_cache_bytes, wal::CACHE_BYTES);
    assert_eq!(budget.unwritten_bytes, history::TAIL_BYTES_HIGH);
    assert_eq!(budget.proposal_bytes as u64, wal::MAX_QUEUED_BYTES / 2);
}

#[tokio::test]
async fn ports_share_the_connections_and_peers_keep_theirs() {
    let (_dir, server, budget) = start(|_| {}).await;
    let for_clients = budget.slots.free(CallerKind::Client);
    let mut open = Vec::new();
    for _ in 0..for_clients {
        open.push(TcpStream::connect(server.client_addrs()[0]).await.unwrap());
    }
    until("the clients have their slots", async || budget.slots.free(CallerKind::Client) == 0).await;
    assert_eq!(budget.slots.free(CallerKind::Peer), 32);

    open.push(TcpStream::connect(server.peer_addrs()[0]).await.unwrap());
    until("the peer has its slot", async || budget.slots.free(CallerKind::Peer) == 31).await;
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn health_warns_while_keys_leave_too_little_memory() {
    let (_dir, server, budget) = start(|budget| budget.memory = Arc::new(ClientMemory::new(1 << 20))).await;
    let client = server.client();
    client.lease_grant(0, 1000).await.unwrap();
    until("the lease is counted", async || budget.memory.used(Part::State) > 0).await;
    assert!(!status_page(&server).await.contains("low-memory"));

    let key = "k".repeat(900_000);
    client.key(&key).put("").await.unwrap();
    until("health warns", async || status_page(&server).await.contains("low-memory")).await;

    client.key(key).delete().await.unwrap();
    let revision = client.key("other").put("").await.unwrap().header.unwrap().revision;
    client.compact(revision).await.unwrap();
    until("the warning ends", async || !status_page(&server).await.contains("low-memory")).await;
    server.shutdown().await.unwrap();
}

fn connect(addr: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy()
}

/// Writes 20 values of 10 kB, and connects to the client port.
async fn fill(server: &Server) -> KvClient<Channel> {
    for number in 0..20u8 {
        server.client().key(format!("key{number:02}")).put(vec![number; 10_000]).await.unwrap();
    }
    KvClient::new(connect(server.client_addrs()[0]))
}

#[tokio::test]
async fn large_reads_wait_while_their_memory_is_used_up() {
    let (_dir, server, budget) = start(|_| {}).await;
    let mut kv = fill(&server).await;
    let others = budget.memory.charge(Queued::Reads, MEMORY_LIMIT_MIN);

    let read = RequestOp { request: Some(request_op::Request::RequestRange(everything())) };
    let txn = TxnRequest { success: vec![read], ..TxnRequest::default() };
    let [mut lister, mut reader] = [kv.clone(), kv.clone()];
    let meanwhile = async {
        until("both wait", async || budget.memory.waiting(Queued::Reads) == 2).await;
        assert!(server.metrics().text().contains("quorate_memory_waiters{use=\"reads\"} 2\n"));
        assert_eq!(kv.range(RangeRequest { limit: 2, ..everything() }).await.unwrap().into_inner().kvs.len(), 2);

        let mut impatient = tonic::Request::new(everything());
        impatient.set_timeout(std::time::Duration::from_millis(20));
        kv.range(impatient).await.unwrap_err();
        until("it has left the queue", async || budget.memory.waiting(Queued::Reads) == 2).await;
        drop(others);
    };

    let (list, txn, ()) = tokio::join!(lister.range(everything()), reader.txn(txn), meanwhile);
    assert_eq!(list.unwrap().into_inner().kvs.len(), 20);
    assert!(prost::Message::encoded_len(txn.unwrap().get_ref()) > 200_000);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn only_long_lists_of_leases_and_of_their_keys_wait() {
    const COUNT: usize = 700;
    let (_dir, server, budget) = start(|_| {}).await;
    let client = server.client();
    let mut leases = LeaseClient::new(connect(server.client_addrs()[0]));
    let id = client.lease_grant(0, 1000).await.unwrap().id;
    let others = budget.memory.charge(Queued::Reads, MEMORY_LIMIT_MIN);
    leases.lease_leases(LeaseLeasesRequest {}).await.unwrap();
    leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap();

    try_join_all((1..COUNT).map(|_| client.lease_grant(0, 1000))).await.unwrap();
    client.key("k".repeat(40_000)).put_with_lease("", id).await.unwrap();

    let [mut lister, mut reader] = [leases.clone(), leases.clone()];
    let meanwhile = async {
        until("both wait", async || budget.memory.waiting(Queued::Reads) == 2).await;
        leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await.unwrap();
        drop(others);
    };
    let with_keys = reader.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true });
    let (list, lease, ()) = tokio::join!(lister.lease_leases(LeaseLeasesRequest {}), with_keys, meanwhile);
    assert_eq!(list.unwrap().into_inner().leases.len(), COUNT);
    assert_eq!(lease.unwrap().into_inner().keys.len(), 1);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn write_that_lists_keys_waits_before_it_is_applied() {
    let (_dir, server, budget) = start(|_| {}).await;
    for part in [Buffer::Queued(Queued::Results), Buffer::Unencoded] {
        let mut kv = fill(&server).await;
        let others = budget.memory.charge(part, MEMORY_LIMIT_MIN);
        let delete = DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::prefix("key") };
        let txn = TxnRequest::new().then(PutRequest::new("0", "")).then(everything());

        let [mut deleter, mut writer] = [kv.clone(), kv.clone()];
        let meanwhile = async {
            until("both wait", async || budget.memory.waiting(Queued::Results) == 2).await;
            let one = DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::key("key00") };
            assert_eq!(kv.delete_range(one).await.unwrap().into_inner().deleted, 1);
            drop(others);
        };

        let (deleted, written, ()) = tokio::join!(deleter.delete_range(delete), writer.txn(txn), meanwhile);
        assert_eq!(deleted.unwrap().into_inner().prev_kvs.len(), 19);
        assert!(written.unwrap().into_inner().succeeded);
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn read_without_room_to_wait_is_refused_and_reported() {
    let (_dir, server, budget) = start(|_| {}).await;
    let mut kv = fill(&server).await;
    kv.range(everything()).await.unwrap();
    assert!(!status_page(&server).await.contains("memory-pressure"));

    let others = [Part::from(Queued::Reads), Standing::Requests.into()].map(|part| budget.memory.charge(part, MEMORY_LIMIT_MIN));
    assert_eq!(kv.range(everything()).await.unwrap_err().code(), tonic::Code::Unavailable);
    drop(others);
    until("health warns", async || status_page(&server).await.contains("memory-pressure")).await;
    assert!(server.metrics().text().contains("quorate_requests_refused_total{reason=\"reads\"} 1\n"));
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn large_reads_are_served_while_memory_is_scarce() {
    let (_dir, server, budget) = start(|_| {}).await;
    let mut kv = fill(&server).await;
    for request in [everything(), RangeRequest { sort_order: 2, ..everything() }] {
        let all = kv.range(request.clone()).await.unwrap().into_inner().kvs;
        assert_eq!(all.len(), 20);

        let _others = budget.memory.charge(Queued::Reads, budget.memory.limit(Queued::Reads) / 4 * 3);
        assert!(kv.range(request).await.unwrap().into_inner().kvs == all);
    }
    until("no read is counted", async || budget.memory.total(&[Queued::Reads, Queued::HugeReads]) == 0).await;
    server.shutdown().await.unwrap();
}

/// In unit tests, a few hundred keys are too many for a scan.
#[tokio::test]
async fn long_lists_are_walked_at_their_revision() {
    const KEYS: usize = 300;
    let (_dir, server, _) = start(|_| {}).await;
    let mut kv = KvClient::new(connect(server.client_addrs()[0]));
    let key = |number: usize| format!("key{number:03}");
    let put = |number| RequestOp::from(PutRequest { key: key(number).into(), value: "value".into(), ..PutRequest::default() });
    let mut revision = 0;
    for first in (0..KEYS).step_by(100) {
        let written = kv.txn(TxnRequest { success: (first..first + 100).map(put).collect(), ..TxnRequest::default() }).await.unwrap();
        revision = written.into_inner().header.unwrap().revision;
    }

    for (limit, keys_only, revision) in [(0, false, 0), (250, true, 0), (0, false, revision), (250, false, revision)] {
        if revision > 0 {
            kv.delete_range(DeleteRangeRequest::prefix("key")).await.unwrap();
        }
        let request = RangeRequest { limit, keys_only, revision, ..RangeRequest::prefix("key") };
        let list = kv.range(request.clone()).await.unwrap().into_inner();
        assert_eq!((list.count, list.more), (KEYS as i64, limit > 0));

        let pairs = list.kvs.iter().map(|pair| pair.decode().unwrap()).map(|pair| (pair.key, pair.value.is_empty()));
        let expected = (0..if limit > 0 { limit as usize } else { KEYS }).map(|number| (key(number).into(), keys_only));
        assert!(pairs.eq(expected));

        let mut chunks = kv.range_stream(request).await.unwrap().into_inner();
        let mut streamed = Vec::new();
        while let Some(chunk) = chunks.message().await.unwrap() {
            streamed.extend(chunk.range_response.unwrap().kvs);
        }
        assert!(streamed == list.kvs);
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn full_memory_stops_puts_until_a_delete_is_compacted() {
    let memory = ClientMemory::new(MEMORY_LIMIT_MIN).with_ceiling(Some(Ceiling::new(4 << 20, 0, 0)));
    let (_dir, server, budget) = start(|budget| budget.memory = memory.into()).await;
    let client = server.client();
    let put = async |number: usize| client.key(format!("{number}/{}", "k".repeat(100_000))).put("value").await;
    let mut written = 0;
    while put(written).await.is_ok() {
        written += 1;
        assert!(written < 100, "the keys have no bound");
    }
    assert!(matches!(put(written).await, Err(crate::Error::Apply(crate::error::ApplyError::NoSpace))));
    assert!(budget.memory.is_low());
    assert!(status_page(&server).await.contains("The memory for keys, revisions and leases is used up"));

    let deleted = client.delete_with(DeleteRangeRequest::prefix("")).await.unwrap();
    client.compact(deleted.header.unwrap().revision).await.unwrap();
    until("the alarm is disarmed", async || put(written).await.is_ok()).await;
    // These need the memory of the keys that were deleted at the compacted revision.
    for number in written + 1..written * 7 / 4 {
        put(number).await.unwrap();
    }
    server.shutdown().await.unwrap();
}
