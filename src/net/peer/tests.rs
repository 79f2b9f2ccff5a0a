//! Tests of two transports that are connected by in-memory pipes, with a paused clock.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;
use tonic::Code;

use super::frame::{Decoder, Header, kind};
use super::handshake::Opened;
use super::*;
use crate::proto::peer::ReadIndexRequest;
use crate::proto::peer::{PutSnapshotRequest, PutSnapshotResponse};

const LIMIT: Duration = Duration::from_secs(3);

/// Responds to a snapshot chunk with its size, after `offset` milliseconds, and to all other calls with an empty message.
#[derive(Clone, Default)]
pub(super) struct Member {
    refuses: Arc<AtomicBool>,
    refusals: Arc<Mutex<Vec<String>>>,
}

impl Handler for Member {
    fn admit(&self, _: &Hello) -> Result<(), Status> {
        if self.refuses.load(Ordering::Relaxed) { Err(Status::failed_precondition("removed")) } else { Ok(()) }
    }

    fn check_certificate(&self, _: &Hello, _: &ClientCertificate) -> Result<(), Status> {
        Ok(())
    }

    fn check_passes(&self, _: &Hello) -> Result<(), Status> {
        Ok(())
    }

    fn keys(&self) -> PeerKeys {
        PeerKeys::default()
    }

    fn complete(&self, _: &mut Hello) {}

    fn serve(&self, _: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Status>> {
        Box::pin(async move {
            let request = PutSnapshotRequest::decode(request).unwrap();
            sleep(Duration::from_millis(request.offset)).await;
            Ok(PutSnapshotResponse { have: request.bytes.len() as u64, ..PutSnapshotResponse::default() }.encode_to_vec().into())
        })
    }

    fn refused(&self, _: u64, reason: &str) {
        lock(&self.refusals).push(reason.to_owned());
    }
}

struct Pair {
    transports: [Arc<Transport>; 2],
    members: [Member; 2],
    /// Member 0's link to member 1, and the reverse.
    links: [Arc<Link>; 2],
    is_cut: Arc<AtomicBool>,
}

pub(super) fn transport(id: u64, member: &Member) -> Arc<Transport> {
    let identity = Identity { cluster_id: 9, member_id: id, name: String::new(), joined: false, incarnation: 0 };
    let transport =
        Transport::new(identity, Arc::default(), Arc::default(), ChannelConnector::for_peers(None, None), Duration::from_secs(1));
    transport.start(member.clone());
    transport
}

/// A pipe that carries 10 kB in 100 ms each way, and nothing while it is cut.
fn slow_pipe(is_cut: &Arc<AtomicBool>) -> [DuplexStream; 2] {
    let (a, near) = duplex(10_000);
    let (b, far) = duplex(10_000);
    let near = tokio::io::split(near);
    let far = tokio::io::split(far);
    for (mut from, mut to) in [(near.0, far.1), (far.0, near.1)] {
        let is_cut = is_cut.clone();
        tokio::spawn(async move {
            let mut chunk = vec![0; 10_000];
            while let Ok(len @ 1..) = from.read(&mut chunk).await {
                sleep(Duration::from_micros(10 * len as u64)).await;
                if !is_cut.load(Ordering::Relaxed) && to.write_all(&chunk[..len]).await.is_err() {
                    break;
                }
            }
            let _ = to.shutdown().await;
        });
    }
    [a, b]
}

/// Two members with one stream per lane. Member 0 has dialed all the streams.
fn pair() -> Pair {
    let members = [Member::default(), Member::default()];
    let is_cut = Arc::default();
    let transports = [transport(0, &members[0]), transport(1, &members[1])];
    let links = [transports[0].link(1, &[]), transports[1].link(0, &[])];
    let pair = Pair { transports, members, links, is_cut };
    for lane in [Lane::Control, Lane::Log, Lane::Bulk] {
        pair.open(lane, 0, &pair.is_cut);
    }
    pair
}

impl Pair {
    /// The streams that the two members have closed, by reason.
    fn closed(&self) -> Vec<(CloseReason, u64)> {
        self.transports.iter().flat_map(|transport| transport.local.closed.counts()).collect()
    }

