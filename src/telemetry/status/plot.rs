//! Plots one series of samples as inline SVG that stretches to any width, with its values as text beside it.

use std::time::Duration;

use super::format::{duration, number};
use super::samples::{SERIES, Sample, WINDOW};

/// The time axis spans the first of these durations that covers all samples, or else the whole window.
const SPANS: [Duration; 2] = [Duration::from_secs(120), Duration::from_secs(900)];

/// Plots the series with this index. Returns `None` if the series has no values.
pub(super) fn plot(samples: &[Sample], series: usize) -> Option<String> {
    let (_, title, unit) = SERIES.get(series)?;
    let value = |sample: &Sample| sample.values.get(series).copied().flatten().map(f64::from);
    let peak = samples.iter().filter_map(value).reduce(f64::max)?;
    let oldest = samples.first()?.age;
    let span = SPANS.into_iter().find(|span| oldest <= *span).unwrap_or(WINDOW);
    let mut path = String::new();
    // An interval without a value is a gap. The path command `h0` draws a value between two gaps as a dot.
    for run in samples.split(|sample| value(sample).is_none()) {
        for (at, sample) in run.iter().enumerate() {
            let x = 100.0 - 100.0 * sample.age.div_duration_f64(span);
            let y = 100.0 - 100.0 * value(sample)? / peak.max(f64::MIN_POSITIVE);
            path += &format!("{}{x:.1} {y:.0}h0", if at == 0 { 'M' } else { 'L' });
        }
    }
    let now = value(samples.last()?).map_or("none".into(), |now| format!("{} {unit}", number(now)));
    let peak = number(peak);
    let span = duration(span);
    Some(format!(
        r#"<figure><figcaption>{title}<br><b>{now}</b> <small>now; peak {peak} {unit}</small></figcaption>
<svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true"><path d="{path}"/></svg>
<small class="axis"><span>{span} ago</span><span>now</span></small></figure>"#
    ))
}
