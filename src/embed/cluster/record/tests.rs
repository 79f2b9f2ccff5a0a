use std::time::UNIX_EPOCH;

use super::*;
use crate::embed::bootstrap::node_dir::{DirOptions, NodeDir};
use crate::embed::bootstrap::record_file::{FILE, FORMAT, read, write};
use crate::embed::bootstrap::wire::id;
use crate::error::Error;
use crate::proto::node::Origin;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn authority(generation: u64, seconds: u64) -> Authority {
    Authority { generation, active_ms: seconds * 1000, certificate: format!("{generation}@{seconds}").into(), key: "key".into() }
}

/// The records of three servers after concurrent changes.
fn diverged() -> [Record; 3] {
    [1, 2, 3].map(|server| {
        let origin = Some(Origin { created_ms: 10 - server, ..Origin::default() });
        let mut record =
            Record { origin, authorities: vec![authority(1, server), authority(server.max(2), 100 - server)], ..Record::default() };
        record.pin(NodeId(7), &[server as u8], at(server));
        record.pin(NodeId(u128::from(server % 3 + 1)), b"key", at(server));
        let issued = Credentials { name: "backup".into(), created_ms: server, expires_ms: 9000, ..Credentials::default() };
        record.ledger.get_or_insert_default().insert(NodeId(2).to_string(), issued);
        record.remove_node(NodeId(server.into()), at(server), Duration::ZERO);
        record.add_older_clusters(&[id(server.into())]);
        record
    })
}

#[test]
fn servers_converge_in_any_order() {
    let records = diverged();
    let merged = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].map(|order| {
        let mut merged = records[order[0]].clone();
        order.iter().for_each(|other| merged.merge(&records[*other], Role::Server));
        merged
    });
    assert!(merged.iter().all(|other| *other == merged[0]), "{merged:?}");
    let record = &merged[0];
    assert_eq!(record.authorities, [authority(2, 98), authority(3, 97)]);
    assert_eq!((record.origin.as_ref().unwrap().created_ms, record.removed_nodes.len(), record.pins.len()), (7, 3, 1));
    assert!(record.is_pinned(NodeId(7), &[1]) && !record.is_pinned(NodeId(7), &[2]));
    // A client gets the same record without the keys, and a stale server's record does not revert it.
    let mut client = Record::default();
    client.merge(record, Role::Client);
    client.merge(&records[0], Role::Client);
    assert_eq!((&client, client.digest()), (&record.public(), record.digest()));
}

#[test]
fn rotation_overlaps_both_authorities() {
    let record = Record { authorities: vec![authority(1, 0), authority(2, 100)], ..Record::default() };
    let state = |seconds| (record.signing_authority(at(seconds)).unwrap().generation, record.trusted_authorities(at(seconds)).len());
    assert_eq!([99, 100, 129, 130].map(state), [(1, 2), (2, 2), (2, 2), (2, 1)]);
    assert_eq!(record.trust(at(130)).authorities, [b"2@100"]);
}

#[test]
fn dismissal_covers_only_the_clusters_met_so_far() {
    let mut record = Record::default();
    record.add_older_clusters(&[id(7)]);
    assert!(record.read_only_reason().is_some_and(|reason| reason.contains(&format!("{:032x}", 7))));
    record.dismiss_older_clusters();
    record.add_older_clusters(&[id(7)]);
    assert_eq!(record.read_only_reason(), None);
    record.add_older_clusters(&[id(8)]);
    assert!(record.read_only_reason().is_some());
}

#[test]
fn full_record_fits_a_message() {
    let mut record = Record::default();
    for node in 0..1100 {
        record.remove_node(NodeId(node), at(node as u64), Duration::ZERO);
        record.pin(NodeId(10_000 + node), &[4; 65], at(node as u64));
    }
    assert!(record.is_removed(NodeId(0)) && record.is_removed(NodeId(1099)) && record.is_pinned(NodeId(10_000), &[4; 65]));
    assert_eq!((record.removed_nodes.len(), record.pins.len()), (REMOVED_MAX, PINS_MAX));
    assert!(record.encoded_len() < 256 << 10);
}

