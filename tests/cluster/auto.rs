//! Processes with `--initial-cluster-state=auto`, a root password or a backup store, and the command `quorate cluster`.

mod access;
mod divergence;
mod maintenance;
mod peer_key;

use std::fs;
use std::process::Command;

use harness::certificates::Ca;
use harness::users::User;
use harness::{Cluster, Kind, Member, TIMEOUT, eventually, http1, outcome, until, until_logged};

const PASSWORD: &str = "open sesame";

/// Members that have not been started.
fn cluster(size: usize) -> Cluster {
    let builder = Cluster::builder(Kind::subject().program()).size(size);
    builder.flag("--initial-cluster-state=auto").flag("--bcrypt-cost=4").flag("--unsafe-no-fsync").build()
}

pub fn list(members: &[Member]) -> String {
    let entries: Vec<_> = members.iter().map(|member| format!("{}={}", member.name, member.peer_url())).collect();
    format!("--initial-cluster={}", entries.join(","))
}

fn command(args: &[&str]) -> (i32, String) {
    let (code, output, errors) = outcome(Command::new(Kind::subject().program()).arg("cluster").args(args));
    (code, output + &errors)
}

pub fn wipe(member: &mut Member) {
    member.kill();
    fs::remove_dir_all(member.data_dir()).unwrap();
}

pub fn get(member: &Member, path: &str) -> Option<http1::Response> {
    http1::request(member.client().address(), &http1::get(path), "").ok()
}

pub async fn until_ready(members: &[Member]) {
    for member in members {
        until(&format!("{} is ready", member.name), async || get(member, "/readyz").is_some_and(|response| response.status == 200)).await;
    }
}

/// Waits until a member is live, is not ready for this reason, and serves no client.
pub async fn until_waiting(member: &Member, reason: &str) {
    eventually(&format!("{} waits: {reason}", member.name), TIMEOUT, async || match get(member, "/readyz") {
        Some(response) if response.status == 503 && response.body.contains(reason) => Ok(()),
        other => Err(other.map(|response| response.body).unwrap_or_default()),
    })
    .await;
    assert_eq!(get(member, "/livez").unwrap().status, 200);
    assert!(member.client().reconnect().get_serializable("key").await.is_err());
}

pub async fn put(member: &Member, value: &'static str) -> i64 {
    eventually("a put", TIMEOUT, async || member.client().reconnect().put("key", value).await).await
}

async fn start_with_key(members: &mut [Member]) {
    members.iter_mut().for_each(Member::spawn);
    until_ready(members).await;
    put(&members[0], "kept").await;
}

/// Checks that exactly these members form the cluster, and that each has the key as soon as it is ready.
async fn assert_cluster(members: &[Member]) {
    until_ready(members).await;
    for member in members {
        assert_eq!(member.client().reconnect().get_serializable("key").await.unwrap().0.unwrap(), "kept");
    }
    until("the member list is complete", async || {
        members[0].client().reconnect().members().await.is_ok_and(|all| all.len() == members.len())
    })
    .await;
}

fn has_data_aside(member: &Member) -> bool {
    fs::read_dir(member.data_dir()).unwrap().any(|entry| entry.unwrap().path().join("member/identity").exists())
}

async fn root(member: &Member) -> User {
    eventually("a login", TIMEOUT, async || User::log_in(&member.client().reconnect().channel(), "root", PASSWORD).await).await
}

#[tokio::test]
async fn bootstrap_waits_for_all_and_a_wiped_member_retakes_its_place() {
    let mut cluster = cluster(3);
    cluster[..2].iter_mut().for_each(Member::spawn);
    until_waiting(&cluster[0], "m2 does not answer").await;
    until_waiting(&cluster[1], "m2 does not answer").await;
    assert!(cluster[1].stop().await.success());
    start_with_key(&mut cluster[1..]).await;
    assert_cluster(&cluster).await;

    let (former, _) = cluster[0].ids().await;
    wipe(&mut cluster[0]);
    cluster[0].spawn();
    assert_cluster(&cluster).await;
    assert_ne!(cluster[0].ids().await.0, former);

    // The new member votes.
    cluster[1].kill();
    put(&cluster[0], "changed").await;
}

