//! Evaluates single conditions with the index alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_index::Bitset;
use flotilla_meter as meter;
use flotilla_model::filter::{FieldCondition, Predicate};
use flotilla_model::schema::FieldType;
use tantivy::fastfield::Column;
use tantivy::index::InvertedIndexReader;
use tantivy::schema::Field;
use tantivy::{SegmentReader, Term};

use super::fields::{DeclaredField, IndexLayout};
use super::numbers::{AcceptedValues, Primitive, has_value, scan};
use super::points::Points;
use super::postings::{TERM_COST, add_term};
use super::terms::KeywordTerms;
use crate::TermCounts;
use crate::evaluate::PartialMatch;

/// The readers of a segment's declared fields.
pub(super) struct FieldIndexes {
    pub(super) rows: u32,
    exists: OrdinalField,
    unindexed: OrdinalField,
    /// Ordinals of the fields without unindexed rows.
    is_regular: BTreeSet<u64>,
    fields: BTreeMap<String, (DeclaredField, FieldStructure)>,
}

/// A tantivy field that contains ordinals of declared fields.
struct OrdinalField {
    field: Field,
    terms: Arc<InvertedIndexReader>,
}

impl OrdinalField {
    fn open(reader: &SegmentReader, field: Field) -> tantivy::Result<OrdinalField> {
        Ok(OrdinalField { field, terms: reader.inverted_index(field)? })
    }
}

/// The structure that contains a declared field's values; `None` if the segment has no such value.
enum FieldStructure {
    Terms(KeywordTerms),
    Integer(Option<Column<i64>>),
    Float(Option<Column<f64>>),
    Bool(Option<Column<bool>>),
    /// The words are not in tantivy.
    Text,
    Points(Points),
}

impl FieldIndexes {
    pub(super) fn open(
        reader: &SegmentReader,
        layout: IndexLayout,
        rows: u32,
    ) -> tantivy::Result<FieldIndexes> {
        let columns = reader.fast_fields();
        let mut fields = BTreeMap::new();
        for (path, declared) in layout.declared {
            let name = declared.name.as_str();
            let values = match declared.kind {
                FieldType::Keyword | FieldType::Uuid => {
                    FieldStructure::Terms(KeywordTerms::open(reader, &declared)?)
                }
                FieldType::Integer | FieldType::Datetime => {
                    FieldStructure::Integer(columns.column_opt(name)?)
                }
                FieldType::Float => FieldStructure::Float(columns.column_opt(name)?),
                FieldType::Bool => FieldStructure::Bool(columns.column_opt(name)?),
                FieldType::Text(_) => FieldStructure::Text,
                FieldType::Geo => FieldStructure::Points(Points {
                    lat: columns.column_opt(name)?,
                    lon: match &declared.lon {
                        Some((name, _)) => columns.column_opt(name)?,
                        None => None,
                    },
                }),
            };
            fields.insert(path, (declared, values));
        }
        let exists = OrdinalField::open(reader, layout.exists)?;
        let unindexed = OrdinalField::open(reader, layout.unindexed)?;
        let mut is_regular = BTreeSet::new();
        for (declared, _) in fields.values() {
            let term = Term::from_field_u64(unindexed.field, declared.ordinal);
            if unindexed.terms.get_term_info(&term)?.is_none() {
                is_regular.insert(declared.ordinal);
            }
        }
        Ok(FieldIndexes { rows, exists, unindexed, is_regular, fields })
    }

    /// Returns the rows in which a field reaches a value that its index cannot represent; all rows if the
    /// field is not indexed.
    pub(super) fn unindexed_rows(&self, field: &str) -> tantivy::Result<Bitset> {
        match self.fields.get(field) {
            Some((declared, _)) => self.rows_with(&self.unindexed, declared.ordinal),
            None => Ok(Bitset::full(self.rows())),
        }
    }

    /// Whether the index finds all rows that may pass, so that the others need not be read.
    pub(super) fn evaluates_cheaply(&self, leaf: &FieldCondition) -> bool {
        let Some((declared, values)) = self.fields.get(&leaf.field) else { return false };
        leaf.kind.as_ref() == Some(&declared.kind)
            && (leaf.test.tests_words() || !matches!(values, FieldStructure::Text))
    }

