//! Writes a payload file, and chooses the compression of its rows.
//!
//! The rows form *runs* of [`RUN_BYTES`]. The writer buffers the first rows of each run as a sample, and
//! trains a symbol table on them. The run uses the table only if it clearly beats the configured method on
//! the sample. So short records and long documents get no table.
//!
//! A table contains substrings of its rows. Only a merge that keeps all rows copies tables, so deleted text
//! leaves the files together with its rows.

use std::collections::HashMap;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use flotilla_index::postings::push_varint;
use tantivy::Directory as _;
use tantivy::directory::{TerminatingWrite as _, WritePtr};

use super::super::block_checksums::BlockChecksums;
use super::super::directory::TantivyFolder;
use super::super::payload_footer::{GROUP, PayloadFooter, ROWS};
use super::super::{VerifyMode, damaged, io_fault};
use super::symbols::SymbolTables;
use super::{EXPIRING, FSST, LZ4, PayloadFile, SHAPED, SHAPES_MAX, UNCOMPRESSED_BYTES_MAX, WHOLE, ZSTD};
use crate::payload_reader::{self, InvalidPayload};
use crate::row::split_expiry;
use crate::{Compression, Fault};

/// Minimum size of a payload for LZ4 and zstd, in bytes.
const COMPRESSED_BYTES_MIN: usize = 256;
/// Sizes of the payloads that a symbol table compresses. Longer ones contain enough repetitions for the other
/// methods.
const SHORT_BYTES: RangeInclusive<usize> = 128..=4_096;
/// Uncompressed size of a run. The training costs about 5 % of the time that its compression takes.
const RUN_BYTES: usize = 8 << 20;
/// Uncompressed size of a sample. A table requires that short payloads fill half of it.
const SAMPLE_BYTES: usize = 128 << 10;
/// A run uses a table if the sample shrinks to this percentage of its size with the configured method.
const SAMPLE_PERCENT_MAX: usize = 85;
/// If a table shrinks a payload to this percentage, the writer does not try LZ4, which is rarely better then.
const SUFFICIENT_PERCENT: usize = 62;
/// A merge copies the tables of a file with this many bytes of payloads per table. Each table needs 2.3 kB of
/// memory.
const COPIED_BYTES_MIN: usize = 1 << 20;

/// Writes the payload file of `dir` with all rows of the sealed folders `sources`, in order.
pub fn merge(
    dir: &Path,
    compression: Compression,
    sources: &[PathBuf],
    check_cancelled: &dyn Fn() -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut writer = PayloadWriter::create(dir, compression)?;
    let mut payload = Vec::new();
    for from in sources {
        let folder = TantivyFolder::sealed(from, BlockChecksums::open(from)?, VerifyMode::OnFirstRead);
        let source = PayloadFile::map(from, &folder)?;
        let can_copy = writer.adopt_tables(&source)?;
        for row in 0..source.rows as u32 {
            if row.is_multiple_of(GROUP as u32) {
                check_cancelled()?;
            }
            if can_copy {
                writer.copy(&source, row)?;
            } else {
                payload.clear();
                source.read(row, &mut payload)?;
                writer.add(&payload)?;
            }
        }
    }
    writer.finish()
}

