//! Snapshot round trips: data moves between quorate and etcd through snapshots, in both directions, without loss.
//!
//! `QUORATE_SNAPSHOT_SEEDS` sets the number of random histories (default 2); `QUORATE_SNAPSHOT_SEED` runs only the history with that seed.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use harness::etcd_tools::etcdctl;
use harness::moving::{compare, content, moved, run};
use harness::pb::auth_client::AuthClient;
use harness::pb::kv_client::KvClient;
use harness::pb::{kv as kv_of, *};
use harness::{Clients, Kind, Member, eventually, setting};
use quorate::proto::authpb::Permission;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tonic::transport::Channel;

/// The number of changes in a random history.
const CHANGES: usize = 400;

/// Applies random puts, deletes, Txns, lease operations and compactions; then adds a user and a role.
async fn change(member: &Member, rng: &mut StdRng) {
    let Clients { mut kv, mut lease, channel, .. } = member.clients().await;
    let mut revision = kv.range(RangeRequest::key("a")).await.unwrap().into_inner().header.unwrap().revision;
    let mut leases = vec![0];
    for _ in 0..CHANGES {
        let key = format!("key/{:02}", rng.random_range(0..30));
        let (value, lease_id) = (vec![b'v'; rng.random_range(0..3000)], leases[rng.random_range(0..leases.len())]);
        let put = PutRequest { key: key.clone().into(), value: value.into(), lease: lease_id, ..Default::default() };
        let delete = DeleteRangeRequest { key: key.into(), ..Default::default() };
        let header = match rng.random_range(0..20) {
            0 => {
                // Let the server choose the ID, because leases from the earlier history still exist.
                let granted = lease.lease_grant(LeaseGrantRequest { id: 0, ttl: rng.random_range(1000..90_000) }).await.unwrap();
                leases.push(granted.into_inner().id);
                continue;
            }
            1 if leases.len() > 2 => {
                let id = leases.swap_remove(rng.random_range(1..leases.len()));
                lease.lease_revoke(LeaseRevokeRequest { id }).await.unwrap().into_inner().header
            }
            2 => {
                // The result is ignored, because the compaction fails if a later revision was already compacted.
                let _ =
                    kv.compact(CompactionRequest { revision: revision - rng.random_range(0..50), physical: rng.random_bool(0.5) }).await;
                continue;
            }
            3..6 => kv.delete_range(delete).await.unwrap().into_inner().header,
            6..8 => {
                let second = PutRequest { key: "key/in/a/txn".into(), ..put.clone() };
                kv.txn(TxnRequest::new().then(put).then(second)).await.unwrap().into_inner().header
            }
            _ => kv.put(put).await.unwrap().into_inner().header,
        };
        revision = header.unwrap().revision;
    }
    let (mut auth, name) = (AuthClient::new(channel), format!("user{}", rng.random::<u32>()));
    auth.user_add(AuthUserAddRequest { name: name.clone(), password: "secret".into(), ..Default::default() }).await.unwrap();
    auth.role_add(AuthRoleAddRequest { name: name.clone() }).await.unwrap();
    let permission = Permission { perm_type: rng.random_range(0..3), key: "key/0".into(), range_end: "key/1".into() };
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(permission) }).await.unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: name }).await.unwrap();
}

