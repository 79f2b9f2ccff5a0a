//! Moves a member's data to another member through a snapshot, and compares the contents of members.

use std::path::Path;
use std::process::Command;

use crate::pb::auth_client::AuthClient;
use crate::pb::*;
use crate::{Clients, Kind, Member, Reference};

pub fn run(program: &Path, args: &[&str]) -> String {
    // On a busy machine a login takes longer than etcdctl's default timeout of two seconds.
    let timeouts = [("ETCDCTL_DIAL_TIMEOUT", "60s"), ("ETCDCTL_COMMAND_TIMEOUT", "60s")];
    crate::run(Command::new(program).args(args).envs(timeouts))
}

/// Everything that can be read from a member, except its own IDs.
pub async fn content(member: &Member) -> Vec<String> {
    content_at(&member.url()).await
}

/// As [`content`], for the member at a URL.
pub async fn content_at(url: &str) -> Vec<String> {
    let Clients { mut kv, mut lease, mut maintenance, channel, .. } = Clients::connect(url).await;
    let all = |revision| RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() };
    let newest = kv.range(all(0)).await.unwrap().into_inner().header.unwrap().revision;
    let mut content = Vec::new();
    for revision in 1..=newest {
        match kv.range(all(revision)).await {
            Ok(answer) => {
                // Use checksums: formatting the values would dominate the run time.
                let pairs =
                    answer.get_ref().kvs.iter().map(crate::pb::kv).map(|pair| {
                        (crc32c::crc32c(&pair.value), pair.key, pair.create_revision, pair.mod_revision, pair.version, pair.lease)
                    });
                content.push(format!("at {revision}: {:?}", pairs.collect::<Vec<_>>()));
            }
            // Skip the hash, because members still return a hash for a compacted revision if that revision was the target of a compaction.
            Err(refused) => {
                content.push(format!("at {revision}: {}", refused.message()));
                continue;
            }
        }
        // Also skip the hash at the compaction revision itself, where a member that ran the compaction returns the hash from before the
        // compaction.
        if revision == 1 || !content[content.len() - 2].contains("has been compacted") {
            let hash = maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner();
            content.push(format!("hash at {revision}: {}, compacted to {}", hash.hash, hash.compact_revision));
        }
    }
    let mut leases: Vec<i64> =
        lease.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases.iter().map(|it| it.id).collect();
    leases.sort_unstable();
    for id in leases {
        let mut found = lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner();
        found.keys.sort();
        content.push(format!("lease {id}: {} s, {:?}", found.granted_ttl, found.keys));
    }
    content.push(format!("alarms: {:?}", maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms));
    let mut auth = AuthClient::new(channel);
    for name in auth.user_list(AuthUserListRequest {}).await.unwrap().into_inner().users {
        let roles = auth.user_get(AuthUserGetRequest { name: name.clone() }).await.unwrap().into_inner().roles;
        content.push(format!("user {name}: {roles:?}"));
    }
    for role in auth.role_list(AuthRoleListRequest {}).await.unwrap().into_inner().roles {
        let permissions = auth.role_get(AuthRoleGetRequest { role: role.clone() }).await.unwrap().into_inner().perm;
        content.push(format!("role {role}: {permissions:?}"));
    }
    content
}

/// Starts a member of the given kind from a snapshot of `from`. Also checks that etcdutl can read the file.
pub async fn moved(reference: &Reference, from: &Member, into: Kind) -> Member {
    let file = from.scratch().join("snapshot.db");
    let path = file.to_str().unwrap();
    run(&reference.etcdctl, &["--endpoints", &from.url(), "snapshot", "save", path]);
    let status: serde_json::Value = serde_json::from_str(&run(&reference.etcdutl, &["snapshot", "status", path, "-w", "json"])).unwrap();
    let mut to = Member::new(into, &[]);
    let identity = to.identity();
    let args: Vec<&str> = identity.iter().map(String::as_str).chain([path]).collect();
    if to.kind.is_etcd() {
        run(&reference.etcdutl, &[&["snapshot", "restore"], &args[..]].concat());
    } else {
        let output = run(to.kind.program(), &[&["restore", "--bump-revision", "0"], &args[..]].concat());
        let keys = from.clients().await.kv.range(crate::build::everything()).await.unwrap().into_inner().count;
        assert!(output.contains(&format!("with {keys} keys")), "{keys} keys: {output}");
    }
    to.launch().await;
    let answer = to.clients().await.kv.range(RangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    // An empty history has no revision yet.
    let revision = status["revision"].as_i64().unwrap().max(1);
    assert_eq!(revision, answer.into_inner().header.unwrap().revision, "{status}");
    to
}

pub fn compare(seed: u64, what: &str, expected: &[String], found: &[String]) {
    for (expected, found) in expected.iter().zip(found) {
        assert!(expected == found, "seed {seed}, {what}\nbefore: {expected:.3000}\nafter:  {found:.3000}");
    }
    assert_eq!(expected.len(), found.len(), "seed {seed}, {what}");
}
