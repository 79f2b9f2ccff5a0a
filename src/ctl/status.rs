//! Renders the [combined](crate::telemetry::status::combined) status of a cluster as text.

use serde_json::Value;

use super::printable;
use crate::error::{Error, Result};
use crate::net::peer::release;
use crate::telemetry::status::combined::{Combined, Published};
use crate::telemetry::status::format::{bytes, past, percent};
use crate::util::unix_time;

/// The status of a cluster, in the format of `/status.json`.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The combination of all answers. It is built on the status of one member or node, its `basis`.
    combined: Combined,
}

impl ClusterStatus {
    /// Combines the answer from each address.
    ///
    /// # Errors
    /// `Unavailable` if no answer is a status.
    pub(super) fn from_answers(answers: Vec<(String, Result<Value, String>)>) -> Result<ClusterStatus> {
        let mut statuses = Vec::new();
        let mut failures = Vec::new();
        for (address, answer) in answers {
            let parse = |json: Value| {
                release::check("it", json["version"].as_str().unwrap_or_default()).map_err(|refusal| refusal.to_string())?;
                Published::parse(json).ok_or_else(|| "its answer is not a status".to_owned())
            };
            match answer.and_then(parse) {
                Ok(status) => statuses.push(status),
                Err(why) => failures.push(format!("{address}: {why}")),
            }
        }

        let combined = Combined::of(statuses).ok_or_else(|| Error::Unavailable(printable(&failures.join("; ")).into()))?;
        Ok(ClusterStatus { combined })
    }

    /// Adds a warning for each of `failures`, an endpoint and its error. Adds none if the status already has a problem, which may be their
    /// cause; see [`Combined::warn_of_endpoints`].
    pub(super) fn warn_of_endpoints(&mut self, failures: &[(String, String)]) {
        self.combined.warn_of_endpoints(failures);
    }

    /// Whether no problem is reported.
    pub fn is_healthy(&self) -> bool {
        self.combined.problems.is_empty()
    }

    /// The reason why writes fail, if they do.
    pub fn write_refusal(&self) -> Option<String> {
        self.combined.basis.reason.as_deref().map(printable)
    }

    /// If the quorum is lost, a description that names the missing servers.
    pub fn lost_quorum(&self) -> Option<String> {
        Some(printable(&format!("the quorum is lost. {}", self.combined.lost_quorum()?.detail)))
    }

    /// The status in the format of `/status.json`, without the samples of recent load.
    pub fn as_json(&self) -> Value {
        self.combined.to_json()
    }

    /// The one-line summary of the cluster's health, and then the problems, with a blank line after each.
    pub fn verdict(&self) -> String {
        let reason = self.write_refusal().map(|reason| format!(": {reason}")).unwrap_or_default();
        let mut lines = vec![format!("{}{reason}", self.combined.verdict), String::new()];

        for (problem, reporter) in &self.combined.problems {
            let reporter = reporter.as_ref().map(|name| format!(" (reported by {name})")).unwrap_or_default();
            lines.push(format!("[{}] {}{reporter}", problem.severity.name(), problem.title));
            lines.push(format!("  {}", problem.detail));
            lines.push(format!("  Remedy: {}", problem.action));
            lines.push(String::new());
        }
        lines.iter().map(|line| printable(line) + "\n").collect()
    }

    /// A row for each member, and then for each client that has a problem. The columns are label, role, state, lag in log entries, and
    /// address.
    pub fn members(&self) -> Vec<[String; 5]> {
        let basis = &self.combined.basis;
        let servers = basis.servers.iter().map(|server| {
            let lag = server.lag_entries.map(|lag| lag.to_string()).unwrap_or_default();
            [server.label.as_str(), &server.role, &server.state, &lag, &server.address].map(printable)
        });
        let troubled = basis.clients.iter().flat_map(|clients| &clients.troubled);
        servers.chain(troubled.map(|client| [&client.name, "client", &client.state, "", &client.address].map(printable))).collect()
    }

    /// How many clients answer, if there are any.
    pub fn clients(&self) -> Option<String> {
        let clients = self.combined.basis.clients.as_ref().filter(|clients| clients.known > 0)?;
        Some(format!("{} of {} answer", clients.answering, clients.known))
    }

