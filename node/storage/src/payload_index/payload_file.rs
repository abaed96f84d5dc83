//! Stores the payload of each row separately, so that reading few rows is cheap.
//!
//! Most records of a collection have the same fields, so field names are stored only once. A *shape* contains the names of a
//! payload's fields in their order; each payload contains the number of its shape and only the values. Payloads of at least
//! [`COMPRESSED_BYTES_MIN`] bytes are compressed if that makes them smaller.
//!
//! The file `rows` contains, in this order: the payloads; the end of each (u32, relative to the start of its group of [`GROUP`]
//! rows); the start of each group (u64); the shapes; and the footer ([`PayloadFooter`]). Each payload follows its CRC-32, which every read
//! verifies, and starts with a type byte:
//!
//! | byte | content |
//! |---|---|
//! | 0 | the stored payload, unchanged |
//! | 1 | shape number, values |
//! | 2 | shape number, expiry time (8 bytes), values |
//! | 3, 4 | uncompressed length, then one of the above compressed with LZ4 (3) or zstd (4) |
//!
//! tantivy's own document store compresses whole blocks and finds a block through a skip list. Measured on 2026-11-23 with 4,100
//! scattered rows of 120 bytes: it spent 40 % of the call's time on finding blocks, on decompressing other rows in them, and on
//! allocations. The field names in every row also took more space than compression saved. See
//! `benches/results/2026-11-23-records-3.txt`.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use flotilla_index::distance::prefetch::prefetch;
use flotilla_model::limits::PAYLOAD_BYTES_MAX;
use flotilla_model::projection::Projection;
use tantivy::directory::{TerminatingWrite as _, WritePtr};
use tantivy::{Directory as _, HasLen as _};

use super::super::payload_reader::{self, FieldCallback, InvalidPayload, push_varint};
use super::super::row::{for_each_stored_field, push_expiry, split_expiry};
use super::super::{Compression, Fault};
use super::directory::{TantivyFolder, VerifiedFile};
use super::{damaged, io_fault};

pub(crate) const ROWS: &str = "rows";
/// Number of rows per group.
const GROUP: usize = 256;
/// Maximum number of shapes per segment. Payloads with further shapes keep their field names.
const SHAPES_MAX: usize = 1_024;
/// Minimum size of a payload for compression, in bytes.
const COMPRESSED_BYTES_MIN: usize = 256;
/// Maximum uncompressed size of a payload, in bytes: the limit for users, plus expiry time and type bytes.
const UNCOMPRESSED_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 64;

/// Number of cache lines to prefetch of a payload.
const PREFETCH_LINES: usize = 4;

const WHOLE: u8 = 0;
const SHAPED: u8 = 1;
const EXPIRING: u8 = 2;
const LZ4: u8 = 3;
const ZSTD: u8 = 4;

/// The footer of the file. It contains the size of the payloads in bytes, the number of rows, and the size of the shapes in
/// bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PayloadFooter {
    payloads: u64,
    rows: u64,
    shapes: u64,
}

const FOOTER_BYTES: usize = 24;

impl PayloadFooter {
    /// Returns the ends of the payloads, the row offsets and the group offsets; `None` if the shapes after them do not
    /// end at `footer_start`.
    fn part_ends(&self, rows: usize, footer_start: usize) -> Option<[usize; 3]> {
        let payloads = usize::try_from(self.payloads).ok()?;
        let groups_start = payloads.checked_add(rows * 4)?;
        let shapes_start = groups_start.checked_add(rows.div_ceil(GROUP) * 8)?;
        let shapes_end = shapes_start.checked_add(usize::try_from(self.shapes).ok()?)?;
        (shapes_end == footer_start).then_some([payloads, groups_start, shapes_start])
    }

