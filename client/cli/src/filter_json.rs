//! Parses filters in JSON form. `filter_arg` also accepts the text form.
//!
//! All entries of an object must match. `and`, `or`, `not`, `exists` and `keys` are operators; all other names are fields
//! (dotted paths):
//!
//! ```json
//! {"power_state": "on", "cpu": {"gte": 8, "lt": 64}, "tags": {"in": ["prod", "dmz"]}}
//! {"or": [{"name": {"prefix": "web"}}, {"not": {"exists": "owner"}}]}
//! ```
//!
//! A field is compared with a plain value (equality) or with an object of operators: `eq`, `in`, `gt`, `gte`, `lt`, `lte`,
//! `prefix` and `glob`; `match` (all words), `match_any` and `phrase` for text; `within` and `within_box` for geo points:
//!
//! ```json
//! {"office.at": {"within": {"lat": 52.5, "lon": 13.4, "radius_m": 1000}}}
//! {"office.at": {"within_box": {"top": 53, "left": 13, "bottom": 52, "right": 14}}}
//! ```
//!
//! Errors contain the position inside the filter. The server checks whether the filter matches the collection schema.
//! Fields with the name of an operator cannot be used in this form.

use flotilla_model::filter::{Bounds, Filter};
use flotilla_model::geo::Region;
use flotilla_model::record::Value;
use serde_json::Value as Json;

use crate::json::{self, UniqueNames};

const OPERATORS: [&str; 13] = [
    "eq",
    "in",
    "gt",
    "gte",
    "lt",
    "lte",
    "prefix",
    "glob",
    "match",
    "match_any",
    "phrase",
    "within",
    "within_box",
];

/// The error for a filter in the form of Qdrant.
const QDRANT_FORM: &str = "this is the form of Qdrant; write conditions such as {\"cpu\": {\"gte\": 8}} or {\"state\": \"on\"}, and \
                           `and`, `or` and `not` instead of `must`, `should` and `must_not`";

/// A filter error and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonFilterError {
    path: String,
    message: String,
}

impl std::fmt::Display for JsonFilterError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.path, self.message)
    }
}

impl std::error::Error for JsonFilterError {}

fn fail<T>(path: &str, message: impl Into<String>) -> Result<T, JsonFilterError> {
    Err(JsonFilterError { path: path.to_owned(), message: message.into() })
}

/// Parses a JSON filter. Errors contain the position inside the filter.
pub fn parse(text: &str) -> Result<Filter, JsonFilterError> {
    match serde_json::from_str(text) {
        Ok(UniqueNames(json)) => {
            json::check_numbers(&json, text.as_bytes()).or_else(|reason| fail("filter", reason))?;
            condition("filter", &json)
        }
        Err(error) => {
            let path = format!("filter, line {} column {}", error.line(), error.column());
            let message = error.to_string();
            let reason = message.split(" at line ").next().unwrap_or(&message);
            fail(&path, format!("invalid JSON: {reason}"))
        }
    }
}

fn condition(path: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let Json::Object(entries) = json else {
        return fail(
            path,
            format!("expected an object such as {{\"field\": value}}, got {}", type_name(json)),
        );
    };
    // If fields have these names, their conditions can be separate objects below `and`.
    let has_operators = |name: &str| entries.get(name).is_some_and(Json::is_object);
    if entries.contains_key("key")
        && ["match", "range", "geo_radius", "geo_bounding_box"].into_iter().any(has_operators)
    {
        return fail(path, QDRANT_FORM);
    }
    let parts = entries.iter().map(|(name, json)| entry(path, name, json));
    Ok(all(parts.collect::<Result<_, _>>()?))
}

fn all(mut parts: Vec<Filter>) -> Filter {
    match (parts.len(), parts.pop()) {
        (1, Some(only)) => only,
        (_, last) => {
            parts.extend(last);
            Filter::All(parts)
        }
    }
}

fn entry(path: &str, name: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let path = format!("{path}.{name}");
    match name {
        "and" => Ok(Filter::All(conditions(&path, json)?)),
        "or" => Ok(Filter::Any(conditions(&path, json)?)),
        "not" => Ok(Filter::Not(Box::new(condition(&path, json)?))),
        "exists" => match json {
            Json::String(field) => Ok(Filter::Exists(field.clone())),
            other => fail(&path, format!("expected a field name, got {}", type_name(other))),
        },
        "keys" => keys(&path, json),
        "" => fail(&path, "the field name is empty"),
        // A field with such a name is compared with a single value or with operators.
        "must" | "should" | "must_not" if json.is_array() || json.get("key").is_some() => {
            fail(&path, QDRANT_FORM)
        }
        field => field_condition(&path, field, json),
    }
}

