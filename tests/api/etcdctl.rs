//! Runs etcdctl against real etcd and against the member under test: each command must produce the same output and exit code on both.
//! The tests need the reference etcd (see `harness::reference`), so they run only with `-- --include-ignored`.
//!
//! The commands are in `tests/api/etcdctl/*.txt`, one test per file. A section (`== title`) starts with two new, empty members; its lines
//! run in order on both:
//!
//! | Line | Meaning |
//! |---|---|
//! | `$ words` | run `etcdctl words` to completion; compare its output, its error output, and its exit code |
//! | `$? words` | like `$`, but ignore the error output, which has sizes and times |
//! | `$% words` | like `$`, but ignore the results of measurements, because they depend on the machine |
//! | `< text` | a line of input for the command above |
//! | `& name words` | start `etcdctl words` in the background |
//! | `@ name text` | send a line of input to the background command |
//! | `! name n` | wait until the background command has printed `n` lines, stop it, and compare its output |
//! | `? words` | repeat the command until it prints something, up to a timeout; nothing is compared |
//! | `> alarm nospace` | activate an alarm, which etcdctl cannot do |
//!
//! Words may be quoted with `'` or `"`. In the words, `{lease}` is the id that the last `lease grant` printed, `{url}` the member, `{dest}`
//! a second member of the same kind, `{tmp}` a directory, `{member}` the member's id in hexadecimal. A title that ends in `[progress]`
//! starts the members with a progress notification every second; a section whose title ends in `[slow]` runs in the test `slow_sections`,
//! not in the test for its file.
//!
//! Before the comparison, names, ids, addresses, sizes, times, terms and Raft indexes are replaced by placeholders; see [`Side::mask`].

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::etcd_tools::Background;
use harness::pb::{AlarmRequest, MemberListRequest, StatusRequest};
use harness::{Kind, Member};

/// Timeout for a command. The slowest command needs a minute.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);

/// Timeout for expected output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// The version that `etcdctl version` prints. It does not depend on the member's version.
const ETCDCTL_VERSION: &str = "3.5.30";

/// One member and the commands that run on it.
struct Side {
    /// Declared before the members, so that the commands are killed first.
    running: BTreeMap<String, Background>,
    process: Member,
    /// A second member, used as the destination of commands that copy data.
    dest: Option<Member>,
    /// The id that the last `lease grant` printed, in hexadecimal.
    lease: String,
    /// Texts to replace in the output, with their placeholders.
    names: Vec<(String, &'static str)>,
}

impl Side {
    async fn start(kind: Kind, section: &Section) -> Side {
        // Use fast password hashes, because every command with a user logs in.
        let mut flags = vec!["--bcrypt-cost=4"];
        if section.lines.iter().any(|l| l.contains("lease grant 0")) {
            // Use a long election timeout, because the lease gets the minimum TTL (1.5 election timeouts) and has to outlive several starts
            // of etcdctl.
            flags.push("--election-timeout=10000");
        }
        match (section.progress, kind.is_etcd()) {
            (false, _) => {}
            // The flag has different names in etcd 3.5 and 3.7.
            (true, true) => flags.push("--experimental-watch-progress-notify-interval=1s"),
            (true, false) => flags.push("--watch-progress-notify-interval=1s"),
        }
        let process = Member::start(kind.clone(), &flags).await;
        let wants_dest = section.lines.iter().any(|l| l.contains("{dest}"));
        let dest = if wants_dest { Some(Member::start(kind, &[]).await) } else { None };
        let mut names = Vec::new();
        for (process, address, name) in [(Some(&process), "URL", "NAME"), (dest.as_ref(), "DEST-URL", "DEST-NAME")] {
            let Some(process) = process else { continue };
            names.push((process.url(), address));
            names.push((process.url().replace("http://", ""), address));
            names.push((format!("http://127.0.0.1:{}", process.peer_port), "PEER-URL"));
            names.push((process.name.clone(), name));
            names.push((process.scratch().display().to_string(), "TMP"));
            let mut clients = process.clients().await;
            let members = clients.cluster.member_list(MemberListRequest::default()).await.expect("a member list").into_inner();
            let cluster = members.header.expect("a header").cluster_id;
            for (id, name) in [(members.members[0].id, "MEMBER-ID"), (cluster, "CLUSTER-ID")] {
                names.push((id.to_string(), name));
                names.push((format!("{id:x}"), name));
            }
            let version = clients.maintenance.status(StatusRequest {}).await.expect("a status").into_inner().version;
            names.push((version, "VERSION"));
        }
        names.push((ETCDCTL_VERSION.to_owned(), "VERSION"));
        Side { process, dest, lease: String::new(), names, running: BTreeMap::new() }
    }

