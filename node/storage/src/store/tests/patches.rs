//! Tests of patches in place: which files they leave alone, and which ones keep their former values.

use std::time::Duration;

use flotilla_model::fulltext::Analyzer;
use flotilla_model::record::Value;
use flotilla_model::schema::FieldType;

use super::*;
use crate::sealed::{Draft, Source};
use crate::store::background::SegmentChange;
use crate::{PastState, TextField};

const ROWS: u64 = 30;

fn record(key: u64) -> Record {
    let vector = TestRandom::new(key).floats(DIMS);
    Record::new(key).vector("a", vector).field("n", 0).field("body", format!("word{key} secret{key}x"))
}

/// A store with one indexed segment.
struct Patched {
    dir: tempfile::TempDir,
    store: Store,
    in_place: InPlace,
}

impl Patched {
    fn new(text_fields: &[&str]) -> Patched {
        let patched = Patched::without_history(text_fields);
        patched.store.allow_history();
        patched
    }

    fn without_history(text_fields: &[&str]) -> Patched {
        Patched::with_options(text_fields, options())
    }

    fn with_options(text_fields: &[&str], options: Options) -> Patched {
        let mut spec = test_data::spec(DIMS as u32);
        spec.fields
            .extend(text_fields.iter().map(|name| (name.to_string(), FieldType::Text(Analyzer::LEGACY))));
        let dir = tempfile::tempdir().unwrap();
        let in_place = InPlace::new(true);
        let options = Options { compression: Compression::None, ..options };
        let (store, _) = Store::open(dir.path(), Arc::new(spec), options).unwrap();
        let patched = Patched { dir, store, in_place };
        patched.write((0..ROWS).map(record));
        patched.settle();
        assert!(patched.store.build_graph(&Progress::new()).unwrap());
        patched
    }

    fn write(&self, records: impl Iterator<Item = Record>) {
        let index = self.store.view().at + 1;
        self.store.upsert_with(index, rows(&records.collect::<Vec<_>>()), Some(&self.in_place)).unwrap();
        self.store.publish(index);
    }

    fn settle(&self) {
        self.store.freeze(self.store.view().at, Vec::new());
        while self.store.seal().unwrap().is_some() {}
        while self.store.fold_patches(Duration::MAX, &Progress::new()).unwrap() {}
    }

    fn files(&self) -> Vec<String> {
        fs::read_tree(self.dir.path()).unwrap().files
    }

    fn count_files(&self, part: &str) -> usize {
        self.files().iter().filter(|name| name.contains(part)).count()
    }

    fn contains(&self, text: &str) -> bool {
        let mut contents =
            self.files().into_iter().map(|name| std::fs::read(self.dir.path().join(name)).unwrap());
        contents.any(|content| memchr::memmem::find(&content, text.as_bytes()).is_some())
    }
}

fn field(view: &View, key: u64, name: &str) -> Option<Value> {
    let (segment, row) = view.locate(&Key::Number(key).to_bytes()).unwrap()?;
    segment.payload(row).unwrap().remove(name)
}

#[test]
fn upserts_with_equal_vectors_and_texts_write_neither() {
    let patched = Patched::new(&["body"]);
    let list = patched.store.segment_list();
    for n in 1..=20 {
        patched.write((0..ROWS).map(|key| record(key).field("n", n).field(&format!("new{}", n % 6), n)));
        patched.settle();
    }
    assert!(patched.store.segment_list().has_segments_of(&list));
    assert_eq!(["vectors.0", "graph.0", "words."].map(|part| patched.count_files(part)), [1; 3]);
    assert!(
        patched.count_files("payload/rows") <= 5 && patched.count_files("patches.") <= 4,
        "{:?}",
        patched.files()
    );
    assert_eq!(field(&patched.store.view(), 3, "n"), Some(20.into()));
    let past = patched.store.past_view(&PastState { at: 8, ..Default::default() }, &PastState::default());
    assert_eq!(field(&past.unwrap().unwrap(), 3, "n"), Some(7.into()));
    assert_eq!(patched.store.status().growing_rows, 0);
}

#[test]
fn folds_without_a_history_leave_no_files_of_patches() {
    let patched = Patched::without_history(&[]);
    for n in 1..=3 {
        patched.write((0..ROWS).map(|key| record(key).field("n", n)));
        patched.settle();
    }
    assert_eq!(["patches.", "payload/rows"].map(|part| patched.count_files(part)), [0, 2]);
}

