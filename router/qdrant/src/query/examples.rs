//! Queries by several examples: recommendations, discovery and context searches. They compare each point with all examples.
//!
//! An index only finds the points that are nearest to a single vector. So the query first searches for the points that are nearest to each
//! wanted example, and then compares all of them exactly with all examples.

use std::collections::BTreeMap;

use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{Datatype, Distance, VectorForm, VectorSpec};
use flotilla_proto::convert::vector_to_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::example::Kind;

use super::candidate::Candidate;
use super::similarity::{normalize, similarity_of_score};
use crate::ids::PointId;

/// Shortest length of a difference of vectors. The direction of a shorter one is only a rounding error.
const LENGTH_MIN: f32 = 1e-6;

/// A query by several examples.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExampleQuery {
    pub(super) objective: Objective,
    pub(super) examples: Vec<Example>,
}

/// How to compute the score of a point from its similarities to the examples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objective {
    /// The best similarity. The score is negative if it belongs to a negative example. The first `positive` examples are positive.
    BestScore { positive: usize },
    /// The similarities to the positive examples minus those to the negative ones.
    SumScores { positive: usize },
    /// The number of pairs with the positive example nearer than the negative one, minus the number of other pairs; then the similarity
    /// to the first example. The pairs follow it.
    Discovery,
    /// The differences of all pairs in which the negative example is nearer.
    Context,
}

impl ExampleQuery {
    /// Returns the vectors for the searches that find candidates. `vectors` are those of the examples. The result is empty if the query
    /// only looks for distant points, which the index cannot find.
    pub(super) fn sources(&self, spec: &VectorSpec, vectors: &[Vector]) -> Vec<Vector> {
        let is_wanted = |index: usize| match self.objective {
            Objective::BestScore { positive } | Objective::SumScores { positive } => index < positive,
            Objective::Discovery => index == 0 || index % 2 == 1,
            Objective::Context => index.is_multiple_of(2),
        };
        let wanted = vectors.iter().enumerate().filter(|(index, _)| is_wanted(*index));
        let mut sources: Vec<Vector> = wanted.map(|(_, vector)| vector.clone()).collect();
        if let Objective::BestScore { positive } | Objective::SumScores { positive } = self.objective
            && positive < vectors.len()
        {
            sources.extend(difference(spec, vectors, positive));
        }
        sources
    }

    /// Scores the points of several lists, one for each example. Leaves out points that are not in all lists. Only lists for a sparse
    /// vector lack points: those that have no index in common with the example.
    pub(super) fn score(&self, spec: &VectorSpec, lists: Vec<Vec<Candidate>>) -> Vec<Candidate> {
        let missing = if spec.form == VectorForm::Sparse { 0.0 } else { f32::NAN };
        let count = lists.len();
        let mut compared: BTreeMap<Key, (u64, Vec<f32>)> = BTreeMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            for Candidate { key, score, version } in list {
                let (oldest, similarities) =
                    compared.entry(key).or_insert_with(|| (version, vec![missing; count]));
                *oldest = version.min(*oldest);
                similarities[index] = similarity_of_score(spec.distance, score);
            }
        }
        let complete =
            compared.into_iter().filter(|(_, (_, similarities))| !similarities.iter().any(|s| s.is_nan()));
        let scored = complete.map(|(key, (version, similarities))| {
            let score = self.objective.score(&similarities);
            Candidate { key, score, version }
        });
        scored.collect()
    }
}

impl Objective {
    fn score(self, similarities: &[f32]) -> f32 {
        let pairs = |similarities: &[f32]| similarities.as_chunks::<2>().0.to_vec();
        match self {
            Objective::BestScore { positive } => {
                let (positive, negative) = similarities.split_at(positive);
                let best =
                    |similarities: &[f32]| similarities.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                let (positive, negative) = (best(positive), best(negative));
                if positive > negative { scaled(positive) } else { -scaled(negative) }
            }
            Objective::SumScores { positive } => {
                let (positive, negative) = similarities.split_at(positive);
                positive.iter().sum::<f32>() - negative.iter().sum::<f32>()
            }
            Objective::Discovery => {
                let Some((target, similarities)) = similarities.split_first() else { return 0.0 };
                let rank = |[positive, negative]: [f32; 2]| {
                    f32::from(positive > negative) - f32::from(positive < negative)
                };
                pairs(similarities).into_iter().map(rank).sum::<f32>() + scaled(*target)
            }
            Objective::Context => {
                let loss = |[positive, negative]: [f32; 2]| {
                    let difference = (positive - negative).min(0.0);
                    difference / (1.0 - difference)
                };
                pairs(similarities).into_iter().map(loss).sum()
            }
        }
    }
}

/// Scales a similarity to the range 0 to 1.
fn scaled(similarity: f32) -> f32 {
    (similarity / (1.0 + similarity.abs()) + 1.0) / 2.0
}

