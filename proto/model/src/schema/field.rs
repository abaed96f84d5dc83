//! Types of declared fields.
//!
//! - `datetime`: a date, or a date and time, as text, a year, or integer milliseconds since 1970. Compared by
//!   time. See [`super::datetime`].
//! - `uuid`: 32 hexadecimal digits as text, plain or hyphenated (8-4-4-4-12), in braces or after `urn:uuid:`,
//!   in any case. Compared by 16 bytes ([`uuid_of`]) or by the canonical text ([`uuid_text`]).
//! - `geo`: `{"lat": .., "lon": ..}` or `[lon, lat]`. See [`crate::geo`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::datetime::datetime_micros;
use crate::analyzer::{Analyzer, NativeRules};
use crate::language::Language;
use crate::qdrant_rules::QdrantRules;
use crate::record::{FLOAT_INTEGERS_END, Value};
use crate::stored::closed;

/// The type of a declared field. The field contains one value of this type, a list of them, or null.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(from = "StoredType", into = "StoredType")]
#[display(rename_all = "lowercase")]
pub enum FieldType {
    /// Text that is compared as a whole.
    Keyword,
    /// An integer, from -2^63 to 2^64 - 1, or a float such as `3.0` below 2^53 that has no fraction.
    Integer,
    /// A finite float or an integer.
    Float,
    /// A boolean.
    Bool,
    /// A date or a date and time as text, a year, or integer milliseconds since 1970: see
    /// [`datetime_micros`].
    Datetime,
    /// Text for full-text search.
    Text(Analyzer),
    /// A UUID in any notation.
    Uuid,
    /// A point on the earth.
    Geo,
}
closed!(FieldType);

/// A type in logs and files. Stored as the index of the variant: add new ones at the end.
#[derive(Serialize, Deserialize)]
enum StoredType {
    Keyword,
    Integer,
    Float,
    Bool,
    Datetime,
    Text,
    Uuid,
    Geo,
    TextIn(Language),
    TextIgnoringAccents(Option<Language>),
    /// The text types above have the legacy rules.
    NativeText(NativeRules),
    QdrantText(Arc<QdrantRules>),
}

impl From<FieldType> for StoredType {
    fn from(kind: FieldType) -> StoredType {
        match kind {
            FieldType::Keyword => StoredType::Keyword,
            FieldType::Integer => StoredType::Integer,
            FieldType::Float => StoredType::Float,
            FieldType::Bool => StoredType::Bool,
            FieldType::Datetime => StoredType::Datetime,
            FieldType::Uuid => StoredType::Uuid,
            FieldType::Geo => StoredType::Geo,
            FieldType::Text(Analyzer::Qdrant(rules)) => StoredType::QdrantText(rules),
            FieldType::Text(Analyzer::Native(rules)) => match rules.language {
                _ if !rules.is_legacy => StoredType::NativeText(rules),
                language if rules.ignores_accents => StoredType::TextIgnoringAccents(language),
                language => language.map_or(StoredType::Text, StoredType::TextIn),
            },
        }
    }
}

impl From<StoredType> for FieldType {
    fn from(stored: StoredType) -> FieldType {
        let legacy = NativeRules { is_legacy: true, ..NativeRules::PLAIN };
        match stored {
            StoredType::Keyword => FieldType::Keyword,
            StoredType::Integer => FieldType::Integer,
            StoredType::Float => FieldType::Float,
            StoredType::Bool => FieldType::Bool,
            StoredType::Datetime => FieldType::Datetime,
            StoredType::Uuid => FieldType::Uuid,
            StoredType::Geo => FieldType::Geo,
            StoredType::Text => FieldType::text(legacy),
            StoredType::TextIn(language) => {
                FieldType::text(NativeRules { language: Some(language), ..legacy })
            }
            StoredType::TextIgnoringAccents(language) => {
                FieldType::text(NativeRules { language, ignores_accents: true, ..legacy })
            }
            StoredType::NativeText(rules) => FieldType::text(rules),
            StoredType::QdrantText(rules) => FieldType::Text(Analyzer::Qdrant(rules)),
        }
    }
}

impl FieldType {
    /// The type `text`, without a language or options.
    pub const TEXT: FieldType = FieldType::Text(Analyzer::Native(NativeRules::PLAIN));

