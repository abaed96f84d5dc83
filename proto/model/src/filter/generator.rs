//! Random filters with every kind of condition, for the tests and fuzz targets of all crates.

use super::{Bounds, Filter, KeySlice, ValueSelector};
use crate::record::{Key, Value};

/// The number of variants of [`Filter`] that contain no other filter.
const LEAF_KINDS: usize = 19;

/// Returns the random arguments of conditions. A test chooses them so that they often match its records.
pub trait Vocabulary {
    /// Returns a number below `end`.
    fn below(&mut self, end: usize) -> usize;
    /// Returns the path of a field.
    fn path(&mut self) -> String;
    /// Returns a value to compare the field `path` with.
    fn value(&mut self, path: &str) -> Value;
    /// Returns the key of a record.
    fn key(&mut self) -> Key;
    /// Returns the start of a text.
    fn prefix(&mut self) -> String;
    /// Returns a [pattern](super::Glob).
    fn pattern(&mut self) -> String;
    /// Returns one or more words.
    fn words(&mut self) -> String;
    /// Returns the name of a vector.
    fn vector(&mut self) -> String;
    /// Whether the test can use this condition, which contains no other one. The generator replaces it
    /// otherwise.
    fn accepts(&self, condition: &Filter) -> bool;

    /// Returns the selector to put around the next condition, if any.
    fn selector(&mut self) -> Option<ValueSelector> {
        None
    }

    /// Returns a value to compare a datetime with.
    fn datetime(&mut self) -> Value {
        ["1970-01-01T00:00:00Z", "2026-03-01T00:30:00Z", "2026-03"][self.below(3)].into()
    }

    /// Returns a latitude and a longitude in degrees.
    fn point(&mut self) -> [f64; 2] {
        [self.below(181) as f64 - 90.0, self.below(361) as f64 - 180.0]
    }

    /// Returns a radius in metres.
    fn radius_m(&mut self) -> f64 {
        [0.0, 1.0, 111_195.1, 2e6, 1e7, 20_015_114.0, 3e7][self.below(7)]
    }
}

/// Returns a filter with at most `depth` levels above its conditions.
pub fn filter(vocabulary: &mut impl Vocabulary, depth: usize) -> Filter {
    FilterGenerator { vocabulary, path: None }.filter(depth)
}

struct FilterGenerator<'a, V> {
    vocabulary: &'a mut V,
    /// Within [`Filter::Element`]: the path of all conditions.
    path: Option<String>,
}

impl<V: Vocabulary> FilterGenerator<'_, V> {
    fn filter(&mut self, depth: usize) -> Filter {
        let Some(depth) = depth.checked_sub(1) else { return self.condition() };
        match self.vocabulary.below(10) {
            0 | 1 => Filter::All(self.list(0, |generator| generator.filter(depth))),
            2 => Filter::Any(self.list(0, |generator| generator.filter(depth))),
            3 => Filter::Not(Box::new(self.filter(depth))),
            4 => Filter::AtLeast(
                self.vocabulary.below(4) as u32,
                self.list(0, |generator| generator.filter(depth)),
            ),
            5 if self.path.is_none() => self.element(depth),
            _ => match self.vocabulary.selector() {
                Some(selector) => Filter::ValueAt(selector, Box::new(self.condition())),
                None => self.condition(),
            },
        }
    }

    fn element(&mut self, depth: usize) -> Filter {
        let path = self.vocabulary.path();
        let field = path.split('.').next().unwrap_or_default().to_owned();
        let index = self.vocabulary.below(4).checked_sub(2).map(|index| index as u32);
        let filter = FilterGenerator { vocabulary: self.vocabulary, path: Some(path) }.filter(depth);
        Filter::Element { field, index, filter: Box::new(filter) }
    }

    fn condition(&mut self) -> Filter {
        loop {
            let condition = self.any_condition();
            let fits = self.path.is_none()
                || !matches!(condition, Filter::Keys(_) | Filter::Slice(_) | Filter::HasVector(_));
            if fits && self.vocabulary.accepts(&condition) {
                return condition;
            }
        }
    }

    fn any_condition(&mut self) -> Filter {
        let field = self.path.clone().unwrap_or_else(|| self.vocabulary.path());
        // Comparisons occur twice as often as the other conditions.
        match self.vocabulary.below(LEAF_KINDS + 3) % LEAF_KINDS {
            0 => Filter::Equal(field.clone(), self.vocabulary.value(&field)),
            1 => Filter::In(field.clone(), self.list(0, |generator| generator.vocabulary.value(&field))),
            2 => Filter::Range(field.clone(), self.bounds(|vocabulary| vocabulary.value(&field))),
            3 => Filter::Except(field.clone(), self.list(0, |generator| generator.vocabulary.value(&field))),
            4 => Filter::DatetimeRange(field, self.bounds(V::datetime)),
            5 => Filter::Prefix(field, self.vocabulary.prefix()),
            6 => Filter::Glob(field, self.vocabulary.pattern()),
            7 => Filter::Match { field, query: self.vocabulary.words(), any: self.vocabulary.below(2) == 0 },
            8 => Filter::Phrase(field, self.vocabulary.words()),
            9 => Filter::Exists(field),
            10 => Filter::HasNull(field),
            11 => {
                let min = self.vocabulary.below(3) as u64;
                let max = self.vocabulary.below(3).checked_sub(1).map(|more| min + more as u64);
                Filter::ValueCount { field, min, max }
            }
            12 => {
                let [lat, lon] = self.vocabulary.point();
                Filter::Within { field, lat, lon, radius_m: self.vocabulary.radius_m() }
            }
            13 => {
                let [one, left] = self.vocabulary.point();
                let [other, right] = self.vocabulary.point();
                Filter::WithinBox { field, top: one.max(other), left, bottom: one.min(other), right }
            }
            14 => {
                let rings = (0..=self.vocabulary.below(2))
                    .map(|_| self.list(3, |generator| generator.vocabulary.point()));
                Filter::WithinPolygon(field, rings.collect())
            }
            15 => Filter::Keys(self.list(0, |generator| generator.vocabulary.key())),
            16 => match self.vocabulary.pattern() {
                pattern if pattern.len() % 2 == 0 => {
                    let letters = pattern.replace(|char: char| !char.is_alphanumeric(), ".?");
                    Filter::Regex(field, format!("(?i){letters}"))
                }
                pattern => Filter::GlobIgnoringCase(field, pattern.to_ascii_uppercase()),
            },
            17 => Filter::Slice(KeySlice { index: self.vocabulary.below(3) as u32, total: 3 }),
            _ => Filter::HasVector(self.vocabulary.vector()),
        }
    }

    /// Returns `min` to `min + 3` items.
    fn list<T>(&mut self, min: usize, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..min + self.vocabulary.below(4)).map(|_| item(self)).collect()
    }

    /// Returns one or two bounds.
    fn bounds(&mut self, mut value: impl FnMut(&mut V) -> Value) -> Bounds {
        let mut bounds = Bounds::default();
        let kinds = self.vocabulary.below(8);
        match kinds % 3 {
            0 => bounds.gt = Some(value(self.vocabulary)),
            1 => bounds.gte = Some(value(self.vocabulary)),
            _ => {}
        }
        match kinds / 3 {
            0 => bounds.lt = Some(value(self.vocabulary)),
            1 => bounds.lte = Some(value(self.vocabulary)),
            _ => {}
        }
        bounds
    }
}
