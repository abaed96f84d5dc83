//! Types of CSV columns, and the conversion of cells to values.

use flotilla_model::record::{FLOAT_INTEGERS_END, Value};
use flotilla_model::schema::datetime_text_micros;

use super::dates::{self, DateOrder};
use super::notation::{DecimalMark, undecorated};
use crate::csv::Cell;
use crate::json;

/// Missing values in columns of numbers, booleans and datetimes, as R, pandas, Excel, databases and people
/// write them. Their case does not matter.
const MISSING_WORDS: [&str; 21] = [
    "NA", "N/A", "N.A.", "#N/A", "#NV", "<NA>", "NaN", "NaT", "NULL", "None", "\\N", "-", "--", "\u{2013}",
    "\u{2014}", "#DIV/0!", "#VALUE!", "#WERT!", "#REF!", "#NUM!", "#NAME?",
];

fn is_missing_word(text: &str) -> bool {
    !text.starts_with(|c: char| c.is_ascii_digit())
        && MISSING_WORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// How the cells of a column are written.
#[derive(Clone, Copy, Debug, Default)]
pub struct Notation {
    pub decimal: DecimalMark,
    /// `None` if no date of the column shows it.
    pub date_order: Option<DateOrder>,
    /// Whether numbers have different units, which they cannot lose.
    pub has_mixed_units: bool,
    /// Whether the texts of valid datetimes are the stored values.
    pub is_export: bool,
}

impl Notation {
    /// Returns a datetime in ISO 8601, and other text unchanged.
    fn datetime(self, text: &str) -> Value {
        let iso = match self.date_order {
            _ if self.is_export && datetime_text_micros(text).is_some() => None,
            Some(order) => dates::to_iso(text, order),
            None => dates::to_iso(text, DateOrder::Dmy)
                .filter(|iso| dates::to_iso(text, DateOrder::Mdy).as_ref() == Some(iso)),
        };
        Value::Text(iso.map_or_else(|| text.to_owned(), Into::into))
    }
}

/// Words for missing values in columns of numbers, booleans and datetimes: common ones, and those of the
/// user.
#[derive(Clone, Debug, Default)]
pub struct MissingWords(Vec<String>);

impl MissingWords {
    /// Adds these words to the common ones.
    pub fn new(words: Vec<String>) -> MissingWords {
        MissingWords(words)
    }

    /// Returns whether the text of a cell, without spaces around it, is a missing value. Numbers are compared
    /// by value: the word `-999` also matches `-999.0`.
    pub fn contains(&self, text: &str, decimal: DecimalMark) -> bool {
        let mut words = self.0.iter().map(|word| word.trim_matches(' '));
        is_missing_word(text) || words.any(|word| word == text || is_same_number(word, text, decimal))
    }
}

/// Returns whether two texts are the same number. Texts with leading zeros are codes, not numbers.
fn is_same_number(a: &str, b: &str, decimal: DecimalMark) -> bool {
    let (Some(a), Some(b)) = (decimal.normalized(a), decimal.normalized(b)) else { return false };
    if has_leading_zeros(&a) || has_leading_zeros(&b) {
        return false;
    }
    // Floats would round large integers.
    if let (Some(a), Some(b)) = (parse_integer(&a), parse_integer(&b)) {
        return a == b;
    }
    parse_finite(&a).is_some_and(|a| parse_finite(&b) == Some(a))
}

fn parse_finite(text: &str) -> Option<f64> {
    text.parse().ok().filter(|x: &f64| x.is_finite())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    Integer,
    /// A float or an integer.
    Float,
    /// A boolean.
    Bool,
    Text,
    /// Text, a date such as `20260131`, a year or integer milliseconds; only if declared.
    Datetime,
    DatetimeText,
    /// JSON geo point; only if declared.
    Point,
    /// JSON lists of text.
    TextLists,
    /// JSON lists of any type.
    Lists,
}

impl ColumnType {
    /// Parses a cell. Returns `None` if it is empty, and the rest of a sentence about the cell as error.
    pub fn value(
        self,
        cell: &Cell,
        notation: Notation,
        missing: &MissingWords,
    ) -> Result<Option<Value>, &'static str> {
        let text = if self == ColumnType::Text { cell.text.as_str() } else { cell.text.trim_matches(' ') };
        let is_missing = match self {
            ColumnType::Text => text.is_empty() && !cell.is_quoted,
            ColumnType::Point | ColumnType::TextLists | ColumnType::Lists => text.is_empty(),
            _ => text.is_empty() || missing.contains(text, notation.decimal),
        };
        if is_missing {
            return Ok(None);
        }
        if !matches!(self, ColumnType::Text | ColumnType::Point)
            && let Some(items) = parse_list(text)?
        {
            return Ok(Some(Value::List(items)));
        }
        let value = match self {
            ColumnType::Integer | ColumnType::Float => match undecorated(text) {
                Some((_, Some(_))) if notation.has_mixed_units => {
                    return Err("has a unit that other cells lack");
                }
                Some((number, Some('%'))) => {
                    let number = notation.decimal.normalized(&number).unwrap_or_default();
                    self.number(&format!("{number}e-2"), DecimalMark::Point)?
                }
                Some((number, _)) => self.number(&number, notation.decimal)?,
                None => self.number(text, notation.decimal)?,
            },
            ColumnType::Bool => parse_bool(text).map(Value::Bool).ok_or("is not true or false")?,
            ColumnType::Datetime => declared_datetime(text)?.unwrap_or_else(|| notation.datetime(text)),
            ColumnType::Point => parse_points(text)
                .ok_or("is not a geo point, {\"lat\": .., \"lon\": ..} or [lon, lat], or a list")?,
            ColumnType::TextLists | ColumnType::Lists => return Err("is not a JSON list"),
            ColumnType::DatetimeText => notation.datetime(text),
            ColumnType::Text => Value::Text(text.to_owned()),
        };
        Ok(Some(value))
    }

    fn number(self, text: &str, decimal: DecimalMark) -> Result<Value, &'static str> {
        let number = decimal.normalized(text).unwrap_or_default();
        if has_leading_zeros(&number) && parse_finite(&number).is_some() {
            return Err(
                "has leading zeros, which a number cannot keep; use a field of type keyword, or remove the zeros",
            );
        }
        if let Some(integer) = parse_integer(&number) {
            return Ok(integer);
        }
        let has_notation = |mark: DecimalMark| {
            // A decimal mark does not help with `12,5 €`.
            decimal == DecimalMark::Point
                && text.contains(',')
                && mark.normalized(text).is_some_and(|number| number.parse::<f64>().is_ok())
        };
        match (self, parse_finite(&number)) {
            (_, None) if has_notation(DecimalMark::GroupedPoint) => Err(
                "has a comma; set --decimal . if it separates thousands, or --decimal , if it is a decimal comma",
            ),
            (ColumnType::Integer, float) => float.and_then(whole_number).ok_or("is not a 64-bit integer"),
            (_, Some(_)) if json::is_rounded(&number) => Err(
                "has more digits than a float keeps; round it to 15 digits, or use a field of type keyword",
            ),
            (_, Some(float)) => Ok(Value::Float(float)),
            (_, None) if has_notation(DecimalMark::Comma) => {
                Err("is not a finite number; if the file has decimal commas, set --decimal ,")
            }
            (_, None) => Err("is not a finite number"),
        }
    }
}

