//! Runs the commands in the documentation verbatim, and compares their output with what the page shows.
//!
//! Each page is one shell session: the commands of all its `console` blocks run in sequence in bash, with their own directory, network
//! namespace and PID namespace. So they can use the ports that they name, and every process that they start is killed at the end of the
//! page.
//!
//! ```text
//! $ etcdctl get greeting           a command; a backslash continues it on the next line
//! greeting                         its output. A command without shown output may print anything
//! hello
//! ```
//!
//! - A command must succeed. If it fails, or prints something else, it is retried until [`TIMEOUT`] expires: servers need time to start.
//! - In shown output, `...` matches any text; on a line of its own it matches any number of lines. Words of eight or more characters that
//!   contain a digit (an id, a date, the name of a backup) all match each other.
//! - Commands that cannot run here are listed in [`EXCEPTIONS`], with the reason. So every new command is either run or listed.
//!
//! Pages with commands to run need the reference etcd binaries (see `harness::reference`) and network namespaces, so their tests run only
//! with `-- --include-ignored`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use harness::TIMEOUT;
use tempfile::TempDir;

/// Commands that are not run, as (prefix, substitute command, reason).
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("cargo run --release", "quorate 2>quorate.log &", "a release build takes minutes; this build's member serves instead"),
    ("cargo ", "", "it compiles, or runs tests and benchmarks; CI has separate steps for most of them"),
    ("QUORATE_", "", "the same, with variables"),
    (".ci/", "", "it downloads packages, or runs the checks that include this test"),
    ("tests/etcd-suites/run", "", "it builds etcd, and takes half an hour"),
    ("deploy/package/", "", "`tests/deploy/run` builds the packages"),
    ("sudo ", "", "it changes the machine; `tests/deploy/run` and `tests/kubernetes/run` do so in isolation"),
    ("skopeo copy", "", "it needs a registry"),
    ("kubectl ", "", "it needs Kubernetes; `tests/deploy/run` runs the manifests' processes"),
    ("helm ", "", "it needs Kubernetes; `tests/chart/run` runs the chart"),
    ("kubeadm ", "", "it changes the machine; `tests/kubernetes/run` runs its static pod's command"),
    ("etcdctl $PKI", "", "the same"),
    ("PKI=", "", "the same"),
    ("JOIN=10.0.0.1", "", "it needs several machines; `tests/embed/supervised` runs such nodes in network namespaces"),
    ("etcdctl --endpoints https://10.0.0.1", "", "the same"),
    ("export AWS_ACCESS_KEY_ID", "", "it needs an object store; `tests/cluster/objects.rs` tests against a fake one"),
    ("quorate backup save s3://", "", "the same"),
    ("quorate restore s3://", "", "the same"),
];

/// Generates a test for each page. A page in the wrong group fails its test.
macro_rules! pages {
    (with_commands { $($test:ident: $page:literal,)* } without_commands { $($other_test:ident: $other_page:literal,)* }) => {
        const PAGES: &[&str] = &[$($page,)* $($other_page,)*];
        $(#[test]
        #[ignore = "needs etcd and network namespaces: set QUORATE_REFERENCE_DIR"]
        fn $test() {
            run_page($page);
        })*
        $(#[test]
        fn $other_test() {
            assert!(steps_to_run($other_page).is_empty(), "{} has commands to run: move it to `with_commands`", $other_page);
        })*
    };
}

