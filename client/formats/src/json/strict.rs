//! Parses JSON without a silent loss: rejects names that occur twice, and numbers that would be rounded
//! ([`check_numbers`]).

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::error::Category;
use serde_json::{Map, Value as Json};

use super::check_numbers;
use crate::text_width::truncate;

/// Maximum number of characters of a name in an error.
const SHOWN_CHARS_MAX: usize = 64;
/// The error for a number that no float can contain.
pub const NUMBER_TOO_LARGE: &str = "the number is too large; the maximum is about 1.8e308";

/// Parses any value. Returns the position and the reason as error.
pub fn exact_from(text: &[u8]) -> Result<Json, String> {
    let UniqueNames(json) = serde_json::from_slice(text).map_err(|error| reason(text, &error))?;
    check_numbers(&json, text)?;
    Ok(json)
}

/// Returns whether JSON is invalid because of a number such as `1e400`.
pub fn is_number_too_large(error: &serde_json::Error) -> bool {
    error.to_string().starts_with("number out of range")
}

fn reason(text: &[u8], error: &serde_json::Error) -> String {
    let column = error.column();
    let message = error.to_string();
    if error.classify() == Category::Data {
        return message.rsplit_once(" at line ").map_or(message.as_str(), |(message, _)| message).to_owned();
    }
    if std::str::from_utf8(text).is_err() {
        return "not valid UTF-8; files of older programs often need --encoding windows-1252".to_owned();
    }
    if is_number_too_large(error) {
        return format!("column {column}: {NUMBER_TOO_LARGE}");
    }
    let rest = text.get(column.saturating_sub(1)..).filter(|_| error.line() == 1).unwrap_or_default();
    match ["NaN", "Infinity"].into_iter().find(|number| rest.starts_with(number.as_bytes())) {
        Some(number) => format!("column {column}: JSON has no {number}; write null"),
        None => format!("column {column}: invalid JSON"),
    }
}

/// JSON in which no object contains the same name twice.
pub struct UniqueNames(pub Json);

impl<'de> Deserialize<'de> for UniqueNames {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UniqueNames, D::Error> {
        deserializer.deserialize_any(UniqueNamesVisitor).map(UniqueNames)
    }
}

struct UniqueNamesVisitor;

impl<'de> Visitor<'de> for UniqueNamesVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, truth: bool) -> Result<Json, E> {
        Ok(truth.into())
    }

    fn visit_i64<E>(self, integer: i64) -> Result<Json, E> {
        Ok(integer.into())
    }

    fn visit_u64<E>(self, integer: u64) -> Result<Json, E> {
        Ok(integer.into())
    }

    fn visit_f64<E>(self, float: f64) -> Result<Json, E> {
        Ok(float.into())
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(text.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Json, A::Error> {
        let mut list = Vec::new();
        while let Some(UniqueNames(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Json::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Json, A::Error> {
        let mut fields = Map::new();
        while let Some((name, UniqueNames(value))) = entries.next_entry::<String, UniqueNames>()? {
            if fields.contains_key(&name) {
                let name = truncate(&name, SHOWN_CHARS_MAX);
                return Err(A::Error::custom(format_args!("the name `{name}` occurs twice")));
            }
            fields.insert(name, value);
        }
        Ok(Json::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, String> {
        exact_from(text.as_bytes()).map(|json| json.to_string())
    }

    #[test]
    fn valid_objects_are_unchanged() {
        for text in [
            "{}",
            r#"{"a":[1,-2,0.5,null,true,"x\"\\"],"b":{"a":18446744073709551615},"c":"\u00e4 123456789012345678901"}"#,
            r#"{"a":-9223372036854775808,"b":1e300}"#,
        ] {
            assert_eq!(exact_from(text.as_bytes()), Ok(serde_json::from_str(text).unwrap()));
        }
        // A power of two, a float as JavaScript writes it, and a text.
        let text = r#"{"a": 18446744073709551616, "b": 123456789012345680000, "c": "99999999999999.99"}"#;
        assert!(parsed(text).is_ok());
    }

    #[test]
    fn losses_are_rejected() {
        for (text, reason) in [
            (r#"{"a": 1, "b": {"a": 1, "a": 2}}"#, "the name `a` occurs twice"),
            (
                r#"{"text": "\"7", "id": [1, 123456789012345678901]}"#,
                "the integer 123456789012345678901 needs more than 64 bits and would be rounded; write it as text",
            ),
            (
                r#"{"sum": 99999999999999.99}"#,
                "the decimal 99999999999999.99 would be rounded; write it as text",
            ),
            (r#"{"a": 1e400}"#, "column 11: the number is too large; the maximum is about 1.8e308"),
            (r#"{"a": NaN}"#, "column 7: JSON has no NaN; write null"),
            (r#"{"a": 1}{"a": 2}"#, "column 9: invalid JSON"),
        ] {
            assert_eq!(parsed(text), Err(reason.to_owned()), "{text}");
        }
    }
}
