//! Similarities of vectors, for the stages that compare several of them. A larger similarity is better.
//!
//! The similarity for Euclidean distances is the negative square. The score is the negative distance itself.

use flotilla_meter as meter;

use crate::record::Vector;
use crate::schema::Distance;

/// Number of partial sums of a product. Several additions can then run at the same time.
const LANES: usize = 8;

/// Returns the similarity of a hit with this score.
pub fn similarity_of_score(distance: Distance, score: f32) -> f32 {
    match distance {
        Distance::Cosine | Distance::Dot | Distance::Manhattan | Distance::Hamming => score,
        Distance::Euclidean => -score * score,
    }
}

/// Returns the similarity of two vectors of the same form. With the distance cosine, both are
/// [normalized](normalize).
pub fn similarity(distance: Distance, a: &Vector, b: &Vector) -> f32 {
    match (a, b) {
        (Vector::Dense(a), Vector::Dense(b)) => dense_similarity(distance, a, b),
        (Vector::Sparse(a), Vector::Sparse(b)) => sparse_product(a, b),
        (Vector::Multi(a), Vector::Multi(b)) => a
            .iter()
            .map(|a| b.iter().map(|b| dense_similarity(distance, a, b)).fold(f32::NEG_INFINITY, f32::max))
            .sum(),
        _ => 0.0,
    }
}

/// Scales a vector to unit length if the distance is cosine.
pub fn normalize(distance: Distance, vector: &mut Vector) {
    match vector {
        _ if distance != Distance::Cosine => {}
        Vector::Dense(values) => scale_to_unit_length(values),
        Vector::Multi(members) => members.iter_mut().for_each(|values| scale_to_unit_length(values)),
        Vector::Passages(passages) => {
            passages.iter_mut().for_each(|passage| scale_to_unit_length(&mut passage.values))
        }
        Vector::Sparse(_) => {}
    }
}

fn scale_to_unit_length(values: &mut [f32]) {
    let length = product(values, values).sqrt();
    if length > 0.0 {
        values.iter_mut().for_each(|value| *value /= length);
    }
}

/// Returns the score of two dense vectors, which are [normalized](normalize).
pub fn dense_score(distance: Distance, a: &[f32], b: &[f32]) -> f32 {
    let similarity = dense_similarity(distance, a, b);
    if distance == Distance::Euclidean { -(-similarity).sqrt() } else { similarity }
}

fn dense_similarity(distance: Distance, a: &[f32], b: &[f32]) -> f32 {
    match distance {
        Distance::Cosine | Distance::Dot => product(a, b),
        Distance::Euclidean => -sum(a, b, |a, b| (a - b) * (a - b)),
        Distance::Manhattan | Distance::Hamming => -sum(a, b, |a, b| (a - b).abs()),
    }
}

fn product(a: &[f32], b: &[f32]) -> f32 {
    sum(a, b, |a, b| a * b)
}

/// Returns the sum of `term` over all components.
fn sum(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    meter::charge(10 + a.len() / 2);
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        sums.iter_mut().zip(a.iter().zip(b)).for_each(|(sum, (a, b))| *sum += term(*a, *b));
    }
    sums.iter().sum::<f32>() + a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b)).sum::<f32>()
}

fn sparse_product(a: &[(u32, f32)], b: &[(u32, f32)]) -> f32 {
    meter::charge(10 + 20 * a.len());
    a.iter().map(|(index, weight)| weight * sparse_value(b, *index)).sum()
}

fn sparse_value(pairs: &[(u32, f32)], index: u32) -> f32 {
    pairs.binary_search_by_key(&index, |(index, _)| *index).map_or(0.0, |at| pairs[at].1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_vectors_are_compared() {
        let dense = |values: &[f32]| Vector::Dense(values.to_vec());
        let long = |value: f32| Vector::Dense(vec![value; 19]);
        for (distance, a, b, expected) in [
            (Distance::Dot, dense(&[1.0, 2.0]), dense(&[3.0, 4.0]), 11.0),
            (Distance::Dot, long(1.0), long(2.0), 38.0),
            (Distance::Euclidean, dense(&[1.0, 2.0]), dense(&[4.0, 6.0]), -25.0),
            (Distance::Manhattan, long(1.0), long(-1.0), -38.0),
            (Distance::Dot, vec![(1, 2.0), (7, 3.0)].into(), vec![(2, 9.0), (7, 4.0)].into(), 12.0),
            (
                Distance::Dot,
                vec![vec![1.0, 0.0], vec![0.0, 1.0]].into(),
                vec![vec![2.0, 5.0], vec![3.0, 1.0]].into(),
                8.0,
            ),
        ] {
            assert_eq!(similarity(distance, &a, &b), expected, "{distance:?} {a:?} {b:?}");
        }
        assert_eq!(similarity_of_score(Distance::Euclidean, -5.0), -25.0);
        assert_eq!(similarity_of_score(Distance::Cosine, 0.5), 0.5);
    }

    #[test]
    fn only_cosine_ignores_the_length() {
        for (distance, expected) in [(Distance::Cosine, vec![0.6, 0.8]), (Distance::Dot, vec![3.0, 4.0])] {
            let mut vector = Vector::Dense(vec![3.0, 4.0]);
            normalize(distance, &mut vector);
            assert_eq!(vector, Vector::Dense(expected));
        }
    }
}
