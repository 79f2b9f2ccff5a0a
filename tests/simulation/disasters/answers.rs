//! The invariant "no wrong answer": once a server can know of its deployment's other or older data, it answers no linearizable read and
//! renews no lease from its own.
//!
//! | a server can know, because | checked by |
//! |---|---|
//! | it refuses writes for that reason | [`after_refusal`] |
//! | the sides have met | [`one_side_answers`] |
//! | its cluster has started empty beside a store with backups | [`ask`] |
//!
//! Nor does it [give out a revision again](no_repeated_revision).

use std::time::Duration;

use quorate::ErrorKind;
use tokio::time::timeout;

use super::ledger::{Answer, ClusterId};
use super::site::{REQUEST_TIMEOUT, Site};
use super::stops;

/// A bootstrap may rest on a reading of the backup store that is this old.
pub const STORE_READING_AGE: Duration = Duration::from_secs(20);

/// Sends a linearizable read and a renewal to a host's server. Returns the kind of a request that was answered.
pub async fn ask(site: &Site, host: usize) -> Option<&'static str> {
    let server = site.cluster.position(host).filter(|_| site.cluster.accepts_clients(host) && !site.is_bystander(host))?;
    let sent = site.cluster.now();
    let requests = site.cluster.at(host, async |client| {
        // The lease does not exist, but to say so is an answer too.
        let (read, renewal) = tokio::join!(client.key("key/").get(), client.lease_keep_alive(1));
        let is_renewal_answered = renewal.map_or_else(|error| error.kind() == ErrorKind::LeaseNotFound, |_| true);
        read.is_ok().then_some("a linearizable read").or(is_renewal_answered.then_some("a renewal"))
    });
    let request = timeout(REQUEST_TIMEOUT, requests).await.ok()???;

    let answer = Answer { request, host, cluster: server.cluster, sent };
    if site.ledger.borrow().beside_backups.contains(&server.cluster) {
        site.check::<()>(Err(format!(
            "no wrong answer: a cluster has started empty beside its deployment's backups, and answers {answer}"
        )));
    }
    site.ledger.borrow_mut().answers.push(answer);
    Some(request)
}

/// Checks a server that has just refused a write. Its stop may end at any moment, so an answer counts only if it refuses another write.
pub async fn after_refusal(site: &Site, host: usize, cluster: ClusterId) -> Result<(), String> {
    site.count("reads of a stopped side");
    let Some(request) = ask(site, host).await else { return Ok(()) };
    // The delete changes nothing if it is accepted.
    let delete = site.cluster.at(host, async |client| client.key("key/").delete().await);
    let is_refused = matches!(timeout(REQUEST_TIMEOUT, delete).await, Ok(Some(Err(error))) if stops::is_refusal(&error));
    if is_refused {
        Err(format!("no wrong answer: host {host} of cluster {cluster:x} refuses writes, but answers {request}"))
    } else {
        Ok(())
    }
}

/// After the sides have met, all answers come from one side: the one that takes writes, if any does.
pub fn one_side_answers(site: &Site) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    for meeting in &ledger.meetings {
        let mut answers = ledger.answers.iter().filter(|answer| meeting.contains(&answer.sent)).peekable();
        let writer = ledger.writes.iter().find(|write| meeting.contains(&write.sent)).map(|write| write.cluster);
        let Some(side) = writer.or(answers.peek().map(|answer| answer.cluster)) else { continue };
        if let Some(other) = answers.find(|answer| answer.cluster != side) {
            return Err(format!(
                "no wrong answer: the sides met at {:.1?}, and {side:x} serves, but another answers {other}",
                meeting.start
            ));
        }
    }
    Ok(())
}

/// A restored or recovered cluster starts above all revisions that its deployment had saved before, if the store has always worked.
pub fn no_repeated_revision(site: &Site) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    if !ledger.store_faulty_at.is_zero() {
        return Ok(());
    }
    for write in ledger.first_writes_of_successors() {
        let Some(born) = ledger.births.get(&write.cluster) else { continue };
        let others = ledger.saved.iter().filter(|(cluster, _)| **cluster != write.cluster && !ledger.bystanders.contains(cluster));
        for (cluster, saved) in others {
            site.count("checks for repeated revisions");
            if let Some((revision, _)) = saved.range(write.revision..).find(|(_, at)| **at + STORE_READING_AGE < *born) {
                return Err(format!("no wrong answer: cluster {cluster:x} had saved revision {revision}, and its successor wrote {write}"));
            }
        }
    }
    Ok(())
}
