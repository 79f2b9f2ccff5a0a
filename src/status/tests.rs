use std::sync::atomic::{AtomicUsize, Ordering};

use super::history::{History, INTERVAL, Timed, Totals};
use super::*;
use crate::proto::etcdserverpb::ResponseHeader;

fn healthy() -> Status {
    let server = |id| ServerStatus {
        member: Member { id, name: format!("n{id}"), ..Member::default() },
        answer: Ok(ServerAnswer { round_trip: None, applied: Some(5000), problem: None }),
    };
    let header = Some(ResponseHeader::default());
    let store = StatusResponse { header, leader: 1, db_size: 900, db_size_in_use: 799, db_size_quota: 1000, ..StatusResponse::default() };
    Status {
        at: SystemTime::UNIX_EPOCH,
        name: "n1".into(),
        role: NodeRole::Server,
        access: WriteAccess { refusal: None, since: SystemTime::UNIX_EPOCH },
        servers: (1..=3).map(server).collect(),
        store: Some(store),
        backups: None,
        history: Vec::new(),
        notes: NodeNotes::default(),
    }
}

fn problems(change: impl FnOnce(&mut Status)) -> Vec<&'static str> {
    let mut status = healthy();
    change(&mut status);
    status.problems().iter().map(|problem| problem.id).collect()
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
    assert_eq!(problems(|status| status.notes.foreign_nodes.push("a:1".into())), ["foreign-cluster"]);
}

#[test]
fn unfit_server_is_named_with_its_cause() {
    let mut status = healthy();
    status.servers[1].answer = Ok(ServerAnswer { round_trip: None, applied: Some(0), problem: Some(Problem::NotReplicating) });
    let [problem] = &status.problems()[..] else { panic!("its lag must not be reported as a second problem") };
    assert_eq!((problem.id, &problem.title), ("server-unfit", &format!("Server {} is unfit", status.servers[1].name())));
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
        })
    };
    assert_eq!(without_leader(1, ""), ["read-only", "server-away"]);
    assert_eq!(without_leader(2, ""), ["no-quorum"]);
    assert_eq!(without_leader(3, ""), ["no-server"]);
    assert_eq!(without_leader(0, "memberID:1 alarm:CORRUPT "), ["corrupt"]);
    assert_eq!(without_leader(0, "memberID:1 alarm:NOSPACE "), ["no-space"]);
}

#[test]
fn untrusted_text_is_escaped() {
    let mut status = healthy();
    let text = String::from("`\"><script>");
    let member = Member { name: text.clone(), client_urls: vec![text.clone()], ..Member::default() };
    status.servers[2] = ServerStatus { member, answer: Err(text.clone()) };
    status.backups = Some(BackupState { newest: None, missed: None, failure: Some(text.clone()) });
    (status.name, status.access.refusal, status.notes.foreign_nodes) = (text.clone(), Some(text.clone()), vec![text]);
    let page = status.to_html(false);
    assert!(!page.contains("<script") && page.matches("&lt;script&gt;").count() >= 8, "{page}");
}

#[tokio::test(start_paused = true)]
async fn history_keeps_one_hour_of_rates_and_means() {
    let history = History::default();
    for step in 0..1000 {
        let requests = Timed { count: step * 4, seconds: step as f64 };
        history.record(Totals { revision: Some(step * 15), requests, ..Totals::default() });
        tokio::time::advance(INTERVAL / 2).await;
    }
    let samples = history.samples();
    assert_eq!(samples.len(), 360);
    assert!(samples.iter().all(|sample| sample.values == [Some(3.0), None, Some(250.0), None]), "{samples:?}");
    let page = Status { history: samples, ..healthy() }.to_html(false);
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
