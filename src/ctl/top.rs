//! The report of `quorate top`, which shows where a cluster's load comes from.
//!
//! All members record their load for the same duration; each result is a *sample*. The samples are merged into two tables: one by client
//! connection, and one by method and key prefix. Each table is then ranked, and cut to its top rows.
//!
//! A row ranks by its share of the *volume* or by its share of the time, whichever is larger, so a client that dominates either has a row.
//! The volume (`Load::weight`) is the bytes transferred, plus a fixed amount for each request, watch, event and deleted key.
//!
//! A client's *name* is its user, or else the name in its certificate.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::members::MissingMembers;
use super::{REST, TOTAL, size};
use crate::api::methods::SAMPLE;
use crate::error::Result;
use crate::proto::diagnostics::{ClientLoad, Load, SampleRequest, SampleResponse};
use crate::runtime::tasks::join_few;
use crate::telemetry::key_names::{escaped, shortened};

/// Maximum rows of a table. One more row has the sum of the others.
const ROWS_MAX: usize = 15;

/// How long a member may take to respond after the end of its sample.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection is *brief* if it has no watch and at most this many requests. A script that runs etcdctl in a loop makes many of those,
/// each from a new port. So brief connections share a row if at least [`BRIEF_CONNECTIONS_MIN`] of them have the same IP address and name.
const BRIEF_REQUESTS_MAX: u64 = 3;
const BRIEF_CONNECTIONS_MIN: usize = 3;

/// If a table cannot list all connections, those with a smaller [share] than this get one row for each IP address and name.
const OWN_ROW_SHARE_MIN: u128 = SHARE_ALL / 20;

/// The [share] that stands for 100%. Shares are fixed-point numbers.
const SHARE_ALL: u128 = 1 << 40;

/// The load of a cluster during one sample.
#[derive(Default)]
pub struct TopReport {
    duration: Duration,
    members: Vec<String>,
    total: Load,
    /// By address, name and member.
    clients: LoadTable<3>,
    /// By method and prefix.
    methods: LoadTable<2>,
    /// The members whose load is not included.
    pub missing: MissingMembers,
}

impl TopReport {
    /// Samples all members at once.
    ///
    /// # Errors
    /// `Refused`, with the reason for each member, if none has answered; the errors of [`Cluster::client`].
    pub async fn fetch(cluster: &Cluster, duration: Duration, depth: u32) -> Result<TopReport> {
        let (members, missing) = cluster.connect_members().await?;
        let request = SampleRequest { duration_ms: duration.as_millis() as u64, depth };
        let limit = duration.saturating_add(RESPONSE_TIMEOUT);
        let samples = join_few(members.iter().map(|member| timeout(limit, member.call(SAMPLE, &request)))).await;

        let mut report = TopReport { duration, missing, ..TopReport::default() };
        for (member, sample) in members.into_iter().zip(samples) {
            match sample.unwrap_or_else(|_| Err("no answer in time".into())) {
                Ok(sample) => report.include(member.name, sample),
                Err(reason) => report.missing.push(member.name, reason),
            }
        }
        report.merge_small_connections();
        if report.members.is_empty() { Err(report.missing.to_error()) } else { Ok(report) }
    }

    /// Adds one member's sample. Its brief connections are merged as described at [`BRIEF_REQUESTS_MAX`].
    fn include(&mut self, member: String, sample: SampleResponse) {
        let mut brief: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for source in sample.clients.iter().filter_map(brief_source) {
            *brief.entry(source).or_default() += 1;
        }
        for client in &sample.clients {
            let merged = brief_source(client).filter(|source| brief.get(source).is_some_and(|count| *count >= BRIEF_CONNECTIONS_MIN));
            let address = merged.map_or_else(|| client.address.clone(), |(ip, _)| format!("{ip}:*"));
            self.clients.include([address, client.name.clone(), member.clone()], client.load);
        }

        for row in sample.methods {
            // The member shortens a long `prefix`, and then also sends it in `whole_prefix` if the sample has room for that.
            self.methods.include([row.method, escaped(&row.whole_prefix, &row.prefix)], row.load);
        }
        self.total.include(&sample.total.unwrap_or_default());
        self.members.push(member);
    }

    /// If the table cannot list all connections, merges the small ones that have the same IP address, name and member into one row, `ip:*`.
    /// A client whose load is spread over many connections then ranks by their sum.
    fn merge_small_connections(&mut self) {
        if self.clients.0.len() <= ROWS_MAX {
            return;
        }

        // Group the rows by their *source*, the labels that they would have once merged: `ip:*` replaces the address of a small row.
        let mut sources: BTreeMap<[String; 3], Vec<_>> = BTreeMap::new();
        for (labels, load) in std::mem::take(&mut self.clients.0) {
            let mut source = labels.clone();
            if let Some((ip, _port)) = labels[0].rsplit_once(':').filter(|_| share(&load, &self.total) < OWN_ROW_SHARE_MIN) {
                source[0] = format!("{ip}:*");
            }
            sources.entry(source).or_default().push((labels, load));
        }

        // Rebuild the table. A row that is alone in its group keeps its port.
        for (source, connections) in sources {
            let is_merged = connections.len() > 1;
            for (labels, load) in connections {
                self.clients.include(if is_merged { source.clone() } else { labels }, Some(load));
            }
        }
    }

    /// The requests, bytes received and sent, time, deleted keys, watches and events of each top client, and then its address, name and
    /// member. The last rows have the sum of the other clients, if any, and the total.
    pub fn clients(&self) -> Vec<[String; 10]> {
        let mut rows = self.clients.cells(self.total);
        rows.push(cells(&[TOTAL.into()], &self.total));
        rows
    }

