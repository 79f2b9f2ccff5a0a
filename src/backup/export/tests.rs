use std::collections::BTreeMap;

use super::*;
use crate::backup::tests::fixture::enabling_auth;
use crate::backup::{ImportCheck, RestoreOptions, check_import, inspect};
use crate::config::InspectOptions;
use crate::proto::etcdserverpb::{AlarmType, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use crate::proto::internal::{self, LeaseExpiry};
use crate::raft::members::Members;
use crate::raft::seed::{Seed, write_log, write_state};
use crate::raft::{Membership, Proposal, log_id};
use crate::state::snapshot::Item;
use crate::storage::dir::DataDir;

const TERM: u64 = 3;
const COMMITTED: u64 = 7;

fn membership() -> Membership {
    let member = |id| (id, internal::Member { name: format!("m{id}"), peer_urls: vec![format!("http://m{id}:1")], ..Default::default() });
    Membership::new(vec![[1, 2, 3].into()], (1..=4).map(member).collect::<BTreeMap<_, _>>()).unwrap()
}

/// Writes member 1 of a cluster with an empty store, and with these uncommitted entries.
fn write_member(data_dir: &Path, wal_dir: Option<&Path>, payloads: Vec<crate::raft::Payload>) {
    write_member_of(membership(), 1, data_dir, wal_dir, payloads);
}

/// `incarnation` is the one that member 1 has published.
fn write_member_of(membership: Membership, incarnation: u64, data_dir: &Path, wal_dir: Option<&Path>, payloads: Vec<crate::raft::Payload>) {
    let attributes = internal::MemberAttributes { id: 1, name: "m1".into(), incarnation, ..Default::default() };
    let published = Members::new([(1, attributes)].into(), Default::default());
    let mut metas = published.metas().map(|(key, value)| Item::Meta { key: key.into(), value });
    let mut dir = DataDir::open(data_dir, wal_dir).unwrap();
    let seed = Seed::new(log_id(TERM, COMMITTED), membership, TERM, 1);
    write_state(&dir.state(), data_dir, seed.applied(1), None, &mut || Ok(metas.next()), &mut || Ok(vec![seed.membership_meta()])).unwrap();
    dir.set_identity(Identity { cluster_id: 9, member_id: 1, name: "m1".into(), joined: true, incarnation: 1 }).unwrap();
    let entries = payloads.into_iter().zip(COMMITTED + 1..).map(|(payload, index)| Ok(RaftEntry { log_id: log_id(TERM, index), payload }));
    write_log(dir.wal(), &seed, &mut entries.into_iter()).unwrap();
    dir.claim_log().unwrap();
}

fn batch(ops: impl IntoIterator<Item = Op>) -> crate::raft::Payload {
    EntryPayload::Normal(Proposal::new(ops.into_iter().map(|op| Command { op: Some(op), ..Command::default() }).collect()))
}

fn put(key: &'static str, lease: i64) -> Op {
    Op::Put(PutRequest { lease, ..PutRequest::new(key, "value") })
}

fn grant(id: i64) -> Op {
    Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })
}

fn no_space(action: AlarmAction) -> Op {
    Op::Alarm(AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() })
}

/// Reads an exported directory as etcd's.
fn check(data_dir: &Path, etcd_wal_dir: Option<PathBuf>) -> ImportCheck {
    let check = check_import(data_dir, &RestoreOptions { etcd_wal_dir, ..RestoreOptions::new(data_dir) }).unwrap();
    assert_eq!(check.refusals, [""; 0]);
    check
}

