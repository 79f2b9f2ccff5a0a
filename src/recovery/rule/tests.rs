use super::*;
use crate::recovery::model::{Replica, trees};

/// Calls `check` for every pair of replicas of two timelines in every small tree, the older timeline first, with any evidence of their runs.
fn for_all_pairs(mut check: impl FnMut(&Replica, &Replica)) {
    for tree in [trees(2), trees(3)].concat() {
        let (newest, earlier) = tree.split_last().unwrap();
        for mut old in earlier.iter().flatten().cloned() {
            for mut new in newest.iter().cloned() {
                for evidence in 0..8 {
                    old.log_summary.has_majority = evidence & 1 != 0;
                    new.log_summary.has_majority = evidence & 2 != 0;
                    old.log_summary.has_recent_write = evidence & 4 != 0;
                    check(&old, &new);
                }
            }
        }
    }
}

fn verdict(own: &Replica, other: &Replica) -> Verdict {
    meet(&own.log_summary, &other.log_summary, Meeting::default())
}

fn takes_writes(verdict: Verdict) -> bool {
    matches!(verdict, Verdict::Apart | Verdict::Prevail | Verdict::Diverged { stops_writes: false })
}

#[test]
fn verdicts_on_all_small_trees_keep_the_invariants() {
    let mut seen = Vec::new();
    for_all_pairs(|old, new| {
        let verdicts = [verdict(old, new), verdict(new, old)];
        let can_write = |replica: &Replica, verdict| replica.log_summary.has_majority && takes_writes(verdict);
        assert!(!can_write(old, verdicts[0]) || !can_write(new, verdicts[1]), "two writers: {old:?} {new:?}");
        assert_eq!(
            meet(&old.log_summary, &new.log_summary, Meeting { other_is_running: true, ..Meeting::default() }),
            verdicts[0],
            "a leader decides"
        );

        let Some(consent) = new.consent_about(old) else {
            // Neither claims the other, so nothing is given up, only a quorum stops a side, and missing writes are reported.
            for (verdict, own, other) in [(verdicts[0], old, new), (verdicts[1], new, old)] {
                match verdict {
                    Verdict::Apart => assert!(!own.log_summary.has_majority && !other.log_summary.has_majority, "{old:?} {new:?}"),
                    Verdict::Prevail => assert!(own.has_all_of(other), "{old:?} {new:?}"),
                    Verdict::Diverged { stops_writes } => assert!(!stops_writes || other.log_summary.has_majority, "{old:?} {new:?}"),
                    Verdict::Join(_) | Verdict::Abandon => panic!("{verdict:?}: {old:?} {new:?}"),
                }
            }
            return;
        };
        if !new.log_summary.has_majority && new.log_summary.last_write.is_none() && consent != Consent::All {
            assert!(!old.log_summary.has_majority || verdicts[0] == Verdict::Apart, "a quorum yields to remains: {old:?} {new:?}");
            return;
        }

        let fork = forks_from(&new.log_summary, &old.log_summary).next().unwrap();
        let is_later_term = old.log_summary.last_write.is_some_and(|write| write.term > fork.term);
        let expected = match consent {
            _ if new.has_all_of(old) => [Verdict::Join(Loss::None), Verdict::Prevail],
            Consent::All => [Verdict::Join(Loss::Chosen), Verdict::Prevail],
            Consent::LostSuffix if !is_later_term && !old.log_summary.has_recent_write => [Verdict::Join(Loss::Suffix), Verdict::Prevail],
            _ => [true, old.log_summary.has_majority].map(|stops_writes| Verdict::Diverged { stops_writes }),
        };
        assert_eq!(verdicts, expected, "{old:?} {new:?}");
        if !seen.contains(&verdicts) {
            seen.push(verdicts);
        }
    });
    assert_eq!(seen.len(), 5, "{seen:?}");
}

#[test]
fn successor_in_the_store_stops_its_predecessor_if_it_has_writes() {
    for tree in trees(2) {
        let all_old_writes = tree[0].last().unwrap();
        for old in &tree[0] {
            for new in &tree[1] {
                let ends = [new.log_summary.clone(), old.log_summary.clone()];
                assert_eq!(successor_in_store(&old.log_summary, &ends[..1]).is_some(), !all_old_writes.has_all_of(new), "{old:?} {new:?}");
                assert_eq!(successor_in_store(&old.log_summary, &ends), None);
                assert_eq!(successor_in_store(&new.log_summary, &ends[1..]), None);
            }
        }
    }
}

