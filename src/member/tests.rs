//! Tests of a member's guards in a running cluster: against pauses, refusals by peers, and lost entries.

use std::sync::mpsc;

use futures_util::FutureExt;
use harness::until;
use tokio::time::sleep;

use super::*;
use crate::error::{ApplyError, Outage};
use crate::net::peer::DUPLICATE;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, DeleteRangeRequest,
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::Op;
use crate::proto::internal::{Command, Timeline, timeline_change};
use crate::proto::peer::append_response::Outcome;
use crate::proto::peer::{AppendRequest, GetSnapshotRequest, InstallSnapshotRequest};
use crate::proto::stream::Problem;
use crate::raft::{log_id, log_id_to_proto, vote_to_proto};
use crate::state::auth::Caller;
use crate::state::mvcc::INLINE_OPS;
use crate::testing::{TestCluster, TestOptions};

/// An election timeout that does not expire, even on a busy machine.
pub(super) const LONG_TIMEOUT_MS: u64 = 30_000;

/// Starts three members, of which the first leads.
pub(super) async fn start_cluster(election_timeout_ms: u64) -> (TestCluster, Vec<Arc<Member>>) {
    let mut options = TestOptions { members: 3, ..TestOptions::default() };
    options.config.election_timeout_ms = election_timeout_ms;
    let cluster = TestCluster::start_with(options).await.unwrap();
    let members = cluster.running();
    (cluster, members)
}

pub(super) async fn put(member: &Member) -> Result<()> {
    member.put(Caller::host(), PutRequest { key: "key".into(), ..PutRequest::default() }).await.map(drop)
}

/// Starts a cluster of one member. A quota of 0 stands for the default.
pub(super) async fn start_sole_member(quota_bytes: i64) -> (TestCluster, Arc<Member>) {
    let mut options = TestOptions { members: 1, ..TestOptions::default() };
    options.config.quota_backend_bytes = quota_bytes;
    let cluster = TestCluster::start_with(options).await.unwrap();
    let member = cluster.running().remove(0);
    (cluster, member)
}

/// Blocks a member's thread, as a pause of its process would, until the result is dropped.
fn pause(member: &Member) -> mpsc::Sender<()> {
    let (resume, resumed) = mpsc::channel();
    let (pausing, paused) = mpsc::channel();
    member.runtime().spawn(async move {
        pausing.send(()).unwrap();
        let _ = resumed.recv();
    });
    paused.recv().unwrap();
    resume
}

/// Pauses all members for longer than an election timeout, and resumes either the leader or its followers first.
async fn assert_pause_keeps_the_leader(resumes_leader_first: bool) {
    let (_cluster, members) = start_cluster(3000).await;
    let term = members[0].leadership.term();

    let (first, last): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.leadership.is_leader() == resumes_leader_first);
    let last: Vec<_> = last.into_iter().map(|member| pause(member)).collect();
    let first: Vec<_> = first.into_iter().map(|member| pause(member)).collect();
    sleep(Duration::from_secs(4)).await;
    drop(first);
    sleep(Duration::from_millis(800)).await;
    drop(last);

    until("a put succeeds", async || put(&members[1]).await.is_ok()).await;
    for member in &members {
        assert_eq!(member.leadership.term(), term);
        assert_eq!(member.fitness.problem(), Problem::None);
    }
}

#[tokio::test]
async fn followers_that_resume_before_their_leader_start_no_election() {
    assert_pause_keeps_the_leader(false).await;
}

#[tokio::test]
async fn leader_that_resumes_before_its_followers_keeps_leading() {
    assert_pause_keeps_the_leader(true).await;
}

#[tokio::test]
async fn leader_that_stays_paused_is_replaced() {
    let (cluster, mut members) = start_cluster(500).await;
    let leader = members.remove(cluster.leader().await.unwrap());
    let _paused = pause(&leader);
    until("a follower leads", async || members.iter().any(|member| member.leadership.is_leader())).await;
}

#[tokio::test]
async fn leader_steps_down_if_the_transferee_does_not_take_over() {
    let (_cluster, members) = start_cluster(3000).await;
    let term = members[0].leadership.term();
    let _paused = pause(&members[1]);

    // The third member cannot start a term, because a leader refuses its vote.
    tokio::select! {
        biased;
        moved = members[0].transfer.move_leader(members[1].identity.member_id) => panic!("{moved:?}"),
        () = until("the term ends", async || members[0].leadership.term() > term) => {}
    }
}