fn seeds() -> std::ops::RangeInclusive<u64> {
    match setting("QUORATE_SNAPSHOT_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=setting("QUORATE_SNAPSHOT_SEEDS").unwrap_or(2),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn snapshots_round_trip_through_etcd() {
    let reference = harness::reference();
    let subject = Kind::subject();
    for seed in seeds() {
        let mut rng = StdRng::seed_from_u64(seed);
        let etcd = Kind::Etcd(reference.etcd.clone());
        let mut member = Member::start(etcd.clone(), &[]).await;
        // The last step restores data that quorate wrote and etcd then modified.
        for (step, into) in [&subject, &etcd, &subject].into_iter().enumerate() {
            change(&member, &mut rng).await;
            let expected = content(&member).await;
            member = moved(&reference, &member, into.clone()).await;
            compare(seed, &format!("step {step}, into {into:?}"), &expected, &content(&member).await);
        }
    }
}

/// The leases take several steps of the snapshot's writer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn many_leases_move_to_etcd() {
    const LEASES: i64 = 12_000;
    let reference = harness::reference();
    let member = Member::start(Kind::subject(), &[]).await;
    let client = member.clients().await.lease;
    let grants = stream::iter(1..=LEASES).map(|id| {
        let mut client = client.clone();
        async move { client.lease_grant(LeaseGrantRequest { id, ttl: 90_000 }).await.unwrap() }
    });
    grants.buffer_unordered(100).count().await;

    let etcd = moved(&reference, &member, Kind::Etcd(reference.etcd.clone())).await;
    let leases = etcd.clients().await.lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert!(leases.iter().map(|lease| lease.id).collect::<BTreeSet<_>>().into_iter().eq(1..=LEASES), "{} leases", leases.len());
}