#[tokio::test]
async fn second_process_does_not_displace_a_live_member() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    let (id, _) = cluster[2].ids().await;

    let [name, _, members, peer_url] = cluster[2].identity();
    let mut twin = Member::new(Kind::subject(), &[&name, &members, &peer_url, "--initial-cluster-state=auto"]);
    twin.spawn();
    until_waiting(&twin, "another process is running").await;

    // A silent member keeps its place too, because the twin does not answer at its URL.
    cluster[2].kill();
    until_waiting(&twin, "the leader cannot reach this member").await;
    cluster[2].spawn();
    assert_cluster(&cluster).await;
    assert_eq!(cluster[2].ids().await.0, id);
}

#[tokio::test]
async fn status_gives_the_reason_of_a_waiting_member() {
    let mut cluster = cluster(3);
    cluster[0].spawn();
    until_waiting(&cluster[0], "does not answer").await;

    let endpoint = cluster[0].client().address().to_string();
    let (code, output, errors) = outcome(Command::new(Kind::subject().program()).args(["status", "--endpoints", &endpoint]));
    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(code != 0 && words.contains("Member m0 is waiting") && words.contains("m2 does not answer"), "{output}{errors}");
}

#[tokio::test]
async fn cluster_grows_and_shrinks_over_old_data() {
    let mut cluster = cluster(5);
    let mut size = 0;
    for next in [1, 3, 5, 3, 1, 3] {
        let listed = list(&cluster[..next]);
        if size > 0 {
            let (code, output) = command(&["shrink", &listed]);
            assert_eq!(code, 0, "{output}");
        }
        for leaving in next..size {
            assert!(cluster[leaving].wait().await.success());
            cluster[leaving].spawn();
            until_waiting(&cluster[leaving], "`quorate cluster shrink` has excluded this member").await;
            cluster[leaving].kill();
        }
        for joining in size..next {
            cluster[joining].add_flag(&listed);
            cluster[joining].spawn();
        }

        if size == 0 {
            put(&cluster[0], "kept").await;
        }
        size = next;
        assert_cluster(&cluster[..size]).await;
    }
    assert!(has_data_aside(&cluster[1]));

    for member in &cluster[..3] {
        let is_named = async || member.client().reconnect().members().await.is_ok_and(|all| all.iter().any(|listed| listed.name == "m2"));
        until("the new member has published its name", is_named).await;
    }
    let mistyped = list(&cluster[..3]).replace(cluster[2].peer_url(), cluster[4].peer_url());
    let (code, output) = command(&["shrink", &mistyped]);
    assert_eq!(code, 1);
    assert!(output.contains("m2 is a member at"), "{output}");
    assert_cluster(&cluster[..3]).await;
}

#[tokio::test]
async fn lost_quorum_waits_for_one_command_and_old_members_rejoin() {
    let mut cluster = cluster(3);
    let listed = list(&cluster);
    start_with_key(&mut cluster).await;
    let revision = put(&cluster[2], "kept").await;
    assert_cluster(&cluster).await;
    let (code, output) = command(&["recover", "--yes", &listed]);
    assert_eq!(code, 1);
    assert!(output.contains("a majority of its members answers"), "{output}");

    cluster[1].kill();
    wipe(&mut cluster[0]);
    cluster[0].spawn();
    until_waiting(&cluster[0], "quorate cluster recover").await;
    let (code, output) = command(&["recover", &listed]);
    assert_eq!(code, 1);
    assert!(output.contains("m2, up to log entry"), "{output}");

    let (code, output) = command(&["recover", "--yes", &listed]);
    assert_eq!(code, 0, "{output}");
    cluster[1].spawn();
    assert_cluster(&cluster).await;
    assert!(has_data_aside(&cluster[1]));
    assert!(put(&cluster[1], "changed").await > revision + 1_000_000);
}

