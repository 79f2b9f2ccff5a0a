//! The flow control windows of an HTTP/2 connection, which limit how much a client may send before the server reads it.
//!
//! The server must be able to buffer all that a window lets the client send, so with a small memory pool the windows are narrow. That would
//! slow the large requests, or *uploads*, of a distant client. A connection that uploads therefore gets wide windows, which are charged to
//! the pool. They narrow again when the connection has stopped uploading, or when an upload on any connection is *parked*: it has to wait
//! for memory before it is *admitted*.
//!
//! # Invariants
//! - The connection's window grows by the bytes that its parked uploads may fill, so they block neither admitted uploads nor small calls.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Sleep, sleep};

use super::super::limits::{ConnectionUsage, STREAM_WINDOW_MAX};
use super::socket::ConnectionIo;
use crate::budget::memory::{Charge, Part, Queued};

/// The narrow window of a connection, as a multiple of that of a stream.
pub(super) const STREAMS_PER_WINDOW: usize = 4;

const WIDE_STREAM_WINDOW: usize = 1 << 20;
pub(super) const WIDE_CONNECTION_WINDOW: usize = 2 << 20;

/// How long the windows stay wide after the last upload was admitted.
const WIDE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Windows {
    /// Runs while the windows are wide.
    wide: Option<Pin<Box<Sleep>>>,
    /// Charges the wide windows to the pool. If they narrow while this connection has parked uploads, the charge is kept, because those
    /// uploads may already have filled the wide windows.
    charge: Option<Charge>,
    /// The bytes by which the connection's window has been enlarged for parked uploads.
    parked: usize,
}

impl Windows {
    /// Adapts the windows to the connection's uploads, and wakes the task if there is a change to send.
    pub fn adapt(&mut self, conn: &mut h2::server::Connection<ConnectionIo, Bytes>, usage: &ConnectionUsage, cx: &mut Context<'_>) {
        let parked = usage.parked_bytes.load(Relaxed);
        let has_uploaded = usage.has_uploaded.load(Relaxed);
        // Fast path: the windows are narrow, and since the last call no upload was admitted (`has_uploaded`) and the parked bytes are
        // unchanged.
        if !has_uploaded && self.wide.is_none() && parked == self.parked {
            return;
        }

        let memory = &usage.limits.memory;
        let narrow = usage.limits.stream_window();
        // Wide windows are wanted until `WIDE_PERIOD` after the last upload, and are granted only while no upload is parked.
        let is_wanted = match &mut self.wide {
            Some(timer) => {
                if has_uploaded {
                    timer.set(sleep(WIDE_PERIOD));
                }
                timer.as_mut().poll(cx).is_pending()
            }
            // A stream window of `STREAM_WINDOW_MAX`, as on the peer port or with a large pool, is not widened.
            None => has_uploaded && narrow < STREAM_WINDOW_MAX && memory.room_for_windows() >= WIDE_CONNECTION_WINDOW,
        };
        let is_wide = is_wanted && parked == 0 && memory.waiting(Queued::Uploads) == 0;
        let changes_width = is_wide != self.wide.is_some();

        if changes_width {
            // This fails until the peer has acknowledged the previous settings. The acknowledgement wakes the task, which tries again.
            if conn.set_initial_window_size(if is_wide { WIDE_STREAM_WINDOW } else { narrow } as u32).is_err() {
                return;
            }
            self.wide = is_wide.then(|| Box::pin(sleep(WIDE_PERIOD)));
        }
        if is_wide {
            self.charge.get_or_insert_with(|| memory.charge(Part::Windows, WIDE_CONNECTION_WINDOW));
        } else if parked == 0 {
            self.charge = None;
        }
        usage.has_uploaded.store(false, Relaxed);

        if changes_width || parked != self.parked {
            // Parked uploads may also have filled a wide window, before it was narrowed.
            let for_parked = if parked > 0 { parked + WIDE_CONNECTION_WINDOW } else { 0 };
            conn.set_target_window_size(if is_wide { WIDE_CONNECTION_WINDOW } else { STREAMS_PER_WINDOW * narrow + for_parked } as u32);
            self.parked = parked;
            cx.waker().wake_by_ref();
        }
    }
}
