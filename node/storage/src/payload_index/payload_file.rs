//! Stores the payload of each row separately, so that reading few rows is cheap.
//!
//! Most records of a collection have the same fields, so field names are stored only once. A *shape* contains
//! the names of a payload's fields in their order; each payload contains the number of its shape and only the
//! values. Longer payloads are compressed if that makes them smaller ([`writer`]).
//!
//! The file `rows` contains, in this order: the payloads; the end of each (u32, relative to the start of its
//! group of [`GROUP`] rows); the start of each group (u64); the shapes; the symbol tables ([`symbols`]); and
//! the footer ([`PayloadFooter`]). Each payload follows its CRC-32, which every read verifies, and starts
//! with a type byte:
//!
//! | byte | content |
//! |---|---|
//! | 0 | the stored payload, unchanged |
//! | 1 | shape number, values |
//! | 2 | shape number, expiry time (8 bytes), values |
//! | 3, 4 | uncompressed length, then one of the above compressed with LZ4 (3) or zstd (4) |
//! | 5 | one of the types 0 to 2, compressed with the symbol table of its row |
//!
//! tantivy's own document store compresses whole blocks and finds a block through a skip list. Measured on
//! 2026-11-23 with 4,100 scattered rows of 120 bytes: it spent 40 % of the call's time on finding blocks, on
//! decompressing other rows in them, and on allocations. The field names in every row also took more space
//! than compression saved. See `benches/results/payload-format.txt`.

mod symbols;
mod writer;

use std::borrow::Cow;
use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use flotilla_env::objects;
use flotilla_index::distance::prefetch::prefetch;
use flotilla_model::limits::PAYLOAD_BYTES_MAX;
use flotilla_model::projection::Projection;
use tantivy::HasLen as _;

use self::symbols::SymbolTables;
pub(super) use self::writer::{PayloadWriter, merge};
use super::super::Fault;
use super::super::payload_reader::{self, FieldCallback, InvalidPayload};
use super::super::row::{for_each_stored_field, push_expiry};
use super::directory::{TantivyFolder, VerifiedFile};
pub(crate) use super::payload_footer::ROWS;
use super::payload_footer::{FOOTER_BYTES, GROUP, PayloadFooter};
use super::{damaged, io_fault};

/// Maximum number of shapes per segment. Payloads with further shapes keep their field names.
const SHAPES_MAX: usize = 1_024;
/// Maximum uncompressed size of a payload, in bytes: the limit for users, plus expiry time and type bytes.
const UNCOMPRESSED_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 64;

/// Number of cache lines to prefetch of a payload.
const PREFETCH_LINES: usize = 4;

const WHOLE: u8 = 0;
const SHAPED: u8 = 1;
const EXPIRING: u8 = 2;
const LZ4: u8 = 3;
const ZSTD: u8 = 4;
const FSST: u8 = 5;

/// The field names of a payload in their order: the stored payload without its values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PayloadShape {
    /// The number of fields in its stored form.
    count: Vec<u8>,
    /// Each name, and its stored form, which includes its length.
    names: Vec<(String, Vec<u8>)>,
    /// The stored form of the whole shape.
    key: Vec<u8>,
}

impl PayloadShape {
    /// Parses a shape: the number of fields, then each name after its length.
    fn of(key: &[u8]) -> Result<PayloadShape, InvalidPayload> {
        let mut rest = key;
        let fields = payload_reader::read_varint(&mut rest)?;
        let count = key[..key.len() - rest.len()].to_vec();
        let mut shape = PayloadShape { count, names: Vec::new(), key: key.to_vec() };
        for _ in 0..fields {
            let before = rest;
            let name = payload_reader::read_text(&mut rest)?.to_owned();
            shape.names.push((name, before[..before.len() - rest.len()].to_vec()));
        }
        if rest.is_empty() { Ok(shape) } else { Err(InvalidPayload) }
    }

