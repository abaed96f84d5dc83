//! A byte buffer that starts on a cache line.

use std::ops::Range;

/// A byte buffer of fixed length that starts on a cache line.
pub(crate) struct AlignedBytes {
    words: Vec<u64>,
    /// Offset of the first byte in `words`.
    start: usize,
    len: usize,
}

impl AlignedBytes {
    const LINE: usize = 64;

    /// Creates a buffer of `len` zeros.
    pub(crate) fn new(len: usize) -> AlignedBytes {
        let words = vec![0u64; len.div_ceil(8) + AlignedBytes::LINE / 8];
        let start = words.as_ptr().align_offset(AlignedBytes::LINE).min(AlignedBytes::LINE / 8) * 8;
        AlignedBytes { words, start, len }
    }

    /// Reduces the length to at most `len`.
    pub(crate) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Returns all bytes for writing.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        let all: &mut [u8] = bytemuck::cast_slice_mut(&mut self.words);
        all.get_mut(self.start..self.start + self.len).unwrap_or_default()
    }

    /// Returns a range for writing; an empty slice if it is out of bounds.
    pub(crate) fn part_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        self.bytes_mut().get_mut(range).unwrap_or_default()
    }
}

impl AsRef<[u8]> for AlignedBytes {
    fn as_ref(&self) -> &[u8] {
        let all: &[u8] = bytemuck::cast_slice(&self.words);
        all.get(self.start..self.start + self.len).unwrap_or_default()
    }
}
