//! Tests of the reconciler's decisions. Server 1 observes, and server `n` runs on node `n`.

use std::time::Duration;

use tokio::time::Instant;

use super::reconciler::Reconciler;
use super::state::*;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, node_info};
use crate::embed::placement::Placement;
use crate::member::Contact;

const AFTER: u64 = 180;
const SILENT: Contact = Contact { recent: false, ago: None };

pub(super) fn server(id: u64) -> ObservedServer {
    let NodeInfo { node, name, peer_url, .. } = node_info(id.into());
    ObservedServer {
        member: id,
        node: Some(node),
        name,
        peer_url,
        stage: Stage::Voter,
        contact: Contact { recent: true, ago: Some(Duration::ZERO) },
        lag: None,
        problem: None,
        placement: Placement::default(),
        is_supervised: true,
        is_fit_to_lead: true,
    }
}

struct Leader {
    reconciler: Reconciler,
    now: Instant,
    desired: Desired,
    observed: Observed,
}

impl Leader {
    /// The leader of `servers` servers, with these clients.
    fn new(servers: u64, clients: &[u128]) -> Leader {
        let now = Instant::now();
        let client = |node: &u128| ObservedClient {
            who: node_info(*node),
            placement: Placement::default(),
            is_supervised: true,
            accepts_promotion: true,
            is_listed: false,
            last_heard: now,
            up_since: now,
        };
        let observed = Observed {
            own: 1,
            term: Some(1),
            has_leader: true,
            servers: (1..=servers).map(server).collect(),
            clients: clients.iter().map(client).collect(),
            ..Observed::default()
        };
        let desired = Desired { servers: servers as usize | 1, replace_after: Some(Duration::from_secs(AFTER)), is_recovering: false };
        Leader { reconciler: Reconciler::default(), now, desired, observed }
    }

    fn silence(mut self, ids: &[usize]) -> Leader {
        ids.iter().for_each(|id| self.observed.servers[id - 1].contact = SILENT);
        self
    }

    fn plan(&mut self) -> Plan {
        self.reconciler.plan(self.now, &self.desired, &self.observed)
    }

    /// Observes once a second until there is a step, and returns it with the seconds until then.
    fn next_step(&mut self) -> Option<(u64, Step)> {
        (0..3000).find_map(|second| {
            let step = self.plan().step.map(|step| (second, step));
            if step.is_none() {
                self.now += Duration::from_secs(1);
                self.observed.clients.iter_mut().for_each(|client| client.last_heard = self.now);
            }
            step
        })
    }

    /// As `next_step`, for a promotion: the seconds, the clients and the purpose.
    fn next_promotion(&mut self) -> Option<(u64, Vec<u128>, Purpose)> {
        let (seconds, step) = self.next_step()?;
        let Step::Promote(promotion) = step else { panic!("expected a promotion, got {step:?}") };
        Some((seconds, promotion.clients.iter().map(|client| client.node.0).collect(), promotion.purpose))
    }

    fn finish(&mut self, outcome: Outcome) {
        let (_, step) = self.next_step().unwrap();
        self.reconciler.finish(self.now, &self.desired, &step, outcome);
    }
}

#[test]
fn whole_cluster_has_nothing_to_do() {
    for servers in [1, 3, 5] {
        let mut leader = Leader::new(servers, &[8, 9]);
        assert_eq!(leader.next_step(), None);
        assert_eq!(leader.plan(), Plan::default());
    }
}

#[test]
fn server_is_replaced_only_when_certainly_dead() {
    let silent = |ids: &[usize]| Leader::new(3, &[4]).silence(ids);
    assert_eq!(silent(&[3]).next_promotion(), Some((AFTER, vec![4], Purpose::Replace(3))));
    assert_eq!(Leader::new(5, &[6]).silence(&[2]).next_promotion(), Some((AFTER, vec![6], Purpose::Replace(2))));
    assert_eq!(silent(&[2, 3]).next_step(), None);
    let obstacles: [fn(&mut Leader); 5] = [
        |leader| leader.observed.term = None,
        |leader| leader.observed.is_changing = true,
        |leader| leader.desired.replace_after = None,
        |leader| leader.observed.servers[2].contact.ago = Some(Duration::from_secs(AFTER - 1)),
        |leader| leader.observed.clients[0].accepts_promotion = false,
    ];
    for (index, obstacle) in obstacles.into_iter().enumerate() {
        let mut leader = silent(&[3]);
        obstacle(&mut leader);
        assert_eq!(leader.next_step(), None, "{index}");
        assert!(leader.plan().assessment.is_at_risk, "{index}");
    }
}

