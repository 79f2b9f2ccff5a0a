//! Two error types for the whole crate.
//!
//! [`Error`] is what the host program and the operator see: a failed start, a damaged file, a stopped member. It names the operation and
//! its target. How to *react* depends on its [kind](Error::kind), which is the same for in-process and remote [clients](crate::Client).
//!
//! [`ApplyError`] has the errors of etcd's API. Its codes and texts are etcd's, because etcd's client libraries match on the text. Some,
//! such as `NoLeader`, arise outside the log. Those that result from applying a log entry are *deterministic*: every member that applies
//! the same entry to the same state gets the same error. Anything else that goes wrong while applying is not a response but a fault, and
//! stops the member.
//!
//! ```
//! use quorate::ApplyError;
//! assert_eq!(ApplyError::Compacted.to_string(), "etcdserver: mvcc: required revision has been compacted");
//! assert_eq!(ApplyError::Compacted.code(), 11); // OutOfRange
//! ```

use std::path::{Path, PathBuf};
use std::{fmt, io};

mod causes;

pub(crate) use causes::{BEHIND, READ_ONLY};
pub use causes::{Missing, Outage};

/// A result whose error defaults to the crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Everything that can go wrong with a server or a client.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Error {
    /// A setting is missing, malformed or contradicts another. The text names the setting and the value.
    Config(String),

    /// An operating system call failed.
    Io {
        /// The operation, such as "read".
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::sync::Arc<io::Error>,
    },

    /// Data on disk is corrupt. Nothing was modified.
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// The defect's position in it, if known.
        offset: Option<u64>,
        /// The defect.
        what: String,
    },

    /// A file or directory was written by a newer release, or by another program.
    Format {
        /// The file or directory.
        path: PathBuf,
        /// The reason that it cannot be read.
        what: String,
    },

    /// Another process, or another server in this process, holds the data directory. A start waits five seconds for the directory to be
    /// released before it fails with this error.
    Locked {
        /// The directory.
        path: PathBuf,
    },

    /// A member lacks data that it once had. It must not run, because it has forgotten its votes and acknowledgements.
    DataMissing {
        /// The part that is missing.
        missing: Missing,
        /// The evidence, and the remedy.
        what: String,
    },

    /// One of etcd's own errors.
    Apply(ApplyError),

    /// The member has stopped or is stopping, and accepts no requests. A write that fails with this error was not executed: one that was
    /// in flight fails with [`OutcomeUnknown`](Self::OutcomeUnknown).
    Stopped,

    /// The member stopped because it could no longer guarantee correctness, or an operation failed for a reason that no other variant
    /// covers. The text says what failed.
    Failed(String),

    /// The member was removed from its cluster. It cannot rejoin with its data directory.
    Removed,

    /// The node belongs to no cluster. Either none exists yet and too few nodes are up to bootstrap one, or nodes of different clusters
    /// responded; the text names the nodes. The start can be retried.
    NoCluster(String),

    /// The shutdown timed out before the named components stopped. Everything else was closed cleanly.
    CutOff(String),

    /// A change to a cluster's servers was rejected, and nothing was changed.
    ///
    /// | reason | |
    /// |---|---|
    /// | `Unreachable` | the node to be promoted does not respond to the server that checks it |
    /// | `NoCluster`, `OtherCluster` | the node belongs to no cluster yet, or to another cluster |
    /// | `NotAClient` | the node is a server, or was removed |
    /// | `NotEligible` | the node has `KV_ELIGIBLE=false` or a full disk, or was drained |
    /// | `NoClient` | no eligible client is up to take a drained server's place |
    /// | `NotReady` | the server to be drained is starting, and knows no eligible client yet |
    /// | `NotANode` | no node and no credentials have this name or id |
    /// | `NoOwnCa` | the request concerns certificates from `KV_TOKEN`, and the cluster has none |
    /// | `SameNode`, `AlreadyMember`, `AddressTaken` | two addresses point to the same node; the node was already promoted; another server has the node's address |
    /// | `NotAServer`, `Ambiguous` | no server has this name; or several servers have it, so use the address, or the id |
    /// | `StillAlive` | a server that is to be replaced is alive; [`replace_alive`](crate::embed::Node::replace_alive) replaces it anyway |
    /// | `ServerCount` | growing or replacing would result in a number of servers other than one, three or five; removals are exempt |
    /// | `QuorumAtRisk` | the remaining live servers would not form a quorum |
    /// | `Busy` | another change is still in progress |
    /// | `NotEmbedded` | the store is an external etcd |
    /// | `Failed` | the change failed; the message has the cause |
    Ineligible {
        /// A stable name for the reason, from the table above.
        reason: String,
        /// The server, and the requirement that it fails.
        what: String,
    },

    /// The request could not be completed in time; a write may or may not have happened.
    Timeout,

    /// No member could be reached, so nothing was done.
    Unavailable(Outage),

    /// The request was sent, but the response was lost with the connection or the member: a write may have happened, or may yet happen.
    OutcomeUnknown(String),

    /// The server refused with an error that is not one of [`ApplyError`].
    Refused {
        /// The numeric gRPC status code.
        code: i32,
        /// The server's message.
        message: String,
    },

    /// The session's lease has expired or may have expired, or the store was restored. Another session may now hold whatever this
    /// session held.
    SessionLost,

    /// A [required condition](crate::client::Transaction::require) of a transaction was false, so nothing was written.
    ConditionFailed,

    /// A key does not hold a record of the expected type, or a value cannot be encoded and read back.
    InvalidRecord {
        /// The key.
        key: String,
        /// The error of decoding or encoding.
        reason: String,
    },

    /// This key or prefix was requested from a [mirror](crate::client::Mirror), but is outside the mirrored prefixes.
    NotMirrored(String),

    /// The keys of a [mirror](crate::client::Mirror) exceed its size limit. The mirror stays empty until they fit again.
    MirrorTooLarge {
        /// The limit, in bytes.
        limit: usize,
    },

    /// A read of a mirror is older than its caller [allows](crate::client::MirrorRead::no_older_than).
    MirrorStale {
        /// The time since the mirror was confirmed to be current, if it ever was.
        age: Option<std::time::Duration>,
    },

    /// A key without a lease has the prefix `name/` of a lock or an election. It counts as the holder, and would never expire.
    QueueBlocked {
        /// The key.
        key: bytes::Bytes,
    },
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Config(what) => write!(f, "invalid configuration: {what}"),
            Error::Io { what, path, source } => write!(f, "failed to {what} {}: {source}", path.display()),
            Error::Corrupt { path, offset: Some(offset), what } => write!(f, "{} is damaged at byte {offset}: {what}", path.display()),
            Error::Corrupt { path, offset: None, what } => write!(f, "{} is damaged: {what}", path.display()),
            Error::Format { path, what } => write!(f, "{}: {what}", path.display()),
            Error::Locked { path } => write!(f, "{} is in use by another server", path.display()),
            Error::Apply(err) => fmt::Display::fmt(err, f),
            Error::Stopped => f.write_str("etcdserver: server stopped"),
            Error::Failed(what) | Error::DataMissing { what, .. } => f.write_str(what),
            Error::Removed => f.write_str("the member has been permanently removed from the cluster"),
            Error::NoCluster(why) => write!(f, "the node belongs to no cluster yet: {why}"),
            Error::CutOff(steps) => write!(f, "the shutdown timed out while waiting for {steps}"),
            Error::Ineligible { reason, what } => write!(f, "{reason}: {what}"),
            Error::Timeout => f.write_str("etcdserver: request timed out"),
            Error::Unavailable(why) => write!(f, "no member can be reached: {why}"),
            Error::OutcomeUnknown(why) => write!(f, "the outcome is unknown: {why}"),
            Error::Refused { code, message } => write!(f, "refused (gRPC code {code}): {message}"),
            Error::SessionLost => f.write_str("the session's lease is lost"),
            Error::ConditionFailed => f.write_str("a required condition of the transaction does not hold"),
            Error::InvalidRecord { key, reason } => write!(f, "invalid record at key {key:?}: {reason}"),
            Error::NotMirrored(key) => write!(f, "{key:?} is not within a mirrored prefix"),
            Error::MirrorTooLarge { limit } => write!(
                f,
                "the mirrored keys exceed the limit of {limit} bytes; mirror fewer keys, or raise the limit (KV_MIRROR_MAX_BYTES)"
            ),
            Error::MirrorStale { age: Some(age) } => write!(f, "the mirror is stale: it was last confirmed {age:.1?} ago"),
            Error::MirrorStale { age: None } => f.write_str("the mirror is stale: it was never confirmed"),
            Error::QueueBlocked { key } => write!(
                f,
                "the key {:?} blocks this lock or election, because it lies under its name and has no lease; move it, or use another name",
                String::from_utf8_lossy(key)
            ),
        }
    }
}

