//! A recursive descent parser for filters, with one function per grammar rule ([`super`]).
//!
//! It counts levels and conditions in the same way as the compiler. So the compiler rejects a parsed filter
//! for its size only if it compares a datetime field with many dates without a time, which are a condition
//! each. The recursion depth equals the nesting of brackets and `not`s, which is limited, too.

mod claims;
mod functions;

use std::mem;

use super::lexer::{FilterToken, Keyword, Lexer, Symbol, TokenKind, shorten};
use super::printer::path_text;
use super::{ClaimLookup, ParseError, line_and_column, literal};
use crate::filter::{Bounds, Filter, Glob};
use crate::fulltext::{Analyzer, MatchMode, query_runs, query_words};
use crate::geo::Region;
use crate::limits::{FILTER_DEPTH_MAX, FILTER_NODES_MAX, FILTER_VALUES_MAX, GLOB_BYTES_MAX, NESTING_MAX};
use crate::record::{Key, Value};
use crate::schema::{check_key, check_max};

/// Parses the whole `text` as a filter.
pub(super) fn filter<'a>(text: &'a str, claims: Option<&'a ClaimLookup<'a>>) -> Result<Filter, ParseError> {
    let mut lexer = Lexer::new(text);
    let token = lexer.next()?;
    let mut parser = Parser { text, claims, lexer, token, conditions: 0, nested: 0 };
    if parser.token.kind == TokenKind::End {
        return Err(ParseError::at(parser.token.at, "expected a condition, for example cpu >= 8"));
    }
    let parsed = parser.parse_or()?;
    match parser.token.kind {
        TokenKind::End => Ok(parsed.filter),
        TokenKind::Symbol(Symbol::Close) => Err(parser.error_here("this `)` has no matching `(`")),
        _ => Err(parser.expected("`and`, `or` or the end")),
    }
}

struct Parser<'a> {
    text: &'a str,
    claims: Option<&'a ClaimLookup<'a>>,
    lexer: Lexer<'a>,
    /// The next token.
    token: FilterToken<'a>,
    /// Number of conditions parsed so far.
    conditions: usize,
    /// Number of brackets and `not`s that enclose the next token.
    nested: usize,
}

/// A parsed filter and its nesting depth.
struct ParsedFilter {
    filter: Filter,
    levels: usize,
}

/// The arguments of `within` and `within_box` after the field.
const WITHIN: &[&str] = &["lat", "lon", "radius_m"];
const WITHIN_BOX: &[&str] = &["top", "left", "bottom", "right"];

/// A bound of a range.
type Bound = (Symbol, Value);

impl<'a> Parser<'a> {
    fn parse_or(&mut self) -> Result<ParsedFilter, ParseError> {
        self.parse_joined(Keyword::Or, Filter::Any, Self::parse_and)
    }

    fn parse_and(&mut self) -> Result<ParsedFilter, ParseError> {
        self.parse_joined(Keyword::And, Filter::All, Self::parse_term)
    }

    /// Parses parts that are separated by `word`. A single part is returned as it is.
    fn parse_joined(
        &mut self,
        word: Keyword,
        join: fn(Vec<Filter>) -> Filter,
        part: fn(&mut Self) -> Result<ParsedFilter, ParseError>,
    ) -> Result<ParsedFilter, ParseError> {
        let first = part(self)?;
        let start = self.token.at;
        if self.token.kind != TokenKind::Keyword(word) {
            return Ok(first);
        }
        let mut parts = vec![first.filter];
        let mut levels = first.levels;
        while self.accept(&TokenKind::Keyword(word))? {
            let next = part(self)?;
            levels = levels.max(next.levels);
            parts.push(next.filter);
        }
        self.add_condition(start, levels + 1, join(parts))
    }

