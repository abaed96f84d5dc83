use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn terms(text: &str, analyzer: &Analyzer) -> Vec<(u32, String)> {
    let mut terms = Vec::new();
    Tokenizer::new(analyzer)
        .for_each(text, |token| terms.push((token.position, analyzer.term_of_form(token.form))));
    terms
}

fn words_of(text: &str) -> Vec<(u32, String)> {
    let words = terms(text, &Analyzer::default());
    assert_eq!(words, terms(text, &Analyzer::LEGACY));
    words
}

fn analyzer(name: &str) -> Analyzer {
    NativeRules::from_name(name).unwrap().into()
}

/// Returns each form after its position.
fn forms(text: &str, analyzer: &Analyzer) -> String {
    let mut forms = Vec::new();
    Tokenizer::new(analyzer).for_each(text, |token| forms.push(format!("{}:{}", token.position, token.form)));
    forms.join(" ")
}

#[test]
fn possessives_suffixes_and_elisions_are_omitted() {
    for (name, text, expected) in [
        ("text", "patient's CAFÉ’S dogs' U.S.'s", "0:patient 1:café 2:dogs 3:u 4:s"),
        ("text:english", "key 's' O'Shea l'eau", "0:key 1:s 2:o 3:shea 4:l 5:eau"),
        ("text:french", "L’été d'aujourd'hui l'", "0:été 1:aujourd 2:hui 3:l"),
        ("text:italian", "dell'arte", "0:arte"),
        ("text:turkish", "IĞDIR'da 3'te O'Brien", "0:ığdır 1:3 2:o 3:brien"),
        ("text", "a \u{640}\u{640} b", "0:a 1:b"),
    ] {
        assert_eq!(forms(text, &analyzer(name)), expected);
    }
    assert_eq!(forms("patient's bed", &Analyzer::LEGACY), "0:patient 1:s 2:bed");
}

#[test]
fn identifiers_have_a_whole_and_parts() {
    for (text, expected) in [
        ("ERR_DISK_FULL x", "0:err_disk_full 0:err 1:disk 2:full 3:x"),
        ("camelCase's XMLParser2Go", "0:camelcase 0:camel 1:case 2:xmlparser2go 2:xml 3:parser2 4:go"),
        ("C++17, C# C", "0:c++ 0:c 1:17 2:c# 2:c 3:c"),
        ("__init__ URLs I2C page#top", "0:init 1:urls 2:i2c 3:page 4:top"),
        ("größeÄndern用C#写", "0:grösseändern 0:grösse 1:ändern 2:用 3:c# 3:c 4:写"),
    ] {
        assert_eq!(forms(text, &analyzer("text/code")), expected);
    }
    let code = analyzer("text/code");
    for (match_mode, expected) in [(MatchMode::All, "c++ a_b x"), (MatchMode::Phrase, "c++ a b x")] {
        assert_eq!(query_words("q", "C++ a_b x", &code, match_mode, true).unwrap().join(" "), expected);
    }
}

#[test]
fn words_are_lower_case_letters_and_digits() {
    let numbered =
        |words: &[&str]| (0..).zip(words.iter().map(|word| (*word).to_owned())).collect::<Vec<_>>();
    assert_eq!(
        words_of("Upload failed: disk-07 is FULL!"),
        numbered(&["upload", "failed", "disk", "07", "is", "full"])
    );
    assert_eq!(words_of("Größe ÄÖ nai\u{308}ve ΟΔΟΣ"), numbered(&["grösse", "äö", "naïve", "οδοσ"]));
    assert_eq!(words_of(""), []);
    assert_eq!(words_of(" -_.,;\u{301}"), []);
}

#[test]
fn runs_without_spaces_contain_characters_and_pairs() {
    let terms = |text: &str| -> Vec<(u32, String)> { words_of(text) };
    let expect = |words: &[(u32, &str)]| -> Vec<(u32, String)> {
        words.iter().map(|(position, word)| (*position, (*word).to_owned())).collect()
    };
    assert_eq!(
        terms("東京都 2024年"),
        expect(&[(0, "東"), (0, "東京"), (1, "京"), (1, "京都"), (2, "都"), (3, "2024"), (4, "年")])
    );
    assert_eq!(terms("ｶﾞｽ"), expect(&[(0, "ガ"), (0, "ガス"), (1, "ス")]), "half-width characters");
    let query =
        |text: &str, match_mode| query_words("q", text, &Analyzer::default(), match_mode, false).unwrap();
    assert_eq!(query("東京都", MatchMode::Any), ["東京", "京都"]);
    assert_eq!(query("東京都 tower", MatchMode::Phrase), ["東京", "京都", "都", "tower"]);
    assert_eq!(query("a 猫\u{200e}", MatchMode::All), ["a", "猫"], "an invisible character ends the run");
    assert_eq!(query("猫", MatchMode::All), ["猫"]);
    assert_eq!(query_runs("q", "東京都 猫 a", &Analyzer::default()).unwrap().len(), 3);
}

