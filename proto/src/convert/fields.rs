//! Declared fields, and the settings of text fields.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::fulltext::{Analyzer, Language, NativeRules, QdrantRules, QdrantSplit};
use flotilla_model::schema::{FieldType, StopWordChoice, TextSettings, WordList};

use crate::v1;

/// The version of the text rules that follows the legacy rules.
const RULES_VERSION: u32 = 2;

/// The parts of a message that declare fields, by dotted path.
#[derive(Debug, Default)]
pub struct WireFields {
    /// Values of [`v1::FieldType`].
    pub types: BTreeMap<String, i32>,
    /// Values of [`v1::Language`].
    pub languages: BTreeMap<String, i32>,
    /// A text field without an entry has the legacy rules, as in messages and backups of older versions.
    pub analyzers: BTreeMap<String, v1::TextAnalyzer>,
}

/// Converts declared fields. `location` is the name of the types in the request.
///
/// # Errors
/// An unknown type or option, or an option for a field that is not declared as text in the same request.
pub(super) fn fields_from_wire(
    location: &str,
    wire: WireFields,
) -> Result<BTreeMap<String, FieldType>, Violation> {
    let mut fields = BTreeMap::new();
    for (path, kind) in wire.types {
        let kind = field_type_from_wire(location, &path, kind)?;
        fields.insert(path, kind);
    }
    for (path, language) in wire.languages {
        let option = format!("languages[{path}]");
        let language = language_from_wire(language)
            .ok_or_else(|| Violation::new(&option, format!("{language} is not a language")))?;
        let rules = text_rules(&option, location, fields.get(&path))?;
        fields.insert(path, FieldType::text(NativeRules { language, ..rules }));
    }
    for (path, analyzer) in wire.analyzers {
        let option = format!("analyzers[{path}]");
        let rules = text_rules(&option, location, fields.get(&path))?;
        let analyzer = analyzer_from_wire(analyzer, rules).map_err(|error| error.with_prefix(option))?;
        fields.insert(path, FieldType::Text(analyzer));
    }
    Ok(fields)
}

/// Returns the rules of the field to which `option` refers.
fn text_rules(option: &str, location: &str, kind: Option<&FieldType>) -> Result<NativeRules, Violation> {
    let reason = match kind {
        Some(FieldType::Text(Analyzer::Native(rules))) => return Ok(*rules),
        Some(kind) => format!("requires a text field, the field is declared as {kind}"),
        None => format!("requires a field, but {location} does not contain it"),
    };
    Err(Violation::new(option, reason))
}

fn analyzer_from_wire(wire: v1::TextAnalyzer, rules: NativeRules) -> Result<Analyzer, Violation> {
    let rules = NativeRules { splits_identifiers: wire.code, is_legacy: false, ..rules };
    let Some(wire) = wire.qdrant else { return Ok(rules.into()) };
    if rules != NativeRules::default() {
        return Err(Violation::new(
            "qdrant",
            format!("requires the type text, got {}", Analyzer::from(rules)),
        ));
    }
    let Some(tokenizer) = QdrantSplit::from_name(&wire.tokenizer) else {
        return Err(Violation::new("qdrant.tokenizer", format!("`{}` is not a tokenizer", wire.tokenizer)));
    };
    let rules = QdrantRules {
        tokenizer,
        is_case_sensitive: wire.case_sensitive,
        folds_to_ascii: wire.ascii_folding,
        stop_languages: wire.stop_languages.into_iter().collect(),
        stop_words: wire.stop_words.into_iter().collect(),
        stemmer: wire.stemmer,
        token_chars_min: wire.min_token_len,
        token_chars_max: wire.max_token_len,
        has_scoring: wire.scoring,
        has_phrase_matching: wire.phrase_matching,
        nested: wire.nested,
    };
    rules.check().map_err(|error| error.with_prefix("qdrant"))?;
    Ok(rules.into())
}

