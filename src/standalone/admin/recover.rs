//! `quorate cluster recover`: surveys the members for a [recovery](crate::recovery), gives the order, and follows its progress.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::stall::StallTimer;
use super::{ClusterAdmin, POLL, failures, names};
use crate::proto::recovery::{LogEnd, Source, SurveyRequest};
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Keep, Recover, Seat, Starting};
use crate::recovery::confirm::{Activity, Watch};
use crate::recovery::plan::{self, Action, Choice, Participant, Plan, Refusal};
use crate::recovery::report::{Outline, VERDICT_TIMEOUT, diverged_again, still_running};
use crate::standalone::decision::evidence_of_quorum;
use crate::standalone::peers::Answer;
use crate::storage::replace::MEMBER;
use crate::util::member_ids;
use crate::util::tasks::join_few;

/// How long a member may take to list its sources, or to commit a choice.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

/// The way in which a cluster would be recovered.
pub struct RecoveryPlan {
    /// The part to show to the operator.
    pub outline: Outline,
    plan: Plan,
    answers: Vec<Answer>,
    watch: Watch,
    keep: Option<String>,
    without_backups: bool,
}

impl RecoveryPlan {
    /// The choice, and the process that carries it out.
    fn chosen(&self) -> Option<(&Choice, &Answer)> {
        let choice = self.plan.choice.as_ref()?;
        Some((choice, self.answers.iter().find(|answer| Some(id_of(&answer.seat)) == choice.side.head.holder)?))
    }
}

impl ClusterAdmin {
    /// Finds the sides, and changes nothing. `keep` is the operator's choice among them.
    ///
    /// # Errors
    /// A message if the cluster serves and there is no other side, or if no member with data answers.
    pub async fn plan_recovery(&self, keep: Option<&str>, without_backups: bool) -> Result<RecoveryPlan, String> {
        let answers = self.survey_sources(without_backups).await?;
        super::check_token(&answers)?;
        let refuse = |why: &str| format!("cannot recover: {why}{}", failures(&answers));
        let warnings: Vec<String> = answers.iter().flat_map(warnings).collect();

        let participants: Vec<Participant> = answers.iter().filter(|it| it.state.is_ok()).map(|it| participant(it, &answers)).collect();
        let plan = plan::plan(&participants, keep).map_err(|refusal| match refusal {
            Refusal::NoSource => {
                refuse(&[&["no member with data answers; start one, or restore a backup".into()], &warnings[..]].concat().join("; "))
            }
            Refusal::Name(problem) => refuse(&problem),
        })?;
        let kept = plan.choice.as_ref().map_or(0, |choice| choice.side.head.history.cluster_id);
        if plan.is_settled() {
            return Err(refuse(evidence_of_quorum(kept, &answers).unwrap_or_default()));
        }

        let peers = || answers.iter().filter_map(Answer::running).filter(|member| member.cluster_id == kept);
        let seats = peers().max_by_key(|member| (member.last_term, member.last_index)).into_iter().flat_map(|newest| &newest.seats);
        let missing = seats.filter(|seat| peers().all(|member| member.member_id != seat.id)).map(|seat| seat.name.clone()).collect();

        let outline = Outline::new(Some(&plan), missing, warnings);
        Ok(RecoveryPlan { outline, watch: plan.watch(), plan, answers, keep: keep.map(str::to_owned), without_backups })
    }

    /// Asks all processes for their sources.
    async fn survey_sources(&self, without_backups: bool) -> Result<Vec<Answer>, String> {
        // A call with the usual timeout comes first, so that a member that hangs does not get the long one.
        let present = self.survey(None).await;
        let mut request = SurveyRequest { with_sources: true, knows_timelines: true, without_backups, damaged: Vec::new() };
        let mut answers = self.ask_for_sources(&present, &request).await?;

        // Without this, every member that shares the store would have to fail with the same backup.
        request.damaged = answers.iter().flat_map(|answer| &answer.details.inventory).flat_map(|found| found.damaged.clone()).collect();
        if !request.damaged.is_empty() {
            answers = self.ask_for_sources(&present, &request).await?;
        }

        let is_busy = |it: &&Answer| it.details.is_rebuilding || matches!(it.state, Ok(State::Starting(Starting { is_held: false })));
        match answers.iter().find(is_busy) {
            Some(busy) => Err(format!("cannot recover: {} is starting or recovering; try again when it has finished", busy.seat.name)),
            None => Ok(answers),
        }
    }