#[tokio::test]
async fn ping_returns_only_while_the_thread_runs() {
    let dir = tempfile::tempdir().unwrap();
    let server = crate::Server::start(crate::Config::default().with_data_dir(dir.path()).without_listeners()).await.unwrap();

    let paused = pause(server.member());
    assert!(tokio::time::timeout(Duration::from_millis(100), server.ping()).await.is_err());
    drop(paused);
    server.ping().await;
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn refusal_without_proof_stops_no_member() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let id = members[1].identity.member_id;
    let peer = members[2].identity.member_id;
    let stranger = id ^ peer;

    assert!(!members[1].handle_refusal(stranger, REMOVED));
    assert!(!members[1].handle_refusal(peer, &format!("member {id:x} {OTHER_DATA}")));
    members[1].reads.barrier().await.unwrap();
}

/// A peer that has restarted may meet the copy before the original.
#[tokio::test]
async fn member_with_a_leader_is_no_copy() {
    let (_cluster, members) = start_cluster(1000).await;
    let member = &members[1];
    until("the start is over", async || member.transport().epoch().elapsed() > 2 * member.options.election_timeout).await;
    until("there is a leader", async || member.reads.barrier().await.is_ok()).await;

    let refusal = format!("member {:x} {DUPLICATE}", member.identity.member_id);
    assert!(!member.handle_refusal(members[2].identity.member_id, &refusal));
}

/// Sends the heartbeat of a leader to which the member has acknowledged the entry at `index`. Returns whether it causes a conflict.
async fn conflicts_at(member: &Member, index: u64) -> bool {
    let vote = member.ctx.vote().unwrap();
    let previous = Some(log_id_to_proto(log_id(vote.leader_id.term, index)));
    let heartbeat = AppendRequest { vote: Some(vote_to_proto(&vote)), previous, ..AppendRequest::default() };
    matches!(member.raft_service.heartbeat(heartbeat).await.unwrap().outcome, Some(Outcome::Conflict(_)))
}

#[tokio::test]
async fn missing_acknowledged_entry_makes_a_member_unfit() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    assert!(conflicts_at(&members[1], members[1].committed() + 100).await);
    assert_eq!(members[1].fitness.problem(), Problem::LostEntries);
}

#[tokio::test]
async fn restart_and_late_heartbeat_are_no_loss_of_entries() {
    let (cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let acknowledged = members[1].committed();
    drop(members);
    cluster.stop_member(1).await.unwrap();
    put(&cluster.running()[0]).await.unwrap();
    cluster.start_member(1).await.unwrap();

    let restarted = cluster.running().remove(1);
    assert!(!conflicts_at(&restarted, acknowledged).await);
    assert_eq!(restarted.fitness.problem(), Problem::None);
}

pub(super) async fn start_server(dir: &tempfile::TempDir) -> crate::Server {
    crate::Server::start(crate::Config::default().with_data_dir(dir.path()).without_listeners()).await.unwrap()
}

#[tokio::test]
async fn panic_of_a_task_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    server.member().ctx.spawn(async { panic!("a fault in a task") });

    assert!(matches!(server.stopped().await, Err(Error::Failed(_))));
    assert!(!server.readiness().is_ready);
    server.member().snapshot_receiver.install(InstallSnapshotRequest::default()).await.unwrap_err();
    server.shutdown().await.unwrap_err();
    start_server(&dir).await.shutdown().await.unwrap();
}

#[tokio::test]
async fn finished_task_or_panic_in_a_read_does_not_stop_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    server.member().ctx.spawn(async {});
    server.member().blocking(|| -> u8 { panic!("a fault in a read") }).await.unwrap_err();

    put(server.member()).await.unwrap();
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn panic_of_the_log_thread_stops_an_idle_member() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    server.member().wal().append(Vec::new(), Box::new(|_| panic!("a fault in a callback"))).unwrap();

    server.stopped().await.unwrap_err();
    server.shutdown().await.unwrap_err();
}

fn txn_of_puts(keys: std::ops::Range<usize>) -> TxnRequest {
    let put = |key: usize| RequestOp::from(PutRequest { key: key.to_string().into(), ..PutRequest::default() });
    TxnRequest { success: keys.map(put).collect(), ..TxnRequest::default() }
}

#[test]
fn operations_of_a_batch_are_counted_together() {
    let half = Command { op: Some(Op::Txn(txn_of_puts(0..INLINE_OPS / 2))), ..Command::default() };
    assert_eq!([2, 3].map(|count| proposal_queue::has_many_ops(&vec![half.clone(); count])), [false, true]);
}

