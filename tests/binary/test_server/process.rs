//! Tests of the `quorate test-server` command.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use harness::{Cluster, Process, TestServer, binary, eventually, http1};
use serde_json::{Value, json};

use crate::test_server::TIMEOUT;

#[tokio::test]
async fn controls_work_over_http() {
    let server = TestServer::start(&binary(), &["--members", "3", "--", "--max-request-bytes=1000"]);
    let client = || server.client(0);
    assert_eq!(client().put("key", vec![0; 1001]).await.unwrap_err().message(), "etcdserver: request is too large");
    let lease = client().grant_lease(Duration::from_secs(3600)).await.unwrap();
    client().put_with_lease("key", "", lease).await.unwrap();
    server.control("/checkpoint", "");
    server.control("/advance", r#"{"seconds": 3602}"#);
    assert_eq!(client().get("key").await.unwrap(), None);
    server.control("/restore", "{}");
    assert!(client().get("key").await.unwrap().is_some());

    server.control("/faults", r#"{"method": "Put", "prefix": "k", "count": 2, "error": "database space exceeded", "delay_seconds": 0.01}"#);
    assert_eq!(client().put("key", "").await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    assert_eq!(server.control("/move-leader", r#"{"member": 1}"#), json!({"leader": 1}));
    assert_eq!(server.control("/status", ""), json!({"leader": 1, "pending_faults": 1}));
    server.control("/clear-faults", "");
    assert_eq!(server.control("/compact", ""), json!({"revision": 2}));
    server.control("/lose-quorum", "");
    assert_eq!(server.control("/status", "")["leader"], Value::Null);
    server.control("/reset", "");
    assert_eq!(server.client(2).put("key", "").await.unwrap(), 2);
}

#[test]
fn control_api_refuses_web_pages_and_explains_mistakes() {
    let server = TestServer::start(&binary(), &[]);
    assert!(server.control_address().ip().is_loopback());
    for (method, path, headers, body, status, text) in [
        ("POST", "/reset", "Host: 127.0.0.1\r\nOrigin: http://localhost", "", 403, "web pages"),
        ("POST", "/reset", "Host: example.org", "", 403, "web pages"),
        ("GET", "/reset", "Host: 127.0.0.1", "", 405, "must be POST"),
        ("POST", "/restart", "Host: 127.0.0.1", r#"{"member": 0}"#, 404, "no control /restart"),
        ("POST", "/advance", "Host: 127.0.0.1", "{", 400, "line 1 column 1"),
        ("POST", "/advance", "Host: 127.0.0.1", r#"{"seconds": -1}"#, 400, "seconds is -1"),
        ("POST", "/advance", "Host: 127.0.0.1", r#"{"seconds": 1e18}"#, 400, "too large"),
        ("POST", "/advance", "Host: 127.0.0.1", r#"{"second": 1}"#, 400, "unknown field"),
        ("POST", "/faults", "Host: 127.0.0.1", r#"{"error": "boom"}"#, 400, "an error of etcd"),
        ("POST", "/restore", "Host: 127.0.0.1", r#"{"name": "a"}"#, 400, "no checkpoint"),
        ("POST", "/expire", "Host: 127.0.0.1", r#"{"lease": "7"}"#, 400, "no lease 7"),
        ("POST", "/expire", "Host: 127.0.0.1", r#"{"key": "a"}"#, 400, "with a lease"),
        ("POST", "/partition", "Host: 127.0.0.1", r#"{"members": [0]}"#, 400, "both sides"),
        ("POST", "/faults", "Host: 127.0.0.1", r#"{"end_streams": true}"#, 400, "needs"),
        ("POST", "/faults", "Host: 127.0.0.1", "{}", 400, "a fault needs"),
        ("POST", "/faults", "Host: 127.0.0.1", r#"{"delay_seconds": 1, "member": 1}"#, 400, "from 0 to 0"),
        ("POST", "/faults", "Host: 127.0.0.1", r#"{"lose_response": true, "method": "Watch"}"#, 400, "is a stream"),
        ("POST", "/faults", "Host: 127.0.0.1", r#"{"end_streams": true, "error": "no leader", "method": "Put"}"#, 400, "open streams"),
        ("POST", "/advance", "Host: 127.0.0.1", "{}", 400, "needs the field"),
        ("POST", "/expire", "Host: 127.0.0.1", "{}", 400, "needs either"),
        ("POST", "/stop", "Host: 127.0.0.1", r#"{"member": 1}"#, 400, "from 0 to 0"),
    ] {
        let answer = http1::request(server.control_address(), &format!("{method} {path} HTTP/1.1\r\n{headers}"), body).unwrap();
        assert!(answer.status == status && answer.body.contains(text), "{path} {body}: {answer:?}");
    }
}

#[tokio::test]
async fn ordinary_member_has_no_control_api() {
    let cluster = Cluster::builder(binary()).size(1).start().await;
    cluster[0].client().put("key", "").await.unwrap();
    let ports = listening_ports(cluster[0].process().id());
    assert_eq!(ports.len(), 2, "only the ports for clients and for peers");
    for (port, path) in ports.into_iter().flat_map(|port| ["/reset", "/advance", "/faults", "/stop"].map(|path| (port, path))) {
        let address = std::net::SocketAddr::new(cluster[0].client().address().ip(), port);
        assert_eq!(http1::request(address, &format!("POST {path} HTTP/1.1\r\nHost: localhost"), "").unwrap().status, 404, "{port} {path}");
    }
    assert!(cluster[0].client().get("key").await.unwrap().is_some());
}

#[tokio::test]
async fn closing_standard_input_stops_the_server() {
    let mut server = TestServer::start(&binary(), &["--mutual-tls"]);
    let key = server.ready["key_file"].as_str().unwrap().to_owned();
    assert!(std::fs::read_to_string(&key).unwrap().contains("PRIVATE KEY"));
    drop(server.process.child().stdin.take());
    assert!(server.process.exit_within(TIMEOUT).await.expect("the server exits").success());
    assert!(!Path::new(&key).exists());
}

#[tokio::test]
async fn detached_server_outlives_its_command_on_a_fixed_port() {
    let port = harness::ports::free_port();
    let detach = || Command::new(binary()).args(["test-server", "--detach", &format!("--port={port}"), "--", "--name=a"]).output().unwrap();
    let output = detach();
    let ready: Value = serde_json::from_slice(&output.stdout).unwrap();
    let second = detach();
    let put = harness::Client::at(([127, 0, 0, 1], port).into()).put("key", "").await;
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(ready["pid"].as_i64().unwrap() as i32).unwrap(),
        rustix::process::Signal::TERM,
    )
    .unwrap();
    assert_eq!(put.unwrap(), 2);
    assert!(String::from_utf8_lossy(&output.stderr).contains("--name has no effect"), "{output:?}");
    assert!(!second.status.success());
    assert!(String::from_utf8_lossy(&second.stderr).contains(&format!("127.0.0.1:{port}")), "{second:?}");
}

#[test]
fn exit_states_its_reason() {
    let output = Command::new(binary()).arg("test-server").stdin(Stdio::piped()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("standard input was closed"), "{output:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn two_hundred_servers_run_side_by_side_and_exit_with_their_parent() {
    const COUNT: usize = 200;
    let dir = tempfile::tempdir().unwrap();
    // The servers' standard input is /dev/null, so they stop only when their parent exits.
    let script = format!("for i in $(seq {COUNT}); do \"$0\" test-server --tls & echo $!; done; wait");
    // At normal priority, so many starting servers starve the tests that run beside this one.
    let mut command = Command::new("nice");
    command.args(["-n", "19", "sh"]);
    command.args(["-c", &script]).arg(binary()).current_dir(&dir).envs(["TMPDIR", "HOME"].map(|name| (name, dir.path())));
    let mut parent = Process::start(command.stdout(Stdio::piped()));
    let (output, (sender, lines)) = (BufReader::new(parent.child().stdout.take().unwrap()), std::sync::mpsc::channel());
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let lines = std::iter::from_fn(|| lines.recv_timeout(2 * TIMEOUT).ok()).take(2 * COUNT);
    let (ready, pids): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with('{'));
    let ports: BTreeSet<u16> = pids.iter().flat_map(|pid| listening_ports(pid.parse().unwrap())).collect();
    let open_files = pids.iter().flat_map(|pid| open_files(pid.parse().unwrap()));
    let written: Vec<_> =
        open_files.filter(|file| file.starts_with('/') && !file.starts_with("/memfd:") && !file.starts_with("/dev/")).collect();
    drop(parent);
    assert_eq!((ready.len(), ports.len()), (COUNT, 3 * COUNT));
    // The test runner may have redirected standard error to a file.
    assert!(written.iter().collect::<BTreeSet<_>>().len() <= 1, "{written:?}");
    // An unreaped orphan remains as a zombie, so check for the `exe` link, which a zombie lacks.
    let is_running = |pid: &&String| Path::new(&format!("/proc/{pid}/exe")).read_link().is_ok();
    eventually("all exits", TIMEOUT, async || pids.iter().find(is_running).map_or(Ok(()), Err)).await;
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
}

fn open_files(pid: u32) -> Vec<String> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    descriptors.filter_map(|entry| Some(entry.ok()?.path().read_link().ok()?.to_string_lossy().into_owned())).collect()
}

/// The TCP ports on which a process listens.
fn listening_ports(pid: u32) -> BTreeSet<u16> {
    const LISTEN: &str = "0A";
    let (files, table) =
        (open_files(pid), ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default()));
    let rows = table.iter().flat_map(|table| table.lines().skip(1)).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let own = rows.filter(|row| row[3] == LISTEN && files.contains(&format!("socket:[{}]", row[9])));
    own.map(|row| u16::from_str_radix(row[1].rsplit(':').next().unwrap(), 16).unwrap()).collect()
}
