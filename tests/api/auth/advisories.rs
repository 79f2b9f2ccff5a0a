//! Regression tests for authorization bypasses that etcd once had. Each test names its advisory.

use harness::pb::*;
use harness::secure::Pki;
use harness::users::{ROOT_PASSWORD, Token, User};
use harness::{Member, TlsClient, http1, raw};
use quorate::proto::authpb::permission::Type;
use tonic::{Code, Response, Status};

use crate::auth::watches::UserStream;
use crate::auth::{CHEAP, Connected, range_head};
use crate::kinds;

const DENIED: &str = "etcdserver: permission denied";
const NO_USER: &str = "etcdserver: user name is empty";

#[track_caller]
fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, text: &str) {
    let status = answer.expect_err("the request should be refused");
    assert_eq!((status.code(), status.message()), (code, text));
}

#[track_caller]
fn denied<T: std::fmt::Debug>(answer: Result<T, Status>) {
    refused(answer, Code::PermissionDenied, DENIED);
}

fn put(key: &'static str) -> PutRequest {
    PutRequest::new(key, "new")
}

/// A Txn whose only operation is `request`, in the success branch.
fn does(request: impl Into<RequestOp>) -> TxnRequest {
    TxnRequest::new().then(request)
}

/// Grants a lease as `root`, and attaches the key `secret` to it.
async fn secret_lease(root: &User, id: i64) {
    root.lease().lease_grant(LeaseGrantRequest { id, ttl: 1000 }).await.unwrap();
    root.kv().put(PutRequest { lease: id, ..put("secret") }).await.unwrap();
}

async fn watch(user: &User, key: &'static str, end: &'static str) -> WatchResponse {
    UserStream::open(user).create(WatchCreateRequest::range(key, end)).await.expect("a response")
}

/// CVE-2026-73499, GHSA-xg4h-6gfc-h4m8: a user who could read one key could watch all keys after it.
#[tokio::test]
async fn watch_needs_permission_for_whole_range() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        let user = member.add(&root, "user", &[(Type::Read, "a", ""), (Type::Read, "p/", "p0"), (Type::Write, "w", "")]).await;
        let allowed = async |key, end| {
            let created = watch(&user, key, end).await;
            assert!(created.created && created.canceled != created.cancel_reason.is_empty(), "{created:?}");
            assert!(!created.canceled || created.cancel_reason.ends_with(DENIED), "{created:?}");
            !created.canceled
        };
        assert!(allowed("a", "").await && allowed("p/", "p0").await && allowed("p/1", "p/2").await && allowed("p/1", "").await);
        assert!(!allowed("a", "b").await && !allowed("p/", "p1").await && !allowed("w", "").await && !allowed("\0", "\0").await);
        assert!(member.is_old || !allowed("a", "\0").await && !allowed("p/1", "\0").await);
    }
}

/// CVE-2026-44283, GHSA-x35m-3gp4-4fh5: a put in a Txn returned the previous value to a write-only user, and could attach a key to any
/// lease.
#[tokio::test]
async fn put_in_txn_is_checked_like_plain_put() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        secret_lease(&root, 7).await;
        root.put("a", "earlier").await.unwrap();
        let user = member.add(&root, "user", &[(Type::Write, "a", "")]).await;
        user.kv().txn(does(put("a"))).await.unwrap();
        for put in [PutRequest { prev_kv: true, ..put("a") }, PutRequest { lease: 7, ..put("a") }] {
            denied(user.kv().put(put.clone()).await);
            let inner = does(put);
            denied(user.kv().txn(inner.clone()).await);
            denied(user.kv().txn(TxnRequest { failure: inner.success.clone(), ..Default::default() }).await);
            denied(user.kv().txn(does(inner)).await);
        }
        let delete = DeleteRangeRequest::key("a").with_prev_kv(true);
        denied(user.kv().delete_range(delete.clone()).await);
        denied(user.kv().txn(does(delete)).await);
        assert_eq!(root.get("a").await.unwrap().as_deref(), Some("new"));
    }
}

