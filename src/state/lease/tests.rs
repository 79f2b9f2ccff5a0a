use std::fmt::Write as _;
use std::fs;

use proptest::prelude::*;

use super::*;

// Golden scripts. `tests/scripts/lease/README.txt` describes the commands.

/// A lessor and the part of the store that it depends on: the lease of each key.
struct Script {
    options: LessorOptions,
    lessor: Lessor,
    store: BTreeMap<Bytes, i64>,
}

impl Script {
    fn new() -> Self {
        let options = LessorOptions::default();
        Script { options, lessor: Lessor::new(options), store: BTreeMap::new() }
    }

    fn run(&mut self, command: &str) -> Result<String, String> {
        let mut words = command.split_whitespace();
        let verb = words.next().ok_or("no command")?;
        let (named, plain): (Vec<&str>, Vec<&str>) = words.partition(|word| word.contains('='));
        let named: BTreeMap<&str, &str> = named.iter().filter_map(|word| word.split_once('=')).collect();
        let get = |name: &str| named.get(name).copied().ok_or(format!("{name}= is missing"));
        let number = |name: &str| get(name)?.parse::<i64>().map_err(|e| e.to_string());
        let time = |name: &str| {
            let text = get(name)?.strip_suffix('s').ok_or("times end in s")?;
            text.parse::<f64>().map(Duration::from_secs_f64).map_err(|e| e.to_string())
        };
        let id = || plain.first().ok_or("no id")?.parse::<i64>().map_err(|e| e.to_string());
        let key = || Ok::<_, String>(Bytes::copy_from_slice(plain.get(1).ok_or("no key")?.as_bytes()));
        let lessor = &mut self.lessor;
        let mut out = String::new();
        match verb {
            "options" => {
                self.options.min_ttl = number("min_ttl")?;
                self.options.checkpoint_interval = if get("checkpoint")? == "never" { None } else { Some(time("checkpoint")?) };
                self.options.revoke_retry = time("retry")?;
                *self = Script { options: self.options, lessor: Lessor::new(self.options), store: BTreeMap::new() };
            }
            "restart" => {
                let stored: Vec<_> = self.lessor.stored_from(i64::MIN).map(|lease| lease.encode()).collect();
                self.lessor = Lessor::new(self.options);
                self.lessor.restore(stored.iter().map(|bytes| Lease::decode(bytes).unwrap()));
                for (key, id) in &self.store {
                    self.lessor.attach(*id, key.clone()).unwrap();
                }
            }
            "promote" => lessor.promote(time("now")?, time("extend").unwrap_or_default()),
            "postpone" => lessor.postpone(time("by")?),
            "demote" => drop(lessor.demote()),
            "grant" => match lessor.grant(id()?, lessor.raised_ttl(number("ttl")?), time("now")?) {
                Ok(ttl) => writeln!(out, "ttl={ttl}").unwrap(),
                Err(e) => writeln!(out, "error: {e}").unwrap(),
            },
            "revoke" => match lessor.revoke(id()?) {
                Ok(keys) => {
                    for key in keys {
                        assert_eq!(self.store.remove(&key), Some(id()?));
                        writeln!(out, "{}", key.escape_ascii()).unwrap();
                    }
                }
                Err(e) => writeln!(out, "error: {e}").unwrap(),
            },
            "attach" => {
                if !lessor.contains(id()?) {
                    writeln!(out, "error: {}", lessor.attach(id()?, key()?).unwrap_err()).unwrap();
                } else {
                    if let Some(old) = self.store.insert(key()?, id()?) {
                        assert!(lessor.detach(old, &key()?));
                    }
                    lessor.attach(id()?, key()?).unwrap();
                }
            }
            "detach" => {
                let was = lessor.detach(id()?, &key()?);
                assert_eq!(self.store.remove(&key()?).is_some(), was);
                writeln!(out, "{}", if was { "detached" } else { "was not attached" }).unwrap();
            }
            "renew" => match lessor.renew(id()?, time("now")?) {
                Ok(Renewal::Renewed { ttl, clear_checkpoint }) => {
                    writeln!(out, "ttl={ttl}{}", if clear_checkpoint { " clear_checkpoint" } else { "" }).unwrap()
                }
                Ok(Renewal::Expired) => writeln!(out, "expired").unwrap(),
                Err(e) => writeln!(out, "error: {e}").unwrap(),
            },
            "ttl" => match lessor.time_to_live(id()?, time("now")?, true) {
                Some(found) => {
                    write!(out, "granted={} remaining={}", found.granted, found.remaining).unwrap();
                    found.keys.iter().for_each(|key| write!(out, " {}", key.escape_ascii()).unwrap());
                    out.push('\n');
                }
                None => writeln!(out, "none").unwrap(),
            },
            "leases" => list(&mut out, lessor.leases()),
            "expired" => list(&mut out, lessor.expired(time("now")?, number("max").map_or(usize::MAX, |max| max as usize))),
            "next" => match lessor.next_expiry() {
                Some(at) => writeln!(out, "{}s", at.as_secs_f64()).unwrap(),
                None => writeln!(out, "never").unwrap(),
            },
            "checkpoints" => list(&mut out, lessor.checkpoints_due(time("now")?).iter().map(|(id, left)| format!("{id}:{left}"))),
            "checkpoint" => {
                let stored = lessor.set_checkpoint(id()?, number("remaining")?);
                writeln!(out, "{}", stored.map_or("none".into(), |lease| format!("stored {lease:?}"))).unwrap();
            }
            _ => return Err(format!("unknown command {verb}")),
        }
        self.lessor.each_lease_queued_once()?;
        self.lessor.keys_point_back(self.store.iter().map(|(key, id)| (&key[..], *id)))?;
        Ok(out)
    }
}

