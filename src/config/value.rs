//! Parsers for the values of settings, shared by flags, variables and files.

/// Removes the characters that editors and templates add around a value: a byte order mark, whitespace, and one pair of quotes.
pub(crate) fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inside| !inside.contains(quote));
    inside('"').or_else(|| inside('\'')).map_or(text, str::trim)
}

/// Splits a list at commas and whitespace. Empty entries are skipped, because templates leave them behind.
pub(crate) fn entries(text: &str) -> impl Iterator<Item = &str> {
    unquoted(text).split(|c: char| c == ',' || c.is_whitespace()).map(unquoted).filter(|entry| !entry.is_empty())
}

/// A boolean as Go's `strconv.ParseBool` accepts it. etcd's flags take no other form.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("it must be true or false".into()),
    }
}

/// A [`boolean`] in any case, or one of YAML's words for it.
pub(crate) fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" => Ok(true),
        "no" | "off" => Ok(false),
        other => boolean(other),
    }
}

/// The prefixes to mirror. `all` and `true` stand for all keys, which is the empty prefix, and `false` for none.
pub(crate) fn mirror_prefixes(text: &str) -> Vec<String> {
    let text = unquoted(text);
    // A single letter is more likely a prefix than an abbreviation.
    let is_letter = text.len() == 1 && text.starts_with(char::is_alphabetic);
    match switch(text) {
        Ok(true) if !is_letter => vec![String::new()],
        Ok(false) if !is_letter => Vec::new(),
        _ => entries(text).map(|entry| if entry.eq_ignore_ascii_case("all") { String::new() } else { entry.to_owned() }).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_surrounding_characters_are_removed() {
        for typed in ["a b", "\u{feff}a b\r\n", " \"a b\"\r", "'a b '"] {
            assert_eq!(unquoted(typed), "a b", "{typed:?}");
        }
        for kept in ["\"", "\"a", "\"a\",\"b\"", "it's", "'a\""] {
            assert_eq!(unquoted(kept), kept);
        }
    }

    #[test]
    fn mirror_lists_mean_what_was_typed() {
        for typed in ["a/,b/", " a/, b/,\r", "a/ b/", "\"a/,b/\"", "\"a/\", \"b/\"", "a/\nb/"] {
            assert_eq!(mirror_prefixes(typed), ["a/", "b/"], "{typed:?}");
        }
        for typed in ["all", "ALL", "true", "Yes", "1"] {
            assert_eq!(mirror_prefixes(typed), [""], "{typed:?}");
        }
        assert_eq!(mirror_prefixes("false"), [""; 0]);
        assert_eq!(mirror_prefixes("t"), ["t"]);
    }
}
