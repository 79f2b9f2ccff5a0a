//! Programs that run to completion.

use std::process::Command;

/// Returns the exit code (-1 after a signal), the standard output and the standard error.
pub fn outcome(command: &mut Command) -> (i32, String, String) {
    let output = command.output().unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
}

/// Returns the standard output, or the standard error if the program fails.
pub fn try_run(command: &mut Command) -> Result<String, String> {
    let (code, stdout, stderr) = outcome(command);
    if code == 0 { Ok(stdout) } else { Err(stderr) }
}

/// Returns the standard output, and panics if the program fails.
pub fn run(command: &mut Command) -> String {
    try_run(command).unwrap_or_else(|stderr| panic!("{command:?} failed: {stderr}"))
}