    fn to_bytes(self) -> [u8; FOOTER_BYTES] {
        let mut bytes = [0; FOOTER_BYTES];
        for (part, word) in bytes.chunks_exact_mut(8).zip([self.payloads, self.rows, self.shapes]) {
            part.copy_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    fn of(bytes: &[u8]) -> Option<PayloadFooter> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let [payloads, rows, shapes] = words else { return None };
        let [payloads, rows, shapes] = [payloads, rows, shapes].map(|word| u64::from_le_bytes(*word));
        Some(PayloadFooter { payloads, rows, shapes })
    }
}

/// The field names of a payload in their order: the stored payload without its values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PayloadShape {
    /// The number of fields in its stored form.
    count: Vec<u8>,
    /// Each name, and its stored form, which includes its length.
    names: Vec<(String, Vec<u8>)>,
    bytes: usize,
}

impl PayloadShape {
    /// Parses a shape: the number of fields, then each name after its length.
    fn of(key: &[u8]) -> Result<PayloadShape, InvalidPayload> {
        let mut rest = key;
        let fields = payload_reader::read_varint(&mut rest)?;
        let count = key[..key.len() - rest.len()].to_vec();
        let mut shape = PayloadShape { count, names: Vec::new(), bytes: key.len() };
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

/// Writes the file row by row.
pub(super) struct PayloadWriter {
    folder: TantivyFolder,
    path: PathBuf,
    out: WritePtr,
    compression: Compression,
    /// Set if the compression is zstd.
    zstd: Option<zstd::bulk::Compressor<'static>>,
    payloads: u64,
    ends: Vec<u32>,
    groups: Vec<u64>,
    numbers: HashMap<Vec<u8>, u32>,
    shapes: Vec<Vec<u8>>,
    /// Buffers for one payload: its names, its values, the packed form and the compressed form.
    key: Vec<u8>,
    values: Vec<u8>,
    packed: Vec<u8>,
    compressed: Vec<u8>,
}

impl PayloadWriter {
    /// Creates the file in the folder `dir`.
    pub fn create(dir: &Path, compression: Compression) -> Result<PayloadWriter, Fault> {
        let folder = TantivyFolder::building(dir);
        let out = folder.open_write(Path::new(ROWS)).map_err(|error| folder.fault(error.into()))?;
        let zstd = match compression {
            Compression::Zstd(level) => Some(zstd::bulk::Compressor::new(level.clamp(1, 22))),
            Compression::None | Compression::Lz4 => None,
        };
        let zstd = zstd.transpose().map_err(|error| io_fault(dir, &error))?;
        Ok(PayloadWriter {
            path: dir.join(ROWS),
            folder,
            out,
            compression,
            zstd,
            payloads: 0,
            ends: Vec::new(),
            groups: Vec::new(),
            numbers: HashMap::new(),
            shapes: Vec::new(),
            key: Vec::new(),
            values: Vec::new(),
            packed: Vec::new(),
            compressed: Vec::new(),
        })
    }

    /// Appends the stored payload of the next row.
    pub fn add(&mut self, payload: &[u8]) -> Result<(), Fault> {
        self.pack(payload);
        self.compress();
        if self.ends.len().is_multiple_of(GROUP) {
            self.groups.push(self.payloads);
        }
        let stored = if self.compressed.is_empty() { &self.packed } else { &self.compressed };
        let checksum = crc32fast::hash(stored).to_le_bytes();
        self.payloads += (checksum.len() + stored.len()) as u64;
        let start = self.groups.last().copied().unwrap_or_default();
        let end = u32::try_from(self.payloads - start);
        self.ends.push(end.map_err(|_| {
            damaged(&self.path, format!("the payloads of {GROUP} rows exceed {} bytes", u32::MAX))
        })?);
        let result = self.out.write_all(&checksum).and_then(|()| self.out.write_all(stored));
        result.map_err(|error| self.folder.fault(error.into()))
    }

    fn pack(&mut self, payload: &[u8]) {
        self.packed.clear();
        if self.pack_by_shape(payload).is_err() {
            self.packed.push(WHOLE);
            self.packed.extend_from_slice(payload);
        }
    }

    /// Packs a payload without its field names. Fails if there are too many shapes, or if the payload is invalid.
    fn pack_by_shape(&mut self, payload: &[u8]) -> Result<(), InvalidPayload> {
        let (expires, mut rest) = split_expiry(payload);
        self.key.clear();
        self.values.clear();
        let before = rest;
        let fields = payload_reader::read_varint(&mut rest)?;
        copy_consumed(&mut self.key, before, rest);
        for _ in 0..fields {
            let before = rest;
            payload_reader::read_text(&mut rest)?;
            copy_consumed(&mut self.key, before, rest);
            let before = rest;
            payload_reader::skip_value(&mut rest)?;
            copy_consumed(&mut self.values, before, rest);
        }
        if !rest.is_empty() {
            return Err(InvalidPayload);
        }
        let number = match self.numbers.get(&self.key) {
            Some(number) => *number,
            None if self.shapes.len() < SHAPES_MAX => {
                let number = self.shapes.len() as u32;
                self.numbers.insert(self.key.clone(), number);
                self.shapes.push(self.key.clone());
                number
            }
            None => return Err(InvalidPayload),
        };
        self.packed.push(if expires.is_some() { EXPIRING } else { SHAPED });
        push_varint(&mut self.packed, u64::from(number));
        if let Some(expires_at_ms) = expires {
            self.packed.extend_from_slice(&expires_at_ms.to_le_bytes());
        }
        self.packed.extend_from_slice(&self.values);
        Ok(())
    }

    /// Compresses the packed payload. The result is empty if it would not be smaller.
    fn compress(&mut self) {
        let PayloadWriter { packed, compressed, compression, zstd, .. } = self;
        compressed.clear();
        let is_compressible = (COMPRESSED_BYTES_MIN..=UNCOMPRESSED_BYTES_MAX).contains(&packed.len());
        if !is_compressible || *compression == Compression::None {
            return;
        }
        compressed.push(if zstd.is_some() { ZSTD } else { LZ4 });
        push_varint(compressed, packed.len() as u64);
        let header_len = compressed.len();
        // LZ4 needs a buffer for the worst case. zstd fails if the result does not fit, which means that it is not smaller.
        compressed.resize(header_len + lz4_flex::block::get_maximum_output_size(packed.len()), 0);
        let output = &mut compressed[header_len..];
        let len = match zstd {
            Some(zstd) => zstd.compress_to_buffer(packed, output).ok(),
            None => lz4_flex::block::compress_into(packed, output).ok(),
        };
        match len {
            Some(len) if header_len + len < packed.len() => compressed.truncate(header_len + len),
            _ => compressed.clear(),
        }
    }

    /// Writes the rest of the file. [`BlockChecksums::seal`](super::block_checksums::BlockChecksums::seal) syncs it with its folder.
    pub fn finish(mut self) -> Result<(), Fault> {
        let mut shapes = Vec::new();
        for key in &self.shapes {
            push_varint(&mut shapes, key.len() as u64);
            shapes.extend_from_slice(key);
        }
        let footer = PayloadFooter {
            payloads: self.payloads,
            rows: self.ends.len() as u64,
            shapes: shapes.len() as u64,
        };
        let parts = [
            bytemuck::cast_slice(&self.ends),
            bytemuck::cast_slice(&self.groups),
            &shapes,
            &footer.to_bytes(),
        ];
        let result = parts.iter().try_for_each(|part| self.out.write_all(part));
        result.and_then(|()| self.out.terminate()).map_err(|error| self.folder.fault(error.into()))
    }
}

/// Appends the bytes that a reader consumed between the positions `before` and `rest`.
fn copy_consumed(output: &mut Vec<u8>, before: &[u8], rest: &[u8]) {
    output.extend_from_slice(&before[..before.len() - rest.len()]);
}

#[derive(Debug)]
pub(super) struct PayloadFile {
    path: PathBuf,
    file: VerifiedFile,
    payloads: usize,
    rows: usize,
    groups: Vec<u64>,
    shapes: Vec<PayloadShape>,
    /// Prepared once, because a new hasher detects the CPU's features.
    hasher: crc32fast::Hasher,
}

impl PayloadFile {
    /// Opens the file of a sealed folder, and reads the starts of its groups and its shapes.
    pub fn open(dir: &Path, folder: &TantivyFolder, rows: u32) -> Result<PayloadFile, Fault> {
        let path = dir.join(ROWS);
        let file = folder.map(Path::new(ROWS)).map_err(|error| folder.fault(error.into()))?;
        let Some(footer_start) = file.len().checked_sub(FOOTER_BYTES) else {
            let reason = format!("it has {} bytes, but its footer needs {FOOTER_BYTES}", file.len());
            return Err(damaged(&path, reason));
        };
        let footer = file.read(footer_start..file.len()).map_err(|error| io_fault(&path, &error))?;
        let footer =
            PayloadFooter::of(footer).ok_or_else(|| damaged(&path, "its footer is invalid".into()))?;
        if footer.rows != u64::from(rows) {
            let reason = format!("it contains {} rows, the header lists {rows}", footer.rows);
            return Err(damaged(&path, reason));
        }
        let rows = rows as usize;
        let Some([payloads, groups_start, shapes_start]) = footer.part_ends(rows, footer_start) else {
            return Err(damaged(&path, "the lengths in its footer do not match the file".into()));
        };
        let groups = file.read(groups_start..shapes_start).map_err(|error| io_fault(&path, &error))?;
        let groups = groups.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let shape_bytes = file.read(shapes_start..footer_start).map_err(|error| io_fault(&path, &error))?;
        let shapes = shapes_of(shape_bytes).map_err(|_| damaged(&path, "its shapes do not decode".into()))?;
        let hasher = crc32fast::Hasher::new();
        Ok(PayloadFile { path, file, payloads, rows, groups, shapes, hasher })
    }

    /// Appends the stored payload of a row to `out`.
    pub fn read(&self, row: u32, out: &mut Vec<u8>) -> Result<(), Fault> {
        self.unpack(&self.packed(row)?, out).map_err(|_| self.invalid_payload(row))
    }

    /// Passes the wanted fields of a row's payload to `each`.
    pub fn fields(
        &self,
        row: u32,
        wanted: Option<&Projection>,
        each: &mut FieldCallback<'_>,
    ) -> Result<(), Fault> {
        let packed = self.packed(row)?;
        let result = match self.parts(&packed) {
            Ok(PackedPayload::Shaped { shape, values, .. }) => shape.fields(wanted, values, each),
            Ok(PackedPayload::Whole(stored)) => for_each_stored_field(stored, wanted, each),
            Err(error) => Err(error),
        };
        result.map_err(|_| self.invalid_payload(row))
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

    /// Returns the packed payload of a row, uncompressed.
    fn packed(&self, row: u32) -> Result<Cow<'_, [u8]>, Fault> {
        let range = self.range(row as usize)?.ok_or_else(|| self.invalid_payload(row))?;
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
        match packed.split_first() {
            Some((&kind @ (LZ4 | ZSTD), mut rest)) => {
                let len =
                    payload_reader::read_varint(&mut rest).ok().and_then(|len| usize::try_from(len).ok());
                let len = len
                    .filter(|len| *len <= UNCOMPRESSED_BYTES_MAX)
                    .ok_or_else(|| self.invalid_payload(row))?;
                decompress(kind, rest, len).map(Cow::Owned).ok_or_else(|| self.invalid_payload(row))
            }
            _ => Ok(Cow::Borrowed(packed)),
        }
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
        out.reserve(shape.bytes + rest.len() + 10);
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

fn decompress(kind: u8, input: &[u8], len: usize) -> Option<Vec<u8>> {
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