pages! {
    with_commands {
        readme: "README.md",
        authentication: "docs/authentication.md",
        backup_and_restore: "docs/backup-and-restore.md",
        clusters: "docs/clusters.md",
        configuration: "docs/configuration.md",
        diagnostics: "docs/diagnostics.md",
        embedding: "docs/embedding.md",
        installation: "docs/installation.md",
        migration: "docs/migration.md",
        mirror: "docs/mirror.md",
        monitoring: "docs/monitoring.md",
        recovery: "docs/recovery.md",
        test_server: "docs/test-server.md",
        tls: "docs/tls.md",
    }
    without_commands {
        architecture: "docs/architecture.md",
        client: "docs/client.md",
        compatibility: "docs/compatibility.md",
        contributing: "docs/CONTRIBUTING.md",
        decisions: "docs/decisions.md",
        guide: "docs/guide.md",
        kubernetes: "docs/kubernetes.md",
        limits: "docs/limits.md",
        metrics: "docs/metrics.md",
        performance: "docs/performance.md",
        production: "docs/production.md",
        security: "docs/SECURITY.md",
        testing: "docs/testing.md",
        threat_model: "docs/threat-model.md",
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(page: &str) -> String {
    fs::read_to_string(root().join(page)).unwrap_or_else(|err| panic!("{page}: {err}"))
}

/// One command of a page, and the output that the page shows for it.
struct Step {
    command: String,
    shown: Vec<String>,
}

/// The commands of all `console` blocks of a page.
fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut block = None;
    for line in read(page).lines() {
        match (&block, line.strip_prefix("```")) {
            (None, Some(language)) => {
                let known = ["console", "rust", "toml", "yaml", "text", "python", "go"].iter().any(|known| language.starts_with(known));
                assert!(known, "{page}: a block has the language {language:?}; commands belong in `console` blocks");
                block = Some(language.to_owned());
            }
            (Some(_), Some(_)) => block = None,
            (Some(language), None) if language == "console" => match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => steps.push(Step { command: command.to_owned(), shown: Vec::new() }),
                (None, Some(step)) if step.command.ends_with('\\') => step.command += &format!("\n{line}"),
                (None, Some(step)) => step.shown.push(line.to_owned()),
                (None, None) => panic!("{page}: {line:?} is output without a command before it"),
            },
            _ => {}
        }
    }
    assert!(block.is_none(), "{page}: unterminated code block");
    steps
}

fn exception_for(command: &str) -> Option<&'static (&'static str, &'static str, &'static str)> {
    EXCEPTIONS.iter().find(|(start, ..)| command.starts_with(start))
}

/// The steps of a page, with the [`EXCEPTIONS`] substituted or removed.
fn steps_to_run(page: &str) -> Vec<Step> {
    let mut steps = steps(page);
    for step in &mut steps {
        if let Some((_, substitute, _)) = exception_for(&step.command) {
            *step = Step { command: (*substitute).to_owned(), shown: Vec::new() };
        }
    }
    steps.retain(|step| !step.command.is_empty());
    steps
}

