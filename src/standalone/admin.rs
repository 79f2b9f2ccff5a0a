//! The commands `quorate cluster shrink` and `quorate cluster recover`.
//!
//! They take a member's settings, and call the peer ports. So they need `initial-cluster-token`, but no quorum. While users are on, they
//! also need root's password, or a member's directory.
//!
//! The *listed* members are those in the command's `initial-cluster`. A *survey* sends the same request to all members that are known. The
//! request may carry an `Order`; without one, it only asks for each process's state. An answer has a *profile*, a description of the
//! member's cluster, only if the process has a member's data.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::peers::{Answer, Caller, Failure, listed};
use super::secrets::Secrets;
use super::{decision, root_password};
use crate::config::{Config, StandaloneOptions};
use crate::error::{Error, Outage, Result};
use crate::net::channel::ChannelConnector;
use crate::net::tls::Tls;
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Peer, Request, Running, Shrink};
use crate::recovery::stall::StallTimer;

mod recover;

pub use self::recover::RecoveryPlan;
pub use crate::recovery::report::{Outline, explain};

const POLL: Duration = Duration::from_millis(200);

/// Follows the text of [`Failure::NoSecret`].
const OTHER_SECRET: &str = ", or the member's directory in --data-dir. If that member has missed a change of the password, give both";

/// How long a command waits without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a shrink tries to reach any member before it succeeds without a change, if `allows_unreachable` is set.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the leader may take for one step of a shrink.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Access to the members in `initial-cluster`.
pub struct ClusterAdmin {
    caller: Caller,
    listed: Vec<Peer>,
    /// The members of an earlier list, which are asked too.
    previous: Vec<Peer>,
}

impl ClusterAdmin {
    /// `previous_cluster` is an earlier value of `initial-cluster`, whose members are asked too. It may be empty.
    ///
    /// # Errors
    /// `Config` if there is no list of members, or the peer certificates cannot be used.
    pub fn new(config: Config, previous_cluster: &str) -> Result<ClusterAdmin> {
        if config.initial_members()?.is_empty() {
            let problem = "initial-cluster is not set; name the members in it, or in ETCD_INITIAL_CLUSTER. If they have an \
                           --initial-cluster-token, give that too";
            return Err(Error::Config(problem.into()));
        }
        let previous = Config::default().with_initial_cluster(previous_cluster);
        let previous = if previous.initial_members()?.is_empty() { Vec::new() } else { listed(&previous) };

        let connector = ChannelConnector::for_peers(Tls::peer_connector(&config)?, None);
        let sender = Request { token: Some(config.initial_cluster_token.clone()), ..Request::default() };
        Ok(ClusterAdmin { caller: Caller { connector, sender, secrets: Secrets::new(&config) }, listed: listed(&config), previous })
    }

    /// Uses the root password in these settings, if they have one.
    ///
    /// # Errors
    /// `Io` or `Config` if the password cannot be read.
    pub fn with_password(mut self, options: &StandaloneOptions) -> Result<ClusterAdmin> {
        self.caller.secrets = self.caller.secrets.with_password(root_password::read(options)?);
        Ok(self)
    }

    /// The name of a listed member that has a leader, if any answers.
    ///
    /// # Errors
    /// `Unavailable` if none has, but a member is too old to say.
    pub async fn serving_member(&self) -> Result<Option<String>> {
        let answers = self.caller.survey(&self.listed, None).await;
        let serving = answers.iter().find(|answer| answer.running().is_some_and(|member| member.leader != 0));
        match (serving, answers.iter().find_map(Answer::too_old)) {
            (None, Some(refusal)) => Err(Error::Unavailable(Outage::OldRelease(refusal.to_string()))),
            _ => Ok(serving.map(|answer| answer.peer.name.clone())),
        }
    }

