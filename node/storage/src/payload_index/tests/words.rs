//! Tests of word indexes: their dictionaries, interim indexes, and patterns that find parts of words.

use std::cell::Cell;

use flotilla_meter as meter;
use flotilla_model::fulltext::{Analyzer, TermExpansion, Word};

use super::*;

fn payloads(texts: &[&str]) -> Vec<Payload> {
    texts.iter().map(|text| Payload::from([("t".to_owned(), Value::from(*text))])).collect()
}

fn field_of(kind: &FieldType) -> BTreeMap<String, FieldType> {
    [("t".to_owned(), kind.clone())].into()
}

fn index_of(analyzer: Analyzer, texts: &[&str]) -> WordIndex {
    let mut builder = WordIndexBuilder::new(&TextField::new("t", &analyzer));
    payloads(texts).iter().for_each(|payload| builder.add(payload));
    builder.finish().unwrap()
}

fn expand(index: &WordIndex, expansion: &TermExpansion) -> Vec<String> {
    let mut found = Vec::new();
    index.expand(expansion, &mut |word, list| found.push(format!("{word} {}", list.count()))).unwrap();
    found.sort();
    found
}

#[test]
fn terms_have_the_rows_and_positions_of_their_forms() {
    let texts = [
        "The certificates expire, a certificate follows",
        "Certification of the certificate",
        "They certified it",
    ];
    let index = index_of(Language::English.into(), &texts);
    let forms = expand(&index, &TermExpansion::of_forms("certificat", true, 0));
    assert_eq!(forms, ["certificate 2", "certificates 1", "certification 1"]);
    assert_eq!(expand(&index, &TermExpansion::new("certif", false, 1)), ["certif 2", "certifi 1"]);
    let form = Word { is_form: true, ..Word::term("certificate") };
    for (slots, expected) in [
        (vec![vec![Word::term("certif")]], [2, 2, 0]),
        (vec![vec![form.clone(), Word::term("certifi")]], [1, 1, 1]),
        (vec![vec![Word::term("the")], vec![Word::term("certif")]], [1, 1, 0]),
        (vec![vec![Word::term("the")], vec![form]], [0, 1, 0]),
    ] {
        let mut counts = Vec::new();
        PatternReader::new(&index, &slots).unwrap().count_occurrences(&[0, 1, 2], &mut counts);
        assert_eq!(counts, expected, "{slots:?}");
    }
}

proptest! {
    #![proptest_config(config(flotilla_tests::size::default_or_long(100, 300)))]

    #[test]
    fn expansion_finds_the_same_words_as_a_scan(
        words in prop::collection::btree_set("[abäö]{1,6}", 0..80),
        typed in "[abäö]{1,5}",
        is_prefix: bool,
        edits in 0_u8..3,
    ) {
        let expansion = TermExpansion::new(&typed, is_prefix || edits == 0, edits);
        let index = index_of(Analyzer::default(), &words.iter().map(String::as_str).collect::<Vec<_>>());
        let expected = words.iter().filter(|word| expansion.edits_to(word).is_some()).map(|word| format!("{word} 1"));
        prop_assert_eq!(expand(&index, &expansion), expected.collect::<Vec<_>>());
    }
}

#[test]
fn interim_index_reads_each_row_once() {
    let dir = tempfile::tempdir().unwrap();
    // Together, the rows exceed the memory of one part.
    let payload = payloads(&[&"a b ".repeat(20_000)]).remove(0);
    let field = TextField::new("t", &Analyzer::default());
    for (folder, is_in_file) in [(dir.path().to_owned(), true), (dir.path().join("missing"), false)] {
        let interim = InterimWords::default();
        let reads = Cell::new(0);
        let must_stop = Cell::new(true);
        let get = || {
            interim.get(&field, &folder, 45, |row| {
                if row == 10 && must_stop.take() {
                    let other = interim.try_get(&field, &folder, 45, &|_| Ok(payload.clone()));
                    assert!(other.unwrap().is_none(), "a filter does not wait for the build");
                    meter::stop(());
                }
                reads.set(reads.get() + 1);
                Ok(payload.clone())
            })
        };
        assert!(meter::catch::<(), _>(get).is_err());
        assert_eq!(reads.get(), 10);
        for _ in 0..2 {
            let index = meter::supervise(drop, get).unwrap();
            assert_eq!(index.postings(&Word::term("b")).unwrap().unwrap().count(), 45);
            assert_eq!(reads.get(), 45);
        }
        assert_eq!(interim.bytes() == 0, is_in_file);
        assert!(fs::read_dir(dir.path()).unwrap().is_empty());
    }
}

#[test]
fn patterns_find_parts_of_words_in_every_kind_of_text() {
    let texts = [
        "IŞIK Işık ışık",
        "Résumé re\u{301}sume\u{301}",
        "Straße İzmir STRASSE",
        "\u{643}\u{640}\u{62a}\u{627}\u{628}",
        "東京 Ärger",
        "patient's l'eau",
        "diskFull C++ a_b",
    ];
    let payloads = payloads(&texts);
    let names =
        ["text", "text:turkish", "text/ignore_accents", "text:turkish/ignore_accents", "text:french/code"];
    for kind in &names.map(|name| FieldType::from_name(name).unwrap()) {
        let (_dir, index) = write_index(&field_of(kind), &payloads, 1 << 30);
        for text in texts {
            let chars: Vec<char> = text.chars().collect();
            for part in (1..4).flat_map(|len| chars.windows(len)) {
                let pattern = format!("*{}*", part.iter().collect::<String>());
                let ignoring_case = Filter::GlobIgnoringCase("t".into(), pattern.to_ascii_uppercase());
                let literal = String::from_iter(part).replace('+', "\\+");
                let [regex, regex_ignoring_case] =
                    [literal.clone(), format!("(?i){}", literal.to_ascii_uppercase())]
                        .map(|pattern| Filter::Regex("t".into(), pattern));
                for filter in [Filter::Glob("t".into(), pattern), ignoring_case, regex, regex_ignoring_case] {
                    let filter = CompiledFilter::new(&filter, &spec(field_of(kind))).unwrap();
                    let found: Vec<u32> = index.matching(&filter, &row_of).unwrap().iter().collect();
                    assert!(!found.is_empty());
                    assert_eq!(found, naive(&filter, &payloads), "{kind:?}: {filter:?}");
                }
            }
        }
    }
}
