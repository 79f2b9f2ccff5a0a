//! Issues, lists and revokes the credentials of operators and of other etcd clients.
//!
//! *Credentials* are a client certificate from the cluster's CA. The *ledger* lists them, and their revocations. It is a part of the
//! cluster *record*, which each node stores outside the Raft log. `node.certificates` is set exactly if the cluster has its own CA.
//!
//! The *sender* is the process that has sent the request to this server. Its `identity` is the public key and the id that it presented in
//! the TLS handshake. A *derived* id is computed from a hash of the public key, so only the key's owner can use it. Credentials always have
//! a derived id. A node that was created without TLS has a random id instead.

use std::time::{Duration, SystemTime};

use super::record_change::change_record;
use crate::config::credentials::LIFETIME;
use crate::embed::bootstrap::paxos::NodeId;
use crate::embed::cluster::certificates;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::credentials::{ENTRIES_MAX, ISSUED_MAX};
use crate::embed::cluster::refusal::{NOT_A_CLIENT, NOT_A_NODE, no_own_ca};
use crate::embed::cluster::warnings;
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::net::tls::{self, NodeIdentity, Subject};
use crate::proto::node::{Credentials, CredentialsRequest, Outcome, Record, Revocation};
use crate::telemetry::status::unix_ms;

/// A server issues no credentials if its clock differs by more than this from the clocks of all other servers. The check applies only if
/// there are at least two other servers.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1800);

/// Maximum size of the name of credentials, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// The lifetime of a [reader's](issue_to_reader) certificate. A connection ends when its certificate expires, so the lifetime must outlast
/// a slow backup.
const READER_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// Issues a read-only certificate for the sender's key. The sender is a *reader*: a command of the binary that reads from the servers'
/// client ports, for example to make a backup.
///
/// A reader keeps its private key only in memory, so the certificate is useless once the command exits. The certificate therefore needs no
/// entry in the ledger, and no quorum.
pub(super) fn issue_to_reader(node: &NodeContext, identity: Option<&NodeIdentity>) -> Result<Outcome> {
    let identity = identity.filter(|identity| tls::is_derived(identity.node) && node.certificates.is_some()).ok_or_else(no_own_ca)?;
    let subject = Subject { node: identity.node, key: identity.key.clone(), server: None, is_read_only: true };
    let certificate = certificates::issue(&node.record, &subject, READER_LIFETIME)?.into();
    Ok(Outcome { certificate, authorities: node.trust().authorities.into_iter().map(Into::into).collect(), ..Outcome::default() })
}

/// Issues unnamed credentials for the sender's key, as `quorate node credentials` of 0.1.8 asks.
pub(super) async fn issue_to_sender(node: &NodeContext, identity: Option<&NodeIdentity>) -> Result<Outcome> {
    // Require a derived id. Any other id is not tied to the sender's key, so it could be another node's.
    let key = identity.filter(|identity| tls::is_derived(identity.node)).ok_or_else(no_own_ca)?.key.clone().into();
    issue(node, &CredentialsRequest { key, lifetime_ms: LIFETIME.as_millis() as u64, ..CredentialsRequest::default() }).await
}

/// Issues credentials for the key in the request, and adds them to the ledger.
pub(super) async fn issue(node: &NodeContext, request: &CredentialsRequest) -> Result<Outcome> {
    let CredentialsRequest { key, name, lifetime_ms, is_read_only } = request.clone();
    node.certificates.as_ref().ok_or_else(no_own_ca)?;
    if has_wrong_clock(node) {
        return Err(ineligible(reason::NOT_READY, "this server's clock differs from the others', so its certificates would not be valid"));
    }
    if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(Error::Failed(format!("the name of credentials must have at most {NAME_BYTES_MAX} bytes, and no control characters")));
    }
    if lifetime_ms < 1000 {
        return Err(Error::Failed("the lifetime of credentials must be at least 1s".into()));
    }
    // `ISSUED_MAX` is below the ledger's capacity, `ENTRIES_MAX`, so that room remains for revocations.
    check_room(node, ISSUED_MAX)?;

    let id = NodeId(tls::derived_id(&key));
    // Each rotation of the CA begins a new generation. Read the generation before issuing the certificate. Otherwise, after a rotation in
    // between, the entry would name a newer CA than the certificate does. It would then stay listed after the certificate's CA is retired.
    // `authority_time` is the clock by which the cluster activates and retires CAs.
    let authority_time = node.record.authority_time();
    let generation = node.record.get(|record| record.signing_authority(authority_time).map_or(0, |authority| authority.generation));
    let subject = Subject { node: id.0, key: key.to_vec(), server: None, is_read_only };
    let certificate = certificates::issue(&node.record, &subject, Duration::from_millis(lifetime_ms))?.into();
    let now = SystemTime::now();
    tracing::info!(%id, name, is_read_only, "issued a client certificate to an operator");

    let created_ms = unix_ms(now);
    let entry =
        Credentials { name, created_ms, expires_ms: created_ms.saturating_add(lifetime_ms), is_read_only, generation, is_revoked: false };
    let add = |record: &mut Record| {
        let ledger = record.ledger.get_or_insert_default();
        ledger.drop_expired(now);
        ledger.insert(id.to_string(), entry);
    };
    match change_record(node, add).await {
        // Succeed even without a majority, because credentials are also needed while the other servers are down. The entry reaches those
        // servers later.
        Ok(()) | Err(Error::OutcomeUnknown(_)) => {}
        Err(err) => return Err(err),
    }

    let authorities = node.trust().authorities;
    Ok(Outcome { certificate, authorities: authorities.into_iter().map(Into::into).collect(), ..Outcome::default() })
}