#[test]
fn only_a_row_that_keeps_no_vector_is_written_whole() {
    let patched = Patched::new(&["body"]);
    let mut vector = TestRandom::new(1).floats(DIMS);
    vector[0] = vector[0].next_up().next_up();
    let changed =
        [record(2).field("body", "new"), record(3).vector("b", vec![1.0; 2]), record(4).field("n", 1)];
    patched.write(changed.into_iter());
    assert_eq!(patched.store.status().growing_rows, 0);
    patched.write([record(1).vector("a", vector)].into_iter());
    assert_eq!(patched.store.status().growing_rows, 1);
}

#[test]
fn changed_text_is_indexed_alone() {
    let patched = Patched::new(&["body", "title"]);
    let words = |name| {
        let parts =
            patched.store.view().segment(0).unwrap().words(&TextField::new(name, &Analyzer::LEGACY)).unwrap();
        parts[0].indexes().map(|index| (index.totals().records, index.serial())).collect::<Vec<_>>()
    };
    let body = words("body");
    // The group of five rows stays beside that of one. With 1/4 of the rows, one group replaces all.
    for (keys, records) in [(0..5, &[0, 5][..]), (5..6, &[0, 5, 1]), (6..8, &[8])] {
        patched.write(keys.map(|key| record(key).field("title", "new")));
        patched.settle();
        assert_eq!(words("title").iter().map(|(records, _)| *records).collect::<Vec<_>>(), records);
        assert_eq!(words("body"), body);
    }
    assert_eq!(["vectors.0", "graph.0"].map(|part| patched.count_files(part)), [1; 2]);
}

#[test]
fn new_vector_for_all_rows_links_all_other_data() {
    let patched = Patched::new(&["body"]);
    patched.store.delete(2, &[Key::Number(0)]).unwrap();
    patched.store.publish(2);
    let before = patched.dir.path().join("before");
    let segment = patched.store.view().segment(0).unwrap().sealed_files().unwrap().0;
    segment.link_into(&before).unwrap();
    drop(segment);
    for keys in [1..10, 10..20, 20..ROWS] {
        assert!(!patched.store.compact(&Progress::new()).unwrap());
        patched.write(keys.map(|key| record(key).vector("b", vec![key as f32; 2])));
        patched.settle();
    }
    assert!(patched.store.compact(&Progress::new()).unwrap());
    let view = patched.store.view();
    let segment = view.segment(0).unwrap();
    assert!(!segment.has_vector_layers("b") && segment.live() == 29);
    assert_eq!(segment.vector("b", 7).unwrap(), Some(Vector::Dense(vec![7.0; 2])));
    let dir = segment.sealed_files().unwrap().0.dir().to_owned();
    let names = fs::read_tree(&before).unwrap().files;
    let shared = names
        .iter()
        .filter(|name| ["vectors.0", "graph.0", "payload/"].iter().any(|start| name.starts_with(start)));
    assert!(shared.clone().count() > 5);
    for name in shared {
        let links = fs::link_count(&dir.join(name)).unwrap();
        // On Windows, the former link of a mapped file can wait in the trash.
        assert!(links == 2 || cfg!(windows) && links == 3, "{name} has {links} links");
    }
    let past = patched.store.past_view(&PastState { at: 1, ..Default::default() }, &PastState::default());
    let past = past.unwrap().unwrap();
    assert_eq!((past.live(), past.segment(0).unwrap().vector("b", 7).unwrap()), (ROWS, None));
}

#[test]
fn quota_counts_the_growth_of_records_and_not_their_patches() {
    let patched = Patched::new(&[]);
    patched.write([record(ROWS)].into_iter());
    let write = |key, text: &str| {
        patched.write([record(key).field("text", text.repeat(10_000))].into_iter());
        patched.store.status().stored_bytes
    };
    // The first record is sealed, and the second one is not.
    for key in [1, ROWS] {
        let before = patched.store.status().stored_bytes;
        let after = write(key, "x");
        assert!((10_000..10_100).contains(&(after - before)), "{before} {after}");
        assert_eq!([write(key, "y"), write(key, "z")], [after; 2]);
    }
}

#[test]
fn erasure_removes_an_overwritten_vector() {
    let patched = Patched::new(&[]);
    let secret = "secretxy";
    let values: Vec<f32> =
        secret.as_bytes().as_chunks().0.iter().map(|word| f32::from_le_bytes(*word)).collect();
    for vector in [values, vec![1.0; 2]] {
        patched.write([record(1).vector("b", vector)].into_iter());
        patched.settle();
    }
    assert!(patched.contains(secret));
    patched.store.erase_history(3).unwrap();
    while patched.store.reclaim(ReclaimGoal::Erase(3), &Progress::new()).unwrap() != ReclaimOutcome::Reached {
    }
    assert!(!patched.contains(secret));
}