#[test]
fn silence_is_measured_anew_after_an_interruption() {
    let interruptions: [fn(&mut Leader); 3] = [
        |leader| leader.observed.term = Some(3),
        |leader| leader.now += Duration::from_secs(5),
        |leader| {
            leader.observed.servers[1].contact = SILENT;
            leader.plan();
            leader.observed.servers[1] = server(2);
        },
    ];
    for interrupt in interruptions {
        let mut leader = Leader::new(3, &[4]).silence(&[3]);
        leader.next_step().unwrap();
        interrupt(&mut leader);
        assert_eq!(leader.next_step().unwrap().0, AFTER);
    }
}

#[test]
fn replacements_are_spaced() {
    let mut leader = Leader::new(5, &[6, 7]).silence(&[4, 5]);
    leader.finish(Outcome::Done);
    assert_eq!(leader.next_step().unwrap().0, AFTER);
}

#[test]
fn best_client_is_chosen_and_failed_ones_come_last() {
    let mut leader = Leader::new(3, &[4, 5, 6, 7]).silence(&[3]);
    leader.observed.clients[1].is_listed = true;
    leader.observed.clients[2].placement.zone = "new".into();
    leader.observed.clients[3].placement.is_eligible = false;
    leader.observed.vacant_entries = vec!["Unreachable".into()];
    for expected in [6, 5, 4] {
        assert_eq!(leader.next_promotion().unwrap().1, [expected]);
        leader.finish(Outcome::Conflict("taken".into()));
    }
    let (server, reasons) = leader.plan().wanted.unwrap();
    assert_eq!((server.as_str(), reasons.len()), ("n3 (3)", 5), "{reasons:?}");
    assert_eq!(leader.next_promotion(), Some((2 * AFTER - 2, vec![6], Purpose::Replace(3))));
}

#[test]
fn stalled_new_voter_is_replaced_and_comes_last() {
    let mut leader = Leader::new(3, &[4]);
    leader.observed.servers[2].problem = Some("it is still fetching the data");
    leader.observed.servers[2].lag = Some(Lag::Fetching);
    assert_eq!(leader.next_step(), None);

    leader.observed.servers[2].lag = Some(Lag::Stalled);
    assert_eq!(leader.next_promotion(), Some((0, vec![4], Purpose::Relieve(3))));
    assert!(leader.plan().assessment.is_at_risk);

    // The stalled node is a client again, and would be chosen first by its address.
    leader.observed.servers[2] = server(4);
    leader.observed.clients = Leader::new(3, &[3, 5]).observed.clients;
    leader.observed.servers[1].contact = SILENT;
    assert_eq!(leader.next_promotion().unwrap().1, [5]);
}

#[test]
fn stalled_new_voter_is_reported_if_no_client_can_replace_it() {
    let mut leader = Leader::new(3, &[]);
    leader.observed.servers[2].problem = Some("it is still fetching the data");
    leader.observed.servers[2].lag = Some(Lag::Stalled);
    assert_eq!(leader.next_step(), None);

    let Plan { assessment, wanted, .. } = leader.plan();
    assert!(assessment.is_at_risk);
    assert!(assessment.pending.contains("fetching the data, and no client can replace it"), "{}", assessment.pending);
    assert_eq!(wanted.unwrap().0, "n3 (3)");
}

#[test]
fn stalled_new_voter_is_left_to_an_operator_without_replace_after() {
    let mut leader = Leader::new(3, &[4]);
    leader.desired.replace_after = None;
    leader.observed.servers[2].lag = Some(Lag::Stalled);
    assert_eq!(leader.next_step(), None);
    assert!(leader.plan().assessment.pending.contains("quorate node replace --even-alive"));
}

