//! Formats numbers and times for people, and arguments for the commands that the status page suggests.

use std::time::{Duration, SystemTime};

use chrono::DateTime;

use crate::util::unix_time;

/// Milliseconds since the Unix epoch, the format of times in the JSON.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = unix_time::since_epoch(time);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a time like `2026-01-02 03:04:05 UTC`.
pub(crate) fn time(time: SystemTime) -> String {
    DateTime::from_timestamp((unix_ms(time) / 1000).cast_signed(), 0).unwrap_or_default().to_string()
}

/// Formats a past time like `2026-01-02 03:04:05 UTC (3 minutes ago)`.
pub(crate) fn past(then: SystemTime, now: SystemTime) -> String {
    format!("{} ({} ago)", time(then), duration(now.duration_since(then).unwrap_or_default()))
}

/// Formats a duration in the largest unit that fits into it at least twice.
pub(super) fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let smallest = (1, if seconds == 1 { "second" } else { "seconds" });
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or(smallest);
    format!("{} {unit}", seconds / size)
}

/// Formats a size like `1.5 GiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    let (shift, unit) = [(30, "GiB"), (20, "MiB")].into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((10, "KiB"));
    format!("{} {unit}", number(bytes as f64 / f64::from(1 << shift)))
}

/// Formats a number with two decimals if it is below 1, with one decimal if it is below 10, and otherwise without decimals.
pub(super) fn number(value: f64) -> String {
    match value {
        0.0 | 10.0.. => format!("{value:.0}"),
        1.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

pub(crate) fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}

/// A name or a URL as an argument of a printed command. The text comes from another machine, so this returns `placeholder` instead if a
/// shell would interpret the text, or if it would be taken for a flag.
pub(crate) fn argument<'a>(text: &'a str, placeholder: &'a str) -> &'a str {
    let is_plain = text.chars().all(|char| char.is_ascii_alphanumeric() || "-_.:/[]".contains(char));
    if is_plain && !text.is_empty() && !text.starts_with('-') { text } else { placeholder }
}
