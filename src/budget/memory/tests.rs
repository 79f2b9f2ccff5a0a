use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const MIB: usize = 1 << 20;

impl ClientMemory {
    /// A pool whose buffers may take `bytes`, less half of the standing memory.
    pub(crate) fn with_buffers(bytes: usize) -> Arc<ClientMemory> {
        Arc::new(ClientMemory::new(2 * bytes))
    }
}

#[test]
fn state_and_standing_memory_shrink_the_buffers() {
    let memory = Arc::new(ClientMemory::new(164 * MIB));
    memory.set_state(14 * MIB);
    let _watches = memory.charge(Standing::Idle, 10 * MIB);
    assert_eq!([Buffer::from(Queued::Uploads), Queued::Reads.into(), Buffer::Events].map(|part| memory.limit(part)), [70 * MIB; 3]);
    assert!(!memory.is_low());

    memory.set_state(1000 * MIB);
    assert!(memory.is_low());
    assert_eq!(memory.room(Standing::Streams), 31 * MIB);
}

#[test]
fn growth_of_connections_shrinks_only_the_buffers() {
    let memory = Arc::new(ClientMemory::new(160 * MIB));
    let _connections = memory.charge(Standing::Connections, 40 * MIB);
    assert_eq!(memory.limit(Queued::Reads), 50 * MIB);
    assert_eq!(memory.room(Standing::Streams), 120 * MIB);
}

#[test]
fn each_level_of_standing_memory_leaves_room_for_the_next() {
    let memory = Arc::new(ClientMemory::new(80 * MIB));
    let _buffers = memory.charge(Queued::Reads, 1000 * MIB);
    assert_eq!(memory.room_for_windows(), 20 * MIB);
    for (part, mib) in
        [(Standing::Idle, 60), (Standing::Waiters, 5), (Standing::Connections, 5), (Standing::Requests, 5), (Standing::Streams, 5)]
    {
        assert_eq!(memory.room(part), mib * MIB);
        memory.add(part, mib * MIB);
        assert!(memory.try_charge(part, 1, Refusal::Streams).is_err());
    }
}

#[test]
fn uploads_that_never_end_starve_no_read() {
    let account = ClientMemory::with_buffers(MIB).account();
    let _upload = account.try_admit(Queued::Uploads, 100 * MIB).unwrap();
    assert!(account.try_admit(Queued::Uploads, 1).is_none());
    assert!(account.try_admit(Queued::Reads, 100 * MIB).is_some());
}

#[test]
fn waiters_leave_room_for_watches() {
    let memory = Arc::new(ClientMemory::new(80 * MIB));
    let _waiters = memory.charge(Standing::Waiters, memory.room(Standing::Waiters));
    assert_eq!(memory.room(Standing::Idle), 20 * MIB);
}

#[test]
fn slow_huge_reads_starve_no_get() {
    let account = ClientMemory::with_buffers(70 * MIB).account();
    let ticket = || Ticket::new(Some(&account));
    let _slow = [(); 2].map(|()| ticket().settle(50 * MIB));
    assert!(!ticket().cover(50 * MIB));
    assert!(ticket().cover(2 * MIB));
}

#[test]
fn modest_work_passes_a_crowd_of_slow_transfers() {
    let memory = ClientMemory::with_buffers(32 * MIB);
    let [slow, fast] = [(); 2].map(|()| memory.account());
    let _crowd = Vec::from_iter(std::iter::from_fn(|| slow.try_admit(Queued::Uploads, MIB)));
    let mut next = slow.admit(Queued::Uploads, MIB).boxed();
    assert!((&mut next).now_or_never().is_none());

    let reserve = Vec::from_iter(std::iter::from_fn(|| fast.try_admit(Queued::Uploads, MODEST_BYTES)));
    assert_eq!(reserve.len() * MODEST_BYTES, 4 * MIB);

    let mut modest = fast.admit(Queued::Uploads, MODEST_BYTES).boxed();
    assert!((&mut modest).now_or_never().is_none());
    drop(reserve);
    assert!(fast.try_admit(Queued::Uploads, 1).is_none());
}

#[test]
fn admitted_read_grows_while_others_wait() {
    let account = ClientMemory::with_buffers(10 * MIB).account();
    let mut first = Ticket::new(Some(&account));
    assert!(first.cover(20 * MIB));
    let mut second = account.admit(Queued::HugeReads, 20 * MIB).boxed();
    assert!((&mut second).now_or_never().is_none());

    assert!(first.cover(100 * MIB));
    drop(first);
    assert!(second.now_or_never().is_some());
}