/// CVE-2026-33343, GHSA-rfx7-8w68-q57q: operations in a nested Txn were not checked.
#[tokio::test]
async fn nested_txns_are_checked_at_every_depth_and_in_both_branches() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        root.put("secret", "it").await.unwrap();
        let user = member.add(&root, "user", &[(Type::Readwrite, "a", "")]).await;
        for mut txn in [does(RangeRequest::key("secret")), does(put("secret")), does(DeleteRangeRequest::key("secret"))] {
            for depth in 0..4 {
                denied(user.kv().txn(txn.clone()).await);
                // The operation is checked even in a branch that is not taken.
                txn = match depth % 2 {
                    0 => TxnRequest::new().otherwise(RangeRequest::key("a")).otherwise(txn),
                    _ => does(txn),
                };
            }
        }
        user.kv().txn(does(does(RangeRequest::key("a")))).await.unwrap();
        assert_eq!(root.get("secret").await.unwrap().as_deref(), Some("it"));
    }
}

/// A compare needs read permission, because repeated compares can reveal a value.
#[tokio::test]
async fn txn_compare_needs_read_permission() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        root.put("secret", "it").await.unwrap();
        let user = member.add(&root, "user", &[(Type::Readwrite, "a", ""), (Type::Write, "secret", "")]).await;
        let compare = |key, end: &'static str| TxnRequest::new().when(Compare { range_end: end.into(), ..Compare::value_is(key, "it") });
        for (key, end) in [("secret", ""), ("a", "\0"), ("\0", "\0")] {
            denied(user.kv().txn(compare(key, end)).await);
            denied(user.kv().txn(does(compare(key, end))).await);
        }
        let answer = user.kv().txn(compare("a", "")).await.unwrap();
        assert!(!answer.into_inner().succeeded);
    }
}

/// CVE-2026-33413, GHSA-q8m4-xhhv-38mg: member, alarm, lease and compaction RPCs were open to unauthenticated clients.
#[tokio::test]
async fn anonymous_clients_can_only_log_in_and_get_auth_status() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        secret_lease(&root, 7).await;
        let nobody = User::nobody(&member.channel);
        let no_user = |answer: Result<(), Status>| refused(answer, Code::InvalidArgument, NO_USER);
        no_user(nobody.kv().range(RangeRequest::key("a")).await.map(drop));
        no_user(nobody.kv().range(RangeRequest::key("a").with_serializable(true)).await.map(drop));
        no_user(nobody.kv().put(put("a")).await.map(drop));
        no_user(nobody.kv().delete_range(DeleteRangeRequest::key("a")).await.map(drop));
        no_user(nobody.kv().txn(does(RangeRequest::key("a"))).await.map(drop));
        no_user(nobody.kv().compact(CompactionRequest { revision: 1, physical: false }).await.map(drop));
        no_user(nobody.lease().lease_grant(LeaseGrantRequest { id: 8, ttl: 1000 }).await.map(drop));
        no_user(nobody.lease().lease_revoke(LeaseRevokeRequest { id: 7 }).await.map(drop));
        no_user(nobody.lease().lease_leases(LeaseLeasesRequest {}).await.map(drop));
        for keys in [false, true] {
            no_user(nobody.lease().lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys }).await.map(drop));
        }
        no_user(keep_alive(&nobody, 7).await.map(drop));
        for linearizable in [false, true] {
            no_user(nobody.cluster().member_list(MemberListRequest { linearizable }).await.map(drop));
        }
        no_user(nobody.cluster().member_remove(MemberRemoveRequest { id: 1 }).await.map(drop));
        no_user(nobody.cluster().member_promote(MemberPromoteRequest { id: 1 }).await.map(drop));
        for action in 0..3 {
            no_user(nobody.maintenance().alarm(AlarmRequest { action, ..Default::default() }).await.map(drop));
        }
        no_user(nobody.auth().user_list(AuthUserListRequest {}).await.map(drop));
        no_user(nobody.auth().auth_disable(AuthDisableRequest {}).await.map(drop));
        let created = watch(&nobody, "a", "").await;
        assert!(created.canceled && created.cancel_reason.ends_with(NO_USER), "{created:?}");
        // etcd 3.5 returns different error codes for these requests.
        if !member.is_old {
            no_user(nobody.maintenance().status(StatusRequest {}).await.map(drop));
            no_user(nobody.maintenance().hash(HashRequest {}).await.map(drop));
            no_user(nobody.maintenance().hash_kv(HashKvRequest { revision: 0 }).await.map(drop));
            no_user(nobody.maintenance().defragment(DefragmentRequest {}).await.map(drop));
            no_user(nobody.maintenance().move_leader(MoveLeaderRequest { target_id: 1 }).await.map(drop));
            no_user(snapshot(&nobody).await);
            assert!(nobody.auth().auth_status(AuthStatusRequest {}).await.unwrap().into_inner().enabled);
        }
        assert_eq!(root.get("secret").await.unwrap().as_deref(), Some("new"));
    }
}

