//! Detects servers with different backup settings before one of them becomes the leader.
//!
//! Each server publishes its settings as a [`BackupSetup`]. The leader compares its setup with that of every other server. Each other
//! server also compares its own setup with the leader's, because the leader may have no backups configured, and then runs no comparison.
//!
//! With continuous backups the leader ships a *chain*: a full backup, called the *base*, and the log that follows it. Equal paths may lead
//! to different disks, so each server also looks for the leader's base in its own backup store.
//!
//! # Caveats
//! - With only a schedule the stores are not compared: each server may have a directory of its own.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::heartbeat;
use super::maker::BackupMaker;
use super::reader::STALL_TIMEOUT;
use super::shipper::Shipper;
use super::store::parse_name;
use crate::config::BackupLocation;
use crate::error::Error;
use crate::member::Member;
use crate::proto::stream::BackupSetup;
use crate::runtime::environment;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::backups::StoreProblem;
use crate::util::sync::lock;

/// How many times the setups are compared in each period of the backup heartbeat. A difference takes three polls to reach the leader's
/// health: a follower learns the name of the base, then looks for it in its own store, and then the leader fetches the result.
const POLLS_PER_HEARTBEAT: u32 = 4;

/// How often an object store is checked again for a base that was already found there. Each request may cost money.
const REMOTE_RECHECK: Duration = Duration::from_secs(30 * 60);

/// Maximum number of key ids that a server publishes. The other servers assume that it lacks any further keys.
const KEYS_MAX: usize = 64;

pub(super) struct Agreement<'a> {
    maker: &'a BackupMaker,
    member: &'a Member,
    shipper: Option<&'a Shipper>,
    period: Duration,
    /// The name of the base that the leader last published, which this server looks for in its own store. `None` on the leader.
    wanted: Mutex<Option<String>>,
}

