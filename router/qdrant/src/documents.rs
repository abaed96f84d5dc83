//! Computes the vectors of the documents of a request with the operator's models.

use std::collections::BTreeMap;

use flotilla_model::record::Vector;
use flotilla_model::schema::{VectorForm, check_max};
use flotilla_router::EmbedRequest;

use crate::bm25_model::TextRole;
use crate::call::RestCall;
use crate::failure::Failure;
use crate::target::{TargetCollection, VectorField};
use crate::vectors::Document;

/// Maximum number of documents in a request. All their vectors exist before the first write.
const DOCUMENTS_MAX: usize = 10_000;
/// The headers in which Qdrant's clients send the keys of providers.
const PROVIDER_HEADERS: [&str; 4] =
    ["cohere-api-key", "jina-api-key", "openai-api-key", "openrouter-api-key"];

/// Returns the checked vector of each document, in the same order. Calls each model once for each field.
pub(crate) async fn embed(
    call: &RestCall,
    collection: &TargetCollection,
    documents: Vec<(VectorField<'_>, Document)>,
    role: TextRole,
) -> Result<Vec<Vector>, Failure> {
    check_max("request", "documents", DOCUMENTS_MAX, documents.len()).map_err(Failure::bad_input)?;
    if let Some(name) = PROVIDER_HEADERS.into_iter().find(|name| call.headers.contains_key(*name)) {
        return Err(Failure::bad_input(format!(
            "header `{name}`: is not allowed; only the operator configures the keys of models"
        )));
    }
    let mut fields = Vec::with_capacity(documents.len());
    let mut groups: BTreeMap<(&str, String), Vec<(usize, String)>> = BTreeMap::new();
    for (field, Document { text, model }) in documents {
        if field.spec.form == VectorForm::Sparse {
            return Err(Failure::unsupported("A sparse vector from another model than `Qdrant/bm25` is"));
        }
        if field.is_uint8 {
            return Err(Failure::bad_input("the datatype uint8 cannot store the vector of a document"));
        }
        groups.entry((field.stored, model)).or_default().push((fields.len(), text));
        fields.push(field);
    }
    let mut vectors = BTreeMap::new();
    for ((stored, model), texts) in groups {
        let (positions, texts): (Vec<usize>, Vec<String>) = texts.into_iter().unzip();
        let request = EmbedRequest {
            collection: collection.name.clone(),
            vector_name: stored.to_owned(),
            model,
            texts,
            is_query: role == TextRole::Query,
        };
        for (position, vector) in positions.into_iter().zip(call.backend.embed(request).await?) {
            fields[position].check("document", &vector)?;
            vectors.insert(position, vector);
        }
    }
    Ok(vectors.into_values().collect())
}
