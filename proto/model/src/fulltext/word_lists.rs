//! The stop words and the synonyms of a text field. Both are hash tables, so the cost of a query does not depend on their size.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use super::query::word_tokens;
use super::{Analyzer, Language, stop_list};
use crate::limits::{LIST_ENTRY_WORDS_MAX, TEXT_WORD_BYTES_MAX};

/// NLTK's English list contains these pieces of contractions. Alone, they have a meaning: `vitamin D`, `T cell`, `who won`.
const ENGLISH_PIECES: [&str; 12] = ["ain", "d", "don", "haven", "m", "ma", "o", "re", "s", "t", "won", "y"];
/// Contractions that the list covers only by their pieces.
const ENGLISH_CONTRACTIONS: [&str; 6] = ["can't", "i'd", "i'm", "they're", "we're", "what's"];

/// The words that a ranked search omits from its query. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopWords {
    /// Spaces separate the forms of an entry such as `don't`.
    forms: Arc<HashSet<String>>,
}

impl StopWords {
    /// Parses words that are separated by commas or white space. `#` at the start of a word begins a comment.
    ///
    /// # Errors
    /// An entry is not a word. The message starts with the number of its line.
    pub fn parse(list: &str, analyzer: &Analyzer) -> Result<StopWords, String> {
        let mut forms = HashSet::new();
        for_each_line(list, |line| {
            let entries = line.split(|char: char| char == ',' || char.is_whitespace());
            for entry in entries.filter(|entry| !entry.is_empty()).take_while(|entry| !entry.starts_with('#'))
            {
                forms.insert(entry_forms(entry, analyzer)?.join(" "));
            }
            Ok(())
        })?;
        Ok(StopWords { forms: Arc::new(forms) })
    }

    /// Returns the built-in list of the analyzer's language. Without a language there is none. Qdrant's rules need none, because
    /// their tokenizer omits stop words.
    pub fn default_for(analyzer: &Analyzer) -> StopWords {
        let language = analyzer.language().filter(|_| analyzer.qdrant().is_none());
        language.map(|language| StopWords::of_language(language, analyzer)).unwrap_or_default()
    }

    /// Returns the built-in list of a language.
    pub fn of_language(language: Language, analyzer: &Analyzer) -> StopWords {
        static LISTS: LazyLock<Mutex<HashMap<(Language, Analyzer), StopWords>>> =
            LazyLock::new(Mutex::default);
        // Only the number of native analyzers is bounded.
        if analyzer.qdrant().is_some() {
            return StopWords::analyze_built_in(language, analyzer);
        }
        let mut lists = LISTS.lock().unwrap_or_else(PoisonError::into_inner);
        lists
            .entry((language, analyzer.clone()))
            .or_insert_with(|| StopWords::analyze_built_in(language, analyzer))
            .clone()
    }

    fn analyze_built_in(language: Language, analyzer: &Analyzer) -> StopWords {
        let mut entries: Vec<&str> = stop_list(language.name()).into_iter().flatten().copied().collect();
        if language == Language::English {
            entries.retain(|entry| !ENGLISH_PIECES.contains(entry));
            entries.extend(ENGLISH_CONTRACTIONS);
        }
        let forms =
            entries.into_iter().filter_map(|entry| Some(entry_forms(entry, analyzer).ok()?.join(" ")));
        StopWords { forms: Arc::new(forms.collect()) }
    }

    /// Whether the list contains this form, or these forms with spaces between them.
    pub fn contains(&self, form: &str) -> bool {
        self.forms.contains(form)
    }
}

/// Words and phrases that a ranked search also finds for the typed ones.
#[derive(Clone, Debug, Default)]
pub struct Synonyms {
    /// For the terms of an entry, each followed by a space: the entries that each of its lines adds. Each start of an entry is a
    /// key too, so that a lookup ends at the first unknown word.
    lines: HashMap<String, Vec<Arc<[String]>>>,
}

impl Synonyms {
    /// Parses Solr's format. A line is `a, b, c` for equivalent entries, or `a, b => c, d` for one direction. An entry can have
    /// several words. A backslash escapes the next character, and a line that starts with `#` is a comment.
    ///
    /// # Errors
    /// A line is malformed. The message starts with its number.
    pub fn parse(list: &str, analyzer: &Analyzer) -> Result<Synonyms, String> {
        let mut synonyms = Synonyms::default();
        for_each_line(list, |line| match split_sides(line)?.as_slice() {
            [entries] if entries.len() == 1 => {
                Err("has only one entry: separate synonyms by commas or by `=>`".to_owned())
            }
            [entries] => synonyms.insert(entries, entries, analyzer),
            [typed, added] => {
                added.iter().try_for_each(|entry| entry_forms(entry, analyzer).map(drop))?;
                synonyms.insert(typed, added, analyzer)
            }
            _ => Err("contains `=>` more than once".to_owned()),
        })?;
        Ok(synonyms)
    }

