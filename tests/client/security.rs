//! Tests authentication between client and server, by mutual TLS and by user login, against quorate and against a real etcd.
//!
//! The conformance suite covers the operations of an authenticated client on both servers, in the backends `remote_tls` and `etcd_tls`.
//! These tests cover refused clients, and certificates and tokens that expire.

use std::time::{Duration, Instant};

use harness::certificates::{Ca, replace};
use harness::gate::Gate;
use harness::secure::{Pki, Users};
use harness::{Kind, Member, eventually};
use quorate::client::{RemoteOptions, Secret, TlsFiles, WatchMessage};
use quorate::proto::etcdserverpb::WatchCreateRequest;
use quorate::{ApplyError, Client, Error, ErrorKind, Server};

use crate::{start_member, with_client_port};

/// Timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Request timeout of calls that are expected to fail.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

fn client(url: &str, options: RemoteOptions) -> Client {
    Client::remote(vec![url.parse().unwrap()], options).unwrap()
}

/// Writes a key, retrying on timeouts, because a busy machine may exceed the request timeout.
async fn put(client: &Client, key: &'static str, value: &'static str) {
    let written = harness::in_process::insist_remotely(key, || client.key(key).put(value));
    tokio::time::timeout(TIMEOUT, written).await.expect("the key is written in time");
}

/// Asserts that a write fails without having been applied, and that the error contains one of the `wanted` strings. Retries, because on a
/// busy machine an attempt may time out instead.
async fn refused(url: &str, mut options: RemoteOptions, wanted: &[&str]) {
    options.request_timeout = SHORT_TIMEOUT;
    let began = Instant::now();
    loop {
        let err = client(url, options.clone()).key("stranger").put("was here").await.unwrap_err();
        let message = err.to_string();
        assert!(err.kind() == ErrorKind::Unavailable && message.contains(url), "{message}");
        if wanted.iter().any(|wanted| message.contains(wanted)) {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "{message}, wanted one of {wanted:?}");
    }
}

