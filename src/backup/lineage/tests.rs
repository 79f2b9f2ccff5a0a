//! Random trees of timelines, checked against a model that knows each cluster's true history.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::backup::format::Head;
use crate::backup::retention::Retention;
use crate::backup::revision::first_revision;
use crate::backup::store::{SUFFIX, name};
use crate::config::BUMP_REVISION;
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, Timeline};

/// The id that every cluster gets from the same flags.
const CLUSTER_OF_FLAGS: u64 = 1;

#[derive(Clone, Debug)]
enum Event {
    /// A cluster starts empty, with a release that has timelines or not, and with several members or one.
    Bootstrap {
        is_upgraded: bool,
        has_peers: bool,
    },
    Upgrade(Index),
    Write(Index),
    /// A cluster is backed up. The clock shows this second.
    Backup(Index, u16),
    Restore(Index),
}

fn events(bootstrap: impl Strategy<Value = Event> + 'static) -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        1 => bootstrap,
        1 => any::<Index>().prop_map(Event::Upgrade),
        8 => any::<Index>().prop_map(Event::Write),
        8 => (any::<Index>(), any::<u16>()).prop_map(|(cluster, clock)| Event::Backup(cluster, clock)),
        2 => any::<Index>().prop_map(Event::Restore),
    ];
    prop::collection::vec(event, 0..40)
}

#[derive(Clone, Default)]
struct Cluster {
    id: u64,
    timeline: Timeline,
    incarnations: Vec<u64>,
    is_upgraded: bool,
    revision: i64,
    /// The number of the cluster whose bootstrap this one stems from.
    root: usize,
    /// The clusters, and their revisions, whose backups were in the store when this one or an ancestor was restored.
    replaces: BTreeSet<(usize, i64)>,
}

#[derive(Default)]
struct World {
    clusters: Vec<Cluster>,
    store: Vec<BackupInfo>,
    /// For each backup in the store, the number of its cluster.
    sources: Vec<usize>,
    /// The source of unique ids.
    counter: u64,
}

impl World {
    fn run(&mut self, event: &Event) {
        self.counter += 1;
        let unique = CLUSTER_OF_FLAGS + self.counter;
        let count = self.clusters.len();
        match event {
            Event::Bootstrap { is_upgraded, has_peers } => {
                let incarnations = if *has_peers { vec![unique] } else { Vec::new() };
                let empty = Cluster { id: CLUSTER_OF_FLAGS, revision: 1, root: count, ..Cluster::default() };
                self.clusters.push(Cluster { incarnations, is_upgraded: *is_upgraded, ..empty });
            }
            Event::Upgrade(at) if count > 0 => self.clusters[at.index(count)].is_upgraded = true,
            Event::Write(at) if count > 0 => self.clusters[at.index(count)].revision += 1,
            Event::Backup(at, clock) if count > 0 => self.back_up(at.index(count), *clock, unique),
            Event::Restore(at) if !self.store.is_empty() => self.restore(at.index(self.store.len()), unique),
            _ => {}
        }
    }

    fn back_up(&mut self, number: usize, clock: u16, unique: u64) {
        let cluster = &mut self.clusters[number];
        let point = |timeline| TimelinePoint::at_entry(cluster.id, timeline, cluster.revision, cluster.revision as u64);
        if cluster.is_upgraded && cluster.timeline.id == 0 {
            cluster.timeline = cluster.timeline.named(unique, point(0), cluster.incarnations.clone());
        }
        let predecessors = cluster.timeline.predecessors.clone();
        let Timeline { id, forks, peer_urls, former_urls, .. } = cluster.timeline.clone();
        let lineage = Lineage { point: point(id), predecessors, forks, incarnations: cluster.incarnations.clone(), peer_urls, former_urls };
        let created = SystemTime::UNIX_EPOCH + Duration::from_secs(clock.into()) + Duration::from_millis(unique);
        let backup = BackupInfo::of_name(&name(created, cluster.revision, SUFFIX), PathBuf::new(), 1).unwrap();
        self.store.push(backup.with_head(Head { cluster_id: cluster.id, lineage: Some(lineage) }));
        self.sources.push(number);
    }

    fn restore(&mut self, at: usize, unique: u64) {
        let parent = &self.clusters[self.sources[at]];
        let source = self.store[at].lineage.as_ref().unwrap();
        let stored = Timeline { predecessors: source.predecessors.clone(), ..Timeline::default() };
        let timeline = stored.fork(source.point, &replaced_by(source, &self.store, &[]));
        let known = self.store.iter().map(|backup| backup.revision).max().unwrap();
        let revision = first_revision(source.point.revision, known, BUMP_REVISION, true).unwrap();
        assert!(revision >= known + BUMP_REVISION as i64 / 2, "a revision may get a second meaning");

        let replaces = self.states().filter(|(number, _)| self.clusters[*number].root == parent.root).collect();
        let root = parent.root;
        self.clusters.push(Cluster { id: unique, timeline, incarnations: vec![unique], is_upgraded: true, revision, root, replaces });
    }

