//! Shortages of descriptors and threads, and interrupted calls, in a child process.
//!
//! A seccomp filter suspends each call of the child that can fail with EMFILE, EAGAIN or EINTR. The child divides its workload into
//! phases, and announces them through its [`Injector`]. A [survey](survey) records the calls of each phase. A [run](run) then fails some of
//! them, one after the other: once, or together with all calls that can return the same error during [`DURATION`].
//!
//! Threads make their calls in a different order each time, so a call is identified by its [`Site`] instead of its number.

use std::cell::LazyCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use crate::host::Host;
use crate::system::{Call, Listener};
use crate::{Home, Process, lock, log_tail, read_log};

/// The length of a lasting shortage: two election timeouts.
pub const DURATION: Duration = Duration::from_secs(2);

/// The delay of an interrupted call. Its caller repeats it at once, and would otherwise spin.
const INTERRUPT_DELAY: Duration = Duration::from_millis(20);

/// The variable with the child's directory, and the start of each of its requests to the parent.
const DIRECTORY: &str = "QUORATE_SHORTAGE_DIR";
const REQUEST: &str = "injector: ";

/// An injected error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Descriptors,
    Threads,
    Interrupt,
}

impl Fault {
    fn errno(self) -> i32 {
        match self {
            Fault::Descriptors => libc::EMFILE,
            Fault::Threads => libc::EAGAIN,
            Fault::Interrupt => libc::EINTR,
        }
    }
}

/// The identity of a call. Numbers and ids in names are replaced by `#`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    pub thread: String,
    pub call: &'static str,
    /// The end of the path, if the call is on a file of the workload.
    pub file: String,
    /// The stack pointer's offset in its page. Stacks begin at a page, so this tells the chains of callers apart. 0 matches any.
    pub stack: u64,
}

/// The first call from a site during a phase, and how it fails.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    pub phase: String,
    pub fault: Fault,
    pub site: Site,
    pub is_lasting: bool,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Point { phase, fault, site: Site { thread, call, file, stack }, is_lasting } = self;
        write!(f, "{phase} {fault:?} {} {thread} {call}({file})@{stack:x}", if *is_lasting { "lasting" } else { "once" })
    }
}

/// The result of a run.
pub struct Outcome {
    /// The end of the child's log, if the child has failed.
    pub failure: Option<String>,
    /// The points that were reached.
    pub injected: Vec<Point>,
    /// The longest time that the child has [reported](Injector::report_recovery).
    pub recovery: Duration,
    /// The point after which that was.
    pub slowest: Option<Point>,
}

/// Runs the test `test` of this program without a fault, and returns the points of its workload, in the order of their first calls.
///
/// # Panics
///
/// If the workload fails.
pub fn survey(test: &str) -> Vec<Point> {
    let (outcome, found) = run_child(test, Vec::new(), true);
    assert!(outcome.failure.is_none(), "the workload fails without a fault:\n{}", outcome.failure.unwrap_or_default());
    found
}

/// Runs the test `test` of this program with these points. A point that is passed during another's fault does not count as reached.
pub fn run(test: &str, points: &[Point]) -> Outcome {
    run_child(test, points.to_vec(), false).0
}

#[derive(Default)]
struct State {
    dir: PathBuf,
    /// The points of the phases that have not begun.
    planned: Vec<Point>,
    phase: Option<String>,
    /// The points of the current phase that have not been reached.
    armed: Vec<Point>,
    /// The last fault of the current phase, and its end.
    fault: Option<(Fault, Instant)>,
    injected: Vec<Point>,
    recovery: Duration,
    slowest: Option<Point>,
    is_survey: bool,
    found: Vec<Point>,
    known: BTreeSet<Point>,
}

fn run_child(test: &str, planned: Vec<Point>, is_survey: bool) -> (Outcome, Vec<Point>) {
    // On a disk, the runs would mostly fill segments with zeros.
    let home = Home::in_memory("shortage");
    let dir = home.path().canonicalize().expect("the directory exists").join("data");
    let log = home.path().join("log");
    fs::create_dir(&dir).expect("the directory is writable");

    let host = Host::shared();
    let listener = host.run(Listener::install_for_shortages);
    let listener = listener.unwrap_or_else(|error| panic!("failed to install a seccomp listener, which needs Linux 5.19: {error}"));
    let state = Arc::new(Mutex::new(State { dir: dir.clone(), planned, is_survey, ..State::default() }));
    let supervised = Arc::downgrade(&state);
    std::thread::spawn(move || supervise(&listener, &supervised));

    let mut command = Process::command(&std::env::current_exe().expect("the test binary has a path"));
    command.args([test, "--exact", "--include-ignored", "--nocapture"]).env(DIRECTORY, dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log).expect("the directory is writable"));
    let mut child = host.run(move || Process::start(&mut command));

    let mut replies = child.child().stdin.take().expect("it is a pipe");
    let mut has_passed = false;
    for line in BufReader::new(child.child().stdout.take().expect("it is a pipe")).lines().map_while(Result::ok) {
        has_passed |= line.contains(" 1 passed;");
        if let Some((_, request)) = line.split_once(REQUEST) {
            let reply = lock(&state).answer(request);
            let _ = writeln!(replies, "{reply}");
        }
    }

    let failure = (!(child.wait().success() && has_passed)).then(|| log_tail(&read_log(&log)));
    let State { injected, recovery, slowest, found, .. } = std::mem::take(&mut *lock(&state));
    (Outcome { failure, injected, recovery, slowest }, found)
}