#[tokio::test]
async fn txn_that_is_encoded_on_another_thread_is_applied_once() {
    let mut options = TestOptions { members: 3, ..TestOptions::default() };
    options.config.election_timeout_ms = LONG_TIMEOUT_MS;
    options.config.max_txn_ops = INLINE_OPS + 1;
    let cluster = TestCluster::start_with(options).await.unwrap();

    // The first member proposes it, and the others forward it.
    for (member, revision) in cluster.running().iter().zip(2..) {
        let response = member.txn(Caller::host(), txn_of_puts(0..INLINE_OPS + 1)).await.unwrap();
        assert_eq!((response.header.unwrap().revision, response.responses.len()), (revision, INLINE_OPS + 1));
    }
}

#[tokio::test]
async fn member_that_sheds_its_clients_refuses_grants_and_large_responses() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let follower = &members[1];
    // The member's own check would end the shedding.
    let _paused = pause(follower);
    follower.ctx.set_shedding(true);
    assert!(*follower.shedding().borrow(), "the streams of its clients must end");

    let grant = follower.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).map(Result::unwrap_err);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    let delete = follower.delete_range(Caller::host(), delete).map(Result::unwrap_err);
    for refusal in [grant.now_or_never(), delete.now_or_never()] {
        assert_eq!(refusal.unwrap().to_string(), Error::Unavailable(Outage::Behind).to_string());
    }
}

#[tokio::test]
async fn leadership_moves_only_to_a_member_that_still_responds() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    put(&members[2]).await.unwrap();
    let term = members[0].leadership.term();
    let _paused = pause(&members[2]);
    // Lets its last responses arrive.
    sleep(Duration::from_secs(1)).await;

    let moving = members[0].transfer.move_leader_when_ready(members[2].ctx.id());
    let refused = tokio::time::timeout(Duration::from_millis(LONG_TIMEOUT_MS / 2), moving).await.unwrap();
    assert!(matches!(refused, Err(Error::Apply(ApplyError::TimeoutLeaderTransfer))), "{refused:?}");
    put(&members[0]).await.unwrap();
    assert_eq!(members[0].leadership.term(), term);

    members[0].transfer.move_leader_when_ready(members[1].ctx.id()).await.unwrap();
}

#[tokio::test]
async fn txn_with_a_long_walk_is_checked_and_then_applied() {
    let cluster = TestCluster::start(1).await.unwrap();
    let member = cluster.running().remove(0);
    let keys = crate::state::mvcc::range::INLINE_KEYS + 2;
    assert!(member.txn(Caller::host(), txn_of_puts(0..keys)).await.unwrap().succeeded);

    let mut txn = txn_of_puts(keys..keys + 1);
    txn.success.push(RequestOp::from(RangeRequest { key: "0".into(), range_end: "a".into(), revision: 2, ..RangeRequest::default() }));
    let response = member.txn(Caller::host(), txn).await.unwrap();
    assert_eq!(member.store().revision(), 3);
    let Some(Response::ResponseRange(range)) = &response.responses[1].response else { panic!("{response:?}") };
    assert_eq!(range.kvs.len(), keys);
}

/// Puts the keys `0..count`, with 512 KiB each.
async fn put_large_values(member: &Member, count: usize) {
    for key in 0..count {
        let put = PutRequest { key: key.to_string().into(), value: vec![7; 512 << 10].into(), ..PutRequest::default() };
        member.put(Caller::host(), put).await.unwrap();
    }
}

#[tokio::test]
async fn follower_returns_the_previous_values_of_a_large_deletion() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    put_large_values(&members[0], 3).await;

    let delete = DeleteRangeRequest { key: "0".into(), range_end: "a".into(), prev_kv: true };
    let response = members[1].delete_range(Caller::host(), delete).await.unwrap();
    assert_eq!(response.deleted, 3);
    assert_eq!(response.prev_kvs.len(), 3);
}

#[tokio::test]
async fn snapshot_is_served_in_order_to_one_member_at_a_time() {
    let cluster = TestCluster::start(1).await.unwrap();
    let member = cluster.running().remove(0);
    put_large_values(&member, 4).await;
    let get = async |id, offset| member.snapshot_server.get(GetSnapshotRequest { id, offset, is_sha256_optional: true }).await.unwrap();

    let first = get(1, 0).await;
    assert!(!first.end);
    let next = first.bytes.len() as u64;
    for (id, offset, refusal) in [
        (2, 0, "another snapshot is being fetched from it"),
        (2, next, "there is no such snapshot any more"),
        (1, next + 1, "the snapshot has no chunk at this offset"),
        (1, next, ""),
    ] {
        assert_eq!(get(id, offset).await.refused, refusal);
    }
}

