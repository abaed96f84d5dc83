//! Several searches with one list of hits.

use flotilla_proto::convert::{filter_to_wire, value_to_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::combine_request::Scoring;

use crate::{Client, Filter, ReadOptions, RecordParts, Result, Search, SearchResult, Value};

/// Up to 64 searches, and a way to combine their scores. The limit of each search is its number of candidates.
#[derive(Clone, Debug)]
#[must_use]
pub struct CombinedSearch {
    wire: v1::CombineRequest,
    read: ReadOptions,
}

impl CombinedSearch {
    /// Returns the ten best hits by reciprocal rank fusion, with k = 60. Hits contain only keys and scores by default.
    pub fn new(searches: impl IntoIterator<Item = Search>) -> CombinedSearch {
        let searches = searches.into_iter().map(|search| search.wire).collect();
        CombinedSearch {
            wire: v1::CombineRequest { searches, ..Default::default() },
            read: ReadOptions::default(),
        }
    }

    /// Each search contributes `1 / (k + rank / weight)`. Without `weights`, all are 1.
    pub fn rank_fusion(mut self, k: u32, weights: &[f32]) -> CombinedSearch {
        self.wire.scoring =
            Some(Scoring::RankFusion(v1::RankFusion { k: Some(k), weights: weights.to_vec() }));
        self
    }

    /// Each search contributes its score, scaled by the mean and the standard deviation of its scores.
    pub fn distribution_fusion(mut self) -> CombinedSearch {
        self.wire.scoring = Some(Scoring::DistributionFusion(v1::DistributionFusion {}));
        self
    }

    /// Computes the scores with a formula, such as `$score + 0.1 * ln(1 + stars) + 0.2 * $in_stock`. `$name` is 1 if the condition with
    /// this name holds, else 0. `defaults` contains values for records without a field.
    pub fn formula(
        mut self,
        expression: &str,
        conditions: &[(&str, Filter)],
        defaults: &[(&str, Value)],
    ) -> CombinedSearch {
        self.wire.scoring = Some(Scoring::Formula(v1::Formula {
            expression: expression.to_owned(),
            conditions: conditions
                .iter()
                .map(|(name, filter)| ((*name).to_owned(), filter_to_wire(filter)))
                .collect(),
            defaults: defaults
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value_to_wire(value)))
                .collect(),
        }));
        self
    }

    /// Sets the number of hits, 1 to 10,000.
    pub fn limit(mut self, limit: u32) -> CombinedSearch {
        self.wire.limit = Some(limit);
        self
    }

    /// Skips this number of hits.
    pub fn offset(mut self, offset: u32) -> CombinedSearch {
        self.wire.offset = offset;
        self
    }

    /// Selects the parts of the records that the hits contain.
    pub fn with(mut self, parts: RecordParts) -> CombinedSearch {
        (self.wire.with_payload, self.wire.with_vectors) = (parts.payload, parts.vectors);
        self
    }

    /// Sets the read options of all searches.
    pub fn read(mut self, read: ReadOptions) -> CombinedSearch {
        self.read = read;
        self
    }
}

impl Client {
    /// Runs several searches, and returns their best records by the combined score.
    pub async fn combine(&self, collection: &str, search: CombinedSearch) -> Result<SearchResult> {
        let read = self.resolve_read(collection, search.read);
        let message = v1::CombineRequest {
            collection: collection.to_owned(),
            read: Some(read.to_wire()),
            ..search.wire
        };
        let send = |channel, request| async move { Client::searching(channel).combine(request).await };
        SearchResult::from_response(
            self.call_with_retries(message, read.preference_or_default(), send).await?,
        )
    }
}
