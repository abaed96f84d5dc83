//! The files of one vector in a sealed segment: its values in one or more **parts**, and the tables of its
//! slots.
//!
//! A part contains the values of consecutive slots and nothing else, so it is valid in any segment that keeps
//! these slots. A merge therefore links it instead of copying it: see
//! [`column_writer`](super::column_writer).

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use flotilla_env::SegmentFile;
use flotilla_index::{CodeSlots, IndexError, InvertedIndex, RowLists};
use flotilla_model::ids::LogIndex;
use flotilla_model::schema::VectorForm;
use xxhash_rust::xxh3::Xxh3;

use super::SealedSegment;
use super::file::{FileEntry, cast};
use super::header::{self, SegmentHeader};
use super::parts::{MappedPart, VectorParts};
use crate::column::VectorColumn;
use crate::lazy_codes::LazyCodes;
use crate::shape::VectorShape;
use crate::{Fault, vectors};

/// Default of [`Options::part_bytes_min`](crate::Options::part_bytes_min).
pub(crate) const PART_BYTES_MIN: u64 = 4 << 20;
/// Number of rows that [`SealedSegment::read_ahead`] requests at once.
const READ_AHEAD_ROWS: u32 = 2_048;

#[derive(Debug)]
pub(super) struct MappedColumn {
    pub values: VectorParts,
    map: Option<SegmentFile>,
    norms: Option<SegmentFile>,
    ends: Option<SegmentFile>,
    spans: Option<SegmentFile>,
    sums: SegmentFile,
    pub inverted: Option<InvertedIndex>,
    /// The slots with an empty sparse vector, ascending.
    pub empty_slots: Vec<u32>,
    code_slots: CodeSlots,
    /// No patch after this log index has changed the values. It increases with each merge of such patches.
    pub last_patch: LogIndex,
    /// Its value when each part was written. Empty if all are 0.
    part_patches: Vec<LogIndex>,
}

impl MappedColumn {
    pub fn open(dir: &Path, header: &SegmentHeader, ordinal: usize) -> Result<MappedColumn, Fault> {
        let column = &header.columns[ordinal];
        let shape = &header.shapes[ordinal];
        let first_part = header.file(dir, &header::part_name(ordinal, shape, 0))?;
        let table = |name: String| header.file(dir, &name)?.open_checked(dir);
        let is_sparse = shape.spec.form == VectorForm::Sparse;
        let last_patch = header.files.iter().find(|file| file.name == header::last_patch_name(ordinal));
        let last_patch = last_patch.map(|file| file.open_checked(dir)).transpose()?;
        let mut patches =
            last_patch.iter().flat_map(|file| file.as_chunks().0).map(|word| u64::from_le_bytes(*word));
        let mut mapped = MappedColumn {
            last_patch: patches.next().unwrap_or(0),
            part_patches: patches.collect(),
            values: VectorParts::open(dir, header.parts(ordinal), shape)?,
            map: column.has_map.then(|| table(header::rows_name(ordinal))).transpose()?,
            norms: column.has_norms.then(|| table(header::norms_name(ordinal))).transpose()?,
            ends: vectors::is_list(&shape.spec).then(|| table(header::ends_name(ordinal))).transpose()?,
            spans: shape.spec.form.has_passages().then(|| table(header::spans_name(ordinal))).transpose()?,
            sums: table(header::sums_name(ordinal))?,
            inverted: is_sparse.then(|| open_inverted(dir, header, ordinal)).transpose()?,
            empty_slots: Vec::new(),
            code_slots: CodeSlots::default(),
        };
        let count = column.count as usize;
        if !mapped.has_slots(count) {
            let reason = format!("wrong length for {count} vectors of {} dimensions", shape.spec.dims);
            return Err(Fault::damaged(first_part.path(dir), 0, reason));
        }
        // Searches of a sparse vector read only its inverted index.
        if !is_sparse {
            mapped.values.set_checksums(mapped.sums.clone(), mapped.norms.clone(), mapped.ends.clone());
        }
        let ends: &[u32] = mapped.ends.as_ref().and_then(|ends| cast(ends)).unwrap_or_default();
        let bounds = std::iter::once(&0).chain(ends).zip(ends);
        mapped.empty_slots =
            (0..).zip(bounds).filter(|(_, (start, end))| start == end).map(|(slot, _)| slot).collect();
        Ok(mapped)
    }

