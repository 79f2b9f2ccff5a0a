//! The command `quorate grpc-proxy start`, which takes the same flags as etcd's command.

use clap::{ArgMatches, Command};

use super::args::apply;
use super::flag::ValueKind::{Bool, Duration as Time, List, Number, Size, Text};
use super::flag::{self, Flag, FlagEffect, Parsed, boolean, int, list, one_of, operand, path, set, size, text, uint, undescribed};
use super::server_flags::{MAX_VERSIONS, MIN_VERSIONS, size_unless_zero};
use super::{LogConfig, LogLevel, Note};
use crate::config::value::mirror_prefixes;
use crate::config::{ProxyConfig, Url, parse_duration, parse_endpoint};
use crate::error::Result;

/// A proxy to run.
#[derive(Clone, Debug, Default)]
pub struct ProxyCommand {
    /// The proxy's validated configuration.
    pub config: ProxyConfig,
    /// Where and how to log.
    pub log: LogConfig,
    /// Messages to log about the flags.
    pub notes: Vec<Note>,
}

/// The parsed flags. The addresses enter `config` only after all flags are parsed, because their scheme depends on the TLS flags.
#[derive(Default)]
struct ProxySettings {
    config: ProxyConfig,
    endpoints: Option<Vec<String>>,
    listen_addr: Option<String>,
    leasing_prefix: String,
    debug: bool,
}

const DESCRIPTION: &str = "Serve the etcd API in front of a quorate or etcd cluster. With --mirror, serializable reads and watches of those \
keys are answered from a local copy, also while the cluster is down.";

fn some<T>(parse: impl Fn(&str) -> Parsed<T>) -> impl Fn(&str) -> Parsed<Option<T>> {
    move |value| parse(value).map(Some)
}

fn prefixes(value: &str) -> Parsed<Vec<String>> {
    Ok(mirror_prefixes(value))
}

fn origins(value: &str) -> Parsed<Vec<String>> {
    let origins = list(value)?;
    if origins.iter().any(|origin| origin == "*") { Err("name each origin, such as https://example.org".into()) } else { Ok(origins) }
}

fn metrics_urls(value: &str) -> Parsed<Vec<Url>> {
    Some(value).filter(|value| !value.is_empty()).map(|value| url(value, false)).into_iter().collect()
}

/// Parses an endpoint or an address to listen on. A missing host, as in `:2379`, means `0.0.0.0`. `is_tls` selects the scheme if `text` has
/// none.
fn url(text: &str, is_tls: bool) -> Parsed<Url> {
    let host = if text.starts_with(':') { "0.0.0.0" } else { "" };
    parse_endpoint(&format!("{host}{text}"), is_tls)
}

const STORE: &str = "The cluster";
const LISTEN: &str = "Listening";
const KEYS: &str = "Keys";

