//! Parses a filter argument. [`flotilla_model::filter::text`] describes the syntax.

use flotilla_model::filter::{Filter, text};
use itertools::Itertools as _;

/// Parses a filter. Can be used as clap value parser.
pub fn parse(argument: &str) -> Result<Filter, String> {
    text::parse(argument).map_err(|mut error| {
        if argument.starts_with("--") {
            error.what = "this is not a filter; see --help for the options".to_owned();
        } else if argument.trim_start().starts_with('{') {
            error.what = r#"a filter is text, not JSON, for example: state = "on" and cpu >= 8"#.to_owned();
        }
        if error.what.ends_with(".` is not a dotted path: a step is empty") {
            error.what.push_str("; field names have no dot at the end, so omit it");
        }
        format!("{error}\n  {}", error.snippet(argument).lines().join("\n  "))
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
    fn errors_show_the_position() {
        let line = |filter| Line::try_parse_from(["count", "--filter", filter]).map(|line| line.filter);
        let error_of = |filter| line(filter).unwrap_err().to_string();
        let text = error_of("cpu >= 8 and on == true");
        let expected = "column 17: use `=` for equality\n  cpu >= 8 and on == true\n                  ^";
        assert!(text.contains(expected), "{text}");
        let option = error_of("--limt");
        assert!(option.contains("column 1: this is not a filter; see --help for the options"), "{option}");
        let json = error_of(r#"{"cpu": {"gte": 8}}"#);
        assert!(json.contains("a filter is text, not JSON"), "{json}");
    }
}
