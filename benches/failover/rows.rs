//! The rows of the matrix.

use std::time::Duration;

use harness::{Disk, Dns};

use crate::faults::Fault;

pub struct Row {
    /// The name for `--rows`.
    pub name: &'static str,
    pub description: &'static str,
    pub fault: Fault,
    pub target: Target,
}

/// The member that a fault hits. The probe writes to the others.
#[derive(Clone, Copy)]
pub enum Target {
    Leader,
    Follower,
    /// The member with the highest index, which may be down.
    Last,
    /// The fault hits all members alike, and the probe writes to all of them.
    All,
}

pub static ROWS: &[Row] = &[
    row("none", "no fault", Fault::None, Target::All),
    row("kill-leader", "`kill -9` of the leader", Fault::Kill, Target::Leader),
    row("kill-follower", "`kill -9` of a follower", Fault::Kill, Target::Follower),
    row("term-leader", "SIGTERM to the leader", Fault::Terminate, Target::Leader),
    row("term-follower", "SIGTERM to a follower", Fault::Terminate, Target::Follower),
    row("rtt-20", "round trip of 20 ms", Fault::RoundTrip(millis(20)), Target::All),
    row("rtt-100", "round trip of 100 ms", Fault::RoundTrip(millis(100)), Target::All),
    row("rtt-300", "round trip of 300 ms", Fault::RoundTrip(millis(300)), Target::All),
    row("loss", "5 % packet loss", Fault::PacketLoss, Target::All),
    row("slow-link", "links of 4 Mbit/s, one put of 1 MB", Fault::SlowLink, Target::All),
    row("slow-sync-leader", "syncs of 400 ms, then the leader dies", Fault::KillWithSlowSyncs, Target::Leader),
    row("slow-sync-follower", "syncs of 400 ms, then a follower dies", Fault::KillWithSlowSyncs, Target::Follower),
    row("dns-down-leader", "DNS fails, then the leader dies", Fault::KillWithDns(Dns::Failing), Target::Leader),
    row("dns-down-follower", "DNS fails, then a follower dies", Fault::KillWithDns(Dns::Failing), Target::Follower),
    row("dns-slow-leader", "DNS takes 500 ms, then the leader dies", Fault::KillWithDns(Dns::Slow(millis(500))), Target::Leader),
    row("dns-slow-follower", "DNS takes 500 ms, then a follower dies", Fault::KillWithDns(Dns::Slow(millis(500))), Target::Follower),
    row("cut-five", "five members, the leader reaches one follower", Fault::LeaderReachesOne, Target::Leader),
    row("cut-pair", "the leader is cut from one follower", Fault::CutFromLeader, Target::Follower),
    row("port-leader", "the peer port of the leader is blocked", Fault::BlockedPeerPort, Target::Leader),
    row("port-follower", "the peer port of a follower is blocked", Fault::BlockedPeerPort, Target::Follower),
    row("quorum", "after 8 s without a quorum", Fault::QuorumReturns, Target::All),
    row("rollback-leader", "the leader returns with an older directory", Fault::Rollback, Target::Leader),
    row("rollback-follower", "a follower returns with an older directory", Fault::Rollback, Target::Follower),
    row("rollback-two", "both followers return with older directories, then the leader restarts", Fault::RollbackOfTwo, Target::All),
    row("replace", "the leader dies while a replacement fetches 30 MB at 24 Mbit/s", Fault::KillDuringReplacement, Target::Leader),
    row("restore", "two members are restored, and the third returns with its old directory", Fault::ReturnAfterRestore, Target::Last),
    row("mtu-leader", "the leader's links lose large packets; puts of 4 kB", Fault::WrongMtu, Target::Leader),
    row("mtu-follower", "a follower's links lose large packets; puts of 4 kB", Fault::WrongMtu, Target::Follower),
    row("firewall", "a firewall forgets idle connections, then the leader dies", Fault::KillBehindFirewall, Target::Leader),
    row("past-stall", "all log disks have stalled for 6 s, then the leader dies", Fault::KillAfterStall, Target::Leader),
    row("log-stall-leader", "the log disk of the leader stalls", Fault::Stall(Disk::Log), Target::Leader),
    row("log-stall-follower", "the log disk of a follower stalls", Fault::Stall(Disk::Log), Target::Follower),
    row("state-stall-leader", "the state disk of the leader stalls", Fault::Stall(Disk::State), Target::Leader),
    row("state-stall-follower", "the state disk of a follower stalls", Fault::Stall(Disk::State), Target::Follower),
    row("full-leader", "the disk of the leader is full", Fault::FullDisk, Target::Leader),
    row("full-follower", "the disk of a follower is full", Fault::FullDisk, Target::Follower),
    row("reads-leader", "16 sorted Txns over 300,000 keys at the leader", Fault::SortedReads, Target::Leader),
    row("reads-follower", "16 sorted Txns over 300,000 keys at a follower", Fault::SortedReads, Target::Follower),
];

const fn row(name: &'static str, description: &'static str, fault: Fault, target: Target) -> Row {
    Row { name, description, fault, target }
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}
