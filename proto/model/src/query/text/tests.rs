use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::filter::CompiledFilter;
use crate::fulltext::bm25::Saturation;
use crate::fulltext::{Pattern, Variant};
use crate::limits::TEXT_EXPANSIONS_MAX;
use crate::schema::{FieldType, TextSettings, WordList};

fn spec() -> CollectionSpec {
    let fields = [("t", "text"), ("en", "text:english"), ("code", "text/code")];
    let synonyms = Some(WordList::new("tv, television\nusa, states of america\nit => computing"));
    CollectionSpec {
        fields: fields.map(|(name, kind)| (name.to_owned(), FieldType::from_name(kind).unwrap())).into(),
        text_settings: [("en".to_owned(), TextSettings { synonyms, ..Default::default() })].into(),
        ..Default::default()
    }
}

fn analyze(fields: &str, input: &str, options: TextOptions) -> TextQuery {
    let spec = spec();
    let fields = fields.split(' ').map(|name| SearchedField {
        name,
        weight: 1.0,
        rules: spec.text_field(name).unwrap(),
    });
    TextQuery::new(&spec, fields.collect(), input, options).unwrap()
}

fn search_box() -> TextOptions {
    TextOptions { has_syntax: true, ..Default::default() }
}

fn join<T>(items: &[T], separator: &str, show: impl Fn(&T) -> String) -> String {
    items.iter().map(show).collect::<Vec<_>>().join(separator)
}

/// `|` separates variants, `/` fields, `.` slots, and `,` the words of a slot. `?` marks a bonus.
fn show(query: &TermQuery) -> String {
    fn pattern(pattern: &Pattern) -> String {
        join(&pattern.slots, ".", |slot| join(slot, ",", |word| word.text.clone()))
    }
    fn variant(variant: &Variant) -> String {
        join(&variant.patterns, "/", pattern)
    }
    join(&query.clauses, " ", |clause| {
        ["", "?", "+", "-"][clause.role as usize].to_owned() + &join(&clause.variants, "|", variant)
    })
}

