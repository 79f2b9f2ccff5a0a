//! Every method applies the same permissions over gRPC, as JSON, in the process and through the proxy.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt};
use harness::http1;
use harness::users::User;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use quorate::client::Secret;
use quorate::proto::FILE_DESCRIPTOR_SET;
use quorate::proto::authpb::Permission;
use quorate::proto::authpb::permission::Type;
use quorate::proto::etcdserverpb::{AlarmRequest, RangeRequest, TxnRequest, WatchResponse};
use quorate::proxy::{GrpcProxy, ProxyConfig};
use quorate::{Client, Url};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Request, Status};

use self::Needs::{Keys, Login, Nothing, Root};
use crate::{channel, start_member, url, with_client_port, within};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Needs {
    Nothing,
    Login,
    /// A permission for `$KEY`, or for the keys of `$LEASE`.
    Keys,
    Root,
}

/// Each method with its rule, its path below `/v3/` and a request. The requests are harmless: many fail once they are admitted.
const RULES: &[(&str, Needs, &str, &str)] = &[
    ("Range", Keys, "kv/range", r#"{"key":$KEY}"#),
    ("RangeStream", Keys, "", r#"{"key":$KEY}"#),
    ("Put", Keys, "kv/put", r#"{"key":$KEY}"#),
    ("DeleteRange", Keys, "kv/deleterange", r#"{"key":$KEY}"#),
    ("Txn", Keys, "kv/txn", r#"{"success":[{"request_range":{"key":$KEY}}]}"#),
    ("Compact", Root, "kv/compaction", r#"{"revision":99999}"#),
    ("Watch", Keys, "watch", r#"{"create_request":{"key":$KEY}}"#),
    ("LeaseGrant", Login, "lease/grant", r#"{"ID":1,"TTL":600}"#),
    ("LeaseRevoke", Keys, "lease/revoke", r#"{"ID":$LEASE}"#),
    ("LeaseKeepAlive", Keys, "lease/keepalive", r#"{"ID":$LEASE}"#),
    ("LeaseTimeToLive", Keys, "lease/timetolive", r#"{"ID":$LEASE,"keys":true}"#),
    ("LeaseLeases", Root, "lease/leases", "{}"),
    ("MemberAdd", Root, "cluster/member/add", r#"{"peerURLs":["$PEER"]}"#),
    ("MemberRemove", Root, "cluster/member/remove", r#"{"ID":7}"#),
    ("MemberUpdate", Root, "cluster/member/update", r#"{"ID":7,"peerURLs":["$PEER"]}"#),
    ("MemberList", Login, "cluster/member/list", "{}"),
    ("MemberPromote", Root, "cluster/member/promote", r#"{"ID":7}"#),
    ("Alarm", Login, "maintenance/alarm", "{}"),
    ("Alarm", Root, "maintenance/alarm", r#"{"action":"DEACTIVATE"}"#),
    ("Status", Login, "maintenance/status", "{}"),
    ("Defragment", Root, "maintenance/defragment", "{}"),
    ("Hash", Root, "maintenance/hash", "{}"),
    ("HashKV", Root, "maintenance/hashkv", "{}"),
    ("Snapshot", Root, "maintenance/snapshot", "{}"),
    ("MoveLeader", Root, "maintenance/transfer-leadership", r#"{"targetID":7}"#),
    ("Downgrade", Root, "maintenance/downgrade", r#"{"version":"1.0"}"#),
    ("AuthEnable", Root, "auth/enable", "{}"),
    ("AuthDisable", Root, "auth/disable", "{}"),
    ("AuthStatus", Nothing, "auth/status", "{}"),
    ("Authenticate", Nothing, "auth/authenticate", r#"{"name":"narrow","password":"narrow"}"#),
    ("UserAdd", Root, "auth/user/add", r#"{"name":"root","password":"x"}"#),
    ("UserGet", Root, "auth/user/get", r#"{"name":"other"}"#),
    ("UserList", Root, "auth/user/list", "{}"),
    ("UserDelete", Root, "auth/user/delete", r#"{"name":"other"}"#),
    ("UserChangePassword", Root, "auth/user/changepw", r#"{"name":"other","password":"x"}"#),
    ("UserGrantRole", Root, "auth/user/grant", r#"{"user":"other","role":"other"}"#),
    ("UserRevokeRole", Root, "auth/user/revoke", r#"{"name":"other","role":"other"}"#),
    ("RoleAdd", Root, "auth/role/add", r#"{"name":"narrow"}"#),
    ("RoleGet", Root, "auth/role/get", r#"{"role":"other"}"#),
    ("RoleList", Root, "auth/role/list", "{}"),
    ("RoleDelete", Root, "auth/role/delete", r#"{"role":"other"}"#),
    ("RoleGrantPermission", Root, "auth/role/grant", r#"{"name":"other","perm":{"key":$KEY}}"#),
    ("RoleRevokePermission", Root, "auth/role/revoke", r#"{"role":"other","key":$KEY}"#),
    ("Lock", Keys, "lock/lock", r#"{"name":$KEY,"lease":7}"#),
    ("Unlock", Keys, "lock/unlock", r#"{"key":$KEY}"#),
    ("Campaign", Keys, "election/campaign", r#"{"name":$KEY,"lease":7}"#),
    ("Proclaim", Keys, "election/proclaim", r#"{"leader":{"name":$KEY,"key":$KEY,"rev":1,"lease":7}}"#),
    ("Leader", Keys, "election/leader", r#"{"name":$KEY}"#),
    ("Observe", Keys, "election/observe", r#"{"name":$KEY}"#),
    ("Resign", Keys, "election/resign", r#"{"leader":{"name":$KEY,"key":$KEY,"rev":1,"lease":7}}"#),
];

/// A key with its base64, and a lease with a key below it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Target {
    key: &'static str,
    encoded: &'static str,
    lease: i64,
}

/// The user `narrow` has permissions for the first, and none for the second.
const TARGETS: [Target; 2] = [Target { key: "a", encoded: "\"YQ==\"", lease: 1 }, Target { key: "b", encoded: "\"Yg==\"", lease: 2 }];

fn methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap();
    let services = pool.services().filter(|service| !["grpc.", "quorate."].iter().any(|own| service.full_name().starts_with(own)));
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

/// The refusal in the text of an outcome.
fn refusal(outcome: &str) -> Option<&'static str> {
    ["user name is empty", "permission denied", "invalid auth token"].into_iter().find(|text| outcome.contains(text))
}

/// The name of the gRPC code in an outcome over gRPC or as JSON.
fn code(outcome: &str) -> String {
    let after = |text| outcome.split_once(text).map(|(_, rest)| rest.split([',', '}']).next().unwrap());
    let number = after(r#""code":"#).map_or(0, |number| number.parse().unwrap());
    after("Status { code: ").map_or_else(|| format!("{:?}", tonic::Code::from_i32(number)), Into::into)
}

async fn over_grpc(channel: &Channel, token: &str, method: &MethodDescriptor, json: &str) -> String {
    async fn first<T: prost::Message + Default + 'static>(
        channel: &Channel,
        token: &str,
        method: &MethodDescriptor,
        json: &str,
    ) -> Result<Option<T>, Status> {
        let message = DynamicMessage::deserialize(method.input(), &mut serde_json::Deserializer::from_str(json)).unwrap();
        let stays_open = stream::pending().take(method.is_client_streaming().into());
        let mut request = Request::new(stream::iter([message]).chain(stays_open));
        if !token.is_empty() {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await.unwrap();
        grpc.streaming(request, path, tonic_prost::ProstCodec::default()).await?.into_inner().message().await
    }
    match method.name() {
        "Watch" => format!("{:?}", first::<WatchResponse>(channel, token, method, json).await),
        _ => format!("{:?}", first::<()>(channel, token, method, json).await),
    }
}

/// Returns the response up to the end of its first line of JSON, because a stream may never end.
async fn over_http(endpoint: &Url, token: &str, path: &str, json: &str) -> String {
    let mut socket = tokio::net::TcpStream::connect(endpoint.to_string().trim_start_matches("http://")).await.unwrap();
    let authorization = if token.is_empty() { String::new() } else { format!("\r\nAuthorization: {token}") };
    socket.write_all(http1::encode(&format!("POST /v3/{path} HTTP/1.1\r\nHost: a{authorization}"), json).as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.windows(2).any(|end| end == b"}\n") && socket.read_buf(&mut response).await.unwrap() > 0 {}
    let response = String::from_utf8_lossy(&response).into_owned();
    assert!(response.contains('{'), "{path}: {response}");
    response
}

/// `None` if the client has no such call.
async fn in_process(client: &Client, method: &str, json: &str, Target { key, lease, .. }: Target, peer: &Url) -> Option<String> {
    let secret = Secret::new("x");
    let permission = Permission { key: key.into(), ..Permission::default() };
    let peers = std::slice::from_ref(peer);
    let outcome = match method {
        "Range" => client.get(key).await.err(),
        "Put" => client.put(key, "").await.err(),
        "DeleteRange" => client.delete(key).await.err(),
        "Txn" => client.txn(TxnRequest::new().then(RangeRequest::key(key))).await.err(),
        "Compact" => client.compact(99999).await.err(),
        "Watch" => client.key(key).watch().unwrap().started().await.err(),
        "LeaseGrant" => client.lease_grant(1, 600).await.err(),
        "LeaseRevoke" => client.lease_revoke(lease).await.err(),
        "LeaseKeepAlive" => client.lease_keep_alive(lease).await.err(),
        "LeaseTimeToLive" => client.lease_time_to_live(lease).await.err(),
        "LeaseLeases" => client.leases().await.err(),
        "MemberAdd" => client.member_add(peers).await.err(),
        "MemberRemove" => client.member_remove(7).await.err(),
        "MemberUpdate" => client.member_update(7, peers).await.err(),
        "MemberList" => client.member_list().await.err(),
        "MemberPromote" => client.member_promote(7).await.err(),
        "Alarm" => client.alarm(AlarmRequest { action: if json == "{}" { 0 } else { 2 }, ..Default::default() }).await.err(),
        "Status" => client.member_status().await.err(),
        "Defragment" => client.defragment().await.err(),
        "HashKV" => client.hash_kv(0).await.err(),
        "Snapshot" => client.backup().await.err(),
        "MoveLeader" => client.move_leader(7).await.err(),
        "AuthEnable" => client.auth_enable().await.err(),
        "AuthDisable" => client.auth_disable().await.err(),
        "AuthStatus" => client.is_auth_enabled().await.err(),
        "UserAdd" => client.user_add("root", Some(&secret)).await.err(),
        "UserGet" => client.user_roles("other").await.err(),
        "UserList" => client.user_list().await.err(),
        "UserDelete" => client.user_delete("other").await.err(),
        "UserChangePassword" => client.user_change_password("other", &secret).await.err(),
        "UserGrantRole" => client.user_grant_role("other", "other").await.err(),
        "UserRevokeRole" => client.user_revoke_role("other", "other").await.err(),
        "RoleAdd" => client.role_add("narrow").await.err(),
        "RoleGet" => client.role_permissions("other").await.err(),
        "RoleList" => client.role_list().await.err(),
        "RoleDelete" => client.role_delete("other").await.err(),
        "RoleGrantPermission" => client.role_grant_permission("other", permission).await.err(),
        "RoleRevokePermission" => client.role_revoke_permission("other", permission).await.err(),
        "RangeStream" | "Hash" | "Downgrade" | "Authenticate" => return None,
        // The server implements these on the in-process client.
        "Lock" | "Unlock" | "Campaign" | "Proclaim" | "Leader" | "Observe" | "Resign" => return None,
        _ => panic!("{method} has no in-process call"),
    };
    Some(outcome.map(|error| error.to_string()).unwrap_or_default())
}

/// Undoes the effects of an admitted call.
async fn prepare(host: &Client) {
    for Target { key, lease, .. } in TARGETS {
        if host.lease_time_to_live(lease).await.unwrap().is_none() {
            host.lease_grant(lease, 600).await.unwrap();
            host.key(format!("{key}/1")).put_with_lease("", lease).await.unwrap();
        }
    }
    if !host.is_auth_enabled().await.unwrap() {
        host.auth_enable().await.unwrap();
    }
}

#[test]
fn every_method_has_a_rule() {
    let ruled: BTreeSet<String> = RULES.iter().map(|(method, ..)| method.to_string()).collect();
    assert_eq!(ruled, methods().iter().map(|method| method.name().to_owned()).collect());
}

#[tokio::test]
async fn every_entrance_applies_the_rule() {
    let (_dir, server) = start_member(|dir| {
        let mut config = with_client_port(dir);
        config.listen_peer_urls = vec![url(([127, 0, 0, 1], 0).into())];
        config.bcrypt_cost = 4;
        config.unsafe_no_fsync = true;
        config
    })
    .await;
    let host = &server.client();
    for name in ["root", "narrow"] {
        host.user_add(name, Some(&Secret::new(name))).await.unwrap();
        host.role_add(name).await.unwrap();
        host.user_grant_role(name, name).await.unwrap();
    }
    let permission = Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "b".into() };
    host.role_grant_permission("narrow", permission).await.unwrap();
    let peer: Url = host.member_list().await.unwrap()[0].peer_urls[0].parse().unwrap();

    let endpoint = &url(server.client_addrs()[0]);
    let mut config = ProxyConfig::default();
    config.endpoints = vec![endpoint.clone()];
    config.server.listen_client_urls = vec![url(([127, 0, 0, 1], 0).into())];
    config.advertise_client_url.clear();
    let proxy = GrpcProxy::start(config).await.unwrap();
    let direct = channel(endpoint).await;
    let proxied = channel(&url(proxy.client_addrs()[0])).await;

    let methods = methods();
    let mut calls = 0;
    let mut differences = Vec::new();
    for &(name, needs, path, template) in RULES {
        let method = methods.iter().find(|method| method.name() == name).unwrap();
        for (user, target) in ["", "narrow", "root"].into_iter().flat_map(|user| TARGETS.map(|target| (user, target))) {
            let json = template.replace("$KEY", target.encoded).replace("$LEASE", &target.lease.to_string());
            let json = json.replace("$PEER", &peer.to_string());
            let expected = match (needs, user) {
                (Nothing, _) | (_, "root") | (Login, "narrow") => None,
                (_, "") => Some("user name is empty"),
                (Keys, _) if target == TARGETS[0] => None,
                _ => Some("permission denied"),
            };
            let mut codes = BTreeSet::new();
            for entrance in ["gRPC", "JSON", "process", "proxy"] {
                prepare(host).await;
                let login = if user.is_empty() { User::nobody(&direct) } else { User::log_in(&direct, user, user).await.unwrap() };
                let token = login.token.text();
                let outcome = within(async {
                    match entrance {
                        "gRPC" => Some(over_grpc(&direct, token, method, &json).await),
                        "proxy" => Some(over_grpc(&proxied, token, method, &json).await),
                        "JSON" if !path.is_empty() => Some(over_http(endpoint, token, path, &json).await),
                        "process" if !user.is_empty() => in_process(&host.as_user(user).unwrap(), name, &json, target, &peer).await,
                        _ => None,
                    }
                });
                if let Some(outcome) = outcome.await {
                    assert_eq!(refusal(&outcome), expected, "{name} {json} by {user:?} through {entrance}: {outcome:.300}");
                    let is_unknown = outcome.contains("code: Unimplemented") || outcome.contains(r#""message":"Not Found""#);
                    assert!(!is_unknown, "{name} through {entrance}: {outcome:.300}");
                    codes.extend((entrance != "process").then(|| code(&outcome)));
                    calls += 1;
                }
            }
            differences.extend((codes.len() > 1).then(|| format!("{name} {json} by {user:?}: {codes:?}")));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
    println!("{} methods, {calls} calls", methods.len());
    proxy.shutdown().await;
    server.shutdown().await.unwrap();
}
