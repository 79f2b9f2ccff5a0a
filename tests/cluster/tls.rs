//! Tests TLS on client and peer ports, also with etcdctl. The members run in one process, over loopback, with generated certificates.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::certificates::{Ca, Signed, replace};
use harness::in_process::{insist, ports, start_all, stop_all};
use harness::secure::Pki;
use harness::{TlsClient, in_process, ports, until_within};
use quorate::config::TransportSecurity;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::{PutRequest, RangeRequest};
use quorate::{Config, Server};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

/// Time limit of every wait; a test that exceeds it fails.
const TIMEOUT: Duration = Duration::from_secs(60);

fn kv(client: &TlsClient) -> KvClient<Channel> {
    KvClient::new(client.channel()).max_decoding_message_size(usize::MAX)
}

/// A single member that requires client certificates, with its data beside the certificates.
fn single_member(pki: &Pki) -> Config {
    pki.server(pki.dir.path())
}

/// Puts a key, retrying on timeouts, because on a busy disk a put may exceed the request timeout.
async fn put(kv: &mut KvClient<Channel>, put: PutRequest) {
    let mut tries = 0;
    while let Err(status) = kv.put(put.clone()).await {
        tries += 1;
        assert!(tries < 10, "{status}");
    }
}

/// Whether a call has failed in the transport. An error from the server, such as a timeout, has no source.
fn is_disconnected(status: tonic::Status) -> bool {
    std::error::Error::source(&status).is_some()
}

/// Asserts that the client is refused, during the handshake or at the first response.
async fn refused(tls_client: &TlsClient) -> String {
    match tokio::time::timeout(TIMEOUT, tls_client.health()).await.unwrap() {
        Err(err) => err.to_string(),
        Ok(answer) => panic!("the client was not refused: {answer}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificates_are_verified() {
    let pki = Pki::new();
    let server = Server::start(single_member(&pki)).await.unwrap();
    let addr = server.client_addrs()[0];
    let good = pki.ca.sign("a client", &[]);
    let tls_client = |identity: Option<&Signed>| TlsClient::new(addr, &pki.ca, identity);
    assert!(tls_client(Some(&good)).health().await.unwrap().ends_with("{\"health\":\"true\",\"reason\":\"\"}"));

    // gRPC, with responses larger than any buffer.
    let mut kv = kv(&tls_client(Some(&good)));
    for at in 0..16 {
        put(&mut kv, PutRequest { key: format!("k{at}").into(), value: vec![at; 1 << 20].into(), ..Default::default() }).await;
    }
    let all = kv.range(RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }).await.unwrap().into_inner();
    assert_eq!((all.count, server.client().key("k7").get().await.unwrap().unwrap().value.len()), (16, 1 << 20));

    let (other, expired) = (Ca::new("another CA").sign("a client", &[]), pki.ca.sign_expired("a client", &[]));
    let none = refused(&tls_client(None)).await;
    assert!(none.contains("CertificateRequired"), "{none}");
    let strange = refused(&tls_client(Some(&other))).await;
    assert!(strange.contains("UnknownCA") || strange.contains("CertificateRequired"), "{strange}");
    let late = refused(&tls_client(Some(&expired))).await;
    assert!(late.contains("CertificateExpired"), "{late}");
    // A client without TLS gets no response in plain text.
    let mut plain = TcpStream::connect(addr).await.unwrap();
    plain.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer).await;
    assert!(!answer.starts_with(b"HTTP"), "{answer:?}");

    // A client that does not trust the server's CA closes the connection itself.
    let stranger = TlsClient::new(addr, &Ca::new("another CA"), Some(&good));
    assert!(refused(&stranger).await.contains("UnknownIssuer"));
    server.shutdown().await.unwrap();
}

