//! [Channels](crate::net::channel) to members. They send the user's token and the expected cluster ID with each call.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use http::{HeaderName, HeaderValue, Request, Response};
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;

use super::{Credentials, TokenVersion};
use crate::api::maintenance::BACKUP;
use crate::api::methods::SNAPSHOT;
use crate::client::remote::activity::Activity;
use crate::client::remote::options::{FILE_NAMES, RemoteOptions};
use crate::client::remote::response_memory::ResponseMemory;
use crate::client::remote::server_identity::ServerIdentity;
use crate::client::remote::single_flight::SingleFlight;
use crate::config::Url;
use crate::error::Result;
use crate::net::channel::{AddressOrder, ChannelConnector};
use crate::net::peer::unary::CLUSTER;
use crate::net::tls;

/// The header with a user's token.
const TOKEN: HeaderName = HeaderName::from_static("token");

/// A header that marks a call as coming from a gateway. The server then does not take the user name from the connection's certificate.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// The caller for whom a proxy makes a call.
#[derive(Clone)]
pub(in crate::client::remote) struct Forwarded {
    pub token: Option<HeaderValue>,
    /// Whether to send [`GATEWAY`], so that a caller without a token does not act as the user in the proxy's certificate.
    pub hides_certificate: bool,
}

/// Creates channels to members. Clones share the certificates and the login.
#[derive(Clone)]
pub(in crate::client::remote) struct AuthConnector {
    connector: ChannelConnector,
    credentials: Credentials,
    /// The ID of the expected cluster, in the format that members use with each other.
    cluster: Option<HeaderValue>,
}

/// A channel to a member that sends the user's token with each call. It reconnects automatically.
#[derive(Clone)]
pub(crate) struct AuthChannel {
    pub(super) channel: Channel,
    pub(super) credentials: Credentials,
    /// The login in flight on this channel. It has no timeout: a call that times out discards the channel, which aborts the login.
    pub(super) login: Arc<SingleFlight<TokenVersion, Status>>,
    /// The state of the server on the current socket: whether it belongs to the client's cluster, and whether it has accepted the
    /// user's token.
    pub(in crate::client::remote) server: Arc<ServerIdentity>,
    cluster: Option<HeaderValue>,
    /// Set by [`forward`](Self::forward).
    forwarded: Option<Forwarded>,
    /// Set by [`observed`](Self::observed).
    activity: Option<Activity>,
}

impl AuthChannel {
    /// Makes this clone of the channel record in `activity` when bytes of its responses arrive.
    pub(in crate::client::remote) fn observed(self, activity: &Activity) -> AuthChannel {
        AuthChannel { activity: Some(activity.clone()), ..self }
    }

    /// Makes this clone of the channel send the token of a proxy's caller instead of the client's own.
    pub(in crate::client::remote) fn forward(&mut self, caller: Forwarded) {
        self.credentials = Credentials::default();
        self.forwarded = Some(caller);
    }
}

impl AuthConnector {
    /// Reads the TLS files named in the options.
    ///
    /// # Errors
    /// `Config`: the options are invalid, or a file is missing, unreadable or invalid.
    pub fn new(options: &RemoteOptions) -> Result<AuthConnector> {
        options.validate()?;
        // The first arm that applies wins. A ready-made `connector` takes the place of the files in `options.tls`.
        let tls = match options {
            _ if options.connector.is_some() => options.connector.clone(),
            // A proxy's certificate must not name a user, so this connector refuses one with a common name.
            _ if options.is_certificate_anonymous && options.tls.cert.is_some() => {
                Some(tls::anonymous_connector(FILE_NAMES, &options.tls, options.skip_verify)?)
            }
            RemoteOptions { skip_verify: true, .. } => Some(tls::connector_without_verification(FILE_NAMES, &options.tls)?),
            _ if options.tls.is_empty() => None,
            _ => Some(tls::connector(FILE_NAMES, &options.tls)?),
        };
        let connector = ChannelConnector {
            local_address: None,
            tls,
            tcp_timeout: options.connect_timeout,
            connect_timeout: options.connect_timeout,
            keep_alive: Some((options.keep_alive_interval, options.keep_alive_timeout)),
            ca_setting: FILE_NAMES.ca,
            tls_hint: "use an https:// URL",
            filter: None,
            address_order: None,
        };
        let credentials = Credentials::new(options);
        let cluster = options.cluster.and_then(|cluster| HeaderValue::try_from(format!("{cluster:016x}")).ok());
        Ok(AuthConnector { connector, credentials, cluster })
    }

