use super::*;
use crate::fulltext;
use crate::geo::EARTH_RADIUS_M;

fn spec() -> CollectionSpec {
    CollectionSpec {
        name: "vms".into(),
        vectors: Default::default(),
        fields: [
            ("cpu".into(), FieldType::Integer),
            ("on".into(), FieldType::Bool),
            ("made".into(), FieldType::Datetime),
            ("name".into(), FieldType::Keyword),
            ("id".into(), FieldType::Uuid),
            ("at".into(), FieldType::Geo),
            ("about".into(), FieldType::text(fulltext::Language::English)),
        ]
        .into(),
        partitions: 1,
        strict: false,
        ..Default::default()
    }
}

fn matches(filter: Filter, payload: &[(&str, Value)]) -> bool {
    let payload: Payload = payload.iter().map(|(k, v)| ((*k).to_owned(), v.clone())).collect();
    CompiledFilter::new(&filter, &spec()).expect("a legal filter").matches(&Key::Number(1), &payload)
}

fn error_of(filter: Filter) -> String {
    CompiledFilter::new(&filter, &spec()).expect_err("refused").to_string()
}

fn equal(field: &str, value: impl Into<Value>) -> Filter {
    Filter::Equal(field.into(), value.into())
}

#[test]
fn lists_match_by_any_element() {
    let tags = Value::List(vec!["a".into(), "b".into()]);
    assert!(matches(equal("tags", "b"), &[("tags", tags.clone())]));
    assert!(!matches(equal("tags", "c"), &[("tags", tags)]));
}

#[test]
fn nulls_match_only_negated_conditions() {
    for payload in [&[("cpu", Value::Null)][..], &[]] {
        assert!(!matches(equal("cpu", 1), payload));
        assert!(!matches(Filter::Exists("cpu".into()), payload));
        assert!(matches(Filter::Not(Box::new(equal("cpu", 1))), payload));
    }
    assert!(!matches(Filter::Exists("l".into()), &[("l", Value::List(vec![]))]));
    assert!(matches(Filter::Exists("m".into()), &[("m", Value::Map(Payload::new()))]));
}

#[test]
fn numbers_compare_exactly() {
    let big = (1_i64 << 53) + 1;
    assert!(!matches(equal("x", (1_i64 << 53) as f64), &[("x", big.into())]));
    assert!(matches(equal("x", 2.0), &[("x", 2.into())]));
    let above = |v: f64| Filter::Range("x".into(), Bounds { gt: Some(v.into()), ..Bounds::default() });
    assert!(matches(above(1.5), &[("x", 2.into())]));
    assert!(!matches(above(2.5), &[("x", 2.into())]));
    assert!(matches(above(-2.5), &[("x", (-2).into())]));
    assert!(!matches(above(1e19), &[("x", i64::MAX.into())]));
    assert!(!matches(equal("x", "2"), &[("x", 2.into())]));
}

#[test]
fn datetimes_compare_by_time() {
    let after = Filter::Range(
        "made".into(),
        Bounds { gte: Some("2026-01-01T00:00:00Z".into()), ..Bounds::default() },
    );
    assert!(matches(after.clone(), &[("made", "2026-01-01T01:00:00+01:00".into())]));
    assert!(matches(after.clone(), &[("made", 1_767_225_600_000_i64.into())]));
    assert!(!matches(after, &[("made", "2025-12-31T23:59:59.999Z".into())]));
}