/// An address may have both an `http` and an `https` URL, for example while clients migrate to TLS.
#[tokio::test(flavor = "multi_thread")]
async fn one_address_serves_with_and_without_tls() {
    let (pki, [port, ..]) = (Pki::new(), ports());
    let mut config = single_member(&pki);
    config.listen_client_urls = ["http", "https"].map(|scheme| format!("{scheme}://127.0.0.1:{port}").parse().unwrap()).to_vec();
    let server = Server::start(config).await.unwrap();
    let addr = server.client_addrs()[0];
    let (own, client) = (server.client(), pki.ca.sign("a client", &[]));
    // A connection that sends nothing must not block the others.
    let silent = TcpStream::connect(addr).await.unwrap();
    for round in 0..4 {
        let mut secure = kv(&TlsClient::new(addr, &pki.ca, Some(&client)));
        let mut plain = KvClient::new(Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap());
        insist("a put", || own.key(format!("{round}")).put("")).await;
        let get = RangeRequest { key: format!("{round}").into(), ..Default::default() };
        assert_eq!(secure.range(get.clone()).await.unwrap().into_inner().count, 1);
        assert_eq!(plain.range(get).await.unwrap().into_inner().count, 1);
    }
    assert!(refused(&TlsClient::new(addr, &pki.ca, None)).await.contains("CertificateRequired"));
    drop(silent);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_allowed_names_are_accepted() {
    let pki = Pki::new();
    let mut config = single_member(&pki);
    config.client_transport_security.allowed_cn = vec!["alice".into(), "bob".into()];
    let server = Server::start(config).await.unwrap();
    let addr = server.client_addrs()[0];
    let tls_client = |name| TlsClient::new(addr, &pki.ca, Some(&pki.ca.sign(name, &[])));
    assert!(tls_client("bob").health().await.unwrap().contains("true"));
    let why = refused(&tls_client("mallory")).await;
    assert!(why.contains("BadCertificate"), "{why}");
    server.shutdown().await.unwrap();

    let mut config = single_member(&pki);
    config.client_transport_security.allowed_hostname = vec!["alice.example.org".into()];
    let server = Server::start(config).await.unwrap();
    let addr = server.client_addrs()[0];
    let tls_client = |host: &str| TlsClient::new(addr, &pki.ca, Some(&pki.ca.sign("x", &[host])));
    assert!(tls_client("*.example.org").health().await.unwrap().contains("true"));
    assert!(refused(&tls_client("alice.example.com")).await.contains("BadCertificate"));
    server.shutdown().await.unwrap();
}

/// A certificate is revoked while the server runs; the metrics listener refuses the certificate too.
#[tokio::test(flavor = "multi_thread")]
async fn revoked_clients_are_refused() {
    let (pki, file) = (Pki::new(), "clients.crl");
    let (good, bad) = (pki.ca.sign("a client", &[]), pki.ca.sign("a client", &[]));
    replace(&pki.dir.path().join(file), &pki.ca.revoke(&[]).0);
    let port = ports::free_port();
    let mut config = single_member(&pki);
    config.client_transport_security.crl_file = Some(pki.dir.path().join(file));
    config.listen_metrics_urls = vec![format!("https://127.0.0.1:{port}").parse().unwrap()];
    let server = Server::start(config).await.unwrap();
    let tls_client = |addr, identity| TlsClient::new(addr, &pki.ca, Some(identity));
    let addrs = [server.client_addrs()[0], ([127, 0, 0, 1], port).into()];
    for addr in addrs {
        assert!(tls_client(addr, &bad).health().await.unwrap().contains("true"));
    }
    let [mut kept, mut ended] = [&good, &bad].map(|identity| kv(&tls_client(addrs[0], identity)));
    kept.range(RangeRequest::key("key")).await.unwrap();
    ended.range(RangeRequest::key("key")).await.unwrap();
    std::fs::write(pki.dir.path().join("new"), pki.ca.revoke(&[&bad]).1).unwrap();
    std::fs::rename(pki.dir.path().join("new"), pki.dir.path().join(file)).unwrap();
    until_within("the revoked client is refused", TIMEOUT, async || tls_client(addrs[0], &bad).health().await.is_err()).await;
    for addr in addrs {
        refused(&tls_client(addr, &bad)).await;
        assert!(tls_client(addr, &good).health().await.unwrap().contains("true"));
    }
    until_within("its open connection ends", TIMEOUT, async || ended.range(RangeRequest::key("key")).await.is_err_and(is_disconnected))
        .await;
    kept.range(RangeRequest::key("key")).await.unwrap();
    let metrics = server.metrics().text();
    for reason in ["revoked", "handshake_failed"] {
        let count =
            metrics.lines().find_map(|line| line.strip_prefix(&format!("quorate_connections_closed_total{{reason=\"{reason}\"}} ")));
        assert_ne!(count.unwrap(), "0", "{reason}");
    }
    server.shutdown().await.unwrap();
}

/// Three members that use only self-generated certificates, which they keep across a restart.
#[tokio::test(flavor = "multi_thread")]
async fn members_with_generated_certificates() {
    let (pki, dir, ports) = (Pki::new(), tempfile::tempdir().unwrap(), ports());
    let generated = |at| {
        let mut config = member(&pki, dir.path(), &ports, at);
        for plane in [&mut config.peer_transport_security, &mut config.client_transport_security] {
            *plane = TransportSecurity::default();
            plane.auto_tls = true;
        }
        config
    };
    let mut servers = start_all(generated).await;
    let client = servers[0].client();
    insist("a put", || client.key("k").put("v")).await;
    let cert = generated(2).data_dir.unwrap().join("fixtures/peer/cert.pem");
    let before = std::fs::read(&cert).unwrap();
    servers.pop().unwrap().shutdown().await.unwrap();
    servers.push(Server::start(generated(2)).await.unwrap());
    let back = servers[2].client();
    assert!(insist("a get", || back.key("k").get()).await.is_some());
    assert_eq!(std::fs::read(&cert).unwrap(), before);
    stop_all(servers).await;
}

/// Clients that start a handshake and do not complete it do not block others.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_block_no_clients() {
    let pki = Pki::new();
    let server = Server::start(single_member(&pki)).await.unwrap();
    let addr = server.client_addrs()[0];
    let mut idle = Vec::new();
    for at in 0..700 {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        // Some of the stalled clients send a few bytes.
        if at % 2 == 0 {
            stream.write_all(&[22, 3, 1, 2, 0, 1]).await.unwrap();
        }
        idle.push(stream);
    }
    let good = pki.ca.sign("a client", &[]);
    assert!(TlsClient::new(addr, &pki.ca, Some(&good)).health().await.unwrap().contains("true"));
    // The stalled connections are closed.
    let ended = tokio::time::timeout(TIMEOUT, idle[0].read(&mut [0])).await.unwrap();
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    server.shutdown().await.unwrap();
}