#[test]
fn successor_that_has_not_served_displaces_nothing_and_yields_to_its_parent() {
    let parent = Replica::bootstrap(1).append(2, true);
    for (consent, beside_quorum) in
        [(Consent::None, Verdict::Abandon), (Consent::LostSuffix, Verdict::Abandon), (Consent::All, Verdict::Apart)]
    {
        let mut staged = parent.restore(2, consent, &[]);
        staged.log_summary.end = Some(LogEnd { term: 1, index: 1 });

        assert_eq!(verdict(&parent, &staged), Verdict::Apart);
        assert_eq!(verdict(&staged, &parent), Verdict::Apart);
        assert_eq!(meet(&staged.log_summary, &parent.log_summary, Meeting { other_is_running: true, ..Meeting::default() }), beside_quorum);
    }
}

#[test]
fn copy_has_no_effect_on_its_original_running_or_in_the_store() {
    let production = Replica::bootstrap(1).append(2, true);
    let mut copy = production.restore(2, Consent::Unclaimed, &[]).append(2, true);
    copy.log_summary.has_majority = true;

    for other in [production.clone(), production.append(2, true), production.restore(3, Consent::LostSuffix, &[])] {
        assert_eq!(verdict(&other, &copy), Verdict::Apart);
        assert_eq!(verdict(&copy, &other), Verdict::Apart);
        assert_eq!(successor_in_store(&other.log_summary, &[copy.log_summary.clone()]), None);
    }
}

#[test]
fn consent_for_a_backup_covers_the_writes_after_an_election() {
    let saved = Replica::bootstrap(1).append(2, true);
    let old = saved.append(3, false).append(3, true);
    let mut recovered = saved.restore(2, Consent::LostSuffix, &[]).append(2, true);
    assert_eq!(verdict(&old, &recovered), Verdict::Diverged { stops_writes: true });
    assert_eq!(verdict(&recovered, &old), Verdict::Diverged { stops_writes: false });

    recovered.log_summary.forks[0].covers_later_terms = true;
    assert_eq!(verdict(&old, &recovered), Verdict::Join(Loss::Suffix));
    assert_eq!(verdict(&recovered, &old), Verdict::Prevail);

    // A quorum may have served for long, and have been restarted since.
    let mut quorum = old.clone();
    quorum.log_summary.has_majority = true;
    assert_eq!(verdict(&quorum, &recovered), Verdict::Diverged { stops_writes: true });
}

#[test]
fn one_stale_server_does_not_stop_a_majority_whichever_starts_first() {
    let listed = Meeting { are_listed_together: true, ..Meeting::default() };
    let [mut real, stale] = [1, 2].map(|id| Replica::bootstrap(id).append(2, true).log_summary);
    assert_eq!(meet(&real, &stale, listed), Verdict::Apart);

    real.has_majority = true;
    assert_eq!(meet(&real, &stale, listed), Verdict::Diverged { stops_writes: false });
    assert_eq!(meet(&stale, &real, listed), Verdict::Diverged { stops_writes: true });
}

#[test]
fn empty_cluster_in_the_same_list_stops_and_the_real_one_goes_on() {
    let real = Replica::bootstrap(1).append(2, true);
    let mut empty = Replica::bootstrap(2);
    empty.log_summary.has_majority = true;
    assert_eq!(verdict(&empty, &real), Verdict::Apart);

    let listed = Meeting { are_listed_together: true, ..Meeting::default() };
    assert_eq!(meet(&empty.log_summary, &real.log_summary, listed), Verdict::Diverged { stops_writes: true });
    assert_eq!(meet(&real.log_summary, &empty.log_summary, listed), Verdict::Prevail);
}

#[test]
fn server_that_has_missed_the_first_write_does_not_stop_its_cluster() {
    let stale = Replica::bootstrap(1).append(2, true).log_summary;
    let mut lagging = Replica::bootstrap(2).log_summary;
    let listed = Meeting { are_listed_together: true, ..Meeting::default() };
    assert_eq!(meet(&lagging, &stale, listed), Verdict::Apart);

    lagging.has_majority = true;
    assert_eq!(meet(&lagging, &stale, Meeting { peer_may_have_writes: true, ..listed }), Verdict::Diverged { stops_writes: false });
}

#[test]
fn later_term_makes_up_only_for_entries_that_were_not_committed() {
    let start = Replica::bootstrap(1);
    let elected_again = start.append(3, false).log_summary;
    let mut longer = start.append(2, true).append(2, true).log_summary;
    assert_eq!(loss(&elected_again, &longer), Loss::Unaccepted);

    longer.committed = 2;
    assert_eq!(loss(&elected_again, &longer), Loss::None);
}