fn conditions(path: &str, json: &Json) -> Result<Vec<Filter>, JsonFilterError> {
    let Json::Array(items) = json else {
        return fail(path, format!("expected a list of conditions, got {}", type_name(json)));
    };
    items.iter().enumerate().map(|(i, json)| condition(&format!("{path}[{i}]"), json)).collect()
}

fn keys(path: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let Json::Array(items) = json else {
        return fail(path, format!("expected a list of keys, got {}", type_name(json)));
    };
    let key = |(i, item): (usize, &Json)| match (item, json::key_from(item)) {
        (_, Some(key)) => Ok(key),
        // The collection rejects an empty key with its limits.
        (Json::String(_), None) => Ok("".into()),
        _ => fail(&format!("{path}[{i}]"), format!("{}, got {}", json::KEY_FORMAT, type_name(item))),
    };
    Ok(Filter::Keys(items.iter().enumerate().map(key).collect::<Result<_, _>>()?))
}

fn field_condition(path: &str, field: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let Json::Object(operators) = json else {
        return Ok(Filter::Equal(field.to_owned(), scalar_value(path, json)?));
    };
    let mut parts = Vec::new();
    let mut bounds = Bounds::default();
    for (operator, json) in operators {
        let path = format!("{path}.{operator}");
        match operator.as_str() {
            "eq" => parts.push(Filter::Equal(field.to_owned(), scalar_value(&path, json)?)),
            "in" => parts.push(Filter::In(field.to_owned(), values(&path, json)?)),
            "gt" => bounds.gt = Some(scalar_value(&path, json)?),
            "gte" => bounds.gte = Some(scalar_value(&path, json)?),
            "lt" => bounds.lt = Some(scalar_value(&path, json)?),
            "lte" => bounds.lte = Some(scalar_value(&path, json)?),
            "prefix" => match json {
                Json::String(prefix) => parts.push(Filter::Prefix(field.to_owned(), prefix.clone())),
                other => return fail(&path, format!("expected text, got {}", type_name(other))),
            },
            "glob" => match json {
                Json::String(pattern) => parts.push(Filter::Glob(field.to_owned(), pattern.clone())),
                other => return fail(&path, format!("expected a pattern, got {}", type_name(other))),
            },
            "match" | "match_any" => match json {
                Json::String(query) => parts.push(Filter::Match {
                    field: field.to_owned(),
                    query: query.clone(),
                    any: operator == "match_any",
                }),
                other => return fail(&path, format!("expected words, got {}", type_name(other))),
            },
            "phrase" => match json {
                Json::String(query) => parts.push(Filter::Phrase(field.to_owned(), query.clone())),
                other => return fail(&path, format!("expected words, got {}", type_name(other))),
            },
            "within" => parts.push(within(&path, field, json)?),
            "within_box" => parts.push(within_box(&path, field, json)?),
            other => return unknown_operator(&path, field, other),
        }
    }
    if bounds.set().next().is_some() {
        parts.push(Filter::Range(field.to_owned(), bounds));
    }
    if parts.is_empty() {
        fail(path, format!("expected one of {}", OPERATORS.join(", ")))
    } else {
        Ok(all(parts))
    }
}

fn within(path: &str, field: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let [lat, lon, radius_m] = numbers(path, json, ["lat", "lon", "radius_m"])?;
    Region::circle(lat, lon, radius_m)
        .map_err(|error| JsonFilterError { path: format!("{path}.{}", error.name), message: error.why })?;
    Ok(Filter::Within { field: field.to_owned(), lat, lon, radius_m })
}

fn within_box(path: &str, field: &str, json: &Json) -> Result<Filter, JsonFilterError> {
    let [top, left, bottom, right] = numbers(path, json, ["top", "left", "bottom", "right"])?;
    Region::rectangle(top, left, bottom, right)
        .map_err(|error| JsonFilterError { path: format!("{path}.{}", error.name), message: error.why })?;
    Ok(Filter::WithinBox { field: field.to_owned(), top, left, bottom, right })
}

/// Reads an object that contains exactly these numbers.
fn numbers<const N: usize>(path: &str, json: &Json, names: [&str; N]) -> Result<[f64; N], JsonFilterError> {
    let Json::Object(entries) = json else {
        return fail(path, format!("expected an object of {}, got {}", names.join(", "), type_name(json)));
    };
    if let Some(other) = entries.keys().find(|name| !names.contains(&name.as_str())) {
        return fail(&format!("{path}.{other}"), format!("unknown name; expected {}", names.join(", ")));
    }
    let mut numbers = [0.0; N];
    for (name, number) in names.iter().zip(&mut numbers) {
        let path = format!("{path}.{name}");
        match entries.get(*name).map(|json| (json, json.as_f64())) {
            Some((_, Some(value))) => *number = value,
            Some((other, None)) => {
                return fail(&path, format!("expected a number, got {}", type_name(other)));
            }
            None => return fail(&path, "is missing"),
        }
    }
    Ok(numbers)
}