/// A certificate, and then the CA, are replaced while the server runs; invalid files in between have no effect.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_without_a_restart() {
    let pki = Pki::new();
    let server = Server::start(single_member(&pki)).await.unwrap();
    let addr = server.client_addrs()[0];
    let good = pki.ca.sign("a client", &[]);
    let tls_client = TlsClient::new(addr, &pki.ca, Some(&good));
    let shown = async || tls_client.connect("http/1.1").await.unwrap().get_ref().1.peer_certificates().unwrap()[0].to_vec();
    let der = |signed: &Signed| CertificateDer::from_pem_slice(signed.cert.as_bytes()).unwrap().to_vec();
    let mut open = kv(&TlsClient::new(addr, &pki.ca, Some(&good)));
    put(&mut open, PutRequest { key: "first".into(), ..Default::default() }).await;
    let first = shown().await;

    replace(&pki.server.0, "-----BEGIN CERTIFICATE-----\nbroken\n");
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(2500) {
        assert_eq!(shown().await, first);
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    let renewed = pki.ca.sign("a server", &["localhost"]);
    renewed.write(pki.dir.path(), "server");
    until_within("the server presents the renewed certificate", TIMEOUT, async || shown().await == der(&renewed)).await;

    put(&mut open, PutRequest { key: "still".into(), value: "open".into(), ..Default::default() }).await;

    // Replace the CA for clients. Certificates from the old CA are refused, also on the open connection.
    let next = Ca::new("the next CA");
    replace(&pki.ca_file, &next.pem);
    until_within("the old CA is no longer trusted", TIMEOUT, async || tls_client.health().await.is_err()).await;
    let new = next.sign("a client", &[]);
    assert!(TlsClient::new(addr, &pki.ca, Some(&new)).health().await.unwrap().contains("true"));
    until_within("the open connection ends", TIMEOUT, async || {
        open.clone().put(PutRequest::new("late", "")).await.is_err_and(is_disconnected)
    })
    .await;
    server.shutdown().await.unwrap();
}

