//! The client's calls for the status of members and of the cluster, for alarms, and for the upkeep of the storage.
//!
//! The `last_*` methods make no request. They ask the member in this process if there is one, even while it is unhealthy and calls bypass
//! it. If that member has shut down, they return its last known values. A remote client returns the last response that it has received.

use super::Client;
use super::backend::Target;
use crate::api::Api;
use crate::error::Result;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, HashKvRequest, HashKvResponse, Member, StatusResponse};

/// # Status and maintenance
impl Client {
    /// Reads, raises or disarms alarms.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        self.backend.alarm(request).await
    }

    /// The raised alarms.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn alarm_list(&self) -> Result<Vec<AlarmMember>> {
        Ok(self.linearizable(self.alarm(AlarmRequest { action: AlarmAction::Get as i32, ..AlarmRequest::default() })).await?.alarms)
    }

    /// Disarms an alarm, and returns the alarms that were disarmed. A default `AlarmMember`, without member and type, stands for all raised
    /// alarms.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn alarm_disarm(&self, alarm: AlarmMember) -> Result<Vec<AlarmMember>> {
        let alarms = if alarm == AlarmMember::default() { self.alarm_list().await? } else { vec![alarm] };
        let mut disarmed = Vec::new();
        for AlarmMember { member_id, alarm } in alarms {
            let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
            disarmed.extend(self.alarm(request).await?.alarms);
        }
        Ok(disarmed)
    }

    /// The members of the cluster, sorted by ID.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn member_list(&self) -> Result<Vec<Member>> {
        self.linearizable(self.backend.member_list()).await
    }

    /// The status of the member that this client is connected to: versions, leader, term, log indexes, alarms (`errors`), and sizes in
    /// bytes. It involves no other member, so it works without a leader.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn member_status(&self) -> Result<StatusResponse> {
        self.backend.member_status().await
    }

    /// Returns the alarms that the in-process member currently knows of, without making a request. A remote client returns the last result
    /// of [`alarm_list`](Self::alarm_list), or an empty list before the first such call.
    pub fn last_alarms(&self) -> Vec<AlarmMember> {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(|api| api.member.machine.alarms(), |last| last.alarms.clone()),
            Target::Remote(remote) => remote.last_known().alarms,
        }
    }

    /// Returns the cluster's members as the in-process member currently knows them, without making a request. A remote client returns the
    /// last result of [`member_list`](Self::member_list), or an empty list before the first such call.
    pub fn last_members(&self) -> Vec<Member> {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(Api::members, |last| last.members.clone()),
            Target::Remote(remote) => remote.last_known().members,
        }
    }

    /// Returns the in-process member's status without making a request. A remote client returns the last result of
    /// [`member_status`](Self::member_status), or an empty status before the first such call.
    pub fn last_status(&self) -> StatusResponse {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(Api::status_now, |last| last.status.clone()),
            Target::Remote(remote) => remote.last_known().status,
        }
    }

    /// Returns the newest known revision without making a request. An in-process client returns the revision that its member has applied. A
    /// remote client returns the highest revision seen in a response, or 0 before the first response.
    pub fn revision(&self) -> i64 {
        match self.backend.target() {
            Target::InProcess(local) => local.header().revision,
            Target::Remote(remote) => remote.revision(),
        }
    }

    /// The CRC-32C of the history up to a revision (0: the current one), as in etcd's HashKV. In the response, `hash` covers the revisions
    /// after `compact_revision` (-1: from the first on) up to `hash_revision`. Members whose responses agree in these three fields have the
    /// same history.
    ///
    /// # Errors
    /// `Compacted` and `FutureRevision` as [`Error::Apply`](crate::Error::Apply).
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse> {
        self.backend.hash_kv(HashKvRequest { revision }).await
    }

    /// Rewrites the storage into new files while it is in use, and returns when the old ones are removed.
    ///
    /// # Errors
    /// `Io` if there is not enough disk space; the old files remain in use.
    pub async fn defragment(&self) -> Result<()> {
        self.backend.defragment().await
    }
}
