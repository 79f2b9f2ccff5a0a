//! Syncs and writes that fail with EIO, injected by strace.
//!
//! After a failed fsync the pages look clean but are not on disk, so the member must never retry the fsync. From the failure on, the member
//! acknowledges nothing, logs the reason and exits. After a restart without the fault, all acknowledged data must be present.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::{Home, Member, Process, log_tail, read_log};

use crate::crash::load::{Outcome, Shape};
use crate::crash::trial::Trial;
use crate::crash::{random, setting};

/// The time within which the member must make the system call that is to fail.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An strace attached to a member. It is killed on drop; a traced process continues when its tracer is gone.
struct Fault {
    strace: Process,
    trace: PathBuf,
    stderr_path: PathBuf,
    /// The thread whose calls matter; None for any.
    thread: Option<String>,
}

impl Fault {
    /// Makes these calls fail with EIO in all threads; strace counts the calls of each thread separately. If a thread named `thread`
    /// exists, the fault counts as triggered only when a call of that thread has failed.
    fn inject(member: &Member, home: &Home, inject: &str, thread: Option<&str>) -> Fault {
        let (trace, stderr_path) = (home.path().join("trace"), home.path().join("strace"));
        let _ = std::fs::remove_file(&trace);
        let _ = std::fs::remove_file(&stderr_path);
        let mut command = Command::new("strace");
        command.arg("-f").args(["-p", &member.process().id().to_string()]).arg("-o").arg(&trace);
        let calls = inject.split(':').next().unwrap_or(inject);
        command.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={inject}")]);
        let strace = Process::logged(&mut command, &stderr_path);
        let tasks = std::fs::read_dir(format!("/proc/{}/task", member.process().id())).expect("the member is running");
        let is_target = |task: &std::fs::DirEntry| {
            std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| thread.is_some_and(|thread| name.trim_end() == thread))
        };
        let thread = tasks.flatten().find(is_target).map(|task| task.file_name().to_string_lossy().into_owned());
        Fault { strace, trace, stderr_path, thread }
    }

    fn has_triggered(&self) -> bool {
        let is_target = |line: &str| self.thread.as_ref().is_none_or(|thread| line.split_whitespace().next() == Some(thread));
        read_log(&self.trace).lines().any(|line| line.contains("(INJECTED)") && is_target(line))
    }

    /// Waits until a call has failed. Returns an error if strace does not work here.
    async fn wait_for_trigger(&mut self, member: &mut Member) -> Result<(), String> {
        let begun = Instant::now();
        while !self.has_triggered() && member.exited().is_none() {
            if let Some(status) = self.strace.exit_status()
                && member.exited().is_none()
            {
                return Err(format!("strace: {status}: {}", read_log(&self.stderr_path)));
            }
            assert!(begun.elapsed() < CALL_TIMEOUT, "the member made no such call");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

/// One kind of failure.
struct Kind {
    what: &'static str,
    inject: &'static str,
    /// Whether the member must exit.
    fatal: bool,
    /// Whether the fault affects the log itself, so that the member may acknowledge nothing from then on. The log syncs as part of its
    /// writes, which bypass the page cache; fdatasync syncs the state, whose data is also in the log. A single write may belong to the log
    /// or to the state.
    log: bool,
}

impl Kind {
    const fn log(what: &'static str, inject: &'static str) -> Kind {
        Kind { what, inject, fatal: true, log: true }
    }

    const fn state(what: &'static str, inject: &'static str) -> Kind {
        Kind { what, inject, fatal: true, log: false }
    }
}

const KINDS: [Kind; 6] = [
    Kind::log("every write fails", "pwrite64,pwritev,pwritev2:error=EIO"),
    Kind::state("one write fails, the next would not", "pwrite64,pwritev,pwritev2:error=EIO:when=1"),
    Kind::log("writes fail after a while", "pwrite64,pwritev,pwritev2:error=EIO:when=20+"),
    Kind::state("every sync fails", "fdatasync,fsync:error=EIO"),
    Kind::state("one sync fails, the next would not", "fdatasync,fsync:error=EIO:when=1"),
    Kind { fatal: false, ..Kind::state("sync_file_range, which the store uses as a sync, fails", "sync_file_range:error=EIO") },
];

#[tokio::test]
#[ignore = "needs strace"]
async fn failed_sync_stops_acknowledgements_and_loses_nothing() {
    let mut rng = random();
    let (home, program) = (Home::new("sync"), harness::Kind::subject());
    for kind in &KINDS {
        if program.is_etcd() && !kind.fatal {
            continue; // etcd has no such call.
        }
        let data = home.path().join("data");
        let _ = std::fs::remove_dir_all(&data);
        let mut trial = Trial::start(&home, &data, &[], &mut rng).await;
        for _ in 0..setting("QUORATE_SYNC_ROUNDS", 1, 2) {
            println!("{} ({})", kind.what, kind.inject);
            let shape = Shape { writers: 4, heavy: false, compact: true, defragment: false };
            let load = trial.load(shape).await;
            while load.acknowledged() < 100 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            // Other threads write, too, and their calls may fail first: the state's thread, and the thread that creates the log's files.
            let thread = kind.log.then_some("quorate-log");
            let mut fault = Fault::inject(&trial.member, &home, kind.inject, thread);
            fault.wait_for_trigger(&mut trial.member).await.expect("strace must be permitted to attach to the member");
            let triggered = Instant::now();
            if kind.fatal {
                // The load continues until the member has exited, or reports that it is unhealthy.
                let status = trial.member.wait().await;
                assert!(!status.success(), "{status}, although a sync or write has failed");
                let log = trial.member.recent_log();
                assert!(
                    program.is_etcd() || log.contains("Input/output error") || log.contains("os error 5"),
                    "no reason given:\n{}",
                    log_tail(&log)
                );
            } else {
                tokio::time::sleep(Duration::from_secs(2)).await;
                trial.member.kill();
            }
            drop(fault);
            let round = load.finish().await;
            if kind.log || program.is_etcd() {
                let late = round.entries().find(|entry| entry.sent > triggered && matches!(entry.outcome, Outcome::Done(_)));
                assert!(late.is_none(), "acknowledged after the failure: {late:?}");
            }
            trial.recover(round).await;
        }
        println!("{}", trial.ledger.summary(&format!("sync, {}", kind.what)));
    }
}
