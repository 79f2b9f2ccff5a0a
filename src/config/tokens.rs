//! The `auth-token` setting: the type of token issued at login.
//!
//! ```text
//! simple                                                                  random tokens, stored by the members
//! jwt,sign-method=RS256,pub-key=app.pub,priv-key=app.key,ttl=10m          signed tokens
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use super::parse_duration;

/// The algorithms that may sign a token, by their names in RFC 7518 and RFC 8037.
pub(crate) const SIGN_METHODS: [&str; 13] =
    ["HS256", "HS384", "HS512", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"];

/// The lifetime of a signed token if `ttl` is not set.
const DEFAULT_TTL: Duration = Duration::from_secs(300);

/// The kind of tokens.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TokenSetting<'a> {
    /// The setting is empty. No tokens are issued, so users authenticate by certificate only.
    Nothing,
    Simple,
    Jwt(JwtOptions<'a>),
}

/// The options of `jwt`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JwtOptions<'a> {
    /// One of [`SIGN_METHODS`].
    pub sign_method: &'a str,
    /// The key files. Without a private key, tokens can be verified but not issued.
    pub public_key: Option<&'a str>,
    pub private_key: Option<&'a str>,
    pub ttl: Duration,
    /// Unknown options, which are ignored, as in etcd.
    pub unknown: Vec<&'a str>,
}

impl<'a> TokenSetting<'a> {
    /// Parses the setting, without reading the key files.
    ///
    /// # Errors
    /// A description of the problem, starting with etcd's error text, which scripts may match.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        let wrong = |why: &str| format!("auth: invalid auth options: {why}");
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options: BTreeMap<&str, &str> = BTreeMap::new();
        for part in parts {
            match part.split_once('=') {
                Some((name, value)) if !value.contains('=') && options.insert(name, value).is_none() => {}
                pair => return Err(wrong(&format!("{:?}: write each option once, as name=value", pair.map_or(part, |(name, _)| name)))),
            }
        }
        match kind {
            "" => Ok(TokenSetting::Nothing),
            "simple" => Ok(TokenSetting::Simple),
            "jwt" => JwtOptions::new(options).map(TokenSetting::Jwt),
            _ => Err(wrong("it must be simple, or jwt with its options")),
        }
    }
}

impl<'a> JwtOptions<'a> {
    fn new(mut options: BTreeMap<&'a str, &'a str>) -> Result<Self, String> {
        let mut option = |name: &str| options.remove(name).filter(|value| !value.is_empty());
        let method = option("sign-method");
        let public_key = option("pub-key");
        let private_key = option("priv-key");
        let ttl = option("ttl");
        let Some(sign_method) = method.filter(|method| SIGN_METHODS.contains(method)) else {
            return Err(format!("auth: invalid auth signature method: set sign-method to one of {}", SIGN_METHODS.join(", ")));
        };
        // HMAC is symmetric: there is no public key.
        if private_key.is_none() && (public_key.is_none() || sign_method.starts_with("HS")) {
            return Err("auth: missing key data: set priv-key, or pub-key to verify tokens only".into());
        }
        // A negative duration is accepted. Like any duration below a second, it is raised to one second.
        let ttl = match ttl
            .map(|ttl| ttl.strip_prefix('-').map_or_else(|| parse_duration(ttl), |rest| parse_duration(rest).map(|_| Duration::ZERO)))
        {
            None => DEFAULT_TTL,
            // A token's expiry is in whole seconds.
            Some(Ok(ttl)) => ttl.max(Duration::from_secs(1)),
            Some(Err(_)) => return Err("auth: invalid auth options: ttl must be a duration, such as 5m".into()),
        };
        Ok(JwtOptions { sign_method, public_key, private_key, ttl, unknown: options.into_keys().collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kind_and_options() {
        assert_eq!(TokenSetting::parse(""), Ok(TokenSetting::Nothing));
        assert_eq!(TokenSetting::parse("simple"), Ok(TokenSetting::Simple));
        let options = |text| match TokenSetting::parse(text) {
            Ok(TokenSetting::Jwt(options)) => options,
            other => panic!("{text}: {other:?}"),
        };
        let ttl = DEFAULT_TTL;
        let unknown = Vec::new();
        let verifier = JwtOptions { sign_method: "RS256", public_key: Some("a.pub"), private_key: None, ttl, unknown };
        assert_eq!(options("jwt,pub-key=a.pub,sign-method=RS256"), verifier);
        assert_eq!(options("jwt,pub-key=a.pub,priv-key=,sign-method=RS256,ttl="), verifier);
        let ttl = Duration::from_secs(600);
        let unknown = vec!["other"];
        let signer = JwtOptions { sign_method: "HS256", public_key: None, private_key: Some("b"), ttl, unknown };
        assert_eq!(options("jwt,other=x,priv-key=b,sign-method=HS256,ttl=10m"), signer);
        assert_eq!(options("jwt,priv-key=b,sign-method=HS256,ttl=999ms").ttl, Duration::from_secs(1));
    }

    #[test]
    fn errors_start_with_etcd_text() {
        for (text, want) in [
            ("fernet", "invalid auth options: it must be simple, or jwt"),
            ("jwt", "invalid auth signature method: set sign-method to one of HS256, HS384"),
            ("jwt,sign-method=none,priv-key=b", "invalid auth signature method"),
            ("jwt,sign-method=RS128,priv-key=b", "invalid auth signature method"),
            ("jwt,sign-method=RS256", "missing key data"),
            ("jwt,sign-method=HS256,pub-key=a", "missing key data"),
            ("jwt,sign-method=RS256,pub-key=a,ttl=5", "invalid auth options: ttl must be"),
            ("jwt,sign-method", r#"invalid auth options: "sign-method": write each"#),
            ("jwt,sign-method=RS256,pub-key=a,pub-key=b", r#"invalid auth options: "pub-key": write each"#),
            ("simple,x=y=z", "invalid auth options"),
        ] {
            let why = TokenSetting::parse(text).unwrap_err();
            assert!(why.starts_with(&format!("auth: {want}")), "{text}: {why}");
        }
    }
}
