//! `quorate cluster recover`: the plan of a [recovery](crate::recovery), and the transport through which the [driver] reaches the members.
//!
//! The command asks each member for its *inventory* of *sources*: copies of data from which the member could rebuild the cluster. The plan
//! groups the sources into *sides*, one per version of the data. A *process* is the program at a peer URL, which need not be running a
//! member: the member may be starting, or may have been removed.
//!
//! The *order* to keep a side goes to the *holder*, the member with that side's newest data:
//! - `Keep`, if the side has a quorum.
//! - `Recover` otherwise. The holder then *rebuilds*: it creates a new cluster from the side's newest data, which is called its *head*.

use std::time::Duration;

use super::{ClusterAdmin, OTHER_SECRET, STALL_TIMEOUT, failures, names};
use crate::backup::Watch;
use crate::error::{Error, Result};
use crate::proto::recovery::{Inventory, LogEnd, Source, SurveyRequest};
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Keep, Peer, Recover, Response, Starting};
use crate::recovery::driver::{self, Observation, Progress, Transport};
use crate::recovery::plan::{self, Action, Choice, Participant, Plan, Refusal};
use crate::recovery::report::{Outline, explain};
use crate::runtime::tasks::join_few;
use crate::standalone::decision::evidence_of_quorum;
use crate::standalone::peers::{Answer, Failure};
use crate::storage::replace::MEMBER;
use crate::util::member_ids;

/// How long a member may take to list its sources, or to commit a choice.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

const UNLISTED: &str = "it has not listed its backups, because users are on, and it cannot check this command's secret; start a member \
                        with data, or give this one and the command the same ETCD_ROOT_PASSWORD";

/// A proposed recovery, for the operator to confirm.
pub struct RecoveryPlan {
    /// The part to show to the operator.
    pub outline: Outline,
    plan: Plan,
    answers: Vec<Answer>,
    /// Measures how long the clusters that are presumed lost have written nothing to the backup store.
    watch: Watch,
    keep: Option<String>,
    without_backups: bool,
}

impl ClusterAdmin {
    /// Finds the sides, and changes nothing. `keep` is the name of the side that the operator has chosen.
    ///
    /// # Errors
    /// A message if the cluster serves and there is no other side, or if no member with data answers.
    pub async fn plan_recovery(&self, keep: Option<&str>, without_backups: bool) -> Result<RecoveryPlan, String> {
        let answers = self.survey_sources(without_backups).await?;
        super::check_refusals(&answers)?;
        let refuse = |why: &str| format!("cannot recover: {why}{}", failures(&answers));
        let warnings: Vec<String> = answers.iter().flat_map(warnings).collect();

        let participants: Vec<Participant> = answers.iter().filter(|it| it.state.is_ok()).map(|it| participant(it, &answers)).collect();
        let plan = plan::plan(&participants, keep).map_err(|refusal| match refusal {
            Refusal::NoSource => {
                refuse(&[&["no member with data answers; start one, or restore a backup".into()], &warnings[..]].concat().join("; "))
            }
            Refusal::Name(problem) => refuse(&problem),
        })?;

        // The id of the chosen side's cluster. If the operator has yet to choose, it is 0, which matches no member.
        let kept = plan.choice.as_ref().map_or(0, |choice| choice.side.head.log_summary.cluster_id);
        // If the chosen side already serves and needs no order, refuse, with the evidence that it has a quorum.
        if plan.is_settled() {
            return Err(refuse(evidence_of_quorum(kept, &answers).unwrap_or_default()));
        }

        // List the members of the kept cluster that do not run, according to its newest membership.
        let peers = || answers.iter().filter_map(Answer::running).filter(|member| member.cluster_id == kept);
        let membership =
            peers().max_by_key(|member| (member.last_term, member.last_index)).into_iter().flat_map(|newest| &newest.membership);
        let missing = membership.filter(|peer| peers().all(|member| member.member_id != peer.id)).map(|peer| peer.name.clone()).collect();

        let sources: Vec<_> = participants.iter().flat_map(|it| &it.sources).collect();
        let outline = Outline::new(Some(&plan), &sources, missing, warnings);
        Ok(RecoveryPlan { outline, watch: plan.watch(), plan, answers, keep: keep.map(str::to_owned), without_backups })
    }