fn list<T: ToString>(out: &mut String, items: impl IntoIterator<Item = T>) {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    writeln!(out, "{}", if items.is_empty() { "none".into() } else { items.join(" ") }).unwrap();
}

#[test]
fn golden_scripts() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts/lease");
    let mut paths: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.file_name().is_some_and(|name| name != "README.txt"));
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<(usize, &str)> = (1..)
            .zip(text.lines().map(|line| line.split('#').next().unwrap_or("").trim_end()))
            .filter(|(_, line)| !line.is_empty())
            .collect();
        let mut script = Script::new();
        for block in lines.chunk_by(|_, (_, next)| !next.starts_with("> ")) {
            let (at, command) = block[0];
            let place = format!("{}:{at}: {command}", path.display());
            let actual = script.run(command.strip_prefix("> ").expect(&place)).unwrap_or_else(|e| panic!("{place}: {e}"));
            let expected: String = block[1..].iter().flat_map(|(_, line)| [line, "\n"]).collect();
            assert_eq!(actual, expected, "{place}\n--- got ---\n{actual}--- expected ---\n{expected}");
        }
    }
}

// Properties, compared with a model that checks every lease at every step.

#[derive(Debug, Clone)]
struct Plain {
    id: i64,
    ttl: i64,
    remaining_ttl: i64,
    expiry: Duration,
    retry: Option<Duration>,
    refreshed: Duration,
    /// Whether a promotion has set that time.
    is_promoted: bool,
    offered: bool,
    keys: Vec<Bytes>,
}

#[derive(Debug, Default)]
struct Model {
    primary: bool,
    leases: Vec<Plain>,
}

const RETRY: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(20);

impl Model {
    fn get(&mut self, id: i64) -> Option<&mut Plain> {
        self.leases.iter_mut().find(|lease| lease.id == id)
    }

    fn sorted(&self) -> Vec<i64> {
        let mut all: Vec<&Plain> = self.leases.iter().collect();
        all.sort_by_key(|lease| (self.primary.then_some(lease.expiry), lease.id));
        all.iter().map(|lease| lease.id).collect()
    }

