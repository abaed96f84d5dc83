//! The set of vertices that a search has visited.

/// One bit per vertex, and a list of the set bits, so that the next search can clear them. For 100,000
/// vertices the bits take 12.5 KB, which fits into the L1 cache. With a 2-byte counter per vertex instead,
/// every access was a cache miss (2026-11).
#[derive(Debug, Default)]
pub(super) struct Visited {
    bits: Vec<u64>,
    marked: Vec<u32>,
    len: usize,
}

impl Visited {
    /// Starts a search over the vertices `0..len`, with none visited.
    pub(super) fn start(&mut self, len: usize) {
        for vertex in self.marked.drain(..) {
            if let Some(word) = self.bits.get_mut(vertex as usize / 64) {
                *word = 0;
            }
        }
        if self.bits.len() < len.div_ceil(64) {
            self.bits.resize(len.div_ceil(64), 0);
        }
        self.len = len;
    }

    /// Marks a vertex as visited. Returns true on the first visit in this search. Returns false for later
    /// visits and for vertices outside the range.
    #[inline]
    pub(super) fn first(&mut self, vertex: u32) -> bool {
        if vertex as usize >= self.len {
            return false;
        }
        let Some(word) = self.bits.get_mut(vertex as usize / 64) else { return false };
        let bit = 1 << (vertex % 64);
        let is_first = *word & bit == 0;
        if is_first {
            *word |= bit;
            self.marked.push(vertex);
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_cleared_between_searches() {
        let mut visited = Visited::default();
        for i in 0..100u32 {
            visited.start(if i % 2 == 0 { 4 } else { 2 });
            assert!(visited.first(i % 2) && !visited.first(i % 2));
            assert!(!visited.first(4), "outside");
            assert_eq!(visited.first(3), i % 2 == 0);
        }
    }
}
