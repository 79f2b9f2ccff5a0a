//! Durations in Go's notation.

use std::time::Duration;

use fundu::TimeUnit::{Hour, MicroSecond, MilliSecond, Minute, NanoSecond, Second};
use fundu::{CustomDurationParser, CustomTimeUnit};

const UNITS: [CustomTimeUnit; 6] = [
    CustomTimeUnit::with_default(NanoSecond, &["ns"]),
    CustomTimeUnit::with_default(MicroSecond, &["us", "µs", "μs"]),
    CustomTimeUnit::with_default(MilliSecond, &["ms"]),
    CustomTimeUnit::with_default(Second, &["s"]),
    CustomTimeUnit::with_default(Minute, &["m"]),
    CustomTimeUnit::with_default(Hour, &["h"]),
];

/// Parses a duration in Go's notation: `5m30s`, `1.5h`, `100ms`, `0`, up to Go's maximum of some 292 years. The error does not repeat the
/// input.
pub(crate) fn parse_duration(text: &str) -> std::result::Result<Duration, String> {
    if text.starts_with('-') {
        return Err("it must not be negative".into());
    }
    let text = text.strip_prefix('+').unwrap_or(text);
    if text == "0" {
        return Ok(Duration::ZERO);
    }

    // fundu would read a number without a unit as seconds, so each term is checked by itself.
    let parser = CustomDurationParser::builder().time_units(&UNITS).disable_exponent().disable_infinity().build();
    let add = |sum: Duration, term: &[u8]| {
        let term = str::from_utf8(term).ok().filter(|term| term.ends_with(char::is_alphabetic) && !term.starts_with('+'))?;
        Some(sum.saturating_add(parser.parse(term).ok()?.try_into().ok()?))
    };
    let is_number = |byte: &u8| byte.is_ascii_digit() || *byte == b'.';
    let mut terms = text.as_bytes().chunk_by(|this, next| is_number(this) || !is_number(next));
    match terms.try_fold(Duration::ZERO, add).filter(|_| !text.is_empty()) {
        Some(sum) if i64::try_from(sum.as_nanos()).is_ok() => Ok(sum),
        Some(_) => Err("it must be less than 292 years".into()),
        None => Err("it must be a duration such as 5m30s, 1.5h or 100ms".into()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations() {
        for (text, nanos) in [
            ("0", 0),
            ("+0", 0),
            ("0s", 0),
            ("1ns", 1),
            ("1us", 1_000),
            ("1µs", 1_000),
            ("1μs", 1_000),
            ("+1s", 1_000_000_000),
            ("0.333h", 1_198_800_000_000),
            ("1.5h2m", 5_520_000_000_000),
            ("1h0m0.000000001s", 3_600_000_000_001),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("0.1234567890123456789012345678901234567890s", 123_456_789),
            ("9223372036854775807ns", i64::MAX as u64),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_nanos(nanos)), "{text}");
        }
        for text in [
            "",
            "5",
            "s",
            ".",
            ".s",
            "1 s",
            "1d",
            "5M",
            "1m+1s",
            "1m-1s",
            "-1s",
            "--1s",
            "+",
            "1s1",
            "1e3s",
            "9223372036854775808ns",
            "99999999999999999999h",
            "2562048h",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_input_panics(text in "\\PC{0,40}", number in "[0-9.]{0,45}(ns|s|h)") {
            let _ = parse_duration(&text);
            let _ = parse_duration(&number);
        }
    }
}
