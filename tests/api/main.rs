//! API tests: comparisons of quorate's responses with those of real etcd, and tests of authentication.
#![forbid(unsafe_code)]

mod auth;
mod corners;
mod differential;
mod doors;
mod etcdctl;
mod gateway;
mod killers;
mod locks;
mod seeds;
mod trio;

use futures_util::future::join_all;
use harness::doors::{Door, Store};
use harness::{Kind, Version};

/// Appends a line to the output of a script.
macro_rules! note {
    ($out:expr, $($arg:tt)*) => { $out.push_str(&(format!($($arg)*) + "\n")) };
}
use note;

/// The reference etcd if it is configured, and the program under test.
fn kinds() -> Vec<Kind> {
    harness::optional_reference().map(|reference| Kind::Etcd(reference.etcd)).into_iter().chain([Kind::subject()]).collect()
}

/// The program under test, unless it is an etcd.
fn quorate() -> Option<Kind> {
    Some(Kind::subject()).filter(|kind| !kind.is_etcd())
}

/// Whether the program is an etcd before 3.7, the release that quorate is compatible with.
fn is_old(kind: &Kind) -> bool {
    let Kind::Etcd(path) = kind else { return false };
    let release: Vec<u32> = Version::of(path).number.split('.').take(2).map(|number| number.parse().expect("a version")).collect();
    release < vec![3, 7]
}

/// Runs a script on the reference etcd, and through each door of the program under test, and compares the outputs.
async fn compare(script: impl AsyncFn(&mut Store, &mut String)) {
    compare_at(&Door::ALL, script).await;
}

async fn compare_at(doors: &[Door], script: impl AsyncFn(&mut Store, &mut String)) {
    let doors = if quorate().is_some() { doors } else { &[Door::Port] };
    let etcd = Kind::Etcd(harness::reference().etcd);
    let (expected, found) = tokio::join!(outputs(etcd, &[Door::Port], &script), outputs(Kind::subject(), doors, &script));
    assert_outputs(&expected[0].1, &found);
}

/// Runs a script through each door, on a new store.
async fn outputs(kind: Kind, doors: &[Door], script: &impl AsyncFn(&mut Store, &mut String)) -> Vec<(Door, String)> {
    let run = async |&door: &Door| {
        let mut out = String::new();
        script(&mut Store::start(kind.clone(), door).await, &mut out).await;
        (door, out)
    };
    join_all(doors.iter().map(run)).await
}

/// A line may differ only if it begins with an RPC that the manual [lists](Door::differences) for its door.
fn assert_outputs(expected: &str, outputs: &[(Door, String)]) {
    if std::env::var_os("QUORATE_PRINT").is_some() {
        println!("{expected}");
    }

    let mut report = String::new();
    for (door, found) in outputs {
        let intended = door.differences();
        let [expected, found] = [expected, found].map(|output| output.trim().lines().chain(["(the end)"]));
        for (expected, found) in expected.zip(found) {
            if expected != found && !expected.split_once(": ").is_some_and(|(rpc, _)| intended.contains(&rpc)) {
                note!(report, "{door:?}\n  expected: {expected}\n  found:    {found}");
            }
        }
    }
    assert!(report.is_empty(), "the answers differ\n{report}");
}
