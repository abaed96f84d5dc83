//! Writes a payload index as a stream, with limited memory; the result is durable.
//!
//! tantivy's single-segment writer keeps terms and column values in memory until it finishes. To limit this,
//! rows are written to *parts* of limited size, each an index in its own folder. At the end, the parts are
//! merged as streams. If there is only one part, its files are moved instead.
//!
//! If a segment consists of complete segments that index the same fields, their indexes are merged without
//! reading the payloads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flotilla_env::fs;
use flotilla_model::geo::visit_points;
use flotilla_model::record::{Payload, Value, visit_values};
use flotilla_model::schema::FieldType;
use tantivy::index::{IndexBuilder, IndexSettings};
use tantivy::indexer::merge_indices;
use tantivy::schema::Field;
use tantivy::store::{Compressor, ZstdCompressor};
use tantivy::{Index, SingleSegmentIndexWriter, TantivyDocument};

use super::super::payload_reader::{InvalidPayload, skip_value};
use super::super::row::{decoding_turn, for_each_stored_field};
use super::super::{Compression, Fault};
use super::block_checksums::BlockChecksums;
use super::directory::TantivyFolder;
use super::fields::{DeclaredField, IndexLayout, IndexValue};
use super::word_index::{WordIndexWriter, merge_to_file};
use super::{VerifyMode, damaged, fault, io_fault, open_words, payload_file};

/// Memory in bytes at which the next part of the word indexes is started.
pub(super) const PART_BYTES_MAX: usize = 24 << 20;
/// The same for the other fields. A seal of the default size usually fits, because merging its parts would
/// cost as much as writing them.
const FIELD_PART_BYTES_MAX: usize = 96 << 20;
/// tantivy uses this number to choose the size of its first hash table.
const WRITER_BYTES: usize = 3 << 20;
/// Bytes of payload between two checks of the writer's memory.
const MEMORY_CHECK_BYTES: usize = 64 << 10;

/// Writes the payload index of a segment to the empty folder `dir`: the payload of each row, and indexes for
/// conditions on `fields`. When this function returns, everything is durable except the name of `dir` itself.
///
/// # Errors
/// The first error of `payloads`, a payload that does not decode, or an I/O error. The folder is then
/// unusable.
pub fn write(
    dir: &Path,
    fields: &BTreeMap<String, FieldType>,
    compression: Compression,
    payloads: &mut dyn Iterator<Item = Result<Bytes, Fault>>,
) -> Result<(), Fault> {
    write_parts(dir, fields, compression, payloads, FIELD_PART_BYTES_MAX)
}

/// Like [`write`], for all rows of the folders `sources`, which must have been written for `fields`. Returns
/// false and writes nothing if there are none, or if one has the layout of an older version.
pub(crate) fn merge_complete(
    dir: &Path,
    fields: &BTreeMap<String, FieldType>,
    compression: Compression,
    sources: &[PathBuf],
    check_cancelled: &dyn Fn() -> Result<(), Fault>,
) -> Result<bool, Fault> {
    let layout = IndexLayout::new(fields);
    let mut folders = Vec::with_capacity(sources.len());
    let mut indices = Vec::with_capacity(sources.len());
    for from in sources {
        // All files are read and verified before tantivy uses them.
        let folder = TantivyFolder::sealed(from, BlockChecksums::open(from)?, VerifyMode::OnOpen);
        indices.push(Index::open(folder.clone()).map_err(|error| fault(from, error))?);
        folders.push(folder);
    }
    let Some(first) = indices.first() else { return Ok(false) };
    if !indices.iter().all(|index| index.schema() == layout.schema && index.settings() == first.settings()) {
        return Ok(false);
    }
    merge(dir, &indices)?;
    for (_, name) in layout.word_files() {
        check_cancelled()?;
        let parts = sources.iter().zip(&folders).map(|(from, folder)| open_words(from, folder, &name));
        merge_to_file(&parts.collect::<Result<Vec<_>, _>>()?, &dir.join(&name))?;
    }
    payload_file::merge(dir, compression, sources, check_cancelled)?;
    BlockChecksums::seal(dir)?;
    Ok(true)
}

