//! The connection of in-process clients to their member, which does not keep the member alive.
//!
//! A *host*, the program that embeds the member, may keep a client, a watcher, a mirror or a backup long after the shutdown. None of them
//! owns anything of the member. They reach the member through a [`LocalBackend`]. Even the state of a watch or a backup stays with the
//! member, and is reached through a `Kept` handle:
//!
//! ```text
//! Server --owns--> Anchor --owns--> the member, and the state of each watch and backup
//!                                      ^ weak                   ^ weak
//!                                 LocalBackend                 Kept
//! ```
//!
//! # Invariants
//! - Only a call in flight holds the member, as an [`InProcess`]. A stream that waits for its next item does not.
//! - The member's last status is stored before the member becomes unreachable.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use tokio_util::sync::CancellationToken;

use super::epoch::Epochs;
use super::in_process::{Identity, InProcess};
use super::kept::Anchored;
use super::remote::LastKnown;
use super::runtime::{RuntimeShutdown, Timers};
use crate::api::Api;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::util::sync::lock;

/// A mirror that reads a member's store. It is a trait because the mirror's module depends on this one, so this module cannot name the
/// mirror's type.
pub(super) trait StoreReader: Send + Sync {
    /// Stops reading the store of a stopped member. It may block.
    fn release(&self, member: &LocalBackend);
}

/// Keeps a member reachable for the host's clients. Once it is dropped, their calls fail with `Stopped`.
pub(crate) struct Anchor {
    /// The member, together with the state of its watches and backups.
    anchored: Arc<Anchored>,
    backend: LocalBackend,
}

impl Anchor {
    pub fn new(api: Api) -> Anchor {
        let (anchored, backend) = connect(api, Identity::Host);
        Anchor { anchored, backend }
    }

    pub(super) fn backend(&self) -> LocalBackend {
        self.backend.clone()
    }

    /// Blocks until no mirror needs the member's store. Call it after the member has stopped, and before its files are closed.
    pub fn release_store(&self) {
        let readers = std::mem::take(&mut *lock(&self.backend.link.readers));
        readers.iter().filter_map(Weak::upgrade).for_each(|reader| reader.release(&self.backend));
    }
}

impl Drop for Anchor {
    fn drop(&mut self) {
        let api = &self.anchored.api;
        let last = LastKnown { members: api.members(), alarms: api.member.machine.alarms(), status: api.status_now() };
        self.backend.link.last.get_or_init(|| last);
    }
}

/// The backend of an in-process client.
#[derive(Clone)]
pub(super) struct LocalBackend {
    link: Arc<Link>,
    pub identity: Identity,
    /// Keeps the member alive for a client that has no [`Anchor`]: see `owning`.
    _owned: Option<Arc<Anchored>>,
}

/// The part of a member that outlives it.
struct Link {
    anchored: Weak<Anchored>,
    timers: Timers,
    /// Cancelled when the member begins to shut down.
    stopping: CancellationToken,
    /// The member's last status, with its member list and alarms. It is set when the `Anchor` is dropped.
    last: OnceLock<LastKnown>,
    /// The first epoch never ends, because no restore or recovery replaces the data of a running member.
    epochs: Epochs,
    readers: Mutex<Vec<Weak<dyn StoreReader>>>,
}

fn connect(api: Api, identity: Identity) -> (Arc<Anchored>, LocalBackend) {
    let timers = Timers::new(api.member.runtime().clone(), RuntimeShutdown::announced_by(api.member.stop_token()));
    let stopping = api.stop.clone();
    let anchored = Anchored::new(api);
    let link = Link {
        anchored: Arc::downgrade(&anchored),
        timers,
        stopping,
        last: OnceLock::new(),
        epochs: Epochs::default(),
        readers: Mutex::default(),
    };
    (anchored, LocalBackend { link: Arc::new(link), identity, _owned: None })
}

impl LocalBackend {
    /// A backend that keeps the member alive, for the member's own services.
    pub fn owning(api: Api, identity: Identity) -> LocalBackend {
        let (anchored, backend) = connect(api, identity);
        LocalBackend { _owned: Some(anchored), ..backend }
    }

    pub fn acting_as(&self, identity: Identity) -> LocalBackend {
        LocalBackend { identity, ..self.clone() }
    }

    /// Takes hold of the member for one call.
    ///
    /// # Errors
    /// `Stopped` if the member is gone.
    pub fn upgrade(&self) -> Result<InProcess> {
        Ok(InProcess { anchored: self.link.anchored.upgrade().ok_or(Error::Stopped)?, identity: self.identity.clone() })
    }

    pub fn is_same_member(&self, other: &LocalBackend) -> bool {
        Arc::ptr_eq(&self.link, &other.link)
    }

    pub fn timers(&self) -> &Timers {
        &self.link.timers
    }

    pub fn epochs(&self) -> &Epochs {
        &self.link.epochs
    }

    /// Registers a reader for [`Anchor::release_store`].
    pub fn add_reader(&self, reader: Weak<dyn StoreReader>) {
        let mut readers = lock(&self.link.readers);
        readers.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&reader));
        readers.push(reader);
    }

    /// Waits until the member begins to shut down.
    pub async fn stopping(&self) {
        self.link.stopping.cancelled().await;
    }

    /// Calls `live` with the member or, if the member is gone, `last` with its last status. Returns the default if no status was stored.
    pub fn inspect<T: Default>(&self, live: impl FnOnce(&Api) -> T, last: impl FnOnce(&LastKnown) -> T) -> T {
        match self.link.anchored.upgrade() {
            Some(anchored) => live(&anchored.api),
            None => self.link.last.get().map(last).unwrap_or_default(),
        }
    }

    /// A header with the member's newest revision.
    pub fn header(&self) -> ResponseHeader {
        self.inspect(|api| api.member.header_now(), |last| last.status.header.unwrap_or_default())
    }
}
