//! Converts the messages of full-text searches.

use flotilla_model::Violation;
use flotilla_model::fulltext::{MatchMode, check_text_field};
use flotilla_model::limits::TEXT_PARTITION_EXPANSIONS_MAX;
use flotilla_model::record::Vector;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{clauses_from_wire, expansions_from_wire};
use flotilla_proto::{shard, v1};
use flotilla_query::{TextSearch, TextStats, TextStatsRequest};

use crate::partition::{ReadTerms, Replica};

/// Converts a request for term statistics.
fn text_stats_request_from_wire(
    request: shard::TextStatsRequest,
    spec: &CollectionSpec,
) -> Result<TextStatsRequest, Violation> {
    let analyzer = check_text_field("field", &request.field, spec)?;
    let expansions = expansions_from_wire("expand", request.expand)?;
    let clauses = clauses_from_wire("clauses", request.clauses)?;
    Ok(TextStatsRequest::new(&request.field, analyzer, expansions, TEXT_PARTITION_EXPANSIONS_MAX, &clauses))
}

/// Converts term statistics, which were computed from the view at `log_index`.
fn text_stats_to_wire(stats: TextStats, log_index: u64) -> shard::TextStatsResponse {
    let expansions = stats.expansions.into_iter().map(|(words, cut)| shard::ExpandedTerms {
        words: words.into_iter().map(|(word, records)| shard::ExpandedTerm { word, records }).collect(),
        truncated: cut,
    });
    shard::TextStatsResponse {
        log_index,
        records: stats.totals.records,
        words: stats.totals.words,
        containing: stats.totals.containing,
        expansions: expansions.collect(),
    }
}

/// Converts a full-text search. The router provides the expanded terms and their weights.
pub(super) fn text_from_wire(
    text: &v1::TextQuery,
    scoring: Option<shard::TextScoring>,
    spec: &CollectionSpec,
) -> Result<TextSearch, Violation> {
    let analyzer = check_text_field("text.field", &text.field, spec)?;
    let scoring = scoring.ok_or_else(|| Violation::new("scoring", "is missing"))?;
    if !scoring.mean_length.is_finite() || scoring.mean_length <= 0.0 {
        let reason = format!("must be a number above 0, got {}", scoring.mean_length);
        return Err(Violation::new("scoring.mean_length", reason));
    }
    let clauses = clauses_from_wire("scoring.clauses", scoring.clauses)?;
    if clauses.is_empty() {
        return Err(Violation::new("scoring.clauses", "at least 1 clause is required, got 0"));
    }
    let match_mode = match (text.phrase, text.operator()) {
        (true, _) => MatchMode::Phrase,
        (false, v1::TextOperator::All) => MatchMode::All,
        (false, v1::TextOperator::Any | v1::TextOperator::Unspecified) => MatchMode::Any,
    };
    Ok(TextSearch::new(&text.field, analyzer, match_mode, &clauses, scoring.mean_length))
}

/// Returns the statistics of a text field or of a sparse vector.
pub(super) async fn term_stats(
    replica: &Replica,
    request: shard::TextStatsRequest,
    read_terms: ReadTerms<'_>,
) -> Result<shard::TextStatsResponse, ApiError> {
    let spec = replica.spec();
    if request.vector.is_empty() {
        let (stats, log_index) =
            replica.term_weights(text_stats_request_from_wire(request, &spec)?, read_terms).await?;
        return Ok(text_stats_to_wire(stats, log_index));
    }
    let (name, vector) = spec.vector(&request.vector)?;
    vector.check_vector(
        "indices",
        &Vector::Sparse(request.indices.iter().map(|index| (*index, 1.0)).collect()),
    )?;
    let (stats, log_index) =
        replica.sparse_stats(spec.column_name(name).to_owned(), request.indices, read_terms).await?;
    Ok(shard::TextStatsResponse {
        log_index,
        records: stats.records,
        containing: stats.containing,
        ..Default::default()
    })
}
