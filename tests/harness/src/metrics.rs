//! Reads values from the text of `/metrics`.

/// The value of the series `name`, which must exist.
pub fn metric(page: &str, name: &str) -> u64 {
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no metric {name}")).parse::<f64>().unwrap() as u64
}
