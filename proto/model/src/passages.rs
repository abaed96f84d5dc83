//! Splits long texts into passages, and finds their positions for citations.
//!
//! The splitter cuts a text into fragments, and then removes boundaries as long as the result fits, the
//! weakest first. A hash of the preceding fragment orders boundaries of the same kind, as in content-defined
//! chunking (LBFS: Muthitacharoen et al., SOSP 2001). So an edit changes only the passages near it. A greedy
//! splitter would move all later boundaries of the section.

use std::ops::Range;

use flotilla_meter as meter;
use xxhash_rust::xxh3::xxh3_64;

use crate::charged_sort;

const PAGE_BREAK: char = '\u{c}';
const PARAGRAPH_SEPARATOR: char = '\u{2029}';
/// Longer words are cut, for example in scripts without spaces.
const WORD_BYTES_MAX: usize = 32;
/// Mean number of words in a fragment of a long sentence.
const FRAGMENT_WORDS: u64 = 8;
/// A text with more sections could exceed the number of passages of a vector.
const SEPARATE_SECTIONS_MAX: usize = 256;
/// In such a text, a section that is shorter than the limit divided by this joins the next one.
const SHORT_SECTION_DIVISOR: usize = 8;
/// The weight of a word by the number of its occurrences, as in BM25 with `k1` 1.2.
const REPETITION_WEIGHTS: [f32; 5] = [0.0, 1.0, 1.38, 1.57, 1.69];

/// The kinds of boundaries, the weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PassageBoundary {
    /// Within a word, or between a heading and its text.
    Avoided,
    Word,
    Line,
    Sentence,
    Paragraph,
    Section,
    Page,
}

struct TextFragment {
    bytes: Range<usize>,
    /// The boundary at its start.
    boundary: PassageBoundary,
    /// In the first fragment of a passage, those of the passage.
    tokens: usize,
    /// The first fragment of a passage refers to the last one, and the last one to the first.
    other_end: usize,
}

/// Returns the bytes of the passages, in order. They contain everything but the white space between them.
/// `count` returns the tokens of a word with the white space before it. Only a passage of a single word can
/// exceed `tokens_max`.
pub fn split(text: &str, tokens_max: usize, count: &mut dyn FnMut(&str) -> usize) -> Vec<Range<usize>> {
    let mut fragments = fragments(text, tokens_max, count);
    let sections = fragments.iter().filter(|fragment| fragment.boundary == PassageBoundary::Section).count();
    let mut boundaries = Vec::with_capacity(fragments.len());
    for (pair, right) in fragments.windows(2).zip(1_usize..) {
        meter::charge(30);
        boundaries.push((pair[1].boundary, xxh3_64(text[pair[0].bytes.clone()].as_bytes()), right));
    }
    charged_sort::unstable(&mut boundaries, Ord::cmp);
    for (boundary, _, right) in boundaries {
        meter::charge(30);
        let first = fragments[right - 1].other_end;
        let last = fragments[right].other_end;
        let tokens = fragments[first].tokens + fragments[right].tokens;
        let is_short =
            sections > SEPARATE_SECTIONS_MAX && fragments[first].tokens < tokens_max / SHORT_SECTION_DIVISOR;
        let strongest = if is_short { PassageBoundary::Section } else { PassageBoundary::Paragraph };
        if boundary <= strongest && tokens <= tokens_max {
            fragments[first].tokens = tokens;
            fragments[first].other_end = last;
            fragments[last].other_end = first;
        }
    }
    meter::release(2 * size_of_val(fragments.as_slice()));
    let firsts = std::iter::successors(fragments.first(), |first| fragments.get(first.other_end + 1));
    firsts.map(|first| first.bytes.start..fragments[first.other_end].bytes.end).collect()
}

