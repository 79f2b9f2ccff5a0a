//! The settings of a server, before they are validated.

use super::Note;
use super::flag::invalid;
use super::log_config::{LogConfig, ROTATION_JSON};
use super::mention::Mention;
use crate::config::{Config, StandaloneOptions};
use crate::error::Result;

/// The settings that flags control.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ServerSettings {
    pub config: Config,
    pub standalone: StandaloneOptions,
    pub log: LogConfig,
    /// The text of `log-rotation-config-json`, which is used only if rotation is enabled.
    pub rotation_json: String,
    pub mentions: Vec<Mention>,
}

impl Default for ServerSettings {
    fn default() -> Self {
        // `threads: 0` derives the thread count from the CPU count. That suits the binary, which does not share its CPUs with a host
        // program.
        ServerSettings {
            config: Config { threads: 0, ..Config::default() },
            standalone: StandaloneOptions::default(),
            log: LogConfig::default(),
            rotation_json: ROTATION_JSON.into(),
            mentions: Vec::new(),
        }
    }
}

impl ServerSettings {
    /// Applies `rotation_json` if rotation is enabled, and adds a warning to `notes` for each unknown key.
    ///
    /// # Errors
    /// `Config`, if rotation is enabled and its settings are malformed.
    pub fn configure_rotation(&mut self, notes: &mut Vec<Note>) -> Result<()> {
        if self.log.rotation.is_enabled {
            let unknown = self.log.rotation.configure(&self.rotation_json);
            let unknown = unknown.map_err(|why| invalid("log-rotation-config-json", &self.rotation_json, &why))?;
            notes.extend(unknown.iter().map(|name| Note::warning(format!("unknown key in log-rotation-config-json, ignored: {name}"))));
        }
        Ok(())
    }
}
