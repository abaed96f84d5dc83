//! Reads declared fields by column: many rows at once, without their payloads.
//!
//! A column contains the values described in [`fields`](super::fields). A row with any other value in the
//! field is *unindexed*: it has no complete cells here, and callers must read its payload. Text is
//! represented by the ordinal of its term, in the byte order of the terms. The terms themselves are read
//! afterwards, each once.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::record::Value;
use flotilla_model::schema::FieldType;
use parking_lot::Mutex;
use tantivy::SegmentReader;
use tantivy::columnar::{Cardinality, StrColumn};
use tantivy::fastfield::{Column, FastFieldReaders};

use super::super::Fault;
use super::fields::{IndexLayout, IndexValue};
use super::numbers::{Primitive, STEP_VALUES_MAX, value_count};
use super::{damaged, io_fault};

/// A value of a declared field. Text is represented by the ordinal of its term.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ColumnValue {
    /// An integer up to `i64::MAX`.
    Integer(i64),
    /// An integer above `i64::MAX`. Columns never contain one.
    Unsigned(u64),
    /// A finite float, never -0.
    Float(f64),
    /// A boolean.
    Bool(bool),
    /// Microseconds since the Unix epoch.
    Time(i64),
    /// The ordinal of a term.
    Term(u64),
    /// A map, of which only the existence counts. Columns never contain one.
    Map,
}

/// Distinct prefixes of terms, in order, each with the ordinal of its first term.
pub type TermPrefixes = Arc<[(String, u64)]>;

/// The columns of one segment, opened on demand.
pub(super) struct Columns {
    readers: FastFieldReaders,
    /// For the path of each field: its name in the index, its type and its cache.
    fields: BTreeMap<String, (String, FieldType, PrefixCache)>,
}

/// The prefixes of a field's terms by their length in characters. They never change.
type PrefixCache = Arc<Mutex<BTreeMap<usize, TermPrefixes>>>;

/// Maximum number of cached prefix lists per field, and maximum length of a cached list.
const PREFIX_LISTS_MAX: (usize, usize) = (4, 1_024);

/// The column of one declared field.
pub struct FieldColumn {
    kind: FieldType,
    dir: PathBuf,
    values: TypedColumn,
    unindexed_rows: Bitset,
    is_complete: bool,
    /// The cells that replace those of the column, by ascending row.
    patched: Vec<(u32, ColumnValue)>,
    prefixes: PrefixCache,
}

/// The values by type; `None` if no row has a value that fits.
enum TypedColumn {
    Integer(Option<Column<i64>>),
    Time(Option<Column<i64>>),
    Float(Option<Column<f64>>),
    Bool(Option<Column<bool>>),
    Terms(Option<StrColumn>),
}

/// Buffers that are reused between blocks.
#[derive(Default)]
pub struct ColumnBuffers {
    locations: ValueLocations,
    integers: Vec<i64>,
    floats: Vec<f64>,
    bools: Vec<bool>,
    ordinals: Vec<u64>,
}

/// The locations of a block's values.
#[derive(Default)]
struct ValueLocations {
    value_rows: Vec<u32>,
    /// The position of that row among the requested rows.
    positions: Vec<u32>,
    /// The number of each value in the column.
    value_ids: Vec<u32>,
}

impl Columns {
    pub(super) fn new(reader: &SegmentReader, layout: &IndexLayout) -> Columns {
        let fields = layout.declared.iter().map(|(path, declared)| {
            (path.clone(), (declared.name.clone(), declared.kind.clone(), PrefixCache::default()))
        });
        Columns { readers: reader.fast_fields().clone(), fields: fields.collect() }
    }

    /// Returns the column of a declared field; `None` if there is none.
    pub(super) fn open(
        &self,
        field: &str,
        dir: &Path,
        unindexed_rows: &dyn Fn() -> tantivy::Result<Bitset>,
    ) -> tantivy::Result<Option<FieldColumn>> {
        let Some((name, kind, prefixes)) = self.fields.get(field).cloned() else { return Ok(None) };
        let values = match kind {
            FieldType::Integer => TypedColumn::Integer(self.readers.column_opt(&name)?),
            FieldType::Datetime => TypedColumn::Time(self.readers.column_opt(&name)?),
            FieldType::Float => TypedColumn::Float(self.readers.column_opt(&name)?),
            FieldType::Bool => TypedColumn::Bool(self.readers.column_opt(&name)?),
            FieldType::Keyword | FieldType::Uuid => TypedColumn::Terms(self.readers.str(&name)?),
            FieldType::Text(_) | FieldType::Geo => return Ok(None),
        };
        let unindexed_rows = unindexed_rows()?;
        let is_complete = unindexed_rows.words().iter().all(|word| *word == 0);
        let dir = dir.to_owned();
        Ok(Some(FieldColumn {
            kind,
            dir,
            values,
            unindexed_rows,
            is_complete,
            patched: Vec::new(),
            prefixes,
        }))
    }
}

