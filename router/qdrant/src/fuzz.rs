//! The fuzz target for bodies in JSON. Compiled only for tests and with the feature `fuzz`.

use std::sync::Arc;

use flotilla_model::ids::{CollectionId, Epoch};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::{
    CollectionSpec, Datatype, Distance, FieldType, IndexKind, VectorForm, VectorSpec,
};
use flotilla_router::nodes::placement::PinnedPlacement;

use crate::failure::Failure;
use crate::target::TargetCollection;
use crate::{points_write, query};

/// Reads a body. The first byte selects the request: `u` for an upsert, `o` for a list of operations, any
/// other for a query.
///
/// # Panics
/// If the body is neither accepted nor rejected as invalid or unsupported.
pub fn qdrant_json(bytes: &[u8]) {
    if let Err(failure) = check(bytes) {
        assert!(matches!(failure.code.as_u16(), 400 | 422 | 501), "{failure:?}");
    }
}

fn check(bytes: &[u8]) -> Result<(), Failure> {
    match bytes {
        [kind @ (b'u' | b'o'), json @ ..] => points_write::check_body(*kind == b'u', json, collection()?),
        [_, json @ ..] => query::check_body(json, &collection()?),
        [] => Ok(()),
    }
}

/// Returns a collection with each form of vectors.
fn collection() -> Result<TargetCollection, Failure> {
    let vector = |dims, form| VectorSpec { form, ..VectorSpec::new(dims, Distance::Dot, IndexKind::Flat) };
    let vectors = [
        ("default", vector(2, VectorForm::Dense(Datatype::F32))),
        ("multi", vector(2, VectorForm::Multi(Datatype::F32))),
        ("words", vector(0, VectorForm::Sparse)),
    ];
    let spec = CollectionSpec {
        name: "c".to_owned(),
        vectors: vectors.map(|(name, vector)| (name.to_owned(), vector)).into(),
        fields: [("n".to_owned(), FieldType::Integer)].into(),
        ..Default::default()
    };
    let placement = CollectionPlacement {
        id: CollectionId::nil(),
        spec,
        epoch: Epoch(1),
        partitions: Vec::new(),
        slots: Vec::new().into(),
        slot_move: None,
        replacements: Default::default(),
        tenancy: None,
    };
    let map = PlacementMap { collections: [placement].into(), ..Default::default() };
    let placement = PinnedPlacement::new(Arc::new(map), "c").ok_or_else(|| Failure::no_collection("c"))?;
    TargetCollection::new("c".to_owned(), placement)
}

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{corpus, replay};

    use super::*;

    #[test]
    fn replay_qdrant_json_corpus() {
        for (name, bytes) in corpus("qdrant_json").iter().filter(|(name, _)| name.starts_with("seed-")) {
            assert_eq!(check(bytes), Ok(()), "{name}");
        }
        replay("qdrant_json", 20_000, qdrant_json);
    }
}
