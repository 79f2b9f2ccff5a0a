//! The operator's side of a [recovery](crate::embed::recovery): surveys the nodes, gives the order, and follows its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::{Admin, LOOKUP_TIMEOUT, POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::embed::bootstrap::client::{self, Reply};
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, NodeRequest, NodeResponse, NodeStanding};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::refusal::{CHANGED, NO_SOURCE, UNREACHABLE};
use crate::embed::recovery::plan::{self, Answer, Choice, Decision, Progress};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, Extension, Invitation, LogEnd, RecoveryOrder, SurveyRequest, source};

/// Maximum addresses in a survey. It exceeds the number of nodes that a server remembers; further addresses are not asked.
const ADDRESSES_MAX: usize = 8192;

/// How many nodes are asked at a time.
const REQUESTS_IN_FLIGHT: usize = 128;

/// Maximum URLs in one invitation. The rest follow in the next.
const INVITED_MAX: usize = 256;

/// How long the outcome of a survey counts as current.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(1);

/// How long a recovery may go without visible progress. It outlasts a pledge to another node.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

/// The data from which a cluster is rebuilt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoverySource {
    /// The node's server, with its whole log. Only writes that had not reached it are lost.
    Server,
    /// A former server's data, in this directory below the node's data directory. The writes since its replacement are lost.
    SetAside(String),
    /// A backup in the node's backup store, with the log that was shipped after it. Later writes are lost.
    #[non_exhaustive]
    Backup {
        /// Its name.
        name: String,
        /// The revision that is recovered at least.
        revision: i64,
        /// When it was made, or when its log was last known to be complete.
        created: SystemTime,
    },
}

/// The way in which a cluster would be rebuilt.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Rebuild {
    /// The name of the node that becomes the first server.
    pub node: String,
    /// The data that it uses.
    pub source: RecoverySource,
    /// The term of the source's last log entry.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// The names of the servers that are not up. They may have later writes.
    pub missing_servers: Vec<String>,
    /// False if the cluster has its own CA and the node lacks its key, so that credentials have to be issued again.
    pub keeps_credentials: bool,
}

/// The result of [`Admin::plan_recovery`], to be shown to the operator.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// `None` if the recovery has already begun.
    choice: Option<Choice>,
    warnings: Vec<String>,
    subject: Subject,
    made: Instant,
    /// The addresses that have not answered.
    silent: BTreeSet<String>,
}

/// The recovery that a command follows.
#[derive(Clone, Debug)]
struct Subject {
    /// The Raft id of the cluster that has lost its quorum.
    lost: u64,
    /// The node that builds the new cluster, if it is known.
    builder: Option<NodeId>,
    /// The nodes that have answered, by the URL at which they did.
    nodes: BTreeMap<String, NodeInfo>,
}

impl RecoveryPlan {
    /// The source and the possible loss. `None` if a recovery has already begun, so that nothing is left to decide.
    pub fn rebuild(&self) -> Option<Rebuild> {
        let Choice { node, source, missing, keeps_credentials, .. } = self.choice.clone()?;
        let LogEnd { term, index } = source.end.unwrap_or_default();
        let source = match source.kind() {
            source::Kind::Server => RecoverySource::Server,
            source::Kind::SetAside => RecoverySource::SetAside(source.name),
            source::Kind::Backup => {
                let created =
                    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(source.created_ms)).unwrap_or(SystemTime::UNIX_EPOCH);
                RecoverySource::Backup { name: source.name, revision: source.revision, created }
            }
        };
        Some(Rebuild { node: node.name, source, term, index, missing_servers: missing, keeps_credentials })
    }

    /// The data that could not be considered, and may be newer than the source.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }
}

/// A recovered cluster, which accepts writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The number of its voting servers.
    pub servers: usize,
    /// The work that it has yet to do by itself, as when too few nodes run; `None` if it has all its servers.
    pub pending: Option<String>,
}

/// The answers to one survey.
#[derive(Default)]
struct Census {
    /// The nodes that belong to a cluster, each with the URL at which it has answered.
    answers: BTreeMap<NodeId, (String, Answer)>,
    /// The URLs of the nodes that belong to none.
    unbound: BTreeSet<String>,
    /// The other addresses, each with its error.
    failures: BTreeMap<String, String>,
    /// Those among them at which a node has answered, but has not completed its survey.
    incomplete: Vec<String>,
    /// The arrival of the last answer. Only the wait after it can be saved by asking again: a slow backup store would be slow again.
    last_answer: Option<Instant>,
}

/// The outcome of a survey at one address.
enum Surveyed {
    Answer(Box<Answer>),
    Unbound,
    Silent(String),
    Incomplete(String),
}

impl Census {
    fn answers(&self) -> impl Iterator<Item = &Answer> {
        self.answers.values().map(|(_, answer)| answer)
    }

