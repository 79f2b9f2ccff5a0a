//! Tracks the live values of each value file, and plans the steps that free space. *Waste* is the space of deleted values, and the *active*
//! file is the one to which new values are appended. This module does no I/O.
//!
//! A file without live values is freed first, unless it is the active file. If there is still too much waste, the file with the smallest
//! live share becomes the *victim*. Each step moves values from the end of the victim to the active file, and then truncates the victim. A
//! step therefore needs only as much free space as it moves, however large the file is.
//!
//! ```text
//! [a . . b . . . c . .]  --move c-->  [a . . b]  --move a, b-->  removed          letters are live values, dots are waste
//! ```
//!
//! # Invariants
//! - A file's `live` is the total length of the pointers into it, and none of them reaches beyond its `len`.
//! - Values are appended only to the active file, which is never a victim: a file that is chosen as the victim stops being active.

use std::collections::{BTreeMap, BTreeSet};

use super::Pointer;

/// A new active file is started when the old one reaches `FILE_BYTES_MIN`, or the size of all files divided by `FILE_DIVISOR` if that is
/// more. Each file is kept open, so their number must grow slowly: 2 GB take about 50 files, and 100 GB about 110.
const FILE_BYTES_MIN: u64 = 16 << 20;
const FILE_DIVISOR: u64 = 16;

/// A file is not worth emptying unless its waste exceeds its size divided by this number.
const WASTE_DIVISOR: u64 = 32;

#[derive(Clone, Copy, Default)]
struct FileUsage {
    len: u64,
    live: u64,
}

impl FileUsage {
    fn is_wasteful(&self) -> bool {
        self.len - self.live > self.len / WASTE_DIVISOR
    }

    /// The live part of the file, in millionths.
    fn live_share(&self) -> u128 {
        u128::from(self.live) * 1_000_000 / u128::from(self.len.max(1))
    }
}

/// The file that is being emptied, and the keys that pointed into it when it was chosen, in ascending order of offsets.
struct Victim {
    file: u32,
    keys: Vec<Box<[u8]>>,
}

/// One step of freeing a file: move the values, then truncate the file to `len`, or remove it if `len` is 0.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::storage::sled) struct Step {
    pub file: u32,
    pub moves: Vec<(Box<[u8]>, Pointer)>,
    pub len: u64,
}

/// The limits of a [`Step`], in bytes.
#[derive(Clone, Copy)]
pub(in crate::storage::sled) struct StepLimits {
    /// A new victim is chosen only if the total waste exceeds this, or a file is in `Ledger::condemned`. A victim, once chosen, is emptied
    /// completely.
    pub waste: u64,
    /// The most to move. It may be exceeded by one value.
    pub moved: usize,
    /// The most by which the file may shrink.
    pub freed: u64,
}

/// The live values and the waste of all value files.
#[derive(Default)]
pub(in crate::storage::sled) struct Ledger {
    /// The location (file, offset and length) of each live value, by key.
    pointers: BTreeMap<Box<[u8]>, Pointer>,
    files: BTreeMap<u32, FileUsage>,
    /// The file to which values are appended; `None` if the next append needs a new file.
    active: Option<u32>,
    /// The highest file number so far.
    newest: u32,
    victim: Option<Victim>,
    /// The files to empty however small the total waste is. They are chosen by a *rewrite*, which reclaims all space, as for `etcdctl
    /// defrag`.
    condemned: BTreeSet<u32>,
}

impl Ledger {
    /// Adds a file without live values, and makes it the active file. Files must be added in ascending order.
    pub fn add_file(&mut self, file: u32, len: u64) {
        self.files.insert(file, FileUsage { len, live: 0 });
        self.active = Some(file);
        self.newest = file;
    }

    /// The number for a new file.
    pub fn next_file(&self) -> u32 {
        self.newest.saturating_add(1)
    }

    /// The file and offset at which to append, or `None` if a new file is needed.
    pub fn append_position(&mut self) -> Option<(u32, u64)> {
        let len = self.file_len(self.active?)?;
        if len >= FILE_BYTES_MIN.max(self.file_bytes() / FILE_DIVISOR) {
            self.active = None;
        }
        Some((self.active?, len))
    }

    pub fn file_len(&self, file: u32) -> Option<u64> {
        self.files.get(&file).map(|usage| usage.len)
    }

    pub fn set_file_len(&mut self, file: u32, len: u64) {
        self.files.entry(file).and_modify(|usage| usage.len = len);
    }

    pub fn remove_file(&mut self, file: u32) {
        self.files.remove(&file);
        self.condemned.remove(&file);
    }

