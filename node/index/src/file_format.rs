//! The parts that all index files share: their header, and their alignment in memory.
//!
//! A header starts with a magic number (8 bytes) and a version (u32), and ends with the CRC-32 of all its
//! other bytes.

use bytes::{Buf as _, Bytes, BytesMut};

use crate::IndexError;

const _: () = assert!(cfg!(target_endian = "little"), "indexes read little-endian numbers in place");

/// Size of a cache line, in bytes.
pub(crate) const LINE: usize = 64;

/// A kind of index file whose header has `WORDS` words of 32 bits.
pub(crate) struct IndexFormat<const WORDS: usize> {
    pub magic: [u8; 8],
    pub version: u32,
}

impl<const WORDS: usize> IndexFormat<WORDS> {
    /// Returns a header with `words`, `longs` and `rest` after the version, padded with zeros.
    pub fn encode(&self, words: &[u32], longs: &[u64], rest: &[u8]) -> Vec<u8> {
        let mut bytes = self.magic.to_vec();
        bytes.extend(self.version.to_le_bytes());
        bytes.extend([bytemuck::cast_slice(words), bytemuck::cast_slice(longs), rest].concat());
        assert!(bytes.len() <= 4 * (WORDS - 1), "the fields must fit the header");
        bytes.resize(4 * (WORDS - 1), 0);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    /// Verifies the header at the start of a file, and returns all its words.
    pub fn decode(&self, file: &[u8]) -> Result<[u32; WORDS], IndexError> {
        let header = file.as_chunks().0.first_chunk::<WORDS>().filter(|_| file.starts_with(&self.magic));
        let words = header.ok_or(IndexError::WrongMagic)?.map(u32::from_le_bytes);
        if words[2] != self.version {
            return Err(IndexError::UnsupportedVersion(words[2]));
        }
        check_header(crc32fast::hash(&file[..4 * (WORDS - 1)]) == words[WORDS - 1])?;
        Ok(words)
    }
}

pub(crate) fn check_header(is_sound: bool) -> Result<(), IndexError> {
    if is_sound { Ok(()) } else { Err(IndexError::InvalidHeader) }
}

pub(crate) fn check_len(file: &[u8], expected: u64) -> Result<(), IndexError> {
    let actual = file.len() as u64;
    if actual == expected { Ok(()) } else { Err(IndexError::WrongLength { expected, actual }) }
}

/// Returns the 64-bit number in the header words `i` (low half) and `i + 1`.
pub(crate) fn u64_at(words: &[u32], i: usize) -> u64 {
    u64::from(words[i]) | u64::from(words[i + 1]) << 32
}

/// Returns `len` zeros that start on a cache line.
pub(crate) fn aligned_zeros(len: usize) -> BytesMut {
    let mut buffer = BytesMut::zeroed(len + LINE);
    buffer.advance(buffer.as_ptr().addr().wrapping_neg() % LINE);
    buffer.truncate(len);
    buffer
}

/// Returns the same bytes if their words can be read in place, and otherwise a copy.
pub(crate) fn aligned(bytes: Bytes) -> Bytes {
    if bytes.as_ptr().cast::<u32>().is_aligned() {
        return bytes;
    }
    let mut copy = aligned_zeros(bytes.len());
    copy.copy_from_slice(&bytes);
    copy.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_keeps_its_address_when_it_is_frozen_and_written_again() {
        for len in [1, 64, 100_000] {
            let buffer = aligned_zeros(len);
            let address = buffer.as_ptr().addr();
            assert_eq!((address % LINE, buffer.len()), (0, len));
            assert_eq!(BytesMut::from(buffer.freeze()).freeze().as_ptr().addr(), address);
        }
    }
}
