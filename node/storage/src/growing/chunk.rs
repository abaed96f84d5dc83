//! An immutable run of rows in memory; only their deletion marks change.

use std::cmp::Ordering as Order;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_index::{CodeSlots, Rows};
use flotilla_model::ids::LogIndex;

use super::lazy_index::LazyIndexes;
use crate::byte_strings::{ByteStrings, SharedByteStrings};
use crate::column::VectorColumn;
use crate::lazy_codes::{CODED_ROWS, LazyCodes};
use crate::payload_reader::charge_payload;
use crate::row::{StoredRow, split_expiry};
use crate::shape::VectorShape;
use crate::vectors;

/// See [`Chunk::is_large`].
const LARGE_VECTOR_BYTES: usize = 4 << 20;

/// Rows `base..base + len` of a growing segment.
#[derive(Debug)]
pub(crate) struct Chunk {
    base: u32,
    keys: ByteStrings,
    /// The rows sorted by key, then by row.
    sorted: Vec<u32>,
    write_indexes: Vec<LogIndex>,
    versions: Vec<u64>,
    deleted_at: Box<[AtomicU64]>,
    columns: Vec<ColumnData>,
    payloads: SharedByteStrings,
    lazy_indexes: LazyIndexes,
}

/// The values of one vector.
#[derive(Debug, Default)]
struct ColumnData {
    data: Vec<f32>,
    /// End of each slot in `data`, in rows of the column. Used only for vectors that contain lists.
    ends: Vec<u32>,
    spans: Vec<u32>,
    /// The row of each slot.
    map: Vec<u32>,
    norms: Vec<f32>,
    codes: LazyCodes,
    code_slots: CodeSlots,
}

impl Chunk {
    /// Creates a chunk from the rows of one command. They must fit the shapes (see [`super::fits`]).
    pub fn of(base: u32, index: LogIndex, rows: &[StoredRow], shapes: &[VectorShape]) -> Chunk {
        let mut keys = ByteStrings::with_capacity(rows.len(), rows.iter().map(|row| row.key.len()).sum());
        let mut payloads =
            ByteStrings::with_capacity(rows.len(), rows.iter().map(|row| row.payload.len()).sum());
        let mut columns = Vec::with_capacity(shapes.len());
        for ordinal in 0..shapes.len() {
            let vectors = rows.iter().flat_map(|row| &row.vectors);
            let own = vectors.filter(|vector| usize::from(vector.ordinal) == ordinal);
            let data = Vec::with_capacity(own.map(|vector| vector.values.len()).sum());
            columns.push(ColumnData { data, ..ColumnData::default() });
        }
        for (row, position) in rows.iter().zip(0..) {
            keys.push(&row.key);
            payloads.push(&row.payload);
            for vector in &row.vectors {
                let column = &mut columns[usize::from(vector.ordinal)];
                let shape = &shapes[usize::from(vector.ordinal)];
                let (values, spans) = vectors::split_spans(&shape.spec, &vector.values);
                column.data.extend_from_slice(values);
                column.spans.extend_from_slice(spans);
                if vectors::is_list(&shape.spec) {
                    column.ends.push(u32::try_from(column.data.len() / shape.words()).unwrap_or(u32::MAX));
                }
                column.map.push(position);
                column.norms.push(vector.norm);
            }
        }
        let mut sorted: Vec<u32> = (0..).take(rows.len()).collect();
        sorted.sort_unstable_by(|a, b| keys.get(*a).cmp(keys.get(*b)).then(a.cmp(b)));
        let deleted_at = rows.iter().map(|_| AtomicU64::new(0)).collect();
        Chunk {
            base,
            keys,
            sorted,
            write_indexes: vec![index; rows.len()],
            versions: rows.iter().map(|row| if row.version == 0 { index } else { row.version }).collect(),
            deleted_at,
            columns,
            payloads: payloads.into(),
            lazy_indexes: LazyIndexes::default(),
        }
    }

    /// Merges two neighbouring chunks. The new chunk does not see later deletion marks on the old ones, so
    /// only the writer, which sets the marks, may merge chunks.
    pub fn join(left: &Chunk, right: &Chunk) -> Chunk {
        let shift = left.len();
        assert_eq!(left.base + shift, right.base, "merged chunks must be neighbours");
        assert!(left.columns.len() <= right.columns.len(), "a newer chunk must not have fewer vectors");
        let total = left.rows() + right.rows();
        let mut keys = ByteStrings::with_capacity(total, left.keys.total() + right.keys.total());
        let payloads = SharedByteStrings::join(&left.payloads, &right.payloads);
        let mut marks = Vec::with_capacity(total);
        for chunk in [left, right] {
            keys.extend(&chunk.keys);
            marks.extend(chunk.deleted_at.iter().map(|mark| AtomicU64::new(mark.load(Ordering::Relaxed))));
        }
        // The collection may have more vectors in the newer chunk.
        let empty = ColumnData::default();
        let columns = left.columns.iter().chain(std::iter::repeat(&empty)).zip(&right.columns);
        let columns = columns.map(|(a, b)| ColumnData::join(a, b, shift)).collect();
        let sorted =
            merge(&left.sorted, &right.sorted, shift, |a, b| left.keys.get(a).cmp(right.keys.get(b)));
        debug_assert!(sorted.is_sorted_by_key(|row| keys.get(*row)), "lookups need the rows in key order");
        let deleted_at = marks.into_boxed_slice();
        let lazy_indexes = LazyIndexes::join(&left.lazy_indexes, &right.lazy_indexes, shift);
        let write_indexes = [&left.write_indexes[..], &right.write_indexes].concat();
        let versions = [&left.versions[..], &right.versions].concat();
        let base = left.base;
        Chunk { base, keys, sorted, write_indexes, versions, deleted_at, columns, payloads, lazy_indexes }
    }

