//! Reads an [`EmbedConfig`] from variables and files. Both sources use the same table of settings.
//!
//! A byte order mark, whitespace and quotes around a value are [removed](unquoted), and YAML's conversions do not apply: `01` stays `01`.
//! [`Reading`] has the exceptions.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::host::{self, host_and_port, port, split_scheme};
use super::protections::Mention;
use super::{Backend, EmbedConfig, NEVER, REPLACE_AFTER_MIN, Servers, TlsMode, unknown};
use crate::client::Secret;
use crate::config::value::{entries, mirror_prefixes, size, switch, unquoted};
use crate::config::{BackupConfig, Url, parse_duration, parse_endpoint, without_user};
use crate::embed::bootstrap::token::Token;
use crate::embed::bootstrap::wire::is_name;
use crate::error::{Error, Result};
use crate::util::small_file::read_text;

/// The variable that names the file.
const CONFIG_FILE: &str = "KV_CONFIG_FILE";

/// The variables that are not in [`SETTINGS`]: the file's name, and those with which `quorate embed` configures its log.
const OTHER_VARIABLES: [&str; 4] = [CONFIG_FILE, "KV_LOG_FILTER", "LOG_LEVEL", "LOG_FORMAT"];

/// The port of an external etcd, unless one is given.
const ETCD_PORT: u16 = 2379;

/// Maximum size of a token file. A larger file is rejected, because it is probably the wrong file.
const TOKEN_BYTES_MAX: u64 = 4096;

/// The shortest certificate lifetime that a file or the environment may set. A node must have time for several attempts to renew.
const CERT_LIFETIME_MIN: Duration = Duration::from_secs(60);

/// The result of parsing a value. The error describes the expected value.
type Read<T> = std::result::Result<T, String>;

struct Setting {
    /// The name of the variable. The key in a file is the same, in lower case and with dashes.
    name: &'static str,
    alias: Option<&'static str>,
    /// Parses a value, and stores it in the configuration.
    read: fn(&mut EmbedConfig, &str) -> Read<()>,
    reading: Reading,
}

/// What happens to the whitespace and quotes around a value.
#[derive(Clone, Copy)]
enum Reading {
    Unquoted,
    Verbatim,
    /// They stay if the path exists with them: a directory that 0.1.2 created may have a name that ends in a carriage return.
    DataPath,
    /// They stay, because stored keys begin with them.
    KeyPrefix,
}

impl Setting {
    const fn read_as(self, reading: Reading) -> Setting {
        Setting { reading, ..self }
    }
}

const fn setting(name: &'static str, read: fn(&mut EmbedConfig, &str) -> Read<()>) -> Setting {
    Setting { name, alias: None, read, reading: Reading::Unquoted }
}

const fn alias(name: &'static str, alias: &'static str, read: fn(&mut EmbedConfig, &str) -> Read<()>) -> Setting {
    Setting { name, alias: Some(alias), read, reading: Reading::Unquoted }
}

/// Settings whose value is never shown.
const SECRETS: [&str; 3] = ["KV_TOKEN", "KV_PREVIOUS_TOKEN", "ETCD_PASSWORD"];

