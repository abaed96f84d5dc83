//! The requested content of a response, besides the keys and scores of the hits.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::projection::Projection;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::{aggregations_from_wire, value_from_wire, value_to_wire};
use flotilla_proto::{shard, v1};

use super::highlights::HighlightOptions;

/// The fields of a request that select the content of its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output<'a> {
    pub(crate) with_payload: bool,
    pub(crate) with_vectors: bool,
    pub(crate) fields: &'a [String],
    pub(crate) highlight: Option<&'a v1::Highlight>,
    pub(crate) aggregations: &'a BTreeMap<String, v1::Aggregation>,
    pub(crate) aggregation_scope: i32,
    pub(crate) with_total: bool,
    pub(crate) explain: bool,
}

/// An [`Output`] that is valid for its collection.
pub(super) struct CheckedOutput<'a> {
    pub(super) requested: Output<'a>,
    pub(super) highlight: Option<HighlightOptions>,
    pub(super) aggregates_hits: bool,
    projection: Option<Projection>,
}

impl<'a> CheckedOutput<'a> {
    pub(super) fn new(requested: Output<'a>, spec: &CollectionSpec) -> Result<CheckedOutput<'a>, Violation> {
        if !requested.aggregations.is_empty() {
            aggregations_from_wire(requested.aggregations.clone(), spec)?;
        }
        let scope = v1::AggregationScope::try_from(requested.aggregation_scope)
            .map_err(|_| Violation::range("aggregation_scope", 0, 2, requested.aggregation_scope))?;
        Ok(CheckedOutput {
            requested,
            highlight: requested.highlight.map(HighlightOptions::new).transpose()?,
            aggregates_hits: scope == v1::AggregationScope::Hits,
            projection: Projection::new(requested.fields)?,
        })
    }

    /// Returns the request for the records of the hits, without target, keys and view. Highlights need the
    /// whole payload, even if the caller requests only a part of it.
    pub(super) fn record_parts(&self) -> shard::GetRequest {
        let Output { with_payload, with_vectors, fields, .. } = self.requested;
        if self.highlight.is_some() {
            return shard::GetRequest { with_payload: true, with_vectors, ..Default::default() };
        }
        let with_payload = with_payload || !fields.is_empty();
        shard::GetRequest { with_payload, with_vectors, fields: fields.to_vec(), ..Default::default() }
    }

    /// Returns the part of a whole payload that the caller requested.
    pub(super) fn visible_payload(
        &self,
        payload: BTreeMap<String, v1::Value>,
    ) -> BTreeMap<String, v1::Value> {
        match &self.projection {
            Some(projection) => {
                let values = payload
                    .into_iter()
                    .filter_map(|(name, value)| Some((name, value_from_wire("payload", value).ok()?)));
                projection
                    .apply(values.collect())
                    .into_iter()
                    .map(|(name, value)| (name, value_to_wire(&value)))
                    .collect()
            }
            None if self.requested.with_payload => payload,
            None => BTreeMap::new(),
        }
    }
}
