//! Cuts a document into parts, and returns one record for each. `flotilla ingest`, the console and the tools
//! of MCP write to the same collections, so they must agree on the keys and the fields.

mod state;

use std::collections::BTreeSet;

use anyhow::ensure;
use flotilla_model::fulltext::Language;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use xxhash_rust::xxh3::xxh3_64;

pub use self::state::{Fields, FormerParts, PartState, STATE_FIELD, content_hash, update_uploaded};

/// The annotation of a collection that contains [`PART_DELIMITER`].
pub const PART_ANNOTATION: &str = "part_delimiter";
/// Separates the name of a document from the number of a part. A search returns all parts as one hit.
pub const PART_DELIMITER: &str = "#part=";
/// The annotation with the languages in which a search finds the inflections of its words.
pub const LANGUAGES_ANNOTATION: &str = "field:languages:text";
/// Its value: each record has its own language.
pub const LANGUAGES_BY_RECORD: &str = Language::BY_RECORD;
/// The declared fields of a collection of documents, and the names of their types.
pub const FIELDS: [(&str, &str); 4] =
    [("text", "text"), ("title", "text"), ("file", "keyword"), ("language", "keyword")];

/// No content of a file and no option sets these fields.
pub const RESERVED_FIELDS: [&str; 6] = ["file", "title", "text", "origin", "ingest", PREVIEW_FIELD];
/// The field with a picture as a data URL.
pub const PREVIEW_FIELD: &str = "preview";

/// A write embeds a whole part, for which a local model needs about 10 s. The last part can be shorter.
const PART_BYTES_MIN: usize = 50_000;
const PART_BYTES_MAX: usize = 150_000;
/// The key of a part has at most 1,024 bytes.
const NAME_BYTES_MAX: usize = 1_000;
const HEADING_CHARS_MAX: usize = 200;
/// Limits of the fields from a file, which each of its parts repeats.
const CONTENT_FIELDS_MAX: usize = 64;
const CONTENT_FIELD_BYTES_MAX: usize = 2_000;
const PAGE_END: char = '\x0c';

/// The content of a file.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Document {
    /// If it is empty, the records contain the name of the file instead.
    pub title: String,
    /// Contains `#` before headings, blank lines between paragraphs, and a form feed after each page.
    pub text: String,
    /// From the content of the file, such as its author.
    pub fields: Map<String, Value>,
    /// The parts of the file that the text lacks, with the reasons.
    pub warnings: Vec<String>,
    /// The names of the encodings that no part of the file declares.
    pub guessed_encodings: BTreeSet<String>,
}

/// A record in the JSON form of `records/upsert`.
#[derive(Debug, Deserialize, Serialize)]
pub struct DocumentPart {
    /// See [`part_key`].
    pub key: String,
    /// `file`, `title`, `text`, `language` and [`Document::fields`]. With several parts, `origin` is the
    /// position of the text.
    pub payload: Map<String, Value>,
}

impl DocumentPart {
    /// Returns the field `text`.
    pub fn text(&self) -> &str {
        self.payload.get("text").and_then(Value::as_str).unwrap_or_default()
    }
}

/// Returns the key of a part. Numbers start at 1.
pub fn part_key(file: &str, number: usize) -> String {
    if number == 1 { file.to_owned() } else { format!("{file}{PART_DELIMITER}{number}") }
}

/// Checks that keys can contain the name of a document.
pub fn check_name(file: &str) -> anyhow::Result<()> {
    let len = file.len();
    ensure!((1..=NAME_BYTES_MAX).contains(&len), "the name must have 1 to {NAME_BYTES_MAX} bytes, got {len}");
    ensure!(!file.contains(PART_DELIMITER), "the name must not contain `{PART_DELIMITER}`");
    Ok(())
}

