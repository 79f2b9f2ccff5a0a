//! Checks that the binary keeps the external interface of the last release: flags and variables (`settings.txt`), and HTTP paths, metrics
//! and JSON keys (`outputs.txt`).
//!
//! With `RECORD=1`, and `QUORATE_BIN` set to a new release's binary, these tests add its outputs to `outputs.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate::embed::EmbedConfig;
use quorate::internals::cli::{self, Invocation};
use serde_json::Value;

use crate::member::{Member, WAIT_TIMEOUT, current};
use crate::samples::{node_variables, start, unpack, unpack_from};
use harness::raw::http_get;
use harness::{Clients, pb};

const SETTINGS: &str = include_str!("settings.txt");

/// How long a recording collects a cluster's metrics.
const RECORDING: Duration = Duration::from_secs(10);

/// Groups the lines of a listing by their `[name]` section.
fn sections(text: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut sections: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut section = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(name) => section = name,
            None => sections.entry(section).or_default().push(line),
        }
    }
    sections
}

/// Parses a command line and an environment, and returns the resulting configuration as text.
fn parsed(args: Vec<OsString>, variables: Vec<(OsString, OsString)>) -> String {
    match cli::parse(args, variables, |_| unreachable!("no file is named")) {
        Ok(Invocation::Run(run)) => format!("{:?} {:?}", run.config, run.log),
        other => panic!("no member would run: {other:?}"),
    }
}

/// The variable that stands for a flag, and its value.
fn variable(flag: &str) -> (OsString, OsString) {
    let (name, value) = flag.trim_start_matches("--").split_once('=').unwrap_or((flag.trim_start_matches("--"), "true"));
    (format!("ETCD_{}", name.to_uppercase().replace('-', "_")).into(), value.into())
}

#[test]
fn flags_and_their_variables() {
    let sections = sections(SETTINGS);
    let default = parsed(vec![], vec![]);
    for (section, has_effect) in [("flags", true), ("taken for etcd's sake", false)] {
        for line in &sections[section] {
            let flags: Vec<&str> = line.split(' ').collect();
            let by_flags = parsed(flags.iter().map(Into::into).collect(), vec![]);
            assert!(by_flags != default || !has_effect, "{line} has no effect");
            assert_eq!(parsed(vec![], flags.into_iter().map(variable).collect()), by_flags, "the variables of {line}");
        }
    }
}

/// These flags are not part of a server's `Config`.
#[test]
fn flags_of_the_binary_and_their_variables() {
    let options = |flags: &[&str], as_variables: &[&str]| {
        let variables = as_variables.iter().copied().map(variable);
        match cli::parse(flags.iter().map(Into::into), variables, |_| unreachable!("no file is named")) {
            Ok(Invocation::Run(run)) => run.standalone,
            other => panic!("no member would run: {:?}", other.err()),
        }
    };
    for line in &sections(SETTINGS)["flags of the binary"] {
        let flags: Vec<&str> = line.split(' ').collect();
        let whole = options(&flags, &[]);
        assert_ne!(options(&flags[..flags.len() - 1], &[]), whole, "{line}: the last one has no effect");
        assert_eq!(options(&[], &flags), whole, "the variables of {line}");
    }
}

#[test]
fn variables_of_the_embedded_mode() {
    let variables = |line: &str| -> Vec<(String, String)> {
        line.split(' ').map(|pair| pair.split_once('=').unwrap()).map(|(name, value)| (name.into(), value.into())).collect()
    };
    let config = |variables| EmbedConfig::from_vars(variables);
    for line in &sections(SETTINGS)["variables"] {
        let all = variables(line);
        let whole = config(all.clone()).unwrap_or_else(|err| panic!("{line}: {err}"));
        // Omitting the last variable must change the configuration or make it invalid.
        let less = config(all[..all.len() - 1].to_vec());
        assert!(less.is_err() || less.unwrap() != whole, "{line}: the last one has no effect");
    }
}

