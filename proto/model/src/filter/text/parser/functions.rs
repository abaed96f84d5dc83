//! Conditions that are written as functions, such as `element(offers, offers.price < 10)`.

use super::super::lexer::{Symbol, TokenKind};
use super::super::{ParseError, literal};
use super::{ParsedFilter, Parser};
use crate::filter::{Filter, KeySlice, ValueSelector, ValueType};
use crate::geo::{Region, Ring};
use crate::limits::{FILTER_VALUES_MAX, NESTING_MAX};
use crate::schema::check_max;

const COMMA: TokenKind<'static> = TokenKind::Symbol(Symbol::Comma);

impl Parser<'_> {
    /// Parses the arguments and the closing bracket of a function that starts at byte `start`. Returns `None`
    /// if no function has this name.
    pub(super) fn parse_function(
        &mut self,
        start: usize,
        name: &str,
    ) -> Result<Option<ParsedFilter>, ParseError> {
        // The number of levels below the function.
        let mut levels = 0;
        let filter = match name {
            "has_null" => Filter::HasNull(self.parse_path()?),
            "has_vector" => Filter::HasVector(self.parse_quoted("the name of a vector in quotes")?),
            "slice" => {
                let index = self.parse_count()?;
                self.expect_token(&COMMA, "`,` and the number of slices")?;
                Filter::Slice(KeySlice { index, total: self.parse_count()? })
            }
            "except" => {
                let field = self.parse_first_field()?;
                let values = self.parse_values(&field)?;
                Filter::Except(field, values)
            }
            "value_count" => {
                let field = self.parse_first_field()?;
                let min = self.parse_count()?;
                let max = self.accept(&COMMA)?.then(|| self.parse_count()).transpose()?;
                Filter::ValueCount { field, min, max }
            }
            "within_polygon" => Filter::WithinPolygon(self.parse_first_field()?, self.parse_rings()?),
            "element" | "element_at" => {
                let field = self.parse_first_field()?;
                let index = (name == "element_at").then(|| self.parse_count()).transpose()?;
                if index.is_some() {
                    self.expect_token(&COMMA, "`,` and a filter")?;
                }
                Filter::Element { field, index, filter: Box::new(self.parse_argument(&mut levels)?) }
            }
            "value_at" | "item_at" => {
                let path = self.parse_quoted("a JSON path in quotes")?;
                self.expect_token(&COMMA, "`,` and a list of types")?;
                let types = self.parse_list("types", Self::parse_value_type)?;
                self.expect_token(&COMMA, "`,` and a filter")?;
                let selector = ValueSelector { path, types, enters_list: name == "item_at" };
                let filter = self.parse_argument(&mut levels)?;
                // Both form one condition.
                self.conditions -= 1;
                Filter::ValueAt(selector, Box::new(filter))
            }
            "at_least" => {
                let count = self.parse_count()?;
                let mut parts = Vec::new();
                while self.accept(&COMMA)? {
                    parts.push(self.parse_argument(&mut levels)?);
                }
                Filter::AtLeast(count, parts)
            }
            "as_datetime" => {
                let Filter::Range(field, bounds) = self.parse_argument(&mut 0)? else {
                    return Err(ParseError::at(
                        start,
                        "as_datetime requires a comparison with <, <=, >, >= or between",
                    ));
                };
                // Both form one condition.
                self.conditions -= 1;
                Filter::DatetimeRange(field, bounds)
            }
            _ => return Ok(None),
        };
        self.expect_token(&TokenKind::Symbol(Symbol::Close), &format!("`)` after the arguments of {name}"))?;
        self.add_condition(start, levels + filter.level_step(), filter).map(Some)
    }

    pub(super) fn parse_quoted(&mut self, expected: &str) -> Result<String, ParseError> {
        let TokenKind::Text(content) = self.token.kind else { return Err(self.expected(expected)) };
        literal::text(self.advance()?.at + 1, content)
    }

    fn parse_value_type(&mut self) -> Result<ValueType, ParseError> {
        let kind = ValueType::ALL.into_iter().find(|kind| kind.to_string() == self.token.text);
        let kind = kind.ok_or_else(|| self.expected("bool, integer, float, text, list or map"))?;
        self.advance()?;
        Ok(kind)
    }

    fn parse_first_field(&mut self) -> Result<String, ParseError> {
        let field = self.parse_path()?;
        self.expect_token(&COMMA, "`,` after the field")?;
        Ok(field)
    }

    /// Parses a filter, and raises `levels` to its number of levels.
    fn parse_argument(&mut self, levels: &mut usize) -> Result<Filter, ParseError> {
        self.nested += 1;
        check_max("", "nested brackets and `not`s", NESTING_MAX, self.nested)
            .map_err(|violation| self.error_here(violation.description))?;
        let parsed = self.parse_or()?;
        self.nested -= 1;
        *levels = parsed.levels.max(*levels);
        Ok(parsed.filter)
    }

    fn parse_count<T: std::str::FromStr>(&mut self) -> Result<T, ParseError> {
        let count = self.token.text.parse().ok().filter(|_| self.token.kind == TokenKind::Number);
        let count = count.ok_or_else(|| self.expected("an integer of 0 or more"))?;
        self.advance()?;
        Ok(count)
    }

    fn parse_rings(&mut self) -> Result<Vec<Ring>, ParseError> {
        let start = self.token.at;
        let mut rings = Vec::new();
        let mut corners = 0;
        loop {
            let degrees = self.parse_list("coordinates", |parser| parser.parse_float("of a coordinate"))?;
            let (ring @ [_, ..], []) = degrees.as_chunks::<2>() else {
                return Err(ParseError::at(start, "a ring needs a latitude and a longitude for each corner"));
            };
            rings.push(ring.to_vec());
            corners += ring.len();
            if corners > FILTER_VALUES_MAX || !self.accept(&COMMA)? {
                break;
            }
        }
        Region::polygon(&rings).map_err(|bad| ParseError::at(start, bad.why))?;
        Ok(rings)
    }
}
