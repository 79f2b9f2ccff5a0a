//! Handshakes between the two sides, over loopback.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use harness::certificates::{Ca, Signed, replace};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio_util::either::Either;

use super::revocation::RevokedSerials;
use super::*;
use crate::telemetry::metrics::{CloseReason, ClosedConnections};
use connect::ClientStream;

const NAMES: FileNames = FileNames { ca: "ca", cert: "cert", key: "key" };

/// Returns both sides' results of a handshake. The client's result includes its first read, because TLS 1.3 reports a rejection only then.
async fn shake(acceptor: &Acceptor, connector: &Connector) -> (Option<ServerStream>, io::Result<ClientStream<tokio::net::TcpStream>>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let server = async {
        let socket = Either::Left(listener.accept().await.unwrap().0);
        let mut stream = acceptor.accept(socket, &ClosedConnections::default(), &|| usize::MAX).await?;
        stream.write_all(b"x").await.unwrap();
        stream.flush().await.unwrap();
        Some(stream)
    };
    let client = async {
        let mut stream = connector.shake("localhost", TcpStream::connect(addr).await.unwrap()).await?;
        stream.read_exact(&mut [0]).await?;
        Ok(stream)
    };
    tokio::join!(server, client)
}

fn client_of(dir: &Path, ca: &Path, shown: Option<&Signed>) -> Connector {
    let (cert, key) = shown.map(|signed| signed.write(dir, "client")).unzip();
    connector(NAMES, &TlsFiles { ca: Some(ca.to_owned()), cert, key }).unwrap()
}

/// A configuration with a listener that requires client certificates from this CA.
fn config(dir: &Path, ca: &Ca) -> Config {
    let mut config = Config { data_dir: Some(dir.join("data")), ..Config::default() };
    config.listen_client_urls = vec!["https://localhost:2379".parse().unwrap()];
    let (cert, key) = ca.sign("a server", &["localhost"]).write(dir, "server");
    replace(&dir.join("ca.crt"), &ca.pem);
    let files = &mut config.client_transport_security;
    (files.cert_file, files.key_file, files.trusted_ca_file) = (Some(cert), Some(key), Some(dir.join("ca.crt")));
    config
}

#[tokio::test]
async fn common_name_comes_from_the_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let mut config = config(dir.path(), &ca);
    let ca_file = dir.path().join("ca.crt");
    let acceptor = Tls::open(&config).unwrap().client.unwrap();
    for (name, want) in [("alice", Some("alice")), ("", Some(""))] {
        let (stream, _) = shake(&acceptor, &client_of(dir.path(), &ca_file, Some(&ca.sign(name, &[])))).await;
        assert_eq!(Acceptor::client_certificate(&stream.unwrap()).map(|certificate| certificate.name.clone()).as_deref(), want);
    }
    // If the server requests no certificate, it has no common name for the client.
    config.client_transport_security.trusted_ca_file = None;
    let open = Tls::open(&config).unwrap().client.unwrap();
    let (stream, _) = shake(&open, &client_of(dir.path(), &ca_file, Some(&ca.sign("alice", &[])))).await;
    assert_eq!(Acceptor::client_certificate(&stream.unwrap()).map(|certificate| certificate.name.clone()), None);
}

#[tokio::test]
async fn cipher_suites_restrict_only_tls12() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let mut config = config(dir.path(), &ca);
    // The first is Go's short name of a suite that the client does not prefer. The second is accepted, but not supported.
    config.cipher_suites = vec!["TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305".into(), "TLS_RSA_WITH_AES_128_CBC_SHA".into()];
    let client = client_of(dir.path(), &dir.path().join("ca.crt"), Some(&ca.sign("alice", &[])));
    for (newest, want) in [(Some(crate::config::TlsVersion::V1_2), "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256"), (None, "TLS13_")] {
        config.tls_max_version = newest;
        let acceptor = Tls::open(&config).unwrap().client.unwrap();
        let (stream, _) = shake(&acceptor, &client).await;
        let suite = stream.unwrap().get_ref().1.negotiated_cipher_suite().unwrap().suite();
        assert!(suite.as_str().unwrap().starts_with(want), "{suite:?}");
    }
}

