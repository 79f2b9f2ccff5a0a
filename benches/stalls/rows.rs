//! The requests, in groups that share their data. The sizes are those of `docs/limits.md`, or those of a large cluster where it has none.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::bench::{Result, fill};
use harness::build::txn;
use harness::pb::range_request::{SortOrder, SortTarget};
use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::users::{ROOT_PASSWORD, User};
use harness::{Client, raw};
use prost::Message;
use quorate::proto::authpb::permission::Type;
use quorate::proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use quorate::proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Streaming;

use super::Site;

const KEYS: usize = 1_000_000;
const LEASES: usize = 4_000_000;
const WATCHES: usize = 1_000_000;
const WATCH_STREAMS: usize = 100;
const USERS: usize = 1000;
const PERMISSIONS: usize = 500;
const LOGINS: usize = 512;
const LOCK_WAITERS: usize = 1000;

/// Just below `max-request-bytes`, the largest message, the largest response to a Txn, and the previous pairs of one revision.
const REQUEST_BYTES: usize = 1_570_000;
const MESSAGE_BYTES: usize = 2_080_000;
const RESPONSE_BYTES: usize = 47 << 20;
const PREVIOUS_BYTES: usize = 255 << 20;

const TXN_OPS: usize = 128;

/// The bytes that a small pair counts in a response.
const SMALL_PAIR_BYTES: usize = 130;

/// The clients that send an oversized request at once, those that abandon a list, and the concurrent requests that set up a row.
const SENDERS: usize = 12;
const LISTERS: usize = 40;
const IN_FLIGHT: usize = 512;

const LONG_TTL: i64 = 86_400;

/// Every method that takes a single request, by service.
const METHODS: [(&str, &str); 7] = [
    ("etcdserverpb.KV", "Range RangeStream Put DeleteRange Txn Compact"),
    ("etcdserverpb.Lease", "LeaseGrant LeaseRevoke LeaseTimeToLive LeaseLeases"),
    ("etcdserverpb.Cluster", "MemberAdd MemberRemove MemberUpdate MemberList MemberPromote"),
    ("etcdserverpb.Maintenance", "Alarm Status Defragment Hash HashKV Snapshot MoveLeader Downgrade"),
    (
        "etcdserverpb.Auth",
        "AuthEnable AuthDisable AuthStatus Authenticate UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole \
         UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission",
    ),
    ("v3electionpb.Election", "Campaign Proclaim Leader Observe Resign"),
    ("v3lockpb.Lock", "Lock Unlock"),
];

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Group {
    Requests,
    Keys,
    Values,
    Watches,
    Ranges,
    Leases,
    Users,
    Members,
    Locks,
}

impl Group {
    pub async fn run(self, scale: f64) -> Result<()> {
        let site = Site::start(scale).await?;
        match self {
            Group::Requests => requests(&site).await,
            Group::Keys => keys(&site).await,
            Group::Values => values(&site).await,
            Group::Watches => watches(&site).await,
            Group::Ranges => ranges(&site).await,
            Group::Leases => leases(site).await,
            Group::Users => users(&site).await,
            Group::Members => members(&site).await,
            Group::Locks => locks(&site).await,
        }
    }
}

fn anonymous(client: &Client) -> User {
    User::nobody(&client.channel())
}

/// Calls a method, and leaves its response undecoded.
async fn call(client: &Client, path: &'static str, request: impl Message) -> Result<()> {
    raw::unary(&client.channel(), path, request.encode_to_vec().into()).await?;
    Ok(())
}

/// Sends the same message on several connections at once. Returns the first error.
async fn send_together(client: &Client, path: &'static str, message: Bytes) -> Result<()> {
    let calls = (0..SENDERS).map(async |_| raw::unary(&client.reconnect().channel(), path, message.clone()).await);
    Ok(join_all(calls).await.into_iter().try_for_each(|outcome| outcome.map(drop))?)
}

/// Makes `count` calls, [`IN_FLIGHT`] at a time.
async fn repeat<T>(count: usize, call: impl AsyncFn(usize) -> std::result::Result<T, tonic::Status>) -> Result<()> {
    Ok(stream::iter(0..count).map(|number| call(number)).buffer_unordered(IN_FLIGHT).try_for_each(async |_| Ok(())).await?)
}

