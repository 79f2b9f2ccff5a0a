//! The embedded mode with TLS: nodes in one process, over loopback, with generated certificates; and a node that uses an etcd with client
//! certificates and users.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::certificates::{Ca, replace};
use harness::nodes::{
    Place, config, get, join, places, put, start, start_all, start_replaced, stop_all, until_access, until_available, until_writable,
};
use harness::ports::free_port;
use harness::secure::{Pki, Users};
use harness::{Kind, Member, TIMEOUT, until};
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::embed::{Access, Availability, EmbedConfig, Node, Role, Token};
use quorate::{Client, Error, ErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Timeout for calls and starts that are expected to fail.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// A node without TLS and without a token.
fn plain(dir: &Path, at: usize, places: &[Place]) -> EmbedConfig {
    let mut config = config(dir, at, places[at], join(places));
    config.token = Token::default();
    config.plaintext = false;
    config
}

/// A node's TLS files. The node uses the same certificate as TLS server and as TLS client.
fn files(pki: &Pki) -> TlsFiles {
    TlsFiles { ca: Some(pki.ca_file.clone()), cert: Some(pki.server.0.clone()), key: Some(pki.server.1.clone()) }
}

/// A node with TLS.
fn secure(pki: &Pki, dir: &Path, at: usize, places: &[Place]) -> EmbedConfig {
    let mut config = plain(dir, at, places);
    config.tls = files(pki);
    config
}

/// Retries the start until its error about the missing nodes contains one text from each row of `wanted`.
async fn assert_bootstrap_fails(mut config: EmbedConfig, wanted: &[&[&str]]) {
    config.start_timeout = SHORT_TIMEOUT;
    let began = Instant::now();
    loop {
        let why = match Node::start(config.clone()).await {
            Err(err @ Error::NoCluster(_)) => err.to_string(),
            // An earlier start that was cancelled may not have released its resources yet.
            Err(err @ (Error::Locked { .. } | Error::Io { .. })) => err.to_string(),
            other => panic!("{other:?}"),
        };
        if wanted.iter().all(|row| row.iter().any(|word| why.contains(word))) {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "{why}, wanted {wanted:?}");
    }
}

/// Asserts that a client's write fails without effect, and that the error contains one of these texts.
async fn refused(url: &str, mut options: RemoteOptions, wanted: &[&str]) {
    options.request_timeout = SHORT_TIMEOUT;
    let began = Instant::now();
    loop {
        let client = Client::remote(vec![url.parse().unwrap()], options.clone()).unwrap();
        let err = client.key("stranger").put("was here").await.unwrap_err();
        assert_eq!(err.kind(), ErrorKind::Unavailable, "{err}");
        if wanted.iter().any(|word| err.to_string().contains(word)) {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "{err}, wanted one of {wanted:?}");
    }
}

fn with(files: TlsFiles) -> RemoteOptions {
    let mut options = RemoteOptions::default();
    options.tls = files;
    options
}

/// Errors that a client gets if it has no certificate, or a certificate from another CA.
const CERTIFICATE: &[&str] = &["ertificate", "alert"];
/// Errors about a missing TLS configuration, at the node without TLS and at its peers.
const NEEDS_TLS: &[&str] = &["this node needs KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY"];
const NO_TLS: &[&str] = &["not answer in TLS", "not speak TLS"];
/// Errors of nodes that see a certificate from another CA.
const UNKNOWN: &[&str] = &["invalid peer certificate"];

/// Five nodes bootstrap a cluster and write, without a shared token, with one CA for peers and another one for clients. Clients and nodes
/// without a valid certificate or without TLS cannot join, write or read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn five_nodes_bootstrap_with_tls() {
    let (pki, peers, other) = (Pki::new(), Pki::new(), Pki::new());
    let (dir, places) = (tempfile::tempdir().unwrap(), places(5));
    let config = |at: usize| {
        let mut config = secure(&pki, dir.path(), at, &places);
        config.peer_tls = files(&peers);
        config
    };
    let nodes = start_all(&[0, 1, 2, 3, 4].map(config)).await;
    let servers: Vec<usize> = (0..5).filter(|at| nodes[*at].role() == Role::Server).collect();
    assert_eq!(servers.len(), 3);
    let cluster = nodes[0].cluster_id();
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!(node.cluster_id(), cluster);
        let endpoints = node.endpoints().borrow().clone();
        assert!(endpoints.len() == 3 && endpoints.iter().all(|url| url.starts_with("https://127.0.0.1:")), "{endpoints:?}");
        until_access(node, Access::ReadWrite).await;
        put(node.client(), &format!("nodes/{at}"), "x").await;
    }
    let local = nodes[servers[0]].local().unwrap();
    assert!(local.key("nodes/4").get().await.unwrap().is_some());
    let revision = local.revision();

    // Try the ports of a server, and the peer port of a client, which other nodes use for bootstrapping.
    let client = (0..5).find(|at| !servers.contains(at)).unwrap();
    let url = |port: u16| format!("https://127.0.0.1:{port}");
    let peer_ports = [places[servers[0]].0, places[client].0];
    for (port, pki) in [(places[servers[0]].1, &pki), (peer_ports[0], &peers), (peer_ports[1], &peers)] {
        refused(&url(port), with(TlsFiles { cert: None, key: None, ..files(pki) }), CERTIFICATE).await;
        refused(&url(port), with(TlsFiles { ca: files(pki).ca, ..files(&other) }), CERTIFICATE).await;
        refused(&url(port), with(files(&other)), UNKNOWN).await;
        refused(&url(port).replace("https://", "http://"), RemoteOptions::default(), &["use an https:// URL"]).await;
    }
    // A client's certificate is not valid at a peer port.
    refused(&url(peer_ports[0]), with(TlsFiles { ca: files(&peers).ca, ..files(&pki) }), CERTIFICATE).await;
    for port in peer_ports {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let mut answer = Vec::new();
        let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await.unwrap();
        // The response is either empty or a TLS alert.
        assert!(answer.is_empty() || answer[0] == 21, "{answer:?}");
    }
    // Nodes are refused too: a node without TLS, a node with the files of another CA, and a node that trusts the right CA but has a
    // certificate from another CA.
    let place = [places.clone(), vec![(free_port(), free_port())]].concat();
    let foreign_node = |name: &str, tls: TlsFiles| {
        let mut config = plain(&dir.path().join(name), 5, &place);
        config.tls = tls;
        config
    };
    assert_bootstrap_fails(foreign_node("plain", TlsFiles::default()), &[NEEDS_TLS]).await;
    assert_bootstrap_fails(foreign_node("other", files(&other)), &[UNKNOWN]).await;
    assert_bootstrap_fails(foreign_node("half", TlsFiles { ca: files(&peers).ca, ..files(&other) }), &[CERTIFICATE]).await;

    assert_eq!((local.revision(), local.last_members().len()), (revision, 3));
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!((node.cluster_id(), node.endpoints().borrow().len()), (cluster.clone(), 3));
        until_access(node, Access::ReadWrite).await;
        put(node.client(), &format!("again/{at}"), "x").await;
    }
    stop_all(nodes).await;
}

