//! The operator's side of a [recovery](crate::embed::recovery): surveys the nodes, gives the order, and follows its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::census::{ANSWER_AGE_MAX, Census};
use super::{Admin, LOOKUP_TIMEOUT, POLL_INTERVAL};
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::refusal::{AMBIGUOUS, CHANGED, HAS_QUORUM, UNREACHABLE};
use crate::embed::recovery::answers::{self, Answer, Decision, NodePlan, Progress};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::node::command::Kind;
use crate::proto::node::{Invitation, RecoveryOrder};
use crate::proto::recovery::SurveyRequest;
use crate::recovery::confirm::{Activity, Watch};
use crate::recovery::plan::{Action, Plan};
use crate::recovery::report::{Outline, RecoverySide, RecoverySource, VERDICT_TIMEOUT, diverged_again, still_running};

/// Maximum URLs in one invitation. The rest follow in the next.
const INVITED_MAX: usize = 256;

/// How long a recovery may go without visible progress. It outlasts a pledge to another node.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

/// How long the nodes of a recovered cluster may take to let their hosts write. They need a few good probes of it.
const WRITES_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node may take from leaving its old cluster to joining the new one.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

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
    planned: Option<(NodePlan, Watch)>,
    keep: Option<String>,
    outline: Outline,
    subject: Subject,
    made: Instant,
    /// The addresses that have not answered.
    silent: BTreeSet<String>,
    /// The addresses of the nodes that belong to no cluster.
    unbound: BTreeSet<String>,
}

/// The recovery that a command follows.
#[derive(Clone, Debug)]
struct Subject {
    /// The Raft ids of the clusters that have answered, and of the one among them that goes on. Without that, a new one is expected.
    former: BTreeSet<u64>,
    kept: Option<u64>,
    /// The node that builds the new cluster, if it is known.
    builder: Option<NodeId>,
    /// The nodes that have answered, by the URL at which they did.
    nodes: BTreeMap<String, NodeInfo>,
}

impl Subject {
    /// Whether a node belongs to the cluster that results from the recovery.
    fn has_joined(&self, node: &Answer) -> bool {
        match self.kept {
            Some(kept) => node.cluster() == kept,
            None => !self.former.contains(&node.cluster()) && node.replaced_clusters().iter().any(|id| self.former.contains(id)),
        }
    }

    /// Follows a recovery that has already begun. Returns the plan if none has.
    fn adopt(&mut self, decision: Decision) -> Option<NodePlan> {
        match decision {
            Decision::Planned(planned) => return Some(*planned),
            Decision::Building(builder) => self.builder = Some(builder),
            Decision::Completing(cluster) => self.kept = Some(cluster),
        }
        None
    }

    /// The error of a builder that has given up, or was restarted during its work.
    fn failure(&self, census: &Census) -> Option<Error> {
        let builder = self.builder?;
        let (url, NodeInfo { name, .. }) = self.nodes.iter().find(|(_, node)| node.node == builder)?;
        let (_, node) = census.answers.values().find(|(at, _)| at == url)?;
        let survey = node.survey.as_ref()?;

        // A builder that has installed the new cluster never answers under its old id again.
        let failure = match node.report.standing.as_ref().filter(|standing| !standing.abandoned.is_empty()) {
            _ if survey.is_rebuilding => return None,
            Some(standing) if self.has_joined(node) => &standing.abandoned,
            _ if census.answers().any(|other| self.has_joined(other)) => return None,
            _ if node.who.node != builder => "the former cluster has returned, and the node has joined it again",
            _ if survey.failure.is_empty() => "it was restarted during the recovery, and has changed nothing; run the command again",
            _ => &survey.failure,
        };
        Some(Error::Failed(format!("the recovery has failed at node {name}: {failure}")))
    }
}

impl RecoveryPlan {
    /// The source and the possible loss. `None` if no cluster has to be built: a recovery has already begun, the chosen side has a quorum,
    /// or the plan [needs a choice](Self::needs_choice).
    pub fn rebuild(&self) -> Option<Rebuild> {
        let (NodePlan { missing, keeps_credentials, .. }, _) = self.planned.as_ref()?;
        let RecoverySide { node, source, term, index, .. } = self.outline.chosen().filter(|side| !side.has_quorum)?.clone();
        Some(Rebuild { node, source: source?, term, index, missing_servers: missing.clone(), keeps_credentials: *keeps_credentials })
    }