impl FieldColumn {
    /// Replaces the cells of some ascending rows. A row becomes unindexed unless its value fits the column.
    pub(crate) fn patch(&mut self, values: impl Iterator<Item = (u32, Option<Value>)>) {
        for (row, value) in values {
            let cell = match (&self.values, value.as_ref().map(|value| IndexValue::of(&self.kind, value))) {
                (TypedColumn::Integer(Some(_)), Some(IndexValue::Integer(value))) => {
                    ColumnValue::Integer(value)
                }
                (TypedColumn::Time(Some(_)), Some(IndexValue::Integer(value))) => ColumnValue::Time(value),
                (TypedColumn::Float(Some(_)), Some(IndexValue::Float(value))) => ColumnValue::Float(value),
                (TypedColumn::Bool(Some(_)), Some(IndexValue::Bool(value))) => ColumnValue::Bool(value),
                _ => {
                    self.unindexed_rows.insert(row);
                    self.is_complete = false;
                    continue;
                }
            };
            self.patched.push((row, cell));
        }
    }

    /// Iterates over the patched cells of these rows (ascending), each with the position of its row.
    fn patched_among(&self, rows: &[u32]) -> impl Iterator<Item = (u32, ColumnValue)> {
        let start = self.patched.partition_point(|(row, _)| Some(row) < rows.first());
        let within = self.patched[start..].iter().take_while(|(row, _)| Some(row) <= rows.last());
        let is_dense = rows.first().zip(rows.last()).is_some_and(|(a, b)| (b - a) as usize + 1 == rows.len());
        within.filter_map(move |(row, cell)| {
            Some((if is_dense { row - rows[0] } else { rows.binary_search(row).ok()? as u32 }, *cell))
        })
    }

    /// Whether the field had this type when the segment was written. After a change of the declaration,
    /// readers must not use the column.
    pub fn has_type(&self, kind: Option<&FieldType>) -> bool {
        Some(&self.kind) == kind
    }

    /// Whether the column lacks values of the row, so that callers must read its payload.
    pub fn is_unindexed(&self, row: u32) -> bool {
        self.unindexed_rows.contains(row)
    }

    /// Whether no row is unindexed.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Passes each cell of these rows (ascending) to `each`, with the position of its row among them. Cells
    /// are sorted by this position, then in column order. Unindexed rows are read like others; the caller
    /// must skip them.
    pub fn read(&self, rows: &[u32], buffers: &mut ColumnBuffers, mut each: impl FnMut(u32, ColumnValue)) {
        if self.patched.is_empty() {
            return self.read_stored(rows, buffers, each);
        }
        let mut patched = self.patched_among(rows).peekable();
        let mut replaced = None;
        self.read_stored(rows, buffers, |position, cell| {
            while let Some((other, cell)) = patched.next_if(|(other, _)| *other <= position) {
                replaced = Some(other);
                each(other, cell);
            }
            if replaced != Some(position) {
                each(position, cell);
            }
        });
        patched.for_each(|(position, cell)| each(position, cell));
    }

    fn read_stored(&self, rows: &[u32], buffers: &mut ColumnBuffers, mut each: impl FnMut(u32, ColumnValue)) {
        let ColumnBuffers { locations, integers, floats, bools, ordinals } = buffers;
        match &self.values {
            TypedColumn::Integer(column) => {
                for_each_value(column.as_ref(), rows, locations, integers, |position, value| {
                    each(position, ColumnValue::Integer(value))
                })
            }
            TypedColumn::Time(column) => {
                for_each_value(column.as_ref(), rows, locations, integers, |position, value| {
                    each(position, ColumnValue::Time(value))
                })
            }
            TypedColumn::Float(column) => {
                for_each_value(column.as_ref(), rows, locations, floats, |position, value| {
                    each(position, ColumnValue::Float(value))
                })
            }
            TypedColumn::Bool(column) => {
                for_each_value(column.as_ref(), rows, locations, bools, |position, value| {
                    each(position, ColumnValue::Bool(value))
                })
            }
            TypedColumn::Terms(column) => for_each_value(
                column.as_ref().map(|column| column.ords()),
                rows,
                locations,
                ordinals,
                |position, value| each(position, ColumnValue::Term(value)),
            ),
        }
    }

