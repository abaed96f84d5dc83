//! Filters in requests.

use bytes::Bytes;
use prost::Message;

use super::into_body::{
    IntoBody, decoded_list, impl_objects, impl_oneofs, impl_wrappers, non_empty, or_default,
};
use crate::body_value::BodyValue;
use crate::messages::*;

/// Has the encoding of `qdrant.Filter`. Each [`Condition`] stays encoded until the endpoint parses it, like
/// the text of a JSON body. The port has already limited the depth of the message.
#[derive(Clone, PartialEq, Message)]
pub struct EncodedFilter {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    should: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    must: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    must_not: Vec<Bytes>,
    #[prost(message, optional, tag = "4")]
    min_should: Option<EncodedMinShould>,
}

#[derive(Clone, PartialEq, Message)]
struct EncodedMinShould {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    conditions: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    min_count: u64,
}

fn decoded(conditions: Vec<Bytes>) -> BodyValue {
    decoded_list::<Condition>(conditions)
}

fn clause(conditions: Vec<Bytes>) -> Option<BodyValue> {
    non_empty(conditions).map(decoded)
}

impl_objects! {
    EncodedFilter => { should = clause(should), must = clause(must), must_not = clause(must_not), min_should }
    EncodedMinShould => { conditions = decoded(conditions), min_count }
    // With both ranges, the member occurs twice, and the endpoint rejects the condition.
    FieldCondition => {
        key, r#match as "match", range, datetime_range as "range", values_count, geo_bounding_box, geo_radius,
        geo_polygon, is_empty, is_null
    }
    IsEmptyCondition, IsNullCondition => { key }
    HasIdCondition => { has_id }
    HasVectorCondition => { has_vector }
    NestedCondition => { key, filter = or_default(filter) }
    SliceCondition => { total, index }
    Range, DatetimeRange, ValuesCount => { lt, gt, gte, lte }
    GeoPoint => { lon, lat }
    GeoBoundingBox => { top_left, bottom_right }
    GeoRadius => { center, radius }
    GeoPolygon => { exterior, interiors }
    GeoLineString => { points }
}

impl_wrappers! {
    Condition.condition_one_of else BodyValue::Null,
    Match.match_value else BodyValue::EMPTY_OBJECT,
    RepeatedStrings.strings,
    RepeatedIntegers.integers,
}

