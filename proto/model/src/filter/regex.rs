//! Regular expressions. They run as finite automata, so the time is linear in the text.

use std::ops::Range;
use std::sync::Arc;

use flotilla_meter as meter;
use regex_automata::{Input, meta};
use regex_syntax::hir::{Class, Hir, HirKind};

use super::glob::{fold_char, has_one_form};
use crate::limits::REGEX_SIZE_MAX;

/// Maximum size of an automaton. A Unicode class such as `\w` takes about 50 kB.
const AUTOMATON_BYTES_MAX: usize = 4 << 20;
/// Shorter runs occur in most texts.
const RUN_BYTES_MIN: usize = 3;

/// A compiled expression.
#[derive(Clone)]
pub struct Regex {
    pattern: String,
    automaton: Arc<meta::Regex>,
    size: usize,
    runs: Vec<Vec<String>>,
}

impl std::fmt::Debug for Regex {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.pattern.fmt(f)
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Regex) -> bool {
        self.pattern == other.pattern
    }
}

impl Regex {
    /// Compiles a pattern, or returns why it is invalid. `^` and `$` match at each line.
    pub fn new(pattern: &str) -> Result<Regex, String> {
        meter::charge(20_000 + 2_000 * pattern.len());
        let mut parser =
            regex_syntax::ParserBuilder::new().multi_line(true).crlf(true).nest_limit(64).build();
        let tree = parser.parse(pattern).map_err(|error| {
            format!(
                "invalid regular expression: {}",
                error.to_string().rsplit("error: ").next().unwrap_or_default()
            )
        })?;
        let too_large = "the regular expression is too large: repeat less, or use [a-z] instead of \\w";
        let size = size_of_tree(&tree);
        if size > REGEX_SIZE_MAX {
            return Err(format!(
                "with its repetitions, the expression has {size} characters, the limit is {REGEX_SIZE_MAX}"
            ));
        }
        let config = meta::Config::new().nfa_size_limit(Some(AUTOMATON_BYTES_MAX)).onepass(false).dfa(false);
        let automaton =
            meta::Builder::new().configure(config).build_from_hir(&tree).map_err(|_| too_large)?;
        meter::charge(5 * automaton.memory_usage());
        Ok(Regex {
            pattern: pattern.to_owned(),
            automaton: Arc::new(automaton),
            size,
            runs: required_runs(&tree),
        })
    }

    /// Returns whether a part of the text matches.
    pub fn matches(&self, text: &str) -> bool {
        self.charge(text.len());
        self.automaton.is_match(text)
    }

    /// Returns the bytes of the match from `start` on that ends first.
    pub fn find(&self, text: &str, start: usize) -> Option<Range<usize>> {
        let found = self.automaton.find(Input::new(text).range(start..).earliest(true));
        self.charge(found.map_or(text.len(), |found| found.end()) - start);
        found.map(|found| found.range())
    }

    fn charge(&self, bytes: usize) {
        meter::charge(50 + bytes / 2 + bytes * (self.size / 32));
    }

    /// Returns lists of runs of letters and digits. Each match contains one run of each list, in the sense of
    /// [`Glob::longest_literal`](super::Glob::longest_literal).
    pub fn required_runs(&self) -> &[Vec<String>] {
        &self.runs
    }

    /// Returns about its memory after some searches, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.automaton.memory_usage() + (1 << 20)
    }
}

fn size_of_tree(tree: &Hir) -> usize {
    match tree.kind() {
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).chars().count(),
        HirKind::Repetition(repeated) => {
            size_of_tree(&repeated.sub).saturating_mul(repeated.max.unwrap_or(repeated.min).max(1) as usize)
        }
        kind => kind.subs().iter().map(size_of_tree).fold(0, usize::saturating_add).max(1),
    }
}

fn required_runs(tree: &Hir) -> Vec<Vec<String>> {
    let mut lists = Vec::new();
    // A space stands for all that is not a known letter or digit.
    let mut text = String::new();
    for part in if let HirKind::Concat(parts) = tree.kind() { parts } else { std::slice::from_ref(tree) } {
        match part.kind() {
            HirKind::Literal(literal) => text.push_str(&String::from_utf8_lossy(&literal.0)),
            HirKind::Class(class) => text.push(only_letter(class).unwrap_or(' ')),
            _ => text.push(' '),
        }
        match part.kind() {
            HirKind::Capture(group) => lists.extend(required_runs(&group.sub)),
            HirKind::Repetition(repeated) if repeated.min > 0 => lists.extend(required_runs(&repeated.sub)),
            HirKind::Alternation(branches) => {
                let best = branches.iter().map(|branch| required_runs(branch).into_iter().next());
                lists.extend(best.collect::<Option<Vec<_>>>().map(|runs| runs.concat()));
            }
            _ => {}
        }
    }
    let runs = text.split(|char: char| !char.is_alphanumeric()).filter(|run| run.len() >= RUN_BYTES_MIN);
    lists.extend(runs.map(|run| vec![run.to_owned()]));
    lists.sort_by_key(|runs| std::cmp::Reverse(runs.iter().map(String::len).min()));
    lists.truncate(4);
    lists
}

/// Returns the ASCII letter of a class that contains only its cases.
fn only_letter(class: &Class) -> Option<char> {
    let Class::Unicode(class) = class else { return None };
    let mut chars = class.iter().flat_map(|range| range.start()..=range.end()).map(fold_char);
    let letter = chars.next().filter(|char| char.is_ascii() && has_one_form(*char))?;
    chars.all(|char| char == letter).then_some(letter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_those_of_each_match() {
        for (pattern, expected) in [
            (r"def _get_\w+_class\(", "class def get"),
            (r"(?i)Socket\d", "socket"),
            (r"(?i)timeout", "meout"),
            (r"(foo|bar\w+quux)+baz?", "foo|quux"),
            (r"(foo)?(bar|x)", ""),
        ] {
            let runs = Regex::new(pattern).unwrap().runs;
            assert_eq!(runs.iter().map(|list| list.join("|")).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn anchors_match_at_lines() {
        let regex = Regex::new(r"^b\w{40}$").unwrap();
        assert!(regex.matches(&format!("a\r\nb{}\r\nc", "ä".repeat(40))) && !regex.matches("b"));
    }

    #[test]
    fn invalid_and_large_patterns_are_rejected() {
        for (pattern, reason) in [
            ("(a", "unclosed group"),
            (r"(a)\1", "backreferences are not supported"),
            ("(?=a)", "look-around"),
            ("((a{999}){999}){999}", "the limit is 512"),
            (r"\w{500}", "too large"),
        ] {
            assert!(Regex::new(pattern).unwrap_err().contains(reason), "{pattern}");
        }
    }
}
