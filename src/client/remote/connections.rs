//! The connections of a remote client, and the endpoints that it fails over to.
//!
//! A *destination* is an endpoint, or one of its addresses if its name has several. Calls share the *current* connection. The
//! [renewal](super::renew) of a lease that is about to expire goes to all members at once, over one *spare* connection for each
//! destination. A member is *silent* if it has not answered a health probe or a renewal, although another member has.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::activity::Activity;
use super::addresses::{AddressBook, Destination};
use super::auth::channel::{AuthChannel, AuthConnector};
use super::{RemoteOptions, Timers};
use crate::config::Url;
use crate::error::{Error, Result};
use crate::util::sync::lock;

pub(super) const NO_ENDPOINTS: &str = "no endpoints are known";
pub(super) const SILENT: &str = "the server does not answer";

/// A successful lease renewal closes the spare connections that are older than this. Younger ones stay open, because the renewals of other
/// sessions may be about to use them.
const SPARE_AGE_MAX: Duration = Duration::from_secs(5);

/// A connection to a member.
#[derive(Clone)]
pub(super) struct MemberConnection {
    pub destination: Destination,
    pub channel: AuthChannel,
    /// Distinguishes this connection from earlier connections to the same endpoint.
    id: u64,
    /// The time of the last successful linearizable read on this connection. The member was up to date then.
    pub confirmed: Activity,
    /// Cancelled when the member is found silent.
    pub silent: CancellationToken,
}

impl MemberConnection {
    /// Makes this handle record in `activity` when bytes of its responses arrive.
    pub fn observed(self, activity: &Activity) -> MemberConnection {
        MemberConnection { channel: self.channel.observed(activity), ..self }
    }
}

pub(super) struct Connections {
    /// The endpoints that the caller configured.
    configured: Receiver<Vec<Url>>,
    /// The addresses that each endpoint's name had at its last lookup.
    addresses: AddressBook,
    /// The only destination of a *pinned* client, which probes one member. If this destination names no address, any address of its
    /// endpoint may be used.
    pinned: Option<Destination>,
    state: Mutex<ConnectionState>,
    connector: AuthConnector,
}

#[derive(Default)]
struct ConnectionState {
    /// The endpoints from the member list.
    discovered: Vec<Url>,
    current: Option<MemberConnection>,
    /// The spare connections, each with the time of its creation.
    spares: BTreeMap<Destination, (MemberConnection, Instant)>,
    /// The destination that failed last. The one after it in the list is tried next.
    failed: Option<Destination>,
    /// A destination that is known to answer. If set, the next connection tries it first, regardless of `failed`.
    preferred: Option<Destination>,
    /// The [`MemberConnection::silent`] token of each destination. All connections to a destination share its token, so that the signal
    /// also reaches calls that still use a discarded connection.
    silence: BTreeMap<Destination, CancellationToken>,
    last_id: u64,
}

impl ConnectionState {
    fn new_connection(&mut self, destination: Destination, channel: AuthChannel) -> MemberConnection {
        self.last_id += 1;
        MemberConnection { silent: self.silence_of(&destination), destination, channel, id: self.last_id, confirmed: Activity::default() }
    }

    fn silence_of(&mut self, destination: &Destination) -> CancellationToken {
        self.silence.entry(destination.clone()).or_default().clone()
    }

    fn note_failure(&mut self, destination: &Destination) {
        self.failed = Some(destination.clone());
        self.preferred.take_if(|preferred| preferred == destination);
    }
}

impl Connections {
    /// # Errors
    /// `Config` for an invalid option or file, or an endpoint that cannot be used with the options.
    pub fn new(configured: Receiver<Vec<Url>>, options: &RemoteOptions) -> Result<Self> {
        let connector = AuthConnector::new(options)?;
        for url in configured.borrow().iter() {
            connector.check(url).map_err(|why| Error::Config(format!("the endpoint {url}: {why}")))?;
        }
        Ok(Connections { configured, addresses: AddressBook::default(), pinned: None, state: Mutex::default(), connector })
    }

    /// The connections for a client that is pinned to `destination`. They are separate from these, but use the same certificates and login.
    pub fn to_one(&self, destination: Destination, tcp_timeout: Duration, connect_timeout: Duration) -> Connections {
        Connections {
            configured: tokio::sync::watch::channel(vec![destination.url.clone()]).1,
            addresses: self.addresses.clone(),
            pinned: Some(destination),
            state: Mutex::default(),
            connector: self.connector.clone().limited(tcp_timeout, connect_timeout),
        }
    }