/// `etcdutl` 3.5 has no `hashkv`, so the test also queries an etcd restored from the file, which works with every release.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcd_computes_same_hash_for_snapshot() {
    let reference = harness::reference();
    let has_hashkv = run(&reference.etcdutl, &["--help"]).contains("hashkv");
    let hash_of = async |member: &Member| {
        let answer = member.clients().await.maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        (i64::from(answer.hash), answer.header.unwrap().revision, answer.compact_revision)
    };
    for seed in seeds() {
        let member = Member::start(Kind::subject(), &[]).await;
        change(&member, &mut StdRng::seed_from_u64(seed)).await;
        // Advance the revision: at the compaction revision itself a member returns the hash from before the compaction.
        run(&reference.etcdctl, &["--endpoints", &member.url(), "put", "a", "1"]);
        let expected = hash_of(&member).await;
        let etcd = moved(&reference, &member, Kind::Etcd(reference.etcd.clone())).await;
        assert_eq!(hash_of(&etcd).await, expected, "seed {seed}");
        if has_hashkv {
            // Use a separate file, because the command writes to the file.
            let file = member.scratch().join("hashed.db");
            let path = file.to_str().unwrap();
            run(&reference.etcdctl, &["--endpoints", &member.url(), "snapshot", "save", path]);
            let output: serde_json::Value = serde_json::from_str(&run(&reference.etcdutl, &["hashkv", path, "-w", "json"])).unwrap();
            let field = |name: &str| output[name].as_i64().unwrap_or_else(|| panic!("{output}"));
            assert_eq!((field("hash"), field("hashRevision"), field("compactRevision")), expected, "seed {seed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn alarms_survive_snapshot_restore() {
    let reference = harness::reference();
    let mut member = Member::start(Kind::Etcd(reference.etcd.clone()), &[]).await;
    let alarm = AlarmRequest { action: alarm_request::AlarmAction::Activate as i32, member_id: 7, alarm: AlarmType::Nospace as i32 };
    member.clients().await.maintenance.alarm(alarm).await.unwrap();
    let (expected, subject) = (content(&member).await, Kind::subject());
    let put = PutRequest { key: "a".into(), ..Default::default() };
    for into in [subject.clone(), member.kind.clone(), subject] {
        member = moved(&reference, &member, into).await;
        compare(0, "an alarm", &expected, &content(&member).await);
        assert_eq!(member.clients().await.kv.put(put.clone()).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    }
    run(&reference.etcdctl, &["--endpoints", &member.url(), "alarm", "disarm"]);
    member.clients().await.kv.put(put).await.unwrap();
}

/// Snapshots of an empty store, and of a store with authentication enabled.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn empty_store_and_passwords_survive_restore() {
    let reference = harness::reference();
    let subject = Kind::subject();
    let first = Member::start(subject, &[]).await;
    let empty = moved(&reference, &first, Kind::Etcd(reference.etcd.clone())).await;
    compare(0, "an empty store", &content(&first).await, &content(&empty).await);
    for args in ["put a 1", "user add root:secret", "user grant-role root root", "auth enable"] {
        run(&reference.etcdctl, &[&["--endpoints", &first.url()], &args.split(' ').collect::<Vec<_>>()[..]].concat());
    }
    let file = first.scratch().join("with-users.db");
    let path = file.to_str().unwrap();
    run(&reference.etcdctl, &["--endpoints", &first.url(), "--user", "root:secret", "snapshot", "save", path]);
    let mut second = Member::new(Kind::Etcd(reference.etcd.clone()), &[]);
    run(&reference.etcdutl, &[&["snapshot", "restore", path][..], &second.identity().each_ref().map(String::as_str)].concat());
    // The readiness check of `launch` sends no password, and would be refused.
    second.spawn();
    let get = || harness::try_run(etcdctl(second.url()).args(["--user", "root:secret", "get", "a"]));
    let found = eventually("etcd serves", Duration::from_secs(30), async || get()).await;
    assert_eq!(found, "a\n1\n");
}

/// Writes until the member stops responding. Returns, for each key, the last acknowledged value and the value in flight, if any.
async fn write_until_killed(mut kv: KvClient<Channel>, writer: usize) -> BTreeMap<String, (u64, Option<u64>)> {
    let mut written: BTreeMap<String, (u64, Option<u64>)> = BTreeMap::new();
    for number in 1.. {
        let key = format!("load/{writer}/{}", number % 10);
        let put = PutRequest { key: key.clone().into(), value: number.to_string().into(), ..Default::default() };
        let before = written.get(&key).map_or(0, |known| known.0);
        written.insert(key.clone(), (before, Some(number)));
        if kv.put(put).await.is_err() {
            break;
        }
        written.insert(key, (number, None));
    }
    written
}

/// No matter how etcd exited, its data directory has all acknowledged writes, though some are only in the WAL.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn killed_etcd_is_imported() {
    let reference = harness::reference();
    let subject = Kind::subject();
    if subject.is_etcd() {
        return;
    }
    for seed in seeds() {
        let mut etcd = Member::start(Kind::Etcd(reference.etcd.clone()), &[]).await;
        change(&etcd, &mut StdRng::seed_from_u64(seed)).await;
        let channel = etcd.clients().await.channel;
        let writers: Vec<_> = (0..8).map(|writer| tokio::spawn(write_until_killed(KvClient::new(channel.clone()), writer))).collect();
        let (mut kv, load) = (KvClient::new(channel), RangeRequest { key: "load/0/0".into(), ..Default::default() });
        while kv.range(load.clone()).await.unwrap().into_inner().kvs.is_empty() {}
        let (mut member, from) = (Member::new(subject.clone(), &[]), etcd.data_dir().to_owned());
        let import = || Command::new(subject.program()).arg("import").arg(&from).args(member.identity()).output().unwrap();
        // The import is refused while etcd runs.
        let refused = import();
        assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("in use"), "{refused:?}");
        // Compact to reduce the history to compare. When etcd is killed, the compaction may be recorded only in its WAL.
        let revision = kv.range(load).await.unwrap().into_inner().header.unwrap().revision - 30;
        kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
        tokio::time::sleep(Duration::from_millis(seed % 20)).await;
        etcd.kill();
        let done = import();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        member.launch().await;
        let mut kv = member.clients().await.kv;
        let mut writes = 0;
        for writer in writers {
            for (key, (acknowledged, in_flight)) in writer.await.unwrap() {
                let found = kv.range(RangeRequest::key(&key)).await.unwrap().into_inner();
                let value = found.kvs.first().map(|found| String::from_utf8(kv_of(found).value.to_vec()).unwrap().parse::<u64>().unwrap());
                let value = value.unwrap_or(0);
                assert!(
                    value == acknowledged || Some(value) == in_flight,
                    "seed {seed}, {key}: found {value}, but {acknowledged} was acknowledged"
                );
                writes += acknowledged;
            }
        }
        assert!(writes >= 45, "{writes}");
        // etcd itself recovers the same state.
        etcd.launch().await;
        compare(seed, "imported", &content(&etcd).await, &content(&member).await);
    }
}
