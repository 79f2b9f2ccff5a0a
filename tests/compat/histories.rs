//! Directories with random histories across etcd's releases are checked, converted, used under load, and exported again.
//!
//! `QUORATE_ETCD_RELEASES` lists directories with etcd's binaries, oldest first and separated by colons. The default is the reference
//! alone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use harness::etcd_tools::restore_with;
use harness::moving::{compare, content_at, run};
use harness::pb::alarm_request::AlarmAction;
use harness::pb::auth_client::AuthClient;
use harness::pb::*;
use harness::{Clients, Cluster, Member, Process, Version, eventually, free_addresses, setting};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use crate::directories::{assert_kept, membership, until_membership_is, write_until_killed};
use crate::{TIMEOUT, quorate, reference};

const PASSWORD: &str = "secret";

#[derive(Clone)]
struct Release {
    dir: PathBuf,
    version: String,
    minor: u32,
}

impl Release {
    fn all() -> Vec<Release> {
        let dirs = match std::env::var_os("QUORATE_ETCD_RELEASES") {
            Some(list) => std::env::split_paths(&list).collect(),
            None => vec![reference().etcd.with_file_name("")],
        };
        let releases = dirs.into_iter().map(|dir| {
            let version = Version::of(&dir.join("etcd")).number;
            Release { minor: version.split('.').nth(1).unwrap().parse().unwrap(), version, dir }
        });
        releases.collect()
    }

    fn etcd(&self) -> PathBuf {
        self.dir.join("etcd")
    }
}

/// An etcd cluster, and the events that it has been through.
struct History {
    seed: u64,
    rng: StdRng,
    cluster: Cluster,
    /// The release that runs, and the later ones.
    releases: Vec<Release>,
    events: Vec<String>,
}

impl History {
    async fn start(seed: u64, releases: &[Release]) -> History {
        let mut rng = StdRng::seed_from_u64(seed);
        let releases = releases[rng.random_range(0..releases.len()).saturating_sub(rng.random_range(0..2))..].to_vec();
        let builder = Cluster::builder(releases[0].etcd()).size(if rng.random_bool(0.3) { 1 } else { 3 });
        let flags = [
            "--heartbeat-interval=50",
            "--election-timeout=500",
            "--bcrypt-cost=4",
            "--strict-reconfig-check=false",
            if rng.random_bool(0.5) { "--snapshot-count=20" } else { "--snapshot-count=10000" },
            // With the long interval, a kill leaves many entries that are only in the WAL.
            if rng.random_bool(0.5) { "--backend-batch-interval=1h" } else { "--backend-batch-interval=100ms" },
        ];
        let cluster = flags.into_iter().fold(builder, |builder, flag| builder.flag(flag)).start().await;
        let mut history = History { seed, rng, cluster, events: vec![releases[0].version.clone()], releases };
        history.add_user("root").await;
        history
    }

    async fn clients(&self) -> Clients {
        Clients::connect(&url(&self.cluster[0])).await
    }

    async fn step(&mut self) {
        let event = match self.rng.random_range(0..11) {
            0 => self.add_user(&format!("user{}", self.events.len())).await,
            1 => self.change_learner().await,
            2 => self.add_peer_url().await,
            3 => {
                self.set_alarm(AlarmAction::Activate).await;
                self.set_alarm(AlarmAction::Deactivate).await;
                "alarm"
            }
            4 => {
                self.stop(true).await;
                self.launch(&self.releases[0].etcd()).await;
                "kill"
            }
            5 | 6 => self.restore().await,
            7 if self.cluster.all().len() > 1 => self.replace_voter().await,
            _ if self.releases.len() > 1 => self.upgrade().await,
            _ => "writes",
        };
        self.events.push(event.into());
        self.write().await;
    }

    /// Errors are ignored, because an election may interrupt a request. Whatever etcd serves in the end is the expected result.
    async fn write(&mut self) {
        let Clients { mut kv, mut lease, .. } = self.clients().await;
        let granted = lease.lease_grant(LeaseGrantRequest { id: 0, ttl: 3600 }).await.map_or(0, |granted| granted.into_inner().id);
        for _ in 0..self.rng.random_range(1..15) {
            let key = format!("key/{}", self.rng.random_range(0..10));
            let put =
                PutRequest { lease: if self.rng.random_bool(0.3) { granted } else { 0 }, ..PutRequest::new(key.clone(), key.clone()) };
            match self.rng.random_range(0..12) {
                0 => drop(kv.delete_range(DeleteRangeRequest { key: key.into(), ..Default::default() }).await),
                1 => drop(kv.txn(TxnRequest::new().then(TxnRequest::new().then(put))).await),
                2 => {
                    let revision = kv.put(put).await.map_or(1, |put| put.into_inner().header.unwrap().revision);
                    drop(kv.compact(CompactionRequest { revision, physical: false }).await);
                }
                _ => drop(kv.put(put).await),
            }
        }
    }