    fn start_command(&self, line: &str) -> Background {
        let mut command = Command::new(harness::reference().etcdctl);
        command.env_clear().env("ETCDCTL_API", "3").env("PATH", std::env::var_os("PATH").unwrap_or_default());
        if !line.contains("--endpoints") {
            command.arg("--endpoints").arg(self.process.url());
        }
        // The default timeouts are too short for a busy machine. A line may override them, because the last flag wins.
        command.args(["--dial-timeout=60s", "--command-timeout=60s"]);
        let dest = self.dest.as_ref().map_or(String::new(), |d| d.url());
        for word in words(line) {
            let word = word.replace("{lease}", &self.lease).replace("{url}", &self.process.url()).replace("{dest}", &dest);
            let member = self.names.iter().filter(|n| n.1 == "MEMBER-ID").nth(1).map_or("", |n| &n.0);
            command.arg(word.replace("{member}", member).replace("{tmp}", &self.process.scratch().display().to_string()));
        }
        Background::start(&mut command)
    }

    /// Runs a command to completion and returns its output with placeholders.
    async fn run(&mut self, line: &str, input: &str, with_stderr: bool) -> String {
        let mut command = self.start_command(line);
        // A command that reads no input may have exited already.
        let _ = command.write(input);
        command.process.child().stdin.take();
        let status = command.process.exit_within(COMMAND_TIMEOUT).await;
        let status = status.map_or_else(|| format!("timed out after {COMMAND_TIMEOUT:?}"), |status| status.to_string());
        let out = command.printed();
        if let Some(id) = out.strip_prefix("lease ").and_then(|o| o.split_once(" granted")) {
            self.lease = id.0.to_owned();
            self.names.push((id.0.to_owned(), "LEASE"));
            if let Ok(number) = i64::from_str_radix(id.0, 16) {
                self.names.push((number.to_string(), "LEASE"));
            }
        }
        let err = if with_stderr { self.mask(&command.errors()) } else { String::new() };
        format!("{}{err}[{status}]\n", self.mask(&out))
    }

    /// Waits until a background command has printed `lines` lines, stops it and returns them.
    async fn finish(&mut self, name: &str, lines: usize) -> String {
        let running = self.running.remove(name).unwrap_or_else(|| panic!("no command {name} is running"));
        running.wait_for_lines(lines).await;
        self.mask(&running.interrupt())
    }

