//! The benchmark's rows. Each defines a workload, a number of clients, and performance targets relative to etcd.
//!
//! A row has a name for `--rows`, a [`Work`] and a list of [`Bound`]s. A bound applies to one [`Metric`]: `must` is the requirement, and
//! `aim` is the goal. Most bounds are ratios of server B to server A. Pause bounds compare a server with its own baseline.

/// The operation that each client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Put a random key.
    Put,
    /// Get a random key.
    Get { serializable: bool },
    /// Get 1000 consecutive keys, linearizably, starting at a random key.
    Range,
    /// In one transaction: compare a random key's version, put it, get it.
    Txn,
    /// Put one of [`FAN_OUT_WRITERS`] keys of one prefix and wait until all watchers have received it. Each delivery is an operation.
    FanOut { watchers: usize },
    /// Renew a lease. Each client has its own stream.
    KeepAlive,
    /// Grant a lease and revoke it. The pair counts as one operation.
    GrantRevoke,
    /// 40 % get, 40 % list of 10 keys, 15 % update in a transaction guarded by the last known revision, 5 % starting a watch and cancelling
    /// the oldest watch. There are always [`MIXED_WATCHES`] watches, which together cover every key once.
    Mixed,
    /// Send a put to the null server, which has no store. Measures the transport overhead.
    Null,
    /// Like [`Work::Null`], but with a response as large as that of [`Work::Range`].
    NullRange,
}

/// The number of keys that a range row reads per request.
pub const RANGE_KEYS: u64 = 1000;
/// The number of writers, and so of concurrent puts, in the watch rows.
pub const FAN_OUT_WRITERS: usize = 16;
/// The number of streams that the watchers of a watch row share.
pub const FAN_OUT_STREAMS: usize = 10;
/// The number of open watches in the mixed row.
pub const MIXED_WATCHES: usize = 100;
/// The number of streams that those watches share.
pub const MIXED_STREAMS: usize = 10;
/// The number of keys that each client of the mixed row updates exclusively.
pub const MIXED_OWN_KEYS: u64 = 16;
/// The number of keys that a list request of the mixed row reads.
pub const MIXED_LIST_KEYS: u64 = 10;

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    Throughput,
    P50,
    P99,
    /// The server's CPU time per operation.
    Cpu,
    /// Bytes written per operation.
    Written,
    Memory,
    /// The disk usage of the data directory.
    Disk,
    StartTime,
    /// A server's p99 during an event, divided by its baseline p99.
    Pause,
    /// A server's CPU time for an operation, divided by that for a tenth of the data.
    Growth,
}

impl Metric {
    pub fn title(self) -> &'static str {
        match self {
            Self::Throughput => "operations/s",
            Self::P50 => "p50",
            Self::P99 => "p99",
            Self::Cpu => "server CPU per operation",
            Self::Written => "bytes written per operation",
            Self::Memory => "resident memory",
            Self::Disk => "data directory",
            Self::StartTime => "start to first read",
            Self::Pause => "p99 over p99 at rest",
            Self::Growth => "CPU over CPU for a tenth of the keys",
        }
    }

    /// The JSON key, which includes the unit.
    pub fn key(self) -> &'static str {
        match self {
            Self::Throughput => "operations_per_s",
            Self::P50 => "p50_us",
            Self::P99 => "p99_us",
            Self::Cpu => "server_cpu_us_per_operation",
            Self::Written => "written_bytes_per_operation",
            Self::Memory => "resident_bytes",
            Self::Disk => "disk_bytes",
            Self::StartTime => "start_us",
            Self::Pause => "pause_factor",
            Self::Growth => "growth_factor",
        }
    }

    pub fn higher_is_better(self) -> bool {
        self == Self::Throughput
    }
}

/// The requirement (`must`) and the goal (`aim`) for one metric.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    pub metric: Metric,
    pub must: f64,
    pub aim: f64,
}

/// The members that a row's clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// All members, round-robin, starting with the leader.
    All,
    Leader,
    Follower,
}

