//! Replaces `$token.name` in a row filter. A claim becomes a value of the parsed filter and never a part of
//! its text, so its content cannot change the conditions.

use super::super::ParseError;
use super::super::lexer::TokenKind;
use super::Parser;
use crate::limits::FILTER_VALUES_MAX;
use crate::record::Value;
use crate::schema::check_max;

impl Parser<'_> {
    /// Parses a list of values, or a claim with one or several values.
    pub(super) fn parse_values(&mut self, field: &str) -> Result<Vec<Value>, ParseError> {
        let TokenKind::Claim(name) = &self.token.kind else {
            return self.parse_list("values", |parser| parser.parse_value(field));
        };
        let values = match self.claim(name)? {
            Value::List(values) => values,
            value => vec![value],
        };
        check_max("", "values", FILTER_VALUES_MAX, values.len())
            .map_err(|violation| self.claim_error(name, &format!("has {}", violation.description)))?;
        let values = values.into_iter().map(|value| self.scalar(name, value)).collect::<Result<_, _>>()?;
        self.advance()?;
        Ok(values)
    }

    pub(super) fn single_claim(&self, name: &str) -> Result<Value, ParseError> {
        self.scalar(name, self.claim(name)?)
    }

    fn claim(&self, name: &str) -> Result<Value, ParseError> {
        let claims = self.claims.ok_or_else(|| self.error_here("only a row filter can refer to `$token`"))?;
        let value = claims(name).filter(|value| *value != Value::Null);
        value.ok_or_else(|| self.claim_error(name, "is missing"))
    }

    fn scalar(&self, name: &str, value: Value) -> Result<Value, ParseError> {
        if matches!(value, Value::Null | Value::List(_) | Value::Map(_)) {
            let expected = "must be a text, a number or a boolean, or after `in` a list of them";
            return Err(self.claim_error(name, &format!("{expected}, got {}", value.type_name())));
        }
        Ok(value)
    }

    fn claim_error(&self, name: &str, problem: &str) -> ParseError {
        self.error_here(format!("the claim `{name}` {problem}"))
    }
}
