//! Validation of a [`Config`].

use std::collections::BTreeSet;
use std::fmt::Display;

use super::url::comma_separated;
use super::{
    ClusterState, Config, ELECTION_TIMEOUT_MS_MAX, REQUEST_BYTES_MAX, THREADS_MAX, Url, VALUE_CACHE_BYTES_MIN, WATCH_PROGRESS_INTERVAL_MIN,
};
use crate::error::{Error, Result};

/// Maximum length of a member's name. The length is limited because every member stores the name.
const NAME_BYTES_MAX: usize = 1024;

/// Maximum total length of a member's advertised client URLs. The length is limited because every member stores them.
const ADVERTISED_BYTES_MAX: usize = 4096;

/// The error for an invalid setting. `expected` is a clause that describes the valid values, or the remedy.
pub(super) fn invalid(setting: &str, value: impl Display, expected: impl Display) -> Error {
    Error::Config(format!("{setting} is {value}; {expected}"))
}

impl Config {
    /// Checks every setting by itself and against the other settings. The checks for a first start are separate: see
    /// [`validate_bootstrap`](Self::validate_bootstrap).
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid setting.
    pub fn validate(&self) -> Result<()> {
        self.validate_names_and_urls()?;
        self.validate_tls()?;
        self.validate_access()?;
        self.validate_discovery()?;
        self.validate_limits()?;
        self.validate_budget()?;
        self.auto_compaction().map(drop)
    }

    /// The part of [`validate`](Self::validate) that a restore needs. A restore writes a member's data directory, but does not start the
    /// member.
    pub(super) fn validate_names_and_urls(&self) -> Result<()> {
        self.validate_member()?;
        self.validate_urls()
    }