/// A Txn with all these operations, nested as deeply as `max-txn-ops` requires.
fn nested(mut operations: Vec<RequestOp>) -> TxnRequest {
    while operations.len() > TXN_OPS / 4 {
        operations = operations.chunks(TXN_OPS / 4).map(|chunk| txn(chunk.to_vec()).into()).collect();
    }
    txn(operations)
}

/// Opens a stream with these watches, and waits until they exist.
async fn watch(client: &Client, watches: Vec<WatchCreateRequest>) -> Result<Streaming<WatchResponse>> {
    let count = watches.len();
    let requests = watches.into_iter().map(|create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let mut responses = anonymous(client).watch().watch(stream::iter(requests).chain(stream::pending())).await?.into_inner();
    for _ in 0..count {
        responses.message().await?.filter(|response| !response.canceled).ok_or("a watch was refused")?;
    }
    Ok(responses)
}

async fn receive(responses: &mut Streaming<WatchResponse>, events: usize) -> Result<()> {
    let mut received = 0;
    while received < events {
        received += responses.message().await?.filter(|response| !response.canceled).ok_or("a watch has ended")?.events.len();
    }
    Ok(())
}

async fn snapshot(client: Client) -> Result<()> {
    let blobs = anonymous(&client).maintenance().snapshot(SnapshotRequest {}).await?.into_inner();
    Ok(blobs.try_for_each(async |_| Ok(())).await?)
}

async fn requests(site: &Site) -> Result<()> {
    const TXN: &str = "/etcdserverpb.KV/Txn";
    site.measure("none", async |_| {
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    })
    .await?;

    let fields = site.scaled(MESSAGE_BYTES / 2);
    let flat = Bytes::from(b"\x12\x00".repeat(fields));
    site.measure(&format!("{SENDERS} Txns of {fields} empty operations"), async |client| send_together(&client, TXN, flat).await).await?;
    let deep = nested(vec![RequestOp::default(); fields * 9 / 10]).encode_to_vec().into();
    site.measure("the same, nested", async |client| send_together(&client, TXN, deep).await).await?;

    let count = site.scaled(REQUEST_BYTES / 10);
    let puts = nested((0..count as u32).map(|number| PutRequest::new(&number.to_be_bytes()[1..], "").into()).collect());
    site.measure(&format!("Txn of {count} puts"), async |client| call(&client, TXN, puts).await).await?;

    // The last byte is invalid, so that no method is carried out.
    let unknown = Bytes::from([&b"\x78\x00".repeat(fields)[..], &[0]].concat());
    site.measure(&format!("every unary method, with {fields} unknown fields"), async |client| {
        for (service, methods) in METHODS {
            for method in methods.split_whitespace() {
                let outcome = raw::unary(&client.channel(), format!("/{service}/{method}").leak(), unknown.clone()).await;
                outcome.err().filter(|status| status.code() == tonic::Code::Internal).ok_or(format!("{method} was not refused"))?;
            }
        }
        Ok(())
    })
    .await?;
    Ok(())
}

async fn keys(site: &Site) -> Result<()> {
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let keys = site.scaled(KEYS);
    let all = || RangeRequest::prefix("key/");
    site.measure(&format!("{keys} puts, in Txns"), async |client| fill(client.channel(), keys, 1).await).await?;

    site.measure("Range of all", async |client| call(&client, RANGE, all()).await).await?;
    let sorted = RangeRequest { limit: 1, ..all().with_sort(SortTarget::Value, SortOrder::Ascend) };
    site.measure("Range of all, sorted by value", async |client| call(&client, RANGE, sorted).await).await?;
    site.measure("RangeStream of all", async |client| {
        Ok(anonymous(&client).kv().range_stream(all()).await?.into_inner().try_for_each(async |_| Ok(())).await?)
    })
    .await?;
    site.measure(&format!("{LISTERS} Ranges that are abandoned, and a page"), async |client| {
        join_all((0..LISTERS).map(|_| tokio::time::timeout(Duration::from_millis(200), call(&client, RANGE, all())))).await;
        call(&client, RANGE, RangeRequest { limit: 2000, ..all() }).await
    })
    .await?;

    // Each compare visits all keys, and eight million visits are the limit.
    let compare = Compare { range_end: all().range_end, ..Compare::exists("key/") };
    let compares = TxnRequest { compare: vec![compare; 8], ..TxnRequest::new() };
    let largest = TxnRequest::new().then(RangeRequest { limit: site.scaled(RESPONSE_BYTES / SMALL_PAIR_BYTES) as i64, ..all() });
    for (name, request) in [("8 compares of all", compares), ("the largest response", largest)] {
        let writing = request.clone().then(PutRequest::new("other", ""));
        site.measure(&format!("Txn with {name}"), async |client| call(&client, "/etcdserverpb.KV/Txn", request).await).await?;
        site.measure("the same with a put", async |client| call(&client, "/etcdserverpb.KV/Txn", writing).await).await?;
    }

    site.measure("Hash", async |client| call(&client, "/etcdserverpb.Maintenance/Hash", ()).await).await?;
    site.measure("HashKV", async |client| call(&client, "/etcdserverpb.Maintenance/HashKV", ()).await).await?;
    site.measure("Snapshot", snapshot).await?;
    site.measure("Defragment", async |client| call(&client, "/etcdserverpb.Maintenance/Defragment", ()).await).await?;

    let mut responses = watch(&site.leader().await, vec![WatchCreateRequest::prefix("key/")]).await?;
    site.measure("DeleteRange of all, watched", async |client| {
        call(&client, "/etcdserverpb.KV/DeleteRange", DeleteRangeRequest::prefix("key/")).await?;
        receive(&mut responses, keys).await
    })
    .await?;
    site.measure("Watch from the first revision, with prev_kv", async |client| {
        let replay = WatchCreateRequest { start_revision: 1, prev_kv: true, ..WatchCreateRequest::prefix("key/") };
        receive(&mut watch(&client, vec![replay]).await?, 2 * keys).await
    })
    .await?;
    site.measure("Compact, physical", async |client| {
        let revision = client.put("other", "").await?;
        call(&client, "/etcdserverpb.KV/Compact", CompactionRequest { revision, physical: true }).await
    })
    .await?;
    Ok(())
}

async fn values(site: &Site) -> Result<()> {
    let in_response = site.scaled(RESPONSE_BYTES / REQUEST_BYTES);
    let in_event = site.scaled(PREVIOUS_BYTES / REQUEST_BYTES);
    site.measure(&format!("{} Puts of the largest value", in_response + 2 * in_event), async |client| {
        let value = harness::build::blob(REQUEST_BYTES);
        for (prefix, count) in [("returned", in_response), ("whole", in_event), ("fragments", in_event)] {
            for number in 0..count {
                client.put(&format!("{prefix}/{number}"), value.clone()).await?;
            }
        }
        Ok(())
    })
    .await?;

    site.measure("Range of all", async |client| call(&client, "/etcdserverpb.KV/Range", RangeRequest::prefix("")).await).await?;
    let returning = DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::prefix("returned/") };
    let name = format!("DeleteRange of {in_response}, with prev_kv");
    site.measure(&name, async |client| call(&client, "/etcdserverpb.KV/DeleteRange", returning).await).await?;

    for (prefix, fragment) in [("whole", false), ("fragments", true)] {
        let create = WatchCreateRequest { prev_kv: true, fragment, ..WatchCreateRequest::prefix(prefix) };
        let mut responses = watch(&site.leader().await, vec![create]).await?;
        site.measure(&format!("DeleteRange of {in_event}, watched with prev_kv: {prefix}"), async |client| {
            call(&client, "/etcdserverpb.KV/DeleteRange", DeleteRangeRequest::prefix(prefix)).await?;
            receive(&mut responses, in_event).await
        })
        .await?;
    }
    Ok(())
}

