//! The operator's side of a [recovery](crate::embed::recovery): the plan, and the transport through which the [driver] reaches the nodes.
//!
//! - *Side*: one history of the data. There are several if clusters have diverged.
//! - *Source*: data from which a node could rebuild the cluster, such as its server's log or a backup.
//! - *Builder*: the node chosen to build a new cluster from its source.
//! - *Survey*: asking the nodes for their state and sources. A `Census` holds the answers.
//! - *Unbound* node: one without a cluster.
//! - *Subject*: the recovery that a command tracks, whether this command or another operator has started it.
//!
//! A recovery takes two calls. `Admin::plan_recovery` surveys the nodes, and returns a plan for the operator to confirm. `Admin::recover`
//! then runs the driver, which calls the transport, `Nodes`, for each step:
//! 1. `replan` surveys the nodes again, so that the driver can check that the plan still holds.
//! 2. `order` tells the builder to rebuild the cluster. If the chosen side still has a quorum, it tells that side to replace the others.
//! 3. `observe` polls the nodes until the resulting cluster serves, and has that cluster invite the remaining nodes.
//!
//! If a recovery has already begun, there is nothing to order, and the driver only observes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::census::{ANSWER_AGE_MAX, Census, Scope};
use super::{Admin, LOOKUP_TIMEOUT, POLL_INTERVAL};
use crate::backup::Watch;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::refusal::UNREACHABLE;
use crate::embed::recovery::answers::{self, Answer, Decision, NodePlan};
use crate::error::{Error, Result};
use crate::member::membership::promotion::ineligible;
use crate::proto::node::command::Kind;
use crate::proto::node::{Invitation, RecoveryOrder};
use crate::recovery::driver::{self, Observation, Transport};
use crate::recovery::plan::{Action, Choice, Plan};
use crate::recovery::report::{Outline, RecoverySide, RecoverySource};
use crate::runtime::executor::with_runtime;

/// Maximum URLs in one invitation, which asks a server to announce the new cluster at those URLs. The rest follow in the next invitation.
const INVITED_MAX: usize = 256;

/// How long a node may take from leaving its old cluster to joining the new one.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes how a cluster would be rebuilt.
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
    /// The plan, and a `Watch`, which tells from repeated reads of the backup store whether the old cluster still writes to it. `None` if
    /// the recovery has already begun.
    planned: Option<(NodePlan, Watch)>,
    /// The name of the side that the operator has chosen, if any.
    keep: Option<String>,
    outline: Outline,
    subject: Subject,
    made: Instant,
    /// The addresses that failed during planning.
    skipped: BTreeSet<String>,
    /// The addresses of the nodes that belong to no cluster.
    unbound: BTreeSet<String>,
}

/// The recovery whose progress a command tracks. It may have been started by this command, or by another operator.
#[derive(Clone, Debug)]
struct Subject {
    /// The Raft ids of the clusters that the nodes belonged to when the recovery was planned or ordered.
    former: BTreeSet<u64>,
    /// The Raft id of the cluster that is kept; `None` if a new cluster is expected.
    kept: Option<u64>,
    /// The node that builds the new cluster, if it is known.
    builder: Option<NodeId>,
    /// The nodes that have answered, keyed by the URL at which each answered.
    nodes: BTreeMap<String, NodeInfo>,
}

impl Subject {
    /// Whether a node belongs to the cluster that results from the recovery. The id of a new cluster is not known in advance, so a cluster
    /// counts as the new one if it is not in `former`, and has replaced a cluster that is.
    fn has_joined(&self, node: &Answer) -> bool {
        match self.kept {
            Some(kept) => node.cluster() == kept,
            None => !self.former.contains(&node.cluster()) && node.replaced_clusters().iter().any(|id| self.former.contains(id)),
        }
    }

    /// Returns the plan if no recovery has begun yet. Otherwise records the builder or the cluster of the recovery in progress, so that
    /// this command tracks it, and returns `None`.
    fn adopt(&mut self, decision: Decision) -> Option<NodePlan> {
        match decision {
            Decision::Planned(planned) => return Some(*planned),
            Decision::Building(builder) => self.builder = Some(builder),
            Decision::Completing(cluster) => self.kept = Some(cluster),
        }
        None
    }