fn analyzer_to_wire(analyzer: &Analyzer) -> v1::TextAnalyzer {
    let qdrant = analyzer.qdrant().map(|rules| v1::QdrantTextRules {
        tokenizer: rules.tokenizer.name().to_owned(),
        case_sensitive: rules.is_case_sensitive,
        ascii_folding: rules.folds_to_ascii,
        stop_languages: rules.stop_languages.iter().cloned().collect(),
        stop_words: rules.stop_words.iter().cloned().collect(),
        stemmer: rules.stemmer.clone(),
        min_token_len: rules.token_chars_min,
        max_token_len: rules.token_chars_max,
        scoring: rules.has_scoring,
        phrase_matching: rules.has_phrase_matching,
        nested: rules.nested.clone(),
    });
    let code = matches!(analyzer, Analyzer::Native(rules) if rules.splits_identifiers);
    v1::TextAnalyzer { code, version: RULES_VERSION, qdrant }
}

/// Converts declared fields to the parts of a message.
pub fn fields_to_wire(fields: &BTreeMap<String, FieldType>) -> WireFields {
    let mut wire = WireFields::default();
    for (path, kind) in fields {
        wire.types.insert(path.clone(), field_type_to_wire(kind).into());
        let analyzer = kind.analyzer();
        if let Some(language) = analyzer.language() {
            wire.languages.insert(path.clone(), language_to_wire(language).into());
        }
        if !analyzer.is_legacy() {
            wire.analyzers.insert(path.clone(), analyzer_to_wire(&analyzer));
        }
    }
    wire
}

/// Converts the settings of text fields. Does not parse their lists.
pub(super) fn text_settings_from_wire(
    fields: BTreeMap<String, v1::TextSettings>,
) -> Result<BTreeMap<String, TextSettings>, Violation> {
    let mut converted = BTreeMap::new();
    for (path, wire) in fields {
        let location = format!("text_settings[{path}]");
        let stop_words = stop_words_from_wire(&wire)
            .map_err(|reason| Violation::new(format!("{location}.stop_words"), reason))?;
        let settings =
            TextSettings { k1: wire.k1, b: wire.b, stop_words, synonyms: wire.synonyms.map(WordList::new) };
        settings.check_limits().map_err(|error| error.with_prefix(location))?;
        converted.insert(path, settings);
    }
    Ok(converted)
}

fn stop_words_from_wire(wire: &v1::TextSettings) -> Result<Option<StopWordChoice>, String> {
    match (&wire.stop_words, wire.stop_word_list.as_deref()) {
        (Some(_), Some(_)) => Err("cannot be combined with stop_word_list".to_owned()),
        (None, list) => Ok(list.map(|list| StopWordChoice::List(WordList::new(list)))),
        (Some(name), None) => StopWordChoice::from_name(name).map(Some).ok_or_else(|| {
            let languages = Language::ALL.map(Language::name).join(", ");
            format!("must be default, none or one of {languages}, got `{name}`")
        }),
    }
}

pub(super) fn text_settings_to_wire(
    fields: &BTreeMap<String, TextSettings>,
) -> BTreeMap<String, v1::TextSettings> {
    let converted = fields.iter().map(|(path, settings)| {
        let list = settings.stop_word_list();
        let choice = settings.stop_words.as_ref().filter(|_| list.is_none());
        let wire = v1::TextSettings {
            k1: settings.k1,
            b: settings.b,
            stop_words: choice.map(|choice| choice.name().to_owned()),
            stop_word_list: list.map(str::to_owned),
            synonyms: settings.synonyms.as_ref().map(|list| list.text().to_owned()),
        };
        (path.clone(), wire)
    });
    converted.collect()
}

/// Converts a field type without its language. `location` is the name of the fields in the request.
fn field_type_from_wire(location: &str, path: &str, kind: i32) -> Result<FieldType, Violation> {
    match v1::FieldType::try_from(kind) {
        Ok(v1::FieldType::Keyword) => Ok(FieldType::Keyword),
        Ok(v1::FieldType::Integer) => Ok(FieldType::Integer),
        Ok(v1::FieldType::Float) => Ok(FieldType::Float),
        Ok(v1::FieldType::Bool) => Ok(FieldType::Bool),
        Ok(v1::FieldType::Datetime) => Ok(FieldType::Datetime),
        Ok(v1::FieldType::Text) => Ok(FieldType::Text(Analyzer::LEGACY)),
        Ok(v1::FieldType::TextIgnoreAccents) => Ok(FieldType::text(NativeRules {
            ignores_accents: true,
            is_legacy: true,
            ..NativeRules::default()
        })),
        Ok(v1::FieldType::Uuid) => Ok(FieldType::Uuid),
        Ok(v1::FieldType::Geo) => Ok(FieldType::Geo),
        Ok(v1::FieldType::Unspecified) | Err(_) => {
            Err(Violation::new(format!("{location}[{path}]"), format!("{kind} is not a field type")))
        }
    }
}

