//! The entry point for fuzzing the decoder: see `tests/fuzz`.

use bytes::Bytes;
use flotilla_model::record::Record;
use flotilla_model::schema::{CollectionSpec, Distance, IndexKind, VectorForm, VectorSpec};

use crate::decoder::LIBRARY_FAILURE;
use crate::{Decoder, PageBuilder, TableRows};

/// A small message can describe millions of rows.
const ROWS_MAX: usize = 20;

/// Returns a collection with one vector of each form.
pub(crate) fn spec() -> CollectionSpec {
    let dense = VectorSpec::new(2, Distance::Dot, IndexKind::Flat);
    let datatype = dense.form.datatype();
    let vectors = [
        ("default", dense),
        ("sparse", VectorSpec { dims: 0, form: VectorForm::Sparse, ..dense }),
        ("multi", VectorSpec { form: VectorForm::Multi(datatype), ..dense }),
        ("text", VectorSpec { form: VectorForm::Passages(datatype), ..dense }),
    ];
    CollectionSpec {
        vectors: vectors.map(|(name, vector)| (name.to_owned(), vector)).into(),
        ..Default::default()
    }
}

/// Reads the bytes as the table of a write, and as the schema of a scan. The checks of the decoder must
/// reject each input that would make the library panic.
pub fn arrow_stream(bytes: &[u8]) {
    let spec = spec();
    let mut data = Bytes::copy_from_slice(bytes);
    if let Ok(mut page) = PageBuilder::new(&data, &spec) {
        let record = Record::new(1).field("a", 1).field("b", "x").vector("default", vec![1.0, 2.0]);
        let _ = page.add_record(record, &spec).and_then(|()| page.finish());
    }
    let mut decoder = Decoder::default();
    loop {
        let batch = match decoder.next_batch(&mut data) {
            Ok(Some(batch)) => batch,
            Ok(None) => return,
            Err(error) => return assert!(!error.description.contains(LIBRARY_FAILURE), "{error}"),
        };
        let Ok(rows) = TableRows::new(&batch, &spec) else { continue };
        for row in 0..batch.num_rows().min(ROWS_MAX) {
            let _ = (rows.record(row), rows.patch(row));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn arrow_stream_corpus_passes() {
        flotilla_tests::replay::replay("arrow_stream", 20_000, super::arrow_stream);
    }
}