    fn expired(&mut self, now: Duration, max: usize) -> Vec<i64> {
        if !self.primary {
            return vec![];
        }
        let mut due: Vec<&mut Plain> = self.leases.iter_mut().filter(|lease| lease.retry.unwrap_or(lease.expiry) <= now).collect();
        due.sort_by_key(|lease| (lease.retry.unwrap_or(lease.expiry), lease.id));
        due.truncate(max);
        due.iter_mut().for_each(|lease| lease.retry = Some(now + RETRY));
        due.iter().map(|lease| lease.id).collect()
    }

    fn checkpoints(&mut self, now: Duration) -> Vec<(i64, i64)> {
        let mut due = vec![];
        for lease in self.leases.iter_mut().filter(|lease| self.primary && lease.retry.is_none()) {
            let long = lease.expiry > lease.refreshed + INTERVAL;
            // The longest leases take hours until their next checkpoint, which no run reaches.
            let is_rare = lease.ttl > MAX_TTL / 2 && !lease.is_promoted;
            if long && !is_rare && lease.refreshed + INTERVAL <= now {
                let place = lease.refreshed;
                lease.refreshed = now;
                lease.is_promoted = false;
                let left = lease.expiry.saturating_sub(now).as_secs_f64().ceil() as i64;
                if left > 0 && left < lease.ttl {
                    lease.offered = true;
                    due.push((place, lease.id, left));
                }
            }
        }
        due.sort();
        due.into_iter().map(|(_, id, left)| (id, left)).collect()
    }
}

#[derive(Debug, Clone)]
enum Op {
    Grant(i64, i64),
    Revoke(i64),
    Attach(i64, u8),
    Detach(i64, u8),
    Renew(i64),
    Checkpoint(i64, i64),
    Expired(usize),
    Due,
    Promote(u64),
    Demote,
    Restart,
    Wait(u64),
}

fn op() -> impl Strategy<Value = Op> {
    let id = -2i64..8;
    prop_oneof![
        6 => (id.clone(), -5i64..60).prop_map(|(id, ttl)| Op::Grant(id, ttl)),
        1 => (id.clone(), MAX_TTL - 1..MAX_TTL + 2).prop_map(|(id, ttl)| Op::Grant(id, ttl)),
        2 => id.clone().prop_map(Op::Revoke),
        3 => (id.clone(), 0u8..6).prop_map(|(id, key)| Op::Attach(id, key)),
        2 => (id.clone(), 0u8..6).prop_map(|(id, key)| Op::Detach(id, key)),
        4 => id.clone().prop_map(Op::Renew),
        2 => (id, -5i64..70).prop_map(|(id, left)| Op::Checkpoint(id, left)),
        4 => (0usize..4).prop_map(Op::Expired),
        3 => Just(Op::Due),
        2 => (0u64..3).prop_map(Op::Promote),
        1 => Just(Op::Demote),
        1 => Just(Op::Restart),
        8 => (0u64..15_000).prop_map(Op::Wait),
    ]
}

