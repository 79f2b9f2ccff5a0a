//! The reconciler keeps the desired number of healthy servers. It compares the desired state with the observed state, and plans the next
//! step, such as replacing a dead server, or reports why there is none. The caller takes the step, and passes its outcome back. This is
//! pure logic, with the time as an argument.
//!
//! - *Server*: a node that runs a member. Any other node is a *client*.
//! - *Silent* server: one not heard from recently.
//! - *Fit* server: one that answers and has no problem, such as a full disk.
//! - *Eligible* server: one that may stay a server. A server that was drained, or has `KV_ELIGIBLE=false`, is not eligible.
//! - *Promote* a client: make it a server.
//! - *Move* a server: promote a client in its place while the server is still up.
//! - `replace_after`: the setting `KV_REPLACE_AFTER`. If it is `None`, steps that wait for it never happen.
//! - *Assessment*: a plan's description of the remaining work, for the health report.
//!
//! The first row that applies decides, even if its step is not due yet:
//!
//! | observed | step |
//! |---|---|
//! | no quorum | none |
//! | a promotion is in progress | inform the promoted nodes |
//! | a server is not eligible, and enough other servers are fit: the desired number, and at least three | remove it |
//! | the number of voters is odd, and a client runs on a silent voter's machine | promote the client in that voter's place, after 1 s |
//! | there are more voters than desired, and one is silent | remove it after `replace_after`, or after 1 s if a client is on its machine |
//! | the number of voters is odd, and one is silent | promote the best client in its place, after `replace_after` |
//! | there are too few voters | promote the best clients, up to the next odd number, after `replace_after` (2 s in a recovery) |
//! | a voter is silent | none |
//! | a new voter has stalled before it had the data | promote the best client in its place, if `replace_after` is set |
//! | a voter is unfit | none |
//! | a client improves the [spread over zones](crate::embed::placement), or a server is not eligible | move a server, after `SETTLE_TIME` |
//!
//! The rows for a stalled voter and for a move also need an odd number of voters. If the table yields no step, the leadership goes to a fit
//! server with a higher priority.
//!
//! # Invariants
//! - The assessment is empty only if at least the desired number of servers vote, all are up and fit, and no move is due.
//! - Silence is measured by one leader, in one term, without interruption. A leader that has lost its quorum or was suspended starts over,
//!   because it may itself be the partitioned server.
//! - Replacements for silence alone are at least `replace_after` apart.
//! - Only supervised nodes (`Node::supervise`) are moved, because other nodes change their role only when their program restarts them.
//! - If the leadership keeps returning to a server with a lower priority, that server waits exponentially longer between transfers.
//!
//! # Caveats
//! - Only the servers that saw a promotion fail remember the failure, and only until they stop. So another leader may try the same client
//!   again.
//! - A server that returns after a client was promoted in its place is still replaced. The server keeps its vote until that client votes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::failures::FailedPromotions;
use super::state::{Desired, Lag, Observed, ObservedClient, ObservedServer, Outcome, Plan, Promotion, Purpose, Stage, Step};
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::NodeId;
use crate::embed::placement::{Placement, next_move};
use crate::proto::node::Assessment;
use crate::runtime::environment::{Fault, has_planted_bug};

/// A longer gap between two observations restarts all timers, because this process was stalled and may have missed messages.
const GAP_MAX: Duration = Duration::from_secs(5);

/// How long a server must be silent before a client on its machine counts as its replacement. A new leader needs that time to hear from a
/// live server.
const SUCCESSION_DELAY: Duration = Duration::from_secs(1);

/// How long all servers and the chosen client must have been up before a server is moved, unless `replace_after` is shorter.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// How long a recovered cluster waits before it promotes clients. In that time its nodes join, so that the best of them can be chosen.
const RECOVERY_DELAY: Duration = Duration::from_secs(2);

/// The pause after each step. A postponed step gets `REFUSAL_PAUSE` instead.
const STEP_PAUSE: Duration = Duration::from_secs(1);

