//! Scrolls: points by id, or by the value of a field.

use std::sync::Arc;

use flotilla_model::action::{RecordContent, Scan};
use flotilla_model::aggregate::time_value;
use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::query::ScanOrder;
use flotilla_model::record::Value;
use flotilla_model::schema::{FieldType, datetime_text_micros};
use flotilla_router::RecordRequest;
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess};
use serde_json::{Value as Json, json};

use crate::answer::Answer;
use crate::call::{NoMisnamedFilter, NoShardKey, RestCall};
use crate::failure::{Failure, at_least};
use crate::filter::{FilterJson, all};
use crate::ids::PointId;
use crate::json_path::JsonPath;
use crate::list_encoder::ListForm;
use crate::pages::{ListOptions, PointList, RecordPages};
use crate::selection::{OrderField, Selection, WithPayload, WithVectors};
use crate::target::TargetCollection;
use crate::visitor::impl_deserialize;

/// Number of points without a `limit`.
pub(crate) const LIMIT_DEFAULT: usize = 10;

#[derive(Debug, Deserialize)]
struct ScrollRequest {
    /// The first point of the page.
    offset: Option<PointId>,
    limit: Option<usize>,
    filter: Option<FilterJson>,
    #[serde(default, rename = "filters", alias = "scroll_filter")]
    _misnamed_filter: NoMisnamedFilter,
    #[serde(alias = "with_payloads")]
    with_payload: Option<WithPayload>,
    #[serde(alias = "with_vectors")]
    with_vector: Option<WithVectors>,
    order_by: Option<OrderBy>,
    #[serde(default, rename = "shard_key")]
    _shard_key: NoShardKey,
}

/// A field by which points are sorted, alone or with a direction.
#[derive(Debug, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub(crate) struct OrderBy {
    key: JsonPath,
    direction: Option<Direction>,
    /// The first value. For datetimes, a number is in microseconds since 1970, like `order_value`.
    start_from: Option<Json>,
}