    async fn ask_for_sources(&self, present: &[Answer], request: &SurveyRequest) -> Result<Vec<Answer>, String> {
        let asked: Vec<_> = present.iter().map(|answer| self.ask_one_for_sources(answer, request)).collect();
        join_few(asked).await.into_iter().collect()
    }

    /// Asks one process, for as long as its backup store makes progress.
    async fn ask_one_for_sources(&self, first: &Answer, request: &SurveyRequest) -> Result<Answer, String> {
        if first.state.is_err() {
            return Ok(first.clone());
        }
        loop {
            match self.caller.call(&first.seat, Some(Order::Survey(request.clone())), ORDER_TIMEOUT).await {
                Ok(response) if response.inventory.as_ref().is_some_and(|found| found.is_partial) => {}
                Ok(response) => return Ok(Answer::new(&first.seat, Ok(response))),
                Err(why) => {
                    let name = &first.seat.name;
                    return Err(format!("cannot recover: {name} answers, but has not reported its data ({why}); try again, or stop it"));
                }
            }
        }
    }

    /// Carries out a plan, and waits for the members that are up to join. Returns a line for the operator.
    ///
    /// # Errors
    /// A message if the plan no longer holds, or if the chosen member fails or stops answering. The recovery can then be repeated.
    pub async fn recover(&self, confirmed: &RecoveryPlan) -> Result<String, String> {
        confirmed.chosen().ok_or(Plan::NEEDS_CHOICE)?;
        let mut watch = confirmed.watch.clone();
        loop {
            let current = self.plan_recovery(confirmed.keep.as_deref(), confirmed.without_backups).await?;
            let (choice, holder) = current.chosen().ok_or(Plan::CHANGED)?;
            match watch.observe(&choice.resolution.pulses) {
                Activity::Wait(delay, _) => sleep(delay).await,
                Activity::Running(evidence) => {
                    let copy = "If these members are a copy, give them a backup store of their own";
                    return Err(format!("cannot recover: {}. {copy}", still_running(&evidence)));
                }
                Activity::Stopped if !current.plan.is_within(&confirmed.plan) => return Err(Plan::CHANGED.into()),
                Activity::Stopped => {
                    let outcome = self.carry_out(&current, choice, holder).await;
                    return outcome.map_err(|why| format!("cannot recover from {}: {why}", holder.seat.name));
                }
            }
        }
    }

    async fn carry_out(&self, plan: &RecoveryPlan, choice: &Choice, holder: &Answer) -> Result<String, String> {
        let cluster_id = choice.side.head.history.cluster_id;
        let resolution = Some(choice.resolution.clone());
        let mut former: Vec<u64> = plan.answers.iter().filter_map(|answer| Some(answer.standing()?.cluster_id)).collect();
        former.extend(choice.resolution.forks.iter().map(|fork| fork.cluster_id));

        // Release 0.1.4 ignores the resolution.
        let knows_sides = holder.details.inventory.is_some();
        if !knows_sides && (choice.action == Action::Keep || plan.plan.sides.len() > 1) {
            return Err("it runs release 0.1.4, or without initial-cluster-state=auto, and so cannot choose a side".into());
        }
        let order = if choice.action == Action::Keep {
            former.retain(|id| *id != cluster_id);
            Order::Keep(Keep { cluster_id, resolution })
        } else {
            Order::Recover(Recover {
                cluster_id,
                without_backups: plan.without_backups,
                source: choice.side.head.source.name.clone(),
                resolution,
            })
        };
        self.caller.call(&holder.seat, Some(order), ORDER_TIMEOUT).await?;

        let present: Vec<Seat> = plan.answers.iter().filter(|it| it.state.is_ok()).map(|it| it.seat.clone()).collect();
        self.follow(&holder.seat, &former, &present, choice.action).await
    }