/// Covers the same advisory as the previous test. Checks which operations are reserved for `root`, and which are open to every user.
#[tokio::test]
async fn operations_need_the_root_role() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        let user = member.add(&root, "user", &[(Type::Readwrite, "\0", "\0")]).await;
        user.put("a", "1").await.unwrap();
        denied(user.kv().compact(CompactionRequest { revision: 2, physical: false }).await);
        denied(user.cluster().member_remove(MemberRemoveRequest { id: 1 }).await);
        denied(user.cluster().member_promote(MemberPromoteRequest { id: 1 }).await);
        for action in 1..3 {
            denied(user.maintenance().alarm(AlarmRequest { action, alarm: 1, member_id: 1 }).await);
        }
        if !member.is_old {
            denied(user.maintenance().hash(HashRequest {}).await);
            denied(user.maintenance().hash_kv(HashKvRequest { revision: 0 }).await);
            denied(user.maintenance().defragment(DefragmentRequest {}).await);
            denied(user.maintenance().move_leader(MoveLeaderRequest { target_id: 1 }).await);
            denied(user.maintenance().downgrade(DowngradeRequest { action: 0, version: "3.6.0".into() }).await);
            denied(snapshot(&user).await);
            user.maintenance().status(StatusRequest {}).await.unwrap();
        }
        denied(user.auth().user_list(AuthUserListRequest {}).await);
        denied(user.auth().role_list(AuthRoleListRequest {}).await);
        denied(user.auth().auth_disable(AuthDisableRequest {}).await);
        denied(user.auth().user_get(AuthUserGetRequest { name: "root".into() }).await);
        denied(user.auth().role_get(AuthRoleGetRequest { role: "root".into() }).await);
        denied(user.give("user", "root").await);
        // These operations are open to every user.
        user.auth().user_get(AuthUserGetRequest { name: "user".into() }).await.unwrap();
        user.auth().role_get(AuthRoleGetRequest { role: "user".into() }).await.unwrap();
        user.cluster().member_list(MemberListRequest { linearizable: true }).await.unwrap();
        user.maintenance().alarm(AlarmRequest::default()).await.unwrap();
        user.lease().lease_leases(LeaseLeasesRequest {}).await.unwrap();
        // Any user with the root role has root's permissions.
        root.give("user", "root").await.unwrap();
        let user = User::log_in(&member.channel, "user", "user").await.unwrap();
        user.kv().compact(CompactionRequest { revision: 2, physical: false }).await.unwrap();
        snapshot(&user).await.unwrap();
    }
}