/// Writes the file row by row.
pub struct PayloadWriter {
    packer: PayloadPacker,
    compressor: RowCompressor,
    output: RowOutput,
    tables: SymbolTables,
    /// The first packed payloads of the run, until there are [`SAMPLE_BYTES`] of them.
    sample: Vec<Vec<u8>>,
    run_bytes: usize,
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
        let path = dir.join(ROWS);
        Ok(PayloadWriter {
            packer: PayloadPacker::default(),
            compressor: RowCompressor { compression, zstd, fsst: None, compressed: Vec::new() },
            output: RowOutput { folder, path, out, payloads: 0, ends: Vec::new(), groups: Vec::new() },
            tables: SymbolTables::default(),
            sample: Vec::new(),
            run_bytes: 0,
        })
    }

    /// Appends the stored payload of the next row.
    pub fn add(&mut self, payload: &[u8]) -> Result<(), Fault> {
        self.packer.pack(payload);
        let packed = &self.packer.packed;
        // The minimum limits the number of rows in a sample.
        let bytes = packed.len().max(*SHORT_BYTES.start());
        if self.run_bytes >= SAMPLE_BYTES {
            assert!(self.sample.is_empty(), "no row may overtake the buffered ones");
            self.output.push(self.compressor.compress(packed))?;
        } else {
            self.sample.push(packed.clone());
            if self.run_bytes + bytes >= SAMPLE_BYTES {
                self.write_sample()?;
            }
        }
        self.run_bytes += bytes;
        if self.run_bytes >= RUN_BYTES {
            self.run_bytes = 0;
        }
        Ok(())
    }

    /// Chooses the compression of the run, and writes its buffered rows.
    fn write_sample(&mut self) -> Result<(), Fault> {
        self.compressor.fsst = self.compressor.train(&self.sample);
        if let Some(fsst) = &self.compressor.fsst {
            self.tables.push(self.output.ends.len(), fsst);
        }
        self.sample.drain(..).try_for_each(|packed| self.output.push(self.compressor.compress(&packed)))
    }

    /// Prepares to copy all rows of `source`. Returns false if they must be compressed again instead.
    fn adopt_tables(&mut self, source: &PayloadFile) -> Result<bool, Fault> {
        let bytes_per_table = source.payloads.checked_div(source.tables.count()).unwrap_or(0);
        // Compressed rows contain the numbers of their shapes.
        let has_same_shapes = source.shapes.len() <= SHAPES_MAX
            && self.packer.shapes.iter().zip(&source.shapes).all(|(key, shape)| *key == shape.key);
        if self.compressor.compression == Compression::None
            || bytes_per_table < COPIED_BYTES_MIN
            || !has_same_shapes
        {
            return Ok(false);
        }
        for shape in source.shapes.iter().skip(self.packer.shapes.len()) {
            self.packer.add_shape(shape.key.clone());
        }
        self.write_sample()?;
        self.compressor.fsst = None;
        self.run_bytes = 0;
        self.tables.append(self.output.ends.len(), &source.tables);
        Ok(true)
    }

    /// Appends a row of the file that [`PayloadWriter::adopt_tables`] has accepted.
    fn copy(&mut self, source: &PayloadFile, row: u32) -> Result<(), Fault> {
        assert!(self.sample.is_empty(), "no copied row may overtake the buffered ones");
        match source.verified(row)? {
            compressed @ [FSST, ..] => self.output.push(compressed),
            // The configured method may have changed.
            _ => self.output.push(self.compressor.compress(&source.packed(row)?)),
        }
    }

    /// Writes the rest of the file. [`BlockChecksums::seal`] syncs it with its folder.
    pub fn finish(mut self) -> Result<(), Fault> {
        self.write_sample()?;
        let mut shapes = Vec::new();
        for key in &self.packer.shapes {
            push_varint(&mut shapes, key.len() as u64);
            shapes.extend_from_slice(key);
        }
        let RowOutput { folder, mut out, payloads, ends, groups, .. } = self.output;
        assert_eq!(groups.len(), ends.len().div_ceil(GROUP), "readers derive the groups from the rows");
        let footer = PayloadFooter { payloads, rows: ends.len() as u64, shapes: shapes.len() as u64 };
        let parts: [&[u8]; 5] = [
            bytemuck::cast_slice(&ends),
            bytemuck::cast_slice(&groups),
            &shapes,
            &self.tables.to_bytes(),
            &footer.to_bytes(),
        ];
        let result = parts.iter().try_for_each(|part| out.write_all(part));
        result.and_then(|()| out.terminate()).map_err(|error| folder.fault(error.into()))
    }
}

/// The open file, and the positions of its rows.
struct RowOutput {
    folder: TantivyFolder,
    path: PathBuf,
    out: WritePtr,
    payloads: u64,
    ends: Vec<u32>,
    groups: Vec<u64>,
}

impl RowOutput {
    fn push(&mut self, stored: &[u8]) -> Result<(), Fault> {
        if self.ends.len().is_multiple_of(GROUP) {
            self.groups.push(self.payloads);
        }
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
}

/// Replaces the field names of payloads by the numbers of their shapes.
#[derive(Default)]
struct PayloadPacker {
    numbers: HashMap<Vec<u8>, u32, foldhash::fast::RandomState>,
    shapes: Vec<Vec<u8>>,
    /// Buffers for one payload: its names, its values and the packed form.
    key: Vec<u8>,
    values: Vec<u8>,
    packed: Vec<u8>,
}

impl PayloadPacker {
    fn pack(&mut self, payload: &[u8]) {
        self.packed.clear();
        if self.pack_by_shape(payload).is_err() {
            self.packed.push(WHOLE);
            self.packed.extend_from_slice(payload);
        }
    }

    /// Packs a payload without its field names. Fails if there are too many shapes, or if the payload is
    /// invalid.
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
        let number = self.shape_number().ok_or(InvalidPayload)?;
        self.packed.push(if expires.is_some() { EXPIRING } else { SHAPED });
        push_varint(&mut self.packed, number);
        if let Some(expires_at_ms) = expires {
            self.packed.extend_from_slice(&expires_at_ms.to_le_bytes());
        }
        self.packed.extend_from_slice(&self.values);
        Ok(())
    }

