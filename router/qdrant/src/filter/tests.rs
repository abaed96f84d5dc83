//! Compares converted filters with the results of Qdrant's engine.

use flotilla_model::filter::CompiledFilter;
use flotilla_model::limits::FILTER_DEPTH_MAX;
use flotilla_model::record::{Key, Payload};
use flotilla_model::schema::FieldType;
use flotilla_port::budget::{MemoryBudget, RequestAccount};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{filter_from_wire, filter_to_wire};
use serde_json::{Value, json};

use super::*;
use crate::payload::PayloadJson;

fn points() -> Vec<(Key, Payload)> {
    let payloads = json!([
        {"c": "red", "n": 5, "tags": ["a", "b"], "o": {"x": 1}, "geo": {"lon": 13.4, "lat": 52.5}},
        {"c": "blue", "n": 5.0, "tags": [], "o": {"x": null}},
        {"c": null, "n": [1, 9], "tags": ["b"]},
        {},
        {"c": ["red", "green"], "n": "5", "offers": [{"s": "A", "p": 1}, {"s": "B", "p": 9}],
         "d": "2024-01-02T03:04:05Z", "t": "The quick Brown fox"},
        {"offers": [{"s": "A", "p": 9}], "b": true, "c": "", "d": "2024-01-02", "t": "brown quick"},
        {"u": "550e8400-e29b-41d4-a716-446655440000", "t": ["x", "quick"], "n": 7.5}
    ]);
    let payloads: Vec<PayloadJson> = serde_json::from_value(payloads).unwrap();
    (1..).zip(payloads).map(|(id, PayloadJson(payload))| (Key::Number(id), payload)).collect()
}

fn spec(fields: &[(&str, FieldType)]) -> CollectionSpec {
    let fields = fields.iter().map(|(path, kind)| ((*path).to_owned(), kind.clone())).collect();
    CollectionSpec { fields, ..CollectionSpec::default() }
}

fn convert(json: &Value, spec: &CollectionSpec) -> Result<Option<Arc<Filter>>, Failure> {
    let filter: FilterJson = serde_json::from_str(&json.to_string())?;
    filter.convert(spec)
}

/// Returns the ids of the points that match.
fn matches(json: &Value, spec: &CollectionSpec) -> Vec<u64> {
    let converted = convert(json, spec).unwrap_or_else(|failure| panic!("{json}: {failure:?}"));
    let filter = converted.unwrap_or_else(|| all(Vec::new()).into());
    let compiled = CompiledFilter::new(&filter, spec);
    let compiled = compiled.unwrap_or_else(|violation| panic!("{json}: {violation}"));
    let matching = points().into_iter().filter(|(key, payload)| compiled.matches(key, payload));
    matching.map(|(key, _)| if let Key::Number(id) = key { id } else { 0 }).collect()
}

/// Returns a closed line, from its south-western corner and the length of its sides in degrees.
fn square(lon: f64, lat: f64, side: f64) -> Value {
    let corners = [(0.0, 0.0), (side, 0.0), (side, side), (0.0, side), (0.0, 0.0)];
    json!({"points": corners.map(|(east, north)| json!({"lon": lon + east, "lat": lat + north}))})
}

