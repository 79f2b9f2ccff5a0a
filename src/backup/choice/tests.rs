//! Random trees of timelines with shipped logs, checked against a model that knows the content of every object.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::backup::ancestry::Lineage;
use crate::backup::format::Head;
use crate::backup::heartbeat::Heartbeat;
use crate::backup::reader::OpenStore;
use crate::backup::retention::Retention;
use crate::backup::revision::first_revision;
use crate::backup::segment::Span;
use crate::backup::store::name;
use crate::config::{BUMP_REVISION, BackupConfig};
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, Timeline, TimelinePoint};

#[derive(Clone, Debug)]
enum Event {
    Bootstrap,
    /// A cluster commits some entries and ships them, with some that were shipped before.
    Ship {
        cluster: Index,
        count: u64,
        overlap: u64,
    },
    /// A cluster commits entries that it never ships, and makes a base and prunes. The clock shows this second.
    Base {
        cluster: Index,
        skipped: u64,
        clock: u16,
    },
    /// An operator restores a backup with its log.
    Restore(Index),
    LoseSegment {
        cluster: Index,
        segment: Index,
    },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        1 => Just(Event::Bootstrap),
        20 => (any::<Index>(), 1..4_u64, 0..3_u64).prop_map(|(cluster, count, overlap)| Event::Ship { cluster, count, overlap }),
        6 => (any::<Index>(), 0..2_u64, any::<u16>()).prop_map(|(cluster, skipped, clock)| Event::Base { cluster, skipped, clock }),
        3 => any::<Index>().prop_map(Event::Restore),
        2 => any::<(Index, Index)>().prop_map(|(cluster, segment)| Event::LoseSegment { cluster, segment }),
    ];
    prop::collection::vec(event, 0..30)
}

/// Each of its entries writes one revision.
#[derive(Clone, Default)]
struct Cluster {
    timeline: Timeline,
    /// The revision before its first entry.
    origin: i64,
    index: u64,
    /// The number of the cluster whose bootstrap this one stems from.
    root: usize,
    /// The clusters that an operator has given up for this one, each with its last entry at the time.
    replaces: BTreeMap<usize, u64>,
}

#[derive(Default)]
struct World {
    clusters: Vec<Cluster>,
    catalog: Catalog,
    /// Makes the names of backups unique.
    backups_made: u64,
}

/// All clusters have the same id, as they would from the same flags.
fn key(number: usize) -> TimelineKey {
    (1, number as u64 + 1)
}

fn number_of(backup: &BackupInfo) -> usize {
    backup.timeline.unwrap() as usize - 1
}

impl World {
    fn new() -> World {
        let mut world = World::default();
        world.run(&Event::Bootstrap);
        world
    }

    fn run(&mut self, event: &Event) {
        let count = self.clusters.len();
        match event {
            Event::Bootstrap => self.start(Cluster { root: count, ..Cluster::default() }),
            Event::Ship { cluster, count: entries, overlap } => self.ship(cluster.index(count), *entries, *overlap),
            Event::Base { cluster, skipped, clock } => {
                let number = cluster.index(count);
                self.ship(number, 1, 0);
                self.clusters[number].index += skipped;
                self.make_base(number, *clock);
            }
            Event::Restore(base) => self.restore(&base.get(&self.catalog.backups).clone()),
            Event::LoseSegment { cluster, segment } => {
                let segments = &mut self.catalog.logs.entry(key(cluster.index(count))).or_default().segments;
                if !segments.is_empty() {
                    segments.remove(segment.index(segments.len()));
                }
            }
        }
    }

    fn start(&mut self, cluster: Cluster) {
        self.clusters.push(Cluster { index: 1, ..cluster });
        self.make_base(self.clusters.len() - 1, 0);
    }

    fn ship(&mut self, number: usize, count: u64, overlap: u64) {
        let cluster = &mut self.clusters[number];
        let first = (cluster.index + 1).saturating_sub(overlap).max(1);
        cluster.index += count;
        let span = Span { first, last: cluster.index, term: 1, revision: cluster.origin + cluster.index as i64 };

        let log = self.catalog.logs.entry(key(number)).or_default();
        log.segments.push(StoredSegment { timeline: key(number), span, is_encrypted: false, bytes: 1 });
        log.segments.sort_by_key(|segment| segment.span);
        log.heartbeat = Some(Heartbeat { index: span.last, revision: span.revision, ..Heartbeat::default() });
    }

