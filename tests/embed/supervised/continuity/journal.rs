//! The reports of all hosts, as lines of JSON in one file. All processes share one machine, and so one clock.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    pub node: usize,
    /// The time before the host made its observation.
    pub at: SystemTime,
    pub report: Report,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The host has not been told that it has lost this lock or leadership.
    Holds {
        name: String,
        token: i64,
        lease: i64,
    },
    /// All handles are current, and belong to this step. The oldest session was created at `oldest_session`.
    Current {
        step: u64,
        oldest_session: SystemTime,
        endpoint: String,
    },
    Stale(String),
    LeaseLost(String),
    /// An acknowledged write is gone, a revision has fallen, or an epoch or a watch has ended, since this time.
    RolledBack {
        subject: String,
        since: SystemTime,
    },
    /// The node has ended for good, and all handles have said so.
    Ended,
    Violation(String),
}

impl Entry {
    /// A single write to a file in append mode keeps the lines of several processes apart.
    pub fn append_to(&self, mut file: &File) {
        file.write_all((serde_json::to_string(self).unwrap() + "\n").as_bytes()).unwrap();
    }
}

/// The period in which a node has reported one lock or leadership.
struct Holding {
    node: usize,
    first: SystemTime,
    last: SystemTime,
}

pub struct Journal {
    reader: BufReader<File>,
    partial_line: String,
    ttl: Duration,
    /// By name, and then by token and lease.
    holdings: BTreeMap<String, BTreeMap<(i64, i64), Holding>>,
    /// The last `Current`, `Stale` or `Ended` of each node.
    pub states: BTreeMap<usize, Entry>,
    /// The time until which each node may lose its leases.
    pub excused_until: BTreeMap<usize, SystemTime>,
    /// The last time at which a store was lost.
    pub restored_at: Option<SystemTime>,
    /// The broken invariants. The run goes on after one, so that it does not hide others.
    pub findings: BTreeSet<String>,
}

impl Journal {
    pub fn create(path: &Path, ttl: Duration) -> Journal {
        Journal {
            reader: BufReader::new(File::create_new(path).unwrap()),
            partial_line: String::new(),
            ttl,
            holdings: BTreeMap::new(),
            states: BTreeMap::new(),
            excused_until: BTreeMap::new(),
            restored_at: None,
            findings: BTreeSet::new(),
        }
    }

    pub fn add_finding(&mut self, finding: String) {
        if self.findings.insert(finding.clone()) {
            println!("  FINDING: {finding}");
        }
    }

    /// Reads and checks the new reports.
    pub fn check(&mut self) {
        while self.reader.read_line(&mut self.partial_line).unwrap() > 0 && self.partial_line.ends_with('\n') {
            let entry = serde_json::from_str(&std::mem::take(&mut self.partial_line)).unwrap();
            if let Some(finding) = self.check_entry(entry) {
                self.add_finding(finding);
            }
        }
    }

    fn check_entry(&mut self, entry: Entry) -> Option<String> {
        let Entry { node, at, .. } = entry;
        match entry.report {
            Report::Holds { name, token, lease } => {
                let holdings = self.holdings.entry(name.clone()).or_default();
                holdings.entry((token, lease)).or_insert(Holding { node, first: at, last: at }).last = at;
                self.check_exclusion(&name, (token, lease))
            }
            Report::Current { .. } | Report::Stale(_) | Report::Ended => {
                self.states.insert(node, entry);
                None
            }
            Report::LeaseLost(holder) => {
                (self.excused_until.get(&node) < Some(&at)).then(|| format!("the healthy n{node} has lost {holder} at {at:?}"))
            }
            Report::RolledBack { subject, since } => {
                (self.restored_at < Some(since)).then(|| format!("n{node}: {subject} went back or ended without a restore at {at:?}"))
            }
            Report::Violation(text) => Some(format!("n{node}: {text}")),
        }
    }

    /// Two holders never overlap. Only a restore can take a lock away without warning, and its holder must be told within the TTL.
    fn check_exclusion(&self, name: &str, id: (i64, i64)) -> Option<String> {
        let holdings = &self.holdings[name];
        let own = &holdings[&id];
        for (other_id, other) in holdings.iter().filter(|(other_id, _)| **other_id != id) {
            let (earlier, later) = if own.first < other.first { (own, other) } else { (other, own) };
            let allowed = if self.restored_at > Some(earlier.first) { self.ttl } else { Duration::ZERO };
            if earlier.last > later.first + allowed {
                return Some(format!("{name} had two holders: n{} {id:?} and n{} {other_id:?}", own.node, other.node));
            }
        }
        None
    }

    /// The nodes that have held a lock or a leadership since this time, once for each holding.
    pub fn holders_since(&self, name: &str, since: SystemTime) -> Vec<usize> {
        let holdings = self.holdings.get(name).into_iter().flat_map(BTreeMap::values);
        holdings.filter(|holding| holding.last > since).map(|holding| holding.node).collect()
    }
}
