//! The mapping of types: converts the text of a column to a value or a vector.

use flotilla_client::{FieldType, Value};
use flotilla_formats::datetime::rfc3339;
use flotilla_formats::json::{find_number, value_from};
use flotilla_model::record::Vector;
use flotilla_model::schema::{Datatype, VectorForm, datetime_text_micros};

/// The type of a column in the payload, or of the items of an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueType {
    Bool,
    Integer,
    Float,
    Numeric,
    Text,
    Uuid,
    Date,
    Timestamp,
    Point,
    /// A shape of PostGIS.
    Geography,
    /// Any other type, as `to_json` returns it.
    Json,
}

impl ValueType {
    /// Accepts the names of the catalog, and the first word of those in a cast.
    pub fn from_name(name: &str) -> ValueType {
        match name {
            "bool" | "boolean" => ValueType::Bool,
            "int2" | "int4" | "int8" | "smallint" | "integer" | "bigint" => ValueType::Integer,
            "float4" | "float8" | "real" | "double" => ValueType::Float,
            "numeric" => ValueType::Numeric,
            "text" | "varchar" | "bpchar" | "citext" | "name" | "enum" | "time" => ValueType::Text,
            "uuid" => ValueType::Uuid,
            "date" => ValueType::Date,
            "timestamp" | "timestamptz" => ValueType::Timestamp,
            "point" => ValueType::Point,
            "geography" => ValueType::Geography,
            _ => ValueType::Json,
        }
    }

    pub fn field_type(self) -> Option<FieldType> {
        Some(match self {
            ValueType::Bool => FieldType::Bool,
            ValueType::Integer => FieldType::Integer,
            ValueType::Float | ValueType::Numeric => FieldType::Float,
            ValueType::Text => FieldType::Keyword,
            ValueType::Uuid => FieldType::Uuid,
            ValueType::Date | ValueType::Timestamp => FieldType::Datetime,
            ValueType::Point | ValueType::Geography => FieldType::Geo,
            ValueType::Json => return None,
        })
    }

    /// Returns the first number in the text or the JSON of a value that a record cannot store exactly.
    pub fn inexact_number(self, text: &str) -> Option<&str> {
        let has_decimals = matches!(self, ValueType::Numeric | ValueType::Json);
        has_decimals.then(|| find_number(text.as_bytes(), is_inexact))?
    }

    /// A value without a counterpart, such as `NaN` or `infinity`, remains a text.
    pub fn parse(self, text: &str) -> Value {
        let value = match self {
            ValueType::Bool => Some(Value::Bool(text == "t")),
            ValueType::Integer | ValueType::Numeric => {
                let integer = text.parse().map(Value::Int).or_else(|_| text.parse().map(Value::Unsigned));
                Some(integer.unwrap_or_else(|_| ValueType::Float.parse(text)))
            }
            ValueType::Float => text.parse().ok().filter(|float: &f64| float.is_finite()).map(Value::Float),
            ValueType::Timestamp if !text.ends_with(" BC") => {
                let utc = text.split('+').next().unwrap_or(text);
                datetime_text_micros(&format!("{}Z", utc.replace(' ', "T")))
                    .and_then(rfc3339)
                    .map(Value::Text)
            }
            ValueType::Point => parse_point(text).and_then(place),
            ValueType::Geography => parse_geography(text).and_then(place),
            _ => None,
        };
        value.unwrap_or_else(|| text.into())
    }

    /// Like [`ValueType::parse`], for a result of `to_json`.
    pub fn parse_json(self, text: &str) -> serde_json::Result<Value> {
        Ok(self.restore(value_from(serde_json::from_str(text)?)))
    }

    /// In JSON, the float 3 is an integer, and a timestamp has another notation.
    fn restore(self, value: Value) -> Value {
        match (self, value) {
            (_, Value::List(items)) => {
                Value::List(items.into_iter().map(|item| self.restore(item)).collect())
            }
            (ValueType::Float, Value::Int(integer)) => Value::Float(integer as f64),
            (ValueType::Timestamp | ValueType::Point | ValueType::Geography, Value::Text(text)) => {
                self.parse(&text)
            }
            (_, value) => value,
        }
    }
}

