//! Locks and elections that share their queues with etcdctl, against quorate and against etcd.

use harness::etcd_tools::{Background, etcdctl};

use crate::conformance::Store;

fn start_etcdctl(url: &str, words: &[&str]) -> Background {
    Background::start(etcdctl(url).env_clear().args(words))
}

async fn shares_locks(store: &Store) {
    let (client, url) = (&store.client, store.url());
    let session = client.session(60).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    let other = start_etcdctl(&url, &["lock", "l"]);
    while client.prefix("l/").list().await.unwrap().kvs.len() < 2 {}
    assert_eq!(other.printed(), "", "etcdctl did not wait for the lock");
    let mine = lock.revision();
    lock.unlock().await.unwrap();
    let key = other.wait_for_lines(1).await[0].clone();
    assert!(session.try_lock("l").await.unwrap().is_none());
    let theirs = client.prefix("l/").list().await.unwrap().kvs;
    assert!(theirs.len() == 1 && theirs[0].key == key && theirs[0].create_revision > mine, "{theirs:?}, {key}");
    let (lock, ()) = futures_util::join!(session.lock("l"), async {
        while client.prefix("l/").list().await.unwrap().kvs.len() < 2 {}
        other.interrupt();
    });
    assert!(lock.unwrap().revision() > theirs[0].create_revision);
}

async fn shares_elections(store: &Store) {
    let (client, url) = (&store.client, store.url());
    let mut observer = client.observe("e");
    let theirs = start_etcdctl(&url, &["elect", "e", "etcdctl"]);
    let leader = observer.next().await.unwrap();
    let printed = theirs.wait_for_lines(2).await;
    assert_eq!((printed[0].as_bytes(), printed[1].as_str(), &leader.value[..]), (&leader.key[..], "etcdctl", &b"etcdctl"[..]));
    let session = client.session(60).await.unwrap();
    let election = session.election("e");
    let (lead, ()) = futures_util::join!(election.campaign("ours"), async {
        while client.prefix("e/").list().await.unwrap().kvs.len() < 2 {}
        theirs.interrupt();
    });
    let lead = lead.unwrap();
    assert!(lead.revision() > leader.create_revision);
    assert_eq!(observer.next().await.unwrap().value, "ours");
    let listener = start_etcdctl(&url, &["elect", "-l", "e"]);
    let printed = listener.wait_for_lines(2).await;
    assert_eq!((printed[0].as_bytes(), printed[1].as_str()), (&lead.key()[..], "ours"));
    lead.proclaim("ours, still").await.unwrap();
    assert_eq!(listener.wait_for_lines(4).await[3], "ours, still");
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn locks_are_shared_on_quorate() {
    Store::run(Store::remote().await, shares_locks).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn locks_are_shared_on_etcd() {
    Store::run(Store::etcd().await, shares_locks).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn elections_are_shared_on_quorate() {
    Store::run(Store::remote().await, shares_elections).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn elections_are_shared_on_etcd() {
    Store::run(Store::etcd().await, shares_elections).await;
}
