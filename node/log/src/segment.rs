//! Segment files: header, creation, and the scan over their records.
//!
//! ```text
//! 0 magic 8 | 8 version u32 | 12 lane u32 | 16 number u32 | 20 oldest segment then u32 | 24 salt u32
//! 28 first sequence u64 | 36 file length u64 | 44 zero 16 | 60 crc u32 | 64 records, then zeros
//! ```
//!
//! `create` writes a segment under a temporary name, syncs it, and renames it. An unreadable header is
//! therefore damage, never an incomplete creation. The bytes after the last record are zeros, and the length
//! of the file never changes.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flotilla_env::{fs, page_buffer, random};

use super::record::{self, HEADER_BYTES, RecordHeader, u32_at, u64_at};

pub const SEGMENT_HEADER_BYTES: usize = 64;

/// Longest valid segment file: the largest configurable segment size plus the longest record.
const FILE_BYTES_MAX: u64 = (1 << 30) + (65 << 20);

/// Length of the first segment file of a lane. Each further one is [`FILE_GROWTH`] times as long as the
/// previous one, up to the configured size. An empty log therefore needs little disk space.
const FIRST_FILE_BYTES: u64 = 1 << 20;
const FILE_GROWTH: u64 = 4;

/// Largest valid sequence number; higher ones are damage.
const SEQ_MAX: u64 = 1 << 62;

const MAGIC: &[u8; 8] = b"flotwal\n";
const VERSION: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    pub lane: u32,
    pub number: u32,
    /// Number of the lane's oldest segment when this one was created.
    pub oldest: u32,
    pub salt: u32,
    pub first_seq: u64,
    pub file_len: u64,
}

/// An open segment. Only the newest one of a lane is written.
#[derive(Debug)]
pub struct Segment {
    pub file: fs::File,
    pub header: SegmentHeader,
}

pub fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:010}.wal"))
}

/// Parses the number of a segment from its file name.
pub fn parse_number(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".wal")?;
    (digits.len() == 10).then(|| digits.parse().ok())?
}

/// Returns the length of a new segment file: `previous` is the length of the segment before it, `max` the
/// configured size.
pub fn next_file_len(previous: Option<u64>, max: u64) -> u64 {
    previous.map_or(FIRST_FILE_BYTES, |previous| previous.saturating_mul(FILE_GROWTH)).min(max)
}

/// Creates a segment with `file_len` preallocated bytes. File and name are durable on return.
pub fn create(
    dir: &Path,
    lane: u32,
    number: u32,
    oldest: u32,
    first_seq: u64,
    file_len: u64,
) -> io::Result<Segment> {
    assert!(file_len <= FILE_BYTES_MAX, "a segment must not be longer than recovery accepts");
    let header = SegmentHeader { lane, number, oldest, salt: random::u64() as u32, first_seq, file_len };
    let (temp_path, final_path) = (dir.join(format!("{number:010}.new")), path(dir, number));
    if let Err(error) = write_new(&temp_path, &header) {
        // Free the space now. Recovery would also remove the file.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    fs::rename(&temp_path, &final_path)?;
    fs::sync_dir(dir).map_err(fs::as_permanent_error)?;
    Ok(Segment { file: fs::open_write(&final_path)?, header })
}

fn write_new(path: &Path, header: &SegmentHeader) -> io::Result<()> {
    let file = fs::create(path)?;
    file.preallocate(header.file_len)?;
    file.write_at(&header.encode(), 0)?;
    // If this sync fails for lack of space, the caller may retry: the next attempt creates a new file.
    file.sync_all()
}

impl SegmentHeader {
    /// Encodes the header for [`SegmentHeader::decode`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SEGMENT_HEADER_BYTES);
        out.extend_from_slice(MAGIC);
        for word in [VERSION, self.lane, self.number, self.oldest, self.salt] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&self.first_seq.to_le_bytes());
        out.extend_from_slice(&self.file_len.to_le_bytes());
        out.resize(SEGMENT_HEADER_BYTES - 4, 0);
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes and checks the header of segment `number` of `lane`. Returns a description of the problem if
    /// it is invalid.
    pub fn decode(bytes: &[u8], lane: u32, number: u32) -> Result<SegmentHeader, String> {
        let Some(bytes) = bytes.get(..SEGMENT_HEADER_BYTES) else {
            return Err("the file ends within the segment header".into());
        };
        let crc_offset = SEGMENT_HEADER_BYTES - 4;
        if &bytes[..8] != MAGIC || crc32fast::hash(&bytes[..crc_offset]) != u32_at(bytes, crc_offset) {
            return Err("the segment header does not match its checksum".into());
        }
        if u32_at(bytes, 8) != VERSION {
            return Err(format!("the segment has version {}, expected {VERSION}", u32_at(bytes, 8)));
        }
        let header = SegmentHeader {
            lane: u32_at(bytes, 12),
            number: u32_at(bytes, 16),
            oldest: u32_at(bytes, 20),
            salt: u32_at(bytes, 24),
            first_seq: u64_at(bytes, 28),
            file_len: u64_at(bytes, 36),
        };
        if header.first_seq > SEQ_MAX || header.file_len > FILE_BYTES_MAX {
            return Err(format!(
                "the segment header exceeds a limit: file length {} (at most {FILE_BYTES_MAX}), \
                 first sequence number {} (at most {SEQ_MAX})",
                header.file_len, header.first_seq
            ));
        }
        if (header.lane, header.number) != (lane, number) {
            return Err(format!(
                "the file contains segment {} of lane {}, which does not match its name",
                header.number, header.lane
            ));
        }
        Ok(header)
    }
}