    /// The histories that were found. There is one after a plain loss of the quorum, and none if a recovery has already begun.
    pub fn sides(&self) -> &[RecoverySide] {
        &self.outline.sides
    }

    /// Whether no side has all writes. The plan then cannot be carried out: name a side in [`Admin::plan_recovery_keeping`].
    pub fn needs_choice(&self) -> bool {
        self.planned.is_some() && self.outline.chosen().is_none()
    }

    /// The data that could not be considered, and may be newer than the source.
    pub fn warnings(&self) -> &[String] {
        &self.outline.warnings
    }

    // For the binary. Not part of the API.
    #[doc(hidden)]
    pub fn outline(&self) -> &Outline {
        &self.outline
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

impl Admin {
    /// Finds out how a cluster that has lost its quorum, or has diverged, can be recovered, and changes nothing. It asks every node that is
    /// known to `JOIN` or to another node, and compares their servers, the data that they have set aside, and their backups.
    ///
    /// # Errors
    /// `Unavailable` if no node answers. `Ineligible` with one of these reasons:
    ///
    /// | reason | |
    /// |---|---|
    /// | `HasQuorum` | a majority of the servers answers, and there is no other side |
    /// | `NoSource` | no node has the cluster's data, or a backup of it |
    /// | `Ambiguous` | the nodes belong to unrelated clusters with different `JOIN` lists |
    /// | `NotSupervised` | the node with the newest data was started with [`Node::start`](crate::embed::Node::start) |
    /// | `NotReady` | a server runs release 0.1.3 or earlier |
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        Box::pin(self.plan(None)).await
    }

    /// As [`plan_recovery`](Self::plan_recovery), but keeps the [side](RecoveryPlan::sides) with this name, and gives up the writes of the
    /// others. Each of their servers leaves a backup of its data in its node's directory.
    ///
    /// # Errors
    /// As `plan_recovery`, and with the reason `Ambiguous` if the name does not lead to one side that can be kept.
    pub async fn plan_recovery_keeping(&self, side: &str) -> Result<RecoveryPlan> {
        Box::pin(self.plan(Some(side))).await
    }

    async fn plan(&self, keep: Option<&str>) -> Result<RecoveryPlan> {
        let census = self.survey_sources(self.known_urls().await, &BTreeSet::new()).await;
        let former = census.answers().map(Answer::cluster).collect();
        let mut subject = Subject { former, kept: None, builder: None, nodes: census.nodes().collect() };
        let planned = subject.adopt(census.decide(keep)?);

        let missing = planned.iter().flat_map(|planned| planned.missing.clone()).collect();
        let plan = planned.as_ref().map(|planned| &planned.plan);
        let watch = plan.map(Plan::watch);
        Ok(RecoveryPlan {
            outline: Outline::new(plan, missing, census.warnings()),
            planned: planned.zip(watch),
            keep: keep.map(str::to_owned),
            subject,
            made: Instant::now(),
            silent: census.failures.into_keys().collect(),
            unbound: census.unbound,
        })
    }

    /// Carries out a plan, and waits until the cluster has as many of its servers as the running nodes allow, and for up to 10 s more until
    /// those nodes report that they can write. With continuous backups it first watches the backup store for up to 45 s, to see whether
    /// the missing servers still run. Without them, make sure that those are lost: a partition looks the same.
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
    /// As [`plan_recovery`](Self::plan_recovery), with the reason `Ambiguous` if the plan needs a choice, `HasQuorum` if the backup store
    /// shows that the cluster runs, and `Changed` if the plan is no longer the best one. `Failed` if the
    /// chosen node fails, and `OutcomeUnknown` if it stops answering.
    pub async fn recover(&self, plan: &RecoveryPlan) -> Result<Recovered> {
        let mut subject = plan.subject.clone();
        if let Some((planned, watch)) = &plan.planned {
            let mut watch = watch.clone();
            let mut deadline = Instant::now() + PROGRESS_TIMEOUT;
            loop {
                match Box::pin(self.order_recovery(&mut subject, plan, planned, &mut watch)).await {
                    Ok(None) => break,
                    Ok(Some(delay)) => {
                        sleep(delay).await;
                        deadline = Instant::now() + PROGRESS_TIMEOUT;
                    }
                    Err(err) if may_pass(&err) && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                    Err(err) => return Err(err),
                }
            }
        } else {
            Box::pin(self.add_rejoining_nodes(&mut subject, plan)).await;
        }
        Box::pin(self.follow_recovery(&subject)).await
    }

    /// Waits for the plan's unbound nodes, and adds those that join the new cluster to `subject`. A command that takes over a recovery
    /// finds them between two clusters, and would otherwise report that there are too few nodes.
    async fn add_rejoining_nodes(&self, subject: &mut Subject, plan: &RecoveryPlan) {
        // A node closes its port for a moment when it changes its role, so the silent ones are asked once more.
        let mut awaited: Vec<String> = plan.unbound.iter().chain(&plan.silent).cloned().collect();
        let mut unbound = plan.unbound.clone();

        let deadline = Instant::now() + REJOIN_TIMEOUT;
        while !awaited.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let census = self.survey(awaited, &BTreeSet::new(), &SurveyRequest::default()).await;
            for (url, node) in census.answers.values() {
                if subject.has_joined(node) {
                    subject.nodes.insert(url.clone(), node.who.clone());
                }
            }

            unbound.extend(census.unbound.iter().cloned());
            awaited = census.unbound.into_iter().chain(census.failures.into_keys()).filter(|url| unbound.contains(url)).collect();
        }
    }