    fn parse_term(&mut self) -> Result<ParsedFilter, ParseError> {
        let start = self.token.at;
        match self.token.kind {
            TokenKind::Keyword(Keyword::Not) => self.parse_nested(|parser| {
                let part = parser.parse_term()?;
                parser.add_negation(start, part)
            }),
            TokenKind::Symbol(Symbol::Open) => self.parse_nested(|parser| {
                let parsed = parser.parse_or()?;
                parser.expect_close(start, "`and`, `or`")?;
                Ok(parsed)
            }),
            TokenKind::Path(_) => self.parse_field_condition(),
            TokenKind::Keyword(Keyword::Key) => self.parse_key_condition(),
            TokenKind::Keyword(Keyword::Exists) => self.parse_exists(),
            TokenKind::Keyword(word @ (Keyword::True | Keyword::False)) => {
                self.advance()?;
                let is_true = word == Keyword::True;
                self.add_condition(start, 1, if is_true { Filter::All(vec![]) } else { Filter::Any(vec![]) })
            }
            TokenKind::Text(_) | TokenKind::Number => self.parse_chain(),
            TokenKind::Claim(_) | TokenKind::Keyword(_) | TokenKind::Symbol(_) | TokenKind::End => {
                Err(self.expected("a condition"))
            }
        }
    }

    /// Consumes the current bracket or `not`, then parses its content.
    fn parse_nested(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<ParsedFilter, ParseError>,
    ) -> Result<ParsedFilter, ParseError> {
        let start = self.token.at;
        self.nested += 1;
        check_max("", "nested brackets and `not`s", NESTING_MAX, self.nested)
            .map_err(|violation| ParseError::at(start, violation.description))?;
        self.advance()?;
        let read = read(self)?;
        self.nested -= 1;
        Ok(read)
    }

    /// Counts a condition that starts at byte `start`.
    fn add_condition(
        &mut self,
        start: usize,
        levels: usize,
        filter: Filter,
    ) -> Result<ParsedFilter, ParseError> {
        self.conditions += 1;
        check_max("", "conditions", FILTER_NODES_MAX, self.conditions)
            .and_then(|()| check_max("", "levels", FILTER_DEPTH_MAX, levels))
            .map_err(|violation| ParseError::at(start, violation.description))?;
        Ok(ParsedFilter { filter, levels })
    }

    fn add_negation(&mut self, start: usize, part: ParsedFilter) -> Result<ParsedFilter, ParseError> {
        self.add_condition(start, part.levels + 1, Filter::Not(Box::new(part.filter)))
    }

    /// Creates a condition on a field or on the key, negated if requested.
    fn add_field_condition(
        &mut self,
        start: usize,
        is_negated: bool,
        filter: Filter,
    ) -> Result<ParsedFilter, ParseError> {
        let leaf = self.add_condition(start, 1, filter)?;
        if is_negated { self.add_negation(start, leaf) } else { Ok(leaf) }
    }

    fn parse_field_condition(&mut self) -> Result<ParsedFilter, ParseError> {
        let start = self.token.at;
        let field = self.parse_path()?;
        let operator = self.advance()?;
        let (is_negated, filter) = match operator.kind {
            TokenKind::Symbol(symbol @ (Symbol::Equal | Symbol::Unequal)) => {
                let value = self.parse_value(&field)?;
                (symbol == Symbol::Unequal, Filter::Equal(field, value))
            }
            TokenKind::Symbol(Symbol::Like) => (false, self.parse_pattern(field, false)?),
            TokenKind::Symbol(Symbol::Unlike) => (true, self.parse_pattern(field, false)?),
            TokenKind::Symbol(Symbol::LikeIgnoringCase) => (false, self.parse_pattern(field, true)?),
            TokenKind::Symbol(Symbol::UnlikeIgnoringCase) => (true, self.parse_pattern(field, true)?),
            TokenKind::Symbol(symbol) if is_comparison(symbol) => {
                let bound = (symbol, self.parse_ordered_value(&field)?);
                (false, Filter::Range(field, bounds([bound])))
            }
            TokenKind::Keyword(Keyword::In) => (false, self.parse_in(field)?),
            TokenKind::Keyword(Keyword::Between) => (false, self.parse_between(field)?),
            TokenKind::Path(ref name) if starts_fulltext(name) => (false, self.parse_fulltext(field, name)?),
            TokenKind::Keyword(Keyword::Not) => match self.advance()?.kind {
                TokenKind::Keyword(Keyword::In) => (true, self.parse_in(field)?),
                TokenKind::Keyword(Keyword::Between) => (true, self.parse_between(field)?),
                TokenKind::Path(name) if starts_fulltext(&name) => (true, self.parse_fulltext(field, &name)?),
                _ => {
                    let message =
                        "after a field, `not` must be followed by `in`, `between`, `match` or `phrase`";
                    return Err(ParseError::at(operator.at, message));
                }
            },
            TokenKind::Keyword(Keyword::Is) => {
                let is_not_null = self.accept(&TokenKind::Keyword(Keyword::Not))?;
                let expected = "`null` or `not null` (use `=` for equality)";
                self.expect_token(&TokenKind::Keyword(Keyword::Null), expected)?;
                (!is_not_null, Filter::Exists(field))
            }
            TokenKind::Symbol(Symbol::Open) => match field.to_ascii_lowercase().as_str() {
                "within" => (false, self.parse_region(start, WITHIN)?),
                "within_box" => (false, self.parse_region(start, WITHIN_BOX)?),
                name => {
                    let function = self.parse_function(start, name)?;
                    return function.ok_or_else(|| unexpected_after_field(&field, &operator));
                }
            },
            _ => return Err(unexpected_after_field(&field, &operator)),
        };
        self.add_field_condition(start, is_negated, filter)
    }

