//! The stored form of a vector, and its conversion from and to the user's values.
//!
//! Every vector is stored as a sequence of 32-bit words, in the log, in memory and in files:
//!
//! * **dense**: one word per 32-bit component; two 16-bit, four 8-bit or 32 one-bit components per word (bit
//!   `i` is bit `i % 8` of byte `i / 8`). Unused bits of the last word are zero;
//! * **sparse**: two words per pair, the index and the value;
//! * **multi**: one dense vector after the other;
//! * **passages**: the same, followed by the start and the end of each one. Segments keep these in a table.
//!
//! A word has the type `f32`, but it may contain any bits: only the vector's distance function interprets
//! them.
//!
//! **Cosine.** The index compares unit vectors with 32-bit components. A vector with a length within
//! [`UNIT_LENGTH_TOLERANCE`] of 1 is stored unchanged. Any other is divided by its length, and the length is
//! stored too, so that a read returns the user's values (up to rounding). Vectors with narrower components
//! and multi-vectors are never normalized; their distance function divides by the lengths. The passages of a
//! long text are normalized, and lose their lengths.

use flotilla_index::row_lists::pairs;
use flotilla_index::{Distance, PackedMetric};
pub use flotilla_model::components::{UNIT_LENGTH_TOLERANCE, is_normalized, normalized};
use flotilla_model::components::{pack_components, pack_dense, unpack_components};
use flotilla_model::record::{PassageVector, Vector};
use flotilla_model::schema;
use flotilla_model::schema::{Datatype, VectorForm, VectorSpec};

/// Number of words per row. A row is a dense vector, one vector of a multi-vector, or one pair of a sparse
/// vector.
pub fn words(spec: &VectorSpec) -> usize {
    let dims = spec.dims as usize;
    if spec.form == VectorForm::Sparse {
        return 2;
    }
    match spec.form.datatype() {
        Datatype::F32 => dims,
        Datatype::F16 => dims.div_ceil(2),
        Datatype::I8 => dims.div_ceil(4),
        Datatype::Bit => dims.div_ceil(32),
    }
}

/// Returns the distance function for two rows. It does not apply to sparse vectors.
pub fn distance(spec: &VectorSpec) -> Distance {
    let metric = match spec.distance {
        schema::Distance::Cosine => PackedMetric::Angle,
        schema::Distance::Dot => PackedMetric::Dot,
        schema::Distance::Euclidean => PackedMetric::Euclidean,
        schema::Distance::Manhattan => PackedMetric::Manhattan,
        schema::Distance::Hamming => return Distance::Hamming,
    };
    match (spec.form.datatype(), metric) {
        (Datatype::F16, metric) => Distance::Half(metric),
        (Datatype::I8, metric) => Distance::Byte(metric),
        (_, PackedMetric::Angle) if matches!(spec.form, VectorForm::Multi(_)) => Distance::UnnormalizedCosine,
        (_, PackedMetric::Angle) => Distance::Cosine,
        (_, PackedMetric::Dot) => Distance::Dot,
        (_, PackedMetric::Euclidean) => Distance::Euclidean,
        (_, PackedMetric::Manhattan) => Distance::Manhattan,
    }
}

/// Returns the words of a vector that fits the spec, and the factor that restores the user's values.
pub fn pack(spec: &VectorSpec, vector: &Vector) -> (Vec<f32>, f32) {
    match vector {
        Vector::Dense(values) => {
            let (mut words, norm) = pack_dense(spec, values);
            if spec.form.has_passages() {
                words.extend(PassageVector::WHOLE_TEXT.map(f32::from_bits));
            }
            (words, norm)
        }
        vector => (query(spec, vector), 1.0),
    }
}

/// Splits the result of [`pack`] into the values and the spans of passages.
pub(crate) fn split_spans<'a>(spec: &VectorSpec, packed: &'a [f32]) -> (&'a [f32], &'a [u32]) {
    let passages = if spec.form.has_passages() { packed.len() / (words(spec) + 2) } else { 0 };
    let (values, spans) = packed.split_at(packed.len() - 2 * passages);
    (values, bytemuck::cast_slice(spans))
}