/// CVE-2023-32082, GHSA-3p4g-rcw5-8298: any user could list the keys of a lease.
#[tokio::test]
async fn listing_lease_keys_needs_read_permission() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        secret_lease(&root, 7).await;
        let user = member.add(&root, "user", &[(Type::Readwrite, "a", "")]).await;
        let ask = async |user: &User, keys| user.lease().lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys }).await;
        denied(ask(&user, true).await);
        let response = ask(&user, false).await.unwrap().into_inner();
        assert!(response.ttl > 0 && response.keys.is_empty(), "{response:?}");
        assert_eq!(ask(&root, true).await.unwrap().into_inner().keys, ["secret"]);
        // Listing leases must not reveal that the lease exists either.
        denied(user.lease().lease_leases(LeaseLeasesRequest {}).await);
    }
}

/// Revoking a lease deletes its keys and renewing it preserves them, so both count as writes.
#[tokio::test]
async fn lease_operations_need_write_permission_on_attached_keys() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        secret_lease(&root, 7).await;
        let user = member.add(&root, "user", &[(Type::Readwrite, "a", ""), (Type::Read, "secret", "")]).await;
        denied(user.lease().lease_revoke(LeaseRevokeRequest { id: 7 }).await);
        denied(keep_alive(&user, 7).await);
        denied(user.kv().put(PutRequest { lease: 7, ..put("a") }).await);
        assert_eq!(user.get("secret").await.unwrap().as_deref(), Some("new"));
        // The user controls their own lease until another user's key is attached to it.
        user.lease().lease_grant(LeaseGrantRequest { id: 8, ttl: 1000 }).await.unwrap();
        user.kv().put(PutRequest { lease: 8, ..put("a") }).await.unwrap();
        assert!(keep_alive(&user, 8).await.unwrap() > 0);
        root.kv().put(PutRequest { lease: 8, ..put("b") }).await.unwrap();
        denied(user.lease().lease_revoke(LeaseRevokeRequest { id: 8 }).await);
        root.lease().lease_revoke(LeaseRevokeRequest { id: 8 }).await.unwrap();
        assert_eq!(root.get("a").await.unwrap(), None);
    }
}

/// CVE-2021-28235 and GHSA-528j-9r78-wffx: passwords leaked to the log, to disk, and to a debug page.
#[tokio::test]
async fn passwords_and_tokens_do_not_leak() {
    const PASSWORDS: [&str; 3] = ["Vaporetto-1", "Vaporetto-2", "Vaporetto-3"];
    for mut member in Connected::start_each(&[CHEAP, "--log-level=debug", "--enable-pprof"]).await {
        let root = member.enable().await;
        root.add_user("user", PASSWORDS[0]).await.unwrap();
        root.change_password("user", PASSWORDS[1]).await.unwrap();
        refused(User::log_in(&member.channel, "user", PASSWORDS[2]).await, Code::InvalidArgument, FAILED);
        let user = User::log_in(&member.channel, "user", PASSWORDS[1]).await.unwrap();
        denied(user.put("a", "1").await);
        let mut places = vec![("its log".to_owned(), member.process.log())];
        for path in ["/metrics", "/debug/vars", "/debug/requests"] {
            places.push((path.into(), raw::http_get(&member.process.url(), path).unwrap()));
        }
        member.process.stop().await;
        for path in harness::disk::files_below(member.process.data_dir()) {
            places.push((path.display().to_string(), harness::read_log(&path)));
        }
        assert!(places.len() > 5 && places.iter().any(|(_, text)| text.contains("user")), "too little data to search");
        let mut secrets = vec![ROOT_PASSWORD, PASSWORDS[0], PASSWORDS[1], PASSWORDS[2]];
        if !member.process.kind.is_etcd() {
            // The token is checked only for quorate, because etcd stores its simple tokens in its Raft log.
            secrets.push(user.token.text());
        }
        for (place, text) in &places {
            for secret in &secrets {
                assert!(!text.contains(secret), "{secret} is in {place}");
            }
        }
    }
}

const FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";