    /// Replaces everything that differs between any two members.
    fn mask(&self, text: &str) -> String {
        let mut text = text.to_owned();
        let mut names = self.names.clone();
        // Replace longer texts first, because one address may be a prefix of another.
        names.sort_by_key(|n| std::cmp::Reverse(n.0.len()));
        for (name, word) in &names {
            text = text.replace(name.as_str(), word);
        }
        // Fields that hold a size, a time, a term or an index, in JSON, `-w fields` and plain-text output.
        const FIELDS: [&str; 19] = [
            "\"raft_term\":",
            "\"RaftTerm\" : ",
            "\"dbSize\":",
            "\"DBSize\" : ",
            "\"dbSizeInUse\":",
            "\"dbSizeQuota\":",
            "\"DBSizeInUse\" : ",
            "\"raftIndex\":",
            "\"RaftIndex\" : ",
            "\"raftTerm\":",
            "\"raftAppliedIndex\":",
            "\"RaftAppliedIndex\" : ",
            "\"took\":",
            "\"Took\" : ",
            "took = ",
            "took ",
            "remaining(",
            "\"ttl\":",
            "\"TTL\" : ",
        ];
        let mut out = String::new();
        // Drops the client's log lines and progress bars; the last bar may have the next output on its line.
        for line in text.lines().filter(|l| !l.starts_with("{\"level\":")) {
            let verdict = ["PASS:", "FAIL:"].iter().find_map(|verdict| line.find(verdict));
            let mut line = match verdict {
                _ if !line.contains('\r') => line.to_owned(),
                Some(at) => line.split_at(at).1.to_owned(),
                None => continue,
            };
            for field in FIELDS {
                let mut from = 0;
                while let Some(at) = line[from..].find(field).map(|at| from + at + field.len()) {
                    let end = line[at..].find([',', '}', ')', ';', ' ', ']']).map_or(line.len(), |end| at + end);
                    line.replace_range(at..end, "#");
                    from = at;
                }
            }
            // etcd lists the keys of a lease in any order.
            const KEYS: &str = "attached keys([";
            if let Some(at) = line.find(KEYS).map(|at| at + KEYS.len())
                && let Some(end) = line[at..].find("])").map(|end| at + end)
            {
                let mut keys: Vec<&str> = line[at..end].split(' ').collect();
                keys.sort_unstable();
                let keys = keys.join(" ");
                line.replace_range(at..end, &keys);
            }
            out += &plain_table(&line);
            out.push('\n');
        }
        out
    }
}

/// Reduces the output of `check perf` to the first word of each line. Figures and verdicts are dropped, because a slow disk makes the check
/// fail with any server.
fn without_verdict(text: &str) -> String {
    let kept = text.lines().filter(|line| !matches!(*line, "PASS" | "FAIL") && !line.starts_with("[exit status: "));
    let words = kept.map(|line| line.strip_prefix("PASS: ").or_else(|| line.strip_prefix("FAIL: ")).unwrap_or(line));
    words.map(|line| format!("{}\n", line.split(' ').next().unwrap_or(line))).collect()
}

/// Collapses the padding in a table line, and masks the cells of `endpoint status` and `endpoint health` that hold sizes, times, terms and
/// indexes. The two commands are told apart by the number of cells in a row.
fn plain_table(line: &str) -> String {
    let mut line = line.to_owned();
    if line.starts_with(['┌', '├', '└', '│']) {
        while line.contains("──") || line.contains("  ") {
            line = line.replace("──", "─").replace("  ", " ");
        }
    }
    let (separator, first) = if line.starts_with('│') { (" │ ", "│ URL") } else { (", ", "URL, ") };
    if !line.starts_with(first) {
        return line;
    }
    let mut cells: Vec<&str> = line.split(separator).collect();
    match cells.len() {
        // ENDPOINT, ID, VERSION, DB SIZE, IS LEADER, IS LEARNER, RAFT TERM, RAFT INDEX, RAFT APPLIED INDEX, ERRORS
        9.. => [3, 6, 7, 8].into_iter().for_each(|i| cells[i] = "#"),
        // ENDPOINT, HEALTH, TOOK, ERROR
        4 => cells[2] = "#",
        _ => {}
    }
    cells.join(separator)
}

/// Splits a line into words, as a shell does, with `'` and `"`.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let (mut word, mut quote) = (None::<String>, None);
    for c in line.chars() {
        match quote {
            Some(q) if c == q => quote = None,
            Some(_) => word.get_or_insert_default().push(c),
            None if c == '\'' || c == '"' => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            None if c == ' ' => words.extend(word.take()),
            None => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

struct Section {
    title: String,
    lines: Vec<String>,
    progress: bool,
    slow: bool,
}

fn sections(file: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    for line in file.lines().filter(|l| !l.is_empty() && !l.starts_with('#')) {
        if let Some(title) = line.strip_prefix("== ") {
            let (progress, slow) = (title.ends_with("[progress]"), title.ends_with("[slow]"));
            sections.push(Section { title: title.to_owned(), lines: Vec::new(), progress, slow });
        } else {
            sections.last_mut().expect("a file begins with a section").lines.push(line.to_owned());
        }
    }
    sections
}

/// Runs one line on one member and returns the output to compare.
async fn step(side: &mut Side, line: &str, input: &str) -> String {
    let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
    match kind {
        "$" => side.run(rest, input, true).await,
        "$?" => side.run(rest, input, false).await,
        "$%" => without_verdict(&side.run(rest, input, true).await),
        "&" => {
            let (name, words) = rest.split_once(' ').expect("& name words");
            let mut command = side.start_command(words);
            input.lines().for_each(|line| command.write(&format!("{line}\n")).expect("the command reads its input"));
            side.running.insert(name.into(), command);
            String::new()
        }
        "@" => {
            let (name, text) = rest.split_once(' ').expect("@ name text");
            side.running.get_mut(name).expect("the command runs").write(&format!("{text}\n")).expect("the command reads its input");
            String::new()
        }
        "!" => {
            let (name, lines) = rest.split_once(' ').expect("! name lines");
            side.finish(name, lines.parse().expect("a number of lines")).await
        }
        "?" => {
            let deadline = Instant::now() + OUTPUT_TIMEOUT;
            while Instant::now() < deadline {
                let printed = side.run(rest, input, false).await;
                if printed.lines().count() > 1 {
                    return String::new();
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            panic!("{line} printed nothing within {OUTPUT_TIMEOUT:?}")
        }
        ">" => {
            assert_eq!(rest, "alarm nospace", "unknown step");
            let mut clients = side.process.clients().await;
            let own = clients.cluster.member_list(MemberListRequest::default()).await.expect("a member list").into_inner().members[0].id;
            clients.maintenance.alarm(AlarmRequest { action: 1, alarm: 1, member_id: own }).await.expect("an alarm");
            String::new()
        }
        _ => panic!("unknown line {line:?}"),
    }
}

/// Runs either the slow sections of a file or its remaining sections.
async fn run_file(name: &str, file: &str, slow: bool) {
    let reference = harness::reference();
    let subject = Kind::subject();
    let verbose = std::env::var_os("QUORATE_ETCDCTL_PRINT").is_some();
    let mut commands = 0;
    for section in sections(file).into_iter().filter(|section| section.slow == slow) {
        let mut expected = Side::start(Kind::Etcd(reference.etcd.clone()), &section).await;
        let mut found = Side::start(subject.clone(), &section).await;
        let mut lines = section.lines.iter().peekable();
        while let Some(line) = lines.next() {
            let mut input = String::new();
            while let Some(more) = lines.next_if(|l| *l == "<" || l.starts_with("< ")) {
                input += more.strip_prefix("< ").unwrap_or("");
                input.push('\n');
            }
            let etcd = step(&mut expected, line, &input).await;
            let ours = step(&mut found, line, &input).await;
            if verbose {
                println!("{line}\n{etcd}");
            }
            assert!(etcd == ours, "{name}, {}\n{line}\nETCD:\n{etcd}\nFOUND:\n{ours}", section.title);
            commands += 1;
        }
    }
    println!("{name}: {commands} steps, no differences");
}

/// Generates a test for each file, and one for the slow sections of all files.
macro_rules! files {
    ($($name:ident)*) => {
        $(#[tokio::test]
        #[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
        async fn $name() {
            run_file(stringify!($name), include_str!(concat!("etcdctl/", stringify!($name), ".txt")), false).await
        })*

        #[tokio::test]
        #[ignore = "needs etcd: set QUORATE_REFERENCE_DIR; takes a minute"]
        async fn slow_sections() {
            for (name, file) in [$((stringify!($name), include_str!(concat!("etcdctl/", stringify!($name), ".txt")))),*] {
                run_file(name, file, true).await;
            }
        }
    };
}

files! { auth kv txn watch lease cluster maintenance }
