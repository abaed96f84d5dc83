//! Converts words to the terms that text fields compare, in this order:
//!
//! 1. **Normalisation** (NFKC): composed and decomposed characters, full-width letters and ligatures are
//!    equal.
//! 2. **Case folding**: `ß` equals `ss`, and a final sigma equals any other. In Turkish, `I` belongs to `ı`
//!    and `İ` to `i`.
//! 3. **Accents** are removed, if the field ignores them.
//! 4. **Stemming**, if the field has a language.
//!
//! The result of the first three steps is the *form* of the word. Its beginnings are those of the written
//! word. A stem can differ from them: `certificate` has the stem `certif`, and `happy` has `happi`.
//!
//! Segments store the terms, and all replicas must compute the same ones. Unicode guarantees that
//! normalisation and case folding never change for existing characters. Commands in logs contain the
//! analyzers of their filters, so the rules of an existing analyzer never change either: see
//! [`NativeRules::is_legacy`].

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use caseless::Caseless as _;
use flotilla_meter as meter;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use unicode_normalization::char::canonical_combining_class;
use unicode_normalization::{IsNormalized, UnicodeNormalization as _, is_nfkc_quick};

use crate::language::Language;
use crate::qdrant_rules::QdrantRules;

/// Stretches an Arabic word without changing it.
pub(crate) const TATWEEL: char = '\u{640}';

/// How a text field converts texts to terms.
#[derive(Clone, Debug, PartialEq, Eq, Hash, derive_more::From, SmartDefault)]
pub enum Analyzer {
    /// The rules of Flotilla's own text types.
    #[default]
    #[from]
    Native(NativeRules),
    /// The rules of a text index that was created through the Qdrant API.
    #[from(QdrantRules)]
    Qdrant(Arc<QdrantRules>),
}

/// The options of a text type such as `text:english/code/ignore_accents`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NativeRules {
    /// The language, which selects the stemmer. `None`: without stemming.
    pub language: Option<Language>,
    /// Whether letters with and without accents are equal.
    pub ignores_accents: bool,
    /// Whether an identifier such as `ERR_DISK_FULL`, `camelCase` or `C++` is a word, in addition to its
    /// parts.
    pub splits_identifiers: bool,
    /// Whether the field keeps the rules of version 0.1.0: an apostrophe only separates words, a tatweel is
    /// an accent, and `й` is `и` with an accent. The server sets it when a field is declared. Never combined
    /// with `splits_identifiers`.
    #[serde(skip)]
    pub is_legacy: bool,
}

impl From<Language> for Analyzer {
    fn from(language: Language) -> Analyzer {
        NativeRules { language: Some(language), ..NativeRules::PLAIN }.into()
    }
}

impl fmt::Display for Analyzer {
    /// Writes the name of the text type.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Analyzer::Native(rules) = self else { return formatter.write_str("text/qdrant") };
        let language = rules.language.map(|language| format!(":{}", language.name())).unwrap_or_default();
        let code = if rules.splits_identifiers { "/code" } else { "" };
        let accents = if rules.ignores_accents { "/ignore_accents" } else { "" };
        write!(formatter, "text{language}{code}{accents}")
    }
}

impl Analyzer {
    /// The type `text` of version 0.1.0. Filters also apply it to fields that are not declared as text.
    pub const LEGACY: Analyzer = Analyzer::Native(NativeRules { is_legacy: true, ..NativeRules::PLAIN });

    /// Returns all analyzers with native rules, including the legacy ones.
    pub fn all() -> impl Iterator<Item = Analyzer> {
        let mut all = Vec::new();
        for (splits_identifiers, is_legacy) in [(false, false), (true, false), (false, true)] {
            for ignores_accents in [false, true] {
                for language in std::iter::once(None).chain(Language::ALL.map(Some)) {
                    all.push(NativeRules { language, ignores_accents, splits_identifiers, is_legacy }.into());
                }
            }
        }
        all.into_iter()
    }

    /// Returns the language of native rules.
    pub fn language(&self) -> Option<Language> {
        match self {
            Analyzer::Native(rules) => rules.language,
            Analyzer::Qdrant(_) => None,
        }
    }

    /// See [`NativeRules::is_legacy`].
    pub fn is_legacy(&self) -> bool {
        matches!(self, Analyzer::Native(rules) if rules.is_legacy)
    }