impl_deserialize! {
    OrderBy by deserialize_any, "a path or an object with the member `key`";

    fn visit_str<E: Error>(self, key: &str) -> Result<OrderBy, E> {
        let key = JsonPath::deserialize(StrDeserializer::<E>::new(key))?;
        Ok(OrderBy { key, direction: None, start_from: None })
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<OrderBy, A::Error> {
        OrderBy::deserialize(MapAccessDeserializer::new(map))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    Asc,
    Desc,
}

pub(crate) async fn scroll(mut call: RestCall) -> Result<Answer, Failure> {
    let collection = call.collection().await?;
    let request: ScrollRequest = call.body().await?.parse()?;
    let limit = at_least("limit", request.limit.unwrap_or(LIMIT_DEFAULT), 1)?;
    call.admit_read(&collection, request.filter.as_ref(), request.limit)?;
    let filter = request.filter.unwrap_or_default().convert(&collection)?;
    let selection =
        Selection::new(request.with_payload, request.with_vector, true).in_collection(&collection)?;
    let (scan, selection) = if let Some(order_by) = request.order_by {
        if request.offset.is_some() {
            return Err(Failure::bad_input("`offset` cannot be combined with `order_by`: use `start_from`"));
        }
        ordered_scan(&collection, filter, selection, order_by)?
    } else {
        let mut scan = scan_request(&collection, filter, &selection)?;
        scan.action.from_key = request.offset.map(|id| id.0);
        (scan, selection)
    };
    let options = ListOptions { limit, ..ListOptions::default() };
    let format = call.list_format(ListForm::Scroll);
    PointList { pages: RecordPages::new(call.backend, scan), selection, options, format }.answer().await
}

/// Returns the request for the selected parts of all records that match, by key.
pub(crate) fn scan_request(
    collection: &TargetCollection,
    filter: Option<Arc<Filter>>,
    selection: &Selection,
) -> Result<RecordRequest<Scan>, Failure> {
    let (with_payload, fields) = selection.payload_request()?;
    let content = RecordContent { with_payload, with_vectors: selection.needs_vectors(), fields };
    Ok(RecordRequest::new(&collection.name, filter, Scan { content, ..Scan::default() }))
}

/// Returns the request for the records that match and have a number or a datetime in the field, sorted by it.
pub(crate) fn ordered_scan(
    collection: &TargetCollection,
    filter: Option<Arc<Filter>>,
    selection: Selection,
    order_by: OrderBy,
) -> Result<(RecordRequest<Scan>, Selection), Failure> {
    let OrderBy { key, direction, start_from } = order_by;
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
    let order = OrderField { path: path.clone(), is_descending, has_datetimes, start: None };
    let start = start_from.map(|start| start_value(&order, &start)).transpose()?;
    let with_value = match &start {
        Some(start) => Some(from_start(&order, start).into()),
        None => with_any_value(collection, &key, has_datetimes)?,
    };
    let filters = filter.into_iter().chain(with_value).map(Arc::unwrap_or_clone).collect();
    // Booleans and texts in a list must not determine its position among numbers.
    let first_number = if is_descending { f64::MAX } else { f64::MIN };
    let order_from = start.clone().or_else(|| (!has_datetimes).then_some(Value::Float(first_number)));
    let selection = selection.ordered_by(OrderField { start, ..order });
    let mut scan = scan_request(collection, Some(all(filters).into()), &selection)?;
    scan.action.order = ScanOrder { field: path, is_descending, start: order_from, then_by: Vec::new() };
    Ok((scan, selection))
}

/// Returns the condition that the field has a number or a datetime.
fn with_any_value(
    collection: &TargetCollection,
    key: &JsonPath,
    has_datetimes: bool,
) -> Result<Option<Arc<Filter>>, Failure> {
    let number = json!({"key": key.to_string(), "range": {}});
    let datetime = json!({"key": key.to_string(), "range": {"gte": "0001-01-01T00:00:00Z"}});
    let conditions = if has_datetimes { vec![datetime] } else { vec![number, datetime] };
    FilterJson::from_value(json!({"should": conditions}))?.convert(collection)
}

/// Returns the condition that the field has a value from `start` on.
fn from_start(order: &OrderField, start: &Value) -> Filter {
    let mut range = Bounds::default();
    *(if order.is_descending { &mut range.lte } else { &mut range.gte }) = Some(start.clone());
    Filter::Range(order.path.clone(), range)
}

/// Converts `start_from` to a value of the field.
fn start_value(order: &OrderField, start: &Json) -> Result<Value, Failure> {
    match start {
        Json::String(text) => {
            let micros = datetime_text_micros(text).ok_or_else(|| invalid_start(start))?;
            if order.has_datetimes { Ok(time_value(micros)) } else { Err(order.missing_index()) }
        }
        Json::Number(number) if order.has_datetimes => {
            // Some clients convert all numbers to floats. The cast saturates.
            let micros = number.as_i64().or_else(|| number.as_f64().map(|micros| micros as i64));
            micros.map(time_value).ok_or_else(|| invalid_start(start))
        }
        Json::Number(number) => {
            let integer = number.as_i64().map(Value::Int).or_else(|| number.as_u64().map(Value::unsigned));
            integer
                .or_else(|| Some(float_start(number.as_f64()?, order.is_descending)))
                .ok_or_else(|| invalid_start(start))
        }
        _ => Err(invalid_start(start)),
    }
}

fn invalid_start(start: &Json) -> Failure {
    Failure::invalid("order_by.start_from", format!("value {start} invalid, must be a number or a datetime"))
}

/// The gRPC API returns integers from 2^63 on as floats. For such a float, returns the first integer that is
/// rounded to it, so that the next page omits no point.
fn float_start(float: f64, is_descending: bool) -> Value {
    /// Half the distance between two floats of this size.
    const ROUNDING_MAX: i128 = 1_024;
    if !(i64::MAX as f64..=u64::MAX as f64).contains(&float) {
        return Value::Float(float);
    }
    let first = if is_descending { float as i128 + ROUNDING_MAX } else { float as i128 - ROUNDING_MAX };
    u64::try_from(first).map_or(Value::Float(float), Value::unsigned)
}
