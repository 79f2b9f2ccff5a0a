//! A node's observability: the status page and request spans. Alerts and dashboards are tested by `tests/monitoring/run`.
#![cfg(all(feature = "cli", feature = "opentelemetry"))]

mod common;
#[path = "common/nodes.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod nodes;
#[path = "observability/spans.rs"]
mod spans;
#[path = "observability/status_page.rs"]
mod status_page;
#[path = "common/users.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod users;

use common::{Kind, ports};

fn quorate() -> Kind {
    Kind::Quorate(env!("CARGO_BIN_EXE_quorate").into())
}