// Not derived, because the derived source would be the `Arc`, which a caller cannot downcast to an `io::Error`.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Error::Io { source, .. } => Some(&**source),
            _ => None,
        }
    }
}

impl From<ApplyError> for Error {
    fn from(err: ApplyError) -> Self {
        Error::Apply(err)
    }
}

/// The category of an [`Error`]. The kinds are stable, and the same for in-process clients, remote clients and clients of etcd.
///
/// ```
/// use quorate::{ApplyError, Error, ErrorKind};
/// assert_eq!(Error::Apply(ApplyError::Compacted).kind(), ErrorKind::Compacted);
/// assert_eq!(Error::Timeout.kind(), ErrorKind::OutcomeUnknown);
/// assert!(ErrorKind::NoLeader.nothing_was_done() && !ErrorKind::OutcomeUnknown.nothing_was_done());
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// No member is reachable, none serves this request, or the client has stopped. Nothing was done.
    Unavailable,
    /// The cluster has no leader, so it accepts no writes and no linearizable reads now. Nothing was done.
    NoLeader,
    /// The response timed out or was lost, or the member stopped meanwhile. A read can be retried; a write may have happened, or may yet
    /// happen.
    OutcomeUnknown,
    /// The revision was compacted away.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The space quota, or the disk, is full: writes that need space are refused. The outcome of this write is unknown, because etcd
    /// applies the write that exceeds its quota, and then returns this error.
    NoSpace,
    /// Too many requests are waiting. Nothing was done; try again later.
    Overloaded,
    /// The lease does not exist, or no longer exists.
    LeaseNotFound,
    /// A lease with that id exists already.
    LeaseExists,
    /// There is no such key, but the request needs one.
    KeyNotFound,
    /// There is no such member.
    MemberNotFound,
    /// The request is malformed, too large, or contradictory.
    InvalidRequest,
    /// The state of the cluster or of its members does not allow the request now.
    FailedPrecondition,
    /// The user is not allowed to do this, or did not log in.
    PermissionDenied,
    /// The server does not support the request.
    Unsupported,
    /// A session's lease was lost, along with everything the session held.
    SessionLost,
    /// Data is damaged, or members disagree.
    Corrupt,
    /// Any other error, such as an invalid configuration, an operating system error or a failed member.
    Other,
}

