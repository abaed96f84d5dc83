//! Hashes of compiled filters, for lookups in caches, and their sizes, for estimates of their cost.

use std::hash::{DefaultHasher, Hash as _, Hasher};

use flotilla_meter as meter;

use super::{CompiledFilter, Predicate, Scalar, StructureTest};

impl Scalar {
    fn hash_into(&self, hasher: &mut impl Hasher) {
        meter::charge(20);
        match self {
            Scalar::Bool(boolean) => boolean.hash(hasher),
            Scalar::Int(int) => int.hash(hasher),
            Scalar::Time(micros) => micros.hash(hasher),
            // 0.0 and -0.0 are equal, so they need the same hash.
            Scalar::Float(float) => (float + 0.0).to_bits().hash(hasher),
            Scalar::Text(text) => {
                meter::charge(text.len() / 2);
                text.hash(hasher)
            }
        }
    }
}

impl Predicate {
    fn hash_into(&self, hasher: &mut impl Hasher) {
        std::mem::discriminant(self).hash(hasher);
        match self {
            Predicate::In(scalars) => scalars.iter().for_each(|scalar| scalar.hash_into(hasher)),
            Predicate::Range { from, to } => {
                for (bound, is_inclusive) in [from, to].into_iter().flatten() {
                    bound.hash_into(hasher);
                    is_inclusive.hash(hasher);
                }
            }
            Predicate::Prefix(prefix) => prefix.hash(hasher),
            Predicate::Match { words, any } => (words, any).hash(hasher),
            Predicate::Phrase(words) => words.hash(hasher),
            Predicate::Words(set) => set.words.first().map(|word| &word.text).hash(hasher),
            Predicate::ByTime(test) => test.hash_into(hasher),
            // A comparison of the filters distinguishes these.
            Predicate::Glob(_)
            | Predicate::Regex(_)
            | Predicate::Exists
            | Predicate::OtherGroup(_)
            | Predicate::Within(_)
            | Predicate::NoneOf(_) => {}
        }
    }
}

impl CompiledFilter {
    /// Returns the number of single conditions. A condition on the elements of a list counts with its inner
    /// ones.
    pub fn condition_count(&self) -> usize {
        match self {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.iter().map(CompiledFilter::condition_count).sum()
            }
            CompiledFilter::Not(part) => part.condition_count(),
            CompiledFilter::Structure(condition) => match &condition.test {
                StructureTest::Element(_, inner) => 1 + inner.condition_count(),
                StructureTest::ValueAt(_, inner) => inner.condition_count().max(1),
                StructureTest::HasNull | StructureTest::Count(_) => 1,
            },
            CompiledFilter::Leaf(_)
            | CompiledFilter::Keys(_)
            | CompiledFilter::Slice(_)
            | CompiledFilter::HasVector(_) => 1,
        }
    }

    /// Returns the approximate memory of a compiled condition without its values, in multiples of a simple
    /// one.
    pub(super) fn weight(&self) -> usize {
        /// Number of words, or of steps of a path, that take the memory of a simple condition.
        const TEXTS_PER_CONDITION: usize = 8;
        match self {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) => {
                parts.iter().map(CompiledFilter::weight).sum()
            }
            CompiledFilter::Not(part) => part.weight(),
            CompiledFilter::Leaf(leaf) => {
                let words = match &leaf.test {
                    Predicate::Match { words, .. } | Predicate::Phrase(words) => words.len(),
                    _ => 0,
                };
                1 + (leaf.path.len() + words) / TEXTS_PER_CONDITION
            }
            CompiledFilter::Structure(condition) => 1 + condition.path.len() / TEXTS_PER_CONDITION,
            _ => 1,
        }
    }

    /// Returns a hash of the filter. Equal filters have equal hashes. Different filters can collide, so
    /// compare them after the lookup.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash_into(&mut hasher);
        hasher.finish()
    }

    fn hash_into(&self, hasher: &mut impl Hasher) {
        meter::charge(100);
        std::mem::discriminant(self).hash(hasher);
        match self {
            CompiledFilter::All(parts) | CompiledFilter::Any(parts) | CompiledFilter::AtLeast(_, parts) => {
                parts.len().hash(hasher);
                parts.iter().for_each(|part| part.hash_into(hasher));
            }
            CompiledFilter::Not(part) => part.hash_into(hasher),
            CompiledFilter::Leaf(leaf) => {
                leaf.field.hash(hasher);
                leaf.test.hash_into(hasher);
            }
            CompiledFilter::Keys(keys) => keys.len().hash(hasher),
            CompiledFilter::Structure(condition) => {
                condition.field.hash(hasher);
                if let StructureTest::Element(_, inner) | StructureTest::ValueAt(_, inner) = &condition.test {
                    inner.hash_into(hasher);
                }
            }
            CompiledFilter::HasVector(column) => column.hash(hasher),
            CompiledFilter::Slice(slice) => slice.hash(hasher),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::Filter;
    use crate::record::Value;
    use crate::schema::CollectionSpec;

    #[test]
    fn fingerprints_identify_equal_filters() {
        let compiled = |filter: &Filter| CompiledFilter::new(filter, &CollectionSpec::default()).unwrap();
        let equal = |field: &str, value: Value| Filter::Equal(field.into(), value);
        let zeros = [0.0, -0.0].map(|zero| compiled(&equal("a", Value::from(zero))));
        assert!(zeros[0] == zeros[1] && zeros[0].fingerprint() == zeros[1].fingerprint());
        let others = [
            equal("a", Value::from(1_i64)),
            equal("b", Value::from(1_i64)),
            equal("a", Value::from(2_i64)),
            equal("a", Value::from("1")),
            Filter::Not(Box::new(equal("a", Value::from(1_i64)))),
            Filter::All(vec![equal("a", Value::from(1_i64)), equal("b", Value::from(1_i64))]),
            Filter::Any(vec![equal("a", Value::from(1_i64)), equal("b", Value::from(1_i64))]),
        ];
        let fingerprints: std::collections::BTreeSet<u64> =
            others.iter().map(|filter| compiled(filter).fingerprint()).collect();
        assert_eq!(fingerprints.len(), others.len());
    }
}
