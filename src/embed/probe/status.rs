//! A client node's data for the [status page](crate::telemetry::status). It queries the servers through the prober's clients, using only
//! etcd's API.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::server::ServerProbe;
use crate::proto::etcdserverpb::{Member, StatusResponse};
use crate::runtime::tasks::join_few;
use crate::telemetry::status::samples::{RecentSamples, Timed, Totals};
use crate::telemetry::status::{SERVER_TIMEOUT, ServerAnswer, ServerStatus};
use crate::util::sync::lock;

/// Collects the load samples and the server statuses for a client node's status page.
#[derive(Default)]
pub(in crate::embed) struct ClientStatus {
    pub samples: RecentSamples,
    connections: Mutex<Vec<Arc<ServerProbe>>>,
    /// The number and the total duration of the successful probes.
    probes: Mutex<Timed>,
    /// The last member list received, which provides the names when no server responds.
    members: Mutex<Vec<Member>>,
}

impl ClientStatus {
    /// Records the current servers, and how long a probe took if it succeeded.
    pub(super) fn probed(&self, connections: &[Arc<ServerProbe>], took: Option<Duration>) {
        connections.clone_into(&mut lock(&self.connections));
        let mut probes = lock(&self.probes);
        if let Some(took) = took {
            *probes = Timed { count: probes.count + 1, seconds: probes.seconds + took.as_secs_f64() };
        }

        let revision = connections.iter().map(|connection| connection.revision()).max().filter(|revision| *revision > 0);
        self.samples.record(Totals { revision, requests: *probes, ..Totals::default() });
    }

    /// Asks all servers for their status. Returns a summary of each, and the full response of the most up-to-date server. That response is
    /// `None` if no server has answered, or if permission was denied.
    pub async fn ask(&self) -> (Vec<ServerStatus>, Option<StatusResponse>) {
        let connections = lock(&self.connections).clone();
        let until = Instant::now() + SERVER_TIMEOUT;
        let answers = join_few(connections.iter().map(|connection| connection.status(until))).await;

        // An answer is the round-trip time, the status, and the member list, if any. A server that denies permission yields an empty
        // status, without a header. Prefer a server that has a leader, and then the one that has applied the most.
        let best = answers.iter().flatten().max_by_key(|(_, status, _)| (status.leader != 0, status.raft_applied_index));
        let mut members = lock(&self.members);
        if let Some((_, _, Some(listed))) = best {
            members.clone_from(listed);
        }

        let servers = connections.iter().zip(&answers).map(|(connection, answer)| {
            // Find the server in the member list by its id, or by its URL if it has failed or denied permission.
            let id = answer.as_ref().ok().and_then(|(_, status, _)| Some(status.header.as_ref()?.member_id));
            let listed = members.iter().find(|member| id.map_or(member.client_urls.contains(&connection.endpoint), |id| member.id == id));
            let member = listed.cloned().unwrap_or_else(|| Member { id: id.unwrap_or(0), ..Member::default() });
            let answer = match answer {
                Ok((took, status, _)) => {
                    Ok(ServerAnswer { round_trip: Some(*took), applied: id.map(|_| status.raft_applied_index), problem: None })
                }
                Err(why) => Err(why.clone()),
            };
            ServerStatus { member: Member { client_urls: vec![connection.endpoint.clone()], ..member }, answer }
        });

        let mut servers: Vec<_> = servers.collect();
        servers.sort_by(|a, b| a.member.name.cmp(&b.member.name));
        // One endpoint's host name may have several addresses that lead to the same server.
        servers.dedup_by(|a, b| a.member == b.member && a.answer.is_ok() == b.answer.is_ok());
        (servers, best.map(|(_, status, _)| status.clone()).filter(|status| status.header.is_some()))
    }
}