proptest! {
    #[test]
    fn lessor_matches_model(ops in prop::collection::vec(op(), 1..120)) {
        let options = LessorOptions { min_ttl: 2, checkpoint_interval: Some(INTERVAL), revoke_retry: RETRY };
        let mut lessor = Lessor::new(options);
        let mut model = Model::default();
        let mut now = Duration::ZERO;
        for op in ops {
            match op {
                Op::Wait(millis) => now += Duration::from_millis(millis),
                Op::Grant(id, ttl) => {
                    let expected = match model.get(id) {
                        _ if id == 0 => Err(ApplyError::LeaseNotFound),
                        _ if ttl > MAX_TTL => Err(ApplyError::LeaseTtlTooLarge),
                        Some(_) => Err(ApplyError::LeaseExists),
                        None => Ok(ttl.max(2)),
                    };
                    prop_assert_eq!(lessor.grant(id, lessor.raised_ttl(ttl), now), expected);
                    if let Ok(ttl) = expected {
                        let expiry = now + Duration::from_secs(ttl as u64);
                        let retry = None;
                        let offered = false;
                        let keys = vec![];
                        model.leases.push(Plain { id, ttl, remaining_ttl: 0, expiry, retry, refreshed: now, is_promoted: false, offered, keys });
                    }
                }
                Op::Revoke(id) => {
                    let mut expected = model.get(id).map(|lease| lease.keys.clone()).ok_or(ApplyError::LeaseNotFound);
                    let _ = expected.as_mut().map(|keys| keys.sort());
                    prop_assert_eq!(lessor.revoke(id).map(Vec::from_iter), expected);
                    model.leases.retain(|lease| lease.id != id);
                }
                Op::Attach(id, key) => {
                    let key = Bytes::copy_from_slice(&[key]);
                    if model.get(id).is_some() {
                        if let Some(old) = model.leases.iter_mut().find(|lease| lease.keys.contains(&key)) {
                            old.keys.retain(|other| *other != key);
                            prop_assert!(lessor.detach(old.id, &key));
                        }
                        model.get(id).unwrap().keys.push(key.clone());
                        prop_assert_eq!(lessor.attach(id, key), Ok(()));
                    } else {
                        prop_assert_eq!(lessor.attach(id, key), Err(ApplyError::LeaseNotFound));
                    }
                }
                Op::Detach(id, key) => {
                    let mut was = false;
                    if let Some(lease) = model.get(id) {
                        was = lease.keys.contains(&Bytes::copy_from_slice(&[key]));
                        lease.keys.retain(|other| other[..] != [key]);
                    }
                    prop_assert_eq!(lessor.detach(id, &[key]), was);
                }
                Op::Renew(id) => {
                    let primary = model.primary;
                    let expected = match model.get(id) {
                        _ if !primary => Err(ApplyError::NotLeader),
                        None => Err(ApplyError::LeaseNotFound),
                        Some(lease) if lease.retry.is_some() || lease.expiry <= now => Ok(Renewal::Expired),
                        Some(lease) => {
                            lease.expiry = lease.expiry.max(now + Duration::from_secs(lease.ttl as u64));
                            lease.refreshed = now;
                            lease.is_promoted = false;
                            Ok(Renewal::Renewed { ttl: lease.ttl, clear_checkpoint: lease.offered || lease.remaining_ttl > 0 })
                        }
                    };
                    prop_assert_eq!(lessor.renew(id, now), expected);
                }
                Op::Checkpoint(id, left) => {
                    let expected = model.get(id).map(|lease| {
                        lease.remaining_ttl = left.max(0).min(lease.ttl);
                        lease.offered = false;
                        Lease { id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl }
                    });
                    prop_assert_eq!(lessor.set_checkpoint(id, left), expected);
                }
                Op::Expired(max) => prop_assert_eq!(lessor.expired(now, max), model.expired(now, max)),
                Op::Due => prop_assert_eq!(lessor.checkpoints_due(now), model.checkpoints(now)),
                Op::Promote(extend) => {
                    let extend = Duration::from_secs(extend);
                    lessor.promote(now, extend);
                    model.primary = true;
                    for lease in &mut model.leases {
                        let full = if lease.remaining_ttl > 0 { lease.remaining_ttl } else { lease.ttl };
                        lease.expiry = now + Duration::from_secs(full as u64) + extend;
                        (lease.refreshed, lease.retry, lease.offered) = (now, None, false);
                        lease.is_promoted = true;
                    }
                }
                Op::Demote => {
                    lessor.demote();
                    model.primary = false;
                    model.leases.iter_mut().for_each(|lease| lease.offered = false);
                }
                Op::Restart => {
                    let stored: Vec<Lease> = lessor.stored_from(i64::MIN).collect();
                    for lease in &stored {
                        prop_assert_eq!(&Lease::decode(&lease.encode()), &Ok(*lease));
                    }
                    lessor.restore(stored);
                    model.primary = false;
                    for lease in &mut model.leases {
                        lease.offered = false;
                        for key in &lease.keys {
                            lessor.attach(lease.id, key.clone()).unwrap();
                        }
                    }
                }
            }
            prop_assert_eq!(lessor.each_lease_queued_once(), Ok(()));
            let attached = model.leases.iter().flat_map(|lease| lease.keys.iter().map(|key| (&key[..], lease.id)));
            prop_assert_eq!(lessor.keys_point_back(attached), Ok(()));
            prop_assert_eq!(lessor.leases(), model.sorted());
            prop_assert_eq!(lessor.len(), model.leases.len());
            let next = model.leases.iter().map(|lease| lease.retry.unwrap_or(lease.expiry)).min();
            prop_assert_eq!(lessor.next_expiry(), if model.primary { next } else { None });
            for lease in &mut model.leases {
                lease.keys.sort();
                let full = if lease.remaining_ttl > 0 { lease.remaining_ttl } else { lease.ttl };
                let remaining = if model.primary { lease.expiry.saturating_sub(now).as_secs() as i64 } else { full };
                let expected = TimeToLive { granted: lease.ttl, remaining, keys: lease.keys.clone() };
                prop_assert_eq!(lessor.time_to_live(lease.id, now, true), Some(expected));
                prop_assert_eq!(lessor.lease(lease.id).map(|stored| stored.ttl), Some(lease.ttl));
            }
        }
    }

    #[test]
    fn decode_accepts_only_encoded_leases(bytes in prop::collection::vec(any::<u8>(), 0..40), at in 0usize..Lease::ENCODED, flip in 1u8..) {
        prop_assert!(Lease::decode(&bytes).is_err());
        let mut stored = Lease { id: 7, ttl: 60, remaining_ttl: 5 }.encode();
        prop_assert!(Lease::decode(&stored).is_ok());
        stored[at] ^= flip;
        prop_assert!(Lease::decode(&stored).is_err());
    }
}

