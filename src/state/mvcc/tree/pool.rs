//! A pool of nodes that refer to each other by index instead of by reference.

/// An arena of nodes, addressed by index. Nodes never move, even when the pool grows.
pub(super) struct Pool<T> {
    chunks: Vec<Vec<T>>,
    free: Vec<u32>,
}

impl<T> Pool<T> {
    /// Nodes per chunk; a power of two, so that shifts split an index into chunk and position.
    const CHUNK: usize = 32;

    pub(super) const fn new() -> Pool<T> {
        Pool { chunks: Vec::new(), free: Vec::new() }
    }

    #[inline]
    pub(super) fn at(&self, id: u32) -> &T {
        &self.chunks[id as usize / Self::CHUNK][id as usize % Self::CHUNK]
    }

    #[inline]
    pub(super) fn at_mut(&mut self, id: u32) -> &mut T {
        &mut self.chunks[id as usize / Self::CHUNK][id as usize % Self::CHUNK]
    }

    pub(super) fn add(&mut self, node: T) -> u32 {
        if let Some(id) = self.free.pop() {
            *self.at_mut(id) = node;
            return id;
        }
        if self.chunks.last().is_none_or(|chunk| chunk.len() == Self::CHUNK) {
            self.chunks.push(Vec::with_capacity(Self::CHUNK));
        }
        let full = (self.chunks.len() - 1) * Self::CHUNK;
        let chunk = self.chunks.last_mut().expect("a chunk was just added");
        chunk.push(node);
        u32::try_from(full + chunk.len() - 1).expect("2^32 nodes of hundreds of bytes do not fit into memory")
    }

    /// Removes and returns node `id`, and leaves `vacant` in its slot until the slot is reused.
    pub(super) fn take(&mut self, id: u32, vacant: T) -> T {
        self.free.push(id);
        std::mem::replace(self.at_mut(id), vacant)
    }

    /// The number of slots, including vacant ones.
    pub(super) fn slots(&self) -> usize {
        self.chunks.last().map_or(0, |last| (self.chunks.len() - 1) * Self::CHUNK + last.len())
    }

    /// Removes all nodes but keeps the memory of the first few nodes.
    pub(super) fn clear(&mut self) {
        self.chunks.truncate(1);
        self.chunks.iter_mut().for_each(Vec::clear);
        self.free = Vec::new();
    }

    #[cfg(any(test, fuzzing))]
    pub(super) fn used(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum::<usize>() - self.free.len()
    }

    /// All nodes, including vacant slots.
    #[cfg(test)]
    pub(super) fn nodes(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.chunks.len() * Self::CHUNK * size_of::<T>()
            + self.chunks.capacity() * size_of::<Vec<T>>()
            + self.free.capacity() * size_of::<u32>()
    }
}
