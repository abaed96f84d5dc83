//! Fuzz entry points for import files.
//!
//! Compiled only for tests and with the `fuzz` feature. Each entry point accepts any bytes and panics if the
//! parser violates its invariants. The fuzz targets in `tests/fuzz` call them, and the tests here replay the
//! corpora.

// A fuzz target may panic if it cannot create its temporary folder.
#![allow(clippy::expect_used)]

use flotilla_model::record::{Payload, Value};

/// Writes the bytes to a file in a temporary folder that is deleted on drop.
fn file(name: &str, bytes: &[u8]) -> (tempfile::TempDir, std::path::PathBuf) {
    let folder = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .expect("cannot create a temporary folder");
    let path = folder.path().join(name);
    std::fs::write(&path, bytes).expect("cannot write the input file");
    (folder, path)
}

/// Reads a records file as an import does, and converts each row to JSON and back.
fn import(name: &str, bytes: &[u8]) {
    let (_folder, path) = file(name, bytes);
    let Ok(mut records) = crate::read::input::open_records(&path) else { return };
    let mut inference = crate::read::field_types::FieldTypeInference::default();
    let mut rows = 0;
    while let Ok(Some(row)) = records.next_row() {
        rows += 1;
        if let Ok(payload) = row {
            inference.add(&payload);
            let json = crate::json::payload_to(&payload);
            assert!(json.is_object());
            if is_finite(&payload) {
                assert_eq!(crate::json::value_from(json), Value::Map(payload));
            }
        }
        assert!(rows <= ROWS_MAX, "{rows} rows of {} bytes", bytes.len());
    }
    assert!(inference.types().len() <= flotilla_model::limits::FIELDS_MAX);
}

/// Maximum number of rows to read. A few bytes of Parquet may encode many rows.
const ROWS_MAX: u64 = 1 << 20;

/// JSON cannot represent infinity.
fn is_finite(payload: &Payload) -> bool {
    fn is_value_finite(value: &Value) -> bool {
        match value {
            Value::Float(x) => x.is_finite(),
            Value::List(items) => items.iter().all(is_value_finite),
            Value::Map(fields) => fields.values().all(is_value_finite),
            _ => true,
        }
    }
    payload.values().all(is_value_finite)
}

/// Reads a JSON Lines file.
///
/// **Invariants.** The reader never panics: each line is a valid or an invalid row. The number of rows
/// matches the earlier count. A row is unchanged after conversion to JSON and back.
pub fn import_jsonl(bytes: &[u8]) {
    import("f.jsonl", bytes);
}

/// Reads a CSV file.
///
/// **Invariants.** As for JSON Lines. All cells of a column have the same type.
pub fn import_csv(bytes: &[u8]) {
    import("f.csv", bytes);
}

/// Reads a Parquet file.
///
/// **Invariants.** As for JSON Lines. Corrupt files cause an error and never abort the process.
pub fn import_parquet(bytes: &[u8]) {
    import("f.parquet", bytes);
}

/// Reads a NumPy array, and the same bytes as other vector files.
///
/// **Invariants.** The reader never panics and never allocates memory for missing rows. It returns as many
/// values as the header declares, or an error.
pub fn import_npy(bytes: &[u8]) {
    for name in ["f.npy", "f.hdf5", "f.fvecs", "f.u8bin"] {
        import_vectors(name, bytes);
    }
    if let Ok(mut file) = crate::vector_file::VectorFileReader::npy(std::io::Cursor::new(bytes)) {
        let mut row = Vec::new();
        while file.next_i64(&mut row).unwrap_or(false) {
            assert_eq!(row.len(), file.columns());
        }
    }
}

fn import_vectors(name: &str, bytes: &[u8]) {
    let (_folder, path) = file(name, bytes);
    if let Ok(matrix) = crate::vector_file::read_f32_matrix(&path) {
        assert!(matrix.columns > 0 && matrix.data.len().is_multiple_of(matrix.columns));
        assert!(matrix.data.len() <= bytes.len());
        assert_eq!(
            crate::vector_file::open(&path).map(|file| file.rows()).ok(),
            Some((matrix.data.len() / matrix.columns) as u64)
        );
    }
}

#[cfg(test)]
mod tests;
