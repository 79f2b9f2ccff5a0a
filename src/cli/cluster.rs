//! Decides where a command looks for its cluster; [`ctl`](crate::ctl) then connects to it. The sources, in order of precedence:
//!
//! 1. `--endpoints`, or `ETCDCTL_ENDPOINTS` unless `--data-dir` is given.
//! 2. The nodes of the embedded mode, if `--data-dir` or one of [`NODE_VARIABLES`] is set.
//! 3. The member at `localhost:2379`.
//!
//! There is one exception. If an endpoint is `https` and must be verified, but no CA file is given, sources 1 and 2 are combined: the
//! command connects to the endpoints with the nodes' credentials. Without source 2, the missing CA file is an error.
//!
//! Each flag takes precedence over etcdctl's variable of the same name.

use std::fmt;
use std::path::PathBuf;

use clap::{Arg, ArgMatches};

use super::args::{Env, read_flags, utf8};
use super::flag::{self, Flag, FlagEffect, Parsed, ValueKind, boolean, invalid, path, set, text};
use crate::config::{TlsFiles, Url, parse_endpoint, parse_endpoints};
use crate::error::{Error, Result};

/// The variables that select the embedded mode.
const NODE_VARIABLES: [&str; 6] = ["JOIN", "KV_BACKEND", "KV_CONFIG_FILE", "KV_DATA_DIR", "KV_TOKEN", "KV_TOKEN_FILE"];

/// The help's description of the search.
pub(super) const NOTES: &str = "The cluster is found by --endpoints or ETCDCTL_ENDPOINTS; or else by the variables of `quorate embed`, \
such as JOIN and KV_TOKEN; or else at localhost:2379. Without JOIN, the servers are read from the node's data directory. ETCDCTL_CACERT, \
ETCDCTL_CERT and ETCDCTL_KEY stand in for their flags. If authentication is enabled, set ETCDCTL_USER=name:password.";

/// Where a command looks for its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterSource {
    /// At the client URLs of members.
    Endpoints {
        /// The URLs.
        urls: Vec<Url>,
        /// The TLS files for `https` URLs.
        tls: TlsFiles,
    },
    /// By the environment variables of an embedded node.
    Nodes {
        /// A node's data directory. The servers that it lists take the place of `JOIN`.
        data_dir: Option<PathBuf>,
        /// The client URLs to connect to, with the credentials that the nodes' variables provide. If empty, the nodes are asked for their
        /// URLs.
        endpoints: Vec<Url>,
    },
}

/// The values of etcdctl's flags for logging in and for TLS without verification. Only some commands have these flags, so they are not part
/// of [`ClusterSource`].
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AccessFlags {
    /// A name, or `name:password`; empty without `--user`.
    pub(crate) user: String,
    /// Empty without `--password`.
    pub(crate) password: String,
    pub(crate) skips_verification: bool,
    /// Whether endpoints without a scheme use TLS, even without TLS files.
    is_secure: bool,
}

// The output omits the password.
impl fmt::Debug for AccessFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessFlags").field("skips_verification", &self.skips_verification).finish_non_exhaustive()
    }
}

#[derive(Default)]
struct ClusterFlags {
    endpoints: String,
    tls: TlsFiles,
    data_dir: Option<PathBuf>,
}

const GROUP: &str = "The cluster";

#[rustfmt::skip]
static FLAGS: &[Flag<ClusterFlags>] = &[
    set!(GROUP, "endpoints", ValueKind::List, "", "Comma-separated client URLs of the members.", endpoints = endpoint_list),
    set!(GROUP, "cacert", ValueKind::Text, "", "Path of the CA certificates to verify https endpoints with, in PEM.", tls.ca = path),
    set!(GROUP, "cert", ValueKind::Text, "", "Path of the client certificate for https endpoints, in PEM.", tls.cert = path),
    set!(GROUP, "key", ValueKind::Text, "", "Path of the private key of the client certificate, in PEM.", tls.key = path),
    set!(GROUP, "data-dir", ValueKind::Text, "", "Path of an embedded node's data directory, which lists the servers.", data_dir = path),
];

