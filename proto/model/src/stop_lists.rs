//! The built-in stop words of 30 languages: the lists of NLTK, in the version that Qdrant uses.
//!
//! Under Qdrant's rules, the stored terms depend on these lists, so they must not change.

use std::collections::HashSet;
use std::sync::OnceLock;

/// The name of each language, and its code in [`stop_words`].
pub const STOP_LANGUAGES: [(&str, &str); 30] = [
    ("arabic", "ar"),
    ("azerbaijani", "az"),
    ("basque", "eu"),
    ("bengali", "bn"),
    ("catalan", "ca"),
    ("chinese", "zh"),
    ("danish", "da"),
    ("dutch", "nl"),
    ("english", "en"),
    ("finnish", "fi"),
    ("french", "fr"),
    ("german", "de"),
    ("greek", "el"),
    ("hebrew", "he"),
    ("hinglish", "hinglish"),
    ("hungarian", "hu"),
    ("indonesian", "id"),
    ("italian", "it"),
    ("japanese", "ja"),
    ("kazakh", "kk"),
    ("nepali", "ne"),
    ("norwegian", "no"),
    ("portuguese", "pt"),
    ("romanian", "ro"),
    ("russian", "ru"),
    ("slovene", "sl"),
    ("spanish", "es"),
    ("swedish", "sv"),
    ("tajik", "tg"),
    ("turkish", "tr"),
];

/// Returns the stop words of a language such as `english`. They are in lower case, and keep their accents and
/// apostrophes.
pub fn stop_list(language: &str) -> Option<&'static HashSet<&'static str>> {
    static LISTS: [OnceLock<HashSet<&str>>; STOP_LANGUAGES.len()] = [const { OnceLock::new() }; _];
    let ((_, code), list) = STOP_LANGUAGES.iter().zip(&LISTS).find(|((name, _), _)| *name == language)?;
    Some(list.get_or_init(|| build_list(code)))
}

fn build_list(code: &str) -> HashSet<&'static str> {
    // The differences between Qdrant's lists and those of the library.
    let (added, removed) = match code {
        "ca" => ("d", ""),
        "en" => (
            "",
            "he'd he'll he's i'd i'll i'm i've it'd it'll she'd she'll they'd they'll they're they've we'd we'll \
             we're we've",
        ),
        "ja" => ("いっ おい おけ かた つい よっ よる る 人 他 共 対し 対する 後 方 達 関する", "なく 彼女"),
        _ => ("", ""),
    };
    let words = stop_words::lookup(code).unwrap_or_default().iter().copied();
    words
        .filter(|word| !removed.split(' ').any(|other| other == *word))
        .chain(added.split_whitespace())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::Language;

    #[test]
    fn each_language_has_a_list() {
        for name in STOP_LANGUAGES.map(|(name, _)| name).into_iter().chain(Language::ALL.map(Language::name))
        {
            assert!(stop_list(name).unwrap().len() > 50, "{name}");
        }
        assert_eq!(stop_list("english").unwrap().len(), 179);
        assert_eq!(stop_list("English"), None);
    }
}