/// The caller releases their memory.
fn fragments(text: &str, tokens_max: usize, count: &mut dyn FnMut(&str) -> usize) -> Vec<TextFragment> {
    let mut fragments: Vec<TextFragment> = Vec::new();
    let mut headings = headings(text).map(|(line, _)| line).peekable();
    let mut heading_end = 0;
    let mut previous = 0..0;
    while let Some(word) = next_word(text, previous.end, tokens_max.min(WORD_BYTES_MAX)) {
        meter::charge(100 + 5 * (word.end - previous.end));
        let previous_word = &text[previous.clone()];
        let mut boundary = boundary_after(previous_word, &text[previous.end..word.start]);
        let follows_heading = previous.start < heading_end;
        if let Some(heading) = headings.next_if(|heading| heading.start <= word.start) {
            heading_end = heading.end;
            boundary = boundary.max(PassageBoundary::Section);
        }
        if follows_heading && boundary != PassageBoundary::Page {
            boundary = PassageBoundary::Avoided;
        }
        // A tokenizer can drop white space and unknown words, but the size of a passage must be bounded.
        let counted = text.floor_char_boundary(word.start.saturating_sub(WORD_BYTES_MAX)).max(previous.end);
        let tokens = count(&text[counted..word.end]).max((word.end - counted).div_ceil(WORD_BYTES_MAX / 2))
            + (counted - previous.end).div_ceil(4);
        let continues = boundary <= PassageBoundary::Word
            && !xxh3_64(previous_word.as_bytes()).is_multiple_of(FRAGMENT_WORDS);
        match fragments.last_mut() {
            Some(last) if continues && last.tokens + tokens <= tokens_max / 4 => {
                last.bytes.end = word.end;
                last.tokens += tokens;
            }
            _ => {
                meter::reserve(2 * size_of::<TextFragment>());
                let other_end = fragments.len();
                fragments.push(TextFragment { bytes: word.clone(), boundary, tokens, other_end });
            }
        }
        previous = word;
    }
    fragments
}

fn next_word(text: &str, from: usize, bytes_max: usize) -> Option<Range<usize>> {
    let start = text.len() - text[from..].trim_start().len();
    let mut end = start;
    for character in text[start..].chars().take_while(|character| !character.is_whitespace()) {
        if end > start && end - start + character.len_utf8() > bytes_max {
            break;
        }
        end += character.len_utf8();
        if matches!(character, '。' | '！' | '？' | '，' | '、') {
            break;
        }
    }
    (start < end).then_some(start..end)
}

fn boundary_after(word: &str, space: &str) -> PassageBoundary {
    let last = word.trim_end_matches(['"', '\'', ')', '”', '*']).chars().next_back();
    match (space.bytes().filter(|byte| *byte == b'\n').count(), last) {
        _ if space.contains(PAGE_BREAK) => PassageBoundary::Page,
        (2.., _) => PassageBoundary::Paragraph,
        _ if space.contains(PARAGRAPH_SEPARATOR) => PassageBoundary::Paragraph,
        (_, Some('。' | '！' | '？')) => PassageBoundary::Sentence,
        (0, Some('，' | '、')) => PassageBoundary::Word,
        _ if space.is_empty() => PassageBoundary::Avoided,
        (_, Some('.' | '!' | '?' | '।' | '؟')) => PassageBoundary::Sentence,
        (1, _) => PassageBoundary::Line,
        _ => PassageBoundary::Word,
    }
}

/// Returns the line and the title of each Markdown heading outside of fenced code.
fn headings(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    let mut start = 0;
    let mut open_fence = "";
    memchr::memchr2_iter(b'\n', PAGE_BREAK as u8, text.as_bytes()).chain([text.len()]).filter_map(
        move |end| {
            let bytes = std::mem::replace(&mut start, end + 1)..end;
            meter::charge(20 + bytes.len() / 8);
            let line = text[bytes.clone()].trim_start_matches(' ');
            let sign = line.chars().next().filter(|sign| matches!(sign, '#' | '`' | '~'))?;
            let (signs, rest) = line.split_at(line.len() - line.trim_start_matches(sign).len());
            if sign != '#' && signs.len() >= 3 && signs.starts_with(open_fence) && !rest.contains('`') {
                open_fence = if open_fence.is_empty() { signs } else { "" };
            }
            let is_heading = sign == '#' && signs.len() <= 6 && rest.starts_with([' ', '\t']);
            (is_heading && open_fence.is_empty() && line.len() == bytes.len()).then_some((bytes, rest.trim()))
        },
    )
}