    /// All endpoints, the configured ones first.
    pub fn endpoints(&self) -> Vec<Url> {
        let mut urls = self.configured.borrow().clone();
        for url in &lock(&self.state).discovered {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// The destinations of all endpoints, in the order of failover: the first address of each endpoint comes before any second address.
    pub fn destinations(&self) -> Vec<Destination> {
        match &self.pinned {
            Some(pinned) if pinned.address.is_some() => vec![pinned.clone()],
            // This includes a client that is pinned without an address, whose only configured endpoint is the pinned one.
            _ => self.addresses.interleaved(&self.endpoints()),
        }
    }

    /// The destinations of one endpoint. There is at least one.
    pub fn destinations_of(&self, url: &Url) -> Vec<Destination> {
        self.addresses.destinations(url)
    }

    /// The destination of the current connection, or else the preferred one, which is known to answer.
    pub fn in_use(&self) -> Option<Destination> {
        self.current().map(|connection| connection.destination).or_else(|| lock(&self.state).preferred.clone())
    }

    /// Waits until the caller has configured an endpoint, or can no longer do so.
    pub async fn wait_for_configured(&self) {
        let _ = self.configured.clone().wait_for(|urls| !urls.is_empty()).await;
    }

    /// Replaces the endpoints from the member list.
    pub fn set_discovered(&self, urls: Vec<Url>) {
        if std::mem::replace(&mut lock(&self.state).discovered, urls.clone()) != urls {
            tracing::info!(endpoints = ?urls.iter().map(Url::to_string).collect::<Vec<_>>(), "updated the endpoints from the member list");
        }
    }

    /// The current connection, unless its endpoint was removed.
    pub fn current(&self) -> Option<MemberConnection> {
        let (connection, is_discovered) = {
            let state = lock(&self.state);
            let connection = state.current.clone()?;
            let is_discovered = state.discovered.contains(&connection.destination.url);
            (connection, is_discovered)
        };
        if is_discovered || self.configured.borrow().contains(&connection.destination.url) {
            return Some(connection);
        }
        self.discard(&connection);
        None
    }

    /// The error for when no endpoint accepted a connection in time.
    pub fn timeout_error(&self) -> Error {
        let urls: Vec<String> = self.endpoints().iter().map(Url::to_string).collect();
        Error::Unavailable(format!("timed out connecting to {}", urls.join(", ")).into())
    }

    /// Stops using `connection`, if it is still the current one. Its destination counts as failed, so the next call tries the one after it.
    pub fn discard(&self, connection: &MemberConnection) {
        let mut state = lock(&self.state);
        if state.current.as_ref().is_some_and(|current| current.id == connection.id) {
            state.current = None;
            state.note_failure(&connection.destination);
        }
    }

    /// Sends further calls to `answering`, which has just answered. The destinations in `silent` have not: their spares are dropped, and
    /// their [`MemberConnection::silent`] tokens are cancelled.
    pub fn move_to(&self, answering: &Destination, silent: &[Destination]) {
        let mut state = lock(&self.state);
        state.preferred = Some(answering.clone());
        state.current.take_if(|current| current.destination != *answering);
        state.spares.retain(|destination, _| !silent.contains(destination));
        for destination in silent {
            // Remove the token, so that later connections to this destination get a new one.
            if let Some(signal) = state.silence.remove(destination) {
                signal.cancel();
            }
        }
    }

    /// Returns the spare connection to a destination; it connects at its first call. A connection may hang, so a spare that is older than
    /// `age_max` is replaced. Calls in flight continue on the old connection.
    ///
    /// # Errors
    /// `Unavailable` if the endpoint cannot be used with the options.
    pub fn spare(&self, destination: &Destination, age_max: Duration, timers: &Timers) -> Result<MemberConnection> {
        let mut state = lock(&self.state);
        if let Some((existing, _)) = state.spares.get(destination).filter(|(_, created)| created.elapsed() < age_max) {
            return Ok(existing.clone());
        }
        let channel = {
            let _entered = timers.runtime().enter();
            let channel = self.connector.lazy(&destination.url, self.addresses.order_for(destination));
            channel.map_err(|err| Error::Unavailable(format!("{destination}: {err}").into()))?
        };
        let connection = state.new_connection(destination.clone(), channel);
        state.spares.insert(destination.clone(), (connection.clone(), Instant::now()));
        Ok(connection)
    }

    /// Called when a lease renewal has succeeded on `connection`. Closes old spares, and makes `connection` the current one in place of
    /// `earlier`, which was current when the renewal began. If the member of `connection` is silent, the current connection stays.
    pub fn keep(&self, connection: MemberConnection, earlier: Option<&MemberConnection>) {
        let mut state = lock(&self.state);
        state.spares.retain(|_, (_, created)| created.elapsed() < SPARE_AGE_MAX);
        if !connection.silent.is_cancelled() {
            // If the current connection is not `earlier`, another call has connected meanwhile, and its connection stays.
            state.current.take_if(|current| earlier.is_some_and(|earlier| earlier.id == current.id));
            state.current.get_or_insert(connection);
        }
    }

    /// Returns the current connection, or connects to the next endpoint that accepts a connection. Call this on the client's runtime,
    /// which then runs the connection.
    ///
    /// # Errors
    /// `Unavailable` if no endpoint accepts a connection. The message includes each endpoint's error.
    pub async fn get(&self, timers: &Timers) -> Result<MemberConnection> {
        if let Some(connection) = self.current() {
            return Ok(connection);
        }

        let mut errors = Vec::new();
        let mut tried = Vec::new();
        let first = self.first_to_try();
        // The first connection to a name reveals its further addresses, so the list is read again for each attempt.
        while let Some(next) = self.destinations_from(first.as_ref()).into_iter().find(|destination| !tried.contains(destination)) {
            let connected = self.connect(&next, timers).await;
            tried.push(next.clone());
            // Connecting has looked up the name, which may have changed its destinations. `resolve` returns the one that was really tried:
            // `next` if it still exists, or else the first of its endpoint. On failure, both count as tried.
            let destination = self.addresses.resolve(next);
            let mut state = lock(&self.state);
            match connected {
                Ok(channel) => {
                    tracing::debug!(endpoint = %destination, "connected");
                    let connection = state.new_connection(destination, channel);
                    state.current = Some(connection.clone());
                    return Ok(connection);
                }
                Err(err) => {
                    state.note_failure(&destination);
                    errors.push(format!("{destination}: {err}"));
                    tried.push(destination);
                }
            }
        }
        Err(Error::Unavailable(if errors.is_empty() { NO_ENDPOINTS.into() } else { errors.join("; ").into() }))
    }

    /// Chooses the destination of the next connection: the preferred one, which then ceases to be preferred, or else the one after the last
    /// failure. `None` means the start of the list. Also forgets the destinations that are gone.
    fn first_to_try(&self) -> Option<Destination> {
        if self.pinned.is_none() {
            self.addresses.retain(&self.endpoints());
        }
        let all = self.destinations();
        let mut state = lock(&self.state);
        state.silence.retain(|destination, _| all.contains(destination));
        let failed = state.failed.clone().map(|failed| self.addresses.resolve(failed));
        let after_failed = all.iter().skip_while(|destination| Some(*destination) != failed.as_ref()).nth(1);
        state.preferred.take().filter(|preferred| all.contains(preferred)).or(after_failed.cloned())
    }

    /// All destinations, rotated so that `first` comes first.
    fn destinations_from(&self, first: Option<&Destination>) -> Vec<Destination> {
        let mut all = self.destinations();
        let position = all.iter().position(|destination| Some(destination) == first);
        all.rotate_left(position.unwrap_or(0));
        all
    }

    async fn connect(&self, destination: &Destination, timers: &Timers) -> Result<AuthChannel, String> {
        let silent = lock(&self.state).silence_of(destination);
        let connecting = self.connector.connect(&destination.url, self.addresses.order_for(destination));
        match timers.timeout(Some(self.connector.connect_timeout()), silent.run_until_cancelled(connecting)).await {
            Ok(connected) => connected.unwrap_or_else(|| Err(SILENT.into())),
            Err(Error::Timeout) => Err("connection timed out".into()),
            Err(err) => Err(err.to_string()),
        }
    }
}
