//! The encoding of a log record: a header of 40 bytes, then the body.
//!
//! ```text
//! 0 header crc u32 | 4 body length u32 | 8 body crc u32 | 12 group u64 | 20 sequence u64 | 28 index u64
//! 36 records since the last sync u16 | 38 kind u8 | 39 zero | 40 body
//! ```
//!
//! Integers are little endian. Header and body have separate checksums. If only the body is damaged, the
//! header still contains its group and the offset of the next record. Both checksums are seeded with the
//! segment's random *salt*, so the bytes of another log, stored as a payload, never pass as a record of this
//! one.

use bytes::Buf as _;

pub const HEADER_BYTES: usize = 40;

/// Longest body of a record, in bytes. A record with its header has at most 64 MiB.
pub const BODY_BYTES_MAX: usize = (64 << 20) - HEADER_BYTES;

/// Type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// The next entry of the group.
    Entry = 1,
    /// A copy of an entry from an older segment that the lane wants to delete.
    Moved = 2,
    Vote = 3,
    /// Removes all entries after `index`.
    Truncate = 4,
    /// Removes all entries.
    TruncateAll = 5,
    /// Removes all entries up to `index`. The body contains the id that the owner passed with the purge.
    Purge = 6,
    Committed = 7,
    /// Removes the group with its entries and marks, and ends its quarantine.
    Removed = 8,
    /// All records before this one are durable.
    Durable = 9,
    /// Segments with a number below `index` are no longer needed.
    Reclaimed = 10,
}

impl RecordKind {
    fn of(byte: u8) -> Option<RecordKind> {
        use RecordKind::*;
        [Entry, Moved, Vote, Truncate, TruncateAll, Purge, Committed, Removed, Durable, Reclaimed]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    pub kind: RecordKind,
    pub group: u64,
    pub index: u64,
    pub seq: u64,
    /// Number of records written before this one since the last sync.
    pub run: u16,
    pub body_len: u32,
    body_crc: u32,
}

impl RecordHeader {
    /// Length of the record in bytes, including the header.
    pub fn record_len(&self) -> usize {
        HEADER_BYTES + self.body_len as usize
    }

    /// Sequence number of the first record in this record's run. All records before it were durable when this
    /// one was written.
    pub fn run_start(&self) -> u64 {
        self.seq - u64::from(self.run)
    }

    /// Whether `body` matches the length and checksum in this header.
    pub fn matches_body(&self, body: &[u8], salt: u32) -> bool {
        body.len() == self.body_len as usize && checksum(body, salt) == self.body_crc
    }
}

/// The header fields that the caller sets. [`encode`] adds length and checksums.
#[derive(Clone, Copy, Debug)]
pub struct RecordFields {
    pub kind: RecordKind,
    pub group: u64,
    pub index: u64,
    pub seq: u64,
    pub run: u16,
}

/// Appends a record to `out` and returns its header. `body` has at most [`BODY_BYTES_MAX`] bytes.
pub fn encode(out: &mut Vec<u8>, fields: RecordFields, body: &[u8], salt: u32) -> RecordHeader {
    assert!(body.len() <= BODY_BYTES_MAX, "a record must not be longer than recovery accepts");
    let RecordFields { kind, group, index, seq, run } = fields;
    let header = RecordHeader {
        kind,
        group,
        index,
        seq,
        run,
        body_len: body.len() as u32,
        body_crc: checksum(body, salt),
    };
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&header.body_len.to_le_bytes());
    out.extend_from_slice(&header.body_crc.to_le_bytes());
    out.extend_from_slice(&group.to_le_bytes());
    out.extend_from_slice(&seq.to_le_bytes());
    out.extend_from_slice(&index.to_le_bytes());
    out.extend_from_slice(&run.to_le_bytes());
    out.extend_from_slice(&[kind as u8, 0]);
    debug_assert_eq!(out.len() - start, HEADER_BYTES, "the fields must fill the record header");
    let crc = checksum(&out[start + 4..], salt);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(body);
    header
}

/// Returns the header at the start of `bytes` if it is valid. Does not check the body.
pub fn decode(bytes: &[u8], salt: u32) -> Option<RecordHeader> {
    let bytes = bytes.get(..HEADER_BYTES)?;
    let kind = RecordKind::of(bytes[38])?;
    let header = RecordHeader {
        kind,
        group: u64_at(bytes, 12),
        index: u64_at(bytes, 28),
        seq: u64_at(bytes, 20),
        run: u16::from_le_bytes([bytes[36], bytes[37]]),
        body_len: u32_at(bytes, 4),
        body_crc: u32_at(bytes, 8),
    };
    let is_plausible =
        bytes[39] == 0 && header.body_len as usize <= BODY_BYTES_MAX && header.seq >= u64::from(header.run);
    (is_plausible && checksum(&bytes[4..], salt) == u32_at(bytes, 0)).then_some(header)
}

/// Writes valid checksums into the record at the start of `bytes`. `bytes` contains at least a whole header.
#[cfg(any(test, feature = "fuzz"))]
pub fn write_checksums(bytes: &mut [u8], salt: u32) {
    let body = bytes.get(HEADER_BYTES..).and_then(|rest| rest.get(..u32_at(bytes, 4) as usize));
    if let Some(crc) = body.map(|body| checksum(body, salt)) {
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    }
    let crc = checksum(&bytes[4..HEADER_BYTES], salt);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the sequence field of a possible header, as a cheap test before [`decode`]. `bytes` contains at
/// least a whole header.
pub fn peek_seq(bytes: &[u8]) -> u64 {
    u64_at(bytes, 20)
}

fn checksum(bytes: &[u8], salt: u32) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(salt);
    hasher.update(bytes);
    hasher.finalize()
}

/// Reads a `u32` at `offset`. Panics if `bytes` is too short.
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    (&bytes[offset..]).get_u32_le()
}

/// Reads a `u64` at `offset`. Panics if `bytes` is too short.
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    (&bytes[offset..]).get_u64_le()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_detected() {
        let mut bytes = Vec::new();
        let fields = RecordFields { kind: RecordKind::Entry, group: 7, index: 9, seq: 40, run: 3 };
        let header = encode(&mut bytes, fields, b"a body", 99);
        assert_eq!(decode(&bytes, 99), Some(header));
        assert!(header.matches_body(&bytes[HEADER_BYTES..], 99));
        assert_eq!((header.run_start(), header.record_len()), (37, bytes.len()));
        assert_eq!(decode(&bytes, 98), None, "record of another segment");
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let is_valid = decode(&bytes, 99).is_some_and(|h| h.matches_body(&bytes[HEADER_BYTES..], 99));
            assert!(!is_valid, "bit {bit}");
        }
        for len in 0..HEADER_BYTES {
            assert_eq!(decode(&bytes[..len], 99), None);
        }
        assert_eq!(decode(&[0; 64], 0), None, "zeros are not a valid record");
    }
}