    /// The pointer of a key, if its value is in a file.
    pub fn pointer(&self, key: &[u8]) -> Option<Pointer> {
        self.pointers.get(key).copied()
    }

    /// Records the new location of a key's value. `None` means that the key is deleted, or that sled holds its value.
    pub fn set(&mut self, key: &[u8], pointer: Option<Pointer>) {
        let old = match pointer {
            Some(pointer) => {
                self.files.entry(pointer.file).and_modify(|usage| usage.live += u64::from(pointer.len));
                self.pointers.insert(key.into(), pointer)
            }
            None => self.pointers.remove(key),
        };
        if let Some(old) = old {
            self.files.entry(old.file).and_modify(|usage| usage.live -= u64::from(old.len));
        }
    }

    /// Forgets all pointers, so that they can be loaded again.
    pub fn clear_pointers(&mut self) {
        self.pointers.clear();
        self.files.values_mut().for_each(|usage| usage.live = 0);
        self.victim = None;
    }

    pub fn file_bytes(&self) -> u64 {
        self.files.values().map(|usage| usage.len).sum()
    }

    pub fn live_bytes(&self) -> u64 {
        self.files.values().map(|usage| usage.live).sum()
    }

    /// The bytes to free before [`plan`](Self::plan) has nothing left to do: the waste above `waste_max`, but at least the size of the
    /// files without live values, which are always freed.
    pub fn reclaimable_bytes(&self, waste_max: u64) -> u64 {
        let dead: u64 = self.dead_files().map(|(_, usage)| usage.len).sum();
        dead.max((self.file_bytes() - self.live_bytes()).saturating_sub(waste_max))
    }

    /// Marks all wasteful files to be emptied.
    pub fn condemn_wasteful_files(&mut self) {
        self.condemned = self.files.iter().filter(|(_, usage)| usage.is_wasteful()).map(|(file, _)| *file).collect();
        self.active = self.active.filter(|active| !self.condemned.contains(active));
    }

    pub fn has_condemned_files(&self) -> bool {
        !self.condemned.is_empty()
    }

    /// Cancels [`condemn_wasteful_files`](Self::condemn_wasteful_files).
    pub fn clear_condemned_files(&mut self) {
        self.condemned.clear();
    }

    /// The next step, or `None` if there is nothing to free. A step that has failed is planned again.
    pub fn plan(&mut self, limits: StepLimits) -> Option<Step> {
        // A file without live values needs no moves. It shrinks by at most `limits.freed` per step.
        if let Some((file, usage)) = self.dead_files().next() {
            return Some(Step { file, moves: Vec::new(), len: usage.len.saturating_sub(limits.freed) });
        }

        if self.victim.as_ref().is_none_or(|victim| !self.files.contains_key(&victim.file)) {
            self.victim = self.choose_victim(limits.waste);
        }
        let Victim { file, keys } = self.victim.as_mut()?;

        // Take values from the end of the victim. `keys` is out of date wherever a value has been deleted or moved since the victim was
        // chosen, so drop such keys from the end, and skip them elsewhere. The keys of this step stay in the list until they have really
        // moved, so that a failed step is planned again.
        let current = |key: &[u8]| self.pointers.get(key).copied().filter(|pointer| pointer.file == *file);
        while keys.pop_if(|key| current(key).is_none()).is_some() {}
        let mut values = keys.iter().rev().filter_map(|key| Some((key.clone(), current(key)?)));
        let mut moves = Vec::new();
        let mut moved = 0;
        while (moves.is_empty() || moved < limits.moved)
            && let Some((key, pointer)) = values.next()
        {
            moved += pointer.len as usize;
            moves.push((key, pointer));
        }
        // Keep the order of the values, because they are usually read in that order.
        moves.reverse();

        // The file must keep everything up to the end of the last value that stays. It also shrinks by at most `limits.freed`.
        let needed = values.next().map_or(0, |(_, pointer)| pointer.end());
        let len = needed.max(self.files.get(file)?.len.saturating_sub(limits.freed));
        Some(Step { file: *file, moves, len })
    }

    /// The files without live values, except for the active file.
    fn dead_files(&self) -> impl Iterator<Item = (u32, FileUsage)> {
        let files = self.files.iter().map(|(file, usage)| (*file, *usage));
        files.filter(|(file, usage)| usage.live == 0 && Some(*file) != self.active)
    }

