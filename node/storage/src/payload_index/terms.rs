//! The terms of a keyword field: a posting list for each term, and a column with each row's terms.
//!
//! Both sort terms by their bytes, so a prefix or a range is a range of ordinals. If the range contains many
//! terms, one pass over the column finds their rows; if it contains few, their posting lists do. If few rows
//! are undecided, each is looked up in the column.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::filter::{Predicate, Scalar};
use flotilla_model::group::GroupKey;
use flotilla_model::limits::GROUP_BYTES_MAX;
use tantivy::columnar::StrColumn;
use tantivy::index::InvertedIndexReader;
use tantivy::schema::Field;
use tantivy::{SegmentReader, Term};

use super::fields::DeclaredField;
use super::numbers::{AcceptedValues, has_value, scan};
use super::postings::{Postings, TERM_COST, add_term};

/// Maximum number of terms in a range for which posting lists are used; for more, the column is scanned.
const LISTS_MAX: u64 = 64;
/// Maximum number of values of an `in` condition that are looked up by ordinal.
const VALUES_MAX: usize = 64;

/// The terms of a keyword field; see the module.
pub(super) struct KeywordTerms {
    field: Field,
    postings: Arc<InvertedIndexReader>,
    /// `None` if no row has a term.
    column: Option<StrColumn>,
}

impl KeywordTerms {
    pub(super) fn open(reader: &SegmentReader, declared: &DeclaredField) -> tantivy::Result<KeywordTerms> {
        let postings = reader.inverted_index(declared.field)?;
        let column = reader.fast_fields().str(&declared.name)?;
        Ok(KeywordTerms { field: declared.field, postings, column })
    }

    pub(super) fn postings(&self) -> &InvertedIndexReader {
        &self.postings
    }

    /// Estimates the number of rows in which the test may hold.
    pub(super) fn cost(&self, test: &Predicate, rows: u32) -> tantivy::Result<u64> {
        Ok(match test {
            Predicate::In(wanted) if wanted.len() <= VALUES_MAX => {
                let mut found = 0;
                for text in texts(wanted) {
                    let term = Term::from_field_text(self.field, text);
                    found += u64::from(self.postings.get_term_info(&term)?.map_or(0, |info| info.doc_freq));
                }
                found
            }
            Predicate::Prefix(_) | Predicate::Range { .. } => u64::from(rows) / 2,
            _ => u64::from(rows) * TERM_COST,
        })
    }

    /// Returns the rows that contain one of the wanted terms, ascending, if there are at most `max`.
    pub(super) fn matching_list(&self, test: &Predicate, max: usize) -> tantivy::Result<Option<Vec<u32>>> {
        let Predicate::In(wanted) = test else { return Ok(None) };
        if wanted.len() > VALUES_MAX {
            return Ok(None);
        }
        let mut rows = Vec::new();
        let mut postings = Postings::new(&self.postings);
        for text in texts(wanted) {
            let term = Term::from_field_text(self.field, text);
            let Some(info) = self.postings.get_term_info(&term)? else { continue };
            if rows.len() + info.doc_freq as usize > max {
                return Ok(None);
            }
            postings.for_each(&info, |row| rows.push(row))?;
        }
        if wanted.len() > 1 {
            // A row may contain several of the terms.
            metered::merge_runs(&mut rows);
        }
        Ok(Some(rows))
    }

    /// Returns those of `rows` with a term that passes; `None` if the test cannot be evaluated row by row.
    pub(super) fn among(&self, test: &Predicate, rows: &Bitset) -> tantivy::Result<Option<Bitset>> {
        let Some(column) = &self.column else { return Ok(None) };
        match test {
            Predicate::In(wanted) if wanted.len() <= VALUES_MAX => {
                let mut found = Vec::with_capacity(wanted.len());
                for text in texts(wanted) {
                    found.extend(column.dictionary().term_ord(text)?);
                }
                Ok(Some(rows_with(column, rows, |ordinal| found.contains(&ordinal))))
            }
            Predicate::Prefix(_) | Predicate::Range { .. } => {
                let range = term_range(column, test)?;
                Ok(range.map(|range| rows_with(column, rows, |ordinal| range.contains(&ordinal))))
            }
            _ => Ok(None),
        }
    }

