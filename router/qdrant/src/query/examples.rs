//! Translates queries by examples.
//!
//! Flotilla reads the examples itself, with two exceptions: points of another collection (`lookup_from`), and
//! an average with the distance cosine that contains vectors of the request. Flotilla scales all examples to
//! unit length, Qdrant only those of points.

use std::collections::BTreeMap;

use flotilla_model::limits::EXAMPLES_MAX;
use flotilla_model::query::examples::dense_mean;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{Distance, VectorForm};
use flotilla_proto::convert::vector_to_wire;
use flotilla_proto::v1;
use flotilla_proto::v1::examples::Objective;
use serde::Deserialize;

use super::reader::RecordReader;
use crate::backend::Backend;
use crate::call::NoShardKey;
use crate::failure::Failure;
use crate::ids::PointId;
use crate::target::{TargetCollection, VectorField, collection_name};
use crate::vectors::Document;

/// A vector, or the vector of a point.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Example {
    Vector(Vector),
    Point(PointId),
    /// Becomes a vector before the translation.
    Document(Box<Document>),
}

/// The error for a document that reaches the translation.
pub(super) fn not_embedded() -> Failure {
    Failure::unsupported("A document in this place is")
}

/// A query by examples.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ExampleQuery {
    pub(super) kind: ExampleKind,
    pub(super) examples: Vec<Example>,
}

/// The meaning of the examples.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExampleKind {
    /// This number of positive examples precedes the negative ones.
    Recommend(v1::RecommendStrategy, usize),
    /// A target, followed by pairs.
    Discovery,
    /// Pairs of a positive and a negative example.
    Context,
}

/// Another collection, which contains the vectors of examples.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct LookupLocation {
    pub(super) collection: String,
    /// Name of the vector there. Default: `using`.
    pub(super) vector: Option<String>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

impl LookupLocation {
    /// Whether the points belong to another collection. They can then have the same ids as points of the
    /// result.
    pub(super) fn is_outside(&self, searched: &TargetCollection) -> bool {
        collection_name(&self.collection).is_ok_and(|name| name != searched.name)
    }
}

impl ExampleQuery {
    /// Returns the query for the points that are nearest to one example.
    pub(super) fn nearest(example: Example) -> ExampleQuery {
        ExampleQuery {
            kind: ExampleKind::Recommend(v1::RecommendStrategy::AverageVector, 1),
            examples: vec![example],
        }
    }

    /// Returns the number of positive examples, if the query searches for their average.
    pub(super) fn averaged(&self) -> Option<usize> {
        match self.kind {
            ExampleKind::Recommend(v1::RecommendStrategy::AverageVector, positive) => Some(positive),
            _ => None,
        }
    }

    /// Returns the ids of the examples that are points.
    pub(super) fn points(&self) -> impl Iterator<Item = &PointId> {
        self.examples.iter().filter_map(Example::point)
    }

    /// Checks the number of examples, and [fits](VectorField::fit) their vectors to the field.
    pub(super) fn fit(&mut self, field: VectorField<'_>) -> Result<(), Failure> {
        match self.examples.len() {
            _ if self.averaged() == Some(0) => {
                return Err(Failure::bad_input(
                    "At least one positive vector ID required with this strategy",
                ));
            }
            0 => return Err(Failure::bad_input("At least one example required")),
            1..=EXAMPLES_MAX => {}
            count => {
                return Err(Failure::invalid(
                    "query",
                    format!("{count} examples, must be at most {EXAMPLES_MAX}"),
                ));
            }
        }
        self.examples.iter_mut().try_for_each(|example| match example {
            Example::Vector(vector) => field.fit("query", vector).and_then(|()| field.check("query", vector)),
            Example::Point(_) => Ok(()),
            Example::Document(_) => Err(not_embedded()),
        })
    }