/// Returns the words of a query vector, without normalization.
pub fn query(spec: &VectorSpec, vector: &Vector) -> Vec<f32> {
    match vector {
        Vector::Dense(values) => pack_components(spec.form.datatype(), values),
        Vector::Sparse(pairs) => {
            pairs.iter().flat_map(|(index, value)| [f32::from_bits(*index), *value]).collect()
        }
        Vector::Passages(passages) => {
            let values = passages.iter().flat_map(|passage| pack_dense(spec, &passage.values).0);
            values.chain(passages.iter().flat_map(|passage| passage.span.map(f32::from_bits))).collect()
        }
        Vector::Multi(vectors) => {
            vectors.iter().flat_map(|values| pack_components(spec.form.datatype(), values)).collect()
        }
    }
}

/// Like [`query`], but returns the components of a 32-bit vector without a copy.
pub fn into_query(spec: &VectorSpec, vector: Vector) -> Vec<f32> {
    match vector {
        Vector::Dense(values) if spec.form.datatype() == Datatype::F32 => values,
        vector => query(spec, &vector),
    }
}

/// Converts words back to a vector.
pub fn unpack(spec: &VectorSpec, packed: &[f32], norm: f32) -> Vector {
    let (values, spans) = split_spans(spec, packed);
    unpack_split(spec, values, spans, norm)
}

/// Like [`unpack`], for the result of [`split_spans`].
pub(crate) fn unpack_split(spec: &VectorSpec, packed: &[f32], spans: &[u32], norm: f32) -> Vector {
    let dims = spec.dims as usize;
    match spec.form {
        VectorForm::Passages(datatype) if spans != PassageVector::WHOLE_TEXT => {
            let passages =
                packed.chunks(words(spec).max(1)).zip(spans.as_chunks().0).map(|(words, &span)| {
                    PassageVector { span, values: unpack_components(datatype, words, dims, norm) }
                });
            Vector::Passages(passages.collect())
        }
        VectorForm::Dense(datatype) | VectorForm::Passages(datatype) => {
            Vector::Dense(unpack_components(datatype, packed, dims, norm))
        }
        VectorForm::Sparse => Vector::Sparse(pairs(packed).collect()),
        VectorForm::Multi(datatype) => {
            let vectors = packed.chunks(words(spec).max(1));
            Vector::Multi(vectors.map(|values| unpack_components(datatype, values, dims, norm)).collect())
        }
    }
}

/// Whether the words are valid for a vector of the spec.
pub fn fits(spec: &VectorSpec, packed: &[f32]) -> bool {
    match spec.form {
        VectorForm::Dense(_) => packed.len() == words(spec),
        VectorForm::Sparse => packed.len().is_multiple_of(2) && pairs(packed).is_sorted_by(|a, b| a.0 < b.0),
        VectorForm::Passages(_) => packed.len().is_multiple_of(words(spec) + 2) && !packed.is_empty(),
        VectorForm::Multi(_) => packed.len().is_multiple_of(words(spec).max(1)) && !packed.is_empty(),
    }
}

/// Whether a record contains a list of rows instead of a single row.
pub fn is_list(spec: &VectorSpec) -> bool {
    !matches!(spec.form, VectorForm::Dense(_))
}

/// Whether the distance of a record is that of one row, so that an index of the rows finds records.
pub fn has_dense_queries(spec: &VectorSpec) -> bool {
    matches!(spec.form.of_query(), VectorForm::Dense(_))
}

#[cfg(test)]
mod tests {
    use flotilla_model::components::rounded;
    use flotilla_model::schema::IndexKind;

    use super::*;

    #[test]
    fn unit_vector_is_stored_unchanged() {
        let third = 1.0_f32 / 3.0_f32.sqrt();
        let (values, norm) = normalized(&[third, third, third]);
        assert_eq!((values, norm), (vec![third; 3], 1.0));
        let (tiny, norm) = normalized(&[1e-30, 0.0]);
        assert_eq!(tiny, [1.0, 0.0]);
        assert!(norm > 0.0);
    }