#[test]
fn command_lines_are_accepted() {
    for line in &sections(SETTINGS)["commands"] {
        let parsed = cli::parse(line.split(' ').map(Into::into), [], |_| unreachable!("no file is named"));
        assert_eq!(parsed.err().map(|err| err.to_string()), None, "{line}");
    }
}

/// Paths of all keys in a JSON value.
fn keys(at: &str, value: &Value, found: &mut BTreeSet<String>) {
    found.insert(at.to_owned());
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| keys(&format!("{at}.{key}"), value, found)),
        Value::Array(all) => all.iter().for_each(|value| keys(&format!("{at}[]"), value, found)),
        _ => {}
    }
}

/// Extracts the names, types and labels of metrics from the text format.
fn metrics(at: &str, text: &str, found: &mut BTreeSet<String>) {
    for line in text.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            found.insert(format!("{at} {kind}"));
        } else if !line.starts_with('#')
            && let Some((name, labels)) = line.split_once('{')
        {
            let labels: Vec<&str> = labels.split("=\"").map(|part| part.rsplit([',', '"', ' ']).next().unwrap()).collect();
            found.insert(format!("{at} {name}{{{}}}", labels[..labels.len() - 1].join(",")));
        }
    }
}

fn get(url: &str, path: &str, found: &mut BTreeSet<String>) {
    let at = format!("GET {path}");
    let body = http_get(url, path).unwrap();
    assert!(!body.is_empty() && !body.contains("404 page not found"), "{at}: {body:?}");
    match serde_json::from_str(&body) {
        Ok(value) => keys(&at, &value, found),
        Err(_) if path == "/metrics" => metrics(&at, &body, found),
        Err(_) => drop(found.insert(at)),
    }
}

fn run(args: &[&str], dir: &Path, found: &mut BTreeSet<String>) {
    let output = Command::new(current()).env_clear().args(args).arg(dir).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    let lines = String::from_utf8(output.stdout).unwrap();
    let documents = serde_json::Deserializer::from_str(&lines).into_iter::<Value>();
    documents.for_each(|value| keys(&args.join(" "), &value.unwrap(), found));
}

fn status(url: &str, found: &mut BTreeSet<String>) {
    let began = Instant::now();
    loop {
        let output = Command::new(current()).env_clear().args(["status", "--json", "--endpoints", url]).output().unwrap();
        // The exit code is 1 if the member reports a problem, such as a slow disk, and 2 if it has not answered in time.
        if matches!(output.status.code(), Some(0 | 1)) {
            return keys("status --json", &serde_json::from_slice(&output.stdout).unwrap(), found);
        }
        assert!(began.elapsed() < WAIT_TIMEOUT, "{output:?}");
    }
}