async fn watches(site: &Site) -> Result<()> {
    let count = site.scaled(WATCHES);
    let mut opened = None;
    site.measure(&format!("Watch: {count} watches of one key"), async |client| {
        opened = Some(watch(&client, vec![WatchCreateRequest::key("key"); count]).await?);
        Ok(())
    })
    .await?;

    let mut responses = opened.ok_or("the watches were not created")?;
    site.measure("Put of that key", async |client| {
        client.put("key", "").await?;
        receive(&mut responses, count).await
    })
    .await?;
    site.measure("the end of their stream", async move |_| {
        drop(responses);
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    })
    .await?;
    Ok(())
}

async fn ranges(site: &Site) -> Result<()> {
    let count = site.scaled(WATCHES);
    let per_stream = count.div_ceil(WATCH_STREAMS);
    let range = |number: usize| WatchCreateRequest { range_end: format!("l{number}").into(), ..WatchCreateRequest::key("key") };
    let mut streams = Vec::new();
    site.measure(&format!("Watch: {count} ranges around one key, on {WATCH_STREAMS} streams"), async |client| {
        for first in (0..count).step_by(per_stream) {
            let numbers = first..count.min(first + per_stream);
            streams.push((numbers.len(), watch(&client, numbers.map(range).collect()).await?));
        }
        Ok(())
    })
    .await?;
    site.measure("Put of that key", async |client| {
        client.put("key", "").await?;
        try_join_all(streams.iter_mut().map(|(watches, responses)| receive(responses, *watches))).await
    })
    .await?;
    Ok(())
}

