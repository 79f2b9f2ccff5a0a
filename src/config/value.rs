//! Parsers for the values of settings, shared by flags, variables and files.

/// Removes the characters that editors and templates add around a value: a byte order mark, whitespace, and one pair of quotes. The quotes
/// stay if the same quote character also occurs between them.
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

/// A [`boolean`], or one of YAML's words for it. Letter case is ignored.
pub(crate) fn switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" => Ok(true),
        "no" | "off" => Ok(false),
        other => boolean(other),
    }
}

/// A number of bytes, with an optional unit in upper or lower case. As in Kubernetes, `M` is a power of 1000, and `Mi` one of 1024.
pub(crate) fn size<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let text = text.trim();
    // `ByteSize` has no negative numbers, rounds a fraction of a byte, and saturates.
    let with_unit = || text.parse::<bytesize::ByteSize>().ok().filter(|size| text.ends_with(char::is_alphabetic) && size.0 < u64::MAX);
    let bytes = text.parse().ok().or_else(|| with_unit().map(|size| i128::from(size.0)));
    bytes
        .and_then(|bytes| T::try_from(bytes).ok())
        .ok_or_else(|| "it must be a number of bytes, or a size such as 512Mi, 512M or 1.5G".into())
}

/// Parses the list of prefixes to mirror. The entry `all` stands for the empty prefix, which covers all keys. The whole value may also be a
/// [`switch`]: true selects all keys, and false none.
pub(crate) fn mirror_prefixes(text: &str) -> Vec<String> {
    let text = unquoted(text);
    // `t` and `f` are booleans too, but a single letter is more likely meant as a prefix.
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
    fn sizes_have_decimal_and_binary_units() {
        for (text, bytes) in
            [("-1", -1), ("7", 7), ("7b", 7), ("512M", 512_000_000), ("512Mi", 512 << 20), ("2 gib", 2 << 30), ("1.5G", 1_500_000_000)]
        {
            assert_eq!(size::<i64>(text), Ok(bytes), "{text}");
        }
        for text in ["", "G", "1.5", "-1G", "1x", "1e9", "99999999999T"] {
            assert!(size::<u64>(text).is_err(), "{text}");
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
