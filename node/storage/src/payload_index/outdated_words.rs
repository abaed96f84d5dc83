//! Finds the rows of a text field for which an index of version 0.1.0 may lack words.
//!
//! That version did not index words of more than 39 characters, and marked their rows as `hidden` ([`super::fields`]). Newer
//! versions add a second term to each hidden row. So a hidden row without this term is *outdated*: filters and searches read its
//! payload, until the background work has rewritten the segment. The terms belong to rows, so they remain valid if a node of
//! either version merges indexes.

use std::collections::BTreeMap;

use flotilla_index::Bitset;
use tantivy::{Index, SegmentReader, Term};

use super::fields::IndexLayout;
use super::postings::add_term;

/// Returns the second term of the hidden rows of the field with this ordinal.
pub(super) fn current_term(ordinal: u64) -> u64 {
    ordinal | 1 << 32
}

/// Returns the outdated rows of each field that has any, by dotted path.
pub(super) fn rows_by_field(
    reader: &SegmentReader,
    layout: &IndexLayout,
) -> tantivy::Result<BTreeMap<String, Bitset>> {
    let hidden = reader.inverted_index(layout.hidden)?;
    let mut by_field = BTreeMap::new();
    for (path, declared) in layout.declared.iter().filter(|(_, declared)| declared.kind.is_text()) {
        let all_term = Term::from_field_u64(layout.hidden, declared.ordinal);
        let current_term = Term::from_field_u64(layout.hidden, current_term(declared.ordinal));
        if hidden.doc_freq(&all_term)? == hidden.doc_freq(&current_term)? {
            continue;
        }
        let mut rows = Bitset::new(reader.max_doc() as usize);
        let mut current_rows = rows.clone();
        add_term(&hidden, &all_term, &mut rows)?;
        add_term(&hidden, &current_term, &mut current_rows)?;
        rows.and_not(&current_rows);
        by_field.insert(path.clone(), rows);
    }
    Ok(by_field)
}

/// Returns whether an index with this layout has outdated rows.
pub(super) fn are_in(index: &Index, layout: &IndexLayout) -> tantivy::Result<bool> {
    for segment in index.searchable_segments()? {
        if !rows_by_field(&SegmentReader::open(&segment)?, layout)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