/// Returns whether one cell with this text makes its column a text column, whatever the other cells contain.
pub fn is_certain_text(text: &str) -> bool {
    let text = text.trim_matches(' ');
    text.starts_with(char::is_alphabetic)
        && parse_bool(text).is_none()
        && !is_missing_word(text)
        && !(text.ends_with(|c: char| c.is_ascii_digit() || c == 'M')
            && dates::to_iso(text, DateOrder::Mdy).is_some())
}

/// Parses an integer, from -2^63 to 2^64 - 1.
pub fn parse_integer(text: &str) -> Option<Value> {
    text.parse().map(Value::Int).or_else(|_| text.parse().map(Value::unsigned)).ok()
}

/// Converts a float such as `3.0` to an integer, if no other integer has the same float. pandas writes
/// integers in this form if their column has missing values.
fn whole_number(float: f64) -> Option<Value> {
    let is_exact = float.fract() == 0.0 && float.abs() < FLOAT_INTEGERS_END as f64;
    is_exact.then_some(Value::Int(float as i64))
}

/// Returns whether a number has zeros before its first digit, as in `007`, but not in `0.5`.
pub fn has_leading_zeros(number: &str) -> bool {
    let digits = number.trim_prefix(['-', '+']);
    digits.starts_with('0') && digits.chars().nth(1).is_some_and(|c| c.is_ascii_digit())
}

/// Parses geo points from JSON. The collection validates the coordinates.
fn parse_points(text: &str) -> Option<Value> {
    let json: serde_json::Value = serde_json::from_str(text).ok()?;
    (json.is_object() || json.is_array()).then(|| json::value_from(json))
}

/// Parses a JSON list. Returns `None` for other text, and an error if the list contains a number that would
/// be rounded.
fn parse_list(text: &str) -> Result<Option<Vec<Value>>, &'static str> {
    let parsed = text.starts_with('[').then(|| serde_json::from_str(text));
    let Some(Ok(items)) = parsed else { return Ok(None) };
    let items = serde_json::Value::Array(items);
    json::check_numbers(&items, text.as_bytes())
        .map_err(|_| "contains a number with more digits than a float keeps; write it as text")?;
    match json::value_from(items) {
        Value::List(items) => Ok(Some(items)),
        _ => Ok(None),
    }
}

/// Converts a cell of a field that is declared as datetime: a date such as `20260131`, a year or
/// milliseconds since 1970. Returns `None` for other text.
fn declared_datetime(text: &str) -> Result<Option<Value>, &'static str> {
    if let Some(date) = basic_date(text) {
        return Ok(Some(Value::Text(date)));
    }
    match parse_integer(text) {
        Some(Value::Int(0)) => {
            Err("is 1970-01-01; write it as a date, or set --missing 0 if it is a missing value")
        }
        integer => Ok(integer),
    }
}

/// Converts a date such as `20260131` to `2026-01-31`.
fn basic_date(text: &str) -> Option<String> {
    let is_date = text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_digit());
    let date = is_date.then(|| format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..]))?;
    datetime_text_micros(&date).map(|_| date)
}

/// Parses `true` and `false` in any case, and as spreadsheets write them in German, French and Spanish.
pub fn parse_bool(text: &str) -> Option<bool> {
    let is_true = text.eq_ignore_ascii_case("true") || matches!(text, "WAHR" | "VRAI" | "VERDADERO");
    (is_true || text.eq_ignore_ascii_case("false") || matches!(text, "FALSCH" | "FAUX" | "FALSO"))
        .then_some(is_true)
}