    /// Passes the wanted fields to `each`. Does not check the bytes after the last wanted field.
    fn fields(
        &self,
        wanted: Option<&Projection>,
        mut values: &[u8],
        each: &mut FieldCallback<'_>,
    ) -> Result<(), InvalidPayload> {
        let mut remaining = wanted.map_or(usize::MAX, Projection::count);
        for (name, _) in &self.names {
            if remaining == 0 {
                return Ok(());
            }
            if wanted.is_none_or(|wanted| wanted.selects(name)) {
                each(name, &mut values)?;
                remaining -= 1;
            } else {
                payload_reader::skip_value(&mut values)?;
            }
        }
        if values.is_empty() { Ok(()) } else { Err(InvalidPayload) }
    }
}

#[derive(Debug)]
pub(crate) struct PayloadFile {
    path: PathBuf,
    file: VerifiedFile,
    payloads: usize,
    rows: usize,
    groups: Vec<u64>,
    shapes: Vec<PayloadShape>,
    tables: SymbolTables,
    /// Prepared once, because a new hasher detects the CPU's features.
    hasher: crc32fast::Hasher,
}

impl PayloadFile {
    /// Opens the file of a sealed folder, and reads the starts of its groups, its shapes and its symbol
    /// tables.
    pub(super) fn open(dir: &Path, folder: &TantivyFolder, rows: u32) -> Result<PayloadFile, Fault> {
        let file = PayloadFile::map(dir, folder)?;
        if file.rows != rows as usize {
            return Err(damaged(
                &file.path,
                format!("it contains {} rows, the header lists {rows}", file.rows),
            ));
        }
        Ok(file)
    }

    fn map(dir: &Path, folder: &TantivyFolder) -> Result<PayloadFile, Fault> {
        let path = dir.join(ROWS);
        let file = folder.map(Path::new(ROWS)).map_err(|error| folder.fault(error.into()))?;
        let Some(footer_start) = file.len().checked_sub(FOOTER_BYTES) else {
            let reason = format!("it has {} bytes, but its footer needs {FOOTER_BYTES}", file.len());
            return Err(damaged(&path, reason));
        };
        let footer = file.read(footer_start..file.len()).map_err(|error| io_fault(&path, &error))?;
        let footer =
            PayloadFooter::of(footer).ok_or_else(|| damaged(&path, "its footer is invalid".into()))?;
        let rows = footer.rows as usize;
        let Some([payloads, groups_start, shapes_start, tables_start]) = footer.part_ends(footer_start)
        else {
            return Err(damaged(&path, "the lengths in its footer do not match the file".into()));
        };
        let groups = file.read(groups_start..shapes_start).map_err(|error| io_fault(&path, &error))?;
        let groups = groups.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let shape_bytes = file.read(shapes_start..tables_start).map_err(|error| io_fault(&path, &error))?;
        let shapes = shapes_of(shape_bytes).map_err(|_| damaged(&path, "its shapes do not decode".into()))?;
        let tables = file.read(tables_start..footer_start).map_err(|error| io_fault(&path, &error))?;
        let tables = SymbolTables::of(tables, rows)
            .ok_or_else(|| damaged(&path, "its symbol tables do not decode".into()))?;
        let hasher = crc32fast::Hasher::new();
        Ok(PayloadFile { path, file, payloads, rows, groups, shapes, tables, hasher })
    }

    /// Appends the stored payload of a row to `out`.
    pub fn read(&self, row: u32, out: &mut Vec<u8>) -> Result<(), Fault> {
        self.briefly(|| self.unpack(&self.packed(row)?, out).map_err(|_| self.invalid_payload(row)))
    }

    /// Runs the read of one row. A pass over a remote file must not keep all its blocks in the cache.
    #[inline]
    fn briefly<T>(&self, read: impl FnOnce() -> T) -> T {
        if self.is_remote() { objects::pinned(read) } else { read() }
    }

    pub fn is_remote(&self) -> bool {
        self.file.remote.is_some()
    }

    /// Starts to fetch the payload of a row, if the file is remote.
    pub fn request(&self, row: u32) {
        if let Some(file) = &self.file.remote
            && let Ok(Some(range)) = self.range(row as usize)
        {
            file.request(range);
        }
    }

