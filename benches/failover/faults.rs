//! The faults: the cluster that each needs, its preparation, and its injection.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use harness::build::txn;
use harness::{Builder, Client, Cluster, Disk, Dns, eventually, load};
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate::proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::time::{sleep, timeout};

const SORTED_KEYS: usize = 300_000;
const SORTED_READS: usize = 16;
const PUTS_PER_TXN: usize = 2_000;

/// The timeout for loading the keys, and for the sorted reads.
const SORTED_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for the steps of an operator.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub enum Fault {
    /// No fault. This row shows the noise of the measurement.
    None,
    Kill,
    Terminate,
    RoundTrip(Duration),
    PacketLoss,
    SlowLink,
    KillWithSlowSyncs,
    KillWithDns(Dns),
    /// One of four followers is dead, and two more are cut off from the leader.
    LeaderReachesOne,
    CutFromLeader,
    BlockedPeerPort,
    /// The measurement starts when the links are restored, because until then there is no majority.
    QuorumReturns,
    Rollback,
    /// The measurement includes the restarts.
    RollbackOfTwo,
    KillDuringReplacement,
    ReturnAfterRestore,
    WrongMtu,
    KillBehindFirewall,
    KillAfterStall,
    Stall(Disk),
    FullDisk,
    SortedReads,
}

impl Fault {
    /// Whether the fault would disturb concurrent measurements, or needs a fine resolution.
    pub fn runs_alone(self) -> bool {
        matches!(self, Fault::Kill | Fault::Stall(Disk::State) | Fault::FullDisk | Fault::SortedReads)
    }

    pub fn probe_interval(self) -> Duration {
        Duration::from_millis(if matches!(self, Fault::Kill) { 5 } else { 20 })
    }

    pub fn probe_bytes(self) -> usize {
        if matches!(self, Fault::WrongMtu) { 4000 } else { 0 }
    }

    /// The minimum time to observe the cluster after [`Fault::inject`] has returned.
    pub fn observation(self) -> Duration {
        // Faults that run alone take effect during the injection. Other faults may show only after a timeout in the members.
        Duration::from_secs(if self.runs_alone() { 1 } else { 6 })
    }

    pub fn configure(self, builder: Builder) -> Builder {
        match self {
            Fault::None | Fault::Kill | Fault::Terminate | Fault::Rollback | Fault::ReturnAfterRestore => builder,
            Fault::RollbackOfTwo | Fault::KillDuringReplacement | Fault::WrongMtu | Fault::KillBehindFirewall => builder.isolated(),
            Fault::RoundTrip(_) | Fault::PacketLoss | Fault::SlowLink => builder.isolated(),
            Fault::CutFromLeader | Fault::BlockedPeerPort | Fault::QuorumReturns => builder.isolated(),
            Fault::LeaderReachesOne => builder.isolated().size(5),
            Fault::KillWithDns(_) => builder.peer_names(),
            Fault::KillWithSlowSyncs | Fault::KillAfterStall | Fault::Stall(_) => builder.sync_faults(),
            Fault::FullDisk => builder.volumes(),
            Fault::SortedReads => builder.flag(format!("--max-txn-ops={PUTS_PER_TXN}")),
        }
    }

    /// The steps before the measurement. `tools` is the directory of etcdctl and etcdutl.
    pub async fn prepare(self, cluster: &mut Cluster, tools: &Path) {
        match self {
            Fault::KillWithSlowSyncs => {
                cluster.all().into_iter().for_each(|member| cluster[member].syncs().delay(Duration::from_millis(400)))
            }
            Fault::RoundTrip(round_trip) => {
                cluster.network().set_round_trip(round_trip);
                // Replies to a steady stream of appends would hide heartbeats that time out.
                sleep(Duration::from_secs(3)).await;
            }
            Fault::KillWithDns(dns) => {
                cluster.set_dns(dns);
                sleep(Duration::from_secs(2)).await;
            }
            Fault::QuorumReturns => {
                cluster.network().change_all(|link| link.cut = true);
                sleep(Duration::from_secs(8)).await;
            }
            Fault::Rollback | Fault::RollbackOfTwo => {
                // The target is chosen later, so save a copy of every member's directory. The writes of the readiness check then make the
                // copies outdated.
                cluster.all().into_iter().for_each(|member| cluster[member].save_directory());
                if matches!(self, Fault::RollbackOfTwo) {
                    load::write_megabytes(cluster[0].client(), 5, STEP_TIMEOUT).await;
                }
                cluster.wait_until_ready().await;
            }
            Fault::KillDuringReplacement => load::write_megabytes(cluster[0].client(), 30, STEP_TIMEOUT).await,
            Fault::ReturnAfterRestore => {
                cluster.restore(&[0, 1], tools).await;
                for client in cluster.clients(&[0, 1]) {
                    eventually("a restored member serves", STEP_TIMEOUT, async || client.put("ready", "").await).await;
                }
            }
            Fault::KillBehindFirewall => {
                cluster.network().change_all(|link| link.idle_timeout = Some(Duration::from_secs(5)));
                cluster.wait_until_ready().await;
                sleep(Duration::from_secs(12)).await;
            }
            Fault::KillAfterStall => {
                cluster.all().into_iter().for_each(|member| cluster[member].syncs().stall(Disk::Log));
                let _ = timeout(Duration::from_secs(6), cluster[0].client().put("stalled", "")).await;
                cluster.all().into_iter().for_each(|member| cluster[member].syncs().heal());
                sleep(Duration::from_secs(3)).await;
                cluster.wait_until_ready().await;
            }
            Fault::SortedReads => {
                timeout(SORTED_TIMEOUT, load_keys(cluster[0].client())).await.expect("the keys load in time");
                cluster.wait_until_ready().await;
            }
            _ => {}
        }
    }