    fn choose_victim(&mut self, waste_max: u64) -> Option<Victim> {
        let is_over = self.file_bytes() - self.live_bytes() > waste_max;
        let candidates = self.files.iter().filter(|(file, usage)| self.condemned.contains(file) || (is_over && usage.is_wasteful()));
        let (&file, _) = candidates.min_by_key(|(_, usage)| usage.live_share())?;
        // If the victim is the active file, the next append starts a new one.
        self.active = self.active.filter(|active| *active != file);
        let mut values: Vec<_> = self.pointers.iter().filter(|(_, pointer)| pointer.file == file).collect();
        values.sort_unstable_by_key(|(_, pointer)| pointer.offset);
        Some(Victim { file, keys: values.into_iter().map(|(key, _)| key.clone()).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: StepLimits = StepLimits { waste: 0, moved: 1, freed: u64::MAX };

    /// One file for each text, with ten bytes for each character: a letter is a key's value, and a dot is waste. The last file is active.
    fn ledger(files: &[&str]) -> Ledger {
        let mut ledger = Ledger::default();
        for (file, text) in (1..).zip(files) {
            ledger.add_file(file, 10 * text.len() as u64);
            for (at, key) in (0..).zip(text.bytes()).filter(|(_, key)| *key != b'.') {
                ledger.set(&[key], Some(Pointer { file, offset: 10 * at, len: 10, crc: 0 }));
            }
        }
        ledger
    }

    /// Carries out all steps, and describes each as its file, the moved keys and the remaining length.
    fn run(ledger: &mut Ledger, limits: StepLimits) -> Vec<String> {
        let mut steps = Vec::new();
        while let Some(Step { file, moves, len }) = ledger.plan(limits) {
            for (key, _) in &moves {
                if ledger.append_position().is_none() {
                    ledger.add_file(ledger.next_file(), 0);
                }
                let (file, offset) = ledger.append_position().unwrap();
                ledger.set_file_len(file, offset + 10);
                ledger.set(key, Some(Pointer { file, offset, len: 10, crc: 0 }));
            }
            assert!(ledger.pointers.values().all(|pointer| pointer.file != file || pointer.end() <= len));
            if len == 0 {
                ledger.remove_file(file)
            } else {
                ledger.set_file_len(file, len)
            }
            let keys: String = moves.iter().map(|(key, _)| char::from(key[0])).collect();
            steps.push(format!("{file} [{keys}] {len}"));
        }
        steps
    }

    #[test]
    fn dead_files_are_freed_in_steps_without_moving_anything() {
        let mut ledger = ledger(&["....", "a...", ".."]);
        assert_eq!(ledger.reclaimable_bytes(1000), 40);
        assert_eq!(run(&mut ledger, StepLimits { waste: 1000, freed: 25, ..LIMITS }), ["1 [] 15", "1 [] 0"]);
        assert_eq!(ledger.reclaimable_bytes(1000), 0);
    }

    #[test]
    fn emptiest_file_is_emptied_from_its_end_until_the_waste_is_tolerable() {
        let mut ledger = ledger(&["de.", "a..b...c..", "f"]);
        assert_eq!(ledger.reclaimable_bytes(10), 70);
        assert_eq!(run(&mut ledger, StepLimits { waste: 10, ..LIMITS }), ["2 [c] 40", "2 [b] 10", "2 [a] 0"]);
        assert_eq!(ledger.file_bytes(), 70);
        assert_eq!(ledger.live_bytes(), 60);
    }

    #[test]
    fn failed_step_is_repeated_without_the_values_that_died_meanwhile() {
        let mut ledger = ledger(&["a.b.c.", "d"]);
        let limits = StepLimits { moved: 20, ..LIMITS };
        assert_eq!(ledger.plan(limits), ledger.plan(limits));
        ledger.set(b"b", None);
        assert_eq!(run(&mut ledger, limits), ["1 [ac] 0"]);
    }

    #[test]
    fn condemned_files_are_emptied_even_if_active() {
        let mut ledger = ledger(&["ab", "c.", "d.."]);
        ledger.condemn_wasteful_files();
        assert_eq!(run(&mut ledger, StepLimits { waste: 1000, ..LIMITS }), ["3 [d] 0", "2 [c] 0"]);
        assert!(!ledger.has_condemned_files());
        assert_eq!(ledger.file_bytes(), ledger.live_bytes());
    }

    #[test]
    fn number_of_files_grows_slowly() {
        let mut ledger = Ledger::default();
        while ledger.file_bytes() < 100_000_000_000 {
            match ledger.append_position() {
                Some((file, len)) => ledger.set_file_len(file, len + (4 << 20)),
                None => ledger.add_file(ledger.next_file(), 0),
            }
        }
        assert!(ledger.files.len() < 120, "{} files", ledger.files.len());
    }
}