/// The content of a segment file.
#[derive(Debug)]
pub struct SegmentContent {
    pub bytes: Bytes,
    /// Offset from which the file was never written. The scan skips these zeros, because checking them would
    /// take longer than reading the records of most segments.
    pub unwritten: usize,
}

/// Reads a whole segment file. Returns an error if it is longer than any valid segment.
pub fn load(file: &fs::File) -> io::Result<SegmentContent> {
    let len = file.len()?;
    if len > FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the segment file has {len} bytes, the limit is {FILE_BYTES_MAX} bytes"),
        ));
    }
    let mut bytes = page_buffer(len as usize)?;
    let unwritten = file.read_data(bytes.as_mut())?;
    Ok(SegmentContent { bytes: Bytes::from_owner(bytes), unwritten })
}

/// A result of the scan over a segment, in file order.
#[derive(Debug)]
pub enum ScannedRecord<'a> {
    /// A valid record.
    Record(RecordHeader, &'a [u8]),
    /// A record with a valid header and a damaged body.
    BadBody(RecordHeader),
    /// Damaged bytes in place of one or more records.
    BadBytes,
}

/// The end of the valid records in a segment.
#[derive(Debug, PartialEq, Eq)]
pub struct SegmentEnd {
    /// Offset for the next record.
    pub offset: usize,
    /// Sequence number for the next record.
    pub next_seq: u64,
    /// Set if the bytes that follow are not zero, or if the file is too short. Contains the reason.
    pub torn: Option<String>,
}

