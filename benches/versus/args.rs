//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use harness::bench::positive;

use crate::member::Side;
use crate::rows::{CLUSTER_ROWS, COST_ROWS, LIBRARY_CLUSTER_ROWS, LIBRARY_ROWS, ROWS, Row};
use crate::sustained::{SOAK, WORKLOADS};
use crate::wire::Result;

/// The pause after loading the keys, before bytes are counted. By then quorate has synced its state and etcd has committed.
const REST: Duration = Duration::from_secs(7);

/// Compares two etcd-compatible servers: A, which is etcd, and B, which is quorate.
#[derive(clap::Parser)]
pub struct Args {
    /// Binary of A
    #[arg(long, required_unless_present_any = ["endpoints_a", "is_library"])]
    etcd: Option<PathBuf>,
    /// Binary of B
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Compare the stores as libraries, called without a socket; needs Go, and no binaries
    #[arg(long = "library", conflicts_with_all = ["etcd", "quorate", "args_a", "args_b", "endpoints_a", "endpoints_b"])]
    pub is_library: bool,
    /// Members on each side, 1 or 3; three members have their own rows
    #[arg(long, default_value_t = 1)]
    pub members: usize,
    /// Extra flags for A, separated by spaces
    #[arg(long, allow_hyphen_values = true)]
    args_a: Option<String>,
    /// Extra flags for B, separated by spaces
    #[arg(long, allow_hyphen_values = true)]
    args_b: Option<String>,
    /// Use the running servers at these comma-separated URLs as A; keys below /versus/ are overwritten and deleted
    #[arg(long, value_delimiter = ',')]
    endpoints_a: Vec<String>,
    /// The same for B
    #[arg(long, value_delimiter = ',')]
    endpoints_b: Vec<String>,
    /// The processes of --endpoints-a, to measure their CPU time, memory and bytes written
    #[arg(long, value_delimiter = ',')]
    pids_a: Vec<u32>,
    /// The same for B
    #[arg(long, value_delimiter = ',')]
    pids_b: Vec<u32>,
    /// Rows by name or by the name's first part, such as put-64,get [default: all]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Rounds, A and B in turn
    #[arg(long, default_value_t = 5, default_value_if("is_quick", "true", "1"), value_parser = positive::<usize>())]
    pub rounds: usize,
    /// Measured time of a round
    #[arg(long = "seconds", value_name = "S", default_value = "3", default_value_if("is_quick", "true", "0.5"), value_parser = seconds)]
    pub measured: Duration,
    /// Keys in the store; ranges of 1000 keys need at least 2000
    #[arg(long, default_value_t = 100_000, default_value_if("is_quick", "true", "10000"))]
    #[arg(value_parser = clap::value_parser!(u64).range(2000..=90_000_000))]
    pub keys: u64,
    /// Length of a value
    #[arg(long, default_value_t = 256, value_parser = RangedU64ValueParser::<usize>::new().range(1..=100_000))]
    pub value_bytes: usize,
    /// Smoke test: one round of half a second with little data; the figures mean nothing
    #[arg(long = "quick")]
    pub is_quick: bool,
    /// Length of a side's run in the rows sustained and soak, which run only if they are named
    #[arg(long = "sustained-seconds", value_name = "S", default_value = "300", value_parser = seconds)]
    #[arg(default_value_if("is_quick", "true", "30"))]
    pub sustained: Duration,
    /// The size of the data in the rows costs, as a fraction of the full size
    #[arg(long, default_value = "1", default_value_if("is_quick", "true", "0.01"), value_parser = fraction)]
    pub scale: f64,
    /// Busy threads beside the rows sustained and soak
    #[arg(long, default_value_t = 0)]
    pub busy: usize,
    /// Connections of the generator
    #[arg(long, default_value_t = 4, value_parser = positive::<usize>())]
    pub connections: usize,
    /// Threads of the generator
    #[arg(long, default_value_t = 1, value_parser = positive::<usize>())]
    pub threads: usize,
    /// Directory for the servers' data; not a tmpfs
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    pub dir: PathBuf,
    /// Directory for the report, as Markdown and JSON, and its plot
    #[arg(long, default_value = "target/versus")]
    pub out: PathBuf,
}

impl Args {
    /// Checks the rules that involve several arguments.
    pub fn check(&self) -> Result<()> {
        if ![1, 3].contains(&self.members) {
            return Err("--members: 1 or 3".into());
        }

        // The costs and the sustained load need members that the harness starts.
        let mut names: Vec<&str> = self.known_rows().map(|row| row.name).collect();
        if !self.is_library && !self.has_endpoints() {
            names.extend(WORKLOADS.iter().chain([&SOAK]).map(|workload| workload.name).chain(COST_ROWS));
        }
        match self.rows.iter().find(|wanted| !names.iter().any(|name| matches(wanted, name))) {
            Some(unknown) => Err(format!("--rows: there is no {unknown}; with these options, the rows are {}", names.join(" ")).into()),
            None => Ok(()),
        }
    }

