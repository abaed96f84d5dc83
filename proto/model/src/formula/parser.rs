//! The text form of formulas.
//!
//! ```text
//! sum      = product { ( "+" | "-" ) product }
//! product  = factor { ( "*" | "/" ) factor }
//! factor   = "-" factor | operand [ "^" factor ]
//! operand  = number | "(" sum ")" | "$score" [ "[" integer "]" ] | "$" name | field | function
//! function = ( "abs" | "sqrt" | "exp" | "ln" | "log10" | "acosh" ) "(" sum ")"
//!          | ( "min" | "max" ) "(" sum { "," sum } ")"
//!          | "div" "(" sum "," sum [ "," number ] ")"
//!          | "datetime" "(" ( field | "'" text "'" ) ")"
//!          | "distance" "(" field "," number "," number ")"
//!          | ( "lin_decay" | "exp_decay" | "gauss_decay" ) "(" sum "," sum "," number [ "," number ] ")"
//! field    = path { "[" integer "]" [ "." path ] }
//! path     = ( letter | "_" ) { letter | digit | "_" | "." } | "`" { any character but "`" } "`"
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_meter as meter;

use super::{DecayKind, Expression, FieldPath};
use crate::Violation;
use crate::filter::CompiledFilter;
use crate::geo::Point;
use crate::limits::{FORMULA_BYTES_MAX, NESTING_MAX};
use crate::schema::{CollectionSpec, FieldType, check_max};

const LOCATION: &str = "formula.expression";

/// The result of [`parse`].
#[derive(Debug)]
pub struct ParsedFormula {
    /// The formula.
    pub expression: Expression,
    /// The dotted paths of the fields that it reads outside of conditions.
    pub fields: BTreeSet<String>,
    /// Whether it contains a condition, which can read any field.
    pub has_conditions: bool,
    /// Whether a condition tests the presence of a vector.
    pub uses_vectors: bool,
}

/// Parses a formula over the scores of this number of inputs. `$name` refers to one of `conditions`.
///
/// # Errors
/// The text is too long or invalid; the description contains the position.
pub fn parse(
    text: &str,
    inputs: usize,
    conditions: &BTreeMap<String, Arc<CompiledFilter>>,
    spec: &CollectionSpec,
) -> Result<ParsedFormula, Violation> {
    check_max(LOCATION, "bytes", FORMULA_BYTES_MAX, text.len())?;
    meter::charge(30 * text.len());
    let mut parser = FormulaParser {
        rest: text,
        inputs,
        conditions,
        spec,
        depth: 0,
        fields: BTreeSet::new(),
        has_conditions: false,
    };
    let parsed = parser.sum().and_then(|expression| match parser.rest.trim_start() {
        "" => Ok(expression),
        _ => Err("expected an operator or the end".to_owned()),
    });
    let column = text.chars().count() - parser.rest.trim_start().chars().count() + 1;
    let expression =
        parsed.map_err(|reason| Violation::new(LOCATION, format!("character {column}: {reason}")))?;
    let uses_vectors = conditions.values().any(|condition| condition.uses_vectors());
    Ok(ParsedFormula {
        expression,
        uses_vectors,
        fields: parser.fields,
        has_conditions: parser.has_conditions,
    })
}

struct FormulaParser<'a> {
    rest: &'a str,
    inputs: usize,
    conditions: &'a BTreeMap<String, Arc<CompiledFilter>>,
    spec: &'a CollectionSpec,
    depth: usize,
    fields: BTreeSet<String>,
    has_conditions: bool,
}

fn negated(operand: Expression) -> Expression {
    Expression::Product(vec![Expression::Constant(-1.0), operand])
}

impl<'a> FormulaParser<'a> {
    fn sum(&mut self) -> Result<Expression, String> {
        let mut terms = vec![self.product()?];
        while let Some(sign) = self.accept(&['+', '-']) {
            terms.push(if sign == '+' { self.product()? } else { negated(self.product()?) });
        }
        Ok(if terms.len() == 1 { terms.remove(0) } else { Expression::Sum(terms) })
    }

    fn product(&mut self) -> Result<Expression, String> {
        let mut factors = vec![self.factor()?];
        while let Some(operator) = self.accept(&['*', '/']) {
            let factor = self.factor()?;
            let dividend = Box::new(Expression::Constant(1.0));
            let by_zero = None;
            factors.push(match operator {
                '*' => factor,
                _ => Expression::Quotient { dividend, divisor: Box::new(factor), by_zero },
            });
        }
        Ok(if factors.len() == 1 { factors.remove(0) } else { Expression::Product(factors) })
    }

