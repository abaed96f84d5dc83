//! The definitions of derived vectors.

use std::collections::BTreeMap;

use flotilla_model::schema::Embedding;

use crate::v1;

/// Returns the definitions of the vectors that have one.
pub(super) fn embeddings_from_wire(
    vectors: &BTreeMap<String, v1::VectorParams>,
) -> BTreeMap<String, Embedding> {
    vectors
        .iter()
        .filter_map(|(name, params)| Some((name.clone(), embedding_from_wire(params.embedding.clone()?))))
        .collect()
}

fn embedding_from_wire(embedding: v1::Embedding) -> Embedding {
    Embedding {
        model: embedding.model,
        fields: embedding.fields,
        query_prefix: embedding.query_prefix,
        passage_prefix: embedding.passage_prefix,
        replaces: embedding.replaces,
        identity: embedding.identity,
        pooling: embedding.pooling,
        max_tokens: embedding.max_tokens,
        is_filling: embedding.filling,
    }
}

pub(super) fn embedding_to_wire(embedding: Embedding) -> v1::Embedding {
    v1::Embedding {
        model: embedding.model,
        fields: embedding.fields,
        query_prefix: embedding.query_prefix,
        passage_prefix: embedding.passage_prefix,
        replaces: embedding.replaces,
        identity: embedding.identity,
        pooling: embedding.pooling,
        max_tokens: embedding.max_tokens,
        filling: embedding.is_filling,
    }
}
