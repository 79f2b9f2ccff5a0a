//! The text format of `/metrics`.
//!
//! `prometheus_client` writes OpenMetrics, in which a counter `x_total` belongs to a family `x` and the text ends with `# EOF`. etcd serves
//! the older format 0.0.4, where the family has the name of its samples. Like etcd, quorate serves 0.0.4, so [`plain`] translates the text
//! to it. Some of etcd's counters do not end in `_total` at all ([`BARE_COUNTERS`]).

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeLabelSet, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::instruments::{Counter, Histogram};

/// etcd's counters whose names do not end in `_total`.
const BARE_COUNTERS: [&str; 7] = [
    "etcd_server_health_success",
    "etcd_server_health_failures",
    "etcd_server_learner_promote_successes",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_failures",
];

/// Writes families of metrics.
pub(super) struct Page<'a>(pub DescriptorEncoder<'a>);

impl Page<'_> {
    pub fn family<'s>(&'s mut self, name: &'s str, help: &str, kind: MetricType) -> Result<MetricEncoder<'s>, fmt::Error> {
        self.0.encode_descriptor(name, help, None, kind)
    }

    /// Writes a counter. `name` omits the `_total` suffix.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        self.family(name, help, MetricType::Counter)?.encode_counter::<NoLabelSet, u64, u64>(&value, None)
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.family(name, help, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Writes a gauge that is always 1 and carries its information in a label.
    pub fn info(&mut self, name: &str, help: &str, label: &str, value: &str) -> fmt::Result {
        self.family(name, help, MetricType::Gauge)?.encode_family(&[(label, value)])?.encode_gauge(&1i64)
    }

    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) -> fmt::Result {
        encode_histogram(self.family(name, help, MetricType::Histogram)?, histogram)
    }
}

pub(super) fn encode_counter(family: &mut MetricEncoder<'_>, labels: &impl EncodeLabelSet, counter: &Counter) -> fmt::Result {
    family.encode_family(labels)?.encode_counter::<NoLabelSet, u64, u64>(&counter.get(), None)
}

pub(super) fn encode_histogram(mut encoder: MetricEncoder<'_>, histogram: &Histogram) -> fmt::Result {
    // The last bucket is for the values above all bounds. A missing count is 0.
    let bounds = histogram.bounds.iter().copied().chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(histogram.counts.iter().copied().chain(std::iter::repeat(0))).collect();
    let count = buckets.iter().map(|(_, count)| count).sum();
    encoder.encode_histogram::<NoLabelSet>(histogram.sum, count, &buckets, None)
}

/// Translates OpenMetrics' text to the plain format 0.0.4.
pub(super) fn plain(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    // The name and text of the last HELP line. The line is held back until the TYPE line that follows it determines the name's suffix.
    let mut help = None;
    // The name of the current family, if it is one of `BARE_COUNTERS`. Its samples lose the `_total` that OpenMetrics has added.
    let mut bare = None;
    for line in text.lines() {
        if let Some(comment) = line.strip_prefix("# HELP ") {
            help = comment.split_once(' ');
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|comment| comment.split_once(' ')) {
            bare = BARE_COUNTERS.contains(&name).then_some(name);
            // `suffix` turns the family's name into the name of its samples. `kind` becomes the family's type in the plain format.
            let (suffix, kind) = match kind {
                "counter" if bare.is_none() => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                "stateset" => ("", "gauge"),
                kind => ("", kind),
            };
            if let Some((_, text)) = help.take() {
                out.extend(["# HELP ", name, suffix, " ", text, "\n"]);
            }
            out.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            // A sample: `name{labels} value`, where the labels are optional. All other comments, such as `# EOF`, are dropped.
            let (name, rest) = line.split_at(line.find(['{', ' ']).unwrap_or(line.len()));
            let name = match bare {
                Some(bare) if name.strip_suffix("_total") == Some(bare) => bare,
                _ => name,
            };
            // Drop the exemplar (` # {...} ...`) after the value, which only OpenMetrics has.
            let rest = rest.split_once(" # {").map_or(rest, |(rest, _)| rest);
            out.push_str(name);
            // Rewrite the labels of a histogram's bucket, which may have no label besides `le`. Any other sample is copied.
            match rest.split_once("} ").and_then(|(labels, value)| Some((bucket(labels.strip_prefix('{')?)?, value))) {
                Some((("", bound), value)) => out.extend(["{le=\"", bound, "\"} ", value]),
                Some(((labels, bound), value)) => out.extend(["{", labels, ",le=\"", bound, "\"} ", value]),
                None => out.push_str(rest),
            }
            out.push('\n');
        }
    }
    out
}

/// Splits a bucket's labels into the other labels and the bound: `le="10.0",x="y"` gives `x="y"` and `10`. `None` unless `le` is the first
/// or last label. The caller writes the bound as etcd does, as the last label and without ".0" for whole numbers, so that Prometheus does
/// not treat the series as distinct from etcd's.
fn bucket(labels: &str) -> Option<(&str, &str)> {
    let (labels, bound) = match labels.strip_prefix("le=\"") {
        Some(rest) => rest.split_once('"').map(|(bound, labels)| (labels.trim_start_matches(','), bound))?,
        None => labels.rsplit_once(",le=\"").and_then(|(labels, bound)| Some((labels, bound.strip_suffix('"')?)))?,
    };
    let whole = bound.strip_suffix(".0").filter(|whole| whole.bytes().all(|byte| byte.is_ascii_digit()));
    Some((labels, whole.unwrap_or(bound)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_metrics_are_translated() {
        let open = "# HELP a A.\n# TYPE a counter\n# UNIT a bytes\na_total{x=\"1.0\"} 1 # {id=\"3\"} 1.0 2.0\n# TYPE b unknown\nb 1\n\
                    # TYPE c info\nc_info{le=\"q.0\"} 1\n# TYPE d histogram\nd_bucket{x=\"y\",le=\"10.0\"} 1\n# EOF\n";
        let expected = "# HELP a_total A.\n# TYPE a_total counter\na_total{x=\"1.0\"} 1\n# TYPE b untyped\nb 1\n\
                        # TYPE c_info gauge\nc_info{le=\"q.0\"} 1\n# TYPE d histogram\nd_bucket{x=\"y\",le=\"10\"} 1\n";
        assert_eq!(plain(open), expected);
    }
}
