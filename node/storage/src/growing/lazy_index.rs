//! Indexes of fields in a chunk, built on first use.
//!
//! Rows arrive too fast to index all fields, and few fields are queried while rows are in memory. So the
//! first filter or search on a field reads it in every row of the chunk and stores the result for later ones.
//! A merged chunk uses the indexes of its two parts, so that no row is read twice.
//!
//! The results must equal [`FieldCondition::matches`] for each row; a test compares them.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use flotilla_index::Bitset;
use flotilla_model::filter::{CompiledFilter, CompiledSelector, FieldCondition, Predicate, Scalar};
use flotilla_model::record::{is_on_path, visit_values};
use flotilla_model::schema::FieldType;
use parking_lot::Mutex;

use super::Chunk;
use crate::evaluate::{FilterIndex, PartialMatch};
use crate::payload_index::{TextField, WordIndex, WordIndexBuilder};
use crate::{Fault, cancellation, payload_filter};

/// The field indexes of a chunk, by path and type.
#[derive(Debug, Default)]
pub struct LazyIndexes {
    values: IndexSet<(String, Option<FieldType>), FieldValues>,
    words: IndexSet<TextField, WordIndex>,
    selections: IndexSet<CompiledSelector, SelectedRows>,
}

/// An index of one field over some rows.
trait FieldIndex: Sized {
    /// Maximum number of such indexes in a chunk. Other fields are read each time.
    const FIELDS_MAX: usize;

    /// Approximate memory size, in bytes.
    fn bytes(&self) -> usize;
    fn rows(&self) -> u32;
}

/// An index of a part of the chunk, and the first row of that part.
type IndexPart<T> = (u32, Arc<T>);

/// A set of indexes. The first caller builds an index; concurrent callers wait for it.
#[derive(Debug)]
struct IndexSet<K, T> {
    built: Mutex<Vec<(K, IndexSlot<T>)>>,
    /// Indexes of the chunks that this one was merged from, until an index of this chunk replaces them.
    inherited: Mutex<Vec<(K, IndexPart<T>)>>,
}

type IndexSlot<T> = Arc<OnceLock<Option<Arc<T>>>>;

impl<K, T> Default for IndexSet<K, T> {
    fn default() -> IndexSet<K, T> {
        IndexSet { built: Mutex::default(), inherited: Mutex::default() }
    }
}

impl<K: Clone + PartialEq, T: FieldIndex> IndexSet<K, T> {
    /// Merges the indexes of two neighbouring chunks; the right one starts at the row `shift`.
    fn join(left: &IndexSet<K, T>, right: &IndexSet<K, T>, shift: u32) -> IndexSet<K, T> {
        let mut inherited = left.parts(0);
        inherited.extend(right.parts(shift));
        IndexSet { built: Mutex::default(), inherited: Mutex::new(inherited) }
    }

    fn parts(&self, shift: u32) -> Vec<(K, IndexPart<T>)> {
        let built = self.built.lock();
        let complete = built.iter().filter_map(|(key, slot)| Some((key.clone(), (0, slot.get()?.clone()?))));
        let mut parts: Vec<(K, IndexPart<T>)> = complete.collect();
        parts.extend(self.inherited.lock().iter().cloned());
        parts.iter_mut().for_each(|(_, (from, _))| *from += shift);
        parts
    }

    fn has(&self, key: &K) -> bool {
        self.built.lock().iter().any(|(other, slot)| other == key && slot.get().is_some())
    }

    /// Returns the index for `key`. If it is missing, `build` builds it from the indexes of parts of the
    /// chunk, sorted by row. Returns `None` if there are too many indexes already, or if `build` finds an
    /// invalid row.
    fn get(&self, key: &K, build: impl FnOnce(Vec<IndexPart<T>>) -> Option<T>) -> Option<Arc<T>> {
        let slot = {
            let mut built = self.built.lock();
            match built.iter().find(|(other, _)| other == key) {
                Some((_, slot)) => Arc::clone(slot),
                None if built.len() < T::FIELDS_MAX => {
                    let slot = Arc::default();
                    built.push((key.clone(), Arc::clone(&slot)));
                    slot
                }
                None => return None,
            }
        };
        // The list is unlocked, so only readers of the same field wait for the build.
        let index = slot.get_or_init(|| {
            let parts = self
                .inherited
                .lock()
                .extract_if(.., |(other, _)| other == key)
                .map(|(_, part)| part)
                .collect();
            build(parts).map(Arc::new)
        });
        index.clone()
    }

