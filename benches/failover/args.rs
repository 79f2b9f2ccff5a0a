//! The command line.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::TypedValueParser;
use harness::bench::positive;

use crate::rows::{ROWS, Row};

/// Measures the longest time without an acknowledged write under each fault. Needs root.
#[derive(clap::Parser)]
#[command(after_help = row_list())]
pub struct Args {
    /// The etcd binary to compare with; etcdctl and etcdutl must be beside it
    #[arg(long)]
    pub etcd: PathBuf,
    /// The quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    pub quorate: PathBuf,
    /// Comma-separated rows; a prefix selects all rows that start with it [default: all]
    #[arg(long, value_delimiter = ',', value_parser = row_prefix)]
    rows: Vec<String>,
    /// Measurements of each row and binary
    #[arg(long, default_value_t = 3, value_parser = positive::<usize>())]
    pub rounds: usize,
    /// Concurrent clusters, for the rows that mostly wait
    #[arg(long, default_value_t = 4, value_parser = positive::<usize>())]
    pub jobs: usize,
    /// Stop waiting for a write after this long
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = positive::<u64>().map(Duration::from_secs))]
    pub limit: Duration,
    /// Heartbeat interval of both binaries
    #[arg(long = "heartbeat", default_value_t = 100, value_parser = positive::<u64>())]
    pub heartbeat_ms: u64,
    /// Election timeout of both binaries
    #[arg(long = "election", default_value_t = 1000, value_parser = positive::<u64>())]
    pub election_ms: u64,
    /// Directory for the members' data; not a tmpfs
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    pub dir: PathBuf,
}

impl Args {
    pub fn binaries(&self) -> [&Path; 2] {
        [&self.quorate, &self.etcd]
    }

    /// The selected rows, in the order of the table.
    pub fn rows(&self) -> impl Iterator<Item = &'static Row> {
        ROWS.iter().filter(|row| self.rows.is_empty() || self.rows.iter().any(|prefix| row.name.starts_with(prefix)))
    }
}

fn row_prefix(prefix: &str) -> Result<String, &'static str> {
    ROWS.iter().any(|row| row.name.starts_with(prefix)).then(|| prefix.into()).ok_or("no row starts with this")
}

fn row_list() -> String {
    ROWS.iter().fold("Rows:".into(), |list, row| format!("{list}\n  {:24} {}", row.name, row.description))
}
