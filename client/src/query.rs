//! Queries of several stages.

use flotilla_model::record::Vector;
use flotilla_proto::convert::{filter_to_wire, key_to_wire, value_to_wire, vector_to_wire};
use flotilla_proto::v1;
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::v1::source::Kind as SourceKind;

use crate::services::{self, rpc};
use crate::{
    Client, Filter, Key, ReadOptions, RecommendQuery, Reranker, Result, SearchResult, TextQuery, Value,
};

/// A way to score and order records. A `vector_name` may be empty for the only vector of a collection, or for
/// `default`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Source(SourceKind);

impl Source {
    /// By the distance to `vector`.
    pub fn nearest(vector_name: &str, vector: impl Into<Vector>) -> Source {
        let vector = Some(vector_to_wire(vector.into()));
        let vector_name = vector_name.to_owned();
        Source(SourceKind::Nearest(v1::Nearest { vector_name, vector, ..Default::default() }))
    }

    /// By the distance to the embedding of `text`. An empty `vector_name` selects the derived vector of the
    /// collection.
    pub fn near_text(vector_name: &str, text: &str) -> Source {
        Source(SourceKind::Nearest(v1::Nearest {
            vector_name: vector_name.to_owned(),
            text: text.to_owned(),
            ..Default::default()
        }))
    }

    /// By the BM25 score for `text`.
    pub fn text(text: TextQuery) -> Source {
        Source(SourceKind::Text(text.wire))
    }

    /// By the value of `field`, or by key if it is empty. All records have the score 1.
    pub fn scan(field: &str, is_descending: bool) -> Source {
        Source(SourceKind::Scan(v1::ScanOrder {
            order_by: field.to_owned(),
            descending: is_descending,
            ..Default::default()
        }))
    }

    /// In random order. The same seed selects the same records.
    pub fn sample(seed: u64) -> Source {
        Source(SourceKind::Sample(v1::Sample { seed }))
    }

    /// By the similarity to positive and negative examples.
    pub fn recommend(vector_name: &str, examples: RecommendQuery) -> Source {
        Source::examples(vector_name, v1::examples::Objective::Recommend(examples.wire))
    }

    /// By the number of pairs with the first record nearer than the second one, then by the similarity to the
    /// record `target`.
    pub fn discover(vector_name: &str, target: Option<Key>, pairs: &[(Key, Key)]) -> Source {
        let pairs = pairs.iter().map(|(positive, negative)| v1::discover::Pair {
            positive: Some(example(positive)),
            negative: Some(example(negative)),
        });
        let discover = v1::Discover { target: target.as_ref().map(example), context: pairs.collect() };
        Source::examples(vector_name, v1::examples::Objective::Discover(discover))
    }

    /// Compares every vector instead of searching the index. Has no effect on sources without a vector.
    pub fn exact(self) -> Source {
        self.effort(v1::effort::Kind::Exact(true))
    }

    /// Searches with the effort needed to find this share of the nearest records: above 0, at most 1.
    pub fn target_recall(self, share: f32) -> Source {
        self.effort(v1::effort::Kind::TargetRecall(share))
    }

    fn examples(vector_name: &str, objective: v1::examples::Objective) -> Source {
        Source(SourceKind::Examples(v1::Examples {
            vector_name: vector_name.to_owned(),
            effort: None,
            objective: Some(objective),
        }))
    }

    fn effort(mut self, kind: v1::effort::Kind) -> Source {
        if let SourceKind::Nearest(v1::Nearest { effort, .. })
        | SourceKind::Examples(v1::Examples { effort, .. }) = &mut self.0
        {
            *effort = Some(v1::Effort { kind: Some(kind) });
        }
        self
    }
}

fn example(key: &Key) -> v1::Example {
    v1::Example { kind: Some(v1::example::Kind::Key(key_to_wire(key))) }
}

/// A step of a query. It returns a list of hits, best first. A stage has at most 64 inputs.
#[derive(Clone, Debug)]
#[must_use]
pub struct Stage(v1::QueryStage);

impl Stage {
    /// Finds records in the collection.
    pub fn new(source: Source) -> Stage {
        Stage::of(Kind::Source(v1::Source { kind: Some(source.0) }))
    }

    /// Reciprocal rank fusion: each input contributes `1 / (k + rank / weight)`. `k` is usually 60. Without
    /// `weights`, all are 1.
    pub fn rank_fusion(inputs: impl IntoIterator<Item = Stage>, k: u32, weights: &[f32]) -> Stage {
        Stage::fuse(inputs, v1::fuse::Method::Rank(v1::RankFusion { k: Some(k), weights: weights.to_vec() }))
    }

    /// Each input contributes its score, scaled by the mean and the standard deviation of its scores.
    pub fn distribution_fusion(inputs: impl IntoIterator<Item = Stage>) -> Stage {
        Stage::fuse(inputs, v1::fuse::Method::Distribution(v1::DistributionFusion {}))
    }

    /// Each input contributes its weight times its score, scaled to 0 to 1. Without `weights`, all are 1.
    pub fn weighted_fusion(inputs: impl IntoIterator<Item = Stage>, weights: &[f32]) -> Stage {
        Stage::fuse(inputs, v1::fuse::Method::Weighted(v1::WeightedFusion { weights: weights.to_vec() }))
    }