/// One benchmark case.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub name: &'static str,
    pub title: &'static str,
    pub work: Work,
    pub clients: usize,
    pub target: Target,
    pub bounds: &'static [Bound],
}

impl Row {
    const fn at(self, target: Target) -> Row {
        Row { target, ..self }
    }

    /// Whether a row leaves the keys unchanged, so that the next row can use the same members.
    pub fn is_read_only(&self) -> bool {
        matches!(self.work, Work::Get { .. } | Work::Range | Work::KeepAlive)
    }
}

const fn throughput(must: f64, aim: f64) -> Bound {
    Bound { metric: Metric::Throughput, must, aim }
}

/// The bound on server CPU time per put.
const PUT_CPU: Bound = Bound { metric: Metric::Cpu, must: 0.45, aim: 0.25 };

const WRITTEN: Bound = Bound { metric: Metric::Written, must: 1.0, aim: 0.5 };

const fn row(name: &'static str, title: &'static str, work: Work, clients: usize, bounds: &'static [Bound]) -> Row {
    Row { name, title, work, clients, target: Target::All, bounds }
}

const LINEARIZABLE: Work = Work::Get { serializable: false };
const SERIALIZABLE: Work = Work::Get { serializable: true };

/// The main rows, each of which runs a load for several seconds.
pub const ROWS: &[Row] = &[
    row("put-1", "put, 1 client", Work::Put, 1, &[throughput(1.4, 2.0)]),
    row(
        "put-64",
        "put, 64 clients",
        Work::Put,
        64,
        &[throughput(2.6, 3.5), PUT_CPU, Bound { metric: Metric::P99, must: 0.6, aim: 0.3 }, WRITTEN],
    ),
    row("put-256", "put, 256 clients", Work::Put, 256, &[throughput(1.8, 2.5), PUT_CPU]),
    row("put-1000", "put, 1000 clients", Work::Put, 1000, &[throughput(1.6, 2.2), PUT_CPU]),
    row("get-1", "linearizable get, 1 client", LINEARIZABLE, 1, &[throughput(2.0, 4.0)]),
    row("get-64", "linearizable get, 64 clients", LINEARIZABLE, 64, &[throughput(1.8, 3.0)]),
    row("get-1000", "linearizable get, 1000 clients", LINEARIZABLE, 1000, &[throughput(1.7, 3.0)]),
    row("sget-1", "serializable get, 1 client", SERIALIZABLE, 1, &[throughput(2.0, 4.0)]),
    row("sget-64", "serializable get, 64 clients", SERIALIZABLE, 64, &[throughput(2.0, 3.5)]),
    row("sget-1000", "serializable get, 1000 clients", SERIALIZABLE, 1000, &[throughput(2.0, 3.0)]),
    row("range-1", "range of 1000 keys, 1 stream", Work::Range, 1, &[throughput(3.0, 10.0)]),
    row("range-16", "range of 1000 keys, 16 streams", Work::Range, 16, &[throughput(4.0, 10.0)]),
    row("keepalive-64", "lease keep-alive, 64 streams", Work::KeepAlive, 64, &[throughput(1.2, 3.0)]),
    row("keepalive-1000", "lease keep-alive, 1000 streams", Work::KeepAlive, 1000, &[throughput(1.2, 3.0)]),
    row("lease-64", "lease grant and revoke, 64 clients", Work::GrantRevoke, 64, &[throughput(2.0, 3.0)]),
    row("txn-64", "txn (compare, put, get), 64 clients", Work::Txn, 64, &[throughput(2.2, 3.0)]),
    row("watch-100", "watch fan-out, 100 watchers", Work::FanOut { watchers: 100 }, FAN_OUT_WRITERS, &[throughput(2.0, 5.0)]),
    row("watch-1000", "watch fan-out, 1000 watchers", Work::FanOut { watchers: 1000 }, FAN_OUT_WRITERS, &[throughput(2.0, 5.0)]),
    row("mixed-64", "mixed, as a Kubernetes control plane, 64 clients", Work::Mixed, 64, &[throughput(2.0, 3.0)]),
];

