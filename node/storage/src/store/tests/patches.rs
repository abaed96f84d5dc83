//! Tests of patches in place: which files they leave alone, and which ones keep their former values.

use std::time::Duration;

use flotilla_model::fulltext::Analyzer;
use flotilla_model::record::Value;
use flotilla_model::schema::FieldType;

use super::*;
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
        let mut spec = test_data::spec(DIMS as u32);
        spec.fields
            .extend(text_fields.iter().map(|name| (name.to_string(), FieldType::Text(Analyzer::LEGACY))));
        let dir = tempfile::tempdir().unwrap();
        let in_place = InPlace::new(&spec, true);
        let options = Options { compression: Compression::None, ..options() };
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
fn other_vector_or_text_needs_a_whole_row() {
    let patched = Patched::new(&["body"]);
    let mut vector = TestRandom::new(1).floats(DIMS);
    vector[0] = vector[0].next_up().next_up();
    let changed =
        [record(1).vector("a", vector), record(2).field("body", "new"), record(3).vector("b", vec![1.0; 2])];
    patched.write(changed.into_iter().chain([record(4).field("n", 1)]));
    assert_eq!(patched.store.status().growing_rows, 3);
}

#[test]
fn manifest_keeps_its_format_until_the_first_patch() {
    let patched = Patched::new(&[]);
    let version = || std::fs::read(patched.store.manifest_path()).unwrap()[8];
    assert_eq!(version(), 6);
    patched.write([record(1).field("n", 1)].into_iter());
    patched.settle();
    assert_eq!(version(), 7);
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
        let parts = view
            .segments()
            .flat_map(|segment| segment.words(&TextField::new("body", &Analyzer::LEGACY)).unwrap());
        parts.map(|part| part.index.totals().words).sum()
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
