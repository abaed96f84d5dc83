//! Inverts texts in memory. Each word costs one lookup in a hash table, and each different word is stemmed
//! once.

use std::path::Path;

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::filter::FieldCondition;
use flotilla_model::fulltext::{Analyzer, Tokenizer, hides_parts};
use flotilla_model::record::{Payload, Value, visit_values};
use flotilla_model::schema::FieldType;

use super::form_set::FormSet;
use super::sections::{ByteSink, SectionWriter};
use crate::Fault;

/// Peak memory for an occurrence, and for a form apart from its text, in bytes.
const OCCURRENCE_BYTES: usize = 16;
const FORM_BYTES: usize = 128;

/// A field with the rules that split its texts into words.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TextField {
    /// Dotted path.
    pub name: String,
    /// An index with another analyzer is not an index of this field.
    pub analyzer: Analyzer,
}

impl TextField {
    /// Copies both arguments.
    pub fn new(name: &str, analyzer: &Analyzer) -> TextField {
        TextField { name: name.to_owned(), analyzer: analyzer.clone() }
    }

    /// Returns the field in which a condition compares words.
    pub(crate) fn of(leaf: &FieldCondition) -> TextField {
        TextField::new(&leaf.field, &leaf.kind.as_ref().map_or(Analyzer::LEGACY, FieldType::analyzer))
    }
}

/// The row and the position of all occurrences, by the number of their form.
struct InvertedForms {
    occurrences: Vec<[u32; 2]>,
    /// The start of each form, and the end.
    starts: Vec<usize>,
}

impl InvertedForms {
    fn of(&self, form: u32) -> &[[u32; 2]] {
        &self.occurrences[self.starts[form as usize]..self.starts[form as usize + 1]]
    }
}

/// Collects the words of a field, row by row.
pub(crate) struct WordIndexBuilder {
    path: Vec<String>,
    analyzer: Analyzer,
    tokenizer: Tokenizer,
    forms: FormSet,
    form_bytes: usize,
    /// The number of the form and the position of each word.
    occurrences: Vec<[u32; 2]>,
    /// The number of occurrences of each row.
    lengths: Vec<u32>,
    /// The rows of the sections with these names.
    several: Vec<u32>,
    hidden: Vec<u32>,
}

impl WordIndexBuilder {
    pub(crate) fn new(field: &TextField) -> WordIndexBuilder {
        WordIndexBuilder {
            path: field.name.split('.').map(str::to_owned).collect(),
            analyzer: field.analyzer.clone(),
            tokenizer: Tokenizer::new(&field.analyzer),
            forms: FormSet::default(),
            form_bytes: 0,
            occurrences: Vec::new(),
            lengths: Vec::new(),
            several: Vec::new(),
            hidden: Vec::new(),
        }
    }

    /// The steps of the field's path.
    pub(crate) fn path(&self) -> &[String] {
        &self.path
    }