fn merge(dir: &Path, indices: &[Index]) -> Result<(), Fault> {
    let folder = TantivyFolder::building(dir);
    merge_indices(indices, folder.clone()).map(drop).map_err(|error| folder.fault(error))
}

/// [`write`] with parts of at most this size.
pub(super) fn write_parts(
    dir: &Path,
    fields: &BTreeMap<String, FieldType>,
    compression: Compression,
    payloads: &mut dyn Iterator<Item = Result<Bytes, Fault>>,
    part_bytes_max: usize,
) -> Result<(), Fault> {
    fs::create_dir_all(dir).map_err(|error| io_fault(dir, &error))?;
    let layout = IndexLayout::new(fields);
    let mut parts = IndexParts { dir, layout: &layout, sealed: vec![] };
    let mut part = parts.begin()?;
    let mut rows = payload_file::PayloadWriter::create(dir, compression)?;
    let mut words: Vec<_> =
        layout.word_files().map(|(field, name)| WordIndexWriter::new(field, dir.join(name))).collect();
    // All rows share one map. Null has no values, like a missing field.
    let names = layout.declared.values().filter_map(|declared| declared.path.first());
    let mut payload: Payload = names.map(|name| (name.clone(), Value::Null)).collect();
    for (row, bytes) in payloads.enumerate() {
        let bytes = bytes?;
        rows.add(&bytes)?;
        let _turn = decoding_turn(&bytes);
        decode_values(&bytes, &mut payload)
            .map_err(|error| damaged(dir, format!("the payload of row {row} does not decode: {error}")))?;
        words.iter_mut().for_each(|writer| writer.add(&payload));
        if words.iter().map(WordIndexWriter::bytes).sum::<usize>() >= part_bytes_max.min(PART_BYTES_MAX) {
            words.iter_mut().try_for_each(WordIndexWriter::end_part)?;
        }
        part.add(&payload, bytes.len())?;
        payload.retain(|name, value| {
            *value = Value::Null;
            !name.contains('.')
        });
        if part.is_full(part_bytes_max) {
            parts.end(part)?;
            part = parts.begin()?;
        }
    }
    parts.end(part)?;
    parts.join()?;
    words.into_iter().try_for_each(|writer| writer.finish())?;
    rows.finish()?;
    BlockChecksums::seal(dir)
}

/// Decodes the values of those stored fields that `payload` contains. Also adds the fields with a dot in
/// their name, because a path can lead to them.
fn decode_values(stored: &[u8], payload: &mut Payload) -> Result<(), InvalidPayload> {
    for_each_stored_field(stored, None, &mut |name, input| {
        let value = match payload.get_mut(name) {
            Some(value) => value,
            None if name.contains('.') => payload.entry(name.to_owned()).or_insert(Value::Null),
            None => return skip_value(input),
        };
        (*value, *input) = postcard::take_from_bytes::<Value>(input).map_err(|_| InvalidPayload)?;
        Ok(())
    })
}

struct IndexParts<'a> {
    dir: &'a Path,
    layout: &'a IndexLayout,
    sealed: Vec<(PathBuf, Index)>,
}