/// A place in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct TextPosition<'a> {
    /// Number of code points before it.
    pub start: u32,
    /// From 1.
    #[default(1)]
    pub line: u32,
    /// From 1; 0 if the document has no form feed.
    pub page: u32,
    /// The title of its section.
    pub heading: &'a str,
}

/// Returns the positions of passages, which ascend and start at characters. The text begins at `origin`.
pub fn locate<'a>(
    text: &'a str,
    origin: TextPosition<'a>,
    passages: impl Iterator<Item = Range<usize>>,
) -> impl Iterator<Item = TextPosition<'a>> {
    let mut position = TextPosition { page: origin.page.max(text.contains(PAGE_BREAK).into()), ..origin };
    let mut headings = headings(text).peekable();
    let mut offset = 0;
    passages.map(move |bytes| {
        let between = &text[std::mem::replace(&mut offset, bytes.start)..bytes.start];
        meter::charge(between.len() / 4);
        position.start = position.start.saturating_add(between.chars().count() as u32);
        for (number, end) in [(&mut position.line, b'\n'), (&mut position.page, PAGE_BREAK as u8)] {
            *number = number.saturating_add(memchr::memchr_iter(end, between.as_bytes()).count() as u32);
        }
        // A passage can start with several headings.
        let mut text_start = bytes.start;
        while let Some((line, title)) = headings.next_if(|(line, _)| {
            line.start < bytes.end
                && text.get(text_start..line.start).is_none_or(|gap| gap.trim_start().is_empty())
        }) {
            text_start = text_start.max(line.end);
            position.heading = title;
        }
        position
    })
}

/// Returns the first line of the function or class that contains an offset of source code, or that follows a
/// comment there. It follows the indentation, so it needs no grammar.
pub fn definition_at(code: &str, offset: usize) -> Option<&str> {
    meter::charge(code.len());
    let is_statement =
        |line: &&str| line.trim_start().starts_with(|sign: char| sign.is_alphabetic() || sign == '_');
    let (before, after) = code.split_at(code[..offset].rfind('\n').map_or(0, |end| end + 1));
    let own = after.lines().find(|line| line.trim_start().starts_with(|sign| !"#/*@-".contains(sign)));
    let mut indent_max = usize::MAX;
    for line in own.into_iter().chain(before.lines().rev().filter(is_statement)) {
        let indent = line.len() - line.trim_start().len();
        // These lines continue a signature, or are labels.
        let continues = !is_statement(&line) && indent == 0 || !line.trim().contains([' ', '(']);
        if indent < indent_max && !continues {
            if is_definition(line.trim()) {
                return Some(line.trim().trim_end_matches(['{', ':', '(', ' ']));
            }
            indent_max = indent;
        }
    }
    None
}

fn is_definition(line: &str) -> bool {
    const KEYWORDS: &str = "class def defmodule defp enum fn fun func function impl interface message mod module \
        object service struct sub trait";
    const STATEMENTS: &str = "assert await case catch do elif else except for foreach from if import let match new \
        raise return switch throw try unless until using when while with yield";
    let is_in = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    let head = line.split(['(', '=', '"', '\'', '.', '#', '/']).next().unwrap_or_default();
    let words = Vec::from_iter(head.split([' ', '<']).filter(|word| !word.is_empty()));
    let is_declared =
        line.strip_prefix("pub(").is_some() || words.iter().take(4).any(|word| is_in(KEYWORDS, word));
    let has_body = line.ends_with('{') || words.len() > 1 && line.ends_with([')', '(', ',']);
    let is_function =
        line[head.len()..].starts_with('(') && has_body && !line.contains("=>") && !line.contains("({");
    let is_assigned =
        line[head.len()..].starts_with('=') && (line.ends_with("=> {") || line.contains("= function"));
    words.first().is_some_and(|first| !is_in(STATEMENTS, first))
        && !line.ends_with([';', '.'])
        && (is_declared || is_function || is_assigned)
}

