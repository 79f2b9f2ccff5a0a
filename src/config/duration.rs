//! Durations in Go's notation.

use std::time::Duration;

/// Parses a duration in Go's notation: `5m30s`, `1.5h`, `100ms`, `0`. It is exact to the nanosecond, up to Go's maximum of some 292 years.
/// The error does not repeat the input.
pub(crate) fn parse_duration(text: &str) -> std::result::Result<Duration, String> {
    const UNITS: [(&str, u128); 8] = [
        ("ns", 1),
        ("us", 1_000),
        ("µs", 1_000),
        ("μs", 1_000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("m", 60 * 1_000_000_000),
        ("h", 3_600 * 1_000_000_000),
    ];
    // Further digits are ignored, because they amount to less than a nanosecond even if the unit is hours.
    const FRACTION_DIGITS_MAX: usize = 18;
    let wrong = || "it must be a duration such as 5m30s, 1.5h or 100ms".to_owned();

    if text.starts_with('-') {
        return Err("it must not be negative".into());
    }
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    if rest.is_empty() {
        return Err(wrong());
    }
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let mut nanos: u128 = 0;
    while !rest.is_empty() {
        let (whole, after) = rest.split_at(digits(rest));
        let (fraction, after) = match after.strip_prefix('.') {
            Some(after) => after.split_at(digits(after)),
            None => ("", after),
        };
        if whole.is_empty() && fraction.is_empty() {
            return Err(wrong());
        }
        let end = after.find(|c: char| c == '.' || c.is_ascii_digit()).unwrap_or(after.len());
        let (unit, after) = after.split_at(end);
        let (_, unit) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(wrong)?;
        let whole: u128 = if whole.is_empty() { 0 } else { u128::from(whole.parse::<u64>().map_err(|_| wrong())?) };
        let fraction = &fraction[..fraction.len().min(FRACTION_DIGITS_MAX)];
        let parts: u128 = if fraction.is_empty() { 0 } else { u128::from(fraction.parse::<u64>().map_err(|_| wrong())?) };
        let scale = 10u128.pow(fraction.len() as u32);
        // A u64 times at most 3.6e12 fits a u128.
        nanos += whole * unit + parts * unit / scale;
        if nanos > i64::MAX as u128 {
            return Err("it must be less than 292 years".into());
        }
        rest = after;
    }
    u64::try_from(nanos).map(Duration::from_nanos).map_err(|_| wrong())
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
