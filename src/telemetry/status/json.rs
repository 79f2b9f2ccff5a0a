//! Renders a status as JSON. `docs/monitoring.md` lists the keys; keys may be added, but never removed.

use serde_json::{Value, json};

use super::problems::Problem;
use super::samples::{SERIES, Sample};
use super::{Clients, NodeRole, ServerStatus, Status, unix_ms};
use crate::proto::stream::Problem as Cause;

impl Status {
    pub fn to_json(&self) -> Value {
        let problems = self.problems();
        let (state, verdict) = self.verdict(&problems);
        let role = match self.role {
            NodeRole::Member | NodeRole::Server => Some("server"),
            NodeRole::Client | NodeRole::EtcdClient => Some("client"),
            NodeRole::Starting | NodeRole::Waiting => None,
        };
        let backups = self.backups.as_ref().map(|backups| {
            json!({
                "newestAt": backups.newest.map(unix_ms),
                "missedAt": backups.missed.map(unix_ms),
                "error": backups.failure,
                "continuous": backups.shipping.as_ref().map(|shipping| shipping.to_json()),
            })
        });
        json!({
            "at": unix_ms(self.at),
            "name": self.name,
            "role": role,
            "clusterId": self.cluster_id(),
            "etcdClusterId": self.etcd_cluster_id(),
            "version": env!("CARGO_PKG_VERSION"),
            "state": state,
            "verdict": verdict,
            "problems": problems.iter().map(Problem::to_json).collect::<Value>(),
            "writable": self.access.refusal.is_none(),
            "reason": self.access.refusal,
            "changedAt": unix_ms(self.access.since),
            "servers": self.servers.iter().map(|server| self.server_json(server)).collect::<Value>(),
            "clients": self.notes.clients.as_ref().map(clients),
            "criticalZones": self.critical_zones(),
            "space": self.space().map(|(used, quota)| json!({ "usedBytes": used, "quotaBytes": quota })),
            "backups": backups,
            "history": self.samples.iter().map(sample).collect::<Value>(),
        })
    }

    fn server_json(&self, server: &ServerStatus) -> Value {
        json!({
            "id": (server.member.id != 0).then(|| format!("{:x}", server.member.id)),
            "name": server.name(),
            "label": server.label(),
            "address": server.address(),
            "state": self.state_of(server).1,
            "unfit": self.unfit_cause_of(server).map(Cause::label),
            "role": self.role_of(server),
            "zone": self.zone_of(server),
            "error": server.answer.as_ref().err(),
            "lagEntries": self.lag_of(server),
            "latencyMs": server.answer.as_ref().ok().and_then(|answer| answer.round_trip).map(|took| took.as_secs_f64() * 1000.0),
        })
    }
}

impl Problem {
    pub fn to_json(&self) -> Value {
        let Problem { id, severity, title, detail, action, server, is_local } = self;
        json!({ "id": id, "severity": severity.name(), "title": title, "detail": detail, "action": action, "server": server, "local": is_local })
    }
}

fn clients(Clients { known, answering, troubled }: &Clients) -> Value {
    let troubled = troubled.iter().map(|client| {
        let state = if client.is_disk_full { "Its disk is full" } else { "Does not answer" };
        json!({ "name": client.name, "address": client.address, "state": state })
    });
    json!({ "known": known, "answering": answering, "troubled": troubled.collect::<Value>() })
}

fn sample(sample: &Sample) -> Value {
    let rounded = |value: f32| (f64::from(value) * 1000.0).round() / 1000.0;
    let values = SERIES.iter().zip(sample.values).map(|((key, ..), value)| (*key, json!(value.map(rounded))));
    values.chain([("secondsAgo", json!(sample.age.as_secs()))]).collect()
}
