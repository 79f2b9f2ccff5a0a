//! Runs a model host on every node through faults, changes of role, upgrades and restores, and checks the handles that it keeps open.
//!
//! | module | job |
//! |---|---|
//! | `host` | the program on each node, with the invariants that one host can check |
//! | `journal` | the hosts' reports, and the invariants that span hosts or depend on the events |
//! | `site` | the fleet, and the wait until all handles are current |
//! | `events` | the events |
//! | `etcd` | an external etcd with TLS and users, and the routes to it |
//! | `balancer` | a balancer that picks a member for each call |
//!
//! The random runs take `QUORATE_HOST_SEED`, and `QUORATE_HOST_EVENTS`, which is a number or a list such as `Drain,Recover`. An upgrade
//! starts from `QUORATE_RELEASED_BIN` if that is set. `QUORATE_CRASH_KEEP=1` keeps the logs of a failed run.
//! `QUORATE_HOST_MEMORY_MIB` gives the nodes a memory limit.

mod balancer;
mod etcd;
mod events;
mod host;
mod journal;
mod site;

use rand::seq::SliceRandom;

use etcd::{ROUTES, Route};
use events::Event;
use site::Site;

/// The TTL of the hosts' leases, in seconds. The short runs share their machine with other tests, so their leases are longer.
const TTL: i64 = 10;
const SHORT_RUN_TTL: i64 = 20;

/// The number of further sessions of one host.
const VOLUMES: usize = 200;
const SHORT_RUN_VOLUMES: usize = 2;

/// Whole rounds of all faults and disasters in random order. Faults are quick, so each occurs several times. The routes take turns in
/// random order too, each for an equal share of the events.
fn random_events(site: &mut Site, kinds: [&[Event]; 2], routes: &[Route], default_count: usize) -> Vec<Event> {
    let [faults, disasters] = kinds;
    let mut round = [&faults.repeat(disasters.len() / 2), disasters].concat();
    let mut reroutes: Vec<Event> = routes.iter().copied().map(Event::Reroute).collect();
    let setting = std::env::var("QUORATE_HOST_EVENTS").unwrap_or(default_count.to_string());
    let Ok(count) = setting.parse() else {
        let find = |name: &str| {
            *round.iter().chain(&reroutes).find(|event| format!("{event:?}") == name).unwrap_or_else(|| panic!("no event {name}"))
        };
        return setting.split(',').map(find).collect();
    };

    let rounds = std::iter::repeat_with(|| {
        round.shuffle(&mut site.rng);
        round.clone()
    });
    let events: Vec<Event> = rounds.flatten().take(count).collect();
    reroutes.shuffle(&mut site.rng);
    events.chunks(count.div_ceil(routes.len())).zip(reroutes).flat_map(|(share, reroute)| [&[reroute], share].concat()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn short_run_on_embedded_nodes() {
    let site = Site::embedded(SHORT_RUN_TTL, SHORT_RUN_VOLUMES).await;
    site.run(&[Event::LateRequests, Event::Drain, Event::Remove, Event::Recover]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and etcd: set QUORATE_REFERENCE_DIR"]
async fn short_run_against_etcd() {
    let site = Site::with_etcd(SHORT_RUN_TTL, SHORT_RUN_VOLUMES).await;
    site.run(&[Event::PowerLoss, Event::RestoreEtcdWithBump]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn random_run_on_embedded_nodes() {
    let mut site = Site::embedded(TTL, VOLUMES).await;
    let events = random_events(
        &mut site,
        [&[events::FAULTS, events::NODE_FAULTS].concat(), events::NODE_DISASTERS],
        &[Route::Addresses, Route::Names],
        300,
    );
    site.run(&events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and etcd: set QUORATE_REFERENCE_DIR"]
async fn random_run_against_etcd() {
    let mut site = Site::with_etcd(TTL, VOLUMES).await;
    let events = random_events(&mut site, [events::FAULTS, events::ETCD_DISASTERS], &ROUTES, 50);
    site.run(&events).await;
}