    /// Checks that the plan still holds, because the operator may have taken long to confirm it, and gives the order. Returns a delay
    /// instead if the backup store has to be watched for longer. Updates `subject` with the nodes that answer, and with the work of another
    /// operator. It can be repeated.
    async fn order_recovery(
        &self,
        subject: &mut Subject,
        plan: &RecoveryPlan,
        confirmed: &NodePlan,
        watch: &mut Watch,
    ) -> Result<Option<Duration>> {
        let planned_node = confirmed.node.as_ref().ok_or_else(|| ineligible(AMBIGUOUS, Plan::NEEDS_CHOICE))?;

        // A plan that is carried out at once need not wait for the silent nodes a second time.
        let silent = if plan.made.elapsed() < ANSWER_AGE_MAX { plan.silent.clone() } else { BTreeSet::new() };
        let mut urls = self.known_urls().await;
        urls.extend(subject.nodes.keys().cloned());
        let census = self.survey_sources(urls, &silent).await;
        subject.nodes.extend(census.nodes());

        // Another operator's order has made the planned node the server of a new cluster.
        if census.answers().any(|node| node.who.peer_url == planned_node.peer_url && subject.has_joined(node)) {
            return Ok(None);
        }
        if !census.answers.contains_key(&planned_node.node) {
            return Err(ineligible(UNREACHABLE, format!("node {} has stopped answering; run the command again", planned_node.name)));
        }

        let Some(current) = subject.adopt(census.decide(plan.keep.as_deref())?) else { return Ok(None) };
        let chosen = current.node.as_ref().and_then(|node| census.answers.get_key_value(&node.node));
        let (Some(choice), Some((&chosen, (chosen_url, _)))) = (&current.plan.choice, chosen) else {
            return Err(ineligible(CHANGED, Plan::CHANGED));
        };
        match watch.observe(&choice.resolution.pulses) {
            Activity::Wait(delay, _) => return Ok(Some(delay)),
            Activity::Running(evidence) => return Err(ineligible(HAS_QUORUM, still_running(&evidence))),
            Activity::Stopped if !current.plan.is_within(&confirmed.plan) => return Err(ineligible(CHANGED, Plan::CHANGED)),
            Activity::Stopped => subject.former.extend(census.answers().map(Answer::cluster)),
        }

        if choice.action == Action::Keep {
            self.command_at(chosen_url, chosen, Kind::Keep(choice.resolution.clone())).await?;
            subject.kept = Some(choice.side.head.history.cluster_id);
            return Ok(None);
        }

        // All operators go through the nodes in the same order, so the first refusal comes before they can block each other. Only the
        // nodes with a source can be chosen, and have to be asked.
        for (url, answer) in census.answers.values() {
            if answer.survey.as_ref().is_some_and(|survey| !survey.sources.is_empty()) {
                self.command_at(url, answer.who.node, Kind::Pledge(wire::id(chosen.0))).await?;
            }
        }
        let source = choice.side.head.source.name.clone();
        let order = RecoveryOrder { source, servers: current.servers, resolution: Some(choice.resolution.clone()) };
        self.command_at(chosen_url, chosen, Kind::Recover(order)).await?;
        subject.builder = Some(chosen);
        Ok(None)
    }

