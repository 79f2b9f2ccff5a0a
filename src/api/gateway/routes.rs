//! The gateway's routes: the method that each path calls, and the JSON form of its messages.
//!
//! This is protobuf's standard JSON mapping (`prost-reflect`) with etcd's options: field names as in the `.proto` files, defaults omitted,
//! unknown fields ignored. 64-bit integers are strings, bytes are base64.
//!
//! ```text
//! {"key":"Zm9v","limit":"1"}                       ->  RangeRequest { key: "foo", limit: 1 }
//! RangeResponse { header: .., kvs: [..], count: 1 }  ->  {"header":{"cluster_id":"7", ..},"kvs":[{"key":"Zm9v", ..}],"count":"1"}
//! ```

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions};
use tonic::Status;

use super::super::grpc::frame;
use crate::error::{Error, Result};
use crate::proto::FILE_DESCRIPTOR_SET;

/// Each path with its method, as etcd's `.proto` files annotate them.
const PATHS: [(&str, &str); 51] = [
    ("/v3/kv/range", "etcdserverpb.KV/Range"),
    ("/v3/kv/put", "etcdserverpb.KV/Put"),
    ("/v3/kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("/v3/kv/txn", "etcdserverpb.KV/Txn"),
    ("/v3/kv/compaction", "etcdserverpb.KV/Compact"),
    ("/v3/watch", "etcdserverpb.Watch/Watch"),
    ("/v3/lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("/v3/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/kv/lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("/v3/lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("/v3/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/kv/lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("/v3/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/v3/kv/lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("/v3/cluster/member/add", "etcdserverpb.Cluster/MemberAdd"),
    ("/v3/cluster/member/remove", "etcdserverpb.Cluster/MemberRemove"),
    ("/v3/cluster/member/update", "etcdserverpb.Cluster/MemberUpdate"),
    ("/v3/cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("/v3/cluster/member/promote", "etcdserverpb.Cluster/MemberPromote"),
    ("/v3/maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("/v3/maintenance/status", "etcdserverpb.Maintenance/Status"),
    ("/v3/maintenance/defragment", "etcdserverpb.Maintenance/Defragment"),
    ("/v3/maintenance/hash", "etcdserverpb.Maintenance/Hash"),
    ("/v3/maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("/v3/maintenance/snapshot", "etcdserverpb.Maintenance/Snapshot"),
    ("/v3/maintenance/transfer-leadership", "etcdserverpb.Maintenance/MoveLeader"),
    ("/v3/maintenance/downgrade", "etcdserverpb.Maintenance/Downgrade"),
    ("/v3/auth/enable", "etcdserverpb.Auth/AuthEnable"),
    ("/v3/auth/disable", "etcdserverpb.Auth/AuthDisable"),
    ("/v3/auth/status", "etcdserverpb.Auth/AuthStatus"),
    ("/v3/auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("/v3/auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("/v3/auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("/v3/auth/user/list", "etcdserverpb.Auth/UserList"),
    ("/v3/auth/user/delete", "etcdserverpb.Auth/UserDelete"),
    ("/v3/auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("/v3/auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("/v3/auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("/v3/auth/role/add", "etcdserverpb.Auth/RoleAdd"),
    ("/v3/auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("/v3/auth/role/list", "etcdserverpb.Auth/RoleList"),
    ("/v3/auth/role/delete", "etcdserverpb.Auth/RoleDelete"),
    ("/v3/auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("/v3/auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
    ("/v3/lock/lock", "v3lockpb.Lock/Lock"),
    ("/v3/lock/unlock", "v3lockpb.Lock/Unlock"),
    ("/v3/election/campaign", "v3electionpb.Election/Campaign"),
    ("/v3/election/proclaim", "v3electionpb.Election/Proclaim"),
    ("/v3/election/leader", "v3electionpb.Election/Leader"),
    ("/v3/election/observe", "v3electionpb.Election/Observe"),
    ("/v3/election/resign", "v3electionpb.Election/Resign"),
];

/// The gRPC method that a path maps to.
#[derive(Clone, Debug)]
pub(super) struct Route {
    method: MethodDescriptor,
}

/// The routes, keyed by path. Shared by all servers in the process.
///
/// # Errors
/// If a method has no descriptor.
pub(super) fn routes() -> Result<&'static BTreeMap<&'static str, Route>> {
    static ROUTES: LazyLock<Result<BTreeMap<&str, Route>, String>> = LazyLock::new(describe);
    ROUTES.as_ref().map_err(|why| Error::Failed(why.clone()))
}

fn describe() -> Result<BTreeMap<&'static str, Route>, String> {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET);
    let pool = pool.map_err(|err| format!("failed to decode the gateway's message descriptors: {err}"))?;
    let route = |(path, called): (&'static str, &str)| {
        let (service, name) = called.split_once('/').unwrap_or_default();
        let method = pool.get_service_by_name(service).and_then(|service| service.methods().find(|method| method.name() == name));
        let method = method.ok_or_else(|| format!("no descriptor for gateway method {called}"))?;
        Ok((path, Route { method }))
    };
    PATHS.into_iter().map(route).collect()
}

impl Route {
    /// The method's path in gRPC.
    pub fn grpc_path(&self) -> String {
        format!("/{}/{}", self.method.parent_service().full_name(), self.method.name())
    }

    pub fn takes_stream(&self) -> bool {
        self.method.is_client_streaming()
    }

    pub fn returns_stream(&self) -> bool {
        self.method.is_server_streaming()
    }

    /// Whether a call waits for the actions of other clients, and therefore may never end by itself.
    pub fn is_open_ended(&self) -> bool {
        matches!(self.method.name(), "Watch" | "Observe" | "Lock" | "Campaign")
    }

    /// Encodes a JSON request as a length-prefixed gRPC message.
    ///
    /// # Errors
    /// If the JSON does not match the message type.
    pub fn request(&self, json: &[u8]) -> Result<Bytes, String> {
        let mut json = serde_json::Deserializer::from_slice(json);
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message = DynamicMessage::deserialize_with_options(self.method.input(), &mut json, &options);
        let message = message.map_err(|err| format!("proto: {err}"))?;
        frame(&message).map_err(|status| status.message().to_owned())
    }

    /// The type of the responses.
    pub fn output(&self) -> MessageDescriptor {
        self.method.output()
    }

    /// Serializes a response as JSON.
    ///
    /// # Errors
    /// Internal, if the message is not of the method's response type.
    pub fn response(&self, message: Bytes) -> Result<Vec<u8>, Status> {
        to_json(self.output(), message)
    }
}

pub(super) fn to_json(descriptor: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    // An estimate: base64 adds a third, and the rest is for field names and punctuation.
    let mut json = Vec::with_capacity(message.len() + message.len() / 2 + 128);
    let message = DynamicMessage::decode(descriptor, message).map_err(|err| unusable(&err))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options).map_err(|err| unusable(&err))?;
    Ok(json)
}

/// The status for a response that cannot be converted to JSON.
pub(super) fn unusable(err: &dyn std::fmt::Display) -> Status {
    Status::internal(format!("grpc: failed to unmarshal the received message: {err}"))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, WatchResponse};
    use crate::proto::{EncodedKv, KeyValue, mvccpb};

    fn decoded<M: Message + Default>(framed: &Bytes) -> M {
        assert_eq!(framed[..5], [&[0][..], &(framed.len() as u32 - 5).to_be_bytes()].concat());
        M::decode(&framed[5..]).unwrap()
    }

    #[test]
    fn every_path_has_its_method() {
        let routes = routes().unwrap();
        assert_eq!(routes.len(), PATHS.len());
        assert_eq!(routes["/v3/kv/lease/leases"].grpc_path(), "/etcdserverpb.Lease/LeaseLeases");
        let streams = |takes: bool| routes.iter().filter(move |(_, route)| route.returns_stream() && route.takes_stream() == takes);
        assert_eq!(streams(true).map(|(path, _)| *path).collect::<Vec<_>>(), ["/v3/lease/keepalive", "/v3/watch"]);
        assert_eq!(streams(false).map(|(path, _)| *path).collect::<Vec<_>>(), ["/v3/election/observe", "/v3/maintenance/snapshot"]);
    }

    #[test]
    fn requests_follow_the_protobuf_json_mapping() {
        let range = &routes().unwrap()["/v3/kv/range"];
        let expected =
            RangeRequest { key: b"\xfb\xff".as_slice().into(), limit: 7, sort_order: 2, serializable: true, ..Default::default() };
        for json in [
            r#"{"key":"+/8=","limit":"7","sort_order":"DESCEND","serializable":true}"#,
            // Names as in JSON, numbers, URL-safe base64 without padding, and unknown fields.
            r#"{"key":"-_8","limit":7,"sortOrder":2,"serializable":true,"range_end":null,"unknown":{"a":[1]}}"#,
            r#" {"sort_order":"DESCEND","serializable":true,"limit":7.0,"key":"+/8","sort_target":"NOTHING"} "#,
        ] {
            assert_eq!(decoded::<RangeRequest>(&range.request(json.as_bytes()).unwrap()), expected, "{json}");
        }
        for wrong in
            ["7", "null", "[]", r#"{"key":7}"#, r#"{"key":"Zg=a"}"#, r#"{"limit":"x"}"#, r#"{"limit":1.5}"#, r#"{"serializable":1}"#]
        {
            let err = range.request(wrong.as_bytes()).unwrap_err();
            assert!(err.starts_with("proto: "), "{wrong}: {err}");
        }
    }

    #[test]
    fn responses_match_etcd_json() {
        let routes = routes().unwrap();
        let header = Some(ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: 2, raft_term: 0 });
        let kv =
            KeyValue { key: "foo".into(), create_revision: 2, mod_revision: 2, version: 1, value: b"\xfb\xff".as_slice().into(), lease: 0 };
        let range = RangeResponse { header, kvs: vec![EncodedKv::encode(&kv)], more: false, count: 1 };
        let printed = routes["/v3/kv/range"].response(range.encode_to_vec().into()).unwrap();
        let expected = concat!(
            r#"{"header":{"cluster_id":"18446744073709551615","member_id":"1","revision":"2"},"#,
            r#""kvs":[{"key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"+/8="}],"count":"1"}"#
        );
        assert_eq!(String::from_utf8(printed).unwrap(), expected);
        let event = |kind: i32| mvccpb::Event { r#type: kind, kv: None, prev_kv: None };
        let watch = WatchResponse { watch_id: -1, events: vec![event(0), event(1), event(9)], ..Default::default() };
        let printed = routes["/v3/watch"].response(watch.encode_to_vec().into()).unwrap();
        assert_eq!(String::from_utf8(printed).unwrap(), r#"{"watch_id":"-1","events":[{},{"type":"DELETE"},{"type":9}]}"#);
        assert_eq!(routes["/v3/kv/range"].response(Bytes::from_static(b"\x0a\xff")).unwrap_err().code(), tonic::Code::Internal);
    }
}