/// Lists the credentials that are still accepted.
pub(super) fn list(node: &NodeContext) -> Outcome {
    let authority_time = node.record.authority_time();
    let now_ms = unix_ms(SystemTime::now());
    let credentials = node.record.get(|record| {
        let valid = record.unrevoked_credentials(authority_time).filter(|(_, entry)| entry.expires_ms >= now_ms);
        valid.map(|(id, entry)| (id.clone(), entry.clone())).collect()
    });
    Outcome { credentials, ..Outcome::default() }
}

/// Revokes the credentials whose id is `name`, and all unexpired credentials that are called `name`. Returns the revoked credentials.
pub(super) async fn revoke(node: &NodeContext, Revocation { name, force }: &Revocation) -> Result<Outcome> {
    // Credentials that expired before `expired_ms` need no revocation. That time is `CLOCK_OFFSET_MAX` ago, because a server whose clock is
    // behind accepts them for longer. If this server's own clock is wrong, none count as expired.
    let expired_ms = if has_wrong_clock(node) { 0 } else { unix_ms(SystemTime::now()).saturating_sub(CLOCK_OFFSET_MAX.as_millis() as u64) };
    let issued = node.record.get(|record| {
        let issued = record.ledger.iter().flat_map(|ledger| ledger.issued());
        let named = issued.filter(|(id, entry)| *id == name || (entry.name == *name && !name.is_empty() && entry.expires_ms >= expired_ms));
        named.map(|(id, entry)| (id.clone(), entry.clone())).collect()
    });

    let mut outcome = Outcome { credentials: issued, ..Outcome::default() };
    // With `force`, the id need not be in the ledger. It may be a client node's, but not a server's.
    if *force && let Some(id) = parse_id(name) {
        if node.is_server(id) {
            return Err(ineligible(NOT_A_CLIENT, format!("{id} is a server; use `quorate node remove`")));
        }
        outcome.credentials.entry(name.clone()).or_default();
    }
    if outcome.credentials.is_empty() {
        return Err(ineligible(NOT_A_NODE, format!("no credentials have the name or id {name:?}; see `quorate node credentials --list`")));
    }

    ban(node, &outcome.credentials.keys().filter_map(|id| parse_id(id)).collect::<Vec<_>>()).await?;
    Ok(outcome)
}

/// Parses a full id, as it is printed.
pub(super) fn parse_id(text: &str) -> Option<NodeId> {
    u128::from_str_radix(text, 16).ok().map(NodeId).filter(|id| id.to_string() == text)
}

/// Whether this server's clock differs by more than [`CLOCK_OFFSET_MAX`] from those of all other servers. Always false with only one other
/// server, because either clock may be the wrong one.
fn has_wrong_clock(node: &NodeContext) -> bool {
    let others = node.member_nodes().len().saturating_sub(1);
    others > 1 && warnings::clock_offsets(node, CLOCK_OFFSET_MAX).len() >= others
}

/// Fails if the ledger already has `limit` unexpired entries.
fn check_room(node: &NodeContext, limit: usize) -> Result<()> {
    node.record.get(|record| record.ledger.iter().try_for_each(|ledger| ledger.check_room(limit, SystemTime::now())))
}

/// *Bans* the nodes or credentials with these ids: records them as removed, and revokes their certificates in the ledger. From then on the
/// cluster refuses them, and their open connections end.
pub(super) async fn ban(node: &NodeContext, ids: &[NodeId]) -> Result<()> {
    // Only an id without an entry makes the ledger grow.
    if node.record.get(|record| ids.iter().any(|id| record.ledger_entry(*id).is_none())) {
        check_room(node, ENTRIES_MAX)?;
    }

    // The lifetime of the nodes' certificates, which the revocation of a node has to outlast.
    let lifetime = node.certificates.as_ref().map_or(Duration::ZERO, |certificates| certificates.lifetime);
    let now = SystemTime::now();
    let may_drop_expired = !has_wrong_clock(node);
    let remove = |record: &mut Record| {
        if may_drop_expired && let Some(ledger) = &mut record.ledger {
            ledger.drop_expired(now);
        }
        ids.iter().for_each(|id| record.remove_node(*id, now, lifetime));
    };
    change_record(node, remove).await
}
