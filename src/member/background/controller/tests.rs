use super::*;

const MIB: u64 = 1 << 20;

/// A store on a disk of unknown size, with nothing to do.
const IDLE: Observation = Observation { appended: 0, in_use: 0, free: u64::MAX, waste: 0, requested: 0, compacted: 0, is_blocked: false };

fn at_pressure(pressure: f64) -> Controller {
    let mut controller = Controller::new(None);
    controller.set_log((pressure * LOG_LIMIT_BYTES as f64) as u64);
    controller
}

#[test]
fn background_gets_its_full_share_before_writers_are_slowed() {
    assert_eq!(at_pressure(0.05).share(), SHARE_MIN);
    let mut before = at_pressure(0.0);
    for percent in 1..=150 {
        let now = at_pressure(f64::from(percent) / 100.0);
        assert!(now.share() >= before.share(), "at {percent} %");
        if let Some(rate) = now.write_rate() {
            assert!((now.share() - SHARE_MAX).abs() < 1e-9, "at {percent} %");
            let factor = rate / before.write_rate().unwrap_or(RATES.0);
            assert!((0.85..=1.0).contains(&factor), "the rate jumps by {factor} at {percent} %");
        }
        before = now;
    }
    assert_eq!(before.write_rate(), Some(RATES.1));
}

#[test]
fn writes_are_admitted_at_the_rate() {
    let mut controller = at_pressure(0.75);
    let mut now = Duration::ZERO;
    let mut written = 0;
    while now < Duration::from_secs(10) {
        match controller.admit(now, 5000) {
            Ok(()) => written += 5000,
            Err(delay) => now += delay,
        }
    }
    assert_eq!((f64::from(written) / 1e7).round(), 16.0);
    assert_eq!(controller.delayed().as_secs_f64().round(), 10.0);
}

#[test]
fn waiting_write_is_admitted_as_soon_as_the_debt_is_paid() {
    let mut controller = at_pressure(2.0);
    assert_eq!(controller.admit(Duration::ZERO, 31 * MIB), Ok(()));
    assert_eq!(controller.admit(Duration::ZERO, 1).map_err(|delay| delay.as_secs()), Err(2));
    controller.set_log(0);
    assert_eq!(controller.admit(Duration::ZERO, 1), Ok(()));
}

#[test]
fn follower_tolerates_twice_the_unwritten_bytes() {
    let mut controller = Controller::new(None);
    controller.set_unwritten(8 * MIB, 8 * MIB);
    assert_eq!(controller.pressure(), 1.0);
    controller.set_following(true);
    assert_eq!(controller.pressure(), 0.5);
}

#[test]
fn large_compaction_counts_only_as_far_as_clients_write() {
    let mut controller = Controller::new(None);
    let requested = Observation { appended: 9000 * MIB, in_use: 9000 * MIB, requested: 5, ..IDLE };
    controller.observe(Observation { requested: 0, ..requested });
    controller.observe(requested);
    assert_eq!(controller.pressure(), 0.0);
    controller.observe(Observation { appended: 9001 * MIB, in_use: 100 * MIB, waste: 8000 * MIB, ..requested });
    assert_eq!(Debt::ALL.map(|debt| controller.debt(debt)), [0, MIB, MIB, 0]);
}

#[test]
fn oldest_unfinished_compaction_sets_the_debt() {
    let mut controller = Controller::new(None);
    for revision in 1..=1000 {
        controller.observe(Observation { appended: revision, requested: revision as i64, ..IDLE });
    }
    assert_eq!(controller.compactions.len(), COMPACTIONS_MAX);
    for (compacted, debt) in [(0, 999), (10, 989), (999, 936), (1000, 0)] {
        controller.observe(Observation { appended: 1000, requested: 1000, compacted, ..IDLE });
        assert_eq!(controller.debt(Debt::Compaction), debt, "compacted to {compacted}");
    }
}

