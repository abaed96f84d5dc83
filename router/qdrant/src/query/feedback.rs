//! The query `relevance_feedback`. Its score is `a` times the similarity to the target, plus a term for each
//! pair of examples with different scores: `c * (difference of the scores) ^ b * (difference of the
//! similarities)`.
//!
//! This is a weighted sum of similarities. So the query becomes a formula with one input for each example,
//! which all score the points that are nearest to the target.

use flotilla_model::limits::{LIMIT_MAX, QUERY_HITS_MAX, STAGE_INPUTS_MAX};
use flotilla_model::record::Value;
use flotilla_model::schema::{Distance, VectorForm, VectorSpec};
use flotilla_proto::convert::value_to_wire;
use flotilla_proto::v1;
use serde::Deserialize;

use super::examples::Example;
use crate::failure::{Failure, at_least};
use crate::filter::OneOrMany;

/// The path in Qdrant's errors.
const PATH: &str = "internal.query.relevance_feedback";
const CANDIDATES_PER_HIT: usize = 10;
const CANDIDATES_MIN: usize = 1_000;
/// The term of an input that lacks a point, because its approximate search found other candidates.
const MISSING_TERM: f64 = -1e36;
/// A threshold that omits the points with a [`MISSING_TERM`].
pub(super) const SCORE_MIN: f32 = -1e35;

#[derive(Debug, Deserialize)]
pub(super) struct FeedbackInput {
    pub(super) target: Example,
    pub(super) feedback: OneOrMany<RatedExample>,
    strategy: FeedbackWeights,
}

#[derive(Debug, Deserialize)]
pub(super) struct RatedExample {
    pub(super) example: Example,
    score: f32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FeedbackWeights {
    Naive { a: f32, b: f32, c: f32 },
}

impl FeedbackInput {
    /// Returns the target and the rated examples.
    pub(super) fn examples(&self) -> impl Iterator<Item = &Example> {
        [&self.target].into_iter().chain(self.feedback.0.iter().map(|rated| &rated.example))
    }

    /// Returns the number of points to score for a result with `count` points.
    pub(super) fn candidate_count(&self, count: usize) -> usize {
        // Each example has two stages. Half of the hits remain for the rest of the query.
        let affordable = QUERY_HITS_MAX / 4 / self.examples().count();
        let candidates = count
            .saturating_mul(CANDIDATES_PER_HIT)
            .min(affordable)
            .clamp(CANDIDATES_MIN, LIMIT_MAX as usize);
        if count <= LIMIT_MAX as usize { candidates.max(count) } else { candidates }
    }

    /// Returns the formula without its inputs, which are searches for the [examples](Self::examples).
    pub(super) fn formula(&self, spec: &VectorSpec) -> Result<v1::Formula, Failure> {
        let mut formula = v1::Formula::default();
        let mut terms = Vec::new();
        for (index, weight) in self.weights()?.into_iter().enumerate() {
            let score = format!("$score[{index}]");
            // A sparse search omits the points without a common index, which have the similarity 0.
            let is_optional = spec.form == VectorForm::Sparse || weight.abs() < f64::from(f32::MIN_POSITIVE);
            let mut default = if is_optional { 0.0 } else { MISSING_TERM / weight };
            let mut term = format!("({weight:e}) * {score}");
            if spec.distance == Distance::Euclidean {
                // The similarity is the negative square of the distance.
                term += &format!(" * abs({score})");
                default = default.abs().sqrt().copysign(default);
            }
            terms.push(term);
            formula.defaults.insert(score, value_to_wire(&Value::Float(default)));
        }
        Ok(v1::Formula { expression: terms.join(" + "), ..formula })
    }

    fn weights(&self) -> Result<Vec<f64>, Failure> {
        let FeedbackWeights::Naive { a, b, c } = self.strategy;
        at_least(&format!("{PATH}.strategy.naive.b"), b, 0.0)?;
        let feedback = &self.feedback.0;
        if !(1..STAGE_INPUTS_MAX).contains(&feedback.len()) {
            let reason = format!(
                "feedback elements must be non-empty and fewer than {STAGE_INPUTS_MAX}, got {}",
                feedback.len()
            );
            return Err(Failure::invalid(PATH, reason));
        }
        let mut weights = vec![f64::from(a)];
        for rated in feedback {
            let differences = feedback.iter().map(|other| f64::from(rated.score - other.score));
            let terms = differences
                .filter(|difference| *difference != 0.0)
                .map(|difference| difference.signum() * difference.abs().powf(b.into()));
            weights.push(f64::from(c) * terms.sum::<f64>());
        }
        if !weights.iter().all(|weight| weight.is_finite()) {
            return Err(Failure::invalid(PATH, "the scores and the strategy must result in finite weights"));
        }
        Ok(weights)
    }
}
