//! Highlights: passages of a hit's text with the matching words marked.
//!
//! Words, expansions and phrases are matched as in the search itself ([`flotilla_model::fulltext`]). A passage starts and ends
//! between characters, at white space if possible, and is at most as long as requested, without the marks. Passages are ranked
//! by the number of different query words, then by the number of marked words, then by position. Their marked parts do not
//! overlap. The text between the marks is that of the record, without escaping.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;

use flotilla_model::Violation;
use flotilla_model::fulltext::{Analyzer, MatchMode, TextQuery, phrase_ends, words};
use flotilla_model::limits::{
    HIGHLIGHT_CHARS_DEFAULT, HIGHLIGHT_CHARS_MAX, HIGHLIGHT_FRAGMENTS_MAX, HIGHLIGHT_MARK_BYTES_MAX,
};
use flotilla_model::record::{Payload, Value, is_on_path, visit_values};
use flotilla_model::schema::check_max;
use flotilla_proto::convert::value_from_wire;
use flotilla_proto::{shard, v1};

/// The checked highlight options.
#[derive(Clone, Debug)]
pub(super) struct HighlightOptions {
    pub(super) fragments: usize,
    length: usize,
    before: String,
    after: String,
}

impl HighlightOptions {
    pub(super) fn new(request: &v1::Highlight) -> Result<HighlightOptions, Violation> {
        Ok(HighlightOptions {
            fragments: bounded("fragments", request.fragments, 1, HIGHLIGHT_FRAGMENTS_MAX)?,
            length: bounded("length", request.length, HIGHLIGHT_CHARS_DEFAULT, HIGHLIGHT_CHARS_MAX)?,
            before: mark_or_default("before", &request.before, "<em>")?,
            after: mark_or_default("after", &request.after, "</em>")?,
        })
    }
}

fn bounded(name: &str, value: u32, default: u32, max: u32) -> Result<usize, Violation> {
    match value {
        0 => Ok(default as usize),
        value if value <= max => Ok(value as usize),
        value => Err(Violation::range(format!("highlight.{name}"), 1, max, value)),
    }
}

fn mark_or_default(name: &str, text: &Option<String>, default: &str) -> Result<String, Violation> {
    let text = text.clone().unwrap_or_else(|| default.to_owned());
    check_max(&format!("highlight.{name}"), "bytes", HIGHLIGHT_MARK_BYTES_MAX, text.len())?;
    Ok(text)
}

/// Marks the words of one query.
pub(super) struct Highlighter {
    options: HighlightOptions,
    path: Vec<String>,
    /// The analyzer of the field. The marks show words as the text contains them.
    analyzer: Analyzer,
    /// For each matching term, a bit set of its query clauses.
    terms: HashMap<String, u64>,
    /// The same for the matching forms.
    forms: HashMap<String, u64>,
    /// Number of words of the phrase, in a phrase search.
    phrase: Option<usize>,
}

/// A matching word in a text.
struct Mark {
    bytes: Range<usize>,
    chars: Range<usize>,
    position: u32,
    bits: u64,
}

/// The marks of one text that fit into one passage.
struct Passage {
    text: usize,
    marks: Range<usize>,
    different: u32,
}

impl Passage {
    fn overlaps(&self, other: &Passage) -> bool {
        self.text == other.text && self.marks.start < other.marks.end && other.marks.start < self.marks.end
    }
}

impl Highlighter {
    /// Creates a highlighter for `query`, with the weighted terms of the search.
    pub(super) fn new(
        options: &HighlightOptions,
        query: &TextQuery,
        scoring: &shard::TextScoring,
    ) -> Highlighter {
        let (mut terms, mut forms): (HashMap<String, u64>, HashMap<String, u64>) = Default::default();
        for (number, clause) in scoring.clauses.iter().enumerate() {
            let bit = 1_u64.checked_shl(number as u32).unwrap_or(0);
            for (bits, words) in [(&mut terms, &clause.terms), (&mut forms, &clause.forms)] {
                words.iter().for_each(|word| *bits.entry(word.word.clone()).or_default() |= bit);
            }
        }
        let path = query.field.split('.').map(str::to_owned).collect();
        let phrase = (query.match_mode == MatchMode::Phrase).then_some(scoring.clauses.len());
        Highlighter { options: options.clone(), path, analyzer: query.analyzer, terms, forms, phrase }
    }