#[test]
fn datetimes_without_time_cover_their_period() {
    let made = [("made", Value::from("2025-06-30T12:00:00Z"))];
    let range = |bounds: Bounds| Filter::Range("made".into(), bounds);
    for (filter, expected) in [
        (equal("made", 2025), true),
        (equal("made", "2025-06"), true),
        (equal("made", "2025-06-30"), true),
        (equal("made", "2025-06-30 00:00"), false),
        (Filter::In("made".into(), vec![1_751_284_800_000_i64.into(), "2024".into()]), true),
        (Filter::In("made".into(), vec![2024.into(), "2025-07".into()]), false),
        (range(Bounds { gt: Some(2025.into()), ..Bounds::default() }), false),
        (range(Bounds { gte: Some(2025.into()), lte: Some("2025-06-30".into()), ..Bounds::default() }), true),
        (range(Bounds { lt: Some("2025-06".into()), ..Bounds::default() }), false),
    ] {
        assert_eq!(matches(filter.clone(), &made), expected, "{filter:?}");
        assert_eq!(matches(Filter::Not(Box::new(filter.clone())), &made), !expected, "{filter:?}");
    }
    // The field `cpu` contains integers.
    assert!(!matches(equal("cpu", 2025), &[("cpu", 1_751_284_800_000_i64.into())]));
    let years = Filter::In("made".into(), (1_000..9_000).map(Value::Int).collect());
    let years = Filter::All([vec![equal("cpu", 1); 57_000], vec![years]].concat());
    assert!(
        error_of(years).contains(
            "filter.made.in: 65002 conditions (one for each date without a time), the limit is 65000"
        )
    );
}

#[test]
fn words_match_within_one_text() {
    let match_words =
        |query: &str, any: bool| Filter::Match { field: "name".into(), query: query.into(), any };
    let phrase = |query: &str| Filter::Phrase("name".into(), query.into());
    let texts =
        Value::List(vec![7.into(), Value::Null, "Upload failed, disk full".into(), "Disk swapped".into()]);
    for (filter, expected) in [
        (match_words("DISK", false), true),
        (match_words("full failed", false), true),
        (match_words("upload swapped", false), false),
        (match_words("upload swapped", true), true),
        (match_words("full full", false), true),
        (match_words("ful", true), false),
        (match_words("7", true), false),
        (phrase("failed disk"), true),
        (phrase("Disk, full."), true),
        (phrase("disk failed"), false),
        (phrase("full disk"), false),
        (phrase("disk disk"), false),
    ] {
        assert_eq!(matches(filter.clone(), &[("name", texts.clone())]), expected, "{filter:?}");
        assert!(!matches(filter.clone(), &[("name", 7.into())]));
        assert_ne!(matches(Filter::Not(Box::new(filter)), &[("name", texts.clone())]), expected);
    }
    assert!(error_of(match_words("?!", true)).contains("filter.name.match: at least one word is needed"));
    assert!(error_of(phrase("")).contains("filter.name.phrase: at least one word is needed"));
    assert!(error_of(phrase(&"a".repeat(256))).contains("filter.name.phrase: a word has at most"));
    assert!(error_of(phrase(&format!("b {}", "a".repeat(256)))).contains("at most 255 bytes"));
    assert!(error_of(match_words(&"a ".repeat(65), true)).contains("65 words, the limit is 64"));
    assert!(error_of(match_words(&" ".repeat(5_000), true)).contains("5000 bytes, the limit is 4096"));
    let number = Filter::Match { field: "cpu".into(), query: "four".into(), any: false };
    assert!(error_of(number).contains("filter.cpu.match: match needs text"));
    assert!(error_of(Filter::Phrase("made".into(), "x".into())).contains("declared as datetime"));
}

#[test]
fn patterns_match_whole_texts_only() {
    let glob = |pattern: &str| Filter::Glob("name".into(), pattern.into());
    let names = Value::List(vec![7.into(), Value::Null, "web-01".into(), "db-01".into()]);
    for (pattern, expected) in [("*", true), ("db*1", true), ("web", false), ("?", false), ("web-??", true)] {
        assert_eq!(matches(glob(pattern), &[("name", names.clone())]), expected, "{pattern}");
        assert!(!matches(glob(pattern), &[("name", 7.into())]));
        assert!(!matches(glob(pattern), &[]));
    }
    assert!(matches(Filter::Not(Box::new(glob("*"))), &[]));
    assert!(error_of(Filter::Glob("cpu".into(), "1*".into())).contains("filter.cpu.glob: glob needs text"));
    assert!(error_of(glob("web\\")).contains("filter.name.glob: the pattern ends in a lone backslash"));
    assert!(error_of(glob(&"a".repeat(257))).contains("filter.name.glob: 257 bytes, the limit is 256"));
}

