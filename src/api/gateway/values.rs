//! Incrementally splits a request body into JSON values.
//!
//! A request stream is a sequence of JSON values, and each must be handled as soon as it is complete, not when the next one begins.
//! [`Values`] buffers the input and splits it after each value. It scans every byte once, however small the chunks are.
//!
//! ```text
//! `{"create_request":{"key":"Zm9v"}}  {"cancel_re`   ->  {"create_request":{"key":"Zm9v"}}
//! `quest":{"watch_id":1}}`                           ->  {"cancel_request":{"watch_id":1}}
//! `{"key"x`                                          ->  invalid character 'x' after object key
//! ```
//!
//! Error messages match those of Go's `encoding/json`, which etcd returns.

use bytes::{Buf, Bytes, BytesMut};

/// Maximum nesting depth, as in Go.
const DEPTH_MAX: usize = 10_000;

/// Buffers the part of a body that has been received but not yet returned as values.
#[derive(Debug, Default)]
pub(super) struct Values {
    buf: BytesMut,
    /// The number of buffered bytes that the scanner has already seen.
    seen: usize,
    scanner: Scanner,
}

impl Values {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buf.extend_from_slice(bytes);
    }

    /// The next value, if it has been fully received.
    ///
    /// # Errors
    /// A description of the syntax error. No further values can be read.
    pub fn next(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(&byte) = self.buf.get(self.seen) {
            if self.scanner.state == State::Start && is_space(byte) {
                // Discard leading whitespace, so that it takes no memory.
                self.buf.advance(1);
                continue;
            }
            match self.scanner.step(byte)? {
                Progress::Within => self.seen += 1,
                Progress::Ended => {
                    self.seen += 1;
                    return Ok(Some(self.cut()));
                }
                Progress::EndedBefore => return Ok(Some(self.cut())),
            }
        }
        Ok(None)
    }

    /// Returns the remaining value, if any, at the end of the body. Call this only after [`next`](Self::next) has returned `None`.
    ///
    /// # Errors
    /// If the body ends in the middle of a value.
    pub fn last(&mut self) -> Result<Option<Bytes>, String> {
        if self.buf.is_empty() {
            return Ok(None);
        }
        // Only a number can be terminated by the end of the body; all other values are self-delimiting. A space stands in for that end: it
        // completes a top-level number, and nothing else.
        match self.scanner.step(b' ') {
            Ok(Progress::EndedBefore) => Ok(Some(self.cut())),
            _ => Err("unexpected EOF".into()),
        }
    }

    /// Bytes received of an incomplete value.
    pub fn incomplete(&self) -> usize {
        self.buf.len()
    }

    /// Splits off the scanned bytes as a complete value, and resets the scanner.
    fn cut(&mut self) -> Bytes {
        self.scanner = Scanner::default();
        self.buf.split_to(std::mem::take(&mut self.seen)).freeze()
    }
}

/// The effect of a byte on the current value.
enum Progress {
    Within,
    /// The byte is the last of the value.
    Ended,
    /// The value ended at the previous byte.
    EndedBefore,
}

/// The scanner's position: between tokens, the input that it expects next; otherwise the part of the token that it has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// A top-level value.
    #[default]
    Start,
    Value,
    /// A value, or the end of the array that has just begun.
    ValueOrEnd,
    Key,
    /// A key, or the end of the object that has just begun.
    KeyOrEnd,
    /// A separator or a closing bracket.
    AfterValue,
    /// Inside a string.
    Text,
    /// After a backslash in a string.
    Escape,
    /// Inside a `\u` escape, with the number of hex digits left.
    Hex(u8),
    /// The rest of `true`, `false` or `null`, with the number of letters already read.
    Word(&'static str, usize),
    /// The first digit of a number, after its `-`.
    Integer,
    /// After a leading zero.
    AfterZero,
    /// Inside the integer part, which began with 1 to 9.
    Digits,
    /// After the decimal point: a digit must follow.
    Point,
    /// Inside the digits after the point.
    Fraction,
    /// After `e` or `E`: a sign or a digit must follow.
    Exponent,
    /// After the exponent's sign: a digit must follow.
    ExponentSign,
    ExponentDigits,
}

/// The container that encloses a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Container {
    Array,
    /// An object, at a key.
    ObjectKey,
    ObjectValue,
}

#[derive(Debug, Default)]
struct Scanner {
    state: State,
    /// The arrays and objects that are not closed yet, innermost last.
    open: Vec<Container>,
}