/// A self-signed certificate in the CA file is accepted, for its own host and purpose.
#[tokio::test]
async fn trusted_self_signed_certificate_is_accepted() {
    use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let mut config = config(dir.path(), &ca);
    let server = |host| Ca::self_signed("a server", &[host], ServerAuth);
    let client = |purpose| Ca::self_signed("alice", &[], purpose);
    for (server, client, trusted, want) in [
        (server("localhost"), client(ClientAuth), true, [true, true]),
        (server("localhost"), client(Any), true, [true, true]),
        (server("localhost"), client(ServerAuth), true, [false, false]),
        (server("localhost"), client(ClientAuth), false, [false, false]),
        (server("example.org"), client(ClientAuth), true, [false, false]),
    ] {
        let files = &mut config.client_transport_security;
        let (cert, key) = server.write(dir.path(), "server");
        (files.cert_file, files.key_file) = (Some(cert), Some(key));
        replace(&dir.path().join("ca.crt"), &(server.cert.clone() + if trusted { &client.cert } else { "" }));
        let acceptor = Tls::open(&config).unwrap().client.unwrap();
        let (stream, answer) = shake(&acceptor, &client_of(dir.path(), &dir.path().join("ca.crt"), Some(&client))).await;
        assert_eq!([stream.is_some(), answer.is_ok()], want);
    }
}

#[test]
fn trusted_certificate_is_checked_for_validity_and_purpose() {
    use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
    let signed = Ca::self_signed("alice", &[], rcgen::ExtendedKeyUsagePurpose::ClientAuth);
    let der = CertificateDer::from_pem_slice(signed.cert.as_bytes()).unwrap();
    let trusted = chain::TrustedCertificates::new(vec![der.clone()]);
    let at =
        |seconds, purpose| trusted.verify(&der, &[], purpose, UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds))).is_ok();
    // rcgen's certificates are valid from 1975 until 4096.
    assert_eq!([0, 2_000_000_000, 100_000_000_000].map(|seconds| at(seconds, chain::Purpose::Client)), [false, true, false]);
    assert!(!at(2_000_000_000, chain::Purpose::Server));
}

/// A client whose own certificate is trusted must not be able to issue other certificates.
#[tokio::test]
async fn only_a_ca_signs_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let mut config = config(dir.path(), &ca);
    let alice = Ca::new_with("alice", rcgen::IsCa::ExplicitNoCa);
    let ca_file = dir.path().join("ca.crt");
    let trusted = dir.path().join("trusted.crt");
    replace(&trusted, &(ca.pem.clone() + &alice.pem));
    config.client_transport_security.trusted_ca_file = Some(trusted);
    let acceptor = Tls::open(&config).unwrap().client.unwrap();
    let (stream, _) = shake(&acceptor, &client_of(dir.path(), &ca_file, Some(&alice.sign("root", &[])))).await;
    assert!(stream.is_none());
    let (stream, _) = shake(&acceptor, &client_of(dir.path(), &ca_file, Some(&ca.sign("root", &[])))).await;
    assert!(stream.is_some());
}

#[tokio::test]
async fn refused_client_receives_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let mut config = config(dir.path(), &ca);
    config.client_transport_security.allowed_cn = vec!["alice".into()];
    let acceptor = Tls::open(&config).unwrap().client.unwrap();
    let client = client_of(dir.path(), &dir.path().join("ca.crt"), Some(&ca.sign("mallory", &[])));
    let (stream, refused) = shake(&acceptor, &client).await;
    assert!(stream.is_none());
    assert_eq!(refused.err().unwrap().to_string(), "remote error: tls: bad certificate");
}

