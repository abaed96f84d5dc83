//! A search by vector as a part of a query. The vector is part of the request, or it is computed from examples.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::limits::EXAMPLES_MAX;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{Datatype, Distance, VectorForm};
use flotilla_proto::convert::{key_to_wire, vector_to_wire};
use flotilla_proto::v1;
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};
use serde::Deserialize;

use super::SearchParams;
use super::candidate::{Candidate, RecordReader};
use super::examples::Example;
use super::similarity::normalize;
use crate::backend::Backend;
use crate::call::NoShardKey;
use crate::failure::Failure;
use crate::filter::{keys, not, restricted};
use crate::target::{TargetCollection, VectorField, collection_name};

/// Number of searches that a part of a query runs at the same time.
const SEARCHES_AT_ONCE: usize = 8;

/// Another collection, which contains the vectors of examples.
#[derive(Debug, Deserialize)]
pub(super) struct LookupLocation {
    collection: String,
    /// Name of the vector there.
    vector: Option<String>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// A search by vector.
pub(super) struct VectorSearch<'a> {
    collection: &'a TargetCollection,
    pub(super) field: VectorField<'a>,
    /// Without `offset` and `limit`.
    pub(super) request: v1::SearchRequest,
    /// The request lacks a vector, which is the mean of these examples.
    mean: Option<ExampleMean>,
    lookup: Option<LookupLocation>,
}

/// The query vector is twice the mean of the positive examples, minus that of the negative ones. Without negative examples, it is the
/// mean of the positive ones.
struct ExampleMean {
    positive: Vec<Example>,
    negative: Vec<Example>,
}

impl LookupLocation {
    /// Whether the points belong to another collection. They can then have the same ids as points of the result.
    pub(super) fn is_outside(&self, searched: &TargetCollection) -> bool {
        collection_name(&self.collection).is_ok_and(|name| name != searched.name)
    }
}

