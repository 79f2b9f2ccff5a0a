//! The fuzz target of the history's stored values.

use super::block::{Block, Manifest, add_checksum, decode_dead};
use crate::storage::Revision;
use crate::storage::keys::Key;

/// Checks that any input with a valid checksum is either decoded or rejected, and that every record of an accepted block can be found and
/// read.
pub fn block_decode(body: &[u8]) {
    let _ = (Key::decode(body), decode_dead(body), Manifest::decode(&add_checksum(&Key::Manifest.encode(), body.to_vec()).0));
    let first = Revision { main: 2, sub: 0 };
    let Ok((block, _)) = Block::read(first, add_checksum(&Key::Block(first).encode(), body.to_vec()).0) else { return };
    let (again, _) = Block::build(&(0..block.count()).map(|index| block.item(index)).collect::<Vec<_>>());
    for (index, entry) in block.entries().enumerate() {
        assert_eq!((block.find(entry.rev), block.record(index)), (Some(index), again.record(index)));
    }
}