/// A member that requires client certificates refuses clients with a wrong certificate, without a certificate, or without TLS; and a client
/// sends nothing to a member whose certificate it does not trust. Each error names the reason.
async fn check_untrusted_peers(url: &str, pki: &Pki) {
    let plain = url.replace("https://", "http://");
    let with = |change: fn(&mut TlsFiles)| {
        let mut options = pki.options();
        change(&mut options.tls);
        options
    };
    let other = Pki::new();
    // The error advises a plaintext client to use TLS, whether or not the client has certificate files.
    for options in [RemoteOptions::default(), pki.options()] {
        refused(&plain, options, &["use an https:// URL"]).await;
    }
    refused(url, with(|files| (files.cert, files.key) = (None, None)), &["ertificate"]).await;
    let mut options = pki.options();
    (options.tls.cert, options.tls.key) = (other.client_files().cert, other.client_files().key);
    refused(url, options, &["alert", "ertificate"]).await;
    // The client also refuses a server with an untrusted certificate, or with a certificate for another host.
    let mut options = pki.options();
    options.tls.ca = other.client_files().ca;
    refused(url, options, &["invalid peer certificate"]).await;
    pki.ca.sign("a server", &["elsewhere.example.org"]).write(pki.dir.path(), "server");
    // The server takes a moment to notice that its files have changed.
    let is_refused = async || match client(url, pki.options().with_request_timeout(SHORT_TIMEOUT)).key("a").get().await {
        Err(err) if err.to_string().contains("not valid for name") => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    };
    eventually("the name is refused", TIMEOUT, is_refused).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn untrusted_peers_are_refused_with_reason() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    let server = Server::start(pki.server(dir.path())).await.unwrap();
    let url = format!("https://{}", server.client_addrs()[0]);
    let known = client(&url, pki.options());
    known.key("a").put("1").await.unwrap();
    assert_eq!(known.endpoint().unwrap().to_string(), url);
    check_untrusted_peers(&url, &pki).await;
    // The existing connection keeps working, and the refused clients have changed nothing.
    assert_eq!(known.key("a").get().await.unwrap().unwrap().value, "1");
    assert_eq!(server.client().revision(), 2);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn untrusted_peers_are_refused_with_reason_on_etcd() {
    let reference = harness::reference();
    let pki = Pki::new();
    let process = Member::start_with_tls(Kind::Etcd(reference.etcd), &[], pki.server_files()).await;
    let known = client(&process.tls_url(), pki.options());
    known.key("a").put("1").await.unwrap();
    check_untrusted_peers(&process.tls_url(), &pki).await;
    assert_eq!((known.key("a").get().await.unwrap().unwrap().value, known.revision()), ("1".into(), 2));
}

/// An invalid option is reported by name when the client is created; TLS to a server without TLS is reported by the first call.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_options_are_named_in_errors() {
    let pki = Pki::new();
    let error_for = |change: &dyn Fn(&mut RemoteOptions)| {
        let mut options = pki.options();
        change(&mut options);
        Client::remote(vec!["https://127.0.0.1:1".parse().unwrap()], options).unwrap_err().to_string()
    };
    let at = |name: &str| pki.dir.path().join(name);
    std::fs::write(at("empty"), "").unwrap();
    let other = Ca::new("another").sign("x", &[]).write(pki.dir.path(), "other");
    type Change<'a> = &'a dyn Fn(&mut RemoteOptions);
    let cases: &[(Change<'_>, &str)] = &[
        (&|options| options.tls = TlsFiles::default(), "the endpoint https://127.0.0.1:1: it needs TLS"),
        (&|options| options.tls.ca = None, "tls.ca is not set"),
        (&|options| options.tls.key = None, "tls.key is not set"),
        (&|options| options.tls.cert = None, "tls.cert is not set"),
        (&|options| options.tls.ca = Some(at("none")), "it cannot be read: No such file"),
        (&|options| options.tls.ca = Some(at("empty")), "there is no certificate in it"),
        (&|options| options.tls.key = options.tls.cert.clone(), "there is no private key in it"),
        (&|options| options.tls.key = Some(other.1.clone()), "it does not match the key in tls.key"),
        (&|options| options.password = Secret::new("hunter2"), "password is set without username"),
    ];
    for (change, want) in cases {
        let message = error_for(change);
        assert!(message.contains(want) && !message.contains("hunter2"), "{message}, wanted {want}");
    }
    let shown = format!("{:?}", user(&pki, "storage", "hunter2"));
    assert!(shown.contains("storage") && !shown.contains("hunter2"), "{shown}");

    let (_dir, server) = start_member(with_client_port).await;
    refused(&format!("https://{}", server.client_addrs()[0]), pki.options(), &["not answer in TLS", "not speak TLS"]).await;
    // No login is needed while authentication is disabled.
    let options = RemoteOptions::default().with_user("root", "hunter2");
    assert_eq!(client(&format!("http://{}", server.client_addrs()[0]), options).key("a").get().await.unwrap(), None);
    server.shutdown().await.unwrap();
}

/// Both sides' certificates are replaced by those of another CA while the client is in use. Each new connection uses the new certificates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_is_reloaded() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    let server = Server::start(pki.server(dir.path())).await.unwrap();
    let mut gate = Gate::new(server.client_addrs()[0]).await;
    let client = client(&gate.url().replace("http://", "https://"), pki.options().with_request_timeout(SHORT_TIMEOUT));
    put(&client, "a", "1").await;

    // The server has a new certificate and trusts only the new CA, so the server and the client refuse each other until the client's files
    // are renewed, too.
    let next = Ca::new("the next CA");
    let (ca, cert, key) = (pki.dir.path().join("next.crt"), &pki.client.0, &pki.client.1);
    replace(&ca, &next.pem);
    next.sign("a server", &["127.0.0.1"]).write(pki.dir.path(), "server");
    let renewed = next.sign("a client", &[]);
    let began = Instant::now();
    loop {
        gate.cut().await;
        gate.mend().await;
        match client.key("a").get().await {
            Err(err) if err.to_string().contains("invalid peer certificate") => break,
            outcome => assert!(began.elapsed() < TIMEOUT, "{outcome:?}"),
        }
    }
    replace(&pki.ca_file, &next.pem);
    replace(cert, &renewed.cert);
    replace(key, &renewed.key);
    eventually("the new certificates are accepted", TIMEOUT, async || client.key("a").get().await).await;
    put(&client, "a", "2").await;
    server.shutdown().await.unwrap();
}