/// Scans the records of a segment and calls `visit` with the offset and result of each.
///
/// In the newest segment of the lane (`is_last`), invalid bytes are a torn tail unless a record of a later
/// run follows. In a sealed segment they are damage if any record follows. Invalid bytes at the end of a
/// sealed segment are returned in [`SegmentEnd`]; the caller compares [`SegmentEnd::next_seq`] with the first
/// sequence number of the next segment to find out whether records are missing.
pub fn scan(
    file: &SegmentContent,
    segment_header: &SegmentHeader,
    is_last: bool,
    mut visit: impl FnMut(usize, ScannedRecord<'_>),
) -> SegmentEnd {
    let (bytes, salt) = (&file.bytes[..], segment_header.salt);
    let (mut offset, mut seq) = (SEGMENT_HEADER_BYTES.min(bytes.len()), segment_header.first_seq);
    loop {
        let rest = &bytes[offset..];
        let header = record::decode(rest, salt).filter(|header| header.seq == seq);
        let reason = match header {
            Some(header) => match rest.get(HEADER_BYTES..header.record_len()) {
                Some(body) if header.matches_body(body, salt) => {
                    visit(offset, ScannedRecord::Record(header, body));
                    (offset, seq) = (offset + header.record_len(), seq + 1);
                    continue;
                }
                Some(_) if !is_last || has_later_run(bytes, offset + header.record_len(), seq, salt) => {
                    visit(offset, ScannedRecord::BadBody(header));
                    (offset, seq) = (offset + header.record_len(), seq + 1);
                    continue;
                }
                Some(_) => format!("record {seq} (group {}) does not match its checksum", header.group),
                None => format!("the file ends within record {seq} (group {})", header.group),
            },
            None if is_zero(&rest[..file.unwritten.saturating_sub(offset)]) => {
                let is_truncated = (bytes.len() as u64) < segment_header.file_len;
                let torn = is_truncated
                    .then(|| format!("the file has {} of {} bytes", bytes.len(), segment_header.file_len));
                return SegmentEnd { offset, next_seq: seq, torn };
            }
            None => format!("record {seq} is missing at its expected offset"),
        };
        let next = next_record(bytes, offset + 1, seq + 1, salt);
        match next {
            Some((next_offset, header)) if !is_last || has_later_run(bytes, next_offset, seq, salt) => {
                visit(offset, ScannedRecord::BadBytes);
                (offset, seq) = (next_offset, header.seq);
            }
            _ => return SegmentEnd { offset, next_seq: seq, torn: Some(reason) },
        }
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Whether a valid record at or after `start` belongs to a run that began after record `seq`.
fn has_later_run(bytes: &[u8], mut start: usize, seq: u64, salt: u32) -> bool {
    #[cfg(feature = "planted")]
    if flotilla_env::planted::has(flotilla_env::planted::Bug::TruncateAtBadChecksum) {
        return false;
    }
    while let Some((offset, header)) = next_record(bytes, start, seq + 1, salt) {
        if header.run_start() > seq {
            return true;
        }
        start = offset + header.record_len();
    }
    false
}

/// Returns the first valid record at or after `start` with a sequence number from `seq` up to the largest one
/// that fits the file.
fn next_record(bytes: &[u8], start: usize, seq: u64, salt: u32) -> Option<(usize, RecordHeader)> {
    let seq_max = seq.saturating_add((bytes.len() / HEADER_BYTES) as u64);
    for offset in start..bytes.len().saturating_sub(HEADER_BYTES - 1) {
        let rest = &bytes[offset..];
        if !(seq..=seq_max).contains(&record::peek_seq(rest)) {
            continue;
        }
        if let Some(header) = record::decode(rest, salt)
            && rest.get(HEADER_BYTES..header.record_len()).is_some_and(|body| header.matches_body(body, salt))
        {
            return Some((offset, header));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_files_grow_to_the_configured_size() {
        let (mut lengths, mut previous) = (Vec::new(), None);
        for _ in 0..5 {
            previous = Some(next_file_len(previous, 64 << 20));
            lengths.extend(previous.map(|length| length >> 20));
        }
        assert_eq!(lengths, [1, 4, 16, 64, 64]);
        assert_eq!(next_file_len(None, 4096), 4096);
        assert_eq!(next_file_len(Some(65 << 20), 64 << 20), 64 << 20, "after a segment for one long record");
    }

    #[test]
    fn header_with_impossible_values_is_rejected() {
        let header = SegmentHeader { lane: 0, number: 1, oldest: 1, salt: 7, first_seq: 1, file_len: 4096 };
        assert_eq!(SegmentHeader::decode(&header.encode(), 0, 1), Ok(header));
        for invalid in
            [SegmentHeader { first_seq: u64::MAX, ..header }, SegmentHeader { file_len: 1 << 40, ..header }]
        {
            let reason = SegmentHeader::decode(&invalid.encode(), 0, 1).unwrap_err();
            assert!(reason.starts_with("the segment header exceeds a limit"), "{reason}");
        }
    }
}
