//! Walks the tree of a filter.

use std::collections::BTreeSet;

use flotilla_meter as meter;

use super::{Filter, Glob};
use crate::record::Key;

impl Filter {
    /// Returns the only part, or else [`Filter::All`].
    pub fn all(parts: Vec<Filter>) -> Filter {
        <[Filter; 1]>::try_from(parts).map_or_else(Filter::All, |[only]| only)
    }

    /// Returns the only part, or else [`Filter::Any`].
    pub fn any(parts: Vec<Filter>) -> Filter {
        <[Filter; 1]>::try_from(parts).map_or_else(Filter::Any, |[only]| only)
    }

    /// Returns the filter without those parts of its conjunction that test only this field.
    pub fn without_field(&self, field: &str) -> Filter {
        match self {
            Filter::All(parts) => Filter::All(parts.iter().map(|part| part.without_field(field)).collect()),
            _ if self.tests_only(field) => Filter::All(Vec::new()),
            _ => self.clone(),
        }
    }

    fn tests_only(&self, field: &str) -> bool {
        meter::charge(100);
        match self.parts() {
            [] => self.field() == Some(field),
            parts => parts.iter().all(|part| part.tests_only(field)),
        }
    }

    /// Adds the field and the regular expression of each condition that searches for a part of a text, unless
    /// it is negated.
    pub fn add_patterns(&self, patterns: &mut BTreeSet<(String, String)>) {
        meter::charge(50);
        let (field, pattern, flags) = match self {
            Filter::Regex(field, pattern) => return patterns.extend([(field.clone(), pattern.clone())]),
            Filter::Glob(field, pattern) => (field, pattern, ""),
            Filter::GlobIgnoringCase(field, pattern) => (field, pattern, "(?i)"),
            Filter::Not(_) => return,
            _ => return self.parts().iter().for_each(|part| part.add_patterns(patterns)),
        };
        let inner = Glob::new(pattern).ok().and_then(|glob| glob.inner_regex());
        patterns.extend(inner.map(|inner| (field.clone(), format!("{flags}{inner}"))));
    }

    /// Returns the conditions directly within this one.
    pub fn parts(&self) -> &[Filter] {
        match self {
            Filter::All(parts) | Filter::Any(parts) | Filter::AtLeast(_, parts) => parts,
            Filter::Not(part) | Filter::Element { filter: part, .. } | Filter::ValueAt(_, part) => {
                std::slice::from_ref(part)
            }
            _ => &[],
        }
    }

    /// Returns the number of levels between this condition and its parts. A selector and a single test within
    /// it are one condition, on one level.
    pub fn level_step(&self) -> usize {
        usize::from(!matches!(self, Filter::ValueAt(_, test) if test.parts().is_empty()))
    }

    /// Returns the dotted path that this condition names.
    pub fn field(&self) -> Option<&str> {
        match self {
            Filter::Equal(field, _)
            | Filter::In(field, _)
            | Filter::Except(field, _)
            | Filter::Range(field, _)
            | Filter::DatetimeRange(field, _)
            | Filter::Prefix(field, _)
            | Filter::Glob(field, _)
            | Filter::GlobIgnoringCase(field, _)
            | Filter::Regex(field, _)
            | Filter::Words(field, _)
            | Filter::Phrase(field, _)
            | Filter::WithinPolygon(field, _)
            | Filter::Exists(field)
            | Filter::HasNull(field)
            | Filter::Match { field, .. }
            | Filter::Within { field, .. }
            | Filter::WithinBox { field, .. }
            | Filter::ValueCount { field, .. }
            | Filter::Element { field, .. } => Some(field),
            Filter::All(_) | Filter::Any(_) | Filter::Not(_) | Filter::AtLeast(..) | Filter::ValueAt(..) => {
                None
            }
            Filter::Keys(_) | Filter::Slice(_) | Filter::HasVector(_) => None,
        }
    }

    /// Returns the first result of `find` for this condition or one within it.
    pub fn find_map<T>(&self, find: &impl Fn(&Filter) -> Option<T>) -> Option<T> {
        meter::charge(10);
        find(self).or_else(|| self.parts().iter().find_map(|part| part.find_map(find)))
    }

    /// Whether one of the listed keys is a UUID.
    pub fn has_uuid_key(&self) -> bool {
        match self {
            Filter::Keys(keys) => keys.iter().any(|key| {
                meter::charge(10);
                key.uuid().is_some()
            }),
            _ => self.parts().iter().any(Filter::has_uuid_key),
        }
    }

    /// Calls `visit` with each listed key. Conditions on elements cannot contain keys.
    pub fn visit_keys(&mut self, visit: &mut dyn FnMut(&mut Key)) {
        match self {
            Filter::Keys(keys) => keys.iter_mut().for_each(visit),
            Filter::All(parts) | Filter::Any(parts) | Filter::AtLeast(_, parts) => {
                parts.iter_mut().for_each(|part| part.visit_keys(visit));
            }
            Filter::Not(part) => part.visit_keys(visit),
            _ => {}
        }
    }
}
