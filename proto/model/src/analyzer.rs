//! Converts words to the terms that text fields compare, in this order:
//!
//! 1. **Normalisation** (NFKC): composed and decomposed characters, full-width letters and ligatures are equal.
//! 2. **Case folding**: `ß` equals `ss`, and a final sigma equals any other. In Turkish, `I` belongs to `ı` and `İ` to `i`.
//! 3. **Accents** are removed, if the field ignores them.
//! 4. **Stemming**, if the field has a language.
//!
//! The result of the first three steps is the *form* of the word. Its beginnings are those of the written word. A stem can differ
//! from them: `certificate` has the stem `certif`, and `happy` has `happi`.
//!
//! Segments store the terms, and all replicas must compute the same ones. Unicode guarantees that normalisation and case folding
//! never change for existing characters.

use caseless::Caseless as _;
use unicode_normalization::char::canonical_combining_class;
use unicode_normalization::{IsNormalized, UnicodeNormalization as _, is_nfkc_quick};

use crate::language::Language;

/// How a text field converts words to terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Analyzer {
    /// The language, which selects the stemmer. `None`: without stemming.
    pub language: Option<Language>,
    /// Whether letters with and without accents are equal.
    pub ignores_accents: bool,
    /// Whether to omit the stemming: see [`Analyzer::unstemmed`].
    pub is_unstemmed: bool,
}

impl From<Language> for Analyzer {
    fn from(language: Language) -> Analyzer {
        Analyzer { language: Some(language), ..Analyzer::default() }
    }
}

impl Analyzer {
    /// Returns the analyzers of all text types, without unstemmed variants.
    pub fn all() -> impl Iterator<Item = Analyzer> {
        [false, true].into_iter().flat_map(move |ignores_accents| {
            let languages = std::iter::once(None).chain(Language::ALL.map(Some));
            languages.map(move |language| Analyzer { language, ignores_accents, is_unstemmed: false })
        })
    }

    /// Returns the analyzer that converts words only to their forms: `self` if the field has no language.
    pub fn unstemmed(self) -> Analyzer {
        match self.language {
            // Turkish also has its own case folding.
            Some(Language::Turkish) => Analyzer { is_unstemmed: true, ..self },
            _ => Analyzer { language: None, ..self },
        }
    }

    /// Writes the term of `word` to `term`, which is cleared first.
    pub fn term_into(self, word: &str, term: &mut String) {
        self.fold_into(word, term);
        self.stem(term);
    }

    /// Returns the term of all words with this form.
    pub fn term_of_form(self, form: &str) -> String {
        let mut term = form.to_owned();
        self.stem(&mut term);
        term
    }

    fn stem(self, form: &mut String) {
        if let Some(language) = self.language.filter(|_| !self.is_unstemmed) {
            language.stem(form);
        }
    }

    /// Writes the form of `word` to `term`.
    fn fold_into(self, word: &str, term: &mut String) {
        term.clear();
        let is_turkish = self.language == Some(Language::Turkish);
        if word.is_ascii() && !is_turkish {
            term.push_str(word);
            term.make_ascii_lowercase();
            return;
        }
        // Most words are normalized already, and checking this is faster than normalizing them again.
        match is_nfkc_quick(word.chars()) {
            IsNormalized::Yes => fold_case(word.chars(), is_turkish, term),
            IsNormalized::No | IsNormalized::Maybe => fold_case(word.nfkc(), is_turkish, term),
        }
        if is_nfkc_quick(term.chars()) != IsNormalized::Yes {
            *term = term.nfkc().collect();
        }
        if self.ignores_accents && !term.is_ascii() {
            let plain: String =
                term.nfd().filter(|char| !is_accent(*char)).flat_map(base_letters).nfc().collect();
            if !plain.is_empty() {
                *term = plain;
            }
        }
    }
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

/// Whether the character is invisible within a word: soft hyphens, joiners, direction marks and variation selectors.
pub(crate) fn is_ignorable(char: char) -> bool {
    matches!(
        char,
        '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{200c}'..='\u{200f}' | '\u{2060}'..='\u{2064}' | '\u{feff}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}'
    )
}

/// Whether the character of a decomposed text is an accent, or a vowel sign of Hebrew or Arabic. The classes of vowel signs that
/// belong to a word in other scripts, such as Devanagari and Thai, and of Japanese voicing marks are not among them.
pub(crate) fn is_accent(char: char) -> bool {
    const ARABIC_ELONGATION: char = '\u{640}';
    char == ARABIC_ELONGATION || matches!(canonical_combining_class(char), 1 | 10..=36 | 200..=240)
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

    fn term(analyzer: Analyzer, word: &str) -> String {
        let mut term = "previous".to_owned();
        analyzer.term_into(word, &mut term);
        term
    }

    #[test]
    fn equivalent_spellings_have_the_same_term() {
        let plain = Analyzer::default();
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
        let turkish = Analyzer::from(Language::Turkish);
        assert_eq!(term(turkish, "IŞIK"), term(turkish, "ışık"));
        assert_eq!(term(turkish, "İZMİR"), term(turkish, "izmir"));
        assert_eq!(term(turkish, "I\u{307}ZMI\u{307}R"), term(turkish, "izmir"));
        assert_ne!(term(turkish, "IŞIK"), term(turkish, "işik"));
    }

    #[test]
    fn ignored_accents_do_not_change_words_of_other_scripts() {
        let unaccented = Analyzer { ignores_accents: true, ..Analyzer::default() };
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
            ("น้ำ", &term(Analyzer::default(), "น้ำ")),
            ("が", "が"),
            ("서울", "서울"),
        ] {
            assert_eq!(term(unaccented, word), expected, "{word}");
        }
        let french = Analyzer { ignores_accents: true, ..Language::French.into() };
        assert_eq!(term(french, "références"), term(french, "REFERENCES"));
    }

    #[test]
    fn unstemmed_words_keep_their_beginnings() {
        let english = Analyzer::from(Language::English);
        let turkish = Analyzer::from(Language::Turkish);
        assert_eq!(
            (term(english, "Certificates"), english.unstemmed()),
            ("certif".into(), Analyzer::default())
        );
        assert_eq!(term(turkish.unstemmed(), "IŞIKLAR"), "ışıklar");
        for analyzer in Analyzer::all() {
            let unstemmed = analyzer.unstemmed();
            assert_eq!(unstemmed.unstemmed(), unstemmed);
            assert_eq!(unstemmed == analyzer, analyzer.language.is_none());
            for word in ["Certificates", "HÄUSER", "références", "IŞIKLAR", "книги", "Ημέρες"]
            {
                let form = term(unstemmed, word);
                assert_eq!(analyzer.term_of_form(&form), term(analyzer, word), "{analyzer:?}: {word}");
            }
        }
    }
}
