//! `quorate usage`, `quorate top`, and the warning about slow requests.

use harness::{Kind, Member, TIMEOUT};
use quorate::Client;
use quorate::client::{RemoteOptions, Secret};
use quorate::proto::authpb::Permission;
use quorate::proto::authpb::permission::Type;

use super::*;

mod slow_requests;
mod top;
mod usage;

/// The password of all users.
const PASSWORD: &str = "open-sesame";

async fn single_member(flags: &[&str]) -> Member {
    Member::start(Kind::of(env!("CARGO_BIN_EXE_quorate")), flags).await
}

/// An empty `user` does not log in.
fn client_of(url: &str, user: &str) -> Client {
    let options = RemoteOptions::default().with_request_timeout(TIMEOUT);
    Client::remote(url, if user.is_empty() { options } else { options.with_user(user, PASSWORD) }).unwrap()
}

/// Enables authentication, with `root` and with users who may read and write `/app/`.
async fn add_users(client: &Client, users: &[&str]) {
    for (role, users) in [("root", &["root"][..]), ("app", users)] {
        client.role_add(role).await.unwrap();
        for user in users {
            client.user_add(user, Some(&Secret::new(PASSWORD))).await.unwrap();
            client.user_grant_role(user, role).await.unwrap();
        }
    }
    client.role_grant_permission("app", Permission::prefix("/app/").with_access(Type::Readwrite)).await.unwrap();
    client.auth_enable().await.unwrap();
}

fn run_as(url: &str, user: &str, line: &str) -> Outcome {
    let login = if user.is_empty() { String::new() } else { format!("{user}:{PASSWORD}") };
    run(Path::new("."), &[("ETCDCTL_ENDPOINTS", url.into()), ("ETCDCTL_USER", login)], line)
}

/// The JSON output of a command that must succeed.
fn report(url: &str, user: &str, line: &str) -> Value {
    let (_, stdout, stderr) = run_as(url, user, &format!("{line} --json"));
    serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{line}: {stdout}{stderr}"))
}

fn rows(table: &Value) -> &[Value] {
    table.as_array().unwrap()
}

#[tokio::test]
async fn commands_pass_over_a_stranger_among_the_endpoints() {
    let cluster = harness::Cluster::builder(harness::binary()).start().await;
    let stranger = single_member(&[]).await;
    client_of(&cluster[0].url(), "").key("ours").put("value").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let with_members = |count: usize| {
        let urls: Vec<_> = std::iter::once(&stranger).chain(cluster.iter().take(count)).map(Member::url).collect();
        format!("--endpoints={}", urls.join(","))
    };

    let saved = succeeds(dir.path(), &[], &format!("backup save {} backups", with_members(2)));
    assert!(!saved.contains("-r1.backup"), "the empty stranger was saved as {saved}");
    for (command, expected) in [("backup save backups", 1), ("usage", 2)] {
        let (code, _, stderr) = run(dir.path(), &[], &format!("{command} {}", with_members(1)));
        assert_eq!(code, expected, "{command}");
        assert_contains(&stderr, "name the members of one cluster");
    }

    let (_, stdout, stderr) = run(dir.path(), &[], &format!("usage {}", with_members(2)));
    assert_contains(&(stdout + &stderr), &format!("{}: it belongs to another cluster", stranger.url()));
}
