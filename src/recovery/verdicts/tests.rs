use super::*;
use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::Confirmation;
use crate::recovery::model::Replica;

const LISTED: Meeting = Meeting { other_is_running: false, are_listed_together: true, peer_may_have_writes: false };

/// The server at `url` of a cluster with voters at a, b and c. Their ids are `first_id` and the next two.
fn server(replica: &Replica, url: &str, first_id: u64, has_majority: bool) -> Verdicts {
    let voters: BTreeMap<String, u64> = ["a", "b", "c"].map(String::from).into_iter().zip(first_id..).collect();
    let file = VerdictFile { cluster_id: replica.log_summary.cluster_id, member_id: voters[url], voters, ..VerdictFile::default() };
    Verdicts { file, log: Some(replica.log_summary.clone()), is_running: true, has_majority, ..Verdicts::default() }
}

fn effect(verdicts: &mut Verdicts) -> Option<bool> {
    verdicts.drop_settled();
    verdicts.profile().divergence().map(|divergence| divergence.stops_writes)
}

fn with_write(cluster_id: u64) -> Replica {
    Replica::bootstrap(cluster_id).append(2, true)
}

#[test]
fn report_of_a_stale_server_ends_once_a_new_member_has_joined_in_its_place() {
    let mut real = server(&with_write(1), "a", 10, true);
    real.judge(&server(&with_write(2), "c", 20, false).profile(), LISTED);
    assert_eq!(effect(&mut real), Some(false));

    real.file.voters.insert("c".into(), 13);
    assert_eq!(effect(&mut real), None);
}

#[test]
fn stop_ends_only_once_all_servers_of_the_other_quorum_have_joined() {
    let mut own = server(&with_write(1), "a", 10, true);
    own.judge(&server(&with_write(2), "c", 20, true).profile(), LISTED);
    let lagging_peer = own.profile();

    own.file.voters.insert("c".into(), 13);
    assert_eq!(effect(&mut own), Some(true));
    own.file.voters.insert("b".into(), 14);
    assert_eq!(effect(&mut own), None);

    own.adopt(&lagging_peer);
    assert!(own.file.rivals.is_empty());
}

#[test]
fn old_servers_that_return_one_by_one_do_not_stop_their_successor() {
    let saved = with_write(1);
    let old = saved.append(2, true);
    let mut successor = server(&saved.restore(2, Consent::None, &[]).append(2, true), "c", 20, true);

    let mut first = server(&old, "a", 10, false);
    first.judge(&successor.profile(), LISTED);
    let mut second = server(&old, "b", 10, true);
    second.adopt(&first.profile());
    successor.judge(&second.profile(), LISTED);
    assert_eq!([effect(&mut second), effect(&mut successor)], [Some(true), Some(false)]);

    // A quorum that has not heard of the verdict may have taken writes.
    successor.judge(&server(&old, "b", 10, true).profile(), LISTED);
    assert_eq!(effect(&mut successor), Some(true));
}

#[test]
fn majority_does_not_count_a_voter_whose_address_the_other_cluster_has_taken() {
    let own = server(&with_write(2), "c", 20, true).profile();
    let has_majority = |running_voters: &[u64], has_leader| {
        let other = Verdicts { running_voters: running_voters.to_vec(), ..server(&with_write(1), "a", 10, true) }.profile();
        ServerProfile { has_quorum: has_leader, ..other }.seen_by(&own).log_summary.unwrap().has_majority
    };
    assert!(!has_majority(&[10, 12], false));

    assert!(has_majority(&[10, 11], false));
    assert!(has_majority(&[10, 11, 12], false));
    assert!(has_majority(&[10, 12], true));
}

#[test]
fn reason_tells_the_reader_which_side_this_is() {
    let saved = with_write(1);
    let mut old = server(&saved.append(2, true), "a", 10, true);
    let mut new = server(&saved.restore(2, Consent::None, &[]), "c", 20, true);
    old.judge(&new.profile(), LISTED);
    new.judge(&old.profile(), LISTED);

    assert!(old.profile().divergence().unwrap().reason.contains("this one, the old side"));
    assert!(new.profile().divergence().unwrap().reason.contains("This cluster, the new side"));
}