/// The occurrences of the words of a query in the passages of one text.
///
/// It compares only the beginnings of words. An analysis of the whole text would cost more than the search.
#[derive(Debug, Default)]
pub struct WordCounts {
    passages: usize,
    /// By word and passage.
    counts: Vec<Vec<u8>>,
}

impl WordCounts {
    /// Each element of `query` lists the lowercase stems of one word.
    pub fn new<'a>(passages: impl Iterator<Item = &'a str>, query: &[Vec<&str>]) -> WordCounts {
        let is_ascii = query.iter().flatten().all(|stem| stem.is_ascii());
        let to_lowercase = if is_ascii { str::to_ascii_lowercase } else { str::to_lowercase };
        let texts: Vec<String> =
            passages.inspect(|text| meter::charge(5 * text.len())).map(to_lowercase).collect();
        WordCounts {
            passages: texts.len(),
            counts: query.iter().map(|stems| count_stems(&texts, stems)).collect(),
        }
    }

    /// Returns for each passage the share of the query that it contains: 1 with each word once, and less than
    /// 2 with repetitions. Words count more if few passages of the texts `among` contain them.
    pub fn shares(&self, among: &[WordCounts]) -> Vec<f32> {
        let passages: usize = among.iter().map(|text| text.passages).sum();
        let mut sums = vec![0.0; self.passages];
        let mut total = f32::MIN_POSITIVE;
        for (word, counts) in self.counts.iter().enumerate() {
            meter::charge(50 + passages);
            let all_counts = among.iter().filter_map(|text| text.counts.get(word));
            let absent: usize = all_counts.map(|counts| memchr::memchr_iter(0, counts).count()).sum();
            let weight = ((passages + 1) as f32 / (passages - absent).max(1) as f32).ln();
            for (sum, count) in sums.iter_mut().zip(counts) {
                *sum += weight * REPETITION_WEIGHTS[usize::from(*count)];
            }
            total += weight;
        }
        sums.into_iter().map(|sum| sum / total).collect()
    }
}