    /// The cluster and the revision of each backup in the store.
    fn states(&self) -> impl Iterator<Item = (usize, i64)> {
        self.sources.iter().zip(&self.store).map(|(number, backup)| (*number, backup.revision))
    }

    fn state_of(&self, backup: &BackupInfo) -> (usize, i64) {
        (self.sources[self.store.iter().position(|stored| stored == backup).unwrap()], backup.revision)
    }

    /// Whether restoring a state loses no write, except those that an operator has given up.
    fn is_latest(&self, (number, revision): (usize, i64)) -> bool {
        let replaces = &self.clusters[number].replaces;
        self.states().all(|other| replaces.contains(&other) || (other.0 == number && other.1 <= revision))
    }
}

fn any_bootstrap() -> impl Strategy<Value = Event> {
    any::<(bool, bool)>().prop_map(|(is_upgraded, has_peers)| Event::Bootstrap { is_upgraded, has_peers })
}

proptest! {
    #[test]
    fn pruning_removes_only_earlier_states_of_the_same_history(events in events(any_bootstrap()), keep in 1..4_usize) {
        let retention = Retention { keep, keep_for: None, is_cluster_unique: false };
        let mut world = World::default();
        for event in [Event::Bootstrap { is_upgraded: false, has_peers: true }].iter().chain(&events) {
            world.run(event);
            let (Event::Backup(..), Some(new)) = (event, world.store.last()) else { continue };
            let (number, revision) = world.state_of(new);
            let expired = retention.expired(&world.store, new, SystemTime::UNIX_EPOCH);
            prop_assert!(!expired.contains(&new));

            let own = || world.store.iter().filter(|backup| world.state_of(backup).0 == number);
            let kept: Vec<&BackupInfo> = own().filter(|backup| !expired.contains(backup)).collect();
            for backup in &expired {
                prop_assert_eq!(world.state_of(backup).0, number);
                prop_assert!(kept.iter().filter(|kept| kept.revision >= backup.revision).count() >= keep);
            }
            // The limit holds for all that can be proven to be earlier.
            let has_peers = !world.clusters[number].incarnations.is_empty();
            let provable = kept.iter().filter(|backup| backup.revision < revision && (has_peers || backup.timeline.is_some()));
            prop_assert!(provable.count() < keep);
        }
    }

    #[test]
    fn latest_is_found_exactly_when_it_loses_no_write(events in events(Just(Event::Bootstrap { is_upgraded: true, has_peers: false }))) {
        let mut world = World::default();
        for event in [Event::Bootstrap { is_upgraded: true, has_peers: true }].iter().chain(&events) {
            // A backup of an unchanged cluster still shows that it went on, which the model does not track.
            if let Event::Backup(cluster, _) = event {
                world.run(&Event::Write(*cluster));
            }
            world.run(event);
            let expected = world.states().find(|state| world.is_latest(*state));
            match latest(&world.store) {
                Ok(found) => prop_assert_eq!(Some(world.state_of(found)), expected),
                Err(Doubt::Diverged(candidates)) => {
                    prop_assert_eq!(expected, None);
                    prop_assert!(candidates.len() > 1);
                }
                Err(doubt) => prop_assert!(world.store.is_empty(), "{doubt:?}"),
            }
        }
    }
}

/// A world after these steps, each on the newest cluster: `b` bootstrap of an earlier release, `u` upgrade, `w` write, `s` save a backup.
fn after(steps: &str, has_peers: bool) -> World {
    let mut world = World::default();
    for (clock, step) in (0..).zip(steps.chars()) {
        let last = world.clusters.len().saturating_sub(1);
        match step {
            'b' => world.run(&Event::Bootstrap { is_upgraded: false, has_peers }),
            'u' => world.clusters[last].is_upgraded = true,
            'w' => world.clusters[last].revision += 1,
            _ => world.back_up(last, clock, 100 + u64::from(clock)),
        }
    }
    world
}

#[test]
fn backups_of_earlier_releases_have_a_latest_unless_the_cluster_started_again() {
    for has_peers in [false, true] {
        for (steps, revision) in [("bwsws", Some(3)), ("bwsuws", Some(3)), ("bwwsbs", None), ("bwwsbus", None), ("bwwsbuswwws", None)] {
            let world = after(steps, has_peers);
            match latest(&world.store) {
                Err(Doubt::Diverged(candidates)) => assert_eq!((revision, candidates.len()), (None, 2), "{steps}"),
                found => assert_eq!(Some(found.unwrap().revision), revision, "{steps}"),
            }
        }
    }
    assert!(matches!(latest(&after("bsbwws", true).store), Err(Doubt::Diverged(_))), "the members differ");
}

