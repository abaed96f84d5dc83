//! Indexes of fields in a chunk, built on first use.
//!
//! Rows arrive too fast to index all fields, and few fields are queried while rows are in memory. So the
//! first filter or search on a field reads it in every row of the chunk and stores the result for later ones.
//! A merged chunk uses the indexes of its two parts, so that no row is read twice.
//!
//! The results must equal [`FieldCondition::matches`] for each row; a test compares them.

use std::ops::Range;
use std::sync::Arc;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::filter::{CompiledFilter, CompiledSelector, FieldCondition, Predicate, Scalar};
use flotilla_model::record::{Payload, is_on_path, visit_values};
use flotilla_model::schema::FieldType;

use super::Chunk;
use super::index_set::{FieldIndex, IndexParts, IndexSet};
use crate::evaluate::{FilterIndex, PartialMatch};
use crate::payload_index::{TextField, WordIndex, WordIndexBuilder};
use crate::{Fault, payload_filter};

/// The field indexes of a chunk, by path and type.
#[derive(Debug, Default)]
pub struct LazyIndexes {
    values: IndexSet<(String, Option<FieldType>), FieldValues>,
    words: IndexSet<TextField, WordIndex>,
    selections: IndexSet<CompiledSelector, SelectedRows>,
}

/// Decodes the fields of a row that contain the values at `path`.
fn fields_on(path: &[String], chunk: &Chunk, row: u32) -> Option<Payload> {
    payload_filter::decode_fields(chunk.read_payload(row), |name| is_on_path(name, path)).ok()
}

/// The rows in which a selector selects all values of its field. The Qdrant API uses selectors for all
/// undeclared fields.
#[derive(Debug)]
struct SelectedRows(Bitset);

impl FieldIndex for SelectedRows {
    const FIELDS_MAX: usize = 64;
    const PAYLOAD_FACTOR_MAX: usize = 1;

    fn bytes(&self) -> usize {
        size_of_val(self.0.words())
    }

    fn rows(&self) -> u32 {
        self.0.len() as u32
    }

    fn merge(parts: &IndexParts<Self>, rows: usize, _: &dyn Fn() -> bool) -> Option<Self> {
        meter::charge(rows);
        let selected = parts.iter().flat_map(|(from, part)| part.0.iter().map(move |row| from + row));
        Some(SelectedRows(Bitset::with_rows(rows, selected)))
    }
}

impl SelectedRows {
    fn of(
        chunk: &Chunk,
        selector: &CompiledSelector,
        path: &[String],
        rows: Range<u32>,
    ) -> Option<SelectedRows> {
        let mut selected = Bitset::new(rows.len());
        for (local, row) in (0..).zip(rows) {
            if selector.selects_all(&fields_on(path, chunk, row)?, path) {
                selected.insert(local);
            }
        }
        Some(SelectedRows(selected))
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
    const PAYLOAD_FACTOR_MAX: usize = 4;

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn rows(&self) -> u32 {
        self.present.len() as u32
    }

    fn merge(parts: &IndexParts<Self>, rows: usize, _: &dyn Fn() -> bool) -> Option<Self> {
        let mut values = Vec::new();
        let mut present = Bitset::new(rows);
        for (from, part) in parts {
            values.extend(metered::each(20, &part.sorted).map(|(scalar, row)| (scalar.clone(), from + row)));
            part.present.iter().for_each(|row| _ = present.insert(from + row));
        }
        Some(FieldValues::new(values, present))
    }
}

impl FieldValues {
    fn of(chunk: &Chunk, leaf: &FieldCondition, rows: Range<u32>) -> Option<FieldValues> {
        let mut values = Vec::new();
        let mut present = Bitset::new(rows.len());
        for (local, row) in (0..).zip(rows) {
            visit_values(&fields_on(&leaf.path, chunk, row)?, &leaf.path, &mut |value| {
                meter::charge(20);
                present.insert(local);
                let scalar = Scalar::of(value, leaf.kind.as_ref()).filter(is_ordered);
                values.extend(scalar.map(|scalar| (scalar, local)));
                false
            });
        }
        Some(FieldValues::new(values, present))
    }

