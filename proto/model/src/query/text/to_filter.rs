//! Describes the matches of a full-text query by a filter, for totals, aggregations and orders by fields.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_meter as meter;

use crate::charged_sort;
use crate::filter::{CompiledFilter, Filter};
use crate::fulltext::inflections::{LANGUAGE_FIELD, OTHER_RECORDS};
use crate::fulltext::{Clause, FieldCombination, Role, TermQuery, Word, WordSet};
use crate::language::Language;
use crate::record::Value;
use crate::schema::{CollectionSpec, FieldType};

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

/// Returns the filter for the records with one of a set of languages.
fn language_filter(set: u32) -> Filter {
    let has_others = set & OTHER_RECORDS != 0;
    let listed =
        Language::ALL.into_iter().filter(|language| (set >> *language as u32 & 1 == 1) != has_others);
    let filter =
        Filter::In(LANGUAGE_FIELD.to_owned(), listed.map(|language| Value::from(language.name())).collect());
    if has_others { Filter::Not(Box::new(filter)) } else { filter }
}

impl TermQuery {
    /// Divides the records into groups in which the same words count, and returns the query for each. Returns
    /// none if all words count in all records.
    pub fn by_language(&self) -> Vec<(CompiledFilter, TermQuery)> {
        let words = self.patterns().flat_map(|pattern| &pattern.slots).flatten();
        let sets = BTreeSet::from_iter(words.map(|word| word.languages).filter(|set| *set != 0));
        if sets.is_empty() {
            return Vec::new();
        }
        let mut groups = vec![OTHER_RECORDS | ((1 << Language::ALL.len()) - 1)];
        for set in sets {
            groups = groups
                .iter()
                .flat_map(|group| [group & set, group & !set])
                .filter(|group| *group != 0)
                .collect();
        }
        let fields = [(LANGUAGE_FIELD.to_owned(), FieldType::Keyword)].into();
        let spec = CollectionSpec { fields, ..CollectionSpec::default() };
        let queries = groups.into_iter().filter_map(|group| {
            let mut query = self.clone();
            let variants = query.clauses.iter_mut().flat_map(|clause| &mut clause.variants);
            for slot in
                variants.flat_map(|variant| &mut variant.patterns).flat_map(|pattern| &mut pattern.slots)
            {
                slot.retain(|word| word.languages == 0 || word.languages & group != 0);
            }
            Some((CompiledFilter::new(&language_filter(group), &spec).ok()?, query))
        });
        queries.collect()
    }
}
