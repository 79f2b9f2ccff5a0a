//! What systemd is told about the process, for units with `Type=notify`, as etcd's has.
//!
//! ```text
//! NOTIFY_SOCKET=/run/systemd/notify     READY=1 once there is a leader, STOPPING=1 when the shutdown begins
//! WATCHDOG_USEC=30000000                WATCHDOG=1 every 10 s in which the server's thread has answered, with or without a quorum
//! ```

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Signs of life in each period of the watchdog, so that a late one is no death.
const PINGS_PER_PERIOD: u32 = 3;

/// Feeds systemd's watchdog, if it has one, for as long as `ping` returns.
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

/// Tells systemd a new state, if it has asked for that.
pub fn notify(state: &str) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, state)
    {
        tracing::warn!(%error, socket = %socket.display(), "cannot tell systemd {state}");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes() {
        // An abstract name: there is no such file.
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}
