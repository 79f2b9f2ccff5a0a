//! The expiry of a certificate, and the time from which it needs an operator's attention.

use std::time::{Duration, SystemTime};

/// A warning begins in the last fifteenth of a certificate's lifetime, but at most 30 days before its expiry. The warning should begin only
/// after an automatic renewal was due, and some tools renew a 90-day certificate only 7 days before it expires.
const LIFETIME_DIVISOR: u32 = 15;
const NOTICE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// The setting that names the certificate's file, or the name of credentials.
    pub name: String,
    pub valid_from: SystemTime,
    pub valid_until: SystemTime,
}

impl Expiry {
    /// How long before the expiry the warning begins.
    pub fn notice(&self) -> Duration {
        (self.valid_until.duration_since(self.valid_from).unwrap_or_default() / LIFETIME_DIVISOR).min(NOTICE_MAX)
    }

    pub fn needs_renewal(&self, now: SystemTime) -> bool {
        now + self.notice() >= self.valid_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_depends_on_the_lifetime() {
        let hour = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hours * 3600);
        for (lifetime, last_quiet) in [(24, 22), (90 * 24, 84 * 24 - 1), (87_600, 86_879)] {
            let expiry = Expiry { name: "cert-file".into(), valid_from: hour(0), valid_until: hour(lifetime) };
            let ids = [last_quiet, last_quiet + 1, lifetime + 1].map(|now| expiry.warning(hour(now)).map(|warning| warning.parts().0));
            assert_eq!(ids, [None, Some("certificate-expiring"), Some("certificate-expired")]);
        }
    }
}
