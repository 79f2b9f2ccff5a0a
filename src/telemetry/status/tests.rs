use std::sync::atomic::{AtomicUsize, Ordering};

use super::samples::{INTERVAL, RecentSamples, Timed, Totals};
use super::*;
use crate::proto::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader};
use crate::telemetry::metrics::backups::Shipping;

mod remedies;

fn healthy() -> Status {
    let server = |id| ServerStatus {
        member: Member { id, name: format!("n{id}"), client_urls: vec![format!("http://n{id}:1")], ..Member::default() },
        answer: Ok(ServerAnswer { round_trip: (id != 1).then_some(Duration::ZERO), applied: Some(5000), problem: None }),
    };
    let header = Some(ResponseHeader::default());
    let store = StatusResponse { header, leader: 1, db_size: 900, db_size_in_use: 799, db_size_quota: 1000, ..StatusResponse::default() };
    Status {
        at: SystemTime::UNIX_EPOCH,
        name: "n1".into(),
        role: NodeRole::Server,
        health: LocalHealth { leader: Leader::Live { id: 1, term: 1 }, ..LocalHealth::default() },
        access: WriteAccess { refusal: None, since: SystemTime::UNIX_EPOCH },
        servers: (1..=3).map(server).collect(),
        store: Some(store),
        backups: None,
        samples: Vec::new(),
        notes: NodeNotes::default(),
    }
}

fn problems(change: impl FnOnce(&mut Status)) -> Vec<String> {
    let mut status = healthy();
    change(&mut status);
    status.problems().into_iter().map(|problem| problem.id).collect()
}

#[test]
fn old_release_replaces_the_remedies_for_lost_servers() {
    let refuse = |status: &mut Status, servers: std::ops::Range<usize>| {
        status.servers[servers].iter_mut().for_each(|server| server.answer = Err("refused".into()));
        status.notes.warnings.push(NodeWarning::ReleaseTooOld("n3 runs quorate 0.1.7".into()));
    };
    assert_eq!(problems(|status| refuse(status, 2..3)), ["release-too-old"]);
    let without_quorum = problems(|status| {
        refuse(status, 1..3);
        status.store.as_mut().unwrap().leader = 0;
        status.access.refusal = Some("there is no leader".into());
    });
    assert_eq!(without_quorum, ["read-only", "release-too-old"]);
}

#[test]
fn problems_are_reported_at_their_thresholds() {
    let applied =
        |index| move |status: &mut Status| status.servers[1].answer = Ok(ServerAnswer { round_trip: None, applied: index, problem: None });
    assert!(problems(applied(Some(4000))).is_empty() && problems(applied(None)).is_empty());
    assert_eq!(problems(applied(Some(3999))), ["server-lags"]);
    assert_eq!(problems(|status| status.store.as_mut().unwrap().db_size_in_use = 800), ["low-space"]);
    assert_eq!(problems(|status| status.role = NodeRole::EtcdClient), ["low-space"], "etcd counts its whole file");
    assert!(problems(|status| status.store.as_mut().unwrap().db_size_quota = -1).is_empty());
    assert_eq!(problems(|status| status.health.low_memory = Some(LowMemory { state_bytes: 1, limit: 2, ceiling: None })), ["low-memory"]);
    assert_eq!(problems(|status| status.health.is_short_of_memory = true), ["memory-pressure"]);
    assert_eq!(problems(|status| status.notes.foreign_nodes.push("a:1".into())), ["foreign-cluster"]);
}

#[test]
fn start_and_short_election_are_not_critical() {
    let mut status = healthy();
    status.access.refusal = Some("there is no leader".into());
    status.health.leader = Leader::Missing { unreachable: Vec::new() };
    assert_eq!(status.to_json()["state"], "warning");
    status.at += Duration::from_secs(5);
    assert_eq!(status.to_json()["state"], "critical");
    status.notes.is_starting = true;
    assert_eq!(status.to_json()["problems"][0]["id"], "starting");
    assert_eq!(status.to_json()["state"], "warning");
}

#[test]
fn leaving_server_does_not_blame_the_others() {
    let found = problems(|status| {
        status.health.is_leaving = true;
        status.servers.iter_mut().for_each(|server| server.answer = Err("removed".into()));
    });
    assert_eq!(found, ["leaving"]);
}

#[test]
fn unfit_server_is_named_with_its_cause() {
    let mut status = healthy();
    status.servers[1].answer = Ok(ServerAnswer { round_trip: None, applied: Some(0), problem: Some(Cause::NotReplicating) });
    let [problem] = &status.problems()[..] else { panic!("its lag must not be reported as a second problem") };
    assert_eq!((problem.id.as_str(), problem.title.as_str()), ("server-unfit", "Server n2 (2) is unfit"));
    assert!(problem.detail.contains("takes no entries"), "{}", problem.detail);
}

