//! Scrolls: points by id, or by the value of a field.

use flotilla_proto::schema::FieldType;
use flotilla_proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::{NoShardKey, RestCall};
use crate::failure::Failure;
use crate::filter::{FilterJson, all};
use crate::ids::PointId;
use crate::json_path::JsonPath;
use crate::pages::{ListOptions, PointList, RecordPages};
use crate::selection::{OrderField, Selection, WithPayload, WithVectors};
use crate::target::TargetCollection;

/// Number of points without a `limit`.
pub(crate) const LIMIT_DEFAULT: usize = 10;

#[derive(Debug, Deserialize)]
struct ScrollRequest {
    /// The first point of the page.
    offset: Option<PointId>,
    limit: Option<usize>,
    filter: Option<FilterJson>,
    with_payload: Option<WithPayload>,
    with_vector: Option<WithVectors>,
    order_by: Option<OrderBy>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// A field by which points are sorted, alone or with a direction.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum OrderBy {
    Key(JsonPath),
    Directed {
        key: JsonPath,
        direction: Option<Direction>,
        /// The first value.
        start_from: Option<Value>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    Asc,
    Desc,
}

pub(crate) async fn scroll(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: ScrollRequest = call.json().await?;
    let limit = request.limit.unwrap_or(LIMIT_DEFAULT);
    if limit == 0 {
        return Err(Failure::invalid("limit", "value 0 invalid, must be 1 or larger"));
    }
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let selection = Selection::new(request.with_payload, request.with_vector, true);
    if let Some(order_by) = request.order_by {
        if request.offset.is_some() {
            return Err(Failure::bad_input("`offset` cannot be combined with `order_by`: use `start_from`"));
        }
        let (scan, selection) = ordered_scan(&collection, filter, selection, order_by)?;
        let options = ListOptions { limit, ..ListOptions::default() };
        return PointList::new(RecordPages::new(call.backend, scan), selection, options).answer().await;
    }
    let mut scan = scan_request(&collection, filter, &selection)?;
    scan.from_key = request.offset.as_ref().map(PointId::to_wire);
    let options = ListOptions { limit, has_next_offset: true, ..ListOptions::default() };
    PointList::new(RecordPages::new(call.backend, scan), selection, options).answer().await
}

/// Returns the request for the selected parts of all records that match, by key.
pub(crate) fn scan_request(
    collection: &TargetCollection,
    filter: Option<v1::Filter>,
    selection: &Selection,
) -> Result<v1::ScanRequest, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    Ok(v1::ScanRequest {
        collection: collection.name.clone(),
        filter,
        with_payload,
        fields,
        with_vectors: selection.needs_vectors(),
        ..Default::default()
    })
}

/// Returns the request for the records that match and have a number or a datetime in the field, sorted by it.
pub(crate) fn ordered_scan(
    collection: &TargetCollection,
    filter: Option<v1::Filter>,
    selection: Selection,
    order_by: OrderBy,
) -> Result<(v1::ScanRequest, Selection), Failure> {
    let (key, direction, start_from) = match order_by {
        OrderBy::Key(key) => (key, None, None),
        OrderBy::Directed { key, direction, start_from } => (key, direction, start_from),
    };
    let is_descending = direction == Some(Direction::Desc);
    let path = key
        .dotted()
        .ok_or_else(|| Failure::bad_input(format!("`order_by` does not support the path `{key}`")))?;
    let has_datetimes = match collection.fields.get(&path) {
        None | Some(FieldType::Integer | FieldType::Float) => false,
        Some(FieldType::Datetime) => true,
        Some(kind) => {
            let reason = format!(
                "`order_by` needs numbers or datetimes, but the index of `{key}` has the type `{}`",
                kind.name()
            );
            return Err(Failure::bad_input(reason));
        }
    };
    let in_range = |range| json!({"key": key.to_string(), "range": range});
    let (number, datetime) = (in_range(json!({})), in_range(json!({"gte": "0001-01-01T00:00:00Z"})));
    let mut conditions = vec![if has_datetimes { datetime } else { json!({"should": [number, datetime]}) }];
    if let Some(start) = start_from.filter(|start| !start.is_null()) {
        let bound = if is_descending { "lte" } else { "gte" };
        conditions.push(in_range(json!({bound: start})));
    }
    let with_value: FilterJson = serde_json::from_value(json!({"must": conditions}))?;
    let filters = filter.into_iter().chain(with_value.convert(collection)?).collect();
    let selection = selection.ordered_by(OrderField { path: path.clone(), is_descending, has_datetimes });
    let scan = scan_request(collection, Some(all(filters)), &selection)?;
    Ok((v1::ScanRequest { order_by: path, descending: is_descending, ..scan }, selection))
}