#[test]
fn conditions_match_the_same_points_as_in_qdrant() {
    let is = |key: &str, value: Value| json!({"key": key, "match": {"value": value}});
    let red = is("c", "red".into());
    let five = is("n", 5.into());
    let b = is("tags", "b".into());
    let three = json!([red, five, b]);
    for (filter, expected) in [
        (json!({}), &[1, 2, 3, 4, 5, 6, 7][..]),
        (json!({"must": [], "should": [], "must_not": null}), &[1, 2, 3, 4, 5, 6, 7]),
        (json!({"must": red}), &[1, 5]),
        (json!({"must_not": [red]}), &[2, 3, 4, 6, 7]),
        (json!({"must": [five], "should": [b]}), &[1]),
        (json!({"min_should": {"conditions": three, "min_count": 2}}), &[1]),
        (json!({"min_should": {"conditions": three, "min_count": 1}}), &[1, 3, 5]),
        (json!({"min_should": {"conditions": [], "min_count": 1}}), &[]),
        (json!({"must": [{"should": [red, b]}]}), &[1, 3, 5]),
        (json!({"must": [{"key": "c", "match": {"any": ["red", "blue"]}}]}), &[1, 2, 5]),
        (json!({"must": [{"key": "c", "match": {"any": []}}]}), &[]),
        (json!({"must": [{"key": "c", "match": {"except": ["red"]}}]}), &[2, 5, 6]),
        (json!({"must": [{"key": "c", "match": {"except": ["red", "green", ""]}}]}), &[2]),
        (json!({"must": [{"key": "n", "match": {"except": [1, 9]}}]}), &[1, 2, 5, 7]),
        (json!({"must": [{"key": "n", "match": {"except": []}}]}), &[1, 2, 3, 5, 7]),
        (json!({"must": [{"key": "n", "range": {"gte": 5, "lte": 5}}]}), &[1, 2]),
        (json!({"must": [{"key": "n", "range": {"gt": 2, "lt": 8}}]}), &[1, 2, 7]),
        (json!({"must": [{"key": "n", "range": {}}]}), &[1, 2, 3, 7]),
        (json!({"must": [{"is_empty": {"key": "tags"}}]}), &[2, 4, 5, 6, 7]),
        (json!({"must": [{"key": "tags", "is_empty": false}]}), &[1, 3]),
        (json!({"must": [{"key": "tags", "values_count": {"gte": 1}}]}), &[1, 3]),
        (json!({"must": [{"key": "tags", "values_count": {"lt": 1}}]}), &[2, 4, 5, 6, 7]),
        (json!({"must": [{"key": "tags", "values_count": {"gte": 0}}]}), &[1, 2, 3, 4, 5, 6, 7]),
        (json!({"must": [{"key": "offers[].s", "match": {"value": "A"}}]}), &[5, 6]),
        (
            json!({"must": [{"nested": {"key": "offers", "filter": {"must": [{"key": "p", "range": {"gt": 5}}]}}}]}),
            &[5, 6],
        ),
        (json!({"must": [{"key": "t", "match": {"text": "brown QUICK"}}]}), &[5, 6]),
        (json!({"must": [{"key": "t", "match": {"text_any": "fox x"}}]}), &[5, 7]),
        (json!({"must": [{"key": "t", "match": {"phrase": "quick Brown"}}]}), &[5]),
        (json!({"must": [{"key": "t", "match": {"substring": "uic"}}]}), &[5, 6, 7]),
        (json!({"must": [{"key": "t", "match": {"substring": "*"}}]}), &[]),
        (json!({"must": [{"key": "t", "match": {"prefix": "The"}}]}), &[5]),
        (
            json!({"must": [{"key": "geo", "geo_radius": {"center": {"lon": 13.4, "lat": 52.5}, "radius": 1000}}]}),
            &[1],
        ),
        (
            json!({"must": [{"key": "geo", "geo_bounding_box":
            {"top_left": {"lon": 13, "lat": 53}, "bottom_right": {"lon": 14, "lat": 52}}}]}),
            &[1],
        ),
        (json!({"must": [{"has_id": [1, 99, "x"]}]}), &[1]),
        (json!({"must": [{"has_id": []}]}), &[]),
        (json!({"must": {"is_null": {"key": "c"}}}), &[3]),
        (json!({"must": {"key": "o.x", "is_null": false}}), &[1, 3, 4, 5, 6, 7]),
        (json!({"must": {"key": "tags", "values_count": {"gt": 1, "lte": 2}}}), &[1]),
        (json!({"must": {"key": "tags", "values_count": {"lt": 0}}}), &[]),
        (json!({"must": {"key": "n", "range": {"gt": 1, "gte": 6, "lt": 9, "lte": 9}}}), &[7]),
        (json!({"must": {"key": "d", "range": {"gt": "2024-01-02"}}}), &[5]),
        (json!({"must": {"key": "n", "range": {"lt": "2024-01-02"}}}), &[]),
        (json!({"must": is("offers[1].s", "B".into())}), &[5]),
        (json!({"must": is("tags[0]", "b".into())}), &[3]),
        (json!({"must": {"is_empty": {"key": "tags[1]"}}}), &[2, 3, 4, 5, 6, 7]),
        (json!({"must": {"key": "offers[1].s", "values_count": {"lt": 1}}}), &[1, 2, 3, 4, 6, 7]),
        (
            json!({"must": {"nested": {"key": "offers", "filter": {"must": [is("s", "A".into()), is("p", 9.into())]}}}}),
            &[6],
        ),
        (json!({"must": {"nested": {"key": "offers[]", "filter": {"must_not": is("s", "A".into())}}}}), &[5]),
        (json!({"must": {"key": "geo", "geo_polygon": {"exterior": square(13.0, 52.0, 1.0)}}}), &[1]),
        (
            json!({"must": {"key": "geo", "geo_polygon": {"exterior": square(12.0, 51.0, 3.0), "interiors": [square(13.0, 52.0, 1.0)]}}}),
            &[],
        ),
        (json!({"must": {"has_vector": "unknown"}}), &[]),
        // One of several tests of a field is sufficient.
        (json!({"must": [{"key": "n", "match": {"value": 1}, "range": {"gt": 7}}]}), &[3, 7]),
    ] {
        assert_eq!(matches(&filter, &spec(&[])), expected, "{filter}");
    }
}

