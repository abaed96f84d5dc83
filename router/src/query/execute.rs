//! The executor of the [query tree](flotilla_model::query). It runs one attempt of a query, with one
//! placement map. After the models have [embedded](embed) its texts, the steps are:
//!
//! 1. The [stages](stage) run from the sources to the root. They exchange keys and scores, but no records.
//!    The first call to a partition pins its [view](views), and all later calls read that view.
//! 2. The [page] selects the hits or [groups] of the response, with their [passages].
//! 3. The router fetches the [records] of these hits, once. A node that searches the whole collection in
//!    one call returns them with its hits.
//! 4. It adds the [highlights] and the [lines], and the total and the aggregations ([`summary`]).
//!
//! If a node has lost a view, another replica returns the records, because a record with the same version is
//! the same record. If a hit has changed in the meantime, the attempt fails. The router never drops a hit
//! silently.

mod embed;
mod examples;
mod execution;
mod groups;
mod highlights;
mod joint_search;
mod lines;
mod node_search;
mod output;
mod page;
mod passage_output;
mod passage_page;
mod passages;
mod ranking;
mod records;
mod scan;
mod stage;
mod summary;
mod text;
mod views;

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use flotilla_model::projection::Projection;
use flotilla_model::query::{Candidate, Page};
use flotilla_model::record::Key;
use flotilla_port::budget::RequestAccount;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::decode_record;
use flotilla_proto::passed;
use prost::Message as _;
use tonic::Status;

pub(super) use self::execution::Attempt;
use self::execution::Execution;
use self::groups::HitGroup;
pub(crate) use self::highlights::HighlightOptions;
use self::highlights::Highlighter;
pub(crate) use self::output::Output;
use self::passage_output::PassageOutput;
pub(super) use self::views::Interruption;
use self::views::invalid_response;
use crate::nodes::task::run_repeatable;

/// The work to copy a passage.
const PASSAGE_WORK: usize = 2_000;
/// Warning for a query that could not keep its views.
const CHANGED_VIEWS: &str = "the collection changed too fast to keep one state for the whole query: its later stages read a newer state";

/// Runs one attempt of a query.
pub(super) async fn execute(attempt: Attempt<'_>) -> Result<passed::SearchResponse, Interruption> {
    let mut execution = Execution::new(attempt);
    summary::check(&execution).await?;
    // The rare steps are boxed, so that plain searches do not reserve space for them.
    let mut embed_plan = None;
    let mut passages = None;
    if !attempt.context.placement.spec.embeddings.is_empty() || attempt.output.passages.is_some() {
        embed_plan = Some(Box::pin(embed::embed_texts(&mut execution, attempt.query_vectors)).await?);
        passages = Some(Box::new(PassageOutput::new(&execution)?));
    }
    let (hits, groups) = match &attempt.query.page {
        Page::Offset(offset) => match &passages {
            Some(passages) => (Box::pin(passages.page(&mut execution, *offset)).await?, Vec::new()),
            None => (page::hits(&mut execution, *offset).await?, Vec::new()),
        },
        Page::Groups(grouping) => {
            let groups = Box::pin(groups::find(&mut execution, grouping)).await?;
            (distinct_hits(&groups), groups)
        }
    };
    // A single source computes its hits in one call, so a newer view is as good as the pinned one.
    let mut is_mixed = execution.views.take_changed() && !attempt.query.root.inputs.is_empty();
    if let Some((input, text)) =
        attempt.query.suggested.as_ref().filter(|(_, text)| text.query.has_expansions())
    {
        let filter = text.statistics_filter.clone();
        let counts = Box::pin(text::count_in_fields(&mut execution.views, &text.query, filter)).await?;
        execution.response.suggestion =
            run_repeatable(|| text.query.corrected(input, &counts)).await.unwrap_or_default();
    }
    RequestAccount::set_stage("fetch");
    if let Some(passages) = &passages {
        Box::pin(passages.read(&mut execution, &hits)).await?;
    }
    let mut fetched = records::fetch(&mut execution, hits).await?;
    execution.views.take_changed();
    if attempt.output.has_summary() {
        RequestAccount::set_stage("aggregate");
        Box::pin(summary::add(&mut execution, &fetched)).await?;
        is_mixed |= execution.views.take_changed();
        // The aggregations lack the hits of partitions that no longer respond.
        fetched.retain(|(hit, _)| execution.views.is_available(hit.partition));
    }
    if is_mixed {
        // A node keeps only its newest views. Under many writes, further attempts of a long query would lose
        // them, too.
        if attempt.is_first {
            return Err(Interruption::ViewLost);
        }
        execution.warnings.push(CHANGED_VIEWS.to_owned());
    }
    match attempt.query.page {
        Page::Offset(_) => {
            execution.response.hits = fetched.into_iter().map(|(hit, record)| to_hit(&hit, record)).collect()
        }
        Page::Groups(_) => execution.response.groups = with_records(groups, fetched)?,
    }
    if execution.output.has_excerpts() {
        RequestAccount::set_stage("highlight");
        Box::pin(add_excerpts(&mut execution)).await?;
    }
    if let Some(passages) = &passages {
        schedule::prepare(PASSAGE_WORK * execution.passages.values().map(Vec::len).sum::<usize>()).await;
        passages.add_to_response(&mut execution)?;
    }
    execution.response.stages.extend(embed_plan.filter(|plan| attempt.output.explain && plan.hits > 0));
    Ok(execution.finish()?)
}