    /// Adds the rows with a term that passes. Returns false if terms cannot evaluate the test.
    pub(super) fn add(&self, test: &Predicate, rows: u32, found: &mut Bitset) -> tantivy::Result<bool> {
        if let (Predicate::Prefix(_) | Predicate::Range { .. }, Some(column)) = (test, &self.column)
            && let Some(range) = term_range(column, test)?
            && range.end.saturating_sub(range.start) > LISTS_MAX
        {
            scan(column.ords(), &AcceptedValues::Range(range.start..=range.end - 1), rows, found);
            return Ok(true);
        }
        let mut postings = Postings::new(&self.postings);
        match test {
            Predicate::In(wanted) => {
                for text in texts(wanted) {
                    add_term(&self.postings, &Term::from_field_text(self.field, text), found)?;
                }
            }
            Predicate::Prefix(prefix) => {
                let mut stream = self.postings.terms().range().ge(prefix).into_stream()?;
                while let Some((term, info)) = stream.next()
                    && term.starts_with(prefix.as_bytes())
                {
                    postings.add(info, found)?;
                }
            }
            Predicate::Glob(_)
            | Predicate::Regex(_)
            | Predicate::Words(_)
            | Predicate::Match { .. }
            | Predicate::Phrase(_) => {
                // The fixed start of a pattern limits the terms to test.
                let prefix =
                    if let Predicate::Glob(glob) = test { glob.literal_prefix() } else { String::new() };
                let mut stream = self.postings.terms().range().ge(&prefix).into_stream()?;
                while let Some((term, info)) = stream.next()
                    && term.starts_with(prefix.as_bytes())
                {
                    meter::charge(50 + term.len());
                    match std::str::from_utf8(term) {
                        Ok(text) if test.matches_text(text, None) => postings.add(info, found)?,
                        Ok(_) => {}
                        Err(_) => return Ok(false),
                    }
                }
            }
            Predicate::Range { from, to } => {
                let mut range = self.postings.terms().range();
                for (bound, is_lower) in [(from, true), (to, false)] {
                    range = match (bound, is_lower) {
                        (None, _) => range,
                        (Some((Scalar::Text(text), true)), true) => range.ge(text),
                        (Some((Scalar::Text(text), false)), true) => range.gt(text),
                        (Some((Scalar::Text(text), true)), false) => range.le(text),
                        (Some((Scalar::Text(text), false)), false) => range.lt(text),
                        (Some(_), _) => return Ok(true),
                    };
                }
                let mut stream = range.into_stream()?;
                while let Some((_, info)) = stream.next() {
                    postings.add(info, found)?;
                }
            }
            Predicate::OtherGroup(groups) => {
                let mut stream = self.postings.terms().stream()?;
                let groups: BTreeSet<&[u8]> = groups
                    .iter()
                    .filter_map(|key| match key {
                        GroupKey::Text(text) => Some(text.as_bytes()),
                        _ => None,
                    })
                    .collect();
                while let Some((term, info)) = stream.next() {
                    meter::charge(100);
                    if term.len() <= GROUP_BYTES_MAX && !groups.contains(term) {
                        postings.add(info, found)?;
                    }
                }
            }
            Predicate::Exists | Predicate::NoneOf(_) | Predicate::ByTime(_) | Predicate::Within(_) => {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn texts(values: &[Scalar]) -> impl Iterator<Item = &str> {
    // The callers look up each text in a dictionary.
    metered::each(1_000, values)
        .filter_map(|value| if let Scalar::Text(text) = value { Some(&**text) } else { None })
}

/// Returns the rows among `rows` with a term whose ordinal passes.
fn rows_with(column: &StrColumn, rows: &Bitset, passes: impl Fn(u64) -> bool) -> Bitset {
    let ordinals = column.ords();
    Bitset::with_rows(rows.len(), rows.iter().filter(|row| has_value(ordinals, *row, &passes)))
}

/// Returns the ordinals of the terms that pass a prefix or a range; `None` if a bound is not text.
fn term_range(column: &StrColumn, test: &Predicate) -> tantivy::Result<Option<Range<u64>>> {
    match test {
        Predicate::Prefix(prefix) => {
            // No text contains the byte 0xff, so this is above all terms with the prefix.
            let end = [prefix.as_bytes(), &[0xff]].concat();
            ordinals(column, Bound::Included(prefix.as_bytes()), Bound::Excluded(&end)).map(Some)
        }
        Predicate::Range { from, to } => {
            let (Some(from), Some(to)) = (text_bound(from), text_bound(to)) else { return Ok(None) };
            ordinals(column, from, to).map(Some)
        }
        _ => Ok(None),
    }
}

/// Returns `None` if the bound is not a text.
fn text_bound(bound: &Option<(Scalar, bool)>) -> Option<Bound<&[u8]>> {
    match bound {
        None => Some(Bound::Unbounded),
        Some((Scalar::Text(text), true)) => Some(Bound::Included(text.as_bytes())),
        Some((Scalar::Text(text), false)) => Some(Bound::Excluded(text.as_bytes())),
        Some(_) => None,
    }
}

fn ordinals(column: &StrColumn, lower: Bound<&[u8]>, upper: Bound<&[u8]>) -> tantivy::Result<Range<u64>> {
    let terms = column.num_terms() as u64;
    // Each bound needs its own request, because the dictionary replaces a missing bound by the next term.
    let from = match lower {
        Bound::Included(key) => first_from(column, key)?,
        Bound::Excluded(key) => first_after(column, key)?,
        Bound::Unbounded => 0,
    };
    let to = match upper {
        Bound::Included(key) => first_after(column, key)?,
        Bound::Excluded(key) => first_from(column, key)?,
        Bound::Unbounded => terms,
    };
    Ok(from.min(terms)..to.min(terms).max(from.min(terms)))
}

/// Returns the ordinal of the first term that is not below `key`.
fn first_from(column: &StrColumn, key: &[u8]) -> tantivy::Result<u64> {
    meter::charge(5_000);
    if let Some(ordinal) = column.dictionary().term_ord(key)? {
        return Ok(ordinal);
    }
    let (next, _) = column.dictionary().term_bounds_to_ord(Bound::Included(key), Bound::Unbounded)?;
    Ok(match next {
        Bound::Included(next) => next,
        Bound::Excluded(last) => last.saturating_add(1),
        Bound::Unbounded => column.num_terms() as u64,
    })
}

fn first_after(column: &StrColumn, key: &[u8]) -> tantivy::Result<u64> {
    let exists = column.dictionary().term_ord(key)?.is_some();
    Ok(first_from(column, key)? + u64::from(exists))
}
