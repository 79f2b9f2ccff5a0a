//! One run of a workload in the child process, and its checks:
//!
//! - Nothing panics, in any thread.
//! - A call fails only with the true cause, or with an error that asks for a retry.
//! - After each fault all members accept writes again, and remove their temporary files.
//! - No acknowledged write is lost.
//! - In the end the process has no more threads, descriptors and tasks than before.

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use harness::eventually;
use harness::shortages::{Injector, Progress};
use quorate::{Client, Error, ErrorKind};
use tokio::time::{sleep, timeout};

/// The timeout of a phase, and of each wait.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A put that hangs is given up after this, so that the next one can show the recovery.
const PUT_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a phase goes on after its operation, for a point in the work that the members do in the background.
const SETTLE_TIME: Duration = Duration::from_millis(1200);

/// Parts of the names of files that must not stay.
const TEMPORARY: [&str; 8] = [".new", ".tmp", ".keep", ".generating", "incoming-", "unfinished", "trash", "damaged"];

pub struct Trial {
    injector: Injector,
    /// Ports that are free for the workload.
    pub ports: Vec<u16>,
    next_key: Cell<u64>,
    /// The key and the length of the value of each acknowledged write.
    acknowledged: RefCell<Vec<(String, usize)>>,
}

impl Trial {
    /// Runs a workload on a thread of its own, whose name and stack are the same in each run.
    pub fn run(injector: Injector, workload: impl AsyncFnOnce(&Trial) + Send + 'static) {
        tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
        std::panic::set_hook(Box::new(|panic| {
            eprintln!("{:?} {panic}", std::thread::current().name());
            // Even a panic that would be caught fails the run, and the log ends with it.
            std::process::exit(1);
        }));

        let host = move || {
            let ports = (0..8).map(|_| harness::ports::free_port()).collect();
            let trial = Trial { injector, ports, next_key: Cell::default(), acknowledged: RefCell::default() };
            tokio::runtime::Builder::new_current_thread().enable_all().thread_name("host-pool").build().unwrap().block_on(async {
                let before = resources();
                workload(&trial).await;
                let are_released = async || if resources() == before { Ok(()) } else { Err(format!("{:?}", resources())) };
                eventually(&format!("threads, descriptors and tasks as before: {before:?}"), TIMEOUT, are_released).await;
            });
        };
        std::thread::Builder::new().name("host".into()).stack_size(16 << 20).spawn(host).unwrap().join().unwrap();
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.injector.dir.join(name)
    }

    /// Whether a later phase has a fault.
    pub fn has_more(&self) -> bool {
        self.injector.has_more()
    }

    pub fn begin(&self, phase: &str) {
        eprintln!("-- {phase}");
        self.injector.begin(phase);
    }

    /// Runs an operation beside writes through `clients`, and ends the phase once its faults are over and all of them are served.
    pub async fn finish(&self, clients: &[Client], operation: impl Future<Output = ()>) {
        let done_at = Cell::new(None);
        let operation = async {
            operation.await;
            done_at.set(Some(Instant::now()));
        };
        let phase = async { tokio::join!(operation, self.write_until_served(clients, &done_at)) };
        assert!(timeout(TIMEOUT, phase).await.is_ok(), "the phase does not end; its operation has ended: {}", done_at.get().is_some());
        self.injector.end();

        // Members that have stopped remove their files at the next start.
        if !clients.is_empty() {
            let is_tidy = async || match leftovers(&self.injector.dir) {
                found if found.is_empty() => Ok(()),
                found => Err(format!("{found:?}")),
            };
            eventually("no temporary files", TIMEOUT, is_tidy).await;
        }
    }

