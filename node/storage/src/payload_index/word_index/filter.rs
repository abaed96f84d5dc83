//! Evaluates conditions on texts with a word index.

use flotilla_index::postings::PostingList;
use flotilla_index::pruning::NO_ROW;
use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;
use flotilla_model::filter::Predicate;
use flotilla_model::fulltext::{Analyzer, Word, fold_part};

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
            Predicate::Phrase(words) => Some(PartialMatch::decided(self.with_phrase(words)?)),
            Predicate::Glob(glob) => self.with_part(&fold_part(&glob.longest_literal(), analyzer))?,
            Predicate::Prefix(prefix) => {
                let runs = prefix.split(|char: char| !char.is_alphanumeric());
                self.with_part(&fold_part(runs.max_by_key(|run| run.len()).unwrap_or_default(), analyzer))?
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

    fn with_phrase(&self, terms: &[String]) -> Result<Bitset, Fault> {
        let slots: Vec<Vec<Word>> = terms.iter().map(|term| vec![Word::term(term)]).collect();
        let mut phrase = PatternReader::new(self, &slots)?;
        let mut rows = Vec::new();
        phrase.add_candidates(0..NO_ROW, &mut rows);
        metered::merge_runs(&mut rows);
        let mut counts = Vec::new();
        phrase.count_occurrences(&rows, &mut counts);
        let found = rows.into_iter().zip(counts).filter(|(_, count)| *count > 0);
        Ok(Bitset::with_rows(self.rows() as usize, found.map(|(row, _)| row)))
    }

    /// Returns the rows that may contain a run of letters and digits: see
    /// [`hides_parts`](flotilla_model::fulltext::hides_parts).
    fn with_part(&self, part: &str) -> Result<Option<PartialMatch>, Fault> {
        if part.is_empty() {
            return Ok(None);
        }
        let mut rows = self.marked_rows(HIDDEN)?;
        let forms = self.dictionary(FORMS)?;
        for ordinal in forms.containing(part) {
            add_rows(self.list_in(FORMS, forms.value(ordinal))?, &mut rows);
        }
        Ok(Some(PartialMatch::with_undecided(self.no_rows(), rows)))
    }
}

fn add_rows(list: PostingList<'_>, rows: &mut Bitset) {
    list.cursor().for_each_run(0..NO_ROW, |run, _| run.iter().for_each(|row| _ = rows.insert(*row)));
}