/// Of three nodes that try to bootstrap, one has no TLS and one has a certificate from another CA. The error distinguishes these two from
/// nodes that are down. With the right files the bootstrap succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn bootstrap_error_reports_tls_mismatch() {
    let (pki, other, dir, places) = (Pki::new(), Pki::new(), tempfile::tempdir().unwrap(), places(3));
    let others = [plain(dir.path(), 1, &places), secure(&other, dir.path(), 2, &places)];
    let [first, second] = others.clone().map(Node::start);
    tokio::select! {
        started = first => panic!("{started:?}"),
        started = second => panic!("{started:?}"),
        () = assert_bootstrap_fails(secure(&pki, dir.path(), 0, &places), &[NO_TLS, UNKNOWN, &["1 of 3"]]) => {}
    }
    // The node without TLS reports the mismatch too.
    let alone = [secure(&pki, dir.path(), 0, &places)];
    let first = start_all(&alone);
    let mut plain = others[0].clone();
    plain.data_dir = dir.path().join("plain");
    tokio::select! {
        _ = first => panic!("one of three nodes has bootstrapped a cluster"),
        () = assert_bootstrap_fails(plain, &[NEEDS_TLS]) => {}
    }
    let nodes = start_all(&[0, 1, 2].map(|at| secure(&pki, dir.path(), at, &places))).await;
    for node in &nodes {
        assert_eq!(node.role(), Role::Server);
        until_access(node, Access::ReadWrite).await;
    }
    stop_all(nodes).await;
}

