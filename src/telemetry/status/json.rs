//! The status as JSON. `docs/monitoring.md` lists the keys; keys may be added, but never removed.
//!
//! The commands read the documents of the previous release too, so a new field must be an `Option`, or have a default.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::problems::Problem;
use super::samples::{SERIES, Sample};
use super::{NodeRole, ServerStatus, Status, TroubledClient, unix_ms};
use crate::telemetry::metrics::backups::{Shipping, ShippingReport};

/// The contents of `/status.json`. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    pub at: u64,
    pub name: String,
    pub role: Option<String>,
    pub cluster_id: Option<String>,
    pub etcd_cluster_id: Option<String>,
    pub version: String,
    pub state: String,
    pub verdict: String,
    pub problems: Vec<Problem>,
    pub writable: bool,
    /// Why writes fail, if they do.
    pub reason: Option<String>,
    pub changed_at: u64,
    pub servers: Vec<Server>,
    pub clients: Option<Clients>,
    pub critical_zones: Option<Vec<String>>,
    pub space: Option<Space>,
    pub backups: Option<Backups>,
    pub history: Vec<Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Server {
    pub id: Option<String>,
    pub name: String,
    pub label: String,
    pub address: String,
    pub state: String,
    pub unfit: Option<String>,
    pub role: String,
    pub zone: Option<String>,
    pub error: Option<String>,
    pub lag_entries: Option<u64>,
    pub latency_ms: Option<f64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clients {
    pub known: usize,
    pub answering: usize,
    pub troubled: Vec<Client>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Client {
    pub name: String,
    pub address: String,
    pub state: String,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Space {
    pub used_bytes: u64,
    pub quota_bytes: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Backups {
    pub newest_at: Option<u64>,
    pub missed_at: Option<u64>,
    pub error: Option<String>,
    pub continuous: Option<ShippingReport>,
}

impl Status {
    pub fn to_json(&self) -> Value {
        let problems = self.problems();
        let (state, verdict) = self.verdict(&problems);
        json!(Document {
            at: unix_ms(self.at),
            name: self.name.clone(),
            role: match self.role {
                NodeRole::Member | NodeRole::Server => Some("server".into()),
                NodeRole::Client | NodeRole::EtcdClient => Some("client".into()),
                NodeRole::Starting | NodeRole::Waiting => None,
            },
            cluster_id: self.cluster_id(),
            etcd_cluster_id: self.etcd_cluster_id(),
            version: env!("CARGO_PKG_VERSION").into(),
            state: state.into(),
            verdict: verdict.into(),
            problems,
            writable: self.access.refusal.is_none(),
            reason: self.access.refusal.clone(),
            changed_at: unix_ms(self.access.since),
            servers: self.servers.iter().map(|server| self.server(server)).collect(),
            clients: self.notes.clients.as_ref().map(|clients| Clients {
                known: clients.known,
                answering: clients.answering,
                troubled: clients.troubled.iter().map(client).collect(),
            }),
            critical_zones: self.critical_zones().map(|zones| zones.into_iter().map(Into::into).collect()),
            space: self.space().map(|(used_bytes, quota_bytes)| Space { used_bytes, quota_bytes }),
            backups: self.backups.as_ref().map(|backups| Backups {
                newest_at: backups.newest.map(unix_ms),
                missed_at: backups.missed.map(unix_ms),
                error: backups.failure.clone(),
                continuous: backups.shipping.as_ref().map(Shipping::report),
            }),
            history: self.samples.iter().map(sample).collect(),
        })
    }

    /// The document for a caller without a login. It has the same keys, but no name, address or location.
    pub fn to_summary(&self) -> Value {
        let problems = self.problems();
        let (state, verdict) = self.verdict(&problems);
        let without_details = |Problem { id, severity, is_local, .. }| Problem {
            title: id.clone(),
            id,
            severity,
            detail: String::new(),
            action: "Log in to see the details.".into(),
            server: None,
            is_local,
        };
        json!(Document {
            at: unix_ms(self.at),
            version: env!("CARGO_PKG_VERSION").into(),
            state: state.into(),
            verdict: verdict.into(),
            problems: problems.into_iter().map(without_details).collect(),
            writable: self.access.refusal.is_none(),
            changed_at: unix_ms(self.access.since),
            ..Document::default()
        })
    }

    fn server(&self, server: &ServerStatus) -> Server {
        Server {
            id: (server.member.id != 0).then(|| format!("{:x}", server.member.id)),
            name: server.name().into(),
            label: server.label(),
            address: server.address().into(),
            state: self.state_of(server).1,
            unfit: self.unfit_cause_of(server).map(|cause| cause.label().into()),
            role: self.role_of(server).into(),
            zone: self.zone_of(server).map(Into::into),
            error: server.answer.as_ref().err().cloned(),
            lag_entries: self.lag_of(server),
            latency_ms: server.answer.as_ref().ok().and_then(|answer| answer.round_trip).map(|took| took.as_secs_f64() * 1000.0),
        }
    }
}

fn client(client: &TroubledClient) -> Client {
    let state = if client.is_disk_full { "Its disk is full" } else { "Does not answer" };
    Client { name: client.name.clone(), address: client.address.clone(), state: state.into() }
}

fn sample(sample: &Sample) -> Value {
    let rounded = |value: f32| (f64::from(value) * 1000.0).round() / 1000.0;
    let values = SERIES.iter().zip(sample.values).map(|((key, ..), value)| (*key, json!(value.map(rounded))));
    values.chain([("secondsAgo", json!(sample.age.as_secs()))]).collect()
}