#[test]
fn cause_is_reported_instead_of_effects() {
    let without_leader = |down: usize, alarm: &str| {
        problems(|status| {
            status.servers.iter_mut().take(down).for_each(|server| server.answer = Err("down".into()));
            status.access.refusal = Some("no leader".into());
            let store = status.store.as_mut().unwrap();
            (store.leader, store.errors) = (0, vec![alarm.into()]);
            status.health = LocalHealth::from_status(store);
        })
    };
    assert_eq!(without_leader(1, ""), ["read-only", "server-away"]);
    assert_eq!(without_leader(2, ""), ["no-quorum"]);
    assert_eq!(without_leader(3, ""), ["no-server"]);
    assert_eq!(without_leader(0, "memberID:1 alarm:CORRUPT "), ["corrupt"]);
    assert_eq!(without_leader(0, "memberID:1 alarm:NOSPACE "), ["no-space"]);
}

fn alarm(alarm: AlarmType, member_id: u64) -> Vec<AlarmMember> {
    vec![AlarmMember { member_id, alarm: alarm.into() }]
}

#[test]
fn failed_checks_have_a_problem_on_the_page() {
    use Check::{Health, Ready, Routing, Serving, Writes};

    let well = || healthy().health;
    let shortage = |blocks_writes| Some(Shortage { cause: "too many open files".into(), blocks_writes });
    let cases: [(LocalHealth, &[Check], &[&str]); 13] = [
        (well(), &[], &[]),
        (LocalHealth { is_learner: true, ..well() }, &[Serving], &[]),
        (LocalHealth { leader: Leader::Missing { unreachable: Vec::new() }, ..well() }, &[Ready, Health, Writes], &["read-only"]),
        (LocalHealth { alarms: alarm(AlarmType::Nospace, 2), ..well() }, &[Health, Writes], &["no-space"]),
        (LocalHealth { alarms: alarm(AlarmType::Corrupt, 2), ..well() }, &[Health], &["corrupt"]),
        (LocalHealth { alarms: alarm(AlarmType::Corrupt, 1), is_quarantined: true, ..well() }, &[Health, Serving, Writes], &["corrupt"]),
        (LocalHealth::of_client(alarm(AlarmType::Corrupt, 0)), &[Health, Writes], &["corrupt"]),
        (LocalHealth { unfit: Some(Cause::Damaged), ..well() }, &[Health, Routing], &["server-unfit"]),
        (LocalHealth { is_disk_full: true, ..well() }, &[Health, Writes, Routing], &["read-only", "server-unfit"]),
        (LocalHealth { shortage: shortage(false), ..well() }, &[], &["shortage"]),
        (LocalHealth { shortage: shortage(true), ..well() }, &[Health, Writes, Routing], &["shortage"]),
        (LocalHealth { is_quorum_full: true, ..well() }, &[Writes], &["read-only"]),
        (LocalHealth { is_shedding: true, ..well() }, &[Ready, Serving, Writes], &["read-only"]),
    ];
    for (health, checks, ids) in cases {
        let failed: Vec<Check> =
            [Ready, Health, Serving, Writes, Routing].into_iter().filter(|it| health.obstacle(*it).is_some()).collect();
        assert_eq!(failed, checks, "{health:?}");

        let found = problems(|status| {
            status.access.refusal = health.obstacle(Writes).map(|obstacle| obstacle.to_string());
            status.health = health.clone();
        });
        assert_eq!(found, ids, "{health:?}");
    }
}

#[test]
fn corrupt_server_is_named_and_not_used_as_the_endpoint() {
    let status = Status { health: LocalHealth::of_client(alarm(AlarmType::Corrupt, 1)), ..healthy() };
    let [problem] = &status.problems()[..] else { panic!("expected one problem") };
    assert_eq!(problem.detail, "The CORRUPT alarm is raised for n1 (1).");
    assert!(problem.action.contains("`etcdctl alarm disarm --endpoints http://n2:1`"), "{}", problem.action);
}

#[test]
fn name_that_a_shell_would_interpret_stays_out_of_commands() {
    for name in ["a; b", "$(a)", "a`b", "--even-alive", ""] {
        let mut status = healthy();
        status.servers[2].member.name = name.into();
        status.servers[2].answer = Err("down".into());
        let action = &status.problems()[0].action;
        let server = if name.is_empty() { "3" } else { "SERVER" };
        assert!(action.contains(&format!("`quorate node replace {server} CLIENT_HOST`")), "{action}");
    }
}

