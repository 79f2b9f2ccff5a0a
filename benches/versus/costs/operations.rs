//! The operations whose cost is measured, and the data that they need. Each checks its result, and returns the CPU seconds of the processes
//! that it has started.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use harness::{Kind, Member, Process, Usage, retry};
use prost::Message;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::{
    CompactionRequest, MemberAddRequest, MemberAddResponse, MemberRemoveRequest, PutRequest, PutResponse, RangeRequest, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse, TxnRequest,
};

use super::cpu_when_idle;
use crate::requests::{COMPACT, PUT, SNAPSHOT, STATUS, TXN, value};
use crate::wire::{Channel, Result, frame, within};

const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";

/// The time limit of an operation that waits for a member, and the interval at which it polls.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);

/// Puts in one Txn while data is loaded; with large values, more would exceed the size limit of a request.
const FILL_BATCH: usize = 50;
const PUTS_IN_FLIGHT: usize = 16;

/// More than the 5000 entries that etcd keeps in its log after a snapshot.
const LOG_ENTRIES: usize = 5500;

async fn call<A: Message + Default>(member: &Member, method: &str, request: &impl Message) -> Result<A> {
    within(TIMEOUT, method, async { Channel::connect(&member.url()).await?.call(method, request).await }).await
}

fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:08}")
}

pub async fn fill(member: &Member, prefix: &str, keys: usize, value_bytes: usize) -> Result<()> {
    let mut channel = Channel::connect(&member.url()).await?;
    let value = value(value_bytes);
    for first in (0..keys).step_by(FILL_BATCH) {
        let puts = (first..keys.min(first + FILL_BATCH)).map(|number| PutRequest::new(key(prefix, number), &value));
        channel.call::<()>(TXN, &puts.fold(TxnRequest::new(), |txn, put| txn.then(put))).await?;
    }
    Ok(())
}

/// Makes one small write, and returns its revision.
async fn advance(member: &Member) -> Result<i64> {
    let response: PutResponse = call(member, PUT, &PutRequest::new("advance", "")).await?;
    Ok(response.header.ok_or("no header")?.revision)
}

/// Writes until the log no longer reaches back to the data.
pub async fn outgrow_log(member: &Member) -> Result<()> {
    let channel = Channel::connect(&member.url()).await?;
    let value = value(256);
    let puts = (0..LOG_ENTRIES).map(|number| {
        let mut channel = channel.clone();
        let request = PutRequest::new(key("other/", number % 1000), &value);
        async move { channel.call::<()>(PUT, &request).await }
    });
    stream::iter(puts).buffer_unordered(PUTS_IN_FLIGHT).try_collect().await
}

pub async fn compact(member: &Member) -> Result<f64> {
    let revision = advance(member).await?;
    call::<()>(member, COMPACT, &CompactionRequest { revision, physical: true }).await?;
    Ok(0.0)
}

/// Reads all keys once, and checks their number.
pub async fn list(member: &Member, prefix: &str, keys: usize) -> Result<()> {
    let channel = tonic::transport::Channel::from_shared(member.url())?.connect().await?;
    let response = KvClient::new(channel).max_decoding_message_size(usize::MAX).range(RangeRequest::prefix(prefix)).await?;
    let found = response.into_inner().kvs.len();
    if found == keys { Ok(()) } else { Err(format!("{found} keys were found instead of {keys}").into()) }
}

pub async fn save(member: &Member, file: &mut impl Write) -> Result<f64> {
    let (mut requests, mut responses) = Channel::connect(&member.url()).await?.open(SNAPSHOT).await?;
    requests.send_data(frame(&SnapshotRequest::default()), true)?;
    while let Some(response) = responses.next().await? {
        file.write_all(&SnapshotResponse::decode(response)?.blob)?;
    }
    Ok(0.0)
}

pub async fn restore(kind: &Kind, file: &Path, dir: &Path) -> Result<f64> {
    let mut command = Command::new(if kind.is_etcd() { kind.program().with_file_name("etcdutl") } else { kind.program().into() });
    command.args(if kind.is_etcd() { ["snapshot", "restore"] } else { ["restore", "--bump-revision=0"] });
    let mut process = Process::silent(command.arg("--data-dir").arg(dir.join("data")).arg(file));
    loop {
        // The kernel forgets a process once its status has been read.
        let cpu_s = Usage::of(process.id())?.cpu_s;
        match process.exit_status() {
            Some(status) if status.success() => return Ok(cpu_s),
            Some(status) => return Err(format!("{command:?}: {status}").into()),
            None => tokio::time::sleep(POLL).await,
        }
    }
}

/// Adds `joiner` as a learner, waits until it has caught up, and removes it again.
pub async fn join(leader: &Member, joiner: &mut Member) -> Result<f64> {
    let revision = advance(leader).await?;
    let add = MemberAddRequest { peer_urls: vec![joiner.peer_url().into()], is_learner: true };
    let added: MemberAddResponse = retry(TIMEOUT, POLL, async || call(leader, MEMBER_ADD, &add).await).await?;
    joiner.name = "joiner".into();
    joiner.add_flag(format!("--initial-cluster={}={},joiner={}", leader.name, leader.peer_url(), joiner.peer_url()));
    joiner.add_flag("--initial-cluster-state=existing");
    joiner.spawn();

    let has_caught_up = async || -> Result<()> {
        let status: StatusResponse = call(joiner, STATUS, &StatusRequest {}).await?;
        if status.header.is_some_and(|header| header.revision >= revision) { Ok(()) } else { Err("the new member is behind".into()) }
    };
    // After a snapshot, etcd 3.7 answers no call until it has applied another entry.
    let keep_writing = async {
        while advance(leader).await.is_ok() {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::select! {
        caught_up = retry(TIMEOUT, POLL, has_caught_up) => caught_up?,
        () = keep_writing => return Err("the leader has refused a write".into()),
    }
    let cpu_s = cpu_when_idle(joiner).await?;
    if !["with a snapshot", "applied snapshot"].iter().any(|line| joiner.log().contains(line)) {
        return Err("the new member has caught up without a snapshot".into());
    }

    joiner.kill();
    let remove = MemberRemoveRequest { id: added.member.ok_or("no member was added")?.id };
    retry(TIMEOUT, POLL, async || call::<()>(leader, MEMBER_REMOVE, &remove).await).await?;
    Ok(cpu_s)
}