    /// Returns the options of a Qdrant text index, or `None` for native rules.
    pub fn qdrant(&self) -> Option<&QdrantRules> {
        match self {
            Analyzer::Native(_) => None,
            Analyzer::Qdrant(rules) => Some(rules),
        }
    }

    /// Returns whether terms can differ from forms. Qdrant's tokenizer stems by itself, so its forms are
    /// terms.
    pub fn has_forms(&self) -> bool {
        self.language().is_some()
    }

    /// Returns the term of all words with this form.
    pub fn term_of_form(&self, form: &str) -> String {
        self.stem(form).into_owned()
    }

    /// Like [`Analyzer::term_of_form`], but borrows the form if possible.
    pub fn stem<'a>(&self, form: &'a str) -> Cow<'a, str> {
        self.language().map_or(Cow::Borrowed(form), |language| language.stem(form))
    }
}

impl NativeRules {
    pub(crate) const PLAIN: NativeRules =
        NativeRules { language: None, ignores_accents: false, splits_identifiers: false, is_legacy: false };

    /// Parses the name of a text type. The options can have any order.
    pub(crate) fn from_name(name: &str) -> Option<NativeRules> {
        let mut parts = name.split('/');
        let mut rules = NativeRules::PLAIN;
        match parts.next()? {
            "text" => {}
            head => rules.language = Some(Language::from_name(head.strip_prefix("text:")?)?),
        }
        for option in parts {
            match option {
                "code" => rules.splits_identifiers = true,
                "ignore_accents" => rules.ignores_accents = true,
                _ => return None,
            }
        }
        Some(rules)
    }

    /// Writes the form of `word` to `term`, which is cleared first.
    pub(crate) fn fold_into(self, word: &str, term: &mut String) {
        term.clear();
        let is_turkish = self.language == Some(Language::Turkish);
        if word.is_ascii() && !is_turkish {
            term.push_str(word);
            term.make_ascii_lowercase();
            return;
        }
        meter::charge(20 * word.len());
        // Most words are normalized already, and checking this is faster than normalizing them again.
        match is_nfkc_quick(word.chars()) {
            IsNormalized::Yes => fold_case(word.chars(), is_turkish, term),
            IsNormalized::No | IsNormalized::Maybe => fold_case(word.nfkc(), is_turkish, term),
        }
        if !self.is_legacy && term.contains(TATWEEL) {
            term.retain(|char| char != TATWEEL);
        }
        if is_nfkc_quick(term.chars()) != IsNormalized::Yes {
            *term = term.nfkc().collect();
        }
        if self.ignores_accents && !term.is_ascii() {
            let plain = self.without_accents(term);
            if !plain.is_empty() {
                *term = plain;
            }
        }
    }

    fn without_accents(self, form: &str) -> String {
        let mut plain = String::with_capacity(form.len());
        for char in form.chars() {
            if !self.is_legacy && is_cyrillic_letter(char) {
                plain.push(char);
            } else {
                plain.extend(char.nfd().filter(|part| !is_accent(*part)).flat_map(base_letters));
            }
        }
        plain.nfc().collect()
    }
}

/// Whether a folded character is a Cyrillic letter that writers never replace by its base letter, such as
/// `й`, `ї` or `ў`.
fn is_cyrillic_letter(char: char) -> bool {
    matches!(char, '\u{400}'..='\u{52f}') && char.is_alphabetic() && !matches!(char, 'ё' | 'ѐ' | 'ѝ')
}

fn fold_case(chars: impl Iterator<Item = char>, is_turkish: bool, term: &mut String) {
    const DOTTED_I: &str = "i\u{307}";
    let chars = chars.filter(|char| !is_ignorable(*char)).map(|char| match char {
        'I' if is_turkish => 'ı',
        'İ' if is_turkish => 'i',
        char => char,
    });
    term.extend(chars.default_case_fold());
    // Unicode folds `İ` to an `i` with a second dot, which nobody types.
    if term.contains(DOTTED_I) {
        *term = term.replace(DOTTED_I, "i");
    }
}

/// Whether the character is invisible within a word: soft hyphens, joiners, direction marks and variation
/// selectors.
pub(crate) fn is_ignorable(char: char) -> bool {
    matches!(
        char,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{200c}'..='\u{200f}' | '\u{2060}'..='\u{2064}' | '\u{feff}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}'
    )
}

