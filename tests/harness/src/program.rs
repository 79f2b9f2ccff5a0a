//! The programs that tests run.
//!
//! Many tests compare two members: real etcd, the *reference*, and the program under test, the *subject*. `QUORATE_REFERENCE_DIR` names a
//! directory with `etcd`, `etcdctl` and `etcdutl`. A test that needs them calls [`reference()`] and is marked
//! `#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]`. A test that is also useful without them calls [`optional_reference`].
//!
//! `QUORATE_SUBJECT=etcd` checks the tests themselves: the subject is then a second etcd, so the two must agree everywhere.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The quorate binary under test: the one that `QUORATE_BIN` names, or else the one that Cargo built with the test.
pub fn binary() -> PathBuf {
    let path = std::env::var_os("QUORATE_BIN").or_else(|| std::env::var_os("CARGO_BIN_EXE_quorate"));
    path.expect("run the test through Cargo, or set QUORATE_BIN").into()
}

/// The three binaries of the reference release.
#[derive(Clone)]
pub struct Reference {
    pub etcd: PathBuf,
    pub etcdctl: PathBuf,
    pub etcdutl: PathBuf,
}

/// The reference binaries.
///
/// # Panics
/// When `QUORATE_REFERENCE_DIR` is not set, or the directory does not hold the binaries.
pub fn reference() -> Reference {
    let dir = std::env::var_os("QUORATE_REFERENCE_DIR").expect("set QUORATE_REFERENCE_DIR to a directory with etcd; see .ci/reference");
    let find = |name: &str| {
        let path = Path::new(&dir).join(name);
        assert!(path.is_file(), "QUORATE_REFERENCE_DIR has no {name}: {}", path.display());
        path
    };
    Reference { etcd: find("etcd"), etcdctl: find("etcdctl"), etcdutl: find("etcdutl") }
}

/// The reference binaries if `QUORATE_REFERENCE_DIR` is set, for tests in which the comparison with etcd is optional.
///
/// # Panics
/// When the variable is not set and `CI` is `true`, or the directory does not hold the binaries.
pub fn optional_reference() -> Option<Reference> {
    let is_required = std::env::var("CI").is_ok_and(|v| v == "true");
    (is_required || std::env::var_os("QUORATE_REFERENCE_DIR").is_some()).then(reference)
}

/// The program that a member runs. Tests pass the same flags to etcd and quorate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Etcd(PathBuf),
    Quorate(PathBuf),
    /// `quorate test-server`, which has no directory, and whose member is stopped and started through its control API.
    TestServer(PathBuf),
}

impl Kind {
    /// The program under test: [`binary`], or with `QUORATE_SUBJECT=etcd` the [`reference()`].
    pub fn subject() -> Kind {
        if std::env::var("QUORATE_SUBJECT").is_ok_and(|v| v == "etcd") { Kind::Etcd(reference().etcd) } else { Kind::Quorate(binary()) }
    }

    /// The kind that a binary reports. Panics if the binary cannot run.
    pub fn of(binary: impl Into<PathBuf>) -> Kind {
        let binary = binary.into();
        if Version::of(&binary).is_quorate { Kind::Quorate(binary) } else { Kind::Etcd(binary) }
    }

    pub fn is_etcd(&self) -> bool {
        matches!(self, Kind::Etcd(_))
    }

    pub fn program(&self) -> &Path {
        match self {
            Kind::Etcd(path) | Kind::Quorate(path) | Kind::TestServer(path) => path,
        }
    }
}

/// The product and version that a binary reports.
#[derive(Clone, Debug)]
pub struct Version {
    pub is_quorate: bool,
    pub number: String,
}

impl Version {
    /// Runs `binary --version`.
    pub fn of(binary: &Path) -> Version {
        let (_, text, _) = crate::outcome(Command::new(binary).arg("--version"));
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
