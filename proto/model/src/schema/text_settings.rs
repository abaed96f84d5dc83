//! The settings of a text field for ranked search. Routers apply them to queries, so a change needs no new
//! index.

use std::fmt::{self, Display};
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::annotations::{AnnotationSubject, LANGUAGES_LABEL};
use super::{CollectionSpec, FieldType};
use crate::Violation;
use crate::checks::{check_max, check_path};
use crate::fulltext::{Analyzer, Language, StopWords, Synonyms, bm25};
use crate::limits::{COLLECTION_LISTS_BYTES_MAX, FIELD_K1_MAX, TEXT_LIST_BYTES_MAX};
use crate::stored::{closed, message};

/// The settings of a text field. An absent part has its default in a description, and keeps its value in a
/// change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TextSettings {
    /// The saturation of repeated words, from 0 to [`FIELD_K1_MAX`].
    pub k1: Option<f64>,
    /// The length normalization, from 0 to 1.
    pub b: Option<f64>,
    /// The words that a search omits from its query.
    pub stop_words: Option<StopWordChoice>,
    /// Synonyms in Solr's format. The default is an empty list.
    pub synonyms: Option<WordList<Synonyms>>,
}
closed!(StopWordChoice, WordList<Synonyms>);
message!(TextSettings { k1 = 1, b = 2, stop_words = 3, synonyms = 4 });

// Valid settings contain no NaN.
impl Eq for TextSettings {}

/// The source of a field's stop words.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StopWordChoice {
    /// See [`StopWords::default_for`].
    Default,
    /// No word is a stop word.
    None,
    /// The built-in list of a language.
    Language(Language),
    /// The user's own list.
    List(WordList<StopWords>),
}

impl StopWordChoice {
    /// Parses `default`, `none` or the name of a language.
    pub fn from_name(name: &str) -> Option<StopWordChoice> {
        match name {
            "default" => Some(StopWordChoice::Default),
            "none" => Some(StopWordChoice::None),
            language => Language::from_name(language).map(StopWordChoice::Language),
        }
    }

    /// Returns `default`, `none`, the name of the language, or `list`.
    pub fn name(&self) -> &'static str {
        match self {
            StopWordChoice::Default => "default",
            StopWordChoice::None => "none",
            StopWordChoice::Language(language) => language.name(),
            StopWordChoice::List(_) => "list",
        }
    }
}

/// The text of a list, which the first search parses to a `T`. Clones share both.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct WordList<T> {
    text: Arc<str>,
    #[serde(skip)]
    cache: Arc<OnceLock<(Analyzer, Arc<T>)>>,
}

impl<T> WordList<T> {
    /// Creates a list. [`CollectionSpec::check`] validates it.
    pub fn new(text: impl Into<Arc<str>>) -> WordList<T> {
        WordList { text: text.into(), cache: Arc::default() }
    }

    /// Returns the list as the user wrote it.
    pub fn text(&self) -> &str {
        &self.text
    }

    fn parsed<E: Display>(
        &self,
        name: &str,
        analyzer: &Analyzer,
        parse: fn(&str, &Analyzer) -> Result<T, E>,
    ) -> Result<Arc<T>, Violation> {
        if let Some((_, parsed)) = self.cache.get().filter(|(cached, _)| cached == analyzer) {
            return Ok(parsed.clone());
        }
        let parsed =
            Arc::new(parse(&self.text, analyzer).map_err(|error| Violation::new(name, error.to_string()))?);
        self.cache.get_or_init(|| (analyzer.clone(), parsed.clone()));
        Ok(parsed)
    }
}

impl<T> PartialEq for WordList<T> {
    fn eq(&self, other: &WordList<T>) -> bool {
        Arc::ptr_eq(&self.text, &other.text) || self.text == other.text
    }
}

impl<T> fmt::Debug for WordList<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, formatter)
    }
}

/// The rules of a text field for a search, with all defaults filled in.
#[derive(Clone, Debug)]
pub struct TextField {
    /// Converts the query to terms.
    pub analyzer: Analyzer,
    /// See [`TextSettings::k1`].
    pub k1: f64,
    /// See [`TextSettings::b`].
    pub b: f64,
    /// The words that a search omits from its query.
    pub stop_words: Arc<StopWords>,
    /// `None`: the field has no synonyms.
    pub synonyms: Option<Arc<Synonyms>>,
    /// In a field without a stemmer, a word also matches its inflections in these languages.
    pub languages: Vec<Language>,
}

