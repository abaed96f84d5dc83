//! Translates a formula to the text form of Flotilla's formulas.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use flotilla_model::filter::Filter;
use flotilla_model::formula::Expression;
use flotilla_model::record::Value as PayloadValue;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::value_to_wire;
use flotilla_proto::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::stage::ScoreForm;
use crate::failure::Failure;
use crate::filter::{FilterJson, condition_count};
use crate::json_path::{JsonPath, PathStep};
use crate::maps::inserted;
use crate::payload::PayloadJson;

/// Maximum number of expressions in a formula, including the conditions within filters.
const EXPRESSIONS_MAX: usize = 1_000;

/// By the name of their variable.
type Conditions = BTreeMap<String, Arc<Filter>>;

/// Returns the formula without its inputs, and its conditions. `scores` describes the scores of each
/// prefetch.
pub(super) fn translate(
    formula: &Value,
    defaults: Option<PayloadJson>,
    scores: &[ScoreForm],
    spec: &CollectionSpec,
) -> Result<(v1::Formula, Conditions), Failure> {
    let (score_defaults, defaults): (BTreeMap<_, _>, BTreeMap<_, _>) =
        defaults.unwrap_or_default().0.into_iter().partition(|(name, _)| name.starts_with("$score"));
    let defaults = inserted(defaults.iter().map(|(name, value)| (name.clone(), value_to_wire(value))));
    let wire = v1::Formula { defaults, ..Default::default() };
    let mut writer =
        FormulaWriter { spec, scores, score_defaults, wire, conditions: Conditions::new(), count: 0 };
    let expression = writer.expression(formula)?;
    Ok((v1::Formula { expression, ..writer.wire }, writer.conditions))
}

/// Adds the words by which clients of Qdrant recognize a failed evaluation of a formula.
pub(super) fn with_qdrant_text(mut failure: Failure) -> Failure {
    let Some((_, reason)) = failure.text.split_once("formula: record `") else { return failure };
    failure.text += if reason.contains("finite") {
        ": the expression produced a non-finite number"
    } else {
        ": expected one value in the payload and/or in the formula defaults"
    };
    failure
}

/// Writes expressions, and collects their conditions and defaults. Each result is an operand that needs no
/// further parentheses.
struct FormulaWriter<'a> {
    spec: &'a CollectionSpec,
    scores: &'a [ScoreForm],
    /// The scores in Qdrant's form for points that a prefetch did not find.
    score_defaults: BTreeMap<String, PayloadValue>,
    wire: v1::Formula,
    conditions: Conditions,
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

