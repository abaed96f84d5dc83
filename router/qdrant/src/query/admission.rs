//! Applies the [strict mode](crate::strict_mode) of a collection to queries and their prefetches, and adds
//! warnings.

use std::collections::BTreeMap;

use flotilla_meter as meter;
use flotilla_model::limits::GROUP_SIZE_DEFAULT;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{AnnotationSubject, CollectionSpec, Distance, VectorForm};
use serde_json::{Value, json};

use super::examples::Example;
use super::input::QueryInput;
use super::reader::RecordReader;
use super::request::QueryRequest;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::filter::{FilterJson, IndexNeed};
use crate::json_path::JsonPath;
use crate::scroll::LIMIT_DEFAULT;
use crate::settings;
use crate::strict_mode::{check_limit, missing_index, rejection};
use crate::target::TargetCollection;

/// The members that distinguish a condition from an operation in a formula.
const CONDITION_MEMBERS: [&str; 10] = [
    "key",
    "must",
    "should",
    "must_not",
    "min_should",
    "nested",
    "is_empty",
    "is_null",
    "has_id",
    "has_vector",
];
/// Number of indices of a sparse vector that cost one token.
const INDICES_PER_TOKEN: usize = 64;

/// Checks all queries of a request, and charges their cost.
pub(super) async fn admit(
    call: &RestCall,
    collection: &TargetCollection,
    queries: &[QueryRequest],
) -> Result<(), Failure> {
    for query in queries {
        meter::charge(100);
        query.visit(&mut |part| {
            if let Some(text) = warning(collection, part) {
                call.backend.warn(text);
            }
        });
    }
    if !collection.strict_mode.is_enabled {
        return Ok(());
    }
    check_limit("search batch size", Some(queries.len()), collection.strict_mode.search_max_batchsize)?;
    let mut cost = check_all(collection, queries)?;
    if collection.strict_mode.read_rate_limit.is_some() {
        cost += Box::pin(further_rows(RecordReader { backend: &call.backend, collection }, queries)).await?;
    }
    call.state.usage.charge_read(collection, cost)
}

/// Counts the rows after the first in the multivectors of the points that are queries.
async fn further_rows(reader: RecordReader<'_>, queries: &[QueryRequest]) -> Result<usize, Failure> {
    let mut keys: BTreeMap<&str, Vec<Key>> = BTreeMap::new();
    for query in queries {
        query.visit(&mut |part| {
            if let (Some(QueryInput::Point(id)), None) = (&part.query, &part.lookup_from)
                && let Ok(field) = reader.collection.vector(part.using.as_deref().unwrap_or_default())
                && matches!(field.spec.form, VectorForm::Multi(_))
            {
                keys.entry(field.stored).or_default().push(id.0.clone());
            }
        });
    }
    let mut rows = 0;
    for (name, keys) in keys {
        let vectors = reader.vectors(name, &keys).await?;
        let found = keys.iter().filter_map(|key| vectors.get(key));
        rows += found.map(|vector| vector_cost(vector).saturating_sub(1)).sum::<usize>();
    }
    Ok(rows)
}

/// Returns a warning for a query that Qdrant ranks in an unexpected order.
fn warning(collection: &TargetCollection, query: &QueryRequest) -> Option<&'static str> {
    let field_of = |query: &QueryRequest| collection.vector(query.using.as_deref().unwrap_or_default()).ok();
    match query.query.as_ref()? {
        QueryInput::Diverse(..) => field_of(query)
            .is_some_and(|field| field.is_uint8 && field.spec.distance == Distance::Cosine)
            .then_some("`mmr` compares these `uint8` vectors by cosine; Qdrant prefers long vectors"),
        _ => None,
    }
}

/// Returns the cost in tokens.
fn check_all(collection: &TargetCollection, queries: &[QueryRequest]) -> Result<usize, Failure> {
    queries
        .iter()
        .map(|query| Ok(check(collection, query)? + check_all(collection, query.prefetches())?))
        .sum()
}

