//! Writes the files of one vector for a new segment.
//!
//! A part of a sealed source becomes a hard link if all its slots are kept and it is not small. The merge
//! does not read it: its length, its checksum and the checksums of its slots are carried over, so damage is
//! still detected later. The kept slots of all other parts are copied into new parts of limited size. A
//! deleted row or a patched vector therefore costs one part, and leaves the disk with the source.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use flotilla_env::fs;
use flotilla_index::{Bitset, RowLists, inverted};
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::VectorForm;

use super::draft_options::DraftOptions;
use super::file::{FileEntry, FileWriter};
use super::header::{
    ColumnHeader, ends_name, inverted_name, last_patch_name, norms_name, part_name, rows_name, spans_name,
    sums_name,
};
use super::parts::{MappedPart, VectorParts};
use super::remote::link_file;
use super::{SealedSegment, Source};
use crate::column::{VectorColumn, slot_checksum};
use crate::growing::ChunkList;
use crate::io_context::IoContext;
use crate::shape::VectorShape;
use crate::{Fault, SegmentView, vectors};

/// A new part ends at this multiple of [`DraftOptions::part_bytes_min`]. By default that is 48 MiB, so a seal
/// writes one part.
const PART_BYTES_FACTOR: u64 = 12;
/// Size of the reads from a copied part, in bytes.
const BLOCK_BYTES: usize = 1 << 20;

/// See the module.
pub(super) struct ColumnWriter<'a> {
    options: &'a DraftOptions<'a>,
    ordinal: usize,
    shape: &'a VectorShape,
    parts: Vec<FileEntry>,
    /// The part that receives copied values.
    open_part: Option<FileWriter>,
    /// The row, the norm and the checksum of each slot; for lists also the end.
    map: Vec<u32>,
    norms: Vec<f32>,
    sums: Vec<u32>,
    ends: Vec<u32>,
    spans: Vec<u32>,
    last_patch: LogIndex,
    /// The value that each linked part has had in its source, by its position in `parts`.
    linked_patches: BTreeMap<usize, LogIndex>,
}

/// The kept rows of a source in which patches have changed the vector.
struct PatchedRows<'a> {
    view: &'a dyn SegmentView,
    /// Each with its new row, ascending.
    rows: VecDeque<(u32, u32)>,
}

