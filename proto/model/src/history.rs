//! The names and the settings of a collection's past.
//!
//! | name | meaning |
//! |---|---|
//! | `docs@2026-12-31T12:00:00Z`, `docs@1798718400000` | the state of `docs` at this time |
//! | `docs@2026-12-31T12:00:00Z~3fa9c2d1` | the same for the collection with an id that ends so |
//! | `docs@before-import` | a named moment: a read-only branch, which lists omit |
//! | `docs@~1798718400000` | the collection that had the name until this time, and is kept for an undo |
//!
//! The last two are *hidden* collections of the placement map, so they are replicated and moved like others.

use std::time::Duration;

use crate::Violation;
use crate::ids::CollectionId;
use crate::schema::{CollectionSpec, HISTORY_ANNOTATION, datetime_text_micros};

/// Separates the name of a collection from a moment.
pub const MOMENT_SEPARATOR: char = '@';
const REMOVED_PREFIX: char = '~';
const HISTORY_SECONDS_DEFAULT: u64 = 3_600;
/// Precedes the names of the entries of the placement map that are removed with their collection.
pub const COLLECTION_ENTRY_PREFIX: &str = "collections/";
/// Cuts with this bit in their id last for milliseconds, and do not count against the limit for backups.
pub const BRIEF_CUT_BIT: u64 = 1 << 63;

/// Splits a name into that of the collection and the moment.
pub fn split_moment(name: &str) -> (&str, Option<&str>) {
    name.split_once(MOMENT_SEPARATOR).map_or((name, None), |(name, moment)| (name, Some(moment)))
}

/// Whether lists omit the collection.
pub fn is_hidden(name: &str) -> bool {
    name.contains(MOMENT_SEPARATOR)
}

/// Returns the name of a collection that loses `name` at this time.
pub fn removed_name(name: &str, time_ms: u64) -> String {
    format!("{name}{MOMENT_SEPARATOR}{REMOVED_PREFIX}{time_ms}")
}

/// Returns the time in a [`removed_name`], in milliseconds since 1970.
pub fn removed_at_ms(name: &str) -> Option<u64> {
    split_moment(name).1?.strip_prefix(REMOVED_PREFIX)?.parse().ok()
}

/// Whether a moment is the label of a named one.
pub fn is_label(moment: &str) -> bool {
    moment.starts_with(|first: char| first.is_ascii_alphabetic())
}

/// Formats a time that selects a moment of this collection, even if another one had its name then.
pub fn format_time_of(collection: CollectionId, time_ms: u64) -> String {
    format!("{}{REMOVED_PREFIX}{:08x}", format_time(time_ms), collection.as_u128() as u32)
}

/// Returns the end of the id in a result of [`format_time_of`].
pub fn id_suffix(moment: &str) -> Option<&str> {
    Some(moment.split_once(REMOVED_PREFIX)?.1)
}

/// Parses a time in RFC 3339, or milliseconds since 1970. Ignores an [`id_suffix`].
pub fn parse_time_ms(moment: &str) -> Result<u64, Violation> {
    let moment = moment.split(REMOVED_PREFIX).next().unwrap_or(moment);
    let from_text = || u64::try_from(datetime_text_micros(moment)? / 1_000).ok();
    moment.parse().ok().or_else(from_text).ok_or_else(|| {
        let reason =
            format!("`{moment:.100}` is no label, no time in RFC 3339 and no number of milliseconds");
        Violation::new("moment", reason)
    })
}

/// Formats milliseconds since 1970 in RFC 3339.
pub fn format_time(time_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(i64::try_from(time_ms).unwrap_or(i64::MAX));
    time.map_or_else(|_| time_ms.to_string(), |time| format!("{time:.3}"))
}

/// Returns the name of a collection's entry in the placement map.
pub fn entry_name(collection: CollectionId, kind: &str) -> String {
    format!("{COLLECTION_ENTRY_PREFIX}{collection}/{kind}")
}

/// Returns the name of the entry with the time since which an alias refers to a collection.
pub fn alias_entry(collection: CollectionId, alias: &str) -> String {
    entry_name(collection, &format!("aliases/{alias}"))
}

/// Identifies an encoded key among those that a branch has added.
pub fn key_hash(key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(key)
}

impl CollectionSpec {
    /// Returns how long the collection keeps its past. Zero turns the history off.
    pub fn history(&self) -> Duration {
        let seconds = self.annotations.get(HISTORY_ANNOTATION).and_then(|seconds| seconds.parse().ok());
        Duration::from_secs(seconds.unwrap_or(HISTORY_SECONDS_DEFAULT))
    }

    /// Sets the length of the history to that of another collection.
    pub fn copy_history_of(&mut self, other: &CollectionSpec) {
        match other.annotations.get(HISTORY_ANNOTATION) {
            Some(seconds) => self.annotations.insert(HISTORY_ANNOTATION.to_owned(), seconds.clone()),
            None => self.annotations.remove(HISTORY_ANNOTATION),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_time_selects_the_same_millisecond() {
        assert_eq!(format_time(1_798_718_400_007), "2026-12-31T12:00:00.007Z");
        assert_eq!(parse_time_ms("2026-12-31T12:00:00.007Z"), Ok(1_798_718_400_007));
        assert_eq!(parse_time_ms("1798718400007"), Ok(1_798_718_400_007));
        assert!(parse_time_ms("10m").is_err());
    }

    #[test]
    fn removed_names_are_no_labels() {
        let name = removed_name("acme/docs", 17);
        assert_eq!(removed_at_ms(&name), Some(17));
        assert!(!is_label(split_moment(&name).1.unwrap()));
        assert_eq!(removed_at_ms("docs@v17"), None);
    }
}
