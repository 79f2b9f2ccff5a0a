//! A member as the binary runs it: a [`Server`] with backups, a root password, and `initial-cluster-state=auto`.
//!
//! With `auto`, a member without usable data asks the *listed* members, those in `initial-cluster`, for their state, and acts on the
//! answers. No member manages another: each decides only about itself. A new cluster is bootstrapped by the member whose name sorts first,
//! with ids that the others have [reserved](#reserved-ids).
//!
//! A member is *empty* if its data directory has no member's data. A *successor* of a cluster is one that was restored or recovered to
//! replace it. In the diagram, "it" is the member that decides, and "first" refers to the sorted names:
//!
//! ```text
//!           +-- a leader answers ----------------------- join, and replace its former member id --+
//! waiting --+-- all are empty, and its name is first --- bootstrap or restore a cluster for all --+--> running
//!    ^      +-- a cluster lists its reserved id -------- become that member ----------------------+       |
//!    +------------------------- its cluster has a successor, or can never form ---------------------------+
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`decision`] | the rules, without I/O |
//! | [`lifecycle`] | the loop above, which the simulation runs too |
//! | [`peers`], [`port`] | the two ends of `proto/quorate/standalone.proto` |
//! | [`secrets`] | the callers that the port trusts while users are on |
//! | [`meeting`] | compares the member's cluster with those of the listed members, by the [rule](crate::recovery::rule) |
//! | [`directory`], [`restore`] | changes to the data directory |
//! | [`first_start`] | holds clients back until a new member has caught up |
//! | [`root_password`] | enables authentication, reports a password that is not in effect, and resets a lost one |
//! | [`admin`] | `quorate cluster shrink` and `recover` |
//!
//! # Reserved ids
//! Only the member whose name sorts first bootstraps. It asks each of the other members to reserve a random id, and then asks them all
//! again. A process keeps its reserved id only in memory, and drops it when it reserves another id or stops being empty. So if the second
//! answers have the same ids, every member stayed empty between its two answers, and all were empty at the same moment. These ids become
//! the member ids, so all listed members vote from the first entry on. A process joins only under the id that it still holds, so it never
//! joins a cluster that was bootstrapped from an outdated answer.
//!
//! # Invariants
//! - A member id is used by one data directory only, and each bootstrap has a new cluster id.
//! - A cluster is created only if all listed members are empty. A member that is silent, or was removed, is not empty.
//! - A member is replaced only if it is silent, and its replacement answers at its URL.
//! - Data that may hold a write is never deleted. It is moved to a subdirectory, and only once a cluster has accepted the member.
//! - Only an operator's order recovers a lost quorum, or starts a copy of a cluster at other URLs.
//!
//! # Caveats
//! - If the disks of all members are missing at once, nothing but the backup store and `/etc/fstab` shows that there was a cluster.

pub mod admin;
mod decision;
mod directory;
mod first_start;
pub(crate) mod lifecycle;
mod meeting;
mod peers;
pub(crate) mod port;
mod restore;
mod root_password;
mod secrets;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use self::lifecycle::{Lifecycle, Machine};
use self::port::Port;
use crate::api::peer::standalone_router;
use crate::backup::OwnerKeeper;
use crate::config::{Config, StandaloneOptions};
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::net::channel::ChannelConnector;
use crate::net::tls::Tls;
use crate::server::{Reason, Server, StandaloneHooks, Waiting};
use crate::storage::replace::MEMBER;
use crate::telemetry::status::NodeNotes;
use crate::telemetry::status::Readiness;

/// A member, from the start of its process to the end.
pub struct Standalone {
    config: Config,
    options: StandaloneOptions,
    /// Answers the other members, whether or not this member's server runs. It also holds the running member, if there is one.
    port: Arc<Port>,
    stop: CancellationToken,
}

impl Standalone {
    /// Prepares a member with validated settings.
    pub fn new(config: Config, options: StandaloneOptions) -> Standalone {
        let port = Port::new(&config, &options);
        Standalone { config, options, port, stop: CancellationToken::new() }
    }

