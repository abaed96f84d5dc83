//! Converts between values and JSON, for the cells that no other type can contain.

mod rounding;

use flotilla_model::payload_reader::{self, InvalidPayload, ValueHead};
use flotilla_model::record::{Payload, Value};
use serde_json::{Map, Number, Value as Json};

pub use self::rounding::is_rounded;

/// Maximum number of characters of a number in an error.
const SHOWN_DIGITS_MAX: usize = 64;
/// No number below this one, and above its negative, is rounded.
const LONG_NUMBERS_START: f64 = 1e11;

/// Parses a cell. Rejects numbers that would be rounded.
pub(crate) fn parse(text: &str) -> Result<Value, String> {
    flotilla_meter::charge(20 * text.len());
    let json = serde_json::from_str(text).map_err(|error| format!("not JSON ({error})"))?;
    check_numbers(&json, text.as_bytes())?;
    Ok(value_from(json))
}

/// Converts JSON to a value. Integers outside -2^63 to 2^64 - 1 become floats.
pub fn value_from(json: Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(truth) => Value::Bool(truth),
        Json::Number(number) => number_from(&number),
        Json::String(text) => Value::Text(text),
        Json::Array(items) => Value::List(items.into_iter().map(value_from).collect()),
        Json::Object(fields) => Value::Map(payload_from(fields)),
    }
}

fn number_from(number: &Number) -> Value {
    let integer = number.as_i64().map(Value::Int).or_else(|| number.as_u64().map(Value::unsigned));
    integer.or_else(|| number.as_f64().map(Value::Float)).unwrap_or(Value::Null)
}

/// Converts a JSON object to a payload.
pub fn payload_from(fields: Map<String, Json>) -> Payload {
    fields.into_iter().map(|(name, value)| (name, value_from(value))).collect()
}

/// Checks that no number was rounded when `text` was parsed as `json`.
pub fn check_numbers(json: &Json, text: &[u8]) -> Result<(), String> {
    let Some(number) = has_large_float(json).then(|| find_number(text, is_rounded)).flatten() else {
        return Ok(());
    };
    let shown = if number.len() > SHOWN_DIGITS_MAX {
        format!("{}…", &number[..SHOWN_DIGITS_MAX - 1])
    } else {
        number.to_owned()
    };
    Err(if number.contains('.') {
        format!("the decimal {shown} would be rounded; write it as text")
    } else {
        format!("the integer {shown} needs more than 64 bits and would be rounded; write it as text")
    })
}

/// Returns whether a number was converted to a float that may have been rounded.
fn has_large_float(json: &Json) -> bool {
    match json {
        Json::Number(number) => {
            number.is_f64() && number.as_f64().is_some_and(|x| x.abs() >= LONG_NUMBERS_START)
        }
        Json::Array(items) => items.iter().any(has_large_float),
        Json::Object(fields) => fields.values().any(has_large_float),
        _ => false,
    }
}

/// Returns the first number of valid JSON that satisfies a predicate, as it is written.
pub fn find_number(text: &[u8], predicate: fn(&str) -> bool) -> Option<&str> {
    let mut position = 0;
    let mut is_string = false;
    while let Some(byte) = text.get(position).copied() {
        position += match byte {
            b'\\' => 2,
            b'-' | b'0'..=b'9' if !is_string => {
                let rest = &text[position..];
                let length = rest.iter().take_while(|byte| b"0123456789+-.eE".contains(*byte)).count();
                let number = std::str::from_utf8(&rest[..length]).ok()?;
                if predicate(number) {
                    return Some(number);
                }
                length
            }
            _ => {
                is_string ^= byte == b'"';
                1
            }
        };
    }
    None
}

/// Appends the stored value at the start of `input` as JSON, and advances `input` past it.
pub(crate) fn write_stored(
    input: &mut &[u8],
    levels: usize,
    out: &mut Vec<u8>,
) -> Result<(), InvalidPayload> {
    let levels = levels.checked_sub(1).ok_or(InvalidPayload)?;
    flotilla_meter::charge(20);
    let (count, [open, close]) = match payload_reader::read_head(input)? {
        ValueHead::Null => return write(&(), out),
        ValueHead::Bool(truth) => return write(&truth, out),
        ValueHead::Int(int) => return write(&int, out),
        ValueHead::Unsigned(int) => return write(&int, out),
        ValueHead::Float(float) => return write(&float, out),
        ValueHead::Text(text) => return write(&text, out),
        ValueHead::List(count) => (count, *b"[]"),
        ValueHead::Map(count) => (count, *b"{}"),
    };
    out.push(open);
    for position in 0..count {
        out.extend((position > 0).then_some(b','));
        if open == b'{' {
            write(&payload_reader::read_text(input)?, out)?;
            out.push(b':');
        }
        write_stored(input, levels, out)?;
    }
    out.push(close);
    Ok(())
}

fn write(scalar: &impl serde::Serialize, out: &mut Vec<u8>) -> Result<(), InvalidPayload> {
    serde_json::to_writer(out, scalar).map_err(|_| InvalidPayload)
}
