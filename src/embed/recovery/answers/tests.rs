use super::*;
use crate::embed::bootstrap::paxos::{self, NodeId};
use crate::error::Error;
use crate::proto::node::{Assessment, Origin, ServerTarget, VoterSet};
use crate::proto::recovery::LogEnd;

fn info(number: u64) -> NodeInfo {
    let url = format!("http://10.0.0.{number}:5707");
    NodeInfo { node: NodeId(number.into()), name: format!("n{number}"), peer_url: url.clone(), client_url: url }
}

fn source(kind: Kind, term: u64, index: u64) -> Source {
    Source { kind: kind.into(), name: format!("{kind:?}"), end: Some(LogEnd { term, index }), ..Source::default() }
}

/// A client of cluster 1, whose servers are the nodes 1 to 3.
fn client(number: u64) -> Answer {
    let servers: Vec<NodeInfo> = (1..=3).map(info).collect();
    let view = ClusterView { decision: paxos::Decision { cluster: 1, founders: servers.clone() }, servers, as_of: 0 };
    let report = Report { is_supervised: true, accepts_promotion: true, ..Report::default() };
    Answer { who: info(number), view, is_server: false, report, survey: Survey::default() }
}

/// A running server, whose member id is its number.
fn server(number: u64, term: u64, index: u64) -> Answer {
    let mut server = offering(client(number), source(Kind::Server, term, index));
    server.is_server = true;
    server.report.member = number;
    server.survey.set_server(ServerState::Running);
    server.survey.voter_sets = vec![VoterSet { members: vec![1, 2, 3] }];
    server
}

/// The only server of cluster 2, which has replaced cluster 1.
fn successor() -> Answer {
    let mut founder = server(9, 1, 1);
    founder.view = ClusterView { decision: paxos::Decision { cluster: 2, founders: vec![info(9)] }, servers: vec![info(9)], as_of: 0 };
    founder.report.origin = Some(Origin { adopts: vec![client(1).cluster()], ..Origin::default() });
    founder.report.has_quorum = Some(true);
    founder.survey.voter_sets = vec![VoterSet { members: vec![9] }];
    founder.survey.desired_servers = 3;
    founder
}

fn offering(mut node: Answer, source: Source) -> Answer {
    node.survey.sources.push(source);
    node
}

fn choice(answers: &[Answer]) -> NodePlan {
    match decide(answers, None).unwrap() {
        Decision::Planned(choice) => *choice,
        other => panic!("{other:?}"),
    }
}

fn refusal(answers: &[Answer]) -> String {
    match decide(answers, None) {
        Err(Error::Ineligible { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn last_server_is_chosen() {
    let choice = choice(&[client(4), server(2, 3, 100)]);
    assert_eq!(choice.node.unwrap().name, "n2");
    assert_eq!(choice.missing, ["n1", "n3"]);
    assert_eq!(choice.servers, 3);
}

#[test]
fn majority_is_refused_even_without_a_leader() {
    assert_eq!(refusal(&[server(1, 3, 100), server(2, 3, 90)]), HAS_QUORUM);

    let mut starting = server(2, 3, 90);
    starting.survey.set_server(ServerState::Starting);
    assert_eq!(refusal(&[server(1, 3, 100), starting]), HAS_QUORUM);
}

#[test]
fn failed_server_is_a_source_but_no_vote() {
    let mut failed = server(2, 3, 120);
    failed.survey.set_server(ServerState::Failed);
    assert_eq!(choice(&[server(1, 3, 100), failed]).node.unwrap().name, "n2");
}

#[test]
fn voters_of_the_most_recent_log_count() {
    let mut current = server(2, 4, 200);
    current.survey.voter_sets = vec![VoterSet { members: vec![2, 5, 6] }];
    assert_eq!(choice(&[server(1, 3, 100), current]).node.unwrap().name, "n2");
}

#[test]
fn later_term_beats_a_longer_log() {
    let backup = offering(client(4), source(Kind::Backup, 4, 90));
    assert_eq!(choice(&[server(1, 3, 100), backup]).plan.sides[0].head.source.kind(), Kind::Backup);
}

#[test]
fn shared_backup_is_restored_where_the_ca_is() {
    let mut keyless = offering(client(5), source(Kind::Backup, 4, 90));
    keyless.survey.lacks_ca_key = true;
    assert!(!choice(std::slice::from_ref(&keyless)).keeps_credentials);

    let choice = choice(&[keyless, offering(server(1, 3, 80), source(Kind::Backup, 4, 90))]);
    assert_eq!(choice.node.unwrap().name, "n1");
    assert!(choice.keeps_credentials);
}

#[test]
fn doubt_is_refused() {
    assert_eq!(refusal(&[client(4)]), NO_SOURCE);

    let mut unsupervised = server(1, 3, 100);
    unsupervised.report.is_supervised = false;
    assert_eq!(refusal(&[unsupervised, offering(client(4), source(Kind::Backup, 1, 1))]), NOT_SUPERVISED);

    let mut unrelated = successor();
    unrelated.report.origin = None;
    unrelated.report.join_digest = "another list".into();
    assert_eq!(refusal(&[server(1, 3, 100), unrelated]), AMBIGUOUS);
}

#[test]
fn recovery_in_progress_is_only_completed() {
    let mut rebuilding = server(1, 3, 100);
    rebuilding.survey.is_rebuilding = true;
    let mut refilling = successor();
    refilling.report.server_target = Some(ServerTarget { is_recovering: true, ..ServerTarget::default() });

    assert!(matches!(decide(&[rebuilding], None), Ok(Decision::Building(NodeId(1)))));

    // In the last case the old majority has returned.
    for answers in [vec![refilling], vec![successor(), server(1, 3, 100), server(2, 3, 100)]] {
        assert!(matches!(decide(&answers, None), Ok(Decision::Completing(cluster)) if cluster == successor().cluster()), "{answers:?}");
    }
    assert_eq!(refusal(&[successor()]), HAS_QUORUM);
}

#[test]
fn recovery_is_final_once_no_further_server_is_possible() {
    let mut founder = successor();
    founder.report.assessment = Some(Assessment { pending: "1 of 3".into(), is_at_risk: true, ..Assessment::default() });
    let is_final = |joined: &[&Answer], waiting: &[&str]| assess(joined, waiting, false).map(|progress| progress.remaining == 0);

    assert_eq!(is_final(&[&client(4)], &[]), None);
    assert_eq!(is_final(&[&founder, &client(4)], &["n5"]), Some(false));
    assert_eq!(is_final(&[&founder, &client(4), &client(5)], &[]), Some(false));
    assert_eq!(is_final(&[&founder, &client(4)], &[]), Some(true));

    founder.report.assessment = Some(Assessment::default());
    founder.survey.voter_sets = vec![VoterSet { members: vec![9, 4, 5] }];
    assert_eq!(assess(&[&founder], &[], false), Some(Progress { voters: 3, ..Progress::default() }));
}