    /// Parses the arguments of `within(f, 52.5, 13.4, 1000)` or `within_box(f, 53, 13, 52, 14)`. `names` are
    /// the names of the numbers.
    fn parse_region(&mut self, start: usize, names: &[&str]) -> Result<Filter, ParseError> {
        let field = self.parse_path()?;
        let mut offsets = Vec::with_capacity(names.len());
        let mut numbers = Vec::with_capacity(names.len());
        for name in names {
            self.expect_token(&TokenKind::Symbol(Symbol::Comma), &format!("`,` and the number {name}"))?;
            offsets.push(self.token.at);
            numbers.push(self.parse_float(name)?);
        }
        self.expect_token(&TokenKind::Symbol(Symbol::Close), "`)` after the numbers")?;
        let (region, filter) = match numbers.as_slice() {
            [lat, lon, radius_m] => {
                let filter = Filter::Within { field, lat: *lat, lon: *lon, radius_m: *radius_m };
                (Region::circle(*lat, *lon, *radius_m), filter)
            }
            &[top, left, bottom, right] => {
                let filter = Filter::WithinBox { field, top, left, bottom, right };
                (Region::rectangle(top, left, bottom, right), filter)
            }
            _ => return Err(self.expected("the numbers of a region")),
        };
        // Report an invalid number at its own position.
        region.map_err(|bad| {
            let offset = names.iter().position(|name| *name == bad.name).and_then(|index| offsets.get(index));
            ParseError::at(offset.copied().unwrap_or(start), bad.why)
        })?;
        Ok(filter)
    }

    fn parse_float(&mut self, name: &str) -> Result<f64, ParseError> {
        let FilterToken { at: start, text, ref kind } = self.token;
        if *kind != TokenKind::Number {
            return Err(self.expected(&format!("the number {name}")));
        }
        let number = match literal::number(start, text)? {
            Value::Int(int) => int as f64,
            Value::Unsigned(int) => int as f64,
            Value::Float(float) => float,
            _ => return Err(self.expected(&format!("the number {name}"))),
        };
        self.advance()?;
        Ok(number)
    }

    fn parse_exists(&mut self) -> Result<ParsedFilter, ParseError> {
        let start = self.advance()?.at;
        let field = self.parse_path()?;
        self.add_field_condition(start, false, Filter::Exists(field))
    }

    fn parse_key_condition(&mut self) -> Result<ParsedFilter, ParseError> {
        let start = self.advance()?.at;
        let operator = self.advance()?;
        match operator.kind {
            TokenKind::Symbol(symbol @ (Symbol::Equal | Symbol::Unequal)) => {
                let key = self.parse_key()?;
                self.add_field_condition(start, symbol == Symbol::Unequal, Filter::Keys(vec![key]))
            }
            TokenKind::Keyword(Keyword::In) => {
                let keys = self.parse_list("keys", Self::parse_key)?;
                self.add_field_condition(start, false, Filter::Keys(keys))
            }
            TokenKind::Keyword(Keyword::Not) if self.accept(&TokenKind::Keyword(Keyword::In))? => {
                let keys = self.parse_list("keys", Self::parse_key)?;
                self.add_field_condition(start, true, Filter::Keys(keys))
            }
            TokenKind::Keyword(Keyword::Is) => Err(ParseError::at(
                operator.at,
                "every record has a key; write a field with the name key in backquotes",
            )),
            _ => {
                let message = "a key can only be compared with `=`, `!=`, `in` and `not in`; write a field named key \
                            in backquotes";
                Err(ParseError::at(operator.at, message))
            }
        }
    }

