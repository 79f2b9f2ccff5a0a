//! Supervises the backups of a standalone member or an embedded node, and reports their state in its health.
//!
//! The supervisor runs up to three jobs side by side:
//! - It gets listings of the backup store; the [`ListingMode`] determines how and when. From each listing, it updates the time of the
//!   newest backup and the warnings about the store.
//! - With continuous backups, it runs the *shipper*, which uploads the log.
//! - If the members share the store, it [compares](super::agreement) their backup settings, which are meant to be the same.
//!
//! One of the warnings is about *stranded* backups: they belong to an earlier cluster, and the present cluster has started empty instead of
//! restoring them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep};

use super::agreement::Agreement;
use super::catalog::Catalog;
use super::expectation::Expectation;
use super::maker::{BackupMaker, RunsSchedule};
use super::shipper::Shipper;
use super::store::{BackupInfo, BackupStore, LastTry};
use super::{choice, newest};
use crate::config::BackupLocation;
use crate::error::Result;
use crate::member::Member;
use crate::proto::node::Origin;
use crate::runtime::environment;
use crate::telemetry::metrics::Counters;
use crate::telemetry::metrics::backups::StoreProblem;
use crate::telemetry::status::unix_ms;

/// How often the leadership is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How often a member lists a store that has a problem.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How often a member lists a directory without backups. It may be the mount point of a share that has the backups of an earlier cluster.
const EMPTY_INTERVAL: Duration = Duration::from_secs(10);

/// The facts that an embedded node adds to the settings of its backups.
pub(crate) struct NodeSite {
    /// The servers' cluster id.
    pub cluster: Option<u64>,
    /// Returns whether this node leads, and so runs the schedule. `None` on a client, which leaves scheduled backups to the servers.
    pub leads: Option<RunsSchedule>,
    pub member: Option<Arc<Member>>,
    /// Returns the cluster's creation time and whether it was restored from a backup, once the node knows these.
    pub origin: Box<dyn Fn() -> Option<Origin> + Send + Sync>,
}

/// The process whose backups are supervised.
pub(super) enum Subject {
    Member(Arc<Member>),
    /// The `Expectation` decides which missing backups the node reports as overdue. It is `None` with continuous backups.
    Node(NodeSite, Option<Arc<Expectation>>),
}

/// How a process learns the content of the backup store.
#[derive(Clone, Copy)]
enum ListingMode<'a> {
    /// A client node, with continuous backups, leaves the store to the servers.
    Never,
    /// With continuous backups, a standalone member or a server node uses its shipper's listings. It does so only while it is responsible
    /// for the store; in a cluster, the leader is responsible.
    ByShipper(&'a Shipper),
    /// Without continuous backups, a standalone member lists the store when it becomes responsible for it, and after each backup.
    /// It also lists periodically while the store has a problem, or is a directory without backups.
    AfterBackups,
    /// Without continuous backups, a node lists the store after each backup and at this interval. It lists the store in any role, because
    /// its host may ask for the newest backup.
    Periodic(Duration),
}

/// The last listing of the backup store by this process.
struct LastListing {
    /// The number of backups that this process had attempted by then.
    attempts: u64,
    /// When the store is listed again, even without another attempt. With `None`, only an attempt outdates the listing.
    expires: Option<Instant>,
}

impl LastListing {
    fn is_current(&self, attempts: u64) -> bool {
        self.attempts == attempts && self.expires.is_none_or(|at| Instant::now() < at)
    }
}

pub(super) struct Supervisor {
    maker: Arc<BackupMaker>,
    counters: Arc<Counters>,
    subject: Subject,
    pub shipper: Option<Arc<Shipper>>,
}

impl Subject {
    fn member(&self) -> Option<&Arc<Member>> {
        match self {
            Subject::Member(member) => Some(member),
            Subject::Node(node, _) => node.member.as_ref(),
        }
    }

    fn expectation(&self) -> Option<&Expectation> {
        match self {
            Subject::Member(_) => None,
            Subject::Node(_, expectation) => expectation.as_deref(),
        }
    }

    /// Whether this is an embedded node that runs no server.
    fn is_client(&self) -> bool {
        matches!(self, Subject::Node(node, _) if node.leads.is_none())
    }
}

impl Supervisor {
    pub fn new(maker: Arc<BackupMaker>, counters: Arc<Counters>, subject: Subject) -> Result<Supervisor> {
        let shipped = subject.member().zip(maker.config.interval());
        let shipper = shipped.map(|(member, interval)| Shipper::new(maker.clone(), member.clone(), interval)).transpose()?;
        Ok(Supervisor { maker, counters, subject, shipper })
    }