fn unknown_operator(path: &str, field: &str, operator: &str) -> Result<Filter, JsonFilterError> {
    match operator {
        "exists" => fail(path, format!("write {{\"exists\": \"{field}\"}}")),
        "not" => fail(path, format!("write {{\"not\": {{\"{field}\": ...}}}}")),
        _ => fail(
            path,
            format!(
                "unknown operator `{operator}`; use {} (write a nested field as a dotted path: \"{field}.{operator}\")",
                OPERATORS.join(", ")
            ),
        ),
    }
}

fn scalar_value(path: &str, json: &Json) -> Result<Value, JsonFilterError> {
    match json {
        Json::Null => {
            fail(path, "null equals nothing; for missing values write {\"not\": {\"exists\": ...}}")
        }
        Json::Array(_) => fail(path, "expected a single value, got a list; write {\"in\": [...]}"),
        Json::Object(_) => fail(path, "expected a single value, got an object"),
        json => Ok(json::value_from(json.clone())),
    }
}

fn values(path: &str, json: &Json) -> Result<Vec<Value>, JsonFilterError> {
    let Json::Array(items) = json else {
        return fail(path, format!("expected a list of values, got {}", type_name(json)));
    };
    items.iter().enumerate().map(|(i, json)| scalar_value(&format!("{path}[{i}]"), json)).collect()
}