    /// Parses `8 <= cpu < 64`, or one half of it.
    fn parse_chain(&mut self) -> Result<ParsedFilter, ParseError> {
        let start = self.token.at;
        let first = self.parse_ordered_value("field")?;
        let operator = self.advance()?;
        let Some(symbol) = comparison(&operator) else {
            let message = format!(
                "write the field before its value, as in cpu = 8; after a value, expected `<`, `<=`, `>` or `>=`, \
                 found {}",
                operator.describe()
            );
            return Err(ParseError::at(operator.at, message));
        };
        let field = self.parse_path()?;
        let lower = (mirrored(symbol), first);
        let Some(second) = comparison(&self.token) else {
            return self.add_field_condition(start, false, Filter::Range(field, bounds([lower])));
        };
        if is_less(symbol) != is_less(second) {
            return Err(self.error_here("both signs must point the same way, as in 8 <= cpu < 64"));
        }
        self.advance()?;
        let upper = (second, self.parse_ordered_value(&field)?);
        self.add_field_condition(start, false, Filter::Range(field, bounds([lower, upper])))
    }

    /// Parses the pattern after `~`, `~*` or their negations.
    fn parse_pattern(&mut self, field: String, ignores_case: bool) -> Result<Filter, ParseError> {
        let TokenKind::Text(content) = self.token.kind else {
            return Err(self.expected("a pattern in quotes, for example \"web*\""));
        };
        let offset = self.advance()?.at;
        let pattern = literal::pattern(offset + 1, content)?;
        let glob = Glob::new(&pattern).map_err(|error| ParseError::at(offset, error.to_string()))?;
        if !ignores_case && let Some(prefix) = glob.as_prefix() {
            return Ok(Filter::Prefix(field, prefix));
        }
        check_max("", "bytes", GLOB_BYTES_MAX, pattern.len()).map_err(|violation| {
            ParseError::at(offset, format!("the pattern has {}", violation.description))
        })?;
        Ok(if ignores_case { Filter::GlobIgnoringCase(field, pattern) } else { Filter::Glob(field, pattern) })
    }

    fn parse_in(&mut self, field: String) -> Result<Filter, ParseError> {
        let values = self.parse_values(&field)?;
        Ok(Filter::In(field, values))
    }

    fn parse_between(&mut self, field: String) -> Result<Filter, ParseError> {
        let from = (Symbol::GreaterEqual, self.parse_ordered_value(&field)?);
        self.expect_token(&TokenKind::Keyword(Keyword::And), "`and` between the bounds")?;
        let to = (Symbol::LessEqual, self.parse_ordered_value(&field)?);
        Ok(Filter::Range(field, bounds([from, to])))
    }

    /// Parses the rest of `match "a b"`, `match any "a b"`, `phrase "a b"` or `regex "a+"`. `test` is the
    /// first word.
    fn parse_fulltext(&mut self, field: String, test: &str) -> Result<Filter, ParseError> {
        if test.eq_ignore_ascii_case("regex") {
            // The escapes are those of the expression, which include both quotes.
            let TokenKind::Text(pattern) = self.token.kind else {
                return Err(self.expected("a regular expression in quotes"));
            };
            return self.advance().map(|_| Filter::Regex(field, pattern.to_owned()));
        }
        let is_phrase = test.eq_ignore_ascii_case("phrase");
        let quantifier = match &self.token.kind {
            TokenKind::Path(name) if !is_phrase => {
                ["all", "any"].into_iter().find(|word| word.eq_ignore_ascii_case(name))
            }
            _ => None,
        };
        if quantifier.is_some() {
            self.advance()?;
        }
        let query_offset = self.token.at;
        let query = self.parse_quoted("words in quotes, for example \"disk full\"")?;
        // Report an invalid query at its own position.
        let analyzer = &Analyzer::LEGACY;
        let any = quantifier == Some("any");
        let match_mode = if is_phrase { MatchMode::Phrase } else { MatchMode::All };
        let checked = if any {
            query_runs("", &query, analyzer).map(drop)
        } else {
            query_words("", &query, analyzer, match_mode, false).map(drop)
        };
        checked.map_err(|violation| {
            ParseError::at(query_offset, format!("invalid query: {}", violation.description))
        })?;
        Ok(if is_phrase { Filter::Phrase(field, query) } else { Filter::Match { field, query, any } })
    }

