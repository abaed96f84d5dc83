//! Patterns with wildcards: `*` matches any run of characters, including an empty one, `?` matches one
//! character, and a backslash escapes the next character. A pattern matches the whole text: `web` matches
//! only `web`.
//!
//! Characters are Unicode scalar values. Normalization and character classes are not supported. A pattern
//! that ignores case compares single characters, so `?` keeps its meaning: `ß` equals `ẞ`, but not `ss`.
//!
//! To reject most texts quickly, the matcher first searches for the longest literal part of the pattern. It
//! then finds the parts between the `*`s from left to right. The first occurrence of a part leaves the most
//! text for the others, so the matcher never backtracks, and its time is linear in the text.

use std::collections::BTreeMap;

use caseless::Caseless as _;
use flotilla_meter as meter;
use memchr::memmem::{self, Finder};
use unicode_normalization::UnicodeNormalization as _;

/// One bit for each step of a part. Sufficient for [`crate::limits::GLOB_BYTES_MAX`].
type StepBits = [u128; 2];
const WORD_BITS: usize = u128::BITS as usize;

/// A compiled pattern.
#[derive(Clone, Debug)]
pub struct Glob {
    steps: Vec<Step>,
    /// Finds the longest literal part of the pattern.
    literal: Box<Finder<'static>>,
    /// Whether the steps contain folded characters, and texts are folded before the comparison.
    ignores_case: bool,
}

impl PartialEq for Glob {
    fn eq(&self, other: &Glob) -> bool {
        self.steps == other.steps && self.ignores_case == other.ignores_case
    }
}

impl Eq for Glob {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Any run of characters. Never follows another run.
    AnyText,
    /// Any single character.
    AnyChar,
    /// This character.
    Char(char),
}

impl Step {
    fn literal(&self) -> Option<char> {
        if let Step::Char(char) = self { Some(*char) } else { None }
    }

    fn accepts(&self, char: Option<char>) -> bool {
        char.is_some_and(|char| self.literal().is_none_or(|wanted| wanted == char))
    }
}

/// The pattern ends in a backslash without a character to escape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the pattern ends in a lone backslash; write a backslash as two backslashes")]
pub struct LoneBackslash;

impl Glob {
    /// Compiles a pattern.
    pub fn new(text: &str) -> Result<Glob, LoneBackslash> {
        let mut steps = Vec::new();
        let mut chars = text.chars();
        while let Some(char) = chars.next() {
            meter::charge(10);
            match char {
                '*' if steps.last() == Some(&Step::AnyText) => {}
                '*' => steps.push(Step::AnyText),
                '?' => steps.push(Step::AnyChar),
                '\\' => steps.push(Step::Char(chars.next().ok_or(LoneBackslash)?)),
                char => steps.push(Step::Char(char)),
            }
        }
        Ok(Glob::from_steps(steps, false))
    }

    fn from_steps(steps: Vec<Step>, ignores_case: bool) -> Glob {
        let literal = Box::new(Finder::new(&longest(&steps, |_| true)).into_owned());
        Glob { steps, literal, ignores_case }
    }

    /// Returns the same pattern, for which upper and lower case are equal.
    pub fn ignoring_case(mut self) -> Glob {
        for step in &mut self.steps {
            if let Step::Char(char) = step {
                *char = fold_char(*char);
            }
        }
        Glob::from_steps(self.steps, true)
    }

    /// Returns whether the pattern matches the whole text.
    pub fn matches(&self, text: &str) -> bool {
        meter::charge(20 + self.steps.len() + text.len() / 2);
        if !self.ignores_case {
            self.matches_exactly(text)
        } else if text.is_ascii() {
            self.matches_exactly(&text.to_ascii_lowercase())
        } else {
            self.matches_exactly(&text.chars().map(fold_char).collect::<String>())
        }
    }

    fn matches_exactly(&self, text: &str) -> bool {
        if self.literal.find(text.as_bytes()).is_none() {
            return false;
        }
        let mut parts = self.steps.split(|step| *step == Step::AnyText);
        let Some(rest) = strip_start(text, parts.next().unwrap_or_default()) else { return false };
        let Some(last) = parts.next_back() else { return rest.is_empty() };
        strip_end(rest, last).and_then(|middle| parts.try_fold(middle, after_first)).is_some()
    }