    /// Asks all processes for their sources.
    async fn survey_sources(&self, without_backups: bool) -> Result<Vec<Answer>, String> {
        // First find out which processes answer. This plain survey has the normal timeout, so a hung member does not delay the command by
        // the longer `ORDER_TIMEOUT`.
        let present = self.survey(None).await;
        let mut request = SurveyRequest { with_sources: true, knows_timelines: true, without_backups, damaged: Vec::new() };
        let mut answers = self.ask_for_sources(&present, &request).await?;

        // Tell all members which backups are damaged. Otherwise each member that shares the store would have to fail on the same backup
        // first.
        request.damaged = answers.iter().flat_map(|answer| &answer.details.inventory).flat_map(|found| found.damaged.clone()).collect();
        if !request.damaged.is_empty() {
            answers = self.ask_for_sources(&present, &request).await?;
        }

        // Refuse while a member is rebuilding or starting. A member with `is_held` waits for the backup store or for an operator, so it
        // does not count as starting.
        let is_busy = |it: &&Answer| it.details.is_rebuilding || matches!(it.state, Ok(State::Starting(Starting { is_held: false })));
        match answers.iter().find(is_busy) {
            Some(busy) => Err(format!("cannot recover: {} is starting or recovering; try again when it has finished", busy.peer.name)),
            None => Ok(answers),
        }
    }

    async fn ask_for_sources(&self, present: &[Answer], request: &SurveyRequest) -> Result<Vec<Answer>, String> {
        let asked: Vec<_> = present.iter().map(|answer| self.ask_one_for_sources(answer, request)).collect();
        join_few(asked).await.into_iter().collect()
    }

    /// Asks one process for its sources, and repeats the request while its read of the backup store makes progress. `first` is its answer
    /// to the plain survey. A process that did not answer then is not asked again.
    async fn ask_one_for_sources(&self, first: &Answer, request: &SurveyRequest) -> Result<Answer, String> {
        if first.state.is_err() {
            return Ok(first.clone());
        }
        loop {
            match self.caller.call(&first.peer, Some(Order::Survey(request.clone())), ORDER_TIMEOUT).await {
                // The process is still reading the store, so ask again.
                Ok(response) if response.inventory.as_ref().is_some_and(|found| found.is_partial) => {}
                Ok(response) => return Ok(Answer::new(&first.peer, Ok(response))),
                // No member with data has vouched for the command. The recovery does not need this process, so the plan only warns.
                Err(Failure::NoSecret) if matches!(first.state, Ok(State::Empty(_))) => {
                    let warnings = vec![UNLISTED.into()];
                    let inventory = Some(Inventory { warnings, ..Inventory::default() });
                    return Ok(Answer { details: Response { inventory, ..first.details.clone() }, ..first.clone() });
                }
                Err(why @ Failure::NoSecret) => {
                    return Err(format!("cannot recover: {} refuses the command: {why}{OTHER_SECRET}", first.peer.name));
                }
                Err(why) => {
                    let name = &first.peer.name;
                    return Err(format!("cannot recover: {name} answers, but has not reported its data ({why}); try again, or stop it"));
                }
            }
        }
    }

    /// Carries out a plan, and waits until the reachable members have joined. Returns a line for the operator.
    ///
    /// # Errors
    /// A message if the plan no longer holds, or if the chosen member fails or stops answering. The recovery can then be repeated.
    pub async fn recover(&self, confirmed: &RecoveryPlan) -> Result<String, String> {
        let mut members = Members { admin: self, confirmed, ordered: Ordered::default(), voters: String::new() };
        let progress = driver::recover(&mut members, &confirmed.plan, confirmed.watch.clone()).await.map_err(explain)?;
        let pending = progress.pending.map(|pending| format!("; {pending}")).unwrap_or_default();
        Ok(format!(
            "recovered: the cluster accepts writes; its members so far are {}{pending}. The others join by themselves once they run; \
             check with `quorate status`",
            members.voters
        ))
    }
}

