//! The token as releases 0.1.0 to 0.1.2 read it.
//!
//! Those releases treated a byte order mark or quotes as part of the secret, and applied YAML's conversions to the value. During a rolling
//! upgrade one setting may therefore yield two secrets. A node keeps both, and treats the former one like the previous token of a rotation.

use super::Token;

impl Token {
    /// Records the secret that earlier releases read from the same setting.
    pub(crate) fn set_former(&mut self, former: &[u8]) {
        self.former = if former == self.secret { Vec::new() } else { former.to_vec() };
    }

    /// The token that earlier releases read from the same setting. It is unset if they read the same secret as this release.
    pub(crate) fn former(&self) -> Token {
        Token::new(self.former.clone())
    }
}
