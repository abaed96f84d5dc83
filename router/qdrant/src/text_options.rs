//! The options that convert a text to terms, in JSON. Text indexes and the model `Qdrant/bm25` share them.

use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_model::fulltext::{QdrantRules, QdrantSplit, STOP_LANGUAGES, stop_list};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::maps::inserted;
use crate::text_or_object::TextOrObject;

#[derive(Debug, Default, Deserialize)]
pub(crate) struct TextOptions {
    tokenizer: Option<QdrantSplit>,
    lowercase: Option<bool>,
    ascii_folding: Option<bool>,
    /// The text is a language.
    stopwords: Option<TextOrObject<StopWordSet>>,
    stemmer: Option<Stemmer>,
    min_token_len: Option<u64>,
    max_token_len: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StopWordSet {
    languages: Option<Vec<String>>,
    custom: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
struct Stemmer {
    r#type: Option<StemmerType>,
    language: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StemmerType {
    Snowball,
    None,
}

impl TextOptions {
    /// Returns the checked rules. `language` selects the stop words and the stemmer, unless the options
    /// contain them.
    pub(crate) fn into_rules(self, language: Option<&str>) -> Result<QdrantRules, Violation> {
        let language = language.map(language_name);
        if let Some(language) = language.as_ref().filter(|language| stop_list(language).is_none()) {
            return Err(Violation::new("language", format!("unsupported language: {language:?}")));
        }
        let mut rules = QdrantRules {
            tokenizer: self.tokenizer.unwrap_or_default(),
            is_case_sensitive: self.lowercase == Some(false),
            folds_to_ascii: self.ascii_folding == Some(true),
            token_chars_min: self.min_token_len.map(|chars| u32::try_from(chars).unwrap_or(u32::MAX)),
            token_chars_max: self.max_token_len.map(|chars| u32::try_from(chars).unwrap_or(u32::MAX)),
            ..QdrantRules::default()
        };
        match self.stopwords {
            None => rules.stop_languages.extend(language.clone()),
            Some(TextOrObject::Text(language)) => rules.stop_languages.extend([language_name(&language)]),
            Some(TextOrObject::Object(set)) => {
                rules.stop_languages =
                    inserted(set.languages.iter().flatten().map(|name| language_name(name)));
                for word in set.custom.unwrap_or_default() {
                    meter::charge(100);
                    rules.stop_words.insert(if rules.is_case_sensitive { word } else { word.to_lowercase() });
                }
            }
        }
        rules.stemmer = match self.stemmer {
            None => language.filter(|language| QdrantRules::has_stemmer(language)),
            Some(Stemmer { r#type: Some(StemmerType::None), .. }) => None,
            Some(Stemmer { language: Some(language), .. }) => Some(language_name(&language)),
            Some(_) => return Err(Violation::new("stemmer", "needs a `language`, or the type `none`")),
        };
        rules.check()?;
        Ok(rules)
    }
}

/// Replaces a code such as `en` by the name of its language.
fn language_name(given: &str) -> String {
    let name = match given {
        "hi-en" => "hinglish",
        "hy" => "armenian",
        "ta" => "tamil",
        // Qdrant does not accept the ISO code of Japanese.
        "jp" => "japanese",
        "ja" => given,
        _ => STOP_LANGUAGES.iter().find(|(_, code)| *code == given).map_or(given, |(name, _)| name),
    };
    name.to_owned()
}

/// Returns the parameters of a text index for the description of its collection.
pub(crate) fn shown_options(rules: &QdrantRules) -> Value {
    let has_custom = !rules.stop_words.is_empty();
    let stopwords = match rules.stop_languages.len() {
        0 | 1 if !has_custom => json!(rules.stop_languages.first()),
        count => json!({
            "languages": (count > 0).then_some(&rules.stop_languages),
            "custom": has_custom.then_some(&rules.stop_words),
        }),
    };
    let mut shown = json!({
        "type": "text",
        "tokenizer": rules.tokenizer,
        "lowercase": rules.is_case_sensitive.then_some(false),
        "ascii_folding": rules.folds_to_ascii.then_some(true),
        "stopwords": stopwords,
        "stemmer": rules.stemmer.as_ref().map(|language| json!({"type": "snowball", "language": language})),
        "min_token_len": rules.token_chars_min,
        "max_token_len": rules.token_chars_max,
        "phrase_matching": rules.has_phrase_matching.then_some(true),
        "scoring": rules.has_scoring.then(|| json!({"type": "bm25"})),
        "nested": rules.nested,
    });
    // Older clients reject members that their version lacks, even with the value null.
    if let Some(members) = shown.as_object_mut() {
        members.retain(|_, value| !value.is_null());
    }
    shown
}
