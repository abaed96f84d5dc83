//! Conditions with a pattern: `~`, `~*` and their negations.

use super::super::lexer::{Symbol, TokenKind};
use super::super::{ParseError, literal};
use super::{ParsedFilter, Parser};
use crate::filter::{Filter, Glob};
use crate::limits::GLOB_BYTES_MAX;
use crate::schema::check_max;

impl Parser<'_> {
    /// Parses the pattern after `symbol`, in a condition that starts at byte `start`.
    pub(super) fn parse_pattern(
        &mut self,
        start: usize,
        symbol: Symbol,
        field: String,
    ) -> Result<ParsedFilter, ParseError> {
        let is_negated = matches!(symbol, Symbol::Unlike | Symbol::UnlikeIgnoringCase);
        let ignores_case = matches!(symbol, Symbol::LikeIgnoringCase | Symbol::UnlikeIgnoringCase);
        let TokenKind::Text(content) = self.token.kind else {
            return Err(self.expected("a pattern in quotes, for example \"web*\""));
        };
        let offset = self.advance()?.at;
        let pattern = literal::pattern(offset + 1, content)?;
        let glob = Glob::new(&pattern).map_err(|error| ParseError::at(offset, error.to_string()))?;
        if !ignores_case && let Some(prefix) = glob.as_prefix() {
            return self.add_field_condition(start, is_negated, Filter::Prefix(field, prefix));
        }
        check_max("", "bytes", GLOB_BYTES_MAX, pattern.len()).map_err(|violation| {
            ParseError::at(offset, format!("the pattern has {}", violation.description))
        })?;
        let filter = if ignores_case {
            Filter::GlobIgnoringCase(field, pattern)
        } else {
            Filter::Glob(field, pattern)
        };
        self.add_field_condition(start, is_negated, filter)
    }
}