    /// Appends the cell of each of these rows (ascending) if every row of the column has exactly one;
    /// otherwise appends nothing and returns false.
    pub fn read_singles(
        &self,
        rows: &[u32],
        buffers: &mut ColumnBuffers,
        cells: &mut Vec<ColumnValue>,
    ) -> bool {
        let ColumnBuffers { integers, floats, bools, ordinals, .. } = buffers;
        match &self.values {
            TypedColumn::Integer(Some(column)) if read_single_values(column, rows, integers) => {
                cells.extend(integers.iter().map(|value| ColumnValue::Integer(*value)));
            }
            TypedColumn::Time(Some(column)) if read_single_values(column, rows, integers) => {
                cells.extend(integers.iter().map(|value| ColumnValue::Time(*value)));
            }
            TypedColumn::Float(Some(column)) if read_single_values(column, rows, floats) => {
                cells.extend(floats.iter().map(|value| ColumnValue::Float(*value)));
            }
            TypedColumn::Bool(Some(column)) if read_single_values(column, rows, bools) => {
                cells.extend(bools.iter().map(|value| ColumnValue::Bool(*value)));
            }
            TypedColumn::Terms(Some(column)) if read_single_values(column.ords(), rows, ordinals) => {
                cells.extend(ordinals.iter().map(|value| ColumnValue::Term(*value)));
            }
            _ => return false,
        }
        let start = cells.len() - rows.len();
        self.patched_among(rows).for_each(|(position, cell)| cells[start + position as usize] = cell);
        true
    }

    /// Returns the class of the values, as numbered by [`flotilla_model::order`]; `None` for an empty column.
    pub fn class(&self) -> Option<u8> {
        match &self.values {
            TypedColumn::Bool(column) => column.as_ref().map(|_| 1),
            TypedColumn::Integer(column) => column.as_ref().map(|_| 2),
            TypedColumn::Float(column) => column.as_ref().map(|_| 2),
            TypedColumn::Terms(column) => column.as_ref().map(|_| 3),
            TypedColumn::Time(column) => column.as_ref().map(|_| 4),
        }
    }

    /// Returns the ordinal of a term; if the column does not contain it, `Err` with the ordinal of the next
    /// term.
    pub fn ordinal_of(&self, term: &[u8]) -> Result<Result<u64, u64>, Fault> {
        let Some(column) = self.dictionary() else { return Ok(Err(0)) };
        let found = column.dictionary().term_ord(term).map_err(|error| io_fault(&self.dir, &error))?;
        if let Some(ordinal) = found {
            return Ok(Ok(ordinal));
        }
        let bounds = column.dictionary().term_bounds_to_ord(Bound::Included(term), Bound::Excluded(term));
        let (next, _) = bounds.map_err(|error| io_fault(&self.dir, &error))?;
        Ok(Err(match next {
            Bound::Included(next) => next,
            Bound::Excluded(last) => last.saturating_add(1),
            Bound::Unbounded => self.terms(),
        }))
    }

    fn dictionary(&self) -> Option<&StrColumn> {
        match &self.values {
            TypedColumn::Terms(column) => column.as_ref(),
            _ => None,
        }
    }

    /// Number of distinct terms; 0 for columns without text.
    pub fn terms(&self) -> u64 {
        self.dictionary().map_or(0, |column| column.num_terms() as u64)
    }

    /// Passes the terms with these ordinals (ascending, distinct) to `each`, in the same order.
    ///
    /// # Errors
    /// If a term cannot be read or is not valid UTF-8.
    pub fn texts(&self, ordinals: &[u64], mut each: impl FnMut(&str)) -> Result<(), Fault> {
        let Some(column) = self.dictionary().filter(|_| !ordinals.is_empty()) else { return Ok(()) };
        meter::charge(5_000);
        let mut is_text = true;
        let read =
            column.dictionary().sorted_ords_to_term_cb(ordinals, |term| match std::str::from_utf8(term) {
                Ok(text) => {
                    meter::charge(500 + text.len());
                    each(text);
                }
                Err(_) => is_text = false,
            });
        if !read.map_err(|error| io_fault(&self.dir, &error))? {
            return Err(damaged(&self.dir, "a term of a column is missing".into()));
        }
        if !is_text {
            return Err(damaged(&self.dir, "a term of a column is not valid UTF-8".into()));
        }
        Ok(())
    }