fn supervise(listener: &Listener, state: &Weak<Mutex<State>>) {
    let mut interrupted: VecDeque<(Instant, Call)> = VecDeque::new();
    while let Some(state) = state.upgrade() {
        if let Some(call) = listener.receive(if interrupted.is_empty() { 10 * INTERRUPT_DELAY } else { INTERRUPT_DELAY }) {
            match lock(&state).fault_for(&call) {
                None => listener.resume(&call),
                Some(Fault::Interrupt) => interrupted.push_back((Instant::now(), call)),
                Some(fault) => listener.fail(&call, fault.errno()),
            }
        }
        while let Some((_, call)) = interrupted.pop_front_if(|(since, _)| since.elapsed() >= INTERRUPT_DELAY) {
            listener.fail(&call, Fault::Interrupt.errno());
        }
    }
}

impl State {
    /// Handles a request of the [`Injector`].
    fn answer(&mut self, request: &str) -> String {
        match request.split_once(' ').unwrap_or((request, "")) {
            ("begin", phase) => {
                self.phase = Some(phase.to_owned());
                self.armed = self.planned.extract_if(.., |point| point.phase == phase).collect();
                self.fault = None;
            }
            ("end", _) => self.phase = None,
            ("recovered", ms) => {
                let time = Duration::from_millis(ms.parse().expect("it is a number"));
                if time > self.recovery {
                    self.recovery = time;
                    self.slowest = self.injected.last().cloned();
                }
            }
            ("more", _) => return (self.is_survey || !self.planned.is_empty()).to_string(),
            _ => {}
        }
        match self.fault.map(|(_, end)| Instant::now().checked_duration_since(end)) {
            None if self.is_survey || !self.armed.is_empty() => "pending".into(),
            None => "none".into(),
            Some(None) => "active".into(),
            Some(Some(since)) => format!("{} {}", self.injected.len(), since.as_millis()),
        }
    }

    /// Decides whether a call fails.
    fn fault_for(&mut self, call: &Call) -> Option<Fault> {
        let phase = self.phase.as_ref()?;
        if self.is_survey {
            for fault in [Fault::Descriptors, Fault::Threads, Fault::Interrupt] {
                if self.can_fail(call, fault) {
                    let point = Point { phase: phase.clone(), fault, site: self.site(call), is_lasting: false };
                    if self.known.insert(point.clone()) {
                        self.found.push(point);
                    }
                }
            }
            return None;
        }

        if let Some((fault, _)) = self.fault.filter(|(_, end)| Instant::now() < *end) {
            return self.can_fail(call, fault).then_some(fault);
        }

        // Finding the site is the expensive part.
        let site = LazyCell::new(|| self.site(call));
        let is_reached = |point: &Point| {
            point.site.call == name_of(call)
                && self.can_fail(call, point.fault)
                && point.site == Site { stack: if point.site.stack == 0 { 0 } else { site.stack }, ..Site::clone(&site) }
        };
        let reached = self.armed.iter().position(is_reached)?;
        drop(site);

        let point = self.armed.remove(reached);
        let fault = point.fault;
        self.fault = Some((fault, Instant::now() + if point.is_lasting { DURATION } else { Duration::ZERO }));
        self.injected.push(point);
        Some(fault)
    }

    /// Whether the kernel could fail the call in this way. Only the workload's own files are interrupted: calls on the others never sleep.
    fn can_fail(&self, call: &Call, fault: Fault) -> bool {
        match (call.name, fault) {
            ("clone", fault) => fault == Fault::Threads,
            (_, Fault::Threads) => false,
            ("fcntl", fault) => fault == Fault::Descriptors && call.arguments[1] == libc::F_DUPFD_CLOEXEC as u64,
            ("socket" | "socketpair" | "epoll_create" | "eventfd" | "pipe" | "memfd_create", fault) => fault == Fault::Descriptors,
            ("accept", _) | ("open" | "openat", Fault::Descriptors) => true,
            (_, Fault::Descriptors) => false,
            (_, Fault::Interrupt) => path_of(call).is_some_and(|path| path.starts_with(&self.dir)),
        }
    }

