//! `quorate usage`, compared with a model of the history.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost::Message;
use quorate::proto::KeyValue;
use quorate::proto::etcdserverpb::{CompactionRequest, PutRequest};
use rand::prelude::*;
use rand::rngs::StdRng;
use serde_json::json;

use super::*;

/// The bytes that the quota adds to each record.
const RECORD_OVERHEAD: u64 = 32;

/// Keys, current bytes, revisions of history, and bytes of history.
type Figures = [u64; 4];

fn figures_of(row: &Value) -> Figures {
    ["keys", "currentBytes", "historyRevisions", "historyBytes"].map(|name| row[name].as_u64().unwrap_or(0))
}

fn sum(rows: impl Iterator<Item = Figures>) -> Figures {
    rows.fold([0; 4], |sum, row| std::array::from_fn(|at| sum[at] + row[at]))
}

fn escaped(key: &[u8]) -> Value {
    json!(key.escape_ascii().to_string())
}

/// The records of each key with their revisions, oldest first. A tombstone has version 0.
#[derive(Default)]
struct Model {
    records: BTreeMap<Vec<u8>, Vec<(i64, KeyValue)>>,
    revision: i64,
}

impl Model {
    async fn write_randomly(&mut self, client: &Client, random: &mut StdRng) {
        let parts: [&[u8]; 8] = [b"a", b"a/", b"b/", b"/", b"\0", b"\xff/", b"\x1b[2J\n", &[b'k'; 130]];
        let key: Vec<u8> = (0..random.random_range(1..=3)).flat_map(|_| parts.choose(random).unwrap().to_vec()).collect();
        let records = self.records.entry(key.clone()).or_default();
        let live = records.last().map(|(_, last)| last).filter(|last| last.version > 0);

        let mut record = KeyValue { key: key.clone().into(), ..KeyValue::default() };
        if live.is_some() && random.random_bool(0.3) {
            assert!(client.key(key).delete().await.unwrap());
            self.revision += 1;
        } else {
            // Some records are too large for a block.
            let size_max = if random.random_bool(0.1) { 200_000 } else { 300 };
            record.value = vec![b'v'; random.random_range(0..size_max)].into();
            self.revision = client.key(key).put(record.value.clone()).await.unwrap().header.unwrap().revision;
            record.mod_revision = self.revision;
            (record.create_revision, record.version) = live.map_or((self.revision, 1), |live| (live.create_revision, live.version + 1));
        }
        records.push((self.revision, record));
    }

    async fn compact(&mut self, client: &Client, at: i64) {
        client.compact_with(CompactionRequest { revision: at, physical: true }).await.unwrap();
        for records in self.records.values_mut() {
            let visible = records.iter().map(|(revision, _)| *revision).rfind(|revision| *revision <= at);
            records.retain(|(revision, record)| *revision >= at || (Some(*revision) == visible && record.version > 0));
        }
    }

    fn keys(&self, prefix: &str) -> BTreeMap<Vec<u8>, Figures> {
        let figures = |records: &[(i64, KeyValue)]| {
            sum(records.iter().rev().enumerate().map(|(age, (_, record))| {
                let bytes = record.encoded_len() as u64 + RECORD_OVERHEAD;
                if age == 0 && record.version > 0 { [1, bytes, 0, 0] } else { [0, 0, 1, bytes] }
            }))
        };
        let keys = self.records.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        keys.map(|(key, records)| (key.clone(), figures(records))).collect()
    }

    fn bytes(&self) -> u64 {
        self.keys("").values().map(|figures| figures[1] + figures[3]).sum()
    }

    /// Compares a report with the model, and returns it.
    fn check(&self, member: &Member, prefix: &str, depth: usize) -> Value {
        let report = report(&member.url(), "", &format!("usage {prefix} --depth={depth}"));
        let keys = self.keys(prefix);
        let mut prefixes: BTreeMap<&[u8], Figures> = BTreeMap::new();
        for (key, figures) in &keys {
            let ends: Vec<usize> = (prefix.len() + 2..=key.len()).filter(|end| key[..*end].ends_with(b"/")).collect();
            let end = ends.get(depth - 1).or(ends.last()).copied().unwrap_or(key.len());
            let row = prefixes.entry(&key[..end]).or_default();
            *row = sum([*row, *figures].into_iter());
        }

        let total = sum(keys.values().copied());
        assert_eq!(report["revision"], self.revision);
        assert_eq!(figures_of(&report["total"]), total);
        assert_eq!(sum(rows(&report["prefixes"]).iter().chain([&report["otherPrefixes"]]).map(figures_of)), total);
        assert_largest(&report["prefixes"], "prefix", 20, prefixes.into_iter());
        assert_largest(&report["largestKeys"], "key", 5, keys.iter().map(|(key, row)| (&key[..], [0, row[1], 0, 0])));
        assert_largest(&report["rewrittenKeys"], "key", 5, keys.iter().map(|(key, row)| (&key[..], [0, 0, row[2], row[3]])));
        report
    }
}