#[rustfmt::skip]
const SETTINGS: &[Setting] = &[
    setting("KV_BACKEND", |config, text| put(&mut config.backend, match keyword(text).as_str() {
        "embedded" => Ok(Backend::Embedded),
        "etcd" => Ok(Backend::Etcd),
        _ => Err("it must be embedded or etcd".into()),
    })),
    alias("KV_ADDR", "ETCD_ENDPOINTS", |config, text| put(&mut config.addr, entries(text).map(etcd_url).collect())),
    setting("JOIN", |config, text| put(&mut config.join, Ok(entries(text).map(str::to_owned).collect()))),
    setting("KV_SERVERS", |config, text| put(&mut config.servers, match keyword(text).as_str() {
        "auto" => Ok(Servers::Auto),
        "1" => Ok(Servers::One),
        "3" => Ok(Servers::Three),
        "5" => Ok(Servers::Five),
        _ => Err("it must be 1, 3, 5 or auto".into()),
    })),
    setting("KV_BOOTSTRAP", |config, text| put(&mut config.bootstrap, switch(text))),
    setting("KV_BOOTSTRAP_DELAY", |config, text| put(&mut config.bootstrap_delay, parse_duration(text))),
    setting("KV_ZONE", |config, text| put(&mut config.zone, Ok(text.into()))),
    setting("KV_ELIGIBLE", |config, text| put(&mut config.eligible, switch(text))),
    setting("KV_LEADER_PRIORITY", |config, text| {
        put(&mut config.leader_priority, text.parse().map_err(|_| "it must be a number, 0 or more".into()))
    }),
    setting("ADVERTISE_IP", |config, text| {
        (config.advertise_ip, config.advertise_name) = match ip(text) {
            Ok(ip) => (Some(ip), None),
            Err(_) => (None, Some(host::name(text)?)),
        };
        Ok(())
    }),
    setting("KV_LISTEN_IP", |config, text| put(&mut config.listen_ip, ip(text).map(Some))),
    setting("KV_CLIENT_PORT", |config, text| put(&mut config.client_port, port(text))),
    setting("KV_PEER_PORT", |config, text| put(&mut config.peer_port, port(text))),
    setting("HOSTNAME", |config, text| put(&mut config.hostname, Ok(text.into()))),
    setting("KV_DATA_DIR", |config, text| put(&mut config.data_dir, Ok(text.into()))).read_as(Reading::DataPath),
    setting("KV_WAL_DIR", |config, text| put(&mut config.wal_dir, Ok(Some(text.into())))).read_as(Reading::DataPath),
    setting("KV_TOKEN", |config, text| put(&mut config.token, token(text))),
    setting("KV_TOKEN_FILE", |config, text| put(&mut config.token, token_file(Path::new(text)))),
    setting("KV_PREVIOUS_TOKEN", |config, text| put(&mut config.previous_token, token(text))),
    setting("KV_PREVIOUS_TOKEN_FILE", |config, text| put(&mut config.previous_token, token_file(Path::new(text)))),
    setting("KV_TLS_MODE", |config, text| put(&mut config.tls_mode, match keyword(text).as_str() {
        "auto" => Ok(TlsMode::Auto),
        "prepare" => Ok(TlsMode::Prepare),
        "required" => Ok(TlsMode::Required),
        _ => Err("it must be auto, prepare or required".into()),
    })),
    setting("KV_CERT_LIFETIME", |config, text| put(&mut config.cert_lifetime, match parse_duration(text)? {
        lifetime if lifetime < CERT_LIFETIME_MIN => Err("it must be 1m or more".into()),
        lifetime => Ok(lifetime),
    })),
    setting("KV_START_TIMEOUT", |config, text| put(&mut config.start_timeout, parse_duration(text))),
    alias("KV_PROMOTE_TIMEOUT", "KV_ENLIST_TIMEOUT", |config, text| put(&mut config.promote_timeout, parse_duration(text))),
    setting("KV_REPLACE_AFTER", |config, text| put(&mut config.replace_after, replace_after(text))),
    setting("KV_TLS_CA", |config, text| put(&mut config.tls.ca, Ok(Some(text.into())))),
    setting("KV_TLS_CERT", |config, text| put(&mut config.tls.cert, Ok(Some(text.into())))),
    setting("KV_TLS_KEY", |config, text| put(&mut config.tls.key, Ok(Some(text.into())))),
    setting("KV_PEER_TLS_CA", |config, text| put(&mut config.peer_tls.ca, Ok(Some(text.into())))),
    setting("KV_PEER_TLS_CERT", |config, text| put(&mut config.peer_tls.cert, Ok(Some(text.into())))),
    setting("KV_PEER_TLS_KEY", |config, text| put(&mut config.peer_tls.key, Ok(Some(text.into())))),
    setting("KV_PLAINTEXT", |config, text| put(&mut config.plaintext, switch(text))),
    alias("TLS_ETCD_CA", "ETCD_TLS_CLIENT_CA", |config, text| put(&mut config.etcd_tls.ca, Ok(Some(text.into())))),
    alias("TLS_ETCD_CLIENT_CERT", "ETCD_TLS_CLIENT_CERT", |config, text| put(&mut config.etcd_tls.cert, Ok(Some(text.into())))),
    alias("TLS_ETCD_CLIENT_KEY", "ETCD_TLS_CLIENT_KEY", |config, text| put(&mut config.etcd_tls.key, Ok(Some(text.into())))),
    setting("ETCD_USERNAME", |config, text| put(&mut config.username, Ok(text.into()))).read_as(Reading::Verbatim),
    setting("ETCD_PASSWORD", |config, text| put(&mut config.password, Ok(Secret::new(text)))).read_as(Reading::Verbatim),
    setting("ETCD_NAMESPACE", |config, text| put(&mut config.namespace, Ok(text.into()))).read_as(Reading::KeyPrefix),
    setting("KV_MIRROR", |config, text| put(&mut config.mirror, Ok(mirror_prefixes(text)))),
    setting("KV_MIRROR_MAX_BYTES", |config, text| {
        put(&mut config.mirror_max_bytes, size(text))
    }),
    setting("KV_THREADS", |config, text| {
        put(&mut config.server.threads, text.parse().map_err(|_| "it must be a number of threads; 0 derives it from the CPU count".into()))
    }),
    setting("KV_QUOTA_BYTES", |config, text| {
        put(&mut config.server.quota_backend_bytes, size(text).map_err(|why| format!("{why}; -1 for no quota")))
    }),
    setting("KV_MEMORY_LIMIT", |config, text| put(&mut config.server.memory_limit, size(text).map(|bytes: usize| (bytes > 0).then_some(bytes)))),
    setting("KV_MEMORY_CEILING", |config, text| put(&mut config.server.memory_ceiling, size(text).map(|bytes: usize| (bytes > 0).then_some(bytes)))),
    setting("KV_MAX_CONNECTIONS", |config, text| put(&mut config.server.max_connections, unless_zero(text, "connections"))),
    setting("KV_HEALTH_PORT", |config, text| put(&mut config.health_port, port(text).map(Some))),
    setting("KV_BACKUP_STORE", |config, text| put(&mut backup(config).dir, Ok(text.into()))).read_as(Reading::DataPath),
    setting("KV_BACKUP_SCHEDULE", |config, text| put(&mut backup(config).schedule, Ok(Some(text.into())))),
    setting("KV_BACKUP_KEEP", |config, text| {
        put(&mut backup(config).keep, text.parse().map_err(|_| "it must be a number of backups; 0 keeps all".into()))
    }),
    setting("KV_BACKUP_JITTER", |config, text| put(&mut backup(config).jitter, parse_duration(text))),
    setting("KV_BACKUP_CONTINUOUS", |config, text| put(&mut backup(config).continuous, parse_duration(text).map(Some))),
    setting("KV_BACKUP_KEY_FILE", |config, text| put(&mut backup(config).key_file, Ok(Some(text.into())))),
    setting("KV_RESTORE", |config, text| put(&mut config.auto_restore, match keyword(text).as_str() {
        "auto" => Ok(true),
        "never" => Ok(false),
        _ => Err("it must be auto or never".into()),
    })),
];

