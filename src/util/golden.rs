//! The golden script runner shared by unit tests.
//!
//! A script is a text file under `tests/scripts/<area>/`. A line that begins with `> ` is a command; the lines below it, up
//! to the next command, a comment or an empty line, are the output it must give. Lines that begin with `#` are comments.
//! Run the tests with `UPDATE_SCRIPTS=1` to write the actual output to the files, then review the diff.

use std::fmt::Write;
use std::fs;
use std::path::Path;

/// Runs every script of an area; `new` creates the state for one script's commands.
pub(crate) fn run_scripts<F>(area: &str, new: impl Fn(String) -> F)
where
    F: FnMut(&[&str]) -> String,
{
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(area);
    let mut paths: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    for path in paths {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let script = fs::read_to_string(&path).unwrap();
        let mut run = new(name.clone());
        let mut out = String::new();
        // `out` is the script with each command's actual output in place of its expected output. `skipping` is set within the expected
        // output, whose lines are not copied.
        let mut skipping = false;
        for line in script.lines() {
            if let Some(command) = line.strip_prefix("> ") {
                writeln!(out, "{line}").unwrap();
                let words: Vec<&str> = command.split_whitespace().collect();
                let output = run(&words);
                out.push_str(&output);
                skipping = true;
            } else if line.is_empty() || line.starts_with('#') {
                skipping = false;
                writeln!(out, "{line}").unwrap();
            } else if !skipping {
                writeln!(out, "{line}").unwrap();
            }
        }
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            fs::write(&path, out).unwrap();
        } else {
            assert_eq!(out, script, "{area}/{name}: the left side is the actual output");
        }
    }
}