impl Scanner {
    fn step(&mut self, byte: u8) -> Result<Progress, String> {
        use State::*;
        let within = |scanner: &mut Self, state: State| {
            scanner.state = state;
            Ok(Progress::Within)
        };
        match (self.state, byte) {
            (Start | Value | ValueOrEnd | Key | KeyOrEnd, byte) if is_space(byte) => Ok(Progress::Within),
            (ValueOrEnd, b']') | (KeyOrEnd, b'}') => Ok(self.close()),
            (Start | Value | ValueOrEnd, byte) => self.begin(byte),
            (Key | KeyOrEnd, b'"') => within(self, Text),
            (Key | KeyOrEnd, _) => Err(invalid(byte, "looking for beginning of object key string")),
            (Text, b'"') => Ok(self.end_value()),
            (Text, b'\\') => within(self, Escape),
            (Text, ..b' ') => Err(invalid(byte, "in string literal")),
            (Text, _) => Ok(Progress::Within),
            (Escape, b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't') => within(self, Text),
            (Escape, b'u') => within(self, Hex(4)),
            (Escape, _) => Err(invalid(byte, "in string escape code")),
            (Hex(left), byte) if byte.is_ascii_hexdigit() => within(self, if left > 1 { Hex(left - 1) } else { Text }),
            (Hex(_), _) => Err(invalid(byte, "in \\u hexadecimal character escape")),
            (Word(word, seen), byte) => match word.as_bytes().get(seen..) {
                Some([next]) if byte == *next => Ok(self.end_value()),
                Some([next, ..]) if byte == *next => within(self, Word(word, seen + 1)),
                rest => {
                    let next = rest.and_then(|rest| rest.first()).copied().map_or(' ', char::from);
                    Err(invalid(byte, &format!("in literal {word} (expecting '{next}')")))
                }
            },
            (Integer, b'0') => within(self, AfterZero),
            (Integer | Digits, b'0'..=b'9') => within(self, Digits),
            (Integer, _) => Err(invalid(byte, "in numeric literal")),
            (AfterZero | Digits, b'.') => within(self, Point),
            (Point | Fraction, b'0'..=b'9') => within(self, Fraction),
            (Point, _) => Err(invalid(byte, "after decimal point in numeric literal")),
            (AfterZero | Digits | Fraction, b'e' | b'E') => within(self, Exponent),
            (Exponent, b'+' | b'-') => within(self, ExponentSign),
            (Exponent | ExponentSign | ExponentDigits, b'0'..=b'9') => within(self, ExponentDigits),
            (Exponent | ExponentSign, _) => Err(invalid(byte, "in exponent of numeric literal")),
            // A number ends before the first byte that does not belong to it. If the number is the top-level value, that byte is left for
            // the next value. Inside an array or object, the byte must be whitespace, a separator or a closing bracket.
            (AfterZero | Digits | Fraction | ExponentDigits, _) => match self.end_value() {
                Progress::Ended => Ok(Progress::EndedBefore),
                _ => self.separate(byte),
            },
            (AfterValue, byte) => self.separate(byte),
        }
    }

    /// Handles the first byte of a value.
    fn begin(&mut self, byte: u8) -> Result<Progress, String> {
        self.state = match byte {
            b'{' | b'[' => {
                if self.open.len() >= DEPTH_MAX {
                    return Err(invalid(byte, "exceeded max depth"));
                }
                let (container, state) =
                    if byte == b'{' { (Container::ObjectKey, State::KeyOrEnd) } else { (Container::Array, State::ValueOrEnd) };
                self.open.push(container);
                state
            }
            b'"' => State::Text,
            b'-' => State::Integer,
            b'0' => State::AfterZero,
            b'1'..=b'9' => State::Digits,
            b't' => State::Word("true", 1),
            b'f' => State::Word("false", 1),
            b'n' => State::Word("null", 1),
            _ => return Err(invalid(byte, "looking for beginning of value")),
        };
        Ok(Progress::Within)
    }

    /// Handles a byte that follows a value or a key: whitespace, a separator or a closing bracket.
    fn separate(&mut self, byte: u8) -> Result<Progress, String> {
        let Some(container) = self.open.last_mut() else { return Ok(Progress::EndedBefore) };
        self.state = match (*container, byte) {
            (_, byte) if is_space(byte) => State::AfterValue,
            (Container::ObjectKey, b':') => {
                *container = Container::ObjectValue;
                State::Value
            }
            (Container::ObjectValue, b',') => {
                *container = Container::ObjectKey;
                State::Key
            }
            (Container::Array, b',') => State::Value,
            (Container::ObjectValue, b'}') | (Container::Array, b']') => return Ok(self.close()),
            (Container::ObjectKey, _) => return Err(invalid(byte, "after object key")),
            (Container::ObjectValue, _) => return Err(invalid(byte, "after object key:value pair")),
            (Container::Array, _) => return Err(invalid(byte, "after array element")),
        };
        Ok(Progress::Within)
    }

    /// Closes the innermost array or object.
    fn close(&mut self) -> Progress {
        self.open.pop();
        self.end_value()
    }