impl<'a> VectorSearch<'a> {
    /// Creates a search without a query vector.
    pub(super) fn new(
        collection: &'a TargetCollection,
        using: &str,
        filter: Option<v1::Filter>,
        score_threshold: Option<f32>,
        params: Option<SearchParams>,
        lookup: Option<LookupLocation>,
    ) -> Result<VectorSearch<'a>, Failure> {
        let field = collection.vector(using)?;
        let mut request = v1::SearchRequest {
            collection: collection.name.clone(),
            vector_name: field.stored.to_owned(),
            filter,
            // Qdrant leaves out points with exactly this score.
            score_threshold: score_threshold
                .map(|threshold| field.convert_score(threshold).next_up().min(f32::MAX)),
            ..Default::default()
        };
        params.unwrap_or_default().apply(field, &mut request)?;
        Ok(VectorSearch { collection, field, request, mean: None, lookup })
    }

    /// Searches for an example.
    pub(super) fn nearest(self, example: Example) -> Result<VectorSearch<'a>, Failure> {
        match example {
            Example::Vector(vector) => {
                self.field.check("query", &vector)?;
                let request = v1::SearchRequest { vector: Some(vector_to_wire(vector)), ..self.request };
                Ok(VectorSearch { request, ..self })
            }
            point => self.nearest_mean(vec![point], Vec::new()),
        }
    }

    /// Searches for the mean of examples.
    pub(super) fn nearest_mean(
        mut self,
        positive: Vec<Example>,
        negative: Vec<Example>,
    ) -> Result<VectorSearch<'a>, Failure> {
        if positive.is_empty() {
            return Err(Failure::bad_input("At least one positive vector ID required with this strategy"));
        }
        self.check_examples(positive.iter().chain(&negative))?;
        let is_numeric =
            matches!(self.field.spec.form, VectorForm::Dense(datatype) if datatype != Datatype::Bit);
        // The router scales all examples to unit length. In Qdrant, only those of points have it.
        let has_lengths = self.field.spec.distance == Distance::Cosine
            && positive.iter().chain(&negative).any(|example| matches!(example, Example::Vector(_)));
        if is_numeric && self.lookup.is_none() && !has_lengths {
            let to_wire = |examples: Vec<Example>| -> Vec<v1::Example> {
                examples.into_iter().map(Example::into_wire).collect()
            };
            let (positive, negative) = (to_wire(positive), to_wire(negative));
            self.request.recommend = Some(v1::Recommend { positive, negative, ..Default::default() });
        } else {
            self.mean = Some(ExampleMean { positive, negative });
        }
        Ok(self)
    }

    /// Checks the number of examples, and their vectors.
    pub(super) fn check_examples<'b>(
        &self,
        examples: impl Iterator<Item = &'b Example>,
    ) -> Result<(), Failure> {
        let mut count = 0;
        for example in examples {
            count += 1;
            if let Example::Vector(vector) = example {
                self.field.check("query", vector)?;
            }
        }
        if count == 0 {
            return Err(Failure::bad_input("At least one example required"));
        }
        if count > EXAMPLES_MAX {
            return Err(Failure::invalid(
                "query",
                format!("{count} examples, must be at most {EXAMPLES_MAX}"),
            ));
        }
        Ok(())
    }

    /// Whether the request contains its vector, so that no examples have to be read.
    pub(super) fn is_complete(&self) -> bool {
        self.mean.is_none()
    }

    /// Returns the request with its vector.
    pub(super) async fn complete(&self, backend: &Backend) -> Result<v1::SearchRequest, Failure> {
        let Some(ExampleMean { positive, negative }) = &self.mean else { return Ok(self.request.clone()) };
        let mut request = self.without_examples(positive.iter().chain(negative));
        let (positive, negative) =
            (self.vectors(backend, positive).await?, self.vectors(backend, negative).await?);
        match (positive.as_slice(), self.field.spec.form) {
            ([vector], _) if negative.is_empty() => request.vector = Some(vector_to_wire(vector.clone())),
            (_, VectorForm::Sparse) => {
                request.vector = Some(vector_to_wire(sparse_mean(&positive, &negative)));
            }
            (_, VectorForm::Dense(_)) => {
                request.vector = Some(vector_to_wire(dense_mean(&positive, &negative)))
            }
            (_, VectorForm::Multi(_)) => {
                request.vector = Some(vector_to_wire(joined_members(&positive, &negative)))
            }
        }
        Ok(request)
    }

    /// Returns the request with a filter that excludes the examples.
    pub(super) fn without_examples<'b>(
        &self,
        examples: impl Iterator<Item = &'b Example>,
    ) -> v1::SearchRequest {
        let mut request = self.request.clone();
        let excluded: Vec<v1::Key> = examples.filter_map(Example::key).map(key_to_wire).collect();
        if !excluded.is_empty()
            && !self.lookup.as_ref().is_some_and(|lookup| lookup.is_outside(self.collection))
        {
            request.filter = restricted(request.filter, not(keys(excluded)));
        }
        request
    }

    /// Returns the vectors of examples. Reads those that are given by their points.
    pub(super) async fn vectors(
        &self,
        backend: &Backend,
        examples: &[Example],
    ) -> Result<Vec<Vector>, Failure> {
        let points: BTreeSet<Key> = examples.iter().filter_map(Example::key).cloned().collect();
        let points: Vec<Key> = points.into_iter().collect();
        let mut found =
            if points.is_empty() { BTreeMap::new() } else { self.point_vectors(backend, &points).await? };
        found.values_mut().for_each(|vector| normalize(self.field.spec.distance, vector));
        let vector = |example: &Example| match example {
            Example::Vector(vector) => Ok(vector.clone()),
            Example::Point(id) => id.find_in(&found).cloned().ok_or_else(|| {
                let id = &id.0;
                Failure::not_found(format!("No point with id {id} found that has the vector of the query"))
            }),
        };
        examples.iter().map(vector).collect()
    }

    async fn point_vectors(
        &self,
        backend: &Backend,
        points: &[Key],
    ) -> Result<BTreeMap<Key, Vector>, Failure> {
        let Some(lookup) = &self.lookup else {
            let reader = RecordReader { backend, collection: self.collection };
            return reader.vectors(self.field.stored, points).await;
        };
        let collection = TargetCollection::open(backend, &lookup.collection).await?;
        let field = collection.vector(lookup.vector.as_deref().unwrap_or_default())?;
        let vectors = RecordReader { backend, collection: &collection }.vectors(field.stored, points).await?;
        vectors.values().try_for_each(|vector| self.field.check("lookup_from", vector))?;
        Ok(vectors)
    }

    /// Returns the hits of a request, best first.
    pub(super) async fn run(
        &self,
        backend: &Backend,
        request: v1::SearchRequest,
    ) -> Result<Vec<Candidate>, Failure> {
        let hits = backend.search(request).await?.hits;
        hits.iter().map(|hit| Candidate::new(&hit.record, self.field.convert_score(hit.score))).collect()
    }

    /// Runs the request for each of the vectors.
    pub(super) async fn run_each(
        &self,
        backend: &Backend,
        request: &v1::SearchRequest,
        vectors: &[Vector],
    ) -> Result<Vec<Vec<Candidate>>, Failure> {
        let mut lists = Vec::with_capacity(vectors.len());
        for vectors in vectors.chunks(SEARCHES_AT_ONCE) {
            let mut searches: Vec<BoxFuture<'_, Result<Vec<Candidate>, Failure>>> = Vec::new();
            for vector in vectors {
                let vector = Some(vector_to_wire(vector.clone()));
                searches.push(self.run(backend, v1::SearchRequest { vector, ..request.clone() }).boxed());
            }
            lists.extend(try_join_all(searches).await?);
        }
        Ok(lists)
    }
}

