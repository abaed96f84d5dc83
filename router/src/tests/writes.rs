//! Conditional writes and patches: how the router splits them by partition and merges the responses.

use flotilla_model::patch::{Patch, PayloadEdit};
use flotilla_proto::convert::{edit_to_wire, patch_to_wire};
use flotilla_proto::v1::WriteMode;
use flotilla_proto::v1::patch_request::Target;
use tonic::Code;

use super::*;

fn upsert_in(mode: WriteMode, records: impl Iterator<Item = Record>) -> v1::UpsertRequest {
    v1::UpsertRequest { mode: mode.into(), ..upsert(records) }
}

/// Returns (key, position, version) of each conflict.
fn conflicts(conflicts: &[v1::Conflict]) -> Vec<(u64, u32, u64)> {
    let number = |key: &Option<v1::Key>| match key.as_ref().unwrap().kind {
        Some(v1::key::Kind::Number(n)) => n,
        _ => panic!("not a number: {key:?}"),
    };
    conflicts.iter().map(|c| (number(&c.key), c.index, c.version)).collect()
}

#[tokio::test]
async fn write_conflicts_keep_request_order() {
    let mut harness = TestRouter::with_records(10).await;
    let insert = upsert_in(WriteMode::InsertOnly, [12, 3, 11, 0, 9, 13].into_iter().map(record));
    let response = harness.records.upsert(insert).await.unwrap().into_inner();
    assert_eq!(response.upserted, 3);
    let conflicting = conflicts(&response.conflicts);
    assert_eq!(
        conflicting.iter().map(|(key, position, _)| (*key, *position)).collect::<Vec<_>>(),
        [(3, 1), (0, 3), (9, 4)]
    );
    assert!(conflicting.iter().all(|(_, _, version)| *version > 0));

    let update = upsert_in(WriteMode::UpdateOnly, [20, 12, 21].into_iter().map(record));
    let response = harness.records.upsert(update).await.unwrap().into_inner();
    assert_eq!((response.upserted, conflicts(&response.conflicts)), (1, vec![(20, 0, 0), (21, 2, 0)]));

    let versions =
        [Record { version: conflicting[0].2, ..record(3) }, Record { version: 777, ..record(0) }, record(9)];
    let response =
        harness.records.upsert(upsert_in(WriteMode::IfVersion, versions.into_iter())).await.unwrap();
    let response = response.into_inner();
    assert_eq!(
        (response.upserted, conflicts(&response.conflicts)),
        (1, vec![(0, 1, conflicting[1].2), (9, 2, conflicting[2].2)])
    );
}

#[tokio::test]
async fn text_key_that_is_written_as_number_is_that_number() {
    let mut harness = TestRouter::with_records(10).await;
    let texts = || ["3", "003", "42"].map(|text| Key::Text(text.to_owned()));
    let replaced = upsert(texts().into_iter().map(Record::new));
    let response = harness.records.upsert(replaced).await.unwrap().into_inner();
    assert_eq!((response.upserted, response.inserted, harness.fake.len()), (3, 2, 12));

    let keys = texts().iter().map(key_to_wire).collect();
    let get = v1::GetRequest { collection: "vms".into(), keys, ..Default::default() };
    let found = harness.records.get(get.clone()).await.unwrap().into_inner().records;
    let found: Vec<v1::Key> = found.into_iter().filter_map(|record| record.key).collect();
    assert_eq!(found, [key(3), key_to_wire(&"003".into()), key(42)]);

    let target = Some(v1::delete_request::Target::Keys(v1::KeyList { keys: vec![get.keys[0].clone()] }));
    let delete = v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: "vms".into(),
        target,
        request: None,
    };
    assert_eq!(harness.records.delete(delete).await.unwrap().into_inner().deleted, 1);
    let left = harness.records.get(get).await.unwrap().into_inner().records;
    assert_eq!(left.len(), 2);
}

