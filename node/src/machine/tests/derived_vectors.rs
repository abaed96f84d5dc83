//! A derived vector never belongs to an older text.

use flotilla_model::patch::{Patch, PayloadEdit};
use flotilla_model::schema::{Distance, Embedding, IndexKind, VectorSlot, VectorSpec, text_hash};
use flotilla_storage::row::stored_vectors;

use super::*;
use crate::machine::command::{FilterPatch, PatchRow, PatchStep, PayloadRules};

/// Only the leader knows the embedding: the store of [`open`] has another description.
fn leader_spec() -> CollectionSpec {
    CollectionSpec {
        vectors: [("v".into(), VectorSpec::new(1, Distance::Dot, IndexKind::Flat))].into(),
        embeddings: [("v".into(), Embedding { fields: vec!["t".into()], ..Default::default() })].into(),
        ..Default::default()
    }
}

fn rules() -> PayloadRules {
    let mut rules = PayloadRules::default();
    rules.derived.update(&leader_spec());
    rules
}

/// `embedded` is the text from which a router has computed the vector of the patch.
fn by_key(patch: Patch, embedded: Option<&str>) -> Operation {
    let mut rules = rules();
    rules.derived.text_hashes.extend(embedded.map(|text| ((0, 0), text_hash(text))));
    let vectors = stored_vectors(&patch.vectors, &leader_spec()).unwrap();
    let row = PatchRow {
        key: patch.key.to_bytes(),
        edit: patch.edit,
        vectors,
        unset_vectors: vec![],
        if_version: None,
    };
    patch_keys(vec![row], rules)
}

fn new_text() -> PayloadEdit {
    Patch::new(1).set("t", "new").edit
}

#[test]
fn patches_keep_only_vectors_of_the_present_text() {
    let with_vector = Patch::new(1).vector("v", vec![2.0]);
    let filter = Filter::Exists("t".into());
    let in_steps = FilterPatch { filter: filter.clone(), edit: new_text(), layout: 0 };
    for (operation, expected) in [
        (by_key(Patch::new(1).set("other", "new").set("t", "old"), None), Some(1.0)),
        (by_key(Patch::new(1).set("t", "new"), None), None),
        (by_key(Patch::new(1).unset("t"), None), None),
        (by_key(with_vector.clone().set("t", "new"), None), Some(2.0)),
        (by_key(with_vector.clone().set("t", "new"), Some("new")), Some(2.0)),
        (by_key(with_vector.clone().set("t", "new"), Some("other")), None),
        (by_key(with_vector, Some("older")), Some(1.0)),
        (
            Operation::Patch(
                PatchTarget::Matching(FilterPatch { filter, edit: new_text(), layout: 0 }, None),
                rules(),
            ),
            None,
        ),
        (
            Operation::Patch(
                PatchTarget::Matching(in_steps, Some(PatchStep::Change(vec![1.into()]))),
                rules(),
            ),
            None,
        ),
    ] {
        let case = format!("{operation:?}");
        let dir = tempfile::tempdir().unwrap();
        let mut replica = open(dir.path());
        replica.store.declare_vectors(1, &leader_spec().stored_vectors());
        let record = Record::new(1).field("t", "old").vector("v", vec![1.0]);
        replica.apply(
            1,
            Operation::Upsert(vec![StoredRow::from_domain(&record, &leader_spec()).unwrap()].into()),
        );
        assert!(matches!(replica.apply(2, operation), Reply::PerRecord { affected: 1, .. }), "{case}");
        replica.publish(2);
        let view = replica.store.view();
        let (segment, row) = view.find(&record.key).unwrap().unwrap();
        let stored = view.stored(view.segment(segment).unwrap(), row).unwrap();
        assert_eq!(stored.vectors.first().map(|vector| vector.values[0]), expected, "{case}");
    }
}

#[test]
fn patch_of_a_leader_that_lacks_a_vector_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = open(dir.path());
    let mut slots = leader_spec().stored_vectors();
    slots.push(VectorSlot { column: "w#1".into(), ..slots[0].clone() });
    replica.store.declare_vectors(1, &slots);
    let patch = || by_key(Patch::new(1).set("t", "new"), None);
    assert_eq!(replica.apply(1, patch()), Reply::Rejected(Rejection::Moved));
    // This leader knows no derived vector at all.
    let mut first = patch();
    let Operation::Patch(_, rules) = &mut first else { panic!("{first:?}") };
    rules.derived.update(&CollectionSpec::default());
    assert_eq!(replica.apply(2, first), Reply::Rejected(Rejection::Moved));
}
