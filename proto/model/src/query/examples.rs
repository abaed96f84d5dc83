//! Searches by examples: recommendations, discovery and context searches.
//!
//! An index only finds the records that are nearest to a single vector. The average strategy computes that
//! vector. For all other objectives, the executor first searches for the records near each wanted example,
//! and then compares them exactly with all examples.

use std::collections::BTreeMap;

use flotilla_meter as meter;

use super::Candidate;
use super::similarity::{normalize, similarity_of_score};
use crate::Violation;
use crate::record::{Key, Vector};
use crate::schema::{Datatype, Distance, VectorForm, VectorSpec};

/// Shortest length of a sum of unit vectors. The direction of a shorter one is only a rounding error.
const LENGTH_MIN: f64 = 1e-6;

/// The examples of a search.
#[derive(Clone, Debug, PartialEq)]
pub struct Examples {
    /// The path of the objective in the request, for errors.
    pub path: String,
    /// The meaning of the examples.
    pub objective: Objective,
    /// At least one example, each with its path below that of the objective.
    pub examples: Vec<(String, Example)>,
}

/// A vector, or the vector of a record.
#[derive(Clone, Debug, PartialEq)]
pub enum Example {
    /// The record with this key.
    Key(Key),
    /// A vector that is valid for the field.
    Vector(Vector),
}

/// How to compute the score of a record from the examples. A number is that of the positive examples, which
/// precede the negative ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objective {
    /// The score for the [`average`] of the examples.
    Average(usize),
    /// The best similarity, scaled to 0 to 1. The score is negative if it belongs to a negative example.
    BestScore(usize),
    /// The similarities to the positive examples minus those to the negative ones.
    SumScores(usize),
    /// The number of pairs with the positive example nearer than the negative one, minus the number of other
    /// pairs; then the similarity to the first example. The pairs follow it.
    Discovery,
    /// The differences of all pairs in which the negative example is nearer.
    Context,
}

impl Examples {
    /// Whether the search is one for a single vector.
    pub fn is_average(&self) -> bool {
        matches!(self.objective, Objective::Average(_))
    }

    /// Returns the keys of all examples that are records, sorted and without duplicates.
    pub fn keys(&self) -> Vec<Key> {
        let keys = self.examples.iter().filter_map(|(_, example)| match example {
            Example::Key(key) => Some(key.clone()),
            Example::Vector(_) => None,
        });
        let mut keys: Vec<Key> = keys.collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }
}

impl Objective {
    /// Returns the vectors for the searches that find candidates. `vectors` are those of the examples. The
    /// result is empty if the query only looks for distant records, which the index cannot find.
    pub fn candidate_vectors(self, spec: &VectorSpec, vectors: &[Vector]) -> Vec<Vector> {
        match self {
            Objective::Average(positive)
            | Objective::BestScore(positive)
            | Objective::SumScores(positive) => {
                let mut wanted = vectors[..positive].to_vec();
                if positive < vectors.len() {
                    wanted.extend(difference(spec, vectors, positive));
                }
                wanted
            }
            Objective::Discovery => {
                vectors.iter().take(1).chain(vectors.iter().skip(1).step_by(2)).cloned().collect()
            }
            Objective::Context => vectors.iter().step_by(2).cloned().collect(),
        }
    }

    /// Scores the hits of several lists, one for each example, and returns them sorted by key. Omits records
    /// that are not in all lists, except for a sparse vector: its search does not find the records with the
    /// similarity 0.
    pub fn score_lists(self, spec: &VectorSpec, lists: Vec<Vec<Candidate>>) -> Vec<Candidate> {
        let missing = if spec.form == VectorForm::Sparse { 0.0 } else { f32::NAN };
        let count = lists.len();
        let mut compared: BTreeMap<Key, (Candidate, Vec<f32>)> = BTreeMap::new();
        for (index, list) in lists.into_iter().enumerate() {
            for hit in list {
                meter::charge(200);
                let similarity = similarity_of_score(spec.distance, hit.score as f32);
                let (_, similarities) =
                    compared.entry(hit.key.clone()).or_insert_with(|| (hit, vec![missing; count]));
                similarities[index] = similarity;
            }
        }
        let complete =
            compared.into_values().filter(|(_, similarities)| !similarities.iter().any(|s| s.is_nan()));
        complete
            .map(|(hit, similarities)| Candidate { score: f64::from(self.score(&similarities)), ..hit })
            .collect()
    }

    pub(super) fn score(self, similarities: &[f32]) -> f32 {
        meter::charge(5 * similarities.len());
        match self {
            Objective::BestScore(positive) => {
                let (positive, negative) = similarities.split_at(positive);
                let positive = positive.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                let negative = negative.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                if positive > negative { scaled(positive) } else { -scaled(negative) }
            }
            Objective::Average(positive) | Objective::SumScores(positive) => {
                let (positive, negative) = similarities.split_at(positive);
                positive.iter().sum::<f32>() - negative.iter().sum::<f32>()
            }
            Objective::Discovery => {
                let Some((target, pairs)) = similarities.split_first() else { return 0.0 };
                let pairs = pairs.as_chunks::<2>().0.iter();
                let ranks = pairs.map(|[positive, negative]| {
                    f32::from(positive > negative) - f32::from(positive < negative)
                });
                ranks.sum::<f32>() + scaled(*target)
            }
            Objective::Context => {
                let pairs = similarities.as_chunks::<2>().0.iter();
                let differences = pairs.map(|[positive, negative]| (positive - negative).min(0.0));
                differences.map(|difference| difference / (1.0 - difference)).sum()
            }
        }
    }
}

