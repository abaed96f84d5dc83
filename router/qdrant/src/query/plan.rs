//! Converts a query to its parts, and checks it as far as possible without a search.

use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::record::Vector;
use flotilla_proto::convert::key_to_wire;
use flotilla_proto::v1;
use prost::Message;

use super::examples::Example;
use super::formula::Formula;
use super::input::QueryInput;
use super::stage::{Scoring, Stage};
use super::vector_search::VectorSearch;
use super::{QueryPlan, QueryRequest, with_selected_parts};
use crate::failure::Failure;
use crate::filter::{all, keys, not, restricted};
use crate::list_memory::{ListMemory, take_memory};
use crate::pages::ListOptions;
use crate::scroll::{LIMIT_DEFAULT, ordered_scan, scan_request};
use crate::selection::Selection;
use crate::target::TargetCollection;

/// Maximum number of prefetches of a query, including nested ones.
const PREFETCHES_MAX: usize = 64;
/// Maximum number of points that all prefetches of a query can find.
const PREFETCHED_POINTS_MAX: usize = 100_000;

/// The size of all prefetches of a query.
#[derive(Debug, Default)]
struct PrefetchSize {
    prefetches: usize,
    points: usize,
}

impl PrefetchSize {
    fn add(&mut self, prefetch: &Stage<'_>) -> Result<(), Failure> {
        self.prefetches += 1;
        if self.prefetches > PREFETCHES_MAX {
            return Err(Failure::invalid(
                "prefetch",
                format!("a query has at most {PREFETCHES_MAX} prefetches"),
            ));
        }
        if prefetch.is_filter() {
            return Ok(());
        }
        if prefetch.limit > LIMIT_MAX as usize {
            let reason = format!("value {} invalid, must be at most {LIMIT_MAX}", prefetch.limit);
            return Err(Failure::invalid("prefetch.limit", reason));
        }
        self.points += prefetch.limit;
        if self.points > PREFETCHED_POINTS_MAX {
            let reason = format!("{} in total, must be at most {PREFETCHED_POINTS_MAX}", self.points);
            return Err(Failure::invalid("prefetch.limit", reason));
        }
        Ok(())
    }
}

