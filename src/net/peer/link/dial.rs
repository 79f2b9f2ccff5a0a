//! The task that dials a link's missing lanes, falls back to unary calls, and reports a member that it cannot reach.
//!
//! A link to a member needs one stream for each *lane*: control, log and bulk. Either member may dial a stream. If the remote member
//! accepts connections but no streams, each call is sent as a unary gRPC request instead.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::Link;
use crate::net::channel::peer::{PeerChannel, SILENCE};
use crate::net::peer::beacon::Beacon;
use crate::net::peer::handshake::{self, DialError};
use crate::net::peer::{Method, unary};
use crate::proto::peer::MembersRequest;
use crate::proto::stream::Lane;
use crate::runtime::tasks::join_few;
use crate::util::sync::lock;

/// Minimum time between two dials, regardless of how many calls are waiting for a connection.
const DIAL_PAUSE: Duration = Duration::from_millis(20);

/// How often to retry opening streams to a member that accepts only unary calls.
const UPGRADE_RETRY: Duration = Duration::from_secs(5);

/// How long dials must have failed before that is logged. It allows for members that start or restart together.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// How often a member that stays unreachable is logged again.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

impl Link {
    pub(super) fn url(&self) -> Result<String, Status> {
        lock(&self.state).addresses.current().cloned().ok_or_else(|| Status::unavailable("the member has no peer URL"))
    }

    /// Dials whenever a lane lacks a stream. Runs until the future is dropped.
    pub(super) async fn keep_connected(self: &Arc<Self>) {
        // The transport signals its start by cancelling the token `started`.
        self.local.started.cancelled().await;
        let mut changed = self.changed.subscribe();
        // The time of the next scheduled dial.
        let mut due = Instant::now();
        // Whether dialing the remote member has been tested, by a dial that succeeded or by `check_outbound`.
        let mut is_outbound_tested = false;
        // The time at which a failure is next logged; `None` unless dials are failing.
        let mut next_report = None;
        let mut beacon = None;
        loop {
            changed.mark_unchanged();
            // `is_complete`: every lane has a stream. `is_listed`: the membership lists the remote member. `accepted`: the time at which
            // the remote member last dialed this one.
            let (is_complete, is_listed, accepted) = {
                let state = lock(&self.state);
                (state.missing_lanes().is_empty(), state.addresses.is_listed(), state.accepted)
            };
            if is_complete {
                next_report = None;
                beacon = None;
            }
            if is_complete && is_listed && !std::mem::replace(&mut is_outbound_tested, true) {
                self.local.spawn(self.clone().check_outbound());
            }

            // If a lane is missing, wait for a reason to dial:
            // - If the remote member has just dialed one lane, it is about to dial the others. Wait one ping interval, and then dial any
            //   lane that is still missing.
            // - Otherwise dial as soon as a call needs a lane (`demand`) or, if the member is listed, when the next dial is due.
            let hold_off_until = accepted.map(|at| at + self.local.ping_interval).filter(|until| *until > Instant::now());
            tokio::select! {
                biased;
                _ = changed.changed() => continue,
                () = self.demand.notified(), if !is_complete && hold_off_until.is_none() => {}
                () = sleep_until(hold_off_until.unwrap_or(due)), if !is_complete && (is_listed || hold_off_until.is_some()) => {}
            }

            let dialed = self.dial().await;
            is_outbound_tested |= dialed.is_ok();
            beacon = dialed.as_ref().err().and_then(|_| beacon.take().or_else(|| Beacon::hold(&self.url().ok()?)));
            next_report = dialed.as_ref().err().map(|error| self.report_failure(error, next_report));
            due = Instant::now()
                + match dialed {
                    Err(error) => {
                        self.record_failure(error);
                        self.local.ping_interval
                    }
                    // The dial has fallen back to unary calls.
                    Ok(()) if lock(&self.state).unary.is_some() => UPGRADE_RETRY,
                    Ok(()) => Duration::ZERO,
                };
            self.changed.send_replace(());
            sleep(DIAL_PAUSE).await;
        }
    }

    /// Logs a failed dial if a report is due. Returns the time at which the next report is due. `due` is `None` for the first failure of a
    /// series.
    fn report_failure(&self, error: &Status, due: Option<Instant>) -> Instant {
        let now = Instant::now();
        let due = due.unwrap_or(now + REPORT_DELAY);
        // `FailedPrecondition` means that the member has refused this one, which `record_failure` reports. A member that the membership
        // does not list is not worth a warning.
        if now < due || error.code() == Code::FailedPrecondition || !self.is_listed() {
            return due;
        }
        let url = self.url().unwrap_or_default();
        tracing::warn!(peer = %format_args!("{:x}", self.id), url, error = error.message(), "failed to connect to a member");
        now + REPORT_INTERVAL
    }

    /// Records a failed dial, ends any fallback to unary calls, and makes the next dial use the member's next URL.
    fn record_failure(&self, error: Status) {
        self.report_refusal(&error);
        let mut state = lock(&self.state);
        // A member that asks for a pass is alive, and is about to dial this one.
        state.is_suspect &= error.code() != Code::Unauthenticated;
        state.failures += 1;
        state.error = Some(error);
        // `condition` is the member's last report of its fitness. If unary calls carried it, nothing keeps it current any longer.
        if state.is_unary() {
            state.condition = None;
        }
        state.unary = None;
        state.failed = Some(Instant::now());
        state.addresses.advance();
        // `is_suspect` means that the control stream has closed since the last dial. Now this dial has failed too, so the member is lost.
        if std::mem::take(&mut state.is_suspect) {
            state.lost = Some(Instant::now());
            self.local.changes.send_replace(());
        }
    }

