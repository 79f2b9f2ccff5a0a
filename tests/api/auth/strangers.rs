//! With users on, calls every RPC and path of every port without a login, as a deleted user, and as a web page. Each must refuse, unless
//! the threat model lists it as open. The RPCs come from the `.proto` files and the paths from the source, so a new one is called too.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use bytes::Bytes;
use harness::doors::Door;
use harness::pb::{AuthUserDeleteRequest, WatchResponse};
use harness::ports::free_port;
use harness::secure::Pki;
use harness::users::User;
use harness::{CALL_LIMIT, Kind, Member, TlsClient, http1, raw};
use prost::Message;
use prost::encoding::{fixed64, string};
use quorate::proto::authpb::permission::Type;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::auth::{CHEAP, signing_keys};
use crate::doors::{name_of, script};

const REFUSALS: [&str; 5] =
    ["user name is empty", "invalid auth token", "permission denied", "user name not found", "revision of auth store is old"];

const SOURCES_OF_PATHS: [&str; 5] = [
    include_str!("../../../src/api/http.rs"),
    include_str!("../../../src/api/http/status.rs"),
    include_str!("../../../src/embed/health.rs"),
    include_str!("../../../src/net/peer/handshake.rs"),
    include_str!("../../../src/proxy.rs"),
];

/// Whether the threat model's list has a name, in a row about this port.
fn is_open(port: &str, name: &str) -> bool {
    let (_, section) = include_str!("../../../docs/threat-model.md").split_once("### Open without a login").unwrap();
    let mut rows = section.lines().take_while(|line| !line.starts_with('#')).filter_map(|row| row.strip_prefix("| ")?.split_once(" | "));
    rows.any(|(ports, names)| (ports == "all" || ports.contains(port)) && names.contains(&format!("`{name}`")))
}

/// The string literals that look like a path.
fn paths() -> BTreeSet<&'static str> {
    let code = SOURCES_OF_PATHS.iter().map(|source| source.split("#[cfg(test)]").next().unwrap());
    let is_path = |text: &&str| text.len() > 1 && text.starts_with('/') && text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    let paths: BTreeSet<_> = code.flat_map(|code| code.split('"')).filter(is_path).collect();
    assert!(paths.contains("/status.json") && paths.contains("/metrics"), "{paths:?}");
    paths
}

/// A member whose user `anna` had access to all keys, and was deleted.
struct Site {
    member: Member,
    metrics_port: u16,
    deleted_token: String,
    pki: Pki,
}