    /// Whether the average depends on the lengths of vectors that Flotilla would scale, or would not
    /// truncate.
    pub(super) fn depends_on_lengths(&self, field: VectorField<'_>) -> bool {
        self.averaged().is_some()
            && matches!(field.spec.form.of_query(), VectorForm::Dense(_))
            && (field.is_uint8
                || field.spec.distance == Distance::Cosine && self.points().count() < self.examples.len())
    }

    /// Returns the same query with vectors instead of points.
    pub(super) async fn with_vectors(
        self,
        reader: RecordReader<'_>,
        field: VectorField<'_>,
        lookup: Option<&LookupLocation>,
    ) -> Result<ExampleQuery, Failure> {
        let keys: Vec<Key> = self.points().map(|id| id.0.clone()).collect();
        let mut found = match lookup {
            Some(lookup) if !keys.is_empty() => lookup.vectors(reader.backend, field, &keys).await?,
            _ => reader.vectors(field.stored, &keys).await?,
        };
        found.values_mut().for_each(|vector| field.normalize(vector));
        let averaged = self.averaged().filter(|_| self.depends_on_lengths(field));
        let mut vectors = Vec::with_capacity(self.examples.len());
        for example in self.examples {
            vectors.push(match example {
                Example::Vector(vector) => vector,
                Example::Document(_) => return Err(not_embedded()),
                Example::Point(id) => id.find_in(&found).cloned().ok_or_else(|| {
                    Failure::not_found(format!(
                        "No point with id {} found that has the vector of the query",
                        id.0
                    ))
                })?,
            });
        }
        let Some(positive) = averaged else {
            return Ok(ExampleQuery {
                kind: self.kind,
                examples: vectors.into_iter().map(Example::Vector).collect(),
            });
        };
        let mean = dense_mean(&vectors[..positive], &vectors[positive..], false);
        let mut mean = Vector::Dense(mean.into_iter().map(|value| value as f32).collect());
        field.cast(&mut mean);
        Ok(ExampleQuery::nearest(Example::Vector(mean)))
    }

    pub(super) fn into_wire(self) -> Objective {
        let mut examples = self.examples.into_iter().map(Example::into_wire);
        if let ExampleKind::Recommend(strategy, positive) = self.kind {
            let positive = examples.by_ref().take(positive).collect();
            return Objective::Recommend(v1::Recommend {
                positive,
                negative: examples.collect(),
                strategy: strategy.into(),
            });
        }
        let target = if self.kind == ExampleKind::Discovery { examples.next() } else { None };
        let mut context = Vec::new();
        while let Some(positive) = examples.next() {
            context.push(v1::discover::Pair { positive: Some(positive), negative: examples.next() });
        }
        Objective::Discover(v1::Discover { target, context })
    }
}

impl LookupLocation {
    /// Reads the vectors of points, and checks them for the searched field.
    async fn vectors(
        &self,
        backend: &Backend,
        searched: VectorField<'_>,
        keys: &[Key],
    ) -> Result<BTreeMap<Key, Vector>, Failure> {
        let collection = TargetCollection::open_lookup(backend, &self.collection).await?;
        let reader = RecordReader { backend, collection: &collection };
        reader.check_existence(keys).await?;
        let field = collection.vector(self.vector.as_deref().unwrap_or_default())?;
        let mut vectors = reader.vectors(field.stored, keys).await?;
        for vector in vectors.values_mut() {
            field.normalize(vector);
            searched.fit("lookup_from", vector)?;
            searched.check("lookup_from", vector)?;
        }
        Ok(vectors)
    }
}

impl Example {
    pub(super) fn point(&self) -> Option<&PointId> {
        if let Example::Point(id) = self { Some(id) } else { None }
    }

    fn into_wire(self) -> v1::Example {
        let kind = match self {
            Example::Vector(vector) => v1::example::Kind::Vector(vector_to_wire(vector)),
            Example::Point(id) => v1::example::Kind::Key(id.to_wire()),
            // The router rejects an empty example.
            Example::Document(_) => return v1::Example::default(),
        };
        v1::Example { kind: Some(kind) }
    }
}
