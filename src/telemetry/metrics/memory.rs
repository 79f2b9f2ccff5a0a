//! The metrics of the [memory pool for clients](crate::budget::memory): the bytes in use, the work that waits, and the refused requests.
//!
//! The pool counts each use of memory as a [`Part`]. The metrics group these parts under fewer labels.

use std::fmt;

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::text::Page;
use crate::budget::memory::{Buffer, ClientMemory, Part, Queued, Standing};

/// The values of the label `use` for used memory, each with the parts of the pool that it adds up.
const USES: [(&str, &[Part]); 9] = [
    ("state", &[Part::State]),
    ("connections", &[Part::Standing(Standing::Connections), Part::Windows]),
    ("watches", &[Part::Standing(Standing::Idle), Part::Standing(Standing::Keys)]),
    ("calls", &[Part::Standing(Standing::Streams), Part::Standing(Standing::Requests), Part::Standing(Standing::Waiters)]),
    ("uploads", &[queued(Queued::Uploads)]),
    ("results", &[queued(Queued::Results)]),
    ("reads", &[queued(Queued::Reads), queued(Queued::HugeReads), Part::Buffer(Buffer::Unencoded), Part::Buffer(Buffer::Responses)]),
    ("conversions", &[queued(Queued::Conversions)]),
    ("events", &[Part::Buffer(Buffer::Events)]),
];

const fn queued(part: Queued) -> Part {
    Part::Buffer(Buffer::Queued(part))
}

/// The values of the label `use` for waiting work, each with its queue.
const QUEUES: [(&str, Queued); 5] = [
    ("uploads", Queued::Uploads),
    ("results", Queued::Results),
    ("reads", Queued::Reads),
    ("huge_reads", Queued::HugeReads),
    ("conversions", Queued::Conversions),
];

pub(super) fn encode(page: &mut Page<'_>, memory: &ClientMemory) -> fmt::Result {
    let pool = i64::try_from(memory.bytes()).unwrap_or(i64::MAX);
    page.gauge("quorate_memory_pool_bytes", "The part of the memory limit for keys, leases and clients", pool)?;
    page.gauge("quorate_memory_low", "Whether keys, revisions and leases leave little memory", i64::from(memory.is_low()))?;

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