    fn nodes(&self) -> impl Iterator<Item = (String, NodeInfo)> {
        self.answers.values().map(|(url, answer)| (url.clone(), answer.who.clone()))
    }

    /// The reasons that sources may be missing.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.incomplete.clone();
        for answer in self.answers() {
            let found = answer.survey.iter().flat_map(|survey| &survey.warnings);
            warnings.extend(found.map(|warning| format!("node {}: {warning}", answer.who.name)));
        }
        warnings
    }

    fn decide(&self) -> Result<Decision> {
        if self.answers.is_empty() {
            let unbound = self.unbound.iter().map(|url| format!("{url}: it belongs to no cluster"));
            let failures = self.failures.iter().map(|(url, failure)| format!("{url}: {failure}"));
            return Err(Error::Unavailable(unbound.chain(failures).collect::<Vec<_>>().join("; ")));
        }

        let warnings = self.warnings();
        match plan::decide(&self.answers().cloned().collect::<Vec<_>>()) {
            // Data that could not be read is not data that does not exist.
            Err(Error::Ineligible { reason, .. }) if reason == NO_SOURCE && !warnings.is_empty() => {
                Err(ineligible(NO_SOURCE, format!("no readable data of this cluster was found: {}", warnings.join("; "))))
            }
            decision => decision,
        }
    }
}