    /// Computes the scores with a formula, such as `$score + 0.1 * ln(1 + stars) + 0.2 * $in_stock`. `$name`
    /// is 1 if the condition with this name holds, else 0. `defaults` contains values for records without a
    /// field.
    pub fn formula(
        inputs: impl IntoIterator<Item = Stage>,
        expression: &str,
        conditions: &[(&str, Filter)],
        defaults: &[(&str, Value)],
    ) -> Stage {
        Stage::of(Kind::Formula(v1::Formula {
            inputs: to_wire(inputs),
            expression: expression.to_owned(),
            conditions: conditions
                .iter()
                .map(|(name, filter)| ((*name).to_owned(), filter_to_wire(filter)))
                .collect(),
            defaults: defaults
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value_to_wire(value)))
                .collect(),
        }))
    }

    /// Scores the hits of the inputs with `source`. Vectors are compared exactly.
    pub fn rescore(inputs: impl IntoIterator<Item = Stage>, source: Source) -> Stage {
        let by = Some(v1::Source { kind: Some(source.0) });
        Stage::of(Kind::Rescore(v1::Rescore { inputs: to_wire(inputs), by, filter: None }))
    }

    /// Scores the hits of the inputs with a model. The inputs have at most 1,000 hits together.
    pub fn rerank(inputs: impl IntoIterator<Item = Stage>, reranker: Reranker) -> Stage {
        Stage::of(Kind::Rerank(v1::Rerank { inputs: to_wire(inputs), by: Some(reranker.wire) }))
    }

    /// Selects hits of `input` with different vectors (maximal marginal relevance). `diversity` is 0 (only
    /// the score counts) to 1. The limit of the input is at most 1,000.
    pub fn diversify(input: Stage, vector_name: &str, diversity: f32) -> Stage {
        let input = Some(Box::new(input.0));
        Stage::of(Kind::Diversify(Box::new(v1::Diversify {
            input,
            vector_name: vector_name.to_owned(),
            diversity: Some(diversity),
        })))
    }

    /// Considers only records that match `filter`, also in all inputs.
    pub fn filter(mut self, filter: Filter) -> Stage {
        self.0.filter = Some(filter_to_wire(&filter));
        self
    }

    /// Like [`Search::statistics_filter`](crate::Search::statistics_filter), for the source of this stage
    /// only.
    pub fn statistics_filter(mut self, filter: Filter) -> Stage {
        self.0.statistics_filter = Some(filter_to_wire(&filter));
        self
    }

    /// Sets the number of hits, 1 to 10,000. Default: 10 for the last stage, 100 for an input.
    pub fn limit(mut self, limit: u32) -> Stage {
        self.0.limit = Some(limit);
        self
    }

    /// Omits hits that score lower.
    pub fn score_threshold(mut self, score: f32) -> Stage {
        self.0.score_threshold = Some(score);
        self
    }

    fn of(kind: Kind) -> Stage {
        Stage(v1::QueryStage { kind: Some(kind), ..Default::default() })
    }

    fn fuse(inputs: impl IntoIterator<Item = Stage>, method: v1::fuse::Method) -> Stage {
        Stage::of(Kind::Fuse(v1::Fuse { inputs: to_wire(inputs), method: Some(method) }))
    }
}

fn to_wire(stages: impl IntoIterator<Item = Stage>) -> Vec<v1::QueryStage> {
    stages.into_iter().map(|stage| stage.0).collect()
}

/// A tree of stages, and the content of its response. All stages read the same state of each partition.
#[derive(Clone, Debug)]
#[must_use]
pub struct Query {
    pub(crate) wire: v1::QueryRequest,
    pub(crate) read: ReadOptions,
}

impl Query {
    /// Returns the hits of `stage`. They contain only keys and scores by default.
    pub fn new(stage: Stage) -> Query {
        Query {
            wire: v1::QueryRequest { stage: Some(stage.0), ..Default::default() },
            read: ReadOptions::new(),
        }
    }

    /// Skips this number of hits, or of groups with [`Query::group_by`].
    pub fn offset(mut self, offset: u32) -> Query {
        match &mut self.wire.page {
            Some(v1::query_request::Page::Group(grouping)) => grouping.offset = offset,
            page => *page = Some(v1::query_request::Page::Offset(offset)),
        }
        self
    }

    /// Groups the hits by the value of `field`, with at most `size` hits each. The limit of the last stage
    /// then counts groups, and the limits of all other stages are multiplied by `size`.
    pub fn group_by(mut self, field: &str, size: u32) -> Query {
        let offset = match &self.wire.page {
            Some(v1::query_request::Page::Offset(offset)) => *offset,
            Some(v1::query_request::Page::Group(grouping)) => grouping.offset,
            None => 0,
        };
        let grouping = v1::Grouping { field: field.to_owned(), size, offset, ..Default::default() };
        self.wire.page = Some(v1::query_request::Page::Group(grouping));
        self
    }
}

impl Client {
    /// Runs a query of several stages.
    pub async fn query(&self, collection: &str, query: Query) -> Result<SearchResult> {
        let read = self.resolve_read(collection, query.read);
        let message =
            v1::QueryRequest { collection: collection.to_owned(), read: Some(read.to_wire()), ..query.wire };
        let call =
            self.call_preferred(&message, read.preference_or_default(), rpc!(services::searching, query));
        SearchResult::from_response(call.await?)
    }
}
