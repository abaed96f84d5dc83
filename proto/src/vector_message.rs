//! The message `flotilla.v1.Vector`. It is implemented by hand, because the derived code reads and writes the
//! components one by one. In a search with 384 dims, that took 7 % of all instructions (2026-12).

use bytes::{Buf, BufMut};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

use crate::v1::MultivectorMember;

/// A dense vector, a sparse vector or a multivector, as the collection declares it. Components are finite.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VectorMessage {
    /// Dense: one value per dimension. Sparse: one value per index.
    pub values: Vec<f32>,
    /// Sparse only: strictly ascending, at most 16,384.
    pub indices: Vec<u32>,
    /// Multivector: at most 2,048 vectors with at most 262,144 components in total.
    pub members: Vec<MultivectorMember>,
    /// Passages: the start and the end of each member in the text, in bytes.
    pub spans: Vec<u32>,
}

impl prost::Message for VectorMessage {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        encode_floats(1, &self.values, buf);
        encoding::uint32::encode_packed(2, &self.indices, buf);
        encoding::message::encode_repeated(3, &self.members, buf);
        encoding::uint32::encode_packed(4, &self.spans, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match tag {
            1 => merge_floats(kind, &mut self.values, buf, context),
            2 => encoding::uint32::merge_repeated(kind, &mut self.indices, buf, context),
            3 => encoding::message::merge_repeated(kind, &mut self.members, buf, context),
            4 => encoding::uint32::merge_repeated(kind, &mut self.spans, buf, context),
            _ => encoding::skip_field(kind, tag, buf, context),
        }
    }

    fn encoded_len(&self) -> usize {
        encoding::float::encoded_len_packed(1, &self.values)
            + encoding::uint32::encoded_len_packed(2, &self.indices)
            + encoding::message::encoded_len_repeated(3, &self.members)
            + encoding::uint32::encoded_len_packed(4, &self.spans)
    }

    fn clear(&mut self) {
        *self = VectorMessage::default();
    }
}

pub(crate) fn encode_floats(tag: u32, values: &[f32], buf: &mut impl BufMut) {
    if values.is_empty() {
        return;
    }
    encoding::encode_key(tag, WireType::LengthDelimited, buf);
    encoding::encode_varint(size_of_val(values) as u64, buf);
    if cfg!(target_endian = "little") {
        buf.put_slice(bytemuck::cast_slice(values));
    } else {
        values.iter().for_each(|value| buf.put_f32_le(*value));
    }
}

/// Appends components. Copies them in one step if they are packed and in contiguous memory, which is the
/// usual case.
fn merge_floats(
    kind: WireType,
    values: &mut Vec<f32>,
    buf: &mut impl Buf,
    context: DecodeContext,
) -> Result<(), DecodeError> {
    let is_copy = kind == WireType::LengthDelimited && values.is_empty() && cfg!(target_endian = "little");
    let packed = if is_copy { packed_floats(buf.chunk()) } else { None };
    let Some((header_len, packed)) = packed else {
        return encoding::float::merge_repeated(kind, values, buf, context);
    };
    *values = vec![0.0; packed.len()];
    bytemuck::cast_slice_mut(values).copy_from_slice(packed);
    let len = header_len + size_of_val(packed);
    buf.advance(len);
    Ok(())
}

/// Returns the size of the length prefix, and the encoded components after it. Returns `None` if `bytes` does
/// not contain all of them.
fn packed_floats(bytes: &[u8]) -> Option<(usize, &[[u8; 4]])> {
    let mut rest = bytes;
    let len = usize::try_from(encoding::decode_varint(&mut rest).ok()?).ok()?;
    match rest.get(..len)?.as_chunks() {
        (values, []) => Some((bytes.len() - rest.len(), values)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    /// The same message with derived code.
    #[derive(Clone, PartialEq, prost::Message)]
    struct DerivedVector {
        #[prost(float, repeated, tag = "1")]
        values: Vec<f32>,
        #[prost(uint32, repeated, tag = "2")]
        indices: Vec<u32>,
        #[prost(message, repeated, tag = "3")]
        members: Vec<MultivectorMember>,
        #[prost(uint32, repeated, tag = "4")]
        spans: Vec<u32>,
    }

    #[test]
    fn encoding_matches_derived_code() {
        for len in [0, 1, 63, 64, 65, 384] {
            let values: Vec<f32> = (0..len).map(|i| i as f32 * 0.37 - 5.0).collect();
            let indices: Vec<u32> = (0..len).map(|i| i * 1_000).collect();
            let members = vec![MultivectorMember { values: values.clone() }; 2];
            let derived = DerivedVector { values, indices, members, spans: vec![0, 300] };
            let DerivedVector { values, indices, members, spans } = derived.clone();
            let vector = VectorMessage { values, indices, members, spans };
            let bytes = derived.encode_to_vec();
            assert_eq!(vector.encode_to_vec(), bytes);
            assert_eq!(VectorMessage::decode(&*bytes).unwrap(), vector);
            // Split memory, as after several network reads.
            for split in [1, 2, 3, bytes.len() / 2] {
                let (start, end) = bytes.split_at(split.min(bytes.len()));
                assert_eq!(VectorMessage::decode(start.chain(end)).unwrap(), vector);
            }
        }
    }

    #[test]
    fn unusual_and_invalid_encodings_are_handled_like_derived_code() {
        let one = 1.0f32.to_le_bytes();
        // A component that is not packed, after a packed one.
        let mixed = [&[1 << 3 | 2, 4][..], &one, &[1 << 3 | 5], &one].concat();
        assert_eq!(VectorMessage::decode(&*mixed).unwrap().values, [1.0, 1.0]);
        for invalid in [&[10u8, 4, 0, 0][..], &[10, 3, 0, 0, 0], &[10, 5, 0, 0, 0, 0, 0], &[10, 255], &[8, 1]]
        {
            assert!(DerivedVector::decode(invalid).is_err(), "{invalid:?}");
            assert!(VectorMessage::decode(invalid).is_err(), "{invalid:?}");
        }
    }
}