    /// Also checks that pruning takes nothing from another timeline, or from a base that stays.
    fn make_base(&mut self, number: usize, clock: u16) {
        let cluster = &self.clusters[number];
        let point = TimelinePoint::at_entry(1, key(number).1, cluster.origin + cluster.index as i64, cluster.index);
        let lineage = Lineage { point, predecessors: cluster.timeline.predecessors.clone(), ..Lineage::default() };
        self.backups_made += 1;
        let created = SystemTime::UNIX_EPOCH + Duration::from_secs(clock.into()) + Duration::from_millis(self.backups_made);
        let new = BackupInfo::of_name(&name(created, point.revision, ".base"), PathBuf::new(), 1).unwrap();
        let new = new.with_head(Head { cluster_id: 1, lineage: Some(lineage) });
        self.catalog.backups.push(new.clone());

        let stored = self.catalog.backups.clone();
        let expired = Retention { keep: 2, keep_for: None, is_cluster_unique: false }.expired(&stored, &new, created);
        assert!(expired.iter().all(|backup| number_of(backup) == number && backup.revision < new.revision));
        self.catalog.backups.retain(|backup| !expired.contains(&backup));

        let before = self.restorable(number);
        let expired = self.catalog.last_expired(key(number));
        self.catalog.logs.entry(key(number)).or_default().segments.retain(|segment| segment.span.last > expired);
        assert_eq!(self.restorable(number), before);
        assert!(self.catalog.segments(key(number)).iter().all(|segment| Some(&segment.span.last) > before.first()));
    }

    fn restore(&mut self, base: &BackupInfo) {
        let parent = &self.clusters[number_of(base)];
        let source = Lineage { point: self.catalog.chain(base).end, ..base.lineage.clone().unwrap() };
        let timeline = parent.timeline.fork(source.point, &lineage::replaced_by(&source, &self.catalog.states(), &[]));
        let origin = first_revision(source.point.revision, self.catalog.revision(), BUMP_REVISION, true).unwrap();
        assert!(self.clusters.iter().all(|other| other.origin + 1000 < origin), "a revision may get a second meaning");

        let related = self.clusters.iter().enumerate().filter(|(_, other)| other.root == parent.root);
        let replaces = related.map(|(number, other)| (number, other.index)).collect();
        self.start(Cluster { timeline, origin, index: 0, root: parent.root, replaces });
    }

    /// The entries of a cluster whose states can be built from the stored objects.
    fn restorable(&self, number: usize) -> BTreeSet<u64> {
        let own = self.catalog.backups.iter().filter(|backup| number_of(backup) == number);
        let mut found: BTreeSet<u64> = own.map(|backup| backup.point().index).collect();
        let shipped: BTreeSet<u64> =
            self.catalog.segments(key(number)).iter().flat_map(|segment| segment.span.first..=segment.span.last).collect();
        for index in shipped {
            if found.contains(&(index - 1)) {
                found.insert(index);
            }
        }
        found
    }

    /// The cluster that lacks no write, except those that an operator has given up.
    fn heir(&self) -> Option<usize> {
        let all = || self.clusters.iter().enumerate();
        all().position(|(own, cluster)| all().all(|(number, other)| number == own || cluster.replaces.get(&number) == Some(&other.index)))
    }
}

/// The last entry that a replay of the chain applies.
fn replay(chain: &Chain) -> u64 {
    chain.segments.iter().fold(chain.base.point().index, |applied, segment| {
        assert_eq!(segment.timeline, chain.base.point().key());
        assert!((segment.span.first..=segment.span.last).contains(&(applied + 1)));
        segment.span.last
    })
}

