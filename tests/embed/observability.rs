//! A node's observability: the status page and request spans. Alerts and dashboards are tested by `tests/monitoring/run`.

mod spans;
mod status_page;

use harness::{Kind, ports};

fn quorate() -> Kind {
    Kind::Quorate(harness::binary())
}
