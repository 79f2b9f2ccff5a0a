//! The command line.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use harness::bench::positive;

use crate::member::Side;
use crate::rows::{
    CLUSTER_ROWS, COST_ROWS, DELAY_LARGE_ROW, DELAY_ROWS, EMBEDDED_ROWS, LIMITS, MEMORY_AND_START, NODE_ROWS, PAUSES, PROXY_ROWS, ROWS,
    Row, USER_ROWS,
};
use crate::sustained::{SOAK, WORKLOADS};
use crate::wire::Result;

/// Compares two etcd-compatible servers: A, which is etcd, and B, which is quorate.
#[derive(clap::Parser)]
pub struct Args {
    /// Binary of A
    #[arg(long, required_unless_present = "endpoints_a")]
    etcd: Option<PathBuf>,
    /// Binary of B
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// An earlier build of B; without it, the row costs-baseline is skipped
    #[arg(long)]
    pub baseline: Option<PathBuf>,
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
    /// Rows by name or by the name's first part, such as put-64,get,limits [default: all]
    #[arg(long, value_delimiter = ',', value_parser = row_name)]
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
    /// Only measure the main rows with growing numbers of keys and revisions
    #[arg(long)]
    growth: bool,
    /// Numbers of keys; implies --growth [default: 10000,100000,1000000,5000000]
    #[arg(long, value_delimiter = ',')]
    growth_keys: Option<Vec<u64>>,
    /// Numbers of versions of --keys keys; implies --growth [default: 1,10,100]
    #[arg(long, value_delimiter = ',')]
    growth_versions: Option<Vec<u64>>,
    /// Only measure gets and puts with B at these thread counts; needs many --connections
    #[arg(long, value_delimiter = ',', conflicts_with = "endpoints_b")]
    pub server_threads: Vec<usize>,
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
    /// Directory for versus.md, versus.json and the plots
    #[arg(long, default_value = "target/versus")]
    pub out: PathBuf,
}

impl Args {
    /// Checks the rules that involve several arguments.
    pub fn check(&self) -> Result<()> {
        let problem = match self.members {
            0 | 2 | 4.. => "--members: 1 or 3",
            3 if !self.server_threads.is_empty() => "--server-threads: only for a single member",
            1 if self.rows.iter().any(|name| !single_member_names().chain(optional_names()).any(|known| matches(name, known))) => {
                "--rows: some of these need --members 3"
            }
            _ if self.has_endpoints()
                && self
                    .rows
                    .iter()
                    .any(|name| ["costs", "delay", "nodes", "proxy", "sustained", "soak"].iter().any(|own| name.starts_with(own))) =>
            {
                "--rows: costs, delay, nodes, proxy, sustained and soak are for members that the harness starts"
            }
            _ => return Ok(()),
        };
        Err(problem.into())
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

    /// The numbers of keys and of versions at which growth is measured; `None` if this run does not measure growth.
    pub fn growth(&self) -> Option<Vec<(u64, u64)>> {
        let (keys, versions): (&[u64], &[u64]) =
            if self.is_quick { (&[2000, 4000], &[1, 3]) } else { (&[10_000, 100_000, 1_000_000, 5_000_000], &[1, 10, 100]) };
        let by_keys = self.growth_keys.as_deref().unwrap_or(keys).iter().map(|keys| (*keys, 1));
        let versions = self.growth_versions.as_deref().unwrap_or(versions).iter().filter(|versions| **versions > 1);
        let sizes = by_keys.chain(versions.map(|versions| (self.keys, *versions)));
        (self.growth || self.growth_keys.is_some() || self.growth_versions.is_some()).then(|| sizes.collect())
    }

    /// Whether a row or section was selected, or, if none was selected, runs by default with this number of members.
    pub fn wants(&self, name: &str) -> bool {
        match self.members {
            _ if !self.rows.is_empty() => self.rows.iter().any(|wanted| matches(wanted, name)),
            1 => single_member_names().any(|known| known == name),
            _ => cluster_names().any(|known| known == name),
        }
    }

    pub fn wants_costs(&self) -> bool {
        COST_ROWS.iter().any(|name| self.wants(name))
    }

    /// The selected rows of the main comparison.
    pub fn compared_rows(&self) -> Vec<&'static Row> {
        let own = if self.members == 1 { &[] } else { CLUSTER_ROWS };
        let others = ROWS.iter().filter(|row| own.iter().all(|own| own.name != row.name));
        own.iter().chain(others).filter(|row| self.wants(row.name)).collect()
    }

    /// Returns the selected rows, or a section's default rows if none were selected. Rows that write come last, so that the read-only rows
    /// see the reported number of keys.
    pub fn rows_or(&self, usual: &[&str]) -> Vec<&'static Row> {
        let is_wanted = |row: &&Row| if self.rows.is_empty() { usual.contains(&row.name) } else { self.wants(row.name) };
        let mut rows: Vec<&Row> = ROWS.iter().filter(is_wanted).collect();
        rows.sort_by_key(|row| !row.is_read_only());
        rows
    }
}

fn cluster_names() -> impl Iterator<Item = &'static str> {
    CLUSTER_ROWS.iter().chain(DELAY_ROWS).chain([&DELAY_LARGE_ROW]).chain(NODE_ROWS).map(|row| row.name).chain([LIMITS])
}

fn single_member_names() -> impl Iterator<Item = &'static str> {
    ROWS.iter().chain(EMBEDDED_ROWS).chain(USER_ROWS).map(|row| row.name).chain([LIMITS, MEMORY_AND_START]).chain(PAUSES)
}

/// The rows that run only if they are named.
fn optional_names() -> impl Iterator<Item = &'static str> {
    WORKLOADS.iter().chain([&SOAK]).map(|workload| workload.name).chain(PROXY_ROWS).chain(COST_ROWS)
}

/// `put` stands for `put-1`, `put-64` and so on.
fn matches(wanted: &str, name: &str) -> bool {
    wanted == name || name.split_once('-').is_some_and(|(family, _)| family == wanted)
}

fn row_name(name: &str) -> Result<String> {
    let names: BTreeSet<_> = single_member_names().chain(cluster_names()).chain(optional_names()).collect();
    if !names.iter().any(|known| matches(name, known)) {
        return Err(format!("the rows are {}", Vec::from_iter(names).join(" ")).into());
    }
    Ok(name.into())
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
        assert!(costs.wants("costs-puts-4k") && !three.wants("costs-hash"));
        assert_eq!(costs.scale, 0.5);
        assert!(three.wants("delay-put-1") && !three.wants("memory") && three.compared_rows().len() == CLUSTER_ROWS.len());
        let args = parse("--endpoints-a http://a:1,http://b:2 --pids-a 7,8 --growth-keys 3000 --args-b --threads=2").unwrap();
        assert_eq!((args.side(0).endpoints.len(), args.side(0).pids.len()), (2, 2));
        assert_eq!(args.side(1).flags, ["--threads=2"]);
        assert_eq!(args.growth().unwrap(), [(3000, 1), (100_000, 10), (100_000, 100)]);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for line in [
            "--etcd",
            "--etcd x --rows putt",
            "--etcd x --rounds 0",
            "--etcd x --keys 10",
            "--etcd x --members 2",
            "--etcd x --rows delay",
            "--endpoints-a http://a:1 --members 3 --rows nodes",
            "--etcd x --seconds -1",
            "--etcd x --server-threads 2 --members 3",
            "--etcd x --scale 0",
            "--etcd x --what 1",
            "--etcd x --keys many",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
