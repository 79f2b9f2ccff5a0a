//! The metrics of the [memory for clients](crate::budget::memory).

use std::fmt;

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::text::Page;
use crate::budget::memory::{ClientMemory, Part};

const USES: [(&str, &[Part]); 9] = [
    ("state", &[Part::State]),
    ("connections", &[Part::Connections, Part::Windows]),
    ("watches", &[Part::Idle, Part::Keys]),
    ("calls", &[Part::Streams, Part::Requests, Part::Waiters]),
    ("uploads", &[Part::Uploads]),
    ("results", &[Part::Results]),
    ("reads", &[Part::Reads, Part::HugeReads, Part::Unencoded, Part::Responses]),
    ("conversions", &[Part::Conversions]),
    ("events", &[Part::Events]),
];

const QUEUES: [(&str, Part); 5] = [
    ("uploads", Part::Uploads),
    ("results", Part::Results),
    ("reads", Part::Reads),
    ("huge_reads", Part::HugeReads),
    ("conversions", Part::Conversions),
];

pub(super) fn encode(page: &mut Page<'_>, memory: &ClientMemory) -> fmt::Result {
    let pool = i64::try_from(memory.bytes()).unwrap_or(i64::MAX);
    page.gauge("quorate_memory_pool_bytes", "The part of the memory limit for keys, leases and clients", pool)?;

    let mut family = page.family("quorate_memory_used_bytes", "The counted memory in that pool", MetricType::Gauge)?;
    for (label, parts) in USES {
        family.encode_family(&[("use", label)])?.encode_gauge(&(memory.total(parts) as i64))?;
    }

    let mut family = page.family("quorate_memory_waiters", "Large work that waits for memory", MetricType::Gauge)?;
    for (label, part) in QUEUES {
        family.encode_family(&[("use", label)])?.encode_gauge(&(memory.waiting(part) as i64))?;
    }

    let mut family = page.family("quorate_requests_refused", "Requests of clients that a limit has refused", MetricType::Counter)?;
    for (label, count) in memory.pressure.refusals() {
        family.encode_family(&[("reason", label)])?.encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
    }
    Ok(())
}