fn field_type_to_wire(kind: &FieldType) -> v1::FieldType {
    match kind {
        FieldType::Keyword => v1::FieldType::Keyword,
        FieldType::Integer => v1::FieldType::Integer,
        FieldType::Float => v1::FieldType::Float,
        FieldType::Bool => v1::FieldType::Bool,
        FieldType::Datetime => v1::FieldType::Datetime,
        FieldType::Text(Analyzer::Native(rules)) if rules.ignores_accents => v1::FieldType::TextIgnoreAccents,
        FieldType::Text(_) => v1::FieldType::Text,
        FieldType::Uuid => v1::FieldType::Uuid,
        FieldType::Geo => v1::FieldType::Geo,
    }
}

/// Converts a language. `Some(None)` means no language, `None` an invalid value.
fn language_from_wire(language: i32) -> Option<Option<Language>> {
    let language = v1::Language::try_from(language).ok()?;
    if language == v1::Language::Unspecified {
        return Some(None);
    }
    let name = language.as_str_name().strip_prefix("LANGUAGE_")?;
    Language::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name)).map(Some)
}

/// A test checks that each language has a value of this name.
fn language_to_wire(language: Language) -> v1::Language {
    v1::Language::from_str_name(&format!("LANGUAGE_{}", language.name().to_ascii_uppercase()))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::CollectionSpec;

    use super::super::{spec_from_wire, spec_to_wire};
    use super::*;

    #[test]
    fn each_language_survives_conversion() {
        for language in Language::ALL {
            assert_eq!(language_from_wire(language_to_wire(language).into()), Some(Some(language)));
        }
    }

    #[test]
    fn field_types_survive_conversion() {
        let qdrant =
            QdrantRules { stop_words: ["a".to_owned()].into(), has_scoring: true, ..Default::default() };
        let texts = Analyzer::all().chain([qdrant.into()]).map(FieldType::Text);
        let fields =
            FieldType::all().chain(texts).enumerate().map(|(n, kind)| (n.to_string(), kind)).collect();
        let spec = CollectionSpec { name: "c".into(), partitions: 1, fields, ..Default::default() };
        assert_eq!(spec_from_wire(spec_to_wire(&spec)), Ok(spec));

        let of = |kind: v1::FieldType, path: &str, language: i32| {
            let types = [("f".to_owned(), kind.into())].into();
            let languages = [(path.to_owned(), language)].into();
            fields_from_wire("add_fields", WireFields { types, languages, ..Default::default() })
        };
        let english = v1::Language::English.into();
        assert_eq!(
            of(v1::FieldType::Text, "f", english).unwrap()["f"],
            FieldType::text(Language::English).with_legacy_rules(true)
        );
        assert_eq!(of(v1::FieldType::Text, "f", 0).unwrap()["f"], FieldType::Text(Analyzer::LEGACY));
        for (rejected, expected) in [
            (of(v1::FieldType::Text, "f", 99), "languages[f]: 99 is not a language"),
            (
                of(v1::FieldType::Text, "g", english),
                "languages[g]: requires a field, but add_fields does not contain it",
            ),
            (
                of(v1::FieldType::Keyword, "f", english),
                "languages[f]: requires a text field, the field is declared as k",
            ),
            (of(v1::FieldType::Unspecified, "f", english), "add_fields[f]: 0 is not a field type"),
        ] {
            let rejected = rejected.unwrap_err().to_string();
            assert!(rejected.starts_with(expected), "{rejected} is not {expected}");
        }
    }

    #[test]
    fn text_settings_survive_conversion() {
        let list = StopWordChoice::List(WordList::new("a"));
        for choice in
            [StopWordChoice::Default, StopWordChoice::None, StopWordChoice::Language(Language::Greek), list]
        {
            let synonyms = Some(WordList::new("a, b"));
            let settings = TextSettings { k1: Some(0.0), b: None, stop_words: Some(choice), synonyms };
            let fields = BTreeMap::from([("t".to_owned(), settings)]);
            assert_eq!(text_settings_from_wire(text_settings_to_wire(&fields)), Ok(fields));
        }
    }
}
