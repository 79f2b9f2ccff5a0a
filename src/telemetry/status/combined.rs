//! Combines the published statuses (`/status.json`) of several members or nodes into one list of problems, and one *verdict*: a summary in
//! a few words, unrelated to the verdict between two clusters that meet.
//!
//! One status is chosen as the *basis*. The status of a node that can write is preferred, because a node that is cut off sees only a part
//! of its cluster. Problems that only other nodes report, such as a stale mirror, are added to those of the basis.

use std::cmp::Reverse;

use serde::Deserialize;
use serde_json::{Value, json};

use super::json::Document;
use super::problems::{Problem, Severity, critical, warning};

/// The answer of one member or node.
#[derive(Clone, Debug)]
pub(crate) struct Published {
    pub status: Document,
    /// The same answer, including the keys that a later release has added.
    json: Value,
}

impl Published {
    /// Returns `None` if the answer is not a status.
    pub fn parse(json: Value) -> Option<Published> {
        Some(Published { status: Document::deserialize(&json).ok()?, json })
    }
}

impl Document {
    /// Whether the node is the leader.
    pub fn leads(&self) -> bool {
        self.servers.iter().any(|server| server.role == "leader" && server.name == self.name)
    }

    fn has_problem(&self, id: &str) -> bool {
        self.problems.iter().any(|problem| problem.id == id)
    }

    /// Orders statuses by how much their nodes know of the cluster; the highest becomes the basis. An earlier criterion outweighs all later
    /// ones. In order, a node ranks higher if it was not removed or replaced (`leaving`), can write, is a server, leads, and gets answers
    /// from more servers. Leading counts because only the leader knows why a scheduled backup has failed.
    fn rank(&self) -> impl Ord + use<> {
        let answering = self.servers.iter().filter(|server| server.error.is_none()).count();
        (!self.has_problem("leaving"), self.writable, self.role.as_deref() == Some("server"), self.leads(), answering)
    }

    /// Returns a problem if this status and `basis` come from different clusters. No member can detect that by itself.
    fn other_cluster(&self, basis: &Document) -> Option<Problem> {
        let (theirs, ours) = self.etcd_cluster_id.as_ref().zip(basis.etcd_cluster_id.as_ref()).filter(|(theirs, ours)| theirs != ours)?;
        Some(critical(
            "different-clusters",
            format!("{} belongs to another cluster", self.name),
            format!("It is in cluster {theirs}, and {} is in {ours}. They do not share their writes.", basis.name),
            "Check the addresses. If both clusters are of this deployment, stop neither: `quorate cluster recover` or `quorate node \
             recover` compares them, and shows which one has all writes. Otherwise keep all directories, and stop only the members of \
             a cluster that you know to be obsolete. Do not force or restore another cluster.",
        ))
    }
}

/// The status of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Combined {
    pub basis: Document,
    basis_json: Value,
    pub verdict: String,
    /// Worst first, each with the name of the node that has reported it, unless that is the basis.
    pub problems: Vec<(Problem, Option<String>)>,
}

impl Combined {
    /// Returns `None` if there is no status.
    pub fn of(mut statuses: Vec<Published>) -> Option<Combined> {
        statuses.sort_by_key(|published| Reverse(published.status.rank()));
        let mut others = statuses.into_iter();
        let Published { status: basis, json: basis_json } = others.next()?;

        let mut problems: Vec<_> = basis.problems.iter().map(|problem| (problem.clone(), None)).collect();
        let has_server_problem = basis.problems.iter().any(Problem::is_about_server);
        for other in others.map(|published| published.status) {
            // For a node of another cluster, report the mismatch instead of the node's problems, whose remedies could do harm: a former
            // member would advise forcing yet another cluster.
            // The exception is `restore-abandoned`: the node has given up its restored cluster because the old cluster still runs. That
            // node's remedy is right, so its problems are merged below.
            if let Some(problem) = other.other_cluster(&basis).filter(|_| !other.has_problem("restore-abandoned")) {
                // Omit the mismatch too if the basis reports a divergence, in which each of two clusters has writes that the other lacks.
                // The remedy for that needs the servers of both clusters.
                problems.extend((!basis.has_problem("diverged")).then_some((problem, None)));
                continue;
            }

            // Assume a partition between the basis and `other` if exactly one of them can write, and the basis reports a server as down,
            // lagging or unfit. The problems of `other` then describe the same outage from the other side, except for its *local* problems,
            // which lie with that node itself.
            let is_cut_off = other.writable != basis.writable && has_server_problem;
            for mut problem in other.problems {
                // A new node that has yet to find the cluster is not critical while the cluster accepts writes.
                if problem.id == "starting" && basis.writable {
                    problem.severity = Severity::Warning;
                }

                // Skip duplicates, and the view from the other side of a partition. But always keep the cause of a problem that the basis
                // reports.
                let is_cause = basis.problems.iter().any(|known| known.is_effect_of(&problem));
                let is_other_side = is_cut_off && !problem.is_local;
                let is_known = problems.iter().any(|(known, _)| (&known.id, &known.title) == (&problem.id, &problem.title));
                if is_cause || !(is_other_side || is_known) {
                    problems.push((problem, Some(other.name.clone())));
                }
            }
        }

        // Report causes instead of their effects.
        let causes = problems.clone();
        problems.retain(|(found, _)| !causes.iter().any(|(cause, _)| found.is_effect_of(cause)));
        // `Critical` sorts first.
        problems.sort_by_key(|(problem, _)| problem.severity);

        let is_only_elsewhere = basis.problems.is_empty() && !problems.is_empty();
        let verdict = if is_only_elsewhere { "Another node has a problem".into() } else { basis.verdict.clone() };
        Some(Combined { basis, basis_json, verdict, problems })
    }

    /// Adds a warning for each of the operator's endpoints that has not answered; `failures` has each endpoint and its error. Members check
    /// only each other's peer ports, so they do not notice a blocked client port. Does nothing if there is any problem already, because
    /// that problem may be the cause.
    pub fn warn_of_endpoints(&mut self, failures: &[(String, String)]) {
        if failures.is_empty() || !self.problems.is_empty() {
            return;
        }

        let action = "Check that its member runs, and the address, the firewall and the certificates of that client port.";
        for (endpoint, why) in failures {
            self.problems.push((warning("endpoint-unusable", format!("{endpoint} cannot be used from here"), why, action), None));
        }
        self.verdict = "Not all endpoints answer".into();
    }

    /// The problem of a lost quorum, if the basis has one.
    pub fn lost_quorum(&self) -> Option<&Problem> {
        self.basis.problems.iter().find(|problem| ["no-quorum", "no-server"].contains(&problem.id.as_str()))
    }

    /// The basis's document, with the combined problems and verdict, and without its history of load samples.
    pub fn to_json(&self) -> Value {
        let problems = self.problems.iter().map(|(problem, reporter)| {
            let mut problem = json!(problem);
            if let Some(name) = reporter {
                problem["reportedBy"] = name.as_str().into();
            }
            problem
        });

        let mut document = self.basis_json.as_object().cloned().unwrap_or_default();
        document.remove("history");
        document.insert("problems".into(), problems.collect());
        document.insert("verdict".into(), self.verdict.as_str().into());
        if let Some((worst, _)) = self.problems.first() {
            document.insert("state".into(), worst.severity.name().into());
        }
        document.into()
    }
}
