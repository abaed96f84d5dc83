//! A query with decoded filters, before the check against its collection.
//!
//! The meaning of the other options depends on the schema, for example on the default vector. So a router's
//! services keep the draft, and pass only the result of [`QueryDraft::check`] to the layers below them.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_model::query::Query;
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use prost::Message as _;

use super::query_from_stages;
use super::search::query_from_search;
use crate::convert::filter::filter_to_wire;
use crate::convert::record::{key_from_wire, key_to_wire};
use crate::v1;
use crate::v1::query_stage::Kind;

/// A query without the filter that applies to all its stages. The messages contain no filters.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a request has one draft")]
pub enum QueryDraft {
    /// The short form, and the filter for its statistics.
    Search(v1::SearchRequest, Option<Arc<Filter>>),
    /// The options of the result, and the last stage.
    Stages(v1::QueryRequest, Option<Box<StageDraft>>),
}

/// A stage of a [`QueryDraft`].
#[derive(Clone, Debug, Default)]
pub struct StageDraft {
    /// The options of the operation, without inputs and filters.
    pub kind: Option<Kind>,
    /// The stages whose hits this one consumes.
    pub inputs: Vec<StageDraft>,
    /// Applies to the stage and to its inputs.
    pub filter: Option<Arc<Filter>>,
    /// Applies to the hits that the inputs of a rescore have returned.
    pub late_filter: Option<Arc<Filter>>,
    /// Selects the records that count for the weights of words.
    pub statistics_filter: Option<Arc<Filter>>,
    /// The conditions of a formula, by name.
    pub conditions: BTreeMap<String, Arc<Filter>>,
    /// Maximum number of hits.
    pub limit: Option<u32>,
    /// Minimum score.
    pub score_threshold: Option<f32>,
}

/// Receives the key of an example, and can return another key for it.
type ExampleVisitor<'a> = dyn FnMut(Key) -> Option<Key> + 'a;

impl QueryDraft {
    /// Returns the query tree, with `filter` in all stages.
    ///
    /// # Errors
    /// A violation with the path of the offending field.
    pub fn check(&self, filter: Option<&Arc<Filter>>, spec: &CollectionSpec) -> Result<Query, Violation> {
        match self {
            QueryDraft::Search(options, statistics) => {
                query_from_search(options, filter, statistics.as_ref(), spec)
            }
            QueryDraft::Stages(options, Some(root)) => query_from_stages(options, root, filter, spec),
            QueryDraft::Stages(_, None) => Err(Violation::new("stage", "is missing")),
        }
    }

    /// Returns the filters of all stages.
    pub fn filters_mut(&mut self) -> Vec<&mut Arc<Filter>> {
        match self {
            QueryDraft::Search(_, statistics) => statistics.iter_mut().collect(),
            QueryDraft::Stages(_, root) => root.as_deref_mut().map_or_default(StageDraft::filters_mut),
        }
    }

    /// Calls `visit` with the key of each example, and replaces the key by the result, if there is one.
    pub fn visit_examples(&mut self, visit: &mut ExampleVisitor<'_>) {
        match self {
            QueryDraft::Search(options, _) => {
                if let Some(v1::Recommend { positive, negative, .. }) = &mut options.recommend {
                    visit_keys(positive.iter_mut().chain(negative), visit);
                }
            }
            QueryDraft::Stages(_, root) => root.iter_mut().for_each(|root| root.visit_examples(visit)),
        }
    }
}

impl StageDraft {
    /// Returns the examples, if the source of the stage has any.
    pub fn examples_mut(&mut self) -> Option<&mut v1::Examples> {
        let (Kind::Source(source) | Kind::Rescore(v1::Rescore { by: Some(source), .. })) =
            self.kind.as_mut()?
        else {
            return None;
        };
        match source.kind.as_mut()? {
            v1::source::Kind::Examples(examples) => Some(examples),
            _ => None,
        }
    }

    /// Returns the approximate size of the stage and its inputs as a message, in bytes.
    pub fn encoded_len(&self) -> usize {
        let filters = [&self.filter, &self.late_filter, &self.statistics_filter].into_iter().flatten();
        let filters =
            filters.chain(self.conditions.values()).map(|filter| filter_to_wire(filter).encoded_len());
        let inputs = self.inputs.iter().map(StageDraft::encoded_len);
        filters.chain(inputs).chain(self.kind.as_ref().map(Kind::encoded_len)).sum()
    }

    fn filters_mut(&mut self) -> Vec<&mut Arc<Filter>> {
        let own = [&mut self.filter, &mut self.late_filter, &mut self.statistics_filter];
        let of_inputs = self.inputs.iter_mut().flat_map(StageDraft::filters_mut);
        own.into_iter().flatten().chain(self.conditions.values_mut()).chain(of_inputs).collect()
    }

    fn visit_examples(&mut self, visit: &mut ExampleVisitor<'_>) {
        match self.examples_mut().and_then(|examples| examples.objective.as_mut()) {
            Some(v1::examples::Objective::Recommend(v1::Recommend { positive, negative, .. })) => {
                visit_keys(positive.iter_mut().chain(negative), visit);
            }
            Some(v1::examples::Objective::Discover(v1::Discover { target, context })) => {
                let pairs = context.iter_mut().flat_map(|pair| [&mut pair.positive, &mut pair.negative]);
                visit_keys(pairs.flatten().chain(target), visit);
            }
            None => {}
        }
        self.inputs.iter_mut().for_each(|input| input.visit_examples(visit));
    }
}

/// Skips invalid keys, which the check rejects.
fn visit_keys<'a>(examples: impl Iterator<Item = &'a mut v1::Example>, visit: &mut ExampleVisitor<'_>) {
    for example in examples {
        if let Some(v1::example::Kind::Key(key)) = &mut example.kind
            && let Some(other) = key_from_wire("", Some(key.clone())).ok().and_then(&mut *visit)
        {
            *key = key_to_wire(&other);
        }
    }
}
