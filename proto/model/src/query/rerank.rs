//! Reranking: a cross-encoder reads the query together with the text of each hit (Nogueira and Cho, 2019).

use super::Candidate;

/// A model and its input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reranker {
    /// The name that the operator has configured.
    pub model: String,
    /// Empty only if the inputs cannot find records.
    pub query: String,
    /// Dotted paths. Their texts are joined as for a derived vector.
    pub fields: Vec<String>,
}

/// Sorts the hits that the model has scored, and appends the hits without text in their order.
///
/// The scores of models have no common range. So each appended hit gets the next 32-bit number below the
/// previous score.
pub fn rank(mut scored: Vec<Candidate>, without_text: Vec<Candidate>) -> Vec<Candidate> {
    scored.sort_unstable_by(Candidate::order);
    for hit in without_text {
        let score = scored.last().map_or(0.0, |last| (last.score as f32).next_down().max(f32::MIN));
        scored.push(Candidate { score: score.into(), ..hit });
    }
    scored
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hit(key: u64, score: f64) -> Candidate {
        Candidate { key: key.into(), score, version: key, partition: 0 }
    }

    #[test]
    fn hits_without_text_are_last_and_keep_their_order() {
        for (scored, expected) in [(vec![hit(3, -7.0), hit(4, 2.0)], vec![4, 3, 2, 1]), (vec![], vec![2, 1])]
        {
            let hits = rank(scored, vec![hit(2, 9.0), hit(1, 8.0)]);
            assert_eq!(hits.iter().map(|hit| hit.version).collect::<Vec<_>>(), expected);
            assert!(hits.is_sorted_by(|a, b| a.score as f32 > b.score as f32), "{hits:?}");
        }
    }
}
