//! Text output that several commands share.

use std::fmt::Display;
use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

/// Prints a message on standard error. It does not use `eprintln`, which panics if the pipe was closed.
pub fn complain(message: impl Display) {
    let _ = writeln!(std::io::stderr(), "quorate: {message}");
}

/// Prints a command's result. Returns `code`, or a failure if the text is lost. A reader that closes its pipe has read enough.
pub fn print_result(text: &str, code: ExitCode) -> ExitCode {
    let mut out = std::io::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            complain(format_args!("failed to write to standard output: {error}"));
            ExitCode::FAILURE
        }
        _ => code,
    }
}

/// Replaces the control characters in a text from another node, so that they do not reach the terminal.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}

/// Formats a report with a label on each line.
pub fn as_columns(lines: &[(&str, String)]) -> String {
    lines.iter().map(|(name, text)| format!("{name:<12} {text}\n")).collect()
}

/// Formats rows as aligned columns, without a final newline.
pub fn table<const COLUMNS: usize>(head: [&str; COLUMNS], rows: impl Iterator<Item = [String; COLUMNS]>) -> String {
    let cell = |text: String| if text.is_empty() { "-".into() } else { printable(&text) };
    let rows: Vec<_> = [head.map(String::from)].into_iter().chain(rows.map(|row| row.map(cell))).collect();
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line =
        |row: &[String; COLUMNS]| row.iter().zip(widths).map(|(text, width)| format!("{text:width$}")).collect::<Vec<_>>().join("  ");
    rows.iter().map(|row| line(row).trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