impl<'a> ColumnWriter<'a> {
    pub fn new(options: &'a DraftOptions<'a>, ordinal: usize, shape: &'a VectorShape) -> ColumnWriter<'a> {
        ColumnWriter {
            options,
            ordinal,
            shape,
            parts: Vec::new(),
            open_part: None,
            map: Vec::new(),
            norms: Vec::new(),
            sums: Vec::new(),
            ends: Vec::new(),
            spans: Vec::new(),
            last_patch: 0,
            linked_patches: BTreeMap::new(),
        }
    }

    /// Appends the vectors of the rows `kept`, which become the rows from `start` on. `view` has the vectors
    /// of the `patched` rows.
    pub fn add(
        &mut self,
        source: &Source,
        (kept, start): (&[u32], u32),
        view: &dyn SegmentView,
        patched: &Bitset,
    ) -> Result<(), Fault> {
        debug_assert!(kept.is_sorted(), "a merge keeps the order of the rows");
        let rows = kept.iter().copied().zip(start..);
        let stored = rows.clone().filter(|(row, _)| !patched.contains(*row));
        let mut patched =
            PatchedRows { view, rows: rows.filter(|(row, _)| patched.contains(*row)).collect() };
        let last_write = patched.rows.iter().map(|(row, _)| view.write_index(*row)).max();
        match source {
            Source::Frozen(chunks) => self.add_frozen(chunks, stored, &mut patched)?,
            Source::Sealed(sealed) => self.add_sealed(sealed, stored, &mut patched)?,
        }
        // The corrections of a branch have older write indexes than the files.
        self.last_patch =
            last_write.map_or(self.last_patch, |last| last.max(self.last_patch.saturating_add(1)));
        self.add_patched(&mut patched, u32::MAX)
    }

    /// Appends the patched vectors that precede this new row.
    fn add_patched(&mut self, patched: &mut PatchedRows<'_>, end: u32) -> Result<(), Fault> {
        while let Some(&(row, new_row)) = patched.rows.front().filter(|(_, new_row)| *new_row < end) {
            patched.rows.pop_front();
            if let Some(vector) = patched.view.stored_vector(self.ordinal as u16, row)? {
                let (words, spans) = vectors::split_spans(&self.shape.spec, &vector.values);
                self.copy(words)?;
                self.push_slot(new_row, (words.len(), spans), vector.norm, slot_checksum(words, vector.norm));
            }
        }
        Ok(())
    }

    /// `rows` returns each row with its new number.
    fn add_frozen(
        &mut self,
        chunks: &ChunkList,
        rows: impl Iterator<Item = (u32, u32)>,
        patched: &mut PatchedRows<'_>,
    ) -> Result<(), Fault> {
        for (row, new_row) in rows {
            let Some((chunk, local)) = chunks.place(row) else { continue };
            let Some(column) = chunk.column(self.ordinal, self.shape) else { continue };
            let Some(slot) = column.slot(local) else { continue };
            self.add_patched(patched, new_row)?;
            let words = column.words(slot);
            self.copy(words)?;
            self.add_slot(&column, slot, new_row, slot_checksum(words, column.norm(slot)));
        }
        Ok(())
    }

    /// Like [`ColumnWriter::add_frozen`].
    fn add_sealed(
        &mut self,
        sealed: &SealedSegment,
        rows: impl Iterator<Item = (u32, u32)>,
        patched: &mut PatchedRows<'_>,
    ) -> Result<(), Fault> {
        let Some((mapped, column)) = sealed.files.columns.get(self.ordinal).zip(sealed.column(self.ordinal))
        else {
            return Ok(());
        };
        mapped.verify_tables(sealed.dir(), &sealed.files.header, self.ordinal)?;
        self.last_patch = self.last_patch.max(mapped.last_patch);
        let checksums = column.checksums.unwrap_or_default();
        let mut rows = rows.peekable();
        for (number, (part, slots)) in mapped.parts().enumerate() {
            self.options.check_cancelled()?;
            // The kept slots, each with its new row. Slots and rows both ascend.
            let mut kept_slots = Vec::with_capacity(slots.len());
            for slot in slots.clone() {
                let row = column.row_of(slot);
                while rows.next_if(|(kept, _)| *kept < row).is_some() {}
                kept_slots.extend(rows.next_if(|(kept, _)| *kept == row).map(|(_, new_row)| (slot, new_row)));
            }
            let Some((&(_, first_row), &(_, last_row))) = kept_slots.first().zip(kept_slots.last()) else {
                continue;
            };
            self.add_patched(patched, first_row)?;
            // A patch can also give the vector to a row between two slots.
            let is_unchanged = kept_slots.len() == slots.len()
                && patched.rows.front().is_none_or(|(_, new_row)| *new_row > last_row);
            let mut reader = None;
            if is_unchanged && part.is_linkable(self.shape, self.options.part_bytes_min) {
                self.link(
                    part,
                    sealed.stub(&part.entry).is_some_and(|stub| stub.location().is_whole_object()),
                )?;
                self.linked_patches.insert(self.parts.len() - 1, mapped.last_patch_of(number));
            } else {
                reader = Some(PartReader::open(part)?);
            }
            let first = column.word_range(slots.start).start;
            for (slot, new_row) in kept_slots {
                if let Some(reader) = &mut reader {
                    self.add_patched(patched, new_row)?;
                    let words = column.word_range(slot);
                    self.copy(reader.read(words.start - first..words.end - first)?)?;
                }
                self.add_slot(&column, slot, new_row, checksums[slot as usize]);
            }
            reader.map_or(Ok(()), PartReader::finish)?;
        }
        Ok(())
    }

    fn add_slot(&mut self, source: &VectorColumn<'_>, slot: u32, new_row: u32, checksum: u32) {
        self.push_slot(
            new_row,
            (source.word_range(slot).len(), source.spans_of(slot)),
            source.norm(slot),
            checksum,
        );
    }

    fn push_slot(&mut self, new_row: u32, (words, spans): (usize, &[u32]), norm: f32, checksum: u32) {
        debug_assert!(self.map.last() < Some(&new_row), "readers find a slot by binary search for its row");
        self.map.push(new_row);
        self.norms.push(norm);
        self.sums.push(checksum);
        self.spans.extend_from_slice(spans);
        if vectors::is_list(&self.shape.spec) {
            let members = (words / self.shape.words()) as u32;
            self.ends.push(self.ends.last().map_or(members, |end| end.saturating_add(members)));
        }
    }

    fn next_part_name(&self) -> String {
        assert!(self.open_part.is_none(), "an open part would have the same name");
        part_name(self.ordinal, self.shape, self.parts.len())
    }

    fn link(&mut self, part: &MappedPart, has_stub: bool) -> Result<(), Fault> {
        self.end_part()?;
        let entry = FileEntry { name: self.next_part_name(), ..part.entry };
        link_file(&part.path, &entry.path(self.options.dir), has_stub)?;
        self.parts.push(entry);
        Ok(())
    }

    /// Appends the values of one slot.
    fn copy(&mut self, words: &[f32]) -> Result<(), Fault> {
        self.options.check_cancelled()?;
        let part = match &mut self.open_part {
            Some(part) => part,
            None => self.open_part.insert(FileWriter::create(self.options.dir, &self.next_part_name())?),
        };
        part.write(bytemuck::cast_slice(words))?;
        let is_full = part.bytes() >= self.options.part_bytes_min.saturating_mul(PART_BYTES_FACTOR);
        if is_full && self.shape.spec.form != VectorForm::Sparse { self.end_part() } else { Ok(()) }
    }

    fn end_part(&mut self) -> Result<(), Fault> {
        self.parts.extend(self.open_part.take().map(FileWriter::finish).transpose()?);
        Ok(())
    }

    /// Writes the tables, and appends all files to `files`. `rows` is the number of rows in the segment.
    pub fn finish(mut self, rows: u32, files: &mut Vec<FileEntry>) -> Result<ColumnHeader, Fault> {
        self.end_part()?;
        if self.parts.is_empty() {
            self.parts.push(self.write_file(&self.next_part_name(), &[])?);
        }
        files.extend_from_slice(&self.parts);
        files.push(self.write_file(&sums_name(self.ordinal), &self.sums)?);
        let count = u32::try_from(self.map.len()).unwrap_or(u32::MAX);
        assert!(count <= rows, "a row has at most one slot");
        let has_map = count < rows;
        if has_map {
            files.push(self.write_file(&rows_name(self.ordinal), &self.map)?);
        }
        let has_norms = self.norms.iter().any(|norm| *norm != 1.0);
        if has_norms {
            files.push(self.write_file(&norms_name(self.ordinal), bytemuck::cast_slice(&self.norms))?);
        }
        if vectors::is_list(&self.shape.spec) {
            assert_eq!(self.ends.len(), self.map.len(), "each slot has the end of its list");
            files.push(self.write_file(&ends_name(self.ordinal), &self.ends)?);
        }
        if self.shape.spec.form.has_passages() {
            files.push(self.write_file(&spans_name(self.ordinal), &self.spans)?);
        }
        if self.shape.spec.form == VectorForm::Sparse {
            files.push(self.write_inverted()?);
        }
        if self.last_patch > 0 {
            let parts =
                (0..self.parts.len()).map(|part| self.linked_patches.get(&part).unwrap_or(&self.last_patch));
            let indexes: Vec<LogIndex> = std::iter::once(&self.last_patch).chain(parts).copied().collect();
            files.push(self.write_file(&last_patch_name(self.ordinal), bytemuck::cast_slice(&indexes))?);
        }
        Ok(ColumnHeader { count, has_map, has_norms })
    }

    fn write_file(&self, name: &str, words: &[u32]) -> Result<FileEntry, Fault> {
        let mut file = FileWriter::create(self.options.dir, name)?;
        file.write(bytemuck::cast_slice(words))?;
        file.finish()
    }

    fn write_inverted(&self) -> Result<FileEntry, Fault> {
        let dir = self.options.dir;
        let values = VectorParts::open(dir, &self.parts, self.shape)?;
        let lists = RowLists::new(values.rows(), &self.ends)
            .map_err(|error| Fault::damaged(dir.join(ends_name(self.ordinal)), 0, error.to_string()))?;
        let mut file = FileWriter::create(dir, &inverted_name(self.ordinal))?;
        inverted::write(lists, inverted::POSTINGS_PER_PASS, &mut |bytes| {
            self.options.check_cancelled()?;
            file.write(bytes)
        })?;
        file.finish()
    }
}

/// Reads a part sequentially from its file instead of its map, so that it does not become resident. It reads
/// each byte once and verifies the checksum at the end: otherwise the copy would get a new, valid checksum
/// for damaged data.
struct PartReader<'a> {
    part: &'a MappedPart,
    file: fs::File,
    crc: crc32fast::Hasher,
    /// The words in memory, and the position of the first one in the file.
    block: Vec<f32>,
    first: usize,
}

