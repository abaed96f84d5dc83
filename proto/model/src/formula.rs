//! Formulas compute the score of a hit from its scores in several stages and from its payload. [`parse`]
//! reads their text form.

mod parser;

use std::sync::Arc;

use flotilla_meter as meter;

pub use self::parser::{ParsedFormula, parse};
use crate::filter::CompiledFilter;
use crate::geo::{self, Point};
use crate::json_path::JsonPath;
use crate::record::{self, PathRoot, Payload, Record, Value};
use crate::schema::datetime_micros;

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
#[derive(Debug)]
pub enum Expression {
    /// A number.
    Constant(f64),
    /// The score in the input with this index.
    Score(usize),
    /// The only value of a field, which must be a number.
    Number(FieldPath),
    /// The only value of a field, which must be a datetime, in seconds since 1970.
    Datetime(FieldPath),
    /// The same for a field that is not declared as a datetime. Its integers could have any unit, so the
    /// value must be a text.
    DatetimeText(FieldPath),
    /// The distance from this point to the first one in a field, in metres.
    Distance(Point, FieldPath),
    /// 1 if the condition holds, else 0.
    Condition(Arc<CompiledFilter>),
    /// A function of one number, with its name.
    Function(&'static str, fn(f64) -> f64, Box<Expression>),
    /// The sum; 0 without operands.
    Sum(Vec<Expression>),
    /// The product. Operands after a factor of 0 are not evaluated.
    Product(Vec<Expression>),
    /// The greatest operand.
    Maximum(Vec<Expression>),
    /// The least operand.
    Minimum(Vec<Expression>),
    /// A division.
    Quotient {
        /// If it is 0, the divisor is not evaluated.
        dividend: Box<Expression>,
        /// Must not be 0, unless `by_zero` is set.
        divisor: Box<Expression>,
        /// The result of a division by zero.
        by_zero: Option<f64>,
    },
    /// A base raised to an exponent.
    Power(Box<Expression>, Box<Expression>),
    /// See [`Decay`].
    Decay(Box<Decay>),
}

/// A function that is 1 at `target`, and `midpoint` at the distance `scale` from it.
#[derive(Debug)]
pub struct Decay {
    kind: DecayKind,
    x: Expression,
    target: Expression,
    scale: f64,
    midpoint: f64,
}

/// How a [`Decay`] depends on the distance d from the target, in multiples of the scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecayKind {
    /// `1 - (1 - midpoint) * d`, but at least 0.
    Linear,
    /// `midpoint ^ d`.
    Exponential,
    /// `midpoint ^ (d * d)`.
    Gaussian,
}

/// A path into the payload.
#[derive(Debug)]
pub struct FieldPath {
    steps: Vec<String>,
    text: String,
    /// The same path, if it contains positions in lists.
    positions: Option<JsonPath>,
}

/// The data from which a formula computes a score.
#[derive(Clone, Copy, Debug)]
pub struct ScoredRecord<'a> {
    /// The record with its payload. Its vectors have their column names.
    pub record: &'a Record,
    /// The scores, each with the index of its input.
    pub scores: &'a [(usize, f64)],
    /// Values for records without a score or a field, by the name of the variable.
    pub defaults: &'a Payload,
}

impl Expression {
    /// Returns a constructor for the function of one number with this name, such as `sqrt`.
    pub fn function(name: &str) -> Option<impl FnOnce(Expression) -> Expression + use<>> {
        let &(name, function) = FUNCTIONS.iter().find(|(other, _)| *other == name)?;
        Some(move |argument| Expression::Function(name, function, Box::new(argument)))
    }

    /// Returns the constant for a datetime in text form, in seconds since 1970. Returns `None` if the text is
    /// invalid.
    pub fn datetime(text: &str) -> Option<Expression> {
        datetime(&text.into()).map(Expression::Constant)
    }

    /// Creates a [`Decay`] of `x`.
    ///
    /// # Errors
    /// A description if `scale` or `midpoint` is out of range.
    pub fn decay(
        kind: DecayKind,
        x: Expression,
        target: Expression,
        scale: f64,
        midpoint: f64,
    ) -> Result<Expression, String> {
        if scale <= 0.0 {
            return Err(format!("Decay scale should be non-zero positive, got {scale}"));
        }
        let is_valid = match kind {
            DecayKind::Linear => (0.0..=1.0).contains(&midpoint),
            DecayKind::Exponential | DecayKind::Gaussian => midpoint > 0.0 && midpoint < 1.0,
        };
        if !is_valid {
            return Err(format!("Decay midpoint should be in the range (0.0, 1.0), got {midpoint}"));
        }
        Ok(Expression::Decay(Box::new(Decay { kind, x, target, scale, midpoint })))
    }