#[test]
fn full_store_is_blamed_on_the_limit_that_is_near() {
    let title = |used_bytes, percent: Option<u64>| {
        let mut status = healthy();
        status.health.alarms = alarm(AlarmType::Nospace, 2);
        status.store.as_mut().unwrap().db_size_in_use = used_bytes;
        status.health.low_memory = percent.map(|percent| LowMemory { state_bytes: 1, limit: 2, ceiling: Some((3, percent)) });
        status.problems().remove(0).title
    };
    assert_eq!(title(990, None), "The quota is used up");
    assert_eq!(title(10, Some(85)), "The memory for keys, revisions and leases is used up");
    assert_eq!(title(10, None), "The store is full");
    assert_eq!(title(10, Some(30)), "The store is full", "the pool is low, but the ceiling is far");
}

#[test]
fn flags_on_the_page_do_not_break() {
    let status = Status { health: LocalHealth::of_client(alarm(AlarmType::Corrupt, 1)), ..healthy() };
    assert!(status.to_html(false).contains(r#"<code>etcdctl alarm disarm <span class="flag">--endpoints</span> http://n2:1</code>"#));
}

#[tokio::test(start_paused = true)]
async fn page_shows_the_progress_of_continuous_backups() {
    let since = Some(Instant::now());
    tokio::time::advance(Duration::from_secs(3)).await;
    for (saved_revision, unsaved_since, want) in [
        (0, None, "No write is saved yet."),
        (7, None, "All writes are saved, up to revision 7."),
        (7, since, "Writes are saved up to revision 7. The oldest unsaved one is 3 s old."),
    ] {
        let shipping = Some(Shipping { saved_revision, unsaved_since, ..Shipping::new(Duration::from_secs(1)) });
        let page = Status { backups: Some(BackupState { shipping, ..BackupState::default() }), ..healthy() }.to_html(false);
        assert!(page.contains(want), "{page}");
    }
}

#[test]
fn page_refreshes_only_on_request() {
    for refreshes in [false, true] {
        let page = healthy().to_html(refreshes);
        assert_eq!(page.contains(r#"http-equiv="refresh""#), refreshes);
        assert_eq!(page.contains("Stop refreshing"), refreshes);
    }
}

#[test]
fn untrusted_text_is_escaped() {
    let mut status = healthy();
    let text = String::from("`\"><script>");
    let member = Member { name: text.clone(), client_urls: vec![text.clone()], ..Member::default() };
    status.servers[2] = ServerStatus { member, answer: Err(text.clone()) };
    status.backups = Some(BackupState { failure: Some(text.clone()), ..BackupState::default() });
    (status.name, status.access.refusal, status.notes.foreign_nodes) = (text.clone(), Some(text.clone()), vec![text]);
    let page = status.to_html(false);
    assert!(!page.contains("<script") && page.matches("&lt;script&gt;").count() >= 8, "{page}");
}

#[tokio::test(start_paused = true)]
async fn samples_cover_one_hour_of_rates_and_means() {
    let recent = RecentSamples::default();
    for step in 0..1000 {
        let requests = Timed { count: step * 4, seconds: step as f64 };
        recent.record(Totals { revision: Some(step * 15), requests, ..Totals::default() });
        tokio::time::advance(INTERVAL / 2).await;
    }
    let samples = recent.list();
    assert_eq!(samples.len(), 360);
    assert!(samples.iter().all(|sample| sample.values == [Some(3.0), None, Some(250.0), None]), "{samples:?}");
    let page = Status { samples, ..healthy() }.to_html(false);
    assert!(page.matches("<svg").count() == 2 && page.contains("<b>250 ms</b>") && page.contains("60 minutes ago"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_readers_share_one_query() {
    #[derive(Default)]
    struct Counted(AtomicUsize);
    impl StatusSource for Counted {
        fn status(&self) -> BoxFuture<'_, Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async {
                tokio::time::sleep(SERVER_TIMEOUT).await;
                healthy()
            })
        }
    }
    let source = Arc::new(Counted::default());
    let cache = StatusCache::new(source.clone());
    for round in 1..=2 {
        futures_util::future::join_all((0..100).map(|_| cache.get())).await;
        assert_eq!(source.0.load(Ordering::Relaxed), round);
        tokio::time::advance(CACHE_TTL).await;
    }
}

#[test]
fn page_names_the_zones_whose_loss_stops_writes() {
    let summary = |zones: &[&str], down: usize| {
        let mut status = healthy();
        status.notes.zones = (1..).zip(zones.iter().map(|zone| (*zone).to_owned())).collect();
        status.servers.iter_mut().take(down).for_each(|server| server.answer = Err("refused".into()));
        assert_eq!(status.to_json()["criticalZones"].is_null(), status.zone_summary().is_none());
        status.zone_summary().unwrap_or_default()
    };
    assert_eq!(summary(&["a", "b", "c"], 0), "Writes continue if any one zone is lost.");
    assert_eq!(summary(&["a", "b", "a"], 0), "The loss of zone a would stop writes.");
    assert_eq!(summary(&["a", "b", "c"], 1), "The loss of zone b or c would stop writes.");
    assert_eq!(summary(&["a", "b"], 0), "");
}
