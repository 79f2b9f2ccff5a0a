//! Follows the expiry of the certificate files in use. Open connections outlive their certificates, so without a report an expiry would
//! show only at the next network fault.
//!
//! # Invariants
//! - The report is about the loaded certificates, not the files. If a renewed file cannot be loaded, the warning stays.
//! - A CA file may hold several CAs. A CA that is about to expire is not reported if the file also has its replacement, or if another CA in
//!   the file has issued this process's certificate.
//! - The files for peers are not reported while no peer URL has TLS.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;

use super::Tls;
use super::certificate::{names_issuer, validity};
use crate::telemetry::expiry::Expiry;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Two validity periods: that of the certificate in `chain` that expires first, and that of the chain's CA. If several `trusted`
/// certificates could be the CA, the one that expires last counts. If none has issued the chain, all are candidates. A period is `None` if
/// there is no readable certificate for it.
pub(super) fn validities(chain: &[CertificateDer<'_>], trusted: &[CertificateDer<'_>]) -> [Option<(SystemTime, SystemTime)>; 2] {
    // `top` is the first certificate that a trusted CA has issued. The chain may go on beyond it, with a cross-signed certificate that is
    // not needed.
    let top = chain.iter().position(|der| trusted.iter().any(|authority| names_issuer(der, authority)));
    let needed = top.map_or(chain, |top| &chain[..=top]);
    let issuers = trusted.iter().filter(|authority| top.is_none_or(|top| names_issuer(&chain[top], authority)));
    [
        needed.iter().filter_map(|der| validity(der)).min_by_key(|(_, until)| *until),
        issuers.filter_map(|der| validity(der)).max_by_key(|(_, until)| *until),
    ]
}

impl Tls {
    /// Passes the current expiries to `report`, and logs each new warning. The files of the connector, which dials the peers, count only
    /// while `uses_connector` returns true. Runs until the future is dropped.
    pub async fn follow_expiry(&self, uses_connector: impl Fn() -> bool, report: impl Fn(Vec<Expiry>)) -> Infallible {
        // No certificate comes from a file, so there is nothing to follow.
        if self.expiries(true).await.is_empty() {
            return std::future::pending().await;
        }

        let mut logged = Vec::new();
        loop {
            let expiries = self.expiries(uses_connector()).await;
            let warnings: Vec<_> = expiries.iter().filter_map(|expiry| expiry.warning(SystemTime::now())).collect();
            for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
                tracing::warn!("{}; renew it", warning.parts().1);
            }
            logged = warnings;

            report(expiries);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The earliest expiry for each setting, such as `cert-file`.
    async fn expiries(&self, uses_connector: bool) -> Vec<Expiry> {
        let mut expiries = Vec::new();
        for acceptor in self.client.iter().chain(&self.peer) {
            expiries.extend(acceptor.expiries().await);
        }
        if uses_connector && let Some(connector) = &self.connector {
            expiries.extend(connector.expiries().await);
        }

        expiries.sort_by_key(|expiry| (expiry.name.clone(), expiry.valid_until));
        expiries.dedup_by(|later, first| later.name == first.name);
        expiries
    }
}

#[cfg(test)]
mod tests {
    use harness::certificates::Ca;

    use super::*;

    #[test]
    fn only_needed_certificates_count() {
        let der = |text: &str| CertificateDer::from(pem::parse(text).unwrap().into_contents());
        let ca = Ca::new("ca");
        let [leaf, old_leaf, root, old_root, other] =
            [ca.sign("a", &[]).cert, ca.sign_expired("a", &[]).cert, ca.pem.clone(), ca.sign_expired("ca", &[]).cert, Ca::new("other").pem];
        let have_expired = |chain: &[&str], trusted: &[&str]| {
            let [chain, trusted] = [chain, trusted].map(|texts| texts.iter().copied().map(der).collect::<Vec<_>>());
            validities(&chain, &trusted).map(|validity| validity.unwrap().1 < SystemTime::now())
        };

        assert_eq!(have_expired(&[&old_leaf], &[&root]), [true, false]);
        assert_eq!(have_expired(&[&leaf], &[&old_root, &other]), [false, true]);
        assert_eq!(have_expired(&[&leaf, &old_root], &[&old_root, &root]), [false, false]);
    }
}
