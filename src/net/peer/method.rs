//! The methods that members call on each other.

use prost::Message;

use crate::proto::peer::*;
use crate::proto::stream::Lane;

/// A request message of the peer service.
pub(crate) trait Request: Message + Sized + 'static {
    type Response: Message + Default + 'static;
    const METHOD: Method;
}

macro_rules! methods {
    ($($tag:literal $name:ident on $lane:ident as $rpc:ident $(: $request:ident -> $response:ident)?,)*) => {
        /// A peer method, with the tag that identifies it in a frame. The tags must never change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Method {
            $($name = $tag,)*
        }

        impl Method {
            pub fn from_tag(tag: u8) -> Option<Method> {
                match tag {
                    $($tag => Some(Method::$name),)*
                    _ => None,
                }
            }

            /// Returns the method that has this gRPC path.
            #[cfg(feature = "simulation")]
            pub fn from_path(path: &str) -> Option<Method> {
                [$(Method::$name),*].into_iter().find(|method| method.path() == path)
            }

            pub fn lane(self) -> Lane {
                match self {
                    $(Method::$name => Lane::$lane,)*
                }
            }

            /// The method's gRPC path, for unary calls.
            pub(super) fn path(self) -> &'static str {
                match self {
                    $(Method::$name => concat!("/quorate.peer.Peer/", stringify!($rpc)),)*
                }
            }
        }

        $($(impl Request for $request {
            type Response = $response;
            const METHOD: Method = Method::$name;
        })?)*
    };
}

// Each row: the tag, the method, the lane (stream) that carries it, the gRPC method for unary calls, and the message types.
methods! {
    1 Append on Log as Append: AppendRequest -> AppendResponse,
    // An append without entries, whose `previous` is the last entry that the receiver has acknowledged. It uses Append's messages.
    2 Heartbeat on Control as Append,
    3 Vote on Control as Vote: VoteRequest -> VoteResponse,
    4 Propose on Bulk as Propose: ProposeRequest -> ProposeResponse,
    5 ReadIndex on Control as ReadIndex: ReadIndexRequest -> ReadIndexResponse,
    6 Renew on Control as Renew: RenewRequest -> RenewResponse,
    7 TimeToLive on Control as TimeToLive: TimeToLiveRequest -> TimeToLiveResponse,
    8 PutSnapshot on Bulk as PutSnapshot: PutSnapshotRequest -> PutSnapshotResponse,
    9 InstallSnapshot on Bulk as InstallSnapshot: InstallSnapshotRequest -> InstallSnapshotResponse,
    10 TransferLeader on Control as TransferLeader: TransferLeaderRequest -> TransferLeaderResponse,
    11 Change on Bulk as Change: ChangeRequest -> ChangeResponse,
    12 Members on Control as Members: MembersRequest -> MembersResponse,
    13 Hash on Bulk as Hash: HashRequest -> HashResponse,
    14 GetSnapshot on Bulk as GetSnapshot: GetSnapshotRequest -> GetSnapshotResponse,
}