fn put<T>(field: &mut T, value: Read<T>) -> Read<()> {
    *field = value?;
    Ok(())
}

fn unless_zero(text: &str, unit: &str) -> Read<Option<usize>> {
    let number: usize = text.parse().map_err(|_| format!("it must be a number of {unit}; 0 selects the default"))?;
    Ok((number > 0).then_some(number))
}

fn keyword(text: &str) -> String {
    text.to_ascii_lowercase()
}

fn ip(text: &str) -> Read<IpAddr> {
    text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text).parse().map_err(|_| "it must be an IP address".into())
}

fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.name)
}

fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name || setting.alias == Some(name))
}

impl EmbedConfig {
    /// Reads the variables of this process, and the file that `KV_CONFIG_FILE` names, if it is set. The result is validated.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid setting.
    pub fn from_env() -> Result<EmbedConfig> {
        EmbedConfig::read_env()?.validated()
    }

    /// As [`from_env`](Self::from_env), without the validation.
    pub(super) fn read_env() -> Result<EmbedConfig> {
        // `std::env::vars` would panic on any variable that is not UTF-8. Here, invalid bytes in a value become U+FFFD.
        let ours = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            (name.starts_with("KV_") || name.starts_with("ETCD_") || find(&name).is_some())
                .then(|| (name, value.to_string_lossy().into_owned()))
        });

        // Shells and systemd do not export HOSTNAME, so it defaults to the machine's name.
        let machine = rustix::system::uname().nodename().to_str().ok().filter(|name| is_name(name)).map(str::to_owned);
        let defaults = EmbedConfig::default();
        EmbedConfig { hostname: machine.unwrap_or(defaults.hostname), ..defaults }.with_vars(ours)
    }

    /// Reads the given variables. See [`from_env`](Self::from_env).
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid setting.
    pub fn from_vars(vars: impl IntoIterator<Item = (String, String)>) -> Result<EmbedConfig> {
        EmbedConfig::default().with_vars(vars)?.validated()
    }

    fn validated(mut self) -> Result<EmbedConfig> {
        self.validate()?;
        Ok(self)
    }

    /// Logs the settings that are ignored, risky, or not read as they were typed.
    pub(crate) fn log_warnings(&self) {
        // `misread` has the warnings about whitespace and quotes that were kept, and `unknown` those about variables without effect.
        for warning in self.misread.iter().map(|(_, warning)| warning).chain(&self.unknown) {
            tracing::warn!("{warning}");
        }
        if self.has_plain_cluster {
            tracing::warn!("despite KV_TOKEN, every local process has access, because the cluster uses plain text; see docs/tls.md");
        }
        if self.auto_restore
            && let Some(backup) = &self.backup
            && let Some(warning) = backup.self_restore_warning(["KV_RESTORE", "KV_BACKUP_CONTINUOUS", "KV_BACKUP_SCHEDULE"])
        {
            tracing::warn!("{warning}");
        }
    }

    /// Applies the file that `KV_CONFIG_FILE` names, and then the variables.
    fn with_vars(mut self, vars: impl IntoIterator<Item = (String, String)>) -> Result<EmbedConfig> {
        let mut vars: Vec<(String, String)> = vars.into_iter().collect();
        self.mentions.extend(vars.iter().filter_map(|(name, value)| Mention::of(name, is_set(name, value))));
        vars.retain(|(name, value)| is_set(name, value));
        self.unknown.extend(vars.iter().filter_map(|(name, _)| unknown::member_warning(name)));
        // Sort aliases first. A later variable overrides an earlier one, so a setting's own name wins.
        vars.sort_by_key(|(name, _)| find(name).is_some_and(|setting| setting.name == name));

        let mut config = self;
        if let Some((_, path)) = vars.iter().find(|(name, _)| name == CONFIG_FILE) {
            config.read_file(Path::new(unquoted(path)))?;
        }

        // The variables are applied after the file, so that they override it.
        check_tokens(vars.iter().map(|(name, _)| name.as_str()))?;
        for (name, value) in &vars {
            if let Some(setting) = find(name) {
                config.set(setting, name, value)?;
            } else if !OTHER_VARIABLES.contains(&name.as_str()) {
                config.unknown.extend(unknown::warning(name, value, names().chain(OTHER_VARIABLES)));
            }
        }
        Ok(config)
    }

    /// Reads a file, in YAML or JSON: `kv-backend: embedded`. The result is validated.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid setting, such as an unknown key.
    pub fn from_file(path: impl AsRef<Path>) -> Result<EmbedConfig> {
        let mut config = EmbedConfig::default();
        config.read_file(path.as_ref())?;
        config.validate()?;
        Ok(config)
    }

    #[cfg(feature = "cli")]
    fn read_file(&mut self, path: &Path) -> Result<()> {
        if crate::config::tls::is_private_key(path) {
            return Err(Error::Config(crate::cli::CONFIG_FILE_IS_KEY.into()));
        }

        let about = |why| Error::Config(format!("{} cannot be used as configuration file: {why}", path.display()));
        let text = crate::cli::read_config_file(path).map_err(about)?;
        self.read_text(&text).map_err(|err| match err {
            Error::Config(why) => Error::Config(format!("{why} (in {})", path.display())),
            other => other,
        })
    }

    #[cfg(not(feature = "cli"))]
    fn read_file(&mut self, path: &Path) -> Result<()> {
        Err(Error::Config(format!("{} cannot be read: configuration files need the cargo feature `cli`", path.display())))
    }

    #[cfg(feature = "cli")]
    fn read_text(&mut self, text: &str) -> Result<()> {
        let mut seen = std::collections::BTreeSet::new();
        let mut given = Vec::new();
        for crate::cli::PlainEntry { key, typed, converted } in crate::cli::plain_entries(text)? {
            let name = key.to_ascii_uppercase().replace('-', "_");
            let Some(setting) = find(&name) else {
                let as_key = |name: &str| format!("; did you mean {}?", name.to_ascii_lowercase().replace('_', "-"));
                let suggestion = unknown::likely_intent(&name, names()).map(as_key).unwrap_or_default();
                return Err(Error::Config(format!("there is no setting {:?}{suggestion}", key.split('=').next().unwrap_or_default())));
            };
            if !seen.insert(setting.name) {
                return Err(Error::Config(format!("{key} is set twice")));
            }
            // Release 0.1.8 applied YAML's conversions to these settings, so data may exist under either value.
            let may_have_data = match setting.reading {
                Reading::KeyPrefix => true,
                Reading::DataPath => Path::new(&converted).exists(),
                Reading::Unquoted | Reading::Verbatim => false,
            };
            if typed != converted && may_have_data {
                return Err(Error::Config(format!(
                    "{key} is {typed}, which YAML reads as {converted}; put it in quotes: {typed:?}, or {converted:?} if release 0.1.8 has \
                     stored data with this file"
                )));
            }
            if is_set(setting.name, &typed) {
                given.push(setting.name);
                self.set(setting, &key, &typed)?;
            } else {
                self.mentions.extend(Mention::of(setting.name, false));
            }
        }
        check_tokens(given.into_iter())
    }

    /// Applies one setting. `spelled` is its name and `typed` its value, as the operator wrote them.
    fn set(&mut self, setting: &Setting, spelled: &str, typed: &str) -> Result<()> {
        let meant = unquoted(typed);
        let (value, remedy) = match setting.reading {
            Reading::DataPath if Path::new(typed).exists() => (typed, Some("stop the node, and rename the file")),
            Reading::KeyPrefix => (typed, Some("keys are stored with that prefix; to change it, copy them to the new one")),
            Reading::Verbatim => (typed, None),
            Reading::Unquoted | Reading::DataPath => (meant, None),
        };
        // A variable overrides the file's value, and so also the warning about that value.
        self.misread.retain(|(name, _)| *name != setting.name);
        if let Some(remedy) = remedy.filter(|_| typed != meant) {
            self.misread.push((setting.name, format!("{spelled} is read as {typed:?}, not as {meant:?}: {remedy}")));
        }

        (setting.read)(self, value).map_err(|hint| {
            // The value of a `_FILE` setting is hidden too, because an operator may have put the secret there by mistake.
            let is_secret = SECRETS.contains(&setting.name.trim_end_matches("_FILE"));
            Error::Config(match is_secret {
                true => format!("{spelled} cannot be used; {hint}"),
                false => format!("{spelled} is {:?}; {hint}", without_user(value)),
            })
        })
    }
}

