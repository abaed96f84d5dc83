//! Describes the matches of a full-text query by a filter, for totals, aggregations and orders by fields.

use std::collections::BTreeMap;

use flotilla_meter as meter;

use crate::charged_sort;
use crate::filter::Filter;
use crate::fulltext::inflections::language_filter;
use crate::fulltext::{Clause, FieldCombination, Role, TermQuery, Word, WordSet};

impl TermQuery {
    /// Returns the filter for exactly the records that have a score.
    pub fn to_filter(&self) -> Filter {
        let found = match self.combination {
            FieldCombination::Bm25f => self.with_words(),
            FieldCombination::BestField => {
                Filter::any((0..self.fields.len()).map(|field| self.in_field(field).with_words()).collect())
            }
        };
        Filter::all([found].into_iter().chain(self.exclusions()).collect())
    }

    /// Returns the filter for the records without an excluded word, if there is such a word.
    pub fn exclusions(&self) -> Option<Filter> {
        let excluded = self.each_of(Role::Excluded);
        (!excluded.is_empty()).then(|| Filter::Not(Box::new(Filter::any(excluded))))
    }

    fn with_words(&self) -> Filter {
        let mut conditions = self.each_of(Role::Required);
        match self.matches_min {
            0 if !conditions.is_empty() => {}
            0 => conditions
                .push(Filter::any([Role::Optional, Role::Bonus].map(|role| self.each_of(role)).concat())),
            count => conditions.push(Filter::AtLeast(count.into(), self.each_of(Role::Optional))),
        }
        Filter::all(conditions)
    }

    fn each_of(&self, role: Role) -> Vec<Filter> {
        self.clauses
            .iter()
            .filter(|clause| clause.role == role)
            .map(|clause| self.with_clause(clause))
            .collect()
    }

    fn with_clause(&self, clause: &Clause) -> Filter {
        let mut listed: BTreeMap<_, Vec<Word>> = BTreeMap::new();
        for pattern in clause.variants.iter().flat_map(|variant| &variant.patterns) {
            let start = pattern.start();
            for word in pattern.slots.last().into_iter().flatten() {
                meter::charge(50);
                // Without the counts, cached results remain useful after writes.
                let own = Word { records: 0, languages: 0, ..word.clone() };
                listed.entry((pattern.field, start.clone(), word.languages)).or_default().push(own);
            }
        }
        let with_words = |field: usize, set| Filter::Words(self.fields[field].name.clone(), Box::new(set));
        let listed = listed.into_iter().map(|((field, start, languages), mut words)| {
            charged_sort::unstable(&mut words, Word::cmp);
            let found = with_words(field, WordSet { start, words, ..WordSet::default() });
            if languages == 0 { found } else { Filter::All(vec![language_filter(languages), found]) }
        });
        let unscored = clause.unscored.iter().map(|(field, set)| with_words(*field, set.clone()));
        Filter::any(listed.chain(unscored).collect())
    }
}
