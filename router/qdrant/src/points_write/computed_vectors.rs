//! Computes the vectors of a request before its first write, so that a failure of a model leaves all points
//! unchanged.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::record::Vector;
use flotilla_proto::convert::{record_from_encoded, record_to_encoded};
use flotilla_router::DeriveRequest;

use crate::bm25_model::TextRole;
use crate::call::RestCall;
use crate::documents::embed;
use crate::failure::Failure;
use crate::target::TargetCollection;
use crate::write::{PointDocument, PointWrite, RecordBatch};

/// The destination of a computed vector.
struct VectorPlace<'a> {
    write: usize,
    point: usize,
    stored: &'a str,
}

/// Replaces the documents of the writes by their vectors, and adds the derived vectors to the points of
/// upserts.
pub(super) async fn add(
    call: &RestCall,
    collection: &TargetCollection,
    writes: &mut [PointWrite],
) -> Result<(), Failure> {
    for write in writes.iter_mut().filter(|_| !collection.embeddings.is_empty()) {
        let PointWrite::Upsert { batches, documents, .. } = write else { continue };
        let mut documents = documents.iter().peekable();
        let mut start = 0;
        for batch in batches {
            let end = start + batch.len();
            // A document replaces the text of the payload, for one vector of one point.
            let mut skipped: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
            while let Some(PointDocument { point, using, document }) =
                documents.next_if(|next| next.point < end)
            {
                let field = collection.document_vector(using, &document.model)?;
                skipped.entry(field.stored.to_owned()).or_default().insert(point - start);
            }
            start = end;
            let warning = batch.warning.take();
            let records = std::mem::take(batch).into_records();
            let request = DeriveRequest { collection: collection.name.clone(), records, skipped };
            let derived = Box::pin(call.backend.derive(request)).await?;
            derived.records.iter().for_each(|record| batch.push(record));
            derived.warnings.iter().for_each(|warning| call.backend.warn(warning));
            batch.warning = warning;
        }
    }
    embed_documents(call, collection, writes).await
}

async fn embed_documents(
    call: &RestCall,
    collection: &TargetCollection,
    writes: &mut [PointWrite],
) -> Result<(), Failure> {
    let mut places = Vec::new();
    let mut inputs = Vec::new();
    for (position, write) in writes.iter_mut().enumerate() {
        let (PointWrite::Upsert { documents, .. } | PointWrite::UpdateVectors { documents, .. }) = write
        else {
            continue;
        };
        for PointDocument { point, using, document } in std::mem::take(documents) {
            let field = collection.document_vector(&using, &document.model)?;
            places.push(VectorPlace { write: position, point, stored: field.stored });
            inputs.push((field, *document));
        }
    }
    if inputs.is_empty() {
        return Ok(());
    }
    let mut vectors = Box::pin(embed(call, collection, inputs, TextRole::Point)).await?.into_iter();
    for places in places.chunk_by(|a, b| a.write == b.write) {
        let computed = places.iter().zip(vectors.by_ref());
        match &mut writes[places[0].write] {
            PointWrite::Upsert { batches, .. } => *batches = with_vectors(std::mem::take(batches), computed)?,
            PointWrite::UpdateVectors { patches, .. } => {
                for (place, vector) in computed {
                    patches[place.point].vectors.insert(place.stored.to_owned(), vector);
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns new batches, because the larger records may need more of them. `computed` is in the order of the
/// points.
fn with_vectors<'a>(
    mut batches: Vec<RecordBatch>,
    computed: impl Iterator<Item = (&'a VectorPlace<'a>, Vector)>,
) -> Result<Vec<RecordBatch>, Failure> {
    let mut computed = computed.peekable();
    let mut result = Vec::new();
    RecordBatch::open(&mut result).warning = batches.iter_mut().find_map(|batch| batch.warning.take());
    for (point, encoded) in batches.into_iter().flat_map(RecordBatch::into_records).enumerate() {
        let mut record = record_from_encoded(|| "point".to_owned(), &encoded).map_err(Failure::internal)?;
        while let Some((place, vector)) = computed.next_if(|(place, _)| place.point == point) {
            record.vectors.insert(place.stored.to_owned(), vector);
        }
        RecordBatch::open(&mut result).push(&record_to_encoded(&record));
    }
    Ok(result)
}