    /// Returns an error if the builder has given up, or was restarted during its work. Returns `None` if the builder is still working, has
    /// succeeded, or does not answer.
    fn failure(&self, census: &Census) -> Option<Error> {
        let builder = self.builder?;
        // Look the builder up by its URL, because it gets a new id when it installs the new cluster.
        let (url, NodeInfo { name, .. }) = self.nodes.iter().find(|(_, node)| node.node == builder)?;
        let (_, node) = census.answers.values().find(|(at, _)| at == url)?;
        let survey = &node.survey;
        if survey.is_rebuilding {
            return None;
        }

        // A restored cluster is *abandoned* if its predecessor turns out to be still running. The profile of the node's server then gives
        // the reason in `abandoned`, which is empty otherwise. The builder is not working at this point, so find out how its work ended.
        let abandoned = node.report.profile.as_ref().map_or("", |profile| profile.abandoned.as_str());
        let failure = if !abandoned.is_empty() && self.has_joined(node) {
            // The new cluster was installed, but will never serve.
            abandoned
        } else if census.answers().any(|other| self.has_joined(other)) {
            // Success: the builder or another node is in the new cluster.
            return None;
        } else if node.who.node != builder {
            // The builder has a new id, so it did install the new cluster, and yet no node is in that cluster now.
            "the former cluster has returned, and the node has joined it again"
        } else if survey.failure.is_empty() {
            // The builder still has its old id, and reports no error.
            "it was restarted during the recovery, and has changed nothing"
        } else {
            survey.failure.as_str()
        };
        Some(driver::failed_at(&format!("node {name}"), failure))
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

    /// The sides that were found. There is one after a plain loss of the quorum, and none if a recovery has already begun.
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
    /// in `JOIN` or known to another node. It then compares the nodes' sources: their servers' data, the data kept from former servers, and
    /// their backups.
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
    /// | `NotReady` | a node runs a release that is too old to take part |
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan> {
        with_runtime(self.plan(None)).await
    }

    /// As [`plan_recovery`](Self::plan_recovery), but keeps the [side](RecoveryPlan::sides) with this name, and gives up the writes of the
    /// others. Each server of the other sides leaves a backup of its data in its node's directory.
    ///
    /// # Errors
    /// As `plan_recovery`, and with the reason `Ambiguous` if the name does not identify exactly one side that can be kept.
    pub async fn plan_recovery_keeping(&self, side: &str) -> Result<RecoveryPlan> {
        with_runtime(self.plan(Some(side))).await
    }

    async fn plan(&self, keep: Option<&str>) -> Result<RecoveryPlan> {
        let census = self.survey_sources(self.known_urls().await, &BTreeSet::new()).await;
        let former = census.answers().map(Answer::cluster).collect();
        let mut subject = Subject { former, kept: None, builder: None, nodes: census.nodes().collect() };
        // `planned` is `None` if a recovery has already begun. `plan` and `watch` are then `None` too.
        let planned = subject.adopt(census.decide(keep)?);

        let missing = planned.iter().flat_map(|planned| planned.missing.clone()).collect();
        let plan = planned.as_ref().map(|planned| &planned.plan);
        let watch = plan.map(Plan::watch);
        let sources: Vec<_> = census.answers().flat_map(Answer::sources).collect();
        Ok(RecoveryPlan {
            outline: Outline::new(plan, &sources, missing, census.warnings()),
            planned: planned.zip(watch),
            keep: keep.map(str::to_owned),
            subject,
            made: Instant::now(),
            skipped: census.failures.into_keys().collect(),
            unbound: census.unbound,
        })
    }

    /// Carries out a plan, and waits until the cluster has as many servers as the running nodes allow. Then waits up to 10 s more for those
    /// nodes to report that they can write.
    ///
    /// With continuous backups, this call first watches the backup store for up to 45 s, to see whether the missing servers still run.
    /// Without continuous backups, make sure that those servers are really lost: a partition looks the same.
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
    /// As [`plan_recovery`](Self::plan_recovery), and:
    /// - `Ineligible` with the reason `Ambiguous` if the plan needs a choice.
    /// - `Ineligible` with the reason `HasQuorum` if the backup store shows that the cluster runs.
    /// - `Ineligible` with the reason `Changed` if the plan is no longer the best one.
    /// - `Failed` if the chosen node fails, and `OutcomeUnknown` if it stops answering.
    pub async fn recover(&self, plan: &RecoveryPlan) -> Result<Recovered> {
        with_runtime(self.carry_out(plan)).await
    }

    async fn carry_out(&self, plan: &RecoveryPlan) -> Result<Recovered> {
        let mut nodes = Nodes { admin: self, plan, subject: plan.subject.clone() };
        let progress = if let Some((confirmed, watch)) = &plan.planned {
            driver::recover(&mut nodes, &confirmed.plan, watch.clone()).await?
        } else {
            nodes.add_rejoining().await;
            driver::follow(&mut nodes).await?
        };
        Ok(Recovered { servers: progress.voters, pending: progress.pending })
    }

    /// The peer URLs of `JOIN`, and of the node on this machine.
    async fn known_urls(&self) -> Vec<String> {
        let mut urls = self.first_urls(LOOKUP_TIMEOUT).await;
        let listed = urls.iter().cloned().collect();
        urls.extend(self.local_url(&listed).await);
        urls
    }

    /// Sends a command to one node, after fetching the single-use ticket that protects the command against replay.
    async fn command_at(&self, url: &str, node: NodeId, command: Kind) -> Result<()> {
        let silent = || ineligible(UNREACHABLE, format!("the node at {url} has stopped answering; run the command again"));
        self.send_to_node(url.to_owned(), node, command).await.ok_or_else(silent)?.map(drop)
    }
}

/// The nodes during one call of [`Admin::recover`].
struct Nodes<'a> {
    admin: &'a Admin,
    plan: &'a RecoveryPlan,
    /// A copy of the plan's subject. It gains the nodes that answer, and the builder or the kept cluster once those are known.
    subject: Subject,
}