    /// Sets the timeouts for the TCP handshake and for the whole connection setup.
    pub fn limited(mut self, tcp_timeout: Duration, connect_timeout: Duration) -> AuthConnector {
        self.connector.tcp_timeout = tcp_timeout;
        self.connector.connect_timeout = connect_timeout;
        self
    }

    pub fn connect_timeout(&self) -> Duration {
        self.connector.connect_timeout
    }

    /// As [`ChannelConnector::check`].
    pub fn check(&self, url: &Url) -> Result<(), String> {
        self.connector.check(url)
    }

    /// As [`ChannelConnector::lazy`].
    pub fn lazy(&self, url: &Url, order: AddressOrder) -> Result<AuthChannel, String> {
        let server = Arc::<ServerIdentity>::default();
        self.connector_for(&server, order).lazy(url).map(|channel| self.authenticated(channel, server))
    }

    /// As [`ChannelConnector::connect`]. The caller performs the first login: see [`AuthChannel::authenticate`].
    pub fn connect(&self, url: &Url, order: AddressOrder) -> BoxFuture<'static, Result<AuthChannel, String>> {
        let server = Arc::<ServerIdentity>::default();
        let connecting = self.connector_for(&server, order).connect(url);
        let this = self.clone();
        async move { connecting.await.map(|channel| this.authenticated(channel, server)) }.boxed()
    }

    /// A connector whose sockets tell `server` when they close, because the next socket may lead to another server.
    fn connector_for(&self, server: &Arc<ServerIdentity>, order: AddressOrder) -> ChannelConnector {
        ChannelConnector { address_order: Some(order), ..server.follow(&self.connector) }
    }

    fn authenticated(&self, channel: Channel, server: Arc<ServerIdentity>) -> AuthChannel {
        AuthChannel {
            channel,
            credentials: self.credentials.clone(),
            login: Arc::default(),
            server,
            cluster: self.cluster.clone(),
            forwarded: None,
            activity: None,
        }
    }
}

impl Service<Request<Body>> for AuthChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if self.forwarded.as_ref().is_some_and(|caller| caller.hides_certificate) {
            request.headers_mut().insert(GATEWAY, HeaderValue::from_static("*/*"));
        }
        if let Some(token) = self.forwarded.as_ref().map_or_else(|| self.credentials.token(), |caller| caller.token.clone()) {
            request.headers_mut().insert(TOKEN, token);
        }
        // A member of 0.1.8 answers a Snapshot call that has the header `CLUSTER` with a native backup. So a call that wants etcd's format
        // must omit the cluster ID. That is safe, because the connection's cluster was checked before the call.
        let is_etcd_snapshot = request.uri().path() == SNAPSHOT.path && !request.headers().contains_key(BACKUP);
        if !is_etcd_snapshot && let Some(cluster) = &self.cluster {
            request.headers_mut().insert(CLUSTER, cluster.clone());
        }

        // If a proxy is forwarding this call, `gate` holds a large response back until there is memory for it. The gate gets `activity` so
        // that it can keep this wait from being mistaken for a member that has stopped sending.
        let response = self.channel.call(request);
        let activity = self.activity.clone();
        let response = match ResponseMemory::current() {
            Some(memory) => response.map_ok(|response| response.map(|body| memory.gate(body, activity))).left_future(),
            None => response.right_future(),
        };

        // If the channel is observed, record each frame of the response as activity.
        let Some(activity) = self.activity.clone() else { return response.boxed() };
        let record = move |frame| {
            activity.record();
            frame
        };
        response.map_ok(|response| response.map(|body| Body::new(body.map_frame(record)))).boxed()
    }
}
