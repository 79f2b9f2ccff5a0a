//! Figures with their units, and Markdown tables.

/// A Markdown section with one table; empty if there are no rows. In the header and in each row, ` | ` separates the cells.
pub fn section(title: &str, intro: &str, header: &str, rows: impl IntoIterator<Item = String>) -> String {
    let rows: String = rows.into_iter().map(|row| format!("| {row} |\n")).collect();
    let rule = "|---".repeat(header.split('|').count());
    if rows.is_empty() { rows } else { format!("\n## {title}\n\n{intro}\n\n| {header} |\n{rule}|\n{rows}") }
}

/// Three significant digits: 1234 -> 1230, 12.345 -> 12.3.
pub fn three_digits(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

pub fn count(value: f64) -> String {
    match value.abs() {
        size if size >= 1e6 => format!("{}M", three_digits(value / 1e6)),
        size if size >= 1e4 => format!("{}k", three_digits(value / 1e3)),
        _ => format!("{value:.0}"),
    }
}

/// Formats a configured number without decimals: 100k, not 100.0k.
pub fn whole(number: u64) -> String {
    count(number as f64).replace(".00M", "M").replace(".0M", "M").replace(".0k", "k")
}

pub fn time(us: f64) -> String {
    match us.abs() {
        size if size >= 1e6 => format!("{} s", three_digits(us / 1e6)),
        size if size >= 1e3 => format!("{} ms", three_digits(us / 1e3)),
        _ => format!("{} us", three_digits(us)),
    }
}

pub fn size(bytes: f64) -> String {
    match bytes.abs() {
        size if size >= 1e9 => format!("{} GB", three_digits(bytes / 1e9)),
        size if size >= 1e6 => format!("{} MB", three_digits(bytes / 1e6)),
        size if size >= 1e4 => format!("{} kB", three_digits(bytes / 1e3)),
        _ => format!("{bytes:.0} B"),
    }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn figures_are_formatted() {
        assert_eq!((count(950.0), count(21_600.0), count(1_234_567.0)), ("950".into(), "21.6k".into(), "1.23M".into()));
        assert_eq!(
            (whole(2000), whole(100_000), whole(5_000_000), whole(1_050_000)),
            ("2000".into(), "100k".into(), "5M".into(), "1.05M".into())
        );
        assert_eq!((time(7.5), time(4410.0), time(3.6e6)), ("7.50 us".into(), "4.41 ms".into(), "3.60 s".into()));
        assert_eq!((size(612.0), size(582e6), size(1.5e9)), ("612 B".into(), "582 MB".into(), "1.50 GB".into()));
    }
}
