//! Black-box tests of the binary: its output, exit codes and signal handling.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use harness::{Process, outcome};
use rustix::process::Signal;

/// Builds a command that runs the binary in its own empty directory, without the environment variables of the test run.
fn quorate(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(args).current_dir(dir).env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(args: &[&str]) -> (i32, String, String) {
    let dir = tempfile::tempdir().unwrap();
    let result = outcome(&mut quorate(dir.path(), args));
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
    assert!(left.is_empty(), "{args:?} left {left:?} behind");
    assert!(![&result.1, &result.2].iter().any(|text| text.contains(char::REPLACEMENT_CHARACTER)), "invalid UTF-8: {result:?}");
    result
}

#[test]
#[cfg(target_os = "linux")]
fn lost_output_fails_a_command_unless_the_reader_has_left() {
    let dir = tempfile::tempdir().unwrap();
    let print_version = |stdout: Stdio| quorate(dir.path(), &["--version"]).stdout(stdout).output().unwrap();

    let full = print_version(std::fs::File::options().write(true).open("/dev/full").unwrap().into());
    assert_eq!(full.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&full.stderr).contains("failed to write to standard output"), "{full:?}");

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(print_version(writer.into()).status.code(), Some(0));
}

/// Starts a server on ports that the system picks, waits until it is ready, and returns its log lines so far.
fn start(mut command: Command) -> (Process, BufReader<std::process::ChildStderr>, Vec<String>) {
    command.args(["--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"]);
    let mut child = Process::start(&mut command);
    let mut stderr = BufReader::new(child.child().stderr.take().unwrap());
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        assert_ne!(stderr.read_line(&mut line).unwrap(), 0, "the server exited before it was ready: {lines:?}");
        lines.push(line);
        if lines.last().is_some_and(|line| line.contains("ready to serve client requests")) {
            return (child, stderr, lines);
        }
    }
}

#[test]
fn help_and_version_go_to_stdout() {
    for args in [["--help"], ["-help"], ["help"]] {
        let (code, stdout, stderr) = run(&args);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert!(stdout.contains("--listen-client-urls <LIST>") && stdout.contains("http://localhost:2379]"), "{stdout}");
    }
    let (code, stdout, stderr) = run(&["--version"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines[..3], ["etcd Version: 3.7.4", "Git SHA: Not provided", "Go Version: none"]);
    assert!(lines[3].starts_with("Go OS/Arch: linux/"), "{stdout}");
    assert_eq!(lines[4..], [concat!("quorate Version: ", env!("CARGO_PKG_VERSION"))]);
    assert_eq!(run(&["version"]).1, stdout);
}

#[test]
fn short_help_fits_a_screen_and_names_real_flags() {
    let (code, short, _) = run(&["-h"]);
    assert_eq!(code, 0);
    assert!(short.lines().count() <= 40 && short.lines().all(|line| line.len() <= 120), "{short}");

    let long = run(&["--help"]).1;
    let flags: Vec<&str> = short.lines().filter_map(|line| line.split_whitespace().next()).filter(|word| word.starts_with("--")).collect();
    assert_eq!(flags.len(), 10);
    assert!(flags.iter().all(|flag| long.contains(&format!("{flag} <"))), "{flags:?}");
}

#[test]
fn even_alive_is_offered_only_for_replace() {
    assert!(run(&["help", "node", "replace"]).1.contains("--even-alive"));
    for args in [&["node", "--help"][..], &["node", "remove", "--help"]] {
        let (code, stdout, _) = run(args);
        assert_eq!(code, 0);
        assert!(!stdout.contains("--even-alive"), "{stdout}");
    }
}

#[test]
fn grpc_proxy_without_arguments_prints_its_help() {
    let (code, stdout, stderr) = run(&["grpc-proxy"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert!(stdout.contains("grpc-proxy start") && stdout.contains("--endpoints"), "{stdout}");
}

#[test]
fn invalid_config_exits_with_2_and_names_the_setting() {
    for (args, culprit) in [
        (&["--nope"][..], "--nope"),
        (&["--listen-client-url=x"], "--listen-client-urls"),
        (&["--heartbeat-interval=x"], "--heartbeat-interval"),
        (&["--heartbeat-interval=900"], "election-timeout"),
        (&["--name"], "--name"),
        (&["dump"], "dump"),
        (&["gateway", "start"], "gateway"),
        (&["--config-file=missing.yml"], "missing.yml"),
        (&["--config-file=."], "\".\""),
        (&["--config-file=/dev/zero"], "/dev/zero"),
        (&["--cert-file=x", "--listen-client-urls=https://127.0.0.1:0"], "set key-file, too"),
        (&["--discovery=x"], "name the members in initial-cluster"),
    ] {
        let (code, stdout, stderr) = run(args);
        assert_eq!((code, stdout.as_str()), (2, ""), "{args:?}: {stderr}");
        assert!(stderr.starts_with("quorate: ") && stderr.contains(culprit), "{args:?}: {stderr}");
    }
    let dir = tempfile::tempdir().unwrap();
    let (code, _, stderr) = outcome(quorate(dir.path(), &[]).env("ETCD_MAX_TXN_OPS", "x"));
    assert_eq!(code, 2);
    assert!(stderr.contains("ETCD_MAX_TXN_OPS"), "{stderr}");
}

#[test]
fn failed_start_exits_with_1() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("taken"), "").unwrap();
    let (code, _, stderr) = outcome(&mut quorate(dir.path(), &["--data-dir=taken/data"]));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("\"level\":\"error\"") && stderr.contains("taken"), "{stderr}");

    let (code, _, stderr) = outcome(&mut quorate(dir.path(), &["--log-outputs=taken/log"]));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("log-outputs") && stderr.contains("taken/log"), "{stderr}");
}

