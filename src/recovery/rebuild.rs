//! Builds a new cluster on the node or member that a recovery's plan has chosen.
//!
//! The operator's command first *surveys* the nodes, and each offers its *sources* of data: its server, the files of a former server, or a
//! backup. The command then sends the chosen node an *order*, which names one of that node's sources.
//!
//! The node *stages* a new cluster from that source, which means that it builds the cluster in a separate directory, and confirms that the
//! plan still holds. Only then does the embedded or standalone mode install the result in place of the current server.
//!
//! # Invariants
//! - A failure leaves the node's existing data unchanged. So does a crash: an order is kept only in memory, so a restart does not continue
//!   it.
//! - The backup store is needed only if it is the source, and even then the rebuild waits only while the store makes progress.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::arbiter::Arbiter;
use super::confirm::StoreCheck;
use super::lifecycle::{self, Check, Facts, Fate, Peers, Step, Subject};
use super::rule::{self, Loss};
use super::server_dir::ServerDir;
use super::sources::{Location, Offer, Sources};
use crate::backup::{Progress, RestoreOptions, RestorePoint, Takeover};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{LogEnd, LogSummary, Resolution, ServerProfile};
use crate::runtime::environment;
use crate::util::sync::lock;

/// The file in the staging directory into which a server's data is saved.
const SAVED: &str = "source.backup";

/// How long a restore from the backup store may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the files of a new cluster in the layout of the embedded or the standalone mode. All methods block on the disk.
pub(crate) trait Staging: Send + Sync {
    /// Creates the empty staging directory.
    fn begin(&self) -> Result<PathBuf>;

    /// Restores a backup into the staging directory. If the backup is from the store, also replays its log up to `point`. Returns the new
    /// server's files.
    fn restore(&self, file: &Path, point: Option<&RestorePoint>, options: RestoreOptions, takeover: &Takeover) -> Result<ServerDir>;

    fn discard(&self);
}

/// An accepted order to rebuild the cluster.
pub(crate) struct Order {
    offer: Offer,
    takeover: Takeover,
}

/// Accepts and carries out rebuild orders on one node or member.
pub(crate) struct Rebuilder {
    pub sources: Sources,
    state: Mutex<State>,
    ordered: Notify,
    /// Held by the staging thread, which cannot be cancelled.
    job: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    order: Option<Order>,
    is_rebuilding: bool,
    /// The reason that the last order has failed.
    failure: String,
}

enum Built {
    Staged(ServerDir),
    /// The source has less usable data than the survey reported. `end` is the last entry that can be recovered from it.
    Damaged {
        end: Option<LogEnd>,
        detail: String,
    },
}

impl Rebuilder {
    pub fn new(sources: Sources) -> Rebuilder {
        Rebuilder { sources, state: Mutex::default(), ordered: Notify::new(), job: Arc::default() }
    }

    /// Accepts an order to rebuild the cluster from an offered source. While an order is in progress, any further one succeeds without
    /// effect. `resolution` is the operator's decision, with the [timelines](crate::raft::timeline) to replace. `own` is the profile of
    /// this node's server.
    ///
    /// # Errors
    /// `Ineligible` if the last survey had no such source, or if the source's cluster has a quorum again.
    pub fn accept(&self, source: &str, resolution: Resolution, own: &ServerProfile) -> Result<()> {
        let mut state = lock(&self.state);
        if state.is_rebuilding {
            return Ok(());
        }

        // `store` is the content of the backup store at the time of the last survey.
        let (offer, store) =
            self.sources.offer(source).ok_or_else(|| ineligible(reason::BUSY, format!("{source:?} is no longer offered")))?;
        // Refuse the order if the source's cluster has a quorum again, because it then needs no rebuild. This node's server shows that only
        // if it is on the source's timeline: otherwise its quorum belongs to another history.
        let is_own_timeline =
            own.log_summary.as_ref().zip(offer.source.log_summary.as_ref()).is_some_and(|(own, source)| own.shares_timeline(source));
        if own.has_quorum && is_own_timeline {
            return Err(ineligible(reason::BUSY, "the server has a leader again"));
        }

        // The takeover determines which clusters the new cluster claims to replace, and which of their writes may be lost.
        let takeover = Takeover::recovery(resolution, store, offer.source.kind() == Kind::Backup);
        let order = Some(Order { offer, takeover });
        *state = State { order, is_rebuilding: true, failure: String::new() };
        self.ordered.notify_one();
        Ok(())
    }