    /// Whether the values and all tables contain `count` slots, and no list spans two parts.
    fn has_slots(&self, count: usize) -> bool {
        let tables = [self.map.as_ref(), self.norms.as_ref(), self.ends.as_ref(), Some(&self.sums)];
        if tables.into_iter().flatten().any(|table| table.len() != count * 4)
            || self.spans.as_ref().is_some_and(|spans| spans.len() != self.values.rows().len() * 8)
        {
            return false;
        }
        let Some(ends) = &self.ends else { return self.values.rows().len() == count };
        cast(ends).is_some_and(|ends| {
            let mut part_ends = self.values.iter().map(|(_, rows)| rows.end as u32);
            RowLists::new(self.values.rows(), ends).is_ok()
                && part_ends.all(|end| end == 0 || ends.binary_search(&end).is_ok())
        })
    }

    pub fn borrow<'a>(&'a self, shape: &'a VectorShape, codes: &'a LazyCodes) -> VectorColumn<'a> {
        VectorColumn {
            rows: self.values.rows(),
            ends: self.ends.as_ref().and_then(|ends| cast(ends)),
            spans: self.spans.as_ref().and_then(|spans| cast(spans)).unwrap_or_default(),
            shape,
            distance: shape.distance(),
            slot_rows: self.map.as_ref().and_then(|map| cast(map)),
            norms: self.norms.as_ref().and_then(|norms| cast(norms)),
            checksums: cast(&self.sums),
            codes,
            code_slots: &self.code_slots,
        }
    }

    /// Returns the value of [`MappedColumn::last_patch`] when a part was written.
    pub fn last_patch_of(&self, part: usize) -> LogIndex {
        self.part_patches.get(part).copied().unwrap_or(0)
    }

    /// Number of bytes that searches may access.
    pub fn searched_bytes(&self) -> u64 {
        let ends = self.ends.as_ref().map_or(0, |ends| ends.len() as u64);
        self.values.bytes() + ends + self.inverted.as_ref().map_or(0, InvertedIndex::bytes)
    }

    /// Iterates over the parts, each with its slots. An empty list between two parts belongs to the first
    /// one.
    pub fn parts(&self) -> impl Iterator<Item = (&MappedPart, Range<u32>)> {
        let ends: Option<&[u32]> = self.ends.as_ref().and_then(|ends| cast(ends));
        let mut start = 0;
        self.values.iter().map(move |(part, rows)| {
            let end =
                ends.map_or(rows.end, |ends| ends.partition_point(|end| *end as usize <= rows.end)) as u32;
            (part, std::mem::replace(&mut start, end)..end)
        })
    }

    /// Verifies the tables again. A merge must not give damaged entries a new, valid checksum.
    pub fn verify_tables(&self, dir: &Path, header: &SegmentHeader, ordinal: usize) -> Result<(), Fault> {
        let tables = [
            (header::rows_name(ordinal), self.map.as_ref()),
            (header::norms_name(ordinal), self.norms.as_ref()),
            (header::ends_name(ordinal), self.ends.as_ref()),
            (header::spans_name(ordinal), self.spans.as_ref()),
            (header::sums_name(ordinal), Some(&self.sums)),
        ];
        for (name, table) in tables {
            if let Some(table) = table {
                header.file(dir, &name)?.verify_crc(&dir.join(&name), crc32fast::hash(table))?;
            }
        }
        Ok(())
    }
}

/// Opening verifies the checksums that the inverted index contains.
fn open_inverted(dir: &Path, header: &SegmentHeader, ordinal: usize) -> Result<InvertedIndex, Fault> {
    let entry = header.file(dir, &header::inverted_name(ordinal))?;
    InvertedIndex::open(entry.open(dir)?.bytes(), header.columns[ordinal].count as usize)
        .map_err(|error: IndexError| Fault::damaged(entry.path(dir), 0, error.to_string()))
}

