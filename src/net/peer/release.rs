//! Refuses peers whose release is too old to share a cluster with this one.
//!
//! A rolling upgrade works from the previous release only. A node names its release in each report. A member sends its [`PROTOCOL`]
//! instead, but releases up to 0.1.8 all send 0, and their other messages may be identical too. So such a member is [asked](check_port) for
//! `/version`, which every release serves on its peer port.
//!
//! # Invariants
//! - A peer is refused only on proof. One that does not name its release, such as a member that cannot be dialed, is admitted.
//! - A refusal never stops this process. The peer counts as down, so one forgotten machine cannot stop an upgraded majority.
//! - A start never takes a refused peer for a stopped one, because it may have newer data. It uses the answer as evidence, or waits.

use std::error::Error as _;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};

use crate::net::channel::peer::PeerChannel;
use crate::net::channel::transport::PeerTransport;

/// The version of the protocol between members.
pub(crate) const PROTOCOL: u32 = 1;

/// The oldest release that may be a peer.
const OLDEST: &str = "0.1.8";

/// How long a peer may take to answer `/version`, on a connection that is already open.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// Size limit of the response to `/version`. A larger one names no release.
const VERSION_BYTES_MAX: usize = 4096;

/// The refusal of a peer.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{}, which is too old for a rolling upgrade to {}: stop all members for the upgrade, or go through {OLDEST}",
    self.without_remedy(),
    env!("CARGO_PKG_VERSION")
)]
pub(crate) struct TooOld {
    peer: String,
    /// The release that the peer has named.
    pub release: Option<String>,
}

impl TooOld {
    /// For a peer whose message lacks a field that the oldest supported release always sends.
    pub fn unnamed(peer: impl Display) -> TooOld {
        TooOld { peer: peer.to_string(), release: None }
    }

    /// Names the peer and its release.
    pub fn without_remedy(&self) -> String {
        match &self.release {
            Some(release) => format!("{} runs quorate {release}", self.peer),
            None => format!("{} runs a release before {OLDEST}", self.peer),
        }
    }

    /// The refusal behind a status that this process has created.
    pub fn of(status: &Status) -> Option<&TooOld> {
        status.source()?.downcast_ref()
    }
}

impl From<TooOld> for Status {
    fn from(refusal: TooOld) -> Status {
        let mut status = Status::failed_precondition(refusal.to_string());
        status.set_source(Arc::new(refusal));
        status
    }
}

/// Checks the release that `peer` has named.
pub(crate) fn check(peer: impl Display, release: &str) -> Result<(), TooOld> {
    let numbers = |release: &str| release.split('.').map(str::parse).collect::<Result<Vec<u32>, _>>().ok();
    if numbers(release).is_some() && numbers(release) < numbers(OLDEST) {
        return Err(TooOld { peer: peer.to_string(), release: Some(release.into()) });
    }
    Ok(())
}

/// Checks the release of `peer`, which has just sent its `protocol` over `channel`.
pub(crate) async fn check_port(peer: impl Display, protocol: u32, channel: &mut PeerChannel) -> Result<(), TooOld> {
    if protocol != 0 {
        return Ok(());
    }
    let ask = |transport| async { fetch_release(transport).await.map(tonic::Response::new).map_err(Status::from_error) };
    channel.call(VERSION_TIMEOUT, ask).await.map_or(Ok(()), |release| check(peer, &release))
}

async fn fetch_release(mut transport: PeerTransport) -> Result<String, StdError> {
    std::future::poll_fn(|cx| transport.poll_ready(cx)).await?;
    let response = transport.call(http::Request::get("/version").body(Body::empty())?).await?;
    let body = Limited::new(response.into_body(), VERSION_BYTES_MAX).collect().await?.to_bytes();
    let versions: serde_json::Value = serde_json::from_slice(&body)?;
    Ok(versions["quorate"].as_str().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests;
