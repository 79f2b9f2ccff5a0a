use super::*;
use crate::proto::standalone::{Removed, Starting};
use crate::standalone::peers::Failure;

const CLUSTER: u64 = 0xc1;

fn reserved(reserved_id: u64) -> Empty {
    Empty { reserved_id, ..Empty::default() }
}

/// A member with data and no leader, in a cluster of the voters 1, 2 and 3.
fn member(member_id: u64) -> Running {
    let membership = (1..=3).map(|id| Peer { id, votes: true, ..Peer::default() }).collect();
    Running { cluster_id: CLUSTER, member_id, membership, ..Running::default() }
}

fn blank(member_id: u64) -> Running {
    Running { is_blank: true, ..member(member_id) }
}

fn empty() -> Result<State, Failure> {
    Ok(State::Empty(reserved(0)))
}

fn runs(member: Running) -> Result<State, Failure> {
    Ok(State::Running(member))
}

fn silent() -> Result<State, Failure> {
    Err(Failure::Other("no response".into()))
}

/// The answers of the members `b` and `c`.
fn answers(b: Result<State, Failure>, c: Result<State, Failure>) -> [Answer; 2] {
    [("b", b), ("c", c)].map(|(name, state)| Answer {
        peer: Peer { name: name.into(), ..Peer::default() },
        state,
        details: Default::default(),
    })
}

#[test]
fn only_the_first_of_all_empty_members_bootstraps() {
    let all_empty = answers(empty(), empty());
    assert_eq!(next_step("a", Some(&reserved(0)), &all_empty), Step::Bootstrap);
    assert!(matches!(next_step("d", Some(&reserved(0)), &all_empty), Step::Wait(_)));
    assert!(matches!(next_step("a", None, &all_empty), Step::Wait(_)));

    let other_list = State::Empty(Empty { settings: 1, ..reserved(0) });
    let busy = [other_list, State::Joining(1), State::Starting(Starting::default()), State::Removed(Removed {})].map(Ok);
    for state in busy.into_iter().chain([silent(), runs(member(3)), runs(blank(3))]) {
        assert!(matches!(next_step("a", Some(&reserved(0)), &answers(empty(), state.clone())), Step::Wait(_)), "{state:?}");
    }
}

#[test]
fn member_id_is_claimed_only_if_it_is_reserved() {
    let led = answers(runs(Running { leader: 3, ..member(2) }), silent());
    assert_eq!(next_step("a", Some(&reserved(1)), &led), Step::Claim { cluster_id: CLUSTER, reserved_id: 1 });
    assert!(matches!(next_step("a", Some(&reserved(9)), &led), Step::Join(Peer { id: 3, .. })));

    let late_disk = Running { cluster_id: 0xc0, membership: Vec::new(), ..member(7) };
    assert!(matches!(next_step("a", Some(&reserved(1)), &answers(runs(blank(2)), runs(late_disk))), Step::Wait(_)));
}

#[test]
fn only_a_successor_wins_over_another_cluster() {
    let old = || runs(Running { leader: 2, last_term: 9, ..member(2) });
    let stranger = Running { cluster_id: 0xc2, leader: 3, ..member(3) };
    let unrelated = answers(old(), runs(stranger.clone()));
    assert!(matches!(next_step("a", None, &unrelated), Step::Wait(why) if why.contains("unrelated")));
    assert!(!has_successor(CLUSTER, &unrelated));

    // A named timeline has its own cluster among its predecessors.
    let successor = Running { predecessors: vec![0xc2, CLUSTER], ..stranger };
    let replaced = answers(old(), runs(successor.clone()));
    assert!(matches!(next_step("a", None, &replaced), Step::Join(Peer { id: 3, .. })));
    assert!(has_successor(CLUSTER, &replaced));
    assert!(!has_successor(0xc2, &replaced));
    assert!(!has_successor(CLUSTER, &answers(old(), runs(Running { is_blank: true, ..successor }))));
}

#[test]
fn member_starts_over_only_if_blank_and_without_hope_of_a_quorum() {
    assert!(is_stranded(&blank(1), &answers(empty(), empty())));
    assert!(!is_stranded(&member(1), &answers(empty(), empty())));

    let without_log = |id| Running { membership: Vec::new(), ..blank(id) };
    assert!(is_stranded(&without_log(1), &answers(empty(), runs(without_log(3)))));
}

#[test]
fn blank_member_waits_for_a_slow_or_silent_peer() {
    let starting = Ok(State::Starting(Starting::default()));
    for state in [silent(), starting, Ok(State::Empty(reserved(3))), runs(blank(3)), runs(member(3))] {
        assert!(!is_stranded(&blank(1), &answers(empty(), state.clone())), "{state:?}");
    }
}

#[test]
fn peer_with_a_leader_proves_a_removal() {
    assert!(is_removed(CLUSTER, &answers(silent(), runs(Running { leader: 2, is_caller_removed: true, ..member(3) }))));
}

#[test]
fn peer_without_a_leader_or_of_another_cluster_proves_no_removal() {
    let leaderless = Running { is_caller_removed: true, ..member(2) };
    let stranger = Running { cluster_id: 0xc2, leader: 3, is_caller_removed: true, ..member(3) };
    assert!(!is_removed(CLUSTER, &answers(runs(leaderless), runs(stranger))));
}

#[test]
fn majority_or_leader_shows_a_quorum() {
    let evidence = |b, c| evidence_of_quorum(CLUSTER, &answers(b, c));
    assert!(evidence(runs(member(2)), runs(blank(3))).unwrap().contains("majority"));
    assert!(evidence(runs(Running { leader: 1, ..member(2) }), silent()).unwrap().contains("has a leader"));
    assert_eq!(evidence(runs(member(2)), runs(Running { cluster_id: 0xc2, ..member(3) })), None);
}

#[test]
fn member_with_a_list_of_its_own_is_a_stranger_unless_it_is_of_the_family() {
    use crate::proto::internal::Fork;
    use crate::proto::internal::fork::Consent;
    use crate::proto::standalone::Response;

    let peer = |name: &str| Peer { name: name.into(), peer_urls: vec![format!("http://{name}")], ..Peer::default() };
    let answer = |at: &str, name: &str, list: &[&str], cluster_id, forks| {
        let log_summary = Some(LogSummary { cluster_id, forks, ..LogSummary::default() });
        let profile = Some(ServerProfile { cluster_id, name: name.into(), log_summary, ..ServerProfile::default() });
        let listed = list.iter().map(|name| peer(name)).collect();
        Answer::new(&peer(at), Ok(Response { state: Some(State::Running(Running::default())), listed, profile, ..Response::default() }))
    };
    let is_first_dismissed = |mut answers: Vec<Answer>| {
        dismiss_strangers(&mut answers, &peer("a").peer_urls);
        assert!(answers[1..].iter().all(|answer| answer.state.is_ok()));
        answers[0].state.is_err()
    };

    let member_c = answer("c", "c", &["a", "b", "c"], CLUSTER, Vec::new());
    for (consent, is_stranger) in [(Consent::Unclaimed, true), (Consent::All, false)] {
        let restored = answer("b", "b", &["b"], 2, vec![Fork::replacing(CLUSTER, 0, consent)]);
        assert_eq!(is_first_dismissed(vec![restored, member_c.clone()]), is_stranger);
    }

    // A cluster of one that grows does not list its new members yet.
    assert!(!is_first_dismissed(vec![answer("b", "b", &["b"], 2, Vec::new())]));
    assert!(is_first_dismissed(vec![answer("b", "billing", &["b"], 2, Vec::new())]));
}