    /// Waits for the new cluster, and has it invite the nodes of the old one.
    async fn follow_recovery(&self, subject: &Subject) -> Result<Recovered> {
        let mut last_progress: Option<Progress> = None;
        let mut undivided_at = Instant::now();
        let mut completed_at = None;
        let mut deadline = Instant::now() + PROGRESS_TIMEOUT;
        loop {
            // The missing nodes are left out, because each would delay every round.
            let census = self.survey(subject.nodes.keys().cloned().collect(), &BTreeSet::new(), &SurveyRequest::default()).await;
            let joined: Vec<_> = census.answers.values().filter(|(_, answer)| subject.has_joined(answer)).collect();
            let is_rebuilding = census.answers().any(|answer| answer.survey.as_ref().is_some_and(|survey| survey.is_rebuilding));
            if let Some(failure) = subject.failure(&census) {
                return Err(failure);
            }

            // A verdict that is being lifted disappears within a poll.
            let diverged = joined.iter().find_map(|(_, node)| node.report.standing.as_ref()?.divergence());
            match &diverged {
                None => undivided_at = Instant::now(),
                Some(divergence) if undivided_at.elapsed() >= VERDICT_TIMEOUT => return Err(Error::Failed(diverged_again(divergence))),
                Some(_) => {}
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
            let progress = if diverged.is_some() { None } else { answers::assess(&joined, &names, subject.kept.is_some()) };
            if is_rebuilding || (progress.is_some() && progress != last_progress) {
                deadline = Instant::now() + PROGRESS_TIMEOUT;
                last_progress.clone_from(&progress);
            }

            let is_late = Instant::now() >= deadline;
            match progress {
                Some(Progress { voters, pending, is_final }) if is_final || is_late => {
                    let completed_at = *completed_at.get_or_insert_with(Instant::now);
                    if !awaits_writes(&joined, completed_at) {
                        return Ok(Recovered { servers: voters, pending });
                    }
                }
                None if is_late => {
                    let problem = format!(
                        "no new cluster has answered for {PROGRESS_TIMEOUT:?}. The chosen node may have stopped: start it, and run \
                         the command again"
                    );
                    return Err(Error::OutcomeUnknown(problem));
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The peer URLs of `JOIN`, and of the node on this machine.
    async fn known_urls(&self) -> Vec<String> {
        let mut urls = self.first_urls(LOOKUP_TIMEOUT).await;
        let listed = urls.iter().cloned().collect();
        urls.extend(self.local_url(&listed).await);
        urls
    }

    /// Sends a command that needs a ticket to one node.
    async fn command_at(&self, url: &str, node: NodeId, command: Kind) -> Result<()> {
        let silent = || ineligible(UNREACHABLE, format!("the node at {url} has stopped answering; run the command again"));
        self.send_to_node(url.to_owned(), node, command).await.ok_or_else(silent)?.map(drop)
    }
}

/// Whether to wait for a node that still tells its host not to write. A timeout is only logged: the recovery has had its effect, and the
/// cause, such as a full disk, has a remedy of its own.
fn awaits_writes(nodes: &[&Answer], completed_at: Instant) -> bool {
    let refusal = nodes.iter().find_map(|node| Some((&node.who.name, node.survey.as_ref()?.write_refusal.as_ref()?)));
    let Some((node, reason)) = refusal else { return false };

    let is_late = completed_at.elapsed() >= WRITES_TIMEOUT;
    if is_late {
        tracing::warn!(node, reason, "the cluster is recovered, but a node still refuses writes; see `quorate status`");
    }
    !is_late
}

/// Whether an order may succeed later: another operator is at work, or a node has closed its port for a moment.
fn may_pass(err: &Error) -> bool {
    match err {
        Error::Ineligible { reason, .. } => [reason::BUSY, UNREACHABLE].contains(&reason.as_str()),
        err => matches!(err, Error::OutcomeUnknown(_) | Error::Unavailable(_)),
    }
}
