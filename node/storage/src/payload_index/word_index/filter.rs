//! Evaluates conditions on texts with a word index.

use flotilla_index::Bitset;
use flotilla_index::postings::PostingList;
use flotilla_index::pruning::NO_ROW;
use flotilla_meter as meter;
use flotilla_model::filter::Predicate;
use flotilla_model::fulltext::{Analyzer, Word, WordSet, fold_part};

use super::WordIndex;
use super::pattern::PatternReader;
use super::sections::{FORMS, HIDDEN, SEVERAL};
use crate::Fault;
use crate::evaluate::PartialMatch;

impl WordIndex {
    /// Returns the rows with a text that passes; `None` if the index cannot evaluate the test.
    pub(crate) fn evaluate(
        &self,
        test: &Predicate,
        analyzer: &Analyzer,
    ) -> Result<Option<PartialMatch>, Fault> {
        Ok(match test {
            Predicate::Match { words, any } if *any || words.len() < 2 => {
                Some(PartialMatch::decided(self.with_any(words)?))
            }
            Predicate::Match { words, .. } => Some(self.with_all(words)?),
            Predicate::Phrase(words) => {
                let mut rows = self.no_rows();
                self.add_phrase(
                    &words.iter().map(|term| vec![Word::term(term)]).collect::<Vec<_>>(),
                    &mut rows,
                )?;
                Some(PartialMatch::decided(rows))
            }
            Predicate::Words(set) => Some(PartialMatch::decided(self.rows_with(set)?)),
            Predicate::Glob(glob) => self.with_parts(&[vec![glob.longest_literal()]], analyzer)?,
            Predicate::Regex(regex) => self.with_parts(regex.required_runs(), analyzer)?,
            Predicate::Prefix(prefix) => {
                let runs = prefix.split(|char: char| !char.is_alphanumeric());
                self.with_parts(
                    &[vec![runs.max_by_key(|run| run.len()).unwrap_or_default().into()]],
                    analyzer,
                )?
            }
            _ => None,
        })
    }

    fn no_rows(&self) -> Bitset {
        meter::charge(self.rows() as usize / 64);
        Bitset::new(self.rows() as usize)
    }

    fn marked_rows(&self, section: usize) -> Result<Bitset, Fault> {
        let mut rows = self.no_rows();
        add_rows(self.list(self.section(section)?)?, &mut rows);
        Ok(rows)
    }

    fn with_any(&self, terms: &[String]) -> Result<Bitset, Fault> {
        let mut rows = self.no_rows();
        for term in terms {
            if let Some(list) = self.postings(&Word::term(term))? {
                add_rows(list, &mut rows);
            }
        }
        Ok(rows)
    }

    /// All words must occur in the same text, so rows with several texts remain undecided.
    fn with_all(&self, terms: &[String]) -> Result<PartialMatch, Fault> {
        let mut rows = Bitset::full(self.rows() as usize);
        for term in terms.chunks(1) {
            rows.and(&self.with_any(term)?);
        }
        let mut sure = rows.clone();
        sure.and_not(&self.marked_rows(SEVERAL)?);
        Ok(PartialMatch::with_undecided(sure, rows))
    }

    /// Returns the rows with one of the words, including deleted rows.
    pub fn rows_with(&self, set: &WordSet) -> Result<Bitset, Fault> {
        let mut rows = self.no_rows();
        let mut last_words = Vec::new();
        let mut add = |word: &str, is_form: bool, list: PostingList<'_>| match set.start[..] {
            [] => add_rows(list, &mut rows),
            _ => last_words.push(Word { is_form, ..Word::term(word) }),
        };
        self.request(set.words.iter(), false)?;
        for word in &set.words {
            self.postings(word)?.into_iter().for_each(|list| add(&word.text, word.is_form, list));
        }
        for expansion in &set.expansions {
            self.expand(expansion, &mut |word, list| {
                if set.except.iter().all(|other| other != word) {
                    add(word, expansion.matches_forms(), list);
                }
            })?;
        }
        // Most alternatives are rare, so each phrase alone reads few positions.
        let mut slots: Vec<_> = set.start.iter().map(|term| vec![Word::term(term)]).collect();
        for word in last_words {
            slots.push(vec![word]);
            self.add_phrase(&slots, &mut rows)?;
            slots.pop();
        }
        Ok(rows)
    }

    fn add_phrase(&self, slots: &[Vec<Word>], found: &mut Bitset) -> Result<(), Fault> {
        PatternReader::new(self, slots)?.for_each_run(0..NO_ROW, |rows, counts| {
            rows.iter()
                .zip(counts)
                .filter(|(_, count)| **count > 0)
                .for_each(|(row, _)| _ = found.insert(*row));
        });
        Ok(())
    }

    /// Returns the rows that may contain one run of letters and digits from each list: see
    /// [`hides_parts`](flotilla_model::fulltext::hides_parts).
    fn with_parts(&self, lists: &[Vec<String>], analyzer: &Analyzer) -> Result<Option<PartialMatch>, Fault> {
        let mut common: Option<Bitset> = None;
        for runs in lists {
            let parts: Vec<String> = runs.iter().map(|run| fold_part(run, analyzer)).collect();
            if parts.iter().any(String::is_empty) {
                continue;
            }
            let mut rows = self.marked_rows(HIDDEN)?;
            let forms = self.dictionary(FORMS)?;
            for ordinal in parts.iter().flat_map(|part| forms.containing(part)) {
                add_rows(self.list_in(FORMS, forms.value(ordinal))?, &mut rows);
            }
            common.inspect(|common| rows.and(common));
            common = Some(rows);
        }
        Ok(common.map(|rows| PartialMatch::with_undecided(self.no_rows(), rows)))
    }
}

fn add_rows(list: PostingList<'_>, rows: &mut Bitset) {
    list.cursor().for_each_run(0..NO_ROW, |run, _| run.iter().for_each(|row| _ = rows.insert(*row)));
}