    /// Adds a stream that `dialer` has dialed.
    fn open(&self, lane: Lane, dialer: usize, is_cut: &Arc<AtomicBool>) {
        for (own, socket) in slow_pipe(is_cut).into_iter().enumerate() {
            let hello = self.transports[1 - own].local.hello(own as u64, lane);
            let opened = Opened { socket: Box::new(socket), decoder: Decoder::default(), hello };
            self.transports[own].local.spawn(self.links[own].attach(opened, own == dialer));
        }
    }
}

/// Starts a call on the bulk lane.
async fn start(link: &Arc<Link>, bytes: usize, handled_after_ms: u64) -> BoxFuture<'static, Result<u64, CallError>> {
    let request = PutSnapshotRequest { offset: handled_after_ms, bytes: vec![0; bytes].into(), ..PutSnapshotRequest::default() };
    let route = link.connect(Lane::Bulk).await.unwrap();
    route.call(Method::PutSnapshot, request, LIMIT).map(|response| Ok(response?.have)).boxed()
}

#[tokio::test(start_paused = true)]
async fn both_sides_call_over_the_same_stream() {
    let pair = pair();
    let forth = start(&pair.links[0], 3, 0).await;
    let back = start(&pair.links[1], 5, 0).await;
    assert_eq!((forth.await.unwrap(), back.await.unwrap()), (3, 5));
}

#[tokio::test(start_paused = true)]
async fn slow_transfer_outlasts_its_limit_and_delays_no_control_call() {
    let pair = pair();
    let began = Instant::now();
    let large = tokio::spawn(start(&pair.links[0], 2_000_000, 0).await);
    sleep(LIMIT).await;
    pair.links[0].call(Method::ReadIndex, ReadIndexRequest::default(), Duration::from_millis(50)).await.unwrap();
    assert_eq!(large.await.unwrap().unwrap(), 2_000_000);
    assert!(began.elapsed() > 5 * LIMIT);
    assert_eq!(pair.closed(), []);
}