impl QueryRequest {
    /// Converts the query. A simple query becomes a single call.
    pub(super) fn plan(self, collection: &TargetCollection) -> Result<QueryPlan<'_>, Failure> {
        let (stage, selection) = self.into_stage(collection)?;
        let Stage { scoring, prefetches, offset, limit, .. } = stage;
        Ok(match scoring {
            _ if limit == 0 => QueryPlan::Empty,
            Scoring::List(scan, score) if prefetches.is_empty() => {
                let options = ListOptions { offset, limit, score: Some(score), ..ListOptions::default() };
                QueryPlan::List(scan, options, selection)
            }
            Scoring::Nearest(search) if prefetches.is_empty() && search.is_complete() => {
                let request = v1::SearchRequest {
                    limit: Some(u32::try_from(limit).unwrap_or(u32::MAX)),
                    offset: u32::try_from(offset).unwrap_or(u32::MAX),
                    ..search.request
                };
                QueryPlan::Search(
                    Box::new(with_selected_parts(request, &selection)?),
                    search.field,
                    selection,
                )
            }
            _ if offset.saturating_add(limit) > LIMIT_MAX as usize => {
                let reason =
                    format!("value {limit} invalid, must be at most {LIMIT_MAX} together with `offset`");
                return Err(Failure::invalid("limit", reason));
            }
            scoring => QueryPlan::Staged(Box::new(Stage { scoring, prefetches, ..stage }), selection),
        })
    }

    /// Converts the query, also if it is simple.
    pub(super) fn into_stage(
        mut self,
        collection: &TargetCollection,
    ) -> Result<(Stage<'_>, Selection), Failure> {
        let _memory = ListMemory::limit();
        let mut selection = Selection::new(self.with_payload.take(), self.with_vector.take(), false);
        let stage = self.stage(collection, None, &mut selection, &mut PrefetchSize::default())?;
        Ok((stage, selection))
    }

    /// Converts the query or a prefetch. `outer_filter` also applies to it. An order by a field extends the selection.
    fn stage<'a>(
        self,
        collection: &'a TargetCollection,
        outer_filter: Option<&v1::Filter>,
        selection: &mut Selection,
        size: &mut PrefetchSize,
    ) -> Result<Stage<'a>, Failure> {
        let (mut limit, offset) = (self.limit.unwrap_or(LIMIT_DEFAULT), self.offset.unwrap_or(0));
        let own_filter = self.filter.unwrap_or_default().convert(collection)?;
        let filters: Vec<v1::Filter> = outer_filter.cloned().into_iter().chain(own_filter).collect();
        let mut filter = if filters.is_empty() { None } else { Some(all(filters)) };
        // The points of the query must not take places in its prefetches.
        if self.prefetch.is_some()
            && !self.lookup_from.as_ref().is_some_and(|lookup| lookup.is_outside(collection))
        {
            let examples: Vec<v1::Key> =
                self.query.iter().flat_map(QueryInput::example_keys).map(key_to_wire).collect();
            if !examples.is_empty() {
                filter = restricted(filter, not(keys(examples)));
            }
        }
        let mut prefetches = Vec::new();
        for prefetch in self.prefetch.map_or_else(Vec::new, |prefetches| prefetches.0) {
            // Each prefetch contains a copy of the filter.
            if !take_memory(filter.as_ref().map_or(0, Message::encoded_len)) {
                return Err(Failure::invalid("filter", "too large for a query with so many prefetches"));
            }
            let mut keys_only = Selection::new(None, None, false);
            // Only the whole query has an offset, as in Qdrant.
            let prefetch = QueryRequest { offset: None, ..prefetch };
            let prefetch = prefetch.stage(collection, filter.as_ref(), &mut keys_only, size)?;
            size.add(&prefetch)?;
            prefetches.push(prefetch);
        }
        let (threshold, using) = (self.score_threshold, self.using.unwrap_or_default());
        let search =
            |filter| VectorSearch::new(collection, &using, filter, threshold, self.params, self.lookup_from);
        let scoring = match self.query {
            None if !prefetches.is_empty() => {
                return Err(Failure::bad_input("cannot have prefetches without a query"));
            }
            None => Scoring::List(Box::new(scan_request(collection, filter, selection)?), 1.0),
            Some(QueryInput::OrderBy(order_by)) => {
                let (scan, ordered) = ordered_scan(collection, filter, selection.clone(), order_by)?;
                *selection = ordered;
                Scoring::List(Box::new(scan), 1.0)
            }
            Some(QueryInput::Sample) => {
                Scoring::Sample(Box::new(scan_request(collection, filter, selection)?))
            }
            Some(QueryInput::Vector(vector)) => {
                let field = collection.vector(&using)?;
                field.check_dimensions(&vector)?;
                if field.is_left_out(&vector) {
                    // All points have the score 0 for a vector without direction. An empty sparse vector finds no points.
                    let is_excluded = threshold.is_some_and(|threshold| threshold >= 0.0);
                    limit = if is_excluded || matches!(vector, Vector::Sparse(_)) { 0 } else { limit };
                    Scoring::List(Box::new(scan_request(collection, filter, selection)?), 0.0)
                } else {
                    Scoring::Nearest(Box::new(search(filter)?.nearest(Example::Vector(vector))?))
                }
            }
            Some(QueryInput::Point(id)) => {
                Scoring::Nearest(Box::new(search(filter)?.nearest(Example::Point(id))?))
            }
            Some(QueryInput::Diverse(example, diversity)) => {
                diversity.candidates(offset.saturating_add(limit))?;
                Scoring::Diverse(Box::new(search(filter)?.nearest(example)?), diversity)
            }
            Some(QueryInput::Mean { positive, negative }) => {
                Scoring::Nearest(Box::new(search(filter)?.nearest_mean(positive, negative)?))
            }
            Some(QueryInput::Examples(query)) => {
                let search = search(filter)?;
                search.check_examples(query.examples.iter())?;
                Scoring::Examples(Box::new(search), query)
            }
            Some(QueryInput::Fusion(fusion)) => {
                fusion.check(prefetches.len())?;
                Scoring::Fusion(fusion)
            }
            Some(QueryInput::Formula { .. }) if prefetches.is_empty() => {
                return Err(Failure::bad_input("cannot apply Formula without prefetches"));
            }
            Some(QueryInput::Formula { formula, defaults }) => {
                Scoring::Formula(Formula::new(&formula, defaults, collection)?.into())
            }
            Some(QueryInput::Unsupported(feature)) => return Err(Failure::unsupported(feature)),
        };
        let stage = Stage { collection, scoring, prefetches, offset, limit, threshold };
        stage.check_prefetches()?;
        Ok(stage)
    }
}