    /// Returns a text that every match starts with.
    pub fn literal_prefix(&self) -> String {
        let chars = self.steps.iter().map_while(|step| match step {
            Step::Char(char) if !self.ignores_case => Some(*char),
            Step::Char(_) | Step::AnyText | Step::AnyChar => None,
        });
        chars.collect()
    }

    /// Returns the longest run of letters and digits that every match contains. If the pattern ignores case,
    /// a match contains a run with the same [form](crate::fulltext::fold_part).
    pub fn longest_literal(&self) -> String {
        longest(&self.steps, if self.ignores_case { has_one_form } else { char::is_alphanumeric })
    }

    /// Returns a regular expression for the part between the first and the last step, if both are `*`.
    pub fn inner_regex(&self) -> Option<String> {
        let [Step::AnyText, inner @ .., Step::AnyText] = &self.steps[..] else { return None };
        let parts = inner.iter().map(|step| match step {
            Step::AnyText => "(?s:.*?)".to_owned(),
            Step::AnyChar => "(?s:.)".to_owned(),
            Step::Char(char) => regex_syntax::escape(&char.to_string()),
        });
        Some(parts.collect())
    }

    /// Returns the literal prefix if the pattern consists only of it and a final `*`.
    pub fn as_prefix(&self) -> Option<String> {
        let (last, before) = self.steps.split_last()?;
        let head = self.literal_prefix();
        (*last == Step::AnyText && head.chars().count() == before.len()).then_some(head)
    }
}

fn strip_start<'a>(text: &'a str, part: &[Step]) -> Option<&'a str> {
    let mut chars = text.chars();
    part.iter().all(|step| step.accepts(chars.next())).then_some(chars.as_str())
}

fn strip_end<'a>(text: &'a str, part: &[Step]) -> Option<&'a str> {
    let mut chars = text.chars();
    part.iter().rev().all(|step| step.accepts(chars.next_back())).then_some(chars.as_str())
}

/// Returns the text after the first occurrence of a part without `*`.
fn after_first<'a>(text: &'a str, part: &[Step]) -> Option<&'a str> {
    meter::charge(100);
    match part.iter().map(Step::literal).collect::<Option<String>>() {
        Some(literal) => text.get(memmem::find(text.as_bytes(), literal.as_bytes())? + literal.len()..),
        None => after_first_with_wildcards(text, part),
    }
}

/// Uses Shift-And, like [`phrase_ends`](crate::fulltext::phrase_ends). The tables take 4 KiB and a filter can
/// have 65,000 patterns, so they only exist during the search.
fn after_first_with_wildcards<'a>(text: &'a str, part: &[Step]) -> Option<&'a str> {
    let (head, tail) = part.split_at(part.len().min(2 * WORD_BITS));
    let mut wildcards = StepBits::default();
    let mut ascii = [StepBits::default(); 128];
    let mut others: BTreeMap<char, StepBits> = BTreeMap::new();
    for (index, step) in head.iter().enumerate() {
        let bits = match step.literal() {
            None => &mut wildcards,
            Some(char) if char.is_ascii() => &mut ascii[char as usize],
            Some(char) => others.entry(char).or_default(),
        };
        bits[index / WORD_BITS] |= 1 << (index % WORD_BITS);
    }
    let last = head.len().checked_sub(1)?;
    let mut last_bit = StepBits::default();
    last_bit[last / WORD_BITS] = 1 << (last % WORD_BITS);
    // Bit `n` is set if the first `n + 1` steps end at the current character.
    let [mut low, mut high] = StepBits::default();
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        meter::charge(5);
        let bits = ascii.get(char as usize).or_else(|| others.get(&char)).unwrap_or(&[0; 2]);
        high = ((high << 1) | (low >> (WORD_BITS - 1))) & (bits[1] | wildcards[1]);
        low = ((low << 1) | 1) & (bits[0] | wildcards[0]);
        if (low & last_bit[0]) | (high & last_bit[1]) != 0
            && let Some(rest) = strip_start(chars.as_str(), tail)
        {
            return Some(rest);
        }
    }
    None
}

