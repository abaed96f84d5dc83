//! Exports of random histories are restored with the same records.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_index::Progress;
use flotilla_model::backup::{BaseState, BlobKind};
use flotilla_model::key_set::{KeyRange, KeySet};
use flotilla_model::limits::SLOTS;
use flotilla_model::record::{Key, Record, Vector};
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind, Strategy, VectorSpec};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::row::StoredVector;
use crate::{Fault, Options, Store, StoredRow, View};

fn spec() -> Arc<CollectionSpec> {
    let vectors = ["v", "w"]
        .map(|name| (name.to_owned(), VectorSpec::new(4, Distance::Cosine, IndexKind::default())))
        .into();
    Arc::new(CollectionSpec { name: "c".into(), vectors, ..CollectionSpec::default() })
}

fn options() -> Options {
    Options { graph_rows_min: 10, fan_in: 2, index_threads: 1, part_bytes_min: 16, ..Options::default() }
}

fn row(key: u64, value: f32) -> StoredRow {
    let record = Record {
        key: Key::Number(key),
        vectors: [("v".to_owned(), Vector::Dense(vec![value, 1.0, 2.0, 3.0]))].into(),
        payload: Default::default(),
        version: 0,
        expires_at_ms: key.is_multiple_of(3).then_some(key + 1),
    };
    StoredRow::from_domain(&record, &spec()).unwrap()
}

fn records(view: &View, hidden: &KeySet) -> BTreeMap<Vec<u8>, StoredRow> {
    let rows =
        view.segments().flat_map(|segment| segment.live_rows().map(|row| segment.stored(row).unwrap()));
    rows.filter(|row| !hidden.contains(&row.key)).map(|row| (row.key.clone(), row)).collect()
}

fn restore(export: &Export, folder: &mut StagedFolder) {
    for (n, blob) in export.content().blobs.iter().enumerate() {
        let read = |offset, len| export.read(n, offset, len as usize).unwrap().unwrap();
        let mut start = 0;
        for file in &blob.files {
            folder.write(&file.path, 0, &read(start, file.bytes)).unwrap();
            start += file.bytes;
        }
        if blob.kind != BlobKind::Files {
            let sequence = folder.sequence().unwrap_or(0) + 1;
            match (blob.kind, read(0, blob.bytes)) {
                (BlobKind::KeptKeys, page) => {
                    folder.keep(sequence, &KeptKeys::decode(&page).unwrap()).unwrap()
                }
                (_, page) => folder.apply(sequence, ChangePage::decode(&page).unwrap()).unwrap(),
            }
        }
    }
}

fn slots(range: std::ops::Range<usize>) -> KeySet {
    KeySet::of(&Strategy::ConsistentHash, range)
}

/// Writes, deletes, seals and merges at random.
fn change(store: &Store, random: &mut SmallRng) {
    for _ in 0..random.random_range(1..8) {
        let index = store.view().at + 1;
        let keys: Vec<u64> = (0..20).map(|_| random.random_range(0..150)).collect();
        match random.random_range(0..6) {
            4 | 5 => patch(store, index, &keys),
            0 => drop(store.delete(index, &keys.into_iter().map(Key::Number).collect::<Vec<_>>()).unwrap()),
            _ => drop(store.upsert(index, keys.iter().map(|key| row(*key, index as f32)).collect()).unwrap()),
        }
        store.publish(index);
        if random.random_bool(0.4) {
            store.freeze(index, Vec::new());
            store.seal().unwrap();
            store.fold_patches(std::time::Duration::MAX, &Progress::new()).unwrap();
            store.build_graph(&Progress::new()).unwrap();
            store.compact(&Progress::new()).unwrap();
        }
    }
}

