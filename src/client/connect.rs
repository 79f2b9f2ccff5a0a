//! Creates remote clients, and derives clients with another user or a namespace.

use super::Client;
use super::backend::{ClientBackend, Target};
use super::in_process::Identity;
use super::namespace::Namespace;
use super::remote::{Endpoints, RemoteBackend, RemoteOptions};
use super::runtime::RuntimeShutdown;
use crate::config::Url;
use crate::error::{Error, Result};
use crate::runtime::executor::Executor;

/// # Connections
impl Client {
    /// Creates a client of a remote quorate or etcd cluster. The client connects when it is first used, to the first endpoint that accepts
    /// a connection. It keeps that endpoint until the endpoint fails.
    ///
    /// The current tokio runtime runs the client's connections and timers. The client's calls work on any executor while that runtime is
    /// running, and fail with [`Error::Stopped`] once it has shut down.
    ///
    /// Outside tokio the client starts a thread, which ends with its last clone.
    ///
    /// # Errors
    /// `Config` for an invalid endpoint, option or TLS file, and for an `https` endpoint without TLS files; `Io` if the thread cannot be
    /// started. Unreachable endpoints are reported only by later calls.
    pub fn remote(endpoints: impl Into<Endpoints>, options: RemoteOptions) -> Result<Client> {
        Self::remote_on(Executor::current()?, endpoints.into(), options)
    }

    /// As [`remote`](Self::remote), on the given runtime.
    pub(crate) fn remote_on(executor: Executor, endpoints: Endpoints, mut options: RemoteOptions) -> Result<Client> {
        options.tls.resolve_paths();
        // The sentinel is a future that must run on the runtime. It completes when the last client is gone, and `keep_runtime` then
        // releases the executor. If the runtime drops the sentinel earlier, the client knows that its runtime has shut down.
        let (shutdown, sentinel) = RuntimeShutdown::with_sentinel();
        let client = {
            let _entered = executor.handle.enter();
            Self::remote_with_shutdown(endpoints, options, shutdown)?
        };

        let keep_runtime = async move {
            sentinel.await;
            drop(executor);
        };
        client.backend.spawn(keep_runtime).detach();
        Ok(client)
    }

    /// As [`remote`](Self::remote), for a runtime that announces its shutdown. After the announcement, calls fail with [`Error::Stopped`],
    /// as in-process calls do.
    pub(crate) fn remote_with_shutdown(
        endpoints: impl Into<Endpoints>,
        options: RemoteOptions,
        shutdown: RuntimeShutdown,
    ) -> Result<Client> {
        let remote = RemoteBackend::new(endpoints.into(), options, shutdown)?;
        Ok(Client::of(ClientBackend::Remote(remote)))
    }

    /// Returns an in-process client that acts as the given user. Once authentication is enabled, each call is checked against that user's
    /// permissions; the host's own client is unrestricted. The user need not exist yet, and no password is required.
    ///
    /// # Errors
    /// `Config` for a remote client, which logs in with [`RemoteOptions`], and for an empty name.
    pub fn as_user(&self, name: &str) -> Result<Client> {
        // Unlike `target`, `nearest` returns the member in this process even while a node's calls bypass that member.
        match self.backend.nearest() {
            Target::InProcess(member) if !name.is_empty() => {
                let member = member.acting_as(Identity::User(name.into()));
                Ok(Client { backend: ClientBackend::InProcess(member), ..self.clone() })
            }
            Target::InProcess(_) => Err(Error::Config("the user name is empty".into())),
            Target::Remote(_) => Err(Error::Config(format!("a remote client cannot switch to user {name:?}; use RemoteOptions"))),
        }
    }

    /// Returns a client that sees only the keys under a prefix, with the prefix removed. This applies to keys, ranges, watches,
    /// transactions, locks and elections, as in etcd's namespace package. Other clients see the full keys.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut config = quorate::Config::default();
    /// # config.data_dir = Some(dir.path().into());
    /// # config.listen_client_urls.clear();
    /// # config.listen_peer_urls.clear();
    /// # let server = quorate::Server::start(config).await?;
    /// # let client = server.client();
    /// let tenant = client.namespaced("tenants/a/");
    /// tenant.key("volume").put("1").await?;
    /// assert_eq!(tenant.prefix("").list().await?.kvs[0].key, "volume");
    /// assert_eq!(client.prefix("").list().await?.kvs[0].key, "tenants/a/volume");
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub fn namespaced(&self, prefix: impl AsRef<[u8]>) -> Client {
        Client { namespace: Namespace::within(self.namespace.as_ref(), super::requests::copied(prefix)), ..self.clone() }
    }

    /// Returns the endpoint of the current connection, or `None` if the client is in process or is not connected.
    pub fn endpoint(&self) -> Option<Url> {
        match self.backend.target() {
            Target::InProcess(_) => None,
            Target::Remote(remote) => remote.endpoint(),
        }
    }
}
