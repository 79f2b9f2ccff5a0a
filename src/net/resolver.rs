//! Name lookups for peers and object stores, done in the background. Concurrent connections to a name share one lookup.
//!
//! A connection immediately uses the addresses from the last successful lookup, and starts a new lookup for the next connection, unless one
//! is running or has just ended. A name server that is slow or down therefore delays a connection only if the name has no cached addresses,
//! or if they are older than the resolver's maximum age. Even such old addresses are used if the new lookup fails.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use tokio::time::Instant;
use tonic::codegen::Service;

use crate::util::sync::lock;

/// How long the result of a lookup is reused, even if the lookup failed.
const LOOKUP_PAUSE: Duration = Duration::from_millis(250);

type Lookup = Shared<BoxFuture<'static, Result<Vec<IpAddr>, String>>>;

/// A caching DNS resolver. Clones share the cache.
#[derive(Clone)]
pub(crate) struct Resolver {
    spawn: Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>,
    /// Addresses older than this are used only if a new lookup fails.
    age_max: Duration,
    hosts: Arc<Mutex<BTreeMap<String, Host>>>,
}

struct Host {
    /// The result and the time of the last lookup that succeeded.
    found: Option<(Vec<IpAddr>, Instant)>,
    /// The latest lookup, which may still be running.
    newest: Lookup,
    /// When the latest lookup finished; `None` while it is running.
    ended: Option<Instant>,
}

impl Resolver {
    /// `spawn` runs each lookup to its end, so that its result is kept even if no connection waits for it.
    pub fn new(age_max: Duration, spawn: impl Fn(BoxFuture<'static, ()>) + Send + Sync + 'static) -> Resolver {
        Resolver { spawn: Arc::new(spawn), age_max, hosts: Arc::default() }
    }

    /// Drops all cached names except `names`, and starts lookups for names that are not cached yet.
    pub fn follow(&self, names: &[&str]) {
        let mut hosts = lock(&self.hosts);
        hosts.retain(|name, _| names.contains(&name.as_str()));
        for name in names {
            hosts.entry((*name).to_owned()).or_insert_with(|| self.start_lookup(name, None));
        }
    }

    /// Returns the addresses of a name. Waits for a lookup only if no cached addresses are younger than `age_max`.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let (lookup, old) = {
            let mut hosts = lock(&self.hosts);
            let host = hosts.entry(name.to_owned()).or_insert_with(|| self.start_lookup(name, None));
            // Start a new lookup, unless the latest one is still running or has only just ended.
            if host.ended.is_some_and(|ended| ended.elapsed() >= LOOKUP_PAUSE) {
                *host = self.start_lookup(name, host.found.take());
            }
            match host.found.clone().filter(|(addresses, _)| !addresses.is_empty()) {
                Some((addresses, at)) if at.elapsed() < self.age_max => return Ok(addresses),
                old => (host.newest.clone(), old),
            }
        };

        // There are no recent addresses, so wait for the latest lookup. If it fails, fall back on the `old` addresses, if there are any.
        lookup.await.or_else(|why| old.map(|(addresses, _)| addresses).ok_or(why)).map_err(io::Error::other)
    }

    /// Spawns a lookup, and returns the name's new cache entry. `found` is the previous result, which stays until a lookup succeeds.
    fn start_lookup(&self, name: &str, found: Option<(Vec<IpAddr>, Instant)>) -> Host {
        let hosts = Arc::downgrade(&self.hosts);
        let name = name.to_owned();
        let resolving = async move {
            let found = lookup(&name).await.map_err(|err| format!("failed to resolve {name}: {err}"));
            if let Some(hosts) = hosts.upgrade()
                && let Some(host) = lock(&hosts).get_mut(&name)
            {
                host.ended = Some(Instant::now());
                if let Ok(found) = &found {
                    host.found = Some((found.clone(), Instant::now()));
                }
            }
            found
        };
        let newest = resolving.boxed().shared();
        (self.spawn)(newest.clone().map(drop).boxed());
        Host { found, newest, ended: None }
    }
}

async fn lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    #[cfg(feature = "simulation")]
    if let Some(lookup) = crate::net::channel::transport::simulated_lookup(name) {
        return lookup.await;
    }
    Ok(tokio::net::lookup_host((name, 0)).await?.map(|address| address.ip()).collect())
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

/// Lets hyper's connector use this resolver. The connector sets the port and tries the addresses.
impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move {
            let addresses: Vec<_> = resolver.resolve(name.as_str()).await?.into_iter().map(|ip| SocketAddr::new(ip, 0)).collect();
            Ok(addresses.into_iter())
        })
    }
}
