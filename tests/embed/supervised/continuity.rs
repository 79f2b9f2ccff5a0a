//! Runs a model host on every node through faults, changes of role, upgrades and restores, and checks the handles that it keeps open.
//!
//! | module | job |
//! |---|---|
//! | `host` | the program on each node, with the invariants that one host can check |
//! | `journal` | the hosts' reports, and the invariants that span hosts or depend on the events |
//! | `site` | the fleet, and the wait until all handles are current |
//! | `events` | the events |
//! | `etcd` | an external etcd with TLS and users |
//!
//! The random runs take `QUORATE_HOST_SEED`, and `QUORATE_HOST_EVENTS`, which is a number or a list such as `Drain,Recover`. An upgrade
//! starts from `QUORATE_RELEASED_B1DCCC7F_BIN` if that is set. `QUORATE_CRASH_KEEP=1` keeps the logs of a failed run.
//! `QUORATE_HOST_MEMORY_MIB` gives the nodes a memory limit.

mod etcd;
mod events;
mod host;
mod journal;
mod site;

use rand::seq::SliceRandom;

use events::Event;
use site::Site;

/// The TTL of the hosts' leases, in seconds. The short runs share their machine with other tests, so their leases are longer.
const TTL: i64 = 10;
const SHORT_RUN_TTL: i64 = 20;

/// Whole rounds of all faults and disasters in random order. Faults are quick, so each occurs several times.
fn random_events(site: &mut Site, kinds: [&[Event]; 2], default_count: usize) -> Vec<Event> {
    let [faults, disasters] = kinds;
    let mut round = [&faults.repeat(disasters.len() / 2), disasters].concat();
    let setting = std::env::var("QUORATE_HOST_EVENTS").unwrap_or(default_count.to_string());
    let Ok(count) = setting.parse() else {
        let find = |name: &str| *round.iter().find(|event| format!("{event:?}") == name).unwrap_or_else(|| panic!("no event {name}"));
        return setting.split(',').map(find).collect();
    };

    let rounds = std::iter::repeat_with(|| {
        round.shuffle(&mut site.rng);
        round.clone()
    });
    rounds.flatten().take(count).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn short_run_on_embedded_nodes() {
    let site = Site::embedded(SHORT_RUN_TTL).await;
    site.run(&[Event::LateRequests, Event::Drain, Event::Remove, Event::Recover]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and etcd: set QUORATE_REFERENCE_DIR"]
async fn short_run_against_etcd() {
    let site = Site::with_etcd(SHORT_RUN_TTL).await;
    site.run(&[Event::PowerLoss, Event::RestoreEtcdWithBump]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn random_run_on_embedded_nodes() {
    let mut site = Site::embedded(TTL).await;
    let events = random_events(&mut site, [&[events::FAULTS, events::NODE_FAULTS].concat(), events::NODE_DISASTERS], 300);
    site.run(&events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and etcd: set QUORATE_REFERENCE_DIR"]
async fn random_run_against_etcd() {
    let mut site = Site::with_etcd(TTL).await;
    let events = random_events(&mut site, [events::FAULTS, events::ETCD_DISASTERS], 50);
    site.run(&events).await;
}
