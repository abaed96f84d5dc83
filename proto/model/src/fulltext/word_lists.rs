//! The stop words and the synonyms of a text field. A query looks up its words in them, and never reads a
//! whole list.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::take;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use flotilla_meter as meter;

use super::query::word_tokens;
use super::{Analyzer, Language, TermExpansion, stop_list};
use crate::limits::{LIST_ENTRY_WORDS_MAX, TEXT_WORD_BYTES_MAX};

/// NLTK's English list contains these pieces of contractions. Alone, they have a meaning: `vitamin D`,
/// `T cell`, `who won`.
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

    /// Returns the built-in list of the analyzer's language. Without a language there is none. Qdrant's rules
    /// need none, because their tokenizer omits stop words.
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
        let key = (language, analyzer.clone());
        if let Some(list) = LISTS.lock().unwrap_or_else(PoisonError::into_inner).get(&key) {
            return list.clone();
        }
        // The analysis can pause or stop the request, so it runs without the lock.
        let list = StopWords::analyze_built_in(language, analyzer);
        LISTS.lock().unwrap_or_else(PoisonError::into_inner).entry(key).or_insert(list).clone()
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
///
/// The entries form a trie of terms. Its nodes are numbered from [`ROOT`].
#[derive(Clone, Debug, Default)]
pub struct Synonyms {
    /// For a node and a term: the next node.
    terms: BTreeMap<(usize, String), usize>,
    /// The same for the words before stemming. Empty without a stemmer.
    forms: BTreeMap<(usize, String), usize>,
    /// For the last node of an entry: the entries that each of its lines adds.
    lines: HashMap<usize, Vec<Arc<[String]>>>,
}

const ROOT: usize = 0;

impl Drop for Synonyms {
    fn drop(&mut self) {
        free(self.terms.len(), (take(&mut self.terms), take(&mut self.forms), take(&mut self.lines)));
    }
}

impl Drop for StopWords {
    fn drop(&mut self) {
        if let Some(forms) = Arc::get_mut(&mut self.forms) {
            free(forms.len(), take(forms));
        }
    }
}

/// Frees a long list on another thread: 30,000 synonyms take up to 20 ms. The last user of an old placement
/// map drops its lists, and this can be any request on a thread of the runtime.
fn free(words: usize, list: impl Send + 'static) {
    const INLINE_WORDS_MAX: usize = 2_000;
    if words > INLINE_WORDS_MAX {
        let _ = std::thread::Builder::new().spawn(move || drop(list));
    }
}

/// A word of a query, with the other words that it matches.
pub(crate) struct LookupWord<'a> {
    pub term: &'a str,
    pub expansions: Vec<TermExpansion>,
}

/// An entry that some words match only by edits or by a prefix.
pub(crate) struct SimilarEntry {
    /// The number of these words.
    pub len: usize,
    /// The sum of their edits.
    pub edits: u8,
    node: usize,
}

impl Synonyms {
    /// Parses Solr's format. A line is `a, b, c` for equivalent entries, or `a, b => c, d` for one direction.
    /// An entry can have several words. A backslash escapes the next character, and a line that starts with
    /// `#` is a comment.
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
            let mut node = ROOT;
            for form in entry_forms(entry, analyzer)? {
                let unused = self.terms.len() + 1;
                let next = *self.terms.entry((node, analyzer.term_of_form(&form))).or_insert(unused);
                self.forms.extend(analyzer.has_forms().then_some(((node, form), next)));
                node = next;
            }
            self.lines.entry(node).or_default().push(added.clone());
        }
        Ok(())
    }

    /// Finds the longest entry at the start of `terms`. Returns its number of terms and its synonyms, which
    /// can include itself.
    pub(crate) fn longest_match<'a>(
        &self,
        terms: impl Iterator<Item = &'a str>,
    ) -> Option<(usize, impl Iterator<Item = &String>)> {
        let nodes = terms.scan(ROOT, |node, term| {
            *node = self.next(*node, term)?;
            Some(*node)
        });
        let (len, node) = (1..).zip(nodes).filter(|(_, node)| self.lines.contains_key(node)).last()?;
        Some((len, self.added_at(node)))
    }

    /// Finds the entries at the start of `words` that are not written exactly so. An entry can continue after
    /// a prefix.
    pub(crate) fn similar_entries(&self, words: &[LookupWord<'_>]) -> Vec<SimilarEntry> {
        let mut entries = Vec::new();
        let mut exact = Some(ROOT);
        let mut nodes = vec![(ROOT, 0)];
        for (len, word) in (1..).zip(words) {
            exact = exact.and_then(|node| self.next(node, word.term));
            nodes = self.next_nodes(&nodes, word);
            if nodes.is_empty() {
                break;
            }
            let mut ends = nodes.clone();
            let is_prefix = word.expansions.iter().any(TermExpansion::is_prefix);
            while let Some((node, edits)) = ends.pop() {
                meter::charge(100);
                if Some(node) != exact && self.lines.contains_key(&node) {
                    entries.push(SimilarEntry { len, edits, node });
                }
                if is_prefix {
                    let children = self.terms.range((node, String::new())..(node + 1, String::new()));
                    ends.extend(children.map(|(_, child)| (*child, edits)));
                }
            }
        }
        entries
    }

    /// Returns the synonyms of an entry, which can include itself.
    pub(crate) fn of_entry(&self, entry: &SimilarEntry) -> impl Iterator<Item = &String> {
        self.added_at(entry.node)
    }

    fn added_at(&self, node: usize) -> impl Iterator<Item = &String> {
        self.lines.get(&node).into_iter().flatten().flat_map(|entries| entries.iter())
    }

    fn next(&self, node: usize, term: &str) -> Option<usize> {
        meter::charge(100);
        self.terms.get(&(node, term.to_owned())).copied()
    }

    /// Returns the children of `nodes` that a word matches, each once and with the fewest edits since the
    /// root.
    fn next_nodes(&self, nodes: &[(usize, u8)], word: &LookupWord<'_>) -> Vec<(usize, u8)> {
        let mut children = Vec::new();
        for &(node, edits) in nodes {
            children.extend(self.next(node, word.term).map(|child| (child, edits)));
            for expansion in &word.expansions {
                children.extend(
                    self.expand(node, expansion).into_iter().map(|(child, more)| (child, edits + more)),
                );
            }
        }
        children.sort_unstable();
        children.dedup_by_key(|(child, _)| *child);
        children
    }

    /// Returns the children of a node that match, with their edits. Skips all words with a beginning that
    /// cannot match.
    fn expand(&self, node: usize, expansion: &TermExpansion) -> Vec<(usize, u8)> {
        let words = if expansion.matches_forms() { &self.forms } else { &self.terms };
        let mut children = Vec::new();
        let mut from = String::new();
        while let Some(((_, word), child)) = words.range((node, from)..(node + 1, String::new())).next() {
            meter::charge(300 + 20 * word.len());
            children.extend(expansion.edits_to(word).map(|edits| (*child, edits)));
            let skipped = expansion.failing_start(word).map(|start| format!("{start}{}", char::MAX));
            from = skipped.unwrap_or_default().max(format!("{word}\0"));
        }
        children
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