    /// Returns the passages of a record, or none if it contains no word of the query.
    pub(super) fn passages(&self, payload: &std::collections::BTreeMap<String, v1::Value>) -> Vec<String> {
        let texts = self.texts(payload);
        let marks: Vec<Vec<Mark>> = texts.iter().map(|text| self.marks(text)).collect();
        let mut candidates: Vec<Passage> = Vec::new();
        for (text, marks) in marks.iter().enumerate() {
            collect_passages(text, marks, self.options.length, &mut candidates);
        }
        // A stable sort: passages with equal rank keep the order of the text.
        candidates.sort_by_key(|passage| Reverse((passage.different, passage.marks.len())));
        let mut chosen: Vec<Passage> = Vec::new();
        for passage in candidates {
            if chosen.len() >= self.options.fragments {
                break;
            }
            if !chosen.iter().any(|other| other.overlaps(&passage)) {
                chosen.push(passage);
            }
        }
        chosen
            .into_iter()
            .filter_map(|passage| {
                Some(self.render(texts.get(passage.text)?, marks.get(passage.text)?.get(passage.marks)?))
            })
            .collect()
    }

    fn texts(&self, payload: &std::collections::BTreeMap<String, v1::Value>) -> Vec<String> {
        let mut texts = Vec::new();
        let searched = payload.iter().filter(|(name, _)| is_on_path(name, &self.path));
        let searched: Payload = searched
            .filter_map(|(name, value)| Some((name.clone(), value_from_wire("payload", value.clone()).ok()?)))
            .collect();
        visit_values(&searched, &self.path, &mut |value| {
            if let Value::Text(text) = value {
                texts.push(text.clone());
            }
            false
        });
        texts
    }

    /// Returns the matching words of a text; in a phrase search, only those of whole phrases.
    fn marks(&self, text: &str) -> Vec<Mark> {
        let mut marks = Vec::new();
        let mut byte = 0;
        let mut char = 0;
        let mut buffer = String::new();
        for token in words(text) {
            let bits = self.clauses_of(token.text, &mut buffer);
            if bits == 0 {
                continue;
            }
            char += text.get(byte..token.offset).map_or(0, |between| between.chars().count());
            byte = token.offset;
            let chars = char..char + token.text.chars().count();
            marks.push(Mark { bytes: token.range(), chars, position: token.position, bits });
        }
        join_overlapping(match self.phrase {
            Some(words) => only_phrases(marks, words),
            None => marks,
        })
    }

    /// Returns a bit set of the query clauses that match the word.
    fn clauses_of(&self, word: &str, buffer: &mut String) -> u64 {
        self.analyzer.term_into(word, buffer);
        let bits = self.terms.get(buffer.as_str()).copied().unwrap_or(0);
        if self.forms.is_empty() {
            return bits;
        }
        self.analyzer.unstemmed().term_into(word, buffer);
        bits | self.forms.get(buffer.as_str()).copied().unwrap_or(0)
    }

    /// Returns the passage around these marks. Requires at least one mark.
    fn render(&self, text: &str, marks: &[Mark]) -> String {
        let (Some(first), Some(last)) = (marks.first(), marks.last()) else { return String::new() };
        let remaining = self.options.length.saturating_sub(last.chars.end - first.chars.start);
        // What the end of the text does not need extends the passage to the left.
        let behind = text.get(last.bytes.end..).map_or(0, |behind| behind.chars().take(remaining).count());
        let start = expand_left(text, first.bytes.start, (remaining / 2).max(remaining - behind));
        let used = text.get(start..first.bytes.start).map_or(0, |before| before.chars().count());
        let end = expand_right(text, last.bytes.end, remaining - used.min(remaining));
        let mut output = String::new();
        let mut offset = start;
        for mark in marks {
            output.push_str(text.get(offset..mark.bytes.start).unwrap_or_default());
            output.push_str(&self.options.before);
            output.push_str(text.get(mark.bytes.clone()).unwrap_or_default());
            output.push_str(&self.options.after);
            offset = mark.bytes.end;
        }
        output.push_str(text.get(offset..end).unwrap_or_default());
        output
    }
}

/// Returns the marks that belong to an occurrence of a phrase of `words` words.
fn only_phrases(mut marks: Vec<Mark>, words: usize) -> Vec<Mark> {
    let found: Vec<(u32, u64)> = marks.iter().map(|mark| (mark.position, mark.bits)).collect();
    let ends: Vec<u32> = phrase_ends(&found, words).collect();
    marks.retain(|mark| {
        let following = ends.get(ends.partition_point(|end| *end < mark.position)..).unwrap_or_default();
        // The number of phrase words from this one to the last.
        let distances = following.iter().map(|end| (end - mark.position) as usize);
        distances.take_while(|distance| *distance < words).any(|distance| {
            let word = (words - 1 - distance) as u32;
            mark.bits.checked_shr(word).unwrap_or(0) & 1 == 1
        })
    });
    marks
}

