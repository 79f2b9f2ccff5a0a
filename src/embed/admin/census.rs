//! Surveys all nodes of a cluster for a recovery, and collects their answers in a `Census`.
//!
//! A *survey* asks each node for its state, and optionally for its *sources*: the data from which it could rebuild the cluster, such as its
//! server's log or a backup. A node that belongs to no cluster is *unbound*.
//!
//! `Admin::survey` asks the given URLs concurrently. A survey of the sources also asks every further node that an answer names. Finally,
//! the answers from nodes of other deployments are discarded. `Census::decide` derives the recovery's next step from the remaining answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;
use tonic::Status;

use super::{Admin, REQUEST_TIMEOUT};
use crate::embed::bootstrap::client::{self, NodeClient, Reply};
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, NodeRequest, NodeResponse, NodeStanding};
use crate::embed::cluster::refusal::NO_SOURCE;
use crate::embed::recovery::answers::{self, Answer, Decision};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::net::peer::release::TooOld;
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, Extension};
use crate::proto::recovery::SurveyRequest;
use crate::raft::timeline::forks::are_related;
use crate::recovery::rule::rests_on_self_restore;

/// Maximum addresses in a survey. It exceeds the number of nodes that a server remembers; further addresses are not asked.
const ADDRESSES_MAX: usize = 8192;

/// How many nodes are asked at a time.
const REQUESTS_IN_FLIGHT: usize = 128;

/// How long the outcome of a survey counts as current.
pub(super) const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// The answers to one survey.
#[derive(Default)]
pub(super) struct Census {
    /// The nodes that belong to a cluster, each with the URL at which it has answered.
    pub answers: BTreeMap<NodeId, (String, Answer)>,
    /// The URLs of the nodes that belong to no cluster.
    pub unbound: BTreeSet<String>,
    /// The addresses that gave no usable answer, each with the reason: the request failed, or the node belongs to another deployment.
    pub failures: BTreeMap<String, String>,
    /// A warning for each address in `failures` whose node responded at first, but then failed to report its sources.
    incomplete: Vec<String>,
    /// The refusal of a node whose release is too old. It may have the newest data, so it must not be mistaken for a lost node.
    too_old: Option<TooOld>,
    /// The time at which the last answer arrived. `survey_sources` measures the age of the answers from this time, so that only the wait
    /// for silent nodes makes them stale. Measured from the survey's start, a slow backup store would make them stale too, and a second
    /// survey would be just as slow.
    last_answer: Option<Instant>,
}

/// The depth of a survey.
pub(super) enum Scope {
    /// The current state of the given nodes.
    States,
    /// Also the data from which each node could recover the cluster, apart from the `damaged` backups. The survey extends to every node
    /// that an answer names.
    Sources { damaged: Vec<String> },
}

/// The outcome of a survey at one address.
enum Surveyed {
    Answer(Box<Answer>),
    Unbound,
    /// The node did not respond. Holds the error.
    Silent(Status),
    /// The node responded, but the request for its sources then failed with this error.
    Incomplete(Status),
}