#[test]
fn uncommitted_entries_keep_their_effect_and_stay_uncommitted() {
    let dir = tempfile::tempdir().unwrap();
    let missing = || Op::DeleteRange(DeleteRangeRequest { key: "missing".into(), ..Default::default() });
    let payloads = vec![
        batch([grant(1), grant(2), put("a", 1), put("b", 2), put("unknown lease", 3)]),
        EntryPayload::Blank,
        batch((0..100).flat_map(|_| [put("c", 0), missing(), Op::Txn(TxnRequest::new())])),
        batch([Op::LeaseExpiry(LeaseExpiry { id: 1, term: TERM }), no_space(AlarmAction::Activate), put("in flight", 0)]),
    ];
    write_member(dir.path(), None, payloads);
    let before = inspect(&InspectOptions::new(dir.path())).unwrap().recoverable.unwrap();
    assert_eq!(before.revision, 105);

    let exported = export(dir.path()).unwrap().unwrap();
    assert_eq!((exported.cluster_id, exported.member_id, exported.revision), (9, 1, 105));
    assert_eq!(inspect(&InspectOptions::new(exported.aside.unwrap())).unwrap().recoverable.as_ref(), Some(&before));
    assert_eq!(export(dir.path()).unwrap(), None);

    let check = check(dir.path(), None);
    let index = before.index * SLOTS + 105;
    assert_eq!(check.contents, Some(crate::backup::Contents { index, ..before }));
    assert_eq!(check.members.iter().map(|member| member.is_learner).collect::<Vec<_>>(), [false, false, false, true]);
    assert!(check.warnings.iter().any(|warning| warning.contains("alarms")));
    assert_eq!(EtcdDirectory::open(dir.path(), None, 1).unwrap().uncommitted(), index - (COMMITTED * SLOTS + 1));
}

