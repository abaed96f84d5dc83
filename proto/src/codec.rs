//! A gRPC codec that allocates the exact size of each message.
//!
//! The codec of tonic starts with 8 KiB and doubles its buffer. That copies a large response several times,
//! and the buffer uses up to twice the size of the response until the client has read it.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder};

/// Encodes messages `T` and decodes messages `U`.
#[derive(Clone, Debug)]
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> SizedCodec<T, U> {
        SizedCodec(PhantomData)
    }
}

impl<T, U> Codec for SizedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> SizedEncoder<T> {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstCodec::<T, U>::default().decoder()
    }
}

/// The encoder of [`SizedCodec`].
#[derive(Clone, Debug)]
pub struct SizedEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(message.encoded_len());
        message.encode_raw(out);
        Ok(())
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
            let encoder = SizedCodec::<v1::GetRequest, v1::GetRequest>::default().encoder();
            let messages = futures::stream::iter([Ok(message.clone())]);
            let mut body = Box::pin(EncodeBody::new_client(encoder, messages, None, None));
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
            assert!(taken <= needed.max(8 << 10), "allocated {taken} bytes for {needed}");
        }
    }
}