#[test]
fn parent_that_goes_on_without_writes_leaves_no_latest() {
    let mut world = after("buws", true);
    world.restore(0, 50);
    world.back_up(1, 10, 51);
    assert_eq!(latest(&world.store), Ok(&world.store[1]));
    world.back_up(0, 11, 52);
    assert_eq!(latest(&world.store), Err(Doubt::Diverged(vec![&world.store[1], &world.store[2]])));
}

#[test]
fn unreadable_backup_is_not_passed_over() {
    let mut store = after("buswsws", true).store;
    store[0].lineage = None;
    assert_eq!(latest(&store), Ok(&store[2]));
    store[2].lineage = None;
    assert_eq!(latest(&store), Err(Doubt::Unreadable(&store[2])));
}

#[test]
fn random_cluster_id_proves_the_ancestry_of_backups_without_timeline() {
    let store = after("bwsuws", false).store;
    let expired =
        |is_cluster_unique| Retention { keep: 1, keep_for: None, is_cluster_unique }.expired(&store, &store[1], SystemTime::now());
    assert!(expired(false).is_empty());
    assert_eq!(expired(true), [&store[0]]);
}

#[test]
fn age_limit_spares_the_new_backup_and_other_timelines() {
    let store = after("busbuswsws", true).store;
    let retention = Retention { keep: 0, keep_for: Some(Duration::from_secs(3)), is_cluster_unique: false };
    assert_eq!(retention.expired(&store, &store[3], store[3].created), [&store[1]]);
    assert_eq!(retention.expired(&store, &store[3], SystemTime::now()), [&store[1], &store[2]]);
}

const RESTORED: u64 = 100;
const STRANGER: u64 = 200;

impl World {
    fn rival_of(&self, number: usize) -> Option<RivalBackup<'_>> {
        let Cluster { id, timeline: Timeline { forks, predecessors, peer_urls, .. }, .. } = self.clusters[number].clone();
        rival_of(
            &Lineage { point: TimelinePoint::at_entry(id, 0, 0, 0), forks, predecessors, peer_urls, ..Lineage::default() },
            &self.store,
        )
    }

    /// Restores the first backup on the machine with this URL, and backs the result up.
    fn restore_first(&mut self, consent: Consent, url: &str) {
        self.restore(0, RESTORED);
        let timeline = &mut self.clusters[2].timeline;
        timeline.forks = vec![Fork::at(self.store[0].point(), 1, consent)];
        timeline.peer_urls = vec![url.into()];
        self.back_up(2, 1, 12);
    }

    fn go_on(&mut self) {
        self.clusters[0].revision += 1;
        self.back_up(0, 2, 13);
    }
}

/// Two clusters that have started empty, and share a store. The first runs at the URL "a", and has made a backup.
fn two_clusters(second_url: &str) -> World {
    let mut world = World::default();
    for (number, (id, url)) in [(CLUSTER_OF_FLAGS, "a"), (STRANGER, second_url)].into_iter().enumerate() {
        world.run(&Event::Bootstrap { is_upgraded: true, has_peers: true });
        world.clusters[number].id = id;
        world.clusters[number].timeline.peer_urls = vec![url.into()];
    }
    world.back_up(0, 0, 10);
    world
}

#[test]
fn successor_and_a_predecessor_that_goes_on_are_rivals() {
    let mut world = two_clusters("b");
    world.restore_first(Consent::LostSuffix, "c");
    assert_eq!([0, 1, 2].map(|number| world.rival_of(number)), [Some(RivalBackup::Claimed(&world.store[1])), None, None]);

    world.go_on();
    assert_eq!(world.rival_of(2), Some(RivalBackup::Claimed(&world.store[2])));
    assert!(matches!(latest(&world.store), Err(Doubt::Diverged(_))));
}

#[test]
fn side_that_was_given_up_is_no_rival_even_before_the_next_backup() {
    let mut world = two_clusters("b");
    world.restore_first(Consent::LostSuffix, "c");

    let successor = world.store[1].point();
    let choice = Fork { cluster_id: RESTORED, timeline: successor.timeline, decision: 1, ..Fork::default() };
    for (surveyed_revision, is_rival) in [(successor.revision, false), (successor.revision - 1, true)] {
        world.clusters[0].timeline.forks = vec![Fork { surveyed_revision, ..choice }];
        assert_eq!(world.rival_of(0).is_some(), is_rival);
    }
}