    /// Parses `( item, item )`, which may be empty.
    fn parse_list<T>(
        &mut self,
        items_name: &str,
        mut item: impl FnMut(&mut Self) -> Result<T, ParseError>,
    ) -> Result<Vec<T>, ParseError> {
        let open = self.token.at;
        self.expect_token(&TokenKind::Symbol(Symbol::Open), &format!("`(` before the {items_name}"))?;
        let mut items = Vec::new();
        if self.accept(&TokenKind::Symbol(Symbol::Close))? {
            return Ok(items);
        }
        loop {
            check_max("", items_name, FILTER_VALUES_MAX, items.len() + 1)
                .map_err(|violation| self.error_here(violation.description))?;
            items.push(item(self)?);
            if !self.accept(&TokenKind::Symbol(Symbol::Comma))? {
                break;
            }
        }
        self.expect_close(open, "`,`")?;
        Ok(items)
    }

    /// Parses a value that can be compared with `<` and `>`.
    fn parse_ordered_value(&mut self, field: &str) -> Result<Value, ParseError> {
        let start = self.token.at;
        match self.parse_value(field)? {
            Value::Bool(_) => Err(ParseError::at(start, "booleans have no order")),
            value => Ok(value),
        }
    }

    fn parse_value(&mut self, field: &str) -> Result<Value, ParseError> {
        let FilterToken { at: start, text, ref kind } = self.token;
        let value = match kind {
            TokenKind::Number => literal::number(start, text)?,
            TokenKind::Text(content) => Value::Text(literal::text(start + 1, content)?),
            TokenKind::Claim(name) => self.single_claim(name)?,
            TokenKind::Keyword(Keyword::True) => Value::Bool(true),
            TokenKind::Keyword(Keyword::False) => Value::Bool(false),
            TokenKind::Keyword(Keyword::Null) => {
                let field = shorten(&path_text(field));
                let message = format!("null equals nothing; write {field} is null, or {field} is not null");
                return Err(self.error_here(message));
            }
            TokenKind::Path(_) | TokenKind::Keyword(_) => {
                let token = self.token.describe();
                let message = "write text in quotes; two fields cannot be compared";
                return Err(self.error_here(format!("expected a value, found {token}; {message}")));
            }
            TokenKind::Symbol(_) | TokenKind::End => return Err(self.expected("a value")),
        };
        self.advance()?;
        Ok(value)
    }

    fn parse_key(&mut self) -> Result<Key, ParseError> {
        let FilterToken { at: start, text, ref kind } = self.token;
        let key = match kind {
            TokenKind::Number => literal::number_key(start, text)?,
            TokenKind::Text(content) => literal::text(start + 1, content)?.into(),
            _ => return Err(self.expected("a key (an integer, or text in quotes)")),
        };
        check_key("", &key)
            .map_err(|violation| ParseError::at(start, format!("invalid key: {}", violation.description)))?;
        self.advance()?;
        Ok(key)
    }

    fn parse_path(&mut self) -> Result<String, ParseError> {
        match &mut self.token.kind {
            TokenKind::Path(path) => {
                let path = mem::take(path);
                self.advance()?;
                Ok(path)
            }
            TokenKind::Keyword(_) => Err(self.error_here(format!(
                "{} is a keyword; write a field with this name in backquotes",
                self.token.describe()
            ))),
            _ => Err(self.expected("a field")),
        }
    }

    /// Consumes the bracket that closes the one at byte `open`. `others` lists the other tokens that are
    /// valid here.
    fn expect_close(&mut self, open: usize, others: &str) -> Result<(), ParseError> {
        if self.accept(&TokenKind::Symbol(Symbol::Close))? {
            return Ok(());
        }
        let (line, column) = line_and_column(self.text, open);
        let line = if line > 1 { format!("line {line}, ") } else { String::new() };
        Err(self.expected(&format!("{others} or the `)` for the `(` in {line}column {column}")))
    }

    fn expect_token(&mut self, wanted: &TokenKind<'a>, description: &str) -> Result<(), ParseError> {
        if self.accept(wanted)? { Ok(()) } else { Err(self.expected(description)) }
    }

