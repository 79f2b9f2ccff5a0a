//! The commands `quorate cluster shrink` and `quorate cluster recover`.
//!
//! They take a member's settings, and call the peer ports. So they need neither a password nor a quorum.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::decision;
use super::peers::{Answer, Caller, listed};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::net::tls::Tls;
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Recover, Running, Seat, Shrink};

const POLL: Duration = Duration::from_millis(200);

/// How long a command waits without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a shrink tries to reach a member, if it is allowed to find none.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the leader may take for one step of a shrink.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Access to the members in `initial-cluster`.
pub struct ClusterAdmin {
    caller: Caller,
    listed: Vec<Seat>,
    /// The members of an earlier list, which are asked too.
    previous: Vec<Seat>,
}

/// The survivor from which a cluster would be recovered.
pub struct RecoveryPlan {
    seat: Seat,
    source: Running,
    missing: Vec<String>,
}

impl RecoveryPlan {
    /// The plan as labelled lines, for the operator.
    pub fn describe(&self) -> [(&'static str, String); 3] {
        let Running { last_term, last_index, .. } = self.source;
        [
            ("missing", self.missing.join(", ")),
            ("source", format!("{}, up to log entry {last_index} of term {last_term}; or its backups, if they are newer", self.seat.name)),
            ("may be lost", "the writes that had not reached this source".into()),
        ]
    }
}

impl ClusterAdmin {
    /// # Errors
    /// `Config` if there is no list of members, or the peer certificates cannot be used.
    pub fn new(config: Config, previous_cluster: &str) -> Result<ClusterAdmin> {
        if config.initial_members()?.is_empty() {
            return Err(Error::Config("initial-cluster is not set; name the members in it, or in ETCD_INITIAL_CLUSTER".into()));
        }
        let previous = Config::default().with_initial_cluster(previous_cluster);
        let previous = if previous.initial_members()?.is_empty() { Vec::new() } else { listed(&previous) };

        let connector = ChannelConnector::for_peers(Tls::peer_connector(&config)?, None);
        Ok(ClusterAdmin { caller: Caller::new(connector), listed: listed(&config), previous })
    }

    /// Asks the listed members, and the further members that those know.
    async fn survey(&self, order: Option<Order>) -> Vec<Answer> {
        let mut answers = self.caller.survey(&self.listed, order.clone()).await;
        let mut further = Vec::new();
        let known = answers.iter().flat_map(|answer| answer.running().map_or(&answer.listed, |member| &member.seats));
        for seat in known.chain(&self.previous) {
            if !seat.is_among(&self.listed) && !seat.is_among(&further) {
                further.push(seat.clone());
            }
        }
        answers.extend(self.caller.survey(&further, order).await);
        answers
    }

    /// Refuses a list that has a member's name with another URL. That is a typing error, and no order to remove the member.
    fn check_urls(&self, seats: &[Seat]) -> Result<(), String> {
        for seat in seats.iter().filter(|seat| !seat.is_among(&self.listed)) {
            if let Some(listed) = self.listed.iter().find(|listed| listed.name == seat.name && !listed.is_among(seats)) {
                let [actual, given] = [seat, listed].map(|seat| seat.peer_urls.join(","));
                return Err(format!("{} is a member at {actual}, not at {given}; correct initial-cluster", seat.name));
            }
        }
        Ok(())
    }