    /// Passes the wanted fields of a row's payload to `each`.
    pub fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        self.briefly(|| {
            let packed = self.packed(row)?;
            let result = match self.parts(&packed) {
                Ok(PackedPayload::Shaped { shape, values, .. }) => shape.fields(wanted, values, each),
                Ok(PackedPayload::Whole(stored)) => for_each_stored_field(stored, wanted, each),
                Err(error) => Err(error),
            };
            result.map_err(|_| self.invalid_payload(row))
        })
    }

    /// Returns the size of a row's payload in the file, in bytes.
    pub fn row_bytes(&self, row: u32) -> Result<usize, Fault> {
        Ok(self.range(row as usize)?.ok_or_else(|| self.invalid_payload(row))?.len())
    }

    /// Returns the size of all payloads in the file, in bytes.
    pub fn total_bytes(&self) -> usize {
        self.payloads
    }

    fn invalid_payload(&self, row: u32) -> Fault {
        damaged(&self.path, format!("the payload of row {row} is invalid"))
    }

    /// Returns the bytes of a row after its checksum.
    #[inline]
    fn verified(&self, row: u32) -> Result<&[u8], Fault> {
        let range = self.range(row as usize)?.ok_or_else(|| self.invalid_payload(row))?;
        if let Some(file) = &self.file.remote {
            file.load(range.clone())?;
        }
        // The payload has its own checksum, so its block need not be verified.
        let bytes = self.file.peek(range.start).get(..range.len());
        let (checksum, packed) =
            bytes.and_then(<[u8]>::split_first_chunk::<4>).ok_or_else(|| self.invalid_payload(row))?;
        let mut hasher = self.hasher.clone();
        hasher.update(packed);
        if hasher.finalize() != u32::from_le_bytes(*checksum) {
            return Err(damaged(
                &self.path,
                format!("the checksum of the payload of row {row} does not match"),
            ));
        }
        Ok(packed)
    }

    /// Returns the packed payload of a row, uncompressed.
    fn packed(&self, row: u32) -> Result<Cow<'_, [u8]>, Fault> {
        let packed = self.verified(row)?;
        let decompressed = match packed.split_first() {
            Some((&FSST, codes)) => self.tables.decompress(row as usize, codes),
            Some((&kind @ (LZ4 | ZSTD), rest)) => decompress(kind, rest),
            _ => {
                payload_reader::charge_payload(packed.len());
                return Ok(Cow::Borrowed(packed));
            }
        };
        payload_reader::charge_payload(decompressed.as_ref().map_or(0, Vec::len));
        decompressed.map(Cow::Owned).ok_or_else(|| self.invalid_payload(row))
    }

    /// Prefetches the offset of the row's payload, or the payload itself if `is_offset_cached`.
    pub fn prefetch(&self, row: u32, is_offset_cached: bool) {
        let row = row as usize;
        let offset = self.payloads + row * 4;
        if !is_offset_cached {
            return prefetch(self.file.peek(offset), 1);
        }
        let before = if row.is_multiple_of(GROUP) { &[] } else { self.file.peek(offset - 4) };
        let end = before.first_chunk::<4>().map_or(0, |word| u64::from(u32::from_le_bytes(*word)));
        let start = self.groups.get(row / GROUP).copied().unwrap_or(u64::MAX).saturating_add(end);
        prefetch(self.file.peek(usize::try_from(start).unwrap_or(usize::MAX)), PREFETCH_LINES);
    }

    /// Returns the location of the row's payload; `None` if it is invalid.
    fn range(&self, row: usize) -> Result<Option<Range<usize>>, Fault> {
        let Some(group) = self.groups.get(row / GROUP).copied().filter(|_| row < self.rows) else {
            return Ok(None);
        };
        let is_first = row.is_multiple_of(GROUP);
        let offset = self.payloads + row * 4;
        let ends = self.bytes(if is_first { offset } else { offset - 4 }..offset + 4)?;
        let (words, _) = ends.as_chunks::<4>();
        let start = self.position(group, words.first().filter(|_| !is_first));
        let end = self.position(group, words.last());
        Ok(start.zip(end).map(|(start, end)| start..end).filter(|range| range.start <= range.end))
    }

    /// Returns the position `word` bytes after the start of a group; `None` if it is beyond the payloads.
    fn position(&self, group: u64, word: Option<&[u8; 4]>) -> Option<usize> {
        let word = word.map_or(0, |word| u64::from(u32::from_le_bytes(*word)));
        usize::try_from(group.saturating_add(word)).ok().filter(|offset| *offset <= self.payloads)
    }

    fn bytes(&self, range: Range<usize>) -> Result<&[u8], Fault> {
        self.file.read(range).map_err(|error| io_fault(&self.path, &error))
    }

    fn parts<'a>(&'a self, packed: &'a [u8]) -> Result<PackedPayload<'a>, InvalidPayload> {
        let (kind, mut rest) = packed.split_first().ok_or(InvalidPayload)?;
        if *kind == WHOLE {
            return Ok(PackedPayload::Whole(rest));
        }
        if *kind != SHAPED && *kind != EXPIRING {
            return Err(InvalidPayload);
        }
        let number = usize::try_from(payload_reader::read_varint(&mut rest)?).map_err(|_| InvalidPayload)?;
        let shape = self.shapes.get(number).ok_or(InvalidPayload)?;
        if *kind == SHAPED {
            return Ok(PackedPayload::Shaped { shape, expires: None, values: rest });
        }
        let (expires_at, values) = rest.split_first_chunk::<8>().ok_or(InvalidPayload)?;
        Ok(PackedPayload::Shaped { shape, expires: Some(u64::from_le_bytes(*expires_at)), values })
    }

    fn unpack(&self, packed: &[u8], out: &mut Vec<u8>) -> Result<(), InvalidPayload> {
        let (shape, expires, mut rest) = match self.parts(packed)? {
            PackedPayload::Shaped { shape, expires, values } => (shape, expires, values),
            PackedPayload::Whole(stored) => {
                out.extend_from_slice(stored);
                return Ok(());
            }
        };
        out.reserve(shape.key.len() + rest.len() + 10);
        if let Some(expires_at_ms) = expires {
            push_expiry(expires_at_ms, out);
        }
        out.extend_from_slice(&shape.count);
        for (_, name) in &shape.names {
            out.extend_from_slice(name);
            let before = rest;
            payload_reader::skip_value(&mut rest)?;
            out.extend_from_slice(&before[..before.len() - rest.len()]);
        }
        if rest.is_empty() { Ok(()) } else { Err(InvalidPayload) }
    }
}