    /// Consumes the next token if it equals `wanted`.
    fn accept(&mut self, wanted: &TokenKind<'a>) -> Result<bool, ParseError> {
        let is_match = self.token.kind == *wanted;
        if is_match {
            self.advance()?;
        }
        Ok(is_match)
    }

    /// Consumes and returns the next token.
    fn advance(&mut self) -> Result<FilterToken<'a>, ParseError> {
        let next = self.lexer.next()?;
        Ok(mem::replace(&mut self.token, next))
    }

    fn error_here(&self, message: impl Into<String>) -> ParseError {
        ParseError::at(self.token.at, message)
    }

    fn expected(&self, wanted: &str) -> ParseError {
        self.error_here(format!("expected {wanted}, found {}", self.token.describe()))
    }
}

/// Returns whether the name after a field starts a full-text condition.
fn starts_fulltext(name: &str) -> bool {
    ["match", "phrase", "regex"].into_iter().any(|word| word.eq_ignore_ascii_case(name))
}

fn is_comparison(symbol: Symbol) -> bool {
    matches!(symbol, Symbol::Less | Symbol::LessEqual | Symbol::Greater | Symbol::GreaterEqual)
}

fn comparison(token: &FilterToken<'_>) -> Option<Symbol> {
    match token.kind {
        TokenKind::Symbol(symbol) if is_comparison(symbol) => Some(symbol),
        _ => None,
    }
}

fn is_less(symbol: Symbol) -> bool {
    matches!(symbol, Symbol::Less | Symbol::LessEqual)
}

/// Returns the symbol with the same meaning after both sides are swapped.
fn mirrored(symbol: Symbol) -> Symbol {
    match symbol {
        Symbol::Less => Symbol::Greater,
        Symbol::LessEqual => Symbol::GreaterEqual,
        Symbol::Greater => Symbol::Less,
        Symbol::GreaterEqual => Symbol::LessEqual,
        other => other,
    }
}

/// Returns the bounds for a field on the left side of each symbol.
fn bounds<const N: usize>(ends: [Bound; N]) -> Bounds {
    let mut bounds = Bounds::default();
    for (symbol, value) in ends {
        match symbol {
            Symbol::Greater => bounds.gt = Some(value),
            Symbol::GreaterEqual => bounds.gte = Some(value),
            Symbol::Less => bounds.lt = Some(value),
            Symbol::LessEqual => bounds.lte = Some(value),
            _ => {}
        }
    }
    bounds
}

fn unexpected_after_field(field: &str, found: &FilterToken<'_>) -> ParseError {
    const OTHERS: [(&str, &str); 13] = [
        ("ilike", "use `~*` for a pattern with * and ? that ignores case"),
        ("like", "use `~` for a pattern with * and ?"),
        ("glob", "use `~` for a pattern with * and ?"),
        ("matches", "use `~` for a pattern with * and ?"),
        ("prefix", "use ~ \"web*\" to match the start"),
        ("starts", "use ~ \"web*\" to match the start"),
        ("contains", "use ~ \"*web*\" to match a part of a text"),
        ("eq", "use `=` for equality"),
        ("ne", "use `!=` for inequality"),
        ("gte", "use `>=` for greater or equal"),
        ("lte", "use `<=` for less or equal"),
        ("within", "use within(field, lat, lon, radius_m) for distances"),
        ("near", "use within(field, lat, lon, radius_m) for distances"),
    ];
    let field = shorten(&path_text(field));
    let hint = match &found.kind {
        TokenKind::Path(path) => {
            OTHERS.iter().find(|(other, _)| other.eq_ignore_ascii_case(path)).map(|(_, hint)| *hint)
        }
        _ => None,
    };
    let message = match (hint, &found.kind) {
        (Some(hint), _) => hint.to_owned(),
        (None, TokenKind::End | TokenKind::Keyword(_) | TokenKind::Symbol(Symbol::Close)) => {
            format!("{field} is not compared with anything; for a boolean write {field} = true")
        }
        _ => format!(
            "expected a comparison after {field} (= != < <= > >= ~ !~ in, not in, between, is, match, phrase), found {}",
            found.describe()
        ),
    };
    ParseError::at(found.at, message)
}