/// Whether the character of a decomposed text is an accent, or a vowel sign of Hebrew or Arabic. The classes
/// of vowel signs that belong to a word in other scripts, such as Devanagari and Thai, and of Japanese
/// voicing marks are not among them.
pub(crate) fn is_accent(char: char) -> bool {
    char == TATWEEL || matches!(canonical_combining_class(char), 1 | 10..=36 | 200..=240)
}

/// Replaces letters with a stroke and double letters, which Unicode does not decompose.
fn base_letters(char: char) -> impl Iterator<Item = char> {
    let (first, second) = match char {
        'ø' => ('o', None),
        'ł' => ('l', None),
        'đ' => ('d', None),
        'ħ' => ('h', None),
        'ŧ' => ('t', None),
        'ı' => ('i', None),
        'æ' => ('a', Some('e')),
        'œ' => ('o', Some('e')),
        char => (char, None),
    };
    std::iter::once(first).chain(second)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(rules: NativeRules, word: &str) -> String {
        let mut term = "previous".to_owned();
        rules.fold_into(word, &mut term);
        Analyzer::from(rules).term_of_form(&term)
    }

    #[test]
    fn equivalent_spellings_have_the_same_term() {
        let plain = NativeRules::PLAIN;
        for (word, expected) in [
            ("RÉSUMÉ", "résumé"),
            ("re\u{301}sume\u{301}", "résumé"),
            ("Größe", "grösse"),
            ("GRÖSSE", "grösse"),
            ("ΟΔΌΣ", "οδόσ"),
            ("οδός", "οδόσ"),
            ("Ｆｌｏｔｉｌｌａ", "flotilla"),
            ("oﬃce", "office"),
            ("Donau\u{ad}dampfer", "donaudampfer"),
            ("می\u{200c}خواهم", "میخواهم"),
            ("ｶﾞ", "ガ"),
            ("\u{1112}\u{1161}\u{11ab}", "한"),
        ] {
            assert_eq!(term(plain, word), expected, "{word}");
            assert_eq!(term(plain, expected), expected, "{expected}");
        }
        assert_ne!(term(plain, "résumé"), term(plain, "resume"));
        assert_eq!(term(plain, "İstanbul"), "istanbul");
        let turkish = NativeRules::from_name("text:turkish").unwrap();
        assert_eq!(term(turkish, "IŞIK"), term(turkish, "ışık"));
        assert_eq!(term(turkish, "İZMİR"), term(turkish, "izmir"));
        assert_eq!(term(turkish, "I\u{307}ZMI\u{307}R"), term(turkish, "izmir"));
        assert_ne!(term(turkish, "IŞIK"), term(turkish, "işik"));
    }

    #[test]
    fn ignored_accents_do_not_change_words_of_other_scripts() {
        let unaccented = NativeRules::from_name("text/ignore_accents").unwrap();
        for (word, expected) in [
            ("Résumé", "resume"),
            ("re\u{301}sume\u{301}", "resume"),
            ("Łódź", "lodz"),
            ("Đặng", "dang"),
            ("Smørrebrød", "smorrebrod"),
            ("Æsop", "aesop"),
            ("άνθρωπος", "ανθρωποσ"),
            ("ёлка", "елка"),
            ("كِتَابٌ", "كتاب"),
            ("שָׁלוֹם", "שלום"),
            ("हिन्दी", "हिन्दी"),
            ("น้ำ", &term(NativeRules::PLAIN, "น้ำ")),
            ("が", "が"),
            ("서울", "서울"),
        ] {
            assert_eq!(term(unaccented, word), expected, "{word}");
        }
        let french = NativeRules::from_name("text:french/ignore_accents").unwrap();
        assert_eq!(term(french, "références"), term(french, "REFERENCES"));
    }

    #[test]
    fn only_legacy_rules_merge_cyrillic_letters_and_keep_tatweels() {
        let unaccented = NativeRules { ignores_accents: true, ..NativeRules::PLAIN };
        for (rules, word, current, legacy) in [
            (unaccented, "МОЙ", "мой", "мои"),
            (unaccented, "мо\u{301}и\u{306}", "мой", "мои"),
            (unaccented, "їўѓќёѝ", "їўѓќеи", "іугкеи"),
            (NativeRules::PLAIN, "كت\u{640}اب", "كتاب", "كت\u{640}اب"),
        ] {
            assert_eq!(term(rules, word), current);
            assert_eq!(term(NativeRules { is_legacy: true, ..rules }, word), legacy);
        }
    }
}
