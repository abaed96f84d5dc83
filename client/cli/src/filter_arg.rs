//! Parses a filter argument: JSON if it starts with a brace, otherwise text. See [`filter_json`] and
//! [`flotilla_model::filter::text`] for the syntax.

use std::fmt;

use flotilla_model::filter::text::SyntaxError;
use flotilla_model::filter::{Filter, text};

use crate::filter_json::{self, JsonFilterError};

/// A filter that could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterArgError {
    /// Error in a filter that starts with a brace, and is therefore JSON.
    Json(JsonFilterError),
    /// Error in any other filter.
    Text {
        /// The description of the error, with its line and column.
        error: SyntaxError,
        /// The filter line with a caret below the error.
        snippet: String,
    },
}

impl fmt::Display for FilterArgError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FilterArgError::Json(error) => error.fmt(f),
            FilterArgError::Text { error, snippet } => {
                write!(f, "{error}")?;
                snippet.lines().try_for_each(|line| write!(f, "\n  {line}"))
            }
        }
    }
}

impl std::error::Error for FilterArgError {}

/// Parses a filter. Can be used as clap value parser.
pub fn parse(argument: &str) -> Result<Filter, FilterArgError> {
    if argument.trim_start().starts_with('{') {
        return filter_json::parse(argument).map_err(FilterArgError::Json);
    }
    text::parse(argument).map_err(|mut error| {
        if argument.starts_with("--") {
            error.what = "this is not a filter; see --help for the options".to_owned();
        }
        if error.what.ends_with(".` is not a dotted path: a step is empty") {
            error.what.push_str("; field names have no dot at the end, so omit it");
        }
        let snippet = error.snippet(argument);
        FilterArgError::Text { error, snippet }
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[arg(long, allow_hyphen_values = true, value_parser = parse)]
        filter: Filter,
    }

    #[test]
    fn text_and_json_filters_are_equivalent() {
        for (text, json) in [
            ("on = true", r#"{"on": true}"#),
            ("a = 1 and b in ('x', 2.5)", r#"{"a": 1, "b": {"in": ["x", 2.5]}}"#),
            ("8 <= cpu < 64", r#" {"cpu": {"gte": 8, "lt": 64}}"#),
            (
                "name ~ 'web*' or owner is null",
                r#"{"or": [{"name": {"prefix": "web"}}, {"not": {"exists": "owner"}}]}"#,
            ),
            ("name ~ '*web'", r#"{"name": {"glob": "*web"}}"#),
            ("key in (1, 'a')", r#"{"keys": [1, "a"]}"#),
            ("true", "{}"),
        ] {
            assert_eq!(parse(text), parse(json), "{text}");
            assert!(parse(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn errors_show_the_position() {
        let line = |filter| Line::try_parse_from(["count", "--filter", filter]).map(|line| line.filter);
        let error_of = |filter| line(filter).unwrap_err().to_string();
        let text = error_of("cpu >= 8 and on == true");
        let expected = "column 17: use `=` for equality\n  cpu >= 8 and on == true\n                  ^";
        assert!(text.contains(expected), "{text}");
        let option = error_of("--limt");
        assert!(option.contains("column 1: this is not a filter; see --help for the options"), "{option}");
        let json = error_of(r#"{"cpu": {"atleast": 8}}"#);
        assert!(json.contains("filter.cpu.atleast: unknown operator `atleast`"), "{json}");
    }
}
