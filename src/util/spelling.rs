//! Suggestions for misspelt names.

/// The least Jaro-Winkler similarity of a suggestion, from 0 to 1. Two swapped letters in a word of four still reach it.
const SIMILARITY_MIN: f64 = 0.86;

/// The one of `known` that is most similar to `typed`, if any is similar enough. Only the part that `stem` returns is compared.
pub(crate) fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>, stem: fn(&str) -> &str) -> Option<&'a str> {
    let rated = known.map(|name| (strsim::jaro_winkler(stem(typed), stem(name)), name));
    rated.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
}
