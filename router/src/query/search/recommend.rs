//! Search by examples.
//!
//! Examples are vectors or keys of records. The router first reads the vectors of these records from their partitions, with the
//! request's view and consistency. All examples are required, even if the response may be partial: without one of them the
//! search would be a different one.
//!
//! **Average vector.** With the means `p` of the positive and `n` of the negative examples, the query vector is `p + (p - n)`,
//! or `p` without negative examples. With cosine distance only the direction of an example counts, so each one is first scaled
//! to unit length.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::limits::EXAMPLES_MAX;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{Datatype, Distance, VectorForm, VectorSpec, check_key, check_max};
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{decode_record, key_from_wire, key_to_wire, vector_from_wire};
use flotilla_proto::v1;
use tonic::Status;

use crate::nodes::fanout::CallError;
use crate::records::read::get_once;
use crate::request::read_context::ReadContext;

/// If the sum of the unit vectors is shorter than this, its direction is only a rounding error.
const LENGTH_MIN: f64 = 1e-6;

/// Checked examples.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Examples {
    positive: Vec<Example>,
    negative: Vec<Example>,
}

/// An example, with its path in the request.
#[derive(Clone, Debug, PartialEq)]
struct Example {
    path: String,
    kind: ExampleKind,
}

#[derive(Clone, Debug, PartialEq)]
enum ExampleKind {
    Key(Key),
    Vector(Vec<f32>),
}

/// The result of converting the examples.
pub(super) struct RecommendTarget {
    /// The query vector.
    pub(super) vector: Vec<f32>,
    /// Keys of the examples, which the search excludes from its hits.
    pub(super) excluded: Vec<v1::Key>,
}

impl Examples {
    /// Checks the examples for a search in the vector field `spec`.
    pub(super) fn new(recommend: &v1::Recommend, spec: &VectorSpec) -> Result<Examples, Violation> {
        use v1::RecommendStrategy::{AverageVector, Unspecified};
        match v1::RecommendStrategy::try_from(recommend.strategy) {
            Ok(Unspecified | AverageVector) => {}
            Err(_) => return Err(Violation::range("recommend.strategy", 0, 1, recommend.strategy)),
        }
        check_max(
            "recommend",
            "examples",
            EXAMPLES_MAX,
            recommend.positive.len() + recommend.negative.len(),
        )?;
        if recommend.positive.is_empty() {
            return Err(Violation::new("recommend.positive", "at least 1 example is required, got 0"));
        }
        let VectorForm::Dense(Datatype::F32 | Datatype::F16 | Datatype::I8) = spec.form else {
            let reason = format!(
                "requires a field of dense numeric vectors; this one has {} vectors",
                vector_type_name(spec)
            );
            return Err(Violation::new("recommend", reason));
        };
        let list = |name: &str, examples: &[v1::Example]| {
            let example = |(n, example)| Example::new(format!("recommend.{name}[{n}]"), example, spec);
            examples.iter().enumerate().map(example).collect::<Result<Vec<_>, _>>()
        };
        Ok(Examples {
            positive: list("positive", &recommend.positive)?,
            negative: list("negative", &recommend.negative)?,
        })
    }

    /// Returns the keys of all examples that are records, without duplicates.
    fn keys(&self) -> Vec<Key> {
        let keys = self.positive.iter().chain(&self.negative).filter_map(|example| match &example.kind {
            ExampleKind::Key(key) => Some(key.clone()),
            ExampleKind::Vector(_) => None,
        });
        let mut keys: Vec<Key> = keys.collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }
}

impl Example {
    fn new(path: String, example: &v1::Example, spec: &VectorSpec) -> Result<Example, Violation> {
        let kind = match &example.kind {
            Some(v1::example::Kind::Key(key)) => {
                let key = key_from_wire(&path, Some(key.clone()))?;
                check_key(&path, &key)?;
                ExampleKind::Key(key)
            }
            Some(v1::example::Kind::Vector(vector)) => {
                let vector = vector_from_wire(&path, Some(vector.clone()))?;
                spec.check_vector(&path, &vector)?;
                match vector {
                    Vector::Dense(values) => ExampleKind::Vector(values),
                    Vector::Sparse(_) | Vector::Multi(_) => return Err(Violation::new(path, "is not dense")),
                }
            }
            None => return Err(Violation::new(path, "is empty: set a key or a vector")),
        };
        Ok(Example { path, kind })
    }
}

/// Reads the examples and computes the query vector.
///
/// # Errors
/// `NOT_FOUND` for the first example whose record does not exist. A violation if a record has no such vector, or if the
/// examples cancel each other out.
pub(super) async fn target(
    context: ReadContext<'_>,
    examples: Examples,
    name: &str,
    spec: &VectorSpec,
) -> Result<RecommendTarget, CallError> {
    let keys = examples.keys();
    let excluded: Vec<v1::Key> = keys.iter().map(key_to_wire).collect();
    let mut records = BTreeMap::new();
    if !keys.is_empty() {
        let request = v1::GetRequest { keys: excluded.clone(), with_vectors: true, ..Default::default() };
        let context = ReadContext { options: &context.options.require_all_partitions(), ..context };
        for record in get_once(context, &request, &keys).await?.records {
            let record = decode_record("record", &record).map_err(invalid)?;
            records.insert(key_from_wire("record.key", record.key.clone()).map_err(invalid)?, record);
        }
    }
    let vectors = |list: Vec<Example>| {
        list.into_iter().map(|example| example.vector(&records, name)).collect::<Result<Vec<_>, _>>()
    };
    let positive = vectors(examples.positive).map_err(Status::from)?;
    let negative = vectors(examples.negative).map_err(Status::from)?;
    let vector = average(spec, &positive, &negative).map_err(invalid)?;
    Ok(RecommendTarget { vector, excluded })
}

