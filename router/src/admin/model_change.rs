//! Translates the change of a model into the addition of the vector that later receives the name.

use flotilla_model::Violation;
use flotilla_model::schema::next_name;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::spec_to_wire;
use flotilla_proto::v1;
use tonic::Status;

use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::request::embedding::{check_model, record_models};

/// Completes the new vectors of a request, and renames those that replace themselves. A repeated request
/// changes nothing, and one for the present model cancels an open change.
pub(super) async fn prepare_vectors(
    router: &Router,
    request: &mut v1::UpdateCollectionRequest,
    deadline: Deadline,
) -> Result<(), Status> {
    let changed = request.add_vectors.iter().filter(|(name, params)| {
        params.embedding.as_ref().is_some_and(|embedding| embedding.replaces.as_ref() == Some(*name))
    });
    let changed: Vec<String> = changed.map(|(name, _)| name.clone()).collect();
    if changed.is_empty() {
        return record_models(router, "add_vectors", &mut request.add_vectors, deadline).await;
    }
    let placement = router.placement.sequence(&request.name, deadline).next().await?;
    let present = spec_to_wire(&placement.spec).vectors;
    for name in &changed {
        let Some(old) = present.get(name).filter(|old| old.embedding.is_some()) else {
            let reason = "the collection has no derived vector of this name";
            return Err(invalid(Violation::new(
                format!("add_vectors[{name:.255}].embedding.replaces"),
                reason,
            )));
        };
        request.add_vectors.entry(name.clone()).and_modify(|new| inherit(new, old));
        // The model keeps the weights that the collection has recorded, while the server has them.
        let Some(new) = request.add_vectors.get_mut(name).and_then(|new| new.embedding.as_mut()) else {
            continue;
        };
        for known in [name.clone(), next_name(name)] {
            if let Some(recorded) = placement.spec.embeddings.get(&known)
                && recorded.model == new.model
                && new.identity.is_empty()
                && check_model(router, &placement.spec, &known, deadline).await.is_ok()
            {
                new.identity.clone_from(&recorded.identity);
            }
        }
    }
    record_models(router, "add_vectors", &mut request.add_vectors, deadline).await?;
    for name in changed {
        let new = request.add_vectors.remove(&name).unwrap_or_default();
        let next = next_name(&name);
        if placement.spec.name_after_fill(&next).is_some() {
            if is_same_vector(&new, &present[&next]) {
                continue;
            }
            request.drop_vectors.push(next.clone());
        }
        if !is_same_vector(&new, &present[&name]) {
            request.add_vectors.insert(next, new);
        }
    }
    Ok(())
}

/// Sets the absent settings that do not depend on the model.
fn inherit(new: &mut v1::VectorParams, old: &v1::VectorParams) {
    if new.index == old.index || new.index == 0 && new.hnsw.is_none() {
        new.index = old.index;
        new.quantization = if new.quantization == 0 { old.quantization } else { new.quantization };
        new.hnsw = new.hnsw.take().or(old.hnsw.clone());
        new.lsh = new.lsh.or(old.lsh);
        new.target_recall = new.target_recall.or(old.target_recall);
    }
    for (new, old) in
        [(&mut new.kind, old.kind), (&mut new.distance, old.distance), (&mut new.datatype, old.datatype)]
    {
        if *new == 0 {
            *new = old;
        }
    }
    let Some((new, old)) = new.embedding.as_mut().zip(old.embedding.as_ref()) else { return };
    if new.fields.is_empty() {
        new.fields.clone_from(&old.fields);
    }
    if new.model == old.model {
        new.query_prefix = new.query_prefix.take().or(old.query_prefix.clone());
        new.passage_prefix = new.passage_prefix.take().or(old.passage_prefix.clone());
    }
}

fn is_same_vector(a: &v1::VectorParams, b: &v1::VectorParams) -> bool {
    let [a, b] = [a.clone(), b.clone()].map(|params| {
        let embedding =
            params.embedding.map(|embedding| v1::Embedding { replaces: None, filling: false, ..embedding });
        v1::VectorParams { embedding, ..params }
    });
    a == b
}