#[test]
fn tests_that_do_not_fit_the_declared_type_are_false() {
    let test = |key: &str, test: Value| {
        let mut condition = json!({"key": key});
        condition.as_object_mut().unwrap().extend(test.as_object().unwrap().clone());
        json!({"must": [condition]})
    };
    let spec = spec(&[
        ("c", FieldType::Keyword),
        ("d", FieldType::Datetime),
        ("u", FieldType::Uuid),
        ("b", FieldType::Bool),
        ("geo", FieldType::Geo),
    ]);
    for (filter, expected) in [
        (test("c", json!({"match": {"value": 5}})), &[][..]),
        (test("c", json!({"match": {"any": [5, 6]}})), &[]),
        (test("c", json!({"match": {"except": [5]}})), &[1, 2, 5, 6]),
        (test("c", json!({"match": {"except": ["red"]}})), &[2, 5, 6]),
        (test("c", json!({"range": {"gt": 5}})), &[]),
        (test("c", json!({"geo_radius": {"center": {"lon": 1, "lat": 1}, "radius": 10}})), &[]),
        (test("b", json!({"match": {"text": "true"}})), &[]),
        (test("b", json!({"match": {"value": true}})), &[6]),
        (test("u", json!({"match": {"value": "no UUID"}})), &[]),
        (test("u", json!({"match": {"value": "550E8400E29B41D4A716446655440000"}})), &[7]),
        (test("u", json!({"match": {"except": ["550e8400e29b41d4a716446655440000"]}})), &[]),
        (test("geo", json!({"match": {"value": "x"}})), &[]),
        (test("d", json!({"range": {"gte": "2024-01-02T00:00:00Z", "lt": "2024-01-02T00:00:01Z"}})), &[6]),
        (test("d", json!({"range": {"gt": "2024-01-02"}})), &[5]),
    ] {
        assert_eq!(matches(&filter, &spec), expected, "{filter}");
    }
}

#[test]
fn invalid_and_missing_conditions_are_named() {
    for (filter, code, text) in [
        (json!({"mustt": []}), 400, "unknown field `mustt`"),
        (json!({"must": [{"kye": "a", "match": {"value": 1}}]}), 400, "unknown field `kye`"),
        (json!({"must": [{"key": "a", "range": {"less_than": 3}}]}), 400, "unknown field `less_than`"),
        (json!({"must": [{"key": "a", "values_count": {"min": 3}}]}), 400, "unknown field `min`"),
        (json!({"min_should": {"conditions": [], "min_count": 0, "max": 1}}), 400, "unknown field `max`"),
        (json!({"must": [{"is_empty": {"key": "a", "path": "b"}}]}), 400, "unknown field `path`"),
        (
            json!({"must": [{"key": "a", "geo_radius": {"center": {"lon": 1, "lat": 1}, "radius": 1, "unit": "km"}}]}),
            400,
            "unknown field `unit`",
        ),
        // Otherwise, only one of the conditions would apply.
        (json!({"must": [{"has_id": [1], "key": "a", "match": {"value": 1}}]}), 400, "one kind of condition"),
        (
            json!({"must": [{"key": "a", "match": {"value": 1}, "must_not": [{"has_id": [1]}]}]}),
            400,
            "one kind of condition",
        ),
        (json!({"must": [{"key": "a", "is_empty": {"key": "b"}}]}), 400, "one kind of condition"),
        (json!({"must": [{"has_id": [1], "must": []}]}), 400, "one kind of condition"),
        (json!({"must": [{"has_id": [1], "is_empty": true}]}), 400, "one kind of condition"),
        (json!({"must": [{"key": "a", "match": {"value": 1, "text": "x"}}]}), 400, "`match` has one member"),
        (json!({"must": [{"match": {"value": 1}}]}), 422, "`key`"),
        (json!({"min_should": {"conditions": [], "min_count": 0}}), 422, "min_count: value 0 invalid"),
        (json!({"must": [{"key": "a"}]}), 422, "At least one field condition"),
        (json!({"must": [{"key": "a", "match": {}}]}), 422, "`match` has no value"),
        (json!({"must": [{"key": "a", "match": {"value": 1.5}}]}), 400, "not a float"),
        (json!({"must": [{"key": "a..b", "match": {"value": 1}}]}), 400, "invalid JSON path"),
        (json!({"must": [{"key": "a", "range": {"gt": "soon"}}]}), 400, "not a datetime"),
        (json!({"must": [{"slice": {"total": 2, "index": 2}}]}), 422, "slice.index"),
        (json!({"must": [{"slice": {"total": 0, "index": 0}}]}), 400, "nonzero"),
        (
            json!({"must": [{"key": "a", "geo_polygon": {"exterior": {"points": []}}}]}),
            422,
            "at least 4 points",
        ),
    ] {
        let failure = convert(&filter, &spec(&[])).unwrap_err();
        assert_eq!(failure.code.as_u16(), code, "{filter}: {failure:?}");
        assert!(failure.text.contains(text), "{filter}: {failure:?}");
    }
}

