//! Reads the small files that an operator supplies: settings, tokens, passwords and keys.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a whole file.
///
/// # Errors
/// I/O errors; `FileTooLarge` if the file has more than `max` bytes.
pub(crate) fn read_up_to(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {max} bytes")));
    }
    Ok(bytes)
}

/// Reads a text file in UTF-8, or in the encoding that its byte order mark names. The mark is not a part of the text.
///
/// # Errors
/// As [`read_up_to`]; `InvalidData` if the file is in another encoding. No character is ever replaced, because the text may be a secret.
pub(crate) fn read_text(path: &Path, max: u64) -> io::Result<String> {
    let bytes = read_up_to(path, max)?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    // UTF-16 without a mark can pass for UTF-8 with a NUL after each letter.
    if is_malformed || text.contains('\0') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8",
        ));
    }
    // Each editor that keeps the old mark adds one.
    Ok(text.trim_start_matches('\u{feff}').into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text(file.path(), 32)
    }

    fn utf_16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn marked_text_reads_like_plain_text() {
        let marked = "\u{feff}zürich\r\n";
        for bytes in [
            "zürich\r\n".into(),
            marked.into(),
            format!("\u{feff}{marked}").into(),
            utf_16(marked, u16::to_le_bytes),
            utf_16(marked, u16::to_be_bytes),
        ] {
            assert_eq!(read(&bytes).unwrap(), "zürich\r\n");
        }
    }

    #[test]
    fn other_encodings_are_refused_by_name() {
        let utf_32: Vec<u8> = "\u{feff}bern".chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
        for bytes in [b"z\xfcrich".to_vec(), utf_16("bern", u16::to_le_bytes), utf_32, b"\xff\xfeb\0e".to_vec()] {
            let error = read(&bytes).unwrap_err().to_string();
            assert!(error.contains("save it as UTF-8"), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn oversized_file_is_refused() {
        assert!(read(&[b'a'; 32]).is_ok());
        assert_eq!(read(&[b'a'; 33]).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
