use super::*;
use crate::record::{Payload, Value};

fn spec() -> CollectionSpec {
    let vector = |distance| VectorSpec::new(3, distance, IndexKind::Hnsw(Hnsw::default()));
    CollectionSpec {
        name: "vms".into(),
        vectors: [("default".into(), vector(Distance::Cosine)), ("dot".into(), vector(Distance::Dot))].into(),
        fields: [
            ("cpu".into(), FieldType::Integer),
            ("hw.model".into(), FieldType::Keyword),
            ("made".into(), FieldType::Datetime),
            ("id".into(), FieldType::Uuid),
            ("site.at".into(), FieldType::Geo),
            ("about".into(), FieldType::text(crate::fulltext::Language::German)),
        ]
        .into(),
        partitions: 4,
        strict: false,
        ..Default::default()
    }
}

fn error_of(record: Record) -> String {
    spec().check_record("records[0]", &record).expect_err("refused").to_string()
}

#[test]
fn valid_records_are_accepted() {
    let record = Record::new("a")
        .vector("default", vec![1.0, 0.0, 0.0])
        .field("cpu", 4)
        .field("made", "2026-01-01T00:00:00Z")
        .field("anything", 1.5);
    assert!(spec().check_record("records[0]", &record).is_ok());
    assert!(spec().check().is_ok());
}

#[test]
fn invalid_records_are_rejected() {
    let short = error_of(Record::new("a").vector("default", vec![1.0]));
    assert!(short.contains("records[0].vectors[default]") && short.contains("expected 3 dimensions, got 1"));
    assert!(
        error_of(Record::new("a").vector("default", vec![1.0, f32::NAN, 0.0])).contains("component 1 is NaN")
    );
    assert!(
        error_of(Record::new("a").vector("dot", vec![f32::INFINITY, 0.0, 0.0]))
            .contains("component 0 is inf")
    );
    assert!(error_of(Record::new("a").vector("x", vec![0.0; 3])).contains("no vector of this name"));
    assert!(
        error_of(Record::new("a").field("cpu", "four"))
            .contains("declared as integer, the value is of type text")
    );
    for invalid in ["yesterday", "2025-02-30"] {
        let expected =
            format!("records[0].payload.made: declared as datetime, `{invalid}` is not a valid date (RFC");
        assert!(error_of(Record::new("a").field("made", invalid)).starts_with(&expected));
    }
    assert!(
        error_of(Record::new("a").field("made", true)).contains("as datetime, the value is of type bool")
    );
    for float in [1.5, 9_007_199_254_740_992.0] {
        assert!(error_of(Record::new("a").field("cpu", float)).contains("the value is of type float"));
    }
    assert!(spec().check_record("records[0]", &Record::new("a").field("cpu", -3.0)).is_ok());
    assert!(error_of(Record::new("a").field("f", f64::NAN)).contains("not a finite number"));
    assert!(error_of(Record::new("")).contains("at least 1 byte"));
    assert!(error_of(Record::new("k".repeat(1025))).contains("1025 bytes, the limit is 1024"));
    let mut deep = Value::Int(1);
    for _ in 0..40 {
        deep = Value::List(vec![deep]);
    }
    assert!(
        error_of(Record::new("a").field("deep", 1).field_value("d", deep))
            .contains("levels, the limit is 32")
    );
    assert!(error_of(Record::new("a").field("big", "x".repeat(1 << 20))).contains("the limit is 1048576"));
}

impl Record {
    fn field_value(mut self, name: &str, value: Value) -> Record {
        self.payload.insert(name.to_owned(), value);
        self
    }
}

