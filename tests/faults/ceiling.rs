//! Every kind of work at the largest state that a memory limit admits. The harness fails a test whose member outgrows its container.
//!
//! The tests print the peak of each step. `QUORATE_CEILING_LIMIT_MIB` (default 128) sets the limit, and `QUORATE_CEILING_KEYS` stops the
//! filling early.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use harness::build::{blob, delete, put, range, txn, watch};
use harness::pb::kv_client::KvClient;
use harness::pb::lease_client::LeaseClient;
use harness::pb::maintenance_client::MaintenanceClient;
use harness::pb::request_op::Request;
use harness::pb::response_op::Response;
use harness::pb::{
    DefragmentRequest, HashKvRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, WatchCreateRequest,
};
use harness::watch::Watch;
use harness::{Client, Cluster, Member, Process, binary, eventually, http1, until_logged, until_within};
use tonic::transport::{Channel, Endpoint};

const MIB: usize = 1 << 20;
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The puts of one Txn.
const BATCH: usize = 1000;

fn limit_mib() -> usize {
    harness::setting("QUORATE_CEILING_LIMIT_MIB").map_or(128, |mib| mib as usize)
}

/// Members as the chart sets them up, with a flag in place of the cgroup.
fn cluster(size: usize) -> Cluster {
    let builder = Cluster::builder(binary()).size(size).flag(format!("--max-txn-ops={BATCH}")).flag("--election-timeout=3000");
    builder.flag(format!("--memory-limit={}Mi", limit_mib())).flag(format!("--memory-ceiling={}Mi", limit_mib() * 5 / 4)).build()
}

async fn start(cluster: &mut Cluster) {
    cluster.iter_mut().for_each(Member::spawn);
    cluster.wait_until_ready().await;
}

fn kv(member: &Member) -> KvClient<Channel> {
    KvClient::new(member.client().channel()).max_decoding_message_size(usize::MAX)
}

/// A key of 40 bytes.
fn key(number: usize) -> String {
    format!("/{number:039}")
}

/// Prints the highest memory of any member since the previous step.
fn finish_step(cluster: &Cluster, step: &str) {
    let peak = cluster.iter().filter_map(|member| member.process().take_peak_memory()).max().unwrap();
    println!("{step}: {} MiB", peak >> 20);
}

/// Makes the puts that `put_of` returns for 0, 1, 2 and so on, until the store refuses them. Returns their number.
async fn fill(member: &Member, put_of: impl Fn(usize) -> PutRequest) -> usize {
    let puts_max = harness::setting("QUORATE_CEILING_KEYS").map_or(usize::MAX, |puts| puts as usize);
    let mut kv = kv(member);
    let mut written = 0;
    while written < puts_max {
        let puts = (written..written + BATCH).map(|number| RequestOp { request: Some(Request::RequestPut(put_of(number))) });
        match kv.txn(txn(puts)).await {
            Ok(_) => written += BATCH,
            Err(status) if status.message().contains("database space exceeded") => break,
            Err(status) => panic!("a write failed after {written} puts: {status}"),
        }
    }
    written
}

/// Updates [`BATCH`] keys many times. These entries are quick to receive but slow to apply, and much larger decoded than stored.
async fn write_long_log(member: &Member) {
    let update = txn((0..BATCH).map(|number| RequestOp { request: Some(Request::RequestPut(put(&key(number), "value"))) }));
    for _ in 0..1000 {
        kv(member).txn(update.clone()).await.unwrap();
    }
}

/// The number of keys that this member has, and its revision.
async fn count(member: &Member) -> Result<(usize, i64), tonic::Status> {
    let response = kv(member).range(RangeRequest { count_only: true, ..range("/", "0") }).await?.into_inner();
    Ok((response.count as usize, response.header.unwrap().revision))
}

/// Waits until all members have this many keys, and returns the revision.
async fn until_all_have(cluster: &Cluster, keys: usize) -> i64 {
    let mut revision = 0;
    for member in cluster.iter() {
        let (found, at) = eventually("a count", STEP_TIMEOUT, async || count(member).await).await;
        assert_eq!(found, keys);
        revision = at;
    }
    revision
}

/// Compacts the whole history, which must end a NOSPACE alarm.
async fn compact_and_write(cluster: &Cluster, revision: i64) {
    cluster[0].client().compact(revision).await.unwrap();
    eventually("a put", STEP_TIMEOUT, async || cluster[0].client().put("room", "again").await).await;
    finish_step(cluster, "compaction");
}

async fn restart(cluster: &mut Cluster, keys: usize) {
    cluster.iter_mut().for_each(Member::kill);
    cluster.iter_mut().for_each(Member::spawn);
    until_all_have(cluster, keys).await;
    finish_step(cluster, "restart");
}