#[test]
fn connections_share_the_queue_by_bytes() {
    let mut queue = FairQueue::default();
    for (name, bytes) in [('a', 10), ('a', 10), ('a', 10), ('b', 15), ('c', 1)] {
        queue.push(name.into(), bytes, name);
    }
    assert_eq!(String::from_iter(std::iter::from_fn(|| Some(queue.pop()?.1))), "cabaa");
}

#[test]
fn stream_of_small_work_does_not_starve_large_work() {
    let mut queue = FairQueue::default();
    queue.push(0, 1000, true);
    assert!((1..=201).any(|connection| {
        queue.push(connection, 10, false);
        queue.pop().unwrap().1
    }));
}

#[test]
fn read_that_outgrows_the_pool_finishes() {
    let memory = ClientMemory::with_buffers(MIB);
    let mut ticket = Ticket::new(Some(&memory.account()));
    while (1..=100).try_for_each(|mib| ticket.grow_to(mib * MIB)).is_err() {
        ticket = ticket.wait().now_or_never().unwrap().unwrap();
    }
    let _result = ticket.settle(MIB);
    assert_eq!([Queued::Reads, Queued::HugeReads].map(|part| memory.used(part)), [0, MIB]);
}

#[test]
fn only_work_that_would_pass_the_ceiling_is_refused() {
    let memory = Arc::new(ClientMemory::new(164 * MIB).with_ceiling(Some(Ceiling::new(320 * MIB, 32 * MIB, 92 * MIB))));
    let read = |mib| {
        let mut ticket = Ticket::new(Some(&memory.account()));
        ticket.cover(mib * MIB) || ticket.wait().now_or_never().unwrap().is_ok()
    };

    // Without a state there is no member. A state beyond its bound leaves a quarter of the pool.
    for (state_mib, largest_mib) in [(0, 288), (28, 200), (1000, 41)] {
        memory.set_state(state_mib * MIB);
        assert_eq!([largest_mib, largest_mib + 1].map(read), [true, false]);
    }
}

#[derive(Clone, Debug)]
enum Action {
    Ask { connection: usize, line: usize, bytes: usize },
    Finish(usize),
    Cancel(usize),
    Poll,
    SetState(usize),
}

const LIMIT: usize = 1000;

fn action() -> impl Strategy<Value = Action> {
    let bytes = prop_oneof![20 => 1..LIMIT / 3, 1 => LIMIT..5 * LIMIT];
    prop_oneof![
        5 => (0..4_usize, 0..Queued::ALL.len(), bytes).prop_map(|(connection, line, bytes)| Action::Ask { connection, line, bytes }),
        2 => any::<usize>().prop_map(Action::Finish),
        1 => any::<usize>().prop_map(Action::Cancel),
        2 => Just(Action::Poll),
        1 => (0..3 * LIMIT).prop_map(Action::SetState),
    ]
}

/// Moves the waiters that have been admitted to the holders.
fn poll(waiters: &mut Vec<BoxFuture<'_, Result<Charge>>>, holders: &mut Vec<Charge>) {
    waiters.retain_mut(|waiter| waiter.now_or_never().map(|charge| holders.push(charge.unwrap())).is_none());
}

proptest! {
    #[test]
    fn use_is_bounded_and_every_waiter_is_served_or_cancelled(actions in vec(action(), 0..100)) {
        let memory = ClientMemory::with_buffers(LIMIT);
        let accounts = [(); 4].map(|()| memory.account());
        let mut waiters = Vec::new();
        let mut holders = Vec::new();
        let mut largest = 0;

        for action in actions {
            match action {
                Action::Ask { connection, line, bytes } => {
                    largest = largest.max(bytes);
                    waiters.push(accounts[connection].admit(Queued::ALL[line], bytes).boxed());
                }
                Action::Finish(at) if !holders.is_empty() => drop(holders.remove(at % holders.len())),
                Action::Cancel(at) if !waiters.is_empty() => drop(waiters.remove(at % waiters.len())),
                Action::SetState(bytes) => memory.set_state(bytes),
                _ => poll(&mut waiters, &mut holders),
            }

            let used = memory.total(&Queued::ALL);
            assert!(used < LIMIT + (Queued::ALL.len() - 1) * LIMIT / 4 + Queued::ALL.len() * largest);
            assert_eq!(accounts.iter().map(Account::held).sum::<usize>(), used);
            for part in Queued::ALL {
                assert!(memory.used(part) < LIMIT + largest);
                assert!(memory.waiting(part) == 0 || memory.is_full(part), "work waits although there is room");
            }
        }

        while !waiters.is_empty() {
            holders.clear();
            poll(&mut waiters, &mut holders);
            assert!(!holders.is_empty(), "deadlock");
        }
        holders.clear();
        assert_eq!(Queued::ALL.map(|part| memory.used(part) + memory.waiting(part)), [0; Queued::ALL.len()]);
    }
}
