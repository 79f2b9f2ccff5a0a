//! Members with `initial-cluster-state=auto` on the hosts of a simulated cluster. They are ended, wiped and imaged like nodes.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::super::{Cluster, START_RETRY, no_such_member, open, run_in};
use crate::config::{BackupConfig, ClusterState, Config, StandaloneOptions};
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::server::{Origin, Server, is_blank};
use crate::standalone::lifecycle::{Lifecycle, Machine};
use crate::standalone::port::Port;
use crate::storage::dir::identity_in;
use crate::storage::replace::MEMBER;

impl Cluster {
    /// The settings of a host's member, with the `listed` hosts as its `initial-cluster`. Its directory changes when the member ends.
    pub fn member_config(&self, host: usize, listed: &[usize]) -> Config {
        self.export_member(host);
        let listed: Vec<_> = listed.iter().map(|&other| format!("{}={}", Self::name(other), Self::peer_url(other))).collect();
        let config = Config::default().without_listeners().with_name(Self::name(host));
        config.with_initial_cluster(listed.join(",")).with_data_dir(self.node_dir(host))
    }

    /// Starts a member with all hosts as its `initial-cluster`, unless it is running. Must be called within a
    /// [`LocalSet`](tokio::task::LocalSet).
    pub fn start_auto(self: &Arc<Self>, host: usize) {
        self.start_auto_with(host, &Vec::from_iter(0..self.slot_count()), None, false);
    }

    /// As [`start_auto`](Self::start_auto), with the `listed` hosts only, a backup store, and `restore=auto` if `restores` is set.
    pub fn start_auto_with(self: &Arc<Self>, host: usize, listed: &[usize], backup: Option<BackupConfig>, restores: bool) {
        let Some(process) = self.launch_node(host) else { return };
        // The flag's value `auto` sets this too.
        let config = self.member_config(host, listed).with_initial_cluster_state(ClusterState::New);
        let backup = backup.unwrap_or_else(|| BackupConfig::new(""));
        let options = StandaloneOptions { is_auto: true, restores, backup, ..StandaloneOptions::default() };
        let port = Port::new(&config, &options);
        if let Some(slot) = self.state().slots.get_mut(host) {
            slot.standalone = Some(port.handler());
        }

        let cluster = self.clone();
        tokio::task::spawn_local(process.enter(async move {
            let stop = CancellationToken::new();
            loop {
                let machine = Host { cluster: cluster.clone(), host };
                match (Lifecycle { config: &config, options: &options, port: &port, stop: &stop, machine }).run().await {
                    Err(Error::Removed) => tokio::time::sleep(START_RETRY).await,
                    outcome => return cluster.record_failure(format!("member {host} has given up: {outcome:?}")),
                }
            }
        }));
    }

    /// The cluster id and the member id in a host's directory.
    pub fn stored_ids(&self, host: usize) -> Option<(u64, u64)> {
        let identity = identity_in(&self.node_dir(host).join(MEMBER)).ok()??;
        Some((identity.cluster_id, identity.member_id))
    }

    /// Whether a member has opened its client port.
    pub fn accepts_clients(&self, host: usize) -> bool {
        self.ready_member(host).is_some_and(|(ready, ..)| ready.member.controls().startup_delay().is_none())
    }

    /// Whether a member runs, and has entries that could hold a write.
    pub fn has_entries(&self, host: usize) -> bool {
        self.ready_member(host).is_some_and(|(ready, ..)| !is_blank(&ready.member.identity, ready.member.wal(), &ready.member.machine))
    }

    pub(super) fn runs_auto(&self, host: usize) -> bool {
        self.state().slots.get(host).is_some_and(|slot| slot.standalone.is_some() && slot.node.running.is_some())
    }

    /// Passes a call to a host's process. Returns its task, and the token that is cancelled when the process terminates.
    pub(in crate::test_support::sim) fn call_auto(
        &self,
        host: usize,
        message: Bytes,
    ) -> Option<(JoinHandle<Result<Bytes, Status>>, CancellationToken)> {
        let state = self.state();
        let slot = state.slots.get(host)?;
        let running = slot.node.running.as_ref()?;
        let response = slot.standalone.as_ref()?(Message::decode(message).ok()?);
        let task = running.process.enter(async move { Ok(response.await?.encode_to_vec().into()) });
        Some((tokio::spawn(task), running.terminated.clone()))
    }
}

struct Host {
    cluster: Arc<Cluster>,
    host: usize,
}

impl Machine for Host {
    async fn listen(&mut self) -> Result<ChannelConnector> {
        Ok(ChannelConnector::for_peers(None, None))
    }

    fn show(&self, reason: &str) {
        self.cluster.note_message(&format!("member {} waits: {reason}", self.host));
        self.cluster.with_running(self.host, |running| running.waiting_reason = Some(reason.into()));
    }

    async fn start_server(&mut self, config: Config, startup_delay: Option<&'static str>) -> Result<Server> {
        let member_dir = config.effective_data_dir().join(MEMBER);
        let identity = identity_in(&member_dir)?.ok_or_else(no_such_member)?;
        self.cluster.import_member(self.host, &member_dir, &identity)?;

        let (process, terminated) = self.cluster.launch(self.host).ok_or(Error::Stopped)?;
        let opening = open(self.cluster.clone(), self.host, config, Origin::Configured, identity, member_dir);
        let opening = async move { opening.await.inspect(|ready| ready.member.controls().set_startup_delay(startup_delay)) };
        let ready = run_in(&process, &terminated, opening).await.ok_or(Error::Stopped)?;
        let ready = ready.inspect_err(|_| self.cluster.stop_server(self.host))?;

        let server = Server::simulated(ready.api, ready.opened.metrics.clone(), None);
        self.cluster.with_running(self.host, |running| {
            running.status = Some(server.status());
            running.waiting_reason = None;
        });
        Ok(server)
    }

    async fn stop_server(&mut self, _: Server) -> Result<()> {
        self.cluster.with_running(self.host, |running| running.status = None);
        self.cluster.stop_server(self.host);
        Ok(())
    }
}
