use super::*;
use crate::proto::standalone::{Removed, Starting};

const CLUSTER: u64 = 0xc1;

fn ticket(ticket: u64) -> Empty {
    Empty { ticket, ..Empty::default() }
}

/// A member with data and no leader, in a cluster of the voters 1, 2 and 3.
fn member(member_id: u64) -> Running {
    let seats = (1..=3).map(|id| Seat { id, votes: true, ..Seat::default() }).collect();
    Running { cluster_id: CLUSTER, member_id, seats, ..Running::default() }
}

fn blank(member_id: u64) -> Running {
    Running { is_blank: true, ..member(member_id) }
}

fn empty() -> Result<State, String> {
    Ok(State::Empty(ticket(0)))
}

fn runs(member: Running) -> Result<State, String> {
    Ok(State::Running(member))
}

fn silent() -> Result<State, String> {
    Err("no response".into())
}

/// The answers of the members `b` and `c`.
fn answers(b: Result<State, String>, c: Result<State, String>) -> [Answer; 2] {
    [("b", b), ("c", c)].map(|(name, state)| Answer { seat: Seat { name: name.into(), ..Seat::default() }, state, listed: Vec::new() })
}

#[test]
fn only_the_first_of_all_empty_members_bootstraps() {
    let all_empty = answers(empty(), empty());
    assert_eq!(next_step("a", Some(&ticket(0)), &all_empty), Step::Bootstrap);
    assert!(matches!(next_step("d", Some(&ticket(0)), &all_empty), Step::Wait(_)));
    assert!(matches!(next_step("a", None, &all_empty), Step::Wait(_)));

    let other_list = State::Empty(Empty { settings: 1, ..ticket(0) });
    let busy = [other_list, State::Joining(1), State::Starting(Starting {}), State::Removed(Removed {})].map(Ok);
    for state in busy.into_iter().chain([silent(), runs(member(3)), runs(blank(3))]) {
        assert!(matches!(next_step("a", Some(&ticket(0)), &answers(empty(), state.clone())), Step::Wait(_)), "{state:?}");
    }
}

#[test]
fn seat_is_claimed_only_with_its_ticket() {
    let led = answers(runs(Running { leader: 3, ..member(2) }), silent());
    assert_eq!(next_step("a", Some(&ticket(1)), &led), Step::Claim { cluster_id: CLUSTER, ticket: 1 });
    assert!(matches!(next_step("a", Some(&ticket(9)), &led), Step::Join(Seat { id: 3, .. })));

    let late_disk = Running { cluster_id: 0xc0, seats: Vec::new(), ..member(7) };
    assert!(matches!(next_step("a", Some(&ticket(1)), &answers(runs(blank(2)), runs(late_disk))), Step::Wait(_)));
}

#[test]
fn only_a_successor_wins_over_another_cluster() {
    let old = || runs(Running { leader: 2, last_term: 9, ..member(2) });
    let stranger = Running { cluster_id: 0xc2, leader: 3, ..member(3) };
    let unrelated = answers(old(), runs(stranger.clone()));
    assert!(matches!(next_step("a", None, &unrelated), Step::Wait(why) if why.contains("unrelated")));
    assert_eq!(obsolete(CLUSTER, &unrelated), None);

    // A named timeline has its own cluster among its predecessors.
    let successor = Running { predecessors: vec![0xc2, CLUSTER], ..stranger };
    let replaced = answers(old(), runs(successor.clone()));
    assert!(matches!(next_step("a", None, &replaced), Step::Join(Seat { id: 3, .. })));
    assert!(obsolete(CLUSTER, &replaced).is_some());
    assert_eq!(obsolete(0xc2, &replaced), None);
    assert_eq!(obsolete(CLUSTER, &answers(old(), runs(Running { is_blank: true, ..successor }))), None);
}

#[test]
fn lone_member_yields_to_another_cluster_that_serves() {
    let serving = || runs(Running { cluster_id: 0xc2, leader: 2, ..member(2) });
    assert_eq!(rival(CLUSTER, &answers(serving(), silent())), Some(0xc2));
    assert_eq!(rival(CLUSTER, &answers(serving(), runs(member(3)))), None);
    assert_eq!(rival(0xc2, &answers(empty(), runs(member(3)))), None);
}

#[test]
fn member_starts_over_only_if_blank_and_without_hope_of_a_quorum() {
    assert!(is_stranded(&blank(1), &answers(empty(), empty())));
    assert!(!is_stranded(&member(1), &answers(empty(), empty())));
    for state in [silent(), Ok(State::Empty(ticket(3))), runs(blank(3)), runs(member(3))] {
        assert!(!is_stranded(&blank(1), &answers(empty(), state.clone())), "{state:?}");
    }

    let without_log = |id| Running { seats: Vec::new(), ..blank(id) };
    assert!(is_stranded(&without_log(1), &answers(empty(), runs(without_log(3)))));
}

#[test]
fn recovery_takes_the_latest_term_of_a_minority() {
    assert!(recovery_source(&answers(runs(member(2)), runs(blank(3)))).unwrap_err().contains("majority"));
    assert!(recovery_source(&answers(runs(Running { leader: 1, ..member(2) }), silent())).unwrap_err().contains("has a leader"));
    assert!(recovery_source(&answers(empty(), runs(blank(3)))).unwrap_err().contains("no member with data"));

    let of_five = |id, last_term, last_index| {
        let seats = (1..=5).map(|id| Seat { id, votes: true, ..Seat::default() }).collect();
        runs(Running { seats, last_term, last_index, ..member(id) })
    };
    assert_eq!(recovery_source(&answers(of_five(2, 4, 10), of_five(3, 3, 20))).unwrap().0.name, "b");
}