    /// Ends a value or a key. Returns `Ended` only for the top-level value.
    fn end_value(&mut self) -> Progress {
        self.state = State::AfterValue;
        if self.open.is_empty() { Progress::Ended } else { Progress::Within }
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

/// Go's error message for an unexpected byte.
fn invalid(byte: u8, place: &str) -> String {
    let shown = match byte {
        b'\'' => "\\'".into(),
        b'"' => "\"".into(),
        b'\\' => "\\\\".into(),
        0x07 => "\\a".into(),
        0x08 => "\\b".into(),
        0x0b => "\\v".into(),
        0x0c => "\\f".into(),
        b'\n' => "\\n".into(),
        b'\r' => "\\r".into(),
        b'\t' => "\\t".into(),
        ..b' ' | 0x7f => format!("\\x{byte:02x}"),
        0x80..=0xa0 | 0xad => format!("\\u{byte:04x}"),
        _ => char::from(byte).to_string(),
    };
    format!("invalid character '{shown}' {place}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds a body in chunks of `size` bytes. Returns its values and the final result.
    fn read(body: &[u8], size: usize) -> (Vec<String>, Result<(), String>) {
        let mut values = Values::default();
        let mut found = Vec::new();
        for chunk in body.chunks(size) {
            values.push(chunk);
            loop {
                match values.next() {
                    Ok(Some(value)) => found.push(String::from_utf8_lossy(&value).into_owned()),
                    Ok(None) => break,
                    Err(err) => return (found, Err(err)),
                }
            }
        }
        match values.last() {
            Ok(value) => {
                found.extend(value.map(|value| String::from_utf8_lossy(&value).into_owned()));
                (found, Ok(()))
            }
            Err(err) => (found, Err(err)),
        }
    }

    #[test]
    fn values_are_split_at_any_chunk_size() {
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            (" \r\n\t", &[]),
            ("{}", &["{}"]),
            (r#" {"a":1}{"b":[true,null,{}]} "#, &[r#"{"a":1}"#, r#"{"b":[true,null,{}]}"#]),
            (r#"{"a":"}\"\u00e9\\"} []"#, &[r#"{"a":"}\"\u00e9\\"}"#, "[]"]),
            ("[-0.5e+7, 10, 0 ,1E2]7 8", &["[-0.5e+7, 10, 0 ,1E2]", "7", "8"]),
            (r#""text"false-1"#, &[r#""text""#, "false", "-1"]),
            (r#"{ "a" : [ ] , "b" : { } }"#, &[r#"{ "a" : [ ] , "b" : { } }"#]),
        ];
        for (body, expected) in cases {
            for size in 1..=body.len().max(1) {
                let (found, end) = read(body.as_bytes(), size);
                assert_eq!((&found[..], end), (&expected.iter().map(|value| value.to_string()).collect::<Vec<_>>()[..], Ok(())), "{body}");
            }
        }
    }

    /// The messages are those of Go 1.26.
    #[test]
    fn errors_match_go() {
        let cases: &[(&[u8], &str)] = &[
            (b"x", "invalid character 'x' looking for beginning of value"),
            (b"{x", "invalid character 'x' looking for beginning of object key string"),
            (b"{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            (b"{\"a\"x", "invalid character 'x' after object key"),
            (b"{\"a\":1 2", "invalid character '2' after object key:value pair"),
            (b"{\"a\":1]", "invalid character ']' after object key:value pair"),
            (b"[1}", "invalid character '}' after array element"),
            (b"[1,]", "invalid character ']' looking for beginning of value"),
            (b"\"\n", "invalid character '\\n' in string literal"),
            (b"\"\\'", "invalid character '\\'' in string escape code"),
            (b"\"\\u00g", "invalid character 'g' in \\u hexadecimal character escape"),
            (b"trap", "invalid character 'a' in literal true (expecting 'u')"),
            (b"nulx", "invalid character 'x' in literal null (expecting 'l')"),
            (b"-x", "invalid character 'x' in numeric literal"),
            (b"[01]", "invalid character '1' after array element"),
            (b"1.x", "invalid character 'x' after decimal point in numeric literal"),
            (b"1e\"", "invalid character '\"' in exponent of numeric literal"),
            (b"\x00", "invalid character '\\x00' looking for beginning of value"),
            (b"\\", "invalid character '\\\\' looking for beginning of value"),
            (b"\x07", "invalid character '\\a' looking for beginning of value"),
            (b"\x08", "invalid character '\\b' looking for beginning of value"),
            (b"\x0b", "invalid character '\\v' looking for beginning of value"),
            (b"\x0c", "invalid character '\\f' looking for beginning of value"),
            (b"\"\r", "invalid character '\\r' in string literal"),
            (b"\"\t", "invalid character '\\t' in string literal"),
            (b"\xc3", "invalid character '\u{c3}' looking for beginning of value"),
            (b"\x85", "invalid character '\\u0085' looking for beginning of value"),
            (b"{", "unexpected EOF"),
            (b"{\"a\":1", "unexpected EOF"),
            (b"tru", "unexpected EOF"),
            (b"-", "unexpected EOF"),
        ];
        for (body, expected) in cases {
            for size in [1, body.len()] {
                assert_eq!(read(body, size), (Vec::new(), Err(expected.to_string())));
            }
        }
        let deep = "[".repeat(DEPTH_MAX + 1);
        assert_eq!(read(deep.as_bytes(), 1000).1, Err("invalid character '[' exceeded max depth".into()));
    }

    #[test]
    fn leading_whitespace_is_discarded() {
        let mut values = Values::default();
        values.push(&[b' '; 1000]);
        assert_eq!((values.next(), values.incomplete()), (Ok(None), 0));
    }
}