    /// Waits for an order. Cancel safe.
    pub async fn next_order(&self) -> Order {
        loop {
            if let Some(order) = lock(&self.state).order.take() {
                return order;
            }
            self.ordered.notified().await;
        }
    }

    /// Returns whether an order is in progress, and why the last order failed (empty if it did not).
    pub fn progress(&self) -> (bool, String) {
        let state = lock(&self.state);
        (state.is_rebuilding, state.failure.clone())
    }

    /// Ends the work on an order. The operator finds a failure in the next survey.
    pub fn finish(&self, failure: Option<String>) {
        *lock(&self.state) = State { failure: failure.unwrap_or_default(), ..State::default() };
    }

    /// Stages and confirms the new cluster. Returns whether the caller is to install it; otherwise the order has failed.
    ///
    /// `server` gives access to the data of this node's server, which must be stopped. `others` asks the other servers for their profiles,
    /// and is awaited last.
    pub async fn stage(
        &self,
        order: Order,
        staging: Arc<dyn Staging>,
        server: Option<&Arbiter>,
        others: BoxFuture<'_, Vec<ServerProfile>>,
    ) -> bool {
        let source = order.offer.source.name.clone();
        tracing::warn!(source, "an operator has ordered a recovery: building a new cluster");

        let outcome = async { self.confirm(self.build(order, staging.clone()).await?, server, others).await };
        let Err(error) = outcome.await else {
            environment::count("rebuilt");
            return true;
        };

        tracing::error!(source, %error, "the recovery has failed, and has changed nothing");
        staging.discard();
        self.finish(Some(error.to_string()));
        false
    }

    /// Stages the new cluster by running the free function `build` on a blocking thread. A damaged source is recorded, and is an error.
    async fn build(&self, order: Order, staging: Arc<dyn Staging>) -> Result<ServerDir> {
        let hung = || Error::Failed("the backup store hangs. Repeat the command when it answers, or after a restart of this server".into());
        // If the lock is still held, the thread of an earlier order is stuck in a read of the store.
        let job = self.job.clone().try_lock_owned().map_err(|_| hung())?;
        let name = order.offer.source.name.clone();
        let reads_store = matches!(order.offer.location, Location::Store(_));

        let progress = Progress::default();
        // `rejoin` makes the new cluster replace the lost one, so that the lost cluster's servers join it.
        let mut options = RestoreOptions { progress: Some(progress.clone()), rejoin: true, ..RestoreOptions::new("") };
        if let (Location::Store(point), Some(store)) = (&order.offer.location, &self.sources.store) {
            point.apply_to(&mut options, store);
        }
        let mut work = pin!(environment::try_blocking(move || {
            let _job = job;
            build(&order, options, &*staging)
        }));

        // Wait for the thread. Give up only if it reads the store, and a whole `STALL_TIMEOUT` has passed without a byte or a response.
        let built = loop {
            let before = (progress.bytes(), progress.responses());
            match timeout(STALL_TIMEOUT, &mut work).await {
                Ok(built) => break built?,
                Err(_) if reads_store && (progress.bytes(), progress.responses()) == before => return Err(hung()),
                Err(_) => {}
            }
        };
        match built {
            Built::Staged(dir) => Ok(dir),
            Built::Damaged { end, detail } => {
                self.sources.record_damage(&name, end);
                Err(Error::Failed(format!("{name} is damaged: {detail}. Run the command again to see the best source that is left")))
            }
        }
    }

