//! Selects the call of Flotilla's services that answers a query, and runs it.

use std::ops::Range;

use flotilla_model::action::Scan;
use flotilla_model::limits::LIMIT_MAX;
use flotilla_model::schema::{CollectionSpec, VectorSpec};
use flotilla_proto::convert::{StageDraft, scan_order_from_wire};
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::v1::source::Kind as SourceKind;
use flotilla_proto::{passed, v1};
use flotilla_router::{QueryMessage, RecordRequest, SearchMessage};

use super::formula::with_qdrant_text;
use super::input::QueryInput;
use super::reader::RecordReader;
use super::request::QueryRequest;
use super::stage::{ScoreForm, Stage};
use crate::failure::Failure;
use crate::pages::ListOptions;
use crate::scroll::{LIMIT_DEFAULT, scan_request};
use crate::selection::Selection;
use crate::target::TargetCollection;

/// How to answer a query.
pub(super) struct QueryPlan<'a> {
    pub(super) call: PlannedCall<'a>,
    pub(super) scores: ScoreForm,
    pub(super) selection: Selection,
}

pub(super) enum PlannedCall<'a> {
    /// The result is empty.
    None,
    /// A search by vector. It can share a call with the other searches of a batch.
    Search(SearchMessage),
    /// Points by id or by the value of a field. They are read page by page, so their number has no limit.
    List(Box<RecordRequest<Scan>>, ListOptions),
    /// A page that ends behind the highest limit. It exists only if the query has fewer matches than that.
    AllMatches(Box<Stage<'a>>, Range<usize>),
    /// Any other query, with its offset.
    Query(Box<Stage<'a>>, u32),
}

impl QueryRequest {
    pub(super) fn plan(self, collection: &TargetCollection) -> Result<QueryPlan<'_>, Failure> {
        // A sample of the collection has no pages.
        let is_sample = matches!(self.query, Some(QueryInput::Sample)) && self.prefetches().is_empty();
        let offset = self.offset.filter(|_| !is_sample).unwrap_or(0);
        let end = offset.saturating_add(self.limit.unwrap_or(LIMIT_DEFAULT));
        let (stage, selection) = self.translate(collection)?;
        let (with_payload, fields) = selection.payload_request()?;
        let scores = stage.scores;
        let limit = stage.draft.limit.unwrap_or(0);
        let call = match stage.draft.kind {
            _ if limit == 0 => PlannedCall::None,
            Some(Kind::Source(v1::Source { kind: Some(SourceKind::Scan(order)) })) => {
                let v1::ScanOrder { order_by, descending, order_from, then_by } = order;
                let mut scan = scan_request(collection, stage.draft.filter, &selection)?;
                scan.action.order = scan_order_from_wire(&order_by, descending, order_from, &then_by)
                    .map_err(Failure::internal)?;
                let options = ListOptions { offset, limit: limit as usize, score: Some(scores.convert(1.0)) };
                PlannedCall::List(Box::new(scan), options)
            }
            _ if end > LIMIT_MAX as usize => PlannedCall::AllMatches(Box::new(stage), offset..end),
            // Only a query has the option `sum_squares`.
            Some(Kind::Source(v1::Source { kind: Some(SourceKind::Nearest(nearest)) }))
                if !collection.vectors.get(&nearest.vector_name).is_some_and(VectorSpec::can_sum_squares) =>
            {
                let effort = nearest.effort.and_then(|effort| effort.kind);
                let candidates = match effort {
                    Some(v1::effort::Kind::Candidates(candidates)) => candidates,
                    _ => v1::effort::Candidates::default(),
                };
                let options = v1::SearchRequest {
                    collection: collection.name.clone(),
                    vector_name: nearest.vector_name,
                    vector: nearest.vector,
                    passages: no_passages(collection),
                    limit: Some(limit),
                    offset: offset as u32,
                    score_threshold: stage.draft.score_threshold,
                    ef: candidates.ef,
                    oversampling: candidates.oversampling,
                    exact: effort == Some(v1::effort::Kind::Exact(true)),
                    with_payload,
                    fields,
                    with_vectors: selection.needs_vectors(),
                    ..Default::default()
                };
                let StageDraft { filter, statistics_filter, .. } = stage.draft;
                PlannedCall::Search(SearchMessage { options: Box::new(options), filter, statistics_filter })
            }
            _ => PlannedCall::Query(Box::new(stage), offset as u32),
        };
        Ok(QueryPlan { call, scores, selection })
    }
}

/// Returns a page of all matches of a query. Fails if there can be more matches than a query returns.
pub(super) async fn page_of_all_matches(
    reader: RecordReader<'_>,
    stage: Stage<'_>,
    page: Range<usize>,
    selection: &Selection,
) -> Result<Vec<passed::Hit>, Failure> {
    let capacity = stage.capacity;
    let stage = stage.with_limit(LIMIT_MAX as usize);
    let hits = run_query(reader, stage, v1::query_request::Page::Offset(0), selection).await?.hits;
    if hits.len() >= capacity {
        let reason = format!(
            "value {} invalid, must be at most {LIMIT_MAX} together with `offset`, unless fewer than {capacity} points match",
            page.len()
        );
        return Err(Failure::invalid("limit", reason));
    }
    Ok(hits.into_iter().skip(page.start).collect())
}

/// Runs a query tree. The scores of the response are those of Flotilla.
pub(super) async fn run_query(
    reader: RecordReader<'_>,
    stage: Stage<'_>,
    page: v1::query_request::Page,
    selection: &Selection,
) -> Result<passed::SearchResponse, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    let stage = Some(stage.complete(reader).await?);
    let options = v1::QueryRequest {
        collection: reader.collection.name.clone(),
        page: Some(page),
        sum_squares: true,
        passages: no_passages(reader.collection),
        with_payload,
        fields,
        with_vectors: selection.needs_vectors(),
        ..Default::default()
    };
    reader.backend.query(QueryMessage { options, stage }).await.map_err(with_qdrant_text)
}

/// Responses of Qdrant have no place for passages.
fn no_passages(collection: &CollectionSpec) -> Option<v1::PassageOptions> {
    (!collection.embeddings.is_empty()).then_some(v1::PassageOptions { limit: Some(0), as_hits: false })
}