    fn bytes(&self) -> usize {
        let built_bytes: usize =
            self.built.lock().iter().filter_map(|(_, slot)| Some(slot.get()?.as_ref()?.bytes())).sum();
        built_bytes + self.inherited.lock().iter().map(|(_, (_, part))| part.bytes()).sum::<usize>()
    }
}

/// Calls `visit` in row order: once for each part, and once for each row outside the parts.
fn visit_rows<T: FieldIndex>(
    rows: u32,
    parts: Vec<IndexPart<T>>,
    mut visit: impl FnMut(u32, Option<&T>) -> Option<()>,
) -> Option<()> {
    let mut next = 0;
    for (from, part) in parts {
        assert!(next <= from, "inherited indexes ascend and do not overlap");
        (next..from).try_for_each(|row| visit(row, None))?;
        visit(from, Some(&part))?;
        next = from + part.rows();
    }
    assert!(next <= rows, "inherited indexes lie within their chunk");
    (next..rows).try_for_each(|row| visit(row, None))
}

/// The rows in which a selector selects all values of its field. The Qdrant API uses selectors for all
/// undeclared fields.
#[derive(Debug)]
struct SelectedRows(Bitset);

impl FieldIndex for SelectedRows {
    const FIELDS_MAX: usize = 64;

    fn bytes(&self) -> usize {
        size_of_val(self.0.words())
    }

    fn rows(&self) -> u32 {
        self.0.len() as u32
    }
}

impl SelectedRows {
    fn of(
        chunk: &Chunk,
        selector: &CompiledSelector,
        path: &[String],
        parts: Vec<IndexPart<SelectedRows>>,
    ) -> Option<SelectedRows> {
        let mut rows = Vec::new();
        visit_rows(chunk.len(), parts, |row, part| {
            if let Some(part) = part {
                rows.extend(part.0.iter().map(|local| row + local));
            } else {
                let payload =
                    payload_filter::decode_fields(chunk.payload(row), |name| is_on_path(name, path));
                rows.extend(selector.selects_all(&payload.ok()?, path).then_some(row));
            }
            Some(())
        })?;
        Some(SelectedRows(Bitset::with_rows(chunk.rows(), rows)))
    }
}

#[derive(Debug)]
struct FieldValues {
    /// The comparable values with their rows, sorted by value.
    sorted: Vec<(Scalar, u32)>,
    /// The rows with any value.
    present: Bitset,
    bytes: usize,
}

/// Whether the scalar can be ordered. NaN cannot, and passes no test.
fn is_ordered(scalar: &Scalar) -> bool {
    scalar.compare(scalar).is_some()
}

impl FieldIndex for FieldValues {
    const FIELDS_MAX: usize = 16;

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn rows(&self) -> u32 {
        self.present.len() as u32
    }
}

impl FieldValues {
    fn of(chunk: &Chunk, leaf: &FieldCondition, parts: Vec<IndexPart<FieldValues>>) -> Option<FieldValues> {
        let mut sorted = Vec::new();
        let mut present = Bitset::new(chunk.rows());
        visit_rows(chunk.len(), parts, |row, part: Option<&FieldValues>| {
            if let Some(part) = part {
                sorted
                    .extend(part.sorted.iter().map(|(scalar, local_row)| (scalar.clone(), row + local_row)));
                part.present.iter().for_each(|local_row| _ = present.insert(row + local_row));
                return Some(());
            }
            let fields =
                payload_filter::decode_fields(chunk.payload(row), |name| is_on_path(name, &leaf.path))
                    .ok()?;
            visit_values(&fields, &leaf.path, &mut |value| {
                present.insert(row);
                let scalar = Scalar::of(value, leaf.kind.as_ref()).filter(is_ordered);
                sorted.extend(scalar.map(|scalar| (scalar, row)));
                false
            });
            Some(())
        })?;
        // The stable sort is faster here, because the parts are sorted already.
        sorted.sort_by(|(a, _), (b, _)| Scalar::order(a, b));
        let texts: usize = sorted.iter().map(|(scalar, _)| text_bytes(scalar)).sum();
        let bytes = texts + size_of_val(&*sorted);
        Some(FieldValues { sorted, present, bytes })
    }