#[test]
fn signal_triggers_clean_shutdown() {
    for signal in [Signal::TERM, Signal::INT] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = quorate(dir.path(), &["--name=a", "--max-wals=3", "--memory-mlock"]);
        command.env("ETCD_MAX_TXN_OPS", "7").env("ETCD_NAME", "b").env("ETCD_WHAT", "c");
        let (mut child, mut stderr, lines) = start(command);
        for want in [
            "--memory-mlock is ignored: memory is not locked",
            "ETCD_NAME is shadowed by flag --name",
            "unrecognized environment variable ETCD_WHAT",
        ] {
            assert!(
                lines.iter().any(|line| line.contains(want) && line.starts_with("{\"level\":\"warn\",\"ts\":\"")),
                "{want} in {lines:?}"
            );
        }
        assert!(!lines.iter().any(|line| line.contains("max-wals")), "{lines:?}");
        assert!(dir.path().join("a.etcd").is_dir());
        child.signal(signal);
        let mut rest = String::new();
        stderr.read_to_string(&mut rest).unwrap();
        assert_eq!(child.wait().code(), Some(0), "{rest}");
        for line in lines.iter().map(String::as_str).chain(rest.lines()) {
            let parsed: serde_json::Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(["level", "ts", "caller", "msg"].iter().all(|key| parsed[key].is_string()), "{line}");
        }
    }
}

/// Readiness must be reported because etcd's own systemd unit has `Type=notify`.
#[test]
fn notifies_systemd_when_ready() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    let mut command = quorate(dir.path(), &["--name=a"]);
    command.env("NOTIFY_SOCKET", &path);
    let (mut child, _stderr, _) = start(command);
    let next_notification = || {
        let mut state = [0; 64];
        let len = socket.recv(&mut state).unwrap();
        String::from_utf8(state[..len].to_vec()).unwrap()
    };
    assert_eq!(next_notification(), "READY=1");
    child.signal(Signal::TERM);
    assert_eq!(next_notification(), "STOPPING=1");
    assert_eq!(child.wait().code(), Some(0));
}