impl TextSettings {
    /// Replaces the parts that `change` contains, and removes those that equal their default.
    pub fn changed(self, change: TextSettings) -> TextSettings {
        TextSettings {
            k1: change.k1.or(self.k1).filter(|k1| *k1 != bm25::K1),
            b: change.b.or(self.b).filter(|b| *b != bm25::B),
            stop_words: change
                .stop_words
                .or(self.stop_words)
                .filter(|choice| *choice != StopWordChoice::Default),
            synonyms: change.synonyms.or(self.synonyms).filter(|list| !list.text.is_empty()),
        }
    }

    /// Returns the user's own list of stop words, if the field has one.
    pub fn stop_word_list(&self) -> Option<&str> {
        if let Some(StopWordChoice::List(list)) = &self.stop_words { Some(list.text()) } else { None }
    }

    /// Rejects numbers that are out of range, and lists that are too large.
    pub fn check_limits(&self) -> Result<(), Violation> {
        for (name, value, max) in [("k1", self.k1, FIELD_K1_MAX), ("b", self.b, 1.0)] {
            if let Some(value) = value.filter(|value| !(0.0..=max).contains(value)) {
                return Err(Violation::range(name, 0, max, value));
            }
        }
        check_max("stop_word_list", "bytes", TEXT_LIST_BYTES_MAX, self.stop_word_list().map_or(0, str::len))?;
        check_max(
            "synonyms",
            "bytes",
            TEXT_LIST_BYTES_MAX,
            self.synonyms.as_ref().map_or(0, |list| list.text.len()),
        )
    }

    /// Returns the rules of a field with these settings.
    ///
    /// # Errors
    /// A number is out of range, or a list is too large or malformed.
    pub fn resolve(&self, analyzer: &Analyzer) -> Result<TextField, Violation> {
        self.check_limits()?;
        let k1 = self.k1.unwrap_or(bm25::K1);
        let b = self.b.unwrap_or(bm25::B);
        let stop_words = match &self.stop_words {
            None | Some(StopWordChoice::Default) => Arc::new(StopWords::default_for(analyzer)),
            Some(StopWordChoice::None) => Arc::default(),
            Some(StopWordChoice::Language(language)) => Arc::new(StopWords::of_language(*language, analyzer)),
            Some(StopWordChoice::List(list)) => list.parsed("stop_word_list", analyzer, StopWords::parse)?,
        };
        let synonyms = self.synonyms.as_ref().map(|list| list.parsed("synonyms", analyzer, Synonyms::parse));
        let synonyms = synonyms.transpose()?;
        Ok(TextField { analyzer: analyzer.clone(), k1, b, stop_words, synonyms, languages: Vec::new() })
    }
}

impl CollectionSpec {
    /// Returns the rules of the text field at `path`.
    ///
    /// # Errors
    /// The field is not declared as text. The violation then has an empty location: see
    /// [`Violation::with_prefix`].
    pub fn text_field(&self, path: &str) -> Result<TextField, Violation> {
        let analyzer = self.text_analyzer(path)?;
        let mut field = self.text_settings.get(path).unwrap_or(&TextSettings::default()).resolve(analyzer)?;
        if !analyzer.has_forms()
            && analyzer.qdrant().is_none()
            && let Some(names) = self.annotations.get(&AnnotationSubject::Field(path).key(LANGUAGES_LABEL))
        {
            field.languages = Language::from_names(names).unwrap_or_default();
        }
        Ok(field)
    }

    /// Like [`CollectionSpec::text_field`], but returns only the analyzer and parses no list.
    pub fn text_analyzer(&self, path: &str) -> Result<&Analyzer, Violation> {
        check_path("", path)?;
        let declared = match self.fields.get(path) {
            Some(FieldType::Text(analyzer)) => return Ok(analyzer),
            Some(kind) => format!("declared as {kind}"),
            None => "not declared".to_owned(),
        };
        Err(Violation::new(
            "",
            format!("`{path}` is {declared}; full-text search needs a field declared as text"),
        ))
    }

