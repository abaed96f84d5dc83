//! Tests for small and unusual data.

use flotilla_model::filter::Filter;
use flotilla_model::record::Payload;
use flotilla_model::schema::FieldType;

use super::*;

#[test]
fn empty_state_can_be_sealed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    assert!(store.view().is_empty() && store.view().find(&1.into()).unwrap().is_none());
    assert!(!store.freeze(0, Vec::new()), "nothing was applied");
    assert_eq!(store.seal().unwrap(), None);
    assert_eq!(store.upsert(1, Vec::new()).unwrap(), WriteCount::default());
    assert_eq!(store.delete(2, &[7.into()]).unwrap(), 0);
    store.publish(2);
    assert!(store.freeze(2, b"m".to_vec()));
    assert!(!store.freeze(2, b"m".to_vec()), "frozen already");
    assert_eq!(store.seal().unwrap(), Some(2));
    assert_eq!(store.durable_index(), 2);
    assert!(!store.compact(&Progress::new()).unwrap() && !store.build_graph(&Progress::new()).unwrap());
    drop(store);
    assert_eq!(open(dir.path()).1, RestoredState { applied: 2, machine: b"m".to_vec() });
}

#[test]
fn deletions_alone_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let record = Record::new(1).field("n", 1);
    store.upsert(1, rows(&[record.clone(), Record { key: 2.into(), ..record }])).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    assert_eq!(store.seal().unwrap(), Some(1));
    assert_eq!(store.delete(2, &[1.into(), 1.into()]).unwrap(), 1);
    store.publish(2);
    assert!(store.freeze(2, Vec::new()));
    assert_eq!(store.seal().unwrap(), Some(2));
    drop(store);
    let (store, _) = open(dir.path());
    let view = store.view();
    assert_eq!((view.live(), view.find(&1.into()).unwrap()), (1, None));
    assert!(view.find(&2.into()).unwrap().is_some());
    // Half of the rows are deleted, so the segment is rewritten. After the last row is deleted, it is
    // removed.
    assert!(store.compact(&Progress::new()).unwrap());
    assert_eq!(store.view().segment(0).unwrap().rows(), 1);
    store.delete(3, &[2.into()]).unwrap();
    store.publish(3);
    assert!(!store.compact(&Progress::new()).unwrap(), "a replay would need the deleted row");
    assert!(store.freeze(3, Vec::new()));
    store.seal().unwrap();
    assert!(store.compact(&Progress::new()).unwrap());
    assert!(store.view().is_empty());
    assert_eq!(store.status().disk_bytes, 0);
}

#[test]
fn deleted_rows_do_not_count_as_stored() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let text = "x".repeat(1_000);
    let records: Vec<Record> = (0..10).map(|n: u64| Record::new(n).field("text", text.as_str())).collect();
    store.upsert(1, rows(&records)).unwrap();
    let growing = store.status().stored_bytes;
    assert!((10_000..20_000).contains(&growing), "{growing}");
    // An overwritten record counts once.
    store.upsert(2, rows(&records[..5])).unwrap();
    assert_eq!(store.status().stored_bytes, growing);
    store.delete(3, &(0..5).map(Key::from).collect::<Vec<Key>>()).unwrap();
    assert_eq!(store.status().stored_bytes, growing / 2);
    store.publish(3);
    assert!(store.freeze(3, Vec::new()));
    store.seal().unwrap();
    assert!(store.status().stored_bytes > 0);
    store.delete(4, &(5..10).map(Key::from).collect::<Vec<Key>>()).unwrap();
    assert_eq!(store.status().stored_bytes, 0);
    assert!(store.status().disk_bytes > 0, "the files remain until the next merge");
}

#[test]
fn last_row_of_a_key_wins() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let batch = [Record::new(1).field("n", 1), Record::new(2), Record::new(1).field("n", 3)];
    assert_eq!(store.upsert(1, rows(&batch)).unwrap(), WriteCount { affected: 2, inserted: 2 });
    assert!(store.view().is_empty(), "not published");
    store.publish(1);
    let view = store.view();
    let (_, row) = view.find(&1.into()).unwrap().unwrap();
    assert_eq!(view.segment(0).unwrap().payload(row).unwrap(), batch[2].payload);
    assert_eq!(view.live(), 2);
}

#[test]
fn invalid_row_rejects_the_command() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let good = rows(&[Record::new(1).vector("b", vec![1.0, 2.0])]).remove(0);
    let mut short = good.clone();
    short.vectors[0].values.pop();
    let mut unknown_vector = good.clone();
    unknown_vector.vectors[0].ordinal = 9;
    let without_key = StoredRow { key: Vec::new(), ..good.clone() };
    for invalid in [short, unknown_vector, without_key] {
        assert!(store.upsert(1, vec![good.clone(), invalid]).is_err());
    }
    store.publish(1);
    assert!(store.view().is_empty());
}

