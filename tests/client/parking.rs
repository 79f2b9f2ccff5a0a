//! Futures and streams that their caller parks or cancels, as a loop around `select!` does.

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, poll};
use quorate::client::{Secret, Transaction};
use quorate::embed::{Backend, EmbedConfig, Node};
use quorate::proto::etcdserverpb::{CompactionRequest, RangeRequest};
use quorate::testing::TestServer;
use quorate::{Client, ErrorKind, Result, Server};
use tempfile::TempDir;

use crate::admin::{add_user, cluster_with_alice};
use crate::{TIMEOUT, login, put, remote, start_member, url, with_client_port, within};

const TTL: i64 = 600;

/// Some use of a client that runs to its end. The second argument is a name for keys and locks that no other run uses.
pub type Scenario = for<'a> fn(&'a Client, &'a str) -> LocalBoxFuture<'a, Result<()>>;

macro_rules! scenarios {
    (|$client:ident, $name:ident| $($title:literal => $body:expr,)*) => {
        &[$(($title, |$client, $name| Box::pin(async move {
            let _ = $name;
            $body;
            Ok(())
        })),)*]
    };
}

/// Every public stream, and every kind of call that waits.
pub const SCENARIOS: &[(&str, Scenario)] = scenarios! { |client, name|
    "Changes of records" => {
        let mut changes = client.records::<u8>(name).watch();
        changes.next().await?;
        tokio::try_join!(changes.next(), client.key(name).put("1"))?
    },
    "Changes of a mirror" => {
        let mirror = client.mirror(name).await?;
        let mut changes = mirror.watch(name);
        changes.next().await?;
        tokio::try_join!(changes.next(), client.key(name).put("1"))?;
        mirror.wait_for(put(client, "elsewhere", "").await).await?
    },
    "ListWatch" => {
        let mut updates = client.prefix(name).list_then_watch();
        updates.try_next().await?;
        tokio::try_join!(updates.next(), client.key(name).put(""))?
    },
    "Watcher" => {
        let mut watcher = client.key(name).watch()?;
        watcher.started().await?;
        tokio::try_join!(watcher.try_next(), client.key(name).put(""))?
    },
    "Pages" => {
        let mut pages = client.pages(RangeRequest::prefix("listed/").with_limit(2))?;
        while pages.next().await?.is_some() {}
    },
    "Backup" => client.backup_to(&mut Vec::new()).await?,
    "Observer and election" => {
        let mut observer = client.observe(name);
        let campaign = async { client.session(TTL).await?.election(name).campaign("").await };
        let (_, leadership) = tokio::try_join!(observer.next(), campaign)?;
        let successor = client.session(TTL).await?.election(name);
        tokio::try_join!(successor.campaign(""), async { leadership.proclaim("1").await.and(leadership.resign().await) }).map(drop)?
    },
    "lock" => {
        let lock = client.session(TTL).await?.lock(name).await?;
        let waiter = client.session(TTL).await?;
        assert!(waiter.try_lock(name).await?.is_none());
        tokio::try_join!(waiter.lock(name), async { client.key(name).put("").await.and(lock.unlock().await) }).map(drop)?
    },
    "session" => {
        let session = client.session_of(client.lease_grant(0, TTL).await?.id).await?;
        tokio::join!(session.lost(), session.clone().close()).1?
    },
    "registration" => {
        let registration = client.register(name, "", TTL);
        let tenure = registration.registered().await?;
        tokio::join!(tenure.lost(), registration.close()).1?
    },
    "candidacy" => {
        let candidacy = client.candidacy(name, "", TTL);
        candidacy.elected().await?;
        candidacy.close().await?
    },
    "transaction" => client.key(name).update(|_| Some(vec![1])).await.map(drop)?,
    "hash" => client.hash_kv(put(client, name, "").await).await?,
    "membership" => client.member_update(client.member_list().await?[0].id, &["http://127.0.0.1:1".parse()?]).await?,
    "users" => client.user_add(name, Some(&Secret::new(name))).await?,
    "defragmentation" => client.defragment().await?,
};

/// A read of more bytes than a server buffers for one connection. It pins its revision, which a physical compaction waits for.
const LARGE_READ: &[(&str, Scenario)] = scenarios! { |client, name|
    "large read" => {
        client.range(RangeRequest::prefix("large/")).await?;
        client.compact_with(CompactionRequest { revision: put(client, name, "").await, physical: true }).await?
    },
};