    fn factor(&mut self) -> Result<Expression, String> {
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return Err(format!("more than {NESTING_MAX} nested expressions"));
        }
        let mut factor =
            if self.accept(&['-']).is_some() { negated(self.factor()?) } else { self.operand()? };
        if self.accept(&['^']).is_some() {
            factor = Expression::Power(Box::new(factor), Box::new(self.factor()?));
        }
        self.depth -= 1;
        Ok(factor)
    }

    fn operand(&mut self) -> Result<Expression, String> {
        if self.accept(&['(']).is_some() {
            let inner = self.sum()?;
            return self.require(')').map(|()| inner);
        }
        if self.accept(&['$']).is_some() {
            return self.variable();
        }
        if self.rest.starts_with(|c: char| c.is_ascii_digit()) {
            return self.number().map(Expression::Constant);
        }
        let name = self.path()?;
        if self.accept(&['(']).is_none() {
            return self.field(name).map(Expression::Number);
        }
        let function = self.function(name)?;
        self.require(')').map(|()| function)
    }

    fn variable(&mut self) -> Result<Expression, String> {
        let name = self.take_while(|c| c.is_alphanumeric() || c == '_');
        if name != "score" {
            self.has_conditions = true;
            let condition = self.conditions.get(name).cloned().map(Expression::Condition);
            return condition.ok_or_else(|| format!("formula.conditions does not contain `{name}`"));
        }
        if self.accept(&['[']).is_none() {
            return Ok(Expression::Score(0));
        }
        let index = self.take_while(|c| c.is_ascii_digit()).parse().ok().filter(|index| *index < self.inputs);
        let index = index.ok_or_else(|| format!("expected the index of an input, below {}", self.inputs))?;
        self.require(']').map(|()| Expression::Score(index))
    }

    /// Parses the arguments of a function.
    fn function(&mut self, name: &str) -> Result<Expression, String> {
        if let Some(function) = Expression::function(name) {
            return self.sum().map(function);
        }
        let kind = match name {
            "lin_decay" => DecayKind::Linear,
            "exp_decay" => DecayKind::Exponential,
            "gauss_decay" => DecayKind::Gaussian,
            "min" => return self.list().map(Expression::Minimum),
            "max" => return self.list().map(Expression::Maximum),
            "div" => {
                let dividend = Box::new(self.sum()?);
                self.require(',')?;
                let divisor = Box::new(self.sum()?);
                let by_zero = self.accept(&[',']).map(|_| self.number()).transpose()?;
                return Ok(Expression::Quotient { dividend, divisor, by_zero });
            }
            "datetime" if self.accept(&['\'']).is_some() => {
                let text = self.take_while(|c| c != '\'');
                self.require('\'')?;
                return Expression::datetime(text).ok_or_else(|| format!("`{text}` is not a datetime"));
            }
            "datetime" => {
                let field = self.path().and_then(|path| self.field(path))?;
                return Ok(match self.spec.fields.get(&field.declared_path()) {
                    Some(FieldType::Datetime) => Expression::Datetime(field),
                    _ => Expression::DatetimeText(field),
                });
            }
            "distance" => {
                let field = self.path().and_then(|path| self.field(path))?;
                let origin = Point::new(self.next_number()?, self.next_number()?)?;
                return Ok(Expression::Distance(origin, field));
            }
            _ => return Err(format!("unknown function `{name}`")),
        };
        let x = self.sum()?;
        self.require(',')?;
        let target = self.sum()?;
        let scale = self.next_number()?;
        let midpoint = if self.accept(&[',']).is_some() { self.number()? } else { 0.5 };
        Expression::decay(kind, x, target, scale, midpoint)
    }

    fn list(&mut self) -> Result<Vec<Expression>, String> {
        let mut operands = vec![self.sum()?];
        while self.accept(&[',']).is_some() {
            operands.push(self.sum()?);
        }
        Ok(operands)
    }

    /// Parses the positions in lists that follow `path`.
    fn field(&mut self, path: &str) -> Result<FieldPath, String> {
        self.fields.insert(path.to_owned());
        let mut text = path.to_owned();
        while self.accept(&['[']).is_some() {
            let digits = self.take_while(|c| c.is_ascii_digit());
            let position: usize = digits.parse().map_err(|_| "expected a position in the list")?;
            self.require(']')?;
            text += &format!("[{position}]");
            if self.accept(&['.']).is_some() {
                text.extend([".", self.path()?]);
            }
        }
        if text == path { Ok(FieldPath::new(path)) } else { FieldPath::with_positions(text) }
    }

    fn path(&mut self) -> Result<&'a str, String> {
        let path = if self.accept(&['`']).is_some() {
            let path = self.take_while(|c| c != '`');
            self.require('`')?;
            path
        } else {
            self.take_while(|c| c.is_alphanumeric() || matches!(c, '_' | '.'))
        };
        if path.is_empty() {
            Err("expected a number, a field, a variable or a function".to_owned())
        } else {
            Ok(path)
        }
    }

    /// Parses a comma and a number.
    fn next_number(&mut self) -> Result<f64, String> {
        self.require(',')?;
        self.number()
    }

    fn number(&mut self) -> Result<f64, String> {
        let sign = if self.accept(&['-']).is_some() { -1.0 } else { 1.0 };
        let mut previous = ' ';
        let digits = self.take_while(|c| {
            let is_in_exponent = std::mem::replace(&mut previous, c) == 'e' && matches!(c, '+' | '-');
            c.is_ascii_digit() || matches!(c, '.' | 'e') || is_in_exponent
        });
        let number = digits.parse().ok().filter(|number: &f64| number.is_finite());
        number.map(|number| sign * number).ok_or_else(|| "expected a number".to_owned())
    }

    fn take_while(&mut self, mut is_included: impl FnMut(char) -> bool) -> &'a str {
        let (taken, rest) =
            self.rest.split_at(self.rest.find(|c| !is_included(c)).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Skips white space. Consumes and returns the next character if it is one of `symbols`.
    fn accept(&mut self, symbols: &[char]) -> Option<char> {
        self.rest = self.rest.trim_start();
        let symbol = self.rest.chars().next()?;
        self.rest = self.rest.strip_prefix(symbols)?;
        Some(symbol)
    }

    fn require(&mut self, symbol: char) -> Result<(), String> {
        self.accept(&[symbol]).map(drop).ok_or_else(|| format!("expected `{symbol}`"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ScoredRecord;
    use super::*;
    use crate::filter::text;
    use crate::record::{Record, Value};

    fn value(formula: &str) -> Result<f64, String> {
        let spec = CollectionSpec {
            fields: [("times".to_owned(), FieldType::Datetime)].into(),
            ..Default::default()
        };
        let cheap = CompiledFilter::new(&text::parse("price < 10").unwrap(), &spec).unwrap();
        let parsed = parse(formula, 2, &[("cheap".to_owned(), Arc::new(cheap))].into(), &spec)
            .map_err(|error| error.description)?;
        let place = Value::List(vec![13.0.into(), 52.0.into()]);
        let record = Record::new(1).field("price", 4).field("at", "2026-01-02").field("my place", place);
        let times = vec![Value::Int(1_773_532_800_000), Value::Int(2026), "2026-01".into()];
        let record = record.field("times", Value::List(times));
        let defaults = [("stars".to_owned(), 3.into())].into();
        parsed.expression.value(&ScoredRecord { record: &record, scores: &[(0, 0.5)], defaults: &defaults })
    }

    #[test]
    fn operators_and_functions_have_their_usual_meaning() {
        for (formula, expected) in [
            ("1 + 2 * 3 - 8 / 4 / 2", 6.0),
            ("-2 ^ 2 + 2 ^ 3 ^ 2 + (1 - 3) * -1", 510.0),
            ("$score + $score[1] + 1e-1*10", 1.5),
            ("sqrt(price) + stars + 10 * $cheap", 15.0),
            ("`my place`[1] - `my place`[0]", 39.0),
            ("max(1, min(price, 9), 2)", 4.0),
            ("exp_decay(datetime(at), datetime('2026-01-04'), 86400)", 0.25),
            ("exp_decay(datetime(times[0]), datetime('2026-03-16'), 86400)", 0.5),
            ("datetime(times[1]) + datetime(times[2]) - datetime('2026')", 1_767_225_600.0),
            ("lin_decay(price, 0, 4, 0.75) + gauss_decay(distance(`my place`, 52, 13), 0, 1)", 1.75),
        ] {
            assert_eq!(value(formula), Ok(expected), "{formula}");
        }
    }

    #[test]
    fn errors_contain_the_position() {
        for (formula, expected) in [
            ("1 +", "character 4: expected a number, a field, a variable or a function"),
            ("price 2", "character 7: expected an operator or the end"),
            ("$score[2]", "character 9: expected the index of an input, below 2"),
            ("$other", "character 7: formula.conditions does not contain `other`"),
            ("price[]", "character 7: expected a position in the list"),
            ("price[0].a", "no value found for `price[0].a` in the payload nor the formula defaults"),
            ("datetime(price)", "the value of `price` is not a datetime"),
            ("sin(1)", "character 5: unknown function `sin`"),
            ("1 / (price - 4)", "`div` has no finite result"),
        ] {
            assert_eq!(value(formula), Err(expected.to_owned()), "{formula}");
        }
        assert!(value(&"(".repeat(4_000)).unwrap_err().contains("nested expressions"));
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in "([-+*/^(),'`$\\[\\] .eé0-9]|score|max|datetime|distance|exp_decay|price){0,20}") {
            let _ = value(&text);
        }
    }
}
