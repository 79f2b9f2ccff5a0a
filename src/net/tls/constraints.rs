//! The constraints that a CA puts on the certificates below it: on their names, and on their policies (RFC 5280, sections 4.2.1.10 and
//! 6.1). Each `chain` here begins with the leaf and ends with the trusted certificate, and its extensions must be
//! [well-formed](super::encoding::is_well_formed).
//!
//! The crate `x509-validator` can check name constraints too, but it refuses every chain with a constraint on e-mail addresses or on
//! directory names. This module follows Go, and therefore etcd. It always enforces e-mail constraints. It never enforces directory name
//! constraints: it refuses the chain if their extension is critical, and ignores them otherwise.

use std::collections::BTreeSet;

use x509_parser::oid_registry as oids;
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate};

use super::encoding;
use super::names::{is_domain, is_mailbox};

/// The DER content of the policy `anyPolicy`, 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// Checks the alternative names of each certificate against the name constraints of all CAs above it.
///
/// # Errors
/// The name that is not allowed, or the extension that cannot be enforced.
pub(super) fn check_names(chain: &[&X509Certificate<'_>]) -> Result<(), String> {
    // The alternative names of the certificates seen so far. A CA's constraints apply to all of them.
    let mut below: Vec<&GeneralName<'_>> = Vec::new();
    for certificate in chain {
        if let Some(extension) = certificate.iter_extensions().find(|extension| extension.oid == oids::OID_X509_EXT_NAME_CONSTRAINTS) {
            let lists = encoding::name_constraints(extension.value);
            // `lists` holds the permitted and the excluded names. `None` in either is a constraint on a kind of name that is not enforced.
            if extension.critical && lists.iter().flatten().any(Option::is_none) {
                return Err("unhandled critical extension".into());
            }
            let [permitted, excluded] = lists.map(|list| list.into_iter().flatten().collect::<Vec<_>>());
            for name in &below {
                // Each constraint has a *base*, such as a domain or a network, and covers the *subtree* of names within it. A name must
                // match one of the permitted bases of its own kind, unless there are none. It must match no excluded base.
                let of_kind: Vec<bool> = permitted.iter().filter_map(|base| is_within(name, base, false)).collect();
                let is_permitted = of_kind.is_empty() || of_kind.contains(&true);
                let is_excluded = excluded.iter().any(|base| is_within(name, base, true) == Some(true));
                if is_excluded || !is_comparable(name) || !is_permitted {
                    return Err(format!("a root or intermediate certificate is not authorized to sign for this name: {name}"));
                }
            }
        }

        if let Some(extension) = certificate.subject_alternative_name().map_err(|err| err.to_string())? {
            let names = &extension.value.general_names;
            // Refuse a malformed name, and a critical extension that has only kinds of names that are not enforced.
            if names.iter().any(|name| matches!(name, GeneralName::Invalid(..))) || (extension.critical && !names.iter().any(is_enforced)) {
                return Err("unhandled subject alternative name".into());
            }
            below.extend(names);
        }
    }
    Ok(())
}

/// Whether a name is well-formed enough to be compared with constraints. Only DNS names and e-mail addresses are checked here.
fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(name) => is_domain(name),
        GeneralName::RFC822Name(address) => is_mailbox(address),
        _ => true,
    }
}

/// The host name of a URI; `None` if the URI is malformed, or its host is an IP address.
fn host_of(uri: &str) -> Option<String> {
    let uri = uri.parse::<http::Uri>().ok().filter(|uri| uri.scheme().is_some())?;
    uri.host().filter(|host| !host.starts_with('[') && host.parse::<std::net::IpAddr>().is_err()).map(str::to_owned)
}

fn is_enforced(name: &GeneralName<'_>) -> bool {
    matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_) | GeneralName::RFC822Name(_) | GeneralName::URI(_))
}

/// Whether a name is within a subtree; `None` if they are of different kinds. `is_excluded` says whether `base` is from the excluded list
/// or the permitted one. In ambiguous cases, such as a wildcard or a malformed name, the name counts as within an excluded subtree but not
/// within a permitted one.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>, is_excluded: bool) -> Option<bool> {
    Some(match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            // `*.example.org` may stand for an excluded `a.example.org`. So a wildcard also matches an excluded base if the two are equal
            // after their first labels.
            let parents = name.strip_prefix("*.").zip(base.split_once('.'));
            is_in_domain(name, base) || (is_excluded && parents.is_some_and(|(own, (_, parent))| own.eq_ignore_ascii_case(parent)))
        }
        (GeneralName::IPAddress(ip), GeneralName::IPAddress(base)) => {
            // The base is a network address followed by a mask of the same length.
            let (network, mask) = base.split_at(base.len() / 2);
            ip.len() == network.len() && ip.iter().zip(network).zip(mask).all(|((ip, network), mask)| ip & mask == network & mask)
        }
        (GeneralName::RFC822Name(address), GeneralName::RFC822Name(base)) => match (address.rsplit_once('@'), base.rsplit_once('@')) {
            (Some((user, host)), Some((base_user, base_host))) => user == base_user && host.eq_ignore_ascii_case(base_host),
            (Some((_, host)), None) => is_in_domain(host, base),
            (None, _) => is_excluded,
        },
        (GeneralName::URI(uri), GeneralName::URI(base)) => host_of(uri).map_or(is_excluded, |host| is_in_domain(&host, base)),
        _ => return None,
    })
}