/// The driver's access to the members, for one call of [`ClusterAdmin::recover`].
struct Members<'a> {
    admin: &'a ClusterAdmin,
    confirmed: &'a RecoveryPlan,
    ordered: Ordered,
    /// The names of the new cluster's voters, when it was last seen.
    voters: String,
}

/// The details of the order that was given, needed to follow its progress.
#[derive(Default)]
struct Ordered {
    /// The member that has the chosen side's data, and has received the order.
    holder: Peer,
    is_rebuild: bool,
    /// The clusters that are given up.
    former: Vec<u64>,
    /// The members that answered before the order, and are therefore expected to join.
    present: Vec<Peer>,
}

impl Transport for Members<'_> {
    const STALL_TIMEOUT: Duration = STALL_TIMEOUT;

    type Answers = RecoveryPlan;

    async fn replan(&mut self) -> Result<Option<(Plan, RecoveryPlan)>> {
        let RecoveryPlan { keep, without_backups, .. } = self.confirmed;
        let current = self.admin.plan_recovery(keep.as_deref(), *without_backups).await.map_err(Error::Failed)?;
        Ok(Some((current.plan.clone(), current)))
    }

    async fn order(&mut self, choice: &Choice, RecoveryPlan { plan, answers, .. }: RecoveryPlan) -> Result<()> {
        let head = &choice.side.head;
        let holder = answers.iter().find(|it| Some(id_of(&it.peer)) == head.holder).expect("a side without a holder cannot be chosen");
        let is_rebuild = choice.action == Action::Rebuild;

        // A holder without `initial-cluster-state=auto` sends no inventory, and cannot record the operator's decision.
        if holder.details.inventory.is_none() && (!is_rebuild || plan.sides.len() > 1) {
            return Err(Error::Failed(format!(
                "cannot recover: {} runs without initial-cluster-state=auto, and so cannot choose a side. Restart it with that setting, \
                 and run the command again",
                holder.peer.name
            )));
        }

        let cluster_id = head.log_summary.cluster_id;
        let resolution = Some(choice.resolution.clone());
        let order = if is_rebuild {
            Order::Recover(Recover { source: head.source.name.clone(), resolution })
        } else {
            Order::Keep(Keep { cluster_id, resolution })
        };
        self.admin
            .caller
            .call(&holder.peer, Some(order), ORDER_TIMEOUT)
            .await
            .map_err(|why| driver::failed_at(&holder.peer.name, &why.to_string()))?;

        // The known clusters are those of the members that have answered, and those that the chosen side replaces (its `forks`). A rebuild
        // gives up all of them, including the cluster of its source. Otherwise the kept cluster stays.
        let running = answers.iter().filter_map(|answer| Some(answer.profile()?.cluster_id));
        let known = running.chain(choice.resolution.forks.iter().map(|fork| fork.cluster_id));
        let former = known.filter(|id| is_rebuild || *id != cluster_id).collect();
        let present = answers.iter().filter(|it| it.state.is_ok()).map(|it| it.peer.clone()).collect();
        self.ordered = Ordered { holder: holder.peer.clone(), is_rebuild, former, present };
        Ok(())
    }

    async fn observe(&mut self) -> Result<Observation> {
        let Ordered { holder, is_rebuild, former, present } = &self.ordered;
        let answer = self.admin.caller.ask(holder, None).await;
        let failure = &answer.details.recovery_failure;
        if *is_rebuild && !failure.is_empty() {
            return Err(driver::failed_at(&holder.name, failure));
        }
        // The recovered cluster is up once the holder runs in a cluster that was not given up, and knows a leader.
        let mut new = match answer.state {
            Ok(State::Starting(Starting { is_held: false })) => return Ok(Observation::Building),
            Ok(State::Running(new)) if !former.contains(&new.cluster_id) && new.leader != 0 => new,
            _ => return Ok(Observation::Absent),
        };
        new.membership.retain(|peer| peer.votes);
        self.voters = names(&new.membership);

        let answers = self.admin.survey(None).await;
        let profiles = answers.iter().filter_map(Answer::profile);
        if let Some(divergence) = profiles.filter(|it| it.cluster_id == new.cluster_id).find_map(|it| it.divergence()) {
            return Ok(Observation::Diverged(divergence.reason));
        }

        // A running member has finished joining once it votes in the new cluster, and is no longer *blank*: it has received an entry that
        // could hold a write.
        let needs_no_wait = |answer: &Answer| match answer.running() {
            Some(member) => member.cluster_id == new.cluster_id && !member.is_blank && answer.peer.is_among(&new.membership),
            // A process that runs no member is awaited too, unless it is silent both now and before the order. If it answered before, it
            // may only have closed its port to switch clusters.
            None => answer.state.is_err() && !answer.peer.is_among(present),
        };
        let awaited: Vec<Peer> = answers.iter().filter(|answer| !needs_no_wait(answer)).map(|answer| answer.peer.clone()).collect();
        let pending = (!awaited.is_empty()).then(|| format!("{} should have joined by now", names(&awaited)));
        Ok(Observation::Serving(Progress { voters: new.membership.len(), pending, remaining: awaited.len(), write_refusal: None }))
    }
}

