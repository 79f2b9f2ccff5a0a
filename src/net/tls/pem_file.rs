//! Finds the blocks of a PEM file by Go's rules. A block begins only at the start of a line, so a commented-out block is ignored. A block
//! that cannot be decoded is skipped.

use pem::Pem;

pub(crate) fn blocks(file: &[u8]) -> Vec<Pem> {
    let text = String::from_utf8_lossy(file);
    let mut blocks = Vec::new();
    let mut begun = None;
    for line in text.lines().map(|line| line.trim_start_matches('\u{feff}')) {
        if line.starts_with("-----BEGIN ") {
            begun = Some(String::new());
        }
        let Some(block) = &mut begun else { continue };
        block.extend([line, "\n"]);
        if line.starts_with("-----END ") {
            blocks.extend(begun.take().and_then(|block| pem::parse(block).ok()));
        }
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commented_and_damaged_blocks_are_skipped() {
        let block = |label: &str| format!("-----BEGIN {label}-----\r\nYQ==\r\n-----END {label}-----\r\n");
        let file = [
            format!("\u{feff}{}", block("A")),
            format!("#{}", block("B")),
            block("C").lines().map(|line| format!("# {line}\n")).collect(),
            block("D").replace("YQ", "Y!"),
            "-----BEGIN E-----\n".into(),
            block("F").trim_end().into(),
        ];
        assert_eq!(blocks(file.concat().as_bytes()), [Pem::new("A", b"a"), Pem::new("F", b"a")]);
    }
}