impl FormulaWriter<'_> {
    /// Writes a number, the name of a variable, a condition, or an object with the name of an operation.
    fn expression(&mut self, json: &Value) -> Result<String, Failure> {
        self.add(1)?;
        match json {
            Value::Number(number) => Ok(constant(number.as_f64().unwrap_or_default())),
            Value::String(name) => match name.strip_prefix("$score") {
                Some(index) => self.score(index).ok_or_else(|| invalid(format!("invalid variable `{name}`"))),
                None => field(&JsonPath::parse(name).map_err(invalid)?),
            },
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

    /// Writes the score of a prefetch in Qdrant's form. `index` is the text after `$score`.
    fn score(&mut self, index: &str) -> Option<String> {
        let index: usize =
            if index.is_empty() { 0 } else { index.strip_circumfix('[', ']')?.parse().ok()? };
        let name = format!("$score[{index}]");
        let default = self
            .score_defaults
            .get(&name)
            .or_else(|| self.score_defaults.get("$score").filter(|_| index == 0));
        let default = match default {
            Some(PayloadValue::Float(float)) => *float,
            default => default.and_then(PayloadValue::integer).unwrap_or(0) as f64,
        };
        let (text, wire_default) = match self.scores.get(index) {
            None => return Some(constant(default)),
            Some(ScoreForm::Same) => (name.clone(), default),
            Some(ScoreForm::Negated) => (format!("(0 - {name})"), -default),
            // Flotilla's scores of scans and samples are 0 to 1. The default is below them.
            Some(ScoreForm::Constant(score)) => (
                format!(
                    "({} + min(0, {name}) * {})",
                    constant(f64::from(*score)),
                    constant(f64::from(*score) - default)
                ),
                -1.0,
            ),
        };
        self.wire.defaults.insert(name, value_to_wire(&PayloadValue::Float(wire_default)));
        Some(text)
    }

    fn condition(&mut self, json: &Value) -> Result<String, Failure> {
        let filter = FilterJson::from_value(json!({"must": [json]}))?;
        let Some(filter) = filter.convert(self.spec)? else { return Ok(constant(1.0)) };
        self.add(condition_count(&filter))?;
        let name = format!("c{}", self.conditions.len());
        self.conditions.insert(name.clone(), filter);
        Ok(format!("${name}"))
    }

    /// Writes an operation. Returns `None` if there is none with this name.
    fn operation(&mut self, name: &str, argument: &Value) -> Result<Option<String>, Failure> {
        Ok(Some(match name {
            _ if Expression::function(name).is_some() => format!("{name}({})", self.expression(argument)?),
            "sum" => format!("({})", self.list(name, argument, " + ", Some("0"))?),
            "mult" => format!("({})", self.list(name, argument, " * ", Some("1"))?),
            "max" | "min" => format!("{name}({})", self.list(name, argument, ", ", None)?),
            "div" => {
                let by_zero = argument["by_zero_default"]
                    .as_f64()
                    .map(|number| format!(", {number:e}"))
                    .unwrap_or_default();
                format!(
                    "div({}, {}{by_zero})",
                    self.expression(&argument["left"])?,
                    self.expression(&argument["right"])?
                )
            }
            "pow" => format!(
                "({} ^ {})",
                self.expression(&argument["base"])?,
                self.expression(&argument["exponent"])?
            ),
            "datetime" => match argument.as_str().and_then(Expression::datetime) {
                Some(Expression::Constant(seconds)) => constant(seconds),
                _ => return Err(invalid(format!("{argument} is not a datetime"))),
            },
            "datetime_key" => {
                format!(
                    "datetime({})",
                    field(&JsonPath::parse(argument.as_str().unwrap_or_default()).map_err(invalid)?)?
                )
            }
            "geo_distance" => {
                let DistanceJson { origin, to } = DistanceJson::deserialize(argument)?;
                format!("distance({}, {:e}, {:e})", field(&to)?, origin.lat, origin.lon)
            }
            "lin_decay" | "exp_decay" | "gauss_decay" => {
                let x = self.expression(&argument["x"])?;
                let target = if argument["target"].is_null() {
                    constant(0.0)
                } else {
                    self.expression(&argument["target"])?
                };
                let scale = number(argument, "scale", 1.0)?;
                format!("{name}({x}, {target}, {scale:e}, {:e})", number(argument, "midpoint", 0.5)?)
            }
            _ => return Ok(None),
        }))
    }

    /// Writes the operands of the operation `name`. `neutral` replaces an empty list.
    fn list(
        &mut self,
        name: &str,
        json: &Value,
        separator: &str,
        neutral: Option<&str>,
    ) -> Result<String, Failure> {
        let list = json.as_array().ok_or_else(|| invalid(format!("`{name}` needs a list")))?;
        if list.is_empty() {
            return neutral
                .map(str::to_owned)
                .ok_or_else(|| invalid(format!("`{name}` needs at least one operand")));
        }
        let operands: Vec<String> =
            list.iter().map(|json| self.expression(json)).collect::<Result<_, _>>()?;
        Ok(operands.join(separator))
    }
}

fn constant(number: f64) -> String {
    if number.is_sign_negative() { format!("({number:e})") } else { format!("{number:e}") }
}

fn field(path: &JsonPath) -> Result<String, Failure> {
    let has_positions = path.dotted().is_none();
    let mut text = String::new();
    for step in path.steps() {
        match step {
            PathStep::Field(name) if !name.contains('`') => {
                // Adjacent names share their quotes.
                text = match text.strip_suffix('`') {
                    Some(names) => format!("{names}.{name}`"),
                    None if text.is_empty() => format!("`{name}`"),
                    None => format!("{text}.`{name}`"),
                };
            }
            PathStep::Index(index) => text += &format!("[{index}]"),
            PathStep::Elements if !has_positions => {}
            _ => return Err(invalid(format!("the path `{path}` is not supported"))),
        }
    }
    Ok(text)
}

/// Returns a member that is a constant.
fn number(object: &Value, name: &str, default: f64) -> Result<f64, Failure> {
    match &object[name] {
        Value::Null => Ok(default),
        value => value.as_f64().ok_or_else(|| invalid(format!("`{name}` must be a number"))),
    }
}

fn invalid(reason: impl Display) -> Failure {
    Failure::bad_input(format!("formula: {reason}"))
}

#[cfg(test)]
mod tests;
