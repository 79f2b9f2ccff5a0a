//! Presents many kinds of certificates and keys to etcd and to quorate. Both must accept the same ones, except that quorate refuses RSA
//! keys shorter than 2048 bits.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use harness::etcd_tools::etcdctl;
use harness::{Kind, Member, Process, eventually};
use quorate::client::{Client, RemoteOptions};
use rcgen::{KeyPair, SigningKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::openssl::{CA, Issued, LEAF, Pki, Spec};
use crate::{TIMEOUT, quorate, reference};

const KEYS: [&str; 8] = ["P-256", "P-384", "P-521", "ed25519", "rsa2048", "rsa2304", "rsa4608", WEAK];
const WEAK: &str = "rsa1024";

/// A member has started once it has logged both lines: etcd reads its key between them.
const READY: [&str; 2] = ["ready to serve client requests", "serving client traffic securely"];

/// A member that serves clients over TLS.
struct Server {
    url: String,
    member: Member,
}

impl Server {
    /// Returns `None` if the program refuses to start.
    async fn start(binary: &Path, own: &Issued, flags: &[String]) -> Option<Server> {
        let mut member =
            Member::new(Kind::Quorate(binary.into()), &["--heartbeat-interval=20", "--election-timeout=100", "--unsafe-no-fsync"]);
        let url = format!("https://127.0.0.1:{}", member.client_port);
        let urls = ["listen", "advertise"].map(|flag| format!("--{flag}-client-urls={url}"));
        let files = [format!("--cert-file={}", own.certificate.display()), format!("--key-file={}", own.key.display())];
        [&urls, &files, flags].concat().into_iter().for_each(|flag| member.add_flag(flag));
        member.spawn();
        let started = eventually("a start or an exit", TIMEOUT, async || match member.exited() {
            Some(_) => Ok(false),
            None if READY.iter().all(|line| member.log().contains(line)) => Ok(true),
            None => Err(member.log()),
        });
        started.await.then_some(Server { url, member })
    }

    /// Whether a request from curl is answered. curl does not verify the server, and presents even a weak client certificate.
    fn answers(&self, client: Option<&Issued>, version: &str) -> bool {
        let config = self.member.scratch().join("openssl.cnf");
        std::fs::write(&config, "openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nCipherString=DEFAULT@SECLEVEL=0\n").unwrap();
        let mut curl = Command::new("curl");
        curl.env("OPENSSL_CONF", config).args(["-sSfk", "--noproxy", "*", "--http1.1", "-m", "60", "--tls-max", version]);
        if let Some(client) = client {
            curl.arg("--cert").arg(&client.certificate).arg("--key").arg(&client.key);
        }
        let output = curl.arg(format!("{}/version", self.url)).output().unwrap();
        // Any other exit code means that curl failed before the server could decide. The alert for an expired certificate gives code 60.
        assert!(matches!(output.status.code(), Some(0 | 35 | 52 | 55 | 56 | 60)), "{}", String::from_utf8_lossy(&output.stderr));
        output.status.success()
    }
}

/// The verdicts of etcd and of quorate.
#[derive(Default)]
struct Verdicts {
    accepted: usize,
    refused: usize,
    weak: usize,
    differences: Vec<String>,
}

impl Verdicts {
    fn add(&mut self, case: String, by_etcd: bool, by_quorate: bool) {
        match (by_etcd, by_quorate) {
            (true, false) if case.contains(WEAK) => self.weak += 1,
            (true, true) if !case.contains(WEAK) => self.accepted += 1,
            (false, false) => self.refused += 1,
            _ => self.differences.push(format!("etcd: {by_etcd}, quorate: {by_quorate}: {case}")),
        }
    }

    fn check(&self, subject: &str, least: usize) {
        let Verdicts { accepted, refused, weak, differences } = self;
        println!("{subject}: {accepted} accepted by both, {refused} refused by both, {weak} weak keys refused by quorate alone");
        assert!(differences.is_empty(), "{}", differences.join("\n"));
        assert!(accepted + refused >= least && *accepted > least / 4 && *refused > 0);
    }
}

/// The certificate chains to test, each with its root first: every key type combined with every signature type, and variants of the
/// root, intermediate and leaf certificates.
fn chains() -> Vec<Vec<Spec>> {
    let mut chains = Vec::new();
    for issuer in ["P-256", "P-384", "P-521", "ed25519", "rsa2048", "rsa4608", WEAK] {
        let signatures: &[&str] = match issuer {
            "ed25519" => &[""],
            "rsa2048" => &[
                "-sha1",
                "-sha224",
                "-sha256",
                "-sha384",
                "-sha512",
                "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
                "-sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
                "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max",
            ],
            "rsa4608" | WEAK => &["-sha256"],
            _ => &["-sha1", "-sha256", "-sha384", "-sha512"],
        };
        for (options, key) in signatures.iter().flat_map(|options| KEYS.map(|key| (options, key))) {
            chains.push(vec![Spec { key: issuer, ..CA }, Spec { key, options, ..LEAF }]);
        }
    }
    let leaves = [
        "",
        "basicConstraints=critical,CA:TRUE",
        "extendedKeyUsage=clientAuth",
        "extendedKeyUsage=serverAuth",
        "extendedKeyUsage=critical,anyExtendedKeyUsage",
        "extendedKeyUsage=1.2.3.4",
        "keyUsage=critical,keyCertSign",
        "certificatePolicies=critical,1.2.3.4",
        "crlDistributionPoints=critical,URI:http://crl.test/a",
        "1.2.3.4=DER:0500",
        "1.2.3.4=critical,DER:0500",
        "subjectAltName=critical,email:a@example.test",
        "subjectAltName=critical,otherName:1.2.3.4;UTF8:a",
        "subjectAltName=DNS:under_score,DNS:*.test,URI:spiffe://example.test/a",
        "subjectAltName=DER:30058703010203",
        "subjectAltName=DER:30048202c3a4",
        "extendedKeyUsage=DER:3000",
        "subjectKeyIdentifier=critical,hash",
        "policyConstraints=requireExplicitPolicy:0",
    ];
    chains.extend(leaves.map(|extensions| vec![CA, Spec { extensions, ..LEAF }]));
    let options = ["-days -1", "-days 40000", "-set_serial 0", "-set_serial 0x7fffffffffffffffffffffffffffffffffffffffffffffff"];
    chains.extend(options.map(|options| vec![CA, Spec { options, ..LEAF }]));
    let issuers = [
        "",
        "basicConstraints=CA:FALSE",
        "keyUsage=keyCertSign",
        "basicConstraints=CA:TRUE\nkeyUsage=digitalSignature",
        "basicConstraints=CA:TRUE,pathlen:0",
        "basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth",
        "basicConstraints=CA:TRUE\nextendedKeyUsage=anyExtendedKeyUsage",
        "basicConstraints=CA:TRUE\n1.2.3.4=critical,DER:0500",
        "basicConstraints=CA:TRUE\nnameConstraints=critical,permitted;DNS:example.test",
        "basicConstraints=CA:TRUE\nnameConstraints=critical,permitted;DNS:.example.test",
        "basicConstraints=CA:TRUE\nnameConstraints=permitted;DNS:other.test",
        "basicConstraints=CA:TRUE\nnameConstraints=excluded;DNS:a.example.test",
        "basicConstraints=CA:TRUE\nnameConstraints=permitted;IP:10.0.0.0/255.0.0.0",
        "basicConstraints=CA:TRUE\nnameConstraints=excluded;IP:10.0.0.0/255.0.0.0",
        "basicConstraints=CA:TRUE\nnameConstraints=critical,permitted;email:example.test",
        "basicConstraints=CA:TRUE\nnameConstraints=permitted;email:b@example.test",
        "basicConstraints=CA:TRUE\nnameConstraints=permitted;URI:other.test",
        "basicConstraints=CA:TRUE\nnameConstraints=permitted;dirName:a\n[a]\nO=other",
        "basicConstraints=CA:TRUE\nnameConstraints=critical,permitted;dirName:a\n[a]\nO=other",
        "basicConstraints=CA:TRUE\ncertificatePolicies=1.2.3.4\npolicyConstraints=critical,requireExplicitPolicy:0",
        "basicConstraints=CA:TRUE\ncertificatePolicies=1.2.3.5\npolicyConstraints=requireExplicitPolicy:1",
        "basicConstraints=CA:TRUE\ncertificatePolicies=1.2.3.5\npolicyConstraints=requireExplicitPolicy:2",
        "basicConstraints=CA:TRUE\ncertificatePolicies=1.2.3.5\npolicyConstraints=requireExplicitPolicy:0\npolicyMappings=1.2.3.5:1.2.3.4",
        "basicConstraints=CA:TRUE\ncertificatePolicies=2.5.29.32.0\npolicyConstraints=requireExplicitPolicy:0\ninhibitAnyPolicy=0",
    ];
    let extensions =
        "subjectAltName=DNS:a.example.test,IP:10.0.0.1,email:a@example.test,URI:https://example.test/\ncertificatePolicies=1.2.3.4";
    let leaf = Spec { extensions, ..LEAF };
    for issuer in issuers.map(|extensions| Spec { extensions, ..CA }).into_iter().chain([Spec { options: "-days -1", ..CA }]) {
        chains.extend([vec![issuer.clone(), leaf.clone()], vec![CA, issuer.clone(), leaf.clone()], vec![issuer, CA, leaf.clone()]]);
    }
    // Malformed constraints are not tried in a root, because etcd does not start with one in its CA file.
    let malformed = [
        "basicConstraints=CA:TRUE\nnameConstraints=DER:300ba000a107300582036e6f74",
        "basicConstraints=CA:TRUE\nnameConstraints=DER:3004a0023000",
    ];
    chains.extend(malformed.map(|extensions| vec![CA, Spec { extensions, ..CA }, leaf.clone()]));
    let excluding = Spec { extensions: "basicConstraints=CA:TRUE\nnameConstraints=excluded;DNS:bad.test", ..CA };
    chains.push(vec![excluding, Spec { extensions: "subjectAltName=DNS:a.bad.test..", ..LEAF }]);
    // Self-signed certificates that are themselves in the trusted CA file.
    chains.extend([vec![CA], vec![LEAF], vec![Spec { extensions: "", ..LEAF }], vec![Spec { options: "-days -1", ..LEAF }]]);
    chains
}

/// Returns the root's file, and the leaf with its intermediate certificates.
fn issue_chain(pki: &mut Pki, chain: &[Spec]) -> (PathBuf, Issued) {
    let mut issued = vec![pki.issue(&chain[0], None)];
    for spec in &chain[1..] {
        issued.push(pki.issue(spec, issued.last()));
    }
    let presented = issued.iter().rev().take(1.max(issued.len() - 1)).map(|issued| &*issued.certificate);
    (issued[0].certificate.clone(), Issued { certificate: pki.join(presented), key: issued[issued.len() - 1].key.clone() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn client_certificate_verification_matches_etcd() {
    let (mut pki, chains, mut verdicts) = (Pki::new(), chains(), Verdicts::default());
    let issued: Vec<_> = chains.iter().map(|chain| issue_chain(&mut pki, chain)).collect();
    let (root, own) = issue_chain(&mut pki, &[CA, LEAF]);
    let trusted = pki.join(issued.iter().map(|(root, _)| &**root).chain([&*root]));
    let flags = [format!("--trusted-ca-file={}", trusted.display())];
    let (etcd, ours) =
        (Server::start(&reference().etcd, &own, &flags).await.unwrap(), Server::start(&quorate(), &own, &flags).await.unwrap());
    let strangers = [issue_chain(&mut pki, &[CA, LEAF]).1, issue_chain(&mut pki, &[CA]).1];
    let cases = chains.iter().map(|chain| format!("{chain:?}")).zip(issued.iter().map(|(_, leaf)| leaf));
    for (number, (case, leaf)) in cases.chain(strangers.iter().map(|leaf| ("not trusted".into(), leaf))).enumerate() {
        // Each kind of key is tried with both TLS versions.
        let version = ["1.2", "1.3"][(number + number / KEYS.len()) % 2];
        verdicts.add(format!("TLS {version}, {case}"), etcd.answers(Some(leaf), version), ours.answers(Some(leaf), version));
    }
    verdicts.check("client certificates", 200);
}

const RICH_CA: &str = "basicConstraints=critical,CA:TRUE,pathlen:1
keyUsage=keyCertSign
extendedKeyUsage=clientAuth
nameConstraints=critical,permitted;DNS:a.test,permitted;IP:10.0.0.0/255.0.0.0,permitted;email:u@a.test,excluded;URI:.b.test,excluded;DNS:b.a.test
certificatePolicies=1.2.3,1.2.5
policyMappings=1.2.3:1.2.4
policyConstraints=requireExplicitPolicy:0,inhibitPolicyMapping:1
inhibitAnyPolicy=1";

const RICH_LEAF: &str = "basicConstraints=CA:FALSE
subjectAltName=DNS:c.a.test,IP:10.0.0.1,email:u@a.test,URI:https://a.test:1/p%20q,RID:1.2.3
keyUsage=critical,digitalSignature
extendedKeyUsage=clientAuth,1.2.3
certificatePolicies=1.2.4
crlDistributionPoints=URI:http://a/b
authorityInfoAccess=OCSP;URI:http://a/c";

/// Whether a server answers a client with this chain. curl would refuse to load a malformed one.
fn admits(server: &Server, chain: Vec<CertificateDer<'static>>, key: &Path, config: &rustls::ClientConfig) -> bool {
    let key = config.crypto_provider().key_provider.load_private_key(PrivateKeyDer::from_pem_file(key).unwrap()).unwrap();
    let mut config = config.clone();
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
    let connection = rustls::ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
    let socket = std::net::TcpStream::connect(server.url.trim_start_matches("https://")).unwrap();
    socket.set_nodelay(true).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, socket);
    stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

/// Changes one byte in the signed part of a certificate, and signs it again with an Ed25519 key.
fn mutated(certificate: &[u8], offset: usize, change: fn(u8) -> u8, issuer: &KeyPair) -> CertificateDer<'static> {
    let mut der = certificate.to_vec();
    der[offset] = change(der[offset]);
    let signature = issuer.sign(&der[signed_part(certificate)]).unwrap();
    der.splice(der.len() - signature.len().., signature);
    der.into()
}

fn signed_part(certificate: &[u8]) -> std::ops::Range<usize> {
    let [0x30, 0x82, _, _, 0x30, 0x82, high, low, ..] = *certificate else { panic!("the certificate is too short") };
    4..8 + usize::from(u16::from_be_bytes([high, low]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn no_malformed_chain_is_accepted_by_quorate_alone() {
    let mut pki = Pki::new();
    let root = pki.issue(&Spec { key: "ed25519", ..CA }, None);
    let own = pki.issue(&LEAF, Some(&root));
    let intermediate = pki.issue(&Spec { key: "ed25519", extensions: RICH_CA, options: "" }, Some(&root));
    let leaf = pki.issue(&Spec { extensions: RICH_LEAF, ..LEAF }, Some(&intermediate));
    let issuer = KeyPair::from_pem(&std::fs::read_to_string(&root.key).unwrap()).unwrap();
    let flags = [format!("--trusted-ca-file={}", root.certificate.display())];
    let etcd = Server::start(&reference().etcd, &own, &flags).await.unwrap();
    let ours = Server::start(&quorate(), &own, &flags).await.unwrap();

    let read = |issued: &Issued| CertificateDer::from_pem_file(&issued.certificate).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(read(&root)).unwrap();
    #[allow(deprecated, reason = "newer versions of rustls prefer a provider with post-quantum algorithms")]
    let builder = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let mut config = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.resumption = rustls::client::Resumption::disabled();
    let verdicts = |chain: Vec<_>| [&etcd, &ours].map(|server| admits(server, chain.clone(), &leaf.key, &config));
    let chain = vec![read(&leaf), read(&intermediate)];
    assert_eq!(verdicts(chain.clone()), [true, true]);

    // etcd 3.5 accepts a negative serial number, and 3.7 does not.
    const SERIAL_OFFSET: usize = 15;
    let changes: [fn(u8) -> u8; 5] = [|byte| byte ^ 1, |byte| byte.wrapping_sub(1), |byte| byte ^ 0x20, |byte| byte ^ 0x80, |_| 0];
    let mut found: BTreeMap<[bool; 2], Vec<String>> = BTreeMap::new();
    for (at, certificate) in chain.iter().enumerate() {
        for (offset, change) in signed_part(certificate).filter(|it| *it != SERIAL_OFFSET).flat_map(|it| changes.map(|change| (it, change)))
        {
            let mut chain = chain.clone();
            chain[at] = mutated(certificate, offset, change, &issuer);
            let case = format!(
                "certificate {at}, byte {offset}: {} to {:02x}",
                certificate[offset - 4..=offset].escape_ascii(),
                chain[at][offset]
            );
            found.entry(verdicts(chain)).or_default().push(case);
        }
    }
    let [both, neither, etcd_alone, quorate_alone] =
        [[true, true], [false, false], [true, false], [false, true]].map(|verdicts| found.remove(&verdicts).unwrap_or_default());
    println!("malformed chains: {} accepted by both, {} refused by both", both.len(), neither.len());
    println!("{} accepted by etcd alone, {} by quorate alone", etcd_alone.len(), quorate_alone.len());
    assert!(quorate_alone.is_empty(), "{}", quorate_alone.join("\n"));
    // Go ignores trailing data, and elements with an unknown tag.
    assert!(etcd_alone.len() < both.len() / 4, "{}", etcd_alone.join("\n"));
}

/// Whether etcd's client accepts a server. Its gRPC log reports a failed handshake at once.
fn etcdctl_accepts(url: &str, root: &Path) -> bool {
    let mut command = etcdctl(url);
    command.args(["--debug", "get", "a", "--cacert"]).arg(root);
    let mut process = Process::start(command.stdout(Stdio::null()).stderr(Stdio::piped()));
    let is_refused = BufReader::new(process.child().stderr.take().unwrap()).lines().any(|line| line.unwrap().contains("x509: "));
    !is_refused && process.wait().success()
}

/// Whether quorate's client accepts a server. Members verify their peers with the same code.
async fn our_client_accepts(url: &str, root: &Path) -> bool {
    let mut options = RemoteOptions::default();
    (options.tls.ca, options.request_timeout) = (Some(root.into()), Duration::from_millis(500));
    let client = Client::remote(vec![url.parse::<quorate::Url>().unwrap()], options).unwrap();
    eventually("a verdict", TIMEOUT, async || match client.key("a").get().await {
        Err(error) if !error.to_string().contains("certificate") => Err(error),
        outcome => Ok(outcome.is_ok()),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn server_certificate_verification_matches_etcd() {
    let (mut pki, mut verdicts) = (Pki::new(), Verdicts::default());
    let mut chains: Vec<_> = KEYS.iter().filter(|key| **key != WEAK).map(|key| vec![Spec { key, ..CA }, Spec { key, ..LEAF }]).collect();
    let leaves = [
        "",
        "subjectAltName=IP:127.0.0.2",
        "subjectAltName=DNS:127.0.0.1",
        "subjectAltName=IP:::ffff:127.0.0.1",
        "subjectAltName=IP:127.0.0.1\nbasicConstraints=CA:TRUE\ncertificatePolicies=critical,1.2.3.4",
        "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=clientAuth",
        "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=anyExtendedKeyUsage",
    ];
    chains.extend(leaves.map(|extensions| vec![CA, Spec { extensions, ..LEAF }]));
    chains.extend([vec![CA, Spec { options: "-sha512", ..CA }, LEAF], vec![Spec { options: "-days -1", ..CA }, LEAF], vec![LEAF]]);
    for chain in chains {
        let (root, own) = issue_chain(&mut pki, &chain);
        let server = Server::start(&quorate(), &own, &[]).await.unwrap_or_else(|| panic!("no start with {chain:?}"));
        assert!(server.answers(None, "1.2") && server.answers(None, "1.3"), "{chain:?}");
        verdicts.add(format!("{chain:?}"), etcdctl_accepts(&server.url, &root), our_client_accepts(&server.url, &root).await);
    }
    verdicts.check("server certificates", 15);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn key_file_parsing_matches_etcd() {
    let (mut pki, mut verdicts) = (Pki::new(), Verdicts::default());
    type Edit = fn(String) -> String;
    let cases: [(&str, &str, Edit); 9] = [
        ("P-256", "ec", |key| key.replace("EC PRIVATE", "ECDSA PRIVATE")),
        ("P-384", "ec -no_public", |key| format!("-----BEGIN EC PARAMETERS-----\nBgUrgQQAIg==\n-----END EC PARAMETERS-----\n{key}")),
        ("P-521", "ec", |key| key.replace("EC PRIVATE", "PRIVATE")),
        ("rsa2048", "pkey", |key| key.replace("PRIVATE", "RSA PRIVATE")),
        ("rsa2048", "rsa -traditional", |key| format!("Bag Attributes\n{key}").replace('\n', "\r\n")),
        ("ed25519", "pkey", |key| key.replace("PRIVATE", "ED25519 PRIVATE")),
        ("P-256", "pkey", |key| key.replace("PRIVATE KEY", "SECRET")),
        ("P-256", "pkey -aes128 -passout pass:secret", |key| key),
        (WEAK, "pkey", |key| key),
    ];
    for (number, (key, command, edit)) in cases.into_iter().enumerate() {
        let certificate = pki.issue(&Spec { key, ..LEAF }, None).certificate;
        pki.openssl(&format!("{command} -in {key}.key -out edited.key"));
        let own = Issued { certificate, key: pki.path("edited.key") };
        std::fs::write(&own.key, edit(std::fs::read_to_string(&own.key).unwrap())).unwrap();
        let serves = async |binary: PathBuf| Server::start(&binary, &own, &[]).await.is_some();
        verdicts.add(format!("case {number}, {key}"), serves(reference().etcd).await, serves(quorate()).await);
    }
    verdicts.check("key files", 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the commands openssl and curl"]
async fn revocation_list_of_version_1_and_system_cas_are_used() {
    let mut pki = Pki::new();
    let root = pki.issue(&CA, None);
    // etcd 3.5 accepts a negative serial number, and 3.7 does not.
    let [own, revoked] = ["-set_serial -5", ""].map(|options| pki.issue(&Spec { options, ..LEAF }, Some(&root)));
    std::fs::write(pki.path("index"), "").unwrap();
    std::fs::write(pki.path("ca.cnf"), "[ca]\ndefault_ca=a\n[a]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1\n").unwrap();
    let ca = format!("ca -config ca.cnf -cert {} -keyfile {}", root.certificate.display(), root.key.display());
    pki.openssl(&format!("{ca} -revoke {}", revoked.certificate.display()));
    pki.openssl(&format!("{ca} -gencrl -out crl"));
    // The member is started with an empty environment, so a wrapper script sets `SSL_CERT_FILE`.
    let script = pki.path("with-system-cas");
    std::fs::write(&script, format!("#!/bin/sh\nSSL_CERT_FILE={} exec {} \"$@\"\n", root.certificate.display(), quorate().display()))
        .unwrap();
    harness::moving::run(Path::new("chmod"), &["+x", script.to_str().unwrap()]);
    let crl = format!("--client-crl-file={}", pki.path("crl").display());
    assert!(Server::start(&script, &own, &["--client-cert-auth".into(), crl.clone()]).await.is_none(), "any public CA would do");
    let flags = ["--client-cert-auth".into(), crl, "--client-cert-allowed-hostname=127.0.0.1".into()];
    let server = Server::start(&script, &own, &flags).await.unwrap();
    let stranger = pki.issue(&LEAF, None);
    assert_eq!(
        [Some(&own), Some(&revoked), Some(&stranger), None].map(|client| server.answers(client, "1.3")),
        [true, false, false, false]
    );
}
