//! Tests for uuid, geo and language text fields that are declared after some rows were sealed: filters return
//! the same rows before and after the segments are rewritten, and after a restart.

use flotilla_model::filter::Filter;
use flotilla_model::fulltext::Language;
use flotilla_model::record::{Payload, Value};
use flotilla_model::schema::FieldType;

use super::*;

pub(super) fn declared() -> Arc<CollectionSpec> {
    let mut spec = test_data::spec(DIMS as u32);
    let fields = [
        ("id", FieldType::Uuid),
        ("at", FieldType::Geo),
        ("said", FieldType::text(Language::English)),
        ("prose", FieldType::TEXT),
    ];
    spec.fields.extend(fields.map(|(path, kind)| (path.to_owned(), kind)));
    Arc::new(spec)
}

pub(super) fn filters() -> Vec<Filter> {
    let words =
        |field: &str, query: &str, any| Filter::Match { field: field.into(), query: query.into(), any };
    let id = "0000000a-0000-0000-0000-000000000000";
    vec![
        Filter::Equal("id".into(), id.into()),
        Filter::In(
            "id".into(),
            vec![id.replace('-', "").into(), "{00000005-0000-0000-0000-000000000000}".into()],
        ),
        Filter::Prefix("id".into(), "0000000".into()),
        Filter::Within { field: "at".into(), lat: 0.0, lon: 179.0, radius_m: 1e6 },
        Filter::WithinBox { field: "at".into(), top: 5.0, left: 170.0, bottom: -5.0, right: -170.0 },
        words("said", "run connection", false),
        words("said", "runs upload", true),
        Filter::Phrase("said".into(), "host running".into()),
        Filter::Prefix("said".into(), "Hosts".into()),
        words("prose", "running", true),
        Filter::Not(Box::new(Filter::Exists("at".into()))),
    ]
}

/// Returns a record as written before the fields were declared: only some of its values are valid for them.
pub(super) fn record(rng: &mut TestRandom, key: u64) -> Record {
    let id = |rng: &mut TestRandom| {
        let plain = format!("{:08X}000000000000000000000000", rng.below(20));
        match rng.below(4) {
            0 => Value::from(plain),
            1 => Value::from(format!("{{{plain}}}")),
            2 => Value::from("0000000a"),
            _ => Value::Int(10),
        }
    };
    let point = |rng: &mut TestRandom| {
        let lat = rng.below(20) as i64 - 10;
        let lon = rng.below(50) as i64 + 155;
        let lon = if lon > 180 { lon - 360 } else { lon };
        match rng.below(5) {
            0 => Value::Map(Payload::from([("lat".into(), lat.into()), ("lon".into(), lon.into())])),
            1 => Value::List(vec![lon.into(), lat.into()]),
            2 => Value::List(vec![
                Value::List(vec![lon.into(), lat.into()]),
                Value::List(vec![0.into(), 0.into()]),
            ]),
            3 => Value::List(vec![lon.into(), 91.into()]),
            _ => Value::Null,
        }
    };
    let text = |rng: &mut TestRandom| {
        let words = ["Hosts", "run", "running", "connected", "connections", "uploads", "7"];
        let words: Vec<&str> = (0..rng.below(6)).map(|_| words[rng.below(words.len())]).collect();
        Value::from(words.join(" "))
    };
    let mut record = Record::new(key);
    let values = [("id", id(rng)), ("at", point(rng)), ("said", text(rng)), ("prose", text(rng))];
    for (name, value) in values {
        if !rng.one_in(6) {
            record.payload.insert(name.to_owned(), value);
        }
    }
    record
}

fn check(store: &Store, records: &[Record]) {
    for filter in filters() {
        let filter = CompiledFilter::new(&filter, &declared()).unwrap();
        let expected = records.iter().filter(|record| filter.matches(&record.key, &record.payload)).count();
        let found: usize = matching(&store.view(), &filter).iter().map(|rows| rows.count()).sum();
        assert_eq!(found, expected, "{filter:?}");
    }
}

#[test]
fn late_fields_match_in_old_and_new_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut rng = TestRandom::new(8);
    let mut records = Vec::new();
    for index in 1..=3_u64 {
        let more: Vec<Record> = (0..120).map(|n| record(&mut rng, index * 1_000 + n)).collect();
        store.upsert(index, rows(&more)).unwrap();
        store.publish(index);
        records.extend(more);
        if index < 3 {
            assert!(store.freeze(index, Vec::new()));
            store.seal().unwrap();
        }
        if index == 1 {
            store.set_spec(declared());
        }
    }
    check(&store, &records);
    assert_eq!(store.status().stale_records, 120);
    while store.compact(&Progress::new()).unwrap() {}
    assert_eq!(store.status().stale_records, 0);
    check(&store, &records);
    assert!(store.freeze(3, Vec::new()));
    store.seal().unwrap();
    check(&store, &records);
    store.verify().unwrap();
    drop(store);
    let store = Store::open(dir.path(), declared(), options()).unwrap().0;
    check(&store, &records);
}

/// Writes and seals a segment with `count` records.
fn write_segment(store: &Store, count: u64) {
    let index = store.durable_index() + 1;
    let mut rng = TestRandom::new(index);
    let records: Vec<Record> = (0..count).map(|n| record(&mut rng, index * 1_000 + n)).collect();
    store.upsert(index, rows(&records)).unwrap();
    store.publish(index);
    assert!(store.freeze(index, Vec::new()));
    store.seal().unwrap();
}

#[test]
fn progress_is_incomplete_until_new_fields_are_indexed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    write_segment(&store, 300);
    write_segment(&store, 100);
    store.set_spec(declared());
    for progress in [0.0, 0.25] {
        assert_eq!(store.status().index_progress, progress);
        assert!(store.compact(&Progress::new()).unwrap());
    }
    assert_eq!(store.status().index_progress, 1.0);
    store.set_spec(spec());
    assert_eq!(store.status().index_progress, 1.0, "dropped fields need no index");
}

#[test]
fn new_fields_are_indexed_although_other_merges_are_always_due() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    write_segment(&store, 300);
    store.set_spec(declared());
    for _ in 0..2 {
        (0..options().fan_in).for_each(|_| write_segment(&store, 2));
        assert!(store.compact(&Progress::new()).unwrap());
    }
    assert_eq!(store.status().stale_records, 0);
}
