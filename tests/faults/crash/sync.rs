//! Syncs and writes that fail with EIO, injected by strace.
//!
//! After a failed fsync the pages look clean but are not on disk, so the member must never retry the fsync. From the failure on, the member
//! acknowledges nothing, logs the reason and exits. After a restart without the fault, all acknowledged data must be present.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use harness::log_tail;

use crate::crash::kill::start_again;
use crate::crash::ledger::Ledger;
use crate::crash::load::{Load, Outcome, Shape};
use crate::crash::{random, run, setting};
use crate::member::{Home, LIMIT, Member};

/// An strace attached to a member. It detaches on drop.
struct Fault {
    strace: Child,
    trace: PathBuf,
    stderr_path: PathBuf,
    /// The thread whose calls matter; None for any.
    thread: Option<String>,
}

impl Fault {
    /// Makes these calls fail with EIO in all threads; strace counts the calls of each thread separately. If a thread named `thread`
    /// exists, the fault counts as triggered only when a call of that thread has failed.
    fn inject(member: &Member, home: &Home, inject: &str, thread: Option<&str>) -> Result<Fault, String> {
        let (trace, stderr_path) = (home.path().join("trace"), home.path().join("strace"));
        let _ = std::fs::remove_file(&trace);
        let log = File::create(&stderr_path).map_err(|err| err.to_string())?;
        let mut command = Command::new("strace");
        command.arg("-f").args(["-p", &member.pid().as_raw_nonzero().to_string()]).arg("-o").arg(&trace);
        let calls = inject.split(':').next().unwrap_or(inject);
        command.args(["-e", &format!("trace={calls}"), "-e", &format!("inject={inject}")]);
        let strace = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().map_err(|err| format!("strace: {err}"))?;
        let tasks = std::fs::read_dir(format!("/proc/{}/task", member.pid().as_raw_nonzero())).map_err(|err| err.to_string())?;
        let is_target = |task: &std::fs::DirEntry| {
            std::fs::read_to_string(task.path().join("comm")).is_ok_and(|name| thread.is_some_and(|thread| name.trim_end() == thread))
        };
        let thread = tasks.flatten().find(is_target).map(|task| task.file_name().to_string_lossy().into_owned());
        Ok(Fault { strace, trace, stderr_path, thread })
    }

    fn has_triggered(&self) -> bool {
        let trace = std::fs::read(&self.trace).unwrap_or_default();
        let is_target = |line: &str| self.thread.as_ref().is_none_or(|thread| line.split_whitespace().next() == Some(thread));
        String::from_utf8_lossy(&trace).lines().any(|line| line.contains("(INJECTED)") && is_target(line))
    }

    /// Waits until a call has failed. Returns an error if strace does not work here.
    async fn wait_for_trigger(&mut self, member: &mut Member) -> Result<(), String> {
        let begun = Instant::now();
        while !self.has_triggered() && member.exited().is_none() {
            let ended = self.strace.try_wait().expect("failed to wait for strace");
            if let Some(status) = ended
                && member.exited().is_none()
            {
                return Err(format!("strace: {status}: {}", std::fs::read_to_string(&self.stderr_path).unwrap_or_default()));
            }
            assert!(begun.elapsed() < LIMIT, "no such call within {LIMIT:?}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

impl Drop for Fault {
    fn drop(&mut self) {
        // Kill strace, unless it has already exited with the traced process. A traced process continues when its tracer is gone.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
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

#[test]
#[ignore = "needs strace"]
fn failed_sync_stops_acknowledgements_and_loses_nothing() {
    run(async {
        let mut rng = random();
        let (home, program) = (Home::new("sync"), harness::Kind::subject());
        for kind in &KINDS {
            if program.is_etcd() && !kind.fatal {
                continue; // etcd has no such call.
            }
            let mut ledger = Ledger::new();
            let data = home.path().join("data");
            let _ = std::fs::remove_dir_all(&data);
            let mut member = Member::new(&program, home.path(), &data, &[]);
            member.start().await;
            for _ in 0..setting("QUORATE_SYNC_ROUNDS", 1, 2) {
                println!("{} ({})", kind.what, kind.inject);
                let shape = Shape { writers: 4, heavy: false, compact: true, defragment: false };
                let load = Load::start(&member, &ledger, shape, &mut rng).await;
                while load.acknowledged() < 100 {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                // Other threads write, too, and their calls may fail first: the state's thread, and the thread that creates the log's
                // files.
                let thread = kind.log.then_some("quorate-log");
                let mut fault = Fault::inject(&member, &home, kind.inject, thread).expect("strace must be installed");
                fault.wait_for_trigger(&mut member).await.expect("strace must be permitted to attach to the member");
                let triggered = Instant::now();
                if kind.fatal {
                    // The load continues until the member has exited, or reports that it is unhealthy.
                    let status = member.wait().await;
                    assert!(!status.success(), "{status}, although a sync or write has failed");
                    let log = member.log();
                    assert!(
                        program.is_etcd() || log.contains("Input/output error") || log.contains("os error 5"),
                        "no reason given:\n{}",
                        log_tail(&log)
                    );
                } else {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                    member.kill();
                }
                drop(fault);
                let round = load.finish().await;
                if kind.log || program.is_etcd() {
                    let late = round.entries().find(|entry| entry.sent > triggered && matches!(entry.outcome, Outcome::Done(_)));
                    assert!(late.is_none(), "acknowledged after the failure: {late:?}");
                }
                start_again(&mut member, &mut ledger, &mut rng).await;
                ledger.settle(&member, round, &mut rng).await;
            }
            println!("{}", ledger.summary(&format!("sync, {}", kind.what)));
        }
    });
}