/// The pause after a step was refused for now (`Outcome::Postponed`).
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);

/// How long a server with a higher priority must have been fit before it gets the leadership. The time doubles with each transfer, up to
/// the maximum, and is reset after twice the maximum without a transfer.
const HOLD_MIN: Duration = Duration::from_secs(2);
const HOLD_MAX: Duration = Duration::from_secs(120);

/// The state between observations. All of it is volatile.
#[derive(Default)]
pub(super) struct Reconciler {
    tenure: Option<Tenure>,
    failures: FailedPromotions,
    /// The clients that turned out to be gone, with the time and the reason. They are skipped until they are heard from again.
    gone: BTreeMap<NodeId, (Instant, String)>,
    /// When a client was last promoted in the place of a silent server.
    last_replacement: Option<Instant>,
    /// The time of the last transfer of the leadership, and how long a server must have been fit before the next transfer.
    last_transfer: Option<(Instant, Duration)>,
    paused_until: Option<Instant>,
    /// The reason that the last promotion was refused.
    refusal: Option<String>,
}

/// An uninterrupted time as the leader of a quorum.
struct Tenure {
    term: u64,
    began: Instant,
    last_observed: Instant,
    /// Since when all voters have been up, with no change of the membership in progress.
    whole_since: Option<Instant>,
    /// Since when there have been fewer voters than desired.
    short_since: Option<Instant>,
    /// Since when each server with a higher priority has been fit to lead.
    fit_since: BTreeMap<u64, Instant>,
    /// The promoted members whose nodes have stored their promotion.
    informed: BTreeSet<u64>,
}

impl Tenure {
    fn new(term: u64, now: Instant) -> Tenure {
        let fit_since = BTreeMap::new();
        Tenure { term, began: now, last_observed: now, whole_since: None, short_since: None, fit_since, informed: BTreeSet::new() }
    }
}

/// A plan without a step, which reports the `pending` work and that the cluster is at risk.
fn at_risk(pending: String) -> Plan {
    Plan { assessment: Assessment { pending, is_at_risk: true, ..Assessment::default() }, ..Plan::default() }
}

/// As `at_risk`, for a cluster that is not at risk.
fn in_progress(pending: String) -> Plan {
    Plan { assessment: Assessment { pending, ..Assessment::default() }, ..Plan::default() }
}

impl Reconciler {
    /// Plans the next step. Call this periodically, also while a step is in flight, and report the outcome of each step that was taken to
    /// [`finish`](Self::finish).
    pub fn plan(&mut self, now: Instant, desired: &Desired, observed: &Observed) -> Plan {
        self.update(now, desired, observed);
        let mut plan = Planner { reconciler: self, now, desired, observed }.plan();

        // A pause holds back the planned step, but neither the assessment nor a transfer of the leadership.
        if self.paused_until.is_some_and(|until| now < until) {
            plan.step = None;
        }
        if plan.step.is_none() {
            plan.step = self.better_leader(now, observed).map(Step::TransferLeadership);
        }
        plan
    }