#[test]
fn decode_refuses_impossible_values() {
    for (id, ttl, remaining_ttl) in [(0, 10, 0), (7, 0, 0), (7, -1, 0), (7, MAX_TTL + 1, 0), (7, 10, 11), (7, 10, -1)] {
        let lease = Lease { id, ttl, remaining_ttl };
        assert!(Lease::decode(&lease.encode()).unwrap_err().contains("impossible"), "{lease:?}");
    }
}

#[test]
fn decode_refuses_a_later_format() {
    let mut stored = Lease { id: 7, ttl: 60, remaining_ttl: 5 }.encode();
    let (fields, crc) = stored.split_at_mut(Lease::ENCODED - 4);
    fields[0] = 2;
    crc.copy_from_slice(&crc32c(fields).to_le_bytes());
    assert_eq!(Lease::decode(&stored).unwrap_err(), "a stored lease has format 2, this release reads 1");
}

#[test]
fn invariant_checks_detect_violations() {
    let mut lessor = Lessor::new(LessorOptions::default());
    lessor.promote(Duration::ZERO, Duration::ZERO);
    lessor.grant(7, 600, Duration::ZERO).unwrap();
    lessor.attach(7, Bytes::from_static(b"a")).unwrap();
    assert_eq!(lessor.keys_point_back([(&b"a"[..], 7), (b"b", 0)]), Ok(()));
    assert_eq!(lessor.keys_point_back([]), Err("leases list 1 keys, but 0 keys have leases".into()));
    assert_eq!(lessor.keys_point_back([(&b"b"[..], 7)]), Err("key b has lease 7, which does not list it".into()));
    lessor.queues.checkpoints.clear();
    assert_eq!(lessor.each_lease_queued_once(), Err("checkpoint queue: (300s, 7) is missing".into()));
    lessor.queues.revoking.insert((Duration::ZERO, 7));
    assert_eq!(lessor.each_lease_queued_once(), Err("revoking queue: (0ns, 7) is left over".into()));
}

