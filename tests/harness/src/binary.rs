//! Identification of the binary under test.

use std::fmt;
use std::path::Path;
use std::process::Command;

/// The product and version that a binary reports.
#[derive(Clone, Debug)]
pub struct Version {
    pub is_quorate: bool,
    pub number: String,
}

impl Version {
    /// Runs `binary --version`.
    pub fn of(binary: &Path) -> Version {
        let output = Command::new(binary).arg("--version").output();
        let output = output.unwrap_or_else(|error| panic!("failed to run {}: {error}", binary.display()));
        let text = String::from_utf8_lossy(&output.stdout);
        // The output of both binaries starts with an etcd version; quorate adds a line with its own version.
        let own_line = text.lines().find(|line| line.starts_with("quorate"));
        let number = own_line.or(text.lines().next()).and_then(|line| line.split_whitespace().last());
        Version { is_quorate: own_line.is_some(), number: number.unwrap_or("unknown").to_owned() }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.is_quorate { "quorate" } else { "etcd" }, self.number)
    }
}