#[test]
#[cfg(target_os = "linux")]
fn notifies_systemd_without_free_descriptors() {
    use rustix::process::{Resource, Rlimit, prlimit};
    let dir = tempfile::tempdir().unwrap();
    let socket = std::os::unix::net::UnixDatagram::bind(dir.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    let mut command = quorate(dir.path(), &["--name=a"]);
    command.env("NOTIFY_SOCKET", "notify");
    let (child, _stderr, _) = start(command);
    let mut notifications = std::iter::repeat_with(|| {
        let mut state = [0; 64];
        let len = socket.recv(&mut state).unwrap();
        state[..len].to_vec()
    });
    assert!(notifications.any(|state| state == b"READY=1"));

    prlimit(Some(child.pid()), Resource::Nofile, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
    child.signal(Signal::TERM);
    assert!(notifications.any(|state| state == b"STOPPING=1"));
}

#[test]
fn member_and_node_ping_watchdog() {
    for args in [&["--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"][..], &["embed"]] {
        let dir = tempfile::tempdir().unwrap();
        let socket = std::os::unix::net::UnixDatagram::bind(dir.path().join("notify")).unwrap();
        socket.set_read_timeout(Some(std::time::Duration::from_secs(120))).unwrap();
        // The node's etcd backend never responds. The watchdog pings must continue, or systemd would restart the node.
        let etcd = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = quorate(dir.path(), args);
        command.envs([("NOTIFY_SOCKET", "notify"), ("WATCHDOG_USEC", "300000"), ("KV_BACKEND", "etcd")]);
        let child = Process::start(command.env("KV_ADDR", etcd.local_addr().unwrap().to_string()));
        let notifications = std::iter::repeat_with(|| {
            let mut state = [0; 64];
            let len = socket.recv(&mut state).unwrap();
            String::from_utf8(state[..len].to_vec()).unwrap()
        });
        let mut notifications = notifications.skip_while(|state| state == "WATCHDOG=1");
        assert_eq!(notifications.by_ref().take(4).collect::<Vec<_>>(), ["READY=1", "WATCHDOG=1", "WATCHDOG=1", "WATCHDOG=1"], "{args:?}");
        child.signal(Signal::TERM);
        assert_eq!(notifications.find(|state| state != "WATCHDOG=1").unwrap(), "STOPPING=1");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn proxy_notifies_an_abstract_socket_and_stops_on_a_signal() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let dir = tempfile::tempdir().unwrap();
    let (_member, _stderr, lines) = start(quorate(dir.path(), &[]));
    let ready: serde_json::Value = serde_json::from_str(lines.last().unwrap()).unwrap();
    let endpoint = ready["clients"].as_str().unwrap().trim_matches(['[', ']']);

    // The path of the temporary directory is a name that no other test uses.
    let name = dir.path().to_str().unwrap();
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
    socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    let next_notification = || {
        let mut state = [0; 64];
        let len = socket.recv(&mut state).unwrap();
        String::from_utf8(state[..len].to_vec()).unwrap()
    };

    let mut command = quorate(dir.path(), &["grpc-proxy", "start", "--listen-addr=127.0.0.1:0", "--endpoints", endpoint]);
    let mut proxy = Process::start(command.env("NOTIFY_SOCKET", format!("@{name}")));
    assert_eq!(next_notification(), "READY=1");
    proxy.signal(Signal::TERM);
    assert_eq!(next_notification(), "STOPPING=1");
    assert_eq!(proxy.wait().code(), Some(0));
}

#[test]
fn node_reads_its_log_settings_from_variables() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = || {
        let mut command = quorate(dir.path(), &["embed"]);
        command.env("KV_BACKEND", "etcd").env("KV_ADDR", etcd.local_addr().unwrap().to_string());
        command
    };
    for (name, value) in [("LOG_LEVEL", "loud"), ("LOG_FORMAT", "xml"), ("KV_LOG_FILTER", "quorate=loud")] {
        let (code, _, stderr) = outcome(node().env(name, value));
        assert_eq!(code, 2, "{stderr}");
        assert!(stderr.contains(name) && stderr.contains(value), "{stderr}");
    }

    // The filter takes precedence over the level.
    let mut child = Process::start(node().envs([("LOG_LEVEL", "Warning"), ("LOG_FORMAT", "console"), ("LOG_FILTER", "quorate=info")]));
    let mut lines = BufReader::new(child.child().stderr.take().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    assert!(line.contains("\tinfo\t"), "{line}");
}

#[test]
fn commands_explain_that_nodes_with_an_etcd_backend_store_no_data() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (name, cause) in [("status", "only at KV_HEALTH_PORT"), ("usage", "the nodes store no data")] {
        let mut command = quorate(dir.path(), &[name, "--data-dir=."]);
        let (code, _, stderr) = outcome(command.env("KV_BACKEND", "etcd").env("KV_ADDR", etcd.local_addr().unwrap().to_string()));
        assert_eq!(code, 2, "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
    }
}

#[test]
fn status_explains_the_response_of_another_server() {
    use std::io::Write;
    for (status, cause) in
        [("404 Not Found", "it has no status page"), ("502 Bad Gateway", "HTTP 502 Bad Gateway: text"), ("200 OK", "not JSON")]
    {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = format!("--endpoints=http://{}", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            assert!(BufReader::new(&stream).lines().any(|line| line.unwrap().is_empty()));
            stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 4\r\n\r\ntext").as_bytes()).unwrap();
        });
        let (code, _, stderr) = run(&["status", &endpoints]);
        assert_eq!(code, 2, "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
        server.join().unwrap();
    }
}

#[test]
fn empty_backup_store_is_listed_and_fails_the_check() {
    let store = tempfile::tempdir().unwrap();
    let path = store.path().to_str().unwrap();
    let (_, stdout, stderr) = run(&["backup", "list", path]);
    assert!(stdout.starts_with("there are no backups\n"), "{stdout}{stderr}");

    let (code, stdout, stderr) = run(&["backup", "check", path, "--json"]);
    assert_eq!(code, 1, "{stderr}");
    let report: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(report["ok"], false);
    assert!(report["error"].is_string(), "{report}");
}

#[test]
fn saturated_metrics_port_does_not_block_peers() {
    use std::io::Write;
    use std::os::unix::net::UnixStream;
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 400 && exec "$@""#, "sh", env!("CARGO_BIN_EXE_quorate")]);
    command.arg(format!("--listen-metrics-urls=unix://{}/metrics", dir.path().display()));
    command.current_dir(dir.path()).env_clear().stderr(Stdio::piped());
    let (_child, _stderr, lines) = start(command);
    fn responds(mut stream: impl Read + Write) -> bool {
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").and_then(|()| stream.read_exact(&mut [0])).is_ok()
    }
    let connections: Vec<_> =
        (0..200).map(|_| UnixStream::connect(dir.path().join("metrics")).unwrap()).take_while(|stream| responds(stream)).collect();
    assert!((16..200).contains(&connections.len()), "{}", connections.len());
    let ready: serde_json::Value = serde_json::from_str(lines.last().unwrap()).unwrap();
    assert!(responds(std::net::TcpStream::connect(ready["peers"].as_str().unwrap().trim_matches(['[', ']'])).unwrap()));
}

#[test]
fn log_is_written_to_all_outputs() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("log"), "before\n").unwrap();
    std::fs::write(
        dir.path().join("c.yml"),
        "name: a\nlog-outputs: [stderr, stdout, log]\nlisten-client-urls: http://127.0.0.1:0\nlisten-peer-urls: http://127.0.0.1:0\n",
    )
    .unwrap();
    let (mut child, mut stderr, lines) = start(quorate(dir.path(), &["--config-file=c.yml"]));
    child.signal(Signal::TERM);
    let (mut rest, mut stdout) = (String::new(), String::new());
    stderr.read_to_string(&mut rest).unwrap();
    child.child().stdout.take().unwrap().read_to_string(&mut stdout).unwrap();
    assert_eq!(child.wait().code(), Some(0));
    let logged = lines.concat() + &rest;
    assert_eq!(stdout, logged);
    assert_eq!(std::fs::read_to_string(dir.path().join("log")).unwrap(), format!("before\n{logged}"));
}

#[tokio::test]
async fn unread_log_blocks_neither_the_member_nor_its_exit() {
    let (_reader, mut full) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&full, true).unwrap();
    while std::io::Write::write(&mut full, b".").is_ok() {}
    rustix::io::ioctl_fionbio(&full, false).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let client = harness::free_addresses(1)[0];
    let listen = format!("--listen-client-urls=http://{client}");
    let mut command = quorate(dir.path(), &["--log-outputs=stderr,log", &listen, "--listen-peer-urls=http://127.0.0.1:0"]);
    let mut member = Process::start(command.stderr(full));
    let log = || std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    harness::until("the member is ready", async || log().contains("ready to serve client requests")).await;

    let metrics = harness::http1::request(client, &harness::http1::get("/metrics"), "").unwrap().body;
    assert!(metrics.contains("\nquorate_log_lines_dropped_total 0\n"), "{metrics}");

    member.signal(Signal::TERM);
    assert_eq!(member.exit_within(harness::TIMEOUT).await.and_then(|status| status.code()), Some(0));
    assert!(log().contains("server stopped"));
    assert_eq!(std::fs::metadata(dir.path().join("log")).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn error_log_level_suppresses_warnings() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("taken"), "").unwrap();
    let args = ["--data-dir=taken/data", "--log-level=error", "--log-format=console", "--memory-mlock"];
    let (code, _, stderr) = outcome(&mut quorate(dir.path(), &args));
    assert_eq!((code, stderr.lines().count()), (1, 1), "{stderr}");
    assert!(stderr.contains("\terror\tquorate/main.rs:"), "{stderr}");
}