/// Runs `usage` and `top` while a key is being rewritten, so that all their lists have rows.
async fn diagnostics(url: &str, found: &mut BTreeSet<String>) {
    let mut kv = Clients::connect(url).await.kv;
    let put = pb::PutRequest { key: "a/b/c".into(), value: "value".into(), ..Default::default() };
    for _ in 0..2 {
        kv.put(put.clone()).await.unwrap();
    }

    for args in [&["usage", "--json"][..], &["top", "--json", "--duration=2s"]] {
        let mut command = Command::new(current());
        command.env_clear().args(args).args(["--endpoints", url]);
        let running = std::thread::spawn(move || command.output().unwrap());
        while !running.is_finished() {
            kv.put(put.clone()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let output = running.join().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        keys(&args[..2].join(" "), &serde_json::from_slice(&output.stdout).unwrap(), found);
    }
}

#[tokio::test]
async fn paths_metrics_and_json() {
    let mut found = BTreeSet::new();

    let (dir, _) = unpack("trio");
    run(&["log", "--json", "--data-dir"], &dir.path().join("b"), &mut found);
    let mut member = start(dir.path(), "new", "127.83.0.7", &[]);
    member.ready().await;
    for path in ["/health", "/livez", "/readyz", "/readyz/data_corruption", "/readyz/serializable_read", "/version", "/metrics"] {
        get("http://127.83.0.7:2379", path, &mut found);
    }
    for path in ["/livez/serializable_read", "/readyz/linearizable_read", "/readyz/non_learner", "/debug/vars", "/status", "/status.json"] {
        get("http://127.83.0.7:2379", path, &mut found);
    }
    status("http://127.83.0.7:2379", &mut found);
    diagnostics("http://127.83.0.7:2379", &mut found).await;
    drop(member);

    let (dir, _) = unpack_from("25196a08", "plain", "healed");
    run(&["backup", "list", "--json"], &dir.path().join("plain"), &mut found);

    let (dir, _) = unpack_from("956dc452", "forked", "successor");
    run(&["backup", "list", "--json"], &dir.path().join("forked"), &mut found);
    run(&["backup", "check", "--json"], &dir.path().join("forked"), &mut found);

    let (dir, _) = unpack_from("b69908e", "users", "users");
    run(&["log", "--json", "--data-dir"], &dir.path().join("b"), &mut found);

    let (dir, _) = unpack("backup");
    run(&["backup", "list", "--json"], &dir.path().join("backup"), &mut found);

    let mut variables = node_variables(&dir.path().join("node"), "127.83.0.8").to_vec();
    variables.extend([("KV_HEALTH_PORT", "2381".into()), ("KV_PLAINTEXT", "true".into())]);
    variables.push(("KV_BACKUP_STORE", dir.path().join("backups").display().to_string()));
    let mut node = Member::spawn(&current(), &["embed".into()], &variables, "http://127.83.0.8:2379", dir.path().join("log"));
    node.ready().await;
    for path in ["/health", "/livez", "/readyz", "/metrics", "/v1/health", "/status", "/status.json"] {
        get("http://127.83.0.8:2381", path, &mut found);
    }

    let mut variables = node_variables(&dir.path().join("mirrored"), "127.83.0.9").to_vec();
    variables.extend([
        ("KV_HEALTH_PORT", "2381".into()),
        ("KV_MIRROR", "all".into()),
        ("KV_ZONE", "a".into()),
        ("KV_PLAINTEXT", "true".into()),
    ]);
    let mut node = Member::spawn(&current(), &["embed".into()], &variables, "http://127.83.0.9:2379", dir.path().join("mirrored.log"));
    node.ready().await;
    for path in ["/metrics", "/v1/health"] {
        get("http://127.83.0.9:2381", path, &mut found);
    }

    // Peer metrics appear only in a cluster, some of them only after the first probes.
    let addresses = ["127.83.0.31", "127.83.0.32", "127.83.0.33"];
    let cluster = format!("--initial-cluster={}", addresses.map(|at| format!("{at}=http://{at}:2380")).join(","));
    let mut members = addresses.map(|at| start(dir.path(), at, at, &[&cluster]));
    for member in &mut members {
        member.ready().await;
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/outputs.txt");
    let is_recording = std::env::var_os("RECORD").is_some();
    let recorded = std::fs::read_to_string(&path).unwrap();
    let began = Instant::now();
    let missing = loop {
        for at in addresses {
            get(&format!("http://{at}:2379"), "/metrics", &mut found);
        }
        let missing: Vec<&str> = recorded.lines().filter(|line| !found.contains(*line)).collect();
        if began.elapsed() > if is_recording { RECORDING } else { WAIT_TIMEOUT } || (missing.is_empty() && !is_recording) {
            break missing;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    if is_recording {
        let all: BTreeSet<&str> = recorded.lines().chain(found.iter().map(String::as_str)).collect();
        std::fs::write(path, all.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
    }
    assert!(missing.is_empty(), "no longer there:\n{}", missing.join("\n"));
}