fn user(pki: &Pki, name: &str, password: &str) -> RemoteOptions {
    pki.options().with_user(name, password).with_request_timeout(TIMEOUT)
}

/// Against etcd: a user can log in, can access only the keys of its role, and keeps working when its token expires.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn user_logs_in_and_refreshes_token() {
    let reference = harness::reference();
    let pki = Pki::new();
    let process = Member::start_with_tls(Kind::Etcd(reference.etcd), &[], pki.server_files()).await;
    let (url, mut users) = (process.tls_url(), Users::of(&process).await);
    // Authentication is not enabled yet, so a client needs no valid user.
    let early = client(&url, user(&pki, "storage", "hunter2"));
    early.key("storage/a").put("1").await.unwrap();
    users.enable().await;
    users.add("storage", "hunter2").await;
    users.add_role("storing", "storage/").await;
    users.grant("storage", "storing").await;
    early.key("storage/a").put("2").await.unwrap();

    let is = |err: Error, what: ApplyError| {
        assert!(matches!(&err, Error::Apply(got) if *got == what), "{err}, wanted {what}");
        assert_eq!(err.kind(), ErrorKind::PermissionDenied);
    };
    is(client(&url, user(&pki, "storage", "hunter3")).key("storage/b").put("1").await.unwrap_err(), ApplyError::AuthFailed);
    is(client(&url, user(&pki, "nobody", "hunter2")).key("storage/b").put("1").await.unwrap_err(), ApplyError::AuthFailed);
    is(client(&process.url(), RemoteOptions::default()).key("storage/b").put("1").await.unwrap_err(), ApplyError::UserEmpty);

    let storage = client(&url, user(&pki, "storage", "hunter2"));
    assert_eq!(storage.key("storage/a").get().await.unwrap().unwrap().value, "2");
    is(storage.key("elsewhere").put("1").await.unwrap_err(), ApplyError::PermissionDenied);
    is(storage.prefix("").list().await.unwrap_err(), ApplyError::PermissionDenied);
    let session = storage.session(60).await.unwrap();
    let lock = session.lock("storage/lock").await.unwrap();
    let watch = |prefix: &str, start| storage.watch(WatchCreateRequest::prefix(prefix).with_start_revision(start)).unwrap();
    let mut watcher = watch("storage/a", storage.revision() + 1);
    is(watch("elsewhere", 0).next().await.unwrap_err(), ApplyError::PermissionDenied);

    // Disabling authentication invalidates all tokens, and changing a role makes tokens outdated. The rounds alternate between a write and
    // a watch as the first request with the invalid token.
    for round in 0..6 {
        if round % 2 == 0 {
            users.disable().await;
            users.enable().await;
        } else {
            users.add_role(&format!("another-{round}"), "x/").await;
        }
        if round < 4 {
            storage.key("storage/a").put(format!("round {round}")).await.unwrap();
        } else {
            let mut late = watch("storage/", 1);
            let message = tokio::time::timeout(TIMEOUT, late.next()).await.unwrap().unwrap();
            assert!(matches!(message, Some(WatchMessage::Events(_))), "{message:?}");
            storage.key("storage/a").put(format!("round {round}")).await.unwrap();
        }
    }
    let mut values = Vec::new();
    while values.len() < 6 {
        match tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap() {
            Some(WatchMessage::Events(events)) => values.extend(events.into_iter().map(|event| event.kv.value)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(values, (0..6).map(|round| format!("round {round}")).collect::<Vec<_>>());
    // Many concurrent requests share a single new token.
    users.disable().await;
    users.enable().await;
    let writes = (0..32).map(|at| storage.key(format!("storage/many/{at}")).put("1"));
    for outcome in futures_util::future::join_all(writes).await {
        outcome.unwrap();
    }
    assert_eq!(storage.prefix("storage/many/").list().await.unwrap().kvs.len(), 32);
    assert!(!session.is_lost());
    lock.unlock().await.unwrap();
    session.close().await.unwrap();
}
