//! Fetches `/status.json` from a client port or a health port.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Destination, RemoteOptions};
use crate::config::tls::FileNames;
use crate::error::Result;
use crate::net::channel::{ChannelConnector, SystemResolver, error_chain};
use crate::net::tls;

/// Maximum size of a response. A larger one counts as no answer.
const BODY_BYTES_MAX: usize = 16 << 20;

const FILE_NAMES: FileNames = FileNames { ca: "--cacert", cert: "--cert", key: "--key" };

/// Creates the connector for `fetch`.
///
/// # Errors
/// `Config` for a TLS file that cannot be used.
pub(super) fn connector(options: &RemoteOptions) -> Result<ChannelConnector> {
    // A ready-made `connector` takes the place of the files in `options.tls`. With neither, there is no TLS.
    let tls = match &options.connector {
        None if !options.tls.is_empty() => Some(tls::connector(FILE_NAMES, &options.tls)?),
        connector => connector.clone(),
    };
    Ok(ChannelConnector { tcp_timeout: options.connect_timeout, ca_setting: FILE_NAMES.ca, ..ChannelConnector::for_peers(tls, None) })
}

/// Fetches and parses the status of one destination.
///
/// # Errors
/// A message for the operator, which says why the status could not be fetched.
pub(super) async fn fetch(connector: &ChannelConnector, destination: &Destination, options: &RemoteOptions) -> Result<Value, String> {
    let url = &destination.url;
    let address = url.to_string();
    let host = match address.split_once("://") {
        Some((_, host)) if url.socket_path().is_none() => host,
        _ => "localhost",
    };
    let mut request = Request::get("/status.json").header(HOST, host);
    if !options.username.is_empty() {
        // Send the password itself. A login for a token would need a quorum, whereas a member can check a password without one.
        let login = BASE64_STANDARD.encode(format!("{}:{}", options.username, options.password.reveal()));
        request = request.header(AUTHORIZATION, format!("Basic {login}"));
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|err| error_chain(&err))?;

    let stream = connector.connect_http1(url, SystemResolver(Some(destination.address_order()))).await.map_err(|err| error_chain(&err))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|err| error_chain(&err))?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let hint = if url.is_tls() { "the port may require --cert and --key" } else { "the port may require https:// and --cacert" };
    let response = sender.send_request(request).await.map_err(|err| format!("{}; {hint}", error_chain(&err)))?;

    let code = response.status();
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.map_err(|err| error_chain(&*err))?.to_bytes();
    match code {
        StatusCode::OK => serde_json::from_slice(&body).map_err(|err| format!("its status is not JSON: {err}")),
        StatusCode::UNAUTHORIZED => Err("authentication is enabled: set ETCDCTL_USER to the name:password of any user".into()),
        StatusCode::NOT_FOUND => Err("it has no status page: this is not the client port or health port of a quorate".into()),
        _ => Err(format!("HTTP {code}: {:.200}", String::from_utf8_lossy(&body).trim())),
    }
}
