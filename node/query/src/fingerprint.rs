//! Compares and hashes searches, for caches of their results.

use std::hash::{Hash as _, Hasher as _};

use rustc_hash::FxHasher;

use super::{PartitionSearch, Statistics};

/// Two searches are equal if they return the same result for the same state.
impl PartialEq for PartitionSearch {
    fn eq(&self, other: &PartitionSearch) -> bool {
        let PartitionSearch {
            vector,
            query,
            sums_squares,
            filter,
            limit,
            ef,
            recall_goal,
            target_recall,
            oversampling,
            exact,
            max_distance,
            excluded,
            grouping,
            text,
            statistics,
            column,
            sample_seed,
            is_share,
            other_partitions,
            extra_effort,
        } = self;
        // The words of a query vector can contain any bits, also those of NaN.
        bytes(query) == bytes(&other.query)
            && *vector == other.vector
            && (*limit, *ef, *exact) == (other.limit, other.ef, other.exact)
            && *sums_squares == other.sums_squares
            && *recall_goal == other.recall_goal
            && *target_recall == other.target_recall
            && *oversampling == other.oversampling
            && *max_distance == other.max_distance
            && *filter == other.filter
            && *excluded == other.excluded
            && *grouping == other.grouping
            && (*is_share, *other_partitions, *extra_effort)
                == (other.is_share, other.other_partitions, other.extra_effort)
            && *text == other.text
            && *statistics == other.statistics
            && (column, sample_seed) == (&other.column, &other.sample_seed)
    }
}

impl PartitionSearch {
    /// Returns a hash of the search. Different searches can collide, so compare them after the lookup.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = FxHasher::default();
        hasher.write(bytes(&self.query));
        (&self.vector, self.limit, self.ef, self.exact, &self.excluded).hash(&mut hasher);
        (self.recall_goal, self.sample_seed, self.sums_squares, self.is_share).hash(&mut hasher);
        let numbers = [self.target_recall, self.oversampling, self.max_distance];
        numbers.map(|number| number.map(f32::to_bits)).hash(&mut hasher);
        self.filter.as_ref().map(|filter| filter.fingerprint()).hash(&mut hasher);
        if let Some(grouping) = &self.grouping {
            (grouping.size, &grouping.only).hash(&mut hasher);
        }
        if let Some(text) = &self.text {
            for (number, field) in text.fields.iter().enumerate() {
                (&field.name, field.totals.words, [field.weight, field.k1, field.b].map(f64::to_bits))
                    .hash(&mut hasher);
                text.words(number).for_each(|word| (&word.text, word.records).hash(&mut hasher));
            }
            (text.clauses.len(), text.matches_min, text.combination as u8).hash(&mut hasher);
        }
        if let Statistics::Local(filter) = &self.statistics {
            filter.as_ref().map(|filter| filter.fingerprint()).hash(&mut hasher);
        }
        hasher.finish()
    }
}

fn bytes(words: &[f32]) -> &[u8] {
    bytemuck::cast_slice(words)
}

#[cfg(test)]
mod tests {
    use flotilla_model::filter::{CompiledFilter, Filter};
    use flotilla_model::record::{Key, Value};
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    #[test]
    fn each_option_changes_the_fingerprint() {
        let filter = |value: i64| {
            let equal = Filter::Equal("a".into(), Value::from(value));
            Some(CompiledFilter::new(&equal, &CollectionSpec::default()).unwrap())
        };
        let search = PartitionSearch {
            vector: "v".into(),
            query: vec![1.0, f32::NAN],
            filter: filter(1),
            limit: 10,
            ..PartitionSearch::default()
        };
        assert_eq!(search, search.clone());
        assert_eq!(search.fingerprint(), search.clone().fingerprint());
        let others = [
            PartitionSearch { vector: "w".into(), ..search.clone() },
            PartitionSearch { query: vec![-1.0, f32::NAN], ..search.clone() },
            PartitionSearch { filter: filter(2), ..search.clone() },
            PartitionSearch { filter: None, ..search.clone() },
            PartitionSearch { statistics: Statistics::Local(filter(1)), ..search.clone() },
            PartitionSearch { limit: 11, ..search.clone() },
            PartitionSearch { ef: 11, ..search.clone() },
            PartitionSearch { recall_goal: crate::RecallGoal::Collection, ..search.clone() },
            PartitionSearch { target_recall: Some(0.9), ..search.clone() },
            PartitionSearch { oversampling: Some(0.9), ..search.clone() },
            PartitionSearch { sums_squares: true, ..search.clone() },
            PartitionSearch { exact: true, ..search.clone() },
            PartitionSearch { max_distance: Some(0.9), ..search.clone() },
            PartitionSearch { excluded: vec![Key::Number(1)], ..search.clone() },
        ];
        for other in others {
            assert_ne!(search, other);
            assert_ne!(search.fingerprint(), other.fingerprint(), "{other:?}");
        }
    }
}
