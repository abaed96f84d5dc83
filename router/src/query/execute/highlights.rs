//! Highlights: passages of a hit's text with the matching words marked.
//!
//! Words, expansions and phrases are matched as in the search itself ([`flotilla_model::fulltext`]). A
//! passage starts and ends between characters, at white space if possible, and is at most as long as
//! requested, without the marks. Passages are ranked by the number of different query words, then by the
//! number of marked words, then by position. Their marked parts do not overlap. If the marks are HTML tags,
//! the text of the record is escaped, so that the whole passage is safe HTML.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::charged_sort;
use flotilla_model::fulltext::{Pattern, QueryField, Role, TermQuery, Tokenizer, WordSet, phrase_ends};
use flotilla_model::limits::{
    HIGHLIGHT_CHARS_DEFAULT, HIGHLIGHT_CHARS_MAX, HIGHLIGHT_FRAGMENTS_MAX, HIGHLIGHT_MARK_BYTES_MAX,
};
use flotilla_model::record::{Payload, Value, is_on_path, visit_values};
use flotilla_model::schema::check_max;
use flotilla_proto::convert::value_from_wire;
use flotilla_proto::v1;

/// Memory for each matching word of a text.
const MARK_BYTES: usize = size_of::<Mark>() + size_of::<Passage>();

/// The checked highlight options.
#[derive(Clone, Debug)]
pub(crate) struct HighlightOptions {
    fragments: usize,
    length: usize,
    before: String,
    after: String,
    is_html: bool,
}

impl HighlightOptions {
    pub(crate) fn new(request: &v1::Highlight) -> Result<HighlightOptions, Violation> {
        let before = mark_or_default("before", &request.before, "<em>")?;
        let after = mark_or_default("after", &request.after, "</em>")?;
        Ok(HighlightOptions {
            fragments: bounded("fragments", request.fragments, 1, HIGHLIGHT_FRAGMENTS_MAX)?,
            length: bounded("length", request.length, HIGHLIGHT_CHARS_DEFAULT, HIGHLIGHT_CHARS_MAX)?,
            is_html: [&before, &after].iter().any(|mark| mark.contains('<') && mark.contains('>')),
            before,
            after,
        })
    }