    /// Computes the value.
    ///
    /// # Errors
    /// A field has no value or several values, or the result is not finite.
    pub fn value(&self, point: &ScoredRecord<'_>) -> Result<f64, String> {
        meter::charge(40);
        match self {
            Expression::Constant(constant) => Ok(*constant),
            Expression::Score(index) => Ok(point.score(*index)),
            Expression::Number(path) => point.only_value(path, "number", number),
            Expression::Datetime(path) => point.only_value(path, "datetime", datetime),
            Expression::DatetimeText(path) => point.only_value(path, "datetime", |value| {
                datetime(value).filter(|_| matches!(value, Value::Text(_)))
            }),
            Expression::Distance(origin, path) => Ok(origin.distance_m(point.position(path)?)),
            Expression::Condition(filter) => {
                let Record { key, payload, vectors, .. } = point.record;
                Ok(f64::from(filter.matches_record(key, payload, &|column| vectors.contains_key(column))))
            }
            Expression::Function(name, function, argument) => finite(name, function(argument.value(point)?)),
            Expression::Sum(list) => Ok(values(list, point)?.iter().sum()),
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
            Expression::Maximum(list) => {
                Ok(values(list, point)?.into_iter().fold(f64::NEG_INFINITY, f64::max))
            }
            Expression::Minimum(list) => Ok(values(list, point)?.into_iter().fold(f64::INFINITY, f64::min)),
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
            Expression::Power(base, exponent) => {
                finite("pow", base.value(point)?.powf(exponent.value(point)?))
            }
            Expression::Decay(decay) => decay.value(point),
        }
    }
}

fn values(list: &[Expression], point: &ScoredRecord<'_>) -> Result<Vec<f64>, String> {
    list.iter().map(|expression| expression.value(point)).collect()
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
    /// Returns the score of an input. If it did not find the point, returns the default, or else 0.
    fn score(&self, index: usize) -> f64 {
        let score = self.scores.iter().find(|(search, _)| *search == index);
        score.map(|(_, score)| *score).or_else(|| self.default_score(index)).unwrap_or(0.0)
    }

    fn default_score(&self, index: usize) -> Option<f64> {
        let names = [format!("$score[{index}]"), "$score".to_owned()];
        let names = if index == 0 { &names[..] } else { &names[..1] };
        names.iter().find_map(|name| number(self.defaults.get(name)?))
    }

    /// Returns the places that can contain the value of a field, in the order of precedence. A default is
    /// either nested like the field, or has its dotted path as the name.
    fn places<'a>(&'a self, path: &'a FieldPath) -> [(PathRoot<'a>, &'a [String]); 3] {
        [
            (path.select(&self.record.payload), &path.steps),
            (path.select(self.defaults), &path.steps),
            (PathRoot::Payload(self.defaults), std::slice::from_ref(&path.text)),
        ]
    }

    /// Returns the only value of a field, or its default.
    fn only_value(
        &self,
        path: &FieldPath,
        kind: &str,
        read: fn(&Value) -> Option<f64>,
    ) -> Result<f64, String> {
        for (root, steps) in self.places(path) {
            let mut values = Vec::new();
            root.visit(steps, &mut |value, rest| {
                record::descend(value, rest, &mut |value| {
                    values.push(read(value));
                    false
                })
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
        for (root, steps) in self.places(path) {
            root.visit(steps, &mut |value, rest| {
                geo::descend(value, rest, &mut |point| {
                    found = Some(point);
                    true
                })
            });
            if let Some(point) = found {
                return point;
            }
        }
        Err(path.missing())
    }
}

impl FieldPath {
    /// Creates a path from its dotted form.
    pub fn new(dotted: &str) -> FieldPath {
        FieldPath {
            steps: dotted.split('.').map(str::to_owned).collect(),
            text: dotted.to_owned(),
            positions: None,
        }
    }

    fn with_positions(text: String) -> Result<FieldPath, String> {
        Ok(FieldPath { positions: Some(JsonPath::parse(&text)?), ..FieldPath::new(&text) })
    }

    /// Returns the path without positions in lists, as a collection declares it.
    fn declared_path(&self) -> String {
        self.text.split(['[', ']']).step_by(2).collect()
    }

    /// Returns the root from which the steps lead to the value.
    fn select<'a>(&'a self, payload: &'a Payload) -> PathRoot<'a> {
        let Some(path) = &self.positions else { return PathRoot::Payload(payload) };
        meter::charge(self.text.len());
        PathRoot::Field(&self.text, path.value_in(payload).unwrap_or(&Value::Null))
    }

    fn missing(&self) -> String {
        format!("no value found for `{}` in the payload nor the formula defaults", self.text)
    }
}

fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Float(float) => Some(*float),
        value => value.integer().map(|integer| integer as f64),
    }
}

/// Returns the seconds since 1970.
fn datetime(value: &Value) -> Option<f64> {
    datetime_micros(value).map(|micros| micros as f64 / MICROS_PER_SECOND)
}

fn finite(operation: &str, value: f64) -> Result<f64, String> {
    if value.is_finite() { Ok(value) } else { Err(format!("`{operation}` has no finite result")) }
}