/// Whether a name is `domain`, or below it. A domain with a leading dot matches only the names below it, and an empty domain matches all
/// names.
fn is_in_domain(name: &str, domain: &str) -> bool {
    let name = crate::net::dns::normalized(name);
    let domain = domain.to_ascii_lowercase();
    name.strip_suffix(&domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.') || domain.is_empty() || domain.starts_with('.'))
}

/// If a certificate requires an explicit policy, checks that some policy is valid throughout the chain. It does not matter which one, so
/// the RFC's policy tree reduces to the set of policies that the next certificate may have.
///
/// # Errors
/// If a policy is required but the chain has no valid policy, or if a policy mapping names `anyPolicy`.
pub(super) fn check_policies(chain: &[&X509Certificate<'_>]) -> Result<(), String> {
    // The loop goes from the CA down to the leaf. `expected` holds the policies that the certificates so far allow the next one to have.
    let mut expected: BTreeSet<&[u8]> = [ANY_POLICY].into();
    // Three countdowns, in certificates: until a policy is required, until `anyPolicy` no longer counts, and until mappings are forbidden.
    let mut until_required = u32::MAX;
    let mut until_no_any = u32::MAX;
    let mut until_no_mapping = u32::MAX;
    // Skip the trusted certificate, which is exempt from policy processing.
    for (at, certificate) in chain.iter().enumerate().rev().skip(1) {
        // RFC 5280 does not advance the countdowns at a self-issued CA certificate, as used in a key rollover. The leaf, at index 0, is
        // never exempt.
        let is_self_issued = at > 0 && certificate.issuer().as_raw() == certificate.subject().as_raw();

        // Narrow `expected` to the policies that this certificate lists. If it lists `anyPolicy`, and that still counts, all expected
        // policies stay.
        let own: BTreeSet<&[u8]> = match extension(certificate, oids::OID_X509_EXT_CERTIFICATE_POLICIES) {
            Some(ParsedExtension::CertificatePolicies(policies)) => policies.iter().map(|policy| policy.policy_id.as_bytes()).collect(),
            _ => BTreeSet::new(),
        };
        let named = own.iter().filter(|policy| **policy != ANY_POLICY && (expected.contains(*policy) || expected.contains(ANY_POLICY)));
        let mut valid: BTreeSet<&[u8]> = named.copied().collect();
        if own.contains(ANY_POLICY) && (until_no_any > 0 || is_self_issued) {
            valid.append(&mut expected);
        }
        expected = valid;

        // A CA (any index but 0) may rename policies for the certificates below it: each mapping replaces `from` with `to` in `expected`.
        // If mappings are forbidden, `from` is dropped without a replacement.
        if let (1.., Some(ParsedExtension::PolicyMappings(mappings))) = (at, extension(certificate, oids::OID_X509_EXT_POLICY_MAPPINGS)) {
            let pairs =
                || mappings.mappings.iter().map(|pair| (pair.issuer_domain_policy.as_bytes(), pair.subject_domain_policy.as_bytes()));
            if pairs().any(|(from, to)| from == ANY_POLICY || to == ANY_POLICY) {
                return Err("a policy mapping names anyPolicy".into());
            }
            let mapped = pairs().filter(|(from, _)| until_no_mapping > 0 && (expected.contains(from) || expected.contains(ANY_POLICY)));
            let kept = expected.iter().copied().filter(|policy| pairs().all(|(from, _)| from != *policy));
            expected = kept.chain(mapped.map(|(_, to)| to)).collect();
        }

        // Advance the countdowns, and then shorten them as this certificate demands.
        if !is_self_issued {
            [&mut until_required, &mut until_no_any, &mut until_no_mapping].into_iter().for_each(|left| *left = left.saturating_sub(1));
        }
        if let Some(ParsedExtension::PolicyConstraints(limits)) = extension(certificate, oids::OID_X509_EXT_POLICY_CONSTRAINTS) {
            until_required = until_required.min(limits.require_explicit_policy.unwrap_or(u32::MAX));
            until_no_mapping = until_no_mapping.min(limits.inhibit_policy_mapping.unwrap_or(u32::MAX));
        }
        if let Some(ParsedExtension::InhibitAnyPolicy(limit)) = extension(certificate, oids::OID_X509_EXT_INHIBIT_ANY_POLICY) {
            until_no_any = until_no_any.min(limit.skip_certs);
        }
    }
    if until_required == 0 && expected.is_empty() { Err("the chain has no valid policy".into()) } else { Ok(()) }
}

fn extension<'a>(certificate: &'a X509Certificate<'a>, oid: oids::Oid<'_>) -> Option<&'a ParsedExtension<'a>> {
    certificate.extensions().iter().find(|extension| extension.oid == oid).map(|extension| extension.parsed_extension())
}