#[test]
fn uuids_compare_by_value() {
    let notation = "{0191D2A4-7B3C-7DEF-8ABC-0123456789AB}";
    let between = |gte: &str, lt: &str| {
        Filter::Range("id".into(), Bounds { gte: Some(gte.into()), lt: Some(lt.into()), ..Bounds::default() })
    };
    for (filter, expected) in [
        (equal("id", "0191d2a47b3c7def8abc0123456789ab"), true),
        (equal("id", "urn:uuid:0191d2a4-7b3c-7def-8abc-0123456789ab"), true),
        (equal("id", "0191d2a4-7b3c-7def-8abc-0123456789ac"), false),
        (Filter::In("id".into(), vec!["0191D2A47B3C7DEF8ABC0123456789AB".into()]), true),
        (between("0191d2a47b3c7def8abc0123456789ab", "0191D2A4-7B3C-7DEF-8ABC-0123456789AC"), true),
        (between("0191d2a47b3c7def8abc0123456789ac", "ffffffffffffffffffffffffffffffff"), false),
        (Filter::Prefix("id".into(), "0191D2A4-".into()), true),
        (Filter::Prefix("id".into(), "{0191".into()), false),
        (Filter::Glob("id".into(), "????????-*-8ABC-*".into()), true),
        (Filter::Exists("id".into()), true),
    ] {
        let lists = Value::List(vec![7.into(), "no uuid".into(), notation.into()]);
        assert_eq!(matches(filter.clone(), &[("id", notation.into())]), expected, "{filter:?}");
        assert_eq!(matches(filter.clone(), &[("id", lists)]), expected, "{filter:?}");
        let is_exists = matches!(filter, Filter::Exists(_));
        assert_eq!(matches(filter.clone(), &[("id", "0191d2a4-7b3c".into())]), is_exists, "{filter:?}");
    }
    assert!(error_of(equal("id", "0191")).contains("filter.id.equal: expected uuid (32 hexadecimal digits"));
    assert!(error_of(equal("id", 7)).contains("got a value of type integer"));
    assert!(
        error_of(Filter::Phrase("id".into(), "x".into()))
            .contains("phrase needs text, the field is declared as uuid")
    );
}