#[test]
fn reason_of_an_empty_cluster_says_how_to_keep_it() {
    let mut empty = server(&Replica::bootstrap(2), "a", 20, true);
    empty.judge(&server(&with_write(1), "c", 10, false).profile(), LISTED);
    assert!(empty.profile().divergence().unwrap().reason.contains("To keep it instead"));
}

#[test]
fn verdict_that_release_0_1_5_has_stored_is_settled_by_a_choice() {
    let rival = Rival { name: "c".into(), log_summary: Some(with_write(2).log_summary), stops_writes: true, ..Rival::default() };
    let mut own = server(&with_write(1), "a", 10, true);
    own.file.rivals.push(rival);
    assert_eq!(effect(&mut own), Some(true));

    own.log.as_mut().unwrap().forks.push(Fork { decision: 1, ..Fork::replacing(2, 0, Consent::All) });
    assert_eq!(effect(&mut own), None);
}

#[test]
fn copy_that_release_0_1_5_has_restored_is_a_stranger() {
    let original = with_write(1);
    let mut released = server(&original.restore(2, Consent::None, &[]), "a", 20, true);
    released.adopted = Some(Vec::new());
    assert_eq!(rule::meet(&original.log_summary, &released.log_summary().unwrap(), Meeting::default()), Verdict::Apart);
}

/// A server that was restored by hand over a directory of cluster 1, before that cluster's write, and has not started.
fn rollback() -> Verdicts {
    let mut restored = Replica::bootstrap(1).restore(2, Consent::LostSuffix, &[Fork::replacing(1, 0, Consent::All)]);
    restored.log_summary.end = Some(LogEnd { term: 1, index: 1 });
    let mut verdicts = server(&restored, "c", 20, false);
    verdicts.file.confirmation = Some(Confirmation { cause: Cause::ManualRestore.into(), ..Confirmation::default() });
    verdicts
}

#[test]
fn rollback_gives_way_only_to_a_cluster_that_still_serves() {
    let started = server(&with_write(1), "a", 10, true);
    let written = Verdicts { index_at_start: Some(0), ..started.clone() };
    let cases = [
        ("an idle quorum", ServerProfile { has_quorum: true, ..started.profile() }, true),
        ("an election between two writes", written.profile(), true),
        ("a joint start", started.profile(), false),
        ("a forgotten server", Verdicts { has_majority: false, ..written }.profile(), false),
        ("a stranger", ServerProfile { has_quorum: true, ..server(&with_write(3), "a", 30, true).profile() }, false),
    ];

    for (name, other, gives_way) in cases {
        for is_sole_voter in [false, true] {
            let mut own = rollback();
            assert_eq!(own.check_rollback(std::slice::from_ref(&other), is_sole_voter).is_some(), gives_way, "{name}");
            assert_eq!(own.stays_abandoned(), gives_way && is_sole_voter, "{name}");
        }
    }
}

#[test]
fn rollback_that_has_served_wins_against_a_majority_with_a_recent_write() {
    let mut restored = rollback();
    restored.log.as_mut().unwrap().end = Some(LogEnd { term: 2, index: 2 });
    let mut old = Verdicts { index_at_start: Some(0), ..server(&with_write(1), "a", 10, true) };

    assert_eq!(restored.check_rollback(&[old.profile()], true), None);
    assert_eq!(restored.judge(&old.profile(), LISTED), Verdict::Prevail);
    assert_eq!(old.judge(&restored.profile(), LISTED), Verdict::Join(Loss::Chosen));
}

#[test]
fn only_claims_through_a_self_restore_need_further_evidence() {
    let recovered = with_write(1).restore(2, Consent::LostSuffix, &[]);
    let staging = recovered.restore(3, Consent::None, &[]);
    let recovered_staging = staging.restore(4, Consent::LostSuffix, &[]);
    let in_doubt = |other: &Replica| Vec::from_iter((1..=5).filter(|id| rule::rests_on_self_restore(&[*id], &other.log_summary)));

    assert!(in_doubt(&recovered).is_empty());
    assert!(in_doubt(&recovered.restore(2, Consent::None, &[])).is_empty(), "a new timeline of the same cluster");
    assert_eq!(in_doubt(&staging), [1, 2]);
    assert_eq!(in_doubt(&recovered_staging), [1, 2]);
}