impl Nodes<'_> {
    /// Waits for the plan's unbound nodes, and adds those that join the new cluster to the subject. A command that resumes a recovery may
    /// find nodes that have left the old cluster but not yet joined the new one. Without this wait, the command would report that there are
    /// too few nodes.
    async fn add_rejoining(&mut self) {
        // `awaited` has the addresses to ask in the next round, and `unbound` those that were ever seen unbound. The first round also asks
        // the addresses that failed during planning, because a node closes its port for a moment when it changes its role.
        let mut awaited: Vec<String> = self.plan.unbound.iter().chain(&self.plan.skipped).cloned().collect();
        let mut unbound = self.plan.unbound.clone();

        let deadline = Instant::now() + REJOIN_TIMEOUT;
        while !awaited.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let census = self.admin.survey(awaited, &BTreeSet::new(), &Scope::States).await;
            for (url, node) in census.answers.values() {
                if self.subject.has_joined(node) {
                    self.subject.nodes.insert(url.clone(), node.who.clone());
                }
            }

            // Keep waiting for the nodes that are unbound now, and for the silent nodes that were unbound earlier. Give up on the other
            // silent ones.
            unbound.extend(census.unbound.iter().cloned());
            awaited = census.unbound.into_iter().chain(census.failures.into_keys()).filter(|url| unbound.contains(url)).collect();
        }
    }
}