#[test]
fn long_words_are_skipped_but_counted() {
    let longest = "a".repeat(TEXT_WORD_BYTES_MAX);
    let too_long = "a".repeat(TEXT_WORD_BYTES_MAX + 1);
    assert_eq!(
        words_of(&format!("x {too_long} {longest} y")),
        [(0, "x".into()), (2, longest), (3, "y".into())]
    );
    let query_words =
        |query: &str, needs_all| query_words("q", query, &Analyzer::default(), MatchMode::Any, needs_all);
    assert!(query_words(&format!("x {too_long} y"), false).is_ok());
    for query in [format!("x {too_long} y"), format!("{too_long} y"), format!("x {too_long}")] {
        let error = query_words(&query, true).unwrap_err().to_string();
        assert!(error.contains("at most 255 bytes, got one of 256 bytes"), "{error}");
    }
}

#[test]
fn texts_with_hidden_parts_are_recognised() {
    let long = "a".repeat(TEXT_WORD_BYTES_MAX + 1);
    let hides_parts = |text: &str| hides_parts(text, &Analyzer::default());
    for text in ["re\u{301}sume\u{301}", "a 東京", "猫", "oﬃce e\u{301}", &long] {
        assert!(hides_parts(text), "{text}");
    }
    let several = format!("{0} {0}", &long[1..]);
    for text in ["", "disk-07 is FULL", "Größe, Привет; İzmir ΐᾳ", "résumé", &several] {
        assert!(!hides_parts(text), "{text}");
    }
}

#[test]
fn invalid_queries_are_rejected() {
    let query_words =
        |query: &str, match_mode| query_words("text.query", query, &Analyzer::default(), match_mode, false);
    let error_of = |query: &str| query_words(query, MatchMode::Any).unwrap_err().to_string();
    for query in ["", "   ", "?!…"] {
        assert!(error_of(query).contains("text.query: at least one word is needed"), "{query}");
    }
    let many = "a ".repeat(TEXT_WORDS_MAX + 1);
    for match_mode in [MatchMode::All, MatchMode::Phrase] {
        let error = query_words(&many, match_mode).unwrap_err().to_string();
        assert!(error.contains("65 words, the limit is 64"), "{error}");
    }
    assert_eq!(query_words(&many, MatchMode::Any).unwrap().len(), TEXT_WORDS_MAX + 1);
    assert!(error_of(&"!".repeat(TEXT_QUERY_BYTES_MAX + 1)).contains("4097 bytes, the limit is 4096"));
    assert_eq!(query_words("Disk disk", MatchMode::Phrase).unwrap(), ["disk", "disk"]);
}

#[test]
fn language_words_are_stemmed() {
    let stems = |language: Language, text: &str| -> Vec<String> {
        terms(text, &language.into()).into_iter().map(|(_, term)| term).collect()
    };
    for (language, text, expected) in [
        (
            Language::English,
            "Uploading UPLOADED uploads, connections",
            &["upload", "upload", "upload", "connect"][..],
        ),
        (Language::German, "Häuser Haus", &["haus", "haus"]),
        (Language::French, "continuer continua", &["continu", "continu"]),
        (Language::Russian, "книги книга", &["книг", "книг"]),
    ] {
        assert_eq!(stems(language, text), expected, "{language:?}");
    }
    for language in Language::ALL {
        assert!(stems(language, "7 07 日本").iter().all(|stem| !stem.is_empty()), "{language:?}");
        assert_eq!(Analyzer::from(language).to_string(), format!("text:{}", language.name()));
    }
    let query = |query: &str, analyzer: &Analyzer| {
        query_words("q", query, analyzer, MatchMode::Phrase, true).unwrap()
    };
    assert_eq!(query("uploads uploading", &Language::English.into()), ["upload", "upload"]);
    assert_eq!(query("uploads", &Analyzer::default()), ["uploads"]);
}

/// Counts how often the words are adjacent in one of the texts.
fn count_naively(values: &[String], phrase: &[&str]) -> usize {
    let rows = values.iter().map(|value| value.split(' ').collect::<Vec<_>>());
    rows.map(|row| row.windows(phrase.len()).filter(|window| *window == phrase).count()).sum()
}