    /// Returns the pieces of a text of the record, as a passage contains them.
    fn escaped<'t>(&self, text: Option<&'t str>) -> impl Iterator<Item = &'t str> {
        let entity = |c: char| match c {
            _ if !self.is_html => None,
            '&' => Some("&amp;"),
            '<' => Some("&lt;"),
            '>' => Some("&gt;"),
            '"' => Some("&quot;"),
            _ => None,
        };
        text.unwrap_or_default().split_inclusive(move |c| entity(c).is_some()).flat_map(move |piece| {
            let last = piece.chars().next_back().and_then(entity);
            [&piece[..piece.len() - usize::from(last.is_some())], last.unwrap_or_default()]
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

/// Marks the words of all full-text queries of a request, so that one passage shows the words of all of them.
pub(super) struct Highlighter<'a> {
    fields: Vec<FieldHighlighter<'a>>,
}

/// Marks the words in one field. The marks show words as the text contains them.
struct FieldHighlighter<'a> {
    options: &'a HighlightOptions,
    field: &'a QueryField,
    path: Vec<String>,
    /// For each term and form of the queries, its position in `clause_bits`.
    word_ids: HashMap<(&'a str, bool), usize>,
    /// For each of these words, a bit set of the clauses that it matches alone.
    clause_bits: Vec<u64>,
    phrases: BTreeSet<Phrase>,
    /// The further words of some clauses, each set with its id.
    unscored: Vec<(&'a WordSet, usize)>,
}

/// A pattern of several words.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Phrase {
    /// For the id of each word, a bit set of its positions in the phrase.
    slot_bits: BTreeMap<usize, u64>,
    len: usize,
}

/// A matching word in a text.
struct Mark {
    bytes: Range<usize>,
    chars: Range<usize>,
    position: u32,
    word_id: usize,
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

impl<'a> Highlighter<'a> {
    /// Creates a highlighter for expanded queries.
    pub(super) fn new(options: &'a HighlightOptions, queries: &'a [Arc<TermQuery>]) -> Highlighter<'a> {
        let mut fields: Vec<FieldHighlighter<'a>> = Vec::new();
        // The bits only rank passages, so long queries can repeat them. Phrases use the lowest ones.
        let mut bit = 1_u64 << 63;
        for query in queries {
            for clause in query.clauses.iter().filter(|clause| clause.role != Role::Excluded) {
                for pattern in clause.variants.iter().flat_map(|variant| &variant.patterns) {
                    let field = &query.fields[pattern.field];
                    let position =
                        fields.iter().position(|known| known.field.name == field.name).unwrap_or_else(|| {
                            fields.push(FieldHighlighter::new(options, field));
                            fields.len() - 1
                        });
                    let unscored = clause.unscored.iter().find(|(field, set)| {
                        *field == pattern.field && set.start.len() + 1 == pattern.slots.len()
                    });
                    fields[position].add(pattern, unscored.map(|(_, set)| set), bit);
                }
                bit = bit.rotate_right(1);
            }
        }
        Highlighter { fields }
    }

    /// Returns the field and the text of each passage of a record, best first.
    pub(super) fn passages(
        &self,
        payload: &BTreeMap<String, v1::Value>,
    ) -> impl Iterator<Item = (String, String)> {
        let mut passages = Vec::new();
        for field in &self.fields {
            passages.extend(
                field.passages(payload).into_iter().map(|(different, text)| (different, field.field, text)),
            );
        }
        passages.sort_by_key(|(different, ..)| Reverse(*different));
        passages.into_iter().map(|(_, field, text)| (field.name.clone(), text))
    }
}

impl<'a> FieldHighlighter<'a> {
    fn new(options: &'a HighlightOptions, field: &'a QueryField) -> FieldHighlighter<'a> {
        let path = field.name.split('.').map(str::to_owned).collect();
        FieldHighlighter {
            options,
            field,
            path,
            word_ids: HashMap::new(),
            clause_bits: Vec::new(),
            phrases: BTreeSet::new(),
            unscored: Vec::new(),
        }
    }

    fn add(&mut self, pattern: &'a Pattern, unscored: Option<&'a WordSet>, clause_bit: u64) {
        let mut slot_bits = BTreeMap::new();
        for (position, slot) in pattern.slots.iter().enumerate() {
            for word in slot {
                meter::charge(200);
                let id = *self.word_ids.entry((&word.text, word.is_form)).or_insert(self.clause_bits.len());
                self.clause_bits.resize(self.word_ids.len() + self.unscored.len(), 0);
                *slot_bits.entry(id).or_default() |= 1 << position;
            }
        }
        if let Some(set) = unscored.filter(|set| self.unscored.iter().all(|(known, _)| known != set)) {
            self.unscored.push((set, self.clause_bits.len()));
            slot_bits.insert(self.clause_bits.len(), 1 << set.start.len());
            self.clause_bits.push(0);
        }
        match pattern.slots.len() {
            1 => slot_bits.keys().for_each(|id| self.clause_bits[*id] |= clause_bit),
            len => {
                self.phrases.insert(Phrase { slot_bits, len });
            }
        }
    }

    /// Returns the passages of a record, each with its number of different query words.
    fn passages(&self, payload: &BTreeMap<String, v1::Value>) -> Vec<(u32, String)> {
        let texts = self.texts(payload);
        let marks: Vec<Vec<Mark>> = texts.iter().map(|text| self.marks(text)).collect();
        let mark_count: usize = marks.iter().map(Vec::len).sum();
        let mut candidates: Vec<Passage> = Vec::with_capacity(mark_count);
        for (text, marks) in marks.iter().enumerate() {
            collect_passages(text, marks, self.options.length, &mut candidates);
        }
        // A stable sort: passages with equal rank keep the order of the text.
        charged_sort::stable(&mut candidates, |a, b| {
            (b.different, b.marks.len()).cmp(&(a.different, a.marks.len()))
        });
        let mut chosen: Vec<Passage> = Vec::new();
        for passage in candidates {
            if chosen.len() >= self.options.fragments {
                break;
            }
            meter::charge(2 * chosen.len());
            if !chosen.iter().any(|other| other.overlaps(&passage)) {
                chosen.push(passage);
            }
        }
        let rendered = chosen.into_iter().map(|Passage { text, marks: range, different }| {
            (different, self.render(&texts[text], &marks[text][range]))
        });
        let rendered = rendered.collect();
        meter::release(mark_count * MARK_BYTES);
        rendered
    }

    fn texts(&self, payload: &BTreeMap<String, v1::Value>) -> Vec<String> {
        meter::charge(10 * payload.len());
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

    /// Returns the matching words of a text, and those of whole phrases. The caller releases their memory.
    fn marks(&self, text: &str) -> Vec<Mark> {
        let mut marks = Vec::new();
        Tokenizer::new(&self.field.analyzer).for_each(text, |token| {
            meter::charge(50);
            let term = self.field.analyzer.stem(token.form);
            let listed = [(&*term, false), (token.form, true)].map(|key| self.word_ids.get(&key).copied());
            let unscored = self.unscored.iter().filter(|(set, _)| set.contains(token.form, &term));
            for word_id in listed.into_iter().flatten().chain(unscored.map(|(_, id)| *id)) {
                let bits = self.clause_bits[word_id];
                meter::reserve(MARK_BYTES);
                marks.push(Mark {
                    bytes: token.range.clone(),
                    chars: 0..0,
                    position: token.position,
                    word_id,
                    bits,
                });
            }
        });
        let reserved_count = marks.len();
        self.mark_phrases(&mut marks);
        marks.retain(|mark| mark.bits != 0);
        join_overlapping(&mut marks);
        meter::release((reserved_count - marks.len()) * MARK_BYTES);
        let mut byte = 0;
        let mut char = 0;
        for mark in &mut marks {
            meter::charge(20);
            let start = char + text.get(byte..mark.bytes.start).map_or(0, |between| between.chars().count());
            char = start + text.get(mark.bytes.clone()).map_or(0, |word| word.chars().count());
            byte = mark.bytes.end;
            mark.chars = start..char;
        }
        marks
    }

    /// Sets the bits of the phrases. Only a phrase with all its words in the text needs a pass over the
    /// marks.
    fn mark_phrases(&self, marks: &mut [Mark]) {
        if self.phrases.is_empty() || marks.len() < 2 {
            return;
        }
        meter::charge(self.clause_bits.len() + marks.len());
        let mut is_in_text = vec![false; self.clause_bits.len()];
        marks.iter().for_each(|mark| is_in_text[mark.word_id] = true);
        let mut slot_bits = vec![0; self.clause_bits.len()];
        for phrase in &self.phrases {
            meter::charge(10 * phrase.slot_bits.len());
            let present = phrase.slot_bits.iter().filter(|(id, _)| is_in_text[**id]);
            if present.fold(0_u64, |all, (_, bits)| all | bits).count_ones() as usize == phrase.len {
                phrase.slot_bits.iter().for_each(|(id, bits)| slot_bits[*id] = *bits);
                mark_occurrences(marks, &slot_bits, phrase.len);
                phrase.slot_bits.keys().for_each(|id| slot_bits[*id] = 0);
            }
        }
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
        let text_bytes: usize = self.options.escaped(text.get(start..end)).map(str::len).sum();
        let capacity = text_bytes + marks.len() * (self.options.before.len() + self.options.after.len());
        meter::charge(capacity);
        meter::reserve(capacity);
        let mut output = String::with_capacity(capacity);
        let mut offset = start;
        // Words without a separator, such as the parts of `JavaScript`, share one pair of marks.
        for adjoining in marks.chunk_by(|a, b| a.bytes.end == b.bytes.start) {
            let bytes = adjoining[0].bytes.start..adjoining[adjoining.len() - 1].bytes.end;
            output.extend(self.options.escaped(text.get(offset..bytes.start)));
            offset = bytes.end;
            output.push_str(&self.options.before);
            output.extend(self.options.escaped(text.get(bytes)));
            output.push_str(&self.options.after);
        }
        output.extend(self.options.escaped(text.get(offset..end)));
        output
    }
}

/// Sets bits in the marks that belong to an occurrence of a phrase with `len` words. `slot_bits` contains the
/// positions of each word in the phrase.
fn mark_occurrences(marks: &mut [Mark], slot_bits: &[u64], len: usize) {
    let found: Vec<(u32, u64)> = marks.iter().map(|mark| (mark.position, slot_bits[mark.word_id])).collect();
    let mut starts = phrase_ends(&found, len).map(|end| end - (len as u32 - 1)).peekable();
    let mut last_start = 0;
    // Bit `n` is set if an occurrence starts `n` positions before the last one.
    let mut started = 0_u64;
    for (mark, &(position, bits)) in marks.iter_mut().zip(&found) {
        meter::charge(10);
        while let Some(start) = starts.next_if(|start| *start <= position) {
            started = started.unbounded_shl(start - last_start) | 1;
            last_start = start;
        }
        mark.bits |= bits & started.unbounded_shl(position - last_start);
    }
}

/// Joins marks that overlap: identifiers and their parts, and pairs of characters in scripts without spaces
/// between words.
fn join_overlapping(marks: &mut Vec<Mark>) {
    marks.dedup_by(|mark, last| {
        let overlaps = mark.bytes.start < last.bytes.end;
        if overlaps {
            last.bytes.end = last.bytes.end.max(mark.bytes.end);
            last.bits |= mark.bits;
        }
        overlaps
    });
}

/// Adds one passage per mark: it starts with this mark and contains as many further ones as fit.
fn collect_passages(text: usize, marks: &[Mark], length: usize, passages: &mut Vec<Passage>) {
    let mut end = 0;
    let mut counts = [0_u32; 64];
    let mut different = 0;
    for (start, first) in marks.iter().enumerate() {
        while let Some(next) = marks.get(end) {
            if end > start && next.chars.end - first.chars.start > length {
                break;
            }
            different += count_clauses(&mut counts, next.bits, true);
            end += 1;
        }
        passages.push(Passage { text, marks: start..end, different });
        different -= count_clauses(&mut counts, first.bits, false);
    }
}

/// Counts the clauses in `bits` up or down. Returns the number of clauses that appear or disappear.
fn count_clauses(counts: &mut [u32; 64], mut bits: u64, up: bool) -> u32 {
    meter::charge(30);
    let mut changed = 0;
    while let Some(count) = counts.get_mut(bits.trailing_zeros() as usize) {
        *count = if up { *count + 1 } else { *count - 1 };
        changed += u32::from(*count == u32::from(up));
        bits &= bits - 1;
    }
    changed
}

/// Returns the byte offset at most `chars` characters before `anchor`, moved to the right if it would split a
/// word.
fn expand_left(text: &str, anchor: usize, chars: usize) -> usize {
    let Some(before) = text.get(..anchor) else { return anchor };
    let Some((start, _)) = before.char_indices().rev().take(chars).last() else { return anchor };
    if !before.get(..start).is_some_and(|skipped| skipped.ends_with(|char: char| !char.is_whitespace())) {
        return start;
    }
    let rest = before.get(start..).unwrap_or_default();
    rest.char_indices()
        .find(|(_, char)| char.is_whitespace())
        .map_or(anchor, |(offset, char)| start + offset + char.len_utf8())
}

/// Returns the byte offset at most `chars` characters after `anchor`, moved to the left if it would split a
/// word.
fn expand_right(text: &str, anchor: usize, chars: usize) -> usize {
    let Some(behind) = text.get(anchor..) else { return anchor };
    let Some((end, next)) = behind.char_indices().nth(chars) else { return text.len() };
    if next.is_whitespace() {
        return anchor + end;
    }
    let kept = behind.get(..end).unwrap_or_default();
    anchor + kept.rfind(char::is_whitespace).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use flotilla_model::fulltext::{Analyzer, Clause, FieldTotals, Language, MatchMode, Variant, Word};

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
        let slots = query.split(' ').map(|word| {
            vec![Word { is_form: word.ends_with('-'), ..Word::term(word.trim_end_matches('-')) }]
        });
        let slots: Vec<_> = slots.collect();
        let clauses =
            slots.chunks(if match_mode == MatchMode::Phrase { slots.len() } else { 1 }).map(|slots| {
                let variants = vec![Variant {
                    factor: 1.0,
                    is_substitute: false,
                    patterns: vec![Pattern { field: 0, slots: slots.to_vec() }],
                }];
                Clause { role: Role::Optional, boost: 1.0, names_field: false, variants, unscored: vec![] }
            });
        let field = QueryField {
            name: "t".into(),
            analyzer,
            weight: 1.0,
            k1: 1.0,
            b: 1.0,
            totals: FieldTotals::default(),
        };
        let queries =
            [Arc::new(TermQuery { fields: vec![field], clauses: clauses.collect(), ..Default::default() })];
        let options = HighlightOptions::new(options).unwrap();
        let payload = [("t".to_owned(), flotilla_proto::convert::value_to_wire(&text))].into();
        Highlighter::new(&options, &queries).passages(&payload).map(|(_, passage)| passage).collect()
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
    fn text_beside_tags_is_escaped() {
        let show = |options| marked("disk", MatchMode::Any, &options, "<img alt=\"é\"> disk &amp;".into());
        assert_eq!(show(v1::Highlight::default()), ["&lt;img alt=&quot;é&quot;&gt; <em>disk</em> &amp;amp;"]);
        assert!(
            show(v1::Highlight { before: Some("<b>".into()), ..highlight(1, 80) })[0].starts_with("&lt;")
        );
        assert_eq!(show(highlight(1, 80)), ["<img alt=\"é\"> [disk] &amp;"]);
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
    fn long_repetitive_phrase_takes_linear_work_and_reserves_its_marks() {
        let text = format!("{}b {}", "a ".repeat(63), "a ".repeat(10_000));
        let phrase = ["a"; 64].join(" ");
        let show = || marked(&phrase, MatchMode::Phrase, &highlight(1, 5), text.as_str().into());
        assert_eq!(meter::within(500 * text.len(), show).unwrap(), ["[a] [a] [a]"]);
        let supervisor = |usage: meter::Usage| {
            if usage.memory_bytes > 100_000 {
                meter::stop(());
            }
        };
        assert!(meter::catch::<(), _>(|| meter::supervise(supervisor, show)).is_err());
    }

    #[test]
    fn overlapping_pairs_of_characters_have_one_mark() {
        let text = "昨日、東京都庁に行った。京都ではない。";
        let show = |query: &str, match_mode| marked(query, match_mode, &highlight(1, 80), text.into());
        assert_eq!(show("東京 京都", MatchMode::Any), ["昨日、[東京都]庁に行った。[京都]ではない。"]);
        assert_eq!(show("東京 京都 都", MatchMode::Phrase), ["昨日、[東京都]庁に行った。京都ではない。"]);
    }

    #[test]
    fn adjoining_parts_of_an_identifier_have_one_mark() {
        let code = flotilla_model::schema::FieldType::from_name("text/code").unwrap().analyzer();
        let passages = marked_in(
            code,
            "java script",
            MatchMode::Any,
            &highlight(1, 80),
            "JavaScriptCore, java_script".into(),
        );
        assert_eq!(passages, ["[JavaScript]Core, [java]_[script]"]);
    }

    #[test]
    fn stemmed_match_marks_original_word() {
        let text = "Uploads failed while uploading; the Connection was lost.";
        // The query contains stems, as in a search request.
        let show = |query: &str, match_mode| {
            marked_in(Language::English.into(), query, match_mode, &highlight(1, 80), text.into())
        };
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