fn run_page(page: &str) {
    let steps = steps_to_run(page);
    assert!(!steps.is_empty(), "{page} has no commands to run: move it to `without_commands`");
    let reference = harness::reference();
    let mut shell = Shell::start(&reference.etcdctl).expect("network namespaces need `unshare`, `ip`, and root or user namespaces");
    for step in &steps {
        let began = Instant::now();
        loop {
            let (succeeded, printed) = shell.run(&step.command);
            if succeeded && (step.shown.is_empty() || same_lines(&step.shown, &printed)) {
                break;
            }
            assert!(
                began.elapsed() < TIMEOUT,
                "{page}:\n$ {}\n{}\n---- but it {}:\n{}\n{}",
                step.command,
                step.shown.join("\n"),
                if succeeded { "printed" } else { "failed" },
                printed.join("\n"),
                shell.logs()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// A bash process in its own namespaces. Dropping this kills it and everything that it started.
struct Shell {
    child: Child,
    input: ChildStdin,
    /// The exit status of each command.
    statuses: Receiver<String>,
    dir: TempDir,
}

impl Shell {
    /// Returns `None` if namespaces cannot be created.
    fn start(etcdctl: &Path) -> Option<Shell> {
        let namespaces =
            [&["--net", "--pid", "--fork", "--kill-child"][..], &["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]];
        let loopback = ["ip", "link", "set", "lo", "up"];
        let works = |namespaces: &&&[&str]| {
            let tried = Command::new("unshare").args(**namespaces).args(loopback).stderr(Stdio::null()).status();
            tried.is_ok_and(|status| status.success())
        };
        let namespaces = namespaces.iter().find(works)?;

        let dir = tempfile::Builder::new().prefix("quorate-docs-").tempdir().unwrap();
        for made in ["bin", "work"] {
            fs::create_dir(dir.path().join(made)).unwrap();
        }
        for (name, program) in [
            ("quorate", Path::new(env!("CARGO_BIN_EXE_quorate"))),
            ("etcdctl", etcdctl),
            ("etcd", &etcdctl.with_file_name("etcd")),
            ("etcdutl", &etcdctl.with_file_name("etcdutl")),
        ] {
            std::os::unix::fs::symlink(fs::canonicalize(program).unwrap(), dir.path().join("bin").join(name)).unwrap();
        }
        let path = format!("{}:{}", dir.path().join("bin").display(), std::env::var("PATH").unwrap_or_default());
        let mut child = Command::new("unshare")
            .args(*namespaces)
            .arg("bash")
            .current_dir(dir.path().join("work"))
            .env_clear()
            .envs([("PATH", path.as_str()), ("LC_ALL", "C")])
            // The default timeouts are too short for a busy machine.
            .envs([("ETCDCTL_DIAL_TIMEOUT", "60s"), ("ETCDCTL_COMMAND_TIMEOUT", "60s")])
            .env("HOME", dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(fs::File::create(dir.path().join("bash.log")).unwrap())
            .spawn()
            .unwrap();
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let (sender, statuses) = channel();
        std::thread::spawn(move || {
            for status in BufReader::new(output).lines().map_while(Result::ok) {
                let _ = sender.send(status);
            }
        });
        let mut shell = Shell { child, input, statuses, dir };
        let (succeeded, printed) = shell.run(&loopback.join(" "));
        assert!(succeeded, "{printed:?}");
        Some(shell)
    }

    fn output(&self) -> PathBuf {
        self.dir.path().join("output")
    }

    /// Runs a command in the shell itself, so that variables, functions and jobs persist. Returns whether it succeeded, and its output.
    fn run(&mut self, command: &str) -> (bool, Vec<String>) {
        write!(self.input, "{{ {command}\n}} >{} 2>&1 </dev/null\necho $?\n", self.output().display()).unwrap();
        let status = match self.statuses.recv_timeout(TIMEOUT) {
            Ok(status) => status,
            Err(RecvTimeoutError::Timeout) => "timed out".to_owned(),
            Err(RecvTimeoutError::Disconnected) => panic!("bash exited:\n{}", self.logs()),
        };
        let printed = String::from_utf8_lossy(&fs::read(self.output()).unwrap_or_default()).into_owned();
        let printed: Vec<String> = printed.trim_end().lines().map(str::to_owned).collect();
        assert!(
            status != "timed out",
            "$ {command}\ndid not finish within {TIMEOUT:?}; output so far:\n{}\n{}",
            printed.join("\n"),
            self.logs()
        );
        (status == "0", printed)
    }

    /// The last lines of the logs that the page's commands have written.
    fn logs(&self) -> String {
        let mut text = String::new();
        let written = fs::read_dir(self.dir.path().join("work")).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in written.chain([self.dir.path().join("bash.log")]).filter(|path| path.extension().is_some_and(|end| end == "log")) {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            text += &format!("---- {}\n{}\n", path.display(), lines[lines.len().saturating_sub(10)..].join("\n"));
        }
        text
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // `--kill-child` also kills the shell, which tears down the PID namespace and everything in it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn same_lines(shown: &[String], printed: &[String]) -> bool {
    match (shown.split_first(), printed.split_first()) {
        (None, None) => true,
        (Some((any, rest)), _) if any == "..." => (0..=printed.len()).any(|from| same_lines(rest, &printed[from..])),
        (Some((line, shown)), Some((other, printed))) => same_text(&normalize(line), &normalize(other)) && same_lines(shown, printed),
        _ => false,
    }
}

/// Replaces each long word that contains a digit with `#`, and drops the spaces with which etcdctl pads an ID that has leading zeros.
fn normalize(line: &str) -> String {
    let is_inside = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    let mut text = String::new();
    let mut rest = line.trim_end();
    while !rest.is_empty() {
        let (word, after) = rest.split_at(rest.find(|c| !is_inside(c)).unwrap_or(rest.len()));
        let is_id = word.len() >= 8 && word.bytes().any(|byte| byte.is_ascii_digit());
        if is_id && text.ends_with("  ") {
            text.truncate(text.trim_end().len() + 1);
        }
        text += if is_id { "#" } else { word };
        let (between, next) = after.split_at(after.find(is_inside).unwrap_or(after.len()));
        text += between;
        rest = next;
    }
    text
}

fn same_text(shown: &str, printed: &str) -> bool {
    let Some((before, after)) = shown.split_once("...") else { return shown == printed };
    let Some(rest) = printed.strip_prefix(before) else { return false };
    (0..=rest.len()).any(|from| rest.is_char_boundary(from) && same_text(after, &rest[from..]))
}

#[test]
fn output_comparison_handles_wildcards_and_ids() {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
    for (shown, printed, same) in [
        ("OK", "OK", true),
        ("OK", "OK\nmore", false),
        ("OK\n...", "OK", true),
        ("...\nlast", "one\ntwo\nlast", true),
        ("Member 576f2409cfdb3ec2 added", "Member 68cc658020c2e17e added", true),
        ("Member 576f2409cfdb3ec2 added", "Member  fa52194c01685ad added", true),
        ("revision 2", "revision 3", false),
        ("took = ...", "took = 7.2ms", true),
        ("a ... c", "a b d", false),
    ] {
        assert_eq!(same_lines(&lines(shown), &lines(printed)), same, "{shown:?} and {printed:?}");
    }
}

/// Every page has a test, every exception matches a command, and every link has a target.
#[test]
fn pages_and_exceptions_are_complete() {
    let files = fs::read_dir(root().join("docs")).unwrap().map(|entry| format!("docs/{}", entry.unwrap().file_name().display()));
    let pages: BTreeSet<String> = files.filter(|file| file.ends_with(".md")).chain(["README.md".to_owned()]).collect();
    assert_eq!(pages, PAGES.iter().map(|page| (*page).to_owned()).collect());

    let commands: Vec<String> = PAGES.iter().flat_map(|page| steps(page)).map(|step| step.command).collect();
    for exception in EXCEPTIONS {
        let is_used = commands.iter().any(|command| exception_for(command) == Some(exception));
        assert!(is_used, "no page has a command that begins with {:?}: remove it from EXCEPTIONS", exception.0);
    }

    for page in PAGES {
        let text = read(page);
        for target in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target) {
            let (path, heading) = target.split_once('#').unwrap_or((target, ""));
            if path.contains("://") {
                continue;
            }
            let file = if path.is_empty() { root().join(page) } else { root().join(page).with_file_name("").join(path) };
            assert!(file.exists(), "{page} links to {target}, which does not exist");
            let anchor = |line: &str| {
                let title = line.trim_start_matches('#').trim().to_lowercase();
                title
                    .chars()
                    .filter(|c| c.is_alphanumeric() || "- _".contains(*c))
                    .map(|c| if c == ' ' { '-' } else { c })
                    .collect::<String>()
            };
            let has_heading = heading.is_empty()
                || fs::read_to_string(&file).unwrap().lines().any(|line| line.starts_with('#') && anchor(line) == heading);
            assert!(has_heading, "{page} links to {target}, but there is no such heading");
        }
    }
}

/// `docs/configuration.md` lists every flag with its default, and every variable.
#[test]
fn settings_are_documented() {
    let help = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_quorate")).args(args).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let page = read("docs/configuration.md");
    let rows: Vec<Vec<&str>> = page.lines().map(|line| line.split('|').skip(1).map(str::trim).collect()).collect();
    let has = |name: &str, default: Option<&str>| {
        let name = format!("`{name}`");
        let in_row = |row: &&Vec<&str>| row.iter().any(|cell| cell.contains(&name));
        rows.iter().filter(in_row).any(|row| default.is_none_or(|default| row.get(1) == Some(&default)))
    };
    let text = help(&["--help"]);
    let (described, listed) = text.split_once("Accepted for compatibility").unwrap();
    // The lines of a flag's description are indented further than the flag.
    let flags: Vec<&str> = described.split("\n      --").skip(1).collect();
    assert!(flags.len() > 50, "{described}");
    for flag in flags {
        let name = flag.split([' ', '[']).next().unwrap();
        let default =
            flag.split_once("[default:").map(|(_, rest)| rest.split_once("]\n").unwrap().0.trim().trim_matches('"').replace('\\', ""));
        let default = default.map_or(String::new(), |default| format!("`{default}`"));
        assert!(["config-file", "version"].contains(&name) || has(name, Some(&default)), "--{name} with its default {default:?}");
    }
    for name in listed.split_whitespace().filter_map(|word| word.strip_prefix("--")) {
        assert!(has(name, None), "--{name}");
    }
    let is_name = |word: &&str| word.len() > 3 && word.contains('_') && word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    for name in help(&["embed", "--help"]).split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(is_name) {
        assert!(has(name, None), "{name}");
    }
}
