//! A member without files, for the test server. Only the log's disk and the state's backend differ from those of an ordinary member.

use std::net::TcpListener;
use std::sync::Arc;

use super::client_port::ClientPort;
use super::{MemberParts, OpenMember, history_options, start_clock};
use crate::api::intercept::TestHooks;
use crate::config::{Config, ETCD_VERSION, MINOR_VERSION};
use crate::error::Result;
use crate::net::channel::SocketFilter;
use crate::net::tls::Tls;
use crate::server::bootstrap::{IdScheme, bootstrap_identity};
use crate::server::state::{OpenError, check_log_matches, load_state_machine};
use crate::state::auth::TokenProvider;
use crate::storage::dir::Identity;
use crate::storage::mem::Mem;
use crate::storage::wal::MemoryDisk;
use crate::telemetry::metrics::Metrics;
use crate::util::listening::Listening;

/// The in-memory equivalent of a data directory. It outlives the server, and is used by one server at a time.
#[derive(Default)]
pub(crate) struct MemoryData {
    log: Arc<MemoryDisk>,
    state: Mem,
}

impl MemoryData {
    /// An independent copy. No server may be using the data.
    pub fn copy(&self) -> MemoryData {
        MemoryData { log: Arc::new(self.log.copy()), state: Mem::with(self.state.reopened().dump()) }
    }
}

/// The resources that the test server lends to a member.
#[derive(Clone)]
pub(crate) struct MemoryMember {
    pub data: Arc<MemoryData>,
    pub client_port: Arc<ClientPort>,
    /// A non-blocking socket. It stays open across a restart, so that peers wait instead of backing off.
    pub peer_listener: Arc<Listening<TcpListener>>,
    pub peer_filter: SocketFilter,
    pub hooks: Arc<dyn TestHooks>,
}

impl std::fmt::Debug for MemoryMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryMember").finish_non_exhaustive()
    }
}

impl MemoryMember {
    pub(super) async fn open(&self, config: &Config) -> Result<OpenMember> {
        let tls = Tls::open(config)?;
        let tokens = Arc::new(TokenProvider::open(config)?);
        let identity = identity(config)?;
        let clock = start_clock();
        let wal = Arc::new(self.data.log.read()?);
        let history = history_options(config, &wal);
        let metrics = Metrics::new(ETCD_VERSION, MINOR_VERSION);
        let machine = load_state_machine(config, Arc::new(self.data.state.reopened()), &history, &clock, &metrics.counters)?;
        check_log_matches(&machine, &wal).await.map_err(OpenError::into_error)?;
        let peer_filter = Some(self.peer_filter.clone());
        let parts = MemberParts { identity, wal, machine, metrics, history, clock, member_dir: None, dir: None, tls, tokens, peer_filter };
        OpenMember::assemble(config, parts).await
    }
}

/// The identity of an in-memory member. Its incarnation is the same in every run, because all members lose their data together.
pub(super) fn identity(config: &Config) -> Result<Identity> {
    Ok(Identity { incarnation: 1, ..bootstrap_identity(config, &config.listen_peer_urls, IdScheme::Sha1)? })
}
