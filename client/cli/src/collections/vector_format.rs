//! Formats the declaration of a vector for `flotilla collections list` and `describe`.

use flotilla_model::schema::{IndexKind, VectorForm, VectorSpec};

pub(super) fn format_dims(vector: &VectorSpec) -> String {
    match vector.form {
        VectorForm::Dense(_) | VectorForm::Passages(_) => vector.dims.to_string(),
        VectorForm::Sparse => VectorForm::Sparse.name().to_owned(),
        VectorForm::Multi(_) => format!("{}/multi", vector.dims),
    }
}

pub(super) fn format_vector(vector: &VectorSpec) -> String {
    let values = match vector.form {
        VectorForm::Dense(datatype) => format!("{} dims of {datatype}", vector.dims),
        VectorForm::Sparse => return "sparse, dot, inverted index".to_owned(),
        VectorForm::Passages(datatype) => format!("passages of {} dims of {datatype}", vector.dims),
        VectorForm::Multi(datatype) => format!("multi-vector of {} dims of {datatype}", vector.dims),
    };
    let distance = vector.distance;
    match vector.index {
        IndexKind::Flat => format!("{values}, {distance}, flat"),
        IndexKind::Lsh(lsh) => format!("{values}, {distance}, lsh coarse {} fine {}", lsh.coarse, lsh.fine),
        IndexKind::Hnsw(hnsw) | IndexKind::Quantized(hnsw, _) => format!(
            "{values}, {distance}, hnsw m {} ef_construction {} ef_search {}, quantization {}",
            hnsw.m,
            hnsw.ef_construction,
            hnsw.ef_search,
            quantization_name(&vector.index)
        ),
    }
}

pub(super) fn quantization_name(index: &IndexKind) -> String {
    index.quantization().map_or("none".to_owned(), |quantization| quantization.to_string())
}