fn to_hit(hit: &Candidate, record: Bytes) -> passed::Hit {
    passed::Hit { record, score: hit.score as f32, ..Default::default() }
}

/// Returns the hits of all groups, each once.
fn distinct_hits(groups: &[HitGroup]) -> Vec<Candidate> {
    let hits = groups.iter().flat_map(|group| &group.hits);
    let by_key: BTreeMap<&Key, &Candidate> = hits.map(|hit| (&hit.key, hit)).collect();
    by_key.into_values().cloned().collect()
}

/// Adds the records to the groups. Omits the hits without one, because their partitions no longer respond.
fn with_records(
    groups: Vec<HitGroup>,
    fetched: Vec<(Candidate, Bytes)>,
) -> Result<Vec<passed::HitGroup>, Interruption> {
    let records: BTreeMap<Key, Bytes> = fetched.into_iter().map(|(hit, record)| (hit.key, record)).collect();
    let grouped = groups.iter().flat_map(|group| &group.hits).filter_map(|hit| records.get(&hit.key));
    let copied_bytes =
        grouped.map(Bytes::len).sum::<usize>().saturating_sub(records.values().map(Bytes::len).sum());
    check_response_size(copied_bytes, "records that belong to several groups", "fewer groups or fields")?;
    RequestAccount::reserve_for_response(2 * copied_bytes).map_err(Status::from)?;
    let mut result = Vec::with_capacity(groups.len());
    for HitGroup { value, hits } in groups {
        let hits: Vec<_> =
            hits.iter().filter_map(|hit| Some(to_hit(hit, records.get(&hit.key)?.clone()))).collect();
        if !hits.is_empty() {
            result.push(passed::HitGroup { value: Some(value), hits });
        }
    }
    Ok(result)
}

/// Rejects a part of a response that does not fit into a message.
fn check_response_size(bytes: usize, part: &str, remedy: &str) -> Result<(), Status> {
    if bytes <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let reason = format!(
        "the response has {bytes} bytes of {part}, the limit is {MESSAGE_BYTES_MAX}: request {remedy}"
    );
    Err(ApiError::LimitReached(reason).into())
}

/// Adds the highlights and the lines to the hits, and reduces their whole payloads to the requested parts.
async fn add_excerpts(execution: &mut Execution<'_>) -> Result<(), Interruption> {
    let output = execution.output;
    let restriction = &execution.views.context.options.restriction;
    let shows_origin = passages::part_delimiter(execution).is_some()
        && restriction.as_ref().is_none_or(|restriction| !restriction.hides("origin.line"));
    let mut queries = Vec::new();
    for text in &execution.query.highlighted {
        queries.push(execution.expanded_words(text).await?);
    }
    let projection = Projection::new(&execution.output.content.fields)?;
    let highlighter =
        run_repeatable(|| output.highlight.as_ref().map(|options| Highlighter::new(options, &queries))).await;
    let passed::SearchResponse { hits, groups, .. } = &mut execution.response;
    let mut all_hits: Vec<&mut passed::Hit> = hits.iter_mut().collect();
    all_hits.extend(groups.iter_mut().flat_map(|group| &mut group.hits));
    let mut total_bytes = 0;
    for hit in all_hits {
        schedule::prepare(10 * hit.record.len()).await;
        let mut record = decode_record("records", &hit.record).map_err(invalid_response)?;
        if let Some(highlighter) = &highlighter {
            (hit.highlight_fields, hit.highlights) =
                run_repeatable(|| highlighter.passages(&record.payload).unzip()).await;
        }
        if output.lines > 0 {
            let payload = records::decode(&hit.record)?.payload;
            let first_line = if shows_origin { lines::first_line(&payload) } else { 1 };
            (hit.lines, hit.more_lines) = run_repeatable(|| lines::find(output, &payload, first_line)).await;
        }
        let lines = hit.lines.iter().flat_map(|line| [&line.field, &line.text]);
        let texts = hit.highlights.iter().chain(&hit.highlight_fields).chain(lines);
        let bytes: usize = texts.map(|text| size_of::<String>() + text.len()).sum();
        total_bytes += bytes;
        check_response_size(total_bytes, "passages", "fewer hits, or fewer or shorter highlights")?;
        // The response contains a copy.
        RequestAccount::reserve_for_response(2 * bytes).map_err(Status::from)?;
        record.payload = execution.output.visible_payload(projection.as_ref(), record.payload);
        // The reservation of the fetched record ends with it.
        let encoded = record.encode_to_vec();
        RequestAccount::reserve_for_response(encoded.len()).map_err(Status::from)?;
        hit.record = encoded.into();
    }
    Ok(())
}