    pub fn rows(&self) -> usize {
        self.keys.len()
    }

    /// Whether copying the vectors costs more than a merged chunk saves. Smaller chunks are merged so that
    /// they can have codes.
    pub fn is_large(&self) -> bool {
        let bytes: usize = self.columns.iter().map(|column| size_of_val(column.data.as_slice())).sum();
        bytes >= LARGE_VECTOR_BYTES && self.rows() >= *CODED_ROWS.start()
    }

    /// Position of the chunk's first row in the segment.
    pub fn base(&self) -> u32 {
        self.base
    }

    /// Number of rows.
    pub fn len(&self) -> u32 {
        u32::try_from(self.rows()).unwrap_or(u32::MAX)
    }

    pub fn key(&self, row: u32) -> &[u8] {
        self.keys.get(row)
    }

    /// Returns the stored payload of a row of the chunk.
    pub fn payload(&self, row: u32) -> &[u8] {
        self.payloads.get(row)
    }

    /// Like [`Chunk::payload`], and charges for decoding it.
    pub fn read_payload(&self, row: u32) -> &[u8] {
        let payload = self.payload(row);
        charge_payload(payload.len());
        payload
    }

    /// Total size of the stored payloads, in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.payloads.total()
    }

    /// Returns when a row of the chunk expires; `None` if it never does.
    pub fn expires_at_ms(&self, row: u32) -> Option<u64> {
        split_expiry(self.payload(row)).0
    }

    /// Returns the version of a row of the chunk; 0 after the last row.
    pub fn version(&self, row: u32) -> u64 {
        self.versions.get(row as usize).copied().unwrap_or(0)
    }

    /// Returns the log index of the command that added the row; 0 after the last row.
    pub fn write_index(&self, row: u32) -> LogIndex {
        self.write_indexes.get(row as usize).copied().unwrap_or(0)
    }

    /// The log index of each row's deletion; 0 for live rows.
    pub fn deleted_at(&self) -> &[AtomicU64] {
        &self.deleted_at
    }

    /// The field indexes that were built for this chunk.
    pub fn lazy_indexes(&self) -> &LazyIndexes {
        &self.lazy_indexes
    }

    /// Memory size of the indexes and codes that were created for searches, in bytes.
    pub fn lazy_bytes(&self) -> usize {
        self.lazy_indexes.bytes() + self.columns.iter().map(|column| column.codes.bytes()).sum::<usize>()
    }

    /// Returns the values of the vector with this ordinal.
    pub fn column<'a>(&'a self, ordinal: usize, shape: &'a VectorShape) -> Option<VectorColumn<'a>> {
        let values = self.columns.get(ordinal)?;
        Some(VectorColumn {
            rows: Rows::new(&values.data, shape.words()).ok()?,
            ends: vectors::is_list(&shape.spec).then_some(values.ends.as_slice()),
            spans: &values.spans,
            shape,
            distance: shape.distance(),
            slot_rows: (values.map.len() < self.rows()).then_some(values.map.as_slice()),
            norms: Some(&values.norms),
            checksums: None,
            codes: &values.codes,
            code_slots: &values.code_slots,
        })
    }

    /// Returns the row at this position in key order.
    pub fn by_key(&self, position: usize) -> Option<u32> {
        self.sorted.get(position).copied()
    }

    /// Returns the first position in key order with a key greater than `after`.
    pub fn after(&self, after: Option<&[u8]>) -> usize {
        after.map_or(0, |after| self.sorted.partition_point(|row| self.keys.get(*row) <= after))
    }

    /// Iterates over the rows of a key, newest first.
    pub fn rows_of<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = u32> + 'a {
        let end = self.after(Some(key));
        let newest_first = self.sorted[..end].iter().rev().copied();
        newest_first.take_while(move |row| self.keys.get(*row) == key)
    }
}

impl ColumnData {
    fn join(left: &ColumnData, right: &ColumnData, shift: u32) -> ColumnData {
        assert!(left.map.last() < Some(&shift), "the rows of the slots must ascend");
        let before = left.ends.last().copied().unwrap_or(0);
        ColumnData {
            ends: left.ends.iter().copied().chain(right.ends.iter().map(|end| end + before)).collect(),
            spans: [left.spans.as_slice(), &right.spans].concat(),
            data: [left.data.as_slice(), &right.data].concat(),
            map: left.map.iter().copied().chain(right.map.iter().map(|row| row + shift)).collect(),
            norms: [left.norms.as_slice(), &right.norms].concat(),
            codes: LazyCodes::default(),
            code_slots: CodeSlots::default(),
        }
    }
}

/// Merges two sorted lists of rows. Adds `shift` to the rows of the right list; left rows precede equal right
/// rows.
fn merge(left: &[u32], right: &[u32], shift: u32, order: impl Fn(u32, u32) -> Order) -> Vec<u32> {
    let mut merged = Vec::with_capacity(left.len() + right.len());
    let mut a = left.iter().peekable();
    let mut b = right.iter().peekable();
    while let (Some(x), Some(y)) = (a.peek(), b.peek()) {
        if order(**x, **y) == Order::Greater {
            merged.push(**y + shift);
            b.next();
        } else {
            merged.push(**x);
            a.next();
        }
    }
    merged.extend(a.copied());
    merged.extend(b.map(|row| row + shift));
    merged
}
