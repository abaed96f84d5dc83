//! Warns about a pattern that is probably written for SQL's `LIKE` or as a regular expression. It is valid,
//! but matches other texts.

use flotilla_meter as meter;
use flotilla_model::filter::Filter;

/// Returns a warning about the first such pattern of a checked filter.
pub(crate) fn find(filter: &Filter) -> Option<String> {
    filter.find_map(&|condition| match condition {
        Filter::Glob(field, pattern) | Filter::GlobIgnoringCase(field, pattern) => describe(field, pattern),
        _ => None,
    })
}

fn describe(field: &str, pattern: &str) -> Option<String> {
    meter::charge(20 + pattern.len());
    // A pattern with a wildcard or an escape shows that its author knows the syntax.
    if pattern.contains('%') && !pattern.contains(['*', '?', '\\']) {
        let corrected = pattern.replace('%', "*");
        return Some(format!(
            "`%` in the pattern {pattern:?} for `{field}` is an ordinary character; the wildcards are * and ?, as in {corrected:?}"
        ));
    }
    let is_regular_expression = pattern.starts_with('^')
        || pattern.ends_with(".*$")
        || pattern.len() > 4 && pattern.starts_with(".*") && pattern.ends_with(".*");
    is_regular_expression.then(|| {
        format!("the pattern {pattern:?} for `{field}` is not a regular expression: it matches whole texts, with the wildcards * and ?; use the operator `regex`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_of_other_languages_cause_a_warning() {
        assert!(describe("t", "%postgres%").unwrap().ends_with("as in \"*postgres*\""));
        for pattern in ["web%", "^web", ".*web.*"] {
            assert!(describe("t", pattern).is_some(), "{pattern}");
        }
        for pattern in ["*100%*", "web", "*.*", ".*", "5$"] {
            assert_eq!(describe("t", pattern), None, "{pattern}");
        }
    }
}
