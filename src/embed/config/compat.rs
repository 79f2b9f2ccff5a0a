//! The meanings that settings had in earlier releases.
//!
//! - Releases 0.1.0 to 0.1.2 kept a byte order mark, whitespace and quotes around a value, and applied YAML's conversions to the values of
//!   a file. That *former reading* still applies where a node's data or its cluster depends on it; see [`Former`].

use std::path::Path;

use super::EmbedConfig;
use crate::embed::bootstrap::token::Token;

/// The effect of a value's former reading, if that differs from the current reading.
#[derive(Clone, Copy)]
pub(super) enum Former {
    /// Only the current reading applies.
    Ignored,
    /// The former reading applies if it names a file that exists.
    Path,
    /// The former reading applies, because stored keys depend on it.
    Kept,
    /// The former reading is accepted from other nodes.
    Token(fn(&mut EmbedConfig) -> &mut Token),
    /// Surrounding characters are a part of the value, but YAML's conversions do not apply.
    Verbatim,
}

impl Former {
    /// Decides between a value's former reading, `former`, and its current reading, `meant`. Returns a warning for the operator if the
    /// former reading applies, and `None` otherwise. `spelled` is the setting's name.
    pub(super) fn warning(self, spelled: &str, former: &str, meant: &str) -> Option<String> {
        let remedy = match self {
            Former::Path if former != meant && Path::new(former).exists() => "stop the node, and rename the file",
            Former::Kept if former != meant => "keys are stored with that prefix; to change it, copy them to the new one",
            _ => return None,
        };
        Some(format!("{spelled} is read as {former:?}, not as {meant:?}: {remedy}"))
    }

    /// Adds the former reading to a token that has just been set. Does nothing for other settings.
    pub(super) fn record_token(self, config: &mut EmbedConfig, former: &str) {
        if let Former::Token(token) = self {
            token(config).set_former(former.as_bytes().trim_ascii());
        }
    }
}