    /// Asks the listed members, and then any further members that their answers or the previous list name.
    async fn survey(&self, order: Option<Order>) -> Vec<Answer> {
        let mut answers = self.caller.survey(&self.listed, order.clone()).await;
        // An address may have been reused by another deployment. Discard its answer, so that its members are not asked too.
        let urls: Vec<String> = self.listed.iter().chain(&self.previous).flat_map(|peer| peer.peer_urls.clone()).collect();
        decision::dismiss_strangers(&mut answers, &urls);

        let mut further = Vec::new();
        // A running member names its membership. Any other process names its own `initial-cluster` (`details.listed`).
        let known = answers.iter().flat_map(|answer| answer.running().map_or(&answer.details.listed, |member| &member.membership));
        // An address of the previous list may have a new owner, who must not be able to ask for the password.
        for peer in known.chain(self.previous.iter().filter(|_| order.is_none())) {
            if !peer.is_among(&self.listed) && !peer.is_among(&further) {
                further.push(peer.clone());
            }
        }
        answers.extend(self.caller.survey(&further, order).await);
        decision::dismiss_strangers(&mut answers, &urls);
        answers
    }

    /// Fails if the list has a wrong URL for a member: the list and the membership `peers` have the same name, each at a URL that the other
    /// lacks. That is treated as a typo, not as an order to remove the member. (`is_among` compares URLs only.)
    fn check_urls(&self, peers: &[Peer]) -> Result<(), String> {
        for peer in peers.iter().filter(|peer| !peer.is_among(&self.listed)) {
            if let Some(listed) = self.listed.iter().find(|listed| listed.name == peer.name && !listed.is_among(peers)) {
                let [actual, given] = [peer, listed].map(|peer| peer.peer_urls.join(","));
                return Err(format!("{} is a member at {actual}, not at {given}; correct initial-cluster", peer.name));
            }
        }
        Ok(())
    }

    /// Removes the members that are not listed, one at a time. Returns a line for the operator. With `allows_unreachable`, succeeds without
    /// a change if no member answers and no unlisted member is known.
    ///
    /// # Errors
    /// A message if they cannot be removed safely, or if no member answers and that is not allowed.
    pub async fn shrink(&self, allows_unreachable: bool) -> Result<String, String> {
        let mut barred = Vec::new();
        let outcome = self.remove_unlisted(allows_unreachable, &mut barred).await;
        if outcome.is_err() && !barred.is_empty() {
            // `remove_unlisted` has barred members from joining. Lift that bar by sending a list that has them too, without a removal.
            barred.extend_from_slice(&self.listed);
            self.survey(Some(Order::Shrink(Shrink { listed: barred, remove: false }))).await;
        }
        outcome
    }

