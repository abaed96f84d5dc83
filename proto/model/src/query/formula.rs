//! The stage that computes the score of a hit from its scores in the inputs and from its payload.

use flotilla_meter as meter;

use super::Candidate;
use crate::Violation;
use crate::charged_sort;
use crate::formula::{ParsedFormula, ScoredRecord};
use crate::projection::Projection;
use crate::record::{Payload, Record};

/// A formula with its defaults.
#[derive(Debug)]
pub struct Formula {
    /// The expression.
    pub parsed: ParsedFormula,
    /// Values for records without a score or a field, by the name of the variable.
    pub defaults: Payload,
}

/// A record that at least one input found.
#[derive(Clone, Debug, PartialEq)]
pub struct FormulaInput {
    /// The hit of the first of these inputs.
    pub hit: Candidate,
    /// The scores, each with the index of its input.
    pub scores: Vec<(usize, f64)>,
}

impl Formula {
    /// Whether the formula reads payloads.
    pub fn needs_payload(&self) -> bool {
        self.parsed.has_conditions || !self.parsed.fields.is_empty()
    }

    /// Returns the dotted paths to read. Returns none if the formula needs the whole payload.
    pub fn fields(&self) -> Vec<String> {
        let fields: Vec<String> = self.parsed.fields.iter().cloned().collect();
        if self.parsed.has_conditions || Projection::new(&fields).is_err() { Vec::new() } else { fields }
    }

    /// Computes the score of a record.
    ///
    /// # Errors
    /// A field has no usable value, or the result exceeds the range of a 32-bit float.
    pub fn score(&self, record: &Record, scores: &[(usize, f64)]) -> Result<f64, Violation> {
        let reason =
            match self.parsed.expression.value(&ScoredRecord { record, scores, defaults: &self.defaults }) {
                Ok(score) if (score as f32).is_finite() => return Ok(score),
                Ok(_) => "the score is not finite".to_owned(),
                Err(reason) => reason,
            };
        Err(Violation::new("formula", format!("record `{}`: {reason}", record.key)))
    }
}

/// Returns the records of all lists, sorted by key.
pub fn join(lists: Vec<Vec<Candidate>>) -> Vec<FormulaInput> {
    let mut inputs = Vec::new();
    for (index, list) in lists.into_iter().enumerate() {
        meter::charge(50 * list.len());
        inputs.extend(list.into_iter().map(|hit| FormulaInput { scores: vec![(index, hit.score)], hit }));
    }
    charged_sort::stable(&mut inputs, |a, b| a.hit.key.cmp(&b.hit.key));
    inputs.dedup_by(|later, first| {
        let is_same = later.hit.key == first.hit.key;
        if is_same {
            first.scores.append(&mut later.scores);
        }
        is_same
    });
    inputs
}
