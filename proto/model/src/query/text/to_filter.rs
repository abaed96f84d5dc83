//! Describes the matches of a full-text query by a filter, so that totals and aggregations need no list of
//! all hits.

use super::TextQuery;
use crate::filter::Filter;
use crate::fulltext::{FieldCombination, MatchMode, Role, query_words};
use crate::limits::{SMALL_FILTER_NODES_MAX, TEXT_QUERY_BYTES_MAX, TEXT_WORD_BYTES_MAX};

/// Maximum number of conditions. The other filters of the query need the rest.
const CONDITIONS_MAX: usize = SMALL_FILTER_NODES_MAX / 2;
/// Number of words that always fit into one condition.
const CONDITION_WORDS_MAX: usize = TEXT_QUERY_BYTES_MAX / (TEXT_WORD_BYTES_MAX + 1);

impl TextQuery {
    /// Returns a filter for the same records, if there is one. No filter matches by prefix or by edit
    /// distance.
    pub fn to_filter(&self) -> Option<Filter> {
        if self.has_expansions() {
            return None;
        }
        let filter = match self.terms.combination {
            FieldCombination::Bm25f => self.filter_in(None)?,
            FieldCombination::BestField => {
                let filters = (0..self.terms.fields.len()).map(|field| self.filter_in(Some(field)));
                joined(filters.collect::<Option<_>>()?, Filter::Any)
            }
        };
        (condition_count(&filter) <= CONDITIONS_MAX).then_some(filter)
    }

    /// Returns a filter that each match passes, by the required words without expansions. Returns `None` if
    /// there are none.
    pub fn filter_of_complete_words(&self) -> Option<Filter> {
        let complete =
            self.clauses(Role::Required).filter(|clause| self.sources[*clause].expansions.is_empty());
        let mut conditions: Vec<_> = complete.filter_map(|clause| self.any_of([clause], None)).collect();
        conditions.extend(self.start_of_only_phrase());
        let filter = Some(conditions).filter(|conditions| !conditions.is_empty()).map(Filter::All);
        filter.filter(|filter| condition_count(filter) <= CONDITIONS_MAX)
    }

    /// If the query is one phrase, returns the filter for its words before the last space.
    fn start_of_only_phrase(&self) -> Option<Filter> {
        let ([clause], [source]) = (&self.terms.clauses[..], &self.sources[..]) else { return None };
        let starts =
            clause.variants[0].patterns.iter().zip(&source.spellings[0]).map(|(pattern, spelling)| {
                let field = &self.terms.fields[pattern.field];
                let (start, _) = spelling.rsplit_once(char::is_whitespace)?;
                query_words("", start, &field.analyzer, MatchMode::Phrase, true).ok()?;
                Some(Filter::Phrase(field.name.clone(), start.to_owned()))
            });
        starts.collect::<Option<_>>().map(Filter::Any)
    }

    /// Returns the filter for the query in one field, or in all together.
    fn filter_in(&self, field: Option<usize>) -> Option<Filter> {
        let mut conditions = self.each_of(Role::Required, field)?;
        match self.terms.matches_min {
            0 if !conditions.is_empty() => {}
            0 => conditions
                .push(self.any_of(self.clauses(Role::Optional).chain(self.clauses(Role::Bonus)), field)?),
            count => conditions.push(Filter::AtLeast(count.into(), self.each_of(Role::Optional, field)?)),
        }
        conditions.extend(
            self.each_of(Role::Excluded, None)?.into_iter().map(|filter| Filter::Not(Box::new(filter))),
        );
        Some(joined(conditions, Filter::All))
    }

    fn clauses(&self, role: Role) -> impl Iterator<Item = usize> {
        (0..self.sources.len()).filter(move |clause| self.terms.clauses[*clause].role == role)
    }

    fn each_of(&self, role: Role, field: Option<usize>) -> Option<Vec<Filter>> {
        self.clauses(role).map(|clause| self.any_of([clause], field)).collect()
    }

    /// Returns the filter for records with at least one of the clauses.
    fn any_of(&self, clauses: impl IntoIterator<Item = usize>, only_field: Option<usize>) -> Option<Filter> {
        let mut conditions = Vec::new();
        let mut field_words = vec![Vec::new(); self.terms.fields.len()];
        for position in clauses {
            let clause = &self.terms.clauses[position];
            let patterns = clause.variants.iter().flat_map(|variant| &variant.patterns);
            for (pattern, spelling) in patterns.zip(self.sources[position].spellings.iter().flatten()) {
                if !clause.names_field && only_field.is_some_and(|field| field != pattern.field) {
                    continue;
                }
                let field = &self.terms.fields[pattern.field];
                let match_mode = if pattern.slots.len() == 1 { MatchMode::All } else { MatchMode::Phrase };
                // A filter analyzes its text again, and a word can have other terms without its neighbors.
                let terms = query_words("", spelling, &field.analyzer, match_mode, true).ok()?;
                if !terms.iter().eq(pattern.slots.iter().flatten().map(|word| &word.text)) {
                    return None;
                }
                if match_mode == MatchMode::Phrase {
                    conditions.push(Filter::Phrase(field.name.clone(), spelling.clone()));
                } else {
                    field_words[pattern.field].push(spelling.as_str());
                }
            }
        }
        for (field, words) in self.terms.fields.iter().zip(field_words) {
            let queries = words.chunks(CONDITION_WORDS_MAX).map(|words| words.join(" "));
            conditions.extend(queries.map(|query| Filter::Match {
                field: field.name.clone(),
                query,
                any: true,
            }));
        }
        Some(joined(conditions, Filter::Any))
    }
}

fn joined(mut filters: Vec<Filter>, combine: fn(Vec<Filter>) -> Filter) -> Filter {
    if filters.len() == 1 { filters.remove(0) } else { combine(filters) }
}

fn condition_count(filter: &Filter) -> usize {
    1 + filter.parts().iter().map(condition_count).sum::<usize>()
}