/// The error names the file and its defect.
#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_invalid_file() {
    let pki = Pki::new();
    let start_error = async |change: &dyn Fn(&mut TransportSecurity)| {
        let mut config = single_member(&pki);
        change(&mut config.client_transport_security);
        Server::start(config).await.expect_err("the start should fail").to_string()
    };
    let at = |name: &str| pki.dir.path().join(name);
    let missing = start_error(&|files| files.cert_file = Some(at("none"))).await;
    assert!(missing.contains(&format!("cert-file is {}; it cannot be read: No such file", at("none").display())), "{missing}");
    std::fs::write(at("empty"), "").unwrap();
    let empty = start_error(&|files| files.trusted_ca_file = Some(at("empty"))).await;
    assert!(empty.contains(&format!("trusted-ca-file is {}; there is no certificate in it", at("empty").display())), "{empty}");
    let keyless = start_error(&|files| files.key_file = files.cert_file.clone()).await;
    assert!(keyless.contains("key-file is") && keyless.contains("there is no private key in it"), "{keyless}");
    let (_, other) = pki.ca.sign("x", &[]).write(pki.dir.path(), "other");
    let unlike = start_error(&|files| files.key_file = Some(other.clone())).await;
    assert!(unlike.contains("server.crt; it does not match the key in key-file"), "{unlike}");
    // The failed start has changed nothing.
    assert!(!pki.dir.path().join("data").exists());
}

/// One of three members that use TLS between each other.
fn member(pki: &Pki, dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = in_process::config(dir, ports, at);
    let secure = |url: &quorate::Url| url.to_string().replace("http://", "https://").parse().unwrap();
    config.listen_peer_urls = config.listen_peer_urls.iter().map(secure).collect();
    config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
    config.listen_client_urls = config.listen_client_urls.iter().map(secure).collect();
    config.initial_cluster = config.initial_cluster.replace("http://", "https://");
    pki.fill(&mut config.peer_transport_security);
    pki.fill(&mut config.client_transport_security);
    config
}

#[tokio::test(flavor = "multi_thread")]
async fn members_use_tls_between_each_other() {
    let (pki, dir, ports) = (Pki::new(), tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| member(&pki, dir.path(), &ports, at)).await;
    for (at, server) in servers.iter().enumerate() {
        in_process::put(&server.client(), &format!("from {at}"), "x").await;
    }
    // Foreign connections to a peer port: one without TLS, one without a certificate, one with a certificate from another CA.
    let peer = std::net::SocketAddr::from(([127, 0, 0, 1], ports[0]));
    let mut plain = TcpStream::connect(peer).await.unwrap();
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer).await;
    // The response is either empty or a TLS alert.
    assert!(answer.is_empty() || answer[0] == 21, "{answer:?}");
    refused(&TlsClient::new(peer, &pki.ca, None)).await;
    refused(&TlsClient::new(peer, &pki.ca, Some(&Ca::new("another CA").sign("x", &["127.0.0.1"])))).await;
    // This certificate is valid for an address other than the client's.
    let elsewhere = TlsClient::new(peer, &pki.ca, Some(&pki.ca.sign("x", &["192.0.2.1"])));
    let _ = refused_or_closed(&elsewhere).await;
    // A valid certificate.
    let good = TlsClient::new(peer, &pki.ca, Some(&pki.ca.sign("x", &["127.0.0.1"])));
    assert!(good.health().await.unwrap().contains("true"));

    // One member restarts with another certificate.
    servers.pop().unwrap().shutdown().await.unwrap();
    in_process::put(&servers[0].client(), "without c", "x").await;
    pki.ca.sign("c", &["localhost", "127.0.0.1"]).write(pki.dir.path(), "server");
    servers.push(Server::start(member(&pki, dir.path(), &ports, 2)).await.unwrap());
    let back = servers[2].client();
    assert!(insist("a get", || back.key("without c").get()).await.is_some());
    stop_all(servers).await;
}

