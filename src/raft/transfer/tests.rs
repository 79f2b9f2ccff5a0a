//! Transfers to and from a member with scripted replies, over an in-memory pipe and with a paused clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use openraft::network::{NetSnapshot, RPCOption};
use openraft::storage::RaftStateMachine;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tonic::{Code, Status};

use super::build::tests::{apply, commands, open, open_on, tempdir};
use super::fetch::FetchError;
use crate::net::channel::ChannelConnector;
use crate::net::peer::frame::{Decoder, Header, kind};
use crate::net::peer::{Handler, Method, PeerKeys, Transport};
use crate::net::tls::ClientCertificate;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use crate::proto::internal::{LogId, Member, command::Op};
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{GetSnapshotResponse, InstallSnapshotResponse, PutSnapshotResponse};
use crate::proto::stream::{Failure, Hello, Lane};
use crate::raft::apply::Applier;
use crate::raft::machine::StateMachine;
use crate::raft::network::{MemberClient, Network};
use crate::raft::{Vote, vote_to_proto};
use crate::storage::dir::Identity;
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::util::checksum::crc32c;
use crate::util::sync::lock;

const CLUSTER: u64 = 9;
const LOCAL: u64 = 1;
const REMOTE: u64 = 2;

/// Long enough that the scripted member need not answer pings.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(600);

struct AdmitsAll;

impl Handler for AdmitsAll {
    fn admit(&self, _: &Hello) -> Result<(), Status> {
        Ok(())
    }

    fn check_passes(&self, _: &Hello) -> Result<(), Status> {
        Ok(())
    }

    fn keys(&self) -> PeerKeys {
        PeerKeys::default()
    }

    fn check_certificate(&self, _: &Hello, _: &ClientCertificate) -> Result<(), Status> {
        Ok(())
    }

    fn complete(&self, _: &mut Hello) {}

    fn serve(&self, _: Method, _: Bytes) -> BoxFuture<'static, Result<Bytes, Status>> {
        unreachable!("the scripted member makes no calls")
    }

    fn refused(&self, _: u64, _: &str) {}
}

/// The kind and the message of a frame.
type Frame = (u8, Vec<u8>);

fn reply(message: impl Message) -> Frame {
    (kind::REPLY, message.encode_to_vec())
}

async fn write_frame(socket: &mut DuplexStream, id: u32, (kind, message): Frame) {
    let mut bytes = BytesMut::new();
    Header { id, ..Header::of(kind) }.put_encoded(&message, &mut bytes);
    socket.write_all(&bytes).await.unwrap();
}

/// Skips to the next frame of this kind. `None` at the end of the stream.
async fn read_frame(socket: &mut DuplexStream, decoder: &mut Decoder, kind: u8) -> Option<(u32, Bytes)> {
    loop {
        match decoder.next(usize::MAX).unwrap() {
            Some((header, message)) if header.kind == kind => return Some((header.id, message)),
            None if socket.read_buf(decoder.buffer()).await.unwrap() == 0 => return None,
            _ => {}
        }
    }
}

/// A client of a member that answers its calls with `replies`, in order. Also returns the requests that the member has received.
async fn scripted(machine: Option<Arc<StateMachine>>, replies: Vec<Frame>) -> (MemberClient, Arc<Mutex<Vec<Bytes>>>) {
    let identity = Identity { cluster_id: CLUSTER, member_id: LOCAL, name: String::new(), joined: false, incarnation: 0 };
    let transport = Transport::new(identity, Arc::default(), Arc::default(), ChannelConnector::for_peers(None, None), ELECTION_TIMEOUT);
    transport.start(AdmitsAll);
    let client = Network::new(transport.clone(), machine, ELECTION_TIMEOUT).client(REMOTE, &Member::default());

    let (near, mut far) = duplex(1 << 20);
    tokio::spawn(async move { transport.accept(Box::new(near), None).await });
    let hello = Hello { cluster: CLUSTER, from: REMOTE, to: LOCAL, lane: Lane::Bulk.into(), ..Hello::default() };
    write_frame(&mut far, 0, (kind::HELLO, hello.encode_to_vec())).await;
    let mut decoder = Decoder::default();
    read_frame(&mut far, &mut decoder, kind::HELLO).await.unwrap();

    let requests = Arc::new(Mutex::new(Vec::new()));
    let received = requests.clone();
    tokio::spawn(async move {
        let mut replies = replies.into_iter();
        while let Some((id, request)) = read_frame(&mut far, &mut decoder, kind::CALL).await {
            lock(&received).push(request);
            write_frame(&mut far, id, replies.next().expect("a call follows the last reply")).await;
        }
    });
    (client, requests)
}