    /// Records the outcome of a step.
    pub fn finish(&mut self, now: Instant, desired: &Desired, step: &Step, outcome: Outcome) {
        self.refusal = None;
        self.paused_until = Some(now + STEP_PAUSE);

        match (step, outcome) {
            (Step::TransferLeadership(_), _) => {
                self.last_transfer = Some((now, (2 * self.hold(now)).min(HOLD_MAX)));
                if let Some(tenure) = &mut self.tenure {
                    tenure.fit_since.clear();
                }
            }
            (_, Outcome::Informed(members)) => {
                if let Some(tenure) = &mut self.tenure {
                    tenure.informed.extend(&members);
                }
            }
            (Step::Promote(promotion), Outcome::Done) => {
                // The next observation records a failure for each of these clients that is not a member by then.
                promotion.clients.iter().for_each(|client| self.failures.expect(client.node));
                if matches!(promotion.purpose, Purpose::Replace(_) | Purpose::Succeed(_)) {
                    self.last_replacement = Some(now);
                }
            }
            (_, Outcome::ClientGone(node, reason)) => {
                // Count a failure, so that other clients are preferred. No backoff is needed: `gone` excludes the client until it is heard
                // from again.
                self.failures.record_failure(now, Duration::ZERO, node);
                self.gone.insert(node, (now, reason));
            }
            // A conflict between the clients and the membership is lasting, so these clients back off.
            (Step::Promote(promotion), Outcome::Conflict(reason)) => {
                promotion.clients.iter().for_each(|client| self.failures.record_failure(now, backoff_unit(desired), client.node));
                self.refusal = Some(reason);
            }
            // The step may succeed later, so no client is blamed.
            (_, Outcome::Postponed(reason)) => {
                self.paused_until = Some(now + REFUSAL_PAUSE);
                self.refusal = Some(reason);
            }
            (_, Outcome::Done | Outcome::Conflict(_)) => {}
        }
    }

    /// Advances the timers.
    fn update(&mut self, now: Instant, desired: &Desired, observed: &Observed) {
        self.failures.update(now, backoff_unit(desired), &observed.servers);
        // A client stays in `gone` only while it is observed, and has not been heard from since.
        self.gone.retain(|node, (at, _)| observed.clients.iter().any(|client| client.who.node == *node && client.last_heard <= *at));

        // `term` is `None` unless this server leads a quorum. Only then is there a tenure, and only a tenure yields steps.
        let term = if observed.has_quorum() { observed.term } else { None };
        self.tenure.take_if(|tenure| Some(tenure.term) != term || now - tenure.last_observed >= GAP_MAX);
        let Some(term) = term else { return };
        let tenure = self.tenure.get_or_insert_with(|| Tenure::new(term, now));
        tenure.last_observed = now;

        let is_whole = !observed.is_changing && observed.voters().all(|voter| voter.contact.recent);
        tenure.whole_since = is_whole.then(|| tenure.whole_since.unwrap_or(now));
        let is_short = observed.voters().count() < desired.servers;
        tenure.short_since = is_short.then(|| tenure.short_since.unwrap_or(now));
        tenure.informed.retain(|member| observed.servers.iter().any(|server| server.member == *member));

        // Track the fit voters with a higher priority than this leader. If the leader is not among the voters, none counts as higher.
        let own_priority = observed.voters().find(|voter| voter.member == observed.own).map_or(u32::MAX, |own| own.placement.priority);
        let better = observed.voters().filter(|voter| voter.placement.priority > own_priority && voter.is_fit_to_lead);
        tenure.fit_since = better.map(|voter| (voter.member, tenure.fit_since.get(&voter.member).copied().unwrap_or(now))).collect();
    }

    /// How long a server must have been fit before it gets the leadership; see [`HOLD_MIN`].
    fn hold(&self, now: Instant) -> Duration {
        self.last_transfer.filter(|(at, _)| now - *at <= 2 * HOLD_MAX).map_or(HOLD_MIN, |(_, hold)| hold)
    }

    /// The fit server with the highest priority, once it has been fit for long enough.
    fn better_leader(&self, now: Instant, observed: &Observed) -> Option<u64> {
        let fit_since = &self.tenure.as_ref()?.fit_since;
        let best = observed.voters().filter(|voter| fit_since.contains_key(&voter.member)).max_by_key(|voter| voter.placement.priority)?;
        (now - *fit_since.get(&best.member)? >= self.hold(now)).then_some(best.member)
    }
}

/// The unit of a failed client's backoff.
fn backoff_unit(desired: &Desired) -> Duration {
    desired.replace_after.unwrap_or(SETTLE_TIME)
}

/// Makes one plan.
struct Planner<'a> {
    reconciler: &'a Reconciler,
    now: Instant,
    desired: &'a Desired,
    observed: &'a Observed,
}