impl Census {
    pub fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.answers.values().map(|(_, answer)| answer)
    }

    pub fn nodes(&self) -> impl Iterator<Item = (String, NodeInfo)> {
        self.answers.values().map(|(url, answer)| (url.clone(), answer.who.clone()))
    }

    /// Moves the answers of *strangers*, the nodes of other deployments, to `failures`. The nodes whose `JOIN` list has this digest define
    /// the operator's deployment. If no such node has answered, all answers are kept.
    fn dismiss_strangers(&mut self, join_digest: &[u8], scope: &Scope) {
        // A node's family is its cluster, and the clusters that this cluster has replaced. `listed` yields the answers of the nodes with
        // the operator's `JOIN` list, and `familiar` is the union of their families. A node whose family has no familiar cluster is a
        // stranger.
        let family = |answer: &Answer| [answer.replaced_clusters(), &[answer.cluster()]].concat();
        let listed = || self.answers().filter(|answer| !join_digest.is_empty() && answer.report.join_digest == join_digest);
        let familiar: Vec<u64> = listed().flat_map(family).collect();

        // A staging cluster can look related too: if it *self-restores* (restores without an operator) from a copy of this deployment's
        // backups, it claims to replace this deployment's cluster. But it writes its own backups to the copy, whereas a true successor
        // writes to the store that the listed nodes read. So accept a self-restored cluster only if it is in `stored`, the clusters of
        // which the listed nodes have found data.
        let stored: Vec<u64> =
            listed().flat_map(Answer::sources).filter_map(|source| Some(source.log_summary.as_ref()?.cluster_id)).collect();
        let is_foreign_self_restore = |answer: &Answer| {
            // Only a survey of the sources reads the backup store. In any other survey, `stored` proves nothing.
            let Scope::Sources { .. } = scope else { return false };
            let log_summary = answer.report.profile.as_ref().and_then(|profile| profile.log_summary.as_ref());
            !stored.contains(&answer.cluster()) && log_summary.is_some_and(|summary| rests_on_self_restore(&familiar, summary))
        };
        let is_stranger = |answer: &Answer| {
            !familiar.is_empty() && (!are_related(family(answer), familiar.iter().copied()) || is_foreign_self_restore(answer))
        };

        for (_, (url, _)) in self.answers.extract_if(.., |_, (_, answer)| is_stranger(answer)) {
            self.failures.insert(url, "a node of another cluster, with another JOIN list, has that address".into());
        }
    }

    /// The reasons that sources may be missing.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.incomplete.clone();
        for answer in self.answers() {
            warnings.extend(answer.survey.warnings.iter().map(|warning| format!("node {}: {warning}", answer.who.name)));
        }
        warnings
    }

    /// Derives the recovery's next step from the answers. `keep` is the operator's choice between diverged histories.
    pub fn decide(&self, keep: Option<&str>) -> Result<Decision> {
        if let Some(old) = &self.too_old {
            return Err(ineligible(reason::NOT_READY, old.to_string()));
        }
        if self.answers.is_empty() {
            let unbound = self.unbound.iter().map(|url| format!("{url}: it belongs to no cluster"));
            let failures = self.failures.iter().map(|(url, failure)| format!("{url}: {failure}"));
            return Err(Error::Unavailable(unbound.chain(failures).collect::<Vec<_>>().join("; ").into()));
        }

        let warnings = self.warnings();
        match answers::decide(&self.answers().cloned().collect::<Vec<_>>(), keep) {
            // Unreadable data may still exist, so do not report that there is none.
            Err(Error::Ineligible { reason, .. }) if reason == NO_SOURCE && !warnings.is_empty() => {
                Err(ineligible(NO_SOURCE, format!("no readable data of this cluster was found: {}", warnings.join("; "))))
            }
            decision => decision,
        }
    }
}

impl Admin {
    /// Asks the nodes at these URLs, and all further nodes that their answers name, for their sources. Skips the addresses in `skipped`.
    pub(super) async fn survey_sources(&self, urls: Vec<String>, skipped: &BTreeSet<String>) -> Census {
        let first = self.survey(urls, skipped, &Scope::Sources { damaged: Vec::new() }).await;

        // Ask the nodes again if their answers have become stale during the wait for silent nodes. The second survey skips all addresses
        // that have failed, so it is quick. Also ask again if a node has found a damaged backup. The second request names that backup, so
        // that the other nodes which share the store can skip it.
        let damaged: Vec<String> = first.answers().flat_map(|answer| answer.survey.damaged.clone()).collect();
        if damaged.is_empty() && first.last_answer.is_none_or(|at| at.elapsed() < ANSWER_AGE_MAX) {
            return first;
        }
        let urls = first.nodes().map(|(url, _)| url).chain(first.unbound.iter().cloned()).collect();
        let skipped = skipped.iter().chain(first.failures.keys()).cloned().collect();
        let mut second = self.survey(urls, &skipped, &Scope::Sources { damaged }).await;
        second.failures.extend(first.failures);
        second.incomplete.extend(first.incomplete);
        second.too_old = second.too_old.or(first.too_old);
        second
    }