#[test]
fn geo_fields_accept_only_regions() {
    let within = |field: &str, lat: f64, lon: f64, radius_m: f64| Filter::Within {
        field: field.into(),
        lat,
        lon,
        radius_m,
    };
    let within_box = |field: &str, top: f64, left: f64, bottom: f64, right: f64| Filter::WithinBox {
        field: field.into(),
        top,
        left,
        bottom,
        right,
    };
    let berlin = || Value::List(vec![13.4.into(), 52.5.into()]);
    let map = |lat: f64, lon: f64| {
        Value::Map(Payload::from([("lat".into(), lat.into()), ("lon".into(), lon.into())]))
    };
    let degree = EARTH_RADIUS_M * std::f64::consts::PI / 180.0;
    for field in ["at", "undeclared"] {
        for (value, filter, expected) in [
            (berlin(), within(field, 52.5, 13.4, 0.0), true),
            (berlin(), within(field, 53.5, 13.4, degree + 1.0), true),
            (berlin(), within(field, 53.5, 13.4, degree - 1.0), false),
            (map(52.5, 13.4), within(field, 52.5, 13.5, 7_000.0), true),
            (Value::List(vec![map(0.0, 0.0), berlin()]), within(field, 52.5, 13.4, 10.0), true),
            (Value::List(vec![7.into(), berlin()]), within(field, 52.5, 13.4, 10.0), true),
            (map(0.0, -179.0), within_box(field, 1.0, 170.0, -1.0, -170.0), true),
            (map(0.0, -179.0), within_box(field, 1.0, -170.0, -1.0, 170.0), false),
            (map(91.0, 0.0), within(field, 0.0, 0.0, 1e9), false),
            (Value::List(vec![13.4.into(), 52.5.into(), 1.into()]), within(field, 0.0, 0.0, 1e9), false),
            ("52.5,13.4".into(), within(field, 0.0, 0.0, 1e9), false),
            (Value::Null, within(field, 0.0, 0.0, 1e9), false),
        ] {
            assert_eq!(matches(filter.clone(), &[(field, value.clone())]), expected, "{value:?} {filter:?}");
            assert_ne!(
                matches(Filter::Not(Box::new(filter)), &[(field, value.clone())]),
                expected,
                "{value:?}"
            );
        }
        assert!(!matches(within(field, 0.0, 0.0, 1e9), &[]));
    }
    assert!(matches(Filter::Exists("at".into()), &[("at", berlin())]));
    assert!(
        error_of(within("at", 91.0, 0.0, 1.0))
            .contains("filter.at.within.lat: the latitude must be -90 to 90")
    );
    assert!(
        error_of(within_box("at", 1.0, 0.0, 2.0, 0.0))
            .contains("filter.at.within_box.bottom: the bottom must not")
    );
    assert!(
        error_of(within("cpu", 0.0, 0.0, 1.0))
            .contains("within needs points, the field is declared as integer")
    );
    for filter in [equal("at", 7), equal("at", map(1.0, 2.0)), Filter::In("at".into(), vec!["x".into()])] {
        assert!(error_of(filter).contains("supports only within, within_box and exists"));
    }
    let range = Filter::Range("at".into(), Bounds { gt: Some(1.into()), ..Bounds::default() });
    assert!(error_of(range).contains("filter.at.gt: the field is declared as geo"));
    assert!(error_of(Filter::Prefix("at".into(), "5".into())).contains("prefix needs text"));
}

#[test]
fn language_fields_match_stems() {
    let match_words =
        |field: &str, query: &str| Filter::Match { field: field.into(), query: query.into(), any: false };
    let text = "The uploads were failing on connected hosts";
    for (query, expected) in
        [("upload fail", true), ("Uploading failed", true), ("connections", true), ("downloads", false)]
    {
        assert_eq!(matches(match_words("about", query), &[("about", text.into())]), expected, "{query}");
        assert!(!matches(match_words("name", query), &[("name", text.into())]), "{query}");
    }
    let phrase = |field: &str, query: &str| Filter::Phrase(field.into(), query.into());
    assert!(matches(phrase("about", "connection host"), &[("about", text.into())]));
    assert!(!matches(phrase("about", "host connection"), &[("about", text.into())]));
    assert!(!matches(phrase("name", "connection host"), &[("name", text.into())]));
    // Other conditions use the original text, not the stems.
    assert!(matches(Filter::Prefix("about".into(), "The uploads".into()), &[("about", text.into())]));
    assert!(matches(equal("about", text), &[("about", text.into())]));
}

#[test]
fn empty_all_and_any() {
    assert!(matches(Filter::All(vec![]), &[]));
    assert!(!matches(Filter::Any(vec![]), &[]));
    assert!(matches(Filter::Keys(vec![2.into(), 1.into(), 1.into()]), &[]));
}

