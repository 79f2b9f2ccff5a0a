//! The benchmark's rows. Each has a name for `--rows`, a [`Work`] and a number of clients.

/// The operation that each client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Put a random key.
    Put,
    /// Get a random key.
    Get { serializable: bool },
    /// Get consecutive keys, linearizably, starting at a random key.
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
        }
    }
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

const fn row(name: &'static str, title: &'static str, work: Work, clients: usize) -> Row {
    Row { name, title, work, clients, target: Target::All }
}

const LINEARIZABLE: Work = Work::Get { serializable: false };
const SERIALIZABLE: Work = Work::Get { serializable: true };

/// The main rows, each of which runs a load for several seconds.
pub const ROWS: &[Row] = &[
    row("put-1", "put, 1 client", Work::Put, 1),
    row("put-64", "put, 64 clients", Work::Put, 64),
    row("put-256", "put, 256 clients", Work::Put, 256),
    row("put-1000", "put, 1000 clients", Work::Put, 1000),
    row("get-1", "linearizable get, 1 client", LINEARIZABLE, 1),
    row("get-64", "linearizable get, 64 clients", LINEARIZABLE, 64),
    row("get-1000", "linearizable get, 1000 clients", LINEARIZABLE, 1000),
    row("sget-1", "serializable get, 1 client", SERIALIZABLE, 1),
    row("sget-64", "serializable get, 64 clients", SERIALIZABLE, 64),
    row("sget-1000", "serializable get, 1000 clients", SERIALIZABLE, 1000),
    row("range-1", "range of 1000 keys, 1 stream", Work::Range, 1),
    row("range-16", "range of 1000 keys, 16 streams", Work::Range, 16),
    row("keepalive-64", "lease keep-alive, 64 streams", Work::KeepAlive, 64),
    row("keepalive-1000", "lease keep-alive, 1000 streams", Work::KeepAlive, 1000),
    row("lease-64", "lease grant and revoke, 64 clients", Work::GrantRevoke, 64),
    row("txn-64", "txn (compare, put, get), 64 clients", Work::Txn, 64),
    row("watch-100", "watch fan-out, 100 watchers", Work::FanOut { watchers: 100 }, FAN_OUT_WRITERS),
    row("watch-1000", "watch fan-out, 1000 watchers", Work::FanOut { watchers: 1000 }, FAN_OUT_WRITERS),
    row("mixed-64", "mixed, as a Kubernetes control plane, 64 clients", Work::Mixed, 64),
];

/// The default rows for three members. They replace the [`ROWS`] of the same names.
pub const CLUSTER_ROWS: &[Row] = &[
    row("put-1", "put, 1 client at the leader", Work::Put, 1).at(Target::Leader),
    row("put-1-follower", "put, 1 client at a follower", Work::Put, 1).at(Target::Follower),
    row("put-64", "put, 64 clients", Work::Put, 64),
    row("put-1000", "put, 1000 clients", Work::Put, 1000),
    row("get-1", "linearizable get, 1 client at the leader", LINEARIZABLE, 1).at(Target::Leader),
    row("get-1-follower", "linearizable get, 1 client at a follower", LINEARIZABLE, 1).at(Target::Follower),
    row("get-64", "linearizable get, 64 clients", LINEARIZABLE, 64),
    row("txn-64", "txn (compare, put, get), 64 clients", Work::Txn, 64),
    row("txn-1000", "txn (compare, put, get), 1000 clients", Work::Txn, 1000),
    row("mixed-64", "mixed, as a Kubernetes control plane, 64 clients", Work::Mixed, 64),
];

/// The rows of `--library` for one member. quorate's serializable get is a read of a mirror.
pub const LIBRARY_ROWS: &[Row] = &[
    row("put-1", "put, 1 task", Work::Put, 1),
    row("put-64", "put, 64 tasks", Work::Put, 64),
    row("get-1", "linearizable get, 1 task", LINEARIZABLE, 1),
    row("get-64", "linearizable get, 64 tasks", LINEARIZABLE, 64),
    row("list-1", "list of 100 keys, 1 task", Work::Range, 1),
    row("mirror-1", "get from a mirror (etcd: serializable get), 1 task", SERIALIZABLE, 1),
];

/// The rows of `--library` for three members.
pub const LIBRARY_CLUSTER_ROWS: &[Row] = &[
    row("put-1", "put, 1 task at the leader", Work::Put, 1).at(Target::Leader),
    row("put-1-follower", "put, 1 task at a follower", Work::Put, 1).at(Target::Follower),
    row("put-64", "put, 64 tasks at the leader", Work::Put, 64).at(Target::Leader),
    row("get-1", "linearizable get, 1 task at the leader", LINEARIZABLE, 1).at(Target::Leader),
];

/// The rows of `costs.rs`. They run only if they are named.
pub const COST_ROWS: [&str; 4] = ["costs-compaction", "costs-save", "costs-restore", "costs-join"];

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn rows_are_consistent() {
        for rows in [ROWS, CLUSTER_ROWS, LIBRARY_ROWS, LIBRARY_CLUSTER_ROWS] {
            for row in rows {
                assert_eq!(rows.iter().filter(|other| other.name == row.name).count(), 1, "{} is defined twice", row.name);
            }
        }
        assert_eq!(FAN_OUT_STREAMS * (100 / FAN_OUT_STREAMS), 100);
        assert_eq!(MIXED_STREAMS * (MIXED_WATCHES / MIXED_STREAMS), MIXED_WATCHES);
    }
}