    fn validate_member(&self) -> Result<()> {
        let name = || format!("{:?}", self.name);
        if self.name.is_empty() || self.name.contains([',', '=']) || self.name.chars().any(char::is_control) {
            return Err(invalid("name", name(), "it must not be empty, nor contain a comma, an equals sign or a control character"));
        }
        if self.name.len() > NAME_BYTES_MAX {
            return Err(invalid("name", format!("{} bytes long", self.name.len()), format!("it must have at most {NAME_BYTES_MAX} bytes")));
        }
        for (setting, path) in [("data-dir", &self.data_dir), ("wal-dir", &self.wal_dir)] {
            if path.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
                return Err(invalid(setting, "empty", "set it to a directory, or leave it unset"));
            }
        }
        Ok(())
    }

    fn validate_urls(&self) -> Result<()> {
        let listeners = [
            ("listen-client-urls", &self.listen_client_urls),
            ("listen-peer-urls", &self.listen_peer_urls),
            ("listen-client-http-urls", &self.listen_client_http_urls),
            ("listen-metrics-urls", &self.listen_metrics_urls),
        ];
        let mut bound: Vec<(&str, &Url)> = Vec::new();
        for (setting, urls) in listeners {
            for url in urls {
                self.validate_listener(setting, url)?;
                if url.socket_path().is_none() && url.listen_ip().is_none() {
                    return Err(invalid(setting, url, "a listen URL must have an IP address or localhost"));
                }
                // Two URLs must not share an address, with one exception: a `listen-client-*` setting may have the address once with TLS
                // and once without. `other` and `at` are the setting and the URL of an earlier listener.
                let is_pair =
                    |other: &str, at: &Url| other == setting && other.starts_with("listen-client-") && at.is_tls() != url.is_tls();
                let taken = bound.iter().find(|(other, at)| at.is_same_address(url) && !is_pair(other, at));
                if let Some((other, _)) = taken {
                    return Err(invalid(setting, url, format!("{other} uses the same address; choose another port")));
                }
                bound.push((setting, url));
            }
        }
        let bytes: usize = self.advertise_client_urls.iter().map(|url| url.to_string().len()).sum();
        if bytes > ADVERTISED_BYTES_MAX {
            let expected = format!("the URLs must total at most {ADVERTISED_BYTES_MAX} bytes, because every member stores them");
            return Err(invalid("advertise-client-urls", format!("{bytes} bytes long"), expected));
        }
        Ok(())
    }

    fn validate_limits(&self) -> Result<()> {
        let heartbeat = self.heartbeat_interval_ms;
        let election = self.election_timeout_ms;
        if heartbeat == 0 {
            return Err(invalid("heartbeat-interval", "0 ms", "it must be at least 1 ms"));
        }
        let election_min = heartbeat.saturating_mul(5);
        if election < election_min {
            let expected = format!("it must be at least 5 times heartbeat-interval ({heartbeat} ms), which is {election_min} ms");
            return Err(invalid("election-timeout", format!("{election} ms"), expected));
        }
        if election > ELECTION_TIMEOUT_MS_MAX {
            let expected = format!("it must be at most {ELECTION_TIMEOUT_MS_MAX} ms");
            return Err(invalid("election-timeout", format!("{election} ms"), expected));
        }
        for (setting, is_zero) in [("max-txn-ops", self.max_txn_ops == 0), ("max-concurrent-streams", self.max_concurrent_streams == 0)] {
            if is_zero {
                return Err(invalid(setting, 0, "it must be at least 1"));
            }
        }
        if self.threads > THREADS_MAX {
            return Err(invalid("threads", self.threads, format!("it must be at most {THREADS_MAX}")));
        }
        if !(1..=REQUEST_BYTES_MAX).contains(&self.max_request_bytes) {
            return Err(invalid("max-request-bytes", self.max_request_bytes, format!("it must be from 1 to {REQUEST_BYTES_MAX}")));
        }
        let progress_interval = self.watch_progress_notify_interval;
        if progress_interval < WATCH_PROGRESS_INTERVAL_MIN {
            let expected = format!("it must be at least {WATCH_PROGRESS_INTERVAL_MIN:?}");
            return Err(invalid("watch-progress-notify-interval", format!("{progress_interval:?}"), expected));
        }
        if let Some(bytes) = self.value_cache_bytes.filter(|bytes| *bytes < VALUE_CACHE_BYTES_MIN) {
            return Err(invalid("value-cache-bytes", bytes, format!("it must be at least {VALUE_CACHE_BYTES_MIN}")));
        }
        if self.compact_hash_check && self.compact_hash_check_time.is_zero() {
            let expected = "it must be greater than 0 if experimental-compact-hash-check-enabled is true";
            return Err(invalid("compact-hash-check-time", "0s", expected));
        }
        Ok(())
    }

    /// Checks the settings that are used only with an empty data directory. As in etcd, they are ignored on a restart.
    ///
    /// # Errors
    /// [`Error::Config`] if `initial_cluster` lacks this member, has other URLs for it, lists a URL twice, or names no cluster to join.
    pub fn validate_bootstrap(&self) -> Result<()> {
        let wrong = |expected: String| Err(invalid("initial-cluster", &self.initial_cluster, expected));
        let members = self.initial_members()?;
        if self.initial_cluster_state == ClusterState::Existing && members.len() < 2 {
            return wrong("with initial-cluster-state existing it must contain the cluster's members and this one".into());
        }
        // Without `initial-cluster`, this member is the only one.
        if members.is_empty() {
            return Ok(());
        }
        let mut seen = BTreeSet::new();
        if let Some(url) = members.iter().flat_map(|(_, urls)| urls).find(|url| !seen.insert(*url)) {
            return wrong(format!("two members must not have the same URL, {url}"));
        }
        let Some((_, urls)) = members.iter().find(|(name, _)| *name == self.name) else {
            return wrong(format!("it must contain this member, {:?}", self.name));
        };
        // Host names are not resolved, so `may_be_same_set` lets any name but `localhost` match any host.
        let advertised = &self.initial_advertise_peer_urls;
        if !advertised.is_empty() && !Url::may_be_same_set(urls, advertised) {
            let advertised = comma_separated(advertised);
            return wrong(format!("it must have the same URLs for this member as initial-advertise-peer-urls: {advertised}"));
        }
        Ok(())
    }
}
