//! Maximal marginal relevance (Carbonell and Goldstein, SIGIR 1998): selects hits with high scores that are
//! not similar to each other.

use super::Candidate;
use super::similarity::{normalize, similarity, similarity_of_score};
use crate::record::Vector;
use crate::schema::Distance;

/// The diversity if a request has none.
pub const DIVERSITY_DEFAULT: f32 = 0.5;

/// The parameters of the selection.
#[derive(Clone, Debug, PartialEq)]
pub struct Diversity {
    /// The name of the vector to compare.
    pub vector_name: String,
    /// The distance of that vector.
    pub distance: Distance,
    /// From 0 (only the score counts) to 1.
    pub diversity: f32,
    /// Whether the input searched the same vector. Its scores are then converted to similarities.
    pub has_vector_scores: bool,
}

/// A hit that is not selected yet.
struct RemainingHit {
    hit: Candidate,
    vector: Vector,
    /// The similarity to the query.
    relevance: f32,
    /// The largest similarity to a selected hit.
    redundancy: f32,
}

impl Diversity {
    /// Selects `count` hits, which keep their scores.
    pub fn select(&self, hits: Vec<(Candidate, Vector)>, count: usize) -> Vec<Candidate> {
        let mut remaining = Vec::with_capacity(hits.len());
        for (hit, mut vector) in hits {
            normalize(self.distance, &mut vector);
            let score = hit.score as f32;
            let relevance =
                if self.has_vector_scores { similarity_of_score(self.distance, score) } else { score };
            remaining.push(RemainingHit { hit, vector, relevance, redundancy: 0.0 });
        }
        let mut selected = Vec::with_capacity(count.min(remaining.len()));
        while selected.len() < count && !remaining.is_empty() {
            let is_first = selected.is_empty();
            let chosen =
                remaining.remove(best_position(&remaining, if is_first { 0.0 } else { self.diversity }));
            for other in &mut remaining {
                let similarity = similarity(self.distance, &other.vector, &chosen.vector);
                other.redundancy = if is_first { similarity } else { other.redundancy.max(similarity) };
            }
            selected.push(chosen.hit);
        }
        selected
    }
}

/// Returns the position of the first hit with the largest marginal relevance.
fn best_position(hits: &[RemainingHit], diversity: f32) -> usize {
    let gains = hits.iter().map(|hit| (1.0 - diversity) * hit.relevance - diversity * hit.redundancy);
    let best = gains.enumerate().reduce(|best, other| if other.1 > best.1 { other } else { best });
    best.map_or(0, |(position, _)| position)
}
