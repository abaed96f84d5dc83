//! Binds the JSON claims of a token to a row filter.

use std::sync::Arc;

use flotilla_model::record::{Payload, Value};
use flotilla_model::restriction::{Restriction, RestrictionRule};
use serde_json::{Map, Value as Json};

/// Like [`RestrictionRule::narrow`]. `$token.a.b` is the claim `a.b`, or else `b` within the claim `a`.
///
/// # Errors
/// The rule is invalid, or a claim is missing. The message contains its name.
pub fn narrow(
    rule: &RestrictionRule,
    base: Option<Arc<Restriction>>,
    claims: &Map<String, Json>,
) -> Result<Option<Arc<Restriction>>, String> {
    rule.narrow(base, &|name| find_claim(claims, name).map(to_value)).map_err(|error| error.to_string())
}

pub(crate) fn find_claim<'a>(claims: &'a Map<String, Json>, path: &str) -> Option<&'a Json> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(dot, _)| find_claim(claims.get(path.get(..dot)?)?.as_object()?, path.get(dot + 1..)?))
    })
}

fn to_value(claim: &Json) -> Value {
    match claim {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(*value),
        Json::Number(number) => {
            let integer = number.as_i64().map(Value::Int).or(number.as_u64().map(Value::Unsigned));
            integer.or(number.as_f64().map(Value::Float)).unwrap_or(Value::Null)
        }
        Json::String(text) => Value::Text(text.clone()),
        Json::Array(items) => Value::List(items.iter().map(to_value).collect()),
        // A row filter rejects each map.
        Json::Object(_) => Value::Map(Payload::new()),
    }
}