    fn site(&self, call: &Call) -> Site {
        let thread = fs::read_to_string(format!("/proc/{}/comm", call.thread)).unwrap_or_default();
        let path = path_of(call).unwrap_or_default();
        let names: Vec<_> = path.strip_prefix(&self.dir).into_iter().flatten().map(|name| name.to_string_lossy()).collect();
        let file = names[names.len().saturating_sub(2)..].join("/");
        Site { thread: without_numbers(thread.trim()), call: name_of(call), file: without_numbers(&file), stack: stack_offset(call) }
    }
}

/// Tells the opening of a directory apart, because the C library makes that call, and does not repeat it.
fn name_of(call: &Call) -> &'static str {
    if call.name == "openat" && call.arguments[2] & libc::O_DIRECTORY as u64 != 0 { "opendir" } else { call.name }
}

fn path_of(call: &Call) -> Option<PathBuf> {
    let of_descriptor = || fs::read_link(format!("/proc/{}/fd/{}", call.thread, call.arguments[0] as i32)).ok();
    let at = |address: u64| {
        let mut text = [0; 512];
        File::open(format!("/proc/{}/mem", call.thread)).and_then(|memory| memory.read_at(&mut text, address)).ok()?;
        Some(PathBuf::from(std::ffi::CStr::from_bytes_until_nul(&text).ok()?.to_str().ok()?))
    };
    match call.name {
        "open" | "statfs" => at(call.arguments[0]),
        "openat" => Some(of_descriptor().unwrap_or_default().join(at(call.arguments[1])?)),
        "clone" | "socket" | "socketpair" | "accept" | "epoll_create" | "eventfd" | "pipe" | "memfd_create" => None,
        _ => of_descriptor(),
    }
}

fn stack_offset(call: &Call) -> u64 {
    loop {
        // The line ends with the stack pointer and the program counter.
        let line = fs::read_to_string(format!("/proc/{}/syscall", call.thread)).unwrap_or_default();
        if line.starts_with("running") {
            // The thread has yet to fall asleep.
            std::thread::yield_now();
            continue;
        }
        let pointer = line.split_whitespace().rev().nth(1).and_then(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        return pointer.map_or(0, |pointer| pointer % 4096 + 1);
    }
}

/// Replaces each word that has a digit, or is a long hexadecimal number.
fn without_numbers(text: &str) -> String {
    let words = text.as_bytes().chunk_by(|a, b| a.is_ascii_alphanumeric() == b.is_ascii_alphanumeric());
    let is_number = |word: &[u8]| word.iter().any(u8::is_ascii_digit) || (word.len() >= 8 && word.iter().all(u8::is_ascii_hexdigit));
    words.map(|word| if is_number(word) { "#".into() } else { String::from_utf8_lossy(word) }).collect()
}

/// The state of the current phase's faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The phase has none.
    None,
    /// None has begun, or the run is a survey.
    Pending,
    Active,
    /// The latest has ended. `number` counts the faults of the run.
    Ended {
        number: usize,
        at: Instant,
    },
}

/// The child's connection to its parent. It needs no new descriptor, so it works during a shortage.
pub struct Injector {
    /// An empty directory for the workload.
    pub dir: PathBuf,
}

impl Injector {
    /// `None` unless this process is the child of a survey or a run.
    pub fn connect() -> Option<Injector> {
        std::env::var_os(DIRECTORY).map(|dir| Injector { dir: dir.into() })
    }

    pub fn begin(&self, phase: &str) {
        ask(&format!("begin {phase}"));
    }

    /// Ends the phase. No call fails until the next one begins.
    pub fn end(&self) {
        ask("end");
    }

    /// Whether any phase that has not begun is of interest.
    pub fn has_more(&self) -> bool {
        ask("more") == "true"
    }

    pub fn progress(&self) -> Progress {
        match ask("progress").as_str() {
            "none" => Progress::None,
            "pending" => Progress::Pending,
            "active" => Progress::Active,
            ended => {
                let parsed = ended.split_once(' ').and_then(|(number, ms)| Some((number.parse().ok()?, ms.parse().ok()?)));
                let (number, ms) = parsed.expect("the reply has two numbers");
                Progress::Ended { number, at: Instant::now() - Duration::from_millis(ms) }
            }
        }
    }

    /// Reports how long the members took to serve again after a fault.
    pub fn report_recovery(&self, time: Duration) {
        ask(&format!("recovered {}", time.as_millis()));
    }
}

fn ask(request: &str) -> String {
    writeln!(io::stdout(), "{REQUEST}{request}").expect("the parent is running");
    io::stdin().lines().next().and_then(Result::ok).expect("the parent replies")
}