    /// Returns the rows with a value that passes; `None` if the index cannot evaluate the test.
    fn matching_rows(&self, leaf: &FieldCondition) -> Option<Bitset> {
        let FieldValues { sorted, present, .. } = self;
        let mut matching = Bitset::new(present.len());
        match &leaf.test {
            Predicate::Exists => return Some(present.clone()),
            Predicate::In(values) => {
                for value in values.iter().filter(|value| is_ordered(value)) {
                    self.insert_rows(self.first_from(value)..self.first_after(value), &mut matching);
                }
            }
            Predicate::Range { from, to } => {
                let bound_class = from.as_ref().or(to.as_ref()).map(|(bound, _)| Scalar::class(bound))?;
                let mut bounds = [from, to].into_iter().flatten();
                if bounds.any(|(other, _)| Scalar::class(other) != bound_class || !is_ordered(other)) {
                    return None;
                }
                let start = match from {
                    None => sorted.partition_point(|(value, _)| Scalar::class(value) < bound_class),
                    Some((from, true)) => self.first_from(from),
                    Some((from, false)) => self.first_after(from),
                };
                let end = match to {
                    None => sorted.partition_point(|(value, _)| Scalar::class(value) <= bound_class),
                    Some((to, true)) => self.first_after(to),
                    Some((to, false)) => self.first_from(to),
                };
                self.insert_rows(start..end, &mut matching);
            }
            // The index does not contain the text of datetimes.
            Predicate::Prefix(_) | Predicate::Glob(_) if leaf.kind != Some(FieldType::Datetime) => {
                for (value, row) in sorted {
                    if cancellation::is_requested() {
                        return None;
                    }
                    if matches!(value, Scalar::Text(text) if leaf.test.matches_text(text, leaf.kind.as_ref()))
                    {
                        matching.insert(*row);
                    }
                }
            }
            _ => return None,
        }
        Some(matching)
    }

    /// Returns the position of the first value that is not below `bound`.
    fn first_from(&self, bound: &Scalar) -> usize {
        self.sorted.partition_point(|(value, _)| Scalar::order(value, bound).is_lt())
    }

    /// Returns the position of the first value above `bound`.
    fn first_after(&self, bound: &Scalar) -> usize {
        self.sorted.partition_point(|(value, _)| Scalar::order(value, bound).is_le())
    }

    fn insert_rows(&self, positions: Range<usize>, rows: &mut Bitset) {
        self.sorted.get(positions).unwrap_or_default().iter().for_each(|(_, row)| _ = rows.insert(*row));
    }
}

fn text_bytes(scalar: &Scalar) -> usize {
    if let Scalar::Text(text) = scalar { text.capacity() } else { 0 }
}

impl FieldIndex for WordIndex {
    const FIELDS_MAX: usize = 64;

    fn bytes(&self) -> usize {
        self.memory_bytes()
    }

    fn rows(&self) -> u32 {
        WordIndex::rows(self)
    }
}

/// Indexes the rows outside of `parts`, and merges all indexes.
fn index_words(chunk: &Chunk, field: &TextField, parts: Vec<IndexPart<WordIndex>>) -> Option<WordIndex> {
    if parts.is_empty() {
        return index_rows(chunk, field, 0..chunk.len());
    }
    let mut indexes = Vec::new();
    let mut next = 0;
    for (from, part) in parts {
        indexes.push(Arc::new(index_rows(chunk, field, next..from)?));
        next = from + part.rows();
        indexes.push(part);
    }
    indexes.push(Arc::new(index_rows(chunk, field, next..chunk.len())?));
    WordIndex::merge(&indexes).ok()
}

