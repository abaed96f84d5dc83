//! Lets the [meter](flotilla_meter) pause and stop the decoder of protobuf.

use bytes::{Buf, Bytes};
use flotilla_meter as meter;

/// The work for a key, a length or a number, with its part of the decoded value.
const STEP_WORK: usize = 10;

/// An encoded message that charges for each step of its reader.
#[derive(Debug)]
pub struct ChargedInput<B>(pub B);

impl<B: Buf> Buf for ChargedInput<B> {
    #[inline]
    fn remaining(&self) -> usize {
        self.0.remaining()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        self.0.chunk()
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        meter::charge(STEP_WORK + count / 4);
        self.0.advance(count);
    }

    /// A charge would double the work for a vector, so only one float in 256 has one.
    #[inline]
    fn get_f32_le(&mut self) -> f32 {
        if self.0.remaining() % 1_024 < size_of::<f32>() {
            meter::charge(512);
        }
        self.0.get_f32_le()
    }

    #[inline]
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.0.copy_to_bytes(len)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn decoder_stops_within_a_message() {
        let message = Bytes::from([0x78, 0].repeat(1 << 20));
        let decode = || crate::v1::GetRequest::decode(ChargedInput(message));
        assert!(meter::within(meter::MILLISECOND, decode).is_none());
    }
}