    /// Returns the distinct prefixes of the terms with this length in characters.
    pub fn prefixes(&self, chars: usize) -> Result<TermPrefixes, Fault> {
        if let Some(cached) = self.prefixes.lock().get(&chars) {
            return Ok(cached.clone());
        }
        let found = TermPrefixes::from(self.seek_prefixes(chars)?);
        let mut cache = self.prefixes.lock();
        if cache.len() < PREFIX_LISTS_MAX.0 && found.len() <= PREFIX_LISTS_MAX.1 {
            cache.insert(chars, found.clone());
        }
        Ok(found)
    }

    /// Finds the prefixes by seeking in the dictionary instead of reading all of it.
    fn seek_prefixes(&self, chars: usize) -> Result<Vec<(String, u64)>, Fault> {
        let Some(column) = self.dictionary() else { return Ok(vec![]) };
        let io = |error: std::io::Error| io_fault(&self.dir, &error);
        let mut prefixes = Vec::new();
        let mut ordinal = 0;
        let mut text = String::new();
        while ordinal < self.terms() && column.ord_to_str(ordinal, &mut text).map_err(io)? {
            meter::charge(10_000);
            let prefix = flotilla_model::aggregate::truncate_chars(&text, chars).to_owned();
            // The smallest byte string above all terms with this prefix: text never contains the byte 0xff. A
            // prefix shorter than `chars` is a whole term, and the next term follows directly.
            let mut upper = prefix.clone().into_bytes();
            upper.push(if prefix.chars().count() < chars { 0 } else { 0xff });
            prefixes.push((prefix, ordinal));
            let bounds = (Bound::Included(upper), Bound::Unbounded);
            let (next, _) = column.dictionary().term_bounds_to_ord(bounds.0, bounds.1).map_err(io)?;
            ordinal = match next {
                Bound::Included(next) => next.max(ordinal + 1),
                Bound::Excluded(last) => last.saturating_add(1).max(ordinal + 1),
                Bound::Unbounded => break,
            };
        }
        Ok(prefixes)
    }
}

/// Reads the value of each of these rows, if every row of the column has exactly one.
fn read_single_values<T: Primitive>(column: &Column<T>, rows: &[u32], values: &mut Vec<T>) -> bool {
    let is_full = column.get_cardinality() == Cardinality::Full;
    if is_full {
        meter::read(rows.len() * size_of::<T>());
        values.resize(rows.len(), T::default());
        column.values.get_vals(rows, values);
    }
    is_full
}

/// Passes the values of these rows to `each`, with the position of their row.
fn for_each_value<T: Primitive>(
    column: Option<&Column<T>>,
    rows: &[u32],
    locations: &mut ValueLocations,
    values: &mut Vec<T>,
    mut each: impl FnMut(u32, T),
) {
    let (Some(column), Some(first), Some(last)) = (column, rows.first(), rows.last()) else { return };
    // With long lists, the values of all rows can take gigabytes.
    let has_long_lists = column.get_cardinality() == Cardinality::Multivalued
        && value_count(column, *first..*last + 1) > STEP_VALUES_MAX;
    let step = if has_long_lists { 1 } else { rows.len() };
    for (number, rows) in rows.chunks(step).enumerate() {
        let offset = (number * step) as u32;
        read_values(column, rows, locations, values)
            .for_each(|(position, value)| each(offset + position, value));
        meter::read(size_of_val(&values[..]));
        meter::charge(5 * (rows.len() + values.len()));
    }
}

/// Reads the values of these rows, and the position of each value's row.
fn read_values<T: Primitive>(
    column: &Column<T>,
    rows: &[u32],
    locations: &mut ValueLocations,
    values: &mut Vec<T>,
) -> impl Iterator<Item = (u32, T)> {
    debug_assert!(rows.is_sorted(), "the positions are found in one pass over ascending rows");
    let ValueLocations { value_rows, positions, value_ids } = locations;
    value_rows.clear();
    positions.clear();
    value_ids.clear();
    values.clear();
    column.row_ids_for_docs(rows, value_rows, value_ids);
    values.resize(value_ids.len(), T::default());
    column.values.get_vals(value_ids, values);
    let mut position = 0;
    for row in value_rows.iter() {
        while rows.get(position).is_some_and(|requested| requested < row) {
            position += 1;
        }
        positions.push(position as u32);
    }
    positions.iter().copied().zip(values.iter().copied())
}
