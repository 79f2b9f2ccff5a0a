//! The test's own process: its settings, and its isolation from other tests.

use std::process::Command;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Set in the process that [`in_own_process`] starts.
const IS_ISOLATED: &str = "QUORATE_TEST_IS_ISOLATED";

/// The number in an environment variable, or `None` if the variable is not set.
pub fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Reruns the calling test alone in a new process, and runs `test` only in that process. This is for tests that observe or change the state
/// of the whole process, such as its threads or its tracing subscriber.
pub async fn in_own_process(test: impl Future<Output = ()>) {
    if std::env::var_os(IS_ISOLATED).is_some() {
        return test.await;
    }
    // The test runner names each test's thread after the test.
    let name = std::thread::current().name().expect("a test's thread has a name").to_owned();
    let mut command = Command::new(std::env::current_exe().expect("the test binary has a path"));
    let output = command.args([&name, "--exact", "--include-ignored"]).env(IS_ISOLATED, "1").output().expect("the test binary starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.contains(" 1 passed;"), "{printed}");
}

/// Runs `work` while the process cannot open any file. Call it [`in_own_process`].
pub fn without_descriptors<T>(work: impl FnOnce() -> T) -> T {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).expect("a limit can be lowered");
    let output = work();
    setrlimit(Resource::Nofile, limit).expect("a soft limit can be restored");
    output
}