    /// Returns the number of rows for each term of a keyword field. Returns `None` if the field has more than
    /// `terms_max` terms or any unindexed rows.
    pub(super) fn term_counts(&self, field: &str, terms_max: usize) -> tantivy::Result<Option<TermCounts>> {
        let Some((declared, FieldStructure::Terms(terms))) = self.fields.get(field) else { return Ok(None) };
        let terms = terms.postings();
        if terms.terms().num_terms() > terms_max
            || self.rows_with(&self.unindexed, declared.ordinal)?.count() > 0
        {
            return Ok(None);
        }
        let mut counts = Vec::with_capacity(terms.terms().num_terms());
        let mut stream = terms.terms().stream()?;
        while let Some((term, info)) = stream.next() {
            meter::charge(100 + term.len());
            let Ok(text) = std::str::from_utf8(term) else { return Ok(None) };
            counts.push((text.to_owned(), u64::from(info.doc_freq)));
        }
        // No row is unindexed, so each row with a value has a term.
        let rows = self.rows_with(&self.exists, declared.ordinal)?.count() as u64;
        Ok(Some(TermCounts { terms: counts, rows }))
    }

    /// Returns the rows in which an indexed value passes, and a superset of rows that may pass if some are
    /// undecided. Returns `None` if the index cannot evaluate the test.
    fn evaluate_regular(
        &self,
        declared: &DeclaredField,
        values: &FieldStructure,
        test: &Predicate,
    ) -> tantivy::Result<Option<(Bitset, Option<Bitset>)>> {
        let mut found = Bitset::new(self.rows());
        let is_supported = match values {
            FieldStructure::Terms(terms) => terms.add(test, self.rows, &mut found)?,
            FieldStructure::Integer(column) => {
                add_column(column, AcceptedValues::integers(test, &declared.kind), self.rows, &mut found)
            }
            FieldStructure::Float(column) => {
                add_column(column, AcceptedValues::float(test), self.rows, &mut found)
            }
            FieldStructure::Bool(column) => {
                add_column(column, AcceptedValues::booleans(test), self.rows, &mut found)
            }
            FieldStructure::Text => false,
            FieldStructure::Points(points) => match test {
                Predicate::Within(region) => {
                    let (sure, maybe) = points.within(region, self.rows);
                    return Ok(Some((sure, Some(maybe))));
                }
                _ => false,
            },
        };
        Ok(is_supported.then_some((found, None)))
    }

    /// Returns the rows that satisfy the leaf, ascending, if posting lists contain them and there are at most
    /// `max`.
    pub(super) fn matching_list(
        &self,
        leaf: &FieldCondition,
        max: usize,
    ) -> tantivy::Result<Option<Vec<u32>>> {
        match self.fields.get(&leaf.field) {
            Some((declared, FieldStructure::Terms(terms)))
                if leaf.kind.as_ref() == Some(&declared.kind)
                    && self.is_regular.contains(&declared.ordinal) =>
            {
                terms.matching_list(&leaf.test, max)
            }
            _ => Ok(None),
        }
    }

    /// Returns the unindexed rows of a field; `None` if it has none, as is usual.
    fn unindexed_rows_if_any(&self, declared: &DeclaredField) -> tantivy::Result<Option<Bitset>> {
        if self.is_regular.contains(&declared.ordinal) {
            return Ok(None);
        }
        self.rows_with(&self.unindexed, declared.ordinal).map(Some)
    }

    fn rows_with(&self, ordinals: &OrdinalField, ordinal: u64) -> tantivy::Result<Bitset> {
        let mut found = Bitset::new(self.rows());
        let term = Term::from_field_u64(ordinals.field, ordinal);
        add_term(&ordinals.terms, &term, &mut found)?;
        Ok(found)
    }

    fn rows(&self) -> usize {
        self.rows as usize
    }