    /// Returns all types that [`FieldType::from_name`] can return.
    pub fn all() -> impl Iterator<Item = FieldType> {
        use FieldType::{Bool, Datetime, Float, Geo, Integer, Keyword, Text, Uuid};
        let plain = [Keyword, Integer, Float, Bool, Datetime, FieldType::TEXT, Uuid, Geo];
        let others =
            Analyzer::all().filter(|analyzer| !analyzer.is_legacy() && *analyzer != Analyzer::default());
        plain.into_iter().chain(others.map(Text))
    }

    /// Returns the name used in messages, files and the command line. It does not show the version of the
    /// text rules.
    pub fn name(&self) -> String {
        self.to_string()
    }

    /// Returns the type with this name, such as `text:english/code`, or `None` if it does not exist.
    pub fn from_name(name: &str) -> Option<FieldType> {
        let text = NativeRules::from_name(name).map(FieldType::text);
        text.or_else(|| FieldType::all().find(|kind| kind.name() == name))
    }

    /// Returns whether the type supports full-text search.
    pub fn is_text(&self) -> bool {
        matches!(self, FieldType::Text(_))
    }

    /// Returns the text type for an analyzer, for its rules, or for a language.
    pub fn text(analyzer: impl Into<Analyzer>) -> FieldType {
        FieldType::Text(analyzer.into())
    }

    /// Returns the analyzer of a text type, or [`Analyzer::LEGACY`] for other types.
    pub fn analyzer(&self) -> Analyzer {
        match self {
            FieldType::Text(analyzer) => analyzer.clone(),
            _ => Analyzer::LEGACY,
        }
    }

    /// Returns the type with the legacy or the current text rules. A type that exists in only one version
    /// stays as it is.
    pub fn with_legacy_rules(&self, is_legacy: bool) -> FieldType {
        match self {
            FieldType::Text(Analyzer::Native(rules)) if !rules.splits_identifiers => {
                FieldType::text(NativeRules { is_legacy, ..*rules })
            }
            other => other.clone(),
        }
    }

    /// Returns whether the types differ at most in the version of their text rules.
    pub fn is_same_type(&self, other: &FieldType) -> bool {
        self.with_legacy_rules(false) == other.with_legacy_rules(false)
    }

    /// Returns whether a single value is valid for this type. [`crate::geo`] checks points.
    pub(super) fn accepts(&self, value: &Value) -> bool {
        match (self, value) {
            (_, Value::Null) => true,
            (FieldType::Keyword | FieldType::Text(_), Value::Text(_)) => true,
            (FieldType::Integer, Value::Int(_) | Value::Unsigned(_)) => true,
            // Programs such as pandas write integers as floats if other values are missing.
            (FieldType::Integer, Value::Float(float)) => {
                float.fract() == 0.0 && float.abs() < FLOAT_INTEGERS_END as f64
            }
            (FieldType::Float, Value::Int(_) | Value::Unsigned(_) | Value::Float(_)) => true,
            (FieldType::Bool, Value::Bool(_)) => true,
            (FieldType::Datetime, value) => datetime_micros(value).is_some(),
            (FieldType::Uuid, value) => uuid_of(value).is_some(),
            _ => false,
        }
    }

    /// Returns a description of the valid values for error messages, or an empty text if the name of the type
    /// is sufficient.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            FieldType::Datetime => {
                " (RFC 3339 text, 2026-01-31 08:00:00, 2026-01-31, 2026-01, a year, or integer milliseconds)"
            }
            FieldType::Uuid => {
                " (32 hexadecimal digits as text: plain, hyphenated, in braces or behind urn:uuid:)"
            }
            _ => "",
        }
    }
}

/// Parses a UUID in any notation.
pub fn uuid_of(value: &Value) -> Option<Uuid> {
    if let Value::Text(text) = value { crate::record::parse_uuid(text) } else { None }
}