/// Sets or removes a field of the existing ones among these records, in place. After the log index 2, also
/// changes the second vector of some.
fn patch(store: &Store, index: u64, keys: &[u64]) {
    let view = store.view();
    let mut rows: Vec<StoredRow> =
        keys.iter().filter_map(|key| view.copy_of(&Key::Number(*key).to_bytes()).unwrap()).collect();
    for row in &mut rows {
        row.replace_payload(&[(format!("f{}", index % 2), (index as i64).into())].into()).unwrap();
        row.version = 0;
        if index > 2 && row.key.last().is_some_and(|byte| (u64::from(*byte) + index).is_multiple_of(2)) {
            let vector = StoredVector { ordinal: 1, norm: 1.0, values: vec![index as f32; 4] };
            row.set_vector(1, (!index.is_multiple_of(5)).then_some(vector));
        }
    }
    store.upsert_with(index, rows, Some(&crate::InPlace::new(true))).unwrap();
}

#[test]
fn patched_records_need_no_new_blob_with_vectors() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), spec(), options()).unwrap().0;
    let keys: Vec<u64> = (0..50).collect();
    let seal = |index| {
        store.freeze(index, Vec::new());
        store.seal().unwrap();
        store.fold_patches(std::time::Duration::MAX, &Progress::new()).unwrap();
        store.build_graph(&Progress::new()).unwrap();
        OwnedRows { view: store.view(), hidden: KeySet::Empty }
    };
    store.upsert(1, keys.iter().map(|key| row(*key, *key as f32)).collect()).unwrap();
    let first = Export::complete(seal(1)).unwrap();
    patch(&store, 2, &keys);
    let rows = seal(2);
    let known = first.content().blobs;
    let base = BaseState { history_id: 1, log_index: 1, records: 50, owned: slots(0..SLOTS) };
    let (without_view, _) = Export::changes_without_view(rows.clone(), &base.owned, &base).unwrap().unwrap();
    for export in
        [Export::complete(rows.clone()).unwrap(), Export::changes(rows, Some(&first)).unwrap(), without_view]
    {
        let blobs = export.content().blobs.into_iter().enumerate();
        let new = blobs.filter(|(_, blob)| {
            !known.contains(blob) && blob.files.iter().all(|file| file.path != "MANIFEST")
        });
        let pages = new
            .map(|(n, blob)| ChangePage::decode(&export.read(n, 0, blob.bytes as usize).unwrap().unwrap()));
        let sizes: Vec<_> =
            pages.map(Result::unwrap).map(|page| (page.written.len(), page.patched.len())).collect();
        assert_eq!(sizes, [(0, 50)]);
    }
}

#[test]
#[ignore = "slow"]
fn backup_and_changes_restore_the_owned_records() {
    for seed in 0..flotilla_tests::size::default_or_long(1, 4) {
        let dir = tempfile::tempdir().unwrap();
        let mut random = SmallRng::seed_from_u64(seed);
        let store = Store::open(&dir.path().join("source"), spec(), options()).unwrap().0;
        let mut folder = StagedFolder::open(&dir.path().join("target"), spec(), options()).unwrap();
        let mut base: Option<Export> = None;
        let mut state = BaseState::default();
        let mut pending = None::<PendingDigest>;
        for round in 0..10 {
            change(&store, &mut random);
            let hidden = slots(0..[0, 0, 300, 600][random.random_range(0..4)]);
            let owned = slots(0..SLOTS).difference(&hidden);
            let rows = OwnedRows { view: store.view(), hidden: hidden.clone() };
            let export = match round % 3 {
                _ if base.is_none() => Export::complete(rows).unwrap(),
                1 => {
                    let (export, digest) =
                        Export::changes_without_view(rows, &owned, &state).unwrap().unwrap();
                    pending = Some(digest);
                    export
                }
                _ => Export::changes(rows, base.as_ref()).unwrap(),
            };
            let export = base.insert(export);
            restore(export, &mut folder);
            let log_index = store.view().at;
            let live = export.content().records;
            state = BaseState { history_id: 1, log_index, records: live, owned };
            assert_eq!(export.content().digests.is_none(), pending.is_some());
            // The digest arrives when the next export exists.
            if round % 3 == 1 {
                continue;
            }
            pending.take().inspect(|digest| digest.compute().unwrap());
            let restored = folder.view().unwrap();
            let content = export.content();
            assert_eq!(records(&restored, &KeySet::Empty), records(&store.view(), &hidden), "seed {seed}");
            assert_eq!(restored.live(), content.records);
            let digest = ContentDigest::from_wire(&content.digests.unwrap()).total(&spec());
            assert_eq!(ContentDigest::of(&restored).unwrap().total(&spec()), digest);
        }
    }
}