/// Grants the leases with the ids from 1 to `count`.
async fn grant(client: &Client, count: usize, ttl: i64) -> Result<()> {
    let user = anonymous(client);
    repeat(count, async |number| user.lease().lease_grant(LeaseGrantRequest { id: number as i64 + 1, ttl }).await).await
}

async fn attach(client: &Client, keys: usize, lease: i64) -> Result<()> {
    let user = anonymous(client);
    let put = |number| PutRequest { lease, ..PutRequest::new(harness::bench::key(number), "") }.into();
    repeat(keys.div_ceil(TXN_OPS), async |step| user.kv().txn(txn((step * TXN_OPS..keys).take(TXN_OPS).map(put))).await).await
}

async fn until_expired(client: &Client, id: i64) -> Result<()> {
    let mut lease = anonymous(client).lease();
    while lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await?.into_inner().ttl >= 0 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// A new leader starts the clocks of all leases at once.
async fn move_leader(site: &Site) -> Result<()> {
    let (leader, followers) = site.cluster.roles().await;
    let status = site.cluster[followers[0]].client().status().await?;
    let target_id = status.header.ok_or("a status has no header")?.member_id;
    call(site.cluster[leader].client(), "/etcdserverpb.Maintenance/MoveLeader", MoveLeaderRequest { target_id }).await
}

async fn leases(site: Site) -> Result<()> {
    let keys = site.scaled(KEYS);
    let count = site.scaled(LEASES);
    let granting = site.measure(&format!("LeaseGrant of {count}"), async |client| grant(&client, count, LONG_TTL).await).await?;
    site.measure("LeaseLeases", async |client| call(&client, "/etcdserverpb.Lease/LeaseLeases", ()).await).await?;
    site.measure("LeaseKeepAlive of all", async |client| {
        let requests = stream::iter((1..=count as i64).map(|id| LeaseKeepAliveRequest { id }));
        Ok(anonymous(&client).lease().lease_keep_alive(requests).await?.into_inner().try_for_each(async |_| Ok(())).await?)
    })
    .await?;
    site.measure("Snapshot with those leases", snapshot).await?;
    site.measure("MoveLeader with those leases", async |_| move_leader(&site).await).await?;

    let attaching = site.measure(&format!("{keys} puts with one lease"), async |client| attach(&client, keys, 1).await).await?;
    let with_keys = LeaseTimeToLiveRequest { id: 1, keys: true };
    site.measure("LeaseTimeToLive with its keys", async |client| call(&client, "/etcdserverpb.Lease/LeaseTimeToLive", with_keys).await)
        .await?;
    site.measure("LeaseRevoke", async |client| call(&client, "/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id: 1 }).await)
        .await?;

    // Now it is known how long a lease must live to outlast the setup.
    let scale = site.scale;
    drop(site);
    let site = Site::start(scale).await?;
    let outlasting = |setup: Duration| 2 * setup.as_secs() as i64 + 5;
    grant(&site.leader().await, 1, outlasting(attaching)).await?;
    attach(&site.leader().await, keys, 1).await?;
    site.measure(&format!("the expiry of a lease with {keys} keys"), async |client| until_expired(&client, 1).await).await?;

    grant(&site.leader().await, count, outlasting(granting)).await?;
    move_leader(&site).await?;
    site.measure(&format!("the expiry of {count} leases"), async |client| until_expired(&client, count as i64).await).await?;
    Ok(())
}

async fn users(site: &Site) -> Result<()> {
    let users = site.scaled(USERS);
    let permissions = site.scaled(PERMISSIONS);
    site.measure(&format!("RoleAdd, RoleGrantPermission of {permissions}, UserAdd and UserGrantRole of {users}"), async |client| {
        let admin = anonymous(&client);
        admin.add_role("shared").await?;
        repeat(permissions, async |number| admin.permit("shared", Type::Readwrite, &format!("{number}/"), &format!("{number}0")).await)
            .await?;
        repeat(users, async |number| admin.add_user(&format!("user{number}"), "").await).await?;
        repeat(users, async |number| admin.give(&format!("user{number}"), "shared").await).await
    })
    .await?;

    site.measure("RoleGrantPermission and RoleRevokePermission of that role", async |client| {
        anonymous(&client).permit("shared", Type::Read, "more", "").await?;
        Ok(anonymous(&client).forbid("shared", "more", "").await?)
    })
    .await?;
    site.measure("UserList, UserGet, RoleList, RoleGet, AuthStatus", async |client| {
        let mut auth = anonymous(&client).auth();
        auth.user_list(AuthUserListRequest {}).await?;
        auth.user_get(AuthUserGetRequest { name: "user0".into() }).await?;
        auth.role_list(AuthRoleListRequest {}).await?;
        auth.role_get(AuthRoleGetRequest { role: "shared".into() }).await?;
        Ok(auth.auth_status(AuthStatusRequest {}).await?)
    })
    .await?;

    let logins = site.scaled(LOGINS);
    site.measure(&format!("AuthEnable, {logins} Authenticate, UserChangePassword, AuthDisable"), async |client| {
        let root = anonymous(&client).enable(ROOT_PASSWORD).await?;
        let channel = client.channel();
        // A correct password would be checked only once.
        join_all((0..logins).map(async |number| User::log_in(&channel, "root", &number.to_string()).await)).await;
        root.change_password("user0", "password").await?;
        Ok(root.auth().auth_disable(AuthDisableRequest {}).await?)
    })
    .await?;
    site.measure("UserRevokeRole, UserDelete, RoleDelete", async |client| {
        let mut auth = anonymous(&client).auth();
        auth.user_revoke_role(AuthUserRevokeRoleRequest { name: "user0".into(), role: "shared".into() }).await?;
        auth.user_delete(AuthUserDeleteRequest { name: "user0".into() }).await?;
        Ok(auth.role_delete(AuthRoleDeleteRequest { role: "shared".into() }).await?)
    })
    .await?;
    Ok(())
}

async fn members(site: &Site) -> Result<()> {
    site.measure("Status, Alarm, MemberList, Downgrade", async |client| {
        client.status().await?;
        client.members().await?;
        call(&client, "/etcdserverpb.Maintenance/Alarm", ()).await?;
        call(&client, "/etcdserverpb.Maintenance/Downgrade", DowngradeRequest { version: "3.6".into(), ..Default::default() }).await
    })
    .await?;

    site.measure("MemberAdd, MemberUpdate, MemberPromote, MemberRemove of a learner", async |client| {
        let mut cluster = anonymous(&client).cluster();
        let [added, updated] = [(); 2].map(|()| vec![format!("http://{}", harness::free_addresses(1)[0])]);
        let response = cluster.member_add(MemberAddRequest { peer_urls: added, is_learner: true }).await?.into_inner();
        let id = response.member.ok_or("no member was added")?.id;
        cluster.member_update(MemberUpdateRequest { id, peer_urls: updated }).await?;
        cluster.member_promote(MemberPromoteRequest { id }).await.err().ok_or("a learner that has never run was promoted")?;
        Ok(cluster.member_remove(MemberRemoveRequest { id }).await?)
    })
    .await?;
    Ok(())
}

async fn locks(site: &Site) -> Result<()> {
    let waiters = site.scaled(LOCK_WAITERS);
    grant(&site.leader().await, waiters, LONG_TTL).await?;
    site.measure(&format!("Lock and Unlock by {waiters} waiters"), async |client| {
        let turns = (1..=waiters as i64).map(async |lease| {
            let mut lock = anonymous(&client).lock();
            let key = lock.lock(LockRequest { name: "lock".into(), lease }).await?.into_inner().key;
            lock.unlock(UnlockRequest { key }).await
        });
        Ok(try_join_all(turns).await?)
    })
    .await?;

    site.measure("Campaign, Proclaim, Leader, Observe and Resign with a value of 1 MB", async |client| {
        let mut election = anonymous(&client).election();
        let name = Bytes::from("election");
        let value = harness::build::blob(site.scaled(1_000_000));
        let leader = election.campaign(CampaignRequest { name: name.clone(), lease: 1, value: value.clone() }).await?.into_inner().leader;
        election.proclaim(ProclaimRequest { leader: leader.clone(), value }).await?;
        election.leader(LeaderRequest { name: name.clone() }).await?;
        election.observe(LeaderRequest { name }).await?.into_inner().message().await?;
        Ok(election.resign(ResignRequest { leader }).await?)
    })
    .await?;
    Ok(())
}
