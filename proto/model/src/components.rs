//! Converts the components of a dense vector to the 32-bit words that nodes store, and back. This rounds
//! them, so a client needs the same functions to compare its vectors with stored ones.
//!
//! The functions are inline, so that they get the optimization level of the storage.

use half::f16;

use crate::record::Vector;
use crate::schema::{self, Datatype, Distance, VectorForm, VectorSpec};

/// Maximum deviation from length 1 at which a cosine vector is stored unchanged.
pub const UNIT_LENGTH_TOLERANCE: f64 = 1e-6;

/// Whether vectors are normalized to length 1.
#[inline]
pub fn is_normalized(spec: &VectorSpec) -> bool {
    spec.distance == Distance::Cosine
        && !matches!(spec.form, VectorForm::Multi(_))
        && !matches!(spec.form.datatype(), Datatype::F16 | Datatype::I8)
}

/// Returns the vector that a read returns after a client has written `vector`.
pub fn rounded(spec: &VectorSpec, vector: Vector) -> Vector {
    let round = |values: Vec<f32>| {
        let (words, norm) = pack_dense(spec, &values);
        unpack_components(spec.form.datatype(), &words, spec.dims as usize, norm)
    };
    match vector {
        Vector::Dense(values) => Vector::Dense(round(values)),
        Vector::Multi(members) => Vector::Multi(members.into_iter().map(round).collect()),
        // Sparse values are stored exactly, and only servers create passages.
        Vector::Sparse(_) | Vector::Passages(_) => vector,
    }
}

/// Returns the words of a dense vector, and the factor that restores the user's values.
#[inline]
pub fn pack_dense(spec: &VectorSpec, values: &[f32]) -> (Vec<f32>, f32) {
    if is_normalized(spec) {
        normalized(values)
    } else {
        (pack_components(spec.form.datatype(), values), 1.0)
    }
}

/// Packs the components into words.
#[inline]
pub fn pack_components(datatype: Datatype, values: &[f32]) -> Vec<f32> {
    match datatype {
        Datatype::F32 => values.to_vec(),
        Datatype::F16 => {
            let mut words = vec![0.0; values.len().div_ceil(2)];
            let halves: &mut [u16] = bytemuck::cast_slice_mut(&mut words);
            halves.iter_mut().zip(values).for_each(|(half, value)| *half = f16::from_f32(*value).to_bits());
            words
        }
        Datatype::I8 => {
            let mut words = vec![0.0; values.len().div_ceil(4)];
            let bytes: &mut [i8] = bytemuck::cast_slice_mut(&mut words);
            for (byte, value) in bytes.iter_mut().zip(values) {
                // The sum has the result of `round_ties_even` in its lowest bits, without a call per value.
                *byte = (value.clamp(-128.0, 127.0) + (3 << 22) as f32).to_bits() as i8;
            }
            words
        }
        Datatype::Bit => {
            let mut words = vec![0.0; values.len().div_ceil(32)];
            let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut words);
            for (byte, values) in bytes.iter_mut().zip(values.chunks(8)) {
                let set = values.iter().enumerate().filter(|(_, value)| **value != 0.0);
                *byte = set.fold(0, |byte, (bit, _)| byte | 1 << bit);
            }
            words
        }
    }
}

/// Returns the first `dims` components. Multiplies those with 32 bits by `norm`.
#[inline]
pub fn unpack_components(datatype: Datatype, words: &[f32], dims: usize, norm: f32) -> Vec<f32> {
    match datatype {
        Datatype::F32 if norm == 1.0 => words.to_vec(),
        Datatype::F32 => words.iter().map(|value| value * norm).collect(),
        Datatype::F16 => {
            let halves: &[u16] = bytemuck::cast_slice(words);
            halves.iter().take(dims).map(|half| f16::from_bits(*half).to_f32()).collect()
        }
        Datatype::I8 => {
            let bytes: &[i8] = bytemuck::cast_slice(words);
            bytes.iter().take(dims).map(|byte| f32::from(*byte)).collect()
        }
        Datatype::Bit => {
            let bytes: &[u8] = bytemuck::cast_slice(words);
            let bits = bytes.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1));
            bits.take(dims).map(f32::from).collect()
        }
    }
}

/// Returns the vector normalized to length 1, and its original length. A vector of unit length, or without a
/// direction, is returned unchanged with the length 1.
///
/// A read multiplies both, which can change the last bits. If a neighbouring length restores the vector
/// exactly, this function chooses it. One always does for the result of a read, so a vector that is read
/// and written again stays the same.
#[inline]
pub fn normalized(values: &[f32]) -> (Vec<f32>, f32) {
    let length = schema::squared_length(values).sqrt();
    if (length - 1.0).abs() <= UNIT_LENGTH_TOLERANCE || length == 0.0 || !length.is_finite() {
        return (values.to_vec(), 1.0);
    }
    let norm = (length as f32).max(f32::MIN_POSITIVE);
    let neighbours = [0, 1, -1, 2, -2].map(|steps| f32::from_bits(norm.to_bits().wrapping_add_signed(steps)));
    // For other vectors, each test usually ends after a few components.
    let exact = [length].into_iter().chain(neighbours.map(f64::from)).find(|divisor| {
        values.iter().all(|value| (f64::from(*value) / divisor) as f32 * *divisor as f32 == *value)
    });
    let divisor = exact.filter(|_| length >= f64::from(f32::MIN_POSITIVE)).unwrap_or(length);
    let scaled = values.iter().map(|value| (f64::from(*value) / divisor) as f32).collect();
    (scaled, (divisor as f32).max(f32::MIN_POSITIVE))
}
