//! Filters in requests.

use super::values::point_id;
use crate::body_value::BodyValue;
use crate::messages::condition::ConditionOneOf;
use crate::messages::r#match::MatchValue;
use crate::messages::{self, Condition, FieldCondition, GeoLineString, GeoPoint, MinShould};

pub(super) fn filter(filter: messages::Filter) -> BodyValue {
    let messages::Filter { should, must, must_not, min_should } = filter;
    BodyValue::object([
        ("should", conditions(should)),
        ("must", conditions(must)),
        ("must_not", conditions(must_not)),
        ("min_should", min_should.map(at_least)),
    ])
}

fn conditions(conditions: Vec<Condition>) -> Option<BodyValue> {
    (!conditions.is_empty()).then(|| BodyValue::list(conditions, condition))
}

fn at_least(MinShould { conditions, min_count }: MinShould) -> BodyValue {
    let conditions = BodyValue::list(conditions, condition);
    BodyValue::object([("conditions", Some(conditions)), ("min_count", Some(min_count.into()))])
}

pub(super) fn condition(condition: Condition) -> BodyValue {
    let Some(kind) = condition.condition_one_of else { return BodyValue::Null };
    match kind {
        ConditionOneOf::Field(field) => field_condition(field),
        ConditionOneOf::IsEmpty(empty) => BodyValue::member("is_empty", BodyValue::member("key", empty.key)),
        ConditionOneOf::IsNull(null) => BodyValue::member("is_null", BodyValue::member("key", null.key)),
        ConditionOneOf::HasId(ids) => BodyValue::member("has_id", BodyValue::list(ids.has_id, point_id)),
        ConditionOneOf::Filter(inner) => filter(inner),
        ConditionOneOf::Nested(nested) => {
            let inner = filter(nested.filter.unwrap_or_default());
            let members = [("key", Some(nested.key.into())), ("filter", Some(inner))];
            BodyValue::member("nested", BodyValue::object(members))
        }
        ConditionOneOf::HasVector(vector) => BodyValue::member("has_vector", vector.has_vector),
        ConditionOneOf::Slice(slice) => {
            let members = [("total", Some(slice.total.into())), ("index", Some(slice.index.into()))];
            BodyValue::member("slice", BodyValue::object(members))
        }
    }
}