/// Returns the same character for all cases of a character: the simple case folding of Unicode. It never
/// changes for existing characters, so all replicas agree.
pub(super) fn fold_char(char: char) -> char {
    if char.is_ascii() {
        return char.to_ascii_lowercase();
    }
    meter::charge(50);
    let folded = single(std::iter::once(char).default_case_fold());
    folded.or_else(|| single(char.to_lowercase())).unwrap_or(char)
}

fn single(mut chars: impl Iterator<Item = char>) -> Option<char> {
    chars.next().filter(|_| chars.next().is_none())
}

/// Returns whether all cases of a folded letter or digit have the same form in a text index. In Turkish, `I`
/// has the form `ı`, also as a part of a ligature or a Roman numeral.
pub(super) fn has_one_form(folded: char) -> bool {
    folded.is_alphanumeric() && std::iter::once(folded).nfkc().all(|part| part != 'i')
}

/// Returns the longest run of literal characters that satisfy `is_wanted`.
fn longest(steps: &[Step], is_wanted: impl Fn(char) -> bool) -> String {
    let mut longest = String::new();
    let mut run = String::new();
    for step in steps.iter().chain([&Step::AnyText]) {
        match step {
            Step::Char(char) if is_wanted(*char) => run.push(*char),
            _ => {
                if run.len() > longest.len() {
                    longest = std::mem::take(&mut run);
                }
                run.clear();
            }
        }
    }
    longest
}