    /// Removes the members that are not listed, one at a time. Returns a line for the operator.
    ///
    /// # Errors
    /// A message if they cannot be removed safely, or if no member answers and that is not allowed.
    pub async fn shrink(&self, allows_unreachable: bool) -> Result<String, String> {
        let order = |remove| Some(Order::Shrink(Shrink { listed: self.listed.clone(), remove }));
        let began = Instant::now();
        let mut has_found_unlisted = false;
        loop {
            let answers = self.survey(order(false)).await;
            let members = || answers.iter().filter_map(Answer::running).filter(|member| !member.seats.is_empty());
            // A silent member that is about to be stopped may have the only data.
            let allows_silence = allows_unreachable && !has_found_unlisted && answers.len() == self.listed.len();

            let obstacle = if let Some(newest) = members().max_by_key(|member| (member.last_term, member.last_index)) {
                self.check_urls(&newest.seats)?;
                let has_unlisted = newest.seats.iter().any(|seat| !seat.is_among(&self.listed));
                has_found_unlisted |= has_unlisted;
                match (has_unlisted, has_found_unlisted) {
                    (false, false) => return Ok("all members are listed; nothing was changed".into()),
                    (false, true) if newest.is_membership_committed => return Ok(format!("the members are now {}", names(&newest.seats))),
                    _ => {}
                }

                decision::holders(&answers)?;
                match decision::leader(members()) {
                    Some(leader) => self.caller.call(leader, order(true), STEP_TIMEOUT).await.err(),
                    None => Some("the cluster has no leader".into()),
                }
            } else if answers.iter().all(|answer| matches!(answer.state, Ok(State::Empty(_))))
                || (allows_silence && began.elapsed() >= UNREACHABLE_TIMEOUT)
            {
                return Ok("no member of a cluster answers; nothing was changed".into());
            } else {
                Some(format!("no member of a cluster answers{}", failures(&answers)))
            };

            if began.elapsed() >= STALL_TIMEOUT {
                return Err(format!("cannot shrink the cluster: {}", obstacle.as_deref().unwrap_or("it takes too long")));
            }
            sleep(POLL).await;
        }
    }

    /// Chooses the source of a recovery, and changes nothing.
    ///
    /// # Errors
    /// A message if a majority answers, or no member with data does.
    pub async fn plan_recovery(&self) -> Result<RecoveryPlan, String> {
        let answers = self.survey(None).await;
        let (seat, source) = decision::recovery_source(&answers).map_err(|why| format!("cannot recover: {why}{}", failures(&answers)))?;

        let is_missing = |seat: &&Seat| answers.iter().filter_map(Answer::running).all(|member| member.member_id != seat.id);
        let missing = source.seats.iter().filter(is_missing).map(|seat| seat.name.clone()).collect();
        Ok(RecoveryPlan { seat: seat.clone(), source: source.clone(), missing })
    }

    /// Carries out a plan, and waits for the members that are up to join the new cluster. Returns a line for the operator.
    ///
    /// # Errors
    /// A message if the source refuses, fails, or stops answering. The recovery can then be repeated.
    pub async fn recover(&self, RecoveryPlan { seat, source, .. }: &RecoveryPlan, without_backups: bool) -> Result<String, String> {
        let failed = |why: &str| format!("cannot recover from {}: {why}", seat.name);
        let order = Order::Recover(Recover { cluster_id: source.cluster_id, without_backups });
        self.caller.ask(seat, Some(order)).await.state.map_err(|why| failed(&why))?;

        let mut progress_at = Instant::now();
        loop {
            sleep(POLL).await;
            let is_stalled = progress_at.elapsed() >= STALL_TIMEOUT;
            match self.caller.ask(seat, None).await.state {
                Ok(State::Starting(_)) => progress_at = Instant::now(),
                Ok(State::Running(old)) if !old.recovery_failure.is_empty() => return Err(failed(&old.recovery_failure)),
                Ok(State::Running(mut new)) if new.cluster_id != source.cluster_id && new.leader != 0 => {
                    new.seats.retain(|seat| seat.votes);
                    let is_settled = |answer: &Answer| match answer.running() {
                        Some(member) => member.cluster_id == new.cluster_id && !member.is_blank && answer.seat.is_among(&new.seats),
                        None => answer.state.is_err() && !answer.seat.is_among(&new.seats),
                    };
                    if is_stalled || self.survey(None).await.iter().all(is_settled) {
                        return Ok(format!("recovered: the cluster accepts writes; its members so far are {}", names(&new.seats)));
                    }
                }
                _ if is_stalled => return Err(failed("it does not report a new cluster; see its log")),
                _ => {}
            }
        }
    }
}

fn names(seats: &[Seat]) -> String {
    let name = |seat: &Seat| if seat.name.is_empty() { seat.peer_urls.join(",") } else { seat.name.clone() };
    let mut names: Vec<_> = seats.iter().map(name).collect();
    names.sort();
    names.join(", ")
}

/// The reasons why members have not answered, to be appended to a message.
fn failures(answers: &[Answer]) -> String {
    answers.iter().filter_map(|answer| Some(format!("; {} does not answer ({})", answer.seat.name, answer.state.as_ref().err()?))).collect()
}
