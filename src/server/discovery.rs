//! etcd's discovery service: the members of a new cluster find each other through a running cluster, by a token.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size               3                         written by the operator
//! /_etcd/registry/TOKEN/members/8e9e05c52164694d   a=http://10.0.0.1:2380    written by each member
//! ```
//!
//! The first `size` members to register form the cluster. Each member waits until all have registered, so that all start with the same
//! list. Keys, values and errors are etcd's.
//!
//! With `discovery-srv`, [`discover`] takes the members from DNS instead; see the module `srv`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::bootstrap::IdScheme;
use crate::client::{Client, RemoteOptions, Secret};
use crate::config::{Config, Discovery};
use crate::error::{Error, ErrorKind, Result};

const REGISTRY: &str = "/_etcd/registry";

/// The delay before the service is queried again.
const RETRY: Duration = Duration::from_millis(500);

/// How often to log that members are still missing.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Waits for the other members, and returns the configuration with the discovered initial members; `None` if discovery is not configured.
/// `given_up` returns true once startup has been cancelled.
///
/// # Errors
/// `Config` if the size key is missing or invalid, the cluster is full, or two members share a name; `PermissionDenied`; `Stopped` if
/// startup was cancelled.
pub(crate) async fn discover(config: &Config, given_up: &(dyn Fn() -> bool + Sync)) -> Result<Option<Config>> {
    let Discovery { token, endpoints, srv, .. } = &config.discovery;
    if !srv.is_empty() {
        #[cfg(feature = "dns")]
        return super::srv::discover(config, &crate::net::dns::Resolver::system()).await.map(Some);
        #[cfg(not(feature = "dns"))]
        return Err(Error::Config("discovery-srv needs the cargo feature `dns`".into()));
    }
    if endpoints.is_empty() {
        return Ok(None);
    }

    let client = Client::remote(endpoints.clone(), options(&config.discovery))?;
    let size_key = format!("{REGISTRY}/{token}/_config/size");
    let size = retry(given_up, || client.key(&size_key).get()).await?.ok_or_else(|| failed("size key not found"))?;
    let size = std::str::from_utf8(&size.value).ok().and_then(|text| text.trim().parse::<usize>().ok()).filter(|size| *size > 0);
    let size = size.ok_or_else(|| failed("size key is bad"))?;

    let urls = config.advertised_peer_urls(&config.listen_peer_urls);
    let prefix = format!("{REGISTRY}/{token}/members/");
    let own_key = format!("{prefix}{:x}", IdScheme::Sha1.member_id(&urls, token));
    let own = urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let mut logged: Option<Instant> = None;
    loop {
        // Only the first `size` registrations count. Register unless those places are taken, and then wait until all are taken.
        let mut members = retry(given_up, || client.prefix(&prefix).list()).await?.kvs;
        members.sort_by_key(|member| member.create_revision);
        members.truncate(size);
        let is_registered = members.iter().any(|member| member.key == own_key);
        if !is_registered && members.len() == size {
            return Err(failed("cluster is full"));
        }
        if !is_registered {
            retry(given_up, || client.key(&own_key).put(&own)).await?;
            continue;
        }
        if members.len() == size {
            let members: Vec<String> = members.iter().map(|member| String::from_utf8_lossy(&member.value).trim().to_owned()).collect();
            return joined(config, &members).map(Some);
        }
        if logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            tracing::info!(size, found = members.len(), "waiting for peers from discovery service");
            logged = Some(Instant::now());
        }
        if given_up() {
            return Err(Error::Stopped);
        }
        sleep(RETRY).await;
    }
}

/// The configuration with these initial members, each as `name=url,name=url`.
fn joined(config: &Config, members: &[String]) -> Result<Config> {
    let names: BTreeSet<&str> = members.iter().filter_map(|member| Some(member.split_once('=')?.0)).collect();
    if names.len() != members.len() {
        return Err(failed("each member needs a name of its own"));
    }
    let initial_cluster = members.join(",");
    let initial_cluster_token = config.discovery.token.clone();
    tracing::info!(cluster = initial_cluster, "discovery joined cluster successfully");
    Ok(Config { initial_cluster, initial_cluster_token, ..config.clone() })
}

fn options(discovery: &Discovery) -> RemoteOptions {
    // As in etcd, the user setting may include the password.
    let (user, password) = match discovery.user.split_once(':') {
        Some((user, password)) if discovery.password.is_empty() => (user, password),
        _ => (discovery.user.as_str(), discovery.password.as_str()),
    };
    RemoteOptions {
        request_timeout: discovery.request_timeout,
        connect_timeout: discovery.dial_timeout,
        tls: discovery.tls.clone(),
        skip_verify: discovery.insecure_skip_tls_verify,
        username: user.into(),
        password: Secret::new(password),
        ..RemoteOptions::default()
    }
}

fn failed(why: &str) -> Error {
    Error::Config(format!("discovery: {why}"))
}

/// Repeats a call to the service until it succeeds, permission is denied, or startup is cancelled.
async fn retry<T, F: Future<Output = Result<T>>>(given_up: &(dyn Fn() -> bool + Sync), mut call: impl FnMut() -> F) -> Result<T> {
    loop {
        match call().await {
            Err(err) if err.kind() == ErrorKind::PermissionDenied => return Err(err),
            Err(_) if given_up() => return Err(Error::Stopped),
            Err(err) => {
                tracing::warn!(error = %err, "the discovery service does not answer; trying again");
                sleep(RETRY).await;
            }
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ApplyError;

    #[test]
    fn members_with_the_same_name_are_refused() {
        let members = ["a=http://127.0.0.1:1".to_owned(), "a=http://127.0.0.1:2".to_owned()];
        assert!(matches!(joined(&Config::default(), &members), Err(Error::Config(why)) if why.contains("a name of its own")));
    }

    #[test]
    fn user_includes_the_password_unless_one_is_set() {
        for (password, expected) in [("", ("user", "a:b")), ("c", ("user:a:b", "c"))] {
            let options = options(&Discovery { user: "user:a:b".into(), password: password.into(), ..Discovery::default() });
            assert_eq!((options.username.as_str(), options.password.reveal()), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_retried_until_refused_or_cancelled() {
        let outcome = async |is_cancelled: bool, second: Result<()>| {
            let mut results = [Err(Error::Timeout), second].into_iter();
            retry(&|| is_cancelled, || std::future::ready(results.next().unwrap())).await
        };
        outcome(false, Ok(())).await.unwrap();
        assert!(matches!(outcome(false, Err(ApplyError::AuthFailed.into())).await, Err(Error::Apply(ApplyError::AuthFailed))));
        assert!(matches!(outcome(true, Ok(())).await, Err(Error::Stopped)));
    }
}