    fn insert(&mut self, typed: &[String], added: &[String], analyzer: &Analyzer) -> Result<(), String> {
        let added: Arc<[String]> = added.into();
        for entry in typed {
            let mut key = String::new();
            for form in entry_forms(entry, analyzer)? {
                key.extend([&analyzer.term_of_form(&form), " "]);
                self.lines.entry(key.clone()).or_default();
            }
            self.lines.entry(key).or_default().push(added.clone());
        }
        Ok(())
    }

    /// Finds the longest entry at the start of `terms`. Returns its number of terms and its synonyms, which can include itself.
    pub(crate) fn longest_match<'a>(
        &self,
        terms: impl Iterator<Item = &'a str>,
    ) -> Option<(usize, impl Iterator<Item = &String>)> {
        let mut key = String::new();
        let starts = terms.map_while(|term| {
            key.extend([term, " "]);
            self.lines.get(&key)
        });
        let (len, lines) = (1..).zip(starts).filter(|(_, lines)| !lines.is_empty()).last()?;
        Some((len, lines.iter().flat_map(|entries| entries.iter())))
    }
}

/// Skips empty lines and comments, and adds the number of the line to an error.
fn for_each_line(list: &str, mut visit: impl FnMut(&str) -> Result<(), String>) -> Result<(), String> {
    // Some editors start a file with a byte order mark.
    let lines = (1..).zip(list.trim_start_matches('\u{feff}').lines().map(str::trim));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        visit(line).map_err(|reason| format!("line {number}: {reason}"))?;
    }
    Ok(())
}

/// Splits a line at `=>`, and each side at commas.
fn split_sides(line: &str) -> Result<Vec<Vec<String>>, String> {
    let mut sides = Vec::new();
    let mut entries = Vec::new();
    let mut entry = String::new();
    let mut chars = line.chars().peekable();
    while let Some(char) = chars.next() {
        let is_arrow = char == '=' && chars.next_if_eq(&'>').is_some();
        if is_arrow || char == ',' {
            entries.push(std::mem::take(&mut entry).trim().to_owned());
            sides.extend(is_arrow.then(|| std::mem::take(&mut entries)));
        } else if char == '\\' {
            entry.push(chars.next().ok_or("ends with a backslash")?);
        } else {
            entry.push(char);
        }
    }
    entries.push(entry.trim().to_owned());
    sides.push(entries);
    Ok(sides)
}

fn entry_forms(entry: &str, analyzer: &Analyzer) -> Result<Vec<String>, String> {
    if entry.is_empty() {
        return Err("has an empty entry".to_owned());
    }
    if entry.len() > TEXT_WORD_BYTES_MAX {
        return Err(format!("has an entry of {} bytes, the limit is {TEXT_WORD_BYTES_MAX}", entry.len()));
    }
    if entry.contains(|char: char| char.is_control() && char != '\t') {
        return Err(format!("`{}` contains a control character", entry.escape_debug()));
    }
    let tokens = word_tokens(entry, analyzer, false);
    match tokens.len() {
        0 => Err(format!("`{entry}` contains no word")),
        1..=LIST_ENTRY_WORDS_MAX => Ok(tokens.into_iter().map(|token| token.form).collect()),
        count => Err(format!("has an entry of {count} words, the limit is {LIST_ENTRY_WORDS_MAX}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_entry_matches_and_lines_add_up() {
        let list = "\u{feff}# cities\r\nNew York City, nyc\n\nnew => fresh\nnew => a\\,b, c \\=> d\n";
        let synonyms = Synonyms::parse(list, &Analyzer::default()).unwrap();
        for (query, words, expected) in [
            ("new york city hall", 3, &["New York City", "nyc"][..]),
            ("new york", 1, &["fresh", "a,b", "c => d"]),
        ] {
            let (len, entries) = synonyms.longest_match(query.split(' ')).unwrap();
            assert_eq!(len, words);
            assert_eq!(entries.collect::<Vec<_>>(), expected);
        }
        assert!(synonyms.longest_match(["fresh"].into_iter()).is_none());
    }

    #[test]
    fn malformed_lists_are_rejected_with_their_line() {
        let long = "a ".repeat(LIST_ENTRY_WORDS_MAX + 1) + ", b";
        for line in ["a,,b", "a =>", "=> b", "a => b => c", "a, b\\", "a => ?!", "a -> b", "a, b\0", &long] {
            let error = Synonyms::parse(&format!("x, y\n\n{line}"), &Analyzer::default()).unwrap_err();
            assert!(error.starts_with("line 3: "), "{line}: {error}");
        }
        let error = StopWords::parse("a, the # articles ...\na => b", &Analyzer::default()).unwrap_err();
        assert_eq!(error, "line 2: `=>` contains no word");
    }

    #[test]
    fn stop_words_are_compared_by_their_forms() {
        assert!(StopWords::default_for(&Language::German.into()).contains("dass"));
        assert!(!StopWords::default_for(&Analyzer::default()).contains("the"));
        let list = StopWords::parse("Being", &Language::English.into()).unwrap();
        assert!(list.contains("being") && !list.contains("beings"));
    }
}
