//! Compares the JSON gateway with that of a real etcd: the status, content type and body of every response must match, for each path and
//! for malformed input.
//!
//! Both members get the same requests in the same order. Member-specific values, such as ids, terms and ports, are replaced by
//! placeholders, and fields newer than the reference release are dropped. The space that some builds of etcd print after commas is ignored.
//!
//! Random requests come from random users. `QUORATE_DIFF_SEEDS` and `QUORATE_DIFF_OPS` set the number of seeds and requests, as in
//! `differential.rs`.

use std::io::{Read, Write};
use std::net::TcpStream;

use harness::{CALL_LIMIT, Kind, Member, setting};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::{Message, WebSocket};

/// Fields with member-specific values.
const MEMBER_SPECIFIC: [&str; 13] = [
    "cluster_id",
    "member_id",
    "memberID",
    "raft_term",
    "ID",
    "leader",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "hash",
    "token",
];

/// The versions that members report.
const RELEASES: [&str; 2] = ["3.5.30", "3.7.4"];

/// Fields that are newer than the reference release.
const NEWER: [&str; 4] = ["storageVersion", "dbSizeQuota", "downgradeInfo", "hash_revision"];

/// A response, normalized for comparison.
#[derive(Debug, PartialEq, Eq)]
struct Answer {
    code: String,
    kind: String,
    body: String,
}

/// Connects and writes a request. `rest` follows the `Host` header.
fn open(member: &Member, method: &str, path: &str, rest: &str) -> TcpStream {
    let address = format!("127.0.0.1:{}", member.client_port);
    let mut stream = TcpStream::connect(&address).expect("the member listens");
    stream.set_read_timeout(Some(CALL_LIMIT)).expect("a timeout can be set");
    stream.write_all(format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\n{rest}").as_bytes()).expect("the member reads");
    stream
}

/// Sends a request. For an open-ended stream, reads `lines` lines.
fn send(member: &Member, method: &str, path: &str, headers: &str, body: &str, lines: usize) -> Answer {
    let (code, kind, body) = exchange(member, method, path, headers, body, lines);
    Answer { code, kind, body: normalize(member, &body) }
}

/// Like [`send`], but returns the status, the content types and the raw body.
fn exchange(member: &Member, method: &str, path: &str, headers: &str, body: &str, lines: usize) -> (String, String, String) {
    let length = body.len();
    let rest = format!("Connection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    let mut stream = open(member, method, path, &rest);
    let mut received = Vec::new();
    let mut part = vec![0; 64 << 10];
    loop {
        let read = stream.read(&mut part).unwrap_or_else(|err| panic!("{path} {body}: {err}"));
        received.extend_from_slice(&part[..read]);
        let text = String::from_utf8_lossy(&received);
        let (head, rest) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
        let rest = if head.to_lowercase().contains("transfer-encoding: chunked") { unchunked(rest) } else { rest.to_owned() };
        if read == 0 || (lines > 0 && rest.lines().count() >= lines && rest.ends_with('\n')) {
            let header = |name: &str| {
                let found = head.lines().filter_map(|line| line.split_once(": ")).find(|(found, _)| found.eq_ignore_ascii_case(name));
                found.map_or(String::new(), |(_, value)| value.to_owned())
            };
            let code = head.split(' ').nth(1).unwrap_or_default().to_owned();
            let kind = [header("content-type"), header("grpc-metadata-content-type"), header("location")].join("|");
            return (code, kind, rest);
        }
    }
}

/// Concatenates the complete chunks of a body.
fn unchunked(mut text: &str) -> String {
    let mut body = String::new();
    while let Some((size, rest)) = text.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).expect("the size of a chunk");
        let Some(chunk) = rest.get(..size) else { break };
        body += chunk;
        text = rest.get(size + 2..).unwrap_or_default();
    }
    body
}

/// Removes member-specific values, and spaces between values, from a body.
fn normalize(member: &Member, body: &str) -> String {
    let mut text = String::new();
    let mut in_string = false;
    let mut previous = ' ';
    for c in body.chars() {
        if c == '"' && previous != '\\' {
            in_string = !in_string;
        }
        if in_string || c != ' ' {
            text.push(c);
        }
        previous = if previous == '\\' { ' ' } else { c };
    }
    for (own, word) in [(member.name.clone(), "NAME"), (member.client_port.to_string(), "CLIENT"), (member.peer_port.to_string(), "PEER")] {
        text = text.replace(&own, word);
    }
    for release in RELEASES {
        text = text.replace(release, "RELEASE");
    }
    for name in MEMBER_SPECIFIC {
        text = replaced(&text, name, |value| format!("\"{name}\":{}", if value.starts_with('{') { value } else { "*" }));
    }
    for name in NEWER {
        text = replaced(&text, name, |_| String::new()).replace(",}", "}").replace(",,", ",");
    }
    text
}

