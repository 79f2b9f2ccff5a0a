//! The client port of an in-memory member, which the test server runs.
//!
//! A test can replace the member's server without disconnecting its clients. For that, the port is served on a thread of its own, and its
//! connections can outlive a server. Each server calls `serve` when it starts, and `close` when it stops. If `keep` was called in between,
//! the port stays open, and the next server takes over its connections.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use crate::api::transport::ConnectionThread;
use crate::api::{App, Limits, Listener, Serving};
use crate::error::Result;
use crate::net::tls::Acceptor;
use crate::util::listening::Listening;
use crate::util::sync::lock;

pub(crate) struct ClientPort {
    /// `None` while the port is closed.
    open: Mutex<Option<OpenPort>>,
    listen: Box<dyn Fn() -> Result<Listening<TcpListener>> + Send + Sync>,
    limits: OnceLock<Arc<Limits>>,
    /// Whether the port stays open when its server stops.
    is_kept: AtomicBool,
    thread: ConnectionThread,
}

struct OpenPort {
    serving: Serving,
    /// The services of the current server. A later server replaces them, without closing the connections.
    app: Arc<Mutex<App>>,
    _listener: Listening<TcpListener>,
}

impl ClientPort {
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn new(listen: impl Fn() -> Result<Listening<TcpListener>> + Send + Sync + 'static) -> Result<ClientPort> {
        let thread = ConnectionThread::start("quorate-clients")?;
        Ok(ClientPort { open: Mutex::default(), listen: Box::new(listen), limits: OnceLock::new(), is_kept: false.into(), thread })
    }

    /// The port's limits. The first server creates them, and later servers share them, because connections outlive a server.
    pub(in crate::server) fn limits(&self, create: impl FnOnce() -> Arc<Limits>) -> Arc<Limits> {
        self.limits.get_or_init(create).clone()
    }

    /// Sends all further requests to `app`, also those on open connections. Opens the port if it is closed; only then are `tls` and
    /// `limits` used.
    ///
    /// # Errors
    /// `Io`.
    pub(in crate::server) fn serve(&self, app: App, tls: Option<Acceptor>, limits: Arc<Limits>) -> Result<()> {
        self.is_kept.store(false, Ordering::Relaxed);
        let mut open = lock(&self.open);
        if let Some(open) = &*open {
            *lock(&open.app) = app;
            return Ok(());
        }
        let listener = (self.listen)()?;
        let app = Arc::new(Mutex::new(app));
        let _entered = self.thread.runtime().enter();
        let serving = Serving::start(Listener::shared(&listener, tls)?, limits, App { delegate: Some(app.clone()), ..App::default() });
        *open = Some(OpenPort { serving, app, _listener: listener });
        Ok(())
    }

    /// Makes [`close`](Self::close) leave the port and its connections open, until the next server has taken them over.
    pub fn keep(&self) {
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Closes the port and its connections as a crash would, unless they are [kept](Self::keep).
    pub async fn close(&self) {
        let open = {
            let mut open = lock(&self.open);
            if self.is_kept.load(Ordering::Relaxed) { None } else { open.take() }
        };
        if let Some(open) = open {
            open.serving.abort().await;
        }
    }

    /// Waits until the port's thread has handled the data and the disconnections that have arrived so far.
    pub async fn catch_up(&self) {
        // A timer fires only after the sockets were polled. The task fails only if the thread has ended.
        let _ = self.thread.runtime().spawn(async { tokio::time::sleep(std::time::Duration::from_millis(1)).await }).await;
    }
}