fn count_stems(texts: &[String], stems: &[&str]) -> Vec<u8> {
    let mut counts = vec![0; texts.len()];
    for stem in stems {
        // The English stem of `query` is `queri`.
        let stem = stem.strip_suffix('i').filter(|rest| rest.len() > 2).unwrap_or(stem);
        let finder = memchr::memmem::Finder::new(stem);
        for (count, text) in counts.iter_mut().zip(texts.iter().map(String::as_bytes)) {
            meter::charge(50 + text.len() / 4);
            let words = finder
                .find_iter(text)
                .filter(|start| !text[..*start].last().is_some_and(u8::is_ascii_alphabetic));
            *count = (words.take(REPETITION_WEIGHTS.len() - 1).count() as u8).max(*count);
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_words(text: &str, words_max: usize) -> Vec<&str> {
        split(text, words_max, &mut |_| 1).into_iter().map(|bytes| &text[bytes]).collect()
    }

    #[test]
    fn passages_end_at_the_strongest_boundaries() {
        let sections = ["# One\n\na b c. d e\nf g.", "h i j k l m.", "## Two\nn\n```\n# o\n```\n\np", "q"];
        let text = format!("{}\n\n{}\n{}\u{c}{}", sections[0], sections[1], sections[2], sections[3]);
        assert_eq!(by_words(&text, 9), sections);
        let positions = locate(&text, TextPosition::default(), split(&text, 9, &mut |_| 1).into_iter());
        let positions: Vec<_> = positions.map(|at| (at.line, at.page, at.heading)).collect();
        assert_eq!(positions, [(1, 1, "One"), (6, 1, "One"), (7, 1, "Two"), (13, 2, "Two")]);
    }

    #[test]
    fn each_section_is_a_passage_under_its_own_heading() {
        let text = "# FAQ\n\n## Pay?\nYes.\n## Ship?\n\nNo.\n";
        let positions = locate(text, TextPosition::default(), split(text, 256, &mut |_| 1).into_iter());
        assert_eq!(Vec::from_iter(positions.map(|at| (at.line, at.heading))), [(1, "Pay?"), (5, "Ship?")]);
        assert!(by_words(&"# a\nb\n".repeat(3_000), 256).len() < 300);
    }

    #[test]
    fn code_is_cited_under_its_definition() {
        for (code, expected) in [
            ("class A:\n    def f(self):\n# note\n        if a:\n            X(a)\n", Some("def f(self)")),
            ("class A(B):\n    def f(self):\n        pass\n\n    a = X\n", Some("class A(B)")),
            ("def f():\n    pass\n# X\n@cache\ndef g(\n    a,\n):\n", Some("def g")),
            ("def f():\n    pass\nprint(X)\n", None),
            ("impl A {\n    pub fn f(\n        a: u8,\n    ) -> u8 {\n        X\n", Some("pub fn f")),
            ("static int f(int a)\n{\n    while (a) {\n        X(a);\n", Some("static int f(int a)")),
            ("const f = (a) => {\n  a.map((b) => {\n    X;\n", Some("const f = (a) =>")),
            ("func (s *S) F() {\n\treturn X\n", Some("func (s *S) F()")),
        ] {
            assert_eq!(definition_at(code, code.find('X').unwrap()), expected, "{code}");
        }
    }

    #[test]
    fn edit_changes_few_passages_even_without_structure() {
        for separator in [" ", ". ", "\n", "\n\n", "。"] {
            let words: Vec<String> = (0..5_000).map(|n| format!("w{n}")).collect();
            let text = words.join(separator);
            let before = by_words(&text, 100);
            assert!(before.len() < 85, "{separator:?}: {}", before.len());
            for edited in [0, 700, 4_999] {
                let text = text.replacen(&words[edited], &["new"; 30].join(separator), 1);
                let changed = by_words(&text, 100).iter().filter(|text| !before.contains(text)).count();
                assert!(changed <= 4, "{separator:?} at {edited}: {changed}");
            }
        }
    }

    #[test]
    fn rare_words_count_more() {
        let passages = ["A Query on disk", "disks", "redisk"].into_iter();
        let texts = [WordCounts::new(passages, &[vec!["queri"], vec!["disk"]])];
        let shares = texts[0].shares(&texts);
        assert!(shares[0] > 0.99 && (0.1..0.5).contains(&shares[1]) && shares[2] == 0.0, "{shares:?}");
    }

    proptest::proptest! {
        #[test]
        fn passages_fit_and_lose_nothing(text in "([a-c]{1,50}|[.。é#`\n\u{c}\u{a0} ]{1,4}){0,60}", max in 4..80_usize) {
            let passages = split(&text, max, &mut str::len);
            assert!(passages.iter().all(|bytes| (1..=max).contains(&bytes.len())));
            let joined: String = passages.iter().flat_map(|bytes| text[bytes.clone()].split_whitespace()).collect();
            assert_eq!(joined, text.split_whitespace().collect::<String>());
            for (at, bytes) in locate(&text, TextPosition::default(), passages.iter().cloned()).zip(&passages) {
                assert_eq!(at.start as usize, text[..bytes.start].chars().count());
            }
        }
    }
}
