use super::*;
use crate::proto::internal::fork::Consent;
use crate::raft::timeline::forks;
use crate::recovery::model::{Replica, trees};
use crate::recovery::rule::{Meeting, Verdict};

/// The ways in which a replica can turn up in a survey: its kind, and whether it has a quorum.
const FORMS: [(Kind, bool); 4] = [(Kind::Server, false), (Kind::Server, true), (Kind::Backup, false), (Kind::SetAside, false)];

fn participant(id: usize, replica: &Replica, (kind, is_in_majority): (Kind, bool)) -> Participant {
    let log_summary = replica.log_summary.clone();
    Participant {
        id: id as u128,
        name: format!("n{id}"),
        cluster_id: if kind == Kind::Server { log_summary.cluster_id } else { 0 },
        former_clusters: vec![1],
        is_in_majority,
        sources: vec![Source { kind: kind.into(), end: log_summary.end, log_summary: Some(log_summary), ..Source::default() }],
        ..Participant::default()
    }
}

/// The cluster that results from a choice.
fn result(choice: &Choice, kept: &Replica) -> LogSummary {
    let log_summary = match choice.action {
        Action::None => kept.log_summary.clone(),
        Action::Keep => {
            LogSummary { forks: forks::merged(&[&choice.resolution.forks, &kept.log_summary.forks]), ..kept.log_summary.clone() }
        }
        Action::Rebuild => kept.restore(4, Consent::LostSuffix, &choice.resolution.forks).log_summary,
    };
    LogSummary { has_majority: true, ..log_summary }
}

/// Checks the plans for one survey, without a name and with each side's. Returns whether a name is needed.
fn check(found: &[(&Replica, (Kind, bool))]) -> bool {
    let mut participants: Vec<Participant> =
        found.iter().enumerate().map(|(id, (replica, form))| participant(id, replica, *form)).collect();
    let kept_by = |choice: &Choice| found[choice.side.head.holder.unwrap() as usize].0;
    let heads = |plan: &Plan| plan.sides.iter().map(|side| side.head.holder).collect::<Vec<_>>();

    let unnamed = plan(&participants, None).unwrap();
    participants.reverse();
    assert_eq!(heads(&plan(&participants, None).unwrap()), heads(&unnamed), "the order matters: {found:?}");

    if let Some(choice) = &unnamed.choice {
        let kept = kept_by(choice);
        assert!(choice.resolution.forks.iter().all(|fork| fork.consent() == Consent::None), "an unasked choice: {found:?}");
        for (other, (_, has_quorum)) in found {
            assert!(kept.has_all_of(other) || kept.consent_about(other) > Some(Consent::None), "a silent loss: {found:?}");
            assert!(other.has_all_of(kept) || other.consent_about(kept) != Some(Consent::All), "a rollback is undone: {found:?}");
            assert!(!has_quorum || choice.side.head.is_server(), "a serving cluster is replaced: {found:?}");
        }
    }

    // Whichever side is kept, all other servers join it, and it stays.
    for side in &unnamed.sides {
        let choice = plan(&participants, Some(&side.name)).unwrap().choice.unwrap();
        assert_eq!(choice.side.head.holder, side.head.holder);
        let new = result(&choice, kept_by(&choice));
        for (other, _) in found.iter().filter(|(other, (kind, _))| *kind == Kind::Server && other.log_summary.cluster_id != new.cluster_id)
        {
            assert!(matches!(rule::meet(&other.log_summary, &new, Meeting::default()), Verdict::Join(_)), "{} of {found:?}", side.name);
            assert_eq!(rule::meet(&new, &other.log_summary, Meeting::default()), Verdict::Prevail, "{} of {found:?}", side.name);
        }
    }
    unnamed.choice.is_none()
}

#[test]
fn plans_for_all_pairs_of_timelines_keep_the_invariants() {
    for tree in trees(2) {
        for old in &tree[0] {
            for new in &tree[1] {
                let forms = FORMS.into_iter().flat_map(|first| FORMS.map(|second| (first, second)));
                let needs_name: Vec<bool> = forms.map(|(first, second)| check(&[(old, first), (new, second)])).collect();

                // The first pair of forms is two surviving servers.
                if new.consent_about(old) == Some(Consent::None) {
                    assert_eq!(needs_name[0], !new.has_all_of(old) && !old.has_all_of(new), "{old:?} {new:?}");
                }
            }
        }
    }
}