/// Joins marks that overlap: pairs of characters in scripts without spaces between words.
fn join_overlapping(marks: Vec<Mark>) -> Vec<Mark> {
    let mut joined: Vec<Mark> = Vec::with_capacity(marks.len());
    for mark in marks {
        match joined.last_mut().filter(|last| mark.bytes.start < last.bytes.end) {
            Some(last) => {
                last.bytes.end = last.bytes.end.max(mark.bytes.end);
                last.chars.end = last.chars.end.max(mark.chars.end);
                last.bits |= mark.bits;
            }
            None => joined.push(mark),
        }
    }
    joined
}

/// Adds one passage per mark: it starts with this mark and contains as many further ones as fit.
fn collect_passages(text: usize, marks: &[Mark], length: usize, passages: &mut Vec<Passage>) {
    let mut end = 0;
    let mut counts = [0_u32; 64];
    for (start, first) in marks.iter().enumerate() {
        let mut different = count_clauses(&mut counts, 0, true);
        while let Some(next) = marks.get(end) {
            if end > start && next.chars.end - first.chars.start > length {
                break;
            }
            different = count_clauses(&mut counts, next.bits, true);
            end += 1;
        }
        passages.push(Passage { text, marks: start..end, different });
        count_clauses(&mut counts, first.bits, false);
    }
}

/// Counts the clauses in `bits` up or down. Returns the number of clauses that occur afterwards.
fn count_clauses(counts: &mut [u32; 64], bits: u64, up: bool) -> u32 {
    for (bit, count) in counts.iter_mut().enumerate() {
        if bits >> bit & 1 == 1 {
            *count = if up { *count + 1 } else { count.saturating_sub(1) };
        }
    }
    counts.iter().filter(|count| **count > 0).count() as u32
}

/// Returns the byte offset at most `chars` characters before `anchor`, moved to the right if it would split a word.
fn expand_left(text: &str, anchor: usize, chars: usize) -> usize {
    let Some(before) = text.get(..anchor) else { return anchor };
    let start = match before.char_indices().rev().take(chars).last() {
        Some((start, _)) => start,
        None => return anchor,
    };
    if !before.get(..start).is_some_and(|skipped| skipped.ends_with(|char: char| !char.is_whitespace())) {
        return start;
    }
    let rest = before.get(start..).unwrap_or_default();
    rest.char_indices()
        .find(|(_, char)| char.is_whitespace())
        .map_or(anchor, |(offset, char)| start + offset + char.len_utf8())
}