#[test]
fn late_field_matches_in_old_segments() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let record = |key: u64| Record::new(key).field("later", (key % 3) as i64);
    for index in 1..=3_u64 {
        store.upsert(index, rows(&[record(index * 2), record(index * 2 + 1)])).unwrap();
        store.publish(index);
        if index < 3 {
            assert!(store.freeze(index, Vec::new()));
            store.seal().unwrap();
        }
        if index == 1 {
            let mut wider = test_data::spec(DIMS as u32);
            wider.fields.insert("later".into(), FieldType::Integer);
            store.set_spec(Arc::new(wider));
        }
    }
    let mut wider = test_data::spec(DIMS as u32);
    wider.fields.insert("later".into(), FieldType::Integer);
    let filter = CompiledFilter::new(&Filter::Equal("later".into(), 1.into()), &wider).unwrap();
    let view = store.view();
    let counts: Vec<usize> = matching(&view, &filter).iter().map(|rows| rows.count()).collect();
    assert_eq!(counts.iter().sum::<usize>(), (2..8).filter(|key| key % 3 == 1).count());
    assert_eq!(view.len(), 3);
    drop(view);
    // The first segment is rewritten to index the new field; the second already indexes it.
    assert_eq!(store.status().stale_records, 2);
    assert!(store.compact(&Progress::new()).unwrap());
    assert_eq!(store.status().stale_records, 0);
    assert!(!store.compact(&Progress::new()).unwrap());
    let view = store.view();
    let indexed = view.segments().filter(|segment| segment.column("later").unwrap().is_some());
    assert_eq!(indexed.count(), 2, "the third is still growing");
    let counts: Vec<usize> = matching(&view, &filter).iter().map(|rows| rows.count()).collect();
    assert_eq!(counts.iter().sum::<usize>(), (2..8).filter(|key| key % 3 == 1).count());
}

#[test]
fn rewritten_segment_keeps_its_graph() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let mut rng = TestRandom::new(5);
    let record = |key: u64| Record::new(key).vector("a", rng.floats(DIMS)).field("later", (key % 3) as i64);
    let records: Vec<Record> = (0..400).map(record).collect();
    store.upsert(1, rows(&records)).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    while store.build_graph(&Progress::new()).unwrap() {}
    let mut wider = test_data::spec(DIMS as u32);
    wider.fields.insert("later".into(), FieldType::Integer);
    store.set_spec(Arc::new(wider));
    let indexed = |store: &Store| store.view().segments().all(|segment| segment.is_indexed("a"));
    assert!(indexed(&store), "the test needs a graph");
    let cancelled = Progress::new();
    cancelled.cancel();
    assert!(matches!(store.compact(&cancelled), Err(Fault::Cancelled)));
    assert!(store.compact(&Progress::new()).unwrap());
    assert!(indexed(&store) && store.status().stale_records == 0);
    assert!(!store.build_graph(&Progress::new()).unwrap(), "nothing is left to build");
    store.verify().unwrap();
    drop(store);
    let (store, _) = open(dir.path());
    assert!(indexed(&store));
    assert_eq!(store.view().live(), 400);
}

#[test]
fn unusual_payloads_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let long = "x".repeat(100_000);
    let payload = Payload::from([("s".into(), long.as_str().into()), ("f".into(), f64::MAX.into())]);
    let wide = Record { payload, ..Record::new("wide") };
    store.upsert(1, rows(&[wide.clone(), Record::new("empty")])).unwrap();
    store.publish(1);
    assert!(store.freeze(1, Vec::new()));
    store.seal().unwrap();
    let view = store.view();
    let (segment, row) = view.find(&"wide".into()).unwrap().unwrap();
    assert_eq!(view.segment(segment).unwrap().payload(row).unwrap(), wide.payload);
    let (segment, row) = view.find(&"empty".into()).unwrap().unwrap();
    assert!(view.segment(segment).unwrap().payload(row).unwrap().is_empty());
    assert_eq!(view.segment(segment).unwrap().vector("a", row).unwrap(), None);
}

#[test]
fn few_rows_of_a_closing_store_stay_in_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(5);
    let mut oracle = Oracle::default();
    // The last rows are worth a segment, which also receives the earlier ones.
    for (index, rows, has_segment) in [(1, 6, false), (2, 6, false), (3, 50, true)] {
        let (store, restored) = open(dir.path());
        assert_eq!(restored.applied, index - 1);
        compare(&store.view(), &oracle, &mut rng);
        let command = upsert(&mut rng, rows);
        assert_eq!(apply(&store, index, &command), oracle.apply(index, &command));
        store.replace_conditions(WorkConditions { is_closing: true, ..Default::default() });
        assert!(store.freeze(index, Vec::new()));
        assert_eq!(store.seal().unwrap(), Some(index));
        compare(&store.view(), &oracle, &mut rng);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1 + usize::from(has_segment));
        assert!(store.status().disk_bytes > 0);
    }
    compare(&open(dir.path()).0.view(), &oracle, &mut rng);
}