impl Transport for Nodes<'_> {
    // Before a rebuild, each node promises to support only one builder for a while. This timeout is longer than such a promise lasts, so
    // that the command can wait for a promise to another builder to expire.
    const STALL_TIMEOUT: Duration = Duration::from_secs(90);

    /// The survey, and the number of servers that the cluster had.
    type Answers = (Census, u32);

    /// Surveys the nodes again, and returns the plan that their answers now lead to. `None` if another operator's recovery has begun
    /// meanwhile; the driver then only observes.
    async fn replan(&mut self) -> Result<Option<(Plan, (Census, u32))>> {
        let (plan, subject) = (self.plan, &mut self.subject);

        // A plan that is carried out at once need not wait for the silent nodes a second time.
        let skipped = if plan.made.elapsed() < ANSWER_AGE_MAX { plan.skipped.clone() } else { BTreeSet::new() };
        let mut urls = self.admin.known_urls().await;
        urls.extend(subject.nodes.keys().cloned());
        let census = self.admin.survey_sources(urls, &skipped).await;
        subject.nodes.extend(census.nodes());

        // Check on the node that the confirmed plan has chosen, named `planned` here.
        if let Some((NodePlan { node: Some(planned), .. }, _)) = &plan.planned {
            // If the planned node is already in the new cluster, another operator has started the same recovery.
            if census.answers().any(|node| node.who.peer_url == planned.peer_url && subject.has_joined(node)) {
                return Ok(None);
            }
            if !census.answers.contains_key(&planned.node) {
                return Err(ineligible(UNREACHABLE, format!("node {} has stopped answering; run the command again", planned.name)));
            }
        }
        let current = subject.adopt(census.decide(plan.keep.as_deref())?);
        Ok(current.map(|current| (current.plan, (census, current.servers))))
    }

    async fn order(&mut self, choice: &Choice, (census, servers): (Census, u32)) -> Result<()> {
        // The head is the newest copy of the side's data, and the holder is the node that has that copy.
        let head = &choice.side.head;
        let chosen = NodeId(head.holder.expect("a side without a holder cannot be chosen"));
        let (chosen_url, _) = &census.answers[&chosen];
        self.subject.former.extend(census.answers().map(Answer::cluster));

        // A side with a quorum needs no rebuild. It only commits the `resolution`: the list of the histories that this side replaces.
        if choice.action == Action::Keep {
            self.admin.command_at(chosen_url, chosen, Kind::Keep(choice.resolution.clone())).await?;
            self.subject.kept = Some(head.log_summary.cluster_id);
            return Ok(());
        }

        // Collect each node's promise to support only the chosen builder. All operators ask in the same order, so one of two concurrent
        // commands is refused before they can block each other. Only nodes with a source can be chosen, so only those are asked.
        for (url, answer) in census.answers.values() {
            if answer.sources().next().is_some() {
                self.admin.command_at(url, answer.who.node, Kind::Promise(wire::id(chosen.0))).await?;
            }
        }
        let order = RecoveryOrder { source: head.source.name.clone(), servers, resolution: Some(choice.resolution.clone()) };
        self.admin.command_at(chosen_url, chosen, Kind::Recover(order)).await?;
        self.subject.builder = Some(chosen);
        Ok(())
    }

    /// Polls the nodes, and tells a server of the new cluster to invite those that have not joined yet.
    async fn observe(&mut self) -> Result<Observation> {
        let subject = &self.subject;

        // Ask only the nodes that have answered before, because a silent node would delay every round.
        let census = self.admin.survey(subject.nodes.keys().cloned().collect(), &BTreeSet::new(), &Scope::States).await;
        if let Some(failure) = subject.failure(&census) {
            return Err(failure);
        }

        let joined: Vec<_> = census.answers.values().filter(|(_, answer)| subject.has_joined(answer)).collect();
        let waiting: Vec<_> = subject.nodes.iter().filter(|(url, _)| joined.iter().all(|(at, _)| at != *url)).collect();
        if let Some((url, server)) = joined.iter().find(|(_, answer)| answer.is_server)
            && !waiting.is_empty()
        {
            let urls = waiting.iter().take(INVITED_MAX).map(|(_, node)| node.peer_url.clone()).collect();
            // A failed invitation is retried in the next round.
            let _ = self.admin.command_at(url, server.who.node, Kind::Invite(Invitation { urls })).await;
        }

        let joined: Vec<&Answer> = joined.iter().map(|(_, answer)| answer).collect();
        // A server reports a divergence if its cluster has diverged from another one, a *rival*.
        if let Some(divergence) = joined.iter().find_map(|node| node.report.profile.as_ref()?.divergence()) {
            return Ok(Observation::Diverged(divergence.reason));
        }
        let names: Vec<&str> = waiting.iter().map(|(_, node)| node.name.as_str()).collect();
        // `assess` returns `None` until the resulting cluster has a quorum.
        Ok(match answers::assess(&joined, &names, subject.kept.is_some()) {
            Some(progress) => Observation::Serving(progress),
            None if census.answers().any(|answer| answer.survey.is_rebuilding) => Observation::Building,
            None => Observation::Absent,
        })
    }
}