impl<'a> Planner<'a> {
    fn plan(&self) -> Plan {
        let observed = self.observed;
        if !observed.has_quorum() {
            return at_risk("this server reaches no quorum".into());
        }

        // Of several silent servers, one with a replacement on its machine comes first, and then the one with the longest silence.
        let silent = observed.voters().filter(|voter| !voter.contact.recent);
        let silent = silent.max_by_key(|voter| (self.replacement_on_machine(voter).is_some(), self.silence(voter)));
        let voters = observed.voters().count();
        let is_short = voters < self.desired.servers;

        // The rest follows the table in the module docs.
        if let Some(mut plan) = self.continue_change() {
            plan.assessment.is_at_risk = is_short || silent.is_some();
            return plan;
        }
        if let Some(plan) = self.remove_drained() {
            return plan;
        }

        match silent {
            // A replacement keeps the number of voters, and a change must leave that number odd, so `replace` needs an odd number. With an
            // even number, the silent server is removed if it is surplus, and the cluster grows if it is short.
            Some(silent) if voters % 2 == 1 && self.replacement_on_machine(silent).is_some() => self.replace(silent),
            Some(silent) if voters > self.desired.servers => self.remove_surplus(silent),
            Some(silent) if voters % 2 == 1 => self.replace(silent),
            _ if is_short => self.grow(voters),
            Some(silent) => at_risk(format!("server {} does not answer", silent.label())),
            None => self.improve(voters),
        }
    }

    /// The plan for a cluster that has enough voters, all of which answer.
    fn improve(&self, voters: usize) -> Plan {
        // A change must leave an odd number of voters, and swapping a server for a client keeps the number.
        let can_swap = voters % 2 == 1;

        // A promoted server may vote while it still fetches the data. It is `Stalled` after the promotion timeout without progress.
        if can_swap && let Some(stalled) = self.observed.voters().find(|voter| voter.lag == Some(Lag::Stalled)) {
            let mut plan = self.relieve(stalled);
            plan.assessment.stalled_member = stalled.member;
            return plan;
        }
        if let Some((server, problem)) = self.observed.voters().find_map(|voter| Some((voter.label(), voter.problem?))) {
            return at_risk(format!("server {server} cannot be relied on: {problem}"));
        }
        if can_swap { self.rebalance().unwrap_or_default() } else { Plan::default() }
    }

    fn tenure(&self) -> Option<&Tenure> {
        self.reconciler.tenure.as_ref()
    }

    /// For how long this leader has not heard from a server, counting only the current tenure; zero on a follower.
    fn silence(&self, server: &ObservedServer) -> Duration {
        let led = self.tenure().map_or(Duration::ZERO, |tenure| self.now - tenure.began);
        server.contact.ago.map_or(led, |ago| ago.min(led))
    }

    /// The client that has appeared on a server's machine since that server fell silent: the machine was reinstalled, or rolled back to a
    /// time when it was not a server.
    fn replacement_on_machine(&self, server: &ObservedServer) -> Option<&'a ObservedClient> {
        let silence = self.silence(server);
        if silence < SUCCESSION_DELAY {
            return None;
        }

