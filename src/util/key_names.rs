//! Keys in reports and logs. A key is any sequence of bytes that a user has chosen, so it is shortened and escaped.

use std::borrow::Cow;

use crate::util::checksum::crc32c;

/// Maximum bytes of a key that are shown. A longer key ends in `...`.
const SHOWN_BYTES_MAX: usize = 128;

const SEPARATOR: u8 = b'/';

/// The key in printable ASCII.
pub(crate) fn shown(key: &[u8]) -> String {
    let (head, rest) = key.split_at(key.len().min(SHOWN_BYTES_MAX));
    format!("{}{}", head.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

/// A name of bounded length that is [`shown`] like the key. It ends in a checksum of the hidden part, so that long keys stay distinct.
pub(crate) fn bounded(key: &[u8]) -> Cow<'_, [u8]> {
    match key.split_at_checked(SHOWN_BYTES_MAX) {
        Some((head, rest)) if !rest.is_empty() => [head, &crc32c(rest).to_be_bytes()].concat().into(),
        _ => key.into(),
    }
}

/// The prefix under which a key is counted: its first `start` bytes, and up to `depth` further segments that end in `/`. A leading `/`
/// belongs to the first segment. A key without such a segment is its own prefix.
pub(crate) fn prefix_of(key: &[u8], start: usize, depth: u32) -> &[u8] {
    let separators = key.iter().enumerate().skip(start + 1).filter(|(_, byte)| **byte == SEPARATOR);
    separators.take(depth as usize).last().map_or(key, |(at, _)| &key[..=at])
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
}