#[rustfmt::skip]
static FLAGS: &[Flag<ProxySettings>] = &[
    set!(STORE, "endpoints", List, "127.0.0.1:2379", "Comma-separated client addresses of the cluster.", endpoints = some(list)),
    set!(STORE, "endpoints-auto-sync-interval", Time, "0s", "Interval at which further endpoints are taken from the member list. 0: never.", config.auto_sync_interval = parse_duration),
    set!(STORE, "discovery-srv", Text, "", "Domain whose SRV records name the endpoints.", config.discovery_srv = text),
    set!(STORE, "discovery-srv-name", Text, "", "Suffix of the service names of those records.", config.discovery_srv_name = text),
    set!(STORE, "insecure-discovery", Bool, "false", "Accept records of plain-text endpoints, and of hosts outside the domain.", config.insecure_discovery = boolean),
    set!(STORE, "cacert", Text, "", "Path of the CA certificates to verify the endpoints with.", config.tls.ca = path),
    set!(STORE, "cert", Text, "", "Path of the client certificate for the endpoints. It must have no common name.", config.tls.cert = path),
    set!(STORE, "key", Text, "", "Path of the private key of cert.", config.tls.key = path),
    set!(STORE, "insecure-skip-tls-verify", Bool, "false", "Do not verify the certificates of the endpoints; for tests only.", config.insecure_skip_tls_verify = boolean),
    set!(LISTEN, "listen-addr", Text, "127.0.0.1:23790", "Address to listen on.", listen_addr = some(text)),
    set!(LISTEN, "advertise-client-url", Text, "127.0.0.1:23790", "Address that the member list shows in place of the members. Empty: it shows the members.", config.advertise_client_url = text),
    set!(LISTEN, "resolver-prefix", Text, "", "Prefix under which the proxies register. The member list then shows all of them.", config.resolver_prefix = text),
    set!(LISTEN, "resolver-ttl", Number, "0", "TTL of the registration, in seconds.", config.resolver_ttl = int),
    set!(LISTEN, "metrics-addr", Text, "", "Further URL that serves only health and metrics.", config.server.listen_metrics_urls = metrics_urls),
    set!(LISTEN, "cert-file", Text, "", "Path of the proxy's certificate. It enables TLS.", config.server.client_transport_security.cert_file = path),
    set!(LISTEN, "key-file", Text, "", "Path of the private key of cert-file.", config.server.client_transport_security.key_file = path),
    set!(LISTEN, "trusted-ca-file", Text, "", "Path of the CA certificates to verify clients with. If set, clients need a certificate.", config.server.client_transport_security.trusted_ca_file = path),
    set!(LISTEN, "client-crl-file", Text, "", "Path of the list of revoked client certificates.", config.server.client_transport_security.crl_file = path),
    set!(LISTEN, "auto-tls", Bool, "false", "Generate a certificate if cert-file is not set.", config.server.client_transport_security.auto_tls = boolean),
    set!(LISTEN, "self-signed-cert-validity", Number, "1", "Validity of the generated certificate, in years.", config.server.self_signed_cert_validity = uint),
    set!(LISTEN, "tls-min-version", Text, "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3.", config.server.tls_min_version = one_of(MIN_VERSIONS)),
    set!(LISTEN, "tls-max-version", Text, "", "Maximum TLS version: TLS1.2 or TLS1.3. Empty: the newest supported.", config.server.tls_max_version = one_of(MAX_VERSIONS)),
    set!(LISTEN, "listen-cipher-suites", List, "", "Comma-separated TLS 1.2 cipher suites to allow. Empty: all supported.", config.server.cipher_suites = list),
    set!(LISTEN, "cors", List, "", "Comma-separated origins whose web pages may send requests, such as https://example.org. Empty: none.", config.server.cors = origins),
    set!(LISTEN, "host-whitelist", List, "", "Comma-separated host names by which HTTP clients may address the proxy without TLS. Empty: all.", config.server.host_whitelist = list),
    set!(LISTEN, "max-send-bytes", Size, "1572864", "Maximum size of a request.", config.server.max_request_bytes = size),
    set!(LISTEN, "memory-limit", Size, "0", "Memory budget that sets the sizes of buffers; at least 128Mi. A container needs 1.25 times as much, plus the mirror. 0: each buffer has a fixed limit.", config.server.memory_limit = size_unless_zero),
    set!(LISTEN, "memory-ceiling", Size, "0", "Memory at which the process would be killed. A response that would take more memory is refused. Needs memory-limit. 0: the limit of the cgroup.", config.server.memory_ceiling = size_unless_zero),
    set!(LISTEN, "max-concurrent-streams", Number, "4294967295", "Maximum number of concurrent streams of a connection; never more than 16384.", config.server.max_concurrent_streams = uint),
    set!(LISTEN, "grpc-keepalive-interval", Time, "2h", "Time after which an idle client connection is pinged. 0: never.", config.server.grpc_keepalive_interval = parse_duration),
    set!(LISTEN, "grpc-keepalive-timeout", Time, "20s", "Time to wait for a ping response before the connection is closed. 0: no limit.", config.server.grpc_keepalive_timeout = parse_duration),
    set!(KEYS, "namespace", Text, "", "Prefix for the keys of all reads, writes and watches.", config.namespace = text),
    set!(KEYS, "mirror", List, "", "Comma-separated prefixes to keep a local copy of, or all.", config.mirror = prefixes),
    set!(KEYS, "mirror-max-bytes", Size, "1073741824", "Maximum size of that copy.", config.mirror_max_bytes = size),
    set!(KEYS, "data-dir", Text, "default.proxy", "Directory for the copy, and for a generated certificate.", config.server.data_dir = path),
    set!(KEYS, "experimental-serializable-ordering", Bool, "false", "Keep forwarded serializable reads from going back in time, by making them linearizable.", config.serializable_ordering = boolean),
    set!(KEYS, "experimental-leasing-prefix", Text, "", "No effect: linearizable reads are always forwarded.", leasing_prefix = text),
    set!("Logging", "debug", Bool, "false", "Log at the level debug.", debug = boolean),
];

