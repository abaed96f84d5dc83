//! Selects the call of Flotilla's services that answers a query, and runs it.

use flotilla_model::limits::LIMIT_MAX;
use flotilla_proto::v1::query_stage::Kind;
use flotilla_proto::v1::source::Kind as SourceKind;
use flotilla_proto::{passed, v1};

use super::reader::RecordReader;
use super::request::QueryRequest;
use super::stage::{ScoreForm, Stage};
use crate::failure::Failure;
use crate::pages::ListOptions;
use crate::scroll::scan_request;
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
    Search(Box<v1::SearchRequest>),
    /// Points by id or by the value of a field. They are read page by page, so their number has no limit.
    List(Box<v1::ScanRequest>, ListOptions),
    /// Any other query, with its offset.
    Query(Box<Stage<'a>>, u32),
}

impl QueryRequest {
    pub(super) fn plan(self, collection: &TargetCollection) -> Result<QueryPlan<'_>, Failure> {
        let offset = self.offset.unwrap_or(0);
        let (stage, selection) = self.translate(collection)?;
        let (with_payload, fields) = selection.payload_request()?;
        let scores = stage.scores;
        let limit = stage.wire.limit.unwrap_or(0);
        let call = match stage.wire.kind {
            _ if limit == 0 => PlannedCall::None,
            Some(Kind::Source(v1::Source { kind: Some(SourceKind::Scan(order)) })) => {
                let v1::ScanOrder { order_by, descending, order_from, then_by } = order;
                let scan = scan_request(collection, stage.wire.filter, &selection)?;
                let options = ListOptions {
                    offset,
                    limit: limit as usize,
                    score: Some(scores.convert(1.0)),
                    ..Default::default()
                };
                PlannedCall::List(
                    Box::new(v1::ScanRequest { order_by, descending, order_from, then_by, ..scan }),
                    options,
                )
            }
            Some(Kind::Source(v1::Source { kind: Some(SourceKind::Nearest(nearest)) })) => {
                let effort = nearest.effort.and_then(|effort| effort.kind);
                let candidates = match effort {
                    Some(v1::effort::Kind::Candidates(candidates)) => candidates,
                    _ => v1::effort::Candidates::default(),
                };
                PlannedCall::Search(Box::new(v1::SearchRequest {
                    collection: collection.name.clone(),
                    vector_name: nearest.vector_name,
                    vector: nearest.vector,
                    filter: stage.wire.filter,
                    statistics_filter: stage.wire.statistics_filter,
                    limit: Some(limit),
                    offset: u32::try_from(offset).unwrap_or(u32::MAX),
                    score_threshold: stage.wire.score_threshold,
                    ef: candidates.ef,
                    oversampling: candidates.oversampling,
                    exact: effort == Some(v1::effort::Kind::Exact(true)),
                    with_payload,
                    fields,
                    with_vectors: selection.needs_vectors(),
                    ..Default::default()
                }))
            }
            _ if offset.saturating_add(limit as usize) > LIMIT_MAX as usize => {
                let reason =
                    format!("value {limit} invalid, must be at most {LIMIT_MAX} together with `offset`");
                return Err(Failure::invalid("limit", reason));
            }
            _ => PlannedCall::Query(Box::new(stage), offset as u32),
        };
        Ok(QueryPlan { call, scores, selection })
    }
}

/// Runs a query tree. The scores of the response are those of Flotilla.
pub(super) async fn run_query(
    reader: RecordReader<'_>,
    stage: Stage<'_>,
    page: v1::query_request::Page,
    selection: &Selection,
) -> Result<passed::SearchResponse, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    let request = v1::QueryRequest {
        collection: reader.collection.name.clone(),
        stage: Some(stage.complete(reader).await?),
        page: Some(page),
        with_payload,
        fields,
        with_vectors: selection.needs_vectors(),
        ..Default::default()
    };
    reader.backend.query(request).await
}