#[test]
fn invalid_filters_are_rejected() {
    assert!(
        error_of(equal("cpu", "four"))
            .contains("filter.cpu.equal: expected integer, got a value of type text")
    );
    assert!(error_of(equal("cpu", Value::Null)).contains("not exists"));
    assert!(error_of(equal("made", "soon")).contains("expected datetime"));
    assert!(error_of(Filter::Prefix("cpu".into(), "1".into())).contains("prefix needs text"));
    assert!(error_of(Filter::Range("cpu".into(), Bounds::default())).contains("at least one of"));
    let both = Bounds { gt: Some(1.into()), gte: Some(1.into()), ..Bounds::default() };
    assert!(error_of(Filter::Range("cpu".into(), both)).contains("one of gt and gte"));
    let mixed = Bounds { gt: Some(1.into()), lt: Some("a".into()), ..Bounds::default() };
    assert!(error_of(Filter::Range("x".into(), mixed)).contains("different types"));
    let boolean = Bounds { gt: Some(true.into()), ..Bounds::default() };
    assert!(error_of(Filter::Range("on".into(), boolean)).contains("no order"));
    let mut deep = equal("cpu", 1);
    for _ in 0..40 {
        deep = Filter::Not(Box::new(deep));
    }
    assert!(error_of(deep).contains("levels, the limit is 32"));
    assert!(
        error_of(Filter::All(vec![equal("cpu", 1); 65_000])).contains("65001 conditions, the limit is 65000")
    );
    let phrase = Filter::Phrase("notes".into(), "word ".repeat(64));
    assert!(error_of(Filter::All(vec![phrase; 9_000])).contains("large ones count several times"));
    assert!(
        error_of(Filter::Except("cpu".into(), vec![1.into(); 100_001]))
            .contains("100001 values, the limit is 100000")
    );
    assert!(
        error_of(Filter::In("cpu".into(), vec![1.into(); 10_001]))
            .contains("10001 values, the limit is 10000")
    );
    let strict = CollectionSpec { strict: true, ..spec() };
    let unknown = CompiledFilter::new(&equal("cpus", 1), &strict).expect_err("refused").to_string();
    assert!(
        unknown.contains("filter.cpus")
            && unknown.contains("declares only [about, at, cpu, id, made, name, on]")
    );
}

#[test]
fn stored_format_is_unchanged() {
    let bounds = Bounds::default();
    let text = || "t".to_owned();
    let kinds = [
        Filter::All(vec![]),
        Filter::Any(vec![]),
        Filter::Not(Box::new(Filter::All(vec![]))),
        equal("a", 1),
        Filter::In(text(), vec![]),
        Filter::Range(text(), bounds),
        Filter::Prefix(text(), text()),
        Filter::Exists(text()),
        Filter::Keys(vec![]),
        Filter::Glob(text(), text()),
        Filter::Match { field: text(), query: text(), any: false },
        Filter::Phrase(text(), text()),
        Filter::Within { field: text(), lat: 1.0, lon: 2.0, radius_m: 3.0 },
        Filter::WithinBox { field: text(), top: 1.0, left: 2.0, bottom: 0.0, right: 3.0 },
    ];
    for (index, filter) in (0_u8..).zip(kinds) {
        let stored = postcard::to_vec(&filter).expect("a filter is stored");
        assert_eq!(stored.first(), Some(&index), "{filter:?}");
        assert_eq!(postcard::from_bytes(&stored), Ok(filter));
    }
}

#[test]
fn condition_without_terms_is_rejected_under_qdrants_rules() {
    let rules = crate::fulltext::QdrantRules { stop_words: ["the".to_owned()].into(), ..Default::default() };
    let fields = [("t".to_owned(), FieldType::text(rules))].into();
    let spec = CollectionSpec { fields, lenient_fields: ["t".to_owned()].into(), ..Default::default() };
    let long_word = "x".repeat(256);
    let with_long_word = format!("commit {long_word}");
    for (query, error) in [
        ("", "one word"),
        ("???", "one word"),
        ("the", "one word"),
        (&long_word, "255"),
        (&with_long_word, "255"),
    ] {
        let [all, any] =
            [false, true].map(|any| Filter::Match { field: "t".into(), query: query.into(), any });
        for filter in [all, any, Filter::Phrase("t".into(), query.into())] {
            let violation = CompiledFilter::new(&filter, &spec).unwrap_err();
            assert!(violation.description.contains(error), "{filter:?}: {violation}");
        }
    }
    assert!(CompiledFilter::new(&Filter::Phrase("t".into(), "the commit".into()), &spec).is_ok());
}