    /// Returns the size of all lists of stop words and synonyms in a message, in bytes.
    pub fn word_list_bytes(&self) -> usize {
        let lists = self
            .text_settings
            .values()
            .flat_map(|settings| [settings.stop_word_list(), settings.synonyms.as_ref().map(WordList::text)]);
        let mut bytes = lists.flatten().map(str::len).sum();
        for kind in self.fields.values() {
            if let FieldType::Text(Analyzer::Qdrant(rules)) = kind {
                // Each word has a tag and a length.
                bytes += rules.stop_words.iter().map(|word| word.len() + 2).sum::<usize>();
            }
        }
        bytes
    }

    pub(super) fn change_text_settings(
        &mut self,
        path: String,
        change: TextSettings,
    ) -> Result<(), Violation> {
        self.text_analyzer(&path).map_err(|error| error.with_prefix(format!("text_settings[{path}]")))?;
        let old = self.text_settings.remove(&path).unwrap_or_default();
        let settings = old.changed(change);
        if settings != TextSettings::default() {
            self.text_settings.insert(path, settings);
        }
        Ok(())
    }

    pub(super) fn check_text_settings(&self) -> Result<(), Violation> {
        let items = "bytes of stop words and synonyms in the collection";
        check_max("text_settings", items, COLLECTION_LISTS_BYTES_MAX, self.word_list_bytes())?;
        for path in self.text_settings.keys() {
            self.text_field(path).map_err(|error| error.with_prefix(format!("text_settings[{path}]")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::CollectionChange;
    use super::*;

    fn spec() -> CollectionSpec {
        let fields = [("t".to_owned(), FieldType::Text(Analyzer::LEGACY))].into();
        CollectionSpec { name: "c".into(), partitions: 1, fields, ..Default::default() }
    }

    fn change(k1: Option<f64>, synonyms: Option<&str>) -> CollectionChange {
        let settings = TextSettings { k1, synonyms: synonyms.map(WordList::new), ..Default::default() };
        CollectionChange { text_settings: [("t".to_owned(), settings)].into(), ..Default::default() }
    }

    #[test]
    fn change_replaces_only_the_given_parts() {
        let first = spec().changed(change(None, Some("tv, television"))).unwrap();
        let second = first.changed(change(Some(2.0), None)).unwrap();
        let [before, after] = [&first, &second].map(|spec| spec.text_field("t").unwrap());
        assert_eq!([before.k1, after.k1], [bm25::K1, 2.0]);
        assert!(Arc::ptr_eq(&before.synonyms.unwrap(), &after.synonyms.unwrap()), "the list is parsed once");
        assert_eq!(serde_json::from_value::<CollectionSpec>(serde_json::json!(second)).unwrap(), second);
        assert_eq!(second.changed(change(Some(bm25::K1), Some(""))), Ok(spec()));
    }

    #[test]
    fn invalid_settings_name_their_part() {
        for (change, expected) in [
            (change(Some(f64::NAN), None), "text_settings[t].k1: must be 0 to"),
            (change(None, Some("a, b\nc =>")), "text_settings[t].synonyms: line 2"),
            (
                change(None, Some(&" ".repeat(TEXT_LIST_BYTES_MAX + 1))),
                "text_settings[t].synonyms: 524289 bytes",
            ),
            (
                CollectionChange { drop_fields: vec!["t".into()], ..change(None, None) },
                "text_settings[t]: `t` is not",
            ),
        ] {
            let error = spec().changed(change).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn only_dropping_and_adding_upgrades_the_rules_and_the_settings_remain() {
        let old = spec().changed(change(Some(2.0), None)).unwrap();
        let add_fields = [("t".to_owned(), FieldType::TEXT)].into();
        let add = CollectionChange { add_fields, ..Default::default() };
        assert_eq!(old.changed(add.clone()).unwrap(), old);
        let new = old.changed(CollectionChange { drop_fields: vec!["t".into()], ..add }).unwrap();
        assert_eq!(new.fields["t"], FieldType::TEXT);
        assert_eq!(new.text_settings, old.text_settings);
        let dropped = new.changed(CollectionChange { drop_fields: vec!["t".into()], ..Default::default() });
        assert!(dropped.unwrap().text_settings.is_empty());
    }
}
