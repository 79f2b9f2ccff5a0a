//! Internal items for the binary, the tests and the fuzz targets. They are not part of the API, and may change in any release.
//!
//! Items are listed one by one, so that the compiler reports the unused code behind them.

#[cfg(fuzzing)]
pub use crate::backup::fuzz::{read_etcd_database, read_etcd_log, read_shipped_log};
#[cfg(feature = "cli")]
pub use crate::raft::log_dump::print as print_log;
#[cfg(fuzzing)]
pub use crate::state::mvcc::model;
pub use crate::telemetry::metrics::process::DroppedLogLines;
#[cfg(fuzzing)]
pub use crate::test_support::fuzz;
#[cfg(feature = "simulation")]
pub use crate::test_support::sim;

#[cfg(feature = "cli")]
pub mod cli {
    pub use crate::cli::{
        BackupCommand, ClusterCommand, ClusterOperation, ClusterSource, Invocation, LogConfig, LogFormat, LogLevel, LogOutput, LogRotation,
        NodeCommand, PrintLog, ProxyCommand, RestoreCommand, Run, StatusCommand, TestServerCommand, TopCommand, TracingConfig,
        UsageCommand, help_command, parse, read_config_file,
    };
}

#[cfg(feature = "cli")]
pub mod ctl {
    pub use crate::ctl::{Cluster, ClusterStatus, MissingMembers, TopReport, UsageReport};
}

pub mod paxos {
    pub use crate::embed::bootstrap::paxos::{
        ClusterView, Decision, Effect, JoinList, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeState, PaxosNode, PromotionGrant, Role,
        Unbound, quorum,
    };
}

pub mod proto {
    pub use crate::proto::quorate::{internal, peer};
}

pub mod snapshot {
    #[cfg(fuzzing)]
    pub use crate::state::snapshot::write;
    pub use crate::state::snapshot::{Decoder, Header, Item, verify};
}

#[cfg(any(feature = "cli", feature = "simulation"))]
pub mod standalone {
    pub use crate::standalone::Standalone;

    pub mod admin {
        pub use crate::standalone::admin::{ClusterAdmin, Outline, RecoveryPlan, explain};
    }
}

pub mod storage {
    pub use crate::storage::{Backend, Record};

    pub mod history {
        pub use crate::storage::history::{History, HistoryOptions};
    }

    pub mod sled {
        pub use crate::storage::sled::Sled;
    }

    pub mod wal {
        pub use crate::storage::wal::{LogEntry, LogId, LogRecord, SegmentError, Wal, WalOptions, decode_segment, dump};
    }
}

pub mod system {
    pub use crate::system::{IS_PORTABLE, abstract_socket_address, raise_open_file_limit};
}