#[test]
fn uuid_geo_and_text_fields_are_checked() {
    let site = |value: Value| Value::Map(Payload::from([("at".to_owned(), value)]));
    let point = || Value::List(vec![13.4.into(), 52.5.into()]);
    let bad = Value::List(vec![52.5.into(), 113.4.into()]);
    let id = "0191D2A47B3C7DEF8ABC0123456789AB";
    for record in [
        Record::new(1).field("id", id).field("about", "Häuser"),
        Record::new(1).field_value("id", Value::List(vec![id.into(), Value::Null])),
        Record::new(1).field_value("site", site(point())),
        Record::new(1).field_value("site", site(Value::List(vec![point(), Value::Null, point()]))),
        Record::new(1).field_value("site", Value::List(vec![site(point()), site(Value::Null), 7.into()])),
    ] {
        assert_eq!(spec().check_record("records[0]", &record), Ok(()));
    }
    for (record, expected) in [
        (
            Record::new(1).field("id", "0191d2a4"),
            "records[0].payload.id: declared as uuid, the value is of type text (32 hexadecimal digits as text",
        ),
        (
            Record::new(1).field("id", 7),
            "records[0].payload.id: declared as uuid, the value is of type integer",
        ),
        (
            Record::new(1).field("about", 7),
            "records[0].payload.about: declared as text:german, the value is of t",
        ),
        (
            Record::new(1).field_value("site", site(bad)),
            "records[0].payload.site.at: declared as geo: the latitude must be -90 to 90, got 113.4",
        ),
        (
            Record::new(1).field_value("site", site(Value::List(vec![point(), "x".into()]))),
            "records[0].payload.site.at: declared as geo: a value of type text is not a point; a point is",
        ),
        (
            Record::new(1).field_value("site", site(Value::List(vec![1.into(), 2.into(), 3.into()]))),
            "records[0].payload.site.at: declared as geo: a value of type integer is not a point",
        ),
    ] {
        let error = error_of(record);
        assert!(error.starts_with(expected), "{error} is not {expected}");
    }
}

#[test]
fn records_can_have_zero_vectors() {
    assert!(spec().check_record("r", &Record::new("a").vector("default", vec![0.0; 3])).is_ok());
    assert!(spec().check_record("r", &Record::new("a").vector("dot", vec![0.0; 3])).is_ok());
}

#[test]
fn invalid_schemas_are_rejected() {
    let error_of = |change: &dyn Fn(&mut CollectionSpec)| {
        let mut spec = spec();
        change(&mut spec);
        spec.check().expect_err("refused").to_string()
    };
    for name in ["", ".", "..", "A/b", "a/", "/b", "a/..", "a/b/c", "a\0", "ä", "%2e/"] {
        assert!(error_of(&|s| s.name = name.into()).contains("spec.name"), "{name}");
    }
    assert!(error_of(&|s| s.name = "x".repeat(256)).contains("256 bytes, the limit is 255"));
    assert!(error_of(&|s| s.partitions = 0).contains("spec.partitions"));
    assert!(
        error_of(&|s| {
            s.fields.insert("hw".into(), FieldType::Bool);
        })
        .contains("`hw.model`")
    );
    assert!(
        error_of(&|s| {
            s.fields.insert("a..b".into(), FieldType::Bool);
        })
        .contains("step is empty")
    );
    let dims = |d| VectorSpec::new(d, Distance::Dot, IndexKind::Flat);
    assert!(
        error_of(&|s| {
            s.vectors.insert("v".into(), dims(0));
        })
        .contains("dims")
    );
    assert!(
        error_of(&|s| {
            s.vectors.insert("v".into(), dims(70_000));
        })
        .contains("1 to 65536, got 70000")
    );
}

#[test]
fn datetime_notations_are_comparable() {
    let text = datetime_micros(&"2026-01-01T00:00:00Z".into());
    assert_eq!(text, datetime_micros(&Value::Int(1_767_225_600_000)));
    assert_eq!(text, datetime_micros(&"2026-01-01T01:00:00+01:00".into()));
    assert_eq!(datetime_micros(&"2026-13-01T00:00:00Z".into()), None);
    assert_eq!(datetime_micros(&Value::Int(i64::MAX)), None);
}

