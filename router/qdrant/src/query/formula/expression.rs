//! Parses the expressions of a formula.

use std::collections::BTreeSet;

use flotilla_model::filter::CompiledFilter;
use flotilla_model::formula::{DecayKind, Expression, FieldPath};
use flotilla_model::geo::Point;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::filter_from_wire;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::filter::{FilterJson, condition_count};
use crate::json_path::JsonPath;

/// Maximum number of expressions in a formula, including the conditions within filters.
const EXPRESSIONS_MAX: usize = 1_000;

/// Parses expressions, and collects the fields that they read.
pub(super) struct ExpressionParser<'a> {
    spec: &'a CollectionSpec,
    /// Dotted paths.
    pub(super) fields: BTreeSet<String>,
    /// Whether an expression contains a condition, which can read any field.
    pub(super) has_conditions: bool,
    count: usize,
}

#[derive(Deserialize)]
struct DistanceJson {
    origin: Origin,
    to: JsonPath,
}

#[derive(Deserialize)]
struct Origin {
    lon: f64,
    lat: f64,
}

impl<'a> ExpressionParser<'a> {
    pub(super) fn new(spec: &'a CollectionSpec) -> ExpressionParser<'a> {
        ExpressionParser { spec, fields: BTreeSet::new(), has_conditions: false, count: 0 }
    }

    /// Parses an expression: a number, the name of a variable, a condition, or an object with the name of an operation.
    pub(super) fn parse(&mut self, json: &Value) -> Result<Expression, Failure> {
        self.add(1)?;
        match json {
            Value::Number(number) => Ok(Expression::Constant(number.as_f64().unwrap_or(f64::NAN))),
            Value::String(name) => self.variable(name),
            Value::Object(members) => {
                let mut entries = members.iter();
                let operation = match (entries.next(), entries.next()) {
                    (Some((name, argument)), None) => self.operation(name, argument)?,
                    _ => None,
                };
                operation.map_or_else(|| self.condition(json), Ok)
            }
            _ => Err(invalid(format!("{json} is not an expression"))),
        }
    }

    /// Adds expressions or conditions to their number.
    fn add(&mut self, count: usize) -> Result<(), Failure> {
        self.count += count;
        match self.count {
            0..=EXPRESSIONS_MAX => Ok(()),
            _ => Err(invalid(format!("more than {EXPRESSIONS_MAX} expressions and conditions"))),
        }
    }

    fn variable(&mut self, name: &str) -> Result<Expression, Failure> {
        let Some(index) = name.strip_prefix("$score") else {
            return Ok(Expression::Number(self.field(parse_path(name)?)?));
        };
        let index = match index.strip_prefix('[').and_then(|index| index.strip_suffix(']')) {
            None if index.is_empty() => Some(0),
            index => index.and_then(|index| index.parse().ok()),
        };
        index.map(Expression::Score).ok_or_else(|| invalid(format!("invalid variable `{name}`")))
    }

    /// Adds a field that the formula reads.
    fn field(&mut self, path: JsonPath) -> Result<FieldPath, Failure> {
        let text = path.dotted();
        let text = text.ok_or_else(|| invalid(format!("the path `{path}` is not supported")))?;
        self.fields.insert(text.clone());
        Ok(FieldPath::new(&text))
    }

    fn condition(&mut self, json: &Value) -> Result<Expression, Failure> {
        self.has_conditions = true;
        let filter: FilterJson = serde_json::from_value(json!({"must": [json]}))?;
        let Some(filter) = filter.convert(self.spec)? else { return Ok(Expression::Constant(1.0)) };
        self.add(condition_count(&filter))?;
        let filter = filter_from_wire(filter).and_then(|filter| CompiledFilter::new(&filter, self.spec));
        match filter.map_err(invalid)? {
            filter if filter.uses_vectors() => Err(invalid("the condition `has_vector` is not supported")),
            filter => Ok(Expression::Condition(filter.into())),
        }
    }

    /// Parses an operation. Returns `None` if there is none with this name.
    fn operation(&mut self, name: &str, argument: &Value) -> Result<Option<Expression>, Failure> {
        if let Some(function) = Expression::function(name) {
            return Ok(Some(function(self.parse(argument)?)));
        }
        Ok(Some(match name {
            "sum" => Expression::Sum(self.list(name, argument, 0)?),
            "mult" => Expression::Product(self.list(name, argument, 0)?),
            "max" => Expression::Maximum(self.list(name, argument, 1)?),
            "min" => Expression::Minimum(self.list(name, argument, 1)?),
            "div" => Expression::Quotient {
                dividend: self.boxed(&argument["left"])?,
                divisor: self.boxed(&argument["right"])?,
                by_zero: argument["by_zero_default"].as_f64(),
            },
            "pow" => Expression::Power(self.boxed(&argument["base"])?, self.boxed(&argument["exponent"])?),
            "datetime" => {
                let constant = argument.as_str().and_then(Expression::datetime);
                constant.ok_or_else(|| invalid(format!("{argument} is not a datetime")))?
            }
            "datetime_key" => {
                let path = parse_path(argument.as_str().unwrap_or_default())?;
                Expression::Datetime(self.field(path)?)
            }
            "geo_distance" => {
                let DistanceJson { origin, to } = DistanceJson::deserialize(argument)?;
                let origin = Point::new(origin.lat, origin.lon).map_err(invalid)?;
                Expression::Distance(origin, self.field(to)?)
            }
            "lin_decay" => self.decay(DecayKind::Linear, argument)?,
            "exp_decay" => self.decay(DecayKind::Exponential, argument)?,
            "gauss_decay" => self.decay(DecayKind::Gaussian, argument)?,
            _ => return Ok(None),
        }))
    }

    fn boxed(&mut self, json: &Value) -> Result<Box<Expression>, Failure> {
        self.parse(json).map(Box::new)
    }

    fn list(&mut self, name: &str, json: &Value, count_min: usize) -> Result<Vec<Expression>, Failure> {
        match json.as_array() {
            Some(list) if list.len() >= count_min => list.iter().map(|json| self.parse(json)).collect(),
            Some(_) => Err(invalid(format!("`{name}` needs at least one operand"))),
            None => Err(invalid(format!("`{name}` needs a list"))),
        }
    }

    fn decay(&mut self, kind: DecayKind, argument: &Value) -> Result<Expression, Failure> {
        let number = |name: &str, default: f64| match &argument[name] {
            Value::Null => Ok(default),
            value => value.as_f64().ok_or_else(|| invalid(format!("`{name}` must be a number"))),
        };
        let (scale, midpoint) = (number("scale", 1.0)?, number("midpoint", 0.5)?);
        let target = match &argument["target"] {
            Value::Null => Expression::Constant(0.0),
            target => self.parse(target)?,
        };
        let x = self.parse(&argument["x"])?;
        Expression::decay(kind, x, target, scale, midpoint).map_err(invalid)
    }
}

fn invalid(reason: impl std::fmt::Display) -> Failure {
    Failure::bad_input(format!("formula: {reason}"))
}

fn parse_path(text: &str) -> Result<JsonPath, Failure> {
    JsonPath::parse(text).map_err(invalid)
}
