//! TLS for nodes whose cluster has its own CA. A certificate names a node's id, and is valid at any address.
//!
//! A node that has no certificate from the CA yet can still exchange *sealed* messages, with which nodes form a cluster and ask for
//! certificates. They are authenticated with the token that all nodes share.
//!
//! | connection | the other side needs |
//! |---|---|
//! | sealed messages, at the peer port | a certificate for its own id, even self-signed; the seal (an HMAC) proves it knows the token |
//! | accepted at the client port | a certificate from the CA |
//! | dialed to a client port | a certificate from the CA for any member |
//! | between members | a certificate from the CA for the expected member |
//!
//! The embedded mode supplies the [`Trust`] and this node's certificate, and replaces both while the node runs.
//!
//! Each sealed message names its sender's key, so a message that arrives over a connection with another key is refused. A sealed message
//! has 256 KiB at most, and on a server its connection counts against limits that are separate from Raft's.
//!
//! A node's id is normally derived from its key. A node that was created without TLS keeps its random id instead. When such a node first
//! presents a key together with the token, the cluster *pins* that key to the node's id.
//!
//! # Invariants
//! - A certificate must contain its node's key, regardless of who signed it. The node id is either [derived](authority) from that key or
//!   pinned to it. A random id that has no pinned key yet is accepted with any key.
//! - An accepted connection [is closed](NodeTls::revoke_untrusted) when its certificate is no longer trusted.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, RwLock};
use std::time::SystemTime;

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore, SignatureScheme};

use super::admitted::{Admitted, RevokedFlag};
use super::{NodeIdentity, Trust, certificate};
use crate::error::{Error, Result};
use crate::util::sync::{lock, read, write};

pub(crate) use authority::{NodeKey, certificate_pem, create_authority, derived_id, is_derived, issue};

mod authority;
#[cfg(test)]
mod tests;

/// A node's key, its current certificate, and its trust settings. Clones share all state.
#[derive(Clone)]
pub(crate) struct NodeTls(Arc<Shared>);

struct Shared {
    node: u128,
    key: NodeKey,
    provider: Arc<CryptoProvider>,
    /// Whether `http` URLs are dialed with TLS too.
    is_required: bool,
    certificate: RwLock<Arc<CertifiedKey>>,
    state: RwLock<State>,
    admitted: Admitted<Grounds>,
}

/// The facts about an accepted connection's certificate that are needed to check it again: its node, its CA and its expiry.
struct Grounds {
    node: u128,
    authority: Vec<u8>,
    expiry: SystemTime,
}

#[derive(Default)]
struct State {
    trust: Trust,
    /// Verifies a chain to one of the trusted CAs; `None` while no CA is trusted.
    chain: Option<Arc<dyn ClientCertVerifier>>,
    /// Maps each known member id to its node id.
    members: BTreeMap<u64, u128>,
}

/// The identity that the other side of a connection must prove.
#[derive(Clone, Debug)]
pub(super) enum Expected {
    /// Any node, even with a self-signed certificate. With `Some`, the handshake stores the node's identity there for the caller.
    AnyNode(Option<Arc<Mutex<Option<NodeIdentity>>>>),
    /// Any node with a certificate from the CA.
    Certified,
    /// A node that the CA has certified as a member, whatever the member id.
    Server,
    Member(u64),
}

fn refusal(reason: String) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(std::io::Error::other(reason)))).into()
}

