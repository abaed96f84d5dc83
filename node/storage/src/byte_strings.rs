//! Lists of byte strings in contiguous memory.

use std::sync::Arc;

/// A list of byte strings that only grows.
#[derive(Clone, Debug, Default)]
pub(super) struct ByteStrings {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl ByteStrings {
    /// Creates an empty list with reserved capacity.
    pub fn with_capacity(count: usize, bytes: usize) -> ByteStrings {
        ByteStrings { bytes: Vec::with_capacity(bytes), ends: Vec::with_capacity(count) }
    }

    /// Appends a byte string.
    pub fn push(&mut self, blob: &[u8]) {
        self.bytes.extend_from_slice(blob);
        self.ends.push(self.bytes.len());
    }

    /// Appends all byte strings of another list.
    pub fn extend(&mut self, other: &ByteStrings) {
        let base = self.bytes.len();
        self.bytes.extend_from_slice(&other.bytes);
        self.ends.extend(other.ends.iter().map(|end| base + end));
    }

    /// Returns one of the byte strings; empty after the last one.
    pub fn get(&self, position: u32) -> &[u8] {
        let position = position as usize;
        let Some(end) = self.ends.get(position) else { return &[] };
        &self.bytes[self.ends[..position].last().map_or(0, |start| *start)..*end]
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Total size of the byte strings.
    pub fn total(&self) -> usize {
        self.bytes.len()
    }
}

/// When two lists are joined, neighbouring parts with fewer bytes than this in total are merged; larger ones
/// are shared.
const SHARED_BYTES_MIN: usize = 64 << 10;

/// A list of byte strings that is cheap to join with another, because large parts are shared instead of
/// copied.
///
/// 2026-11-21: copying payloads of 1.6 KB whenever chunks were merged took 14 % of a node's CPU time under
/// writes.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedByteStrings {
    /// Each part, with the position of its first string.
    parts: Vec<(u32, Arc<ByteStrings>)>,
    len: u32,
}

impl From<ByteStrings> for SharedByteStrings {
    fn from(blobs: ByteStrings) -> SharedByteStrings {
        let len = u32::try_from(blobs.len()).unwrap_or(u32::MAX);
        SharedByteStrings { parts: vec![(0, Arc::new(blobs))], len }
    }
}

impl SharedByteStrings {
    /// Returns the strings of `left` followed by those of `right`. Any two neighbouring parts contain at
    /// least [`SHARED_BYTES_MIN`] bytes.
    pub fn join(left: &SharedByteStrings, right: &SharedByteStrings) -> SharedByteStrings {
        let mut parts = left.parts.clone();
        for (first, part) in &right.parts {
            match parts.last_mut() {
                Some((_, last)) if last.total() + part.total() < SHARED_BYTES_MIN => {
                    let mut copy =
                        ByteStrings::with_capacity(last.len() + part.len(), last.total() + part.total());
                    copy.extend(last);
                    copy.extend(part);
                    *last = Arc::new(copy);
                }
                _ => parts.push((left.len + first, part.clone())),
            }
        }
        SharedByteStrings { parts, len: left.len + right.len }
    }

    /// Total size of the strings, in bytes.
    pub fn total(&self) -> usize {
        self.parts.iter().map(|(_, part)| part.total()).sum()
    }

    /// Returns one of the byte strings; empty after the last one.
    pub fn get(&self, position: u32) -> &[u8] {
        let after = self.parts.partition_point(|(first, _)| *first <= position);
        let part = after.checked_sub(1).and_then(|part| self.parts.get(part));
        part.map_or(&[], |(first, blobs)| blobs.get(position - first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_strings_extend() {
        let mut list = ByteStrings::default();
        list.push(b"ab");
        list.push(b"");
        let mut other = ByteStrings::with_capacity(1, 1);
        other.push(b"c");
        list.extend(&other);
        assert_eq!([0, 1, 2, 3].map(|i| list.get(i)), [&b"ab"[..], b"", b"c", b""]);
        assert_eq!((list.len(), list.total()), (3, 3));
    }

    #[test]
    fn shared_byte_strings_join() {
        let strings = |from: u32, count: u32, len: usize| {
            let mut blobs = ByteStrings::default();
            (from..from + count).for_each(|n| blobs.push(&vec![n as u8; len]));
            SharedByteStrings::from(blobs)
        };
        for len in [1, 1_000, 40_000] {
            let mut all = SharedByteStrings::default();
            for n in 0..20 {
                all = SharedByteStrings::join(&all, &strings(n * 5, 5, len));
            }
            let joined = SharedByteStrings::join(&strings(0, 1, len), &all);
            assert_eq!((joined.get(0)[0], joined.get(101).len()), (0, 0));
            for n in 0..100 {
                assert_eq!(
                    (all.get(n), joined.get(n + 1)),
                    (&vec![n as u8; len][..], &vec![n as u8; len][..])
                );
            }
            let parts_max = 2 * (100 * len).div_ceil(SHARED_BYTES_MIN);
            assert!(all.parts.len() <= parts_max, "{} parts", all.parts.len());
        }
    }
}
