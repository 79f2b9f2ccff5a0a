//! Fault injection for requests that match a method and a key prefix.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::api::intercept::Interference;
use crate::api::methods;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;

/// Maximum number of pending faults; further faults are rejected.
const FAULTS_MAX: usize = 10_000;

const KV: &str = "/etcdserverpb.KV/";

/// The methods whose requests have a key, or the name of a lock or an election. Except in a Txn, the key or name is the request's first
/// field.
const KEYED: [&str; 10] = ["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Lock", "Unlock", "Campaign", "Leader", "Observe"];

/// The methods that take a stream of requests. Their faults apply when the stream opens.
const STREAMS: [&str; 2] = ["Watch", "LeaseKeepAlive"];

/// The methods whose response streams stay open, and which [`Fault::end_streams`] can therefore end.
const LONG_LIVED: [&str; 3] = ["Watch", "LeaseKeepAlive", "Observe"];

/// A fault for [`Controls::inject`](super::Controls::inject). By default it applies to the next request of the KV service.
///
/// ```
/// use quorate::{ApplyError, testing::Fault};
///
/// let fault = Fault::fail(ApplyError::NoLeader).method("Put").prefix("volumes/").count(3);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Fault {
    interference: Interference,
    method: Option<String>,
    prefix: Option<Bytes>,
    member: Option<usize>,
    /// The number of matching requests that the fault has yet to affect.
    count: u64,
    ends_streams: bool,
}

impl Fault {
    fn new(interference: Interference) -> Fault {
        Fault { interference, method: None, prefix: None, member: None, count: 1, ends_streams: false }
    }

    /// The request fails with this error, and is not executed. Use [`ApplyError`] for etcd's errors, or [`Error::Refused`] for an arbitrary
    /// gRPC status.
    pub fn fail(error: impl Into<Error>) -> Fault {
        Fault::new(Interference { error: Some(error.into()), ..Interference::default() })
    }

    /// The request is delayed before it is executed. If its deadline passes during the delay, it is not executed.
    pub fn delay(delay: Duration) -> Fault {
        Fault::new(Interference { delay, ..Interference::default() })
    }

    /// The request is executed, and the client gets `etcdserver: request timed out`.
    pub fn lose_response() -> Fault {
        Fault::lose_response_with(ApplyError::Timeout)
    }

    /// The request is executed, and the client gets this error.
    pub fn lose_response_with(error: impl Into<Error>) -> Fault {
        Fault::new(Interference { error: Some(error.into()), is_after: true, ..Interference::default() })
    }

    /// The `Watch`, `LeaseKeepAlive` and `Observe` streams that are open now end with this error. Use [`method`](Self::method) to select
    /// only one of these kinds. Later streams are not affected.
    pub fn end_streams(error: impl Into<Error>) -> Fault {
        Fault { ends_streams: true, ..Fault::fail(error) }
    }

    /// Selects the requests that the member or node with this number receives.
    pub fn member(self, member: usize) -> Fault {
        Fault { member: Some(member), ..self }
    }

    /// Delays each matching request by `delay`, in addition to the fault's error. This replaces any delay that was set before.
    pub fn after(mut self, delay: Duration) -> Fault {
        self.interference.delay = delay;
        self
    }

    /// Selects one of etcd's gRPC methods, such as `Put`, `LeaseGrant` or `Watch`.
    pub fn method(self, method: impl Into<String>) -> Fault {
        Fault { method: Some(method.into()), ..self }
    }

    /// Selects the requests with a key that starts with this prefix. A range request is matched by its start key, and a Txn by any of its
    /// keys.
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Fault {
        Fault { prefix: Some(Bytes::copy_from_slice(prefix.as_ref())), ..self }
    }

    /// Applies the fault to the next `count` matching requests.
    pub fn count(self, count: u64) -> Fault {
        Fault { count, ..self }
    }

    /// Rejects a fault that could never apply, because the test would then pass without exercising the fault. `members` is the size of the
    /// cluster.
    pub(super) fn validate(&self, members: usize) -> Result<()> {
        // A fault without a method is checked like one for a typical method that it would match.
        let method = self.method.as_deref().unwrap_or(if self.ends_streams { "Watch" } else { "Put" });
        let reason = if self.count == 0 {
            "the count of a fault must be at least 1".into()
        } else if let Some(member) = self.member.filter(|member| *member >= members) {
            format!("member is {member}; it must be from 0 to {}", members - 1)
        } else if self.ends_streams && (!LONG_LIVED.contains(&method) || self.prefix.is_some() || !self.interference.delay.is_zero()) {
            format!("open streams are ended at once, and are selected only by member and by the methods {}", LONG_LIVED.join(", "))
        } else if !methods::ALL.iter().any(|known| known.name == method) {
            format!("there is no method {method:?}; use the name of one of etcd's gRPC methods, such as Put")
        } else if self.prefix.is_some() && !KEYED.contains(&method) {
            format!("a prefix cannot select {method} requests; it works for {}", KEYED.join(", "))
        } else if self.interference.is_after && STREAMS.contains(&method) {
            // `is_after` marks a lost response: the error is returned after the request has been executed.
            format!("{method} is a stream, and has no single response to lose; drop the connections instead")
        } else {
            return Ok(());
        };
        Err(Error::Config(reason))
    }

    /// The error, if this fault ends open streams.
    pub(super) fn stream_error(&self) -> Option<&Error> {
        if self.ends_streams { self.interference.error.as_ref() } else { None }
    }

