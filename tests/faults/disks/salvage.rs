//! `inspect --salvage` on a sole member whose log no longer has the damaged records.

use std::collections::BTreeMap;
use std::process::Command;

use bytes::Bytes;
use harness::pb::{self, DefragmentRequest};
use harness::{Cluster, Member, binary, build, until};
use quorate::backup::{RestoreOptions, restore};
use rand::prelude::*;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::{files, flip, places};

/// The puts of revisions 3 to 8, with the sizes of their values. Revision 2 has the key `ready`. The last two values together exceed
/// a batch of the salvage.
const PUTS: [(&str, usize); 6] = [("a", 1500), ("b", 1500), ("c", 40_000), ("b", 1500), ("d", 1_100_000), ("e", 1_100_000)];

fn mark(revision: usize) -> String {
    format!("value of revision {revision}")
}

fn value(revision: usize) -> Bytes {
    (mark(revision) + &".".repeat(PUTS[revision - 3].1)).into()
}

async fn stopped_member() -> Cluster {
    let mut cluster = Cluster::builder(binary()).flag("--snapshot-catchup-entries=0").size(1).start().await;
    let member = &mut cluster[0];
    for (revision, (key, _)) in (3..).zip(PUTS) {
        assert_eq!(member.client().put(key, value(revision)).await.unwrap(), revision as i64);
    }

    // This syncs the state.
    member.clients().await.maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let log = member.data_dir().join("member/wal");
    until("the log is purged", async || quorate::internals::storage::wal::dump(&log).is_ok_and(|(log, _)| log.state.purged.is_some()))
        .await;
    member.stop().await;
    cluster
}

/// Runs `inspect --save`. Returns its report, and the pairs that a restore of the saved file yields.
async fn inspect(member: &Member, flags: &[&str]) -> (Value, BTreeMap<Bytes, Bytes>) {
    inspect_with(Command::new(binary()), member, flags).await
}

/// As [`inspect`], with the command that starts the binary.
async fn inspect_with(mut quorate: Command, member: &Member, flags: &[&str]) -> (Value, BTreeMap<Bytes, Bytes>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved");
    let run = quorate.args(["inspect", "--json", "--save"]).args([&file, member.data_dir()]).args(flags).output().unwrap();
    let report = serde_json::from_slice(&run.stdout).unwrap_or_else(|_| panic!("{run:?}"));
    if !file.exists() {
        return (report, BTreeMap::new());
    }

    let data = dir.path().join("data");
    restore(&file, &RestoreOptions::new(&data)).unwrap();
    let server = quorate::Server::start(harness::in_process::single_member_config(&data)).await.unwrap();
    let pairs = server.client().range(build::range("a", "f")).await.unwrap().kvs;
    server.shutdown().await.unwrap();
    (report, pairs.iter().map(pb::kv).map(|pair| (pair.key, pair.value)).collect())
}

/// The pairs that these revisions have written.
fn pairs(revisions: &[usize]) -> BTreeMap<Bytes, Bytes> {
    revisions.iter().map(|revision| (PUTS[revision - 3].0.into(), value(*revision))).collect()
}

/// Salvages the member while the value of a revision is damaged.
async fn salvage_without(member: &Member, revision: usize) -> (Value, BTreeMap<Bytes, Bytes>) {
    let places = places(member, "/values-", &mark(revision));
    places.iter().for_each(|(path, at)| flip(path, *at));
    let (mut report, saved) = inspect(member, &["--salvage"]).await;
    places.iter().for_each(|(path, at)| flip(path, *at));

    assert_eq!(report["complete"], false);
    assert_eq!(report["salvage"]["lost_records"], 1);
    (report["salvage"].take(), saved)
}

