//! API tests: comparisons of quorate's responses with those of real etcd, and tests of authentication.
#![forbid(unsafe_code)]

mod auth;
mod corners;
mod differential;
mod etcdctl;
mod gateway;
mod killers;
mod locks;
mod seeds;
mod trio;

use harness::{Kind, Member, Version};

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

/// Runs a script on the reference etcd and on the member under test, and compares the output.
async fn compare(script: impl AsyncFn(&mut Member, &mut String)) {
    let (mut expected, mut found) = (String::new(), String::new());
    for (kind, out) in [(Kind::Etcd(harness::reference().etcd), &mut expected), (Kind::subject(), &mut found)] {
        script(&mut Member::start(kind, &[]).await, out).await;
    }
    assert!(expected == found, "the members differ\nETCD:\n{expected}\nFOUND:\n{found}");
    if std::env::var_os("QUORATE_PRINT").is_some() {
        println!("{expected}");
    }
}