    async fn write_until_served(&self, clients: &[Client], done_at: &Cell<Option<Instant>>) {
        // The number of the last fault after which all clients were served; 0 if the phase has none.
        let mut served = None;
        loop {
            let progress = self.injector.progress();
            let is_settled = |time: Duration| done_at.get().is_some_and(|at| at.elapsed() >= time);
            let is_served = match progress {
                Progress::None => served.is_some(),
                Progress::Pending => served.is_some() && is_settled(SETTLE_TIME),
                Progress::Active => false,
                Progress::Ended { number, .. } => served == Some(number),
            };
            if is_served && is_settled(Duration::ZERO) {
                return;
            }

            if !is_served && self.write_through_all(clients).await {
                served = Some(0);
                // A further fault during the writes starts the time anew.
                if let Progress::Ended { number, at } = progress
                    && matches!(self.injector.progress(), Progress::Ended { number: latest, .. } if latest == number)
                {
                    self.injector.report_recovery(at.elapsed());
                    served = Some(number);
                }
            }
            sleep(if served.is_some() && progress == Progress::None { RETRY_INTERVAL / 10 } else { RETRY_INTERVAL }).await;
        }
    }

    async fn write_through_all(&self, clients: &[Client]) -> bool {
        let puts = clients.iter().map(|client| timeout(PUT_TIMEOUT, self.put(client, 10)));
        let outcomes = futures_util::future::join_all(puts).await;
        outcomes.iter().flatten().filter_map(|put| put.as_ref().err()).for_each(check_error);
        outcomes.iter().all(|outcome| matches!(outcome, Ok(Ok(()))))
    }

    /// Writes a new key, and remembers it if the write is acknowledged.
    pub async fn put(&self, client: &Client, bytes: usize) -> quorate::Result<()> {
        let key = format!("key/{:06}", self.next_key.replace(self.next_key.get() + 1));
        client.key(&key).put(vec![7; bytes]).await?;
        self.acknowledged.borrow_mut().push((key, bytes));
        Ok(())
    }

    /// Checks that each client reads all acknowledged writes.
    pub async fn verify(&self, clients: &[Client]) {
        let acknowledged = self.acknowledged.take();
        for client in clients {
            let all = insist(async || client.range(harness::build::range("key/", "key0")).await).await;
            let found: Vec<_> = all.kvs.iter().map(|kv| kv.decode().unwrap()).collect();
            for (key, bytes) in &acknowledged {
                assert!(found.iter().any(|kv| kv.key == key.as_bytes() && kv.value == vec![7; *bytes]), "{key} is lost");
            }
        }
    }
}

/// Repeats an operation until it succeeds, and checks its errors.
pub async fn insist<T>(mut operation: impl AsyncFnMut() -> quorate::Result<T>) -> T {
    let attempts = async {
        loop {
            match operation().await {
                Ok(value) => return value,
                Err(error) => check_error(&error),
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, attempts).await.expect("the operation succeeds")
}

fn check_error(error: &Error) {
    eprintln!("error: {error}");
    let is_temporary = error.kind().nothing_was_done() || matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::FailedPrecondition);
    let names = |errno: rustix::io::Errno| error.to_string().contains(&std::io::Error::from(errno).to_string());
    let has_true_cause = error.kind() == ErrorKind::Other && (names(rustix::io::Errno::MFILE) || names(rustix::io::Errno::AGAIN));
    // A member that joins cannot tell why its peer does not accept the connection.
    let is_unanswered = matches!(error, Error::Config(text) if text.starts_with("cannot fetch cluster info"));
    assert!(is_temporary || is_unanswered || has_true_cause, "an error without the true cause: {error:?}");
}

/// The process's threads, other than those of sled and of the host's pool; its descriptors; and the tasks of the host's runtime.
fn resources() -> (Vec<String>, usize, usize) {
    let names = fs::read_dir("/proc/self/task").unwrap().filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    let threads = names.filter(|name| !name.starts_with("sled-io") && !name.starts_with("host-pool")).collect();
    (threads, fs::read_dir("/proc/self/fd").unwrap().count(), tokio::runtime::Handle::current().metrics().num_alive_tasks())
}

/// The temporary files below a directory, and the directories of a state beyond its current ones.
fn leftovers(dir: &Path) -> Vec<PathBuf> {
    let paths: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    let with = |part: &'static str| paths.iter().filter(move |path| path.file_name().unwrap().to_string_lossy().contains(part));
    let surplus = ["gen-", "values-"].into_iter().flat_map(|part| with(part).skip(1));
    let below = paths.iter().filter(|path| path.is_dir()).flat_map(|path| leftovers(path));
    TEMPORARY.into_iter().flat_map(with).chain(surplus).cloned().chain(below).collect()
}