impl MappedPart {
    /// Whether a merge that keeps all its slots links the part. Sparse vectors are copied, because their
    /// inverted index is built from verified values.
    pub fn is_linkable(&self, shape: &VectorShape, part_bytes_min: u64) -> bool {
        self.entry.len >= part_bytes_min.max(1) && !shape.is_dropped && shape.spec.form != VectorForm::Sparse
    }
}

impl SealedSegment {
    /// Returns the size of the parts that a merge at the log index `floor` links, in bytes. They need no free
    /// disk space.
    pub fn linked_bytes(&self, floor: LogIndex, shapes: &[VectorShape], part_bytes_min: u64) -> u64 {
        let has_dead_rows = self.live() < self.rows();
        let mut bytes = 0;
        for (ordinal, (mapped, shape)) in self.files.columns.iter().zip(shapes).enumerate() {
            let Some(column) = self.column(ordinal) else { continue };
            for (part, slots) in mapped.parts().filter(|(part, _)| part.is_linkable(shape, part_bytes_min)) {
                let mut marks = slots.filter_map(|slot| self.deleted_at.get(column.row_of(slot) as usize));
                if !has_dead_rows || !marks.any(|mark| (1..=floor).contains(&mark.load(Ordering::Relaxed))) {
                    bytes += part.entry.len;
                }
            }
        }
        bytes
    }

    /// Returns the parts that merges usually link, each with a fingerprint of its content that is the same in
    /// all segments of the partition. Writers can choose vectors with any CRC, so it also covers the keys and
    /// origins of the rows, and the last patch of the vector.
    pub fn shared_parts(&self) -> Result<Vec<(FileEntry, u128)>, Fault> {
        let mut parts = Vec::new();
        for (ordinal, mapped) in self.files.columns.iter().enumerate() {
            let Some(column) = self.column(ordinal) else { continue };
            let checksums = column.checksums.unwrap_or_default();
            let linked = mapped
                .parts()
                .enumerate()
                .filter(|(_, (part, _))| part.is_linkable(column.shape, PART_BYTES_MIN));
            for (number, (part, slots)) in linked {
                let mut hasher = Xxh3::new();
                hasher.update(bytemuck::bytes_of(&[
                    ordinal as u64,
                    part.entry.len,
                    u64::from(part.entry.crc),
                ]));
                if mapped.last_patch_of(number) > 0 {
                    hasher.update(&mapped.last_patch_of(number).to_le_bytes());
                }
                for slot in slots {
                    let row = column.row_of(slot);
                    let key = self.key_bytes(row)?;
                    let checksum = u64::from(checksums[slot as usize]);
                    hasher.update(bytemuck::bytes_of(&[
                        self.versions().origin_index(row),
                        checksum,
                        key.len() as u64,
                    ]));
                    hasher.update(key);
                }
                parts.push((part.entry.clone(), hasher.digest128()));
            }
        }
        Ok(parts)
    }

    /// Call this before each row of a pass over all rows in order. It requests the next vectors from the
    /// disk, and releases the previous ones.
    pub fn read_ahead(&self, row: u32) {
        if !row.is_multiple_of(READ_AHEAD_ROWS) {
            return;
        }
        for column in (0..self.files.columns.len()).filter_map(|ordinal| self.column(ordinal)) {
            column.rows.release(column.value_rows(row.saturating_sub(READ_AHEAD_ROWS)..row));
            column.rows.will_read(column.value_rows(row..row.saturating_add(2 * READ_AHEAD_ROWS)));
        }
    }

    /// Returns the file that contains the values of a slot.
    pub(super) fn part_path(&self, ordinal: usize, slot: u32) -> PathBuf {
        let mut parts = self.files.columns.get(ordinal).into_iter().flat_map(MappedColumn::parts);
        parts.find(|(_, slots)| slots.contains(&slot)).map_or(self.dir(), |(part, _)| &part.path).to_owned()
    }
}