    /// Estimates the memory that writing the index needs, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.occurrences.len() * OCCURRENCE_BYTES + self.form_bytes + size_of_val(&*self.lengths)
    }

    /// Adds rows without words, so that the next row has this number.
    pub(crate) fn skip_to(&mut self, row: u32) {
        debug_assert!(self.lengths.len() <= row as usize, "the rows ascend");
        meter::charge(row as usize - self.lengths.len());
        self.lengths.resize(row as usize, 0);
    }

    /// Adds the next row. Values other than texts have no words.
    pub(crate) fn add(&mut self, payload: &Payload) {
        let row = self.lengths.len() as u32;
        let before = self.occurrences.len();
        let mut texts = 0;
        let mut has_hidden = false;
        visit_values(payload, &self.path, &mut |value| {
            let Value::Text(text) = value else { return false };
            texts += 1;
            has_hidden |= hides_parts(text, &self.analyzer);
            let base =
                self.occurrences[before..].last().map_or(0, |[_, position]| position.saturating_add(2));
            self.tokenizer.for_each(text, |token| {
                let (number, is_new) = self.forms.insert(token.form);
                if is_new {
                    self.form_bytes += FORM_BYTES + 2 * token.form.len();
                }
                self.occurrences.push([number, base.saturating_add(token.position)]);
            });
            false
        });
        self.lengths.push((self.occurrences.len() - before) as u32);
        self.several.extend((texts > 1).then_some(row));
        self.hidden.extend(has_hidden.then_some(row));
    }

    /// Writes the index of the rows so far. `path` is the file of the sink, if it has one.
    pub(super) fn write(&self, sink: &mut ByteSink<'_>, path: Option<&Path>) -> Result<(), Fault> {
        let lengths: Vec<u16> =
            self.lengths.iter().map(|length| u16::try_from(*length).unwrap_or(u16::MAX)).collect();
        let mut sections = SectionWriter::new(&lengths, sink, path);
        for rows in [&self.several, &self.hidden] {
            rows.iter().for_each(|row| sections.list.add_count(*row, 1));
            sections.end_marks();
        }
        let inverted = self.invert();
        let mut forms: Vec<u32> = (0..self.forms.len() as u32).collect();
        forms.sort_unstable_by(|a, b| metered::compare(self.forms.bytes(*a), self.forms.bytes(*b)));
        for &form in &forms {
            let occurrences = inverted.of(form);
            meter::charge(3 * occurrences.len());
            occurrences.iter().for_each(|[row, position]| sections.list.add_occurrence(*row, *position));
            sections.end_form(self.forms.bytes(form))?;
        }
        sections.end_dictionary()?;
        if self.analyzer.has_forms() {
            self.write_terms(&forms, &inverted, &mut sections)?;
        }
        sections.end_dictionary()?;
        sections.finish()
    }

    fn invert(&self) -> InvertedForms {
        // A counting sort, which keeps the order within a form.
        let mut starts = vec![0; self.forms.len() + 1];
        self.occurrences.iter().for_each(|[number, _]| starts[*number as usize + 1] += 1);
        for number in 1..starts.len() {
            starts[number] += starts[number - 1];
        }
        let mut next = starts.clone();
        let mut inverted = vec![[0; 2]; self.occurrences.len()];
        let mut occurrences = self.occurrences.iter();
        for (row, length) in (0..).zip(&self.lengths).filter(|(_, length)| **length > 0) {
            meter::charge(5 * *length as usize);
            for [number, position] in occurrences.by_ref().take(*length as usize) {
                inverted[next[*number as usize]] = [row, *position];
                next[*number as usize] += 1;
            }
        }
        assert_eq!(occurrences.len(), 0, "each occurrence belongs to a row");
        InvertedForms { occurrences: inverted, starts }
    }

    /// `forms` contains the numbers in the order of the texts.
    fn write_terms(
        &self,
        forms: &[u32],
        inverted: &InvertedForms,
        sections: &mut SectionWriter<'_, '_>,
    ) -> Result<(), Fault> {
        let mut terms: Vec<(String, u32)> = metered::each(200, forms)
            .map(|form| self.analyzer.term_of_form(self.forms.text(*form)))
            .zip(0..)
            .collect();
        // Here and below, the stable sort is faster, because it merges sorted runs.
        terms.sort_by(metered::compare);
        for group in terms.chunk_by(|(a, _), (b, _)| a == b) {
            let ordinals: Vec<u32> = group.iter().map(|(_, ordinal)| *ordinal).collect();
            if ordinals.len() > 1 {
                let occurrences = ordinals.iter().flat_map(|ordinal| inverted.of(forms[*ordinal as usize]));
                let mut rows: Vec<u32> = occurrences.map(|[row, _]| *row).collect();
                rows.sort();
                rows.into_iter().for_each(|row| sections.list.add_count(row, 1));
            }
            sections.end_term(group[0].0.as_bytes(), &ordinals)?;
        }
        Ok(())
    }
}