#[tokio::test]
async fn health_check_passes_with_a_large_value_at_its_key() {
    let cluster = TestCluster::start(1).await.unwrap();
    let member = cluster.running().remove(0);
    let put = PutRequest { key: "health".into(), value: vec![7; 64 << 10].into(), ..PutRequest::default() };
    member.put(Caller::host(), put).await.unwrap();
    member.check_readable(true).await.unwrap();
}

#[tokio::test]
async fn timeline_of_an_earlier_release_keeps_its_id_and_gets_the_peer_urls() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let member = &members[0];
    let name = timeline_change::Change::Name(Timeline { id: 7, ..Timeline::default() });
    member.proposer.propose_own(crate::raft::timeline::command(name, Vec::new())).await.unwrap();

    member.name_timeline().await;
    let timeline = member.timeline();
    assert_eq!(timeline.id, 7);
    assert_eq!(timeline.peer_urls, member.voter_urls().into_keys().collect::<Vec<_>>());
}

#[tokio::test]
async fn damaged_record_of_lost_entries_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    let member_dir = server.member().dir().unwrap().to_owned();
    let lost = lost_entries::LostEntries::new(server.member().ctx.clone());
    lost.record(log_id(2, 9)).await.unwrap();

    std::fs::write(member_dir.join("lost-entries"), "damaged").unwrap();
    lost.scrub().await.unwrap();
    assert_eq!(crate::storage::dir::lost_entries(&member_dir).unwrap(), Some((2, 9)));
    drop(lost);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn first_roles_can_be_added_at_the_same_time() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    let users = &server.member().users;
    let add = |number| users.change(Caller::host(), Change::RoleAdd(AuthRoleAddRequest { name: format!("role {number}") }));
    futures_util::future::try_join_all((0..50).map(add)).await.unwrap();
    server.shutdown().await.unwrap();

    start_server(&dir).await.shutdown().await.unwrap();
}

#[tokio::test]
async fn cancelled_record_of_lost_entries_does_not_disturb_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let server = start_server(&dir).await;
    let lost = lost_entries::LostEntries::new(server.member().ctx.clone());
    for index in (0..40).step_by(2) {
        futures_util::FutureExt::now_or_never(lost.record(log_id(2, index)));
        lost.record(log_id(2, index + 1)).await.unwrap();
        assert_eq!(crate::storage::dir::lost_entries(server.member().dir().unwrap()).unwrap(), Some((2, index + 1)));
    }
    drop(lost);
    server.shutdown().await.unwrap();
}

/// Enables authentication. Returns the login request of the user `root`.
async fn enable_authentication(member: &Member) -> AuthenticateRequest {
    for change in [
        Change::UserAdd(AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..AuthUserAddRequest::default() }),
        Change::RoleAdd(AuthRoleAddRequest { name: "root".into() }),
        Change::UserGrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
        Change::Enable(AuthEnableRequest {}),
    ] {
        member.users.change(Caller::host(), change).await.unwrap();
    }
    AuthenticateRequest { name: "root".into(), password: "secret".into() }
}

#[tokio::test]
async fn lagging_member_catches_up_before_it_judges_a_token() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let login = enable_authentication(&members[0]).await;
    members[1].reads.barrier().await.unwrap();
    let users = &members[1].users;

    let paused = pause(&members[1]);
    let token = members[0].users.log_in(login).await.unwrap();
    let Err(Unidentified::NotApplied(index)) = users.identify(Some(token.as_bytes()), None, false) else {
        panic!("the paused member has judged the token")
    };
    drop(paused);
    assert_eq!(users.identify_later(Some(token.as_bytes()), None, index).await.unwrap().user, "root");

    // The log may never reach the index of a token from before a restore.
    assert_eq!(users.identify_later(Some("old.1000000".as_bytes()), None, 1_000_000).await.unwrap(), Caller::invalid());
}

#[tokio::test]
async fn member_without_a_token_provider_refuses_logins_and_tokens() {
    let mut options = TestOptions::default();
    options.config.auth_token.clear();
    let cluster = TestCluster::start_with(options).await.unwrap();
    let member = cluster.running().remove(0);
    let login = enable_authentication(&member).await;

    assert!(matches!(member.users.log_in(login).await, Err(Error::Apply(ApplyError::AuthFailed))));
    assert!(matches!(member.users.identify(Some("token.1".as_bytes()), None, true), Err(Unidentified::InvalidToken)));
}

#[tokio::test]
async fn snapshot_of_a_follower_has_every_acknowledged_write() {
    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    for _ in 0..50 {
        put(&members[0]).await.unwrap();
        assert_eq!(members[1].start_backup(false).await.unwrap().pin.at(), members[0].store().revision());
    }
}