fn check(collection: &TargetCollection, query: &QueryRequest) -> Result<usize, Failure> {
    let mode = &collection.strict_mode;
    let mut limit = query.limit.unwrap_or(LIMIT_DEFAULT);
    if let Some(path) = &query.group_by {
        mode.check_grouping(collection, &path.without_brackets())?;
        limit = limit.saturating_mul(query.group_size.unwrap_or(GROUP_SIZE_DEFAULT).max(1) as usize);
    }
    let cost = mode.check_read(collection, query.filter.as_ref(), Some(limit))?;
    if let Some(params) = &query.params {
        mode.check_exact(params.exact)?;
        check_limit("hnsw_ef", params.hnsw_ef.map(u64::from), mode.search_max_hnsw_ef)?;
        let oversampling = params.quantization.as_ref().and_then(|quantization| quantization.oversampling);
        check_limit("oversampling", oversampling, mode.search_max_oversampling)?;
    }
    let vectors = match &query.query {
        Some(QueryInput::Vector(vector)) => vector_cost(vector),
        Some(QueryInput::Point(_) | QueryInput::Document(_)) => 1,
        Some(QueryInput::Diverse(example, _)) => example_cost(example),
        Some(QueryInput::Examples(input)) => input.examples.iter().map(example_cost).sum(),
        Some(QueryInput::Feedback(input)) => input.examples().map(example_cost).sum(),
        Some(QueryInput::Formula { formula, .. }) if mode.unindexed_filtering_retrieve == Some(false) => {
            return match find_unindexed(collection, formula) {
                Some((path, need)) => Err(missing_index(&path, need, "formula expression")),
                None => Ok(cost),
            };
        }
        _ => return Ok(cost),
    };
    if mode.search_allow_exact == Some(false) && query.prefetches().is_empty() {
        check_graph(collection, query)?;
    }
    // The cost of the read includes the first vector.
    Ok(cost + vectors.saturating_sub(1))
}

fn example_cost(example: &Example) -> usize {
    if let Example::Vector(vector) = example { vector_cost(vector) } else { 1 }
}

fn vector_cost(vector: &Vector) -> usize {
    match vector {
        Vector::Dense(_) | Vector::Passages(_) => 1,
        Vector::Multi(rows) => rows.len(),
        Vector::Sparse(pairs) => pairs.len().div_ceil(INDICES_PER_TOKEN),
    }
}

/// Rejects a search for which the settings describe no graph. Applications use this to detect a missing
/// filter on the tenant.
fn check_graph(collection: &TargetCollection, query: &QueryRequest) -> Result<(), Failure> {
    let using = query.using.as_deref().unwrap_or_default();
    let field = collection.vector(using)?;
    let [m, payload_m] = ["hnsw_config.m", "hnsw_config.payload_m"].map(|path| {
        let subjects = [AnnotationSubject::Vector(field.stored), AnnotationSubject::Collection];
        subjects.into_iter().find_map(|subject| settings::get(collection, subject, path).as_u64())
    });
    if m != Some(0) || field.spec.form == VectorForm::Sparse {
        return Ok(());
    }
    let reason = if !query.filter.as_ref().is_some_and(|filter| filter.profile(collection).has_tenant) {
        "global vector indexing is disabled (hnsw_config.m = 0)"
    } else if payload_m.unwrap_or(0) == 0 {
        "vector indexing is disabled (hnsw_config.m = 0 and hnsw_config.payload_m = 0)"
    } else {
        return Ok(());
    };
    let place = if using.is_empty() { String::new() } else { format!(" on '{using}'") };
    let help = "Use tenant-specific filter, enable global vector indexing or enable strict mode \
        `search_allow_exact` option";
    Err(rejection(format!("Request is forbidden{place} because {reason}"), help))
}

/// Returns the first field of a formula without a suitable index. The translation rejects invalid expressions
/// later.
fn find_unindexed(spec: &CollectionSpec, expression: &Value) -> Option<(String, IndexNeed)> {
    let (key, types): (_, &[&str]) = match expression {
        Value::String(name) if !name.starts_with("$score") => (expression, &["float", "integer"]),
        Value::Array(operands) => return operands.iter().find_map(|operand| find_unindexed(spec, operand)),
        _ if expression.get("datetime").is_some() => return None,
        _ if expression.get("datetime_key").is_some() => (&expression["datetime_key"], &["datetime"]),
        _ if expression.get("geo_distance").is_some() => (&expression["geo_distance"]["to"], &["geo"]),
        _ if CONDITION_MEMBERS.iter().any(|name| expression.get(name).is_some()) => {
            return FilterJson::from_value(json!({"must": [expression]})).ok()?.profile(spec).unindexed;
        }
        _ => return settings::members(expression).find_map(|(_, operand)| find_unindexed(spec, operand)),
    };
    let path = JsonPath::parse(key.as_str()?).ok()?.without_brackets();
    let need = IndexNeed::of(types);
    (!need.is_met(spec, &path)).then_some((path, need))
}