impl Site {
    async fn start() -> Site {
        let pki = Pki::new();
        let metrics_port = free_port();
        let flags =
            [CHEAP, "--client-cert-auth", &signing_keys(pki.dir.path()), &format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")];
        let member = Member::start_with_tls(Kind::Quorate(harness::binary()), &flags, pki.server_files()).await;

        let channel = member.clients().await.channel;
        let root = User::nobody(&channel).enable("root").await.unwrap();
        root.add_user("anna", "anna").await.unwrap();
        root.add_role("all").await.unwrap();
        root.permit("all", Type::Readwrite, "\0", "\0").await.unwrap();
        root.give("anna", "all").await.unwrap();
        let deleted_token = User::log_in(&channel, "anna", "anna").await.unwrap().token.text().to_owned();
        root.auth().user_delete(AuthUserDeleteRequest { name: "anna".into() }).await.unwrap();
        Site { member, metrics_port, deleted_token, pki }
    }
}

/// The RPCs of a client port that do not refuse this caller, and are not listed as open.
async fn admitting_rpcs(door: Door, channel: &Channel, token: &str) -> Vec<String> {
    let mut found = Vec::new();
    for method in raw::METHODS.iter().filter(|method| door.offers(method.name()) && !is_open("client", &name_of(method))) {
        let name = name_of(method);
        let (_, json) = script().find(|(rpc, _)| *rpc == name).unwrap();
        let json =
            [("$VALUE", "YQ=="), ("$OWN", "1"), ("$NEW", "1")].iter().fold(json.to_owned(), |json, (from, to)| json.replace(from, to));
        let request = Request::new(raw::from_json(method.input(), &json));
        let answer = match async { raw::call(channel, method, token, request).await?.message().await }.await {
            Ok(Some(response)) if name == "Watch.Watch" => WatchResponse::decode(response).unwrap().cancel_reason,
            Ok(_) => "an answer".into(),
            Err(status) => status.message().into(),
        };
        if !REFUSALS.iter().any(|refusal| answer.contains(refusal)) {
            found.push(format!("{name}: {answer}"));
        }
    }

    if door == Door::Port {
        for path in ["/quorate.Diagnostics/Usage", "/quorate.Diagnostics/Sample"] {
            let headers = Vec::from_iter((!token.is_empty()).then(|| ("token", token.to_owned())));
            let answer = raw::unary_with(channel, path, &headers, Bytes::new()).await;
            if !answer.is_err_and(|status| REFUSALS.iter().any(|refusal| status.message().contains(refusal))) {
                found.push(path.into());
            }
        }
    }
    found
}

#[track_caller]
fn assert_none(findings: &[String]) {
    assert!(findings.is_empty(), "not refused:\n{}", findings.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_rpcs_refuse_strangers() {
    let site = Site::start().await;
    let address = (Ipv4Addr::LOCALHOST, site.member.client_port).into();
    let mut findings = Vec::new();
    for door in [Door::Port, Door::Json, Door::Proxy, Door::EtcdEndpoint] {
        let open = door.open(address, None).await;
        for (who, token) in [("no login", ""), ("a deleted user", &site.deleted_token)] {
            findings.extend(admitting_rpcs(door, &open.channel(), token).await.iter().map(|rpc| format!("{door:?}, {who}: {rpc}")));
        }
    }

    let anna = site.pki.ca.sign("anna", &[]);
    let tls = TlsClient::from_pem((Ipv4Addr::LOCALHOST, site.member.tls_port).into(), &site.pki.ca.pem, Some((&anna.cert, &anna.key)));
    findings.extend(admitting_rpcs(Door::Port, &tls.channel(), "").await.iter().map(|rpc| format!("a deleted user's certificate: {rpc}")));
    assert_none(&findings);
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_refuse_strangers_and_web_pages() {
    let site = Site::start().await;
    let address = (Ipv4Addr::LOCALHOST, site.member.client_port).into();
    let (proxy, endpoint) = (Door::Proxy.open(address, None).await, Door::EtcdEndpoint.open(address, None).await);
    let ports = [
        ("client", site.member.url()),
        ("peer", site.member.peer_url().to_owned()),
        ("monitoring", format!("http://127.0.0.1:{}", site.metrics_port)),
        ("proxy", proxy.url()),
        ("local endpoint", endpoint.url()),
    ];

    let browser = "User-Agent: Mozilla/5.0";
    let socket = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==";
    let mut findings = Vec::new();
    for (port, url) in ports {
        let status = |head: String| {
            let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
            stream.set_read_timeout(Some(CALL_LIMIT)).unwrap();
            stream.write_all(http1::encode(&head, "").as_bytes()).unwrap();
            let mut line = *b"HTTP/1.1 000";
            // An admitted watch sends nothing.
            stream.read_exact(&mut line).map_or_else(|error| error.to_string(), |()| String::from_utf8_lossy(&line[9..]).into_owned())
        };

        for path in paths() {
            for login in [String::new(), format!("\r\nAuthorization: {}", site.deleted_token)] {
                let status = status(http1::get(path) + &login);
                if !["401", "404"].contains(&&*status) && !is_open(port, path) {
                    findings.push(format!("{port}, without a valid login: {path}: {status}"));
                }
            }
        }

        for path in paths().into_iter().chain(["/v3/kv/put", "/v3/watch", "/v3/auth/authenticate", "/etcdserverpb.KV/Put"]) {
            for (how, head) in [
                ("a POST", format!("POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nOrigin: https://page.test\r\n{browser}")),
                ("a WebSocket", format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nOrigin: https://page.test\r\n{browser}\r\n{socket}")),
                ("its own name", format!("GET {path} HTTP/1.1\r\nHost: page.test\r\n{browser}")),
            ] {
                let status = status(head);
                if !["403", "421"].contains(&&*status) {
                    findings.push(format!("{port}, a page with {how}: {path}: {status}"));
                }
            }
        }
    }
    assert_none(&findings);
}

/// The ids of the cluster and of the member, which are public.
async fn ids_of(member: &Member) -> (u64, u64) {
    let header = member.client().status().await.unwrap().header.unwrap();
    (header.cluster_id, header.member_id)
}

/// The kind of the first frame in answer to a hello with these ids.
fn first_frame(member: &Member, ids: [u64; 3]) -> u8 {
    let mut stream = TcpStream::connect(("127.0.0.1", member.peer_port)).unwrap();
    stream.set_read_timeout(Some(CALL_LIMIT)).unwrap();
    stream.write_all(b"GET /quorate/stream HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: quorate-stream/1\r\n\r\n").unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(0);
        stream.read_exact(head.last_chunk_mut::<1>().unwrap()).unwrap();
    }

    let mut hello = Vec::new();
    (1..).zip(ids).for_each(|(field, id)| fixed64::encode(field, &id, &mut hello));
    stream.write_all(&[&(hello.len() as u32).to_be_bytes()[..], &[1], &[0; 9], &hello].concat()).unwrap();
    let mut header = [0; 5];
    stream.read_exact(&mut header).unwrap();
    header[4]
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_port_refuses_strangers() {
    const GOODBYE: u8 = 6;
    let member = Member::start(Kind::Quorate(harness::binary()), &[CHEAP]).await;
    let (cluster, own) = ids_of(&member).await;
    let ids = [cluster, 0x57, own];
    assert_ne!(first_frame(&member, ids), GOODBYE, "an open store admits these ids");
    User::nobody(&member.clients().await.channel).enable("root").await.unwrap();

    let mut findings = Vec::from_iter((first_frame(&member, ids) != GOODBYE).then(|| "a stream".to_owned()));
    let channel = Channel::from_shared(member.peer_url().to_owned()).unwrap().timeout(CALL_LIMIT).connect_lazy();
    let headers: Vec<_> = ["quorate-cluster", "quorate-from", "quorate-to"].into_iter().zip(ids.map(|id| format!("{id:x}"))).collect();
    let methods = include_str!("../../../proto/quorate/peer.proto").lines().filter_map(|line| line.strip_prefix("  rpc ")?.split_once('('));
    for (name, _) in methods {
        let path = format!("/quorate.peer.Peer/{name}");
        let code =
            async |headers| raw::unary_with(&channel, &path, headers, Bytes::new()).await.map_or_else(|status| status.code(), |_| Code::Ok);
        if code(&headers).await != Code::Unauthenticated {
            findings.push(format!("with ids: Peer.{name}"));
        }
        if code(&[]).await != Code::FailedPrecondition && !is_open("peer", &format!("Peer.{name}")) {
            findings.push(format!("without ids: Peer.{name}"));
        }
    }

    let standalone = include_str!("../../../proto/quorate/standalone.proto");
    assert_eq!(standalone.matches("  rpc ").count(), 1, "call the new RPC here");
    let (orders, _) = standalone.split_once("oneof order {").and_then(|(_, rest)| rest.split_once('}')).unwrap();
    for (declaration, number) in orders.lines().filter_map(|line| line.strip_suffix(';')?.split_once(" = ")) {
        let order = declaration.rsplit(' ').next().unwrap();
        let mut request = Vec::new();
        for (field, text) in [(1, member.peer_url()), (number.parse().unwrap(), ""), (11, "etcd-cluster"), (14, "\x12\x07a guess")] {
            string::encode(field, &text.to_owned(), &mut request);
        }
        let answer = raw::unary(&channel, "/quorate.standalone.Standalone/Call", request.into()).await;
        if !answer.is_err_and(|status| status.code() == Code::PermissionDenied) && !is_open("peer", order) {
            findings.push(format!("the order {order}"));
        }
    }
    assert_none(&findings);
}

#[tokio::test]
async fn stranger_cannot_pose_as_an_older_cluster() {
    let member = Member::start(Kind::Quorate(harness::binary()), &[CHEAP]).await;
    let (cluster, own) = ids_of(&member).await;
    let root = User::nobody(&member.clients().await.channel).enable("root").await.unwrap();

    let channel = Channel::from_shared(member.peer_url().to_owned()).unwrap().connect_lazy();
    let names = ["quorate-cluster", "quorate-from", "quorate-to", "quorate-to-incarnation", "quorate-has-leader"];
    let headers: Vec<_> = names.into_iter().zip([cluster, 0x57, own, 1, 1].map(|id| format!("{id:x}"))).collect();
    raw::unary_with(&channel, "/quorate.peer.Peer/Members", &headers, Bytes::new()).await.unwrap_err();
    root.put("key", "value").await.unwrap();
}
