use std::collections::VecDeque;

use super::*;
use crate::proto::recovery::{LogEnd, LogSummary, Source, Watermark};
use crate::recovery::plan::{self, Participant};

const QUIET: Duration = Duration::from_secs(45);

/// Answers from scripts. The last step of each is repeated.
struct Fake {
    plans: VecDeque<Result<Option<Plan>>>,
    orders: VecDeque<Result<()>>,
    observations: VecDeque<Result<Observation>>,
    ordered_at: Vec<Instant>,
}

fn next<T: Clone>(script: &mut VecDeque<T>) -> T {
    if script.len() > 1 { script.pop_front().unwrap() } else { script[0].clone() }
}

impl Transport for Fake {
    const STALL_TIMEOUT: Duration = Duration::from_secs(30);
    type Answers = ();

    async fn replan(&mut self) -> Result<Option<(Plan, ())>> {
        Ok(next(&mut self.plans)?.map(|plan| (plan, ())))
    }

    async fn order(&mut self, _: &Choice, (): ()) -> Result<()> {
        self.ordered_at.push(Instant::now());
        next(&mut self.orders)
    }

    async fn observe(&mut self) -> Result<Observation> {
        next(&mut self.observations)
    }
}

impl Fake {
    /// Makes these plans, takes any order, and then serves.
    fn planning(plans: impl IntoIterator<Item = Plan>) -> Fake {
        let plans = plans.into_iter().map(|plan| Ok(Some(plan))).collect();
        Fake { plans, orders: [Ok(())].into(), observations: [Ok(serving(0))].into(), ordered_at: Vec::new() }
    }

    /// Shows each state for about its duration, and the last one for ever.
    fn showing(states: &[(Observation, Duration)]) -> Fake {
        let polls = |duration: &Duration| (duration.as_millis() / POLL_INTERVAL.as_millis()).max(1) as usize;
        let observations = states.iter().flat_map(|(state, duration)| vec![Ok(state.clone()); polls(duration)]).collect();
        Fake { observations, ..Fake::planning([]) }
    }

    async fn recover(&mut self, confirmed: &Plan) -> Result<Progress> {
        recover(self, confirmed, confirmed.watch()).await
    }
}

fn serving(remaining: usize) -> Observation {
    Observation::Serving(Progress { remaining, ..Progress::default() })
}

/// The plan to rebuild a cluster from its only remaining server, whose log ends with a write at `index`.
fn rebuild(index: u64) -> Plan {
    let end = Some(LogEnd { term: 2, index });
    let log_summary = LogSummary { cluster_id: 1, timeline: 1, end, last_write: end, committed: index, ..LogSummary::default() };
    let source = Source { name: "member".into(), end, log_summary: Some(log_summary), ..Source::default() };
    plan::plan(&[Participant { id: 1, name: "a".into(), cluster_id: 1, sources: vec![source], ..Participant::default() }], None).unwrap()
}

/// A plan that has seen this heartbeat of the lost cluster.
fn with_beat(beat_ms: u64) -> Plan {
    let mut plan = rebuild(9);
    let watermark = Watermark { cluster_id: 1, timeline: 1, index: 9, beat_ms, quiet_ms: QUIET.as_millis() as u64 };
    plan.choice.as_mut().unwrap().resolution.watermarks = vec![watermark];
    plan
}

fn undecided() -> Plan {
    Plan { choice: None, ..rebuild(9) }
}