/// The bound on the total CPU time of three members per put.
const CLUSTER_PUT_CPU: Bound = Bound { metric: Metric::Cpu, must: 0.3, aim: 0.2 };

/// The default rows for three members. They replace the [`ROWS`] of the same names.
pub const CLUSTER_ROWS: &[Row] = &[
    row("put-1", "put, 1 client at the leader", Work::Put, 1, &[throughput(1.6, 2.5)]).at(Target::Leader),
    row("put-1-follower", "put, 1 client at a follower", Work::Put, 1, &[throughput(1.6, 2.5)]).at(Target::Follower),
    row("put-64", "put, 64 clients", Work::Put, 64, &[throughput(3.0, 4.0), CLUSTER_PUT_CPU, WRITTEN]),
    row("put-1000", "put, 1000 clients", Work::Put, 1000, &[throughput(3.0, 4.0), CLUSTER_PUT_CPU]),
    row("get-1", "linearizable get, 1 client at the leader", LINEARIZABLE, 1, &[throughput(2.5, 4.0)]).at(Target::Leader),
    row("get-1-follower", "linearizable get, 1 client at a follower", LINEARIZABLE, 1, &[throughput(2.5, 4.0)]).at(Target::Follower),
    row("get-64", "linearizable get, 64 clients", LINEARIZABLE, 64, &[throughput(3.5, 5.0)]),
    row("txn-64", "txn (compare, put, get), 64 clients", Work::Txn, 64, &[throughput(3.0, 4.0)]),
    row("txn-1000", "txn (compare, put, get), 1000 clients", Work::Txn, 1000, &[throughput(3.0, 4.0)]),
    row("mixed-64", "mixed, as a Kubernetes control plane, 64 clients", Work::Mixed, 64, &[throughput(3.0, 5.0)]),
];

/// The rows that run at each simulated round-trip time between three members.
pub const DELAY_ROWS: &[Row] = &[
    row("delay-put-1", "put, 1 client at the leader", Work::Put, 1, &[]).at(Target::Leader),
    row("delay-put-32", "put, 32 clients at the leader", Work::Put, 32, &[]).at(Target::Leader),
    row("delay-put-32-follower", "put, 32 clients at a follower", Work::Put, 32, &[]).at(Target::Follower),
    row("delay-get-32", "linearizable get, 32 clients at the leader", LINEARIZABLE, 32, &[]).at(Target::Leader),
];

/// The row with large values. It runs only at the longest round-trip time.
pub const DELAY_LARGE_ROW: Row = row("delay-large", "put of 100 kB, 32 clients at the leader", Work::Put, 32, &[]).at(Target::Leader);

/// The rows for `Node::client` in an embedded cluster with TLS. Here, [`Target::All`] selects the client node.
pub const NODE_ROWS: &[Row] = &[
    row("nodes-get", "linearizable get at the leader", LINEARIZABLE, 1, &[]).at(Target::Leader),
    row("nodes-get-follower", "linearizable get at a follower", LINEARIZABLE, 1, &[]).at(Target::Follower),
    row("nodes-get-client", "linearizable get at a client node", LINEARIZABLE, 1, &[]),
    row("nodes-put", "put at the leader", Work::Put, 1, &[]).at(Target::Leader),
    row("nodes-put-follower", "put at a follower", Work::Put, 1, &[]).at(Target::Follower),
    row("nodes-put-client", "put at a client node", Work::Put, 1, &[]),
];

/// The rows that measure only the transport, against the null server.
pub const NULL_ROWS: &[Row] = &[
    row("null-1", "put, 1 client", Work::Null, 1, &[]),
    row("null-64", "put, 64 clients", Work::Null, 64, &[]),
    row("null-256", "put, 256 clients", Work::Null, 256, &[]),
    row("null-1000", "put, 1000 clients", Work::Null, 1000, &[]),
    row("null-range-16", "answers as of 1000 keys, 16 streams", Work::NullRange, 16, &[]),
];