/// CVE-2020-15115, GHSA-4993-m7g5-r9hh: passwords of any length are accepted, which remains the operator's choice. A user without a
/// password cannot log in.
#[tokio::test]
async fn passwordless_user_cannot_log_in() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        root.add_user("user", "").await.unwrap();
        // This is the only error to which etcd assigns no gRPC code.
        let no_password = "auth: authentication failed, password was given for no password user";
        for password in ["", "user"] {
            refused(User::log_in(&member.channel, "user", password).await, Code::Unknown, no_password);
        }
        root.change_password("user", "new").await.unwrap();
        refused(User::log_in(&member.channel, "user", "new").await, Code::Unknown, no_password);
        refused(User::log_in(&member.channel, "nobody", "").await, Code::InvalidArgument, FAILED);
    }
}

/// CVE-2018-16886, GHSA-h6xx-pmxh-3wgp: the gateway's own certificate was used to authenticate its clients. Authentication by common name
/// works only over gRPC. GHSA-vjg6-93fv-qv64: the log reported such logins when none had happened.
#[tokio::test]
async fn gateway_requests_are_not_authenticated_by_certificate() {
    let pki = Pki::new();
    // The common names of both the server and the client certificate are user names.
    for kind in kinds() {
        let member = Connected::of(Member::start_with_tls(kind, &[CHEAP], pki.server_files()).await).await;
        let root = member.enable().await;
        for name in ["a server", "a client"] {
            member.add(&root, name, &[(Type::Readwrite, "a", "")]).await;
        }
        let client = TlsClient::new(([127, 0, 0, 1], member.process.tls_port).into(), &pki.ca, Some(&pki.ca.sign("a client", &[])));
        let channel = client.channel();
        let by_name = User::nobody(&channel);
        by_name.put("a", "1").await.unwrap();
        denied(by_name.put("b", "1").await);
        let by_gateway = User::new(&channel, Token::in_header("grpcgateway-accept", "application/json"));
        refused(by_gateway.put("a", "2").await, Code::InvalidArgument, NO_USER);
        // JSON requests from a client with a common name are always refused, regardless of the token. "YQ==" is "a".
        for token in ["", root.token.text()] {
            let response =
                http1::exchange(client.connect("http/1.1").await.unwrap(), &range_head(token), r#"{"key":"YQ=="}"#).await.unwrap();
            assert!(response.status == 400 && response.body.contains("CommonName of client sending a request"), "{response:?}");
        }
        // A token takes precedence over a certificate.
        refused(User::new(&channel, Token::new("x.1")).put("a", "3").await, Code::Unauthenticated, "etcdserver: invalid auth token");
        assert_eq!(root.get("a").await.unwrap().as_deref(), Some("1"));
        if !member.process.kind.is_etcd() {
            let log = member.process.log();
            let login =
                log.lines().find(|line| line.contains("certificate") && ["a server", "a client"].iter().any(|name| line.contains(name)));
            assert_eq!(login, None);
        }
    }
}

/// Each create request on a stream is authorized separately.
#[tokio::test]
async fn stream_opened_before_auth_cannot_create_watches() {
    for member in Connected::start_each(&[CHEAP]).await {
        let mut stream = UserStream::open(&User::nobody(&member.channel));
        // A refused watch shows that the stream is open. An accepted one would end it at the change: see `revocation`.
        let backwards = WatchCreateRequest { range_end: "a".into(), ..WatchCreateRequest::key("b") };
        assert!(stream.create(backwards).await.unwrap().canceled);
        member.enable().await;
        for key in ["a", "b"] {
            let created = stream.create(WatchCreateRequest::key(key)).await.unwrap();
            assert!(created.canceled && created.cancel_reason.ends_with(NO_USER), "{created:?}");
        }
    }
}

async fn keep_alive(user: &User, id: i64) -> Result<i64, Status> {
    let answers = user.lease().lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id }])).await;
    let answer = answers.map(Response::into_inner)?.message().await?;
    Ok(answer.expect("a response").ttl)
}

async fn snapshot(user: &User) -> Result<(), Status> {
    user.maintenance().snapshot(SnapshotRequest {}).await?.into_inner().message().await.map(drop)
}