impl_oneofs! {
    condition::ConditionOneOf => {
        Field, Filter, HasId, HasVector,
        IsEmpty as "is_empty", IsNull as "is_null", Nested as "nested", Slice as "slice"
    }
    r#match::MatchValue => {
        Keyword as "value", Integer as "value", Boolean as "value",
        Keywords as "any", Integers as "any",
        ExceptKeywords as "except", ExceptIntegers as "except",
        Text as "text", TextAny as "text_any", Phrase as "phrase",
        Prefix as "prefix", Substring as "substring"
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::filter::FilterJson;
    use crate::messages;
    use crate::messages::condition::ConditionOneOf;
    use crate::messages::r#match::MatchValue;
    use crate::messages::point_id::PointIdOptions;

    type Converted = Result<Option<std::sync::Arc<flotilla_model::filter::Filter>>, String>;

    fn encoded(condition_one_of: Option<ConditionOneOf>) -> Bytes {
        Condition { condition_one_of }.encode_to_vec().into()
    }

    /// Converts the filter with this condition, and the same filter in JSON.
    fn converted(condition: ConditionOneOf, json: &Value) -> [Converted; 2] {
        let must = vec![encoded(Some(condition))];
        let message = EncodedFilter { must, ..Default::default() };
        let spec = CollectionSpec::default();
        let read =
            [FilterJson::deserialize(message.into_body()), FilterJson::deserialize(json!({"must": [json]}))];
        read.map(|filter| filter.unwrap().convert(&spec).map_err(|failure| failure.text))
    }

    #[test]
    fn conditions_mean_the_same_as_in_json() {
        let field =
            |field: FieldCondition| ConditionOneOf::Field(FieldCondition { key: "a".into(), ..field });
        let matches = |value| {
            let r#match = Some(messages::Match { match_value: Some(value) });
            field(FieldCondition { r#match, ..Default::default() })
        };
        let texts = || RepeatedStrings { strings: vec!["x".into(), "y".into()] };
        let integers = || RepeatedIntegers { integers: vec![1, -2] };
        let near = GeoPoint { lon: 1.0, lat: 2.0 };
        let far = GeoPoint { lon: 3.0, lat: -4.0 };
        let range = Range { gte: Some(1.5), lt: Some(9.0), ..Default::default() };
        let geo_box = GeoBoundingBox { top_left: Some(near), bottom_right: Some(far) };
        let id = PointId { point_id_options: Some(PointIdOptions::Num(7)) };
        let empty = || ConditionOneOf::IsEmpty(IsEmptyCondition { key: "a".into() });
        let inner = EncodedFilter {
            should: vec![encoded(Some(empty())), encoded(Some(matches(MatchValue::Boolean(true))))],
            ..Default::default()
        };
        for (message, json) in [
            (matches(MatchValue::Keyword("x".into())), json!({"key": "a", "match": {"value": "x"}})),
            (matches(MatchValue::Integer(-3)), json!({"key": "a", "match": {"value": -3}})),
            (matches(MatchValue::Text("x y".into())), json!({"key": "a", "match": {"text": "x y"}})),
            (matches(MatchValue::TextAny("x y".into())), json!({"key": "a", "match": {"text_any": "x y"}})),
            (matches(MatchValue::Phrase("x y".into())), json!({"key": "a", "match": {"phrase": "x y"}})),
            (matches(MatchValue::Prefix("x".into())), json!({"key": "a", "match": {"prefix": "x"}})),
            (matches(MatchValue::Substring("x".into())), json!({"key": "a", "match": {"substring": "x"}})),
            (matches(MatchValue::Keywords(texts())), json!({"key": "a", "match": {"any": ["x", "y"]}})),
            (matches(MatchValue::Integers(integers())), json!({"key": "a", "match": {"any": [1, -2]}})),
            (
                matches(MatchValue::ExceptKeywords(texts())),
                json!({"key": "a", "match": {"except": ["x", "y"]}}),
            ),
            (
                matches(MatchValue::ExceptIntegers(integers())),
                json!({"key": "a", "match": {"except": [1, -2]}}),
            ),
            (
                field(FieldCondition { range: Some(range), ..Default::default() }),
                json!({"key": "a", "range": {"gte": 1.5, "lt": 9.0}}),
            ),
            (
                field(FieldCondition {
                    values_count: Some(ValuesCount { gte: Some(1), ..Default::default() }),
                    ..Default::default()
                }),
                json!({"key": "a", "values_count": {"gte": 1}}),
            ),
            (
                field(FieldCondition { geo_bounding_box: Some(geo_box), ..Default::default() }),
                json!({"key": "a", "geo_bounding_box": {
                    "top_left": {"lon": 1.0, "lat": 2.0}, "bottom_right": {"lon": 3.0, "lat": -4.0},
                }}),
            ),
            (
                field(FieldCondition {
                    geo_radius: Some(GeoRadius { center: Some(near), radius: 500.0 }),
                    ..Default::default()
                }),
                json!({"key": "a", "geo_radius": {"center": {"lon": 1.0, "lat": 2.0}, "radius": 500.0}}),
            ),
            (
                field(FieldCondition { is_empty: Some(false), ..Default::default() }),
                json!({"key": "a", "is_empty": false}),
            ),
            (empty(), json!({"is_empty": {"key": "a"}})),
            (ConditionOneOf::HasId(HasIdCondition { has_id: vec![id] }), json!({"has_id": [7]})),
            (
                ConditionOneOf::Filter(inner),
                json!({"should": [{"is_empty": {"key": "a"}}, {"key": "a", "match": {"value": true}}]}),
            ),
            (
                ConditionOneOf::Nested(NestedCondition { key: "l".into(), filter: None }),
                json!({"nested": {"key": "l", "filter": {}}}),
            ),
        ] {
            let [message, expected] = converted(message, &json);
            assert_eq!(message, expected, "{json}");
        }
    }

    #[test]
    fn condition_with_invalid_text_is_rejected() {
        let must = vec![Bytes::from_static(b"\x0a\x03\x0a\x01\xff")];
        let error =
            FilterJson::deserialize(EncodedFilter { must, ..Default::default() }.into_body()).unwrap_err();
        assert!(error.to_string().contains("FieldCondition.key"), "{error}");
    }

    #[test]
    fn datetimes_become_texts() {
        let time = prost_types::Timestamp { seconds: 1_767_225_600, nanos: 0 };
        let datetime_range = Some(DatetimeRange { gt: Some(time), ..Default::default() });
        let field = FieldCondition { key: "t".into(), datetime_range, ..Default::default() };
        let condition = ConditionOneOf::Field(field).into_body();
        let expected = json!({"key": "t", "range": {"gt": "2026-01-01T00:00:00Z"}});
        assert_eq!(Value::deserialize(condition).unwrap(), expected);
    }

    #[test]
    fn invalid_conditions_are_not_ignored() {
        let converted = |condition_one_of| {
            let must = vec![encoded(condition_one_of)];
            let read = FilterJson::deserialize(EncodedFilter { must, ..Default::default() }.into_body());
            read.map_err(|error| error.to_string())?
                .convert(&CollectionSpec::default())
                .map_err(|failure| failure.text)
        };
        assert!(converted(None).is_err());
        // The router rejects this filter.
        let range = Some(Range { gt: Some(f64::NAN), ..Default::default() });
        let field = FieldCondition { key: "a".into(), range, ..Default::default() };
        let filter = converted(Some(ConditionOneOf::Field(field))).unwrap();
        assert!(format!("{filter:?}").contains("NaN"), "{filter:?}");
    }
}
