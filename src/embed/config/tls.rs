//! Checks the settings for certificates, plain text and users against each other; `security.rs` reads the files. Also derives the previous
//! token that a node accepts, and the TLS settings of its server's ports.
//!
//! Nodes take their certificates either from files, or from the cluster's *own CA*, which issues them to nodes that know the token.

use std::path::PathBuf;

use super::{Backend, EmbedConfig, TlsMode, Token, invalid};
use crate::client::TlsFiles;
use crate::config::TransportSecurity;
use crate::config::tls::FileNames;
use crate::embed::bootstrap::client::is_tls;
use crate::embed::bootstrap::{node_dir, state_file};
use crate::error::Result;

/// The variables that name the TLS files: of the nodes, of their peer ports, and of the client for an external etcd.
pub(in crate::embed) const NODES: FileNames = FileNames { ca: "KV_TLS_CA", cert: "KV_TLS_CERT", key: "KV_TLS_KEY" };
pub(in crate::embed) const PEERS: FileNames = FileNames { ca: "KV_PEER_TLS_CA", cert: "KV_PEER_TLS_CERT", key: "KV_PEER_TLS_KEY" };
pub(in crate::embed) const ETCD: FileNames = FileNames { ca: "TLS_ETCD_CA", cert: "TLS_ETCD_CLIENT_CERT", key: "TLS_ETCD_CLIENT_KEY" };

/// Minimum token length when the token is used to obtain certificates. Anyone who can reach a node can record a message with the token's
/// HMAC, and test guesses against it.
const TOKEN_BYTES_MIN: usize = 24;

/// The files that are set, each with the name of its environment variable.
fn set(names: FileNames, files: &TlsFiles) -> impl Iterator<Item = (&'static str, &PathBuf)> {
    let all = [(names.ca, &files.ca), (names.cert, &files.cert), (names.key, &files.key)];
    all.into_iter().filter_map(|(name, file)| Some((name, file.as_ref()?)))
}

/// Checks that a certificate and its key are both set, or neither.
fn check_pair(names: FileNames, files: &TlsFiles) -> Result<()> {
    match (&files.cert, &files.key) {
        (Some(_), None) => invalid(format!("{} is set, and {} is not; set both", names.cert, names.key)),
        (None, Some(_)) => invalid(format!("{} is set, and {} is not; set both", names.key, names.cert)),
        _ => Ok(()),
    }
}

/// Checks the settings for certificates, plain text and users against each other. No file is read.
///
/// # Errors
/// `Config`, for the first invalid setting.
pub(super) fn validate(config: &EmbedConfig) -> Result<()> {
    let all = set(ETCD, &config.etcd_tls).chain(set(NODES, &config.tls)).chain(set(PEERS, &config.peer_tls));
    for (name, file) in all {
        if file.as_os_str().is_empty() {
            return invalid(format!("{name} is empty; name a file or leave it unset"));
        }
        if !cfg!(feature = "tls") {
            return invalid(format!("{name} is set, but this build has no TLS (the cargo feature `tls`)"));
        }
    }

    match config.backend {
        Backend::Etcd => validate_etcd(config),
        Backend::Embedded => validate_nodes(config),
    }
}

/// The checks for `KV_BACKEND=etcd`.
fn validate_etcd(config: &EmbedConfig) -> Result<()> {
    let files = &config.etcd_tls;
    check_pair(ETCD, files)?;

    let plain = config.addr.iter().find(|url| !url.is_tls());
    let secure = config.addr.iter().find(|url| url.is_tls());
    let ca = "set it to the file of the CA that has issued etcd's certificate";
    match (&files.ca, plain, secure) {
        (None, _, Some(url)) => return invalid(format!("KV_ADDR has {url}, and TLS_ETCD_CA is not set; {ca}")),
        (None, ..) if files.cert.is_some() => {
            return invalid(format!("TLS_ETCD_CLIENT_CERT is set, and TLS_ETCD_CA is not; {ca}, and use https:// in KV_ADDR"));
        }
        (Some(_), Some(url), _) => {
            let hint = url.to_string().replacen("http", "https", 1);
            return invalid(format!("KV_ADDR has {url}, and TLS_ETCD_CA is set; write {hint}, or unset TLS_ETCD_CA"));
        }
        _ => {}
    }

    let has_password = !config.password.reveal().is_empty();
    match (config.username.is_empty(), has_password) {
        (true, true) => invalid("ETCD_PASSWORD is set, and ETCD_USERNAME is not; set both"),
        (false, false) => invalid("ETCD_USERNAME is set, and ETCD_PASSWORD is not; set both"),
        _ => Ok(()),
    }
}

/// The checks for `KV_BACKEND=embedded`.
fn validate_nodes(config: &EmbedConfig) -> Result<()> {
    let first = |names, files| set(names, files).next().map(|(name, _)| name);
    if let Some(name) = first(ETCD, &config.etcd_tls) {
        let hint = "unset it, or set KV_BACKEND=etcd; the nodes' own certificates are KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY";
        return invalid(format!("{name} is set, but KV_BACKEND is embedded; {hint}"));
    }
    let has_password = !config.password.reveal().is_empty();
    for (is_set, name) in [(!config.username.is_empty(), "ETCD_USERNAME"), (has_password, "ETCD_PASSWORD")] {
        if is_set {
            return invalid(format!("{name} is set, but KV_BACKEND is embedded, which has no users; unset it, or set KV_BACKEND=etcd"));
        }
    }

    let files = &config.tls;
    if let Some(name) = first(NODES, files) {
        for (missing, file) in [(NODES.ca, &files.ca), (NODES.cert, &files.cert), (NODES.key, &files.key)] {
            if file.is_none() {
                return invalid(format!("{name} is set, and {missing} is not; set KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, or none of them"));
            }
        }
        if config.plaintext {
            return invalid(format!("{name} is set, and KV_PLAINTEXT is true; unset one of them"));
        }
    } else if let Some(name) = first(PEERS, &config.peer_tls) {
        let hint = "set KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, too: they are for clients, and for peers where nothing else is set";
        return invalid(format!("{name} is set, and KV_TLS_CA is not; {hint}"));
    }

    check_pair(PEERS, &config.peer_tls)?;
    validate_token(config)
}