impl<'a> IndexParts<'a> {
    fn begin(&self) -> Result<IndexPartWriter<'a>, Fault> {
        let dir = self.dir.join(format!("part-{}", self.sealed.len()));
        fs::create_dir_all(&dir).map_err(|error| io_fault(&dir, &error))?;
        let folder = TantivyFolder::building(&dir);
        let settings = IndexSettings {
            // Payloads have their own file, so tantivy's document store contains only the number of rows.
            docstore_compression: Compressor::Zstd(ZstdCompressor { compression_level: Some(1) }),
            docstore_compress_dedicated_thread: false,
            ..IndexSettings::default()
        };
        let writer = IndexBuilder::new()
            .schema(self.layout.schema.clone())
            .settings(settings)
            .single_segment_index_writer(folder.clone(), WRITER_BYTES)
            .map_err(|error| folder.fault(error))?;
        Ok(IndexPartWriter { dir, folder, layout: self.layout, writer, unchecked_bytes: 0, used: 0 })
    }

    fn end(&mut self, part: IndexPartWriter<'_>) -> Result<(), Fault> {
        let IndexPartWriter { dir, folder, writer, .. } = part;
        let index = writer.finalize().map_err(|error| folder.fault(error))?;
        self.sealed.push((dir, index));
        Ok(())
    }

    /// Merges the parts into one index in the folder itself.
    fn join(self) -> Result<(), Fault> {
        assert!(!self.sealed.is_empty(), "even an index without rows has a part");
        if let [(part, _)] = self.sealed.as_slice() {
            for name in fs::read_dir(part).map_err(|error| io_fault(part, &error))? {
                fs::rename(&part.join(&name), &self.dir.join(&name))
                    .map_err(|error| io_fault(part, &error))?;
            }
        } else {
            let indices: Vec<Index> = self.sealed.iter().map(|(_, index)| index.clone()).collect();
            merge(self.dir, &indices)?;
        }
        for (part, _) in self.sealed {
            fs::remove_dir_all(&part).map_err(|error| io_fault(&part, &error))?;
        }
        Ok(())
    }
}

struct IndexPartWriter<'a> {
    dir: PathBuf,
    folder: TantivyFolder,
    layout: &'a IndexLayout,
    writer: SingleSegmentIndexWriter,
    unchecked_bytes: usize,
    used: usize,
}

impl IndexPartWriter<'_> {
    /// `bytes` is the size of the stored payload.
    fn add(&mut self, payload: &Payload, bytes: usize) -> Result<(), Fault> {
        let mut document = TantivyDocument::new();
        for declared in self.layout.declared.values() {
            add_field(&mut document, self.layout, declared, payload);
        }
        self.unchecked_bytes += 64 + bytes;
        self.writer.add_document(document).map_err(|error| self.folder.fault(error))
    }

    fn is_full(&mut self, bytes_max: usize) -> bool {
        if self.unchecked_bytes >= MEMORY_CHECK_BYTES.min(bytes_max) {
            self.unchecked_bytes = 0;
            self.used = self.writer.mem_usage();
        }
        self.used >= bytes_max
    }
}

fn add_field(
    document: &mut TantivyDocument,
    layout: &IndexLayout,
    declared: &DeclaredField,
    payload: &Payload,
) {
    let mut exists = false;
    let mut is_unindexed = false;
    visit_values(payload, &declared.path, &mut |value| {
        exists = true;
        // Points are read below, because a point can consist of several values. Texts have their own index.
        if declared.lon.is_some() || declared.kind.is_text() {
            return true;
        }
        match IndexValue::of(&declared.kind, value) {
            IndexValue::Text(text) => document.add_text(declared.field, text),
            IndexValue::Term(term) => document.add_text(declared.field, term),
            IndexValue::Integer(integer) => document.add_i64(declared.field, integer),
            IndexValue::Float(float) => document.add_f64(declared.field, float),
            IndexValue::Bool(flag) => document.add_bool(declared.field, flag),
            IndexValue::Unindexed => is_unindexed = true,
        }
        false
    });
    if let Some((_, lon)) = &declared.lon {
        add_points(document, declared, *lon, payload);
    }
    for (field, is_marked) in [(layout.exists, exists), (layout.unindexed, is_unindexed)] {
        if is_marked {
            document.add_u64(field, declared.ordinal);
        }
    }
}

/// Adds the points that the path reaches. Invalid points are not indexed.
fn add_points(document: &mut TantivyDocument, declared: &DeclaredField, lon: Field, payload: &Payload) {
    visit_points(payload, &declared.path, &mut |point| {
        if let Ok(point) = point {
            document.add_f64(declared.field, point.lat());
            document.add_f64(lon, point.lon());
        }
        false
    });
}