/// Expired certificates are replaced before the bootstrap, and all certificates and their CA are replaced while the cluster runs. No node
/// is restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_certificates_are_reloaded_without_restart() {
    let (pki, dir, places) = (Pki::new(), tempfile::tempdir().unwrap(), places(4));
    let (initial_servers, hosts) = (&places[..3], ["localhost", "127.0.0.1"]);
    let old = pki.client_files();
    pki.ca.sign_expired("a node", &hosts).write(pki.dir.path(), "server");
    let config = |at: usize| secure(&pki, dir.path(), at, initial_servers);
    let configs = [0, 1, 2].map(config);
    let starting = tokio::spawn(async move { start_all(&configs).await });
    // Once a node listens, it has already read its certificate files.
    for (peer, _) in initial_servers {
        until("the node listens", async || TcpStream::connect(("127.0.0.1", *peer)).await.is_ok()).await;
    }
    assert!(!starting.is_finished());
    pki.ca.sign("a node", &hosts).write(pki.dir.path(), "server");
    let mut nodes = tokio::time::timeout(TIMEOUT, starting).await.expect("the nodes bootstrap the cluster").unwrap();
    for node in &nodes {
        assert_eq!(node.role(), Role::Server);
        until_access(node, Access::ReadWrite).await;
    }
    put(nodes[0].client(), "before", "x").await;

    // First the new CA is trusted alongside the old CA, then the new CA issues the certificates, and finally only the new CA is trusted.
    let next = Ca::new("the next CA");
    replace(&pki.ca_file, &format!("{}{}", pki.ca.pem, next.pem));
    next.sign("a node", &hosts).write(pki.dir.path(), "server");
    replace(&pki.ca_file, &next.pem);
    // A new node that trusts only the new CA finds the others, and a restarted node reconnects to them.
    let mut late = secure(&pki, dir.path(), 3, &places);
    late.join.truncate(3);
    let late = Node::start(late).await.unwrap();
    assert_eq!((late.role(), late.cluster_id()), (Role::Client, nodes[0].cluster_id()));
    until_access(&late, Access::ReadWrite).await;
    put(late.client(), "with new ones", "x").await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    nodes.extend(start_all(&[config(2)]).await);
    until_access(&nodes[2], Access::ReadWrite).await;
    put(nodes[2].client(), "and again", "x").await;
    // Certificates of the old CA are refused now.
    let old_files = TlsFiles { ca: Some(pki.ca_file.clone()), ..old };
    for port in [places[0].0, places[0].1, places[3].0] {
        refused(&format!("https://127.0.0.1:{port}"), with(old_files.clone()), CERTIFICATE).await;
    }
    until_writable(&nodes).await;
    nodes.push(late);
    stop_all(nodes).await;
}