fn refusal(outcome: Result<Progress>) -> String {
    match outcome {
        Err(Error::Ineligible { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn order_waits_until_the_store_has_been_quiet() {
    let began = Instant::now();
    let mut fake = Fake::planning([with_beat(1)]);
    fake.recover(&with_beat(1)).await.unwrap();
    assert_eq!(fake.ordered_at, [began + QUIET]);
}

#[tokio::test(start_paused = true)]
async fn plan_that_does_not_hold_gives_no_order() {
    for (confirmed, current, expected) in [
        (undecided(), vec![rebuild(9)], AMBIGUOUS),
        (rebuild(9), vec![undecided()], CHANGED),
        (rebuild(9), vec![rebuild(8)], CHANGED),
        (with_beat(1), vec![with_beat(2), with_beat(3)], HAS_QUORUM),
    ] {
        let mut fake = Fake::planning(current);
        assert_eq!(refusal(fake.recover(&confirmed).await), expected);
        assert!(fake.ordered_at.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_of_another_operator_is_followed() {
    let mut fake = Fake::planning([rebuild(9)]);
    fake.plans.push_back(Ok(None));
    fake.orders = [Err(ineligible(reason::BUSY, "promised to another node"))].into();
    fake.recover(&rebuild(9)).await.unwrap();
    assert_eq!(fake.ordered_at.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn order_is_repeated_only_while_its_failure_may_pass() {
    let began = Instant::now();
    let mut fake = Fake { orders: [Err(ineligible(UNREACHABLE, "silent"))].into(), ..Fake::planning([rebuild(9)]) };
    assert_eq!(refusal(fake.recover(&rebuild(9)).await), UNREACHABLE);
    assert_eq!(began.elapsed(), Fake::STALL_TIMEOUT);

    let mut fake = Fake { orders: [Err(Error::Failed("disk full".into())), Ok(())].into(), ..Fake::planning([rebuild(9)]) };
    assert!(matches!(fake.recover(&rebuild(9)).await, Err(Error::Failed(_))));
}

#[tokio::test(start_paused = true)]
async fn time_of_the_watch_does_not_count_as_a_stall() {
    let mut fake = Fake { orders: [Err(ineligible(UNREACHABLE, "silent")), Ok(())].into(), ..Fake::planning([with_beat(1)]) };
    fake.recover(&with_beat(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn slow_build_and_slow_joins_are_awaited() {
    let long = Fake::STALL_TIMEOUT * 3 / 4;
    let building = (Observation::Building, 10 * long);
    let mut fake = Fake::showing(&[building, (Observation::Absent, long), (serving(2), long), (serving(1), long), (serving(0), long)]);
    assert_eq!(follow(&mut fake).await.unwrap().remaining, 0);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_makes_no_progress_is_reported_as_it_is() {
    let long = Fake::STALL_TIMEOUT * 3 / 4;
    let mut fake = Fake::showing(&[(serving(1), long), (serving(2), long), (serving(0), long)]);
    assert_eq!(follow(&mut fake).await.unwrap().remaining, 2);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_never_answers_has_an_unknown_outcome() {
    let mut fake = Fake::showing(&[(Observation::Building, QUIET), (Observation::Absent, Duration::ZERO)]);
    assert!(matches!(follow(&mut fake).await, Err(Error::OutcomeUnknown(_))));
}

#[tokio::test(start_paused = true)]
async fn only_a_lasting_verdict_fails_the_recovery() {
    let diverged_for =
        |time| Fake::showing(&[(Observation::Building, QUIET), (Observation::Diverged("b has writes".into()), time), (serving(0), time)]);
    follow(&mut diverged_for(VERDICT_TIMEOUT / 2)).await.unwrap();

    let error = follow(&mut diverged_for(VERDICT_TIMEOUT * 2)).await.unwrap_err();
    assert!(error.to_string().contains("b has writes"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn refusal_of_writes_delays_the_success_for_a_limited_time() {
    let refusing = Observation::Serving(Progress { write_refusal: Some(("a".into(), "no probe yet".into())), ..Progress::default() });
    for (time, is_refusing) in [(WRITES_TIMEOUT / 2, false), (WRITES_TIMEOUT * 2, true)] {
        let mut fake = Fake::showing(&[(refusing.clone(), time), (serving(0), time)]);
        assert_eq!(follow(&mut fake).await.unwrap().write_refusal.is_some(), is_refusing);
    }
}
