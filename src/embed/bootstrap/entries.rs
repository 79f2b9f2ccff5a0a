//! Derives the *entries* of a bootstrap, the addresses of its Paxos acceptors, from `JOIN`, its [DNS records](super::records), and the DNS
//! records that other nodes see. Pure logic.
//!
//! The list in `JOIN` applies as it is, unless it has a pool (a name for several machines), it is shorter than the planned number of
//! servers, or another node reports records. The list is then *open*: its entries are the records that this node sees, plus those that the
//! nodes at these addresses report. See [`OpenList`].
//!
//! A machine may have several records, while its node listens at only one of them. So each node also reports which records are its
//! machine's *own*. Such a record is an *alias* as long as it has never answered, and the bootstrap needs no answer from it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::paxos::{JOIN_MAX, JoinList, OpenList};
use super::records::Records;
use crate::proto::node::SeenRecords;

pub(crate) struct JoinEntries {
    configured: Vec<String>,
    /// Whether `KV_SERVERS` is `auto`, so that the number of servers follows from the number of machines.
    is_auto: bool,
    /// A list that has been open stays open.
    is_open: bool,
    /// The entries that have answered at least once, each with its last reported records. One that leaves an open list is forgotten.
    answered: BTreeMap<String, SeenRecords>,
    /// The most recently computed entries of an open list.
    entries: Vec<String>,
    /// Those of `entries` that are aliases, and so need not answer.
    aliases: BTreeSet<String>,
    /// Whether [`current`](Self::current) may differ from its last result.
    pub has_changed: bool,
}

impl JoinEntries {
    pub fn new(list: &JoinList, is_auto: bool) -> JoinEntries {
        JoinEntries {
            configured: list.entries.clone(),
            is_auto,
            is_open: list.servers > list.entries.len(),
            answered: BTreeMap::new(),
            entries: Vec::new(),
            aliases: BTreeSet::new(),
            has_changed: true,
        }
    }

    /// Stores the DNS records in an entry's answer. `answer` is `None` if the request has failed. In an answer, `addresses` has all records
    /// that the node sees, and `own` has those of its own machine.
    pub fn note(&mut self, entry: &str, answer: Option<SeenRecords>) {
        match answer {
            Some(seen) if self.answered.get(entry) == Some(&seen) => {}
            Some(mut seen) => {
                for addresses in [&mut seen.addresses, &mut seen.own] {
                    addresses.retain(|address| address.parse::<SocketAddr>().is_ok());
                    addresses.truncate(JOIN_MAX);
                }
                // Only a node with an open list reports records, so such an answer opens this node's list too.
                self.is_open |= !seen.addresses.is_empty();

                // The first answer of most nodes only confirms the current entries, which then need not be computed again. An answer is
                // news if it replaces an earlier one, if its records differ from the current entries, or if it names further addresses of
                // its machine. An answer from an alias matters too, because the entry then stops being an alias.
                let is_news =
                    self.answered.contains_key(entry) || seen.addresses != self.entries || seen.own.iter().any(|own| own != entry);
                self.has_changed |= is_news || self.aliases.contains(entry);
                self.answered.insert(entry.to_owned(), seen);
            }
            // Forget the records of a node that no longer answers, or they would stay in the list for ever.
            None => {
                if let Some(seen) = self.answered.get_mut(entry) {
                    self.has_changed |= !seen.addresses.is_empty();
                    seen.addresses.clear();
                }
            }
        }
    }

    /// Whether an entry has reported records, and they differ from those that this node has `seen`.
    pub fn has_other_records(&self, entry: &str, seen: &SeenRecords) -> bool {
        self.answered.get(entry).is_some_and(|theirs| !theirs.addresses.is_empty() && theirs.addresses != seen.addresses)
    }

    /// The records that this node reports to others; none unless the list is open. `is_own` says whether an address is on this machine.
    pub fn seen(&mut self, records: &Records, is_own: impl Fn(&str) -> bool) -> SeenRecords {
        self.is_open |= records.has_pool(&self.configured);
        if !self.is_open {
            return SeenRecords::default();
        }

        let addresses: Vec<String> = records.expand(&self.configured).into_iter().take(JOIN_MAX).collect();
        SeenRecords { own: addresses.iter().filter(|address| is_own(address)).cloned().collect(), addresses }
    }

    /// The current entries, given the records that this node [sees](Self::seen). An open list comes with an [`OpenList`], which has the
    /// positions of the entries that need not answer.
    pub fn current(&mut self, seen: &SeenRecords) -> (Vec<String>, Option<OpenList>) {
        self.has_changed = false;
        if !self.is_open {
            return (self.configured.clone(), None);
        }

        let all: BTreeSet<&String> = self.answered.values().chain([seen]).flat_map(|seen| &seen.addresses).collect();
        let entries: Vec<String> = all.into_iter().take(JOIN_MAX).cloned().collect();
        self.answered.retain(|entry, _| entries.contains(entry));

        // An alias has never answered, and some node, possibly this one, reports it as an address of its own machine.
        let is_alias = |entry: &String| {
            !self.answered.contains_key(entry) && self.answered.values().chain([seen]).any(|seen| seen.own.contains(entry))
        };
        self.aliases = entries.iter().filter(|entry| is_alias(entry)).cloned().collect();
        self.entries.clone_from(&entries);

        let optional = entries.iter().enumerate().filter(|(_, entry)| self.aliases.contains(*entry)).map(|(at, _)| at).collect();
        (entries, Some(OpenList { optional, is_auto: self.is_auto }))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    fn texts(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn open_list_has_the_records_of_all_nodes() {
        let [a, b, b6, c] = ["10.0.0.1:7", "10.0.0.2:7", "[fd00::2]:7", "10.0.0.3:7"];
        let mut entries = JoinEntries::new(&JoinList::new(texts(&["store:7"]), 1), true);
        let mut records = Records::default();
        let mut current = |entries: &mut JoinEntries, answer: &[&str]| {
            records.note(Instant::now(), "store:7", Ok(answer.iter().map(|address| address.parse().unwrap()).collect()));
            let seen = entries.seen(&records, |_| false);
            let (entries, open) = entries.current(&seen);
            (entries, open.map(|open| open.optional))
        };
        assert_eq!(current(&mut entries, &[a]), (texts(&["store:7"]), None));
        assert_eq!(current(&mut entries, &[a, b]), (texts(&[a, b]), Some(BTreeSet::new())));
        entries.note(b, Some(SeenRecords { addresses: texts(&[b, b6, c, "a name:7"]), own: texts(&[b, b6]) }));
        assert_eq!(current(&mut entries, &[a, b]), (texts(&[a, b, c, b6]), Some([3].into())));
        entries.note(b, None);
        assert_eq!(current(&mut entries, &[a, b]), (texts(&[a, b]), Some(BTreeSet::new())));
    }
}