/// The cluster grows from one server to three, and one server is replaced. Peers and clients use separate CAs, so promoted nodes must use
/// the peer certificate from their first call as servers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn clients_are_promoted_with_tls() {
    let (pki, peers) = (Pki::new(), Pki::new());
    let (dir, places) = (tempfile::tempdir().unwrap(), places(4));
    let config = |at: usize| {
        let mut config = secure(&pki, dir.path(), at, &places);
        config.peer_tls = files(&peers);
        config.join.truncate(1);
        config
    };
    let place = |at: usize| format!("127.0.0.1:{}", places[at].0);
    let mut nodes = start_all(&[0, 1, 2, 3].map(config)).await;
    assert_eq!(nodes.iter().filter(|node| node.role() == Role::Server).count(), 1);
    until_access(&nodes[0], Access::ReadWrite).await;
    put(nodes[3].client(), "before", "1").await;
    let endpoints = async |node: &Node, servers: &[usize]| {
        let mut wanted: Vec<String> = servers.iter().map(|at| format!("https://127.0.0.1:{}", places[*at].1)).collect();
        wanted.sort();
        let mut known = node.endpoints();
        let matches_wanted = |known: &Vec<String>| {
            let mut known = known.clone();
            known.sort();
            known == wanted
        };
        let waited = tokio::time::timeout(TIMEOUT, known.wait_for(matches_wanted)).await;
        assert!(matches!(waited, Ok(Ok(_))), "{node:?} knows {:?}, expected {wanted:?}", node.endpoints().borrow());
    };
    // Each client is promoted, and restarted.
    async fn until_accepted(request: impl AsyncFn() -> Result<(), Error>) {
        let began = Instant::now();
        while let Err(err) = request().await {
            // Also accepts the error that follows when an earlier attempt succeeded and its response was lost.
            if matches!(&err, Error::Ineligible { reason, .. } if ["Busy", "NotAServer", "NotAClient", "AlreadyMember"].contains(&reason.as_str()))
            {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "{err}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    async fn restart_as_server(nodes: &mut Vec<Node>, at: usize, config: EmbedConfig) {
        let mut promoted = nodes[at].promoted();
        tokio::time::timeout(TIMEOUT, promoted.wait_for(|promoted| *promoted)).await.unwrap().unwrap();
        nodes.remove(at).shutdown().await.unwrap();
        nodes.insert(at, start(&config).await.unwrap());
        assert_eq!(nodes[at].role(), Role::Server);
    }
    until_accepted(async || nodes[3].grow(&[&place(1), &place(2)]).await).await;
    restart_as_server(&mut nodes, 1, config(1)).await;
    restart_as_server(&mut nodes, 2, config(2)).await;
    for node in &nodes {
        endpoints(node, &[0, 1, 2]).await;
        until_access(node, Access::ReadWrite).await;
    }
    put(nodes[3].client(), "with three", "1").await;

    let gone = nodes.remove(1);
    gone.shutdown().await.unwrap();
    until_accepted(async || nodes[2].replace(&place(1), &place(3)).await).await;
    restart_as_server(&mut nodes, 2, config(3)).await;
    for node in &nodes {
        endpoints(node, &[0, 2, 3]).await;
        until_access(node, Access::ReadWrite).await;
    }
    for key in ["before", "with three"] {
        assert!(get(nodes[2].local().unwrap(), key).await.is_some(), "{key}");
    }
    nodes.push(start_replaced(&config(1)).await);
    stop_all(nodes).await;
}

/// A cluster that was bootstrapped without TLS cannot restart with TLS, and vice versa.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_mode_cannot_change_after_bootstrap() {
    let (pki, dir, places) = (Pki::new(), tempfile::tempdir().unwrap(), places(1));
    let (plain, tls) = (plain(&dir.path().join("plain"), 0, &places), secure(&pki, &dir.path().join("tls"), 0, &places));
    for (first, mut second, wanted) in [
        (plain.clone(), tls.clone(), "KV_TLS_CA is set, but this node's cluster was bootstrapped in plain text (http://127.0.0.1:"),
        (tls, plain, "KV_TLS_CA is not set, but this node's cluster was bootstrapped in TLS (https://127.0.0.1:"),
    ] {
        Node::start(first.clone()).await.unwrap().shutdown().await.unwrap();
        second.data_dir = first.data_dir.clone();
        let message = Node::start(second).await.unwrap_err().to_string();
        assert!(message.contains(wanted), "{message}");
        let node = Node::start(first).await.unwrap();
        until_access(&node, Access::ReadWrite).await;
        node.shutdown().await.unwrap();
    }
}

