//! Where and how the binary logs.

use std::path::PathBuf;
use std::str::FromStr;

use serde_json::{Map, Value};

use super::TracingConfig;
use crate::error::{Error, Result};

/// Where and how the binary logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The minimum level to log.
    pub level: LogLevel,
    /// A filter by module in the syntax of `tracing_subscriber`, such as `info,quorate::embed=debug`. If set, it replaces the level.
    pub filter: Option<String>,
    /// The encoding of a line.
    pub format: LogFormat,
    /// The outputs; every line is written to each of them.
    pub outputs: Vec<LogOutput>,
    /// The rotation settings, which apply to the output that is a file.
    pub rotation: LogRotation,
    /// Where request spans are sent.
    pub tracing: TracingConfig,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            level: LogLevel::Info,
            filter: None,
            format: LogFormat::Json,
            outputs: vec![LogOutput::Stderr],
            rotation: LogRotation::default(),
            tracing: TracingConfig::default(),
        }
    }
}

impl LogConfig {
    /// Validates the tracing settings, and checks that the rotation settings are compatible with the outputs.
    ///
    /// # Errors
    /// [`Error::Config`].
    pub(super) fn validate(&self) -> Result<()> {
        self.tracing.validate()?;
        let files = self.outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count();
        // Rotation needs exactly one file. Like etcd, also accept several outputs without any file, although rotation then has no effect.
        if !self.rotation.is_enabled || files == 1 || (files == 0 && self.outputs.len() > 1) {
            return Ok(());
        }
        let text = "--log-outputs requires a single file path when --log-rotate-config-json is defined";
        Err(Error::Config(format!("enable-log-rotation is true, and log-outputs has {files} files: {text}")))
    }
}

/// When the log file is rotated, and how many old files are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRotation {
    /// Whether rotation is enabled.
    pub is_enabled: bool,
    /// Maximum size of a file in bytes. Default: 100 MiB.
    pub max_bytes: u64,
    /// Days to keep an old file. 0, the default, sets no age limit.
    pub max_age_days: u32,
    /// The number of old files to keep. 0, the default, keeps all.
    pub max_backups: u32,
    /// Whether old files are compressed with gzip.
    pub compress: bool,
}

impl Default for LogRotation {
    fn default() -> Self {
        LogRotation { is_enabled: false, max_bytes: DEFAULT_MAX_MEGABYTES << 20, max_age_days: 0, max_backups: 0, compress: false }
    }
}

/// Default size, in MiB, at which a log file is rotated. It also applies if `maxsize` is 0 or missing.
const DEFAULT_MAX_MEGABYTES: u64 = 100;

/// The default of `log-rotation-config-json`.
pub(super) const ROTATION_JSON: &str = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

impl LogRotation {
    /// Applies the JSON object of `log-rotation-config-json`, and returns its unknown keys. Negative numbers count as 0. The error does not
    /// quote the JSON, because the caller adds the JSON.
    pub(super) fn configure(&mut self, json: &str) -> std::result::Result<Vec<String>, String> {
        let settings: Map<String, Value> =
            serde_json::from_str(json).map_err(|err| format!("improperly formatted log rotation config: {err}"))?;
        let mut megabytes = 0;
        let mut unknown = Vec::new();
        for (name, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
            let number =
                || value.as_i64().map(|number| number.clamp(0, u32::MAX.into()) as u32).ok_or_else(|| format!("{name} must be an integer"));
            let flag = || value.as_bool().ok_or_else(|| format!("{name} must be true or false"));
            match name.to_ascii_lowercase().as_str() {
                "maxsize" => megabytes = u64::from(number()?),
                "maxage" => self.max_age_days = number()?,
                "maxbackups" => self.max_backups = number()?,
                "compress" => self.compress = flag()?,
                // This setting is ignored, because old files are always named in UTC.
                "localtime" => drop(flag()?),
                _ => unknown.push(name.clone()),
            }
        }
        self.max_bytes = if megabytes == 0 { DEFAULT_MAX_MEGABYTES } else { megabytes } << 20;
        Ok(unknown)
    }
}

/// The minimum level to log. etcd's `panic` and `fatal` map to `Error`, so that the reason for an exit is always logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// Normal operation.
    Info,
    /// Conditions that may need attention.
    Warn,
    /// Failures.
    Error,
}

/// The encoding of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// A JSON object.
    Json,
    /// Time, level, caller, message and fields, separated by tabs.
    Console,
}

/// An output of the log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file to append to.
    File(PathBuf),
}

impl FromStr for LogOutput {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        match text {
            // systemd forwards standard error to the journal.
            "default" | "stderr" | "systemd/journal" => Ok(LogOutput::Stderr),
            "stdout" => Ok(LogOutput::Stdout),
            "" => Err("it must be default, stderr, stdout or the path of a file".into()),
            path => Ok(LogOutput::File(path.into())),
        }
    }
}