fn index_rows(chunk: &Chunk, field: &TextField, rows: Range<u32>) -> Option<WordIndex> {
    let mut builder = WordIndexBuilder::new(field);
    for row in rows {
        builder.add(
            &payload_filter::decode_fields(chunk.payload(row), |name| is_on_path(name, builder.path()))
                .ok()?,
        );
    }
    builder.finish().ok()
}

impl LazyIndexes {
    /// Merges the indexes of two neighbouring chunks; the right one starts at the row `shift`.
    pub fn join(left: &LazyIndexes, right: &LazyIndexes, shift: u32) -> LazyIndexes {
        LazyIndexes {
            values: IndexSet::join(&left.values, &right.values, shift),
            words: IndexSet::join(&left.words, &right.words, shift),
            selections: IndexSet::join(&left.selections, &right.selections, shift),
        }
    }

    /// Approximate memory size, in bytes.
    pub fn bytes(&self) -> usize {
        self.values.bytes() + self.words.bytes() + self.selections.bytes()
    }

    /// Returns the words of a field; `None` if a row is invalid.
    pub fn words(&self, chunk: &Chunk, field: &TextField) -> Option<Arc<WordIndex>> {
        let stored = self.words.get(field, |parts| index_words(chunk, field, parts));
        stored.or_else(|| index_rows(chunk, field, 0..chunk.len()).map(Arc::new))
    }

    /// Whether the existing indexes can evaluate the filter without reading rows.
    pub fn is_indexed(&self, filter: &CompiledFilter) -> bool {
        match filter {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().all(|part| self.is_indexed(part))
            }
            // A pattern reads all texts, also in an index.
            CompiledFilter::Leaf(FieldCondition { test: Predicate::Glob(_), .. }) => false,
            CompiledFilter::Not(part) => self.is_indexed(part),
            CompiledFilter::Leaf(leaf) => self.is_field_indexed(leaf),
            CompiledFilter::Keys(_) | CompiledFilter::HasVector(_) => true,
            CompiledFilter::Structure(condition) => {
                condition.selected_leaf().is_some_and(|(selector, leaf)| {
                    !matches!(leaf.test, Predicate::Glob(_))
                        && self.is_field_indexed(leaf)
                        && self.selections.has(selector)
                })
            }
            CompiledFilter::Slice(_) => false,
        }
    }

    fn is_field_indexed(&self, leaf: &FieldCondition) -> bool {
        match leaf.test {
            Predicate::Match { .. } | Predicate::Phrase(_) => self.words.has(&TextField::of(leaf)),
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) => false,
            _ => self.values.has(&(leaf.field.clone(), leaf.kind.clone())),
        }
    }
}

impl FilterIndex for Chunk {
    fn rows(&self) -> usize {
        Chunk::rows(self)
    }

    fn evaluate(&self, leaf: &FieldCondition) -> Result<PartialMatch, Fault> {
        let result = match leaf.test {
            Predicate::Match { .. } | Predicate::Phrase(_) => {
                let field = TextField::of(leaf);
                let words = self.lazy_indexes().words(self, &field);
                words.map_or(Ok(None), |words| words.evaluate(&leaf.test, &field.analyzer))?
            }
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) => None,
            _ => {
                let field = (leaf.field.clone(), leaf.kind.clone());
                let values =
                    self.lazy_indexes().values.get(&field, |parts| FieldValues::of(self, leaf, parts));
                values.and_then(|values| values.matching_rows(leaf)).map(PartialMatch::decided)
            }
        };
        Ok(result.unwrap_or_else(|| PartialMatch::undecided(Chunk::rows(self))))
    }

    fn fully_selected(&self, selector: &CompiledSelector, leaf: &FieldCondition) -> Option<Bitset> {
        let selections = &self.lazy_indexes().selections;
        let rows = selections.get(selector, |parts| SelectedRows::of(self, selector, &leaf.path, parts))?;
        Some(rows.0.clone())
    }

    fn cost(&self, _: &FieldCondition) -> Result<u64, Fault> {
        Ok(u64::from(self.len()))
    }
}