#[test]
fn export_without_a_view_lists_keys_only_if_records_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), spec(), options()).unwrap().0;
    let kinds = |index, key, (log_index, records)| {
        store.upsert(index, vec![row(key, 1.0)]).unwrap();
        store.publish(index);
        let base = BaseState { history_id: 1, log_index, records, owned: slots(0..SLOTS) };
        let rows = OwnedRows { view: store.view(), hidden: KeySet::Empty };
        let (export, _) = Export::changes_without_view(rows, &base.owned, &base).unwrap()?;
        Some(export.content().blobs.iter().map(|blob| blob.kind).collect::<Vec<_>>())
    };
    assert_eq!(kinds(1, 1, (1, 1)).unwrap(), []);
    assert_eq!(kinds(2, 2, (1, 1)).unwrap(), [BlobKind::WrittenRows]);
    assert_eq!(kinds(3, 2, (2, 2)).unwrap(), [BlobKind::KeptKeys, BlobKind::WrittenRows]);
    assert_eq!(kinds(4, 3, (5, 3)), None, "the base is newer");
    assert_eq!(kinds(5, 4, (4, 2)), None, "the base has fewer records");
}

#[test]
fn interrupted_series_of_kept_keys_is_repeated_whole() {
    let dir = tempfile::tempdir().unwrap();
    let open = || StagedFolder::open(dir.path(), spec(), options()).unwrap();
    let written =
        || ChangePage { written: (0..4).map(|key| row(key, 1.0)).collect(), ..ChangePage::default() };
    let kept = |key, covered| KeptKeys { keys: vec![row(key, 1.0).key], covered };
    let mut folder = open();
    folder.apply(1, written()).unwrap();
    folder.keep(2, &kept(0, None)).unwrap();
    assert!(folder.apply(3, written()).is_err());
    drop(folder);
    let mut folder = open();
    assert!(folder.sequence() < Some(2));
    folder.apply(1, written()).unwrap();
    assert!(folder.keep(2, &kept(9, None)).unwrap_err().to_string().contains("a kept record is missing"));
    folder.keep(2, &kept(0, None)).unwrap();
    folder.keep(2, &kept(1, None)).unwrap();
    let splits = vec![Key::Number(3)];
    folder.keep(3, &kept(2, Some(KeySet::of(&Strategy::Range { splits }, [0])))).unwrap();
    let left = records(&folder.view().unwrap(), &KeySet::Empty).into_keys().collect::<Vec<_>>();
    assert_eq!(left, [0, 2, 3].map(|key| row(key, 1.0).key));
}

/// Fixed bytes, because later versions restore these pages.
#[test]
fn layout_of_kept_keys_never_changes() {
    let page = [vec![1], zstd::bulk::compress(&[1, 2, 7, 8, 1, 2, 1, 1, 5, 0], 1).unwrap()].concat();
    let covered = Some(KeySet::Ranges(vec![KeyRange { from: vec![5], to: None }]));
    assert_eq!(KeptKeys::decode(&page).unwrap(), KeptKeys { keys: vec![vec![7, 8]], covered });
    assert!((0..page.len()).all(|len| KeptKeys::decode(&page[..len]).is_err()));
}

