//! Flattens payloads into cells, for exports and tables.
//!
//! A column is the dotted path of a field. A cell is the JSON form of the value, with text unquoted and null
//! as `None`. Lists, and maps if requested, are cells with complete JSON.

use flotilla_model::record::{Payload, Value, visit_values};

use crate::json;

/// Converts a value to a cell; null becomes `None`.
pub fn cell(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Text(text) => Some(text.clone()),
        Value::Float(_) => {
            // A CSV import reads `1e+20` as a number, and `1e20` as text, because it could be a code.
            let number = json::value_to(value).to_string();
            let is_unambiguous = number.contains(['+', '.']) || number.contains("e-");
            Some(if is_unambiguous { number } else { number.replace('e', "e+") })
        }
        other => Some(json::value_to(other).to_string()),
    }
}

/// Returns the value at a path. If the path leads through lists, returns all values it reaches as a list.
pub fn value_at(payload: &Payload, path: &str) -> Option<Value> {
    if let Some(value) = json::field(payload, path) {
        return Some(value.clone());
    }
    let steps: Vec<String> = path.split('.').map(str::to_owned).collect();
    let mut found = Vec::new();
    visit_values(payload, &steps, &mut |value| {
        found.push(value.clone());
        false
    });
    (!found.is_empty()).then_some(Value::List(found))
}

/// Calls `each` with the path and value of every leaf. A leaf is any value except a map, or a map at a path
/// for which `is_leaf` returns true.
///
/// # Errors
/// Field names that are empty or contain a dot make paths ambiguous. The function still visits all leaves,
/// and returns the path of the first such name.
pub fn for_each_leaf<'a>(
    payload: &'a Payload,
    is_leaf: &impl Fn(&str) -> bool,
    each: &mut impl FnMut(&str, &'a Value),
) -> Result<(), String> {
    fn walk<'a>(
        path: &mut String,
        fields: &'a Payload,
        is_leaf: &impl Fn(&str) -> bool,
        each: &mut impl FnMut(&str, &'a Value),
        ambiguous: &mut Option<String>,
    ) {
        let parent_len = path.len();
        for (name, value) in fields {
            if parent_len > 0 {
                path.push('.');
            }
            path.push_str(name);
            if name.is_empty() || name.contains('.') {
                ambiguous.get_or_insert_with(|| path.clone());
            }
            match value {
                Value::Map(fields) if !is_leaf(path) => walk(path, fields, is_leaf, each, ambiguous),
                leaf => each(path, leaf),
            }
            path.truncate(parent_len);
        }
    }
    let mut ambiguous = None;
    walk(&mut String::new(), payload, is_leaf, each, &mut ambiguous);
    ambiguous.map_or(Ok(()), Err)
}

/// Parses an integer that has no plus sign and no leading zeros.
pub(crate) fn canonical_integer(text: &str) -> Option<i64> {
    text.parse().ok().filter(|number: &i64| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::payload;

    #[test]
    fn leaves_exclude_maps() {
        let fields = payload(r#"{"a": 1, "b": {"c": {"d": [1, "x"]}, "e": null, "m": {}}}"#);
        let mut found = Vec::new();
        let mut collect = |path: &str, value: &_| found.push(format!("{path}={:?}", cell(value)));
        for_each_leaf(&fields, &|_| false, &mut collect).unwrap();
        for_each_leaf(&fields, &|path| path == "b.c", &mut collect).unwrap();
        let a = r#"a=Some("1")"#;
        let e = "b.e=None";
        let inner = r#"b.c.d=Some("[1,\"x\"]")"#;
        let complete = r#"b.c=Some("{\"d\":[1,\"x\"]}")"#;
        assert_eq!(found, [a, inner, e, a, complete, e]);
        for (text, path) in
            [(r#"{"a.b": 1}"#, "a.b"), (r#"{"a": {"": 1}}"#, "a."), (r#"{"a": {"b.c": {}}}"#, "a.b.c")]
        {
            assert_eq!(for_each_leaf(&payload(text), &|_| false, &mut |_, _| {}), Err(path.to_owned()));
        }
        let dotted = payload(r#"{"a.b": 1, "c": {"d.e": 2, "f": 3}}"#);
        let mut found = Vec::new();
        let error = for_each_leaf(&dotted, &|_| false, &mut |path, _| found.push(path.to_owned()));
        assert_eq!((error, found.join(" ")), (Err("a.b".to_owned()), "a.b c.d.e c.f".to_owned()));
    }

    #[test]
    fn exponents_have_a_sign_or_a_fraction() {
        for (number, expected) in [(1e20, "1e+20"), (1e-20, "1e-20"), (2.5, "2.5"), (3.0, "3.0")] {
            assert_eq!(cell(&Value::Float(number)).as_deref(), Some(expected));
        }
    }

    #[test]
    fn paths_lead_through_maps_and_lists() {
        let fields =
            payload(r#"{"a": {"b": 1}, "disks": [{"gb": 10}, {"x": 1}, {"gb": [20, null]}], "n": null}"#);
        let cell_at = |path| value_at(&fields, path).as_ref().and_then(cell);
        assert_eq!(cell_at("a.b").as_deref(), Some("1"));
        assert_eq!(cell_at("a").as_deref(), Some("{\"b\":1}"));
        assert_eq!(cell_at("disks.gb").as_deref(), Some("[10,20]"));
        assert_eq!((cell_at("n"), cell_at("a.c"), cell_at("disks.y")), (None, None, None));
        let fields = payload(
            r#"{"http.status_code": 200, "http": {"request.id": 7}, "spans": [{"db.system": "pg"}]}"#,
        );
        let cell_at = |path| value_at(&fields, path).as_ref().and_then(cell);
        assert_eq!(cell_at("http.status_code").as_deref(), Some("200"));
        assert_eq!(cell_at("http.request.id").as_deref(), Some("7"));
        assert_eq!(cell_at("spans.db.system").as_deref(), Some("[\"pg\"]"));
    }
}
