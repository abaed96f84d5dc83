//! Replaces the documents in queries by their vectors, before the translation.

use super::examples::Example;
use super::input::QueryInput;
use super::request::QueryRequest;
use crate::bm25_model::TextRole;
use crate::call::RestCall;
use crate::documents;
use crate::failure::Failure;
use crate::names::shown_vector;
use crate::target::{TargetCollection, VectorField};
use crate::vectors::Document;

/// Embeds the documents of all queries and of their prefetches together.
pub(super) async fn embed_documents(
    call: &RestCall,
    collection: &TargetCollection,
    queries: &mut [QueryRequest],
) -> Result<(), Failure> {
    let mut found = DocumentExamples::default();
    found.collect(collection, queries)?;
    if !found.documents.is_empty() {
        let vectors = Box::pin(documents::embed(call, collection, found.documents, TextRole::Query)).await?;
        for (example, vector) in found.examples.into_iter().zip(vectors) {
            *example = Example::Vector(vector);
        }
    }
    Ok(())
}

#[derive(Default)]
struct DocumentExamples<'a> {
    documents: Vec<(VectorField<'a>, Document)>,
    /// The place of each document.
    examples: Vec<&'a mut Example>,
}

impl<'a> DocumentExamples<'a> {
    fn collect(
        &mut self,
        collection: &'a TargetCollection,
        queries: &'a mut [QueryRequest],
    ) -> Result<(), Failure> {
        for QueryRequest { query, using, prefetch, .. } in queries {
            // The first document selects the vector for all examples of its query.
            let mut selected = None;
            for example in query.iter_mut().flat_map(QueryInput::examples_mut) {
                let Example::Document(document) = example else { continue };
                let field = match selected {
                    Some(field) => field,
                    None => {
                        collection.document_vector(using.as_deref().unwrap_or_default(), &document.model)?
                    }
                };
                selected = Some(field);
                self.documents.push((field, std::mem::take(document)));
                self.examples.push(example);
            }
            if let Some(field) = selected {
                *using = Some(shown_vector(field.stored).to_string());
            }
            if let Some(prefetches) = prefetch {
                self.collect(collection, &mut prefetches.0)?;
            }
        }
        Ok(())
    }
}
