//! Each command acts on the right data of a directory, or names the command that does.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use super::*;

#[tokio::test]
async fn directory_of_a_node_is_never_taken_for_a_members() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let node = &node_variables(1, 1)[0];
    let mut process = start(dir, node, "embed");
    let before = status_with(dir, node, None).await;
    let backup = succeeds(dir, &[], "backup save backups --data-dir n0");
    process.terminate();
    process.wait();

    assert_fails(run(dir, node, &format!("restore {backup} --data-dir n0")), 1, "`quorate restore FILE --node`");
    assert_fails(run(dir, node, &format!("restore {backup} --data-dir n0/server")), 2, "`quorate restore FILE --node`");
    let member = "--data-dir n0 --listen-client-urls=http://127.0.0.1:0 --listen-peer-urls=http://127.0.0.1:0";
    assert_fails(run(dir, &[], member), 1, "`quorate embed`");
    assert_fails(run(dir, &[], "export n0"), 1, "`etcdctl snapshot save`");
    assert_fails(run(dir, &[], "import n0 --data-dir other"), 2, "`quorate embed`");
    assert!(!dir.join("n0/member").exists());
    assert_contains(&succeeds(dir, &[], "log --data-dir n0"), "membership voters");
    assert_contains(&succeeds(dir, &[], "inspect n0"), "recoverable");

    // The commands that the refusals name have their effect.
    succeeds(dir, node, &format!("restore {backup} --node"));
    let _process = start(dir, node, "embed");
    assert_ne!(status_with(dir, node, None).await["clusterId"], before["clusterId"]);

    // A member's directory is refused in the same way.
    succeeds(dir, &[], &format!("restore {backup} --data-dir member"));
    let mut other = node_variables(1, 1).remove(0);
    other.push(("KV_DATA_DIR", "member".into()));
    assert_fails(run(dir, &other, "embed"), 1, "`quorate --data-dir DIR`");
    assert_fails(run(dir, &[], "status --data-dir member"), 2, "--endpoints");

    // Earlier releases have created members beside nodes.
    fs::copy(dir.join("n0/kv-state.json"), dir.join("member/kv-state.json")).unwrap();
    let (code, _, stderr) = run(dir, &[], "log --data-dir member");
    assert_eq!(code, 0, "{stderr}");
    assert_contains(&stderr, "quorate: warning: the directory also holds an embedded node");
}

#[test]
fn directories_without_a_log_are_explained() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    for name in ["empty", "client", "etcd/member/snap", "etcd/member/wal"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    fs::write(dir.join("client/kv-state.json"), "").unwrap();
    fs::write(dir.join("etcd/member/snap/db"), "").unwrap();

    for (name, message) in [("empty", "not the data directory of a server"), ("client", "a client node"), ("etcd", "`quorate import`")] {
        assert_fails(run(dir, &[], &format!("log --data-dir {name}")), 1, message);
        assert_fails(run(dir, &[], &format!("inspect {name}")), 1, message);
    }
    assert_fails(run(dir, &[], "export missing"), 1, "does not exist");

    let mut node = node_variables(1, 1).remove(0);
    node.push(("KV_DATA_DIR", "etcd".into()));
    assert_fails(run(dir, &node, "embed"), 1, "`quorate import DIR --node`");
    assert_fails(run(dir, &[("KV_DATA_DIR", "empty".into())], "node list"), 2, "set JOIN");
}

#[test]
#[ignore = "needs root for running as another user"]
fn directory_of_another_user_is_not_reported_as_empty() {
    const USER: u32 = 61234;

    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    for name in ["store/member", "node/server/member"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    fs::write(dir.join("node/kv-state.json"), "").unwrap();
    // The user may have no access to the build directory.
    harness::run(Command::new("cp").arg(env!("CARGO_BIN_EXE_quorate")).arg(dir));
    for (name, mode) in [("", 0o755), ("quorate", 0o755), ("node", 0o755), ("node/server", 0o700), ("store", 0o700)] {
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).unwrap();
    }
    let run = |line: &str| outcome(Command::new(dir.join("quorate")).env_clear().current_dir(dir).uid(USER).args(line.split_whitespace()));

    let start = "--data-dir store --listen-client-urls=http://127.0.0.1:0 --listen-peer-urls=http://127.0.0.1:0";
    for line in ["inspect store", "log --data-dir store", "export store", start] {
        assert_fails(run(line), 1, &format!("store belongs to user 0, and this process runs as user {USER}"));
    }
    assert_fails(run("inspect node"), 1, "node/server belongs to user 0");
    assert_fails(run("import --check store"), 2, "Permission denied");
}
