//! The requested content of a response, besides the keys and scores of the hits.

use std::collections::BTreeMap;

use flotilla_model::action::RecordContent;
use flotilla_model::filter::Regex;
use flotilla_model::projection::Projection;
use flotilla_proto::convert::{CheckedAggregations, value_from_wire, value_to_wire};
use flotilla_proto::{shard, v1};

use super::highlights::HighlightOptions;

/// The options that all forms of a query share.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) content: RecordContent,
    pub(crate) highlight: Option<HighlightOptions>,
    pub(crate) passages: Option<v1::PassageOptions>,
    pub(crate) aggregations: CheckedAggregations,
    /// The aggregations that ignore a part of the filter, one for each of the query's `facet_roots`.
    pub(crate) facets: Vec<CheckedAggregations>,
    /// Maximum number of lines of a hit, and the patterns for them by field.
    pub(crate) lines: usize,
    pub(crate) patterns: BTreeMap<String, Vec<Regex>>,
    /// Whether the aggregations cover only the hits of the response, instead of all matches.
    pub(crate) aggregates_hits: bool,
    pub(crate) with_total: bool,
    pub(crate) explain: bool,
}

impl Output {
    /// Whether the response has a total or aggregations.
    pub(super) fn has_summary(&self) -> bool {
        self.with_total || !self.aggregations.list.is_empty() || !self.facets.is_empty()
    }

    /// Whether the response has highlights or lines.
    pub(super) fn has_excerpts(&self) -> bool {
        self.highlight.is_some() || self.lines > 0
    }

    /// Returns the request for the records of the hits, without target, keys and view. Excerpts need the
    /// whole payload, even if the caller requests only a part of it.
    pub(super) fn record_parts(&self) -> shard::GetRequest {
        let RecordContent { with_payload, with_vectors, ref fields } = self.content;
        if self.has_excerpts() {
            return shard::GetRequest { with_payload: true, with_vectors, ..Default::default() };
        }
        let with_payload = with_payload || !fields.is_empty();
        shard::GetRequest { with_payload, with_vectors, fields: fields.to_vec(), ..Default::default() }
    }

    /// Returns the part of a whole payload that the caller requested.
    pub(super) fn visible_payload(
        &self,
        projection: Option<&Projection>,
        payload: BTreeMap<String, v1::Value>,
    ) -> BTreeMap<String, v1::Value> {
        match projection {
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
            None if self.content.with_payload => payload,
            None => BTreeMap::new(),
        }
    }
}
