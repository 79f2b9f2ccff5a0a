//! Partitions between members. Every connection between members passes through the filter of the member that dialed it.
//!
//! A cut connection is silent in both directions, as in a real partition. It has lost data, so its reads fail once the partition heals.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::config::Url;
use crate::net::channel::{ByteStream, SocketFilter};
use crate::util::sync::lock;

/// The current partition of a test cluster, if any. Members are identified by their peer ports.
#[derive(Default)]
pub(super) struct Partition(Mutex<State>);

#[derive(Default)]
struct State {
    /// The members on one side; empty if there is no partition.
    side: BTreeSet<u16>,
    /// Cancelled when this partition ends or is replaced.
    healed: CancellationToken,
}

impl Partition {
    /// Replaces the partition.
    pub fn set(&self, side: BTreeSet<u16>) {
        let mut state = lock(&self.0);
        let previous = std::mem::replace(&mut *state, State { side, healed: CancellationToken::new() });
        previous.healed.cancel();
    }

    /// The filter for the connections that this member dials.
    pub fn filter_of(self: &Arc<Self>, member: u16) -> SocketFilter {
        let partition = self.clone();
        Arc::new(move |url: &Url, socket| {
            let ends = [member, url.port().unwrap_or_default()];
            Box::new(Filtered { socket, partition: partition.clone(), ends, healed: None })
        })
    }
}

struct Filtered {
    socket: Box<dyn ByteStream>,
    partition: Arc<Partition>,
    /// The peer ports of the dialing and the dialed member.
    ends: [u16; 2],
    /// `None` until the connection is cut; then a future that completes when that partition ends.
    healed: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl Filtered {
    /// Cuts the connection for good if a partition separates its ends now. Returns whether it is cut, by this call or an earlier one.
    fn is_cut(&mut self) -> bool {
        let state = lock(&self.partition.0);
        if self.healed.is_none() && state.side.contains(&self.ends[0]) != state.side.contains(&self.ends[1]) {
            self.healed = Some(Box::pin(state.healed.clone().cancelled_owned()));
        }
        self.healed.is_some()
    }
}

impl AsyncRead for Filtered {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.is_cut();
        // A cut connection yields nothing until the partition heals, and then fails.
        match &mut self.healed {
            Some(healed) => healed.as_mut().poll(cx).map(|()| Err(io::ErrorKind::ConnectionReset.into())),
            None => Pin::new(&mut self.socket).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Filtered {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        // A cut connection accepts writes, and drops them.
        if self.is_cut() { Poll::Ready(Ok(buf.len())) } else { Pin::new(&mut self.socket).poll_write(cx, buf) }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