#[test]
fn max_distance_inverts_score() {
    for distance in [Distance::Cosine, Distance::Dot, Distance::Euclidean] {
        for score in [-1e30, -7.25, -1.0, -0.3, -1e-9, -0.0, 0.0, 1e-9, 0.1, 0.7, 0.999_999_9, 1.0, 3.5, 1e30]
        {
            let Some(farthest) = distance.max_distance(score) else {
                let score_max = if distance == Distance::Cosine { 1.0 } else { 0.0 };
                assert!(distance != Distance::Dot && score > score_max, "{distance:?} {score}");
                continue;
            };
            assert!(distance.score(farthest) >= score, "{distance:?} {score}: {farthest}");
            let beyond = farthest.next_up();
            assert!(
                farthest == f32::INFINITY || distance.score(beyond) < score,
                "{distance:?} {score}: {beyond}"
            );
        }
        assert_eq!(distance.max_distance(f32::NEG_INFINITY), Some(f32::INFINITY));
        assert_eq!(distance.max_distance(f32::NAN), None);
    }
    assert_eq!(
        Distance::Cosine.max_distance(1.0).map(|d| d > 0.0),
        Some(true),
        "distances that round to 1 score 1"
    );
}

#[test]
fn shard_key_prefixes_select_slots() {
    let strategy = Strategy::ShardKey { delimiter: b'/' };
    let slot = |key: &str| strategy.slot(&key.into());
    assert_eq!((slot("file-17"), slot("file-17/3"), slot("file-17/3/x")), (865, 865, 865));
    assert_eq!(slot("17"), slot("17/3"), "a number counts as its decimal text");
    assert_eq!(strategy.slots_of_prefix("file-17/"), 865..866);
    assert_eq!(strategy.slots_of_prefix("file-17/00/1"), 865..866);
    assert_eq!(strategy.slots_of_prefix("file-17"), 0..SLOTS);
    assert_eq!(Strategy::ConsistentHash.slots_of_prefix("file-17/"), 0..SLOTS);
    assert!(strategy.is_hashed() && strategy.slots() == SLOTS);

    let splits = vec![5.into(), "a".into(), "ab".into(), "abc".into(), "b".into()];
    let ranges = Strategy::Range { splits };
    for (prefix, slots) in [
        ("a", 2..5),
        ("ab", 3..5),
        ("abb", 3..4),
        ("abcd", 4..5),
        ("b", 5..6),
        ("B", 1..2),
        ("4", 0..2),
        ("5", 1..2),
    ] {
        assert_eq!(ranges.slots_of_prefix(prefix), slots, "{prefix}");
        for key in ["", "0", "a", "bc", "z", "\u{10ffff}"].map(|rest| Key::from(format!("{prefix}{rest}"))) {
            assert!(slots.contains(&ranges.slot(&key)), "{key} of {prefix}");
        }
    }
    let spec = |delimiter| CollectionSpec { strategy: Strategy::ShardKey { delimiter }, ..spec() };
    spec(b'/').check().unwrap();
    for wrong in [b'\0', b'\n', 0x7f, 0x80, 0xff] {
        assert!(spec(wrong).check().unwrap_err().to_string().starts_with("spec.shard_delimiter: must be"));
    }
}

#[test]
fn stored_strategies_are_unchanged() {
    let encoded = |strategy: &Strategy| postcard::to_vec(strategy).unwrap();
    assert_eq!(encoded(&Strategy::ConsistentHash), [0]);
    assert_eq!(encoded(&Strategy::Range { splits: vec![] }), [1, 0]);
    assert_eq!(encoded(&Strategy::ShardKey { delimiter: b'/' }), [2, b'/']);
}

#[test]
fn key_prefix_length_is_checked() {
    check_key_prefix("key_prefix", "f").unwrap();
    check_key_prefix("key_prefix", &"f".repeat(KEY_BYTES_MAX)).unwrap();
    for wrong in [String::new(), "f".repeat(KEY_BYTES_MAX + 1)] {
        assert!(check_key_prefix("key_prefix", &wrong).unwrap_err().to_string().starts_with("key_prefix: "));
    }
}

#[test]
fn strict_collections_accept_declared_names_with_dots() {
    let spec = CollectionSpec { strict: true, ..spec() };
    let is_accepted = |name: &str| {
        let payload = Payload::from([(name.to_owned(), Value::Null)]);
        spec.check_payload("record", &payload).is_ok()
    };
    assert!(["cpu", "hw", "hw.model"].into_iter().all(is_accepted));
    for name in ["cp", "cpu2", "hw.", "hw.mod", "hw.model.x", "model", "", "."] {
        assert!(!is_accepted(name), "{name}");
    }
}