/// Starts a member with the user `root`, and three keys under `listed/`.
async fn start_with_login() -> (TempDir, Server) {
    let (dir, server) = start_member(|dir| {
        let mut config = with_client_port(dir);
        config.bcrypt_cost = 4;
        config.unsafe_no_fsync = true;
        config
    })
    .await;
    let client = server.client();
    add_user(&client, "root", []).await;
    client.auth_enable().await.unwrap();
    for key in ["listed/a", "listed/b", "listed/c"] {
        put(&client, key, "1").await;
    }
    (dir, server)
}

/// Polls a future whenever it is woken, at most `polls` times. Returns its output if it completes.
async fn poll_times<T>(future: &mut (impl Future<Output = T> + Unpin), mut polls: usize) -> Option<T> {
    poll_fn(|cx| {
        polls -= 1;
        match future.poll_unpin(cx) {
            Poll::Pending if polls == 0 => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
    .await
}

/// Parks each scenario after each of its polls. Meanwhile a second run, which needs the same resources, must complete on the same client.
async fn park_after_each_poll(scenarios: &[(&str, Scenario)], new_client: impl Fn() -> Client) {
    for (title, scenario) in scenarios {
        for polls in 1.. {
            let client = new_client();
            let [parked_name, rival_name] = ["parked", "rival"].map(|run| format!("{title}/{polls}/{run}"));
            let mut parked = scenario(&client, &parked_name);
            if let Some(outcome) = within(poll_times(&mut parked, polls)).await {
                outcome.unwrap_or_else(|err| panic!("{title}: {err}"));
                break;
            }

            let rival = tokio::time::timeout(TIMEOUT, scenario(&client, &rival_name)).await;
            assert!(matches!(rival, Ok(Ok(()))), "{title}, parked after {polls} polls: {rival:?}");

            // Alternately resume the parked run, and drop it. The rival may have compacted its revision.
            if polls % 2 == 0 {
                let resumed = within(&mut parked).await.map_err(|err| err.kind());
                assert!(matches!(resumed, Ok(()) | Err(ErrorKind::Compacted)), "{title}, resumed after {polls} polls: {resumed:?}");
            }
            drop(parked);
            within(client.key("after a drop").put("")).await.unwrap_or_else(|err| panic!("{title}, dropped after {polls} polls: {err}"));
        }
    }
}

async fn check_parking(server: &Server, new_client: impl Fn() -> Client) {
    park_after_each_poll(SCENARIOS, &new_client).await;
    for number in 0..12 {
        server.client().key(format!("large/{number}")).put(vec![0; 1 << 20]).await.unwrap();
    }
    park_after_each_poll(LARGE_READ, &new_client).await;
}

#[tokio::test]
async fn parked_future_delays_no_call_in_the_process() {
    let (_dir, server) = start_with_login().await;
    check_parking(&server, || server.client().as_user("root").unwrap()).await;
}

/// Each run has a new client, so that it is also parked while it connects and logs in.
#[tokio::test]
async fn parked_future_delays_no_remote_call() {
    let (_dir, server) = start_with_login().await;
    check_parking(&server, || login(url(server.client_addrs()[0]), "root")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn parked_future_delays_no_call_of_a_node() {
    let (dir, server) = start_with_login().await;
    let mut config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr([url(server.client_addrs()[0])]);
    config.username = "root".into();
    config.password = Secret::new("root");
    let node = Node::supervise(config.with_data_dir(dir.path().join("node"))).await.unwrap();
    harness::nodes::until_writable([&node]).await;
    check_parking(&server, || node.client().clone()).await;
}

#[tokio::test]
async fn parked_unlock_and_failed_try_lock_leave_the_queue() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints());
    let holder = client.session(TTL).await.unwrap();
    let rival = client.session(TTL).await.unwrap();
    let lock = holder.lock("lock").await.unwrap();

    let mut trying = Box::pin(rival.try_lock("lock"));
    assert!(poll!(&mut trying).is_pending());
    harness::until("the rival enters the queue", async || client.prefix("lock/").list().await.unwrap().revision > lock.revision()).await;
    let mut unlocking = Box::pin(lock.unlock());
    assert!(poll!(&mut unlocking).is_pending());

    let _ = within(holder.lock("lock")).await.unwrap();
    assert!(trying.await.unwrap().is_none());
}

#[tokio::test]
async fn parked_read_of_a_transaction_delays_no_other_and_shares_its_revision() {
    let server = TestServer::start().await.unwrap();
    let client = &remote(server.endpoints());
    put(client, "a", "old").await;

    let body = |transaction: Transaction| async move {
        let mut parked = Box::pin(transaction.get("a"));
        assert!(poll!(&mut parked).is_pending());
        put(client, "a", "new").await;
        assert_eq!(transaction.get("a").await?.unwrap().value, "new");
        assert_eq!(parked.await?.unwrap().value, "new");
        Ok(())
    };
    let _ = within(client.transact(body)).await.unwrap();
}

/// Repeats a call until it completes, and cancels it after each poll.
async fn with_cancellations<T>(mut call: impl AsyncFnMut() -> T) -> T {
    within(async {
        loop {
            if let Some(output) = call().now_or_never() {
                return output;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await
}

/// A call of `next` on each kind of stream that continues after an error.
fn next_calls(client: &Client) -> [futures_util::stream::LocalBoxStream<'static, Result<()>>; 4] {
    macro_rules! calls_of {
        ($stream:expr) => {
            futures_util::stream::unfold($stream, |mut stream| async move {
                let item = with_cancellations(async || stream.next().await).await;
                Some((item.map(drop), stream))
            })
            .boxed_local()
        };
    }
    [
        calls_of!(client.prefix("listed/").list_then_watch()),
        calls_of!(client.records::<u8>("listed/").watch()),
        calls_of!(client.pages(RangeRequest::prefix("listed/")).unwrap()),
        calls_of!(client.observe("listed")),
    ]
}

#[tokio::test]
async fn cancelled_next_keeps_its_progress() {
    let (_dir, server) = start_with_login().await;
    // More keys than the first page of a listing has.
    for number in 0..40 {
        put(&server.client(), &format!("listed/{number}"), "1").await;
    }

    for client in [server.client(), login(url(server.client_addrs()[0]), "root")] {
        for mut calls in next_calls(&client) {
            calls.next().await.unwrap().unwrap();
        }

        let mut mirrored = client.mirror("listed/").await.unwrap().watch("listed/");
        assert_eq!(with_cancellations(async || mirrored.next().await).await.unwrap().len(), 43);

        let mut watcher = client.key("a").watch().unwrap();
        with_cancellations(async || watcher.started().await).await.unwrap();
        let written = put(&client, "a", "").await;
        assert_eq!(with_cancellations(async || watcher.next().await).await.unwrap().unwrap().revision(), written);

        let mut backup = client.backup().await.unwrap();
        let mut bytes = 0;
        while let Some(chunk) = with_cancellations(async || backup.next().await).await.unwrap() {
            bytes += chunk.len() as u64;
        }
        assert_eq!(bytes, client.backup_to(&mut Vec::new()).await.unwrap());
    }
}

#[tokio::test]
async fn next_pauses_after_an_error() {
    let (_cluster, denied) = cluster_with_alice([]).await;
    let (_dir, server) = start_member(with_client_port).await;
    let stopped = server.client();
    server.shutdown().await.unwrap();

    for calls in [denied, stopped].iter().flat_map(next_calls) {
        let began = Instant::now();
        assert!(calls.take(3).all(async |item| item.is_err()).await);
        // The first two pauses are 50 ms or more each. A slow machine can only make them longer.
        assert!(began.elapsed() >= Duration::from_millis(100), "{:?}", began.elapsed());
    }
}

#[tokio::test]
async fn broken_backup_never_looks_complete() {
    let server = TestServer::start().await.unwrap();
    // More bytes than the client's flow-control window admits.
    for number in 0..4 {
        server.client().key(number.to_string()).put(rand::random_iter().take(1 << 19).collect::<Vec<u8>>()).await.unwrap();
    }
    let mut backup = server.client().backup().await.unwrap();
    server.drop_connections().await;

    while let Ok(chunk) = within(backup.next()).await {
        assert!(chunk.is_some());
    }
    assert!(backup.next().await.is_err());
}