    /// Side 0 is A, and side 1 is B.
    pub fn side(&self, side: usize) -> Side {
        let (binary, flags, endpoints, pids) = match side {
            0 => (self.etcd.clone().unwrap_or_default(), &self.args_a, &self.endpoints_a, &self.pids_a),
            _ => (self.quorate.clone(), &self.args_b, &self.endpoints_b, &self.pids_b),
        };
        let flags = flags.iter().flat_map(|flags| flags.split_whitespace()).map(String::from).collect();
        Side { binary, flags, endpoints: endpoints.clone(), pids: pids.clone(), disk_bytes: None }
    }

    /// Whether either side is an external server.
    pub fn has_endpoints(&self) -> bool {
        !self.endpoints_a.is_empty() || !self.endpoints_b.is_empty()
    }

    /// Whether `--rows` names a row.
    pub fn wants(&self, name: &str) -> bool {
        self.rows.iter().any(|wanted| matches(wanted, name))
    }

    pub fn wants_costs(&self) -> bool {
        COST_ROWS.iter().any(|name| self.wants(name))
    }

    /// The rows that are measured in rounds: those that `--rows` names, or else the default ones.
    pub fn compared_rows(&self) -> Vec<&'static Row> {
        if self.rows.is_empty() {
            return self.default_rows().iter().collect();
        }
        self.known_rows().filter(|row| self.wants(row.name)).collect()
    }

    /// The pause between loading the keys and a row's first round.
    pub fn rest_before(&self, row: &Row) -> Duration {
        if row.is_read_only() || self.is_quick { Duration::ZERO } else { REST }
    }

    fn default_rows(&self) -> &'static [Row] {
        match (self.is_library, self.members) {
            (true, 1) => LIBRARY_ROWS,
            (true, _) => LIBRARY_CLUSTER_ROWS,
            (false, 1) => ROWS,
            (false, _) => CLUSTER_ROWS,
        }
    }

    /// The default rows. Over gRPC, three members can also run the other rows of a single member.
    fn known_rows(&self) -> impl Iterator<Item = &'static Row> {
        let own = self.default_rows();
        let others = if self.is_library { &[] } else { ROWS };
        own.iter().chain(others.iter().filter(|row| own.iter().all(|own| own.name != row.name)))
    }
}

/// `put` stands for `put-1`, `put-64` and so on.
fn matches(wanted: &str, name: &str) -> bool {
    wanted == name || name.split_once('-').is_some_and(|(family, _)| family == wanted)
}

fn fraction(text: &str) -> Result<f64> {
    let fraction = text.parse()?;
    if fraction > 0.0 && fraction <= 1.0 { Ok(fraction) } else { Err("it must be above 0, and at most 1".into()) }
}

fn seconds(text: &str) -> Result<Duration> {
    let time = Duration::try_from_secs_f64(text.parse()?)?;
    if time < Duration::from_millis(100) { Err("the minimum is 0.1".into()) } else { Ok(time) }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Args> {
        let args: Args = harness::bench::parse("versus", line.split(' ').map(String::from))?;
        args.check().map(|()| args)
    }

    #[test]
    fn valid_arguments_are_parsed() {
        for line in ["--bench", "--help"] {
            assert_eq!(parse(line).err().unwrap().downcast::<clap::Error>().unwrap().exit_code(), 0, "{line} shows the help");
        }
        let args = parse("--etcd etcd --rows put,get-64 --rounds=2 --quick --keys 5000 --bench").unwrap();
        assert!(args.wants("put-1000") && args.wants("get-64") && !args.wants("get-1") && !args.wants("sget-64"));
        assert_eq!((args.rounds, args.keys, args.measured), (2, 5000, Duration::from_millis(500)));
        let three = parse("--etcd etcd --members 3").unwrap();
        assert!(!three.wants("soak"));
        assert!(parse("--etcd etcd --rows sustained").unwrap().wants("sustained-4k"));
        let costs = parse("--etcd etcd --rows costs --scale 0.5").unwrap();
        assert!(costs.wants("costs-save") && !three.wants_costs());
        assert_eq!(costs.scale, 0.5);
        assert_eq!(three.compared_rows().len(), CLUSTER_ROWS.len());
        assert_eq!(parse("--library --rows put").unwrap().compared_rows().len(), 2);
        let args = parse("--endpoints-a http://a:1,http://b:2 --pids-a 7,8 --args-b --threads=2").unwrap();
        assert_eq!((args.side(0).endpoints.len(), args.side(0).pids.len()), (2, 2));
        assert_eq!(args.side(1).flags, ["--threads=2"]);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "--etcd",
            "--etcd x --rows putt",
            "--etcd x --rounds 0",
            "--etcd x --keys 10",
            "--etcd x --members 2",
            "--etcd x --rows put-1-follower",
            "--endpoints-a http://a:1 --rows costs",
            "--etcd x --seconds -1",
            "--library --etcd x",
            "--library --rows sustained",
            "--etcd x --scale 0",
            "--etcd x --what 1",
            "--etcd x --keys many",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