    /// Whether the fault applies to a call at this member. `request` is the encoded message, or `None` for a stream, which then matches no
    /// prefix.
    pub(super) fn matches(&self, member: usize, path: &str, request: Option<&[u8]>) -> bool {
        let method = path.rsplit('/').next().unwrap_or_default();
        let has_method = match &self.method {
            Some(wanted) => wanted == method,
            // Without a method, a fault selects the KV service, or all open streams if it ends streams.
            None => self.ends_streams || path.starts_with(KV),
        };
        // Never select gRPC's own services: its health service has a method `Watch` too.
        let is_selected = has_method && !path.starts_with("/grpc.");

        let has_prefix = |prefix: &Bytes| match request {
            Some(request) if method == "Txn" => TxnRequest::decode(request).is_ok_and(|txn| txn_has_prefix(&txn, prefix)),
            Some(request) if KEYED.contains(&method) => Keyed::decode(request).is_ok_and(|request| request.key.starts_with(prefix)),
            _ => false,
        };
        is_selected && self.member.is_none_or(|wanted| wanted == member) && self.prefix.as_ref().is_none_or(has_prefix)
    }
}

/// The pending faults, in the order in which they were injected. The first fault that matches a request applies to it.
#[derive(Debug, Default)]
pub(super) struct Faults(Vec<Fault>);

/// Whether a request is an embedded node's health probe, a read of the key `health`. Probes would otherwise use up the faults.
pub(super) fn is_probe(path: &str, request: Option<&[u8]>) -> bool {
    path.ends_with("/Range") && request.and_then(|request| Keyed::decode(request).ok()).is_some_and(|request| request.key == b"health")
}

impl Faults {
    pub fn push(&mut self, fault: Fault) -> Result<()> {
        if self.0.len() >= FAULTS_MAX {
            return Err(Error::Config(format!("{FAULTS_MAX} faults are pending already; clear them first")));
        }
        self.0.push(fault);
        Ok(())
    }

    /// Uses up one count of the first fault that matches a request, and returns its effect.
    pub fn take(&mut self, member: usize, path: &str, request: Option<&[u8]>) -> Option<Interference> {
        let fault = self.0.iter_mut().find(|fault| fault.matches(member, path, request))?;
        fault.count -= 1;
        let interference = fault.interference.clone();
        self.0.retain(|fault| fault.count > 0);
        Some(interference)
    }

    /// The number of requests that the faults have yet to affect.
    pub fn pending(&self) -> u64 {
        self.0.iter().fold(0, |sum, fault| sum.saturating_add(fault.count))
    }
}

/// The first field of a [keyed](KEYED) request. Decoding skips the others.
#[derive(Clone, PartialEq, Message)]
struct Keyed {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

fn txn_has_prefix(txn: &TxnRequest, prefix: &[u8]) -> bool {
    let in_operation = |request: &Request| match request {
        Request::RequestRange(range) => range.key.starts_with(prefix),
        Request::RequestPut(put) => put.key.starts_with(prefix),
        Request::RequestDeleteRange(delete) => delete.key.starts_with(prefix),
        Request::RequestTxn(nested) => txn_has_prefix(nested, prefix),
    };
    txn.compare.iter().any(|compare| compare.key.starts_with(prefix))
        || txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()).any(in_operation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{PutRequest, RequestOp};

    #[test]
    fn first_matching_fault_applies_until_it_is_used_up() {
        let mut faults = Faults::default();
        faults.push(Fault::fail(ApplyError::NoSpace).prefix("a/").count(2)).unwrap();
        faults.push(Fault::fail(ApplyError::NoLeader).method("Watch")).unwrap();
        let put = |key: &'static str| PutRequest { key: key.into(), value: "a/".into(), ..PutRequest::default() };
        let within = |request| TxnRequest { failure: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
        let txn = within(Request::RequestTxn(within(Request::RequestPut(put("a/1"))))).encode_to_vec();
        let mut error = |path: &str, request: Option<&[u8]>| {
            faults.take(0, path, request).and_then(|fault| ApplyError::of_text(&fault.error?.to_string()))
        };
        assert_eq!(error("/etcdserverpb.KV/Put", Some(&put("b/1").encode_to_vec())), None);
        assert_eq!(error("/grpc.health.v1.Health/Watch", Some(&[])), None);
        assert_eq!(error("/etcdserverpb.KV/Txn", Some(&txn)), Some(ApplyError::NoSpace));
        assert_eq!(error("/etcdserverpb.KV/Put", Some(&put("a/1").encode_to_vec())), Some(ApplyError::NoSpace));
        assert_eq!(error("/etcdserverpb.KV/Txn", Some(&txn)), None);
        assert_eq!(error("/etcdserverpb.Watch/Watch", None), Some(ApplyError::NoLeader));
        assert_eq!(faults.pending(), 0);
    }

    #[test]
    fn fault_that_cannot_apply_is_refused() {
        for (fault, expected) in [
            (Fault::lose_response().method("Get"), "there is no method \"Get\""),
            (Fault::lose_response().method("Watch"), "is a stream"),
            (Fault::lose_response().method("LeaseGrant").prefix("a"), "a prefix cannot select"),
            (Fault::lose_response().count(0), "at least 1"),
            (Fault::lose_response().member(3), "from 0 to 2"),
            (Fault::end_streams(ApplyError::NoLeader).method("Put"), "open streams"),
        ] {
            assert!(fault.validate(3).unwrap_err().to_string().contains(expected));
        }
    }
}