/// If they ran on the runtime, callers without a certificate could delay Raft.
#[tokio::test]
async fn handshakes_run_on_the_threads_of_the_acceptor() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("a CA");
    let acceptor = Tls::open(&config(dir.path(), &ca)).unwrap().client.unwrap();
    let client = client_of(dir.path(), &dir.path().join("ca.crt"), Some(&ca.sign("a", &[])));
    let (releases, blocks): (Vec<_>, Vec<_>) = (0..workers::THREADS_MAX).map(|_| std::sync::mpsc::channel::<()>()).unzip();
    let busy = futures_util::future::join_all(blocks.into_iter().map(|block| acceptor.workers().run(move || block.recv())));
    let handshake = async {
        let mut handshake = std::pin::pin!(shake(&acceptor, &client));
        let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut handshake).await;
        drop(releases);
        assert!(early.is_err());
        assert!(handshake.await.0.is_some());
    };
    tokio::join!(busy, handshake);
}

#[tokio::test]
async fn connection_ends_with_its_ca_but_not_with_another_change() {
    let dir = tempfile::tempdir().unwrap();
    let [kept, retired] = ["kept", "retired"].map(Ca::new);
    let config = config(dir.path(), &kept);
    let ca_file = dir.path().join("ca.crt");
    replace(&ca_file, &(kept.pem.clone() + &retired.pem));
    let acceptor = Tls::open(&config).unwrap().client.unwrap();
    let mut trusted = shake(&acceptor, &client_of(dir.path(), &ca_file, Some(&kept.sign("a", &[])))).await;
    let (served, _client) = shake(&acceptor, &client_of(dir.path(), &ca_file, Some(&retired.sign("b", &[])))).await;
    replace(&ca_file, &kept.pem);
    // In a task of its own, so that only the revocation can wake it.
    let idle = tokio::spawn(async move { served.unwrap().read_u8().await });
    tokio::select! {
        never = acceptor.enforce_changes() => match never {},
        ended = tokio::time::timeout(std::time::Duration::from_secs(60), idle) => {
            assert_eq!(ended.unwrap().unwrap().unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        }
    }
    trusted.0.as_mut().unwrap().write_all(b"x").await.unwrap();
}

#[test]
fn name_constraints_are_enforced_in_full_or_refuse_the_chain() {
    use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, Issuer, KeyPair};
    let der = |tag: u8, parts: &[&[u8]]| [&[tag, parts.concat().len() as u8][..], &parts.concat()].concat();
    let subtree = |name: &str| der(0x30, &[&der(0x82, &[name.as_bytes()])]);
    let permitted = |subtrees: &[&[u8]]| der(0xa0, subtrees);
    let excluded = |name| der(0xa1, &[&subtree(name)]);
    for (lists, is_accepted) in [
        (vec![permitted(&[&subtree("db.test")])], true),
        (vec![permitted(&[]), excluded("other.test")], true),
        (vec![permitted(&[]), excluded("db.test")], false),
        (vec![permitted(&[&subtree("db.test"), &der(0x30, &[])])], false),
        (vec![excluded("other.test"), permitted(&[&subtree("db.test")])], false),
        (vec![excluded("a..test")], false),
        (vec![permitted(&[])], false),
    ] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "a CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 30], der(0x30, &[&lists.concat()])));
        let trusted = chain::TrustedCertificates::new(vec![params.self_signed(&key).unwrap().der().clone()]);
        let leaf = CertificateParams::new(["db.test".into()]).unwrap();
        let leaf = leaf.signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key)).unwrap();
        let verdict = trusted.verify(leaf.der(), &[], chain::Purpose::Client, rustls::pki_types::UnixTime::now());
        assert_eq!(verdict.is_ok(), is_accepted, "{lists:x?}: {verdict:?}");
    }
}

