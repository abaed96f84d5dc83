//! Applies the [`Restriction`] of a caller to its reads.
//!
//! `RecordRequest::restrict` adds the row filter to the filter of each request, and rejects requests that
//! name a hidden field. The other functions cover the data that no filter selects: records by key, statistics
//! of words, and the fields of returned records. Nodes receive only ordinary filters, so their caches
//! cannot miss a restriction.

use std::borrow::Cow;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::action::RecordContent;
use flotilla_model::projection::Projection;
use flotilla_model::query::{Operation, Query, Source, Stage, Text};
use flotilla_model::record::Record;
use flotilla_model::restriction::Restriction;
use flotilla_model::schema::{AnnotationSubject, CollectionSpec};
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{record_from_encoded, record_to_encoded};
use flotilla_proto::{passed, v1};
use tonic::Status;

use crate::nodes::node_client::reserve_records;
use crate::nodes::read_options::ReadOptions;
use crate::nodes::task::run_repeatable;
use crate::request::embedding::charge_pass;

/// Returns the status for a request that exceeds the restriction of its caller.
pub(crate) fn denied(violation: Violation) -> Status {
    ApiError::PermissionDenied(violation.to_string()).into()
}

/// Returns [`Restriction::query_spec`] for the caller of a request.
pub(crate) fn query_spec<'a>(options: &ReadOptions, spec: &'a CollectionSpec) -> Cow<'a, CollectionSpec> {
    options.restriction.as_ref().map_or(Cow::Borrowed(spec), |restriction| restriction.query_spec(spec))
}

/// Rejects a query that reads a hidden field, and limits its statistics to the permitted records.
pub(crate) fn restrict_query(
    query: &mut Query,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<(), Violation> {
    restriction.check_fields(&query.named_fields)?;
    query.highlighted.iter_mut().try_for_each(|text| restrict_text(text, restriction))?;
    query.suggested.iter_mut().try_for_each(|(_, text)| restrict_text(text, restriction))?;
    let mut roots = query.facet_roots.iter_mut().chain([&mut query.root]);
    roots.try_for_each(|root| restrict_stage(root, restriction, spec))
}

fn restrict_stage(
    stage: &mut Stage,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<(), Violation> {
    // No wildcards: each new kind of stage needs a decision.
    match &mut stage.operation {
        Operation::Source(source) | Operation::Rescore(source, _) => match source {
            Source::Text(text) => restrict_text(text, restriction)?,
            Source::Nearest(field, _) | Source::NearText(field, _) | Source::Examples(field, _) => {
                if spec.idf_vectors.contains(&field.name) {
                    field.statistics_filter = restriction.and(field.statistics_filter.take());
                }
            }
            Source::Scan(order) => restriction.check_fields(order.fields())?,
            Source::Sample(_) | Source::Nothing => {}
        },
        Operation::Sort(order) => restriction.check_fields(order.fields())?,
        Operation::Formula(formula) => restriction.check_fields(&formula.parsed.fields)?,
        Operation::Rerank(reranker) => restriction.check_fields(&reranker.fields)?,
        Operation::Fuse(_) | Operation::Diversify(_) => {}
    }
    stage.inputs.iter_mut().try_for_each(|input| restrict_stage(input, restriction, spec))
}

fn restrict_text(text: &mut Text, restriction: &Restriction) -> Result<(), Violation> {
    text.statistics_filter = restriction.and(text.statistics_filter.take());
    restriction.check_fields(text.query.terms.fields.iter().map(|field| &field.name))
}

/// Returns the requested content of the records that match the row filter. Requires their whole payloads.
pub(crate) async fn permitted_records(
    records: Vec<Bytes>,
    content: &RecordContent,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<Vec<Bytes>, Status> {
    let filter = run_repeatable(|| restriction.compile(spec)).await.map_err(invalid)?;
    let projection = Projection::new(&content.fields).map_err(invalid)?;
    let mut permitted = Vec::new();
    for bytes in records {
        let mut record = decode(&bytes).await?;
        if !run_repeatable(|| filter.matches(&record.key, &record.payload)).await {
            continue;
        }
        match &projection {
            Some(projection) => record.payload = projection.apply(record.payload),
            None if content.with_payload => {}
            None => record.payload.clear(),
        }
        permitted.push(encode(&record)?);
    }
    Ok(permitted)
}

/// Removes the hidden fields and the vectors that are derived from them.
pub(crate) async fn hide_fields(
    records: &mut [Bytes],
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<(), Status> {
    if !restriction.has_hidden_fields() {
        return Ok(());
    }
    for bytes in records {
        let mut record = decode(bytes).await?;
        restriction.remove_hidden(&mut record.payload);
        // A node can have a newer schema, with a vector of unknown origin.
        record
            .vectors
            .retain(|name, _| spec.vectors.contains_key(name) && !restriction.hides_vector(name, spec));
        *bytes = encode(&record)?;
    }
    Ok(())
}

/// Like [`hide_fields`] for all hits. Also removes the plans of the partitions, which count all records.
pub(crate) async fn hide_in_hits(
    response: &mut passed::SearchResponse,
    restriction: &Restriction,
    spec: &CollectionSpec,
) -> Result<(), Status> {
    response.plans.clear();
    let grouped = response.groups.iter_mut().flat_map(|group| &mut group.hits);
    let hits: Vec<&mut passed::Hit> = grouped.chain(&mut response.hits).collect();
    for hit in hits {
        hide_fields(std::slice::from_mut(&mut hit.record), restriction, spec).await?;
    }
    Ok(())
}

/// Removes the hidden fields and vectors from a description, so that tools do not request them.
pub(crate) fn hide_in_schema(collection: &mut v1::Collection, restriction: &Restriction) {
    let Some(spec) = &mut collection.spec else { return };
    spec.fields.retain(|path, _| !restriction.hides(path));
    spec.languages.retain(|path, _| !restriction.hides(path));
    spec.analyzers.retain(|path, _| !restriction.hides(path));
    spec.text_settings.retain(|path, _| !restriction.hides(path));
    spec.lenient_fields.retain(|path| !restriction.hides(path));
    spec.vectors.retain(|_, vector| {
        vector.embedding.as_ref().is_none_or(|derived| restriction.check_fields(&derived.fields).is_ok())
    });
    spec.annotations.retain(|key, _| match AnnotationSubject::split(key).0 {
        AnnotationSubject::Collection => true,
        AnnotationSubject::Vector(name) => spec.vectors.contains_key(name),
        AnnotationSubject::Field(path) => !restriction.hides(path),
    });
}

pub(crate) async fn decode(record: &Bytes) -> Result<Record, Status> {
    charge_pass(record.len()).await;
    record_from_encoded(|| "record".to_owned(), record).map_err(invalid)
}

fn encode(record: &Record) -> Result<Bytes, Status> {
    let mut bytes = Bytes::from(record_to_encoded(record));
    reserve_records(std::slice::from_mut(&mut bytes))?;
    Ok(bytes)
}
