//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use crate::rows::{ROWS, Row};

pub const USAGE: &str = "\
usage: cargo bench --bench failover -- --etcd PATH [options]

  --etcd PATH       the etcd to compare with
  --quorate PATH    the quorate to measure [this package's binary]
  --rows NAMES      comma-separated rows; a prefix selects all rows that start with it [all]
  --rounds N        measurements of each row and binary [3]
  --jobs N          concurrent clusters, for the rows that mostly wait [4]
  --limit SECONDS   stop waiting for a write after this long [20]
  --heartbeat MS    heartbeat interval of both [100]
  --election MS     election timeout of both [1000]
  --dir DIR         directory for the members' data; not a tmpfs [below target]

rows:";

pub struct Args {
    /// The paths of the quorate and etcd binaries, in that order.
    pub binaries: [PathBuf; 2],
    pub rows: Vec<&'static Row>,
    pub rounds: usize,
    pub jobs: usize,
    pub limit: Duration,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub dir: PathBuf,
}

impl Args {
    /// Returns `None` for `--help` and for no arguments, because a plain `cargo bench` runs every bench target.
    pub fn parse(words: impl Iterator<Item = String>) -> Result<Option<Args>, String> {
        let words: Vec<_> = words.filter(|word| word != "--bench").collect();
        if words.is_empty() || words.iter().any(|word| word == "--help") {
            return Ok(None);
        }
        let mut args = Args {
            binaries: [option_env!("CARGO_BIN_EXE_quorate").unwrap_or_default().into(), PathBuf::new()],
            rows: ROWS.iter().collect(),
            rounds: 3,
            jobs: 4,
            limit: Duration::from_secs(20),
            heartbeat_ms: 100,
            election_ms: 1000,
            dir: env!("CARGO_TARGET_TMPDIR").into(),
        };
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let option = word.split_once('=').or_else(|| Some((word, words.next()?)));
            let (name, value) = option.ok_or_else(|| format!("{word} is unknown or has no value"))?;
            let number =
                || value.parse().ok().filter(|&number: &u64| number > 0).ok_or(format!("{name}: {value} is not a positive number"));
            match name {
                "--quorate" => args.binaries[0] = value.into(),
                "--etcd" => args.binaries[1] = value.into(),
                "--rows" => args.rows = select_rows(value)?,
                "--rounds" => args.rounds = number()? as usize,
                "--jobs" => args.jobs = number()? as usize,
                "--limit" => args.limit = Duration::from_secs(number()?),
                "--heartbeat" => args.heartbeat_ms = number()?,
                "--election" => args.election_ms = number()?,
                "--dir" => args.dir = value.into(),
                _ => return Err(format!("{name} is unknown")),
            }
        }
        match args.binaries.iter().position(|binary| binary.as_os_str().is_empty()) {
            Some(side) => Err(format!("{} is required", ["--quorate", "--etcd"][side])),
            None => Ok(Some(args)),
        }
    }
}

fn select_rows(prefixes: &str) -> Result<Vec<&'static Row>, String> {
    if let Some(unknown) = prefixes.split(',').find(|prefix| !ROWS.iter().any(|row| row.name.starts_with(prefix))) {
        return Err(format!("--rows: no row starts with {unknown}"));
    }
    Ok(ROWS.iter().filter(|row| prefixes.split(',').any(|prefix| row.name.starts_with(prefix))).collect())
}
