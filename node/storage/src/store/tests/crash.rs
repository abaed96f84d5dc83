//! Tests that a store recovers from a crash at specific steps.

use std::fs;

use super::*;
use crate::manifest::MANIFEST;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn segments(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.filter(|name| name.starts_with("seg-")).collect();
    names.sort();
    names
}

/// Applies commands, and freezes and seals after every `interval` of them. Returns the expected content after
/// each command.
fn fill(store: &Store, rng: &mut TestRandom, commands: u64, interval: u64) -> Vec<Oracle> {
    let mut states = vec![Oracle::default()];
    for index in 1..=commands {
        let command = if rng.one_in(4) { delete(rng, 4) } else { upsert(rng, 10) };
        let mut oracle = states[states.len() - 1].clone();
        assert_eq!(apply(store, index, &command), oracle.apply(index, &command));
        states.push(oracle);
        if index % interval == 0 {
            assert!(store.freeze(index, index.to_le_bytes().to_vec()));
            assert_eq!(store.seal().unwrap(), Some(index));
        }
    }
    states
}

/// Opens the folder. Checks that it contains the state at the manifest's index, and that no other files
/// remain.
fn assert_restores(dir: &Path, index: LogIndex, states: &[Oracle], rng: &mut TestRandom) {
    let (store, restored) = open(dir);
    assert_eq!(restored.applied, index);
    compare(&store.view(), &states[index as usize], rng);
    store.verify().unwrap();
    let listed =
        store.state.lock().sealed.iter().map(|s| format!("seg-{}", s.number())).collect::<BTreeSet<_>>();
    assert_eq!(segments(dir).into_iter().collect::<BTreeSet<_>>(), listed);
    assert!(!dir.join(format!("{MANIFEST}.new")).exists());
    // Interrupted background steps can be repeated.
    while store.compact(&Progress::new()).unwrap() || store.build_graph(&Progress::new()).unwrap() {}
    compare(&store.view(), &states[index as usize], rng);
}

#[test]
fn crash_during_seal_is_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(5);
    let store_dir = dir.path().join("p");
    let (store, _) = open(&store_dir);
    let states = fill(&store, &mut rng, 12, 4);
    drop(store);
    let manifest = fs::read(store_dir.join(MANIFEST)).unwrap();
    assert_restores(&store_dir, 12, &states, &mut rng);

    // The segment's folder exists, but the manifest is still the old one. A new one may exist under its
    // temporary name, complete or truncated.
    let store_dir = dir.path().join("q");
    let mut rng = TestRandom::new(5);
    let (store, _) = open(&store_dir);
    let _ = fill(&store, &mut rng, 8, 4);
    let old_manifest = fs::read(store_dir.join(MANIFEST)).unwrap();
    drop(store);
    for (n, staged) in
        [None, Some(&manifest[..]), Some(&manifest[..manifest.len() / 2])].into_iter().enumerate()
    {
        let crashed = dir.path().join(format!("left-{n}"));
        copy(&dir.path().join("p"), &crashed);
        copy(&store_dir, &crashed);
        fs::write(crashed.join(MANIFEST), &old_manifest).unwrap();
        if let Some(staged) = staged {
            fs::write(crashed.join(format!("{MANIFEST}.new")), staged).unwrap();
        }
        assert_restores(&crashed, 8, &states, &mut TestRandom::new(n as u64));
    }
}

#[test]
fn crash_during_compaction_is_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(6);
    let store_dir = dir.path().join("p");
    let (store, _) = open(&store_dir);
    let states = fill(&store, &mut rng, 16, 4);
    let old_manifest = fs::read(store_dir.join(MANIFEST)).unwrap();
    // The view keeps the folders of merged segments.
    let view = store.view();
    let old_segments = segments(&store_dir);
    assert!(store.compact(&Progress::new()).unwrap());
    assert!(segments(&store_dir).len() > old_segments.len(), "merged folders remain while a view uses them");
    let crashed = dir.path().join("before");
    copy(&store_dir, &crashed);
    fs::write(crashed.join(MANIFEST), old_manifest).unwrap();
    assert_restores(&crashed, 16, &states, &mut rng);
    let crashed = dir.path().join("after");
    copy(&store_dir, &crashed);
    assert_restores(&crashed, 16, &states, &mut rng);
    // Without the view, the next step removes them.
    compare(&view, &states[16], &mut rng);
    store.remove_retired();
    assert!(store.has_retired());
    drop(view);
    store.remove_retired();
    assert!(!store.has_retired());
    assert!(segments(&store_dir).len() < old_segments.len());
}

#[test]
fn graph_missing_from_manifest_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(8);
    let store_dir = dir.path().join("p");
    let (store, _) = open(&store_dir);
    let states = fill(&store, &mut rng, 14, 14);
    let old_manifest = fs::read(store_dir.join(MANIFEST)).unwrap();
    assert!(store.build_graph(&Progress::new()).unwrap());
    drop(store);
    let folder = store_dir.join(&segments(&store_dir)[0]);
    fs::copy(folder.join("graph.0"), folder.join("graph.0.new")).unwrap();
    assert!(open(&store_dir).0.view().segment(0).unwrap().is_indexed("a"));
    assert!(!folder.join("graph.0.new").exists());
    fs::write(store_dir.join(MANIFEST), old_manifest).unwrap();
    assert!(!open(&store_dir).0.view().segment(0).unwrap().is_indexed("a"));
    assert!(!folder.join("graph.0").exists());
    assert_restores(&store_dir, 14, &states, &mut rng);
}

#[test]
fn lost_manifest_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(9);
    let (store, restored) = open(dir.path());
    assert_eq!(restored, RestoredState { applied: 0, machine: Vec::new() });
    let _ = fill(&store, &mut rng, 4, 4);
    drop(store);
    fs::remove_file(dir.path().join(MANIFEST)).unwrap();
    let fault = Store::open(dir.path(), spec(), options()).unwrap_err();
    assert!(fault.to_string().contains("MANIFEST"), "{fault}");
    Store::destroy(dir.path()).unwrap();
    assert!(!dir.path().exists());
    fs::create_dir_all(dir.path()).unwrap();
}

#[test]
fn cancelled_compaction_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(10);
    let (store, _) = open(dir.path());
    let states = fill(&store, &mut rng, 16, 4);
    let old_segments = segments(dir.path());
    let progress = Progress::new();
    progress.cancel();
    assert!(matches!(store.compact(&progress), Err(Fault::Cancelled)));
    assert_eq!(segments(dir.path()), old_segments);
    compare(&store.view(), &states[16], &mut rng);
    assert!(store.compact(&Progress::new()).unwrap(), "the segments are free again");
}

#[test]
fn hard_linked_copy_opens_as_store() {
    let dir = tempfile::tempdir().unwrap();
    let mut rng = TestRandom::new(12);
    let (store, _) = open(&dir.path().join("p"));
    let states = fill(&store, &mut rng, 13, 4);
    assert!(store.compact(&Progress::new()).unwrap());
    let copy = dir.path().join("copy");
    assert_eq!(store.link_into(&copy).unwrap().0, 12);
    // Later changes to the original do not affect the copy.
    assert!(store.freeze(13, Vec::new()));
    store.seal().unwrap();
    drop(store);
    Store::destroy(&dir.path().join("p")).unwrap();
    assert_restores(&copy, 12, &states, &mut rng);
}