    /// Injects the fault at `target`. Faults that affect all members ignore `target`. Large writes are abandoned after `limit`.
    pub async fn inject(self, cluster: &mut Cluster, target: usize, limit: Duration) {
        let others = cluster.all_except(target);
        match self {
            Fault::None | Fault::RoundTrip(_) => {}
            Fault::Kill | Fault::KillWithSlowSyncs | Fault::KillWithDns(_) | Fault::KillBehindFirewall | Fault::KillAfterStall => {
                cluster[target].kill()
            }
            Fault::Terminate => drop(cluster[target].stop().await),
            Fault::PacketLoss => cluster.network().change_all(|link| link.loss = 0.05),
            Fault::SlowLink => {
                let (leader, _) = cluster.roles().await;
                cluster.network().change_all(|link| link.bits_per_second = Some(4_000_000));
                load::write_megabytes(cluster[leader].client(), 1, limit).await;
            }
            Fault::LeaderReachesOne => {
                cluster[others[3]].kill();
                cluster.network().cut(target, others[1]);
                cluster.network().cut(target, others[2]);
            }
            Fault::CutFromLeader => {
                let (leader, _) = cluster.roles().await;
                cluster.network().cut(leader, target);
            }
            Fault::BlockedPeerPort => cluster.network().block_peer_port(target),
            Fault::QuorumReturns => cluster.network().heal(),
            Fault::Rollback => cluster[target].roll_back_directory(),
            Fault::RollbackOfTwo => {
                let (leader, followers) = cluster.roles().await;
                for follower in followers {
                    cluster.network().throttle(follower, 8_000_000);
                    cluster[follower].roll_back_directory();
                    sleep(Duration::from_secs(1)).await;
                }
                cluster[leader].kill();
                cluster.network().heal();
                cluster[leader].spawn();
            }
            Fault::KillDuringReplacement => {
                cluster.network().throttle(others[0], 24_000_000);
                cluster.replace(others[0]).await;
                sleep(Duration::from_secs(3)).await;
                cluster[target].kill();
            }
            Fault::ReturnAfterRestore => cluster[target].spawn(),
            Fault::WrongMtu => cluster.network().limit_packets(target, 1400),
            Fault::Stall(Disk::Log) => cluster[target].syncs().stall(Disk::Log),
            Fault::Stall(Disk::State) => {
                cluster[target].syncs().stall(Disk::State);
                // Fills the member's write buffers.
                load::write_megabytes(cluster[others[0]].client(), 60, limit).await;
            }
            Fault::FullDisk => {
                cluster[target].fill_disk();
                // Uses up the member's preallocated space.
                load::write_megabytes(cluster[others[0]].client(), 100, limit).await;
            }
            Fault::SortedReads => {
                let reads = join_all((0..SORTED_READS).map(|_| read_sorted(cluster[target].client())));
                timeout(SORTED_TIMEOUT, reads).await.expect("the reads finish in time");
            }
        }
    }
}

async fn load_keys(client: &Client) {
    for first in (0..SORTED_KEYS).step_by(PUTS_PER_TXN) {
        let put = |number| PutRequest::new(format!("sorted/{number:06}"), "v").into();
        KvClient::new(client.channel()).txn(txn((first..first + PUTS_PER_TXN).map(put))).await.expect("the keys load");
    }
}

/// Reads the key with the greatest value. Only the effect on writes matters, so an error is ignored.
async fn read_sorted(client: &Client) {
    let range = RangeRequest::prefix("sorted/").with_sort(SortTarget::Value, SortOrder::Descend).with_limit(1);
    let _ = KvClient::new(client.channel()).txn(txn([range.into()])).await;
}
