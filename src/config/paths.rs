//! Makes the relative paths in settings absolute when a server, node or proxy starts.
//!
//! Files are opened again long after the start: certificates are reloaded, and a node reopens its directories when it changes its role. By
//! then the host may have changed its working directory.
//!
//! # Caveats
//! - The URL of a Unix socket stays as it is, because it may be advertised, and the length of a socket's path is limited.

use std::path::{Path, PathBuf};

use super::{BackupConfig, BackupLocation, Config, ProxyConfig, TlsFiles, TransportSecurity};

/// The options of `auth-token` that name files.
const TOKEN_FILE_OPTIONS: [&str; 2] = ["pub-key", "priv-key"];

/// The endings of the names of those object store options that name files.
const STORE_FILE_OPTIONS: [&str; 4] = ["_file", "_path", "service_account", "application_credentials"];

/// Makes a path absolute. If that fails, as when the working directory is gone, the path is unchanged, and its first use reports the error.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    if path.is_absolute() { path.to_owned() } else { std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) }
}

/// Makes each path [absolute].
pub(crate) fn resolve<'a>(paths: impl IntoIterator<Item = &'a mut PathBuf>) {
    for path in paths {
        *path = absolute(path);
    }
}

/// As [`absolute`], for a path within a text. `None` if the result is not UTF-8.
fn absolute_text(path: &str) -> Option<String> {
    absolute(Path::new(path)).into_os_string().into_string().ok()
}

impl Config {
    pub(crate) fn resolve_paths(&mut self) {
        self.data_dir = Some(absolute(&self.effective_data_dir()));
        resolve(&mut self.wal_dir);
        self.client_transport_security.resolve_paths();
        self.peer_transport_security.resolve_paths();
        self.discovery.tls.resolve_paths();
        self.auth_token = self.auth_token.split(',').map(resolved_token_option).collect::<Vec<_>>().join(",");
    }
}

/// Makes the path in one option of `auth-token` absolute. The option is unchanged if it names no file, or if the setting's syntax cannot
/// express the absolute path.
fn resolved_token_option(option: &str) -> String {
    let file = option.split_once('=').filter(|(name, _)| TOKEN_FILE_OPTIONS.contains(name));
    match file.map(|(name, path)| (name, absolute_text(path))) {
        Some((name, Some(path))) if !path.contains([',', '=']) => format!("{name}={path}"),
        _ => option.to_owned(),
    }
}

impl TransportSecurity {
    fn resolve_paths(&mut self) {
        let TransportSecurity { cert_file, key_file, trusted_ca_file, client_cert_file, client_key_file, crl_file, .. } = self;
        resolve([cert_file, key_file, trusted_ca_file, client_cert_file, client_key_file, crl_file].into_iter().flatten());
    }
}

impl TlsFiles {
    pub(crate) fn resolve_paths(&mut self) {
        let TlsFiles { ca, cert, key } = self;
        resolve([ca, cert, key].into_iter().flatten());
    }
}

impl ProxyConfig {
    pub(crate) fn resolve_paths(&mut self) {
        self.tls.resolve_paths();
        self.server.resolve_paths();
    }
}

impl BackupConfig {
    pub(crate) fn resolve_paths(&mut self) {
        // Parse the location first, because a URL would pass for a relative path. A mistyped location, such as `s3:/bucket`, is a relative
        // path too: record its warning now, because the absolute path hides the mistake.
        if matches!(BackupLocation::parse_text(&self.dir), Ok(BackupLocation::Directory(path)) if path.is_relative()) {
            self.misspelling = self.likely_mistake();
            self.dir = absolute(&self.dir);
        }
        resolve(&mut self.key_file);

        for (name, value) in self.store_options.iter_mut() {
            if STORE_FILE_OPTIONS.iter().any(|ending| name.ends_with(ending))
                && let Some(path) = absolute_text(value)
            {
                *value = path;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::backup::StoreOptions;

    fn here(name: &str) -> PathBuf {
        std::env::current_dir().unwrap().join(name)
    }

    #[test]
    fn every_path_of_a_member_is_resolved() {
        let file = || Some(PathBuf::from("relative"));
        let security = TransportSecurity {
            cert_file: file(),
            key_file: file(),
            trusted_ca_file: file(),
            client_cert_file: file(),
            client_key_file: file(),
            crl_file: file(),
            ..TransportSecurity::default()
        };
        let mut config = Config::default().with_wal_dir("relative").with_peer_transport_security(security.clone());
        config.client_transport_security = security;
        config.discovery.tls = TlsFiles { ca: file(), cert: file(), key: file() };
        config.auth_token = "jwt,pub-key=relative,priv-key=,sign-method=RS256".into();

        config.resolve_paths();
        assert_eq!(config.data_dir, Some(here("default.etcd")));
        assert_eq!(config.auth_token, format!("jwt,pub-key={},priv-key=,sign-method=RS256", here("relative").display()));
        assert!(!format!("{config:?} {:?}", config.discovery.tls).contains("\"relative\""), "{config:?}");
    }

    #[test]
    fn backup_store_keeps_its_url_and_its_warning() {
        let resolved = |location: &str| {
            let mut config = BackupConfig::new(location);
            config.store_options = StoreOptions::new([("google_service_account", "key.json"), ("aws_region", "north")]);
            config.resolve_paths();
            config
        };
        for url in ["file:///backups", "s3://bucket/prefix"] {
            assert_eq!(resolved(url).dir, Path::new(url));
        }

        let misspelled = resolved("~/backups");
        assert_eq!(misspelled.dir, here("~/backups"));
        assert!(misspelled.likely_mistake().is_some());
        let key = here("key.json").display().to_string();
        assert_eq!(misspelled.store_options, StoreOptions::new([("google_service_account", &*key), ("aws_region", "north")]));
    }
}
