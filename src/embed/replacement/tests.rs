use super::decide::*;
use super::*;
use crate::member::Contact;
use crate::member::membership::VoterContact;

const AFTER: Duration = Duration::from_secs(180);

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn heard(ago: u64) -> Contact {
    Contact { recent: ago == 0, ago: Some(seconds(ago)) }
}

const NEVER: Contact = Contact { recent: false, ago: None };

/// 1 is the leader; `others` has the last contact with each other voter.
fn voters(others: &[Contact]) -> BTreeMap<u64, Contact> {
    [heard(0)].iter().chain(others).enumerate().map(|(at, heard)| (at as u64 + 1, *heard)).collect()
}

fn client(node: u128) -> ClientAnswer {
    let url = |port| format!("http://10.0.0.{node}:{port}");
    let who = NodeInfo { node: NodeId(node), name: format!("n{node}"), peer_url: url(5707), client_url: url(5706) };
    ClientAnswer { address: host_port(&who.peer_url).to_owned(), found: Ok(who) }
}

fn none(node: u128, why: &str) -> ClientAnswer {
    ClientAnswer { found: Err(why.into()), ..client(node) }
}

/// A replacement begins only if every condition holds.
#[test]
fn replaces_server_only_when_certainly_dead() {
    use Idle::*;
    let (dead, long) = (heard(200), Some(seconds(500)));
    let ask = ReplacementDecision::Ask(3);
    let idle = ReplacementDecision::Idle;
    for (others, counted, is_changing, last, wanted) in [
        // All servers are alive, or one has not been silent for long enough yet.
        (&[heard(0), heard(0)][..], long, false, None, idle(AllAlive)),
        (&[heard(0), heard(179)], long, false, None, idle(AllAlive)),
        (&[heard(0), heard(180)], long, false, None, ask.clone()),
        (&[heard(0), dead], long, false, None, ask.clone()),
        (&[dead, heard(0)], long, false, None, ReplacementDecision::Ask(2)),
        // Silence counts only from the start of the leadership. A server that the leader never heard from has been silent since then.
        (&[heard(0), dead], Some(seconds(179)), false, None, idle(AllAlive)),
        (&[heard(0), dead], Some(AFTER), false, None, ask.clone()),
        (&[heard(0), NEVER], Some(seconds(179)), false, None, idle(AllAlive)),
        (&[heard(0), NEVER], Some(AFTER), false, None, ask.clone()),
        // This server does not lead, or has no quorum itself.
        (&[heard(0), dead], None, false, None, idle(NotLeading)),
        (&[dead, dead], long, false, None, idle(NoQuorum)),
        (&[heard(2), dead], long, false, None, idle(NoQuorum)),
        (&[NEVER, NEVER], long, false, None, idle(NoQuorum)),
        // One replacement at a time, and not in quick succession.
        (&[heard(0), dead], long, true, None, idle(Changing)),
        (&[heard(0), dead], long, false, Some(seconds(179)), idle(TooSoon)),
        (&[heard(0), dead], long, false, Some(AFTER), ask.clone()),
        (&[heard(0), dead], long, true, Some(seconds(500)), idle(Changing)),
        // Clusters of other sizes are left to operators.
        (&[], long, false, None, idle(OtherSize)),
        (&[dead], long, false, None, idle(OtherSize)),
        (&[heard(0), heard(0), dead], long, false, None, idle(OtherSize)),
        (&[heard(0), heard(0), heard(0), dead, dead], long, false, None, idle(OtherSize)),
        (&[heard(0), dead, dead, dead], long, false, None, idle(NoQuorum)),
    ] {
        let voters = voters(others);
        let facts = ReplacementFacts { after: AFTER, counted, is_changing, last, voters: &voters, clients: None };
        assert_eq!(decide(facts, |_| FailureRecord::default()), wanted, "{others:?} {counted:?} {is_changing} {last:?}");
        // An eligible client does not override these conditions.
        let all = [client(4)];
        let with = decide(ReplacementFacts { clients: Some(&all), ..facts }, |_| FailureRecord::default());
        match wanted {
            ReplacementDecision::Ask(replaced) => assert_eq!(with, ReplacementDecision::Promote { replaced, by: 0 }),
            other => assert_eq!(with, other),
        }
    }
}

