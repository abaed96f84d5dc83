//! Finds the inflections of a word in a field without a stemmer, such as `employees` for `employee`. So the
//! texts of one field can have different languages, and a further language needs no new index.
//!
//! If a field has all languages, each applies only to the records that name it in [`LANGUAGE_FIELD`]. A set
//! of languages then has a bit for each position in [`Language::ALL`], and [`OTHER_RECORDS`].

use unicode_normalization::UnicodeNormalization as _;

use super::Language;

pub(crate) const LANGUAGE_FIELD: &str = "language";
pub(crate) const OTHER_RECORDS: u32 = 1 << 31;

/// The letters of the articles, conjunctions and prepositions that an Arabic word can have before its stem.
const ARABIC_PREFIX_LETTERS: &str = "الوفبك";
const ARABIC_PREFIX_CHARS_MAX: usize = 4;

/// The words with one stem in one language.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Inflections {
    pub language: Language,
    stem: String,
    /// Their common beginning, without accents. It is never empty.
    start: Vec<char>,
}

impl Inflections {
    /// Returns `None` if the word has another script than the language, or contains a digit.
    pub fn new(form: &str, language: Language) -> Option<Inflections> {
        let script = match language {
            Language::Arabic => '\u{600}'..='\u{6ff}',
            Language::Greek => '\u{370}'..='\u{3ff}',
            Language::Russian => '\u{400}'..='\u{4ff}',
            _ => 'a'..='\u{24f}',
        };
        if form.is_empty() || !form.chars().all(|char| script.contains(&char)) {
            return None;
        }
        let stem = language.stem(form).into_owned();
        let mut start: Vec<char> = stem.chars().map(base_letter).collect();
        // A stemmer can change the last letter, as in `happi`, and in German also `ue` to `u`.
        let mut len = if start.len() > 2 { start.len() - 1 } else { start.len() };
        if language != Language::Arabic {
            len = len.min(start.iter().zip(form.chars()).take_while(|(a, b)| **a == base_letter(*b)).count());
        }
        start.truncate(len.max(1));
        Some(Inflections { language, stem, start })
    }

    /// Returns the set of its language. Other records use one language for each script.
    pub fn language_set(&self) -> u32 {
        let is_default = matches!(
            self.language,
            Language::Arabic | Language::English | Language::Greek | Language::Russian
        );
        (1 << self.language as u32) | if is_default { OTHER_RECORDS } else { 0 }
    }

    pub fn contains(&self, form: &str) -> bool {
        self.failing_len(form).is_none() && self.language.stem(form) == self.stem
    }

    /// Returns the size of a beginning of `form` that no inflection has, if there is one.
    pub fn failing_len(&self, form: &str) -> Option<usize> {
        let prefix_chars_max = if self.language == Language::Arabic { ARABIC_PREFIX_CHARS_MAX } else { 0 };
        let prefix =
            form.chars().take(prefix_chars_max).take_while(|char| ARABIC_PREFIX_LETTERS.contains(*char));
        (0..=prefix.count()).try_fold(0, |len, skipped| {
            let mut pairs = form.char_indices().skip(skipped).zip(&self.start);
            let ((offset, char), _) = pairs.find(|((_, char), letter)| base_letter(*char) != **letter)?;
            Some(len.max(offset + char.len_utf8()))
        })
    }
}

fn base_letter(char: char) -> char {
    if char.is_ascii() { char } else { char.nfd().next().unwrap_or(char) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_inflection_finds_the_others() {
        for (language, words, other) in [
            (Language::English, "employee employees", "employer"),
            (Language::English, "fly flies flying", "flat"),
            (Language::English, "happy happiness", "happen"),
            (Language::German, "apfel äpfel äpfeln", "ampel"),
            (Language::German, "aktuell aktuelle", "akte"),
            (Language::French, "cheval chevaux", "cheveux"),
            (Language::Spanish, "canción canciones", "cancha"),
            (Language::Russian, "сотрудник сотрудниками", "сотня"),
            (Language::Greek, "υπάλληλοσ υπαλλήλων", "υπάρχω"),
            (Language::Arabic, "كتاب الكتاب بالكتاب", "الباب"),
        ] {
            for word in words.split(' ') {
                let inflections = Inflections::new(word, language).unwrap();
                assert!(words.split(' ').all(|form| inflections.contains(form)), "{inflections:?}");
                assert!(!inflections.contains(other), "{other}");
            }
        }
        assert_eq!(Inflections::new("сад", Language::English), None);
    }
}