/// Returns whether the character must be escaped in a pattern.
pub(super) fn is_special(char: char) -> bool {
    matches!(char, '*' | '?' | '\\')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fulltext::fold_part;
    use crate::schema::FieldType;

    fn matches(pattern: &str, text: &str) -> bool {
        Glob::new(pattern).expect("a pattern").matches(text)
    }

    /// A direct definition of matching, with exponential run time.
    fn matches_naively(steps: &[Step], text: &[char]) -> bool {
        match (steps.split_first(), text.split_first()) {
            (None, _) => text.is_empty(),
            (Some((Step::AnyText, more)), None) => matches_naively(more, text),
            (Some((Step::AnyText, more)), Some((_, rest))) => {
                matches_naively(more, text) || matches_naively(steps, rest)
            }
            (Some(_), None) => false,
            (Some((Step::AnyChar, more)), Some((_, rest))) => matches_naively(more, rest),
            (Some((Step::Char(wanted), more)), Some((char, rest))) => {
                wanted == char && matches_naively(more, rest)
            }
        }
    }

    #[test]
    fn patterns_match_the_whole_text() {
        for (pattern, text) in [
            ("", ""),
            ("*", ""),
            ("*", "any"),
            ("**", "any"),
            ("web", "web"),
            ("web*", "web"),
            ("web*", "web-01"),
            ("*01", "web-01"),
            ("w*b*1", "web-01"),
            ("*a*a*", "banana"),
            ("*ana", "banana"),
            ("?", "ä"),
            ("??", "日本"),
            ("*?", "日本"),
            (r"a\*b", "a*b"),
            (r"a\?\\", r"a?\"),
            (r"\a", "a"),
            ("a\nb*", "a\nb\n"),
        ] {
            assert!(matches(pattern, text), "{pattern} should match {text}");
        }
        for (pattern, text) in [
            ("", "a"),
            ("web", "web-01"),
            ("web", "aweb"),
            ("Web*", "web"),
            ("?", ""),
            ("?", "ab"),
            ("*a", "ab"),
            ("a*b*c", "a-c-b"),
            ("*ab", "a"),
            ("*aab", "aaaac"),
            (r"a\*b", "axb"),
            (r"\?", "a"),
        ] {
            assert!(!matches(pattern, text), "{pattern} should not match {text}");
        }
        assert_eq!(Glob::new(r"a\"), Err(LoneBackslash));
        assert_eq!(Glob::new(r"\\\"), Err(LoneBackslash));
    }

    #[test]
    fn patterns_can_ignore_case() {
        for (pattern, text, expected) in [
            ("web*", "WEB-01", true),
            ("*ÄRGER", "viel ärger", true),
            ("STRA?E", "Straße", true),
            ("straße", "STRAẞE", true),
            ("οδος", "ΟΔΟΣ", true),
            ("k", "\u{212a}", true),
            ("strasse", "Straße", false),
            ("a", "Ä", false),
            ("web", "WEB-01", false),
        ] {
            let glob = Glob::new(pattern).unwrap().ignoring_case();
            assert_eq!(glob.matches(text), expected, "{pattern} and {text}");
            assert_eq!(glob.literal_prefix(), "");
        }
        assert_ne!(Glob::new("a").unwrap().ignoring_case(), Glob::new("a").unwrap());
    }

    /// The text index relies on this to find the candidates of a pattern that ignores case.
    #[test]
    fn all_cases_of_a_letter_have_the_same_form() {
        let kinds = ["text", "text:turkish", "text/ignore_accents", "text:turkish/ignore_accents"]
            .map(|name| FieldType::from_name(name).unwrap());
        let analyzers = [false, true]
            .map(|is_legacy| kinds.each_ref().map(|kind| kind.with_legacy_rules(is_legacy).analyzer()));
        for char in '\0'..=char::MAX {
            let folded = fold_char(char);
            if folded == char || !has_one_form(folded) {
                continue;
            }
            assert!(char.is_alphanumeric(), "{char:?}");
            assert_eq!(fold_char(folded), folded);
            for analyzer in analyzers.as_flattened() {
                let form = fold_part(&char.to_string(), analyzer);
                assert_eq!(form, fold_part(&folded.to_string(), analyzer), "{char:?}");
            }
        }
    }

    #[test]
    fn slow_patterns_finish_on_long_texts() {
        let text = "a".repeat(1 << 16);
        assert!(!matches(&format!("{}b", "*a".repeat(100)), &text));
        assert!(!matches(&format!("*{}b", "a".repeat(200)), &text));
    }

    #[test]
    fn long_parts_with_wildcards_take_linear_work() {
        let text = format!("b{}b.", "ä".repeat(10_000));
        for pairs in [1, 63, 64, 65, 127, 128, 140] {
            let part = "ä?".repeat(pairs);
            for (end, expected) in [("b*", true), ("b*.", true), ("b?*.", false), ("bä*", false)] {
                let result = meter::within(10 * text.len(), || matches(&format!("*{part}{end}"), &text));
                assert_eq!(result, Some(expected), "{pairs} pairs and {end}");
            }
            let pattern = format!("*{part}b*");
            assert!(matches(&pattern, &format!("{}b", "äx".repeat(pairs))));
            assert!(!matches(&pattern, &format!("äxx{}b", "äx".repeat(pairs - 1))));
        }
    }

    #[test]
    fn literal_prefix_of_patterns() {
        let prefixes = |pattern: &str| {
            let glob = Glob::new(pattern).expect("a pattern");
            (glob.literal_prefix(), glob.as_prefix())
        };
        assert_eq!(prefixes("web*"), ("web".into(), Some("web".into())));
        assert_eq!(prefixes(r"a\*b**"), ("a*b".into(), Some("a*b".into())));
        assert_eq!(prefixes("*"), (String::new(), Some(String::new())));
        assert_eq!(prefixes("we?*"), ("we".into(), None));
        assert_eq!(prefixes("we*b"), ("we".into(), None));
        assert_eq!(prefixes("web"), ("web".into(), None));
        assert_eq!(prefixes(""), (String::new(), None));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn matching_agrees_with_the_definition(
            pattern in prop::collection::vec(prop::sample::select(vec!["*", "?", "a", "b", r"\*", "ä"]), 0..9),
            text in prop::collection::vec(prop::sample::select(vec!['a', 'b', '*', 'ä']), 0..12),
        ) {
            let glob = Glob::new(&pattern.concat()).expect("a pattern");
            let joined: String = text.iter().collect();
            let is_match = glob.matches(&joined);
            prop_assert_eq!(is_match, matches_naively(&glob.steps, &text));
            prop_assert!(!is_match || joined.starts_with(&glob.literal_prefix()));
            if let Some(prefix) = glob.as_prefix() {
                prop_assert_eq!(is_match, joined.starts_with(&prefix));
            }
        }
    }
}