/// The rows that compare in-process calls with gRPC calls to the same server.
pub const EMBEDDED_ROWS: &[Row] = &[
    row("embedded-sget", "serializable get in the process, 64 tasks", SERIALIZABLE, 64, &[throughput(10.0, 20.0)]),
    row("embedded-put", "put in the process, 64 tasks", Work::Put, 64, &[throughput(1.5, 2.0)]),
    row("embedded-sget-1", "serializable get in the process, 1 task", SERIALIZABLE, 1, &[]),
    row("embedded-put-1", "put in the process, 1 task", Work::Put, 1, &[]),
];

/// The rows that compare the same program with and without authentication.
pub const USER_ROWS: &[Row] = &[
    row("users-put", "put as a user, 64 clients", Work::Put, 64, &[throughput(0.9, 1.0)]),
    row("users-get", "linearizable get as a user, 64 clients", LINEARIZABLE, 64, &[throughput(0.9, 1.0)]),
];

/// The bounds on memory and startup time with a million keys.
pub const MEMORY: Bound = Bound { metric: Metric::Memory, must: 0.5, aim: 0.3 };
pub const START: Bound = Bound { metric: Metric::StartTime, must: 0.4, aim: 0.1 };
/// The bound on put p99 during a maintenance event, relative to the baseline.
pub const PAUSE: Bound = Bound { metric: Metric::Pause, must: 2.0, aim: 1.2 };
/// The bound on put p99 during concurrent logins, relative to the baseline.
pub const LOGINS: Bound = Bound { metric: Metric::Pause, must: 1.5, aim: 1.2 };

/// The `--rows` names of the sections that have no [`Row`].
pub const LIMITS: &str = "limits";
pub const MEMORY_AND_START: &str = "memory";
pub const PAUSES: [&str; 4] = ["pause-compaction", "pause-defragmentation", "pause-snapshot", "pause-logins"];

/// The rows of `proxy.rs`.
pub const PROXY_ROWS: [&str; 3] = ["proxy-watches", "proxy-leases", "proxy-mirror"];

/// The rows of `costs.rs`, and [`BASELINE`]. They run only if they are named.
pub const COST_ROWS: [&str; 12] = [
    "costs-resume",
    "costs-compaction",
    "costs-hash",
    "costs-list",
    "costs-save",
    "costs-restore",
    "costs-join",
    "costs-handshake",
    "costs-pages",
    "costs-puts-4k",
    "costs-puts-100k",
    BASELINE,
];

/// Compares the second server with an earlier build of it, in these rows and with this bound.
pub const BASELINE: &str = "costs-baseline";
pub const BASELINE_ROWS: [&str; 4] = ["put-1", "put-64", "get-1", "get-64"];
pub const BASELINE_BOUNDS: &[Bound] = &[Bound { metric: Metric::Throughput, must: 0.97, aim: 1.2 }];

/// The default rows of `--growth`.
pub const GROWTH_ROWS: &[&str] = &["put-64", "get-64", "sget-64", "range-16", "txn-64", "mixed-64"];

/// The default rows of `--server-threads`.
pub const SCALING_ROWS: &[&str] = &["get-64", "get-1000", "sget-64", "sget-1000", "put-64", "put-1000"];

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn rows_are_consistent() {
        let rows = || ROWS.iter().chain(EMBEDDED_ROWS).chain(USER_ROWS);
        for row in rows() {
            assert_eq!(rows().filter(|other| other.name == row.name).count(), 1, "{} is defined twice", row.name);
            for bound in row.bounds {
                assert!(bound.metric.higher_is_better() == (bound.aim > bound.must), "{}: `aim` is weaker than `must`", row.name);
            }
        }
        assert!(GROWTH_ROWS.iter().chain(SCALING_ROWS).all(|name| ROWS.iter().any(|row| row.name == *name)));
        assert_eq!(FAN_OUT_STREAMS * (100 / FAN_OUT_STREAMS), 100);
        assert_eq!(MIXED_STREAMS * (MIXED_WATCHES / MIXED_STREAMS), MIXED_WATCHES);
    }
}