    /// Does the work of [`shrink`](Self::shrink). Each round surveys the members, and asks the leader for one step, until the membership
    /// has only listed members.
    ///
    /// Before each step the unlisted members are *barred* from joining, because a removed member with `--initial-cluster-state=auto` would
    /// join again at once. `barred` receives the members that this may affect, so that the caller can lift the bar after a failure.
    async fn remove_unlisted(&self, allows_unreachable: bool, barred: &mut Vec<Peer>) -> Result<String, String> {
        // For a while after a `Shrink`, only the members in its list may join. With `remove`, the leader also takes one step.
        let bar_unlisted = || Some(Order::Shrink(Shrink { listed: self.listed.clone(), remove: false }));
        let take_step = || Some(Order::Shrink(Shrink { listed: self.listed.clone(), remove: true }));

        let began = Instant::now();
        let mut stall = StallTimer::start(STALL_TIMEOUT);
        // Why the last round has not taken a step. It becomes the error if the command stalls.
        let mut obstacle: Option<String> = None;
        let mut has_ever_had_unlisted = false;
        loop {
            let answers = self.survey(None).await;
            check_refusals(&answers)?;
            // A member reports a divergence if it knows of another cluster whose history has diverged from that of its own.
            if let Some(divergence) = answers.iter().find_map(|answer| answer.profile()?.divergence()) {
                return Err(format!("cannot shrink the cluster: {}; run `quorate cluster recover` first", divergence.reason));
            }

            // Find the member with the newest log, which knows the latest membership. Ignore the members of a replaced cluster: they are
            // about to leave, and their terms do not compare with the successor's. `holders` returns the running members that have data and
            // no successor. It fails if they belong to unrelated clusters, which is reported further down.
            let current_cluster = decision::holders(&answers).ok().and_then(|holders| Some(holders.first()?.1.cluster_id));
            let members = || {
                let running = answers.iter().filter_map(Answer::running);
                running.filter(|member| !member.membership.is_empty() && current_cluster.is_none_or(|id| id == member.cluster_id))
            };
            let newest = members().max_by_key(|member| (member.last_term, member.last_index));

            // The timeout is checked after a survey, which shows the effect of the last step.
            if let Some(newest) = newest {
                stall.record(remaining_steps(newest, &self.listed));
            }
            if stall.is_stalled() {
                return Err(format!("cannot shrink the cluster: {}", obstacle.as_deref().unwrap_or("it makes no progress")));
            }

            // `allows_unreachable` lets the command succeed if no member answers. Succeeding is unsafe if an unlisted member is known: the
            // operator is about to stop that member, which may have the only data. `survey` returns extra answers for the unlisted members
            // that it has heard of.
            let knows_unlisted = has_ever_had_unlisted || answers.len() != self.listed.len();
            let allows_silence = allows_unreachable && !knows_unlisted;

            // If a member has reported a membership, work towards the list. Otherwise succeed if all processes are without data (`Empty`),
            // or if silence is allowed and has lasted long enough. In any other case, keep waiting.
            obstacle = if let Some(newest) = newest {
                self.check_urls(&newest.membership)?;
                let has_unlisted = newest.membership.iter().any(|peer| !peer.is_among(&self.listed));
                has_ever_had_unlisted |= has_unlisted;
                match (has_unlisted, has_ever_had_unlisted) {
                    (false, false) => {
                        // Send the list anyway, to replace the bar of an earlier shrink.
                        self.survey(bar_unlisted()).await;
                        return Ok("all members are listed; nothing was changed".into());
                    }
                    (false, true) if newest.is_membership_committed => {
                        return Ok(format!("the members are now {}", names(&newest.membership)));
                    }
                    // A member is still to be removed, or the last removal is not committed yet.
                    _ => {}
                }

                // Fail if the members belong to unrelated clusters.
                decision::holders(&answers)?;
                let up = running_voters(&answers, &self.listed, &newest.membership);
                match decision::leader(members()) {
                    Some(_) if up * 2 <= self.listed.len() => {
                        Some(format!("only {up} of the {} listed members are up and vote, which is no majority", self.listed.len()))
                    }
                    Some(leader) => {
                        // The bar keeps out everyone who is not on its list, so lifting it takes a list of all who may want to join.
                        // Collect them once: the processes that were asked, and the members in their `initial-cluster`.
                        if barred.is_empty() {
                            barred.extend(answers.iter().flat_map(|answer| answer.details.listed.iter().chain([&answer.peer])).cloned());
                        }
                        self.survey(bar_unlisted()).await;
                        match self.caller.call(leader, take_step(), STEP_TIMEOUT).await {
                            Err(failure @ Failure::NoSecret) => return Err(format!("cannot shrink the cluster: {failure}{OTHER_SECRET}")),
                            outcome => outcome.err().map(|failure| failure.to_string()),
                        }
                    }
                    None => Some("the cluster has no leader".into()),
                }
            } else if answers.iter().all(|answer| matches!(answer.state, Ok(State::Empty(_))))
                || (allows_silence && began.elapsed() >= UNREACHABLE_TIMEOUT)
            {
                return Ok("no member of a cluster answers; nothing was changed".into());
            } else {
                Some(format!("no member of a cluster answers{}", failures(&answers)))
            };
            sleep(POLL).await;
        }
    }
}

/// The number of listed members that are running, and vote in `membership`.
fn running_voters(answers: &[Answer], listed: &[Peer], membership: &[Peer]) -> usize {
    let votes = |peer: &Peer| membership.iter().any(|member| member.votes && member.is_at(&peer.peer_urls));
    answers.iter().filter(|answer| answer.running().is_some() && answer.peer.is_among(listed) && votes(&answer.peer)).count()
}

