//! The operations whose cost is measured, and the data that they need. Each checks its result, and returns the CPU seconds of the processes
//! that it has started.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::certificates::{Ca, Signed};
use harness::ports::free_port;
use harness::{Kind, Member, Process, TlsClient, Usage, retry};
use prost::Message;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, MemberAddRequest, MemberAddResponse, MemberRemoveRequest, PutRequest, PutResponse, RangeRequest,
    RangeResponse, SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::cpu_when_idle;
use crate::requests::{COMPACT, PUT, RANGE, SNAPSHOT, STATUS, TXN, WATCH, value};
use crate::wire::{Channel, Result, frame, within};

const HASH_KV: &str = "/etcdserverpb.Maintenance/HashKV";
const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";

/// The time limit of an operation that waits for a member, and the interval at which it polls.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);

/// Puts in one Txn while data is loaded; with large values, more would exceed the size limit of a request.
const FILL_BATCH: usize = 50;
const PUTS_IN_FLIGHT: usize = 16;
const STREAMS_PER_CONNECTION: usize = 100;
const PAGE_KEYS: i64 = 500;

/// More than the 5000 entries that etcd keeps in its log after a snapshot.
const LOG_ENTRIES: usize = 5500;

/// HTTP/2's preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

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

/// Writes each of a thousand keys in turn, in a revision of its own.
async fn write_revisions(member: &Member, revisions: usize, in_flight: usize) -> Result<()> {
    let channel = Channel::connect(&member.url()).await?;
    let value = value(256);
    let puts = (0..revisions).map(|number| {
        let mut channel = channel.clone();
        let request = PutRequest::new(key("other/", number % 1000), &value);
        async move { channel.call::<()>(PUT, &request).await }
    });
    stream::iter(puts).buffer_unordered(in_flight).try_collect().await
}

/// Writes until the log no longer reaches back to the data.
pub async fn outgrow_log(member: &Member) -> Result<()> {
    write_revisions(member, LOG_ENTRIES, PUTS_IN_FLIGHT).await
}

pub async fn compact(member: &Member) -> Result<f64> {
    let revision = advance(member).await?;
    call::<()>(member, COMPACT, &CompactionRequest { revision, physical: true }).await?;
    Ok(0.0)
}

pub async fn hash(member: &Member) -> Result<f64> {
    // The hash at the revision of a compaction is cached.
    let revision = advance(member).await?;
    call::<()>(member, HASH_KV, &HashKvRequest { revision }).await?;
    Ok(0.0)
}

pub async fn list(member: &Member, prefix: &str, keys: usize) -> Result<f64> {
    let channel = tonic::transport::Channel::from_shared(member.url())?.connect().await?;
    let response = KvClient::new(channel).max_decoding_message_size(usize::MAX).range(RangeRequest::prefix(prefix)).await?;
    check_count(response.into_inner().kvs.len(), keys)
}

/// Lists at one revision, while the store moves on by one write.
pub async fn list_in_pages(member: &Member, prefix: &str, keys: usize) -> Result<f64> {
    let revision = advance(member).await? - 1;
    let mut channel = Channel::connect(&member.url()).await?;
    let mut request = RangeRequest { limit: PAGE_KEYS, revision, ..RangeRequest::prefix(prefix) };
    let mut listed = 0;
    loop {
        let page: RangeResponse = channel.call(RANGE, &request).await?;
        check_count(listed + usize::try_from(page.count)?, keys)?;
        listed += page.kvs.len();
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return check_count(listed, keys) };
        request.key = [last.view()?.key, b"\0"].concat().into();
    }
}

fn check_count(found: usize, expected: usize) -> Result<f64> {
    if found == expected { Ok(0.0) } else { Err(format!("{found} keys were found instead of {expected}").into()) }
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

/// Writes to other keys, followed by one write to the key of each stream.
pub struct History {
    streams: usize,
    start_revision: i64,
}

impl History {
    pub async fn write(member: &Member, streams: usize, other_writes: usize) -> Result<History> {
        let start_revision = advance(member).await? + 1;
        write_revisions(member, other_writes, 4 * PUTS_IN_FLIGHT).await?;
        fill(member, "own/", streams, 20).await?;
        Ok(History { streams, start_revision })
    }

    /// Opens all streams at once, and waits until each has its event.
    pub async fn resume(&self, member: &Member) -> Result<f64> {
        let channels = Channel::connect_all(&[member.url()], self.streams.div_ceil(STREAMS_PER_CONNECTION)).await?;
        let streams = channels.iter().cycle().take(self.streams).enumerate().map(|(number, channel)| self.watch(channel.clone(), number));
        within(TIMEOUT, "resume", try_join_all(streams)).await?;
        Ok(0.0)
    }

    async fn watch(&self, mut channel: Channel, number: usize) -> Result<()> {
        let create = WatchCreateRequest { key: key("own/", number).into(), start_revision: self.start_revision, ..Default::default() };
        let (mut requests, mut responses) = channel.open(WATCH).await?;
        requests.send_data(frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }), false)?;
        while WatchResponse::decode(responses.next().await?.ok_or("a watch stream has ended")?)?.events.is_empty() {}
        Ok(())
    }
}

/// A bundle of CAs, and a certificate from the last of them.
pub struct Certificates {
    bundle: String,
    ca: Ca,
    signed: Signed,
}

impl Certificates {
    pub fn new(cas: usize) -> Certificates {
        let ca = Ca::new("the issuer");
        let bundle = (1..cas).map(|number| Ca::new(&format!("CA {number}")).pem).chain([ca.pem.clone()]).collect();
        Certificates { bundle, signed: ca.sign("member", &["localhost"]), ca }
    }

    /// Gives a stopped member a second client port, which requires a certificate.
    pub fn configure(&self, member: &mut Member, dir: &Path) -> Result<()> {
        let (cert, key) = self.signed.write(dir, "member");
        let bundle = dir.join("bundle.crt");
        std::fs::write(&bundle, &self.bundle)?;
        for (flag, file) in [("cert-file", cert), ("key-file", key), ("trusted-ca-file", bundle)] {
            member.add_flag(format!("--{flag}={}", file.display()));
        }
        member.tls_port = free_port();
        member.add_flag("--client-cert-auth");
        member.add_flag(format!("--listen-client-urls={},{}", member.url(), member.tls_url()));
        Ok(())
    }

    pub async fn shake_hands(&self, member: &Member) -> Result<f64> {
        // A new client has no session to resume.
        let client = TlsClient::new((Ipv4Addr::LOCALHOST, member.tls_port).into(), &self.ca, Some(&self.signed));
        let mut stream = client.connect("h2").await?;
        // With TLS 1.3, only a response shows that the server has accepted the certificate.
        stream.write_all(PREFACE).await?;
        stream.read_u8().await?;
        Ok(0.0)
    }
}