    /// Runs the member until it is [stopped](Self::stop).
    ///
    /// # Errors
    /// As [`Server::start`] and [`Server::stopped`].
    pub async fn run(&self) -> Result<()> {
        let Standalone { config, stop, .. } = self;

        // If root runs the member in a service's directory, the service could not open the new files later. The keeper therefore hands them
        // to the directory's owner while the member runs. The data directory may hold other programs' files too, so the keeper covers only
        // the member's own subdirectories. `fixtures` holds the generated certificates.
        let [member, certificates] = [MEMBER, "fixtures"].map(|name| config.effective_data_dir().join(name));
        let mut keeper = OwnerKeeper::default();
        // In `add(marker, dir)`, `marker` is a path that an earlier run of the member has left. If root owns `marker` or `dir`, root is the
        // member's usual user, and `dir` is skipped.
        keeper.add(&member, &member);
        keeper.add(&member, &certificates);
        if let Some(log) = &config.wal_dir {
            keeper.add(log, log);
        }

        let outcome = tokio::select! {
            outcome = self.run_lifecycle() => outcome,
            never = keeper.run() => match never {},
        };
        match outcome {
            // A start that was waiting for other members has been cancelled.
            Err(Error::Stopped | Error::Unavailable(_)) if stop.is_cancelled() => Ok(()),
            outcome => outcome,
        }
    }

    #[inline(never)]
    fn run_lifecycle(&self) -> BoxFuture<'_, Result<()>> {
        let Standalone { config, options, port, stop } = self;
        let machine = Host { member: self, waiting: None };
        Box::pin(Lifecycle { config, options, port, stop, machine }.run())
    }

    /// Makes [`run`](Self::run) shut the member down, and return.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Whether the server has started.
    pub fn is_running(&self) -> bool {
        self.port.member().is_some()
    }

    /// As [`Server::readiness`].
    pub fn readiness(&self) -> Readiness {
        match self.port.member() {
            Some(member) => member.local_health().readiness(),
            None => Readiness { is_ready: false, reason: self.port.reason() },
        }
    }

    /// As [`Server::ping`].
    pub async fn ping(&self) {
        if let Some(member) = self.port.member() {
            // An empty task shows that the member's thread still runs tasks.
            // An error means that the thread has exited, which `run` reports.
            let _ = member.runtime().spawn(async {}).await;
        }
    }
}

/// The [`Machine`] used in production, with real ports and a real server.
struct Host<'a> {
    member: &'a Standalone,
    /// The listeners that answer while no server runs, and the connector to the other members; `None` unless those listeners are open.
    waiting: Option<(Waiting, ChannelConnector)>,
}

impl Machine for Host<'_> {
    async fn listen(&mut self) -> Result<ChannelConnector> {
        if let Some((_, connector)) = &self.waiting {
            return Ok(connector.clone());
        }

        let config = &self.member.config;
        let mut tls = Tls::open(config)?;
        tls.open_generated(config)?;
        let reason = Reason { label: None, text: "asking the other members".into() };
        let notes = NodeNotes {
            is_auto: self.member.options.is_auto,
            has_backup_store: self.member.options.backups().is_some(),
            ..NodeNotes::default()
        };
        let unknown_member_id = 0;
        let mut waiting = Waiting::start(config, &tls, unknown_member_id, reason, notes).await?;
        waiting.serve_peers(config, &tls, |router| standalone_router(router, &self.member.port.handler())).await?;

        let connector = ChannelConnector::for_peers(tls.connector, config.member_address());
        self.waiting = Some((waiting, connector.clone()));
        Ok(connector)
    }

    fn show(&self, reason: &str) {
        if let Some((waiting, _)) = &self.waiting {
            waiting.set_reason(&Reason { label: None, text: reason.into() });
        }
    }

    async fn start_server(&mut self, config: Config, startup_delay: Option<&'static str>) -> Result<Server> {
        self.show("opening the data directory");
        let mut waiting = self.waiting.take().map(|(waiting, _)| waiting);
        // The server takes over the open listeners. But the conversion of an etcd data directory opens the ports itself, so close them
        // first in that case.
        if EtcdDirectory::exists(&config.effective_data_dir())
            && let Some(waiting) = waiting.take()
        {
            waiting.stop().await;
        }
        let hooks = StandaloneHooks { handler: self.member.port.handler(), startup_delay, waiting };
        Server::start_standalone(config, hooks, self.member.stop.clone()).await
    }

    async fn stop_server(&mut self, server: Server) -> Result<()> {
        server.shutdown().await
    }
}