    fn new(mut sorted: Vec<(Scalar, u32)>, present: Bitset) -> FieldValues {
        // The stable sort is faster here, because the parts are sorted already.
        sorted.sort_by(|(a, _), (b, _)| {
            meter::charge(10 + text_bytes(a) / 32);
            Scalar::order(a, b)
        });
        let texts: usize = sorted.iter().map(|(scalar, _)| text_bytes(scalar)).sum();
        let bytes = texts + size_of_val(&*sorted);
        FieldValues { sorted, present, bytes }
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
                    meter::charge(10);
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
        meter::charge(100 + positions.len());
        self.sorted.get(positions).unwrap_or_default().iter().for_each(|(_, row)| _ = rows.insert(*row));
    }
}

fn text_bytes(scalar: &Scalar) -> usize {
    if let Scalar::Text(text) = scalar { text.capacity() } else { 0 }
}

impl FieldIndex for WordIndex {
    const FIELDS_MAX: usize = 64;
    const PAYLOAD_FACTOR_MAX: usize = 32;

    fn bytes(&self) -> usize {
        self.memory_bytes()
    }

    fn rows(&self) -> u32 {
        WordIndex::rows(self)
    }

    fn merge(parts: &IndexParts<Self>, _: usize, is_obsolete: &dyn Fn() -> bool) -> Option<Self> {
        WordIndex::merge(&parts.values().cloned().collect::<Vec<_>>(), is_obsolete).ok()
    }
}

fn index_rows(chunk: &Chunk, field: &TextField, rows: Range<u32>) -> Option<WordIndex> {
    let mut builder = WordIndexBuilder::new(field);
    for row in rows {
        builder.add(&fields_on(builder.path(), chunk, row)?);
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
        let stored = self.words.get(chunk, field, &|rows| index_rows(chunk, field, rows));
        stored.or_else(|| index_rows(chunk, field, 0..chunk.len()).map(Arc::new))
    }

    /// Whether the existing indexes can evaluate the filter without reading rows.
    pub fn is_indexed(&self, filter: &CompiledFilter) -> bool {
        meter::charge(50);
        match filter {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().all(|part| self.is_indexed(part))
            }
            // A pattern reads all texts, also in an index.
            CompiledFilter::Leaf(FieldCondition {
                test: Predicate::Glob(_) | Predicate::Regex(_), ..
            }) => false,
            CompiledFilter::Not(part) => self.is_indexed(part),
            CompiledFilter::Leaf(leaf) => self.is_field_indexed(leaf),
            CompiledFilter::Keys(_) | CompiledFilter::HasVector(_) => true,
            CompiledFilter::Structure(condition) => {
                condition.selected_leaf().is_some_and(|(selector, leaf)| {
                    !matches!(leaf.test, Predicate::Glob(_) | Predicate::Regex(_))
                        && self.is_field_indexed(leaf)
                        && self.selections.has(selector)
                })
            }
            CompiledFilter::Slice(_) => false,
        }
    }

    fn is_field_indexed(&self, leaf: &FieldCondition) -> bool {
        match leaf.test {
            _ if leaf.test.tests_words() => self.words.has(&TextField::of(leaf)),
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) | Predicate::ByTime(_) => {
                false
            }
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
            _ if leaf.test.tests_words() => {
                let field = TextField::of(leaf);
                let words = self.lazy_indexes().words(self, &field);
                words.map_or(Ok(None), |words| words.evaluate(&leaf.test, &field.analyzer))?
            }
            Predicate::Regex(_) => None,
            Predicate::Within(_) | Predicate::OtherGroup(_) | Predicate::NoneOf(_) | Predicate::ByTime(_) => {
                None
            }
            _ => {
                let field = (leaf.field.clone(), leaf.kind.clone());
                let values =
                    self.lazy_indexes().values.get(self, &field, &|rows| FieldValues::of(self, leaf, rows));
                values.and_then(|values| values.matching_rows(leaf)).map(PartialMatch::decided)
            }
        };
        Ok(result.unwrap_or_else(|| PartialMatch::undecided(Chunk::rows(self))))
    }

    fn fully_selected(&self, selector: &CompiledSelector, leaf: &FieldCondition) -> Option<Bitset> {
        let selections = &self.lazy_indexes().selections;
        let rows =
            selections.get(self, selector, &|rows| SelectedRows::of(self, selector, &leaf.path, rows))?;
        Some(rows.0.clone())
    }

    fn cost(&self, _: &FieldCondition) -> Result<u64, Fault> {
        Ok(u64::from(self.len()))
    }
}
