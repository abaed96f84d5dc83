//! Keeps the meaning of filters that version 0.1.0 wrote to a log.
//!
//! That version ignored words of more than 39 characters in `match` conditions. A replica can apply such a
//! command after an upgrade, or apply it again after a restart, and must change the same records as the
//! replicas that applied it before. So these words count only in commands with a newer version byte.

use flotilla_model::filter::Filter;
use flotilla_model::fulltext::without_long_words;

/// Returns whether a `match` condition contains a word that version 0.1.0 ignored.
pub(super) fn are_in(filter: &Filter) -> bool {
    remove_from(&mut filter.clone())
}

/// Removes the words that version 0.1.0 ignored. Returns whether the filter contained any.
pub(super) fn remove_from(filter: &mut Filter) -> bool {
    match filter {
        Filter::All(parts) | Filter::Any(parts) | Filter::AtLeast(_, parts) => {
            let mut is_changed = false;
            for part in parts {
                is_changed |= remove_from(part);
            }
            is_changed
        }
        Filter::Not(part) | Filter::Element { filter: part, .. } | Filter::ValueAt(_, part) => {
            remove_from(part)
        }
        Filter::Match { query, .. } => {
            let Some(shortened) = without_long_words(query) else { return false };
            *query = shortened;
            true
        }
        _ => false,
    }
}