#[test]
fn digest_covers_key_vector_and_expiry() {
    let digest = |row: &StoredRow| {
        let mut digest = ContentDigest::default();
        digest.add(row);
        digest.total(&spec())
    };
    let longer = StoredRow { payload: row(6, 1.0).payload, ..row(3, 1.0) };
    for other in [StoredRow { key: row(4, 1.0).key, ..row(3, 1.0) }, row(3, 2.0), longer] {
        assert_ne!(digest(&row(3, 1.0)), digest(&other));
    }
}

#[test]
fn damaged_segment_is_not_exported() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), spec(), options()).unwrap().0;
    store.upsert(1, vec![row(1, 1.0)]).unwrap();
    store.freeze(1, Vec::new());
    store.seal().unwrap();
    let export = || Export::complete(OwnedRows { view: store.view(), hidden: KeySet::Empty }).unwrap();
    let started = export();
    let new = export();
    assert!(started.read(0, 0, 1).unwrap().is_some());
    let path = dir.path().join("seg-1/versions");
    flotilla_env::fs::remove_file(&path).unwrap();
    std::fs::write(&path, [9; 8]).unwrap();
    assert!([started, new].iter().all(|export| matches!(export.read(0, 1, 1), Err(Fault::Damaged { .. }))));
}

#[test]
fn staged_files_stay_inside_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    let mut folder = StagedFolder::open(dir.path(), spec(), options()).unwrap();
    let write = |path: &str, offset| folder.write(path, offset, &[]);
    for path in
        ["", "..", "/etc/x", "seg-1/..", "seg-1/../../x", "seg-1/payload/..", "seg-1/", "seg-x/a", "STAGED"]
    {
        assert!(write(path, 0).is_err(), "{path}");
    }
    assert_eq!(folder.files().unwrap(), []);
    assert!(write("seg-1/keys", 1).unwrap_err().to_string().contains("a piece of the file is missing"));
    assert!(folder.view().is_err(), "the manifest is missing");
}

#[test]
fn linked_vectors_keep_their_fingerprints() {
    const DIMS: usize = 4_096;
    const ROWS: u64 = crate::sealed::PART_BYTES_MIN / (DIMS as u64 * 4);
    let vectors = [("v".to_owned(), VectorSpec::new(DIMS as u32, Distance::Dot, IndexKind::Flat))].into();
    let spec = Arc::new(CollectionSpec { name: "c".into(), vectors, ..CollectionSpec::default() });
    let options = Options { fan_in: 2, ..Options::default() };
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("source"), spec.clone(), options).unwrap().0;
    for index in 1..=2 {
        let records = (index * ROWS..(index + 1) * ROWS)
            .map(|key| Record::new(key).vector("v", vec![key as f32; DIMS]));
        store
            .upsert(index, records.map(|record| StoredRow::from_domain(&record, &spec).unwrap()).collect())
            .unwrap();
        store.publish(index);
        store.freeze(index, Vec::new());
        store.seal().unwrap();
    }
    let hidden = KeySet::default();
    let before =
        Export::complete(OwnedRows { view: store.view(), hidden: hidden.clone() }).unwrap().content();
    assert!(store.compact(&Progress::new()).unwrap());
    let export = Export::complete(OwnedRows { view: store.view(), hidden: hidden.clone() }).unwrap();
    let mut shared = export.content().blobs;
    shared.retain(|blob| before.blobs.iter().any(|old| old.fingerprint == blob.fingerprint));
    assert_eq!(shared.iter().map(|blob| blob.bytes).collect::<Vec<_>>(), [crate::sealed::PART_BYTES_MIN; 2]);
    assert_ne!(shared[0].fingerprint, shared[1].fingerprint);
    let mut folder = StagedFolder::open(&dir.path().join("target"), spec, options).unwrap();
    restore(&export, &mut folder);
    assert!(records(&folder.view().unwrap(), &hidden) == records(&store.view(), &hidden));
}