fn certified_key(key: &NodeKey, certificate: Vec<u8>, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>> {
    let key = PrivateKeyDer::Pkcs8(key.0.serialize_der().into());
    let certified = CertifiedKey::from_der(vec![certificate.into()], key, provider);
    certified.map(Arc::new).map_err(|err| Error::Failed(format!("failed to use the node's certificate: {err}")))
}

impl NodeTls {
    /// Starts with a self-signed certificate, and trusts no CA. With `is_required`, no connection is dialed in plain text.
    ///
    /// # Errors
    /// `Failed` if the key cannot sign.
    pub fn new(node: u128, key: NodeKey, is_required: bool) -> Result<NodeTls> {
        #[allow(deprecated, reason = "newer versions of rustls prefer a provider with post-quantum algorithms")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let certificate = RwLock::new(certified_key(&key, key.self_signed(node)?, &provider)?);
        Ok(NodeTls(Arc::new(Shared {
            node,
            key,
            provider,
            is_required,
            certificate,
            state: RwLock::default(),
            admitted: Admitted::default(),
        })))
    }

    pub fn key(&self) -> &NodeKey {
        &self.0.key
    }

    pub fn is_required(&self) -> bool {
        self.0.is_required
    }

    /// Replaces the trust settings: the CAs, the pinned keys and the removed nodes.
    pub fn set_trust(&self, mut trust: Trust) {
        // An empty list keeps the current CAs. A client node that is being promoted to a server knows no CA until it has fetched the CAs'
        // keys. The etcd endpoint that it serves on its own machine must keep accepting certificates meanwhile.
        if trust.authorities.is_empty() {
            trust.authorities.clone_from(&read(&self.0.state).trust.authorities);
        }
        if read(&self.0.state).trust == trust {
            return;
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trust.authorities.iter().map(|der| CertificateDer::from(&der[..])));
        // Building the verifier fails if there is no CA.
        let chain = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), self.0.provider.clone()).build().ok();
        let mut state = write(&self.0.state);
        state.trust = trust;
        state.chain = chain;
    }

    /// Ends the accepted connections of removed nodes, and those whose CA is retired or whose certificate has expired. `knows_token` says
    /// whether a node has the cluster's token. Unless such a node was removed, it keeps its connections when the CA is rotated or its
    /// certificate expires, because it would get a new certificate anyway.
    pub fn revoke_untrusted(&self, knows_token: impl Fn(u128) -> bool) {
        let authorities = read(&self.0.state).trust.authorities.clone();
        let now = SystemTime::now();
        let connections = self.0.admitted.revoke_unless(|grounds| {
            let is_current = authorities.contains(&grounds.authority) && now <= grounds.expiry;
            let is_removed = read(&self.0.state).trust.removed.contains(&grounds.node);
            !is_removed && (is_current || knows_token(grounds.node))
        });
        if connections > 0 {
            tracing::info!(connections, "closed connections whose certificates are no longer accepted");
        }
    }

    /// Sets the map from member ids to node ids. Even the CA cannot certify another node as one of these members.
    pub fn set_members(&self, members: BTreeMap<u64, u128>) {
        write(&self.0.state).members = members;
    }

    /// Presents this certificate from the next handshake on.
    ///
    /// # Errors
    /// `Failed` if it is not a currently valid certificate of this node from a trusted CA.
    pub fn set_certificate(&self, certificate: Vec<u8>) -> Result<()> {
        let checked = self.check(&certificate, UnixTime::now(), &Expected::Certified);
        match checked.map_err(|err| Error::Failed(format!("the new certificate is invalid: {err}")))? {
            identity if identity.node == self.0.node => {}
            identity => return Err(Error::Failed(format!("the new certificate is for node {:032x}", identity.node))),
        }
        *write(&self.0.certificate) = certified_key(&self.0.key, certificate, &self.0.provider)?;
        Ok(())
    }

    /// The expiry time of this node's certificate; `None` unless its issuer is the CA whose certificate is `authority`.
    pub fn expiry(&self, authority: &[u8]) -> Option<SystemTime> {
        let own = read(&self.0.certificate).clone();
        let own = own.cert.first().filter(|own| certificate::names_issuer(own, authority))?;
        certificate::validity(own).map(|(_, until)| until)
    }

    /// Identifies the owner of a certificate, and checks that the owner satisfies `expected`.
    pub(super) fn check(&self, der: &[u8], now: UnixTime, expected: &Expected) -> Result<NodeIdentity, rustls::Error> {
        let named = certificate::node_fields(der).ok_or_else(|| refusal("the certificate names no node".into()))?;
        let NodeIdentity { node, member, key, is_read_only, .. } = named;
        let state = read(&self.0.state);

        // A derived id must match the key. Any other id must match its pinned key, if it has one yet.
        let is_own_key = match state.trust.pins.get(&node) {
            _ if is_derived(node) => derived_id(&key) == node,
            pinned => pinned.is_none_or(|pinned| *pinned == key),
        };
        if !is_own_key {
            return Err(refusal(format!("the certificate names node {node:032x}, but does not have that node's key")));
        }

        // A node is *certified* if a trusted CA has issued its certificate, and the node has not been removed.
        let certified = match &state.chain {
            _ if state.trust.removed.contains(&node) => Err(refusal(format!("node {node:032x} was removed from the cluster"))),
            Some(chain) => chain.verify_client_cert(&der.into(), &[], now).map(drop),
            None => Err(CertificateError::UnknownIssuer.into()),
        };

        // The certificate counts as a member's only if the CA has issued it, and no other node is known to be that member.
        let member = member.filter(|member| certified.is_ok() && state.members.get(member).is_none_or(|owner| *owner == node));
        let identity = NodeIdentity { node, key, is_certified: certified.is_ok(), member, is_read_only };

        // `AnyNode` accepts an uncertified node too. Every other expectation requires a certified node, and may also require a member.
        match expected {
            Expected::AnyNode(seen) => {
                if let Some(seen) = seen {
                    *lock(seen) = Some(identity.clone());
                }
                return Ok(identity);
            }
            _ => certified?,
        }
        match (expected, member) {
            (Expected::Server, None) => Err(refusal(format!("node {node:032x} is not a server"))),
            (Expected::Member(id), _) if member != Some(*id) => Err(refusal(format!("node {node:032x} is not member {id:x}"))),
            _ => Ok(identity),
        }
    }

    /// Identifies the client of an accepted connection. For a certified client, also returns the flag with which
    /// [`revoke_untrusted`](Self::revoke_untrusted) ends the connection.
    pub(super) fn admit(&self, der: &[u8]) -> Result<(NodeIdentity, Option<RevokedFlag>), rustls::Error> {
        let identity = self.check(der, UnixTime::now(), &Expected::AnyNode(None))?;
        let flag = identity.is_certified.then(|| {
            let authority = read(&self.0.state).trust.authorities.iter().find(|it| certificate::names_issuer(der, it)).cloned();
            let expiry = certificate::validity(der).map_or(SystemTime::UNIX_EPOCH, |(_, until)| until);
            self.0.admitted.add(Grounds { node: identity.node, authority: authority.unwrap_or_default(), expiry })
        });
        Ok((identity, flag))
    }

    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        self.0.provider.clone()
    }

    pub(super) fn verifier(&self, expected: Expected) -> Arc<Verifier> {
        Arc::new(Verifier { tls: self.clone(), expected })
    }
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the TLS state of node {:032x}", self.0.node)
    }
}

impl ResolvesServerCert for NodeTls {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(read(&self.0.certificate).clone())
    }
}

impl ResolvesClientCert for NodeTls {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(read(&self.0.certificate).clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Verifies the other side of a connection, in either direction.
#[derive(Debug)]
pub(super) struct Verifier {
    tls: NodeTls,
    expected: Expected,
}

/// The methods that the verifiers of clients and of servers have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls12_signature(message, cert, dss, &self.tls.0.provider.signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(message, cert, dss, &self.tls.0.provider.signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.tls.check(der, now, &self.expected).map(|_| ClientCertVerified::assertion())
    }

    signature_methods!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.tls.check(der, now, &self.expected).map(|_| ServerCertVerified::assertion())
    }

    signature_methods!();
}