    /// The same figures as in [`clients`](Self::clients), and then a method and a prefix.
    pub fn methods(&self) -> Vec<[String; 9]> {
        let mut rows: Vec<[String; 9]> = self.methods.cells(self.total);
        for [.., prefix] in &mut rows {
            *prefix = shortened(prefix);
        }
        rows
    }

    /// The members and the duration of the sample.
    pub fn summary(&self) -> String {
        format!("Sampled {} for {:?}.", self.members.join(", "), self.duration)
    }

    /// The whole report, with exact numbers.
    pub fn to_json(&self) -> Value {
        let (clients, other_clients) = self.clients.to_json(self.total, ["address", "user", "member"]);
        let (methods, other_methods) = self.methods.to_json(self.total, ["method", "prefix"]);
        json!({
            "seconds": self.duration.as_secs_f64(),
            "members": self.members,
            "total": figures(&self.total),
            "clients": clients,
            "otherClients": other_clients,
            "methods": methods,
            "otherMethods": other_methods,
            "missing": self.missing.to_json(),
        })
    }
}

/// The larger of a load's shares of the total volume and of the total time, out of [`SHARE_ALL`].
fn share(load: &Load, total: &Load) -> u128 {
    let of = |part: u64, all: u64| u128::from(part) * SHARE_ALL / u128::from(all.max(1));
    of(load.weight(), total.weight()).max(of(load.time_us, total.time_us))
}

/// The IP address and name of a brief connection; `None` for any other.
fn brief_source(client: &ClientLoad) -> Option<(&str, &str)> {
    let load = client.load?;
    let (ip, _port) = client.address.rsplit_once(':')?;
    (load.requests <= BRIEF_REQUESTS_MAX && load.watches == 0).then_some((ip, &client.name))
}

/// The load of each row, by the row's labels.
#[derive(Default)]
struct LoadTable<const LABELS: usize>(BTreeMap<[String; LABELS], Load>);

impl<const LABELS: usize> LoadTable<LABELS> {
    fn include(&mut self, labels: [String; LABELS], load: Option<Load>) {
        self.0.entry(labels).or_default().include(&load.unwrap_or_default());
    }

    /// The [`ROWS_MAX`] rows with the largest [share], in descending order, and the part of `total` that they do not account for.
    fn ranked(&self, total: Load) -> (Vec<(&[String; LABELS], &Load)>, Load) {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.sort_by_key(|(_, load)| Reverse(share(load, &total)));
        rows.truncate(ROWS_MAX);

        let mut rest = total;
        rows.iter().for_each(|(_, load)| rest.combine(load, u64::saturating_sub));
        (rows, rest)
    }

    fn cells<const COLUMNS: usize>(&self, total: Load) -> Vec<[String; COLUMNS]> {
        let (rows, rest) = self.ranked(total);
        let rest = (rest != Load::default()).then(|| cells(&[REST.into()], &rest));
        rows.into_iter().map(|(labels, load)| cells(labels, load)).chain(rest).collect()
    }

    fn to_json(&self, total: Load, names: [&str; LABELS]) -> (Value, Value) {
        let (rows, rest) = self.ranked(total);
        let rows = rows.into_iter().map(|(labels, load)| {
            let mut row = figures(load);
            for (name, label) in names.iter().zip(labels) {
                row[name] = label.as_str().into();
            }
            row
        });
        (rows.collect(), figures(&rest))
    }
}

/// The figures and then the labels of a row. Any further cells are empty.
fn cells<const COLUMNS: usize>(labels: &[String], load: &Load) -> [String; COLUMNS] {
    let time = format!("{} ms", load.time_us.div_ceil(1000));
    let [requests, deleted, watches, events] = [load.requests, load.deleted_keys, load.watches, load.events].map(|count| count.to_string());
    let figures = [requests, size(load.received_bytes), size(load.sent_bytes), time, deleted, watches, events];
    let mut cells = figures.into_iter().chain(labels.to_vec());
    std::array::from_fn(|_| cells.next().unwrap_or_default())
}

fn figures(load: &Load) -> Value {
    json!({
        "requests": load.requests,
        "receivedBytes": load.received_bytes,
        "sentBytes": load.sent_bytes,
        "timeMs": load.time_us as f64 / 1000.0,
        "deletedKeys": load.deleted_keys,
        "watches": load.watches,
        "events": load.events,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The address of the first row, when `culprit` has these connections beside twenty clients that each send and wait a lot.
    fn first_beside_bystanders(connections: u16, culprit: Load) -> Value {
        let bystander = Load::of_request(100_000, 0, Duration::from_millis(100));
        let bystanders = (0..20).map(|number| (format!("10.0.1.{number}:1"), bystander));
        let mut sample = SampleResponse::default();
        for (address, load) in bystanders.chain((0..connections).map(|port| (format!("10.0.0.1:{port}"), culprit))) {
            sample.total.get_or_insert_default().include(&load);
            sample.clients.push(ClientLoad { address, name: String::new(), load: Some(load) });
        }

        let mut report = TopReport::default();
        report.include("member".into(), sample);
        report.merge_small_connections();
        report.to_json()["clients"][0]["address"].clone()
    }

    #[test]
    fn costly_client_comes_first() {
        let small = Load { requests: 10, ..Load::default() };
        assert_eq!(first_beside_bystanders(1, Load { time_us: 5_000_000, ..small }), "10.0.0.1:0");
        assert_eq!(first_beside_bystanders(1, Load { deleted_keys: 100_000, ..small }), "10.0.0.1:0");
        assert_eq!(first_beside_bystanders(100, Load { sent_bytes: 50_000, ..small }), "10.0.0.1:*");
        assert_eq!(first_beside_bystanders(1, small), "10.0.1.0:1");
    }
}