    /// Runs the checks that [`lifecycle::next_step`] asks for, until the staged cluster may be installed. They are, in this order:
    /// - `Predecessor`: does a cluster that is presumed lost still write to the backup store?
    /// - `Log`: does this node's own server have writes that must not be lost?
    /// - `Peers`: do the other servers show that a cluster which is presumed lost still runs?
    async fn confirm(&self, staged: ServerDir, server: Option<&Arbiter>, mut others: BoxFuture<'_, Vec<ServerProfile>>) -> Result<()> {
        // `new` summarizes the staged cluster's log. `confirmation` has the positions of the replaced clusters in the backup store, which
        // must not have advanced. It is part of the staged server's verdict file.
        let read = environment::try_blocking(move || {
            let Some(file) = staged.verdicts()? else { return Ok(None) };
            Ok(staged.stored_summary(&file)?.zip(file.confirmation))
        });
        let (new, confirmation) = read.await?.ok_or_else(|| Error::Failed("the staged cluster cannot be read".into()))?;

        let mut check = StoreCheck::default();
        let mut facts = Facts::new(Subject::Staged);
        loop {
            match lifecycle::next_step(&facts) {
                Step::Check(Check::Predecessor) => {
                    // `restores` says whether servers may restore their cluster without an operator. It has no bearing on a recovery.
                    let restores = false;
                    facts.predecessor = Some(check.poll(new.cluster_id, &confirmation, self.sources.store.as_ref(), restores).await);
                }
                Step::Check(Check::Log) => facts.fate = Some(self.replace_server(server, &new).await),
                Step::Check(Check::Peers) => {
                    facts.peers =
                        Some(Peers { running_predecessor: rule::running_predecessor(&new, &others.as_mut().await), ..Peers::default() });
                }
                Step::Wait(delay, _) => {
                    sleep(delay).await;
                    // Forget the result, so that `next_step` asks for the check again.
                    facts.predecessor = None;
                }
                Step::Install => return Ok(()),
                Step::Fail(reason) => return Err(Error::Failed(reason)),
                step => return Err(Error::Failed(format!("a staged cluster cannot take the step {step:?}"))),
            }
        }
    }

    /// Decides whether the `new` cluster may replace this node's own server (`Replaced`), or the recovery must fail (`Stays`). The rule is
    /// the one that the other servers apply when they meet the new cluster. If the server has writes that are given up, saves them as a
    /// backup.
    async fn replace_server(&self, server: Option<&Arbiter>, new: &LogSummary) -> Fate {
        // Without a server, or without readable data, there is nothing to lose.
        let Some(server) = server else { return Fate::Replaced };
        let Some(own) = server.readable_summary().await else { return Fate::Replaced };

        // Writes whose loss no operator has accepted block the recovery, because they are newer than the plan. The exception is a server
        // that was damaged or not offered as a source: the plan did not count its writes in the first place.
        let is_counted = self.sources.offer(&server.dir.name).is_some() && !self.sources.is_damaged(&server.dir.name);
        match rule::loss(new, &own) {
            Loss::None => {}
            Loss::Unaccepted if is_counted => return Fate::Stays,
            // The result is only the text of a warning. A failure to save does not stop the recovery.
            loss => drop(server.give_up(new, loss).await),
        }
        Fate::Replaced
    }
}