#[rustfmt::skip]
static ACCESS_FLAGS: &[Flag<AccessFlags>] = &[
    set!(GROUP, "user", ValueKind::Text, "", "The user, as name or name:password. Other local users can see this flag, but not ETCDCTL_USER.",
        user = text),
    set!(GROUP, "password", ValueKind::Text, "", "The password of a user that is given by its name alone.", password = text),
    set!(GROUP, "insecure-skip-tls-verify", ValueKind::Bool, "false", "Accept any certificate of an https endpoint.",
        skips_verification = boolean),
    set!(GROUP, "insecure-transport", ValueKind::Bool, "true", "If false, endpoints without a scheme use TLS even without TLS files.",
        is_secure = negated),
];

fn negated(value: &str) -> Parsed<bool> {
    boolean(value).map(|value| !value)
}

/// Checks a list of endpoints, but keeps it as text: their default scheme depends on other flags, so they are parsed later.
fn endpoint_list(value: &str) -> Parsed<String> {
    parse_endpoints(value).map(|_| value.to_owned())
}

pub(super) fn args() -> impl Iterator<Item = Arg> {
    flag::args(FLAGS)
}

pub(super) fn access_args() -> impl Iterator<Item = Arg> {
    flag::args(ACCESS_FLAGS)
}

pub(super) fn parse(matches: &ArgMatches, env: &Env) -> Result<ClusterSource> {
    parse_source(matches, env, None)
}

/// As [`parse`], for a command with [`access_args`].
pub(super) fn parse_with_access(matches: &ArgMatches, env: &Env) -> Result<(ClusterSource, AccessFlags)> {
    let access = read_flags(matches, ACCESS_FLAGS)?;
    Ok((parse_source(matches, env, Some(&access))?, access))
}

/// `access` is `None` for a command without the flags of [`access_args`].
fn parse_source(matches: &ArgMatches, env: &Env, access: Option<&AccessFlags>) -> Result<ClusterSource> {
    let ClusterFlags { endpoints: list, tls, data_dir } = read_flags(matches, FLAGS)?;

    let variable = |name: &str| env.iter().rfind(|(other, value)| other == name && !value.is_empty()).map(|(_, value)| value.clone());
    let file = |flag: Option<PathBuf>, name| flag.or_else(|| variable(name).map(PathBuf::from));
    let tls = TlsFiles { ca: file(tls.ca, "ETCDCTL_CACERT"), cert: file(tls.cert, "ETCDCTL_CERT"), key: file(tls.key, "ETCDCTL_KEY") };

    // As in etcdctl, an address without a scheme uses TLS if there are TLS files, or with --insecure-transport=false. The exception is
    // `--endpoints` of a command without the access flags, where such an address is always `http`.
    let is_tls = !tls.is_empty() || access.is_some_and(|access| access.is_secure);
    let urls_of = |list: &str, is_tls| list.split(',').map(|text| parse_endpoint(text, is_tls)).collect::<Result<Vec<Url>, String>>();
    let mut endpoints = Vec::new();
    if !list.is_empty() {
        endpoints = urls_of(&list, is_tls && access.is_some()).map_err(|why| invalid("--endpoints", &list, &why))?;
    } else if data_dir.is_none()
        && let Some(list) = variable("ETCDCTL_ENDPOINTS")
    {
        let list = utf8(list, "ETCDCTL_ENDPOINTS")?;
        endpoints = urls_of(&list, is_tls).map_err(|why| invalid("ETCDCTL_ENDPOINTS", &list, &why))?;
    }

    // If nodes are configured, use them if there is no endpoint, or if an https endpoint cannot be verified without the nodes' own
    // credentials.
    let has_nodes = data_dir.is_some() || NODE_VARIABLES.into_iter().any(|name| variable(name).is_some());
    let lacks_ca = tls.ca.is_none() && !access.is_some_and(|access| access.skips_verification) && endpoints.iter().any(Url::is_tls);
    if has_nodes && (endpoints.is_empty() || lacks_ca) {
        return Ok(ClusterSource::Nodes { data_dir, endpoints });
    }
    if lacks_ca {
        let remedy = "set --cacert to the file with its CA or, for embedded nodes, set JOIN and KV_TOKEN";
        return Err(Error::Config(format!("an endpoint has an https URL; {remedy}")));
    }
    if endpoints.is_empty() {
        endpoints.push(Url::http("localhost", 2379));
    }
    Ok(ClusterSource::Endpoints { urls: endpoints, tls })
}