#[test]
fn checkpoint_batches_are_bounded() {
    let mut lessor = Lessor::new(LessorOptions::default());
    lessor.promote(Duration::ZERO, Duration::ZERO);
    for id in 1..=MAX_CHECKPOINTS as i64 + 5 {
        lessor.grant(id, 1000, Duration::ZERO).unwrap();
    }
    let now = Duration::from_secs(300);
    assert_eq!(lessor.checkpoints_due(now).len(), MAX_CHECKPOINTS);
    assert_eq!(lessor.checkpoints_due(now), (1001..=1005).map(|id| (id, 700)).collect::<Vec<_>>());
    assert_eq!(lessor.checkpoints_due(now), []);
}

#[test]
fn promotion_takes_bounded_steps_and_dates_all_clocks_alike() {
    let last = 3 * STEP_LEASES as i64;
    let mut lessor = Lessor::new(LessorOptions::default());
    // The clocks of an earlier term must not count.
    lessor.promote(Duration::ZERO, Duration::ZERO);
    for id in 1..=last {
        lessor.grant(id, 10, Duration::ZERO).unwrap();
    }
    lessor.demote();

    let at = Duration::from_secs;
    lessor.promote(at(100), at(1));
    assert_eq!(lessor.queues.waiting.len(), STEP_LEASES);
    assert_eq!(lessor.leases().len(), lessor.len());
    assert_eq!(lessor.time_to_live(last, at(103), false).unwrap().remaining, 8);
    assert_eq!(lessor.renew(last, at(105)), Ok(Renewal::Renewed { ttl: 10, clear_checkpoint: false }));
    lessor.set_checkpoint(last - 1, 2);
    lessor.revoke(last - 2).unwrap();
    lessor.postpone(at(2));
    assert_eq!(lessor.each_lease_queued_once(), Ok(()));

    assert!(lessor.continue_promotion());
    assert_eq!(lessor.queues.waiting.len(), 2 * STEP_LEASES + 2);
    assert!(!lessor.continue_promotion());
    assert_eq!(lessor.each_lease_queued_once(), Ok(()));
    assert_eq!(lessor.next_expiry(), Some(at(113)));
    assert_eq!(lessor.expired(at(113), usize::MAX).len(), lessor.len() - 1);
    assert_eq!(lessor.time_to_live(last, at(113), false).unwrap().remaining, 4);
}

#[test]
fn long_leases_take_few_checkpoints_in_few_entries() {
    for (ttl, entries_max, checkpoints_max) in [(86_400, 300, 8), (1800, 110, 5)] {
        let mut lessor = Lessor::new(LessorOptions::default());
        lessor.promote(Duration::ZERO, Duration::ZERO);
        for id in 1..=5000 {
            lessor.grant(id, ttl, seconds(id)).unwrap();
        }

        let entries: Vec<usize> = std::iter::from_fn(|| Some(lessor.checkpoints_due(lessor.next_checkpoint()?).len())).collect();
        assert!(entries.len() <= entries_max, "{ttl}: {}", entries.len());
        assert!((4 * 5000..=checkpoints_max * 5000).contains(&entries.iter().sum::<usize>()), "{ttl}: {entries:?}");
    }
}

#[test]
fn long_lease_ages_under_frequent_changes_of_leader() {
    let mut lessor = Lessor::new(LessorOptions::default());
    lessor.grant(1, 86_400, Duration::ZERO).unwrap();
    for remaining in [86_100, 85_800] {
        lessor.promote(Duration::ZERO, Duration::ZERO);
        assert_eq!(lessor.checkpoints_due(seconds(300)), [(1, remaining)]);
        lessor.set_checkpoint(1, remaining);
    }
}