impl ErrorKind {
    /// Whether it is certain that nothing was done, so that the same request can be sent again, even a write.
    pub fn nothing_was_done(self) -> bool {
        matches!(self, ErrorKind::Unavailable | ErrorKind::NoLeader | ErrorKind::Overloaded)
    }
}

impl Error {
    /// The error's category, which tells the caller how to react.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Error::Apply(err) => err.kind(),
            Error::Unavailable(_) | Error::Stopped | Error::MirrorStale { .. } => ErrorKind::Unavailable,
            // A request that was in flight when the member was removed may be in its log.
            Error::Timeout | Error::Removed | Error::OutcomeUnknown(_) => ErrorKind::OutcomeUnknown,
            Error::SessionLost => ErrorKind::SessionLost,
            Error::Corrupt { .. } => ErrorKind::Corrupt,
            Error::ConditionFailed | Error::QueueBlocked { .. } => ErrorKind::FailedPrecondition,
            Error::NotMirrored(_) => ErrorKind::InvalidRequest,
            Error::MirrorTooLarge { .. } => ErrorKind::NoSpace,
            Error::Refused { code: code::INVALID_ARGUMENT, .. } => ErrorKind::InvalidRequest,
            Error::Refused { code: code::PERMISSION_DENIED | code::UNAUTHENTICATED, .. } => ErrorKind::PermissionDenied,
            Error::Refused { code: code::UNIMPLEMENTED, .. } => ErrorKind::Unsupported,
            Error::Refused { code: code::FAILED_PRECONDITION, .. } | Error::Ineligible { .. } => ErrorKind::FailedPrecondition,
            Error::Refused { code: code::RESOURCE_EXHAUSTED, .. } => ErrorKind::Overloaded,
            err if err.is_disk_full() => ErrorKind::NoSpace,
            Error::Config(_)
            | Error::Io { .. }
            | Error::Format { .. }
            | Error::Locked { .. }
            | Error::DataMissing { .. }
            | Error::Failed(_)
            | Error::NoCluster(_)
            | Error::CutOff(_)
            | Error::InvalidRecord { .. }
            | Error::Refused { .. } => ErrorKind::Other,
        }
    }

    /// Whether an idempotent request may succeed if it is sent again.
    pub(crate) fn is_transient(&self) -> bool {
        self.kind().nothing_was_done() || self.kind() == ErrorKind::OutcomeUnknown
    }

    /// Whether a write may have been executed. `Stopped` counts too, although its kind is `Unavailable`. Inside the crate, a write that was
    /// in flight also fails with `Stopped`, until [`in_flight`](Self::in_flight) turns the error into `OutcomeUnknown`.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        matches!(self, Error::Stopped) || self.kind() == ErrorKind::OutcomeUnknown
    }

    /// Turns `Stopped` into `OutcomeUnknown`. Call this on the error of a write that was already in flight, before returning the error
    /// from the public API, where `Stopped` promises that nothing was done.
    pub(crate) fn in_flight(self) -> Self {
        match self {
            Error::Stopped => Error::OutcomeUnknown("the member or the client stopped before the response".into()),
            other => other,
        }
    }

    /// An [`Error::Io`] that names the operation and the path.
    pub(crate) fn io(what: &'static str, path: impl AsRef<Path>, source: io::Error) -> Self {
        Error::Io { what, path: path.as_ref().to_owned(), source: std::sync::Arc::new(source) }
    }

    /// Whether the process or the system has no free file descriptor.
    pub(crate) fn is_out_of_descriptors(&self) -> bool {
        use rustix::io::Errno;
        matches!(self, Error::Io { source, .. } if matches!(Errno::from_io_error(source), Some(Errno::MFILE | Errno::NFILE)))
    }

    /// Whether the system has refused a file descriptor or a thread (EAGAIN). The operation may succeed later.
    pub(crate) fn is_shortage(&self) -> bool {
        self.is_out_of_descriptors() || matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock)
    }

    /// Replaces an I/O error by one that blames the configuration. A [shortage](Self::is_shortage) is temporary, and is kept as it is.
    pub(crate) fn unless_shortage(self, blame: impl FnOnce(&io::Error) -> Error) -> Self {
        match &self {
            Error::Io { source, .. } if !self.is_shortage() => blame(source),
            _ => self,
        }
    }

    /// An [`Error::Failed`] with the text of another error.
    pub(crate) fn failed(cause: impl std::fmt::Display) -> Self {
        Error::Failed(cause.to_string())
    }

    /// An [`Error::Failed`] for an error of openraft, whose text may be as short as "panicked".
    pub(crate) fn of_raft(cause: impl std::fmt::Display) -> Self {
        Error::Failed(format!("a Raft operation failed: {cause}"))
    }

    /// The error of a task that has panicked, or whose runtime has shut down.
    pub(crate) fn of_task(err: tokio::task::JoinError) -> Self {
        if err.is_cancelled() { Error::Stopped } else { Error::Failed(format!("a task ended early: {err}")) }
    }

    /// Annotates an I/O error with the setting that its file or address comes from.
    pub(crate) fn of_setting(self, setting: &str) -> Self {
        match self {
            // The setting is not the cause.
            shortage if shortage.is_shortage() => shortage,
            Error::Io { what, path, source } => {
                Error::io(what, path, io::Error::new(source.kind(), format!("{source}; it is set by {setting}")))
            }
            other => other,
        }
    }

    /// Whether the cause is a full disk (ENOSPC or EDQUOT).
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Error::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
    }
}