static UNUSED_FLAGS: &[Flag<ProxySettings>] = undescribed! {
    FlagEffect::Accepted("the proxy pings its endpoints anyway, and disconnects no client for its pings"), Time, "":
        "dial-keepalive-time" "dial-keepalive-timeout" "grpc-keepalive-min-time";
    FlagEffect::Accepted("they tune or debug Go's runtime and libraries"), Bool, "false":
        "permit-without-stream" "enable-pprof" "experimental-enable-grpc-logging";
    FlagEffect::Accepted("the size of responses is not limited"), Size, "2147483647": "max-recv-bytes";
};

pub(super) fn command() -> Command {
    Command::new("grpc-proxy")
        .about("Serve the etcd API in front of a cluster, optionally from a local copy of some keys.")
        .long_about(DESCRIPTION)
        .arg_required_else_help(true)
        // `start` is an operand instead of a subcommand, because etcd also accepts flags before `start`.
        .arg(operand("COMMAND", "The only command is `grpc-proxy start`.").value_parser(["start"]))
        .args(flag::args(FLAGS))
        .args(flag::args(UNUSED_FLAGS))
        .after_help(format!("Accepted for compatibility with etcd:\n{}", flag::names(UNUSED_FLAGS)))
}

/// Parses the proxy's flags. Unlike a member's flags, they cannot be set by environment variables.
pub(super) fn parse(matches: &ArgMatches) -> Result<ProxyCommand> {
    let mut settings = ProxySettings::default();
    apply(matches, FLAGS, &mut settings)?;
    apply(matches, UNUSED_FLAGS, &mut settings)?;
    let ProxySettings { mut config, endpoints, listen_addr, leasing_prefix, debug } = settings;

    // An address without a scheme uses TLS if there are TLS settings for it. The endpoints and the listener each have their own settings.
    let url_of = |flag, text: &str, is_tls| url(text, is_tls).map_err(|why| flag::invalid(flag, text, &why));
    let dials_tls = !config.tls.is_empty() || config.insecure_skip_tls_verify;
    let endpoints = endpoints.unwrap_or_else(|| vec!["127.0.0.1:2379".into()]);
    config.endpoints = endpoints.iter().map(|text| url_of("--endpoints", text, dials_tls)).collect::<Result<_>>()?;
    let security = &config.server.client_transport_security;
    let serves_tls = security.cert_file.is_some() || security.key_file.is_some() || security.trusted_ca_file.is_some() || security.auto_tls;
    config.server.listen_client_urls = vec![url_of("--listen-addr", listen_addr.as_deref().unwrap_or("127.0.0.1:23790"), serves_tls)?];
    config.validate()?;

    let ignored = "ignored --experimental-leasing-prefix: linearizable reads are forwarded; --mirror keeps keys readable";
    let notes = (!leasing_prefix.is_empty()).then(|| Note::warning(ignored.into())).into_iter().collect();
    let log = LogConfig { level: if debug { LogLevel::Debug } else { LogLevel::Info }, ..LogConfig::default() };
    Ok(ProxyCommand { config, log, notes })
}
