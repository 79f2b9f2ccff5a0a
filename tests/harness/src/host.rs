//! A member's machine, represented by a thread.
//!
//! Namespaces and seccomp filters belong to a thread, and the processes and sockets that it creates inherit them. Each member therefore has
//! a thread that sets up its environment once and then runs jobs in it. The rest of the test process is unaffected.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

use crate::system::enter_new_namespaces;

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the thread, which exits when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Host {
    jobs: mpsc::Sender<Job>,
}

impl Host {
    /// A host that shares the network and the mounts of the test process.
    pub fn shared() -> Host {
        let (jobs, queue) = mpsc::channel::<Job>();
        std::thread::spawn(move || queue.into_iter().for_each(|job| job()));
        Host { jobs }
    }

    /// A host with its own network and mount namespaces.
    pub fn isolated() -> Host {
        let host = Host::shared();
        host.run(enter_new_namespaces)
            .unwrap_or_else(|error| panic!("failed to create network and mount namespaces, which needs root: {error}"));
        host.exec("mount", ["--make-rprivate", "/"]);
        host.exec("ip", ["link", "set", "lo", "up"]);
        host
    }

    /// Runs `job` on the host's thread and waits for its result.
    pub fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = mpsc::channel();
        self.jobs.send(Box::new(move || drop(sender.send(job())))).expect("the host's thread is running");
        result.recv().expect("the job does not panic")
    }

    /// Runs a tool on the host, and panics if it is missing or fails.
    pub fn exec(&self, tool: &str, args: impl IntoIterator<Item = impl AsRef<OsStr>>) {
        let mut command = Command::new(tool);
        command.args(args);
        self.run(move || crate::try_run(&mut command)).unwrap_or_else(|stderr| panic!("{tool} failed: {stderr}"));
    }

    /// Replaces the directory `to` with a copy of `from`.
    pub fn copy_dir(&self, from: &Path, to: &Path) {
        self.exec("rm", [Path::new("-rf"), to]);
        self.exec("cp", [Path::new("-aT"), Path::new("--sparse=always"), from, to]);
    }
}