    /// Leaves these rows undecided: all, if the field is not indexed; those with the field, if the index
    /// cannot evaluate the test; otherwise only unindexed rows and possible matches.
    pub(super) fn evaluate(&self, leaf: &FieldCondition) -> tantivy::Result<PartialMatch> {
        let Some((declared, values)) = self.fields.get(&leaf.field) else {
            return Ok(PartialMatch::undecided(self.rows()));
        };
        if leaf.test == Predicate::Exists {
            return Ok(PartialMatch::decided(self.rows_with(&self.exists, declared.ordinal)?));
        }
        if leaf.kind.as_ref() == Some(&declared.kind)
            && let Some((sure, possible)) = self.evaluate_regular(declared, values, &leaf.test)?
        {
            return Ok(match (self.unindexed_rows_if_any(declared)?, possible) {
                (None, None) => PartialMatch::decided(sure),
                (None, Some(possible)) => PartialMatch::with_undecided(sure, possible),
                (Some(mut maybe), possible) => {
                    maybe.or(possible.as_ref().unwrap_or(&sure));
                    PartialMatch::with_undecided(sure, maybe)
                }
            });
        }
        let with_field = self.rows_with(&self.exists, declared.ordinal)?;
        Ok(PartialMatch::with_undecided(Bitset::new(self.rows()), with_field))
    }

    pub(super) fn cost(&self, leaf: &FieldCondition) -> tantivy::Result<u64> {
        let rows = u64::from(self.rows);
        let Some((declared, structure)) = self.fields.get(&leaf.field) else { return Ok(u64::MAX) };
        if leaf.kind.as_ref() != Some(&declared.kind) {
            return Ok(u64::MAX);
        }
        Ok(match structure {
            FieldStructure::Terms(terms) => terms.cost(&leaf.test, self.rows)?,
            FieldStructure::Integer(column) => {
                column.as_ref().map_or(0, |column| u64::from(column.values.num_vals()) / 4)
            }
            FieldStructure::Float(column) => {
                column.as_ref().map_or(0, |column| u64::from(column.values.num_vals()) / 4)
            }
            FieldStructure::Bool(_) => rows / 4,
            FieldStructure::Points(_) => rows,
            FieldStructure::Text => rows * TERM_COST,
        })
    }

    pub(super) fn evaluate_among(
        &self,
        leaf: &FieldCondition,
        rows: &Bitset,
    ) -> tantivy::Result<Option<PartialMatch>> {
        let Some((declared, values)) = self.fields.get(&leaf.field) else { return Ok(None) };
        if leaf.kind.as_ref() != Some(&declared.kind) || leaf.test == Predicate::Exists {
            return Ok(None);
        }
        let found = match values {
            FieldStructure::Terms(terms) => terms.among(&leaf.test, rows)?,
            FieldStructure::Integer(column) => {
                column_among(column, AcceptedValues::integers(&leaf.test, &declared.kind), rows)
            }
            FieldStructure::Float(column) => column_among(column, AcceptedValues::float(&leaf.test), rows),
            FieldStructure::Bool(column) => column_among(column, AcceptedValues::booleans(&leaf.test), rows),
            FieldStructure::Text | FieldStructure::Points(_) => None,
        };
        let Some(sure) = found else { return Ok(None) };
        let Some(mut maybe) = self.unindexed_rows_if_any(declared)? else {
            return Ok(Some(PartialMatch::decided(sure)));
        };
        maybe.and(rows);
        maybe.or(&sure);
        Ok(Some(PartialMatch::with_undecided(sure, maybe)))
    }
}

fn add_column<T: Primitive>(
    column: &Option<Column<T>>,
    wanted: Option<AcceptedValues<T>>,
    rows: u32,
    found: &mut Bitset,
) -> bool {
    if let (Some(column), Some(wanted)) = (column, &wanted) {
        scan(column, wanted, rows, found);
    }
    wanted.is_some()
}

/// Returns those of `rows` with a value that passes; `None` if a column cannot evaluate the test.
fn column_among<T: Primitive>(
    column: &Option<Column<T>>,
    wanted: Option<AcceptedValues<T>>,
    rows: &Bitset,
) -> Option<Bitset> {
    let wanted = wanted?;
    let Some(column) = column else { return Some(Bitset::new(rows.len())) };
    let passing = rows.iter().filter(|row| has_value(column, *row, |value| wanted.accepts(value)));
    Some(Bitset::with_rows(rows.len(), passing))
}
