//! Commands that reach a bucket or the servers by name.

use std::time::Duration;

use harness::bucket::{Fault, Store};
use harness::{Dns, Fleet, binary, outcome, until};
use quorate::embed::CLIENT_PORT;
use rustix::process::Signal;

use crate::supervised::fleet::{Observer, fleet, until_writable};

/// Runs a command on a node's machine. Returns its exit code and all of its output.
fn run_beside(fleet: &Fleet, node: usize, args: &[&str]) -> (i32, String) {
    let mut command = fleet.node_command(node);
    command.args(args);
    let (code, stdout, stderr) = fleet.beside(node, move || outcome(&mut command));
    (code, stdout + &stderr)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn restore_outlasts_slow_lookups_and_a_throttled_bucket() {
    const SEGMENTS: usize = 40;
    let mut fleet = fleet(1, 1);
    let address = fleet.address(0);
    let store = fleet.beside(0, move || Store::start_at(address));
    store.set_pages(1000, Duration::ZERO);
    for (option, value) in store.options_at(&fleet.name(0)) {
        fleet.set_all(&option.to_uppercase(), &value);
    }
    fleet.set_all("KV_BACKUP_STORE", &store.url());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "100ms");
    fleet.start(&[0]);
    until_writable(&fleet, &[0]).await;

    let observer = Observer::join(&fleet);
    until("the log has its segments", async || {
        let _ = observer.node.client().key("key").put("").await;
        store.objects().iter().filter(|name| name.ends_with(".log")).count() >= SEGMENTS
    })
    .await;
    fleet.kill(&[0]);

    // One lookup for each request would take longer than the timeout of a connection.
    fleet.set_dns(Dns::Slow(Duration::from_millis(300)));
    store.set(Fault::Throttled(10));
    let restored = fleet.dir(0).with_extension("restored");
    let (code, output) = run_beside(&fleet, 0, &["restore", &store.url(), "--latest", "--data-dir", restored.to_str().unwrap()]);
    assert_eq!(code, 0, "{output}");

    fleet.set_dns(Dns::Failing);
    let (code, output) = run_beside(&fleet, 0, &["backup", "list", &store.url()]);
    assert!(code != 0 && output.contains("DNS failed to resolve"), "{output}");
    fleet.beside(0, move || drop(store));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn commands_pass_a_frozen_server_behind_a_shared_name() {
    let mut fleet = Fleet::new(binary(), env!("CARGO_TARGET_TMPDIR"), 3, 3);
    fleet.set_all("KV_PLAINTEXT", "true");
    let endpoint = format!("http://{}:{CLIENT_PORT}", fleet.shared_name(&[0, 1, 2]));
    fleet.start(&[0, 1, 2]);
    until_writable(&fleet, &[0, 1, 2]).await;

    fleet.process(0).unwrap().signal(Signal::STOP);
    until("the status names the frozen server", async || {
        run_beside(&fleet, 1, &["status", "--endpoints", &endpoint]).1.contains("Server n0")
    })
    .await;
    let (code, output) = run_beside(&fleet, 1, &["usage", "--endpoints", &endpoint]);
    assert_eq!(code, 0, "{output}");
}
