//! The parts that benchmarks share: their flags, and percentiles.

use clap::Parser;
use clap::builder::RangedU64ValueParser;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The arguments of this process. Exits after printing the help or an error.
pub fn args<A: Parser>(name: &str) -> A {
    parse(name, std::env::args().skip(1)).unwrap_or_else(|error| error.exit())
}

/// Parses the arguments of the benchmark `name`, ignoring the `--bench` that Cargo adds. A plain `cargo bench` runs every benchmark without
/// arguments and must not fail, so a benchmark that needs arguments then shows its help.
pub fn parse<A: Parser>(name: &str, words: impl Iterator<Item = String>) -> std::result::Result<A, clap::Error> {
    let words: Vec<_> = words.filter(|word| word != "--bench").collect();
    let command = || A::command().bin_name(format!("cargo bench --bench {name} --")).no_binary_name(true).args_override_self(true);
    let matches = match command().try_get_matches_from(&words) {
        Err(_) if words.is_empty() => command().try_get_matches_from(["--help"]),
        matches => matches,
    };
    A::from_arg_matches(&matches?)
}

/// A parser for numbers from 1 up.
pub fn positive<T: TryFrom<u64>>() -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(1..)
}

/// An exact percentile, rounded up to the next sample. Panics without samples, or if one is NaN.
pub fn percentile<T: Copy + PartialOrd>(samples: &[T], percent: usize) -> T {
    let mut sorted = samples.to_vec();
    sorted.sort_by(|a, b| a.partial_cmp(b).expect("no sample is NaN"));
    sorted[((sorted.len() - 1) * percent).div_ceil(100)]
}