        let replacements = self.observed.clients.iter().filter(|client| server.is_succeeded_by(client));
        // Skip a client that did not answer at its address when it was about to be promoted. It may run on a clone of the server's machine,
        // and only claim the server's address.
        let replacements = replacements.filter(|client| !self.reconciler.gone.contains_key(&client.who.node));
        // A client that was last heard before the silence began does not count: it may be the server's own node, as it reported itself
        // before its promotion.
        replacements.filter(|client| self.now - client.last_heard < silence).max_by_key(|client| client.last_heard)
    }

    fn promote(&self, clients: &[&ObservedClient], purpose: Purpose) -> Option<Step> {
        let clients = clients.iter().map(|client| client.who.clone()).collect();
        Some(Step::Promote(Promotion { clients, purpose, term: self.tenure()?.term }))
    }

    /// The plan while a change of the membership is in progress; `None` if there is none.
    fn continue_change(&self) -> Option<Plan> {
        let servers = &self.observed.servers;
        // The new members that do not vote yet. At the stage `Promoted`, the node has not even started its member, and must be informed.
        let promoted: Vec<_> = servers.iter().filter(|server| matches!(server.stage, Stage::Promoted | Stage::CatchingUp)).collect();
        if promoted.is_empty() {
            return self.observed.is_changing.then(|| in_progress("the servers are being changed".into()));
        }

        let is_unaware = |server: &ObservedServer| {
            server.stage == Stage::Promoted && self.tenure().is_some_and(|tenure| !tenure.informed.contains(&server.member))
        };
        let unaware: Vec<u64> = promoted.iter().filter(|server| is_unaware(server)).map(|server| server.member).collect();

        let labels: Vec<String> = promoted.iter().map(|server| server.label()).collect();
        let pending = format!("the promotion of {} is not complete", labels.join(" and "));
        Some(Plan { step: (!unaware.is_empty()).then_some(Step::Inform(unaware)), ..in_progress(pending) })
    }

    /// The plan for removing a server that is not eligible; `None` if there is no such server, or too few fit servers would remain.
    fn remove_drained(&self) -> Option<Plan> {
        let drained = self.observed.voters().find(|voter| !voter.placement.is_eligible)?;
        let others = self.observed.voters().filter(|voter| voter.member != drained.member);
        if others.filter(|voter| voter.contact.recent && voter.problem.is_none()).count() < self.desired.servers.max(3) {
            return None;
        }

        let step = self.tenure().map(|tenure| Step::Remove { member: drained.member, term: tenure.term });
        Some(Plan { step, ..in_progress(format!("server {} is due to leave", drained.label())) })
    }

    fn remove_surplus(&self, silent: &ObservedServer) -> Plan {
        let problem = format!("server {} does not answer, and the cluster needs only {}", silent.label(), self.desired.servers);
        let mut plan = at_risk(match self.desired.replace_after {
            Some(after) => format!("{problem}: start it, or it is removed after {after:?}"),
            None => format!("{problem}: start it, or run `quorate node remove {:x}`", silent.member),
        });
        plan.assessment.surplus_member = silent.member;

        let is_overdue = self.desired.replace_after.is_some_and(|after| self.silence(silent) >= after);
        if is_overdue || self.replacement_on_machine(silent).is_some() {
            plan.step = self.tenure().map(|tenure| Step::Remove { member: silent.member, term: tenure.term });
        }
        plan
    }

    fn replace(&self, silent: &ObservedServer) -> Plan {
        let server = silent.label();
        let replacement = self.replacement_on_machine(silent);
        let cause = if replacement.is_some() { "has lost its data" } else { "does not answer" };

        // The node on the server's machine is the first choice, unless it has an obstacle. If its promotion has failed before, it is still
        // retried, until the server is overdue for replacement and a client without failures is available.
        let has_failed = |client: &ObservedClient| self.reconciler.failures.get(self.now, client.who.node).times > 0;
        let is_overdue = self.desired.replace_after.is_some_and(|after| self.silence(silent) >= after);
        let has_untried = is_overdue && self.best_clients(1).iter().any(|client| !has_failed(client));
        if let Some(replacement) = replacement
            && self.obstacle(replacement).is_none()
            && !(has_failed(replacement) && has_untried)
        {
            let plan = at_risk(format!("server {server} {cause}, and the node on its machine is taking its place"));
            return Plan { step: self.promote(&[replacement], Purpose::Succeed(silent.member)), ..plan };
        }

        // Otherwise the best client replaces the server, but only if `replace_after` is set. The step normally waits that long, in case the
        // server returns. But a new node on the server's machine shows that the server's data is lost, so then there is no wait.
        let Some(after) = self.desired.replace_after else {
            return at_risk(format!("server {server} {cause}: start it, or run `quorate node replace {:x} CLIENT_HOST`", silent.member));
        };
        let may_replace = is_overdue && self.reconciler.last_replacement.is_none_or(|last| self.now - last >= after);
        let plan = at_risk(format!("server {server} {cause}: start it, or a client replaces it after {after:?}"));
        if replacement.is_none() && !may_replace {
            return plan;
        }

        let Some(client) = self.best_clients(1).pop() else {
            let plan = at_risk(format!("server {server} {cause}, and no client can replace it: start it, or add a node"));
            // `wanted` names the server that is due for replacement, with the reasons why no client has taken its place.
            return Plan { wanted: Some((server, self.obstacles())), ..plan };
        };
        // If the last attempt was refused, the health report shows why while this one is made.
        let wanted = self.reconciler.refusal.clone().map(|refusal| (server, vec![refusal]));
        Plan { step: self.promote(&[client], Purpose::Replace(silent.member)), wanted, ..plan }
    }

    /// Replaces a new voter that has stalled while fetching the data. That server keeps voting until its replacement has the data, so a
    /// failed attempt costs nothing.
    fn relieve(&self, stalled: &ObservedServer) -> Plan {
        let server = stalled.label();
        let problem = format!("server {server} makes no progress in fetching the data");
        if self.desired.replace_after.is_none() {
            let command = format!("quorate node replace --even-alive {:x} CLIENT_HOST", stalled.member);
            return at_risk(format!("{problem}: check its disk and its network, or run `{command}`"));
        }

        let Some(client) = self.best_clients(1).pop() else {
            let plan = at_risk(format!("{problem}, and no client can replace it: check its disk and its network, or add a node"));
            return Plan { wanted: Some((server, self.obstacles())), ..plan };
        };
        let step = self.promote(&[client], Purpose::Relieve(stalled.member));
        Plan { step, ..at_risk(format!("{problem}, and a client is taking its place")) }
    }

    fn grow(&self, voters: usize) -> Plan {
        let shortage = format!("the cluster has {voters} of {} servers", self.desired.servers);
        // A change must leave an odd number of voters: add one to an even number, and two to an odd number.
        let needed = 1 + voters % 2;
        let delay = if self.desired.is_recovering { Some(RECOVERY_DELAY) } else { self.desired.replace_after };
        let Some(after) = delay else {
            return at_risk(format!("{shortage}: run `quorate node grow{}`, or set KV_REPLACE_AFTER", " CLIENT_HOST".repeat(needed)));
        };

        let clients = self.best_clients(needed);
        if clients.len() < needed {
            return at_risk(format!("{shortage}, and too few clients can be promoted: add {}", needed - clients.len()));
        }

        let is_due = self.tenure().and_then(|tenure| tenure.short_since).is_some_and(|since| self.now - since >= after);
        let step = if is_due && !has_planted_bug(Fault::NoRefill) { self.promote(&clients, Purpose::Grow) } else { None };
        Plan { step, ..at_risk(format!("{shortage}: clients are promoted after {after:?}")) }
    }

    /// The plan for moving a server to a better client; `None` if no move improves the placement.
    fn rebalance(&self) -> Option<Plan> {
        // Sort the leader last, so that a follower is moved instead if possible.
        let mut servers: Vec<&ObservedServer> = self.observed.voters().collect();
        servers.sort_by_key(|server| server.member == self.observed.own);
        let placements: Vec<Placement> = servers.iter().map(|server| server.placement.clone()).collect();
        // The best pair of a server and a client to take its place, among the clients that have been up for `uptime`.
        let best_move = |uptime: Duration| {
            let is_ready = |client: &&ObservedClient| client.is_supervised && self.now - client.up_since >= uptime;
            let mut clients: Vec<_> =
                self.observed.clients.iter().filter(is_ready).filter(|client| self.obstacle(client).is_none()).collect();
            clients.sort_by_key(|client| self.reconciler.failures.get(self.now, client.who.node).times);
            let candidates: Vec<Placement> = clients.iter().map(|client| client.placement.clone()).collect();
            next_move(&placements, &candidates, |server| servers[server].is_supervised).map(|(from, to)| (servers[from], clients[to]))
        };

        // A move is reported as soon as it is possible. It is made only once all servers have been up for `settle`, and is then chosen anew
        // among the clients that have been up as long.
        let (server, client) = best_move(Duration::ZERO)?;
        let plan = in_progress(format!("server {} is due to move to {}", server.label(), client.who.name));
        // `SETTLE_TIME`, or `replace_after` if that is shorter.
        let settle = backoff_unit(self.desired).min(SETTLE_TIME);
        let has_settled = self.tenure().and_then(|tenure| tenure.whole_since).is_some_and(|since| self.now - since >= settle);
        let due = if has_settled { best_move(settle) } else { None };
        Some(Plan { step: due.and_then(|(server, client)| self.promote(&[client], Purpose::Move(server.member))), ..plan })
    }

    /// Chooses up to `count` clients, one at a time. Each is the best addition, by zone and priority, to the live servers and the clients
    /// chosen so far. Clients whose promotion has failed come last. Ties go to the entries of `JOIN`, and then by address, so that all
    /// servers choose alike.
    fn best_clients(&self, count: usize) -> Vec<&'a ObservedClient> {
        let live = self.observed.voters().filter(|voter| voter.contact.recent);
        let mut placements: Vec<&Placement> = live.map(|voter| &voter.placement).collect();
        let mut chosen: Vec<&ObservedClient> = Vec::new();
        while chosen.len() < count {
            // If a server's machine was rolled back to before its promotion, its node is a client again, but is still listed as a member.
            // That node can replace only its own member, so it is skipped here.
            let is_member = |client: &ObservedClient| self.observed.servers.iter().any(|server| server.node == Some(client.who.node));
            let is_chosen = |client: &ObservedClient| chosen.iter().any(|other| other.who.peer_url == client.who.peer_url);
            let free = self.observed.clients.iter().filter(|client| !is_member(client) && !is_chosen(client));
            let best = free.filter(|client| self.obstacle(client).is_none()).min_by_key(|client| {
                let failures = self.reconciler.failures.get(self.now, client.who.node).times;
                (failures, client.placement.rank(placements.iter().copied()), !client.is_listed, &client.who.peer_url)
            });
            let Some(best) = best else { break };
            placements.push(&best.placement);
            chosen.push(best);
        }
        chosen
    }

    /// The reason that a client cannot be promoted now.
    fn obstacle(&self, client: &ObservedClient) -> Option<String> {
        let address = host_port(&client.who.peer_url);
        let backoff = self.reconciler.failures.get(self.now, client.who.node).remaining;
        // A client is promoted automatically only with consent. It either gives that itself (`accepts_promotion`), or it answers at an
        // entry of `JOIN` (`is_listed`) and this server has `replace_after` set.
        let is_willing = client.accepts_promotion || (client.is_listed && self.desired.replace_after.is_some());

        if !client.placement.is_eligible {
            Some(format!("NotEligible: the node at {address} has KV_ELIGIBLE=false or a full disk, or was drained and not restarted since"))
        } else if !is_willing {
            Some(format!("the node at {address} is not supervised, and has no KV_REPLACE_AFTER"))
        } else if !backoff.is_zero() {
            let failure = "was promoted and has not started as a server, or could not be promoted";
            Some(format!("the node at {address} {failure}: not tried for another {}s", backoff.as_secs() + 1))
        } else {
            self.reconciler.gone.get(&client.who.node).map(|(_, reason)| reason.clone())
        }
    }

    /// The reasons that there is no client to promote: one for each entry of `JOIN` without a node, and then each client's obstacle.
    fn obstacles(&self) -> Vec<String> {
        /// Further reasons are left out of the health report.
        const REASONS_MAX: usize = 64;
        let of_clients = self.observed.clients.iter().filter_map(|client| self.obstacle(client));
        self.observed.vacant_entries.iter().cloned().chain(of_clients).take(REASONS_MAX).collect()
    }
}
