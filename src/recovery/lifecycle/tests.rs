use super::*;

const SUBJECTS: [Subject; 3] = [Subject::Member, Subject::Node, Subject::Staged];

/// The results that the checks would have.
#[derive(Clone, Copy, Debug, Default)]
struct Findings {
    is_damaged: bool,
    is_moved: bool,
    predecessor_may_run: bool,
    predecessor_runs: bool,
    is_removed: bool,
    has_leader: bool,
    is_replaced: bool,
    is_abandoned: bool,
    is_manual: bool,
    has_met_predecessor: bool,
}

impl Findings {
    fn all() -> impl Iterator<Item = Findings> {
        (0..1 << 10).map(|bits: u32| {
            let bit = |at: u32| bits & (1 << at) != 0;
            Findings {
                is_damaged: bit(0),
                is_moved: bit(1),
                predecessor_may_run: bit(2),
                predecessor_runs: bit(3),
                is_removed: bit(4),
                has_leader: bit(5),
                is_replaced: bit(6),
                is_abandoned: bit(7),
                is_manual: bit(8),
                has_met_predecessor: bit(9),
            }
        })
    }

    /// The checks that are asked for, and the final step.
    fn decide(self, subject: Subject) -> (Vec<Check>, Step) {
        let obstacle = self.is_damaged.then_some(Obstacle::Damaged).or(self.is_moved.then(|| Obstacle::Moved("http://a".into())));
        let mut facts = Facts { obstacle, ..Facts::new(subject) };
        let mut checks = Vec::new();
        loop {
            let check = match next_step(&facts) {
                Step::Check(check) => check,
                step => return (checks, step),
            };
            assert!(!checks.contains(&check), "{check:?} is repeated");
            checks.push(check);

            match check {
                Check::Predecessor if self.predecessor_runs => facts.predecessor = Some(Activity::Running("it runs".into())),
                Check::Predecessor if self.predecessor_may_run => {
                    facts.predecessor = Some(Activity::Wait(Duration::ZERO, "watching".into()))
                }
                Check::Predecessor => facts.predecessor = Some(Activity::Stopped),
                Check::Peers => {
                    let running_predecessor = self.has_met_predecessor.then(|| "it has a quorum".into());
                    facts.peers =
                        Some(Peers { is_removed: self.is_removed, too_old: None, has_leader: self.has_leader, running_predecessor });
                }
                Check::Log if self.is_replaced => facts.fate = Some(Fate::Replaced),
                Check::Log if self.is_abandoned => {
                    let Findings { is_manual, has_met_predecessor, .. } = self;
                    facts.fate = Some(Fate::Abandoned { reason: "abandoned".into(), is_manual, has_met_predecessor });
                }
                Check::Log => facts.fate = Some(Fate::Stays),
                Check::Store => facts.has_read_store = true,
            }
        }
    }
}

#[test]
fn server_starts_only_after_all_checks_and_without_any_doubt() {
    for subject in [Subject::Member, Subject::Node] {
        for found in Findings::all() {
            let (checks, step) = found.decide(subject);
            let has_doubt =
                found.predecessor_may_run || found.predecessor_runs || found.has_met_predecessor || found.is_damaged || found.is_moved;
            let must_leave = found.is_removed || found.is_replaced || found.is_abandoned;
            assert_eq!(step == Step::Start, !has_doubt && !must_leave, "{found:?}");

            // A server that is held back still meets its peers.
            assert_eq!(checks[..2], [Check::Predecessor, Check::Peers], "{found:?}");
            assert_eq!(checks.last() == Some(&Check::Store), step == Step::Start && !found.has_leader, "{found:?}");
        }
    }
}

#[test]
fn data_is_set_aside_only_on_the_word_of_a_cluster() {
    for subject in SUBJECTS {
        for found in Findings::all() {
            let knows_cluster = subject == Subject::Member || found.has_met_predecessor;
            let must_leave = found.is_removed || found.is_replaced || (found.is_abandoned && !found.is_manual && knows_cluster);
            assert_eq!(matches!(found.decide(subject).1, Step::SetAside(_)), must_leave && subject != Subject::Staged, "{found:?}");
        }
    }
}

#[test]
fn staged_cluster_is_installed_only_after_it_has_asked_the_peers_last() {
    for found in Findings::all().filter(|found| !found.is_abandoned) {
        let (checks, step) = found.decide(Subject::Staged);
        let is_confirmed = !found.predecessor_may_run && !found.predecessor_runs && found.is_replaced && !found.has_met_predecessor;
        assert_eq!(step == Step::Install, is_confirmed, "{found:?}");
        assert!(!is_confirmed || checks == [Check::Predecessor, Check::Log, Check::Peers], "{checks:?}");
    }
}

#[test]
fn server_that_was_told_to_leave_checks_only_its_log() {
    let mut facts = Facts::after_meeting(Subject::Node);
    assert_eq!(next_step(&facts), Step::Check(Check::Log));

    facts.fate = Some(Fate::Stays);
    assert_eq!(next_step(&facts), Step::Start);
}

#[test]
fn restored_cluster_waits_for_an_old_peer_unless_it_already_has_a_leader() {
    for subject in [Subject::Member, Subject::Node] {
        let step = |has_leader| {
            let peers = Peers { has_leader, too_old: Some(OldPeer::MayRunPredecessor(TooOld::unnamed("b"))), ..Peers::default() };
            next_step(&Facts { peers: Some(peers), fate: Some(Fate::Stays), ..Facts::after_meeting(subject) })
        };
        assert!(matches!(step(false), Step::Wait(_, reason) if reason.contains("b runs a release before 0.1.8")));
        assert_eq!(step(true), Step::Start);
    }
}