    /// Three labelled values: the used space, the last backup, and the member or node whose status is the basis of this one.
    pub fn facts(&self) -> [(&'static str, String); 3] {
        let basis = &self.combined.basis;
        let space = match basis.space.map(|space| (space.used_bytes, space.quota_bytes)) {
            Some((used, Some(quota))) => format!("{} of {} ({}%)", bytes(used), bytes(quota), percent(used, quota)),
            Some((used, None)) => bytes(used),
            None => "unknown".into(),
        };

        let newest = basis.backups.as_ref().and_then(|backups| unix_time::from_millis(backups.newest_at?));
        let backup = match newest.zip(unix_time::from_millis(basis.at)) {
            Some((newest, now)) if basis.leads() => past(newest, now),
            Some((newest, now)) => format!("{}; the leader may know a newer one", past(newest, now)),
            None if basis.backups.is_none() => "unknown".into(),
            None if basis.leads() => "none".into(),
            // Only the leader lists the backup store, so a follower may not know of any backup.
            None => "unknown: ask the leader, or run `quorate backup list`".into(),
        };
        let backup = match basis.backups.as_ref().and_then(|backups| Some(backups.continuous.as_ref()?.saved_revision)) {
            Some(revision) if revision > 0 => format!("{backup}, and the log up to revision {revision}"),
            _ => backup,
        };
        [("space", space), ("last backup", backup), ("reported by", printable(&basis.name))]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::telemetry::status::json::{Document, Server};

    fn report(name: &str, is_writable: bool, problems: &[(&str, &str)]) -> (String, Result<Value, String>) {
        let problem = |(id, severity): &(&str, &str)| json!({ "id": id, "severity": severity, "title": id, "detail": "a\u{1b}b", "action": "", "local": false });
        let mut status = json!(Document { name: name.into(), role: Some("server".into()), writable: is_writable, ..Document::default() });
        status["problems"] = problems.iter().map(problem).collect();
        (name.into(), Ok(status))
    }

    #[test]
    fn majority_outweighs_a_member_that_is_cut_off() {
        let answers = vec![report("a", false, &[("no-quorum", "critical")]), report("b", true, &[("server-away", "warning")])];
        let status = ClusterStatus::from_answers(answers).unwrap();
        assert_eq!(status.as_json()["state"], "warning");
        assert_eq!(status.lost_quorum(), None);
    }

    #[test]
    fn keys_of_a_later_release_are_passed_on() {
        let mut answer = report("a", true, &[]);
        answer.1.as_mut().unwrap()["later"] = 1.into();
        assert_eq!(ClusterStatus::from_answers(vec![answer]).unwrap().as_json()["later"], 1);
    }

    #[test]
    fn release_that_is_too_old_is_named() {
        let error = ClusterStatus::from_answers(vec![("a".into(), Ok(json!({ "version": "0.1.7" })))]).unwrap_err().to_string();
        assert!(error.contains("a: it runs quorate 0.1.7"), "{error}");
    }

    #[test]
    fn only_the_local_problems_of_a_node_that_is_cut_off_are_shown() {
        let mut cut_off = report("a", false, &[("no-quorum", "critical"), ("token-refused", "warning")]);
        cut_off.1.as_mut().unwrap()["problems"][1]["local"] = true.into();
        let status = ClusterStatus::from_answers(vec![cut_off, report("b", true, &[("server-away", "warning")])]).unwrap();
        let ids: Vec<_> = status.combined.problems.iter().map(|(problem, _)| problem.id.as_str()).collect();
        assert_eq!(ids, ["server-away", "token-refused"]);
    }

    #[test]
    fn problem_of_another_node_is_added_once() {
        let stale = [("mirror-stale", "warning")];
        let status =
            ClusterStatus::from_answers(vec![report("a", true, &[]), report("b", true, &stale), report("c", true, &stale)]).unwrap();
        assert!(!status.is_healthy());
        assert_eq!(status.as_json()["state"], "warning");
        assert_eq!(status.verdict(), "Another node has a problem\n\n[warning] mirror-stale (reported by b)\n  a?b\n  Remedy: \n\n");
    }

    #[test]
    fn failed_server_gets_one_remedy() {
        let about_b = |(address, mut answer): (String, Result<Value, String>)| {
            answer.as_mut().unwrap()["problems"][0]["server"] = "b".into();
            (address, answer)
        };
        let answers = [("a", "server-away"), ("b", "server-failed"), ("c", "server-away")]
            .map(|(name, id)| about_b(report(name, true, &[(id, "warning")])));
        let status = ClusterStatus::from_answers(answers.into()).unwrap();
        let ids: Vec<_> = status.combined.problems.iter().map(|(problem, _)| problem.id.as_str()).collect();
        assert_eq!(ids, ["server-failed"]);
    }

    #[test]
    fn only_the_leader_reports_that_there_is_no_backup() {
        for (role, expected) in [("leader", "none"), ("follower", "unknown")] {
            let (address, mut answer) = report("a", true, &[]);
            let document = answer.as_mut().unwrap();
            document["servers"] = json!([Server { name: "a".into(), role: role.into(), ..Server::default() }]);
            document["backups"] = json!({ "newestAt": null });

            let [_, (_, backup), _] = ClusterStatus::from_answers(vec![(address, answer)]).unwrap().facts();
            assert!(backup.starts_with(expected), "{backup}");
        }
    }

    #[test]
    fn other_json_is_no_answer() {
        let error = ClusterStatus::from_answers(vec![("a".into(), Ok(json!([]))), ("b".into(), Err("refused".into()))]).unwrap_err();
        assert_eq!(error.to_string(), "no member can be reached: a: its answer is not a status; b: refused");
    }

    #[test]
    fn member_of_another_cluster_is_a_problem_and_gives_no_advice() {
        let in_cluster = |cluster: &str, (address, mut answer): (String, Result<Value, String>)| {
            answer.as_mut().unwrap()["etcdClusterId"] = cluster.into();
            (address, answer)
        };
        for other in [report("b", true, &[]), report("b", false, &[("no-quorum", "critical")])] {
            let status = ClusterStatus::from_answers(vec![in_cluster("1", report("a", true, &[])), in_cluster("2", other)]).unwrap();
            let ids: Vec<_> = status.combined.problems.iter().map(|(problem, _)| problem.id.as_str()).collect();
            assert_eq!(ids, ["different-clusters"]);
        }
    }

    #[test]
    fn unusable_endpoint_of_a_healthy_cluster_is_a_problem() {
        let mut status = ClusterStatus::from_answers(vec![report("a", true, &[])]).unwrap();
        status.warn_of_endpoints(&[]);
        assert!(status.is_healthy());

        status.warn_of_endpoints(&[("http://b:2379".into(), "connection refused".into())]);
        assert_eq!(status.as_json()["problems"][0]["detail"], "connection refused");
        assert_eq!(status.as_json()["state"], "warning");
    }
}