/// gRPC status codes, by their numbers on the wire.
mod code {
    pub const UNKNOWN: i32 = 2;
    pub const INVALID_ARGUMENT: i32 = 3;
    pub const NOT_FOUND: i32 = 5;
    pub const PERMISSION_DENIED: i32 = 7;
    pub const RESOURCE_EXHAUSTED: i32 = 8;
    pub const FAILED_PRECONDITION: i32 = 9;
    pub const OUT_OF_RANGE: i32 = 11;
    pub const UNIMPLEMENTED: i32 = 12;
    pub const UNAVAILABLE: i32 = 14;
    pub const DATA_LOSS: i32 = 15;
    pub const UNAUTHENTICATED: i32 = 16;
}

/// Declares [`ApplyError`] from one table of name, code and text, so that the three cannot drift apart.
macro_rules! apply_errors {
    ($($(#[$doc:meta])* $name:ident = $code:ident, $text:literal;)*) => {
        /// An error that etcd defines, with etcd's gRPC code and text.
        ///
        /// Source: the table of codes and texts in etcd's `api/v3rpc/rpctypes/error.go`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
        #[non_exhaustive]
        pub enum ApplyError {
            $($(#[$doc])* #[error($text)] $name,)*
        }

        impl ApplyError {
            /// All errors.
            pub(crate) const ALL: &'static [ApplyError] = &[$(ApplyError::$name,)*];

            /// The gRPC status code, as its number on the wire.
            pub fn code(self) -> i32 {
                match self { $(ApplyError::$name => code::$code,)* }
            }
        }
    };
}

// The errors are in the order of etcd's table, except for the last group, from `InvalidAlarm` on. The table here omits errors that merely
// end a call: `request canceled`, and the timeouts that only etcd distinguishes. They are not responses to the request, and the client
// classifies them by their code.
apply_errors! {
    /// A request without a key.
    EmptyKey = INVALID_ARGUMENT, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    KeyNotFound = INVALID_ARGUMENT, "etcdserver: key not found";
    /// `ignore_value` together with a value.
    ValueProvided = INVALID_ARGUMENT, "etcdserver: value is provided";
    /// `ignore_lease` together with a lease.
    LeaseProvided = INVALID_ARGUMENT, "etcdserver: lease is provided";
    /// More compares or operations than `max-txn-ops`.
    TooManyOps = INVALID_ARGUMENT, "etcdserver: too many operations in txn request";
    /// Two operations of one Txn write the same key.
    DuplicateKey = INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request";
    /// The `client-api-version` metadata is not a valid version.
    InvalidClientApiVersion = INVALID_ARGUMENT, "etcdserver: invalid client api version";
    /// A sort order or target that is not in its enum.
    InvalidSortOption = INVALID_ARGUMENT, "etcdserver: invalid sort option";
    /// The revision is older than the last compaction.
    Compacted = OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted";
    /// The revision is newer than the current one.
    FutureRevision = OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision";
    /// The space quota is exhausted; only requests that need no space are accepted.
    NoSpace = RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded";

    /// No lease has that id.
    LeaseNotFound = NOT_FOUND, "etcdserver: requested lease not found";
    /// A lease with that id exists already.
    LeaseExists = FAILED_PRECONDITION, "etcdserver: lease already exists";
    /// A lease TTL above 9,000,000,000 seconds.
    LeaseTtlTooLarge = OUT_OF_RANGE, "etcdserver: too large lease TTL";

    /// Another member has that id.
    MemberExist = FAILED_PRECONDITION, "etcdserver: member ID already exist";
    /// Another member has that peer URL.
    PeerUrlExists = FAILED_PRECONDITION, "etcdserver: Peer URLs already exists";
    /// The change would leave too few started members.
    NotEnoughStarted = UNKNOWN, "etcdserver: re-configuration failed due to not enough started members";
    /// The peer URLs of a member to be added or changed are missing, or malformed.
    MemberBadUrls = INVALID_ARGUMENT, "etcdserver: given member URLs are invalid";
    /// No member has that id.
    MemberNotFound = NOT_FOUND, "etcdserver: member not found";
    /// Only a learner can be promoted.
    MemberNotLearner = FAILED_PRECONDITION, "etcdserver: can only promote a learner member";
    /// The learner is too far behind to be promoted.
    LearnerNotReady = FAILED_PRECONDITION, "etcdserver: can only promote a learner member which is in sync with leader";
    /// The cluster already has the maximum number of learners.
    TooManyLearners = FAILED_PRECONDITION, "etcdserver: too many learner members in cluster";
    /// The request is meant for another cluster.
    ClusterIdMismatch = FAILED_PRECONDITION, "etcdserver: cluster ID mismatch";

    /// A proposal larger than `max-request-bytes`.
    RequestTooLarge = INVALID_ARGUMENT, "etcdserver: request is too large";
    /// Too many requests are waiting.
    TooManyRequests = UNKNOWN, "etcdserver: too many requests";

    /// Authentication cannot be enabled without the user `root`.
    RootUserNotExist = FAILED_PRECONDITION, "etcdserver: root user does not exist";
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    RootRoleNotExist = FAILED_PRECONDITION, "etcdserver: root user does not have root role";
    /// Another user has that name.
    UserAlreadyExist = FAILED_PRECONDITION, "etcdserver: user name already exists";
    /// A request without a user, while authentication is enabled; or a user to be added without a name.
    UserEmpty = INVALID_ARGUMENT, "etcdserver: user name is empty";
    /// No user has that name.
    UserNotFound = FAILED_PRECONDITION, "etcdserver: user name not found";
    /// Another role has that name.
    RoleAlreadyExist = FAILED_PRECONDITION, "etcdserver: role name already exists";
    /// No role has that name.
    RoleNotFound = FAILED_PRECONDITION, "etcdserver: role name not found";
    /// A role to be added without a name.
    RoleEmpty = INVALID_ARGUMENT, "etcdserver: role name is empty";
    /// There is no such user, or the password is wrong.
    AuthFailed = INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password";
    /// A permission to be granted is missing.
    PermissionNotGiven = INVALID_ARGUMENT, "etcdserver: permission not given";
    /// The user lacks the permission.
    PermissionDenied = PERMISSION_DENIED, "etcdserver: permission denied";
    /// The user does not have the role that is to be revoked.
    RoleNotGranted = FAILED_PRECONDITION, "etcdserver: role is not granted to the user";
    /// The role does not have the permission that is to be revoked.
    PermissionNotGranted = FAILED_PRECONDITION, "etcdserver: permission is not granted to the role";
    /// Authentication is not enabled.
    AuthNotEnabled = FAILED_PRECONDITION, "etcdserver: authentication is not enabled";
    /// The token is unknown or has expired.
    InvalidAuthToken = UNAUTHENTICATED, "etcdserver: invalid auth token";
    /// The change would lock out all users, such as deleting the user `root` while authentication is enabled.
    InvalidAuthMgmt = INVALID_ARGUMENT, "etcdserver: invalid auth management";
    /// Users or roles have changed since the token was issued.
    AuthOldRevision = INVALID_ARGUMENT, "etcdserver: revision of auth store is old";
    /// A password was given for a user that has no password. The text is from etcd's auth store, not from etcd's table of errors.
    NoPasswordUser = UNKNOWN, "auth: authentication failed, password was given for no password user";

    /// The cluster has no leader.
    NoLeader = UNAVAILABLE, "etcdserver: no leader";
    /// The member is not the leader.
    NotLeader = FAILED_PRECONDITION, "etcdserver: not leader";
    /// The leader changed before the request was committed.
    LeaderChanged = UNAVAILABLE, "etcdserver: leader changed";
    /// A capability that is not implemented.
    NotCapable = FAILED_PRECONDITION, "etcdserver: not capable";
    /// The member has stopped. Unlike with [`Error::Stopped`], a write may have been executed.
    Stopped = UNAVAILABLE, "etcdserver: server stopped";
    /// The request was not finished in time.
    Timeout = UNAVAILABLE, "etcdserver: request timed out";
    /// The leader was lost before the request was finished: its outcome is unknown.
    TimeoutLeaderFail = UNAVAILABLE, "etcdserver: request timed out, possibly due to previous leader failure";
    /// A leadership transfer was not finished in time.
    TimeoutLeaderTransfer = UNKNOWN, "etcdserver: request timed out, leader transfer took too long";
    /// The change would leave too few members that are up now.
    UnhealthyCluster = UNAVAILABLE, "etcdserver: unhealthy cluster";
    /// A member's data differs from that of the other members.
    Corrupt = DATA_LOSS, "etcdserver: corrupt cluster";
    /// A learner serves only requests that need no quorum.
    NotSupportedForLearner = FAILED_PRECONDITION, "etcdserver: rpc not supported for learner";
    /// Leadership cannot be transferred to that member.
    BadLeaderTransferee = FAILED_PRECONDITION, "etcdserver: bad leader transferee";

    /// The target of a downgrade is not a valid version.
    WrongDowngradeVersionFormat = INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format";
    /// A downgrade can only target the previous minor version.
    InvalidDowngradeTargetVersion = INVALID_ARGUMENT, "etcdserver: invalid downgrade target version";
    /// The cluster's version is not known yet.
    ClusterVersionUnavailable = FAILED_PRECONDITION, "etcdserver: cluster version not found during downgrade";
    /// A downgrade is enabled already.
    DowngradeInProcess = FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress";
    /// There is no downgrade to cancel.
    NoInflightDowngrade = FAILED_PRECONDITION, "etcdserver: no inflight downgrade job";

    /// An alarm action or type that is not in its enum. etcd has no such error.
    InvalidAlarm = INVALID_ARGUMENT, "etcdserver: invalid alarm request";
    /// A Txn or a DeleteRange whose response would not fit in memory; etcd has no such limit and may run out of memory.
    ResponseTooLarge = RESOURCE_EXHAUSTED, "etcdserver: response is too large";
    /// An RPC that is not implemented.
    Unimplemented = UNIMPLEMENTED, "etcdserver: not implemented";
    /// Another member has refused the request with an error that this release does not know.
    Internal = UNKNOWN, "etcdserver: internal error";
}

impl ApplyError {
    fn kind(self) -> ErrorKind {
        use ApplyError::*;
        match self {
            Compacted => ErrorKind::Compacted,
            FutureRevision => ErrorKind::FutureRevision,
            NoSpace => ErrorKind::NoSpace,
            TooManyRequests => ErrorKind::Overloaded,
            LeaseNotFound => ErrorKind::LeaseNotFound,
            LeaseExists => ErrorKind::LeaseExists,
            KeyNotFound => ErrorKind::KeyNotFound,
            MemberNotFound => ErrorKind::MemberNotFound,
            NoLeader => ErrorKind::NoLeader,
            NotSupportedForLearner => ErrorKind::Unavailable,
            // The member stopped waiting; the entry may be in the log.
            Stopped | Timeout | TimeoutLeaderFail | TimeoutLeaderTransfer | LeaderChanged => ErrorKind::OutcomeUnknown,
            EmptyKey
            | ValueProvided
            | LeaseProvided
            | TooManyOps
            | DuplicateKey
            | InvalidSortOption
            | InvalidAlarm
            | RequestTooLarge
            | LeaseTtlTooLarge
            | ResponseTooLarge
            | MemberBadUrls
            | InvalidClientApiVersion
            | RoleEmpty
            | PermissionNotGiven
            | WrongDowngradeVersionFormat
            | InvalidDowngradeTargetVersion => ErrorKind::InvalidRequest,
            AuthNotEnabled
            | PeerUrlExists
            | MemberExist
            | MemberNotLearner
            | LearnerNotReady
            | TooManyLearners
            | NotEnoughStarted
            | UnhealthyCluster
            | ClusterIdMismatch
            | BadLeaderTransferee
            | NotLeader
            | RootUserNotExist
            | RootRoleNotExist
            | UserAlreadyExist
            | UserNotFound
            | RoleAlreadyExist
            | RoleNotFound
            | RoleNotGranted
            | PermissionNotGranted
            | InvalidAuthMgmt
            | ClusterVersionUnavailable
            | DowngradeInProcess
            | NoInflightDowngrade => ErrorKind::FailedPrecondition,
            NotCapable | Unimplemented => ErrorKind::Unsupported,
            AuthFailed | NoPasswordUser | UserEmpty | PermissionDenied | InvalidAuthToken | AuthOldRevision => ErrorKind::PermissionDenied,
            Corrupt => ErrorKind::Corrupt,
            Internal => ErrorKind::Other,
        }
    }

    /// The error as Go's gRPC library prints it, because etcd puts that text into some messages.
    pub(crate) fn as_status_text(self) -> String {
        format!("rpc error: code = {:?} desc = {self}", tonic::Code::from_i32(self.code()))
    }

    /// Looks up an error by its text.
    pub(crate) fn of_text(text: &str) -> Option<ApplyError> {
        Self::ALL.iter().copied().find(|err| err.to_string() == text)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tonic::Code;

    use super::*;

    /// The errors of etcd 3.7.4, one code and text per line, from `api/v3rpc/rpctypes/error.go`.
    const ETCD: &str = include_str!("../tests/compat/errors.txt");

    /// Errors that terminate a call rather than respond to its request.
    const CALL_TERMINATIONS: [&str; 5] = [
        "etcdserver: watch canceled",
        "etcdserver: request canceled",
        "etcdserver: context deadline exceeded",
        "etcdserver: request timed out, possibly due to connection lost",
        "etcdserver: request timed out, waiting for the applied index took too long",
    ];

    /// `server/etcdserver/api/v3rpc/util.go` maps these errors to the client-side form of the error, which has no code on the wire.
    const WITHOUT_CODE: [ApplyError; 2] = [ApplyError::NotEnoughStarted, ApplyError::TooManyRequests];

    #[test]
    fn texts_and_codes_match_etcd() {
        let mut order = Vec::new();
        for line in ETCD.lines().filter(|line| !line.starts_with('#')) {
            let (code, text) = line.split_once(' ').unwrap();
            let Some(err) = ApplyError::of_text(text) else {
                assert!(CALL_TERMINATIONS.contains(&text), "{text} is missing");
                continue;
            };
            let expected = if WITHOUT_CODE.contains(&err) { "Unknown" } else { code };
            assert_eq!(format!("{:?}", Code::from_i32(err.code())), expected, "{text}");
            order.push(err);
        }
        assert_eq!(order.len(), 58, "errors that etcd has too");
        let ours = ApplyError::ALL.iter().copied().filter(|err| order.contains(err));
        assert_eq!(ours.collect::<Vec<_>>(), order, "the order is etcd's");
    }

    #[test]
    fn source_of_an_io_error_can_be_downcast() {
        let err = Error::io("read", "file", io::ErrorKind::NotFound.into());
        let source = std::error::Error::source(&err).and_then(|source| source.downcast_ref::<io::Error>());
        assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::NotFound));
    }

    /// Members identify errors to each other by text.
    #[test]
    fn texts_are_unique() {
        let texts: BTreeSet<String> = ApplyError::ALL.iter().map(ToString::to_string).collect();
        assert_eq!(texts.len(), ApplyError::ALL.len());
        assert!(ApplyError::ALL.iter().all(|&err| ApplyError::of_text(&err.to_string()) == Some(err)));
    }

    #[test]
    fn errors_state_their_kind_and_cause() {
        let age = Some(std::time::Duration::from_millis(1500));
        let cases = [
            (Error::Corrupt { path: "log".into(), offset: Some(7), what: "a gap".into() }, ErrorKind::Corrupt, "log is damaged at byte 7"),
            (Error::ConditionFailed, ErrorKind::FailedPrecondition, "does not hold"),
            (Error::QueueBlocked { key: "lock/a".into() }, ErrorKind::FailedPrecondition, "the key \"lock/a\" blocks"),
            (Error::NotMirrored("a".into()), ErrorKind::InvalidRequest, "\"a\" is not within a mirrored prefix"),
            (Error::MirrorStale { age }, ErrorKind::Unavailable, "last confirmed 1.5s ago"),
            (Error::MirrorStale { age: None }, ErrorKind::Unavailable, "never confirmed"),
            (Error::Refused { code: code::INVALID_ARGUMENT, message: "no key".into() }, ErrorKind::InvalidRequest, "no key"),
            (ApplyError::MemberNotFound.into(), ErrorKind::MemberNotFound, "member not found"),
            (ApplyError::NotCapable.into(), ErrorKind::Unsupported, "not capable"),
        ];
        for (err, kind, text) in cases {
            assert_eq!(err.kind(), kind, "{err}");
            assert!(err.to_string().contains(text), "{err}");
        }
    }
}