/// Restores the order's source into the staging directory. A server's files are first saved there as a backup. Blocks on the disk.
fn build(Order { offer, takeover }: &Order, options: RestoreOptions, staging: &dyn Staging) -> Result<Built> {
    let file = staging.begin()?.join(SAVED);
    let staged = match &offer.location {
        Location::Store(point) => staging.restore(&point.base, Some(point), options, takeover),
        Location::Directory(dir) => {
            let found = dir.save(&file)?;
            let end = found.recoverable.map(|contents| LogEnd { term: contents.term, index: contents.index });
            // The survey read only the log. Saving has verified the state too, and may have recovered less than was offered. `rank` is the
            // term and index, and `None`, for nothing recoverable, is less than any rank.
            if end.map(LogEnd::rank) < offer.source.end.map(LogEnd::rank) {
                return Ok(Built::Damaged { end, detail: found.damage.join("; ") });
            }
            // The file is removed early only to free its space.
            staging.restore(&file, None, options, takeover).inspect(|_| drop(std::fs::remove_file(&file)))
        }
    };

    match staged {
        Err(err @ (Error::Corrupt { .. } | Error::Format { .. })) => Ok(Built::Damaged { end: None, detail: err.to_string() }),
        staged => staged.map(Built::Staged),
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::sync::mpsc;
    use std::time::SystemTime;

    use futures_util::FutureExt;

    use super::*;
    use crate::proto::recovery::Source;

    const BASE: &str = "base";

    /// A restore that runs a function, and fails with its result.
    struct FailingRestore<F>(F);

    impl<F: Fn(RestoreOptions) -> Error + Send + Sync> Staging for FailingRestore<F> {
        fn begin(&self) -> Result<PathBuf> {
            Ok(PathBuf::new())
        }

        fn restore(&self, _: &Path, _: Option<&RestorePoint>, options: RestoreOptions, _: &Takeover) -> Result<ServerDir> {
            Err(self.0(options))
        }

        fn discard(&self) {}
    }

    /// Rebuilds from the backup store. Returns the failure, and whether the backup is marked as damaged.
    async fn rebuild(restore: impl Fn(RestoreOptions) -> Error + Send + Sync + 'static) -> (String, bool) {
        let point = RestorePoint {
            base: BASE.into(),
            name: BASE.into(),
            cluster_id: 1,
            timeline: 1,
            term: 1,
            index: 1,
            revision: 1,
            created: SystemTime::UNIX_EPOCH,
            former_clusters: Vec::new(),
        };
        let offer = Offer { source: Source { name: BASE.into(), ..Source::default() }, location: Location::Store(point) };
        let rebuilder = Rebuilder::new(Sources::new(None, Arc::new(|| Ok(Vec::new()))));
        let built = rebuilder.build(Order { offer, takeover: Takeover::self_restore() }, Arc::new(FailingRestore(restore))).await;
        (built.err().unwrap().to_string(), rebuilder.sources.is_damaged(BASE))
    }

    /// Returns the failure of a restore that takes three times the stall timeout, and then times out by itself.
    async fn rebuild_slowly(makes_progress: bool) -> String {
        let (step, steps) = mpsc::sync_channel::<()>(0);
        let steps = Mutex::new(steps);
        let mut work = pin!(rebuild(move |options| {
            lock(&steps).iter().for_each(|()| options.progress.as_ref().unwrap().add(1));
            Error::Timeout
        }));

        for _ in 0..3 {
            if let Some((failure, _)) = (&mut work).now_or_never() {
                return failure;
            }
            if makes_progress {
                // The second step is accepted only once the first has been counted.
                (0..2).for_each(|_| step.send(()).unwrap());
            }
            tokio::time::advance(STALL_TIMEOUT + Duration::from_secs(1)).await;
        }
        drop(step);
        work.await.0
    }

    #[tokio::test]
    async fn damaged_backup_is_no_longer_offered() {
        let (failure, is_damaged) = rebuild(|_| Error::Corrupt { path: BASE.into(), offset: None, what: "checksum mismatch".into() }).await;
        assert!(is_damaged, "{failure}");
    }

    #[tokio::test]
    async fn backup_in_a_failing_store_is_still_offered() {
        let (failure, is_damaged) = rebuild(|_| Error::io("read", BASE, ErrorKind::ConnectionReset.into())).await;
        assert!(!is_damaged, "{failure}");
    }

    #[tokio::test(start_paused = true)]
    async fn rebuild_from_a_hung_store_fails() {
        let failure = rebuild_slowly(false).await;
        assert!(failure.contains("the backup store hangs"), "{failure}");
    }

    #[tokio::test(start_paused = true)]
    async fn rebuild_waits_for_a_slow_store() {
        assert_eq!(rebuild_slowly(true).await, Error::Timeout.to_string());
    }

    #[test]
    fn order_cannot_name_a_path() {
        let rebuilder = Rebuilder::new(Sources::new(None, Arc::new(|| Ok(Vec::new()))));
        let refusal = rebuilder.accept("/etc", Resolution::default(), &ServerProfile::default()).unwrap_err();
        assert!(refusal.to_string().contains("no longer offered"), "{refusal}");
        assert!(!rebuilder.progress().0);
    }
}