impl<'a> Agreement<'a> {
    pub fn new(maker: &'a BackupMaker, member: &'a Member, shipper: Option<&'a Shipper>) -> Agreement<'a> {
        let period = maker.config.interval().map_or(heartbeat::PERIOD_MAX, heartbeat::period);
        Agreement { maker, member, shipper, period, wanted: Mutex::default() }
    }

    /// Runs until the future is dropped.
    pub async fn run(&self) {
        *self.member.counters().backups.setup() = Some(BackupSetup {
            is_continuous: self.maker.config.interval().is_some(),
            is_scheduled: self.maker.config.schedule.is_some(),
            keys: self.maker.store.keys().ids.iter().take(KEYS_MAX).copied().collect(),
            ..BackupSetup::default()
        });
        tokio::join!(self.compare(), self.look_for_base());
    }

    /// Changes the published setup, and returns it. The setup is kept with the member's counters, and other members fetch it from there.
    fn publish(&self, change: impl FnOnce(&mut BackupSetup)) -> BackupSetup {
        let mut setup = self.member.counters().backups.setup();
        let setup = setup.get_or_insert_default();
        change(setup);
        setup.clone()
    }

    async fn compare(&self) {
        let interval = self.period / POLLS_PER_HEARTBEAT;
        let own_id = self.member.identity.member_id;
        loop {
            let pause = sleep(interval);
            let own = self.publish(|own| own.base = self.shipper.and_then(Shipper::base).unwrap_or_default());
            let leader = self.member.leadership.leader();
            // The leader asks all other members, and any other member asks only the leader: one of the two ids must be the leader's.
            let asked = self.member.membership.members().1.into_keys().filter(|id| *id != own_id && [own_id, *id].contains(&leader));
            let answers = join_few(asked.map(|id| self.member.membership.ask_backup_setup(id, interval))).await;
            let others: Vec<(String, BackupSetup)> = answers.into_iter().flatten().collect();

            // If no member answered, keep the previous result, unless this is the only member left.
            if !others.is_empty() || self.member.membership.members().1.len() == 1 {
                self.report(&own, &others, leader == own_id);
            }
            pause.await;
        }
    }

    /// Acts on a comparison: reports the differences, updates `wanted`, and tells the shipper whether its chain is *disputed*: too few
    /// servers could restore it. Unless this server `leads`, `others` has only the leader's setup.
    fn report(&self, own: &BackupSetup, others: &[(String, BackupSetup)], leads: bool) {
        let own_name = self.member.identity.name.as_str();
        let differences = others.iter().filter_map(|(name, theirs)| {
            if leads { difference((own_name, own), (name, theirs)) } else { difference((name, theirs), (own_name, own)) }
        });
        let differences: Vec<String> = differences.collect();
        let problem = (!differences.is_empty()).then(|| {
            format!("the servers do not back up alike: {}. Give all of them the same store, key file and settings", differences.join("; "))
        });
        self.member.counters().backups.set_problem(StoreProblem::Disagreement, problem);

        // The name of the base comes from another machine, so validate it: it must not point outside the store.
        let base = others.first().map(|(_, leader)| leader.base.clone()).filter(|base| parse_name(base).is_some());
        *lock(&self.wanted) = if leads { None } else { base };
        if let Some(shipper) = self.shipper {
            shipper.set_disputed(leads && is_disputed(own, others));
        }
    }

    /// Keeps looking for the leader's base in this server's store, and publishes the result for the leader to fetch.
    async fn look_for_base(&self) {
        let is_remote = BackupLocation::is_object_store(&self.maker.config.dir);
        // Publishes whether the store has the base (`None` if that is unknown), and the store's error, which is empty if there is none.
        let set_view = |has_base, failure| drop(self.publish(|own| (own.has_base, own.failure) = (has_base, failure)));
        // The base that was last looked for, and when an object store is due to be checked for it again.
        let mut last: Option<(String, Instant)> = None;
        let mut has_found = false;
        loop {
            sleep(self.period / POLLS_PER_HEARTBEAT).await;
            let Some(base) = lock(&self.wanted).clone() else {
                last = None;
                set_view(None, String::new());
                continue;
            };
            if is_remote && last.as_ref().is_some_and(|(checked, due)| *checked == base && Instant::now() < *due) {
                continue;
            }

            // The store may hang, so use a thread that a shutdown does not wait for.
            let store = self.maker.store.clone();
            let name = base.clone();
            let mut check = pin!(environment::blocking(move || store.exists(&name)));
            let found = loop {
                match timeout(STALL_TIMEOUT, &mut check).await {
                    Ok(found) => break found.map_err(Error::of_task).flatten(),
                    Err(_) => set_view(None, format!("it has not answered for {STALL_TIMEOUT:?}")),
                }
            };

            // When the base is first found, record in the data directory that the store exists. Otherwise, if the store's network share is
            // not mounted after a restart, the store would be created again on the local disk. A follower needs this record too, because it
            // may be the leader by then.
            if matches!(found, Ok(true))
                && !std::mem::replace(&mut has_found, true)
                && let Some(shipper) = self.shipper
            {
                shipper.record_store().await;
            }

            last = Some((base, Instant::now() + if matches!(found, Ok(true)) { REMOTE_RECHECK } else { self.period }));
            match found {
                Ok(has_base) => set_view(Some(has_base), String::new()),
                // Leave out the path, which means nothing on other machines. The report names the server instead.
                Err(Error::Io { source, .. }) => set_view(None, source.to_string()),
                Err(error) => set_view(None, error.to_string()),
            }
        }
    }
}

/// Describes the first way in which a server's backups would differ from the leader's; `None` if there is none. Each argument is a name and
/// a setup. If neither makes backups, their keys and stores are not compared.
fn difference((leader, leaders): (&str, &BackupSetup), (server, servers): (&str, &BackupSetup)) -> Option<String> {
    let only_one = |setting: &str, leader_has_it: bool| {
        let (with, without) = if leader_has_it { (leader, server) } else { (server, leader) };
        format!("{with} has {setting}, and {without} does not")
    };

    // Only the writer's first key encrypts. The reader may have it in any position, because the order differs during a key rotation.
    let lacks_key = |reader: &BackupSetup, writer: &BackupSetup| writer.keys.first().is_some_and(|key| !reader.keys.contains(key));

    Some(if leaders.is_continuous != servers.is_continuous {
        only_one("continuous backups", leaders.is_continuous)
    } else if leaders.is_scheduled != servers.is_scheduled {
        only_one("a backup schedule", leaders.is_scheduled)
    } else if !leaders.is_continuous && !leaders.is_scheduled {
        return None;
    } else if leaders.keys.is_empty() != servers.keys.is_empty() {
        only_one("a key file", servers.keys.is_empty())
    } else if lacks_key(leaders, servers) || lacks_key(servers, leaders) {
        format!("{leader} and {server} encrypt with different keys")
    } else if servers.has_base == Some(false) {
        format!("the store of {server} lacks the backups that {leader} writes, so one of them may not have its share mounted")
    } else if !servers.failure.is_empty() {
        format!("{server} cannot use its store: {}", servers.failure)
    } else {
        return None;
    })
}

/// Whether at least half of the servers could not restore the leader's chain. The leader counts as able to restore it. Servers without
/// continuous backups, and those whose answer is unknown, are left out. While the chain is disputed, the leader reports no revision as
/// saved.
fn is_disputed(leader: &BackupSetup, others: &[(String, BackupSetup)]) -> bool {
    let can_restore = |other: &BackupSetup| {
        // A server with a key file does not restore an unencrypted backup without an operator.
        let has_key = leader.keys.first().map_or(other.keys.is_empty(), |key| other.keys.contains(key));
        if has_key { other.has_base } else { Some(false) }
    };
    let views = || others.iter().filter(|(_, other)| other.is_continuous).filter_map(|(_, other)| can_restore(other));
    // The condition is `unable >= able + 1`, where the 1 is the leader, which `views` leaves out.
    views().filter(|can| !can).count() > views().filter(|can| *can).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup(keys: &[u64], has_base: Option<bool>) -> BackupSetup {
        BackupSetup { is_continuous: true, keys: keys.to_vec(), has_base, ..BackupSetup::default() }
    }

    #[test]
    fn each_difference_names_its_server() {
        let leader = setup(&[1], None);
        assert_eq!(difference(("a", &leader), ("b", &setup(&[1, 2], Some(true)))), None);
        for (other, expected) in [
            (BackupSetup::default(), "a has continuous backups, and b does not"),
            (setup(&[], Some(true)), "a has a key file, and b does not"),
            (setup(&[2, 1], Some(true)), "different keys"),
            (setup(&[1], Some(false)), "the store of b lacks"),
        ] {
            let found = difference(("a", &leader), ("b", &other)).unwrap();
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn one_odd_server_disputes_a_chain_only_without_a_second_opinion() {
        let disputed = |others: &[&BackupSetup]| {
            is_disputed(&setup(&[1], None), &others.iter().map(|other| (String::new(), (*other).clone())).collect::<Vec<_>>())
        };
        let rotated = setup(&[2, 1], Some(true));
        for odd in [setup(&[2], Some(true)), setup(&[1], Some(false))] {
            assert!(!disputed(&[&odd, &rotated]));
            assert!(disputed(&[&odd]));
            assert!(disputed(&[&odd, &odd]));
        }
        assert!(!disputed(&[&BackupSetup::default(), &setup(&[1], None)]));
    }

    #[test]
    fn rotated_keys_and_a_pending_lookup_are_no_disagreement() {
        let leader = setup(&[1, 2], None);
        for other in [setup(&[2, 1], Some(true)), setup(&[1, 2], None)] {
            assert_eq!(difference(("a", &leader), ("b", &other)), None);
            assert!(!is_disputed(&leader, &[("b".into(), other)]));
        }
    }
}