    #[test]
    fn vector_that_is_read_and_written_again_stays_the_same() {
        let mut random = crate::test_data::TestRandom::new(5);
        for (dims, scale) in
            [2, 3, 8, 384, 1_536].into_iter().flat_map(|dims| [(dims, 1e-3), (dims, 1.0), (dims, 70.0)])
        {
            let spec = VectorSpec::new(dims, schema::Distance::Cosine, IndexKind::Flat);
            let round_trip = |vector: &Vector| {
                let (words, norm) = pack(&spec, vector);
                unpack(&spec, &words, norm)
            };
            for _ in 0..200 {
                let values = random.floats(dims as usize).into_iter().map(|value| value * scale).collect();
                let written = Vector::Dense(values);
                let read = round_trip(&written);
                assert_eq!(rounded(&spec, written), read);
                assert_eq!(round_trip(&read), read);
            }
        }
    }

    #[test]
    fn narrow_components_are_rounded() {
        let spec = |datatype, distance, dims| VectorSpec {
            form: VectorForm::Dense(datatype),
            ..VectorSpec::new(dims, distance, IndexKind::Flat)
        };
        let round = |spec: &VectorSpec, values: &[f32]| {
            let (words, norm) = pack(spec, &Vector::Dense(values.to_vec()));
            assert!(fits(spec, &words) && norm == 1.0);
            let vector = unpack(spec, &words, norm);
            assert_eq!(vector, rounded(spec, Vector::Dense(values.to_vec())));
            (words.len(), vector.dense().unwrap().to_vec())
        };
        let half = spec(Datatype::F16, schema::Distance::Cosine, 3);
        assert_eq!(round(&half, &[0.1, -2.0, 65_504.0]), (2, vec![0.099_975_586, -2.0, 65_504.0]));
        let byte = spec(Datatype::I8, schema::Distance::Dot, 5);
        assert_eq!(round(&byte, &[-128.0, 127.0, 0.5, 1.5, -0.7]), (2, vec![-128.0, 127.0, 0.0, 2.0, -1.0]));
        let bit = spec(Datatype::Bit, schema::Distance::Hamming, 35);
        let values: Vec<f32> = (0..35).map(|n| f32::from(u8::from(n % 3 == 0))).collect();
        assert_eq!(round(&bit, &values), (2, values.clone()));
        let (words, _) = pack(&bit, &Vector::Dense(values));
        assert_eq!(bytemuck::cast_slice::<f32, u8>(&words)[0], 0b0100_1001, "first 8 components");
    }

    #[test]
    fn list_vectors_round_trip() {
        let sparse = VectorSpec {
            form: VectorForm::Sparse,
            ..VectorSpec::new(0, schema::Distance::Dot, IndexKind::Flat)
        };
        let multi = VectorSpec {
            form: VectorForm::Multi(Datatype::I8),
            ..VectorSpec::new(5, schema::Distance::Cosine, IndexKind::Flat)
        };
        let pairs = Vector::Sparse(vec![(0, 1.5), (0x7fc0_0001, -2.0), (u32::MAX, 0.0)]);
        let multi_vector = Vector::Multi(vec![vec![1.0, 2.0, 3.0, 4.0, -5.0], vec![0.0, 0.0, 1.0, 0.0, 0.0]]);
        for (spec, vector, words) in [(&sparse, pairs, 6), (&multi, multi_vector, 4)] {
            let (packed, norm) = pack(spec, &vector);
            assert_eq!((packed.len(), norm, unpack(spec, &packed, norm)), (words, 1.0, vector));
            assert!(fits(spec, &packed) && !fits(spec, &packed[1..]));
        }
        assert!(fits(&sparse, &[]) && !fits(&multi, &[]));
        let unsorted: Vec<f32> =
            [(7, 1.0_f32), (7, 2.0)].iter().flat_map(|(i, v)| [f32::from_bits(*i), *v]).collect();
        assert!(!fits(&sparse, &unsorted));
    }
}
