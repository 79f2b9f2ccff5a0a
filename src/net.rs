//! Connections to other processes. This layer carries messages, and is unaware of Raft and of the store.
//!
//! | module | job |
//! |---|---|
//! | `dns` | queries to name servers |
//! | [`resolver`] | a cache of the system's name lookups, refreshed in the background |
//! | [`tls`] | certificates and their files |
//! | [`http2`] | the framing of HTTP/2 |
//! | [`channel`] | a connection to another member or node: TLS, reconnecting, limits |
//! | [`peer`] | the transport between members: three long-lived streams per pair, and unary calls where no stream can be opened |

pub(crate) mod channel;
#[cfg(feature = "dns")]
pub(crate) mod dns;
pub(crate) mod http2;
pub(crate) mod peer;
pub(crate) mod resolver;
#[cfg(feature = "tls")]
pub(crate) mod tls;
#[cfg(not(feature = "tls"))]
#[path = "net/tls/off.rs"]
pub(crate) mod tls;