/// A fill during a long merge must not end in the memory of the new segment.
#[test]
fn new_segment_folds_the_patches_since_its_floor() {
    let patched = Patched::with_options(&["body"], Options { seal_bytes: 500, ..options() });
    patched.store.allow_history();
    let claim =
        patched.store.claim_one(patched.store.view().segment(0).unwrap().identity().unwrap()).unwrap();
    let mut draft = Draft::new(vec![Source::Sealed(claim.segments[0].clone())], 1);
    let shapes = patched.store.state.lock().shapes.clone();
    let number = patched.store.state.lock().take_number();
    let merged = Arc::new(patched.store.write(number, &draft, &shapes, &Progress::new()).unwrap());
    for n in 1..=3 {
        patched.write(
            (0..ROWS).map(|key| record(key).field("body", format!("t{n}")).vector("b", vec![n as f32; 2])),
        );
        patched.settle();
    }
    patched.store.fold_later_patches(&merged, &mut draft, &Progress::new()).unwrap();
    let change = SegmentChange {
        removed: vec![claim.segments[0].number()],
        added: vec![(merged.clone(), Some(draft))],
        ..Default::default()
    };
    patched.store.commit_change(change).unwrap();
    assert!(merged.patches().log.is_empty());
    drop((claim, merged));
    let Patched { dir, store, .. } = patched;
    let spec = store.spec();
    drop(store);
    let (store, _) = Store::open(dir.path(), spec, options()).unwrap();
    for n in 1..=3 {
        let view = store.past_view(&PastState { at: n + 1, ..Default::default() }, &PastState::default());
        let view = view.unwrap().unwrap();
        for key in 0..ROWS {
            assert_eq!(field(&view, key, "body"), Some(format!("t{n}").into()));
            assert_eq!(
                view.segment(0).unwrap().vector("b", key as u32).unwrap(),
                Some(Vector::Dense(vec![n as f32; 2]))
            );
        }
    }
}

#[test]
fn erasure_removes_overwritten_values_and_keeps_the_vectors() {
    for is_folded in [false, true] {
        let patched = Patched::new(&[]);
        patched.write([record(1).field("body", "second value")].into_iter());
        if is_folded {
            patched.settle();
        }
        patched.write([record(1).field("body", "third value")].into_iter());
        patched.store.freeze(3, Vec::new());
        patched.store.seal().unwrap();
        assert!(patched.contains("secret1x") && patched.contains("second value"));
        patched.store.erase_history(3).unwrap();
        assert!(!patched.store.is_erased(3));
        while patched.store.reclaim(ReclaimGoal::Erase(3), &Progress::new()).unwrap()
            != ReclaimOutcome::Reached
        {}
        assert!(patched.store.is_erased(3) && !patched.store.retains_dead_data(3));
        assert!(!patched.contains("secret1x") && !patched.contains("second value"));
        assert_eq!(field(&patched.store.view(), 1, "body"), Some("third value".into()));
        assert_eq!(patched.store.status().unindexed_vectors, 0);
    }
}

#[test]
fn text_field_that_is_declared_later_has_the_patched_words() {
    let patched = Patched::new(&[]);
    let words = |view: &View| -> u64 {
        let field = TextField::new("body", &Analyzer::LEGACY);
        let parts: Vec<_> = view.segments().flat_map(|segment| segment.words(&field).unwrap()).collect();
        let counts = parts.iter().flat_map(|part| part.sources()).map(|source| {
            let outdated =
                source.outdated.iter().map(|row| u64::from(source.index.lengths().unwrap().of(row)));
            source.index.totals().words - outdated.sum::<u64>()
        });
        counts.sum()
    };
    patched.write([record(ROWS)].into_iter());
    let first = patched.store.view();
    patched.write([1, ROWS].into_iter().map(|key| record(key).field("body", "one two three")));
    let second = patched.store.view();
    patched.write([record(2).field("body", "one")].into_iter());
    let all = 2 * (ROWS + 1);
    assert_eq!([&second, &patched.store.view(), &first].map(words), [all + 2, all + 1, all]);
    patched.settle();
    assert_eq!(words(&patched.store.view()), all + 1);
}

