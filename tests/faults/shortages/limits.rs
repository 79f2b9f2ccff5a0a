//! A server whose process is at a real limit, and the hook of its threads.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use harness::in_process::single_member_config;
use harness::{in_own_process, lock, nodes, until};
use quorate::config::ThreadHook;
use quorate::embed::Node;
use quorate::{ErrorKind, Server};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[tokio::test]
#[ignore = "slow"]
async fn sample_without_descriptors_names_the_cause_and_resumes() {
    in_own_process(async {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(single_member_config(dir.path())).await.unwrap();
        let client = server.client();

        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
        let mut written = 0;
        let refused = loop {
            match client.key(format!("key/{written}")).put(vec![7; 200_000]).await {
                Ok(_) => written += 1,
                // A busy machine may be too slow for a put.
                Err(error) if error.kind() == ErrorKind::OutcomeUnknown => {}
                Err(error) => break error,
            }
        };
        let reason = server.readiness().reason;
        setrlimit(Resource::Nofile, limit).unwrap();

        assert!(written > 0, "the current segment is used up first");
        assert_eq!(refused.kind(), ErrorKind::Overloaded, "{refused}");
        assert!(refused.to_string().contains("Too many open files"), "{refused}");
        assert!(reason.as_ref().is_some_and(|reason| reason.contains("Too many open files")), "{reason:?}");

        until("puts succeed again", async || client.key("large").put(vec![7; 200_000]).await.is_ok()).await;
        until("the server is healthy", async || server.readiness().reason.is_none()).await;
        server.shutdown().await.unwrap();

        let server = Server::start(single_member_config(dir.path())).await.unwrap();
        for n in 0..written {
            assert!(server.client().key(format!("key/{n}")).get().await.unwrap().is_some(), "key/{n} is lost");
        }
        server.shutdown().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn hook_runs_on_every_thread_of_a_node_and_its_server() {
    in_own_process(async {
        let threads = || {
            let tasks = std::fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
            let is_own = |task: &std::path::PathBuf| std::fs::read(task.join("comm")).is_ok_and(|name| !name.starts_with(b"sled-io"));
            tasks.filter(is_own).map(|task| task.file_name().unwrap().to_owned()).collect::<BTreeSet<_>>()
        };
        let hooked = Arc::new(Mutex::new(threads()));
        let recorded = hooked.clone();
        let hook = ThreadHook::new(move || {
            lock(&recorded).insert(std::fs::read_link("/proc/thread-self").unwrap().file_name().unwrap().to_owned());
        });

        let dir = tempfile::tempdir().unwrap();
        let mut config = nodes::configs(dir.path(), 1).remove(0).with_thread_hook(hook);
        config.server.threads = 2;
        let node = Node::supervise(config).await.unwrap();
        nodes::put(node.client(), "key", "value").await;

        until("all threads have run the hook", async || threads().is_subset(&lock(&hooked))).await;
        assert!(threads().len() > 10);
        node.shutdown().await.unwrap();
    })
    .await;
}