/// Checks that a table has the `count` largest of all rows. Rows of equal size may be in any order.
fn assert_largest<'a>(table: &Value, label: &str, count: usize, all: impl Iterator<Item = (&'a [u8], Figures)>) {
    let bytes = |figures: Figures| figures[1] + figures[3];
    let mut all: Vec<_> = all.filter(|(_, figures)| bytes(*figures) > 0).map(|(name, figures)| (escaped(name), figures)).collect();
    all.sort_by_key(|(_, figures)| Reverse(bytes(*figures)));

    assert_eq!(rows(table).len(), all.len().min(count), "{table}");
    for (row, (_, expected)) in rows(table).iter().zip(&all) {
        assert_eq!(bytes(figures_of(row)), bytes(*expected), "{row}");
        assert!(all.contains(&(row[label].clone(), figures_of(row))), "{row} is not in {all:?}");
    }
}

#[tokio::test]
async fn agrees_with_a_model_on_random_histories_of_binary_keys() {
    for seed in 0..3 {
        let mut random = StdRng::seed_from_u64(seed);
        let member = single_member(&[]).await;
        let client = client_of(&member.url(), "");
        let mut model = Model::default();
        for depth in 1..=3 {
            for _ in 0..80 {
                model.write_randomly(&client, &mut random).await;
            }
            model.check(&member, "", depth);
            model.compact(&client, model.revision - random.random_range(1..80)).await;
            model.check(&member, ["a", "a/", "/"][depth - 1], 1);
        }

        let (_, text, _) = run_as(&member.url(), "", "usage");
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic() || b" \n".contains(&byte)), "{text:?}");
        assert_contains(&text, "(rest)");

        let report = model.check(&member, "", 2);
        let before = model.bytes();
        model.compact(&client, model.revision).await;
        assert_eq!(report["compactableBytes"], before - model.bytes());
        assert_eq!(model.check(&member, "", 2)["compactableBytes"], 0);
    }
}

#[tokio::test]
async fn groups_keys_without_slashes_and_accepts_its_own_prefixes() {
    let member = single_member(&[]).await;
    let client = client_of(&member.url(), "");
    for (prefix, count) in [(&b"session:"[..], 100), (b"\xff\\\n/", 50)] {
        let puts = (0..count).map(|number| PutRequest::new([prefix, format!("{number:x}").as_bytes()].concat(), "value").into());
        let _ = client.txn(harness::build::txn(puts)).await.unwrap();
    }

    let all = report(&member.url(), "", "usage");
    let prefixes: Vec<&str> = rows(&all["prefixes"]).iter().map(|row| row["prefix"].as_str().unwrap()).collect();
    assert_eq!(prefixes, ["session:", r"\xff\\\n/"]);
    for (prefix, row) in prefixes.iter().zip(rows(&all["prefixes"])) {
        assert_eq!(figures_of(&report(&member.url(), "", &format!("usage {prefix}"))["total"]), figures_of(row));
    }
}

#[tokio::test]
async fn finds_the_largest_of_more_prefixes_than_it_tracks() {
    const TXNS: usize = 20;
    const KEYS: usize = 1000;
    let member = single_member(&["--max-txn-ops=2000"]).await;
    let client = client_of(&member.url(), "");

    // This prefix is at first the smallest, so its row is evicted before it grows.
    client.key("z/0").put("").await.unwrap();
    for txn in 0..TXNS {
        let puts = (0..KEYS).map(|key| PutRequest::new(format!("{txn}-{key}/key"), "value").into());
        let _ = client.txn(harness::build::txn(puts)).await.unwrap();
    }
    client.key("z/1").put(vec![0; 1000]).await.unwrap();

    let all = report(&member.url(), "", "usage");
    assert_ne!(all["overlookedBytesMax"], 0);
    assert_eq!(all["total"]["keys"], TXNS * KEYS + 2);
    assert_eq!(all["prefixes"][0]["prefix"], "z/");
    assert_eq!(figures_of(&all["prefixes"][0]), figures_of(&report(&member.url(), "", "usage z/")["total"]));
}

#[tokio::test]
async fn names_the_key_that_was_rewritten_until_nospace() {
    let member = single_member(&["--quota-backend-bytes=4194304", "--bcrypt-cost=4"]).await;
    add_users(&client_of(&member.url(), ""), &[]).await;
    let client = client_of(&member.url(), "root");
    client.key("/images/large").put(vec![0; 500_000]).await.unwrap();

    let round = async |number: usize| {
        client.key("/jobs/state").put(vec![0; 100_000]).await?;
        client.key(format!("/nodes/{number}")).put("up").await?;
        client.key("/heartbeat").put("tick").await?;
        client.key("/heartbeat").put("tock").await
    };
    for number in 0.. {
        if let Err(error) = round(number).await {
            assert_contains(&error.to_string(), "database space exceeded");
            break;
        }
    }

    let variables = [("ETCDCTL_ENDPOINTS", member.url()), ("ETCDCTL_USER", format!("root:{PASSWORD}"))];
    let status = status_with(member.scratch(), &variables, Some("no-space")).await;
    assert_contains(status["problems"][0]["action"].as_str().unwrap(), &format!("`quorate usage --endpoints {}`", member.url()));

    let usage = report(&member.url(), "root", "usage");
    assert_eq!(usage["prefixes"][0]["prefix"], "/jobs/");
    assert_eq!(usage["rewrittenKeys"][0]["key"], "/jobs/state");
    assert_eq!(usage["largestKeys"][0]["key"], "/images/large");
}