    /// Adds a user and a role of the same name.
    async fn add_user(&mut self, name: &str) -> &'static str {
        let mut auth = AuthClient::new(self.clients().await.channel);
        let user = AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        eventually("a user", TIMEOUT, async || {
            drop(auth.user_add(user.clone()).await);
            drop(auth.role_add(AuthRoleAddRequest { name: name.into() }).await);
            auth.user_grant_role(grant.clone()).await
        })
        .await;
        "user"
    }

    /// Adds a learner that never starts, or removes it.
    async fn change_learner(&mut self) -> &'static str {
        let mut cluster = self.clients().await.cluster;
        match self.members().await.iter().find(|member| member.is_learner) {
            Some(learner) => drop(cluster.member_remove(MemberRemoveRequest { id: learner.id }).await),
            None => drop(cluster.member_add(MemberAddRequest { peer_urls: vec![unused_url()], is_learner: true }).await),
        }
        "learner"
    }

    /// Removes the last voter, and adds it again without data: as a voter, or as a learner that is then promoted.
    async fn replace_voter(&mut self) -> &'static str {
        let cluster = self.clients().await.cluster;
        let peer_urls = self.members().await.into_iter().find(|member| member.name == "m2").unwrap().peer_urls;
        self.cluster[2].kill();
        eventually("the removal", TIMEOUT, async || {
            let members = self.members().await;
            let Some(member) = members.iter().find(|member| member.is_learner || member.peer_urls == peer_urls) else { return Ok(()) };
            Err(format!("{:?}", cluster.clone().member_remove(MemberRemoveRequest { id: member.id }).await))
        })
        .await;
        let add = MemberAddRequest { peer_urls, is_learner: self.rng.random_bool(0.5) };
        let added = async || self.members().await.into_iter().find(|member| member.peer_urls == add.peer_urls);
        let id = eventually("the addition", TIMEOUT, async || match added().await {
            Some(member) => Ok(member.id),
            None => Err(format!("{:?}", cluster.clone().member_add(add.clone()).await)),
        })
        .await;
        // The new member asks either of the others for the list.
        eventually("a read", TIMEOUT, async || self.cluster[1].client().get("key").await).await;
        std::fs::remove_dir_all(self.cluster[2].data_dir()).unwrap();
        self.cluster[2].add_flag("--initial-cluster-state=existing");
        self.cluster[2].spawn();
        eventually("the promotion", TIMEOUT, async || match self.members().await.iter().any(|member| member.is_learner) {
            false => Ok(()),
            true => Err(format!("{:?}", cluster.clone().member_promote(MemberPromoteRequest { id }).await)),
        })
        .await;
        eventually("the new voter", TIMEOUT, async || self.cluster[2].client().get("key").await).await;
        if add.is_learner { "promotion" } else { "new voter" }
    }

    /// Gives a sole voter a second peer URL. etcd 3.5.16 does not store that in its database.
    async fn add_peer_url(&mut self) -> &'static str {
        let mut voters = self.members().await;
        voters.retain(|member| !member.is_learner);
        let [voter] = &voters[..] else { return self.change_learner().await };
        let update = MemberUpdateRequest { id: voter.id, peer_urls: [&voter.peer_urls[..], &[unused_url()]].concat() };
        drop(self.clients().await.cluster.member_update(update).await);
        "peer URL"
    }

    async fn members(&self) -> Vec<harness::pb::Member> {
        let mut cluster = self.clients().await.cluster;
        eventually("the members", TIMEOUT, async || cluster.member_list(MemberListRequest::default()).await).await.into_inner().members
    }

    async fn set_alarm(&self, action: AlarmAction) {
        let mut maintenance = self.clients().await.maintenance;
        let alarm = AlarmRequest { action: action.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
        eventually("an alarm", TIMEOUT, async || maintenance.alarm(alarm).await).await;
    }

    async fn restore(&mut self) -> &'static str {
        let file = self.save().await;
        self.restore_from(&file).await;
        "restore"
    }

    /// Saves a snapshot, and stops the cluster.
    async fn save(&mut self) -> String {
        let file = self.cluster[0].data_dir().with_extension("db").display().to_string();
        run(&self.releases[0].dir.join("etcdctl"), &["--endpoints", &url(&self.cluster[0]), "snapshot", "save", &file]);
        self.stop(true).await;
        file
    }

    async fn restore_from(&mut self, file: &str) {
        let release = self.releases[0].clone();
        let tool = release.dir.join(if release.minor < 5 { "etcdctl" } else { "etcdutl" });
        let token = format!("--initial-cluster-token=restored-{}", self.events.len());
        self.cluster.all().into_iter().for_each(|at| restore_with(&tool, &self.cluster[at], file, &[&token]));
        self.launch(&release.etcd()).await;
    }

    /// Moves to the next release: on the same directories, or by snapshot if that skips a minor version.
    async fn upgrade(&mut self) -> &'static str {
        if self.releases[1].minor > self.releases[0].minor + 1 {
            let file = self.save().await;
            self.releases.remove(0);
            self.restore_from(&file).await;
        } else {
            self.stop(false).await;
            self.releases.remove(0);
            self.launch(&self.releases[0].etcd()).await;
            // The leader raises the cluster version within a few seconds, unless a member is missing.
            tokio::time::sleep(Duration::from_secs(self.rng.random_range(0..3) * 3)).await;
        }
        self.events.push(self.releases[0].version.clone());
        "upgrade"
    }

    async fn stop(&mut self, is_killed: bool) {
        for at in self.cluster.all() {
            if is_killed { self.cluster[at].kill() } else { _ = self.cluster[at].stop().await }
        }
    }

    async fn launch(&mut self, binary: &Path) {
        self.launch_members(binary, &self.cluster.all()).await;
    }

    /// Starts members, and waits until they serve reads. Writes would change the state, and fail under an alarm.
    async fn launch_members(&mut self, binary: &Path, members: &[usize]) {
        for &at in members {
            self.cluster[at].kind = harness::Kind::of(binary);
            self.cluster[at].spawn();
        }
        for &at in members {
            let expectation = format!("seed {}: m{at} serves on {} after {:?}", self.seed, binary.display(), self.events);
            eventually(&expectation, TIMEOUT, async || self.cluster[at].client().get("key").await).await;
        }
    }

    /// The state and the members that etcd serves on the stopped directories. The directories are put back afterwards.
    async fn served_by_etcd(&mut self) -> (Vec<String>, (u64, Vec<String>)) {
        let dirs: Vec<PathBuf> = self.cluster.all().into_iter().map(|at| self.cluster[at].data_dir().to_owned()).collect();
        for dir in &dirs {
            run(Path::new("cp"), &["-a", "--sparse=always", dir.to_str().unwrap(), dir.with_extension("stopped").to_str().unwrap()]);
        }
        self.launch(&self.releases[0].etcd()).await;
        let served = (content(&self.cluster[0]).await, membership(self.cluster[0].client()).await);
        self.stop(true).await;
        for dir in &dirs {
            std::fs::remove_dir_all(dir).unwrap();
            std::fs::rename(dir.with_extension("stopped"), dir).unwrap();
        }
        served
    }

    /// Checks each directory. A server must refuse exactly those that the check refuses, and leave them unchanged.
    async fn check(&mut self) -> Vec<Value> {
        let mut reports = Vec::new();
        for at in self.cluster.all() {
            let member = &mut self.cluster[at];
            let before = listing(member.data_dir());
            let mut command = Command::new(quorate());
            let output =
                command.args(["import", "--check", "--json"]).arg(member.data_dir()).arg("--").args(member.flags()).output().unwrap();
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("seed {}: {output:?}", self.seed));
            assert_eq!(output.status.code(), Some(if report["convertible"] == true { 0 } else { 3 }));
            if let Some(refusal) = report["refusals"][0].as_str() {
                member.kind = harness::Kind::of(quorate());
                member.spawn();
                assert!(!member.wait().await.success());
                assert!(member.log().contains(refusal.split('"').next().unwrap()), "seed {}: {refusal}", self.seed);
            }
            assert_eq!(listing(member.data_dir()), before, "seed {}", self.seed);
            reports.push(report);
        }
        reports
    }

    /// Writes to all members, and kills them one by one. Returns the acknowledged writes.
    async fn load_and_kill(&mut self) -> Vec<(String, i64, i64)> {
        let mut order = self.cluster.all();
        let clients = self.cluster.clients(&order);
        let writers: Vec<_> =
            (0..9).map(|writer| tokio::spawn(write_until_killed(clients[writer % order.len()].clone(), writer))).collect();
        let has_written = async || clients[0].get("load/0/10").await?.ok_or_else(|| tonic::Status::not_found(""));
        eventually("writes", TIMEOUT, has_written).await;
        order.shuffle(&mut self.rng);
        for at in order {
            let most = if self.rng.random_bool(0.5) { 2 } else { 300 };
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..most))).await;
            self.cluster[at].kill();
        }
        futures_util::future::join_all(writers).await.into_iter().flat_map(Result::unwrap).collect()
    }

    /// Exports each member twice; the first attempt is killed. Returns how many of those had not finished.
    async fn export(&mut self) -> usize {
        let mut interrupted = 0;
        for at in self.cluster.all() {
            let args = ["export", self.cluster[at].data_dir().to_str().unwrap()];
            let first = Process::silent(Command::new(quorate()).args(args));
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..150))).await;
            drop(first);
            interrupted += usize::from(!run(&quorate(), &args).contains("already"));
        }
        interrupted
    }

    /// Checks that root's password still works.
    async fn log_in(&self) {
        let endpoint = format!("--endpoints={}", url(&self.cluster[0]));
        run(&reference().etcdctl, &[&endpoint, "auth", "enable"]);
        run(&reference().etcdctl, &[&endpoint, &format!("--user=root:{PASSWORD}"), "auth", "disable"]);
    }
}