    /// Waits until the member at `seat` serves a cluster that is not among the `former` ones, and the `present` ones have joined it.
    async fn follow(&self, seat: &Seat, former: &[u64], present: &[Seat], action: Action) -> Result<String, String> {
        let mut stall = StallTimer::start();
        let mut undivided_at = Instant::now();
        loop {
            sleep(POLL).await;
            let answer = self.caller.ask(seat, None).await;
            let failure = answer.running().map_or(&answer.details.recovery_failure, |member| &member.recovery_failure);
            if action == Action::Rebuild && !failure.is_empty() {
                return Err(failure.clone());
            }

            match answer.state {
                Ok(State::Starting(Starting { is_held: false })) => {
                    stall = StallTimer::start();
                    undivided_at = Instant::now();
                }
                Ok(State::Running(mut new)) if !former.contains(&new.cluster_id) && new.leader != 0 => {
                    new.seats.retain(|seat| seat.votes);
                    let answers = self.survey(None).await;
                    let is_settled = |answer: &Answer| match answer.running() {
                        Some(member) => member.cluster_id == new.cluster_id && !member.is_blank && answer.seat.is_among(&new.seats),
                        // A member closes its port while it changes its cluster.
                        None => answer.state.is_err() && !answer.seat.is_among(present),
                    };
                    let unsettled = answers.iter().filter(|answer| !is_settled(answer)).count();
                    stall.record(unsettled);

                    // A verdict that is being lifted disappears within a poll.
                    let mut standings = answers.iter().filter_map(Answer::standing).filter(|it| it.cluster_id == new.cluster_id);
                    match standings.find_map(|standing| standing.divergence()) {
                        Some(divergence) if undivided_at.elapsed() >= VERDICT_TIMEOUT => return Err(diverged_again(&divergence)),
                        Some(_) => {}
                        None if unsettled == 0 || stall.is_stalled() => {
                            return Ok(format!("recovered: the cluster accepts writes; its members so far are {}", names(&new.seats)));
                        }
                        None => undivided_at = Instant::now(),
                    }
                }
                _ if stall.is_stalled() => return Err("it does not report a new cluster; see its log".into()),
                _ => {}
            }
        }
    }
}

/// Identifies a process in a plan. It also breaks ties, so that two operators choose the same member.
fn id_of(seat: &Seat) -> u128 {
    member_ids::member_id(seat.peer_urls.clone(), "", None).into()
}

fn warnings(answer: &Answer) -> Vec<String> {
    answer.details.inventory.iter().flat_map(|found| &found.warnings).map(|warning| format!("{}: {warning}", answer.seat.name)).collect()
}

fn participant(answer: &Answer, all: &[Answer]) -> Participant {
    let running = answer.running();
    let standing = answer.standing().unwrap_or_default();
    let cluster_id = running.map_or(standing.cluster_id, |member| member.cluster_id);
    let is_in_majority = running.is_some() && evidence_of_quorum(cluster_id, all).is_some();

    let mut sources = match (&answer.details.inventory, running) {
        (Some(found), _) => found.sources.clone(),
        (None, Some(member)) => {
            let end = Some(LogEnd { term: member.last_term, index: member.last_index });
            vec![Source { name: MEMBER.into(), end, ..Source::default() }]
        }
        (None, None) => Vec::new(),
    };
    let is_blank = running.is_some_and(|member| member.is_blank);
    if is_blank && !is_in_majority {
        sources.retain(|source| source.name != MEMBER);
    }

    // A removed member joins any cluster, so it only shows which data is related.
    let is_member = matches!(answer.state, Ok(State::Running(_) | State::Starting(_)));
    Participant {
        id: id_of(&answer.seat),
        name: answer.seat.name.clone(),
        cluster_id: if is_member { cluster_id } else { 0 },
        former_clusters: standing.history.iter().flat_map(|history| history.family()).chain([cluster_id]).collect(),
        has_never_served: is_blank || !standing.abandoned.is_empty(),
        is_in_majority,
        suitability: u8::from(is_member) + u8::from(answer.details.inventory.is_some()) * 2,
        sources,
        rivals: standing.rivals,
    }
}
