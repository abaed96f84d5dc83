//! Keeps the meaning of filters that version 0.1.0 wrote to a log.
//!
//! That version ignored words of more than 39 characters in `match` conditions. A replica can apply such a
//! command after an upgrade, or apply it again after a restart, and must change the same records as the
//! replicas that applied it before. So these words count only in commands with a newer version byte.

use flotilla_model::filter::Filter;
use flotilla_model::fulltext::without_long_words;

/// Removes the words that version 0.1.0 ignored.
pub(super) fn remove_from(filter: &mut Filter) {
    match filter {
        Filter::All(parts) | Filter::Any(parts) | Filter::AtLeast(_, parts) => {
            parts.iter_mut().for_each(remove_from)
        }
        Filter::Not(part) | Filter::Element { filter: part, .. } | Filter::ValueAt(_, part) => {
            remove_from(part)
        }
        Filter::Match { query, .. } => {
            if let Some(shortened) = without_long_words(query) {
                *query = shortened;
            }
        }
        _ => {}
    }
}
