//! One suite for every kind of client: in-process, remote, and connected to a real etcd.
//!
//! The cases are in `conformance/cases.rs` and `conformance/queues.rs`, and are independent of the backend. Each case is a separate test on
//! each backend. To run one backend, use `cargo test --test client conformance::in_process::`, or replace `in_process` with `remote` or
//! `etcd`. The `etcd` backend needs the reference binaries (see `harness::reference`), so it runs only with `-- --include-ignored`.
//! `remote_tls` and `etcd_tls` repeat `remote` and `etcd` over mutual TLS; `etcd_tls` also logs in as an etcd user.
//!
//! `conformance/failover.rs` has the cases that need several members or stop the client's node. They connect through a gate, a TCP proxy
//! that can drop connections. `conformance/etcdctl.rs` tests locks and elections shared with etcdctl, and also needs the etcd binaries.

mod cases;
mod etcdctl;
mod failover;
mod queues;

use std::time::Duration;

use harness::secure::{Pki, Users};
use harness::{Kind, Member};
use quorate::client::RemoteOptions;
use quorate::{Client, Server, Url};
use tempfile::TempDir;

use crate::{single_member_config, start_member, with_client_port};

/// Timeout for one case, generous enough for a busy machine. A case that exceeds it is stuck.
const CASE_TIMEOUT: Duration = Duration::from_secs(120);

/// A store and its client.
pub struct Store {
    pub client: Client,
    is_etcd: bool,
    held: Held,
    /// The certificates of the server and its clients, if the store uses TLS.
    pki: Option<Pki>,
}

enum Held {
    Server(Server, TempDir),
    Member(Box<Member>),
}

pub fn remote_client(urls: &[String]) -> Client {
    remote_client_with(urls, RemoteOptions::default())
}

fn remote_client_with(urls: &[String], options: RemoteOptions) -> Client {
    let urls: Vec<Url> = urls.iter().map(|url| url.parse().unwrap()).collect();
    Client::remote(urls, options.with_request_timeout(Duration::from_secs(60))).unwrap()
}

impl Store {
    /// The server has no listener, so a client that tried to use a socket would fail.
    async fn in_process() -> Store {
        let (dir, server) = start_member(single_member_config).await;
        assert_eq!(server.client_addrs(), []);
        Store { client: server.client(), is_etcd: false, held: Held::Server(server, dir), pki: None }
    }

    async fn remote() -> Store {
        let (dir, server) = start_member(with_client_port).await;
        let client = remote_client(&[format!("http://{}", server.client_addrs()[0])]);
        Store { client, is_etcd: false, held: Held::Server(server, dir), pki: None }
    }

    async fn etcd() -> Store {
        let reference = harness::reference();
        let process = Member::start(Kind::Etcd(reference.etcd), &[]).await;
        Store { client: remote_client(&[process.url()]), is_etcd: true, held: Held::Member(Box::new(process)), pki: None }
    }

    /// A member that requires client certificates.
    async fn remote_tls() -> Store {
        let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
        let server = Server::start(pki.server(dir.path())).await.unwrap();
        let client = remote_client_with(&[format!("https://{}", server.client_addrs()[0])], pki.options());
        Store { client, is_etcd: false, held: Held::Server(server, dir), pki: Some(pki) }
    }

    /// An etcd that requires client certificates and has users.
    async fn etcd_tls() -> Store {
        let (reference, pki) = (harness::reference(), Pki::new());
        let process = Member::start_with_tls(Kind::Etcd(reference.etcd), &[], pki.server_files()).await;
        Users::of(&process).await.enable().await;
        let client = remote_client_with(&[process.tls_url()], pki.options().with_user("root", harness::users::ROOT_PASSWORD));
        Store { client, is_etcd: true, held: Held::Member(Box::new(process)), pki: Some(pki) }
    }

    /// The URL at which additional clients can connect.
    pub fn url(&self) -> String {
        assert!(self.pki.is_none(), "the URL alone is not enough: clients need certificates");
        match &self.held {
            Held::Server(server, _) => format!("http://{}", server.client_addrs()[0]),
            Held::Member(process) => process.url(),
        }
    }

    async fn run(store: Store, case: impl AsyncFnOnce(&Store)) {
        tokio::time::timeout(CASE_TIMEOUT, case(&store)).await.expect("the case timed out");
        if let Held::Server(server, _dir) = store.held {
            server.shutdown().await.unwrap();
        }
    }
}

/// Generates a module for each backend, with a test for each case. A backend's attributes apply to each of its tests.
macro_rules! on_each_backend {
    (@test [$(#[$attribute:meta])*] $backend:ident $case:ident) => {
        #[tokio::test]
        $(#[$attribute])*
        async fn $case() {
            super::Store::run(super::Store::$backend().await, super::cases::$case).await;
        }
    };
    (@module $attributes:tt $backend:ident { $($case:ident)* }) => {
        mod $backend {
            $(on_each_backend! { @test $attributes $backend $case })*
        }
    };
    ($($(#[$attribute:meta])* $backend:ident),*; $cases:tt) => {
        $(on_each_backend! { @module [$(#[$attribute])*] $backend $cases })*
    };
}

on_each_backend! {
    in_process,
    remote,
    remote_tls,
    #[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
    etcd,
    #[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
    etcd_tls;
    {
        keys_are_put_read_and_deleted
        range_options_work
        txns_are_atomic
        compare_and_swap_checks_conditions
        pages_and_lists_read_one_revision
        history_is_compacted
        watch_delivers_past_and_new_events
        watch_filters_and_reports_progress
        large_revision_is_reassembled
        watch_reports_compaction
        list_then_watch_tracks_changes
        invalid_requests_are_rejected
        lease_lifecycle
        session_renews_lease_and_detects_loss
        locks_are_mutually_exclusive
        leadership_passes_in_order
        dropped_lock_does_not_release_later_lock
        session_clones_exclude_each_other
        releasing_lost_lock_fails
        observer_is_cancel_safe
        unread_watcher_does_not_block_other_calls
        namespace_isolates_keys
        member_list_status_and_hash_are_reported
        alarms_stop_writes
        backups_are_streamed
    }
}
