//! Changes of collections and of aliases.

use std::collections::BTreeMap;

use flotilla_model::Violation;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::AliasChange;
use flotilla_model::schema::{CollectionChange, TargetRecall, check_annotation_bytes, check_max};
use flotilla_model::tenant::check_collection;

use super::collection::{target_recalls_from_wire, vector_from_wire, vector_to_wire};
use super::embedding::{embedding_to_wire, embeddings_from_wire};
use super::fields::{
    WireFields, fields_from_wire, fields_to_wire, text_settings_from_wire, text_settings_to_wire,
};
use crate::v1;
use crate::v1::alias_change::Action;

/// Converts the change of a collection.
pub fn collection_change_from_wire(
    request: v1::UpdateCollectionRequest,
) -> Result<CollectionChange, Violation> {
    check_annotation_bytes(&request.annotations)?;
    let target_recalls = target_changes_from_wire(&request)?;
    let embeddings = embeddings_from_wire(&request.add_vectors);
    let mut idf = request.idf;
    let mut add_vectors = BTreeMap::new();
    for (name, params) in request.add_vectors {
        idf.extend(params.idf.then(|| (name.clone(), true)));
        add_vectors.insert(name.clone(), vector_from_wire(&name, params)?);
    }
    let fields =
        WireFields { types: request.add_fields, languages: request.languages, analyzers: request.analyzers };
    Ok(CollectionChange {
        add_fields: fields_from_wire("add_fields", fields)?,
        text_settings: text_settings_from_wire(request.text_settings)?,
        annotations: request.annotations,
        embeddings,
        is_lenient: request.lenient,
        drop_fields: request.drop_fields,
        add_vectors,
        drop_vectors: request.drop_vectors,
        idf,
        ef_search: request.ef_search,
        target_recalls,
        replication_factor: request.replication_factor,
    })
}

/// Returns the new target recall by vector name, or `None` for the default.
fn target_changes_from_wire(
    request: &v1::UpdateCollectionRequest,
) -> Result<BTreeMap<String, Option<TargetRecall>>, Violation> {
    let added = target_recalls_from_wire("add_vectors", &request.add_vectors)?;
    let mut targets: BTreeMap<_, _> = added.into_iter().map(|(name, target)| (name, Some(target))).collect();
    targets.extend(request.reset_target_recall.iter().map(|name| (name.clone(), None)));
    for (name, share) in &request.target_recall {
        let field =
            if name.is_empty() { "target_recall".to_owned() } else { format!("target_recall[{name}]") };
        if targets.get(name) == Some(&None) {
            return Err(Violation::new(
                field,
                "cannot be combined with reset_target_recall for the same vector",
            ));
        }
        targets.insert(name.clone(), Some(TargetRecall::from_field(field, *share)?));
    }
    Ok(targets)
}

/// Converts the change of the collection `name` to a message.
pub fn collection_change_to_wire(name: &str, change: &CollectionChange) -> v1::UpdateCollectionRequest {
    let WireFields { types: add_fields, languages, analyzers } = fields_to_wire(&change.add_fields);
    let add_vectors = change.add_vectors.keys().chain(change.embeddings.keys()).map(|name| {
        let params = change.add_vectors.get(name).map(vector_to_wire).unwrap_or_default();
        let embedding = change.embeddings.get(name).cloned().map(embedding_to_wire);
        (name.clone(), v1::VectorParams { embedding, ..params })
    });
    let targets = change.target_recalls.iter();
    let resets = targets.clone().filter(|(_, target)| target.is_none());
    v1::UpdateCollectionRequest {
        name: name.to_owned(),
        add_fields,
        languages,
        analyzers,
        text_settings: text_settings_to_wire(&change.text_settings),
        annotations: change.annotations.clone(),
        lenient: change.is_lenient,
        drop_fields: change.drop_fields.clone(),
        add_vectors: add_vectors.collect(),
        drop_vectors: change.drop_vectors.clone(),
        idf: change.idf.clone(),
        ef_search: change.ef_search.clone(),
        target_recall: targets
            .filter_map(|(name, target)| Some((name.clone(), f32::from((*target)?))))
            .collect(),
        reset_target_recall: resets.map(|(name, _)| name.clone()).collect(),
        replication_factor: change.replication_factor,
    }
}

/// Converts changes of aliases, and checks the new names.
pub fn alias_changes_from_wire(changes: Vec<v1::AliasChange>) -> Result<Vec<AliasChange>, Violation> {
    check_max("changes", "changes", BATCH_MAX, changes.len())?;
    let changes =
        changes.into_iter().enumerate().map(|(n, v1::AliasChange { alias, action })| match action {
            Some(Action::Collection(collection)) => {
                check_collection(&format!("changes[{n}].alias"), &alias)?;
                Ok(AliasChange::Set { alias, collection })
            }
            Some(Action::RenameTo(to)) => {
                check_collection(&format!("changes[{n}].rename_to"), &to)?;
                Ok(AliasChange::Rename { alias, to })
            }
            Some(Action::Remove(true)) => Ok(AliasChange::Remove { alias }),
            Some(Action::Remove(false)) | None => Err(Violation::new(
                format!("changes[{n}]"),
                "has no action: set collection, remove or rename_to",
            )),
        });
    changes.collect()
}

/// Converts the change of an alias to a message.
pub fn alias_change_to_wire(change: AliasChange) -> v1::AliasChange {
    let (alias, action) = match change {
        AliasChange::Set { alias, collection } => (alias, Action::Collection(collection)),
        AliasChange::Rename { alias, to } => (alias, Action::RenameTo(to)),
        AliasChange::Remove { alias } => (alias, Action::Remove(true)),
    };
    v1::AliasChange { alias, action: Some(action) }
}