#[tokio::test]
async fn upsert_stream_counts_conflicts() {
    let mut harness = TestRouter::with_records(10).await;
    let batches = vec![upsert_in(WriteMode::InsertOnly, (5..15).map(record)), upsert((0..3).map(record))];
    let response = harness.records.upsert_stream(tokio_stream::iter(batches)).await.unwrap().into_inner();
    assert_eq!((response.upserted, response.batches, response.conflict_count), (8, 2, 5));
}

#[tokio::test]
async fn unknown_write_mode_is_rejected() {
    let mut harness = TestRouter::with_collection().await;
    let request = v1::UpsertRequest { mode: 5, ..upsert((0..1).map(record)) };
    let error = harness.records.upsert(request).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::InvalidArgument, "mode: must be 0 to 4, got 5"));
    assert_eq!(harness.fake.seen("write").len(), 0);
}

fn patches(patches: Vec<Patch>) -> v1::PatchRequest {
    let patches = patches.into_iter().map(patch_to_wire).collect();
    let target = Some(Target::Patches(v1::PatchList { patches, ..Default::default() }));
    v1::PatchRequest { undo_step: 0, sync_term: 0, collection: "vms".into(), target, request: None }
}

fn matching(filter: Option<v1::Filter>, edit: PayloadEdit) -> v1::PatchRequest {
    let (set, unset) = edit_to_wire(edit);
    let target = Some(Target::Matching(v1::PatchMatching { filter, set, unset }));
    v1::PatchRequest { undo_step: 0, sync_term: 0, collection: "vms".into(), target, request: None }
}

#[tokio::test]
async fn patch_conflicts_keep_request_order() {
    let mut harness = TestRouter::with_records(10).await;
    let list = [20, 3, 21, 7, 0].map(|n| Patch::new(n).set("power.state", "on")).to_vec();
    let response = harness.records.patch(patches(list)).await.unwrap().into_inner();
    assert_eq!((response.patched, response.conflict_count), (3, 2));
    assert_eq!(conflicts(&response.conflicts), [(20, 0, 0), (21, 2, 0)]);
    assert_eq!(response.coverage.unwrap().partitions_answered, 3);

    let edit = Patch::new(0).set("seen", true).unset("power.state").edit;
    let response = harness.records.patch(matching(cpu(3), edit)).await.unwrap().into_inner();
    assert_eq!((response.patched, response.conflict_count), (2, 0), "records 3 and 7");
    let count = |filter: Filter| v1::CountRequest {
        collection: "vms".into(),
        filter: Some(filter_to_wire(&filter)),
        read: None,
    };
    let powered_on =
        harness.records.count(count(Filter::Equal("power.state".into(), "on".into()))).await.unwrap();
    let seen = harness.records.count(count(Filter::Equal("seen".into(), true.into()))).await.unwrap();
    assert_eq!((powered_on.into_inner().count, seen.into_inner().count), (1, 2));
}

#[tokio::test]
async fn invalid_patch_rejects_whole_batch() {
    let mut harness = TestRouter::with_records(3).await;
    let before = harness.fake.seen("write").len();
    for (request, message) in [
        (patches(vec![Patch::new(1).set("a", 1), Patch::new(2)]), "patches[1]: changes nothing"),
        (patches(vec![Patch::new(1).set("a", 1).set("a.b", 1)]), "patches[0]: `a.b` lies within `a`"),
        (patches(vec![Patch::new(1).vector("default", vec![1.0])]), "patches[0].vectors[default]"),
        (matching(None, Patch::new(0).set("a", 1).edit), "matching.filter: is missing"),
        (matching(cpu(1), PayloadEdit::default()), "matching: changes nothing"),
        (v1::PatchRequest { collection: "vms".into(), ..Default::default() }, "target: "),
    ] {
        let error = harness.records.patch(request).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().starts_with(message), "{}", error.message());
    }
    assert_eq!(harness.fake.seen("write").len(), before);
}
