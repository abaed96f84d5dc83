//! Decodes vectors that a file stores as lists of bytes.
//!
//! Milvus writes 16-bit floats and bits in this way. The bytes do not show their meaning: `[0, 56, 0, 188]`
//! can be four numbers, two floats or 32 bits. So the import never guesses.

use clap::ValueEnum;
use flotilla_model::record::Vector;
use half::{bf16, f16};
use itertools::Itertools as _;

/// The option and its values, for error messages.
pub const ENCODING_OPTION: &str = "--vector-encoding float16, bfloat16, float32, bits or numbers";

/// Meaning of the bytes of a vector.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum VectorEncoding {
    /// Two bytes are a 16-bit float, little-endian
    Float16,
    /// Two bytes are a bfloat16, little-endian
    Bfloat16,
    /// Four bytes are a 32-bit float, little-endian
    Float32,
    /// Each byte contains eight components, highest bit first; with --create, the datatype is bit
    Bits,
    /// Each byte is a number
    #[default]
    Numbers,
}

impl VectorEncoding {
    /// Converts a vector whose components are bytes.
    pub fn decode(self, vector: Vector) -> Result<Vector, String> {
        match vector {
            vector if self == VectorEncoding::Numbers => Ok(vector),
            Vector::Dense(values) => self.components(&values).map(Vector::Dense),
            Vector::Multi(vectors) => {
                vectors.iter().map(|values| self.components(values)).try_collect().map(Vector::Multi)
            }
            Vector::Passages(_) => Err("passages contain no bytes; remove --vector-encoding".to_owned()),
            Vector::Sparse(_) => {
                Err("a sparse vector contains no bytes; remove --vector-encoding".to_owned())
            }
        }
    }

    /// Returns the number of components that these bytes contain.
    pub fn dims(self, bytes: usize) -> usize {
        if self == VectorEncoding::Bits { bytes.saturating_mul(8) } else { bytes / self.width() }
    }

    /// Returns the number of bytes that are decoded together.
    fn width(self) -> usize {
        match self {
            VectorEncoding::Float16 | VectorEncoding::Bfloat16 => 2,
            VectorEncoding::Float32 => 4,
            VectorEncoding::Bits | VectorEncoding::Numbers => 1,
        }
    }

    fn components(self, values: &[f32]) -> Result<Vec<f32>, String> {
        if let Some(value) = values.iter().find(|value| f32::from(**value as u8) != **value) {
            return Err(format!(
                "--vector-encoding requires bytes from 0 to 255, but the vector contains {value}"
            ));
        }
        let bytes: Vec<u8> = values.iter().map(|value| *value as u8).collect();
        if !bytes.len().is_multiple_of(self.width()) {
            let width = self.width();
            return Err(format!("the vector has {} bytes, but each component needs {width}", bytes.len()));
        }
        let pairs = bytes.as_chunks::<2>().0.iter().copied();
        Ok(match self {
            VectorEncoding::Float16 => pairs.map(|pair| f16::from_le_bytes(pair).to_f32()).collect(),
            VectorEncoding::Bfloat16 => pairs.map(|pair| bf16::from_le_bytes(pair).to_f32()).collect(),
            VectorEncoding::Float32 => {
                bytes.as_chunks::<4>().0.iter().copied().map(f32::from_le_bytes).collect()
            }
            VectorEncoding::Bits => bytes
                .iter()
                .flat_map(|byte| (0..8).rev().map(move |bit| f32::from(byte >> bit & 1)))
                .collect(),
            VectorEncoding::Numbers => values.to_vec(),
        })
    }
}

/// Returns whether a value is a list of integers from 0 to 255. `1.0` is not an integer here.
pub fn is_byte_list(value: &serde_json::Value) -> bool {
    value.as_array().is_some_and(|items| !items.is_empty() && items.iter().all(is_byte))
}

fn is_byte(item: &serde_json::Value) -> bool {
    item.as_u64().is_some_and(|number| number <= u8::MAX.into())
}
