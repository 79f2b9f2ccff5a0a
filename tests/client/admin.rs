//! Administration, through an in-process and a remote client.

use quorate::client::Secret;
use quorate::proto::authpb::{Permission, permission};
use quorate::testing::{TestCluster, TestOptions};
use quorate::{ApplyError, Client, Error, ErrorKind, Server};

use crate::{login, remote, start_member, url, with_client_port, within};

/// Adds a user with one role that has `permissions`. `name` is used as the user name, the password and the role name.
pub async fn add_user(client: &Client, name: &str, permissions: impl IntoIterator<Item = Permission>) {
    client.user_add(name, Some(&Secret::new(name))).await.unwrap();
    client.role_add(name).await.unwrap();
    client.user_grant_role(name, name).await.unwrap();
    for permission in permissions {
        client.role_grant_permission(name, permission).await.unwrap();
    }
}

/// Starts a test cluster with authentication enabled and the user `alice`. Also returns a client of that user.
pub async fn cluster_with_alice(permissions: impl IntoIterator<Item = Permission>) -> (TestCluster, Client) {
    let mut options = TestOptions::default();
    options.root_password = Some(Secret::new("secret"));
    let cluster = TestCluster::start_with(options).await.unwrap();
    add_user(cluster.client(), "alice", permissions).await;
    let alice = login(cluster.endpoints().to_vec(), "alice");
    (cluster, alice)
}

/// Checks user and role management. `root` and `alice` must act as the users of those names once authentication is enabled.
pub async fn check_users(root: &Client, alice: &Client) {
    let volumes = Permission::prefix("volumes/").with_access(permission::Type::Readwrite);
    add_user(root, "root", []).await;
    add_user(root, "alice", [volumes.clone()]).await;
    assert!(!root.is_auth_enabled().await.unwrap());
    root.auth_enable().await.unwrap();
    assert!(root.is_auth_enabled().await.unwrap());
    assert_eq!(root.user_list().await.unwrap(), ["alice", "root"]);
    assert_eq!(root.role_list().await.unwrap(), ["alice", "root"]);
    assert_eq!(root.user_roles("alice").await.unwrap(), ["alice"]);
    assert_eq!(root.role_permissions("alice").await.unwrap(), std::slice::from_ref(&volumes));
    alice.key("volumes/a").put("1").await.unwrap();
    assert_eq!(alice.role_add("more").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(alice.member_remove(7).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    root.role_revoke_permission("alice", volumes).await.unwrap();
    assert_eq!(alice.key("volumes/a").get().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    root.user_change_password("alice", &Secret::new("new")).await.unwrap();
    root.user_revoke_role("alice", "alice").await.unwrap();
    root.role_delete("alice").await.unwrap();
    root.user_delete("alice").await.unwrap();
    assert!(matches!(root.user_roles("alice").await, Err(Error::Apply(ApplyError::UserNotFound))));
    root.auth_disable().await.unwrap();
}

#[tokio::test]
async fn users_and_roles_are_managed_in_process_and_remotely() {
    for is_remote in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = with_client_port(dir.path());
        config.bcrypt_cost = 4;
        let server = Server::start(config).await.unwrap();
        let user = |name| login(url(server.client_addrs()[0]), name);
        let (root, alice) =
            if is_remote { (user("root"), user("alice")) } else { (server.client(), server.client().as_user("alice").unwrap()) };
        check_users(&root, &alice).await;
        server.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn watch_of_a_user_in_the_host_ends_with_its_permission() {
    let (_dir, server) = start_member(with_client_port).await;
    let (host, volumes) = (server.client(), Permission::prefix("volumes/"));
    add_user(&host, "root", []).await;
    add_user(&host, "alice", [volumes.clone()]).await;
    host.auth_enable().await.unwrap();
    let mut watchers = [host.as_user("alice").unwrap(), host.clone()].map(|client| client.key("volumes/a").watch().unwrap());
    for watcher in &mut watchers {
        within(watcher.started()).await.unwrap();
    }

    host.role_revoke_permission("alice", volumes).await.unwrap();
    host.key("volumes/a").put("1").await.unwrap();
    assert_eq!(within(watchers[0].next()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert!(within(watchers[1].next()).await.unwrap().is_some());
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn members_and_leadership_are_managed() {
    let cluster = TestCluster::start(3).await.unwrap();
    let client = remote(cluster.endpoints());
    for member in client.member_list().await.unwrap() {
        client.move_leader(member.id).await.unwrap();
        // The client may ask a member that has voted for the new leader, and has not heard from it yet.
        let leader = harness::until_some("the member knows a leader", async || client.leader().await.unwrap()).await;
        assert_eq!(leader, member);
    }
    let [first, second] = harness::free_addresses(2).try_into().map(|addresses: [_; 2]| addresses.map(url)).unwrap();
    let add = async || client.member_add_learner(std::slice::from_ref(&first)).await;
    let learner = harness::eventually("the members have been connected for long enough", crate::TIMEOUT, add).await;
    assert!(learner.is_learner && learner.peer_urls == [first.to_string()]);
    assert!(matches!(client.member_promote(learner.id).await, Err(Error::Apply(ApplyError::LearnerNotReady))));
    client.member_update(learner.id, std::slice::from_ref(&second)).await.unwrap();
    assert!(client.member_list().await.unwrap().iter().any(|member| member.peer_urls == [second.to_string()]));
    client.member_remove(learner.id).await.unwrap();
    assert_eq!(client.member_list().await.unwrap().len(), 3);
}
