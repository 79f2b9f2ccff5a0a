//! Wall clock jumps: leases, elections and tokens keep working, or fail with a clear error.

use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::build::put;
use harness::users::User;
use harness::{Cluster, Member, until};

use crate::field::leases::{LEASE, open_session};
use crate::field::quorate;

/// The path of libfaketime, which shifts the wall clock of one process.
fn faketime() -> PathBuf {
    let path = PathBuf::from(format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH));
    assert!(path.exists(), "install libfaketime: {} is missing", path.display());
    path
}

/// Starts a member whose clock is shifted by the offset in the returned file.
fn spawn_with_clock(member: &mut Member, library: &Path, flags: &[&str]) -> PathBuf {
    let clock = member.data_dir().with_extension("clock");
    harness::certificates::replace(&clock, "+0");
    member.variables = vec![("LD_PRELOAD", library.into()), ("FAKETIME_TIMESTAMP_FILE", clock.clone().into())];
    member.variables.extend(["FAKETIME_NO_CACHE", "FAKETIME_DONT_FAKE_MONOTONIC"].map(|name| (name, "1".into())));
    member.spawn_with(flags);
    clock
}

/// For each clock drift warning about member `id` in the log, the number of hours by which that member's clock was ahead.
fn drifts(log: &str, id: u64) -> Vec<i32> {
    let id = format!("{id:x}");
    let warnings = log.lines().filter(|line| line.contains("prober found high clock drift") && line.contains(&id));
    let seconds = warnings.filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok()?["seconds_ahead"].as_f64());
    seconds.map(|seconds| (seconds / 3600.0).round() as i32).collect()
}

#[tokio::test]
#[ignore = "needs libfaketime"]
async fn clock_jump_expires_no_lease_and_causes_no_election() {
    let library = faketime();
    let mut trio = Cluster::builder(quorate().program()).build();
    // The election timeout is long enough that a busy machine does not cause an election either.
    let clocks = [0, 1, 2].map(|at| spawn_with_clock(&mut trio[at], &library, &["--election-timeout=10000"]));
    trio.until_serving().await;
    trio.until_published().await;
    open_session(&trio, 600).await;
    let leader = trio.leader_among(&[0, 1, 2]).await;
    let term = async || trio[leader].clients().await.kv.put(put("a", "")).await.unwrap().into_inner().header.unwrap().raft_term;
    let before = term().await;
    assert!(trio.iter().all(|member| !member.log().contains("clock drift")));
    for jumping in [&[leader][..], &[(leader + 1) % 3], &[0, 1, 2]] {
        for hours in [1, -1, 0] {
            jumping.iter().for_each(|at| harness::certificates::replace(&clocks[*at], &format!("{hours:+}h")));
            tokio::time::sleep(Duration::from_millis(500)).await;
            // A backup carries the member's timestamp, and so shows that the clock has jumped.
            let client =
                quorate::Client::remote(vec![trio[jumping[0]].url().parse::<quorate::Url>().unwrap()], Default::default()).unwrap();
            let mut backup = Vec::new();
            client.backup_to(&mut backup).await.unwrap();
            let theirs =
                quorate::internals::snapshot::Decoder::new(&backup[..], std::path::Path::new("a backup")).unwrap().header().created_unix_s;
            assert_eq!(((theirs as f64 - std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()) / 3600.0).round() as i32, hours);
            // Neither side knows whose clock is wrong, so both warn.
            if jumping.len() == 1 && hours != 0 {
                let (at, other) = (jumping[0], (jumping[0] + 1) % 3);
                for (observer, observed, ahead) in [(other, at, hours), (at, other, -hours)] {
                    let (id, _) = trio[observed].ids().await;
                    until("a warning", async || drifts(&trio[observer].log(), id).contains(&ahead)).await;
                }
            }
            let left = client.lease_time_to_live(LEASE).await.unwrap().expect("the lease is there").remaining;
            assert!((1..=620).contains(&left) && term().await == before, "{hours:+}h at {jumping:?}: {left} s left");
        }
    }
}

/// A simple token uses the monotonic clock. A JWT contains wall-clock time, so after a jump it is rejected with the error that makes
/// clients log in again.
#[tokio::test]
#[ignore = "needs libfaketime"]
async fn clock_jump_expires_jwts_but_not_simple_tokens() {
    let library = faketime();
    for is_jwt in [false, true] {
        let mut member = Member::new(quorate(), &[]);
        let key = member.scratch().join("token.key");
        std::fs::write(&key, [b'k'; 64]).unwrap();
        let kind = if is_jwt { format!("jwt,sign-method=HS256,priv-key={},ttl=30m", key.display()) } else { "simple".into() };
        let flags = [&format!("--auth-token={kind}"), "--auth-token-ttl=1800", "--bcrypt-cost=4"];
        let clock = spawn_with_clock(&mut member, &library, &flags);
        member.until_serving().await;
        let channel = member.clients().await.channel;
        let root = User::nobody(&channel).enable("root").await.unwrap();
        let write = async |user: &User| user.put("a", "").await.map(drop).map_err(|status| status.message().to_owned());
        for hours in [-1, 1] {
            harness::certificates::replace(&clock, &format!("{hours:+}h"));
            let expected = if is_jwt && hours > 0 { Err("etcdserver: invalid auth token".to_owned()) } else { Ok(()) };
            assert_eq!(write(&root).await, expected, "{kind} at {hours:+}h");
            assert_eq!(write(&User::log_in(&channel, "root", "root").await.unwrap()).await, Ok(()), "a new {kind} at {hours:+}h");
        }
    }
}