impl Document {
    /// Uses the first heading if the title is blank.
    pub fn from_markdown(title: &str, text: String) -> Document {
        let title = Some(title.trim()).filter(|title| !title.is_empty());
        let title = title.or_else(|| lines(&text).find_map(|line| line.heading)).unwrap_or_default();
        Document { title: shorten(title), text, ..Document::default() }
    }

    /// Adds a field, unless it is reserved or empty. Adds a warning if it cannot be stored.
    pub fn set_field(&mut self, name: &str, value: Value) {
        let is_name = !name.is_empty() && !name.contains(|sign: char| sign == '.' || sign.is_control());
        let has_room = self.fields.len() < CONTENT_FIELDS_MAX || name == "type";
        let is_small = name.len() + value.to_string().len() <= CONTENT_FIELD_BYTES_MAX;
        if RESERVED_FIELDS.contains(&name) || value == "" {
            return;
        }
        if is_name && has_room && is_small {
            self.fields.insert(name.to_owned(), value);
        } else {
            let limits = format!("{CONTENT_FIELDS_MAX} fields of {CONTENT_FIELD_BYTES_MAX} bytes");
            let rule = format!("a file can have {limits}, without dots in their names");
            self.warnings.push(format!("the field `{name:.100}` is not stored: {rule}"));
        }
    }

    /// Sets the fields `author` and `date`. Of a time in ISO 8601, only the day remains.
    pub fn set_source(&mut self, author: &str, time: &str) {
        self.set_field("author", author.trim().into());
        let is_day = |day: &&str| day.split('-').map(str::len).eq([4, 2, 2]) && !day.starts_with('0');
        self.set_field("date", time.trim().get(..10).filter(is_day).unwrap_or_default().into());
    }

    /// Returns the records in the order of the text, and none for a blank text.
    pub fn parts(&self, file: &str) -> Vec<DocumentPart> {
        // A picture is found by its name.
        let path = file.rsplit_once('.').map_or(file, |(stem, _)| stem);
        let words = self
            .fields
            .contains_key(PREVIEW_FIELD)
            .then(|| path.replace(|sign: char| !sign.is_alphanumeric(), " "));
        let named = words
            .map(|words| format!("{}\n\n{}", if words.trim().is_empty() { file } else { &words }, self.text));
        let text = named.as_deref().map_or(self.text.as_str(), str::trim);
        let title = if self.title.is_empty() { file.rsplit('/').next().unwrap_or(file) } else { &self.title };
        let mut origin = Origin { line: 1, page: text.contains(PAGE_END).into(), ..Origin::default() };
        let mut remaining_lines = lines(text).peekable();
        let mut parts = Vec::new();
        let mut start = 0;
        let text_end = text.trim_end().len();
        while start < text_end {
            let end = part_end(text, start, remaining_lines.clone());
            let part = &text[start..end];
            let fields = [("file", file), ("title", title), ("text", part)];
            let mut payload = self.fields.clone();
            payload.retain(|name, _| name != PREVIEW_FIELD || parts.is_empty());
            payload.extend(fields.map(|(name, value)| (name.to_owned(), value.into())));
            let language = Language::of_text(part).filter(|_| !self.text.is_empty());
            payload.extend(language.map(|found| ("language".to_owned(), found.name().into())));
            if part.len() < text.len() {
                payload.insert("origin".to_owned(), json!(origin));
                origin.start += part.chars().count();
                origin.page += part.matches(PAGE_END).count();
                origin.line += part.matches('\n').count();
                while let Some(line) = remaining_lines.next_if(|line| line.start <= end) {
                    origin.heading = line.heading.map_or(origin.heading, shorten);
                }
            }
            parts.push(DocumentPart { key: part_key(file, parts.len() + 1), payload });
            start = end;
        }
        parts
    }
}

/// The position of the first character of a part.
#[derive(Default, Serialize)]
struct Origin {
    start: usize,
    line: usize,
    page: usize,
    heading: String,
}