fn field_condition(field: FieldCondition) -> BodyValue {
    let numbers = field.range.map(|range| bounds([range.lt, range.gt, range.gte, range.lte]));
    let datetimes = field.datetime_range.map(|range| {
        bounds([range.lt, range.gt, range.gte, range.lte].map(|time| time.map(|time| time.to_string())))
    });
    let counts = field.values_count.map(|count| bounds([count.lt, count.gt, count.gte, count.lte]));
    let geo_box = field.geo_bounding_box.map(|geo_box| {
        let corners = [
            ("top_left", geo_box.top_left.map(geo_point)),
            ("bottom_right", geo_box.bottom_right.map(geo_point)),
        ];
        BodyValue::object(corners)
    });
    let geo_radius = field.geo_radius.map(|circle| {
        let members = [("center", circle.center.map(geo_point)), ("radius", Some(circle.radius.into()))];
        BodyValue::object(members)
    });
    let geo_polygon = field.geo_polygon.map(|polygon| {
        let interiors = BodyValue::list(polygon.interiors, line);
        BodyValue::object([("exterior", polygon.exterior.map(line)), ("interiors", Some(interiors))])
    });
    BodyValue::object([
        ("key", Some(field.key.into())),
        ("match", field.r#match.map(match_value)),
        // With both ranges, the member occurs twice, and the endpoint rejects the condition.
        ("range", numbers),
        ("range", datetimes),
        ("values_count", counts),
        ("geo_bounding_box", geo_box),
        ("geo_radius", geo_radius),
        ("geo_polygon", geo_polygon),
        ("is_empty", field.is_empty.map(BodyValue::from)),
        ("is_null", field.is_null.map(BodyValue::from)),
    ])
}

fn bounds<T: Into<BodyValue>>([lt, gt, gte, lte]: [Option<T>; 4]) -> BodyValue {
    BodyValue::object([
        ("lt", lt.map(T::into)),
        ("gt", gt.map(T::into)),
        ("gte", gte.map(T::into)),
        ("lte", lte.map(T::into)),
    ])
}

pub(super) fn geo_point(GeoPoint { lon, lat }: GeoPoint) -> BodyValue {
    BodyValue::object([("lon", Some(lon.into())), ("lat", Some(lat.into()))])
}

fn line(line: GeoLineString) -> BodyValue {
    BodyValue::member("points", BodyValue::list(line.points, geo_point))
}

fn match_value(message: messages::Match) -> BodyValue {
    let Some(value) = message.match_value else { return BodyValue::object([]) };
    match value {
        MatchValue::Keyword(text) => BodyValue::member("value", text),
        MatchValue::Integer(integer) => BodyValue::member("value", integer),
        MatchValue::Boolean(boolean) => BodyValue::member("value", boolean),
        MatchValue::Text(words) => BodyValue::member("text", words),
        MatchValue::TextAny(words) => BodyValue::member("text_any", words),
        MatchValue::Phrase(words) => BodyValue::member("phrase", words),
        MatchValue::Prefix(prefix) => BodyValue::member("prefix", prefix),
        MatchValue::Substring(part) => BodyValue::member("substring", part),
        MatchValue::Keywords(texts) => {
            BodyValue::member("any", BodyValue::list(texts.strings, BodyValue::from))
        }
        MatchValue::Integers(list) => {
            BodyValue::member("any", BodyValue::list(list.integers, BodyValue::from))
        }
        MatchValue::ExceptKeywords(texts) => {
            BodyValue::member("except", BodyValue::list(texts.strings, BodyValue::from))
        }
        MatchValue::ExceptIntegers(list) => {
            BodyValue::member("except", BodyValue::list(list.integers, BodyValue::from))
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;
    use flotilla_proto::v1;
    use messages::{
        DatetimeRange, GeoBoundingBox, GeoRadius, HasIdCondition, IsEmptyCondition, NestedCondition, PointId,
        Range, RepeatedIntegers, RepeatedStrings, ValuesCount,
    };
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::filter::FilterJson;
    use crate::messages::point_id::PointIdOptions;

    type Converted = Result<Option<v1::Filter>, String>;

    /// Converts the filter with this condition, and the same filter in JSON.
    fn converted(condition: ConditionOneOf, json: &Value) -> [Converted; 2] {
        let must = vec![Condition { condition_one_of: Some(condition) }];
        let message = messages::Filter { must, ..Default::default() };
        let spec = CollectionSpec::default();
        let read =
            [FilterJson::deserialize(filter(message)), FilterJson::deserialize(json!({"must": [json]}))];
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
        let inner = messages::Filter {
            should: vec![
                Condition { condition_one_of: Some(empty()) },
                Condition { condition_one_of: Some(matches(MatchValue::Boolean(true))) },
            ],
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
    fn datetimes_become_texts() {
        let time = prost_types::Timestamp { seconds: 1_767_225_600, nanos: 0 };
        let datetime_range = Some(DatetimeRange { gt: Some(time), ..Default::default() });
        let field = FieldCondition { key: "t".into(), datetime_range, ..Default::default() };
        let condition = condition(Condition { condition_one_of: Some(ConditionOneOf::Field(field)) });
        let expected = json!({"key": "t", "range": {"gt": "2026-01-01T00:00:00Z"}});
        assert_eq!(Value::deserialize(condition).unwrap(), expected);
    }

    #[test]
    fn invalid_conditions_are_not_ignored() {
        let converted = |condition_one_of| {
            let must = vec![Condition { condition_one_of }];
            let read = FilterJson::deserialize(filter(messages::Filter { must, ..Default::default() }));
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