#[test]
fn inputs_become_clauses() {
    for (fields, input, expected) in [
        ("t", "Disk full, disk", "disk full"),
        ("t", r#"a "b c" +d -e -"f g""#, "-e -f.g +d a b.c"),
        ("t", "e-mail -x-ray --force a - b", "-x.ray e mail force a b"),
        ("t", r#"27" “a b” "not closed"#, "27 a.b not.closed"),
        ("t", "＂a b＂ 「c d」『e f』 〝g h〟", "a.b c.d e.f g.h"),
        ("t", "＋a －＂b c＂ t：d", "-b.c +a d"),
        ("t", "https://a.b/c other:d t: e", "https a b c other d t e"),
        ("t", "東京都 -大阪", "-大阪.阪 東京 京都"),
        ("t en", r#"en:disks t:"a b" files"#, "disk a.b files/file"),
        ("en", "why don't the T cells", "t cell"),
        ("en", "to be or not to be -the", "-the to be or not"),
        ("en", r#"+the "the who" a band"#, "+the the.who band"),
        ("t en", "the disk", "?the disk/disk"),
        ("en", "televisions usa", "televis|tv usa|state.of.america"),
        ("en", "the states of america", "state|usa america|usa"),
        ("en", r#"IT computing "tv" -usa"#, "-usa it|comput comput tv"),
        ("code", "ERR_DISK C++", "err disk c++ ?err_disk"),
        ("t code", "diskFull", "diskfull/disk|diskfull diskfull/full|diskfull ?diskfull"),
        ("code", "guide -JavaScript", "-java.script|javascript guide"),
    ] {
        let query = analyze(fields, input, search_box());
        assert_eq!(show(&query.terms), expected, "{input}");
        assert!(query.warnings.is_empty(), "{input}");
    }
    let options = TextOptions { match_mode: MatchMode::All, keeps_stop_words: true, ..Default::default() };
    assert_eq!(show(&analyze("en", "the -disk", options).terms), "+the +disk");
    let options = TextOptions { match_mode: MatchMode::Phrase, ..Default::default() };
    assert_eq!(show(&analyze("en", "no no", options).terms), "no.no");
}

#[test]
fn search_box_warns_instead_of_failing() {
    let many: String = (0..100).map(|n| format!("w{n} ")).collect();
    for (input, expected) in [
        ("", TextWarning::NoWords),
        ("?! \" * -", TextWarning::NoWords),
        ("-disk", TextWarning::NoWords),
        ("en:disk", TextWarning::OtherField("en".into())),
        (&"ä ".repeat(5_000), TextWarning::LongInput),
        (&format!("a {}", "b".repeat(300)), TextWarning::LongWord),
        (&format!("\"{many}"), TextWarning::ManyWords),
    ] {
        assert_eq!(analyze("t", input, search_box()).warnings, [expected].into(), "{input}");
    }
    assert!(show(&analyze("t", &format!("{many} +a -b"), search_box()).terms).starts_with("-b +a w0"));
    assert_eq!(
        analyze("en", &"tv ".repeat(1_300), search_box()).warnings,
        [TextWarning::ManySynonyms].into()
    );
}

#[test]
fn long_query_uses_its_first_words() {
    // In these scripts, each pair of characters is a word.
    let [long, start] = [70, TEXT_WORDS_MAX + 1]
        .map(|count| analyze("t", &('\u{4e00}'..).take(count).collect::<String>(), TextOptions::default()));
    assert_eq!(long.terms, start.terms);
    assert!(start.warnings.is_empty() && long.warnings.contains(&TextWarning::ManyWords));
    assert!(analyze("t", &"disk full ".repeat(TEXT_WORDS_MAX), TextOptions::default()).warnings.is_empty());
}

#[test]
fn share_of_words_is_rounded_down() {
    for (share, words, expected) in
        [(0.0, 5, 0), (0.1, 5, 1), (0.75, 3, 2), (0.7, 10, 7), (1.0, 64, 64), (1.0, 0, 0)]
    {
        assert_eq!(matches_min(share, words), expected);
    }
}

#[test]
fn automatic_edits_depend_on_the_word() {
    let options = TextOptions { fuzziness: Some(Fuzziness::Auto), ..search_box() };
    let query = analyze("t", r#"red wine recieved 4040 sha256 -beer "water""#, options);
    let edits: Vec<_> = query.expansions(0).map(|word| (word.word(), word.edits_max())).collect();
    assert_eq!(edits, [("wine", 1), ("recieved", 2)]);
}

fn expanded(field: &str, input: &str, lists: &[&[(&str, u64)]]) -> (TermQuery, bool) {
    let query = analyze(field, input, TextOptions { fuzziness: Some(Fuzziness::Edits(1)), ..search_box() });
    let lists =
        lists.iter().map(|list| list.iter().map(|(word, records)| (word.to_string(), *records)).collect());
    query.with_counts(vec![FieldCounts {
        containing: vec![1],
        expansions: lists.collect(),
        ..Default::default()
    }])
}

#[test]
fn expansions_omit_covered_forms_and_stop_words() {
    let forms = [("connected", 5), ("connectome", 1), ("connectomics", 2), ("convect", 1)];
    let (query, is_cut) = expanded("en", "connect*", &[&[("connect", 9), ("convect", 1)], &forms]);
    assert_eq!(show(&query), "connect|connectomics,connectome|convect");
    assert!(!is_cut);
    assert_eq!(show(&expanded("en", "form", &[&[("farm", 1), ("from", 9)]]).0), "form|farm");
}

#[test]
fn limit_keeps_the_most_frequent_expansions() {
    let words: Vec<String> = (0..TEXT_EXPANSIONS_MAX).map(|n| format!("a{n}")).collect();
    let list: Vec<_> = words.iter().map(String::as_str).zip(0..).collect();
    let (query, is_cut) = expanded("t", "a* b*", &[&list, &[("be", 1)]]);
    assert!(is_cut && show(&query).starts_with("a|a999,") && show(&query).ends_with(",a1 b,be"));
    assert!(query.clauses[0].unscored[0].1.contains("a0", "a0") && query.clauses[1].unscored.is_empty());
}

#[test]
fn rare_error_shares_the_rarity_of_the_intended_word() {
    assert_eq!(show(&expanded("t", "djnago", &[&[("django", 300), ("djnago", 1)]]).0), "djnago,django");
    assert_eq!(show(&expanded("t", "wine", &[&[("nine", 50), ("wine", 1)]]).0), "wine|nine");
}

#[test]
fn correction_replaces_only_probable_errors() {
    let input = "+Runing, wine -x";
    let query = analyze("en", input, TextOptions { fuzziness: Some(Fuzziness::Edits(1)), ..search_box() });
    let lists: [&[(&str, u64)]; _] =
        [&[("run", 90)], &[("ruining", 2), ("running", 80)], &[("nine", 9), ("wine", 1)], &[("nine", 9)]];
    let lists = lists.map(|list| list.iter().map(|(word, records)| (word.to_string(), *records)).collect());
    let counts = [FieldCounts { expansions: lists.into(), ..Default::default() }];
    assert_eq!(query.corrected(input, &counts).unwrap(), "+running, wine -x");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1_000,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(45),
        ..ProptestConfig::default()
    })]

    #[test]
    fn synonym_scores_below_the_typed_word_in_any_text_and_field(
        fields in prop::array::uniform2((0.1..10.0, 0.0..5.0, prop::array::uniform2(0..1_000_u64))),
        is_best_field: bool,
    ) {
        let mut query = TermQuery::clone(&analyze("t en", "usa", search_box()).terms);
        for (field, (weight, k1, counts)) in fields.into_iter().enumerate() {
            query.fields[field].weight = weight;
            query.fields[field].k1 = k1;
            query.fields[field].totals.records = 1_000;
            query.words_mut(field).zip(counts).for_each(|(word, records)| word.records = records);
        }
        let passes = if is_best_field {
            query.combination = FieldCombination::BestField;
            vec![query.in_field(0), query.in_field(1)]
        } else {
            vec![query]
        };
        let scores = |variant: usize, frequency| passes.iter().map(move |pass| {
            Saturation::new(pass, &pass.clauses[0], &pass.clauses[0].variants[variant]).score(frequency)
        });
        let synonym = scores(1, 1e5).fold(0.0, f64::max);
        prop_assert!(synonym > 0.0 && scores(0, 1e-5).all(|typed| typed > synonym));
    }

    #[test]
    fn search_box_accepts_any_input(
        input in prop_oneof![any::<String>(), "([-+*\"“:_#' \u{301}aBs1東京]|en:|tv|the| ){0,150}"],
        is_last_prefix: bool,
    ) {
        let query = analyze("t en code", &input, TextOptions { is_last_prefix, min_match: 0.5, ..search_box() });
        prop_assert!(query.terms.clauses.len() <= TEXT_WORDS_MAX);
        prop_assert!(CompiledFilter::new(&query.terms.to_filter(), &spec()).is_ok());
    }
}