/// `x` is the longitude, as in PostGIS and in the extension `earthdistance`.
fn place([x, y]: [f64; 2]) -> Option<Value> {
    let fields = [("lon".to_owned(), Value::Float(x)), ("lat".to_owned(), Value::Float(y))];
    (x.is_finite() && y.is_finite()).then(|| Value::Map(fields.into_iter().collect()))
}

fn parse_point(text: &str) -> Option<[f64; 2]> {
    let (x, y) = text.strip_prefix('(')?.strip_suffix(')')?.split_once(',')?;
    Some([x.parse().ok()?, y.parse().ok()?])
}

/// The text is extended well-known binary (EWKB) in hexadecimal digits: the byte order, the type, the
/// reference system and the coordinates. Returns `None` for another shape than a point with two of them.
fn parse_geography(text: &str) -> Option<[f64; 2]> {
    let is_little_endian = text.starts_with("0101000020");
    let digits = text.get(18..).filter(|_| is_little_endian || text.starts_with("0020000001"))?;
    let (x, y) = digits.split_at_checked(16)?;
    let [x, y] = [x, y].map(|digits| u64::from_str_radix(digits, 16).ok());
    Some([x?, y?].map(|bits| f64::from_bits(if is_little_endian { bits.swap_bytes() } else { bits })))
}

/// A float represents the shortest decimal that denotes it. Unlike in a text file, each digit counts, because
/// PostgreSQL stores and compares all of them.
fn is_inexact(number: &str) -> bool {
    let is_integer = number.parse::<i64>().is_ok() || number.parse::<u64>().is_ok();
    !is_integer
        && number.parse::<f64>().is_ok_and(|float| {
            significant_digits(&serde_json::Value::from(float).to_string()) != significant_digits(number)
        })
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or(number);
    mantissa.trim_matches(['-', '0', '.']).replace('.', "")
}

/// Returns the form of a type of pgvector, or of an array of it.
pub(crate) fn vector_form(type_name: &str, is_array: bool) -> Option<VectorForm> {
    Some(match (type_name, is_array) {
        ("vector", false) => VectorForm::Dense(Datatype::F32),
        ("halfvec", false) => VectorForm::Dense(Datatype::F16),
        ("bit", false) => VectorForm::Dense(Datatype::Bit),
        ("sparsevec", false) => VectorForm::Sparse,
        ("vector", true) => VectorForm::Multi(Datatype::F32),
        ("halfvec", true) => VectorForm::Multi(Datatype::F16),
        _ => return None,
    })
}

/// Returns `None` for an array with NULL, or with several dimensions.
pub(crate) fn parse_vector(form: VectorForm, text: &str) -> Option<Vector> {
    match form {
        VectorForm::Dense(Datatype::Bit) => {
            Some(Vector::Dense(text.bytes().map(|bit| f32::from(bit == b'1')).collect()))
        }
        VectorForm::Dense(_) | VectorForm::Passages(_) => parse_floats(text).map(Vector::Dense),
        VectorForm::Multi(_) => {
            let members = without_brackets(text)?.trim_end_matches('"').split_inclusive(']');
            let members = members.map(|member| parse_floats(member.trim_start_matches([',', '"'])));
            members.collect::<Option<_>>().map(Vector::Multi)
        }
        VectorForm::Sparse => {
            let pairs = without_brackets(text.split_once('/')?.0)?.split_terminator(',').map(|pair| {
                let (index, value) = pair.split_once(':')?;
                Some((index.parse::<u32>().ok()?.checked_sub(1)?, value.parse().ok()?))
            });
            pairs.collect::<Option<_>>().map(Vector::Sparse)
        }
    }
}

fn parse_floats(text: &str) -> Option<Vec<f32>> {
    without_brackets(text)?.split_terminator(',').map(|float| float.parse().ok()).collect()
}

fn without_brackets(text: &str) -> Option<&str> {
    text.strip_circumfix(['[', '{'], [']', '}'])
}