/// Starts a single member that ships its log at this interval, and restores itself if it is empty.
async fn backed_up_cluster(interval: &str) -> Cluster {
    let mut cluster = cluster(1);
    let store = cluster.path("backups");
    std::fs::create_dir(&store).unwrap();
    cluster[0].add_flag(format!("--backup-store={}", store.display()));
    for flag in [&format!("--backup-continuous={interval}"), "--initial-cluster-state=auto", "--restore=auto"] {
        cluster[0].add_flag(flag);
    }
    start(&mut cluster).await;
    cluster
}

/// Waits until the backup store has the current revision, which has this many keys.
async fn until_saved(cluster: &Cluster, keys: usize) {
    let saved = format!("\nquorate_backup_saved_revision {}\n", until_all_have(cluster, keys).await);
    let metrics = || http1::request(cluster[0].client().address(), &http1::get("/metrics"), "").unwrap().body;
    until_within("the last write is saved", STEP_TIMEOUT, async || metrics().contains(&saved)).await;
}

async fn restore(mut cluster: Cluster, keys: usize) {
    cluster[0].kill();
    std::fs::remove_dir_all(cluster[0].data_dir()).unwrap();
    cluster[0].spawn();
    until_all_have(&cluster, keys).await;
    finish_step(&cluster, "restore");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn full_store_is_read_copied_and_deleted() {
    let mut cluster = cluster(3);
    start(&mut cluster).await;
    let (leader, followers) = cluster.roles().await;
    let keys = fill(&cluster[leader], |number| put(&key(number), "value")).await;
    until_all_have(&cluster, keys).await;
    finish_step(&cluster, &format!("{keys} keys"));

    for keys_only in [true, false] {
        let list = kv(&cluster[leader]).range(RangeRequest { keys_only, ..range("/", "0") }).await.unwrap();
        assert_eq!(list.get_ref().kvs.len(), keys);
    }
    finish_step(&cluster, "lists");

    let mut maintenance = MaintenanceClient::new(cluster[leader].client().channel());
    maintenance.hash_kv(HashKvRequest::default()).await.unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
    finish_step(&cluster, "hash and defragmentation");
    cluster[leader].client().snapshot().await.unwrap();
    finish_step(&cluster, "snapshot for a client");

    cluster.replace(followers[0]).await;
    until_all_have(&cluster, keys).await;
    finish_step(&cluster, "snapshot for a new member");
    restart(&mut cluster, keys).await;

    let mut watch = Watch::confirmed(cluster[0].client().channel(), watch("/", "0", 0), false).await;
    assert_eq!(kv(&cluster[0]).delete_range(delete("/", "0")).await.unwrap().get_ref().deleted as usize, keys);
    assert_eq!(watch.answers.message().await.unwrap().unwrap().events.len(), keys);
    let revision = until_all_have(&cluster, 0).await;
    finish_step(&cluster, "delete");
    restart(&mut cluster, 0).await;
    compact_and_write(&cluster, revision).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lagging_member_replaces_a_full_store() {
    let mut cluster = cluster(3);
    start(&mut cluster).await;
    let (leader, followers) = cluster.roles().await;
    let keys = fill(&cluster[leader], |number| put(&key(number), "value")).await;

    // Make room for the writes that push the lagging member's position out of the log.
    let kept = keys / 100 * 85;
    kv(&cluster[leader]).delete_range(delete(&key(kept), "0")).await.unwrap();
    compact_and_write(&cluster, until_all_have(&cluster, kept).await).await;
    cluster[followers[0]].stop().await;
    let value = blob(MIB);
    for _ in 0..600 {
        let client = cluster[leader].client();
        let revision = eventually("a put", STEP_TIMEOUT, async || client.put("large", value.clone()).await).await;
        client.compact(revision).await.unwrap();
    }

    cluster[followers[0]].spawn();
    until_all_have(&cluster, kept).await;
    until_logged("installed a snapshot", || cluster[followers[0]].log()).await;
    finish_step(&cluster, "snapshot for a lagging member");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lagging_member_applies_a_long_log() {
    let mut cluster = cluster(3);
    start(&mut cluster).await;
    let (leader, followers) = cluster.roles().await;
    cluster[followers[0]].stop().await;
    write_long_log(&cluster[leader]).await;

    cluster[followers[0]].spawn();
    until_all_have(&cluster, BATCH).await;
    assert!(!cluster[followers[0]].log().contains("installed a snapshot"));
    finish_step(&cluster, "log for a lagging member");
    restart(&mut cluster, BATCH).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lease_ends_with_all_keys() {
    let mut cluster = cluster(1);
    start(&mut cluster).await;
    let id = cluster[0].client().grant_lease(Duration::from_secs(3600)).await.unwrap();
    let keys = fill(&cluster[0], |number| PutRequest { lease: id, ..put(&key(number), "value") }).await;
    finish_step(&cluster, &format!("{keys} keys"));
    restart(&mut cluster, keys).await;

    let mut leases = LeaseClient::new(cluster[0].client().channel()).max_decoding_message_size(usize::MAX);
    assert_eq!(leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().get_ref().keys.len(), keys);
    finish_step(&cluster, "list of the lease's keys");

    // An expiry is the same command.
    leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
    let revision = until_all_have(&cluster, 0).await;
    finish_step(&cluster, "end of the lease");
    compact_and_write(&cluster, revision).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn history_ends_at_the_bound_after_a_warning() {
    const KEYS: usize = 2000;
    let mut cluster = cluster(1);
    start(&mut cluster).await;
    let updates = fill(&cluster[0], |number| put(&key(number % KEYS), "value")).await;
    finish_step(&cluster, &format!("{updates} updates"));

    // Another thread writes the log, so the line may follow the refusal.
    let alarm = "memory-ceiling leaves: raising the NOSPACE alarm";
    until_within("the alarm is logged", STEP_TIMEOUT, async || cluster[0].log().contains(alarm)).await;
    let log = cluster[0].log();
    assert!(log.find("leave little memory").unwrap() < log.find(alarm).unwrap());
    restart(&mut cluster, KEYS).await;
    compact_and_write(&cluster, until_all_have(&cluster, KEYS).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn full_store_is_backed_up_deleted_and_restored() {
    let cluster = backed_up_cluster("100ms").await;
    let keys = fill(&cluster[0], |number| put(&key(number), "value")).await;
    finish_step(&cluster, &format!("{keys} keys"));

    harness::run(Command::new(binary()).args(["backup", "save", "--endpoints", &cluster[0].url()]).arg(cluster.path("backups")));
    finish_step(&cluster, "backup");
    kv(&cluster[0]).delete_range(delete(&key(1), "0")).await.unwrap();
    until_saved(&cluster, 1).await;
    finish_step(&cluster, "delete");
    restore(cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn long_log_is_restored() {
    // With this interval, the segments reach their full size.
    let cluster = backed_up_cluster("5s").await;
    write_long_log(&cluster[0]).await;
    until_saved(&cluster, BATCH).await;
    finish_step(&cluster, "updates");
    restore(cluster, BATCH).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn watch_gets_previous_values_that_exceed_the_limit() {
    const VALUE_BYTES: usize = 10 << 10;
    let mut cluster = cluster(1);
    start(&mut cluster).await;
    let keys = limit_mib() * 3 / 2 * MIB / VALUE_BYTES;
    let value = blob(VALUE_BYTES);
    let write = async |number| _ = cluster[0].client().put(&key(number), value.clone()).await.unwrap();
    stream::iter(0..keys).for_each_concurrent(32, write).await;
    let revision = kv(&cluster[0]).delete_range(delete("/", "0")).await.unwrap().into_inner().header.unwrap().revision;

    for fragment in [false, true] {
        let request = WatchCreateRequest { prev_kv: true, fragment, ..watch("/", "0", revision) };
        let mut watch = Watch::confirmed(cluster[0].client().channel(), request, false).await;
        let mut previous: Vec<Bytes> = Vec::new();
        while previous.len() < keys {
            let events = watch.answers.message().await.unwrap().unwrap().events;
            previous.extend(events.iter().map(|event| event.prev_kv.as_ref().unwrap().decode().unwrap().value));
        }
        assert!(previous.iter().all(|found| *found == value));
        finish_step(&cluster, &format!("watch with fragment={fragment}"));
    }
}

/// Together their catch-up steps fill the memory for reads, and each needs more of it for the previous values.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn crowd_catches_up_over_a_large_delete() {
    const WATCHES: usize = 40;
    const KEYS: usize = 15_000;
    let mut cluster = cluster(1);
    start(&mut cluster).await;
    let value = blob(1000);
    let write = async |number| _ = cluster[0].client().put(&key(number), value.clone()).await.unwrap();
    stream::iter(0..KEYS).for_each_concurrent(32, write).await;
    let revision = kv(&cluster[0]).delete_range(delete("/", "0")).await.unwrap().into_inner().header.unwrap().revision;

    let catch_up = async |_| {
        let request = WatchCreateRequest { prev_kv: true, ..watch("/", "0", revision) };
        let mut watch = Watch::confirmed(cluster[0].client().reconnect().channel(), request, false).await;
        assert_eq!(watch.answers.message().await.unwrap().unwrap().events.len(), KEYS);
    };
    tokio::time::timeout(STEP_TIMEOUT, stream::iter(0..WATCHES).for_each_concurrent(None, catch_up)).await.unwrap();
    finish_step(&cluster, "watches");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn full_store_of_large_keys_is_deleted() {
    for key_bytes in [10_000, 100_000] {
        let mut cluster = cluster(1);
        start(&mut cluster).await;
        let mut keys = 0;
        while cluster[0].client().put(&format!("{}{}", key(keys), "k".repeat(key_bytes)), "").await.is_ok() {
            keys += 1;
        }

        let response = kv(&cluster[0]).delete_range(delete("/", "0")).await.unwrap().into_inner();
        assert_eq!(response.deleted as usize, keys);
        compact_and_write(&cluster, response.header.unwrap().revision).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn writes_through_all_members_return_large_results() {
    const KEYS: usize = 200;
    const WRITERS: usize = 12;
    let mut cluster = cluster(3);
    start(&mut cluster).await;
    let value = blob(100_000);
    for number in 0..KEYS {
        cluster[0].client().put(&key(number), value.clone()).await.unwrap();
    }

    let write = async |writer: usize| {
        let ops = [Request::RequestPut(put("writer", "")), Request::RequestRange(range("/", "0"))];
        let response = kv(&cluster[writer % 3]).txn(txn(ops.map(|op| RequestOp { request: Some(op) }))).await.unwrap().into_inner();
        assert!(matches!(&response.responses[1].response, Some(Response::ResponseRange(list)) if list.kvs.len() == KEYS));
    };
    stream::iter(0..3 * WRITERS).for_each_concurrent(WRITERS, write).await;
    finish_step(&cluster, "writes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn smaller_member_stops_the_writes_of_other_members_clients() {
    let mut cluster = Cluster::builder(binary()).size(3).flag(format!("--max-txn-ops={BATCH}")).flag("--election-timeout=3000").build();
    cluster[2].add_flag("--memory-limit=128Mi");
    cluster[2].add_flag("--memory-ceiling=160Mi");
    start(&mut cluster).await;

    let keys = fill(&cluster[0], |number| put(&key(number), "value")).await;
    until_all_have(&cluster, keys).await;
    until_logged("memory-ceiling leaves: raising the NOSPACE alarm", || cluster[2].log()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn proxy_serves_a_reader_beside_paused_watches_and_transfers() {
    const PAUSED: usize = 150;
    const VALUES: usize = 8;
    let cluster = Cluster::builder(binary()).size(1).start().await;
    let address = SocketAddr::from(([127, 0, 0, 1], harness::ports::free_port()));
    let mut command = Process::command(&binary());
    command.args(["grpc-proxy", "start", "--memory-limit=128Mi", "--endpoints", &cluster[0].url(), "--listen-addr", &address.to_string()]);
    let proxy = Process::logged(command.arg("--data-dir").arg(cluster.path("proxy")), &cluster.path("proxy.log"));
    eventually("the proxy answers", STEP_TIMEOUT, async || Client::at(address).put("up", "").await).await;

    // With the default window, a paused caller would still take in all events.
    let small_window = || Endpoint::from_shared(format!("http://{address}")).unwrap().initial_stream_window_size(65_535).connect_lazy();
    let mut paused = Vec::new();
    for _ in 0..PAUSED {
        paused.push(Watch::confirmed(small_window(), watch("/", "0", 0), false).await);
    }
    let mut reader = Watch::confirmed(Client::at(address).channel(), watch("/", "0", 0), false).await;
    for number in 0..VALUES {
        cluster[0].client().put(&key(number), blob(1_000_000)).await.unwrap();
    }
    let mut revisions = Vec::new();
    while revisions.len() < VALUES {
        let events = tokio::time::timeout(STEP_TIMEOUT, reader.answers.message()).await.unwrap().unwrap().unwrap().events;
        revisions.extend(events.iter().map(|event| event.kv.as_ref().unwrap().decode().unwrap().mod_revision));
    }
    assert_eq!(revisions, Vec::from_iter(revisions[0]..revisions[0] + VALUES as i64));
    println!("watches: {} MiB", proxy.take_peak_memory().unwrap() >> 20);
    drop(paused);

    let transfer = async |_| {
        let _paused = KvClient::new(small_window()).range_stream(range("/", "0")).await;
        std::future::pending().await
    };
    let _ = tokio::time::timeout(Duration::from_secs(5), stream::iter(0..PAUSED).for_each_concurrent(None, transfer)).await;
    println!("transfers: {} MiB", proxy.take_peak_memory().unwrap() >> 20);
}