fn type_name(json: &Json) -> &'static str {
    match json {
        Json::Null => "null",
        Json::Bool(_) => "a boolean",
        Json::Number(_) => "a number",
        Json::String(_) => "text",
        Json::Array(_) => "a list",
        Json::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn equal(field: &str, value: impl Into<Value>) -> Filter {
        Filter::Equal(field.into(), value.into())
    }

    #[test]
    fn repeated_names_are_rejected() {
        // Otherwise only the last condition would apply.
        let error = parse(r#"{"cpu": {"gte": 8}, "cpu": {"lt": 64}}"#).unwrap_err().to_string();
        assert!(error.contains("the name `cpu` occurs twice"), "{error}");
    }

    #[test]
    fn help_text_example_is_valid() {
        let text = r#"{"and":[{"power_state":"on"},{"cpu":{"gte":8}},{"name":{"prefix":"web"}},
            {"not":{"hardware.version":13}},{"tags":{"in":["prod","dmz"]}},{"exists":"owner"}]}"#;
        let bounds = Bounds { gte: Some(8.into()), ..Bounds::default() };
        let expected = Filter::All(vec![
            equal("power_state", "on"),
            Filter::Range("cpu".into(), bounds),
            Filter::Prefix("name".into(), "web".into()),
            Filter::Not(Box::new(equal("hardware.version", 13))),
            Filter::In("tags".into(), vec!["prod".into(), "dmz".into()]),
            Filter::Exists("owner".into()),
        ]);
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn entries_are_combined_with_and() {
        assert_eq!(parse(r#"{"a": 1}"#), Ok(equal("a", 1)));
        assert_eq!(parse(r#"{"a": {"eq": true}}"#), Ok(equal("a", true)));
        assert_eq!(parse(r#"{"a": 1, "b": 2.5}"#), Ok(Filter::All(vec![equal("a", 1), equal("b", 2.5)])));
        let range = Bounds { gt: Some(1.into()), lte: Some(2.into()), ..Bounds::default() };
        assert_eq!(parse(r#"{"a": {"gt": 1, "lte": 2}}"#), Ok(Filter::Range("a".into(), range)));
        assert_eq!(parse(r#"{"a": {"glob": "w*b"}}"#), Ok(Filter::Glob("a".into(), "w*b".into())));
        let match_filter = |any| Filter::Match { field: "a".into(), query: "x y".into(), any };
        assert_eq!(parse(r#"{"a": {"match": "x y"}}"#), Ok(match_filter(false)));
        assert_eq!(parse(r#"{"a": {"match_any": "x y"}}"#), Ok(match_filter(true)));
        assert_eq!(parse(r#"{"a": {"phrase": "x y"}}"#), Ok(Filter::Phrase("a".into(), "x y".into())));
        let circle = Filter::Within { field: "a.b".into(), lat: 52.5, lon: -13.0, radius_m: 1e3 };
        assert_eq!(parse(r#"{"a.b": {"within": {"lat": 52.5, "lon": -13, "radius_m": 1000}}}"#), Ok(circle));
        let pacific =
            Filter::WithinBox { field: "a".into(), top: 10.0, left: 170.0, bottom: -10.0, right: -170.0 };
        let text = r#"{"a": {"within_box": {"top": 10, "left": 170, "bottom": -10, "right": -170}}}"#;
        assert_eq!(parse(text), Ok(pacific));
        assert_eq!(parse("{}"), Ok(Filter::All(vec![])));
        assert_eq!(parse(r#"{"or": []}"#), Ok(Filter::Any(vec![])));
        assert_eq!(
            parse(r#"{"keys": [1, "1", 1.0, "a"]}"#),
            Ok(Filter::Keys(vec![1.into(), 1.into(), 1.into(), "a".into()]))
        );
    }

    #[test]
    fn errors_contain_the_position() {
        for (text, expected) in [
            ("[]", "filter: expected an object such as {\"field\": value}, got a list"),
            (r#"{"and": {}}"#, "filter.and: expected a list of conditions, got an object"),
            (
                r#"{"and": [{"a": 1}, 7]}"#,
                "filter.and[1]: expected an object such as {\"field\": value}, got a number",
            ),
            (r#"{"or": [{"name": {"prefix": 7}}]}"#, "filter.or[0].name.prefix: expected text, got a number"),
            (r#"{"a": ["x"]}"#, "filter.a: expected a single value, got a list; write {\"in\": [...]}"),
            (r#"{"a": {"exists": true}}"#, "filter.a.exists: write {\"exists\": \"a\"}"),
            (
                r#"{"a": {"in": [1, null]}}"#,
                "filter.a.in[1]: null equals nothing; for missing values write {\"not\": {\"exists\": ...}}",
            ),
            (r#"{"keys": [1.5]}"#, "filter.keys[0]: a key must be text or an integer, got a number"),
            (
                r#"{"a": {}}"#,
                "filter.a: expected one of eq, in, gt, gte, lt, lte, prefix, glob, match, match_any, phrase, within, within_box",
            ),
            (
                r#"{"a": {"within": 7}}"#,
                "filter.a.within: expected an object of lat, lon, radius_m, got a number",
            ),
            (r#"{"a": {"within": {"lat": 1, "lon": 2}}}"#, "filter.a.within.radius_m: is missing"),
            (
                r#"{"a": {"within": {"lat": 91, "lon": 2, "radius_m": 1}}}"#,
                "filter.a.within.lat: the latitude must be -90 to 90, got 91",
            ),
            (
                r#"{"a": {"within": {"lat": "1", "lon": 2, "radius_m": 1}}}"#,
                "filter.a.within.lat: expected a number, got text",
            ),
            (
                r#"{"a": {"within": {"lat": 1, "lng": 2, "radius_m": 1}}}"#,
                "filter.a.within.lng: unknown name; expected lat, lon, radius_m",
            ),
            (
                r#"{"a": {"within_box": {"top": 1, "left": 0, "bottom": 2, "right": 0}}}"#,
                "filter.a.within_box.bottom: the bottom must not lie north of the top, 1, got 2",
            ),
            (r#"{"a": {"match": 7}}"#, "filter.a.match: expected words, got a number"),
            (r#"{"a": {"glob": 7}}"#, "filter.a.glob: expected a pattern, got a number"),
            (
                r#"{"a": {"eq": -9223372036854775809}}"#,
                "filter: the integer -9223372036854775809 needs more than 64 bits and would be rounded; write it as text",
            ),
            (r#"{"a": 1"#, "filter, line 1 column 7: invalid JSON: EOF while parsing an object"),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), expected, "{text}");
        }
        let nested = parse(r#"{"hardware": {"version": 1}}"#).unwrap_err().to_string();
        assert!(nested.contains("\"hardware.version\""), "{nested}");
    }

    #[test]
    fn qdrant_filters_are_recognized() {
        for (text, path) in [
            (r#"{"must": [{"key": "n", "range": {"gte": 5}}]}"#, "filter.must"),
            (r#"{"must_not": {"key": "n", "match": {"value": 5}}}"#, "filter.must_not"),
            (r#"{"should": [{"is_empty": {"key": "n"}}]}"#, "filter.should"),
            (r#"{"and": [{"a": 1}, {"key": "n", "range": {"gte": 5}}]}"#, "filter.and[1]"),
            (r#"{"key": "n", "match": {"value": 5}}"#, "filter"),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), format!("{path}: {QDRANT_FORM}"), "{text}");
        }
        // Fields can have the same names.
        assert_eq!(parse(r#"{"must": true}"#), Ok(equal("must", true)));
        assert_eq!(
            parse(r#"{"key": "a", "range": 5}"#),
            Ok(Filter::All(vec![equal("key", "a"), equal("range", 5)]))
        );
    }
}
