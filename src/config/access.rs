//! Validation of the settings for authentication.

use super::validate::invalid;
use super::{Config, TokenSetting};
use crate::error::Result;

/// The valid bcrypt costs.
pub(crate) const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;

impl Config {
    /// Parses `auth-token`.
    ///
    /// # Errors
    /// `Config` if the setting is invalid.
    pub(crate) fn token_setting(&self) -> Result<TokenSetting<'_>> {
        // An error shows only the kind of token, because an option may hold a key that was pasted in place of its path.
        let kind = self.auth_token.split([',', '=']).next().unwrap_or_default();
        TokenSetting::parse(&self.auth_token).map_err(|why| invalid("auth-token", format!("{kind:?}"), why))
    }

    pub(super) fn validate_access(&self) -> Result<()> {
        self.token_setting()?;
        if self.auth_token_ttl.is_zero() {
            return Err(invalid("auth-token-ttl", "0 s", "it must be at least 1 s"));
        }
        if !BCRYPT_COSTS.contains(&self.bcrypt_cost) {
            let expected = format!("it must be from {} to {}", BCRYPT_COSTS.start(), BCRYPT_COSTS.end());
            return Err(invalid("bcrypt-cost", self.bcrypt_cost, expected));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn errors_name_the_setting_and_its_value() {
        type Change = fn(&mut Config);
        let cases: &[(Change, &str)] = &[
            (|c| c.auth_token = "x".into(), "auth-token is \"x\"; auth: invalid auth options"),
            (|c| c.auth_token_ttl = Duration::ZERO, "auth-token-ttl is 0 s"),
            (|c| c.bcrypt_cost = 3, "bcrypt-cost is 3; it must be from 4 to 31"),
            (|c| c.bcrypt_cost = 32, "bcrypt-cost is 32"),
        ];
        for (change, want) in cases {
            let mut config = Config::default();
            change(&mut config);
            let got = config.validate().expect_err(want).to_string();
            assert!(got.contains(want), "{got}, wanted {want}");
        }
    }
}
