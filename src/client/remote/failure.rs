//! Classifies a failed attempt: whether the request was executed, and whether to retry it.

use h2::Reason;
use tonic::{Code, ConnectError, Status};

use crate::api::services::OTHER_CLUSTER;
use crate::budget::pressure::{NOT_RECEIVED, SHORT_OF_MEMORY};
use crate::error::{ApplyError, BEHIND, Error, Outage, READ_ONLY};

#[derive(Debug)]
pub(super) enum CallFailure {
    /// The cluster's definitive response; another member would respond the same way.
    Final(Error),
    /// The request was not executed because its token or user was rejected. It may succeed with a new token.
    Unauthorized(Error),
    /// The request was certainly not executed. Another member may execute it.
    NotExecuted(Error),
    /// The request may have been executed, or may be executed later.
    Unknown(Error),
}

impl CallFailure {
    pub fn into_error(self) -> Error {
        let (CallFailure::Final(err) | CallFailure::Unauthorized(err) | CallFailure::NotExecuted(err) | CallFailure::Unknown(err)) = self;
        err
    }
}

/// Whether the client has stopped decoding a response because it exceeds `bytes_max`. A server refuses an oversized request with the same
/// wording but its own limit, so the number has to match too.
pub(super) fn is_beyond_limit(status: &Status, bytes_max: usize) -> bool {
    status.code() == Code::OutOfRange && status.message().ends_with(&format!("the limit is: {bytes_max} bytes"))
}

/// As [`classify`], for a call that a proxy forwards. An etcd server sends the code `Unknown` for every error to which it has assigned no
/// gRPC code. Most such errors are definitive answers, so they go to the proxy's caller unchanged. Two kinds are left to `classify`: the
/// texts that [`ApplyError`] knows, and those that begin with an entry of `LOST_RESPONSES`, which leave the outcome unknown.
pub(super) fn classify_forwarded(status: &Status) -> CallFailure {
    const LOST_RESPONSES: [&str; 5] = ["context ", "raft", "protocol error", "grpc-status", "etcdserver: request timed out"];
    let text = status.message();
    // A status without a source error has come from the server, and not from the local transport.
    let is_from_server = status.code() == Code::Unknown && std::error::Error::source(status).is_none();
    if is_from_server && ApplyError::of_text(text).is_none() && !LOST_RESPONSES.iter().any(|lost| text.starts_with(lost)) {
        return CallFailure::Final(Error::Refused { code: Code::Unknown as i32, message: text.into() });
    }
    classify(status)
}

/// Classifies a status by its origin (the local transport or a server), then by its text, and finally by its code.
pub(super) fn classify(status: &Status) -> CallFailure {
    // A status with a source error was made by the local transport, and not by a server.
    if let Some(source) = std::error::Error::source(status) {
        let text = format!("{}: {source}", status.message());
        return if never_sent(source) {
            CallFailure::NotExecuted(Error::Unavailable(text.into()))
        } else {
            CallFailure::Unknown(Error::OutcomeUnknown(text))
        };
    }

    let text = status.message();
    // The Maintenance service of etcd 3.5 does not translate the errors of its auth store.
    let untranslated = match text {
        "auth: permission denied" => Some(ApplyError::PermissionDenied),
        "auth: invalid auth token" => Some(ApplyError::InvalidAuthToken),
        "auth: revision in header is old" => Some(ApplyError::AuthOldRevision),
        "auth: user name is empty" => Some(ApplyError::UserEmpty),
        _ => None,
    };
    match untranslated.or_else(|| ApplyError::of_text(text)) {
        // The member returns these errors before it processes the request.
        Some(err @ (ApplyError::NoLeader | ApplyError::NotSupportedForLearner)) => return CallFailure::NotExecuted(err.into()),
        Some(err @ (ApplyError::InvalidAuthToken | ApplyError::AuthOldRevision | ApplyError::UserEmpty | ApplyError::PermissionDenied)) => {
            return CallFailure::Unauthorized(err.into());
        }
        Some(ApplyError::Timeout) => return CallFailure::Unknown(Error::Timeout),
        // The member may have stopped after writing the request to the log.
        Some(ApplyError::Stopped) => return CallFailure::Unknown(Error::OutcomeUnknown(text.into())),
        Some(err @ (ApplyError::TimeoutLeaderFail | ApplyError::LeaderChanged)) => return CallFailure::Unknown(err.into()),
        Some(err) => return CallFailure::Final(err.into()),
        None => {}
    }

    // The member belongs to another cluster and rejects every request; the next member may belong to the expected cluster.
    if status.code() == Code::FailedPrecondition && text.starts_with(OTHER_CLUSTER) {
        return CallFailure::NotExecuted(Error::Unavailable(text.into()));
    }
    // The member has fallen behind its cluster, and sends its clients elsewhere.
    if status.code() == Code::Unavailable && text == BEHIND {
        return CallFailure::NotExecuted(Error::Unavailable(Outage::Behind));
    }
    // The member is short of memory, and has refused the request up front. `NOT_RECEIVED` is the same refusal, in the words that make
    // etcd's Go client retry a write.
    if status.code() == Code::Unavailable && [NOT_RECEIVED, SHORT_OF_MEMORY].contains(&text) {
        return CallFailure::NotExecuted(Error::Unavailable(SHORT_OF_MEMORY.into()));
    }
    // The endpoint is a node that knows the store to be read-only. It rejects the request without forwarding it. Any text before
    // `READ_ONLY` is dropped.
    if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition)
        && let Some((_, reason)) = text.split_once(READ_ONLY)
    {
        return CallFailure::NotExecuted(Error::Unavailable(Outage::ReadOnly(reason.into())));
    }
    // etcd has several timeout messages.
    if text.starts_with("etcdserver: request timed out") {
        return CallFailure::Unknown(Error::Timeout);
    }
    // The request exceeded the gRPC message size limit, which is higher than the request size limit.
    if status.code() == Code::ResourceExhausted && text.contains("message larger than max") {
        return CallFailure::Final(ApplyError::RequestTooLarge.into());
    }

    match status.code() {
        // These are definitive answers of the Lock and Election services, whose errors have no gRPC codes of their own.
        Code::Unknown if text.starts_with("election: ") || text.starts_with("mutex: ") || text.ends_with("field must be provided") => {
            CallFailure::Final(Error::Refused { code: Code::Unknown as i32, message: text.into() })
        }
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Unknown | Code::Internal | Code::Aborted | Code::DataLoss => {
            CallFailure::Unknown(Error::OutcomeUnknown(format!("{:?}: {text}", status.code())))
        }
        code => CallFailure::Final(Error::Refused { code: code as i32, message: text.into() }),
    }
}