    /// Runs until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let compare = async {
            // The store is shared if the other members use it too. Only then must their backup settings agree.
            if self.maker.is_shared()
                && let Some(member) = self.subject.member()
            {
                Agreement::new(&self.maker, member, self.shipper.as_deref()).run().await;
            }
        };
        tokio::join!(self.watch_store(), compare, OptionFuture::from(self.shipper.clone().map(Shipper::run)));
    }

    fn listing_mode(&self) -> ListingMode<'_> {
        match (self.subject.expectation(), &self.shipper) {
            (Some(expectation), _) => ListingMode::Periodic(expectation.interval),
            (None, _) if self.subject.is_client() => ListingMode::Never,
            (None, Some(shipper)) => ListingMode::ByShipper(shipper),
            (None, None) => ListingMode::AfterBackups,
        }
    }

    /// Keeps the health up to date with the content of the backup store, as the [`ListingMode`] says.
    async fn watch_store(&self) {
        let backups = &self.counters.backups;
        let mode = self.listing_mode();
        let mut last: Option<LastListing> = None;
        loop {
            let attempts = backups.made.get() + backups.failed.get();
            match mode {
                ListingMode::Never => return,
                // This member is not responsible for the store now, for example because it does not lead. So it withdraws its schedule and
                // its warnings about the store.
                ListingMode::ByShipper(_) | ListingMode::AfterBackups if !self.maker.is_on_duty() => {
                    last = None;
                    backups.stand_down();
                }
                ListingMode::ByShipper(shipper) => self.take_listing(shipper),
                // The two remaining modes list the store here, but only if the last listing is outdated.
                _ if last.as_ref().is_some_and(|last| last.is_current(attempts)) => {}
                ListingMode::AfterBackups | ListingMode::Periodic(_) => {
                    let is_empty = self.list().await;
                    self.expect_schedule();

                    // An embedded node lists the store again at its interval. A standalone member lists it again only while the store is a
                    // directory without backups, or has a problem.
                    let delay = match mode {
                        ListingMode::Periodic(interval) => Some(interval),
                        _ if is_empty && !BackupLocation::is_object_store(&self.maker.config.dir) => Some(EMPTY_INTERVAL),
                        _ => backups.store_problems().iter().any(Option::is_some).then_some(RETRY_INTERVAL),
                    };
                    last = Some(LastListing { attempts, expires: delay.map(|delay| Instant::now() + delay) });
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the health from the shipper's newest listing, if it has made one since the last call.
    fn take_listing(&self, shipper: &Shipper) {
        let Some((made, catalog)) = shipper.take_listing() else { return };

        // `made` is the number of backups that this member had made at the time of the listing. If it has made another since, the listing
        // must not set the time of the newest backup back.
        if made == self.counters.backups.made.get() {
            self.see(&catalog.backups, None);
        }
        self.report_stranded(&catalog);
        self.expect_schedule();
    }

    /// Passes the schedule to the leader's health, which then warns of missed backups. Call this after a listing, so that the backups of
    /// earlier leaders are known. An embedded node's `Expectation` gives that warning itself, so nothing is passed then.
    fn expect_schedule(&self) {
        if self.subject.expectation().is_none() {
            self.counters.backups.expect(self.maker.config.timetable().unwrap_or_default(), self.maker.config.jitter);
        }
    }

    /// Lists the store, and updates the health from the result. Returns whether the store was read, and has no backups.
    async fn list(&self) -> bool {
        // Catch up first, because a new leader may not have applied the entry with its timeline's id yet. If that fails, list anyway.
        if let Subject::Member(member) = &self.subject {
            let _ = member.reads.barrier().await;
        }

        // Only a standalone member checks that the store could be restored. A node gets here only without continuous backups, and then
        // several clusters may share the store, which the check would report as diverged timelines.
        let checks_content = matches!(self.subject, Subject::Member(_));
        let own_urls: Vec<String> = self.subject.member().into_iter().flat_map(|member| member.voter_urls().into_keys()).collect();
        // Returns the catalog, the stored result of the last attempt (only for a node), and the check's warning (only for a member).
        let read = move |store: &dyn BackupStore| {
            if !checks_content {
                return Ok((Catalog { backups: store.list()?, ..Catalog::default() }, store.read_last_try(), None));
            }
            let (catalog, warning) = choice::review(Catalog::read_ends(store)?, store, &own_urls)?;
            Ok((catalog, None, warning))
        };

        let listing = self.maker.read_store(read).await;
        let is_empty = listing.as_ref().is_ok_and(|(catalog, ..)| catalog.backups.is_empty());
        let has_failed = self.maker.activity().last_try.as_ref().is_some_and(|last| last.outcome.is_err());
        let problem = match listing {
            Ok((catalog, last_try, warning)) => {
                self.see(&catalog.backups, last_try.as_ref());
                self.report_stranded(&catalog);
                // Report the first of: the check's warning, a rival, a failure to delete old backups. A rival is another cluster whose
                // backups may have writes that this cluster lacks. Report it only if no backups are stranded, because stranded backups get
                // a warning with a more specific remedy.
                let rival = || choice::rival_warning(self.subject.member().filter(|_| self.stranded(&catalog).is_none())?, &catalog);
                warning.or_else(rival).or_else(|| self.maker.activity().pruning_failure.clone())
            }
            // A client node needs no access to the store, and a failed backup is reported separately.
            Err(_) if self.subject.is_client() || has_failed => None,
            Err(error) => Some(format!("the backup store is not usable: {error}")),
        };
        self.counters.backups.set_problem(StoreProblem::Other, problem);
        is_empty
    }

    /// Updates the time of the newest backup from a listing. `last_try` is the stored result of the last attempt, by any process.
    pub fn see(&self, stored: &[BackupInfo], last_try: Option<&LastTry>) {
        let now = environment::now();
        self.counters.backups.see(match &self.subject {
            Subject::Member(member) => newest(stored, member.identity.cluster_id, Some(member.timeline().id), now),
            Subject::Node(node, _) => node.cluster.and_then(|cluster| newest(stored, cluster, None, now)),
        });

        // Tell the `Expectation` of another process's attempt, which shows that the store is shared. The stored attempt is another's if it
        // is later than this process's own last attempt, or if this process has made none (`None` compares below every time).
        let own = self.maker.activity().last_try.as_ref().map(|last| last.at);
        if let (Some(expectation), Some(last)) = (self.subject.expectation(), last_try)
            && Some(last.at) > own
        {
            expectation.see_foreign_attempt(last.at, now);
        }
    }

    fn report_stranded(&self, catalog: &Catalog) {
        let warning = self.stranded(catalog).map(|backup| {
            let path = backup.path.display();
            let remedy = match self.subject {
                Subject::Node(..) => format!("stop the nodes and run `quorate restore {path} --latest --node --rejoin` on one of them"),
                Subject::Member(_) => format!(
                    "{} (docs/recovery.md), or in the Helm chart set restore.from={path},restore.to=latest (docs/kubernetes.md)",
                    super::survey::restore_on_members(&path.to_string())
                ),
            };
            format!(
                "this cluster started empty, but its store has backups of an earlier one, such as {path}. To get that data back, {remedy}; \
                 otherwise move those backups and their log away"
            )
        });
        self.counters.backups.set_problem(StoreProblem::Stranded, warning);
    }

    /// Returns a stranded backup, if there is one. Of several, picks the timeline that reaches the highest revision, and then its backup
    /// with the highest revision.
    fn stranded<'a>(&self, catalog: &'a Catalog) -> Option<&'a BackupInfo> {
        let stored = &catalog.backups;
        // The last revision that the store has of a backup's timeline, counting the shipped log.
        let end_of = |backup: &BackupInfo| catalog.logs.get(&backup.point().key()).map_or(0, |log| log.end().1).max(backup.revision);
        // A backup has no cluster id if its header cannot be read.
        let readable = stored.iter().filter(|backup| backup.cluster_id.is_some());
        // The backups of other clusters, and the time at which this cluster started. Returns early unless this cluster is known to have
        // started empty.
        let (others, since_ms): (Vec<&BackupInfo>, u64) = match &self.subject {
            Subject::Node(node, _) => {
                let origin = (node.origin)().filter(|origin| !origin.is_restored)?;
                (readable.filter(|backup| backup.cluster_id != node.cluster).collect(), origin.created_ms)
            }
            // A timeline with a parent began with that parent's data, so the cluster did not start empty.
            Subject::Member(member) if member.timeline().parent.is_some() => return None,
            // Standalone members do not record when their cluster was created, and an empty start repeats the cluster id. So the time and
            // revision of the start are taken from the current timeline's first backup or, without one, from the present state. Another
            // timeline counts only if it goes beyond that revision, which shows that this cluster lacks its writes.
            Subject::Member(member) => {
                let timeline = Some(member.timeline().id);
                let first = stored.iter().find(|backup| backup.timeline == timeline);
                let (revision, since) =
                    first.map_or((member.store().revision(), environment::now()), |first| (first.revision, first.created));
                (readable.filter(|backup| backup.timeline != timeline && end_of(backup) > revision).collect(), unix_ms(since))
            }
        };

        // If another cluster has made a backup since this cluster started, it is not an earlier cluster: it merely shares the store.
        let goes_on = |cluster| others.iter().any(|backup| backup.cluster_id == cluster && unix_ms(backup.created) > since_ms);
        others.iter().copied().filter(|backup| !goes_on(backup.cluster_id)).max_by_key(|backup| (end_of(backup), backup.revision))
    }
}