fn url(member: &Member) -> String {
    format!("http://{}", member.client().address())
}

fn unused_url() -> String {
    format!("http://{}", free_addresses(1)[0])
}

/// Everything that a member serves, except the answers in which etcd's releases differ: hashes, and the implied permission of `root`.
async fn content(member: &Member) -> Vec<String> {
    content_at(&url(member)).await.into_iter().filter(|line| !line.starts_with("hash") && !line.starts_with("role root:")).collect()
}

/// The size and the modification time of each file below a directory.
fn listing(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let meta = entry.metadata().unwrap();
        files.insert(entry.path(), (meta.len(), meta.modified().unwrap()));
        files.extend(meta.is_dir().then(|| listing(&entry.path())).into_iter().flatten());
    }
    files
}

/// Returns a line that describes the outcome.
async fn move_and_return(seed: u64, releases: &[Release]) -> String {
    let mut history = History::start(seed, releases).await;
    for _ in 0..history.rng.random_range(3..7) {
        history.step().await;
    }
    if history.rng.random_bool(0.25) {
        history.set_alarm(AlarmAction::Activate).await;
        history.write().await;
        history.events.push("writes under an alarm".into());
    }
    let is_killed = history.rng.random_bool(0.7);
    history.stop(is_killed).await;
    let (expected, members) = history.served_by_etcd().await;
    let reports = history.check().await;
    if let Some(refusal) = reports.iter().find_map(|report| report["refusals"][0].as_str()) {
        return format!("refused after {:?}: {}", history.events, refusal.split(':').next().unwrap());
    }

    history.launch(&quorate()).await;
    let newest = reports.iter().max_by_key(|report| report["revision"].as_i64()).unwrap();
    for at in history.cluster.all() {
        compare(seed, &format!("m{at} after {:?}", history.events), &expected, &content(&history.cluster[at]).await);
        until_membership_is(history.cluster[at].client(), &members).await;
    }
    let hash = history.clients().await.maintenance.hash_kv(HashKvRequest::default()).await.unwrap().into_inner();
    assert_eq!(newest["revision"], hash.header.unwrap().revision, "seed {seed}");
    assert!(reports.iter().any(|report| report["hash"] == hash.hash), "seed {seed}: {reports:?}");
    history.set_alarm(AlarmAction::Deactivate).await;
    history.log_in().await;

    let written = history.load_and_kill().await;
    let interrupted = history.export().await;
    // A majority must have every write, whichever member has the longest log.
    let etcd = history.releases[0].etcd();
    let mut order = history.cluster.all();
    order.shuffle(&mut history.rng);
    let (majority, rest) = order.split_at(order.len() / 2 + 1);
    history.launch_members(&etcd, majority).await;
    history.launch_members(&etcd, rest).await;
    assert_kept(&history.cluster, &written, &members, seed).await;
    history.log_in().await;
    format!("converted after {:?}; {} writes kept by the export, {interrupted} exports interrupted", history.events, written.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn directories_are_converted_and_exported_or_refused_unchanged() {
    let releases = Release::all();
    let first: u64 = setting("QUORATE_CONVERSION_FROM").unwrap_or(2);
    let count: u64 = setting("QUORATE_CONVERSION_SEEDS").unwrap_or(2);
    let mut converted = 0;
    for seed in first..first + count {
        let outcome = move_and_return(seed, &releases).await;
        converted += u64::from(outcome.starts_with("converted"));
        println!("seed {seed}: {outcome}");
    }
    println!("{count} seeds: {converted} converted and exported, the others refused unchanged");
    assert!(converted * 2 >= count, "too few directories were converted");
}
