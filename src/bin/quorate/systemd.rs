//! systemd notifications for units with `Type=notify`, like etcd's.
//!
//! ```text
//! NOTIFY_SOCKET=/run/systemd/notify     READY=1 once there is a leader, STOPPING=1 when the shutdown begins
//!                                       STATUS=... whenever the reason for being unready or unhealthy changes
//! WATCHDOG_USEC=30000000                WATCHDOG=1 every 10 s while the server's thread responds, with or without a quorum
//! ```
//!
//! As with etcd, a start without a quorum lasts until the unit's `TimeoutStartSec`. The timeout is the operator's, so it is not extended.
//!
//! The crate `sd-notify` is not used, because it cannot send to an abstract socket (`NOTIFY_SOCKET=@name`).

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;
use std::time::Duration;

use quorate::Readiness;

/// How often the readiness is polled until systemd has been told `READY=1`, and afterwards.
const STARTING_POLL: Duration = Duration::from_millis(100);
const RUNNING_POLL: Duration = Duration::from_secs(1);

/// Pings per watchdog interval; one late ping must not cause a restart.
const PINGS_PER_PERIOD: u32 = 3;

static SENDER: OnceLock<UnixDatagram> = OnceLock::new();

/// Opens the socket in advance, so that notifications need no free descriptor later. If that fails, each notification tries again.
pub fn prepare() {
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        let _ = sender();
    }
}

fn sender() -> io::Result<&'static UnixDatagram> {
    SENDER.get().map_or_else(|| UnixDatagram::unbound().map(|socket| SENDER.get_or_init(|| socket)), Ok)
}

/// Tells systemd when the process is first ready, and keeps its status line current.
pub async fn report(readiness: impl Fn() -> Readiness) -> Infallible {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return std::future::pending().await;
    }

    let mut was_ready = false;
    let mut reported = None;
    loop {
        let Readiness { is_ready, reason, .. } = readiness();
        if reason != reported {
            notify(&format!("STATUS={}", reason.as_deref().unwrap_or("serving")));
            reported = reason;
        }
        if is_ready && !was_ready {
            notify("READY=1");
            was_ready = true;
        }
        tokio::time::sleep(if was_ready { RUNNING_POLL } else { STARTING_POLL }).await;
    }
}

/// Feeds systemd's watchdog, if enabled, for as long as `ping` keeps returning.
pub async fn feed_watchdog(ping: impl AsyncFn()) -> Infallible {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let is_ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    let Some(period) = number("WATCHDOG_USEC").filter(|micros| is_ours && *micros > 0) else { return std::future::pending().await };
    loop {
        ping().await;
        notify("WATCHDOG=1");
        tokio::time::sleep(Duration::from_micros(period) / PINGS_PER_PERIOD).await;
    }
}

/// Sends a state to systemd, if `NOTIFY_SOCKET` is set.
pub fn notify(state: &str) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, state)
    {
        tracing::warn!(%error, socket = %socket.display(), "failed to notify systemd of {state}");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => quorate::internals::system::abstract_socket_address(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    sender()?.send_to_addr(state.as_bytes(), &address).map(drop)
}