#[tokio::test]
async fn second_recovery_starts_above_the_revisions_that_only_the_store_knows() {
    let mut cluster = cluster(3);
    let listed = list(&cluster);
    let store = cluster.path("backups");
    start_with_key(&mut cluster).await;
    assert_cluster(&cluster).await;
    cluster.iter_mut().for_each(Member::kill);

    // The store has nothing of the original cluster, so each recovery uses its survivor's own data.
    let mut highest = 0;
    for survivor in &mut cluster[..2] {
        survivor.spawn_with(&[&format!("--backup-store={}", store.display()), "--backup-continuous=100ms"]);
        eventually("the recovery", TIMEOUT, async || match command(&["recover", "--yes", &listed]) {
            (0, _) => Ok(()),
            (_, output) => Err(output),
        })
        .await;

        let revision = put(survivor, "changed").await;
        assert!(revision > highest + 1_000_000, "{revision} follows {highest}");
        highest = revision;

        let saved = format!("\nquorate_backup_saved_revision {revision}\n");
        until("the put is saved", async || get(survivor, "/metrics").is_some_and(|metrics| metrics.body.contains(&saved))).await;
        wipe(survivor);
    }
}

#[tokio::test]
async fn late_disks_end_the_wait() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    cluster.iter_mut().for_each(Member::kill);
    for member in &mut cluster[..2] {
        fs::rename(member.data_dir(), member.data_dir().with_extension("late")).unwrap();
        member.spawn();
        until_waiting(member, "m2 does not answer").await;
    }

    for member in &cluster[..2] {
        let dir = member.data_dir();
        member.process().while_paused(|| fs::remove_dir_all(dir).and_then(|()| fs::rename(dir.with_extension("late"), dir))).unwrap();
    }
    until_ready(&cluster[..2]).await;
    cluster[2].spawn();
    assert_cluster(&cluster).await;
}

#[tokio::test]
async fn only_trusted_peers_may_join() {
    let mut cluster = cluster(2);
    let urls = cluster.iter().map(|member| member.peer_url().replace("http:", "https:")).collect();
    cluster.advertise(urls);
    let ca = Ca::new("peers");
    let ca_file = cluster.path("ca.pem");
    fs::write(&ca_file, &ca.pem).unwrap();

    let alone = list(&cluster[..1]);
    cluster[0].add_flag(alone);
    let certify = |member: &mut Member, ca: &Ca| {
        let (cert, key) = ca.sign(&member.name, &["127.0.0.1"]).write(member.scratch(), &member.name);
        for (flag, file) in [("cert", &cert), ("key", &key), ("trusted-ca", &ca_file)] {
            member.add_flag(format!("--peer-{flag}-file={}", file.display()));
        }
        member.add_flag(format!("--listen-peer-urls={}", member.peer_url()));
    };
    certify(&mut cluster[0], &ca);
    start_with_key(&mut cluster[..1]).await;

    certify(&mut cluster[1], &Ca::new("strangers"));
    cluster[1].spawn();
    until_waiting(&cluster[1], "m0 does not answer").await;
    assert_cluster(&cluster[..1]).await;

    cluster[1].kill();
    certify(&mut cluster[1], &ca);
    cluster[1].spawn();
    assert_cluster(&cluster).await;

    let flags = cluster[0].flags();
    let flags = flags.iter().map(String::as_str).filter(|flag| flag.starts_with("--peer-") || flag.starts_with("--initial-cluster="));
    let (code, output) = command(&["shrink"].into_iter().chain(flags).collect::<Vec<_>>());
    assert_eq!((code, output.trim()), (0, "the members are now m0"));
}

#[tokio::test]
async fn new_cluster_serves_no_client_before_it_has_its_root_password() {
    let mut cluster = cluster(3);
    let file = cluster.path("password");
    fs::write(&file, format!("\u{feff}{PASSWORD} \t\r\n")).unwrap();
    for member in cluster.iter_mut() {
        member.add_flag("--initial-cluster-state=new");
        member.variables.push(("ETCD_ROOT_PASSWORD_FILE", file.clone().into()));
    }

    // The second start has data, but no users yet.
    for _ in 0..2 {
        cluster[0].kill();
        cluster[0].spawn();
        until_waiting(&cluster[0], "a root password is set").await;
    }
    let gateway = http1::request(
        cluster[0].client().address(),
        "POST /v3/kv/range HTTP/1.1\r\nHost: localhost",
        r#"{"key":"YQ==","serializable":true}"#,
    );
    assert_eq!(gateway.unwrap().status, 503);

    cluster[1].spawn();
    until("anonymous puts are refused", async || {
        cluster[0].client().reconnect().put("key", "anonymous").await.unwrap_err().message().contains("user name is empty")
    })
    .await;
    assert_eq!(root(&cluster[0]).await.get("key").await.unwrap(), None);
    assert!(!cluster[0].log().contains(PASSWORD));
}