impl Example {
    /// Returns the example's vector, from the request or from the records that were read.
    fn vector(self, records: &BTreeMap<Key, v1::Record>, name: &str) -> Result<Vec<f32>, ApiError> {
        match self.kind {
            ExampleKind::Vector(values) => Ok(values),
            ExampleKind::Key(key) => {
                let record =
                    records.get(&key).ok_or_else(|| ApiError::NotFound("record", key.to_string()))?;
                let vector = record.vectors.get(name).ok_or_else(|| {
                    Violation::new(self.path, format!("record `{key}` has no vector `{name}`"))
                })?;
                Ok(vector.values.clone())
            }
        }
    }
}

/// Returns the mean of the positive examples plus its difference from the mean of the negative ones.
fn average(spec: &VectorSpec, positive: &[Vec<f32>], negative: &[Vec<f32>]) -> Result<Vec<f32>, Violation> {
    let is_cosine = spec.distance == Distance::Cosine;
    let dims = spec.dims as usize;
    let mut sum = mean(positive, dims, is_cosine);
    if !negative.is_empty() {
        let negative_mean = mean(negative, dims, is_cosine);
        sum.iter_mut().zip(negative_mean).for_each(|(p, n)| *p += *p - n);
    }
    if is_cosine && length(sum.iter().copied()) < LENGTH_MIN {
        let reason =
            "the examples cancel each other out: their average has no direction, and the distance is cosine";
        return Err(Violation::new("recommend", reason));
    }
    let vector: Vec<f32> = fit_datatype(spec, sum).into_iter().map(|v| v as f32).collect();
    spec.check_vector("recommend", &Vector::Dense(vector.clone()))?;
    Ok(vector)
}

/// Fits the average into a narrow datatype, because it may exceed the range of the examples. Scales the vector with cosine
/// distance, else clamps the components.
fn fit_datatype(spec: &VectorSpec, mut values: Vec<f64>) -> Vec<f64> {
    let max = match spec.form.datatype() {
        Datatype::F32 | Datatype::Bit => return values,
        Datatype::F16 => 65_504.0,
        Datatype::I8 => 127.0,
    };
    let largest = values.iter().fold(0.0f64, |largest, value| largest.max(value.abs()));
    let scale = if spec.distance == Distance::Cosine && largest > max { max / largest } else { 1.0 };
    values.iter_mut().for_each(|value| *value = (*value * scale).clamp(-max, max));
    values
}

fn vector_type_name(spec: &VectorSpec) -> &'static str {
    match spec.form {
        VectorForm::Dense(datatype) => datatype.name(),
        form => form.name(),
    }
}

fn mean(vectors: &[Vec<f32>], dims: usize, is_cosine: bool) -> Vec<f64> {
    let mut mean = vec![0.0; dims];
    for vector in vectors {
        let scale = if is_cosine { length(vector.iter().copied().map(f64::from)) } else { 1.0 };
        let weight = 1.0 / (scale * vectors.len() as f64);
        mean.iter_mut().zip(vector).for_each(|(sum, v)| *sum += f64::from(*v) * weight);
    }
    mean
}

fn length(values: impl Iterator<Item = f64>) -> f64 {
    values.map(|v| v * v).sum::<f64>().sqrt()
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::IndexKind;

    use super::*;

    fn spec(distance: Distance) -> VectorSpec {
        VectorSpec::new(2, distance, IndexKind::Flat)
    }

    #[test]
    fn average_moves_away_from_negatives() {
        let (a, b, c) = (vec![4.0, 0.0], vec![0.0, 2.0], vec![1.0, 1.0]);
        let euclidean = spec(Distance::Euclidean);
        assert_eq!(average(&euclidean, &[a.clone(), b.clone()], &[]).unwrap(), [2.0, 1.0]);
        assert_eq!(average(&euclidean, &[a.clone(), b.clone()], &[c]).unwrap(), [3.0, 1.0]);
        let cosine = average(&spec(Distance::Cosine), &[a, b], &[]).unwrap();
        assert_eq!(cosine, [0.5, 0.5], "only directions count");
    }

    #[test]
    fn average_is_clamped_to_datatype() {
        let narrow = |distance| VectorSpec { form: VectorForm::Dense(Datatype::I8), ..spec(distance) };
        let (high, low) = ([vec![100.0, 50.0]], [vec![-100.0, 50.0]]);
        assert_eq!(average(&narrow(Distance::Dot), &high, &low).unwrap(), [127.0, 50.0]);
        let scaled = average(&narrow(Distance::Cosine), &high, &low).unwrap();
        let expected = average(&spec(Distance::Cosine), &high, &low).unwrap();
        assert_eq!(scaled, expected, "it fits");
    }

    #[test]
    fn canceling_examples_are_rejected() {
        let opposite = [vec![0.3, 0.9], vec![-0.1, -0.3]];
        let error = average(&spec(Distance::Cosine), &opposite, &[]).unwrap_err().to_string();
        assert!(error.starts_with("recommend: the examples cancel each other out"), "{error}");
        let huge = [vec![f32::MAX, 0.0]];
        let error = average(&spec(Distance::Dot), &huge, &[vec![-f32::MAX, 0.0]]).unwrap_err().to_string();
        assert!(error.contains("component 0 is inf"), "{error}");
    }
}