#[test]
fn first_eligible_client_replaces_server() {
    let voters = voters(&[heard(0), heard(200)]);
    let promote = |by| ReplacementDecision::Promote { replaced: 3, by };
    let no_client = |why: &[&str]| ReplacementDecision::NoClient { replaced: 3, why: why.iter().map(|why| (*why).to_owned()).collect() };
    let paused_4 =
        "the node at 10.0.0.4:5707 was promoted and has not started as a server, or could not be promoted: not tried for another 61s";
    let paused_5 = paused_4.replace(".4:", ".5:");
    // `failed` lists how often each client has failed, and for how many seconds it is not tried again.
    for (clients, failed, wanted) in [
        (&[client(4), client(5)][..], &[][..], promote(0)),
        (&[none(4, "silent"), client(5)], &[], promote(1)),
        (&[client(4), client(5)], &[(4, 1, 60)], promote(1)),
        (&[client(4), none(5, "silent"), client(6)], &[(4, 1, 60)], promote(2)),
        // A client is tried again only after all clients that have failed less often.
        (&[client(4), client(5)], &[(4, 1, 0)], promote(1)),
        (&[client(4), client(5), client(6)], &[(4, 2, 0), (5, 1, 0), (6, 1, 0)], promote(1)),
        (&[client(4), client(5), client(6)], &[(4, 2, 0), (5, 1, 60), (6, 3, 0)], promote(0)),
        (&[client(4), none(5, "silent")], &[(4, 7, 0)], promote(0)),
        (&[], &[], no_client(&[])),
        (&[none(4, "silent"), none(5, "a server")], &[], no_client(&["silent", "a server"])),
        (&[client(4), client(5)], &[(4, 1, 60), (5, 2, 60)], no_client(&[paused_4, &paused_5])),
        (&[client(4), none(5, "silent")], &[(4, 1, 60)], no_client(&[paused_4, "silent"])),
    ] {
        let facts = ReplacementFacts {
            after: AFTER,
            counted: Some(AFTER),
            is_changing: false,
            last: None,
            voters: &voters,
            clients: Some(clients),
        };
        let record = |node: NodeId| {
            let failed = failed.iter().find(|(failed, ..)| *failed == node.0);
            failed.map_or_else(FailureRecord::default, |&(_, times, left)| FailureRecord { times, left: seconds(left) })
        };
        assert_eq!(decide(facts, record), wanted, "{clients:?} {failed:?}");
    }
}

#[test]
fn leadership_timer_restarts_after_interruption() {
    let start = Instant::now();
    let contact = |term, others: &[Contact]| Some(VoterContact { term, is_changing: false, voters: voters(others) });
    let (well, alone) = (&[heard(0), NEVER], &[NEVER, heard(2)]);
    let mut timer = LeadershipTimer::default();
    for (at_ms, contact, wanted) in [
        (0, None, None),
        (500, contact(1, well), Some(0)),
        (1000, contact(1, well), Some(500)),
        (4000, contact(1, &[heard(0), heard(0)]), Some(3500)),
        (6000, contact(1, well), Some(5500)),
        // The leader loses and regains the quorum. The earlier time does not count.
        (6500, contact(1, alone), None),
        (7000, contact(1, well), Some(0)),
        (7500, contact(1, well), Some(500)),
        // The server lost and regained leadership, which only the term shows.
        (8000, contact(3, well), Some(0)),
        (9000, contact(3, well), Some(1000)),
        (9500, None, None),
        (10_000, contact(3, well), Some(0)),
        (14_999, contact(3, well), Some(4999)),
        // The process was suspended.
        (19_999, contact(3, well), Some(0)),
        (20_000, contact(3, well), Some(1)),
    ] {
        let counted = timer.check(start + Duration::from_millis(at_ms), contact.as_ref());
        assert_eq!(counted, wanted.map(Duration::from_millis), "{at_ms} {contact:?}");
    }
}