    /// Dials the missing lanes. One lane is dialed before the rest, so that a member that is down costs only one connection attempt.
    async fn dial(self: &Arc<Self>) -> Result<(), Status> {
        let Some(&first) = lock(&self.state).missing_lanes().first() else { return Ok(()) };
        let url = self.url()?;
        let open = async |lane| {
            let opened = handshake::dial(&self.local, &self.resolver, &url, self.hello(lane)).await?;
            // Check the remote member's hello as if it had dialed in: `admit` checks that it may call this member, and `check_session` that
            // it runs as only one process. Report a refusal as `Unavailable`, because `FailedPrecondition` would mean that the remote
            // member has refused this one.
            let refused = |refusal: Status| DialError::Failed(Status::unavailable(refusal.message()));
            let hello = opened.hello;
            self.local.handler().and_then(|handler| handler.admit(&hello)).map_err(refused)?;
            self.check_release(&hello).await.map_err(|old| refused(old.into()))?;
            self.check_session(&hello).await.map_err(refused)?;
            // `true` marks the stream as outbound.
            self.local.spawn(self.attach(opened, true));
            Ok(())
        };
        let mut opened = open(first).await;
        if opened.is_ok() {
            let rest = lock(&self.state).missing_lanes();
            opened = join_few(rest.into_iter().map(&open)).await.into_iter().collect();
        }
        match opened {
            Ok(()) => Ok(()),
            Err(DialError::Failed(status)) => Err(status),
            // The address accepts connections, but not the HTTP upgrade that opens a stream.
            Err(DialError::NoUpgrade) => self.probe_unary(url).await,
        }
    }

    /// Warns if the remote member cannot be dialed from here. Called if that member has dialed all lanes itself, in which case a wrong URL,
    /// certificate or firewall rule would otherwise go unnoticed.
    async fn check_outbound(self: Arc<Self>) {
        let Ok(url) = self.url() else { return };
        // `unused` is cancelled when the link's dialing is to stop.
        if let Some(Err(status)) = self.unused.run_until_cancelled(self.probe(url)).await
            && self.is_connected()
        {
            let peer = format!("{:x}", self.id);
            tracing::warn!(%peer, error = status.message(), "failed to dial a member; using its inbound connections instead");
        }
    }

    fn channel(&self) -> PeerChannel {
        PeerChannel::new(self.local.connector.to_member(self.id))
    }

    /// Makes one unary call on a new connection. Returns the connection, and the member's protocol version.
    pub(super) async fn probe(&self, url: String) -> Result<(PeerChannel, u32), Status> {
        let mut channel = self.channel();
        channel.connect(|| Ok(url)).await?;
        let hello = self.hello(Lane::Control);
        let limit = self.local.connector.connect_timeout;
        let response = unary::call(&mut channel, Some(&hello), Method::Members, MembersRequest::default(), limit).await?;
        Ok((channel, response.protocol))
    }

    /// Probes the member with a unary call, and falls back to unary calls if the probe succeeds.
    async fn probe_unary(self: &Arc<Self>, url: String) -> Result<(), Status> {
        let (channel, protocol) = self.probe(url).await.map_err(|status| match status.code() {
            Code::FailedPrecondition | Code::Unauthenticated => status,
            code => {
                let hint = "the address takes neither an HTTP/1.1 upgrade nor gRPC; a proxy between members must pass one of them";
                Status::new(code, format!("{}; {hint}", status.message()))
            }
        })?;
        self.check_unary_release(protocol, &channel).await.map_err(|old| Status::unavailable(old.to_string()))?;
        self.check_unary_lanes();
        let mut state = lock(&self.state);
        // The member has answered, so clear the signs of its loss.
        state.is_suspect = false;
        state.lost = None;
        state.failed = None;
        if state.unary.is_none() {
            tracing::info!(peer = %format_args!("{:x}", self.id), "a member accepts no streams; falling back to unary calls");
            // One channel for each lane. The probe's channel serves the control lane.
            state.unary = Some([channel, self.channel(), self.channel()]);
            // Start the wait for the remote member's unary calls. A long time without one shows that it cannot dial this member.
            state.called = Some(Instant::now());
            state.has_missed_ping = false;
            self.local.changes.send_replace(());
        }
        Ok(())
    }

    /// Tests each open unary channel of the log and bulk lanes with a call. Only the control channel is pinged, so a failure of these two
    /// would otherwise go unnoticed. A channel that fails is connected again on its next use.
    fn check_unary_lanes(self: &Arc<Self>) {
        for lane in [Lane::Log, Lane::Bulk] {
            let channel = lock(&self.state).unary.as_ref().map(|channels| channels[lane as usize].clone());
            let Some(mut channel) = channel.filter(PeerChannel::is_open) else { continue };
            let link = self.clone();
            self.local.spawn(async move {
                let hello = link.hello(lane);
                if unary::call(&mut channel, Some(&hello), Method::Members, MembersRequest::default(), SILENCE).await.is_err() {
                    // A clone of a channel has its own state, so the lane's channel may still look open. Replace it with this clone. If the
                    // failure has closed the clone, that triggers a new dial.
                    link.keep_channel(lane, &channel);
                }
            });
        }
    }
}