/// The number of steps left in a shrink, as `member` sees it: getting a listed leader, and beginning and committing each removal.
fn remaining_steps(member: &Running, listed: &[Peer]) -> usize {
    let has_listed_leader = member.membership.iter().any(|peer| peer.id == member.leader && peer.is_among(listed));
    let unlisted = member.membership.iter().filter(|peer| !peer.is_among(listed)).count();
    usize::from(!has_listed_leader) + 2 * unlisted + usize::from(!member.is_membership_committed)
}

/// Fails if a member runs, but cannot take part in the command. It must not be mistaken for a lost member.
fn check_refusals(answers: &[Answer]) -> Result<(), String> {
    // If a member with data accepts the token, the token is right. A process that refuses it is then a stranger at a reused address.
    let is_token_right = answers.iter().any(|answer| answer.profile().is_some());
    answers.iter().try_for_each(|answer| match &answer.state {
        Err(failure @ Failure::OtherToken) if !is_token_right => Err(format!("{} refuses the command: {failure}", answer.peer.name)),
        Err(failure @ Failure::TooOld(..)) => Err(failure.to_string()),
        _ => Ok(()),
    })
}

fn names(peers: &[Peer]) -> String {
    let name = |peer: &Peer| if peer.name.is_empty() { peer.peer_urls.join(",") } else { peer.name.clone() };
    let mut names: Vec<_> = peers.iter().map(name).collect();
    names.sort();
    names.join(", ")
}

/// The reasons why members have not answered, to be appended to a message.
fn failures(answers: &[Answer]) -> String {
    answers.iter().filter_map(|answer| Some(format!("; {} does not answer ({})", answer.peer.name, answer.state.as_ref().err()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_of_an_old_release_is_not_taken_for_a_lost_one() {
        let answer = |failure| [Answer::new(&Peer::default(), Err(failure))];
        let refusal = check_refusals(&answer(crate::net::peer::release::TooOld::unnamed("b").into())).unwrap_err();
        assert!(refusal.contains("stop all members"), "{refusal}");
        check_refusals(&answer(Failure::Other("no response".into()))).unwrap();
    }

    /// Whether a shrink to the first member stalls. Each state has the number of members, the leader, and whether the membership is
    /// committed, and lasts for most of the timeout.
    async fn stalls(states: &[(u64, u64, bool)]) -> bool {
        let peers = |count| (1..=count).map(|id| Peer { id, peer_urls: vec![format!("http://m{id}")], ..Peer::default() }).collect();
        let listed: Vec<Peer> = peers(1);

        let mut stall = StallTimer::start(STALL_TIMEOUT);
        for &(members, leader, is_membership_committed) in states {
            let member = Running { membership: peers(members), leader, is_membership_committed, ..Running::default() };
            stall.record(remaining_steps(&member, &listed));
            sleep(STALL_TIMEOUT * 3 / 4).await;
            if stall.is_stalled() {
                return true;
            }
        }
        false
    }

    #[test]
    fn only_listed_running_voters_count_as_up() {
        // Member 2 is a learner, member 3 is down, and member 4 is not listed.
        let membership = [1, 2, 3, 4].map(|id| Peer { id, peer_urls: vec![format!("http://m{id}")], votes: id != 2, ..Peer::default() });
        let answers = membership.clone().map(|peer| {
            let state = if peer.id == 3 { Err(Failure::Other("no response".into())) } else { Ok(State::Running(Running::default())) };
            Answer { peer, state, details: Default::default() }
        });
        assert_eq!(running_voters(&answers, &membership[..3], &membership), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_shrink_does_not_stall() {
        assert!(!stalls(&[(3, 3, true), (3, 1, true), (2, 1, false), (2, 1, true), (1, 1, false), (1, 1, true)]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn shrink_without_progress_stalls() {
        assert!(stalls(&[(3, 1, true), (3, 1, true)]).await);
        assert!(stalls(&[(3, 1, true), (3, 3, true)]).await, "a lost leadership is no progress");
    }
}