/// Whether a value counts as set. An empty value never does. A value of only whitespace or quotes, such as the `\r` of a CRLF line ending,
/// counts only if it is a secret, which must not be dropped silently, or the name of a file that exists.
fn is_set(name: &str, value: &str) -> bool {
    !value.is_empty() && (!unquoted(value).is_empty() || SECRETS.contains(&name) || Path::new(value).exists())
}

fn backup(config: &mut EmbedConfig) -> &mut BackupConfig {
    config.backup.get_or_insert_with(|| BackupConfig::new(""))
}

/// Parses a duration, a number of seconds, or `never`, which 0 means too.
fn replace_after(text: &str) -> Read<Option<Duration>> {
    let hint = || format!("it must be {REPLACE_AFTER_MIN:?} or more, such as 180 or 3m, or never");
    let after = match text.parse::<u32>() {
        Ok(seconds) => Duration::from_secs(seconds.into()),
        Err(_) if keyword(text) == "never" => NEVER,
        Err(_) => parse_duration(text).map_err(|_| hint())?,
    };
    match after {
        Duration::ZERO => Ok(Some(NEVER)),
        after if after < REPLACE_AFTER_MIN => Err(hint()),
        after => Ok(Some(after)),
    }
}

fn etcd_url(text: &str) -> Read<Url> {
    let (is_tls, rest) = split_scheme(text)?;
    let (host, port) = host_and_port(rest, ETCD_PORT)?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    parse_endpoint(&format!("{host}:{port}"), is_tls)
}