#[test]
fn parent_is_no_rival_before_the_first_backup_of_its_successor() {
    let mut world = two_clusters("b");
    world.restore_first(Consent::LostSuffix, "a");
    world.store.pop();
    assert_eq!(world.rival_of(2), None);
}

#[test]
fn unrelated_cluster_is_a_rival_only_on_the_same_machines() {
    for (url, is_rival) in [("a", true), ("b", false)] {
        let mut world = two_clusters(url);
        world.back_up(1, 1, 11);
        assert_eq!(world.rival_of(0), is_rival.then_some(RivalBackup::Unclaimed(&world.store[1])));
    }
}

#[test]
fn copy_on_other_machines_does_not_hide_its_original() {
    let mut world = two_clusters("b");
    world.restore_first(Consent::Unclaimed, "c");
    assert_eq!(world.rival_of(0), Some(RivalBackup::Unclaimed(&world.store[1])));
    assert!(!is_claimed(CLUSTER_OF_FLAGS, &world.store));
    assert_eq!(open_ends(&world.store), [&world.store[1], &world.store[0]]);

    // For any other machines, the copy may be a real restore.
    assert_eq!(latest(&world.store), Ok(&world.store[1]));
    let own_lists = [vec!["a"], vec!["c"], vec!["a", "c"], vec!["d"]].map(|urls| urls.into_iter().map(String::from).collect::<Vec<_>>());
    assert_eq!(own_lists.map(|urls| bystanders(&world.store, &urls)), [vec![RESTORED], vec![], vec![], vec![]]);
}

#[test]
fn copy_on_a_retired_machine_is_passed_over_only_if_a_backup_shows_the_retirement() {
    for is_shown in [true, false] {
        let mut world = two_clusters("b");
        let original = world.store[0].lineage.as_mut().unwrap();
        let urls = if is_shown { &mut original.former_urls } else { &mut original.peer_urls };
        urls.push("c".into());
        world.restore_first(Consent::Unclaimed, "c");

        let own_urls = ["a".into()];
        assert_eq!(bystanders(&world.store, &own_urls), Vec::from_iter(is_shown.then_some(RESTORED)));
        assert_eq!(own_original(&world.store[1], &world.store, &own_urls), Some(&world.store[0]));
        assert_eq!(own_original(&world.store[1], &world.store, &["a".into(), "c".into()]), None);
    }
}

#[test]
fn copy_on_the_same_machines_is_not_passed_over() {
    let mut world = two_clusters("b");
    world.restore_first(Consent::Unclaimed, "a");
    world.go_on();
    assert!(matches!(latest(&world.store), Err(Doubt::Diverged(_))));
    assert!(bystanders(&world.store, &["a".into()]).is_empty());
}

/// Cluster 0 has two backups. Cluster 1 is its rollback to the first, by a restore that has not seen the second.
fn rolled_back_to_a_file() -> World {
    let mut world = World::default();
    world.run(&Event::Bootstrap { is_upgraded: true, has_peers: true });
    world.back_up(0, 1, 10);
    world.restore(0, 20);
    world.clusters[1].timeline.forks = vec![Fork::replacing(CLUSTER_OF_FLAGS, 0, Consent::All)];
    world.clusters[0].revision = 9;
    world.back_up(0, 2, 11);
    world.back_up(1, 3, 21);
    world
}

#[test]
fn rollback_to_a_file_is_the_latest_unless_the_machines_have_started_empty_since() {
    let mut world = rolled_back_to_a_file();
    assert_eq!(latest(&world.store), Ok(&world.store[2]));

    world.run(&Event::Bootstrap { is_upgraded: true, has_peers: true });
    world.back_up(2, 2, 30);
    assert!(matches!(latest(&world.store), Err(Doubt::Diverged(_))));
}

#[test]
fn discarded_rollback_does_not_hide_later_backups() {
    let mut world = rolled_back_to_a_file();
    world.clusters[0].revision = 10;
    world.back_up(0, 4, 12);
    assert!(matches!(latest(&world.store), Err(Doubt::Diverged(_))));
}

#[test]
fn reverted_machine_that_is_kept_over_a_rollback_is_the_latest() {
    let mut world = rolled_back_to_a_file();
    let choice = Fork { decision: 1, ..Fork::replacing(20, 21, Consent::All) };
    let reverted = &mut world.clusters[0];
    reverted.revision = 2;
    reverted.timeline = reverted.timeline.fork(TimelinePoint::at_entry(CLUSTER_OF_FLAGS, 10, 2, 2), &[]).with_forks(&[choice]);
    world.back_up(0, 4, 12);
    assert_eq!(latest(&world.store), Ok(&world.store[3]));
}