#[test]
fn client_that_is_gone_comes_after_untried_ones() {
    let mut leader = Leader::new(3, &[4, 5]).silence(&[3]);
    leader.finish(Outcome::ClientGone(NodeId(4), "Unreachable".into()));
    leader.now += Duration::from_secs(1);
    assert_eq!(leader.next_promotion().unwrap().1, [5]);
    leader.observed.clients[0].last_heard = leader.now;
    assert_eq!(leader.next_promotion().unwrap().1, [5]);
    leader.finish(Outcome::ClientGone(NodeId(5), "Unreachable".into()));
    assert_eq!(leader.next_promotion().unwrap().1, [4]);
}

#[test]
fn node_on_the_machine_of_a_silent_server_takes_its_place_at_once() {
    let reinstalled = NodeInfo { node: NodeId(30), ..node_info(3) };
    let rolled_back = NodeInfo { node: NodeId(3), ..node_info(30) };
    for who in [reinstalled.clone(), rolled_back] {
        let mut leader = Leader::new(3, &[4, 5]).silence(&[3]);
        leader.desired.replace_after = None;
        leader.observed.clients[1].who = who.clone();
        assert_eq!(leader.next_promotion(), Some((1, vec![who.node.0], Purpose::Succeed(3))));
    }
    // An address alone proves nothing, because addresses are reused.
    let mut leader = Leader::new(3, &[4, 5]).silence(&[3]);
    leader.observed.clients[1].who = NodeInfo { name: "other".into(), ..reinstalled.clone() };
    assert_eq!(leader.next_step().unwrap().0, AFTER);
    // A replacement that is not eligible still proves that the server will not return.
    let mut leader = Leader::new(3, &[4, 5]).silence(&[3]);
    leader.observed.clients[1].who = reinstalled;
    leader.observed.clients[1].placement.is_eligible = false;
    assert_eq!(leader.next_promotion(), Some((1, vec![4], Purpose::Replace(3))));
}

#[test]
fn missing_servers_are_added_up_to_an_odd_number() {
    for (voters, desired, expected) in [(2, 3, vec![6]), (1, 3, vec![6, 7]), (1, 5, vec![6, 7]), (4, 5, vec![6])] {
        let mut leader = Leader::new(voters, &[6, 7, 8]);
        leader.desired.servers = desired;
        assert!(leader.plan().assessment.is_at_risk);
        assert_eq!(leader.next_promotion(), Some((AFTER, expected, Purpose::Grow)));
    }
    assert_eq!(Leader::new(4, &[6]).silence(&[4]).next_promotion(), Some((AFTER, vec![6], Purpose::Grow)));
    let mut leader = Leader::new(1, &[6]);
    leader.desired.servers = 3;
    assert_eq!(leader.next_step(), None);
    assert!(leader.plan().assessment.pending.contains("1 of 3 servers"));
}

#[test]
fn recovered_cluster_grows_without_replace_after() {
    let mut leader = Leader::new(1, &[6, 7]);
    leader.desired = Desired { servers: 3, replace_after: None, is_recovering: false };
    assert_eq!(leader.next_step(), None);

    let mut leader = Leader::new(1, &[6, 7]);
    leader.desired = Desired { servers: 3, replace_after: None, is_recovering: true };
    assert_eq!(leader.next_promotion(), Some((2, vec![6, 7], Purpose::Grow)));
}

#[test]
fn promoted_nodes_are_informed_until_they_have_answered() {
    let mut leader = Leader::new(3, &[]);
    leader.observed.servers.extend([4, 5].map(|id| ObservedServer { stage: Stage::Promoted, ..server(id) }));
    assert_eq!(leader.next_step(), Some((0, Step::Inform(vec![4, 5]))));
    leader.finish(Outcome::Informed(vec![4]));
    assert_eq!(leader.next_step(), Some((1, Step::Inform(vec![5]))));
    leader.finish(Outcome::Informed(vec![5]));
    assert_eq!(leader.next_step(), None);
    assert_ne!(leader.plan().assessment.pending, "");
}

