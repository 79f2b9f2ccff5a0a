//! The facts that a handshake establishes about the other side. Also compiled without the feature `tls`.

/// The certificate that a client has presented.
#[derive(Clone, Debug)]
pub(crate) struct ClientCertificate {
    /// The common name; empty if there is none.
    pub name: String,
    /// Set if the listener uses the [cluster's own CA](super::NodeTls).
    pub node: Option<NodeIdentity>,
}

/// The owner of a certificate in a cluster with its own CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeIdentity {
    pub node: u128,
    /// The public key. The handshake has proved that the other side holds the matching private key.
    pub key: Vec<u8>,
    /// Whether the cluster's CA has signed the certificate, and the node was not removed. If not, the node may only send sealed
    /// (HMAC-authenticated) bootstrap messages.
    pub is_certified: bool,
    /// The member id that the CA has certified for this node.
    pub member: Option<u64>,
    pub is_read_only: bool,
}

impl ClientCertificate {
    /// Whether the client has full access to the peer port, rather than only being allowed to send sealed messages.
    pub fn is_certified(&self) -> bool {
        self.node.as_ref().is_none_or(|node| node.is_certified)
    }

    pub fn is_read_only(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_read_only)
    }

    /// Checks that the client may act as a member. Only the cluster's own CA binds certificates to members, so a certificate from a file
    /// always passes.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn check_member(&self, member: u64) -> Result<(), String> {
        match &self.node {
            Some(NodeIdentity { node, member: certified, .. }) if *certified != Some(member) => {
                Err(format!("the certificate of node {node:032x} is not valid for member {member:x}"))
            }
            _ => Ok(()),
        }
    }
}

/// A node's trust settings: the trusted CAs, the removed nodes, and the keys that are *pinned*, that is, bound to a node id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Trust {
    /// CA certificates, in DER.
    pub authorities: Vec<Vec<u8>>,
    pub removed: std::collections::BTreeSet<u128>,
    /// The pinned public keys, by node id. Most ids are a hash of the node's key, and need no pin. A node that was created without TLS has
    /// a random id instead.
    pub pins: std::collections::BTreeMap<u128, Vec<u8>>,
}

/// The subject of a certificate that the cluster's CA issues.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "without TLS no certificate is issued"))]
pub(crate) struct Subject {
    pub node: u128,
    pub key: Vec<u8>,
    /// For a server: its member id, and the host that etcd's clients verify.
    pub server: Option<(u64, String)>,
    pub is_read_only: bool,
}
