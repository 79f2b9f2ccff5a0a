//! Results of the `/livez` and `/readyz` checks, under etcd's names. `/health` is counted in the server metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use prometheus_client::metrics::MetricType;

use super::instruments::Counter;
use super::text::{Page, encode_counter};
use crate::util::sync::lock;

/// The checks by path and name. A check appears after its first run.
#[derive(Debug, Default)]
pub(crate) struct HealthChecks(Mutex<BTreeMap<(&'static str, &'static str), HealthCheck>>);

#[derive(Debug, Default)]
struct HealthCheck {
    passed: bool,
    successes: Counter,
    errors: Counter,
}

impl HealthChecks {
    /// Counts one run of a check, such as the check `data_corruption` of the path `readyz`.
    pub fn record(&self, path: &'static str, name: &'static str, passed: bool) {
        let mut checks = lock(&self.0);
        let check = checks.entry((path, name)).or_default();
        check.passed = passed;
        if passed { &check.successes } else { &check.errors }.inc();
    }
}

/// Writes the health check metrics, if any check has run.
pub(super) fn encode(page: &mut Page<'_>, checks: &HealthChecks) -> fmt::Result {
    let checks = lock(&checks.0);
    if checks.is_empty() {
        return Ok(());
    }
    let labels = |(path, name): &(&'static str, &'static str)| vec![("type", *path), ("name", *name)];
    let mut last = page.family("etcd_server_healthcheck", "The result of each kind of healthcheck", MetricType::Gauge)?;
    for (check, known) in checks.iter() {
        last.encode_family(&labels(check))?.encode_gauge(&i64::from(known.passed))?;
    }
    let mut total = page.family("etcd_server_healthchecks", "The total number of each kind of healthcheck", MetricType::Counter)?;
    for (check, known) in checks.iter() {
        for (status, count) in [("success", &known.successes), ("error", &known.errors)] {
            encode_counter(&mut total, &[labels(check), vec![("status", status)]].concat(), count)?;
        }
    }
    Ok(())
}