/// Asserts that the client gets no response. The server checks a peer's address only after the handshake, and then closes the connection.
async fn refused_or_closed(tls_client: &TlsClient) {
    let answer = tokio::time::timeout(TIMEOUT, tls_client.health()).await.unwrap();
    assert!(answer.as_ref().map_or(true, String::is_empty), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_peers_with_allowed_names_are_accepted() {
    for is_by_hostname in [false, true] {
        let (pki, dir, ports) = (Pki::new(), tempfile::tempdir().unwrap(), ports());
        let mut config = member(&pki, dir.path(), &ports, 0);
        let security = &mut config.peer_transport_security;
        let allowed = if is_by_hostname { &mut security.allowed_hostname } else { &mut security.allowed_cn };
        *allowed = vec!["b.example.org".into(), "c.example.org".into()];
        let server = Server::start(config).await.unwrap();

        let peer = |name| TlsClient::new(server.peer_addrs()[0], &pki.ca, Some(&pki.ca.sign(name, &[name, "127.0.0.1"])));
        peer("c.example.org").health().await.unwrap();
        assert!(refused(&peer("d.example.org")).await.contains("BadCertificate"));
        server.shutdown().await.unwrap();
    }
}

/// A member whose certificate the others reject cannot join, and reports the reason.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn member_with_untrusted_certificate_cannot_join() {
    let (pki, other, dir, ports) = (Pki::new(), Pki::new(), tempfile::tempdir().unwrap(), ports());
    let config = |at| member([&pki, &pki, &other][at], dir.path(), &ports, at);
    let servers = start_all(|at| config(at).with_initial_cluster_state(quorate::config::ClusterState::New)).await;
    for client in [servers[0].client(), servers[1].client()] {
        insist("a put", || client.key("k").put("v")).await;
    }
    assert_eq!(servers[2].client().revision(), 1, "the refused member has received data");
    assert!(servers[2].client().key("k").get().await.is_err());
    stop_all(servers).await;
}

/// Runs common etcdctl commands over TLS, as an operator would.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcdctl_over_tls() {
    let etcdctl = harness::reference().etcdctl;
    let pki = Pki::new();
    let server = Server::start(single_member(&pki)).await.unwrap();
    let url = format!("https://{}", server.client_addrs()[0]);
    let (cert, key) = pki.ca.sign("root", &[]).write(pki.dir.path(), "client");
    let (cacert, cert, key) = (pki.ca_file.display().to_string(), cert.display().to_string(), key.display().to_string());
    let run = |with: &[&str], words: &str| {
        harness::outcome(std::process::Command::new(&etcdctl).args(["--endpoints", &url]).args(with).args(words.split(' ')))
    };
    let known = ["--cacert", &cacert, "--cert", &cert, "--key", &key, "--dial-timeout=60s", "--command-timeout=60s"];
    let began = Instant::now();
    loop {
        let (_, out, err) = run(&known, "put greeting hello");
        if out == "OK\n" {
            break;
        }
        // On a busy disk a put may exceed the member's request timeout.
        assert!(err.contains("request timed out") && began.elapsed() < TIMEOUT, "{out}{err}");
    }
    assert_eq!(run(&known, "get greeting").1, "greeting\nhello\n");
    let (_, out, err) = run(&known, "endpoint health");
    assert!((out + &err).contains("is healthy"));
    assert!(run(&known, "member list").1.contains(&url));
    let short_timeouts = ["--dial-timeout=2s", "--command-timeout=5s"];
    assert_ne!(run(&[&["--cacert", &cacert][..], &short_timeouts].concat(), "get greeting").0, 0, "without a certificate");
    assert_ne!(run(&short_timeouts, "get greeting").0, 0, "without the CA");
    server.shutdown().await.unwrap();
}