#[tokio::test(start_paused = true)]
async fn late_handler_fails_its_call_but_not_the_stream() {
    let pair = pair();
    let late = start(&pair.links[0], 1, 60_000).await.await;
    assert!(matches!(late, Err(CallError::Failed(status)) if status.code() == Code::DeadlineExceeded));
    assert_eq!(start(&pair.links[0], 1, 2000).await.await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_stay_open_and_silent_ones_close() {
    let pair = pair();
    sleep(Duration::from_secs(60)).await;
    assert!(pair.links.iter().all(|link| link.is_connected() && link.lost().is_none() && link.condition().is_some()));
    assert_eq!(pair.closed(), []);
    pair.is_cut.store(true, Ordering::Relaxed);
    sleep(LIMIT).await;
    assert!(pair.links.iter().all(|link| !link.is_connected() && link.lost().is_some() && link.condition().is_none()));
    assert!(pair.links[0].connect(Lane::Bulk).await.is_err(), "the idle lanes are closed too");
    assert!(matches!(pair.closed()[..], [(CloseReason::PeerSilent, _), (CloseReason::PeerSilent, _)]));
}

#[tokio::test(start_paused = true)]
async fn idle_lane_that_is_dropped_silently_is_closed() {
    let pair = pair();
    let is_dropped = Arc::new(AtomicBool::new(false));
    pair.open(Lane::Log, 0, &is_dropped);
    pair.open(Lane::Bulk, 0, &is_dropped);
    sleep(Duration::from_secs(60)).await;
    assert!(pair.links.iter().all(|link| link.missing_lanes().is_empty()));
    is_dropped.store(true, Ordering::Relaxed);
    sleep(Duration::from_secs(8)).await;
    assert!(pair.links.iter().all(|link| link.missing_lanes() == [Lane::Log, Lane::Bulk]));
}

#[tokio::test(start_paused = true)]
async fn half_open_idle_stream_is_closed() {
    let pair = pair();
    // The peer has closed its log lane, but the close never reached this side.
    let (socket, _silent) = duplex(1000);
    let hello = pair.transports[1].local.hello(0, Lane::Log);
    pair.transports[0].local.spawn(pair.links[0].attach(Opened { socket: Box::new(socket), decoder: Decoder::default(), hello }, true));
    sleep(Duration::from_secs(1)).await;
    assert_eq!((pair.links[0].missing_lanes(), pair.links[1].missing_lanes()), (vec![], vec![Lane::Log]));
    sleep(LIMIT).await;
    assert_eq!(pair.links[0].missing_lanes(), [Lane::Log]);
}

#[tokio::test(start_paused = true)]
async fn blocked_lane_is_replaced_soon_while_the_other_origin_works() {
    let pair = pair();
    // Only the control lane has a stream that member 1 dialed. The streams that member 0 dialed are blocked.
    pair.open(Lane::Control, 1, &Arc::default());
    sleep(LIMIT).await;
    pair.is_cut.store(true, Ordering::Relaxed);
    let stuck = start(&pair.links[0], 1, 0).await;
    let began = Instant::now();
    pair.links[0].until_rerouted(Lane::Bulk).await;
    sleep(Duration::from_millis(10)).await;
    assert!(began.elapsed() < Duration::from_millis(1600), "{:?}", began.elapsed());
    assert!(pair.links.iter().all(|link| link.missing_lanes() == [Lane::Log, Lane::Bulk]), "the idle lane is replaced too");
    pair.open(Lane::Bulk, 1, &Arc::default());
    assert_eq!(start(&pair.links[0], 2, 0).await.await.unwrap(), 2);
    assert!(matches!(stuck.await, Err(CallError::Failed(_))));
}

#[tokio::test(start_paused = true)]
async fn silent_lane_is_kept_while_its_origin_works() {
    let pair = pair();
    pair.open(Lane::Control, 1, &Arc::default());
    pair.open(Lane::Bulk, 0, &Arc::new(AtomicBool::new(true)));
    assert!(start(&pair.links[0], 1, 0).await.await.is_err());
    assert_eq!(pair.links[0].missing_lanes(), []);
}

#[tokio::test(start_paused = true)]
async fn pings_measure_the_round_trip() {
    let pair = pair();
    sleep(LIMIT).await;
    assert!(pair.links.iter().all(|link| link.is_slower_than(Duration::from_millis(1)) && !link.is_slower_than(Duration::from_millis(10))));
}

#[tokio::test(start_paused = true)]
async fn closed_connection_is_noticed_at_once() {
    let pair = pair();
    let in_flight = start(&pair.links[0], 1, 1000).await;
    sleep(Duration::from_millis(10)).await;
    pair.transports[1].stop().await;
    assert!(matches!(in_flight.await, Err(CallError::Failed(_))));
    sleep(Duration::from_millis(10)).await;
    assert!(pair.links[0].lost().is_some());
}

#[tokio::test(start_paused = true)]
async fn drain_leaves_no_call_with_unknown_outcome() {
    let pair = pair();
    let served = start(&pair.links[0], 1, 1000).await;
    let own = start(&pair.links[1], 2, 1500).await;
    sleep(Duration::from_millis(10)).await;
    // This call arrives after the goodbye was sent.
    let crossing = start(&pair.links[0], 5000, 0).await;
    let ((), served, own, crossing) = tokio::join!(pair.transports[1].drain(), served, own, crossing);
    assert_eq!((served.unwrap(), own.unwrap()), (1, 2));
    assert!(matches!(crossing, Err(CallError::Unserved(_))), "{crossing:?}");
    assert_eq!(pair.closed(), []);
}

#[tokio::test(start_paused = true)]
async fn member_is_notified_when_no_longer_admitted() {
    let pair = pair();
    sleep(Duration::from_millis(10)).await;
    pair.members[1].refuses.store(true, Ordering::Relaxed);
    pair.transports[1].check_admissions();
    sleep(Duration::from_millis(10)).await;
    assert_eq!(lock(&pair.members[0].refusals).first().map(String::as_str), Some("removed"));
    assert!(!pair.links[1].is_connected());
}

#[tokio::test(start_paused = true)]
async fn second_process_is_refused_until_the_first_is_gone() {
    let pair = pair();
    let first = pair.transports[1].local.hello(0, Lane::Control);
    let second = Hello { session: first.session.wrapping_add(1), ..first };
    let check = async |hello| pair.links[0].check_session(&hello).await.map_err(|status| status.code());
    assert_eq!(check(first).await, Ok(()));
    assert_eq!(check(second).await, Err(Code::FailedPrecondition));
    pair.is_cut.store(true, Ordering::Relaxed);
    assert_eq!(check(second).await, Err(Code::Unavailable));
    sleep(LIMIT).await;
    assert_eq!(check(second).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn bad_handshakes_end_without_a_link() {
    let transport = transport(1, &Member::default());
    let frame = |kind, message: &[u8]| {
        let mut bytes = bytes::BytesMut::new();
        Header::of(kind).put_encoded(message, &mut bytes);
        bytes.to_vec()
    };
    let unknown_lane = Hello { from: 7, lane: 99, ..Hello::default() }.encode_to_vec();
    for bytes in [vec![], vec![0xff; 100], frame(kind::CALL, b""), frame(kind::HELLO, b"\xff"), frame(kind::HELLO, &unknown_lane)] {
        let (mut ours, theirs) = duplex(1000);
        ours.write_all(&bytes).await.unwrap();
        let reason = if bytes.is_empty() { CloseReason::NoRequest } else { CloseReason::ProtocolError };
        assert_eq!(transport.accept(Box::new(theirs), None).await, Some(reason), "{bytes:?}");
        assert!(lock(&transport.links).is_empty(), "{bytes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn own_pause_closes_no_stream() {
    let pair = pair();
    sleep(LIMIT).await;
    tokio::time::advance(Duration::from_secs(60)).await;
    sleep(LIMIT).await;
    assert!(pair.links.iter().all(|link| link.missing_lanes().is_empty()));
    assert_eq!(pair.closed(), []);
}

#[tokio::test(start_paused = true)]
async fn hello_is_read_after_an_own_pause() {
    let [caller, called] = [0, 1].map(|id| transport(id, &Member::default()));
    let (mut ours, theirs) = duplex(1000);
    let accepting = called.clone();
    tokio::spawn(async move { accepting.accept(Box::new(theirs), None).await });
    sleep(Duration::from_millis(10)).await;
    tokio::time::advance(Duration::from_secs(60)).await;

    // After a pause, the timers fire before the sockets are polled.
    sleep(Duration::from_millis(10)).await;
    let mut hello = bytes::BytesMut::new();
    Header::of(kind::HELLO).put(&caller.local.hello(1, Lane::Control), &mut hello);
    ours.write_all(&hello).await.unwrap();
    sleep(Duration::from_millis(10)).await;
    assert!(called.get(0).unwrap().is_connected());
}

#[tokio::test(start_paused = true)]
async fn restarted_member_is_not_taken_for_a_copy() {
    let pair = pair();
    pair.transports[1].stop().await;
    let restarted = transport(1, &Member::default());
    pair.links[0].check_session(&restarted.local.hello(0, Lane::Control)).await.unwrap();
    assert_eq!(pair.closed(), []);
}

#[tokio::test(start_paused = true)]
async fn excess_of_unlisted_callers_is_refused() {
    let transport = transport(0, &Member::default());
    let _links: Vec<_> = (1..=UNLISTED_LINKS_MAX as u64).map(|id| transport.caller_link(id).unwrap()).collect();
    assert_eq!(transport.caller_link(1000).err().unwrap().code(), Code::ResourceExhausted);
}

#[tokio::test(start_paused = true)]
async fn members_and_departed_callers_do_not_count_as_unlisted() {
    let transport = transport(0, &Member::default());
    transport.follow(&BTreeMap::from([(1000, Vec::new())]));
    for id in 1..=2 * UNLISTED_LINKS_MAX as u64 {
        transport.caller_link(id).unwrap();
    }
    let _links: Vec<_> = (1..=UNLISTED_LINKS_MAX as u64).map(|id| transport.caller_link(id).unwrap()).collect();
    transport.caller_link(1000).unwrap();
}