#[test]
fn failed_client_backs_off_exponentially() {
    let start = Instant::now();
    let mut failures = FailedPromotions::default();
    let mut update = |at: u64, promoted: &[(u128, bool)]| {
        let now = start + seconds(at);
        let promoted = promoted.iter().map(|&(node, votes)| (NodeId(node), votes)).collect();
        failures.update(now, AFTER, &promoted);
        let FailureRecord { times, left } = failures.record(now, NodeId(4));
        (times, left.as_secs())
    };
    assert_eq!(update(0, &[(4, false)]), (0, 0));
    assert_eq!(update(300, &[]), (1, 360));
    assert_eq!(update(659, &[(5, false)]), (1, 1));
    assert_eq!(update(660, &[(5, true)]), (1, 0));
    // The backoff doubles each time, up to an hour.
    for (at, times, left) in [(1000, 2, 720), (2000, 3, 1440), (4000, 4, 2880), (8000, 5, 3600), (12_000, 6, 3600)] {
        assert_eq!(update(at, &[(4, false), (5, true)]).0, times - 1);
        assert_eq!(update(at, &[(5, true)]), (times, left), "{at}");
    }
    // The client finally starts. Its failures are forgotten, even if it is removed later.
    update(16_000, &[(4, false)]);
    assert_eq!(update(16_001, &[(4, true)]), (0, 0));
    assert_eq!(update(16_002, &[]), (0, 0));
    update(16_003, &[(4, false)]);
    assert_eq!(update(16_004, &[]), (1, 360));
    // Beyond the limit, the clients with the longest backoff are kept.
    for node in 100..200 {
        failures.note(start + seconds(20_000), AFTER, NodeId(node));
    }
    assert_eq!(failures.failed.len(), FAILED_MAX);
    assert_eq!([back_off(1, seconds(7200)), back_off(9, Duration::MAX)], [BACK_OFF_MAX; 2]);
    assert_eq!(back_off(u32::MAX, Duration::from_millis(1)), Duration::from_millis(65_536));
}

#[test]
fn promotion_counts_once_in_membership() {
    use PromotionEvent::*;
    let mut attempt = LastPromotion::default();
    let mut update = |begin: bool, promoted: &[(u128, bool)]| {
        if begin {
            attempt = LastPromotion(Some((NodeId(4), false)));
        }
        attempt.update(&promoted.iter().map(|&(node, votes)| (NodeId(node), votes)).collect())
    };
    let steps: [(bool, &[(u128, bool)], Option<PromotionEvent>); 13] = [
        (false, &[(4, false)], None),
        // The client never starts.
        (true, &[(4, false)], Some(Begun)),
        (false, &[(4, false), (5, true)], None),
        (false, &[(5, true)], Some(Failed)),
        (false, &[], None),
        // The client starts and votes. What happens to it later does not count.
        (true, &[(4, false)], Some(Begun)),
        (false, &[(4, true)], None),
        (false, &[(4, false)], None),
        (false, &[], None),
        // The outcome was unknown, and the membership shows the promotion late, when the client already votes.
        (true, &[], None),
        (false, &[], None),
        (false, &[(4, true)], Some(Begun)),
        (false, &[], None),
    ];
    for (at, (begin, promoted, wanted)) in steps.into_iter().enumerate() {
        assert_eq!(update(begin, promoted), wanted, "{at}");
    }
}

#[test]
fn all_possible_clients_are_candidates() {
    let who = |node: u128| client(node).found.unwrap();
    let at = |node: u128| client(node).address;
    // 1 is this node, 2 and 3 are servers, 3 is dead; 2 has announced another address than the membership has.
    let (join, taken) = ([5, 3, 1, 2, 4].map(at), [1, 2].map(at).into());
    let moved = NodeInfo { peer_url: "http://10.0.0.22:5707".into(), ..who(2) };
    let met = [who(4), who(9), moved, who(1), who(8), NodeInfo { node: NodeId(80), ..who(8) }];
    let members = [1, 2, 3].map(NodeId).into();
    let asked = candidate_addresses(&join, &met, NodeId(1), &taken, &members);
    assert_eq!(asked, [3, 4, 5, 8, 9].map(at));
}

#[test]
fn health_shows_the_server_to_be_replaced() {
    assert!(ReplacementStatus::default().to_json().is_null());
    let status = ReplacementStatus::new(Some(AFTER));
    let json = status.to_json();
    assert!(json["afterSeconds"] == 180.0 && json["begun"] == 0 && json["failed"] == 0 && json["wanted"].is_null(), "{json}");
    lock(&status.counts).wanted = Some(("n3 (abc)".into(), vec!["Unreachable: no node answers".into()]));
    let json = status.to_json();
    assert!(json["wanted"]["server"] == "n3 (abc)" && json["wanted"]["refused"][0] == "Unreachable: no node answers", "{json}");
}