#[tokio::test]
#[ignore = "slow"]
async fn report_names_the_keys_that_a_lost_record_may_affect() {
    let mut cluster = stopped_member().await;
    let member = &mut cluster[0];

    let (overwritten, saved) = salvage_without(member, 4).await;
    assert_eq!(saved, pairs(&[3, 5, 6, 7, 8]));
    assert_eq!(overwritten["possibly_stale_keys"], json!([]));
    assert_eq!(overwritten["may_lack_keys"], false);

    let (large, saved) = salvage_without(member, 5).await;
    assert_eq!(saved, pairs(&[3, 6, 7, 8]));
    assert_eq!(large["lost_revisions"], json!([{ "first": 5, "last": 5 }]));
    assert_eq!(large["damaged_keys"], json!(["c"]));
    assert_eq!(large["may_lack_keys"], true);

    let (current, saved) = salvage_without(member, 6).await;
    assert_eq!(saved, pairs(&[3, 4, 5, 7, 8]));
    assert_eq!(current["possibly_stale_keys"], json!(["a", "b", "c", "ready"]));

    let (_, saved) = salvage_without(member, 8).await;
    assert_eq!(saved, pairs(&[3, 5, 6, 7]));

    places(member, "/values-", &mark(4)).iter().for_each(|(path, at)| flip(path, *at));
    assert!(member.try_launch().await.unwrap_err().log.contains("--save FILE --salvage"));
    let (unasked, _) = inspect(member, &[]).await;
    assert_eq!(unasked["saved"], Value::Null);
}

#[tokio::test]
#[ignore = "needs strace"]
async fn unreadable_page_costs_only_its_record() {
    let cluster = stopped_member().await;
    let member = &cluster[0];
    // The second page after the mark is still within the value of revision 7. strace counts calls from 1.
    let (path, at) = places(member, "/values-", &mark(7)).remove(0);
    let nth_read = at / 4096 + 3;

    // Copying the file as a whole fails. It is then read page by page, and the read of this page fails.
    let mut strace = Command::new("strace");
    strace.args(["-f", "-o", "/dev/null", "-P"]).arg(&path);
    strace.args(["-e", "inject=copy_file_range:error=EIO", "-e", &format!("inject=pread64:error=EIO:when={nth_read}")]).arg(binary());
    let (report, saved) = inspect_with(strace, member, &["--salvage"]).await;

    assert_eq!(report["salvage"]["lost_revisions"], json!([{ "first": 7, "last": 7 }]), "{report}");
    assert!(saved == pairs(&[3, 5, 6, 8]), "{:?}", saved.keys());
}

#[tokio::test]
#[ignore = "slow"]
async fn no_loss_is_unreported_wherever_a_bit_flips() {
    let cluster = stopped_member().await;
    let member = &cluster[0];
    for seed in super::seeds(1) {
        let mut rng = StdRng::seed_from_u64(seed);
        // The table of a block precedes its first value.
        let (block, first_value) = places(member, "/values-", &mark(3)).remove(0);
        let mut flips = vec![(block, rng.random_range(0..first_value.min(200)))];
        for path in files(member, "/state/") {
            // sled's newest pages are at the end of its file.
            let len = path.metadata().unwrap().len() as usize;
            flips.push((path, rng.random_range(len.saturating_sub(5000)..len)));
        }

        for (path, at) in flips {
            println!("seed {seed}: {} at {at}", path.display());
            flip(&path, at);
            let (report, saved) = inspect(member, &["--salvage"]).await;
            flip(&path, at);

            let is_sleds = path.to_string_lossy().contains("/gen-");
            if report["recoverable"]["revision"] != 8 {
                assert!(is_sleds, "{report}");
                assert_eq!(report["complete"], false);
                continue;
            }
            for (key, value) in pairs(&[3, 5, 6, 7, 8]) {
                let losses = &report["salvage"];
                match saved.get(&key) {
                    Some(found) if *found == value => {}
                    Some(found) => {
                        assert_eq!(Some(found), pairs(&[4]).get(&key));
                        assert!(losses["possibly_stale_keys"].as_array().unwrap().contains(&json!("b")), "{report}");
                    }
                    None => assert_eq!(losses["may_lack_keys"], true, "{report}"),
                }
            }
        }
    }
}