/// Replaces a field and its value, if the value is a string, a number or an empty object.
fn replaced(text: &str, name: &str, by: impl Fn(&str) -> String) -> String {
    let start = format!("\"{name}\":");
    let mut parts = text.split(&start);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = match part.chars().next() {
            Some('"') => part[1..].find('"').map_or(part.len(), |at| at + 2),
            Some('{') => part.find('}').map_or(part.len(), |at| at + 1),
            _ => part.find([',', '}', ']']).unwrap_or(part.len()),
        };
        out += &by(&part[..end]);
        out += &part[end..];
    }
    out
}

/// The reference and the member under test.
async fn both() -> [Member; 2] {
    let reference = harness::reference();
    [Member::start(Kind::Etcd(reference.etcd), &[]).await, Member::start(Kind::subject(), &[]).await]
}

/// Sends a request to both members, and records any difference.
fn compare(members: &[Member; 2], request: (&str, &str, &str), headers: &str, lines: usize, differences: &mut Vec<String>) {
    let (method, path, body) = request;
    let [expected, found] = members.each_ref().map(|member| send(member, method, path, headers, body, lines));
    if expected != found {
        differences.push(format!("{method} {path} {body}\n  etcd:    {expected:?}\n  quorate: {found:?}"));
    }
}

fn check(differences: &[String]) {
    assert!(differences.is_empty(), "{} responses differ:\n{}", differences.len(), differences.join("\n"));
}

