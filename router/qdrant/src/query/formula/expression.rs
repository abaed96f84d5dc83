//! The expressions of a formula.

use std::collections::BTreeSet;

use flotilla_proto::convert::filter_from_wire;
use flotilla_proto::filter::CompiledFilter;
use flotilla_proto::geo::{Point, visit_points};
use flotilla_proto::record::{self, Payload, Record, visit_values};
use flotilla_proto::schema::{CollectionSpec, datetime_text_micros};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::filter::{FilterJson, condition_count};
use crate::json_path::JsonPath;

/// Maximum number of expressions in a formula, including the conditions within filters.
const EXPRESSIONS_MAX: usize = 1_000;
const MICROS_PER_SECOND: f64 = 1e6;

/// The name of a function of one number, and the function.
type NamedFunction = (&'static str, fn(f64) -> f64);

const FUNCTIONS: [NamedFunction; 7] = [
    ("neg", |x| -x),
    ("abs", f64::abs),
    ("sqrt", f64::sqrt),
    ("exp", f64::exp),
    ("log10", f64::log10),
    ("ln", f64::ln),
    ("acosh", f64::acosh),
];

/// An expression.
pub(super) enum Expression {
    Constant(f64),
    /// The score in the list of the prefetch with this index.
    Score(usize),
    Number(FieldPath),
    /// A datetime, in seconds since 1970.
    Datetime(FieldPath),
    /// The distance to this point, in metres.
    Distance(Point, FieldPath),
    /// 1 if the condition holds, else 0.
    Condition(Box<CompiledFilter>),
    Function(&'static str, fn(f64) -> f64, Box<Expression>),
    Sum(Vec<Expression>),
    Product(Vec<Expression>),
    Maximum(Vec<Expression>),
    Minimum(Vec<Expression>),
    Quotient {
        dividend: Box<Expression>,
        divisor: Box<Expression>,
        by_zero: Option<f64>,
    },
    Power {
        base: Box<Expression>,
        exponent: Box<Expression>,
    },
    Decay(Box<Decay>),
}

/// A function that is 1 at `target`, and `midpoint` at the distance `scale` from it.
pub(super) struct Decay {
    kind: DecayKind,
    x: Expression,
    target: Expression,
    scale: f64,
    midpoint: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DecayKind {
    Linear,
    Exponential,
    Gaussian,
}

/// A path into the payload.
pub(super) struct FieldPath {
    steps: Vec<String>,
    text: String,
}

/// The data from which a formula computes a score.
#[derive(Clone, Copy)]
pub(super) struct ScoredRecord<'a> {
    pub(super) record: &'a Record,
    /// The scores, each with the index of its prefetch.
    pub(super) scores: &'a [(usize, f32)],
    pub(super) defaults: &'a Payload,
}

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
        Ok(FieldPath { steps: text.split('.').map(str::to_owned).collect(), text })
    }

    fn condition(&mut self, json: &Value) -> Result<Expression, Failure> {
        self.has_conditions = true;
        let filter: FilterJson = serde_json::from_value(json!({"must": [json]}))?;
        let Some(filter) = filter.convert(self.spec)? else { return Ok(Expression::Constant(1.0)) };
        self.add(condition_count(&filter))?;
        let filter = filter_from_wire(filter).and_then(|filter| CompiledFilter::new(&filter, self.spec));
        Ok(Expression::Condition(Box::new(filter.map_err(invalid)?)))
    }

    /// Parses an operation. Returns `None` if there is none with this name.
    fn operation(&mut self, name: &str, argument: &Value) -> Result<Option<Expression>, Failure> {
        if let Some(&(name, function)) = FUNCTIONS.iter().find(|(function, _)| *function == name) {
            return Ok(Some(Expression::Function(name, function, self.boxed(argument)?)));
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
            "pow" => Expression::Power {
                base: self.boxed(&argument["base"])?,
                exponent: self.boxed(&argument["exponent"])?,
            },
            "datetime" => {
                let micros = argument.as_str().and_then(datetime_text_micros);
                let micros = micros.ok_or_else(|| invalid(format!("{argument} is not a datetime")))?;
                Expression::Constant(micros as f64 / MICROS_PER_SECOND)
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
        if scale <= 0.0 {
            return Err(invalid(format!("Decay scale should be non-zero positive, got {scale}")));
        }
        let is_valid = match kind {
            DecayKind::Linear => (0.0..=1.0).contains(&midpoint),
            DecayKind::Exponential | DecayKind::Gaussian => midpoint > 0.0 && midpoint < 1.0,
        };
        if !is_valid {
            return Err(invalid(format!("Decay midpoint should be in the range (0.0, 1.0), got {midpoint}")));
        }
        let target = match &argument["target"] {
            Value::Null => Expression::Constant(0.0),
            target => self.parse(target)?,
        };
        let x = self.parse(&argument["x"])?;
        Ok(Expression::Decay(Box::new(Decay { kind, x, target, scale, midpoint })))
    }
}

fn invalid(reason: impl std::fmt::Display) -> Failure {
    Failure::bad_input(format!("formula: {reason}"))
}

fn parse_path(text: &str) -> Result<JsonPath, Failure> {
    JsonPath::parse(text).map_err(invalid)
}

impl Expression {
    /// Computes the value.
    ///
    /// # Errors
    /// A field has no value or several values, or the result is not finite.
    pub(super) fn value(&self, point: &ScoredRecord<'_>) -> Result<f64, String> {
        let values = |list: &[Expression]| {
            list.iter().map(|expression| expression.value(point)).collect::<Result<Vec<f64>, String>>()
        };
        match self {
            Expression::Constant(constant) => Ok(*constant),
            Expression::Score(index) => Ok(point.score(*index)),
            Expression::Number(path) => point.only_value(path, "number", number),
            Expression::Datetime(path) => point.only_value(path, "datetime", datetime),
            Expression::Distance(origin, path) => Ok(origin.distance_m(point.position(path)?)),
            Expression::Condition(filter) => {
                Ok(f64::from(u8::from(filter.matches(&point.record.key, &point.record.payload))))
            }
            Expression::Function(name, function, argument) => finite(name, function(argument.value(point)?)),
            Expression::Sum(list) => Ok(values(list)?.iter().sum()),
            Expression::Product(list) => {
                let mut product = 1.0;
                for factor in list {
                    product *= factor.value(point)?;
                    // The other factors may have no value.
                    if product == 0.0 {
                        break;
                    }
                }
                Ok(product)
            }
            Expression::Maximum(list) => Ok(values(list)?.into_iter().fold(f64::NEG_INFINITY, f64::max)),
            Expression::Minimum(list) => Ok(values(list)?.into_iter().fold(f64::INFINITY, f64::min)),
            Expression::Quotient { dividend, divisor, by_zero } => {
                let dividend = dividend.value(point)?;
                if dividend == 0.0 {
                    return Ok(0.0);
                }
                match (divisor.value(point)?, by_zero) {
                    (0.0, Some(default)) => Ok(*default),
                    (divisor, _) => finite("div", dividend / divisor),
                }
            }
            Expression::Power { base, exponent } => {
                finite("pow", base.value(point)?.powf(exponent.value(point)?))
            }
            Expression::Decay(decay) => decay.value(point),
        }
    }
}

impl Decay {
    fn value(&self, point: &ScoredRecord<'_>) -> Result<f64, String> {
        let distance = (self.x.value(point)? - self.target.value(point)?).abs() / self.scale;
        Ok(match self.kind {
            DecayKind::Linear => (1.0 - (1.0 - self.midpoint) * distance).max(0.0),
            DecayKind::Exponential => self.midpoint.powf(distance),
            DecayKind::Gaussian => self.midpoint.powf(distance * distance),
        })
    }
}

impl ScoredRecord<'_> {
    /// Returns the score of a prefetch. If it did not find the point, returns the default, or else 0.
    fn score(&self, index: usize) -> f64 {
        let score = self.scores.iter().find(|(prefetch, _)| *prefetch == index);
        let default = || {
            let names = [format!("$score[{index}]"), "$score".to_owned()];
            let names = if index == 0 { &names[..] } else { &names[..1] };
            names.iter().find_map(|name| number(self.defaults.get(name)?))
        };
        score.map(|(_, score)| f64::from(*score)).or_else(default).unwrap_or(0.0)
    }

    /// Returns the only value of a field, or its default.
    fn only_value(
        &self,
        path: &FieldPath,
        kind: &str,
        read: fn(&record::Value) -> Option<f64>,
    ) -> Result<f64, String> {
        for payload in [&self.record.payload, self.defaults] {
            let mut values = Vec::new();
            visit_values(payload, &path.steps, &mut |value| {
                values.push(read(value));
                false
            });
            match values.as_slice() {
                [] => {}
                [Some(value)] => return Ok(*value),
                [None] => return Err(format!("the value of `{}` is not a {kind}", path.text)),
                values => return Err(format!("`{}` has {} values", path.text, values.len())),
            }
        }
        Err(path.missing())
    }

    /// Returns the first geographic point of a field, or its default.
    fn position(&self, path: &FieldPath) -> Result<Point, String> {
        let mut found = None;
        for payload in [&self.record.payload, self.defaults] {
            visit_points(payload, &path.steps, &mut |point| {
                found = Some(point);
                true
            });
            if let Some(point) = found {
                return point;
            }
        }
        Err(path.missing())
    }
}

impl FieldPath {
    fn missing(&self) -> String {
        format!("no value found for `{}` in the payload nor the formula defaults", self.text)
    }
}

fn number(value: &record::Value) -> Option<f64> {
    match value {
        record::Value::Float(float) => Some(*float),
        value => value.integer().map(|integer| integer as f64),
    }
}

/// Returns the seconds since 1970.
fn datetime(value: &record::Value) -> Option<f64> {
    match value {
        record::Value::Text(text) => {
            datetime_text_micros(text).map(|micros| micros as f64 / MICROS_PER_SECOND)
        }
        _ => None,
    }
}

fn finite(operation: &str, value: f64) -> Result<f64, String> {
    if value.is_finite() { Ok(value) } else { Err(format!("`{operation}` has no finite result")) }
}