    /// Asks the nodes at these URLs. Skips the addresses in `skipped`, which have failed in an earlier survey.
    pub(super) async fn survey(&self, urls: Vec<String>, skipped: &BTreeSet<String>, scope: &Scope) -> Census {
        let mut census = Census::default();
        let mut seen = skipped.clone();
        let mut queued: Vec<String> = urls.into_iter().filter(|url| seen.insert(url.clone())).collect();
        let mut requests = FuturesUnordered::new();
        loop {
            while requests.len() < REQUESTS_IN_FLIGHT
                && let Some(url) = queued.pop()
            {
                requests.push(self.survey_one(url.clone(), scope).map(move |outcome| (url, outcome)));
            }
            let Some((url, outcome)) = requests.next().await else {
                census.dismiss_strangers(&self.join_digest, scope);
                return census;
            };

            match outcome {
                Surveyed::Answer(answer) => {
                    census.last_answer = Some(Instant::now());
                    if let Scope::Sources { .. } = scope {
                        let servers = answer.view.servers.iter().map(|server| &server.peer_url);
                        for named in servers.chain(&answer.survey.nodes) {
                            if seen.len() < ADDRESSES_MAX && seen.insert(named.clone()) {
                                queued.push(named.clone());
                            }
                        }
                    }
                    // A node may answer under several names. Prefer its advertised URL.
                    if url == answer.who.peer_url || !census.answers.contains_key(&answer.who.node) {
                        census.answers.insert(answer.who.node, (url, *answer));
                    }
                }
                Surveyed::Unbound => {
                    census.unbound.insert(url);
                }
                Surveyed::Silent(status) => {
                    census.too_old = census.too_old.or(TooOld::of(&status).cloned());
                    census.failures.insert(url, status.message().to_owned());
                }
                Surveyed::Incomplete(status) => {
                    let failure = status.message().to_owned();
                    census.incomplete.push(format!("the node at {url} answers, but has not reported its data: {failure}"));
                    census.failures.insert(url, failure);
                }
            }
        }
    }

    async fn survey_one(&self, url: String, scope: &Scope) -> Surveyed {
        let mut client = self.dialer.client(url);
        match scope {
            Scope::States => ask(&mut client, SurveyRequest::default(), client::REQUEST_TIMEOUT).await.unwrap_or_else(Surveyed::Silent),
            Scope::Sources { damaged } => {
                // Reading the sources needs the long `REQUEST_TIMEOUT`. A hung node would delay the survey for that long, so first check
                // that the node answers at all: `Present` asks only for its identity and its view of the cluster, with the short
                // `client::REQUEST_TIMEOUT`.
                if let Err(status) = client.request(None, &NodeRequest::Present { from: None }).await {
                    return Surveyed::Silent(status);
                }

                let request =
                    SurveyRequest { with_sources: true, knows_timelines: true, damaged: damaged.clone(), ..SurveyRequest::default() };
                ask(&mut client, request, REQUEST_TIMEOUT).await.unwrap_or_else(Surveyed::Incomplete)
            }
        }
    }
}

/// Sends a request to one node, and repeats it while the answer is partial because the node is still reading its backup store.
///
/// # Errors
/// The status of a request that has failed or timed out.
async fn ask(client: &mut NodeClient, request: SurveyRequest, timeout: Duration) -> Result<Surveyed, Status> {
    loop {
        // The survey travels as an extension of a `Present` request. A node that belongs to a cluster answers with `NodeResponse::Present`.
        // Any other response means that the node is unbound.
        let command = Some(Command { kind: Some(Kind::Survey(request.clone())), ..Command::default() });
        let reply =
            client.exchange(timeout, None, &NodeRequest::Present { from: None }, Extension { command, ..Extension::default() }).await;
        let Reply { response, extension, .. } = reply?;
        let NodeResponse::Present { who, standing, known, .. } = response else { return Ok(Surveyed::Unbound) };

        let survey = extension.outcome.and_then(|outcome| outcome.survey).ok_or_else(|| Status::aborted("it has refused the survey"))?;
        if !survey.is_partial {
            let is_server = standing == NodeStanding::Server;
            let report = extension.report.unwrap_or_default();
            return Ok(Surveyed::Answer(Box::new(Answer { who, view: known, is_server, report, survey })));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_of_an_old_release_prevents_a_plan() {
        let refusal = Census { too_old: Some(TooOld::unnamed("node b")), ..Census::default() }.decide(None).unwrap_err();
        assert!(matches!(&refusal, Error::Ineligible { reason, .. } if reason == reason::NOT_READY), "{refusal}");
    }
}