#[test]
fn damaged_history_of_patches_ends_the_history() {
    let patched = Patched::new(&[]);
    patched.write((0..ROWS).map(|key| record(key).field("n", 1)));
    patched.settle();
    let name = patched.files().into_iter().find(|name| name.contains("patches.")).unwrap();
    let Patched { dir, store, .. } = patched;
    drop(store);
    std::fs::write(dir.path().join(&name), [0; 9]).unwrap();
    let (store, _) = open(dir.path());
    let read = || store.past_view(&PastState { at: 1, ..Default::default() }, &PastState::default());
    let Err(Fault::Damaged { file, .. }) = read() else { panic!("the damage is not reported") };
    assert!(store.abandon_past_file(&file));
    assert!(read().unwrap().is_none());
    assert_eq!(field(&store.view(), 1, "n"), Some(1.into()));
}

#[test]
fn patches_of_a_counter_share_the_patched_text_of_their_record() {
    let patched = Patched::new(&[]);
    let with_text = || record(3).field("body", "x".repeat(100_000));
    patched.write([with_text()].into_iter());
    let before = patched.store.state.lock().patch_bytes();
    let first = patched.store.view().at;
    (1..=50).for_each(|n| patched.write([with_text().field("n", n)].into_iter()));
    assert!(patched.store.state.lock().patch_bytes() - before < 50 * 400);
    let log = patched.store.state.lock().sealed[0].patches().log.clone();
    let mut replayed = crate::patches::PatchLog::default();
    for (at, patch) in (first..).zip(log.patches(0..log.len())) {
        replayed.push(&patch);
        assert_eq!(log.until(at).state(3), replayed.state(3), "{at}");
    }
}

#[test]
fn few_large_patches_leave_the_memory() {
    let patched = Patched::with_options(&[], Options { seal_rows: 10_000, ..options() });
    patched.write((ROWS..5_000).map(record));
    patched.settle();
    let write = |key: u64, n: usize| {
        let in_place = InPlace::new(true);
        let view = patched.store.view();
        let (segment, row) = view.locate(&Key::Number(key).to_bytes()).unwrap().unwrap();
        let vectors = in_place.copy(&view, segment, row).unwrap().vectors;
        let new = rows(&[record(key).field("body", "x".repeat(500_000 + n))]).remove(0);
        patched.store.upsert_with(view.at + 1, vec![StoredRow { vectors, ..new }], Some(&in_place)).unwrap();
        patched.store.publish(view.at + 1);
    };
    // Overwritten values leave while the writes continue.
    (0..5).for_each(|n| write(100, n));
    assert!(patched.store.needs_seal());
    assert!(patched.store.freeze(patched.store.view().at, Vec::new()));
    patched.store.seal().unwrap();
    assert!(patched.store.fold_patches(Duration::ZERO, &Progress::new()).unwrap());
    // Present values leave after a pause.
    (101..106).for_each(|key| write(key, 0));
    assert!(patched.store.is_worth_sealing() && !patched.store.needs_seal());
    patched.settle();
    assert_eq!(patched.store.state.lock().patch_bytes(), 0);
}

#[test]
fn patches_add_little_to_the_cost_of_a_large_filter() {
    use flotilla_model::filter::{Bounds, Filter};

    let patched = Patched::with_options(&[], Options { seal_rows: 10_000, ..options() });
    patched.write((ROWS..1_000).map(record));
    patched.settle();
    let range = |n: i64| {
        let bounds =
            Bounds { gte: Some((10 * n).into()), lt: Some((10 * n + 3).into()), ..Bounds::default() };
        Filter::Range("n".into(), bounds)
    };
    let any = Filter::Any((1..=1_000).map(range).collect());
    let none = Filter::All((1..=1_000).map(|n| Filter::Not(Box::new(range(n)))).collect());
    let count = |filter: &Filter| {
        let filter = CompiledFilter::new(filter, &patched.store.spec()).unwrap();
        let before = flotilla_meter::usage().work;
        let view = patched.store.view();
        let count: usize = view.segments().map(|segment| segment.matching(&filter).unwrap().count()).sum();
        (count, flotilla_meter::usage().work - before)
    };
    let costs = [&any, &none].map(|filter| count(filter).1);
    patched.write((100..900).map(|key| record(key).field("n", key as i64)));
    for ((filter, expected), cost) in [(&any, 240), (&none, 760)].into_iter().zip(costs) {
        let (found, work) = count(filter);
        assert!(found == expected && work < cost + 5_000_000, "{found} rows cost {work} instead of {cost}");
    }
}

#[test]
fn former_rows_of_a_large_record_leave_the_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(dir.path());
    let write = |index: LogIndex, key: u64| {
        apply(&store, index, &Command::Upsert(vec![Record::new(key).field("list", "x".repeat(400_000))]));
    };
    (1..=15).for_each(|index| write(index, 0));
    assert!(store.needs_seal());
    write(16, 1);
    assert!(!store.needs_seal(), "the live rows outweigh them");
}