impl<'a> PartReader<'a> {
    fn open(part: &'a MappedPart) -> Result<PartReader<'a>, Fault> {
        let file = fs::open(&part.path).at_path(&part.path)?;
        Ok(PartReader { part, file, crc: crc32fast::Hasher::new(), block: Vec::new(), first: 0 })
    }

    /// Returns these words of the file. They must follow those of the previous call.
    fn read(&mut self, words: Range<usize>) -> Result<&[f32], Fault> {
        while words.end > self.read_to() {
            let consumed = (words.start - self.first).min(self.block.len());
            self.block.drain(..consumed);
            self.first += consumed;
            if self.read_block()? == 0 {
                let offset = self.read_to() as u64 * 4;
                return Err(Fault::damaged(&self.part.path, offset, "the file ends before its last row"));
            }
        }
        Ok(&self.block[words.start - self.first..words.end - self.first])
    }

    /// Returns the number of words read so far.
    fn read_to(&self) -> usize {
        self.first + self.block.len()
    }

    /// Reads the next block and returns its number of words.
    fn read_block(&mut self) -> Result<usize, Fault> {
        let offset = self.read_to() as u64 * 4;
        let buffered = self.block.len();
        let remaining = self.part.entry.len.saturating_sub(offset) / 4;
        let words = usize::try_from(remaining).unwrap_or(usize::MAX).min(BLOCK_BYTES / 4);
        self.block.resize(buffered + words, 0.0);
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut self.block[buffered..]);
        self.file.read_exact_at(bytes, offset).at_path(&self.part.path)?;
        self.crc.update(bytes);
        Ok(words)
    }

    /// Reads the rest of the file and verifies its checksum.
    fn finish(mut self) -> Result<(), Fault> {
        loop {
            self.first = self.read_to();
            self.block.clear();
            if self.read_block()? == 0 {
                return self.part.entry.verify_crc(&self.part.path, self.crc.finalize());
            }
        }
    }
}
