//! Every method applies the same permissions at every door, and in the process.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use harness::doors::Door;
use harness::raw;
use harness::users::User;
use prost_reflect::MethodDescriptor;
use quorate::client::Secret;
use quorate::proto::authpb::Permission;
use quorate::proto::authpb::permission::Type;
use quorate::proto::etcdserverpb::{AlarmRequest, RangeRequest, TxnRequest};
use quorate::{Client, Url};
use tonic::transport::Channel;
use tonic::{Code, Request};

use self::Needs::{Keys, Login, Nothing, Root};
use crate::{start_member, url, with_client_port, within};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Needs {
    Nothing,
    Login,
    /// A permission for `$KEY`, or for the keys of `$LEASE`.
    Keys,
    Root,
}

/// Each method with its rule and a request. The requests are harmless: many fail once they are admitted.
const RULES: &[(&str, Needs, &str)] = &[
    ("Range", Keys, r#"{"key":$KEY}"#),
    ("RangeStream", Keys, r#"{"key":$KEY}"#),
    ("Put", Keys, r#"{"key":$KEY}"#),
    ("DeleteRange", Keys, r#"{"key":$KEY}"#),
    ("Txn", Keys, r#"{"success":[{"request_range":{"key":$KEY}}]}"#),
    ("Compact", Root, r#"{"revision":99999}"#),
    ("Watch", Keys, r#"{"create_request":{"key":$KEY}}"#),
    ("LeaseGrant", Login, r#"{"ID":1,"TTL":600}"#),
    ("LeaseRevoke", Keys, r#"{"ID":$LEASE}"#),
    ("LeaseKeepAlive", Keys, r#"{"ID":$LEASE}"#),
    ("LeaseTimeToLive", Keys, r#"{"ID":$LEASE,"keys":true}"#),
    ("LeaseLeases", Root, "{}"),
    ("MemberAdd", Root, r#"{"peerURLs":["$PEER"]}"#),
    ("MemberRemove", Root, r#"{"ID":7}"#),
    ("MemberUpdate", Root, r#"{"ID":7,"peerURLs":["$PEER"]}"#),
    ("MemberList", Login, "{}"),
    ("MemberPromote", Root, r#"{"ID":7}"#),
    ("Alarm", Login, "{}"),
    ("Alarm", Root, r#"{"action":"DEACTIVATE"}"#),
    ("Status", Login, "{}"),
    ("Defragment", Root, "{}"),
    ("Hash", Root, "{}"),
    ("HashKV", Root, "{}"),
    ("Snapshot", Root, "{}"),
    ("MoveLeader", Root, r#"{"targetID":7}"#),
    ("Downgrade", Root, r#"{"version":"1.0"}"#),
    ("AuthEnable", Root, "{}"),
    ("AuthDisable", Root, "{}"),
    ("AuthStatus", Nothing, "{}"),
    ("Authenticate", Nothing, r#"{"name":"narrow","password":"narrow"}"#),
    ("UserAdd", Root, r#"{"name":"root","password":"x"}"#),
    ("UserGet", Root, r#"{"name":"other"}"#),
    ("UserList", Root, "{}"),
    ("UserDelete", Root, r#"{"name":"other"}"#),
    ("UserChangePassword", Root, r#"{"name":"other","password":"x"}"#),
    ("UserGrantRole", Root, r#"{"user":"other","role":"other"}"#),
    ("UserRevokeRole", Root, r#"{"name":"other","role":"other"}"#),
    ("RoleAdd", Root, r#"{"name":"narrow"}"#),
    ("RoleGet", Root, r#"{"role":"other"}"#),
    ("RoleList", Root, "{}"),
    ("RoleDelete", Root, r#"{"role":"other"}"#),
    ("RoleGrantPermission", Root, r#"{"name":"other","perm":{"key":$KEY}}"#),
    ("RoleRevokePermission", Root, r#"{"role":"other","key":$KEY}"#),
    ("Lock", Keys, r#"{"name":$KEY,"lease":7}"#),
    ("Unlock", Keys, r#"{"key":$KEY}"#),
    ("Campaign", Keys, r#"{"name":$KEY,"lease":7}"#),
    ("Proclaim", Keys, r#"{"leader":{"name":$KEY,"key":$KEY,"rev":1,"lease":7}}"#),
    ("Leader", Keys, r#"{"name":$KEY}"#),
    ("Observe", Keys, r#"{"name":$KEY}"#),
    ("Resign", Keys, r#"{"leader":{"name":$KEY,"key":$KEY,"rev":1,"lease":7}}"#),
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
    raw::METHODS.iter().filter(|method| !["grpc.", "quorate."].iter().any(|own| method.full_name().starts_with(own))).cloned().collect()
}

/// The refusal in the text of an outcome.
fn refusal(outcome: &str) -> Option<&'static str> {
    ["user name is empty", "permission denied", "invalid auth token"].into_iter().find(|text| outcome.contains(text))
}

/// The code of a call, and the text of its error or of its first response.
async fn call(channel: &Channel, token: &str, method: &MethodDescriptor, json: &str) -> (Code, String) {
    let request = Request::new(raw::from_json(method.input(), json));
    match within(async { raw::call(channel, method, token, request).await?.message().await }).await {
        Ok(response) => (Code::Ok, String::from_utf8_lossy(&response.unwrap()).into_owned()),
        Err(status) => (status.code(), status.message().to_owned()),
    }
}

/// `None` if the client has no such call.
async fn in_process(client: &Client, method: &str, json: &str, Target { key, lease, .. }: Target, peer: &Url) -> Option<String> {
    let secret = Secret::new("x");
    let permission = Permission { key: key.into(), ..Permission::default() };
    let peers = std::slice::from_ref(peer);
    let outcome = match method {
        "Range" => client.key(key).get().await.err(),
        "Put" => client.key(key).put("").await.err(),
        "DeleteRange" => client.key(key).delete().await.err(),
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

    prepare(host).await;
    let doors = join_all(Door::STANDALONE.map(|door| door.open(server.client_addrs()[0], None))).await;
    let channels: Vec<Channel> = doors.iter().map(|door| door.channel()).collect();
    let direct = &channels[0];

    let methods = methods();
    for &(name, needs, template) in RULES {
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

            let mut first_code = None;
            for (door, channel) in Door::STANDALONE.into_iter().zip(&channels) {
                // Without a token, a channel has its node's login.
                if !door.offers(name) || (door, user) == (Door::EtcdChannel, "") {
                    continue;
                }
                prepare(host).await;
                let login = if user.is_empty() { User::nobody(direct) } else { User::log_in(direct, user, user).await.unwrap() };
                let (code, text) = call(channel, login.token.text(), method, &json).await;

                let context = format!("{name} {json} by {user:?} through {door:?}: {text:.300}");
                assert_eq!(refusal(&text), expected, "{context}");
                assert_ne!(code, Code::Unimplemented, "{context}");
                assert_eq!(code, *first_code.get_or_insert(code), "{context}");
            }

            prepare(host).await;
            if !user.is_empty()
                && let Some(text) = within(in_process(&host.as_user(user).unwrap(), name, &json, target, &peer)).await
            {
                assert_eq!(refusal(&text), expected, "{name} {json} by {user:?} in the process: {text}");
            }
        }
    }
    server.shutdown().await.unwrap();
}