/// The error for an invalid file names the variable that sets it, and the start fails before it changes anything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_tls_file_is_named_in_error() {
    let (pki, dir, places) = (Pki::new(), tempfile::tempdir().unwrap(), places(1));
    let at = |name: &str| Some(pki.dir.path().join(name));
    std::fs::write(at("empty").unwrap(), "").unwrap();
    let mismatched_key = pki.ca.sign("x", &[]).write(pki.dir.path(), "other").1;
    type Change<'a> = &'a dyn Fn(&mut EmbedConfig);
    let cases: &[(Change<'_>, &str, &str)] = &[
        (&|config| config.tls.cert = at("none"), "KV_TLS_CERT is ", "it cannot be read: No such file"),
        (&|config| config.tls.ca = at("empty"), "KV_TLS_CA is ", "there is no certificate in it"),
        (&|config| config.tls.key = config.tls.cert.clone(), "KV_TLS_KEY is ", "there is no private key in it"),
        (&|config| config.tls.key = Some(mismatched_key.clone()), "KV_TLS_CERT is ", "it does not match the key in KV_TLS_KEY"),
        (&|config| config.peer_tls.ca = at("empty"), "KV_PEER_TLS_CA is ", "there is no certificate in it"),
        (&|config| config.peer_tls = TlsFiles { key: at("none"), ..files(&pki) }, "KV_PEER_TLS_KEY is ", "it cannot be read"),
    ];
    for (change, name, what) in cases {
        let mut config = secure(&pki, dir.path(), 0, &places);
        change(&mut config);
        let message = Node::start(config).await.unwrap_err().to_string();
        assert!(message.contains(name) && message.contains(what), "{message}, wanted {name} and {what}");
    }
    assert!(!dir.path().join("node-0").exists());
    let vars = [("KV_BACKEND", "etcd"), ("KV_ADDR", "https://127.0.0.1:1"), ("TLS_ETCD_CA", "/nowhere/at/all")];
    let config = EmbedConfig::from_vars(vars.map(|(name, value)| (name.to_owned(), value.to_owned()))).unwrap();
    let message = Node::start(config).await.unwrap_err().to_string();
    assert!(message.contains("TLS_ETCD_CA is /nowhere/at/all; it cannot be read"), "{message}");
}

/// A node backed by an external etcd presents its certificate and logs in, including for its health probe. With a wrong password the node
/// reports the failed login, and recovers when the password is right again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn node_authenticates_to_external_etcd() {
    let reference = harness::reference();
    let pki = Pki::new();
    let process = Member::start_with_tls(Kind::Etcd(reference.etcd), &[], pki.server_files()).await;
    let mut users = Users::of(&process).await;
    users.enable().await;
    users.add("storage", "hunter2").await;
    users.add_role("storing", "storage/").await;
    users.grant("storage", "storing").await;
    let (url, TlsFiles { ca, cert, key, .. }) = (process.tls_url(), pki.client_files());
    let path = |file: &Option<std::path::PathBuf>| file.as_ref().unwrap().display().to_string();
    let start = async |password: &str| {
        let vars = [
            ("KV_BACKEND", "etcd".to_owned()),
            ("KV_ADDR", url.clone()),
            ("TLS_ETCD_CA", path(&ca)),
            ("ETCD_TLS_CLIENT_CERT", path(&cert)),
            ("TLS_ETCD_CLIENT_KEY", path(&key)),
            ("ETCD_USERNAME", "storage".to_owned()),
            ("ETCD_PASSWORD", password.to_owned()),
            ("ETCD_NAMESPACE", "storage/".to_owned()),
        ];
        let vars = vars.map(|(name, value)| (name.to_owned(), value));
        Node::start(EmbedConfig::from_vars(vars).unwrap()).await.unwrap()
    };
    let refused = |now: &Availability| now.access == Access::ReadOnly && !now.kv && now.reason.contains("authentication failed");
    let node = start("hunter2").await;
    assert_eq!((node.role(), node.endpoints().borrow().clone()), (Role::Client, vec![url.clone()]));
    until_access(&node, Access::ReadWrite).await;
    put(node.client(), "a", "x").await;

    let wrong = start("hunter3").await;
    until_available(&wrong, refused).await;
    assert!(!wrong.health_json().to_string().contains("hunter"), "{}", wrong.health_json());
    assert_eq!(wrong.client().key("a").put("y").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    wrong.shutdown().await.unwrap();

    // All tokens are invalidated; then the password is changed, and changed back.
    users.disable().await;
    users.enable().await;
    put(node.client(), "b", "x").await;
    users.change_password("storage", "hunter4").await;
    until_available(&node, refused).await;
    users.change_password("storage", "hunter2").await;
    until_access(&node, Access::ReadWrite).await;
    put(node.client(), "c", "x").await;
    assert_eq!(node.client().prefix("").list().await.unwrap().kvs.len(), 3);
    node.shutdown().await.unwrap();
}
