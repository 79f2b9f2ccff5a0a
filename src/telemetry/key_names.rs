//! Keys in reports and logs. A key is any sequence of bytes that a user has chosen, so it is shortened and escaped.
//!
//! | form | length | content | use |
//! |---|---|---|---|
//! | [`shown`] | limited | printable ASCII | logs and tables |
//! | [`escaped`] | whole key | printable ASCII | output that must identify the key |
//! | [`bounded`] | limited | raw bytes | identifying the key while a report is collected |

use std::borrow::Cow;

use crate::util::checksum::crc32c;

/// Maximum bytes of a key that are shown. A longer key ends in `...`.
const SHOWN_BYTES_MAX: usize = 128;

const ELLIPSIS: &str = "...";

const SEPARATOR: u8 = b'/';

/// The bytes that end the [first word](first_word) of a key. A key without `/` segments is counted under its first word.
const WORD_SEPARATORS: &[u8] = b":.-_|#@=,; ";

/// The key in printable ASCII, cut after [`SHOWN_BYTES_MAX`] bytes.
pub(crate) fn shown(key: &[u8]) -> String {
    let (head, rest) = key.split_at(key.len().min(SHOWN_BYTES_MAX));
    format!("{}{}", head.escape_ascii(), if rest.is_empty() { "" } else { ELLIPSIS })
}

/// The key in printable ASCII, however long it is. The arguments are the two forms of the key in a member's report. If `whole` is empty,
/// the member has supplied only the [`bounded`] form, which is shown instead.
pub(crate) fn escaped(whole: &[u8], bounded: &[u8]) -> String {
    if whole.is_empty() { shown(bounded) } else { whole.escape_ascii().to_string() }
}

/// Converts a key from its [`escaped`] form to the one that is [`shown`].
pub(crate) fn shortened(escaped: &str) -> String {
    shown(&unescaped(escaped))
}

/// Converts a [`shown`] or [`escaped`] key back to bytes. For a key that was cut, the result is the prefix that was shown.
pub(crate) fn parse_prefix(text: &str) -> Vec<u8> {
    let mut prefix = unescaped(text);
    if prefix.get(SHOWN_BYTES_MAX..) == Some(ELLIPSIS.as_bytes()) {
        prefix.truncate(SHOWN_BYTES_MAX);
    }
    prefix
}

/// Reverses `escape_ascii`. A backslash that begins no escape stands for itself.
fn unescaped(text: &str) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut key = Vec::new();
    let mut rest = text.as_bytes();
    while let Some(first) = rest.first() {
        let (byte, len) = match rest {
            [b'\\', b'x', high, low, ..] if let Some((high, low)) = digit(high).zip(digit(low)) => ((high * 16 + low) as u8, 4),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', quoted @ (b'\\' | b'\'' | b'"'), ..] => (*quoted, 2),
            _ => (*first, 1),
        };
        key.push(byte);
        rest = &rest[len..];
    }
    key
}

/// A stand-in of bounded length, for which [`shown`] gives the same text as for the key. A long key's hidden part is replaced by its
/// checksum, so that long keys stay distinct.
pub(crate) fn bounded(key: &[u8]) -> Cow<'_, [u8]> {
    match key.split_at_checked(SHOWN_BYTES_MAX) {
        Some((head, rest)) if !rest.is_empty() => [head, &crc32c(rest).to_be_bytes()].concat().into(),
        _ => key.into(),
    }
}

/// The prefix under which a key is counted: its first `start` bytes (the prefix that a report was requested for), and up to `depth` further
/// segments that end in `/`. A leading `/` belongs to the first segment. A key without such a segment counts under its
/// [first word](first_word).
pub(crate) fn prefix_of(key: &[u8], start: usize, depth: u32) -> &[u8] {
    let separators = key.iter().enumerate().skip(start + 1).filter(|(_, byte)| **byte == SEPARATOR);
    separators.take(depth as usize).last().map_or_else(|| first_word(key, start), |(at, _)| &key[..=at])
}

/// The key up to the end of its first word after `start`. A word ends after one of the [`WORD_SEPARATORS`], or before a number of several
/// digits: `session:ID` gives `session:`, and `user123` gives `user`. A key with neither is returned whole.
fn first_word(key: &[u8], start: usize) -> &[u8] {
    let end = (start + 1..key.len()).find_map(|at| match key[at - 1..] {
        [_, byte, ..] if WORD_SEPARATORS.contains(&byte) => Some(at + 1),
        [before, b'0'..=b'9', b'0'..=b'9', ..] if !before.is_ascii_digit() => Some(at),
        _ => None,
    });
    &key[..end.unwrap_or(key.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_are_shortened_and_stay_distinct() {
        let [one, other] = [b"1", b"2"].map(|last| [&[b'k'; 1000][..], last].concat());
        assert_ne!(bounded(&one), bounded(&other));
        assert_eq!(shown(&bounded(&one)), "k".repeat(SHOWN_BYTES_MAX) + "...");
        assert_eq!(shown(b"a\x1b[2J\n\xff"), r"a\x1b[2J\n\xff");
    }

    #[test]
    fn prefixes_end_at_a_separator() {
        let cases = [("/a/b/c", 0, 1, "/a/"), ("/a/b/c", 0, 9, "/a/b/"), ("/a/b/c", 2, 1, "/a/b/"), ("a/b", 2, 1, "a/b"), ("", 0, 1, "")];
        for (key, start, depth, prefix) in cases {
            assert_eq!(prefix_of(key.as_bytes(), start, depth), prefix.as_bytes(), "{key} from {start}");
        }
    }

    #[test]
    fn keys_without_segments_count_under_their_first_word() {
        for (key, start, prefix) in [
            ("session:0a1b:data", 0, "session:"),
            ("/session:0a1b", 0, "/session:"),
            ("/app/job-7", 5, "/app/job-"),
            ("/my-app/job-7", 0, "/my-app/"),
            ("user123:name", 0, "user"),
            ("k8s.io", 0, "k8s."),
            ("key/000123", 4, "key/000123"),
            ("leader", 0, "leader"),
        ] {
            assert_eq!(prefix_of(key.as_bytes(), start, 2), prefix.as_bytes(), "{key} from {start}");
        }
    }

    #[test]
    fn printed_keys_are_read_back() {
        let key: Vec<u8> = (0..=255).collect();
        assert_eq!(parse_prefix(&escaped(&key, &[])), key);
        assert_eq!(shortened(&escaped(&key, &[])), shown(&key));
        assert_eq!(parse_prefix(&shown(&key)), key[..SHOWN_BYTES_MAX]);
        assert_eq!(parse_prefix(r"a\b\xf..."), br"a\b\xf...");
    }
}