#[test]
fn follower_is_moved_once_all_have_settled() {
    let crowded = || {
        let mut leader = Leader::new(3, &[4]);
        leader.observed.servers.iter_mut().zip(["a", "a", "b"]).for_each(|(server, zone)| server.placement.zone = zone.into());
        leader.observed.clients[0].placement.zone = "c".into();
        leader
    };
    let assessment = crowded().plan().assessment;
    assert_eq!((assessment.pending.as_str(), assessment.is_at_risk), ("server n2 (2) is due to move to n4", false));
    assert_eq!(crowded().next_promotion(), Some((30, vec![4], Purpose::Move(2))));
    let mut unfit = crowded();
    unfit.observed.servers[2].problem = Some("its disk is full");
    assert_eq!(unfit.next_step(), None);
    assert!(unfit.plan().assessment.is_at_risk);
    let mut unsupervised = crowded();
    unsupervised.observed.clients[0].is_supervised = false;
    assert_eq!(unsupervised.plan(), Plan::default());
}

#[test]
fn transfers_to_a_higher_priority_back_off() {
    let mut leader = Leader::new(3, &[]);
    leader.observed.servers[1].placement.priority = 2;
    leader.observed.servers[2].placement.priority = 3;
    for hold in [2, 4, 8] {
        assert_eq!(leader.next_step(), Some((hold, Step::TransferLeadership(3))));
        leader.finish(Outcome::Done);
    }
    leader.observed.servers[2].is_fit_to_lead = false;
    assert_eq!(leader.next_step(), Some((16, Step::TransferLeadership(2))));
}

#[test]
fn only_dead_surplus_servers_are_removed() {
    for voters in [4, 5] {
        let mut leader = Leader::new(voters, &[8]);
        leader.desired.servers = 3;
        assert_eq!(leader.plan(), Plan::default());

        let mut leader = leader.silence(&[4]);
        assert_eq!(leader.next_step(), Some((AFTER, Step::Remove { member: 4, term: 1 })));
        leader.desired.replace_after = None;
        assert_eq!(leader.next_step(), None);
        assert!(leader.plan().assessment.is_at_risk);
    }
}

#[test]
fn promotion_that_ends_between_two_observations_has_failed() {
    let mut leader = Leader::new(3, &[4, 5]).silence(&[3]);
    leader.finish(Outcome::Done);
    assert_eq!(leader.next_promotion().unwrap().1, [5]);
}

#[test]
fn concurrent_drains_leave_the_desired_servers() {
    let mut leader = Leader::new(5, &[]);
    leader.desired.servers = 3;
    leader.observed.servers[2..].iter_mut().for_each(|server| server.placement.is_eligible = false);
    for member in [3, 4] {
        assert_eq!(leader.next_step(), Some((0, Step::Remove { member, term: 1 })));
        leader.observed.servers.remove(2);
    }
    assert_eq!(leader.next_step(), None);
}

#[test]
fn server_that_keeps_returning_is_neither_replaced_nor_removed() {
    for voters in [3, 5] {
        let mut leader = Leader::new(voters, &[8]);
        leader.desired.servers = 3;
        for second in 0..10 * AFTER {
            let silence = Duration::from_secs(second % AFTER);
            leader.observed.servers[2].contact = Contact { recent: silence.is_zero(), ago: Some(silence) };
            assert_eq!(leader.plan().step, None, "{voters} voters, after {second} s");
            leader.now += Duration::from_secs(1);
        }
    }
}

/// A node is still listed as a client for a while after it has become a server.
#[test]
fn client_that_predates_the_silence_is_no_replacement() {
    let mut leader = Leader::new(3, &[3]).silence(&[3]);
    for _ in 0..AFTER {
        assert_eq!(leader.plan().step, None);
        leader.now += Duration::from_secs(1);
    }
}

#[test]
fn server_that_is_fit_only_for_moments_gets_no_leadership() {
    let mut leader = Leader::new(3, &[]);
    leader.observed.servers[1].placement.priority = 2;
    for second in 0..100 {
        leader.observed.servers[1].is_fit_to_lead = second % 3 != 0;
        assert_eq!(leader.plan().step, None);
        leader.now += Duration::from_secs(1);
    }
}