/// Returns the byte offset at most `chars` characters after `anchor`, moved to the left if it would split a word.
fn expand_right(text: &str, anchor: usize, chars: usize) -> usize {
    let Some(behind) = text.get(anchor..) else { return anchor };
    let Some((end, next)) = behind.char_indices().nth(chars) else { return text.len() };
    if next.is_whitespace() {
        return anchor + end;
    }
    let kept = behind.get(..end).unwrap_or_default();
    kept.char_indices()
        .rev()
        .find(|(_, char)| char.is_whitespace())
        .map_or(anchor, |(offset, _)| anchor + offset)
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::{Language, QueryWord, TermExpansion};

    use super::*;

    fn marked(query: &str, match_mode: MatchMode, options: &v1::Highlight, text: Value) -> Vec<String> {
        marked_in(Analyzer::default(), query, match_mode, options, text)
    }

    fn marked_in(
        analyzer: Analyzer,
        query: &str,
        match_mode: MatchMode,
        options: &v1::Highlight,
        text: Value,
    ) -> Vec<String> {
        // A word with a hyphen at the end is a form.
        let clause = |word: &str| {
            let words = |word: &str| vec![shard::TextTerm { word: word.into(), edits: 0 }];
            match word.strip_suffix('-') {
                Some(form) => shard::TextClause { forms: words(form), ..Default::default() },
                None => shard::TextClause { terms: words(word), ..Default::default() },
            }
        };
        let scoring =
            shard::TextScoring { clauses: query.split(' ').map(clause).collect(), mean_length: 1.0 };
        let word = |word| QueryWord { terms: TermExpansion::new(word, false, 0), forms: None };
        let words = query.split(' ').map(word).collect();
        let query = TextQuery { field: "t".into(), analyzer, words, match_mode, has_omitted_words: false };
        let highlighter = Highlighter::new(&HighlightOptions::new(options).unwrap(), &query, &scoring);
        highlighter.passages(&[("t".to_owned(), flotilla_proto::convert::value_to_wire(&text))].into())
    }

    fn highlight(fragments: u32, length: u32) -> v1::Highlight {
        v1::Highlight { fragments, length, before: Some("[".into()), after: Some("]".into()), text: None }
    }

    #[test]
    fn passages_do_not_split_words() {
        let text = "The upload of Größe failed: DISK full on host seven. Later the disk was swapped and the upload went on.";
        let show = |query: &str, options| marked(query, MatchMode::Any, &options, text.into());
        assert_eq!(
            marked("disk full", MatchMode::Any, &v1::Highlight::default(), "the Disk is full".into()),
            ["the <em>Disk</em> is <em>full</em>"]
        );
        assert_eq!(show("disk full", highlight(1, 30)), ["failed: [DISK] [full] on host"]);
        assert_eq!(show("grösse", highlight(1, 5)), ["[Größe]"]);
        assert_eq!(show("grösse", highlight(1, 2)), ["[Größe]"], "words are not split");
        assert_eq!(show("upload disk", highlight(2, 20)).len(), 2);
        assert_eq!(show("nothing", highlight(1, 20)), [""; 0]);
        for length in 1..130 {
            for passage in show("upload disk", highlight(3, length)) {
                let plain = passage.replace(['[', ']'], "");
                assert!(text.contains(&plain), "{plain}");
                assert!(plain.chars().count() <= (length as usize).max(6), "{length}: {plain}");
            }
        }
    }

    #[test]
    fn passages_are_ranked_by_distinct_words() {
        let texts = Value::List(vec!["disk disk disk".into(), 7.into(), "full disk".into()]);
        let both = marked("disk full", MatchMode::Any, &highlight(2, 50), texts.clone());
        assert_eq!(both, ["[full] [disk]", "[disk] [disk] [disk]"]);
        assert_eq!(marked("disk disk", MatchMode::Phrase, &highlight(1, 10), texts), ["[disk] [disk]"]);
    }

    #[test]
    fn phrase_search_marks_only_phrases() {
        let show = |query: &str, text: &str| marked(query, MatchMode::Phrase, &highlight(1, 80), text.into());
        assert_eq!(show("disk full", "full disk, disk full, full"), ["full disk, [disk] [full], full"]);
        assert_eq!(show("a a", "a a a b a"), ["[a] [a] [a] b a"]);
    }

    #[test]
    fn overlapping_pairs_of_characters_have_one_mark() {
        let text = "昨日、東京都庁に行った。京都ではない。";
        let show = |query: &str, match_mode| marked(query, match_mode, &highlight(1, 80), text.into());
        assert_eq!(show("東京 京都", MatchMode::Any), ["昨日、[東京都]庁に行った。[京都]ではない。"]);
        assert_eq!(show("東京 京都 都", MatchMode::Phrase), ["昨日、[東京都]庁に行った。京都ではない。"]);
    }

    #[test]
    fn stemmed_match_marks_original_word() {
        let text = "Uploads failed while uploading; the Connection was lost.";
        let english = Language::English.into();
        // The query contains stems, as in a search request.
        let show =
            |query: &str, match_mode| marked_in(english, query, match_mode, &highlight(1, 80), text.into());
        let expected = ["[Uploads] failed while [uploading]; the [Connection] was lost."];
        assert_eq!(show("upload connect", MatchMode::Any), expected);
        assert_eq!(
            show("upload fail", MatchMode::Phrase),
            ["[Uploads] [failed] while uploading; the Connection was lost."]
        );
        assert_eq!(marked("upload", MatchMode::Any, &highlight(1, 80), text.into()), [""; 0]);
    }

    #[test]
    fn match_by_form_marks_no_other_form() {
        let text = "Certificates expire, and a certification follows the certificate.";
        let show = |query: &str, match_mode| {
            marked_in(Language::English.into(), query, match_mode, &highlight(1, 80), text.into())
        };
        let expected = ["[Certificates] expire, and a certification follows the certificate."];
        assert_eq!(show("certificates-", MatchMode::Any), expected);
        let expected = ["Certificates expire, and a certification [follows] [the] [certificate]."];
        assert_eq!(show("follow the certificate-", MatchMode::Phrase), expected);
    }

    #[test]
    fn invalid_highlight_options_are_rejected() {
        let error_for = |invalid: v1::Highlight| HighlightOptions::new(&invalid).unwrap_err().to_string();
        assert!(error_for(highlight(101, 1)).contains("highlight.fragments: must be 1 to 100, got 101"));
        assert!(error_for(highlight(1, 10_001)).contains("highlight.length: must be 1 to 10000, got 10001"));
        let long = v1::Highlight { before: Some("x".repeat(65)), ..Default::default() };
        assert!(error_for(long).contains("highlight.before: 65 bytes, the limit is 64"));
    }
}