#[tokio::test]
async fn root_password_changes_no_cluster_that_has_users() {
    let mut cluster = cluster(1);
    for password in [PASSWORD, "another"] {
        cluster[0].kill();
        cluster[0].variables = vec![("ETCD_ROOT_PASSWORD", password.into())];
        cluster[0].spawn();
        until_ready(&cluster).await;
        root(&cluster[0]).await;
    }

    let file = cluster.path("empty");
    fs::write(&file, "\n").unwrap();
    let mut member = Member::new(Kind::subject(), &[&format!("--root-password-file={}", file.display())]);
    assert!(member.try_launch().await.unwrap_err().log.contains("from 1 to 72 bytes"));
    assert!(!member.data_dir().exists());
}

#[tokio::test]
async fn wiped_cluster_restores_itself_with_its_users() {
    let mut cluster = cluster(3);
    let store = cluster.path("backups");
    for member in cluster.iter_mut() {
        member.add_flag(format!("--backup-store={}", store.display()));
        member.add_flag("--backup-continuous=100ms");
        member.add_flag("--restore=auto");
        member.variables.push(("ETCD_ROOT_PASSWORD", PASSWORD.into()));
        member.spawn();
    }

    // A missing directory may be a missing mount.
    until_waiting(&cluster[1], "the backup store").await;
    fs::create_dir(&store).unwrap();
    until_ready(&cluster).await;
    let revision = root(&cluster[0]).await.put("key", "kept").await.unwrap().header.unwrap().revision;
    let saved = format!("\nquorate_backup_saved_revision {revision}\n");
    until("the put is saved", async || cluster.iter().any(|member| get(member, "/metrics").unwrap().body.contains(&saved))).await;

    // Without the period in the heartbeat, the store would be observed for much longer.
    let timelines = || fs::read_dir(store.join("continuous")).into_iter().flatten();
    until("a heartbeat is stored", async || timelines().any(|entry| entry.unwrap().path().join("heartbeat").exists())).await;

    cluster.iter_mut().for_each(wipe);
    cluster.iter_mut().for_each(Member::spawn);
    until_logged("restored a backup", || cluster[0].recent_log()).await;
    until_ready(&cluster).await;
    for member in cluster.iter() {
        assert_eq!(root(member).await.get("key").await.unwrap().as_deref(), Some("kept"));
    }

    cluster.iter_mut().for_each(wipe);
    cluster.iter_mut().for_each(|member| member.spawn_with(&["--restore=never"]));
    until_waiting(&cluster[1], "run `quorate restore STORE --latest --rejoin").await;
    assert!(!get(&cluster[1], "/status.json").unwrap().body.contains(store.to_str().unwrap()));
    until_logged(&format!("run `quorate restore {} --latest", store.display()), || cluster.iter().map(Member::recent_log).collect()).await;

    // A share that is mounted too late looks like an empty store.
    let hidden = store.with_extension("hidden");
    fs::rename(&store, &hidden).unwrap();
    fs::create_dir(&store).unwrap();
    until_ready(&cluster).await;
    cluster.iter_mut().for_each(Member::kill);
    fs::remove_dir_all(&store).unwrap();
    fs::rename(&hidden, &store).unwrap();
    cluster.iter_mut().for_each(|member| member.spawn_with(&["--restore=never"]));
    until_logged("backups of an earlier one", || cluster.iter().map(Member::recent_log).collect()).await;
}

#[tokio::test]
async fn store_alone_gets_backups() {
    let store = tempfile::tempdir().unwrap();
    let member = Member::start(Kind::subject(), &[&format!("--backup-store={}", store.path().display())]).await;
    let saved = format!("\nquorate_backup_saved_revision {}\n", put(&member, "kept").await);
    until("the put is saved", async || get(&member, "/metrics").unwrap().body.contains(&saved)).await;
}