#[test]
fn oversized_key_is_refused_even_if_it_is_not_needed() {
    use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
    struct Rsa(Vec<u8>);
    impl rcgen::PublicKeyData for Rsa {
        fn der_bytes(&self) -> &[u8] {
            &self.0
        }

        fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
            &rcgen::PKCS_RSA_SHA256
        }
    }
    let der = |tag: u8, content: &[u8]| [&[tag, 0x82][..], &(content.len() as u16).to_be_bytes(), content].concat();
    let ca = Ca::new("a CA");
    let trusted = chain::TrustedCertificates::new(vec![CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap()]);
    let leaf = CertificateDer::from_pem_slice(ca.sign("a", &[]).cert.as_bytes()).unwrap();
    for (bytes, is_accepted) in [(1024, true), (1025, false)] {
        let key = Rsa(der(0x30, &[der(2, &vec![0x7f; bytes]), vec![2, 1, 3]].concat()));
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
        let other = rcgen::CertificateParams::default().signed_by(&key, &issuer).unwrap();
        assert_eq!(trusted.verify(&leaf, &[other.der().clone()], chain::Purpose::Client, UnixTime::now()).is_ok(), is_accepted);
    }
}

#[test]
fn verification_parses_only_the_cas_that_are_named() {
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};

    // The last two have one name, as during the rotation of a key.
    let cas: Vec<Ca> = (0..50).chain([49]).map(|number| Ca::new(&format!("CA {number}"))).collect();
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let trusted = chain::TrustedCertificates::new(cas.iter().map(|ca| der(&ca.pem)).collect());

    for (ca, parsed, is_accepted) in [(&cas[7], 1, true), (&cas[49], 2, true), (&cas[50], 2, true), (&Ca::new("other"), 0, false)] {
        let leaf = der(&ca.sign("client", &[]).cert);
        assert_eq!(trusted.candidates(&certificate::parse(&leaf).unwrap(), &[]).len(), parsed);
        assert_eq!(trusted.verify(&leaf, &[], chain::Purpose::Client, UnixTime::now()).is_ok(), is_accepted);
    }
}

#[test]
fn revocation_lists_in_all_forms() {
    let ca = Ca::new("a CA");
    let first = ca.sign("a", &[]);
    let second = ca.sign("b", &[]);
    let valid = ca.sign("c", &[]);
    let check = |file: &[u8], signed: &Signed| {
        use rustls::pki_types::{CertificateDer, pem::PemObject};
        let der = CertificateDer::from_pem_slice(signed.cert.as_bytes()).unwrap();
        RevokedSerials::parse(file).unwrap().check(std::iter::once(&der)).map_err(|err| reason::of_client(&err).unwrap())
    };
    let (pem, der) = ca.revoke(&[&first]);
    let revoked = Err(format!("transport: certificate serial {:x} revoked", first.serial));
    for file in [pem.as_bytes(), &der] {
        assert_eq!((check(file, &first), check(file, &second)), (revoked.clone(), Ok(())));
    }
    let both = pem + &Ca::new("another CA").revoke(&[&second]).0;
    assert!(check(both.as_bytes(), &first).is_err() && check(both.as_bytes(), &second).is_err() && check(both.as_bytes(), &valid).is_ok());
    let none = ca.revoke(&[]).1;
    assert_eq!(check(&none, &first), Ok(()));
    for file in ["", "x", &ca.pem] {
        assert!(RevokedSerials::parse(file.as_bytes()).unwrap_err().contains("no revocation list"), "{file}");
    }
}