/// Refuses two sources for the token, because one of them would be ignored.
fn check_tokens<'a>(given: impl Iterator<Item = &'a str>) -> Result<()> {
    let given: Vec<&str> = given.collect();
    let is_twice = |name: &&str| given.contains(name) && given.contains(&&*format!("{name}_FILE"));
    match ["KV_TOKEN", "KV_PREVIOUS_TOKEN"].into_iter().find(is_twice) {
        Some(name) => Err(Error::Config(format!("{name} and {name}_FILE are both set; unset one"))),
        None => Ok(()),
    }
}

fn token_file(path: &Path) -> Read<Token> {
    token(unquoted(&read_text(path, TOKEN_BYTES_MAX).map_err(|err| err.to_string())?))
}

fn token(secret: &str) -> Read<Token> {
    if secret.is_empty() { Err("it is blank".into()) } else { Ok(Token::new(secret)) }
}

#[cfg(fuzzing)]
impl EmbedConfig {
    /// Parses the input twice: as one variable per line, where the line's first byte selects the setting, and as a configuration file.
    /// Skips the `_FILE` settings.
    pub(crate) fn fuzz(input: &[u8]) {
        let variable = |line: &[u8]| {
            let (choice, value) = line.split_first()?;
            let name = SETTINGS.get(usize::from(*choice) % SETTINGS.len()).map(|setting| setting.name);
            Some((name.filter(|name| !name.ends_with("_FILE"))?.to_owned(), String::from_utf8_lossy(value).into_owned()))
        };
        let _ = EmbedConfig::from_vars(input.split(|byte| *byte == b'\n').filter_map(variable));
        let text = String::from_utf8_lossy(input);
        // An escape sequence could spell the name of a `_FILE` setting.
        if !text.to_ascii_lowercase().contains("file") && !text.contains('\\') {
            let _ = EmbedConfig::default().read_text(&format!("kv-{text}"));
        }
    }
}