fn validate_token(config: &EmbedConfig) -> Result<()> {
    if config.previous_token.is_set() && !config.token.is_set() {
        return invalid("KV_PREVIOUS_TOKEN is set, and KV_TOKEN is not; set both");
    }
    // `Prepare` and `Required` demand certificates from the cluster's own CA, so they need a token, and exclude certificate files. `Auto`
    // adapts to the other settings.
    match config.tls_mode {
        TlsMode::Auto => {}
        _ if !config.tls.is_empty() => {
            return invalid("KV_TLS_MODE is for certificates from KV_TOKEN, and KV_TLS_CA is set; unset one of them");
        }
        _ if !config.token.is_set() => return invalid("KV_TLS_MODE is set, and KV_TOKEN is not; set it to a long secret"),
        TlsMode::Required if config.plaintext => return invalid("KV_TLS_MODE is required, and KV_PLAINTEXT is true; unset one of them"),
        TlsMode::Prepare | TlsMode::Required => {}
    }

    // The remaining checks apply only if the node gets its certificate from the cluster's own CA, by means of the token.
    if !config.uses_own_ca() {
        return Ok(());
    }
    if !cfg!(feature = "tls") {
        return invalid("certificates from KV_TOKEN need the cargo feature `tls`; set KV_PLAINTEXT=true if the network is trusted");
    }
    if config.token.len() < TOKEN_BYTES_MIN {
        let hint = "use the output of `quorate node token`, or set KV_PLAINTEXT=true if the network is trusted";
        return invalid(format!("KV_TOKEN is too short for TLS, which needs {TOKEN_BYTES_MIN} bytes or more; {hint}"));
    }
    // With the cluster's own CA, `is_tls` is false only in the mode `Prepare`, in which the node still uses plain text.
    if config.previous_token.is_set() && config.previous_token.len() < TOKEN_BYTES_MIN && config.is_tls() {
        return invalid("KV_PREVIOUS_TOKEN is too short for TLS, and is accepted only with KV_TLS_MODE=prepare; unset it");
    }
    if config.cert_lifetime.is_zero() {
        return invalid("KV_CERT_LIFETIME is 0s; a certificate needs some lifetime, such as 168h");
    }
    Ok(())
}

/// Whether the node has a token, but its cluster runs on loopback in plain text, and has not begun to move to TLS. A state that cannot be
/// read is left for the start to report.
pub(super) fn has_plain_cluster(config: &EmbedConfig) -> bool {
    let is_undecided = config.token.is_set() && config.tls_mode == TlsMode::Auto && !config.plaintext && config.is_on_loopback();
    let is_plain = || {
        let Ok(Some((_, state))) = state_file::read(&config.data_dir) else { return false };
        state.known().is_some_and(|known| known.servers.iter().all(|server| !is_tls(&server.peer_url)))
    };
    is_undecided && is_plain() && !config.data_dir.join(node_dir::KEY).exists()
}

/// The token that is accepted beside the current one, during a rotation. If the cluster requires TLS from its own CA, a token below
/// `TOKEN_BYTES_MIN` is left out, because none of its nodes can be using it.
pub(in crate::embed) fn previous_token(config: &EmbedConfig) -> Option<Token> {
    let bytes_min = if config.uses_own_ca() && config.is_tls() { TOKEN_BYTES_MIN } else { 1 };
    Some(config.previous_token.clone()).filter(|token| token.len() >= bytes_min)
}

/// The TLS settings of the client port and the peer port (the two *planes*) of the node's server. The node sets the files,
/// `client_cert_auth` and, with the cluster's own CA, `auto_tls`. The other settings come from the host's server configuration.
pub(super) fn planes(config: &EmbedConfig) -> (TransportSecurity, TransportSecurity) {
    // `set` is the host's configuration of the port.
    let plane = |files: TlsFiles, set: &TransportSecurity| TransportSecurity {
        client_cert_auth: files.ca.is_some(),
        cert_file: files.cert,
        key_file: files.key,
        trusted_ca_file: files.ca,
        client_cert_file: None,
        client_key_file: None,
        // The node supplies the certificates, so the server needs no files for its `https` URLs.
        auto_tls: config.uses_own_ca() || set.auto_tls,
        ..set.clone()
    };

    let nodes = config.tls.clone();
    let peers = config.peer_tls.clone();
    let server = &config.server;
    // The peer port falls back to the nodes' files: for the CA by itself, and for the certificate together with its key.
    let pair = if peers.cert.is_some() { &peers } else { &nodes };
    let of_peers = TlsFiles { ca: peers.ca.clone().or(nodes.ca.clone()), cert: pair.cert.clone(), key: pair.key.clone() };
    (plane(nodes, &server.client_transport_security), plane(of_peers, &server.peer_transport_security))
}