/// Returns true if the error proves that no server executed the request.
fn never_sent(mut source: &(dyn std::error::Error + 'static)) -> bool {
    loop {
        // There was no connection.
        if source.is::<ConnectError>() {
            return true;
        }
        // The request was still queued locally when the connection closed.
        if source.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        // The server reports that it did not process the request: it has refused the stream, or is closing the connection gracefully. A
        // GOAWAY fails only the streams that the server has not accepted, so a request that fails with it was not executed.
        if let Some(err) = source.downcast_ref::<h2::Error>()
            && err.is_remote()
            && (err.reason() == Some(Reason::REFUSED_STREAM) || (err.is_go_away() && err.reason() == Some(Reason::NO_ERROR)))
        {
            return true;
        }
        match source.source() {
            Some(cause) => source = cause,
            None => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_classified() {
        let is = |code: Code, text: &str| match classify(&Status::new(code, text)) {
            CallFailure::Final(err) => format!("final {:?}", err.kind()),
            CallFailure::Unauthorized(err) => format!("unauthorized {:?}", err.kind()),
            CallFailure::NotExecuted(err) => format!("not executed {:?}", err.kind()),
            CallFailure::Unknown(err) => format!("unknown {:?}", err.kind()),
        };
        for (code, text, expected) in [
            (Code::Unavailable, "etcdserver: no leader", "not executed NoLeader"),
            (Code::Unavailable, "etcdserver: rpc not supported for learner", "not executed Unavailable"),
            (Code::Unavailable, "etcdserver: request timed out", "unknown OutcomeUnknown"),
            (Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost", "unknown OutcomeUnknown"),
            (Code::Unavailable, "etcdserver: request timed out, possibly due to previous leader failure", "unknown OutcomeUnknown"),
            (Code::Unavailable, "etcdserver: leader changed", "unknown OutcomeUnknown"),
            (Code::Unavailable, "etcdserver: server stopped", "unknown OutcomeUnknown"),
            (Code::Unavailable, NOT_RECEIVED, "not executed Unavailable"),
            (Code::Unavailable, SHORT_OF_MEMORY, "not executed Unavailable"),
            (Code::Unavailable, BEHIND, "not executed Unavailable"),
            (Code::Unavailable, "a Raft operation failed: panicked", "unknown OutcomeUnknown"),
            (Code::Unknown, "etcdserver: too many requests", "final Overloaded"),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", "final Compacted"),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", "final NoSpace"),
            (Code::NotFound, "etcdserver: requested lease not found", "final LeaseNotFound"),
            (Code::ResourceExhausted, "grpc: received message larger than max (2097160 vs. 2097152)", "final InvalidRequest"),
            (Code::PermissionDenied, "etcdserver: permission denied", "unauthorized PermissionDenied"),
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password", "final PermissionDenied"),
            (Code::Unauthenticated, "etcdserver: invalid auth token", "unauthorized PermissionDenied"),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", "unauthorized PermissionDenied"),
            (Code::InvalidArgument, "etcdserver: user name is empty", "unauthorized PermissionDenied"),
            (Code::Unknown, "auth: permission denied", "unauthorized PermissionDenied"),
            (Code::Unknown, "election: not leader", "final Other"),
            (Code::Unknown, "mutex: session is expired", "final Other"),
            (Code::Unknown, "\"leader\" field must be provided", "final Other"),
            (Code::Unimplemented, "unknown service x", "final Unsupported"),
            (Code::FailedPrecondition, "this member belongs to another cluster: 7, and not 8", "not executed Unavailable"),
            (Code::FailedPrecondition, "something else", "final FailedPrecondition"),
        ] {
            assert_eq!(is(code, text), expected, "{text}");
        }
    }

    #[test]
    fn proxy_passes_on_answers_without_a_code() {
        for text in ["auth: permission denied", "mvcc: a new error"] {
            let failure = classify_forwarded(&Status::unknown(text));
            assert!(matches!(&failure, CallFailure::Final(Error::Refused { code: 2, message }) if message == text), "{failure:?}");
        }
        for text in ["context deadline exceeded", "raft proposal dropped", "etcdserver: request timed out"] {
            assert!(matches!(classify_forwarded(&Status::unknown(text)), CallFailure::Unknown(_)), "{text}");
        }
    }

    #[test]
    fn request_without_connection_was_not_sent() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let status = Status::from_error(Box::new(ConnectError(refused.into())));
        assert!(matches!(classify(&status), CallFailure::NotExecuted(Error::Unavailable(_))));
        let broken = std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        assert!(matches!(classify(&Status::from_error(Box::new(broken))), CallFailure::Unknown(Error::OutcomeUnknown(_))));
        let refused = h2::Error::from(Reason::REFUSED_STREAM);
        assert!(!never_sent(&refused), "this was reset by the client, not by the server");
    }
}