/// Members with generated certificates accept each other, and clients that have a copy of a certificate can verify its member.
#[tokio::test]
async fn generated_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let member = |name: &str| {
        let mut config = Config { data_dir: Some(dir.path().join(name)), ..Config::default() };
        config.listen_client_urls = vec!["https://localhost:2379".parse().unwrap()];
        config.listen_peer_urls = vec!["https://127.0.0.1:2380".parse().unwrap()];
        (config.client_transport_security.auto_tls, config.peer_transport_security.auto_tls) = (true, true);
        config.validate().unwrap();
        let mut tls = Tls::open(&config).unwrap();
        assert!(tls.client.is_none() && !dir.path().join(name).exists(), "the data directory was used before the member owned it");
        tls.open_generated(&config).unwrap();
        tls
    };
    let a = member("a");
    let b = member("b");
    let (stream, answer) = shake(a.peer.as_ref().unwrap(), b.connector.as_ref().unwrap()).await;
    assert!(stream.is_some() && answer.is_ok());

    let copy = |name: &str| client_of(dir.path(), &dir.path().join(name).join("fixtures/client/cert.pem"), None);
    assert!(shake(a.client.as_ref().unwrap(), &copy("a")).await.1.is_ok());
    assert!(shake(a.client.as_ref().unwrap(), &copy("b")).await.1.is_err());
}

#[tokio::test(start_paused = true)]
async fn silent_client_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let acceptor = Tls::open(&config(dir.path(), &Ca::new("a CA"))).unwrap().client.unwrap();
    let (ours, _silent) = UnixStream::pair().unwrap();
    let closed = ClosedConnections::default();
    let accepted =
        tokio::time::timeout(std::time::Duration::from_secs(11), acceptor.accept(Either::Right(ours), &closed, &|| usize::MAX)).await;
    assert!(matches!(accepted, Ok(None)));
    assert_eq!(closed.counts(), [(CloseReason::HandshakeTimeout, 1)]);
}

/// A crowd waits for the acceptor's threads, for far longer than the timeout. Its last client gives up meanwhile.
#[tokio::test]
async fn handshakes_that_wait_for_the_server_are_not_closed() {
    crate::system::raise_open_file_limit();
    let dir = tempfile::tempdir().unwrap();
    let acceptor = Tls::open(&config(dir.path(), &Ca::new("a CA"))).unwrap().client.unwrap();
    let (near, mut far) = tokio::io::duplex(1 << 16);
    let connector = client_of(dir.path(), &dir.path().join("ca.crt"), None);
    let mut hello = Vec::with_capacity(1 << 16);
    tokio::select! {
        _ = connector.shake("localhost", near) => panic!("nothing has answered"),
        read = far.read_buf(&mut hello) => assert!(read.unwrap() > 0),
    }

    let (releases, blocks): (Vec<_>, Vec<_>) = (0..workers::THREADS_MAX).map(|_| std::sync::mpsc::channel::<()>()).unzip();
    let busy = futures_util::future::join_all(blocks.into_iter().map(|block| acceptor.workers().run(move || block.recv())));
    let crowd = async {
        let closed = std::sync::Arc::new(ClosedConnections::default());
        let mut clients = Vec::new();
        for _ in 0..handshakes::WAITING_MAX + 10 {
            let (ours, mut client) = UnixStream::pair().unwrap();
            client.write_all(&hello).await.unwrap();
            let acceptor = acceptor.clone();
            let closed = closed.clone();
            tokio::spawn(async move { acceptor.accept(Either::Right(ours), &closed, &|| usize::MAX).await.is_some() });
            clients.push(client);
        }
        let mut impatient = clients.pop().unwrap();
        impatient.shutdown().await.unwrap();

        tokio::time::pause();
        tokio::time::sleep(6 * handshakes::HANDSHAKE_TIMEOUT).await;
        tokio::time::resume();
        assert_eq!(closed.counts(), []);

        drop(releases);
        for mut client in clients {
            assert_eq!(client.read_u8().await.unwrap(), hello[0], "a handshake record");
        }
        assert!(impatient.read_u8().await.is_err());
    };
    tokio::join!(biased; busy, crowd);
}

#[tokio::test]
async fn shortage_does_not_empty_the_trust_store() {
    harness::in_own_process(async {
        let all = system_certificates().unwrap();
        match harness::without_descriptors(system_certificates) {
            // The system has no trust store.
            Ok(found) => assert_eq!(found, all),
            Err(error) => assert!(error.is_shortage(), "{error}"),
        }
    })
    .await;
}