/// A state whose snapshot fits into one chunk.
fn small_state() -> Arc<StateMachine> {
    let machine = open_on(Arc::new(Mem::new()), HistoryOptions::default());
    apply(&machine, [EntryPayload::Blank]);
    machine
}

fn has(bytes: u64) -> Frame {
    reply(PutSnapshotResponse { have: bytes, ..PutSnapshotResponse::default() })
}

fn installed(outcome: Option<Outcome>) -> Frame {
    reply(InstallSnapshotResponse { outcome })
}

/// Sends a snapshot to a member that accepts the initial probe, and then answers with `replies`. Also returns the requests after the probe.
async fn send(replies: &[Frame]) -> (Result<Vote, Status>, Vec<Bytes>) {
    let machine = small_state();
    let (client, requests) = scripted(None, [&[has(0)][..], replies].concat()).await;
    let sent = client.send_snapshot(&Vote::new_committed(2, LOCAL), machine.begin_snapshot().unwrap()).await;
    let requests = lock(&requests).split_off(1);
    (sent, requests)
}

#[tokio::test(start_paused = true)]
async fn damaged_or_refused_chunk_is_sent_again() {
    let vote = Vote::new_committed(3, REMOTE);
    let refused = reply(PutSnapshotResponse { refused: "the disk is full".into(), ..PutSnapshotResponse::default() });
    let (sent, requests) = send(&[has(0), refused, has(u64::MAX), installed(Some(Outcome::Vote(vote_to_proto(&vote))))]).await;
    assert_eq!(sent.unwrap(), vote);
    assert_eq!(requests.len(), 4);
    assert_eq!(requests[0], requests[1]);
    assert_eq!(requests[0], requests[2]);
}

#[tokio::test(start_paused = true)]
async fn sending_ends_at_a_failure_that_no_retry_can_fix() {
    let rejected = Failure { code: Code::FailedPrecondition.into(), message: "another cluster".into(), unserved: true };
    let cases = [
        (vec![(kind::FAILURE, rejected.encode_to_vec())], "another cluster"),
        (vec![has(1)], "the member has 1 bytes of the snapshot instead of 0"),
        (vec![has(u64::MAX), installed(Some(Outcome::Refused("the file is damaged".into())))], "the file is damaged"),
        (vec![has(u64::MAX), installed(None)], "the response has no outcome"),
    ];
    for (replies, expected) in cases {
        let (sent, requests) = send(&replies).await;
        assert_eq!(sent.unwrap_err().message(), expected);
        assert_eq!(requests.len(), replies.len(), "{expected}");
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_or_halted_state_is_not_sent() {
    let corrupt = small_state();
    let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id: LOCAL, alarm: AlarmType::Corrupt.into() };
    apply(&corrupt, [commands([Op::Alarm(alarm)])]);

    let dir = tempdir();
    let halted = open(dir.path());
    apply(&halted, [EntryPayload::Blank]);
    halted.discard().await.unwrap();

    for (machine, expected) in [(corrupt, "sends no snapshots"), (halted, "has no content")] {
        // An error here would stop Raft.
        let snapshot = Applier { machine: machine.clone() }.get_current_snapshot().await.unwrap().unwrap();
        let (mut client, requests) = scripted(Some(machine), Vec::new()).await;
        let sent = client.full_snapshot(Vote::new_committed(2, LOCAL), snapshot, std::future::pending(), RPCOption::new(ELECTION_TIMEOUT));
        let error = sent.await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(lock(&requests).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_retries_damaged_chunks_and_refuses_an_old_snapshot() {
    let chunk = |index: Option<u64>, flipped: u32| {
        let last = index.map(|index| LogId { term: 2, index });
        reply(GetSnapshotResponse { bytes: "chunk".into(), crc32c: crc32c(b"chunk") ^ flipped, end: true, last, refused: String::new() })
    };
    let cases = [
        (vec![chunk(Some(5), 1), chunk(Some(5), 0)], None),
        (vec![chunk(Some(5), 1); 6], Some("a snapshot chunk failed its checksum")),
        (vec![chunk(Some(4), 0)], Some("the peer's snapshot ends at index 4; index 5 is required")),
        (vec![chunk(None, 0)], Some("the peer's snapshot lacks its last log id")),
    ];
    for (replies, expected) in cases {
        let calls = replies.len();
        let (client, requests) = scripted(None, replies).await;
        let failure = client.verify_snapshot(5).await.err().map(|error| match error {
            FetchError::Remote(why) => why,
            FetchError::Local(error) => panic!("{error}"),
        });
        assert_eq!(failure.as_deref(), expected);
        assert_eq!(lock(&requests).len(), calls, "{expected:?}");
    }
}
