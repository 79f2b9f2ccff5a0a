//! Explores every order of a bounded number of events on three machines and a spare, and checks the [invariants] in each state.
//!
//! The decisions are the product's: the [rule](super::rule), the [verdicts](super::verdicts), the [lifecycle](super::lifecycle), the
//! [plan](super::plan), and the claims of a restore. The [`world`] stands in for Raft, the network, the disks and the listing of the backup
//! store, with the behaviour of `auto` members. The simulation covers those parts, and the timing.
//!
//! After each event the machines poll each other until nothing changes, once in ascending and once in descending order.
//!
//! `QUORATE_EXPLORE=FAULTS,WRITES,COMMANDS,EVENTS` sets the bounds of `larger_bounds_keep_the_invariants`.

use std::collections::BTreeSet;

use self::commands::Restore;
use self::world::{Backups, Bug, MACHINES, Order, SPARE, World};

mod commands;
mod invariants;
mod world;

/// Maximum timelines in a state that is explored further. The remedies of the checks may create more.
const TIMELINES_MAX: usize = 3;

/// A set of the three machines, with a bit for each.
type Machines = u8;

#[derive(Clone, Debug)]
enum Event {
    /// These machines run from now on, and the other two or three are down.
    Run(Machines),
    Restart(Machines),
    /// These machines start with empty disks. Their former disks may return.
    LoseDisks(Machines),
    ReturnDisks(Machines),
    CutOff(Option<usize>),
    /// A client writes at this machine. The backup store gets the write too if it `is_saved`.
    Write {
        at: usize,
        is_saved: bool,
    },
    Recover {
        at: usize,
        keep: Option<String>,
    },
    Restore {
        at: usize,
        source: u64,
        kind: Restore,
    },
    /// An unrelated cluster starts at the spare's address.
    Stranger,
}

/// The numbers of events of each kind, and of all kinds together.
#[derive(Clone, Copy, Debug, Hash)]
struct Bounds {
    faults: u8,
    writes: u8,
    commands: u8,
    events: u8,
}

impl Bounds {
    /// The bounds that are left after an event, if they allow it.
    fn after(mut self, event: &Event) -> Option<Bounds> {
        let of_kind = match event {
            Event::Write { .. } => &mut self.writes,
            Event::Recover { .. } | Event::Restore { .. } | Event::Stranger => &mut self.commands,
            _ => &mut self.faults,
        };
        *of_kind = of_kind.checked_sub(1)?;
        self.events = self.events.checked_sub(1)?;
        Some(self)
    }
}

fn events(world: &World) -> Vec<Event> {
    let mut events = vec![Event::Stranger, Event::CutOff(None), Event::Run(0), Event::Restart(0b111)];
    for machines in 1..=0b111 {
        events.extend([Event::Run(machines), Event::LoseDisks(machines), Event::ReturnDisks(machines)]);
    }

    for at in 0..MACHINES {
        events.push(Event::CutOff(Some(at)));
        events.extend([false, true].map(|is_saved| Event::Write { at, is_saved }));
    }
    for at in world.consoles() {
        events.extend(world.choices(at).into_iter().map(|keep| Event::Recover { at, keep }));
    }
    for source in world.saved_clusters() {
        for (at, kind) in
            [(0, Restore::Rejoin), (1, Restore::Rejoin), (0, Restore::Copy), (SPARE, Restore::Rejoin), (SPARE, Restore::Bystander)]
        {
            events.push(Event::Restore { at, source, kind });
        }
    }
    events
}

/// Applies an event. Returns false if it is not possible in this state.
fn apply(world: &mut World, event: &Event) -> bool {
    match event {
        Event::Run(machines) => world.run_only(*machines),
        Event::Restart(machines) => world.restart(*machines),
        Event::LoseDisks(machines) => world.lose_disks(*machines),
        Event::ReturnDisks(machines) => world.return_disks(*machines),
        Event::CutOff(machine) => std::mem::replace(&mut world.cut_off, *machine) != *machine,
        Event::Write { at, is_saved } => world.write(*at) && (!is_saved || world.save(*at)),
        Event::Recover { at, keep } => world.recover(*at, keep.as_deref()),
        Event::Restore { at, source, kind } => world.restore(*at, *source, *kind),
        Event::Stranger => world.start_stranger(),
    }
}

/// Searches breadth first. Returns the number of distinct states, or a violation with the shortest sequence of events that leads to it.
fn explore(bounds: Bounds, bug: Option<Bug>) -> Result<usize, String> {
    let mut states = BTreeSet::new();
    let mut expanded = BTreeSet::new();
    let mut healed = BTreeSet::new();
    let mut frontier: Vec<(World, Bounds, String)> = Vec::new();
    for backups in [Backups::None, Backups::Scheduled, Backups::Continuous] {
        frontier.extend(World::beginnings(backups, bug).map(|(world, name)| (world, bounds, format!("{backups:?} backups, {name}"))));
    }

    while !frontier.is_empty() {
        for (world, left, path) in std::mem::take(&mut frontier) {
            for event in events(&world) {
                let Some(left) = left.after(&event) else { continue };
                let mut changed = world.clone();
                if !apply(&mut changed, &event) {
                    continue;
                }

                for order in [Order::Ascending, Order::Descending] {
                    let mut next = changed.clone();
                    next.settle(order);
                    let path = || format!("{path}\n  {event:?}, then polls in {order:?} order");
                    let is_new = states.insert(next.fingerprint(()));
                    let outcome = if is_new { invariants::check(&next, &mut healed) } else { next.violation() };
                    outcome.map_err(|violation| format!("{violation}\nafter: {}", path()))?;

                    if left.events > 0 && next.clusters.len() <= TIMELINES_MAX && expanded.insert(next.fingerprint(left)) {
                        frontier.push((next, left, path()));
                    }
                }
            }
        }
    }
    Ok(states.len())
}

fn assert_invariants(bounds: Bounds) {
    match explore(bounds, None) {
        Ok(states) => println!("{bounds:?}: {states} states"),
        Err(violation) => panic!("{violation}"),
    }
}

#[test]
fn small_bounds_keep_the_invariants() {
    assert_invariants(Bounds { faults: 1, writes: 1, commands: 1, events: 2 });
}

#[test]
#[ignore = "takes minutes, even optimised"]
fn larger_bounds_keep_the_invariants() {
    let numbers = std::env::var("QUORATE_EXPLORE").unwrap_or_else(|_| "2,2,2,4".into());
    let numbers: Vec<u8> = numbers.split(',').map(|number| number.parse().unwrap()).collect();
    let [faults, writes, commands, events] = numbers[..] else { panic!("QUORATE_EXPLORE needs four numbers") };
    assert_invariants(Bounds { faults, writes, commands, events });
}

#[test]
#[ignore = "slow"]
fn planted_bugs_are_found() {
    for (bug, invariant) in [
        (Bug::CopiesClaim, "no bystander effect"),
        (Bug::LoneServerCountsAsQuorum, "no needless stop"),
        (Bug::RecentWritesCountAsTail, "no unasked rollback"),
        (Bug::VerdictsAreNotStored, "no flip"),
    ] {
        let violation = explore(Bounds { faults: 2, writes: 2, commands: 1, events: 4 }, Some(bug)).expect_err(&format!("{bug:?}"));
        println!("{bug:?}: {violation}");
        assert!(violation.starts_with(invariant), "{bug:?}: {violation}");
    }
}