/// Computes the edit distance with the full table.
fn edit_distance(a: &str, b: &str) -> usize {
    let a: Vec<char> = a.chars().collect();
    let b: Vec<char> = b.chars().collect();
    let mut table = vec![vec![0; b.len() + 1]; a.len() + 1];
    for i in 0..=a.len() {
        for j in 0..=b.len() {
            table[i][j] = match (i, j) {
                (0, distance) | (distance, 0) => distance,
                _ => {
                    let replaced = table[i - 1][j - 1] + usize::from(a[i - 1] != b[j - 1]);
                    let is_swap = i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1];
                    let swapped = if is_swap { table[i - 2][j - 2] + 1 } else { usize::MAX };
                    replaced.min(swapped).min(table[i - 1][j] + 1).min(table[i][j - 1] + 1)
                }
            };
        }
    }
    table[a.len()][b.len()]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 500,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x70_6872_6173),
        ..ProptestConfig::default()
    })]

    #[test]
    fn phrase_count_matches_naive_search(
        values in prop::collection::vec("[ab]( [abc]){0,9}", 0..4),
        phrase in "[ab]( [ab]){0,3}",
    ) {
        let phrase: Vec<&str> = phrase.split(' ').collect();
        let mut start = 0;
        let mut found = Vec::new();
        for words in values.iter().map(|value| words_of(value)) {
            for (position, word) in &words {
                let matching = phrase.iter().enumerate().filter(|(_, other)| *other == word);
                let bits: u64 = matching.map(|(position, _)| 1 << position).sum();
                found.extend((bits != 0).then_some((start + position, bits)));
            }
            start += words.len() as u32 + 1;
        }
        prop_assert_eq!(count_phrases(&found, phrase.len()) as usize, count_naively(&values, &phrase));
    }

    #[test]
    fn edit_distance_matches_the_full_table(word in "[abä]{0,6}", other in "[abä]{0,8}", edits_max in 0_u8..3) {
        let distance = edit_distance(&word, &other);
        let expected = (distance <= usize::from(edits_max)).then_some(distance as u8);
        prop_assert_eq!(TermExpansion::new(&word, false, edits_max).edits_to(&other), expected);
        let starts = other.char_indices().map(|(end, _)| &other[..end]).chain([other.as_str()]);
        let of_starts = starts.map(|start| edit_distance(&word, start) as u8);
        let of_starts = of_starts.filter(|edits| *edits <= edits_max.min(word.chars().count() as u8 / 4));
        prop_assert_eq!(TermExpansion::new(&word, true, edits_max).edits_to(&other), of_starts.chain(expected).min());
    }

    #[test]
    fn words_contain_all_letters_and_digits(text in prop_oneof![any::<String>(), "[a-zß東京アｶﾞ서울แมว\u{301} 1-9.-]{0,20}"]) {
        let mut next = 0;
        for word in Analyzer::LEGACY.query_tokens(&text) {
            prop_assert!(text[word.range.clone()].starts_with(char::is_alphanumeric));
            if word.part != RunPart::Pair {
                prop_assert!(!text[next..word.range.start].contains(char::is_alphanumeric));
                next = word.range.end;
            }
        }
        prop_assert!(!text[next..].contains(char::is_alphanumeric));
    }

    #[test]
    fn parts_of_a_text_are_parts_of_its_words(
        text in prop_oneof![any::<String>(), "[a-zA-ZßĲﬁΣςİı東é\u{627}\u{640}\u{64e}\u{301}\u{ad} .-]{0,12}", "[slLquйи'’_+# ]{0,12}"],
        start in any::<prop::sample::Index>(),
        len in 1_usize..6,
    ) {
        let chars: Vec<char> = text.chars().collect();
        let part: String = chars.iter().skip(start.index(chars.len().max(1))).take(len).collect();
        for analyzer in Analyzer::all().filter(|analyzer| !hides_parts(&text, analyzer)) {
            let forms = forms(&text, &analyzer);
            for run in part.split(|char: char| !char.is_alphanumeric()).filter(|run| !run.is_empty()) {
                let folded = fold_part(run, &analyzer);
                prop_assert!(forms.contains(&folded), "{:?}: {}", analyzer, run);
            }
        }
    }
}

proptest! {
    // A panic in a stemmer would crash all replicas.
    #![proptest_config(ProptestConfig {
        cases: 4_000,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0x73_7465_6d73),
        ..ProptestConfig::default()
    })]

    /// Random texts, because the stemmers were written for real words.
    #[test]
    fn stemming_never_fails(
        text in prop_oneof![
            any::<String>(),
            "[a-zäöüßéèçñåøæœ]{1,30}",
            "[a-ce-gi-suy']{0,12}(ness|ement|ational|ungen|issimo|amente|heiten)?",
            "[\\u{370}-\\u{3ff}\\u{400}-\\u{45f}\\u{620}-\\u{652}ıİşğ]{1,20}",
        ],
    ) {
        for language in Language::ALL {
            for ignores_accents in [false, true] {
                let rules = NativeRules { language: Some(language), ignores_accents, ..NativeRules::PLAIN };
                prop_assert!(terms(&text, &rules.into()).iter().all(|(_, stem)| !stem.is_empty()));
            }
        }
    }
}
