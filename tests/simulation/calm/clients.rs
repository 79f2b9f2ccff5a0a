//! The clients of a calm run that call members in their process. A call may fail while its member restarts, so only results are checked.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate::proto::etcdserverpb::CompactionRequest;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::Run;

/// The prefix of all keys, so that each revision has one event below it.
pub const PREFIX: &str = "calm/";

const KEYS: u64 = 25;
const WRITERS: usize = 2;

pub fn start(run: &Rc<Run>) -> Vec<JoinHandle<()>> {
    let mut tasks: Vec<_> = (0..WRITERS).map(|_| spawn_local(write(run.clone()))).collect();
    tasks.extend([spawn_local(compact(run.clone())), spawn_local(compare_hashes(run.clone())), spawn_local(maintain(run.clone()))]);
    tasks
}

async fn write(run: Rc<Run>) {
    loop {
        run.pause(0..400).await;
        let key = format!("{PREFIX}{}", run.number(0..KEYS));
        if run.one_in(10) {
            run.cluster.at(run.any_member(), async move |client| client.key(key).delete().await).await;
            continue;
        }

        let bytes = if run.one_in(10) { 20_000 } else { run.number(0..10_000) };
        let put = run.cluster.at(run.any_member(), async move |client| client.key(key).put(vec![b'v'; bytes as usize]).await);
        if let Some(Ok(response)) = put.await {
            run.revision.set(run.revision.get().max(response.header.expect("a header").revision));
        }
    }
}

async fn compact(run: Rc<Run>) {
    let interval_ms = run.pick(&[1000, 2000, 6000]);
    loop {
        run.pause(0..interval_ms).await;
        let request = CompactionRequest { revision: (run.revision.get() - run.number(0..10) as i64).max(1), physical: run.one_in(3) };
        if let Some(Ok(_)) = run.cluster.at(run.any_member(), async move |client| client.compact_with(request).await).await {
            run.count("compactions");
        }
    }
}

/// Compares the members as `etcdctl endpoint hashkv` does.
async fn compare_hashes(run: Rc<Run>) {
    loop {
        run.pause(0..3000).await;
        let revision = run.revision.get().max(1);
        let mut by_compaction = BTreeMap::new();
        for member in run.members() {
            let Some(Ok(found)) = run.cluster.at(member, async move |client| client.hash_kv(revision).await).await else { continue };
            match by_compaction.insert(found.compact_revision, found.hash) {
                Some(other) if other != found.hash => run.blame(format!("HashKV of member {member} differs at revision {revision}")),
                Some(_) => run.count("hashes compared by a client"),
                None => {}
            }
        }
    }
}

/// Defragments members, and downloads backups at a slow pace.
async fn maintain(run: Rc<Run>) {
    loop {
        run.pause(0..10_000).await;
        if run.one_in(2) {
            run.cluster.at(run.any_member(), async |client| client.defragment().await).await;
            continue;
        }

        let delay = Duration::from_millis(run.number(0..500));
        let download = run.cluster.at(run.any_member(), async move |client| {
            let mut backup = client.backup().await?;
            while backup.next().await?.is_some() {
                sleep(delay).await;
            }
            quorate::Result::<()>::Ok(())
        });
        if let Some(Ok(())) = download.await {
            run.count("backups downloaded");
        }
    }
}