/// Scales a similarity to the range 0 to 1.
fn scaled(similarity: f32) -> f32 {
    (similarity / (1.0 + similarity.abs()) + 1.0) / 2.0
}

/// Returns the sum of the first `positive` vectors minus the other ones. Its nearest records have the best
/// sum of scores. Returns `None` if the distance is not based on products.
fn difference(spec: &VectorSpec, vectors: &[Vector], positive: usize) -> Option<Vector> {
    let is_product = matches!(spec.distance, Distance::Cosine | Distance::Dot);
    if spec.form != VectorForm::Dense(Datatype::F32) || !is_product {
        return None;
    }
    let mut sum = vec![0.0; spec.dims as usize];
    for (index, vector) in vectors.iter().enumerate() {
        meter::charge(vector.value_count());
        let mut vector = vector.clone();
        normalize(spec.distance, &mut vector);
        let sign = if index < positive { 1.0 } else { -1.0 };
        sum.iter_mut().zip(vector.dense()?).for_each(|(sum, value)| *sum += sign * value);
    }
    (length(sum.iter().copied().map(f64::from)) > LENGTH_MIN).then_some(Vector::Dense(sum))
}

/// Returns the query vector `p + (p - n)` for the means `p` of the positive and `n` of the negative examples,
/// or `p` without negative ones. With the distance cosine, each dense example is first scaled to unit length.
/// The result for multi-vectors contains the members of the positive examples, and the negated members of the
/// negative ones.
///
/// # Errors
/// The examples cancel each other out, or the result is not valid for the field.
pub fn average(spec: &VectorSpec, positive: &[Vector], negative: &[Vector]) -> Result<Vector, Violation> {
    let vector = match spec.form {
        VectorForm::Sparse => sparse_mean(positive, negative),
        VectorForm::Multi(_) => joined_members(positive, negative),
        VectorForm::Dense(_) | VectorForm::Passages(_) => {
            let is_cosine = spec.distance == Distance::Cosine;
            let mean = dense_mean(positive, negative, is_cosine);
            let has_direction = positive.iter().chain(negative).any(|vector| !spec.lacks_direction(vector));
            if is_cosine && has_direction && length(mean.iter().copied()) < LENGTH_MIN {
                let reason = "the examples cancel each other out: their average has no direction, and the distance is cosine";
                return Err(Violation::new("", reason));
            }
            Vector::Dense(fit_datatype(spec, mean))
        }
    };
    spec.check_stored_vector("", &vector)?;
    Ok(vector)
}

/// Returns the [`average`] of dense vectors of the same dimensions. With `is_normalized`, scales each of them
/// to unit length.
pub fn dense_mean(positive: &[Vector], negative: &[Vector], is_normalized: bool) -> Vec<f64> {
    let mut sums = vec![0.0; positive.first().map_or(0, Vector::value_count)];
    for (vector, weight) in weighted(positive, negative) {
        meter::charge(3 * vector.value_count());
        let values = vector.dense().unwrap_or_default().iter().copied().map(f64::from);
        let divisor = if is_normalized { length(values.clone()) } else { 1.0 };
        let weight = if divisor > 0.0 { weight / divisor } else { 0.0 };
        sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value * weight);
    }
    sums
}

fn sparse_mean(positive: &[Vector], negative: &[Vector]) -> Vector {
    let mut sums: BTreeMap<u32, f64> = BTreeMap::new();
    for (vector, weight) in weighted(positive, negative) {
        if let Vector::Sparse(pairs) = vector {
            meter::charge(100 * pairs.len());
            pairs
                .iter()
                .for_each(|(index, value)| *sums.entry(*index).or_default() += f64::from(*value) * weight);
        }
    }
    Vector::Sparse(sums.into_iter().map(|(index, sum)| (index, sum as f32)).collect())
}

fn joined_members(positive: &[Vector], negative: &[Vector]) -> Vector {
    let mut joined = Vec::new();
    for (vector, weight) in weighted(positive, negative) {
        if let Vector::Multi(members) = vector {
            meter::charge(2 * vector.value_count());
            let sign = weight.signum() as f32;
            joined.extend(members.iter().map(|member| member.iter().map(|value| sign * value).collect()));
        }
    }
    Vector::Multi(joined)
}

/// Returns each example with its factor in the average.
fn weighted<'a>(positive: &'a [Vector], negative: &'a [Vector]) -> impl Iterator<Item = (&'a Vector, f64)> {
    let groups = [(positive, if negative.is_empty() { 1.0 } else { 2.0 }), (negative, -1.0)];
    groups
        .into_iter()
        .flat_map(|(group, weight)| group.iter().map(move |vector| (vector, weight / group.len() as f64)))
}

/// Fits the average into a narrow datatype, because it may exceed the range of the examples. Scales the
/// vector with cosine distance, else clamps the components.
fn fit_datatype(spec: &VectorSpec, values: Vec<f64>) -> Vec<f32> {
    let max = match spec.form.datatype() {
        Datatype::F32 | Datatype::Bit => f64::INFINITY,
        Datatype::F16 => 65_504.0,
        Datatype::I8 => 127.0,
    };
    let largest = values.iter().fold(0.0f64, |largest, value| largest.max(value.abs()));
    let scale = if spec.distance == Distance::Cosine && largest > max { max / largest } else { 1.0 };
    values.into_iter().map(|value| (value * scale).clamp(-max, max) as f32).collect()
}

fn length(values: impl Iterator<Item = f64>) -> f64 {
    values.map(|value| value * value).sum::<f64>().sqrt()
}