proptest! {
    #[test]
    fn latest_is_chosen_exactly_when_it_lacks_no_saved_write(events in events()) {
        let mut world = World::new();
        for event in &events {
            world.run(event);
            let chosen = latest(&world.catalog, false);
            match world.heir().map(|number| (number, world.clusters[number].index)) {
                None => prop_assert!(matches!(chosen, Err(Refusal::Diverged(_))), "{chosen:?}"),
                Some((number, end)) if world.restorable(number).contains(&end) => {
                    prop_assert_eq!(chosen.map(|chain| (number_of(&chain.base), replay(&chain))), Ok((number, end)));
                }
                Some(_) => prop_assert!(matches!(chosen, Err(Refusal::Gap(..))), "{chosen:?}"),
            }

            // With a key, none of these unencrypted backups is trusted.
            let with_key = latest(&world.catalog, true);
            match world.heir() {
                Some(_) => prop_assert!(matches!(with_key, Err(Refusal::Plain(_))), "{with_key:?}"),
                None => prop_assert!(matches!(with_key, Err(Refusal::Diverged(_))), "{with_key:?}"),
            }
        }
    }

    #[test]
    fn every_restorable_revision_is_found_in_its_own_timeline(events in events()) {
        let mut world = World::new();
        events.iter().for_each(|event| world.run(event));

        for (number, cluster) in world.clusters.iter().enumerate() {
            for index in world.restorable(number) {
                let rivals = world.clusters.iter().filter(|other| other.origin == cluster.origin && other.index >= index).count();
                match at_revision(&world.catalog, cluster.origin + index as i64, false) {
                    Err(Refusal::Diverged(_)) => prop_assert!(rivals > 1),
                    chosen => {
                        let chain = chosen.unwrap();
                        prop_assert_eq!(number_of(&chain.base), number);
                        prop_assert!((chain.base.point().index..=replay(&chain)).contains(&index));
                    }
                }
            }
        }
    }
}

#[test]
fn heartbeat_of_an_idle_parent_exposes_a_rehearsal() {
    let mut world = World::new();
    world.ship(0, 3, 0);
    world.restore(&world.catalog.backups[0].clone());
    assert_eq!(number_of(&latest(&world.catalog, false).unwrap().base), 1);

    world.catalog.logs.get_mut(&key(0)).unwrap().heartbeat.as_mut().unwrap().at_ms = 20_000;
    assert!(matches!(latest(&world.catalog, false), Err(Refusal::Diverged(_))));
}

#[test]
fn log_without_its_backups_is_not_passed_over() {
    let mut world = World::new();
    world.restore(&world.catalog.backups[0].clone());
    world.ship(1, 3, 0);
    while world.catalog.backups.pop().is_some() {
        assert_eq!(latest(&world.catalog, false), Err(Refusal::NoBase(key(1))));
    }
}

#[test]
fn plain_segment_does_not_continue_an_encrypted_base() {
    let mut world = World::new();
    world.catalog.backups[0].name += ".age";
    world.ship(0, 3, 0);
    assert!(matches!(latest(&world.catalog, true), Err(Refusal::Gap(..))));
}

#[test]
fn encrypted_log_leads_past_a_plain_backup() {
    let mut world = World::new();
    let mut plain = world.catalog.backups[0].clone();
    world.catalog.backups[0].name += ".age";
    world.ship(0, 3, 0);
    world.catalog.logs.values_mut().flat_map(|log| &mut log.segments).for_each(|segment| segment.is_encrypted = true);

    plain.lineage.as_mut().unwrap().point.index += 1;
    world.catalog.backups.push(plain);
    assert_eq!(latest(&world.catalog, true).unwrap().base, world.catalog.backups[0]);
}

#[test]
fn running_cluster_is_warned_of_a_copy_on_a_machine_that_it_has_left() {
    let mut world = World::new();
    world.restore(&world.catalog.backups[0].clone());
    let [original, copy] = &mut world.catalog.backups[..] else { panic!("expected two backups") };
    let [original, copy] = [original, copy].map(|backup| backup.lineage.as_mut().unwrap());
    original.peer_urls = vec!["a".into(), "c".into()];
    copy.peer_urls = vec!["c".into()];
    copy.point.cluster_id = 2;
    copy.forks = vec![Fork::at(original.point, 1, Consent::Unclaimed)];

    let dir = tempfile::tempdir().unwrap();
    let open = OpenStore::new(&BackupConfig::new(dir.path())).unwrap();
    let warning_at = |url: &str| warning(&world.catalog, &*open.store, &[url.into()]);
    assert!(warning_at("a").unwrap().contains("a restore would need an operator"));
    assert_eq!(warning_at("c"), None);
}