/// Returns the sum of the first `positive` vectors minus the other ones. Its nearest points have the best sum of scores. Returns `None` if
/// the distance is not based on products.
fn difference(spec: &VectorSpec, vectors: &[Vector], positive: usize) -> Option<Vector> {
    let is_product = matches!(spec.distance, Distance::Cosine | Distance::Dot);
    if spec.form != VectorForm::Dense(Datatype::F32) || !is_product {
        return None;
    }
    let mut sum = vec![0.0; spec.dims as usize];
    for (index, vector) in vectors.iter().enumerate() {
        let mut vector = vector.clone();
        normalize(spec.distance, &mut vector);
        let sign = if index < positive { 1.0 } else { -1.0 };
        sum.iter_mut().zip(vector.dense()?).for_each(|(sum, value)| *sum += sign * value);
    }
    let length = sum.iter().map(|value| value * value).sum::<f32>().sqrt();
    (length > LENGTH_MIN).then_some(Vector::Dense(sum))
}

/// A vector, or the vector of a point.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Example {
    Vector(Vector),
    Point(PointId),
}

impl Example {
    pub(super) fn key(&self) -> Option<&Key> {
        match self {
            Example::Vector(_) => None,
            Example::Point(id) => Some(&id.0),
        }
    }

    pub(super) fn into_wire(self) -> v1::Example {
        let kind = match self {
            Example::Vector(vector) => Kind::Vector(vector_to_wire(vector)),
            Example::Point(id) => Kind::Key(id.to_wire()),
        };
        v1::Example { kind: Some(kind) }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::IndexKind;

    use super::*;

    fn query(objective: Objective) -> ExampleQuery {
        ExampleQuery { objective, examples: Vec::new() }
    }

    /// Compares the points 1 to 6 with examples, all of them on a line. Returns the scores.
    fn scores(objective: Objective, examples: &[f32]) -> Vec<f32> {
        let spec = VectorSpec::new(1, Distance::Euclidean, IndexKind::Flat);
        let list = |example: &f32| {
            let point =
                |key: u64| Candidate { key: key.into(), score: (key as f32 - example).abs(), version: key };
            (1..=6).map(point).collect()
        };
        let scored = query(objective).score(&spec, examples.iter().map(list).collect());
        scored.into_iter().map(|point| (point.score * 1e5).round() / 1e5).collect()
    }

    /// The expected scores are those of Qdrant's engine.
    #[test]
    fn scores_are_those_of_qdrant() {
        for (objective, examples, expected) in [
            (Objective::BestScore { positive: 1 }, &[1.0, 5.0][..], [0.5, 0.25, -0.1, -0.25, -0.5, -0.25]),
            (Objective::BestScore { positive: 0 }, &[5.0], [-0.029_41, -0.05, -0.1, -0.25, -0.5, -0.25]),
            (Objective::SumScores { positive: 1 }, &[1.0, 5.0], [16.0, 8.0, 0.0, -8.0, -16.0, -24.0]),
            (Objective::Discovery, &[1.0, 2.0, 5.0], [1.5, 1.25, 1.1, -0.95, -0.970_59, -0.980_77]),
            (Objective::Discovery, &[1.0, 2.0, 4.0], [1.5, 1.25, 0.1, -0.95, -0.970_59, -0.980_77]),
            (Objective::Context, &[2.0, 5.0], [0.0, 0.0, 0.0, -0.75, -0.9, -0.9375]),
        ] {
            assert_eq!(scores(objective, examples), expected, "{objective:?} {examples:?}");
        }
        // The losses of several pairs are added.
        let similarities = [0.342_02, 1.0, 0.5, 1.0];
        assert!((Objective::Context.score(&similarities) + 0.730_19).abs() < 1e-4);
    }

    #[test]
    fn points_without_a_common_index_have_the_similarity_0() {
        let spec =
            VectorSpec { form: VectorForm::Sparse, ..VectorSpec::new(0, Distance::Dot, IndexKind::Flat) };
        let point = |key: u64, score| Candidate { key: key.into(), score, version: key };
        let lists = || vec![vec![point(1, 1.0)], vec![point(3, 3.0)]];
        let best = query(Objective::BestScore { positive: 1 });
        assert_eq!(best.score(&spec, lists()), [point(1, 0.75), point(3, -0.875)]);
        let dense = VectorSpec::new(2, Distance::Dot, IndexKind::Flat);
        assert_eq!(best.score(&dense, lists()), [], "a point was deleted between two searches");
    }

    #[test]
    fn candidates_are_near_the_wanted_examples() {
        let vectors: Vec<Vector> =
            [[1.0, 0.0], [0.0, 1.0], [1.0, 1.0]].map(|values| values.to_vec().into()).into();
        let sources = |objective, distance| {
            let spec = VectorSpec::new(2, distance, IndexKind::Flat);
            query(objective).sources(&spec, &vectors)
        };
        let expected = |indexes: &[usize]| -> Vec<Vector> {
            indexes.iter().map(|index| vectors[*index].clone()).collect()
        };
        let sum = |positive| Objective::SumScores { positive };
        assert_eq!(sources(sum(3), Distance::Dot), expected(&[0, 1, 2]));
        assert_eq!(sources(sum(1), Distance::Euclidean), expected(&[0]));
        assert_eq!(sources(sum(0), Distance::Euclidean), []);
        assert_eq!(sources(sum(0), Distance::Dot), [Vector::Dense(vec![-2.0, -2.0])]);
        assert_eq!(sources(sum(2), Distance::Dot), expected(&[0, 1]), "the examples cancel each other out");
        assert_eq!(sources(Objective::Discovery, Distance::Cosine), expected(&[0, 1]));
        assert_eq!(sources(Objective::Context, Distance::Cosine), expected(&[0, 2]));
    }
}