#[derive(Clone)]
struct MarkdownLine<'a> {
    /// The offset in bytes.
    start: usize,
    text: &'a str,
    heading: Option<&'a str>,
    is_code: bool,
    follows_blank: bool,
}

fn lines(text: &str) -> impl Iterator<Item = MarkdownLine<'_>> + Clone {
    let mut start = 0;
    let mut is_code = false;
    let mut follows_blank = false;
    text.split_inclusive('\n').map(move |text| {
        let heading = text.strip_prefix('#').and_then(|rest| rest.trim_start_matches('#').strip_prefix(' '));
        let heading = heading.filter(|_| !is_code).map(str::trim);
        let line = MarkdownLine { start, text, heading, is_code, follows_blank };
        let content = text.trim_start();
        start += text.len();
        is_code ^= content.starts_with("```") || content.starts_with("~~~");
        follows_blank = content.is_empty();
        line
    })
}

/// Selects a cut, preferably before a heading. The hash of the line decides among equal candidates, and not
/// its position. So an edit rarely moves a cut, and the other parts keep their vectors.
fn part_end<'a>(text: &str, start: usize, lines: impl Iterator<Item = MarkdownLine<'a>>) -> usize {
    if text.len() - start <= PART_BYTES_MAX {
        return text.len();
    }
    let first = text.ceil_char_boundary(start + PART_BYTES_MIN);
    let last = text.floor_char_boundary(start + PART_BYTES_MAX);
    let best = lines.skip_while(|line| line.start < first).take_while(|line| line.start <= last).min_by_key(
        |line| (line.is_code, line.heading.is_none(), !line.follows_blank, xxh3_64(line.text.as_bytes())),
    );
    best.map(|line| line.start).or_else(|| Some(first + text[first..last].rfind(' ')?)).unwrap_or(last)
}

fn shorten(heading: &str) -> String {
    heading.chars().take(HEADING_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<String> {
        let parts = Document::from_markdown("", text.to_owned()).parts("a.md");
        parts.iter().map(|part| part.payload["text"].as_str().unwrap().to_owned()).collect()
    }

    fn book() -> String {
        (1..=600).map(|page| format!("# Page {page}\n{}\x0c\n", "wörd ".repeat(200))).collect()
    }

    #[test]
    fn parts_are_bounded_and_contain_the_whole_text() {
        for text in [book(), "€".repeat(110_000), "a b".repeat(110_000)] {
            let parts = texts(&text);
            assert!(parts.len() > 2 && parts.iter().all(|part| part.len() <= PART_BYTES_MAX));
            assert_eq!(parts.concat(), text);
        }
        assert!(texts(" \n").is_empty());
    }

    #[test]
    fn origin_describes_the_first_character() {
        let text = book();
        for part in &Document::from_markdown("", text.clone()).parts("a.md")[1..] {
            let heading = part.payload["text"].as_str().unwrap().lines().next().unwrap();
            let page: usize = heading["# Page ".len()..].parse().unwrap();
            let start = text[..text.find(heading).unwrap()].chars().count();
            let origin = json!({"start": start, "line": 2 * page - 1, "page": page, "heading": heading[2..]});
            assert_eq!(part.payload["origin"], origin);
        }
    }

    #[test]
    fn each_part_has_its_language() {
        for (text, language) in [
            ("Die Häuser der Firma sind am Fluss.", Some("german")),
            ("Les chevaux sont dans le pré.", Some("french")),
            ("Los empleados tienen una semana de vacaciones.", Some("spanish")),
            ("The office is in the old town.", Some("english")),
            ("| Berlin | 20 |", None),
        ] {
            let parts = Document::from_markdown("", text.to_owned()).parts("a.md");
            assert_eq!(parts[0].payload.get("language").and_then(Value::as_str), language, "{text}");
        }
    }

    #[test]
    fn insertion_changes_only_its_part() {
        assert_eq!(texts(&format!("{}\n{}", "new ".repeat(500), book()))[1..], texts(&book())[1..]);
    }
}