/// Requests for every path except the auth paths, ordered so that they have an effect.
const CALLS: &[(&str, &str)] = &[
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"-_8","prev_kv":true}"#),
    ("/v3/kv/put", r#"{"key":"Zm9vMg==","lease":"99"}"#),
    ("/v3beta/kv/range", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":"MOD","limit":"1"}"#),
    ("/v3/kv/range", r#"{"key":"AA==","rangeEnd":"AA==","sortOrder":2,"countOnly":true,"unknown":[{}]}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":99}"#),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"VERSION","result":"GREATER","version":"1"}],"success":[{"requestRange":{"key":"Zm9v"}},
        {"request_put":{"key":"YQ==","value":"MQ=="}},{"request_txn":{"failure":[{"request_delete_range":{"key":"Yg=="}}]}}]}"#,
    ),
    ("/v3/kv/txn", r#"{"compare":[{"key":"Zm9v","target":"VALUE","value":"MQ=="}],"failure":[]}"#),
    ("/v3/kv/txn", r#"{"success":[{}]}"#),
    ("/v3/kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#),
    ("/v3/kv/deleterange", r#"{}"#),
    ("/v3/kv/compaction", r#"{"revision":"3","physical":true}"#),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":2}"#),
    ("/v3/lease/grant", r#"{"ID":7,"TTL":"1000"}"#),
    ("/v3/lease/grant", r#"{"ID":"7","TTL":"1000"}"#),
    ("/v3/lease/grant", r#"{"TTL":1000000000000}"#),
    ("/v3/kv/put", r#"{"key":"Yg==","lease":7}"#),
    ("/v3/lease/leases", ""),
    ("/v3/kv/lease/leases", "{}"),
    ("/v3/kv/lease/timetolive", r#"{"ID":"8"}"#),
    ("/v3/lease/timetolive", r#"{"ID":"9","keys":true}"#),
    ("/v3/lease/keepalive", r#"{"ID":7}{"ID":8}"#),
    ("/v3/lease/keepalive", ""),
    ("/v3/lease/revoke", r#"{"ID":7}"#),
    ("/v3/kv/lease/revoke", r#"{"ID":7}"#),
    ("/v3/cluster/member/list", "{}"),
    ("/v3/cluster/member/list", r#"{"linearizable":true}"#),
    ("/v3/cluster/member/add", r#"{"peerURLs":["nonsense"]}"#),
    ("/v3/cluster/member/remove", r#"{"ID":"1"}"#),
    ("/v3/cluster/member/update", r#"{"ID":1,"peerURLs":["http://127.0.0.1:1"]}"#),
    ("/v3/cluster/member/promote", r#"{"ID":1}"#),
    ("/v3/maintenance/alarm", "{}"),
    ("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#),
    ("/v3/kv/put", r#"{"key":"YQ=="}"#),
    ("/v3/maintenance/alarm", r#"{"action":2,"alarm":1}"#),
    ("/v3/maintenance/status", "{}"),
    ("/v3/maintenance/defragment", "{}"),
    ("/v3/maintenance/hash", "{}"),
    ("/v3/maintenance/hashkv", "{}"),
    ("/v3/maintenance/hashkv", r#"{"revision":99}"#),
    ("/v3/maintenance/transfer-leadership", r#"{"targetID":"1"}"#),
    ("/v3/maintenance/downgrade", r#"{"action":"VALIDATE","version":"x"}"#),
    ("/v3/lock/lock", r#"{"name":"bG9jaw==","lease":"5"}"#),
    ("/v3/lock/unlock", r#"{"key":"bG9jaw=="}"#),
    ("/v3/election/campaign", r#"{"name":"ZWxlY3Rpb24=","lease":"5"}"#),
    ("/v3/election/proclaim", r#"{"value":"YQ=="}"#),
    ("/v3/election/proclaim", r#"{"leader":{"name":"ZWxlY3Rpb24=","key":"YQ==","rev":"1"}}"#),
    ("/v3/election/leader", r#"{"name":"ZWxlY3Rpb24="}"#),
    ("/v3/election/resign", "{}"),
    ("/v3/election/resign", r#"{"leader":{"name":"ZWxlY3Rpb24=","key":"YQ==","rev":"1"}}"#),
];

/// Requests for the auth paths.
const USERS: &[(&str, &str)] = &[
    ("/v3/auth/status", "{}"),
    ("/v3/auth/enable", "{}"),
    ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#),
    ("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#),
    ("/v3/auth/user/add", r#"{"name":"","password":"secret"}"#),
    ("/v3/auth/user/add", r#"{"name":"<b>","options":{"no_password":true}}"#),
    ("/v3/auth/user/changepw", r#"{"name":"root","password":"more"}"#),
    ("/v3/auth/user/get", r#"{"name":"nobody"}"#),
    ("/v3/auth/user/list", "{}"),
    ("/v3/auth/role/add", r#"{"name":"root"}"#),
    ("/v3/auth/role/add", r#"{"name":"reader"}"#),
    ("/v3/auth/role/grant", r#"{"name":"reader","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#),
    ("/v3/auth/role/grant", r#"{"name":"reader","perm":{"key":"Yw=="}}"#),
    ("/v3/auth/role/get", r#"{"role":"reader"}"#),
    ("/v3/auth/role/revoke", r#"{"role":"reader","key":"Yw=="}"#),
    ("/v3/auth/role/list", "{}"),
    ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("/v3/auth/user/grant", r#"{"user":"<b>","role":"reader"}"#),
    ("/v3/auth/user/get", r#"{"name":"<b>"}"#),
    ("/v3/auth/user/revoke", r#"{"name":"<b>","role":"reader"}"#),
    ("/v3/auth/role/delete", r#"{"role":"reader"}"#),
    ("/v3/auth/user/delete", r#"{"name":"<b>"}"#),
    ("/v3/auth/enable", "{}"),
    ("/v3/auth/authenticate", r#"{"name":"root","password":"more"}"#),
    ("/v3/auth/authenticate", r#"{"name":"root","password":"less"}"#),
    ("/v3/kv/range", r#"{"key":"YQ=="}"#),
    ("/v3/auth/disable", "{}"),
];

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn every_path() {
    let members = both().await;
    let mut differences = Vec::new();
    for (path, body) in CALLS.iter().chain(USERS) {
        compare(&members, ("POST", path, body), "", 0, &mut differences);
    }
    check(&differences);
}

/// The users of the random requests; each name is also the password. The last user has no token, and the second to last has an invalid
/// token.
const CALLERS: [&str; 6] = ["root", "anna", "ben", "carl", "stranger", ""];

/// A random request: its path and body.
fn random_request(rng: &mut StdRng) -> (&'static str, String) {
    fn one<'a>(rng: &mut StdRng, of: &[&'a str]) -> &'a str {
        of[rng.random_range(0..of.len())]
    }
    let (key, end) = (one(rng, &["YQ==", "Yg==", "Yw==", "AA=="]), one(rng, &["", "", "Yg==", "Yw==", "ZA==", "AA=="]));
    // In etcd, permission to read an empty range depends on the shape of its permission tree.
    let end = if end != "AA==" && end <= key { "" } else { end };
    let (user, role) = (one(rng, &["anna", "ben", "carl", "dora"]), one(rng, &["first", "second", "third"]));
    let (lease, number) = (rng.random_range(0..4), rng.random_range(0..30));
    let put = format!(r#"{{"key":"{key}","value":"MQ==","lease":"{lease}"}}"#);
    let range = format!(r#"{{"key":"{key}","range_end":"{end}"}}"#);
    let kind = one(rng, &["READ", "WRITE", "READWRITE"]);
    let requests = [
        ("/v3/kv/put", put.clone()),
        ("/v3/kv/put", format!(r#"{{"key":"{key}","value":"Mg==","prev_kv":true}}"#)),
        ("/v3/kv/range", range.clone()),
        ("/v3/kv/range", format!(r#"{{"key":"{key}","range_end":"{end}","revision":"{number}","serializable":true}}"#)),
        ("/v3/kv/deleterange", format!(r#"{{"key":"{key}","range_end":"{end}","prev_kv":true}}"#)),
        (
            "/v3/kv/txn",
            format!(
                r#"{{"compare":[{{"key":"{key}","target":"MOD","result":"LESS","mod_revision":"{number}"}}],
                "success":[{{"request_put":{put}}},{{"request_range":{range}}}],"failure":[{{"request_range":{range}}}]}}"#
            ),
        ),
        ("/v3/lease/grant", format!(r#"{{"ID":"{}","TTL":"9000"}}"#, lease.max(1))),
        ("/v3/lease/revoke", format!(r#"{{"ID":"{lease}"}}"#)),
        ("/v3/auth/role/grant", format!(r#"{{"name":"{role}","perm":{{"permType":"{kind}","key":"{key}","range_end":"{end}"}}}}"#)),
        ("/v3/auth/role/revoke", format!(r#"{{"role":"{role}","key":"{key}","range_end":"{end}"}}"#)),
        ("/v3/auth/user/grant", format!(r#"{{"user":"{user}","role":"{role}"}}"#)),
        ("/v3/auth/user/revoke", format!(r#"{{"name":"{user}","role":"{role}"}}"#)),
        ("/v3/auth/user/get", format!(r#"{{"name":"{user}"}}"#)),
        ("/v3/auth/role/get", format!(r#"{{"role":"{role}"}}"#)),
    ];
    // Most requests are for keys.
    let index = if rng.random_bool(0.7) { rng.random_range(0..6) } else { rng.random_range(6..requests.len()) };
    requests[index].clone()
}

/// Logs a user in at a member, and returns the HTTP header with the token.
fn log_in(member: &Member, user: &str) -> String {
    let body = format!(r#"{{"name":"{user}","password":"{user}"}}"#);
    let answer = exchange(member, "POST", "/v3/auth/authenticate", "", &body, 0).2;
    let token = answer.split("\"token\":").nth(1).and_then(|rest| rest.split('"').nth(1)).expect("a token");
    format!("Authorization: {token}\r\n")
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn random_users() {
    for seed in 1..=setting("QUORATE_DIFF_SEEDS").unwrap_or(2) {
        let members = both().await;
        let (mut rng, mut differences) = (StdRng::seed_from_u64(seed), Vec::new());
        let mut call = |path, body: String| compare(&members, ("POST", path, &body), "", 0, &mut differences);
        for user in &CALLERS[..4] {
            call("/v3/auth/user/add", format!(r#"{{"name":"{user}","password":"{user}"}}"#));
        }
        for role in ["root", "first", "second", "third"] {
            call("/v3/auth/role/add", format!(r#"{{"name":"{role}"}}"#));
        }
        call("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#.into());
        call("/v3/auth/enable", "{}".into());
        let mut tokens = CALLERS.map(|user| match user {
            "" => [const { String::new() }; 2],
            "stranger" => [const { String::new() }; 2].map(|_| "Authorization: abc.7\r\n".into()),
            _ => members.each_ref().map(|member| log_in(member, user)),
        });
        let (mut granted, mut refused) = (0, 0);
        for number in 0..setting("QUORATE_DIFF_OPS").unwrap_or(600) {
            let who = if rng.random_bool(0.3) { 0 } else { rng.random_range(0..CALLERS.len()) };
            let (path, body) = random_request(&mut rng);
            let [expected, found] = [0, 1].map(|at| send(&members[at], "POST", path, &tokens[who][at], &body, 0));
            if expected != found {
                let request = format!("seed {seed}, {number}, {:?}: {path} {body}", CALLERS[who]);
                differences.push(format!("{request}\n  etcd:    {expected:?}\n  quorate: {found:?}"));
            }
            *(if expected.code == "200" { &mut granted } else { &mut refused }) += 1;
            // Changing a user invalidates its tokens.
            if who < 4 && expected.body.contains("invalid auth token") {
                tokens[who] = members.each_ref().map(|member| log_in(member, CALLERS[who]));
            }
        }
        check(&differences);
        assert!(granted > 50 && refused > 50, "{granted} granted, {refused} refused");
    }
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watches_and_snapshots() {
    let members = both().await;
    let mut differences = Vec::new();
    for value in ["MQ==", "Mg=="] {
        compare(&members, ("POST", "/v3/kv/put", &format!(r#"{{"key":"YQ==","value":"{value}"}}"#)), "", 0, &mut differences);
    }
    compare(&members, ("POST", "/v3/kv/deleterange", r#"{"key":"YQ=="}"#), "", 0, &mut differences);
    // The order of the responses is deterministic for each of these watches.
    let watches = [
        (r#"{"create_request":{"key":"YQ==","start_revision":2}}"#, 2),
        (r#"{"create_request":{"key":"YQ==","startRevision":"2","filters":["NOPUT"]}}"#, 2),
        (r#"{"create_request":{"key":"YQ=="}} {"create_request":{"key":"Yg==","watch_id":"5"}}"#, 2),
        (r#"{"create_request":{"key":"YQ==","watch_id":5}}{"create_request":{"key":"YQ==","watch_id":5}}"#, 2),
        (r#"{"create_request":{"key":"YQ=="}}{"cancel_request":{}}"#, 2),
    ];
    for (body, lines) in watches {
        compare(&members, ("POST", "/v3/watch", body), "", lines, &mut differences);
    }
    compare(&members, ("POST", "/v3/maintenance/snapshot", "{"), "", 0, &mut differences);
    check(&differences);
    // Snapshot contents differ between the members.
    let kinds = members.each_ref().map(|member| {
        let Answer { code, kind, body } = send(member, "POST", "/v3/maintenance/snapshot", "", "{}", 0);
        assert!(body.lines().all(|line| line.starts_with("{\"result\":{") && line.ends_with("}}")), "{}", &body[..200]);
        (code, kind)
    });
    assert_eq!(kinds[0], kinds[1]);
}

/// Sends messages over WebSocket. Returns the response head and the first `answers` messages received.
fn over_websocket(member: &Member, path: &str, headers: &str, messages: &[&str], answers: usize) -> (String, Vec<String>) {
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
    let mut stream = open(member, "GET", path, &format!("{headers}{upgrade}\r\n\r\n"));
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("the member answers");
        head.extend(byte);
    }
    let mut socket = WebSocket::from_raw_socket(stream, Role::Client, None);
    for message in messages {
        socket.send(Message::text(*message)).expect("the member reads messages");
    }
    let answers = (0..answers).map(|_| match socket.read() {
        Ok(message) => normalize(member, message.to_text().expect("a text")),
        Err(err) => panic!("{path} {messages:?}: {err}"),
    });
    let answers = answers.collect();
    // A watch is still open, so the client ends it, and must get a close frame back.
    if path == "/v3/watch" {
        socket.close(None).expect("the member reads the close frame");
        while !socket.read().expect("the member answers the close frame").is_close() {}
    }
    // Sort the headers, and drop the date.
    let head = String::from_utf8_lossy(&head).to_lowercase();
    let mut lines: Vec<&str> = head.lines().filter(|line| !line.is_empty() && !line.starts_with("date:")).collect();
    lines.sort_unstable();
    (lines.join("\n"), answers)
}

/// WebSocket is used by browsers, and by programs that send further requests on an open stream.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn streams_over_websocket() {
    let members = both().await;
    let both = |path: &str, headers: &str, messages: &[&str], answers: usize| {
        let [expected, found] = members.each_ref().map(|member| over_websocket(member, path, headers, messages, answers));
        assert_eq!(expected, found, "{path} {messages:?}");
        found
    };
    both("/v3/kv/put", "", &[r#"{"key":"Zm9v","value":"YmFy"}"#], 1);
    let watches = [r#"{"create_request":{"key":"Zm9v","start_revision":2}}"#, r#"{"create_request":{"key":"YQ==","watch_id":"7"}}"#];
    let (_, answers) = both("/v3/watch", "Sec-WebSocket-Protocol: Bearer, nonsense\r\n", &watches[..1], 2);
    assert!(answers[1].contains(r#""value":"YmFy""#), "{answers:?}");
    both("/v3/watch", "Cookie: token=nonsense\r\n", &[watches[1], r#"{"cancel_request":{"watch_id":"7"}}"#], 2);
    both("/v3/lease/grant", "", &[r#"{"ID":"7","TTL":"1000"}"#], 1);
    both("/v3/lease/keepalive", "", &[r#"{"ID":7}"#, r#"{"ID":8}"#], 2);
    both("/v3/kv/put", "Connection: keep-alive\r\n", &["{}"], 1);
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn malformed_requests() {
    let members = both().await;
    let mut differences = Vec::new();
    let put = "/v3/kv/put";
    for body in [
        "",
        " ",
        "{}",
        "{",
        "}",
        "x",
        "{\"key\"",
        "{\"key\"x",
        "{\"key\":\"YQ==\",}",
        "{\"key\":\"YQ==\" 1",
        "{\"key\":\"\n\"}",
        "{\"key\":tru}",
        "{key:1}",
        "{'key':1}",
        "{\"key\":\"\\x\"}",
        "{\"value\":[1 2]}",
        "{\"lease\":01}",
        "{\"lease\":-}",
        "\u{e9}",
        "{\"key\":null}",
        "{\"key\":\"YQ==\"}trailing",
        "{\"key\":\"YQ==\",\"lease\":null}",
        "{\"key\":\"YQ\",\"value\":\"-w\"}",
    ] {
        compare(&members, ("POST", put, body), "", 0, &mut differences);
    }
    for method in ["GET", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS"] {
        compare(&members, (method, put, ""), "", 0, &mut differences);
    }
    for path in
        ["/v3/", "/v3/nothing", "/v3/kv", "/v3/kv/put/", "/v3/KV/put", "/v2/keys", "/v3beta", "/v3alpha/kv/put", "/v3/kv/rangestream"]
    {
        compare(&members, ("POST", path, "{}"), "", 0, &mut differences);
    }
    compare(&members, ("POST", "/v3/kv/put?key=YQ==", "{}"), "", 0, &mut differences);
    for headers in [
        "Content-Type: text/plain\r\n",
        "Content-Type: application/json\r\nAccept: text/html\r\n",
        "Grpc-Timeout: 1x\r\n",
        "Grpc-Timeout: 5S\r\n",
        "Grpc-Metadata-Hasleader: true\r\n",
        "Authorization: nonsense\r\n",
        "Grpc-Metadata-Token: nonsense\r\n",
        "Grpc-Metadata-Te: x\r\n",
    ] {
        compare(&members, ("POST", "/v3/kv/range", r#"{"key":"YQ=="}"#), headers, 0, &mut differences);
    }
    let large = "A".repeat(2_200_000);
    compare(&members, ("POST", put, &format!(r#"{{"key":"YQ==","value":"{large}"}}"#)), "", 0, &mut differences);
    // A type mismatch gives the same code, but a different message.
    for body in [
        "7",
        "[]",
        "null",
        r#"{"key":7}"#,
        r#"{"key":"*"}"#,
        r#"{"lease":"x"}"#,
        r#"{"lease":1.5}"#,
        r#"{"prev_kv":"yes"}"#,
        r#"{"lease":{}}"#,
    ] {
        let [expected, found] = members.each_ref().map(|member| send(member, "POST", put, "", body, 0));
        assert!(expected.body.contains("\"code\":3") && found.body.contains("\"code\":3"), "{body}: {expected:?} {found:?}");
        assert_eq!((expected.code, expected.kind), (found.code, found.kind), "{body}");
    }
    check(&differences);
}
