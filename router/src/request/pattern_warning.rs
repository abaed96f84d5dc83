//! Warns about a pattern that is probably written for SQL's `LIKE` or as a regular expression. It is valid,
//! but matches other texts.

use flotilla_proto::v1;
use flotilla_proto::v1::filter::Kind;

/// Returns a warning about the first such pattern of a checked filter.
pub(crate) fn find(filter: &v1::Filter) -> Option<String> {
    match filter.kind.as_ref()? {
        Kind::All(list) | Kind::Any(list) => list.filters.iter().find_map(find),
        Kind::Not(part) => find(part),
        Kind::AtLeast(test) => test.filters.iter().find_map(find),
        Kind::ValueAt(test) => find(test.filter.as_ref()?),
        Kind::Element(test) => find(test.filter.as_ref()?),
        Kind::Glob(test) | Kind::GlobIgnoringCase(test) => describe(&test.field, &test.pattern),
        _ => None,
    }
}

fn describe(field: &str, pattern: &str) -> Option<String> {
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
        format!("the pattern {pattern:?} for `{field}` is not a regular expression: it matches whole texts, with the wildcards * and ?")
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