impl Admin {
    /// Finds out how a cluster without a quorum can be recovered, and changes nothing. It asks every node that is known to `JOIN` or to
    /// another node, and compares their servers, the data that they have set aside, and their backups.
    ///
    /// # Errors
    /// `Unavailable` if no node answers. `Ineligible` with one of these reasons:
    ///
    /// | reason | |
    /// |---|---|
    /// | `HasQuorum` | a majority of the servers answers |
    /// | `NoSource` | no node has the cluster's data, or a backup of it |
    /// | `Ambiguous` | the nodes belong to several clusters |
    /// | `NotSupervised` | the node with the newest data was started with [`Node::start`](crate::embed::Node::start) |
    /// | `NotReady` | a server runs release 0.1.3 or earlier |
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        let census = self.survey_sources(self.known_urls().await, &BTreeSet::new()).await;
        let (lost, builder, choice) = match census.decide()? {
            Decision::Rebuild(choice) => (choice.lost, Some(choice.node.node), Some(*choice)),
            Decision::Complete { lost, builder } => (lost, builder, None),
        };
        let subject = Subject { lost, builder, nodes: census.nodes().collect() };
        Ok(RecoveryPlan {
            choice,
            warnings: census.warnings(),
            subject,
            made: Instant::now(),
            silent: census.failures.into_keys().collect(),
        })
    }

    /// Replaces the cluster by a new one as planned, and waits until that has as many of its servers as the running nodes allow. Make sure
    /// that the missing servers are lost: a partition looks the same, and the writes that only they have are not in the new cluster.
    ///
    /// No data is deleted. After an interruption, plan and call this again.
    ///
    /// ```no_run
    /// # async fn recover(admin: quorate::embed::admin::Admin) -> Result<(), quorate::Error> {
    /// let plan = admin.plan_recovery().await?;
    /// println!("{:?}", plan.rebuild()); // let the operator confirm it
    /// let recovered = admin.recover(&plan).await?;
    /// println!("{} servers", recovered.servers);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`plan_recovery`](Self::plan_recovery), and with the reason `Changed` if the plan is no longer the best one. `Failed` if the
    /// chosen node fails, and `OutcomeUnknown` if it stops answering.
    pub async fn recover(&self, plan: &RecoveryPlan) -> Result<Recovered> {
        let mut subject = plan.subject.clone();
        if let Some(choice) = &plan.choice {
            let deadline = Instant::now() + PROGRESS_TIMEOUT;
            loop {
                // A plan that is carried out at once need not wait for the silent nodes a second time.
                let silent = if plan.made.elapsed() < ANSWER_AGE_MAX { plan.silent.clone() } else { BTreeSet::new() };
                match self.order_rebuild(&mut subject, choice, &silent).await {
                    Err(err) if may_pass(&err) && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                    ordered => break ordered?,
                }
            }
        }
        self.follow_recovery(&subject).await
    }

    /// Checks that the plan still holds, because the operator may have taken long to confirm it, and gives the order. Updates `subject`
    /// with the nodes that answer, and with the work of another operator. It can be repeated.
    async fn order_rebuild(&self, subject: &mut Subject, planned: &Choice, silent: &BTreeSet<String>) -> Result<()> {
        let mut urls = self.known_urls().await;
        urls.extend(subject.nodes.keys().cloned());
        let census = self.survey_sources(urls, silent).await;
        subject.nodes.extend(census.nodes());
        if census.answers().any(|answer| answer.replaced_clusters().contains(&subject.lost)) {
            subject.builder = None;
            return Ok(());
        }
        let Some((chosen_url, _)) = census.answers.get(&planned.node.node) else {
            return Err(ineligible(UNREACHABLE, format!("node {} has stopped answering; run the command again", planned.node.name)));
        };

        let choice = match census.decide()? {
            Decision::Rebuild(choice) => choice,
            Decision::Complete { builder, .. } => {
                subject.builder = builder;
                return Ok(());
            }
        };
        let is_same_source = choice.node.node == planned.node.node && choice.source.name == planned.source.name;
        if !is_same_source || choice.source.end.map(LogEnd::rank) < planned.source.end.map(LogEnd::rank) {
            return Err(ineligible(CHANGED, "the best source has changed since the plan was made; run the command again"));
        }

        // All operators go through the nodes in the same order, so the first refusal comes before they can block each other. Only the
        // nodes with a source can be chosen, and have to be asked.
        for (url, answer) in census.answers.values() {
            if answer.survey.as_ref().is_some_and(|survey| !survey.sources.is_empty()) {
                self.command_at(url, answer.who.node, Kind::Pledge(wire::id(choice.node.node.0))).await?;
            }
        }
        let order = RecoveryOrder { source: choice.source.name.clone(), servers: choice.servers };
        self.command_at(chosen_url, choice.node.node, Kind::Recover(order)).await
    }

    /// Waits for the new cluster, and has it invite the nodes of the old one.
    async fn follow_recovery(&self, subject: &Subject) -> Result<Recovered> {
        let mut last_progress: Option<Progress> = None;
        let mut deadline = Instant::now() + PROGRESS_TIMEOUT;
        loop {
            // The missing nodes are left out, because each would delay every round.
            let census = self.survey(subject.nodes.keys().cloned().collect(), &BTreeSet::new(), &SurveyRequest::default()).await;
            let joined: Vec<_> = census.answers.values().filter(|(_, answer)| answer.replaced_clusters().contains(&subject.lost)).collect();
            let is_rebuilding = census.answers().any(|answer| answer.survey.as_ref().is_some_and(|survey| survey.is_rebuilding));
            // A builder that has succeeded never answers under its old id again.
            if let Some((_, builder)) = subject.builder.and_then(|builder| census.answers.get(&builder))
                && joined.is_empty()
                && !is_rebuilding
            {
                return Err(abandoned(builder));
            }

            let waiting: Vec<_> = subject.nodes.iter().filter(|(url, _)| joined.iter().all(|(at, _)| at != *url)).collect();
            if let Some((url, server)) = joined.iter().find(|(_, answer)| answer.is_server)
                && !waiting.is_empty()
            {
                let urls = waiting.iter().take(INVITED_MAX).map(|(_, node)| node.peer_url.clone()).collect();
                // A failure is made up for in the next round.
                let _ = self.command_at(url, server.who.node, Kind::Invite(Invitation { urls })).await;
            }

            let joined: Vec<&Answer> = joined.iter().map(|(_, answer)| answer).collect();
            let names: Vec<&str> = waiting.iter().map(|(_, node)| node.name.as_str()).collect();
            let progress = plan::assess(&joined, &names);
            if is_rebuilding || (progress.is_some() && progress != last_progress) {
                deadline = Instant::now() + PROGRESS_TIMEOUT;
                last_progress.clone_from(&progress);
            }

            let is_late = Instant::now() >= deadline;
            match progress {
                Some(Progress { voters, pending, is_final }) if is_final || is_late => return Ok(Recovered { servers: voters, pending }),
                None if is_late => {
                    let problem = format!(
                        "no new cluster has answered for {PROGRESS_TIMEOUT:?}. The chosen node may have stopped: start it before the \
                         missing servers, because it may have completed the recovery, and run the command again"
                    );
                    return Err(Error::OutcomeUnknown(problem));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// The peer URLs of `JOIN`, and of the node on this machine.
    async fn known_urls(&self) -> Vec<String> {
        let mut urls = self.first_urls(LOOKUP_TIMEOUT).await;
        let listed = urls.iter().cloned().collect();
        urls.extend(self.local_url(&listed).await);
        urls
    }

    /// Asks the nodes at these URLs, and all that they name, for their sources. The `silent` addresses are left out.
    async fn survey_sources(&self, urls: Vec<String>, silent: &BTreeSet<String>) -> Census {
        let first = self.survey(urls, silent, &SurveyRequest { with_sources: true, damaged: Vec::new() }).await;

        // The nodes are asked again if their answers have aged during the wait for the silent ones. They are also told of damaged backups,
        // or every node that shares the store would have to fail with the same one.
        let damaged: Vec<String> = first.answers().flat_map(|answer| &answer.survey).flat_map(|survey| survey.damaged.clone()).collect();
        if damaged.is_empty() && first.last_answer.is_none_or(|at| at.elapsed() < ANSWER_AGE_MAX) {
            return first;
        }
        let urls = first.nodes().map(|(url, _)| url).chain(first.unbound.iter().cloned()).collect();
        let silent = silent.iter().chain(first.failures.keys()).cloned().collect();
        let mut second = self.survey(urls, &silent, &SurveyRequest { with_sources: true, damaged }).await;
        second.failures.extend(first.failures);
        second.incomplete.extend(first.incomplete);
        second
    }

    /// Asks the nodes at these URLs, except the `silent` ones. A request for sources also goes to all nodes that they name.
    async fn survey(&self, urls: Vec<String>, silent: &BTreeSet<String>, request: &SurveyRequest) -> Census {
        let mut census = Census::default();
        let mut seen = silent.clone();
        let mut queued: Vec<String> = urls.into_iter().filter(|url| seen.insert(url.clone())).collect();
        let mut requests = FuturesUnordered::new();
        loop {
            while requests.len() < REQUESTS_IN_FLIGHT
                && let Some(url) = queued.pop()
            {
                requests.push(self.survey_one(url.clone(), request).map(move |outcome| (url, outcome)));
            }
            let Some((url, outcome)) = requests.next().await else { return census };

            match outcome {
                Surveyed::Answer(answer) => {
                    census.last_answer = Some(Instant::now());
                    let servers = answer.view.servers.iter().map(|server| &server.peer_url);
                    for named in servers.chain(answer.survey.iter().flat_map(|survey| &survey.nodes)) {
                        if request.with_sources && seen.len() < ADDRESSES_MAX && seen.insert(named.clone()) {
                            queued.push(named.clone());
                        }
                    }
                    // A node may answer under several names. Its own URL is the one that stays with it.
                    if url == answer.who.peer_url || !census.answers.contains_key(&answer.who.node) {
                        census.answers.insert(answer.who.node, (url, *answer));
                    }
                }
                Surveyed::Unbound => {
                    census.unbound.insert(url);
                }
                Surveyed::Silent(failure) => {
                    census.failures.insert(url, failure);
                }
                Surveyed::Incomplete(failure) => {
                    census.incomplete.push(format!("the node at {url} answers, but has not reported its data: {failure}"));
                    census.failures.insert(url, failure);
                }
            }
        }
    }

    async fn survey_one(&self, url: String, request: &SurveyRequest) -> Surveyed {
        let mut client = self.dialer.client(url);
        let present = NodeRequest::Present { from: None };

        // A request with the usual timeout comes first, so that a node that hangs does not get the long timeout for reading its sources.
        if request.with_sources
            && let Err(status) = client.request(None, &present).await
        {
            return Surveyed::Silent(status.message().to_owned());
        }

        let command = Some(Command { kind: Some(Kind::Survey(request.clone())), ..Command::default() });
        let limit = if request.with_sources { REQUEST_TIMEOUT } else { client::REQUEST_TIMEOUT };
        match client.exchange(limit, None, &present, Extension { command, ..Extension::default() }).await {
            Ok(Reply { response: NodeResponse::Present { who, standing, known, .. }, extension, .. }) => {
                Surveyed::Answer(Box::new(Answer {
                    who,
                    view: known,
                    is_server: standing == NodeStanding::Server,
                    report: extension.report.unwrap_or_default(),
                    survey: extension.outcome.and_then(|outcome| outcome.survey),
                }))
            }
            Ok(_) => Surveyed::Unbound,
            Err(status) if request.with_sources => Surveyed::Incomplete(status.message().to_owned()),
            Err(status) => Surveyed::Silent(status.message().to_owned()),
        }
    }

    /// Sends a command that needs a ticket to one node.
    async fn command_at(&self, url: &str, node: NodeId, command: Kind) -> Result<()> {
        let silent = || ineligible(UNREACHABLE, format!("the node at {url} has stopped answering; run the command again"));
        self.send_to_node(url.to_owned(), node, command).await.ok_or_else(silent)?.map(drop)
    }
}

/// Whether an order may succeed later: another operator is at work, or a node has closed its port for a moment.
fn may_pass(err: &Error) -> bool {
    match err {
        Error::Ineligible { reason, .. } => [reason::BUSY, UNREACHABLE].contains(&reason.as_str()),
        err => matches!(err, Error::OutcomeUnknown(_) | Error::Unavailable(_)),
    }
}

/// The error for a builder that has given up, or was restarted during its work.
fn abandoned(builder: &Answer) -> Error {
    let name = &builder.who.name;
    Error::Failed(match builder.survey.as_ref().filter(|survey| !survey.failure.is_empty()) {
        Some(survey) => format!("the recovery has failed at node {name}: {}", survey.failure),
        None => format!("node {name} was restarted during the recovery, and has changed nothing; run the command again"),
    })
}