#[test]
fn filters_with_very_many_conditions_are_rejected_while_they_are_read() {
    let many = format!("[{}{{}}]", "{},".repeat(200_000));
    let values = format!("[{}1]", "1,".repeat(2_000_000));
    for filter in [
        format!(r#"{{"must": {many}}}"#),
        format!(r#"{{"must": {{"should": [{{"must_not": {many}}}]}}}}"#),
        format!(r#"{{"min_should": {{"conditions": {many}, "min_count": 0}}}}"#),
        format!(r#"{{"must": {{"has_id": {values}}}}}"#),
        format!(r#"{{"must": {{"key": "a", "match": {{"any": {values}}}}}}}"#),
        format!(r#"{{"must": {{"key": "a", "match": {{"except": {values}}}}}}}"#),
    ] {
        let budget = Arc::new(MemoryBudget::default());
        budget.set_process_limit(8 << 20);
        let parse = || {
            parse_memory::with_reservations(
                parse_memory::DecodingLimit::NONE,
                crate::metered::reserve,
                || serde_json::from_str::<FilterJson>(&filter).is_ok(),
            )
        };
        let result = RequestAccount::new(budget, std::time::Duration::MAX)
            .enter(|| flotilla_meter::catch::<ApiError, _>(parse));
        assert!(matches!(result, Err(ApiError::LimitReached(_))), "{result:?}");
    }
}

#[test]
fn copies_of_the_path_of_a_list_are_limited() {
    let conditions = vec![json!({"is_null": {"key": "a"}}); 1_000];
    let filter = json!({"must": {"nested": {"key": "a".repeat(100_000), "filter": {"must": conditions}}}});
    let error = convert(&filter, &spec(&[])).unwrap_err().text;
    assert!(error.contains("filter: 100000 bytes, the limit is 255"), "{error}");
}

#[test]
fn conversion_of_many_conditions_can_stop() {
    let filter = json!({"should": vec![json!({"is_null": {"key": "a"}}); 1_000]});
    assert!(flotilla_meter::within(100_000, || convert(&filter, &spec(&[]))).is_none());
}

#[test]
fn selectors_take_no_level() {
    let spec = spec(&[]);
    for (levels, is_valid) in [(FILTER_DEPTH_MAX, true), (FILTER_DEPTH_MAX + 1, false)] {
        let test = json!({"key": "a", "match": {"value": 1}});
        let json = (1..levels).fold(test, |inner, _| json!({"must_not": inner}));
        let filter = convert(&json, &spec).unwrap().unwrap();
        assert_eq!(CompiledFilter::new(&filter, &spec).is_ok(), is_valid);
        assert_eq!(filter_from_wire(filter_to_wire(&filter)).is_ok(), is_valid);
    }
}

#[test]
fn deep_filters_are_rejected() {
    let deep = "{\"must\":[".repeat(1_000);
    let error = serde_json::from_str::<FilterJson>(&deep).unwrap_err().to_string();
    assert!(error.contains("recursion limit"), "{error}");
}