enum PackedPayload<'a> {
    /// The stored payload, unchanged.
    Whole(&'a [u8]),
    /// Without field names.
    Shaped { shape: &'a PayloadShape, expires: Option<u64>, values: &'a [u8] },
}

fn shapes_of(mut input: &[u8]) -> Result<Vec<PayloadShape>, InvalidPayload> {
    let mut shapes = Vec::new();
    while !input.is_empty() {
        let len = usize::try_from(payload_reader::read_varint(&mut input)?).map_err(|_| InvalidPayload)?;
        let (key, rest) = input.split_at_checked(len).ok_or(InvalidPayload)?;
        shapes.push(PayloadShape::of(key)?);
        input = rest;
    }
    Ok(shapes)
}

/// `input` starts with the uncompressed length.
fn decompress(kind: u8, mut input: &[u8]) -> Option<Vec<u8>> {
    let len = payload_reader::read_varint(&mut input).ok()?;
    let len = usize::try_from(len).ok().filter(|len| *len <= UNCOMPRESSED_BYTES_MAX)?;
    let mut out = vec![0; len];
    let read = match kind {
        LZ4 => lz4_flex::block::decompress_into(input, &mut out).ok(),
        _ => with_zstd(|zstd| zstd.decompress_to_buffer(input, &mut out)).ok(),
    };
    (read == Some(len)).then_some(out)
}

/// Calls `work` with this thread's decompressor. Creating one takes longer than decompressing most payloads.
fn with_zstd<T>(work: impl FnOnce(&mut zstd::bulk::Decompressor<'static>) -> io::Result<T>) -> io::Result<T> {
    thread_local! {
        static DECOMPRESSOR: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
    }
    DECOMPRESSOR.with_borrow_mut(|slot| {
        let decompressor = match slot.take() {
            Some(decompressor) => decompressor,
            None => zstd::bulk::Decompressor::new()?,
        };
        work(slot.insert(decompressor))
    })
}

#[cfg(test)]
mod tests;
