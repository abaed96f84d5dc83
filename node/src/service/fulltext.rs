//! The first phase of a search in several partitions: the statistics of text fields or of a sparse vector.

use flotilla_model::Violation;
use flotilla_model::fulltext::Analyzer;
use flotilla_model::limits::{TEXT_FIELDS_MAX, TEXT_PARTITION_EXPANSIONS_MAX};
use flotilla_model::query::text::TextQuery;
use flotilla_model::record::Vector;
use flotilla_model::schema::{CollectionSpec, check_max};
use flotilla_port::budget::{RequestAccount, Reservation};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{expansions_from_wire, words_from_wire};
use flotilla_proto::shard;
use flotilla_query::{FieldStats, FieldStatsRequest, TextStatsRequest};

use super::read_request::compiled;
use crate::partition::{ReadTerms, Replica};

/// Returns the statistics of each source of the request.
pub(super) async fn term_stats(
    replica: &Replica,
    request: shard::TextStatsRequest,
    read_terms: ReadTerms<'_>,
) -> Result<shard::TextStatsResponse, ApiError> {
    let text = request.shared_text.and_then(|shared| shared.0);
    check_max("sources", "fields", TEXT_FIELDS_MAX, request.sources.len())?;
    let spec = replica.spec();
    let mut memory = Reservation::empty();
    let filter = compiled(request.filter, request.shared_filter, &spec, &mut memory).await?;
    let (sources, log_index) = if let [shard::StatsSource { is_vector: true, name, indices, .. }] =
        &request.sources[..]
    {
        let (name, vector) = spec.vector(name)?;
        vector.check_stored_vector(
            "indices",
            &Vector::Sparse(indices.iter().map(|index| (*index, 1.0)).collect()),
        )?;
        let column = spec.column_name(name).to_owned();
        let indices = indices.clone();
        let read = replica.read_segments(read_terms, move |segments| {
            flotilla_query::sparse_stats(segments, &column, indices.clone(), filter.as_ref())
        });
        let (stats, log_index) = read.await?;
        let stats =
            shard::SourceStats { records: stats.records, containing: stats.containing, ..Default::default() };
        (vec![stats], log_index)
    } else {
        let fields = match text {
            Some(text) => shared_fields(&text, &spec)?,
            None => {
                let fields = request.sources.into_iter().map(|source| field_from_wire(source, &spec));
                fields.collect::<Result<_, _>>()?
            }
        };
        let request = TextStatsRequest { fields, filter, expansions_max: TEXT_PARTITION_EXPANSIONS_MAX };
        let read =
            replica.read_segments(read_terms, move |segments| flotilla_query::text_stats(segments, &request));
        let (stats, log_index) = read.await?;
        (stats.into_iter().map(field_stats_to_wire).collect(), log_index)
    };
    // The router keeps the words of all partitions.
    let terms = sources.iter().flat_map(|source| &source.expansions).flat_map(|terms| &terms.words);
    RequestAccount::reserve_for_response(terms.map(|term| size_of_val(term) + term.word.len()).sum())?;
    Ok(shard::TextStatsResponse { log_index, sources })
}

/// The router has applied the limits.
fn shared_fields(text: &TextQuery, spec: &CollectionSpec) -> Result<Vec<FieldStatsRequest>, Violation> {
    let fields = text.terms.fields.iter().enumerate().map(|(position, field)| {
        Ok(FieldStatsRequest {
            analyzer: analyzer(&field.name, spec)?,
            name: field.name.clone(),
            words: text.terms.words(position).cloned().collect(),
            expansions: text.expansions(position).cloned().collect(),
        })
    });
    fields.collect()
}

fn analyzer(field: &str, spec: &CollectionSpec) -> Result<Analyzer, Violation> {
    spec.text_analyzer(field).cloned().map_err(|error| error.with_prefix("field"))
}

fn field_from_wire(
    source: shard::StatsSource,
    spec: &CollectionSpec,
) -> Result<FieldStatsRequest, Violation> {
    Ok(FieldStatsRequest {
        analyzer: analyzer(&source.name, spec)?,
        name: source.name,
        words: words_from_wire(source.words)?,
        expansions: expansions_from_wire("expand", source.expand)?,
    })
}

fn field_stats_to_wire(stats: FieldStats) -> shard::SourceStats {
    let expansions = stats.expansions.into_iter().map(|(words, truncated)| shard::ExpandedTerms {
        words: words.into_iter().map(|(word, records)| shard::ExpandedTerm { word, records }).collect(),
        truncated,
    });
    shard::SourceStats {
        records: stats.totals.records,
        words: stats.totals.words,
        containing: stats.containing,
        expansions: expansions.collect(),
    }
}