/// Returns the canonical text of a UUID: hyphenated, in lower case. It sorts like the 16 bytes.
pub fn uuid_text(id: Uuid) -> String {
    id.hyphenated().to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(text: &str) -> Option<String> {
        uuid_of(&text.into()).map(uuid_text)
    }

    #[test]
    fn uuid_notations() {
        let canonical = "0191d2a4-7b3c-7def-8abc-0123456789ab";
        for notation in [
            canonical,
            "0191D2A4-7B3C-7DEF-8ABC-0123456789AB",
            "0191d2a47b3c7def8abc0123456789ab",
            "0191D2A47b3c7def8abc0123456789AB",
            "{0191d2a4-7b3c-7def-8abc-0123456789ab}",
            "{0191D2A47B3C7DEF8ABC0123456789AB}",
            "urn:uuid:0191d2a4-7b3c-7def-8abc-0123456789ab",
            "URN:UUID:0191D2A4-7B3C-7DEF-8ABC-0123456789AB",
        ] {
            assert_eq!(of(notation).as_deref(), Some(canonical), "{notation}");
        }
        for invalid in [
            "",
            "0191d2a4",
            "{}",
            "urn:uuid:",
            "0191d2a4-7b3c-7def-8abc-0123456789a",
            "0191d2a4-7b3c-7def-8abc-0123456789abc",
            "0191d2a4-7b3c-7def-8abc-0123456789ag",
            "0191d2a47b3c-7def-8abc-0123456789ab-",
            "01-91d2a4-7b3c-7def-8abc-0123456789ab",
            " 0191d2a4-7b3c-7def-8abc-0123456789ab",
            "{0191d2a4-7b3c-7def-8abc-0123456789ab",
            "{{0191d2a4-7b3c-7def-8abc-0123456789ab}}",
            "urn:uuid:{0191d2a4-7b3c-7def-8abc-0123456789ab}",
            "urn:uuid:urn:uuid:0191d2a4-7b3c-7def-8abc-0123456789ab",
            "ä191d2a47b3c7def8abc0123456789a",
            "日本日本日本日本日本日本",
        ] {
            assert_eq!(of(invalid), None, "{invalid}");
        }
        for value in [Value::Null, 7.into(), true.into(), Value::List(vec![canonical.into()])] {
            assert_eq!(uuid_of(&value), None);
        }
    }

    proptest! {
        #[test]
        fn uuid_texts_sort_like_bytes(a in any::<u128>(), b in any::<u128>()) {
            let a = Uuid::from_u128(a);
            let b = Uuid::from_u128(b);
            prop_assert_eq!(uuid_text(a).cmp(&uuid_text(b)), a.as_bytes().cmp(b.as_bytes()));
            prop_assert_eq!(uuid_of(&uuid_text(a).into()), Some(a));
        }

        #[test]
        fn uuid_parser_never_panics(text in any::<String>()) {
            let _ = uuid_of(&text.into());
        }
    }

    #[test]
    fn field_type_order_and_names_are_stable() {
        let legacy = FieldType::all().map(|kind| kind.with_legacy_rules(true));
        let stored: Vec<Vec<u8>> = legacy
            .filter(|kind| kind.analyzer().is_legacy())
            .map(|kind| postcard::to_vec(&kind).unwrap())
            .collect();
        let plain: Vec<Vec<u8>> = (0..8).map(|index| vec![index]).collect();
        let texts: Vec<Vec<u8>> = (0..Language::ALL.len() as u8).map(|index| vec![8, index]).collect();
        let languages = (0..Language::ALL.len() as u8).map(|index| vec![9, 1, index]);
        let ignoring_accents: Vec<Vec<u8>> = std::iter::once(vec![9, 0]).chain(languages).collect();
        assert_eq!(stored, [plain, texts, ignoring_accents].concat());
        for kind in FieldType::all() {
            assert_eq!(FieldType::from_name(&kind.name()), Some(kind.clone()));
            assert_eq!(kind.is_text(), FieldType::text(kind.analyzer()) == kind);
        }
        assert_eq!(FieldType::from_name("text:english"), Some(FieldType::text(Language::English)));
        let code = FieldType::from_name("text:english/ignore_accents/code").unwrap();
        assert_eq!(postcard::to_vec(&code).unwrap(), [10, 1, 3, 1, 1]);
        for kind in Analyzer::all().chain([QdrantRules::default().into()]).map(FieldType::Text) {
            assert_eq!(serde_json::from_value::<FieldType>(serde_json::json!(kind)).unwrap(), kind);
            assert_eq!(postcard::from_bytes(&postcard::to_vec(&kind).unwrap()), Ok(kind));
        }
        assert_eq!(FieldType::from_name("english"), None);
    }
}