/// Returns twice the mean of the positive vectors minus that of the negative ones, or only the first mean if there are no others.
fn sparse_mean(positive: &[Vector], negative: &[Vector]) -> Vector {
    let mut sums: BTreeMap<u32, f32> = BTreeMap::new();
    for (vector, weight, count) in weighted(positive, negative) {
        if let Vector::Sparse(pairs) = vector {
            pairs
                .iter()
                .for_each(|(index, value)| *sums.entry(*index).or_default() += value * weight / count);
        }
    }
    Vector::Sparse(sums.into_iter().collect())
}

/// Like [`sparse_mean`], for dense vectors of the same dimensions.
fn dense_mean(positive: &[Vector], negative: &[Vector]) -> Vector {
    let mut sums = vec![0.0; positive.first().map_or(0, Vector::value_count)];
    for (vector, weight, count) in weighted(positive, negative) {
        sums.iter_mut()
            .zip(vector.dense().unwrap_or_default())
            .for_each(|(sum, value)| *sum += value * weight / count);
    }
    sums.into()
}

/// Returns each example with the weight and the size of its group.
fn weighted<'a>(
    positive: &'a [Vector],
    negative: &'a [Vector],
) -> impl Iterator<Item = (&'a Vector, f32, f32)> {
    let groups = [(positive, if negative.is_empty() { 1.0 } else { 2.0 }), (negative, -1.0)];
    groups
        .into_iter()
        .flat_map(|(group, weight)| group.iter().map(move |vector| (vector, weight, group.len() as f32)))
}

/// Returns a multivector with the members of the positive vectors, and the negated members of the negative ones.
fn joined_members(positive: &[Vector], negative: &[Vector]) -> Vector {
    let mut joined = Vec::new();
    for (vectors, sign) in [(positive, 1.0), (negative, -1.0)] {
        for vector in vectors {
            if let Vector::Multi(members) = vector {
                joined.extend(members.iter().map(|member| member.iter().map(|value| sign * value).collect()));
            }
        }
    }
    Vector::Multi(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dense_examples_are_averaged_and_multivectors_joined() {
        let positive = [vec![10.0, 0.0].into(), vec![0.0, 1.0].into()];
        assert_eq!(dense_mean(&positive, &[vec![1.0, 1.0].into()]), vec![9.0, 0.0].into());
        let multi = |members: &[f32]| Vector::Multi(members.iter().map(|value| vec![*value]).collect());
        assert_eq!(joined_members(&[multi(&[1.0, 2.0])], &[multi(&[3.0])]), multi(&[1.0, 2.0, -3.0]));
    }

    #[test]
    fn sparse_examples_are_averaged() {
        let vector = |pairs: &[(u32, f32)]| Vector::Sparse(pairs.to_vec());
        let positive = [vector(&[(1, 2.0), (3, 4.0)]), vector(&[(3, 2.0)])];
        assert_eq!(sparse_mean(&positive, &[]), vector(&[(1, 1.0), (3, 3.0)]));
        assert_eq!(
            sparse_mean(&positive, &[vector(&[(1, 5.0), (7, 1.0)])]),
            vector(&[(1, -3.0), (3, 6.0), (7, -1.0)])
        );
    }
}