#[test]
fn revocations_last_as_long_as_their_certificates() {
    const YEAR: u64 = LIFETIME.as_secs();
    // An earlier release has revoked 1, and 2 is valid for three years.
    let mut record = Record { removed_nodes: [(NodeId(1).to_string(), 0)].into(), ..Record::default() };
    let issued = Credentials { created_ms: 1, expires_ms: 3000 * YEAR, ..Credentials::default() };
    record.ledger.get_or_insert_default().insert(NodeId(2).to_string(), issued);
    let unaware = record.clone();
    (2..1200).for_each(|node| record.remove_node(NodeId(node), at(node as u64), Duration::ZERO));
    let revoked = |record: &Record| [1, 2, 3].map(|node| record.trust(at(0)).removed.contains(&node));
    assert_eq!(revoked(&record), [true; 3]);
    record.ledger.as_mut().unwrap().drop_expired(at(2 * YEAR));
    record.merge(&unaware, Role::Server);
    assert_eq!(revoked(&record), [false, true, false]);
}

#[test]
fn release_without_a_ledger_reports_the_same_record() {
    let record = diverged()[0].clone();
    let earlier = Record { ledger: None, ..record.clone() }.digest();
    let mut report = Report { record_digest: earlier.record, ..Report::default() };
    assert!(record.digest().is_reported(&report));
    report.ledger_digest = earlier.ledger;
    assert!(!record.digest().is_reported(&report));
}

#[test]
fn damaged_and_newer_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(read(dir.path()).unwrap(), None);
    let record = Some(diverged()[0].clone());
    let server_target = Some(ServerTarget { servers: 5, as_of: 8, setting: 3, is_recovering: false });
    let file = RecordFile {
        format: FORMAT,
        record,
        has_joined: true,
        successor: id(9),
        clock_offset_ms: -5,
        certificate: id(3),
        copy_of: id(4),
        server_target,
        started_member: 6,
        claimants: vec![id(7)],
        outdated_member: 8,
        seen_running: 10,
        forks: Vec::new(),
        restored_from: Some(Default::default()),
        is_backup_due: true,
    };
    write(dir.path(), &file).unwrap();
    assert_eq!(read(dir.path()).unwrap(), Some(file));
    let path = dir.path().join(FILE);
    let mut newer = RecordFile { format: FORMAT + 1, ..RecordFile::default() }.encode_to_vec();
    let good = std::fs::read(&path).unwrap();
    for position in 0..good.len() {
        let mut bad = good.clone();
        bad[position] ^= 1;
        std::fs::write(&path, bad).unwrap();
        assert!(matches!(read(dir.path()), Err(Error::Corrupt { .. })), "byte {position}");
    }
    newer.extend(crc32c::crc32c(&newer).to_be_bytes());
    std::fs::write(&path, newer).unwrap();
    assert!(matches!(read(dir.path()), Err(Error::Format { .. })));
}

#[test]
fn known_origin_replaces_an_assumed_one() {
    let record = |created_ms| Record { origin: Some(Origin { created_ms, ..Origin::default() }), ..Record::default() };
    for (mut own, other) in [(record(CREATED_BEFORE_RECORDS), record(9)), (record(9), record(CREATED_BEFORE_RECORDS))] {
        own.merge(&other, Role::Server);
        assert_eq!(own, record(9));
    }
}

#[tokio::test]
async fn servers_follow_a_faster_clock_and_clients_any() {
    let root = tempfile::tempdir().unwrap();
    let (dir, _) = NodeDir::open(root.path(), &DirOptions::default()).unwrap();
    let (saver, thread) = Saver::start(dir.into()).unwrap();
    let store = RecordStore::new(RecordFile::default(), saver);
    let hours = |offset_ms: i64| (offset_ms as f64 / 3.6e6).round() as i64;
    for (ahead, role, expected) in [(-2, Role::Server, 0), (2, Role::Server, 2), (1, Role::Server, 2), (-3, Role::Client, -3)] {
        store.follow_clock(unix_ms(SystemTime::now()).saturating_add_signed(ahead * 3_600_000), role).await.unwrap();
        assert_eq!(hours(unix_ms(store.authority_time()) as i64 - unix_ms(SystemTime::now()) as i64), expected);
        assert_eq!(hours(read(root.path()).unwrap().unwrap().clock_offset_ms), expected);
    }
    thread.stop().await;
}
