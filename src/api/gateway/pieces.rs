//! Shares the JSON of large messages between the streams that have not sent it yet.
//!
//! A stream's message is converted to JSON completely before it is sent, in *pieces* of a fixed input size. If many watchers pause at one
//! large event, a copy for each would use up the memory for such conversions. The watchers that still read would then wait until the paused
//! ones are disconnected. Equal pieces are therefore stored only once.
//!
//! # Invariants
//! - The memory pool is charged once for a piece. When a shortage of memory closes stalled connections, the piece counts in full against
//!   each connection that holds it, because only closing all of them frees it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;

use crate::budget::memory::{Account, Charge, Holding, Queued};
use crate::util::checksum::crc32c;
use crate::util::sync::lock;

/// The unsent pieces by their checksums. Clones share them.
#[derive(Clone, Default)]
pub(super) struct UnsentPieces(Arc<Mutex<BTreeMap<u32, Weak<Piece>>>>);

struct Piece {
    json: Box<[u8]>,
    checksum: u32,
    unsent: UnsentPieces,
    _charge: Charge,
}

/// One connection's reference to a piece.
struct HeldPiece {
    piece: Arc<Piece>,
    _holding: Holding,
}

impl UnsentPieces {
    /// Returns `json` as shared bytes, reusing an equal piece if there is one. The piece is charged to the memory for conversions until no
    /// stream holds it.
    pub fn share(&self, json: Vec<u8>, account: &Account) -> Bytes {
        let checksum = crc32c(&json);
        let known = lock(&self.0).get(&checksum).and_then(Weak::upgrade);
        let piece = known.filter(|piece| *piece.json == json).unwrap_or_else(|| {
            let charge = account.memory.charge_shared(Queued::Conversions, json.len());
            let piece = Arc::new(Piece { json: json.into(), checksum, unsent: self.clone(), _charge: charge });
            lock(&self.0).insert(checksum, Arc::downgrade(&piece));
            piece
        });
        Bytes::from_owner(HeldPiece { _holding: account.hold_shared(piece.json.len()), piece })
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        // A newer piece with the same checksum may have replaced the entry, so remove the entry only if it is dead.
        let mut pieces = lock(&self.unsent.0);
        if pieces.get(&self.checksum).is_some_and(|piece| piece.strong_count() == 0) {
            pieces.remove(&self.checksum);
        }
    }
}

impl AsRef<[u8]> for HeldPiece {
    fn as_ref(&self) -> &[u8] {
        &self.piece.json
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::memory::ClientMemory;

    #[test]
    fn equal_pieces_count_once_in_the_pool_and_for_each_holder() {
        let memory = Arc::<ClientMemory>::default();
        let [first, second] = [(); 2].map(|()| memory.account());
        let unsent = UnsentPieces::default();
        let counts = || (memory.used(Queued::Conversions), first.held_shared(), second.held_shared());

        let original = unsent.share(vec![1; 100], &first);
        let others = [unsent.share(vec![1; 100], &second), unsent.share(vec![2; 10], &second)];
        assert_eq!(counts(), (110, 100, 110));

        drop(original);
        assert_eq!(counts(), (110, 0, 110));
        drop(others);
        assert_eq!(counts(), (0, 0, 0));
        assert!(lock(&unsent.0).is_empty());
    }
}