/// Identifies a process in a plan, by a hash of its peer URLs. The id also breaks ties, so that two operators choose the same member.
fn id_of(peer: &Peer) -> u128 {
    member_ids::member_id(peer.peer_urls.clone(), "", None).into()
}

fn warnings(answer: &Answer) -> Vec<String> {
    answer.details.inventory.iter().flat_map(|found| &found.warnings).map(|warning| format!("{}: {warning}", answer.peer.name)).collect()
}

/// Converts a member's answer into the input of the plan. `all` are the answers of all members.
fn participant(answer: &Answer, all: &[Answer]) -> Participant {
    let running = answer.running();
    let profile = answer.profile().unwrap_or_default();
    let cluster_id = running.map_or(profile.cluster_id, |member| member.cluster_id);
    let is_in_majority = running.is_some() && evidence_of_quorum(cluster_id, all).is_some();

    let mut sources = match (&answer.details.inventory, running) {
        // An inventory lists the member's current data as the source named `MEMBER`.
        (Some(found), _) => found.sources.clone(),
        // A member without `initial-cluster-state=auto` sends no inventory. Its only source is its current data.
        (None, Some(member)) => {
            let end = Some(LogEnd { term: member.last_term, index: member.last_index });
            vec![Source { name: MEMBER.into(), end, ..Source::default() }]
        }
        (None, None) => Vec::new(),
    };

    // A blank member has no entry that could hold a write, so there is nothing to rebuild from it. If its cluster has a quorum, its data
    // stays a source, because that cluster can be kept without a rebuild.
    let is_blank = running.is_some_and(|member| member.is_blank);
    if is_blank && !is_in_majority {
        sources.retain(|source| source.name != MEMBER);
    }

    // A process that is neither running nor starting, such as a removed member, will join any cluster, so it counts as having none. Its old
    // cluster id goes only into `former_clusters`, by which the plan decides which data belongs to this deployment.
    let is_member = matches!(answer.state, Ok(State::Running(_) | State::Starting(_)));
    Participant {
        id: id_of(&answer.peer),
        name: answer.peer.name.clone(),
        cluster_id: if is_member { cluster_id } else { 0 },
        // The `family` is the member's cluster and the earlier clusters that it claims to replace.
        former_clusters: profile.log_summary.iter().flat_map(|log_summary| log_summary.family()).chain([cluster_id]).collect(),
        // `abandoned` is the reason why a restored cluster will never serve, and is empty for any other cluster.
        has_never_served: is_blank || !profile.abandoned.is_empty(),
        is_in_majority,
        // Prefer a process that has sent an inventory, and then one that is still a member.
        suitability: u8::from(is_member) + u8::from(answer.details.inventory.is_some()) * 2,
        sources,
        rivals: profile.rivals,
    }
}