#[test]
fn full_log_file_is_rotated() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("q.log"), vec![b'x'; 1 << 20]).unwrap();
    let args = ["--log-outputs=stderr,q.log", "--enable-log-rotation", "--log-rotation-config-json={\"maxsize\":1}"];
    let (child, mut stderr, lines) = start(quorate(dir.path(), &args));
    child.signal(Signal::TERM);
    let mut rest = String::new();
    stderr.read_to_string(&mut rest).unwrap();
    assert_eq!(std::fs::read_to_string(dir.path().join("q.log")).unwrap(), lines.concat() + &rest);
    let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let old: Vec<String> = names.filter(|name| name.starts_with("q-")).collect();
    assert_eq!(old.len(), 1, "{old:?}");
    assert_eq!(std::fs::metadata(dir.path().join(&old[0])).unwrap().len(), 1 << 20);
}

#[test]
fn errors_quote_no_misplaced_secret() {
    const SECRET: &str = "hunter2NeverShown";
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("variables"), format!("NAME=a\nPASSWORD={SECRET}\n")).unwrap();
    let store = harness::bucket::Store::start();
    store.set(harness::bucket::Fault::Denied);
    let bucket = store.options().into_iter().map(|(name, value)| {
        (format!("AWS_{}", name.trim_start_matches("aws_").to_uppercase()), value.replace("://", &format!("://user:{SECRET}@")))
    });
    let bucket: Vec<_> = bucket.collect();

    let key = format!("-----BEGIN PRIVATE KEY-----\n{SECRET}");
    let [encoded_key, key_body] = ["LS0tLS1CRUdJTi", "MC4CAQAwBQYDK2Vw\n"].map(|start| format!("{start}{SECRET:A<64}"));
    let url = format!("http://user:{SECRET}@127.0.0.1:0");
    let cases: [(&[&str], &str, &str, &str); 17] = [
        (&["--peer-trusted-ca-file=a"], "ETCD_PEER_KEY_FILE", &encoded_key, "is set to a key"),
        (&["--listen-client-urls=https://127.0.0.1:0", "--key-file=a"], "ETCD_CERT_FILE", &key_body, "is set to a key"),
        (&[], "ETCD_CONFIG_FILE", &key, "is set to a key"),
        (&["embed"], "KV_CONFIG_FILE", &key, "is set to a key"),
        (&["embed", &format!("KV_TOKEN={SECRET}")], "JOIN", "127.0.0.1", "set a variable before"),
        (&["backup", "list", "gs://bucket"], "GOOGLE_SERVICE_ACCOUNT", &format!("{{\"private_key\":\"{SECRET}\"}}"), "is set to a key"),
        (&[], "ETCD_AUTH_TOKEN", &format!("jwt,sign-method=HS256,priv-key={SECRET}"), "priv-key"),
        (&[], "ETCD_AUTH_TOKEN", &format!("jwt,sign-method=HS256,priv-key={SECRET}=="), "priv-key"),
        (&["--peer-trusted-ca-file=a"], "ETCD_PEER_KEY_FILE", &key, "is set to a key"),
        (&[], "ETCD_CONFIG_FILE", "variables", "plain text"),
        (&[], "ETCD_LISTEN_CLIENT_URLS", &url, "ETCD_LISTEN_CLIENT_URLS"),
        (&["--listen-client-urls=https://127.0.0.1:0", "--key-file=a"], "ETCD_CERT_FILE", &key, "is set to a key"),
        (&["embed"], "KV_CONFIG_FILE", "variables", "plain text"),
        (&["embed"], "KV_TOKEN_FILE", SECRET, "KV_TOKEN_FILE"),
        (&["embed"], "KV_PREVIOUS_TOKEN_FILE", SECRET, "KV_PREVIOUS_TOKEN_FILE"),
        (&["embed"], "KV_ADDR", &url, "KV_ADDR"),
        (&["backup", "list", &store.url()], "AWS_SESSION_TOKEN", SECRET, "403"),
    ];
    for (args, name, value, cause) in cases {
        let (_, stdout, stderr) = outcome(quorate(dir.path(), args).envs(bucket.clone()).env(name, value));
        assert!(stderr.contains(cause), "{name}: {stderr}");
        assert!(!(stdout + &stderr).contains(SECRET), "{name}: {stderr}");
    }
}

#[test]
fn command_may_begin_with_etcds_program() {
    for program in ["etcd", "/usr/local/bin/etcd"] {
        assert_eq!(run(&[program, "--version"]), run(&["--version"]));
    }

    let dir = tempfile::tempdir().unwrap();
    let _server = start(quorate(dir.path(), &["--data-dir=lib/etcd"]));
    assert!(dir.path().join("lib/etcd/member").is_dir());
}