#[test]
fn plans_for_all_trees_of_three_timelines_keep_the_invariants() {
    for (number, tree) in trees(3).iter().enumerate() {
        let ends = || tree.iter().map(|timeline| timeline.last().unwrap());
        check(&ends().map(|end| (end, FORMS[0])).collect::<Vec<_>>());

        // The other combinations of forms take turns.
        let forms = [number, number / 4, number / 16].map(|turn| FORMS[turn % FORMS.len()]);
        check(&ends().zip(forms).collect::<Vec<_>>());
    }
}

#[test]
fn plain_loss_needs_no_choice_and_takes_the_longest_log() {
    for tree in trees(1) {
        for turn in 0..3 {
            let forms = [FORMS[0], FORMS[2], FORMS[3]].into_iter().cycle().skip(turn);
            let found: Vec<_> = tree[0].iter().zip(forms).enumerate().map(|(id, (replica, form))| participant(id, replica, form)).collect();
            assert_eq!(plan(&found, None).unwrap().choice.unwrap().side.head.holder, Some(2));
        }
    }
}

#[test]
fn terms_of_an_abandoned_timeline_do_not_outrank_the_survivor() {
    let snapshot = Replica::bootstrap(1);
    let abandoned = snapshot.append(9, true).append(9, true);
    let mut survivor = snapshot.restore(1, Consent::None, &[]).append(3, true);
    survivor.log_summary.timeline = 2;

    let found = [participant(0, &survivor, FORMS[0]), participant(1, &abandoned, FORMS[2])];
    assert!(plan(&found, None).unwrap().choice.is_none());
    assert_eq!(plan(&found, Some("n0")).unwrap().choice.unwrap().side.head.log_summary, survivor.log_summary);
}

#[test]
fn sides_on_hosts_with_the_same_name_can_each_be_kept() {
    let old = Replica::bootstrap(1);
    let replicas = [old.restore(2, Consent::None, &[]).append(2, true), old.append(2, true)];
    let found = [0, 1].map(|id| Participant { name: "localhost".into(), ..participant(id, &replicas[id], FORMS[1]) });
    assert!(matches!(plan(&found, Some("localhost")), Err(Refusal::Name(why)) if why.contains("is on several sides")));

    let sides = plan(&found, None).unwrap().sides;
    assert_eq!(sides.len(), 2);
    for side in sides {
        assert_eq!(plan(&found, Some(&side.name)).unwrap().choice.unwrap().side.head.holder, side.head.holder);
    }
}

#[test]
fn rival_that_is_out_of_reach_needs_a_choice_and_cannot_be_kept() {
    let old = Replica::bootstrap(1);
    let mut server = participant(0, &old.restore(2, Consent::None, &[]), FORMS[1]);
    server.rivals.push(Rival {
        name: "gone".into(),
        log_summary: Some(old.append(2, true).log_summary),
        stops_writes: true,
        ..Rival::default()
    });
    let found = [server];

    assert!(plan(&found, None).unwrap().choice.is_none());
    assert!(matches!(plan(&found, Some("absent-1")), Err(Refusal::Name(why)) if why.contains("start gone")));
    assert!(matches!(plan(&found, Some("n7")), Err(Refusal::Name(why)) if why.ends_with("these can be kept: n0")));
    assert_eq!(plan(&found, Some("n0")).unwrap().choice.unwrap().action, Action::Keep);
}

#[test]
fn backups_of_a_copy_are_no_side() {
    let original = Replica::bootstrap(1).append(2, true);
    let copy = original.restore(2, Consent::Unclaimed, &[]).append(2, true);
    let found = [participant(0, &original, FORMS[0]), participant(1, &copy, FORMS[2])];
    assert_eq!(plan(&found, None).unwrap().choice.unwrap().side.head.log_summary, original.log_summary);
}

#[test]
fn backups_of_another_cluster_are_ignored() {
    let found = [participant(0, &Replica::bootstrap(3).append(2, true), FORMS[2])];
    assert_eq!(plan(&found, None).unwrap_err(), Refusal::NoSource);
}

#[test]
fn one_restored_member_does_not_replace_the_majority_without_a_choice() {
    let backup = Replica::bootstrap(1);
    let mut restored = backup.restore(2, Consent::LostSuffix, &[crate::proto::internal::Fork::replacing(1, 0, Consent::All)]);
    restored.log_summary.end = Some(LogEnd { term: 1, index: 1 });
    let found = [participant(0, &backup.append(2, true), (Kind::Server, true)), participant(1, &restored, (Kind::Server, false))];

    assert!(plan(&found, None).unwrap().choice.is_none());
    assert_eq!(plan(&found, Some("n0")).unwrap().choice.unwrap().action, Action::Keep);
}