#[test]
fn entries_that_etcd_cannot_repeat_are_refused() {
    for (payloads, reason) in [
        (vec![EntryPayload::Membership(membership())], "changes the members"),
        (vec![batch([no_space(AlarmAction::Activate)]), batch([put("a", 0)])], "during an alarm"),
        (vec![batch((0..=SLOTS as i64).map(|id| grant(id + 1)))], "changes of leases"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write_member(dir.path(), None, payloads);
        let error = export(dir.path()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(files::list_with_prefix(dir.path(), "").unwrap().len(), 1);
        assert!(inspect(&InspectOptions::new(dir.path())).unwrap().is_complete);
    }
}

#[test]
fn log_outside_the_member_stays_there_and_survives_a_refusal() {
    for is_linked in [false, true] {
        for is_refused in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let data_dir = dir.path().join("data");
            let wal_dir = dir.path().join("wal");
            files::make_dir(&wal_dir).unwrap();
            if is_linked {
                files::make_dir(&data_dir.join(MEMBER)).unwrap();
                symlink(&wal_dir, data_dir.join("member/wal")).unwrap();
            }
            let flag = (!is_linked).then(|| wal_dir.clone());
            let last = if is_refused { EntryPayload::Membership(membership()) } else { EntryPayload::Blank };
            write_member(&data_dir, flag.as_deref(), vec![batch([put("a", 0)]), last]);

            match export(&data_dir) {
                Ok(_) => assert!(!is_refused),
                Err(error) => assert!(is_refused && error.to_string().contains("changes the members"), "{error}"),
            }

            let contents =
                if is_refused { inspect(&InspectOptions::new(&data_dir)).unwrap().recoverable } else { check(&data_dir, flag).contents };
            assert_eq!(contents.unwrap().keys, 1);
            assert_eq!(log_dir::has_log(&wal_dir).unwrap(), is_refused);
        }
    }
}

#[test]
fn unfinished_move_and_unfinished_addition_are_refused() {
    let mut nodes: BTreeMap<_, _> = membership().nodes().map(|(id, member)| (*id, member.clone())).collect();
    nodes.get_mut(&4).unwrap().voter_to_be = true;
    let growing = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
    let nodes: BTreeMap<_, _> = membership().nodes().map(|(id, member)| (*id, member.clone())).collect();
    let joint = Membership::new(vec![[1, 2, 3].into(), [1, 2, 4].into()], nodes).unwrap();
    for (membership, incarnation, reason) in
        [(membership(), 0, "put etcd's files back"), (growing, 1, "member 4 has not caught up"), (joint, 1, "the members are changing")]
    {
        let dir = tempfile::tempdir().unwrap();
        write_member_of(membership, incarnation, dir.path(), None, Vec::new());
        let error = export(dir.path()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn copy_is_not_exported_while_its_original_uses_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let [original, copy, wal_dir] = ["original", "copy", "wal"].map(|name| dir.path().join(name));
    write_member(&original, Some(&wal_dir), Vec::new());
    files::copy_dir(&original, &copy).unwrap();
    let _running = DataDir::open(&original, Some(&wal_dir)).unwrap();
    assert!(matches!(export(&copy), Err(Error::Locked { .. })));
    assert!(matches!(DataDir::open(&copy, Some(&wal_dir)), Err(Error::Locked { .. })));
}

#[test]
fn running_member_is_not_exported() {
    let dir = tempfile::tempdir().unwrap();
    write_member(dir.path(), None, Vec::new());
    let _running = DataDir::open(dir.path(), None).unwrap();
    assert!(matches!(export(dir.path()), Err(Error::Locked { .. })));
}

#[test]
fn erased_state_is_not_blamed_on_the_purged_log() {
    let dir = tempfile::tempdir().unwrap();
    write_member(dir.path(), None, vec![batch([put("a", 0)])]);
    let state = dir.path().join("member/state");
    files::remove_tree(&state).unwrap();
    drop(OfflineState::open(&state).unwrap());

    let found = inspect(&InspectOptions::new(dir.path())).unwrap();
    assert_eq!(found.recoverable, None);
    for complaint in [found.damage.join("; "), export(dir.path()).unwrap_err().to_string()] {
        assert!(complaint.contains("member/state") && complaint.contains("lacks the entries 0 to 7"), "{complaint}");
        assert!(!complaint.contains("member/wal"), "{complaint}");
    }
}

#[test]
fn uncommitted_transactions_and_users_are_exported() {
    let dir = tempfile::tempdir().unwrap();
    let txns = [
        TxnRequest::new().then(PutRequest::new("b", "")),
        TxnRequest::new().then(RangeRequest::key("b")).then(DeleteRangeRequest::key("a")),
        TxnRequest::new().then(TxnRequest::new().then(PutRequest::new("c", ""))),
        TxnRequest::new().then(DeleteRangeRequest::key("missing")),
    ];
    write_member(dir.path(), None, vec![batch([put("a", 0)]), batch(txns.map(Op::Txn)), enabling_auth()]);
    export(dir.path()).unwrap();

    let check = check(dir.path(), None);
    assert_eq!(check.contents.map(|found| (found.revision, found.keys, found.users)), Some((5, 2, 1)));
    assert!(check.warnings.iter().any(|warning| warning.contains("log in again")), "{:?}", check.warnings);
}

#[test]
fn removed_or_incomplete_member_is_not_exported() {
    type Fault = fn(&Path);
    let faults: [(Fault, &str); 3] = [
        (|member| std::fs::write(member.join("removed"), "").unwrap(), "removed"),
        (|member| dir::set_lost_entries(member, Some((TERM, COMMITTED + 1))).unwrap(), "lacks data that it has acknowledged"),
        (|member| files::remove_tree(&member.join("wal")).unwrap(), "log is missing"),
    ];
    for (fault, reason) in faults {
        let dir = tempfile::tempdir().unwrap();
        write_member(dir.path(), None, Vec::new());
        fault(&dir.path().join(MEMBER));
        let error = export(dir.path()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert!(dir.path().join("member/state").exists());
    }
}

#[test]
fn import_check_reports_wrong_data_as_a_refusal_and_unreadable_data_as_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let options = RestoreOptions::new(dir.path());
    assert!(matches!(check_import(dir.path(), &options), Err(Error::Io { .. })));

    write_member(dir.path(), None, Vec::new());
    let refusals = check_import(dir.path(), &options).unwrap().refusals;
    assert!(matches!(&refusals[..], [why] if why.contains("already a data directory of quorate")), "{refusals:?}");
}