#[test]
fn limits_follow_the_store_the_quota_and_the_disk() {
    for (quota, in_use, free, expected) in [
        (None, 0, u64::MAX, [128, 128]),
        (None, 2000 * MIB, u64::MAX, [1000, 1000]),
        (Some(64 * MIB), 0, u64::MAX, [32, 128]),
        (None, 2000 * MIB, 100 * MIB, [50, 50]),
        (None, 2000 * MIB, 0, [16, 16]),
    ] {
        let mut controller = Controller::new(quota);
        controller.observe(Observation { in_use, free, ..IDLE });
        assert_eq!([Debt::Compaction, Debt::Waste].map(|debt| controller.limit(debt) / MIB), expected);
    }
}

#[test]
fn compacted_data_does_not_count_against_the_quota() {
    let mut controller = Controller::new(Some(100 * MIB));
    let verdicts = |controller: &Controller, is_compacting| [100, 101, 201].map(|mib| controller.check_quota(mib * MIB, is_compacting));
    assert_eq!(verdicts(&controller, false), [Quota::Available, Quota::Exceeded, Quota::Exceeded]);
    assert_eq!(verdicts(&controller, true), [Quota::Available, Quota::Available, Quota::Pending]);
    // Compactions that free nothing do not lift the quota, however often they are requested.
    for (revision, in_use, expected) in [(1, 90, Quota::Available), (2, 105, Quota::Pending)] {
        let requested = Observation { appended: in_use * MIB, in_use: in_use * MIB, requested: revision, compacted: revision - 1, ..IDLE };
        controller.observe(requested);
        controller.observe(Observation { appended: (in_use + 15) * MIB, in_use: (in_use + 15) * MIB, compacted: revision, ..requested });
        assert_eq!(controller.check_quota((in_use + 15) * MIB, true), expected);
    }
}

#[test]
fn read_that_blocks_a_compaction_is_hurried_and_then_aborted() {
    let mut controller = Controller::new(Some(1000 * MIB));
    for (written, expected) in [(0, [false, false]), (100, [false, false]), (1400, [true, false]), (1600, [true, true])] {
        controller.observe(Observation { appended: written * MIB, in_use: written * MIB, requested: 1, is_blocked: true, ..IDLE });
        assert_eq!([controller.must_hurry_reads(), controller.must_abort_reads()], expected, "after {written} MiB");
        assert_eq!(controller.write_rate(), None);
        assert_eq!(controller.blocked_bytes(), written * MIB);
    }
    // The end of the read does not turn its backlog into debt.
    controller.observe(Observation { appended: 1601 * MIB, in_use: 1601 * MIB, requested: 1, ..IDLE });
    assert_eq!(controller.debt(Debt::Compaction), MIB);
}

/// A model of writers that are faster than the background: its speed is proportional to its share.
#[test]
fn steady_overload_settles_below_the_limit() {
    const TICK: Duration = Duration::from_millis(10);
    for (demand, capacity) in [(20e6, 100e6), (100e6, 150e6), (200e6, 40e6), (200e6, 3e6)] {
        let mut controller = Controller::new(None);
        let mut state = IDLE;
        let mut rates = Vec::new();
        for _ in 0..30_000 {
            let rate = controller.write_rate().map_or(demand, |rate| rate.min(demand));
            let written = (rate * TICK.as_secs_f64()) as u64;
            let freed = (capacity * controller.share() * TICK.as_secs_f64()) as u64;
            state.appended += written;
            state.waste = (state.waste + written).saturating_sub(freed);
            controller.observe(state);
            assert!(controller.pressure() < 1.0, "{demand} against {capacity}");
            rates.push(rate);
        }
        let sustainable = f64::min(demand, capacity * SHARE_MAX);
        assert!(rates[20_000..].iter().all(|rate| (rate / sustainable - 1.0).abs() < 0.02), "{demand} against {capacity}");
    }
}
