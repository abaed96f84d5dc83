//! A gRPC codec that allocates the exact size of each message.
//!
//! The codec of tonic starts with 8 KiB and doubles its buffer. That copies a large response several times,
//! and the buffer uses up to twice the size of the response until the client has read it.

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::charged_input::ChargedInput;

/// The first size of a buffer. It holds the message of a get.
const FIRST_BYTES: usize = 512;
/// The size at which a stream sends its buffered messages; the default of tonic.
const YIELD_BYTES: usize = 32 << 10;

/// An outgoing message of any type.
pub(super) struct BoxedMessage(Box<dyn Encode>);

/// The part of [`Message`] that the encoder needs, for trait objects.
trait Encode: Send + Sync {
    fn write(&self, out: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn write(&self, out: &mut EncodeBuf<'_>) {
        let len = self.encoded_len();
        // Large messages consist of encoded records, so this is one copy.
        flotilla_meter::charge(len / 4);
        out.reserve(len);
        self.encode_raw(out);
    }
}

pub(super) fn boxed(message: impl Message + 'static) -> BoxedMessage {
    BoxedMessage(Box::new(message))
}

/// Decodes a message. The gRPC specification prescribes `INTERNAL` for malformed ones.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(ChargedInput(bytes)).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes any message, and decodes messages with the given function.
pub(super) struct SizedCodec<M>(pub fn(Bytes) -> Result<M, Status>);

impl<M: Send + 'static> Codec for SizedCodec<M> {
    type Encode = BoxedMessage;
    type Decode = M;
    type Encoder = SizedEncoder;
    type Decoder = SizedCodec<M>;

    fn encoder(&mut self) -> SizedEncoder {
        SizedEncoder
    }

    fn decoder(&mut self) -> SizedCodec<M> {
        SizedCodec(self.0)
    }
}

impl<M> Decoder for SizedCodec<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        // This shares the buffer instead of copying it.
        (self.0)(input.copy_to_bytes(input.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BYTES, YIELD_BYTES)
    }
}

pub(super) struct SizedEncoder;

impl Encoder for SizedEncoder {
    type Item = BoxedMessage;
    type Error = Status;

    fn encode(&mut self, message: BoxedMessage, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.write(out);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BYTES, YIELD_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use tonic::codec::EncodeBody;
    use tonic::codegen::Body as _;

    use super::*;
    use crate::v1;

    #[test]
    fn buffer_has_the_size_of_the_message() {
        for bytes in [0, 10, 100_000, 1_100_000] {
            let message = v1::GetRequest { collection: "x".repeat(bytes), ..Default::default() };
            let messages = futures::stream::iter([Ok(boxed(message.clone()))]);
            let mut body = Box::pin(EncodeBody::new_client(SizedEncoder, messages, None, None));
            let polled = body.as_mut().poll_frame(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(Some(Ok(frame))) = polled else {
                panic!("the encoder returned no frame for {bytes} bytes")
            };
            drop(body);
            let sent = frame.into_data().unwrap();
            // The frame starts with a flag and the length.
            assert_eq!(v1::GetRequest::decode(&sent[5..]).unwrap(), message);
            let needed = sent.len();
            let taken = sent.try_into_mut().unwrap().capacity();
            assert!(taken <= needed.max(FIRST_BYTES), "allocated {taken} bytes for {needed}");
        }
    }
}
