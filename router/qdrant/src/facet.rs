//! Facets: the values of a field with the number of points that have them.

use flotilla_meter as meter;
use flotilla_model::limits::TERMS_MAX;
use flotilla_port::schedule;
use flotilla_proto::v1;
use flotilla_proto::v1::{aggregation, aggregation_result, value};
use flotilla_router::{Aggregate, RecordRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::{Failure, at_least};
use crate::filter::FilterJson;
use crate::json_path::JsonPath;
use crate::maps::inserted;

/// The name of the aggregation.
const VALUES: &str = "values";
const BUCKET_WORK: usize = 1_000;

#[derive(Debug, Deserialize)]
struct FacetRequest {
    key: JsonPath,
    limit: Option<u64>,
    exact: Option<bool>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "facet_filter")]
    _misnamed_filter: NoMisnamedFilter,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// Returns the most frequent values, then by value. Works with and without a payload index. Ignores floats.
pub(crate) async fn facet(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: FacetRequest = call.body().await?.parse()?;
    let field = request.key.dotted();
    let field = field
        .ok_or_else(|| Failure::bad_input(format!("a facet does not support the path `{}`", request.key)))?;
    let limit = at_least("limit", request.limit.unwrap_or(10), 1)?;
    let size = limit.min(TERMS_MAX.into()) as u32;
    collection.strict_mode.check_exact(request.exact)?;
    collection.strict_mode.check_grouping(&collection, &field)?;
    call.admit_read(&collection, request.filter.as_ref(), Some(limit as usize))?;
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let mut hits = Vec::new();
    // If floats take the places of other values, a second call returns as many values as possible.
    for requested in [size, TERMS_MAX] {
        let terms = aggregation::Terms {
            size: requested,
            order: aggregation::terms::Order::Count.into(),
            prefix_chars: 0,
        };
        let values = v1::Aggregation {
            field: field.clone(),
            kind: Some(aggregation::Kind::Terms(terms)),
            ..Default::default()
        };
        let aggregate = Aggregate(inserted([(VALUES.to_owned(), values)]));
        let request = RecordRequest::new(&collection.name, filter.clone(), aggregate);
        let result = call.backend.aggregate(request).await?.results.remove(VALUES);
        let buckets = match result.and_then(|result| result.kind) {
            Some(aggregation_result::Kind::Buckets(buckets)) => buckets.buckets,
            _ => Vec::new(),
        };
        let is_complete = buckets.len() < requested as usize;
        if !is_complete && limit > u64::from(TERMS_MAX) {
            let reason =
                format!("value {limit} invalid, must be at most {TERMS_MAX} unless fewer values exist");
            return Err(Failure::invalid("limit", reason));
        }
        schedule::prepare(buckets.len() * BUCKET_WORK).await;
        let shown = buckets.into_iter().filter_map(|bucket| {
            Some(json!({"value": shown_value(bucket.value?.kind)?, "count": bucket.count}))
        });
        hits = shown.take(size as usize).collect();
        if is_complete || hits.len() == size as usize {
            break;
        }
    }
    Answer::json(&json!({"hits": hits}))
}

fn shown_value(value: Option<value::Kind>) -> Option<Value> {
    meter::charge(BUCKET_WORK);
    match value? {
        value::Kind::Text(text) => Some(text.into()),
        value::Kind::Integer(integer) => Some(integer.into()),
        value::Kind::Unsigned(integer) => Some(integer.into()),
        value::Kind::Boolean(boolean) => Some(boolean.into()),
        _ => None,
    }
}