#[tokio::test]
async fn members_without_auto_join_beside_their_backups_but_do_not_start_empty() {
    let mut cluster =
        Cluster::builder(Kind::subject().program()).flag("--initial-cluster-state=new").flag("--backup-continuous=100ms").build();
    fs::create_dir(cluster.path("mount")).unwrap();
    let store = cluster.path("mount/backups");
    cluster.iter_mut().for_each(|member| member.add_flag(format!("--backup-store={}", store.display())));
    cluster[..2].iter_mut().for_each(Member::spawn);
    until_waiting(&cluster[0], "mount it, or create it").await;
    fs::create_dir(&store).unwrap();
    until_ready(&cluster[..2]).await;
    let saved = format!("\nquorate_backup_saved_revision {}\n", put(&cluster[0], "kept").await);
    until("the put is saved", async || cluster[..2].iter().any(|member| get(member, "/metrics").unwrap().body.contains(&saved))).await;
    cluster[2].spawn();
    assert_cluster(&cluster).await;

    cluster.iter_mut().for_each(wipe);
    cluster.iter_mut().for_each(Member::spawn);
    for member in cluster.iter() {
        until_waiting(member, &format!("run `quorate restore {} --latest --rejoin", store.display())).await;
    }

    // The cluster is recreated on purpose.
    fs::rename(&store, store.with_extension("old")).unwrap();
    fs::create_dir(&store).unwrap();
    until_ready(&cluster).await;
    assert_eq!(put(&cluster[0], "new").await, 2);
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn waiting_member_outlasts_a_shortage_of_descriptors() {
    use rustix::process::{Resource, Rlimit, prlimit};

    let mut cluster = cluster(3);
    cluster[0].spawn();
    until_logged("waiting for a cluster", || cluster[0].log()).await;

    let pid = Some(cluster[0].process().pid());
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let limit = prlimit(pid, Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    until_logged("Too many open files", || cluster[0].log()).await;
    prlimit(pid, Resource::Nofile, limit).unwrap();

    cluster[1..].iter_mut().for_each(Member::spawn);
    until_ready(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn restored_member_waits_until_a_majority_is_restored() {
    let mut members = cluster(3);
    start_with_key(&mut members).await;
    let store = tempfile::tempdir().unwrap();
    let quorate = || Command::new(Kind::subject().program());
    let backup = harness::run(quorate().args(["backup", "save", "--endpoints", &members[0].url()]).arg(store.path()));
    let listed = list(&members);
    let restore = |member: &mut Member| {
        member.kill();
        let printed =
            harness::run(quorate().args(["restore", backup.trim(), "--name", &member.name, &listed, "--data-dir"]).arg(member.data_dir()));
        member.spawn();
        printed
    };

    members[2].kill();
    put(&members[0], "later").await;
    assert!(restore(&mut members[2]).contains("still serves"));
    until_waiting(&members[2], "still serves").await;
    let (code, refusal) = command(&["recover", &listed, "--yes"]);
    assert_eq!(code, 1, "{refusal}");
    assert!(refusal.contains("--keep"), "{refusal}");

    members[0].kill();
    restore(&mut members[1]);
    restore(&mut members[0]);
    assert_cluster(&members).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn member_that_lists_only_itself_warns_once_its_cluster_has_grown() {
    let mut members = cluster(2);
    let warns = |member: &Member| get(member, "/status.json").is_some_and(|page| page.body.contains("list-outdated"));
    let alone = list(&members[..1]);
    members[0].spawn_with(&[&alone]);
    until_ready(&members[..1]).await;
    assert!(!warns(&members[0]));

    members[1].spawn();
    until("the first member warns", async || warns(&members[0])).await;
    assert!(!warns(&members[1]));
}

#[tokio::test]
#[ignore = "slow"]
async fn members_that_were_restored_without_their_list_wait_for_a_recovery() {
    let mut members = cluster(3);
    start_with_key(&mut members).await;
    let store = tempfile::tempdir().unwrap();
    let quorate = || Command::new(Kind::subject().program());
    let backup = harness::run(quorate().args(["backup", "save", "--endpoints", &members[0].url()]).arg(store.path()));

    members.iter_mut().for_each(wipe);
    for member in members.iter_mut() {
        harness::run(quorate().args(["restore", backup.trim(), "--rejoin", "--data-dir"]).arg(member.data_dir()));
        member.spawn();
        until_waiting(member, "at other URLs").await;
    }
    let (code, printed) = command(&["recover", &list(&members), "--yes"]);
    assert_eq!(code, 0, "{printed}");
    assert_cluster(&members).await;
}