    /// Returns the number of the shape in `key`; `None` if there are too many shapes.
    fn shape_number(&mut self) -> Option<u32> {
        match self.numbers.get(&self.key) {
            Some(number) => Some(*number),
            None => (self.shapes.len() < SHAPES_MAX).then(|| self.add_shape(self.key.clone())),
        }
    }

    fn add_shape(&mut self, key: Vec<u8>) -> u32 {
        assert!(self.shapes.len() < SHAPES_MAX, "further payloads keep their field names");
        let number = self.shapes.len() as u32;
        self.numbers.insert(key.clone(), number);
        self.shapes.push(key);
        number
    }
}

/// Appends the bytes that a reader consumed between the positions `before` and `rest`.
fn copy_consumed(output: &mut Vec<u8>, before: &[u8], rest: &[u8]) {
    output.extend_from_slice(&before[..before.len() - rest.len()]);
}

struct RowCompressor {
    compression: Compression,
    /// Set if the compression is zstd.
    zstd: Option<zstd::bulk::Compressor<'static>>,
    /// Set if the run has a symbol table.
    fsst: Option<fsst::Compressor>,
    compressed: Vec<u8>,
}

impl RowCompressor {
    /// Returns a symbol table for payloads like these; `None` if it would save too little.
    fn train(&mut self, sample: &[Vec<u8>]) -> Option<fsst::Compressor> {
        // Reads of smaller payloads need no decompression otherwise, so they alone do not justify a table.
        let sizes = COMPRESSED_BYTES_MIN..=*SHORT_BYTES.end();
        let short: Vec<&[u8]> =
            sample.iter().map(Vec::as_slice).filter(|packed| sizes.contains(&packed.len())).collect();
        let short_bytes: usize = short.iter().map(|packed| packed.len()).sum();
        if self.compression == Compression::None || short_bytes < SAMPLE_BYTES / 2 {
            return None;
        }
        let fsst = fsst::Compressor::train(&short);
        let with_table: usize = short.iter().map(|packed| fsst.compress(packed).len()).sum();
        let alone: usize =
            short.iter().map(|packed| self.compress_alone(packed).unwrap_or(packed.len())).sum();
        (with_table * 100 <= alone * SAMPLE_PERCENT_MAX).then_some(fsst)
    }

    /// Returns the form in which the file stores a packed payload.
    fn compress<'a>(&'a mut self, packed: &'a [u8]) -> &'a [u8] {
        let fsst = self.fsst.as_ref().filter(|_| SHORT_BYTES.contains(&packed.len()));
        let codes = fsst.map(|fsst| fsst.compress(packed));
        let is_sufficient = self.zstd.is_none()
            && codes.as_ref().is_some_and(|codes| codes.len() * 100 <= packed.len() * SUFFICIENT_PERCENT);
        let alone = if is_sufficient { None } else { self.compress_alone(packed) };
        if let Some(codes) = codes.filter(|codes| 1 + codes.len() < alone.unwrap_or(packed.len())) {
            self.compressed.clear();
            self.compressed.push(FSST);
            self.compressed.extend_from_slice(&codes);
            return &self.compressed;
        }
        alone.map_or(packed, |len| &self.compressed[..len])
    }

    /// Compresses a packed payload into the buffer with the configured method. Returns the new size if it is
    /// smaller.
    fn compress_alone(&mut self, packed: &[u8]) -> Option<usize> {
        let RowCompressor { compressed, compression, zstd, .. } = self;
        compressed.clear();
        let is_compressible = (COMPRESSED_BYTES_MIN..=UNCOMPRESSED_BYTES_MAX).contains(&packed.len());
        if !is_compressible || *compression == Compression::None {
            return None;
        }
        compressed.push(if zstd.is_some() { ZSTD } else { LZ4 });
        push_varint(compressed, packed.len() as u64);
        let header_len = compressed.len();
        // LZ4 needs a buffer for the worst case. zstd fails if the result does not fit, which means that it
        // is not smaller.
        compressed.resize(header_len + lz4_flex::block::get_maximum_output_size(packed.len()), 0);
        let output = &mut compressed[header_len..];
        let len = match zstd {
            Some(zstd) => zstd.compress_to_buffer(packed, output).ok(),
            None => lz4_flex::block::compress_into(packed, output).ok(),
        };
        Some(header_len + len?).filter(|len| *len < packed.len())
    }
}
