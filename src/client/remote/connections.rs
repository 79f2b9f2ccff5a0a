//! The connections of a remote client, and the endpoints that it fails over to.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::activity::Activity;
use super::auth::channel::{AuthChannel, AuthConnector};
use super::{RemoteOptions, Timers};
use crate::config::Url;
use crate::error::{Error, Result};
use crate::util::sync::lock;

pub(super) const NO_ENDPOINTS: &str = "no endpoints are known";
pub(super) const SILENT: &str = "the server does not answer";

/// After a successful renewal, younger spare connections stay open for the other sessions.
const SPARE_AGE_MAX: Duration = Duration::from_secs(5);

/// A connection to a member.
#[derive(Clone)]
pub(super) struct MemberConnection {
    pub url: Url,
    pub channel: AuthChannel,
    /// Distinguishes this connection from earlier connections to the same endpoint.
    id: u64,
    /// The last linearizable read on this connection. The member was up to date then.
    pub confirmed: Activity,
    /// Cancelled when the member is found silent.
    pub silent: CancellationToken,
}

impl MemberConnection {
    /// As [`AuthChannel::observed`].
    pub fn observed(&self, activity: &Activity) -> MemberConnection {
        MemberConnection {
            url: self.url.clone(),
            channel: self.channel.observed(activity),
            id: self.id,
            confirmed: self.confirmed.clone(),
            silent: self.silent.clone(),
        }
    }
}

pub(super) struct Connections {
    /// The endpoints that the caller configured.
    configured: Receiver<Vec<Url>>,
    state: Mutex<ConnectionState>,
    connector: AuthConnector,
    connect_timeout: Duration,
}

#[derive(Default)]
struct ConnectionState {
    /// The endpoints from the member list.
    discovered: Vec<Url>,
    current: Option<MemberConnection>,
    /// The connections for sending a request to all members at once, each with the time of its creation.
    spares: BTreeMap<Url, (MemberConnection, Instant)>,
    /// The endpoint that failed last. The endpoint after it in the list is tried next.
    failed: Option<Url>,
    /// An endpoint that has answered since. It is tried first instead.
    preferred: Option<Url>,
    /// The signal of each endpoint's connections, including discarded ones that calls or watches still use.
    silence: BTreeMap<Url, CancellationToken>,
    last_id: u64,
}

impl ConnectionState {
    fn new_connection(&mut self, url: Url, channel: AuthChannel) -> MemberConnection {
        self.last_id += 1;
        MemberConnection { silent: self.silence_of(&url), url, channel, id: self.last_id, confirmed: Activity::default() }
    }

    fn silence_of(&mut self, url: &Url) -> CancellationToken {
        self.silence.entry(url.clone()).or_default().clone()
    }

    fn note_failure(&mut self, url: &Url) {
        self.failed = Some(url.clone());
        self.preferred.take_if(|preferred| preferred == url);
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
        let state = Mutex::default();
        Ok(Connections { configured, state, connector, connect_timeout: options.connect_timeout })
    }

    /// Separate connections to one endpoint, with the same certificates and login.
    pub fn to_one(&self, url: Url, tcp_timeout: Duration, connect_timeout: Duration) -> Connections {
        Connections {
            configured: tokio::sync::watch::channel(vec![url]).1,
            state: Mutex::default(),
            connector: self.connector.clone().limited(tcp_timeout, connect_timeout),
            connect_timeout,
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
            let is_discovered = state.discovered.contains(&connection.url);
            (connection, is_discovered)
        };
        if is_discovered || self.configured.borrow().contains(&connection.url) {
            return Some(connection);
        }
        self.discard(&connection);
        None
    }

    /// The error for when no endpoint accepted a connection in time.
    pub fn timeout_error(&self) -> Error {
        let urls: Vec<String> = self.endpoints().iter().map(Url::to_string).collect();
        Error::Unavailable(format!("timed out connecting to {}", urls.join(", ")))
    }

    /// Stops using a connection. The next call connects to the following endpoint.
    pub fn discard(&self, connection: &MemberConnection) {
        let mut state = lock(&self.state);
        if state.current.as_ref().is_some_and(|current| current.id == connection.id) {
            state.current = None;
            state.note_failure(&connection.url);
        }
    }

    /// Sends further calls to an endpoint that has just answered, and signals that the `silent` ones have not.
    pub fn move_to(&self, answering: &Url, silent: &[Url]) {
        let mut state = lock(&self.state);
        state.preferred = Some(answering.clone());
        state.current.take_if(|current| current.url != *answering);
        state.spares.retain(|url, _| !silent.contains(url));
        for url in silent {
            if let Some(signal) = state.silence.remove(url) {
                signal.cancel();
            }
        }
    }

    /// Returns the spare connection to an endpoint, which its first call establishes. It may hang, so one that is older than `age_max` is
    /// replaced. Calls in flight keep theirs.
    ///
    /// # Errors
    /// `Unavailable` if the endpoint cannot be used with the options.
    pub fn spare(&self, url: &Url, age_max: Duration, timers: &Timers) -> Result<MemberConnection> {
        let mut state = lock(&self.state);
        if let Some((existing, _)) = state.spares.get(url).filter(|(_, created)| created.elapsed() < age_max) {
            return Ok(existing.clone());
        }
        let channel = {
            let _entered = timers.runtime().enter();
            self.connector.lazy(url).map_err(|err| Error::Unavailable(format!("{url}: {err}")))?
        };
        let connection = state.new_connection(url.clone(), channel);
        state.spares.insert(url.clone(), (connection.clone(), Instant::now()));
        Ok(connection)
    }

    /// Makes a connection that has just worked the current one, if there is none, or in the place of the `earlier` current one.
    /// Closes old spare connections.
    pub fn keep(&self, connection: MemberConnection, earlier: Option<&MemberConnection>) {
        let mut state = lock(&self.state);
        state.spares.retain(|_, (_, created)| created.elapsed() < SPARE_AGE_MAX);
        if !connection.silent.is_cancelled() {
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

        let mut urls = self.endpoints();
        if urls.is_empty() {
            return Err(Error::Unavailable(NO_ENDPOINTS.into()));
        }
        let first = {
            let mut state = lock(&self.state);
            state.silence.retain(|url, _| urls.contains(url));
            let position = |wanted: Option<Url>| urls.iter().position(|url| Some(url) == wanted.as_ref());
            position(state.preferred.take()).or(position(state.failed.clone()).map(|failed| failed + 1))
        };
        urls.rotate_left(first.unwrap_or(0));

        let mut errors = Vec::new();
        for url in urls {
            match self.connect(&url, timers).await {
                Ok(channel) => {
                    tracing::debug!(endpoint = %url, "connected");
                    let mut state = lock(&self.state);
                    let connection = state.new_connection(url, channel);
                    state.current = Some(connection.clone());
                    return Ok(connection);
                }
                Err(err) => {
                    lock(&self.state).note_failure(&url);
                    errors.push(format!("{url}: {err}"));
                }
            }
        }
        Err(Error::Unavailable(errors.join("; ")))
    }

    async fn connect(&self, url: &Url, timers: &Timers) -> Result<AuthChannel, String> {
        let silent = lock(&self.state).silence_of(url);
        match timers.timeout(Some(self.connect_timeout), silent.run_until_cancelled(self.connector.connect(url))).await {
            Ok(connected) => connected.unwrap_or_else(|| Err(SILENT.into())),
            Err(Error::Timeout) => Err("connection timed out".into()),
            Err(err) => Err(err.to_string()),
        }
    }
}
