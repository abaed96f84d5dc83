//! Receives the body of a request within the [budget](crate::budget), for all APIs.
//!
//! An unfinished body holds memory in proportion to the bytes that have arrived, never for its declared
//! length. It is decompressed only when it is complete, and it fails if it arrives too slowly.

use std::future::poll_fn;
use std::io::{self, BufRead, Read};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::HeaderValue;
use bytes::Bytes;
use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use flotilla_meter as meter;
use flotilla_model::Violation;
use flotilla_proto::api_error::{ApiError, invalid};
use tokio::time::Sleep;
use tonic::Status;

use crate::budget::{RequestAccount, Reservation};
use crate::schedule;

/// An unfinished message must grow by this number of bytes within each timeout.
const PROGRESS_BYTES: usize = 64 << 10;
/// Number of bytes that are decompressed in one step.
const DECOMPRESSED_STEP_BYTES: usize = 16 << 10;
/// Number of bytes for which a buffer charges at once.
const CHARGED_STEP_BYTES: usize = 16 << 10;
/// Number of compressed bytes for one charge, and the work for each. An empty block has two bytes and no
/// output, but needs new tables.
const COMPRESSED_STEP_BYTES: usize = 1 << 10;
const COMPRESSED_BYTE_WORK: usize = 100;
/// A buffer grows by this factor up to this size, and then doubles. Each step copies its content.
const FAST_GROWTH_FACTOR: usize = 16;
const FAST_GROWTH_BYTES_MAX: usize = 1 << 20;
/// Decompression usually costs no more than other work on this multiple of the compressed size.
pub const DECOMPRESSION_WORK_FACTOR: usize = 64;

/// Returns the parts of a request body as they arrive.
pub struct BodyReceiver {
    body: Body,
    /// Bytes that have arrived since the timer was started.
    progress_bytes: usize,
    timer: Option<Pin<Box<Sleep>>>,
}

impl BodyReceiver {
    /// Starts to receive the body of the current request.
    pub fn new(body: Body) -> BodyReceiver {
        BodyReceiver { body, progress_bytes: 0, timer: None }
    }

    /// Returns the next part of an unfinished message, or `None` at the end of the body.
    ///
    /// # Errors
    /// `DEADLINE_EXCEEDED` if the message arrives too slowly, or the error of the connection.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, Status> {
        if self.progress_bytes >= PROGRESS_BYTES {
            // The parts of a fast client are always ready.
            schedule::prepare(0).await;
        }
        poll_fn(|cx| match self.poll_part(cx) {
            Poll::Pending => self.poll_timeout(cx).map(|timeout| Err(too_slow(timeout))),
            ready => ready,
        })
        .await
    }

    /// Waits for the start of the next message of a stream. Only the idle timeout of the port applies.
    ///
    /// # Errors
    /// The error of the connection.
    pub async fn first_part(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_part(cx)).await
    }

    /// Stops the timeout, because a message is complete.
    pub fn finish_message(&mut self) {
        self.timer = None;
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        let frame = frame.transpose().map_err(|error| Status::from_error(error.into_inner()))?;
        // Trailers end the body.
        let part = frame.and_then(|frame| frame.into_data().ok());
        self.progress_bytes += part.as_ref().map_or(0, Bytes::len);
        if self.progress_bytes >= PROGRESS_BYTES {
            self.timer = None;
        }
        Poll::Ready(Ok(part))
    }

    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<Duration> {
        let Some(timeout) = RequestAccount::body_timeout() else { return Poll::Pending };
        let timer = self.timer.get_or_insert_with(|| {
            self.progress_bytes = 0;
            Box::pin(tokio::time::sleep(timeout))
        });
        timer.as_mut().poll(cx).map(|()| timeout)
    }
}

fn too_slow(timeout: Duration) -> Status {
    let reason = format!(
        "server.connection_timeout_ms: the unfinished request sent less than {PROGRESS_BYTES} bytes in {} ms",
        timeout.as_millis()
    );
    ApiError::DeadlineExceeded(reason).into()
}

/// A buffer that reserves its memory in the account of the current request, and charges for its content.
#[derive(Debug)]
pub struct ReservedBuffer {
    bytes: Vec<u8>,
    memory: Reservation,
    /// The expected final length, which limits the spare capacity.
    len_max: usize,
    /// The length up to which the capacity and the charges suffice.
    prepared_len: usize,
}

impl ReservedBuffer {
    /// Creates an empty buffer for at most `len_max` bytes. Allocates nothing.
    pub fn new(len_max: usize) -> ReservedBuffer {
        ReservedBuffer { bytes: Vec::new(), memory: Reservation::empty(), len_max, prepared_len: 0 }
    }

    /// Returns the number of bytes that the buffer can still take.
    #[inline]
    pub fn room(&self) -> usize {
        self.len_max.saturating_sub(self.bytes.len())
    }

    /// Appends bytes. The capacity is at most 16 times the length, and above 1 MiB at most twice.
    ///
    /// # Errors
    /// As [`Reservation::grow`].
    #[inline(always)]
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), ApiError> {
        let len = self.bytes.len() + bytes.len();
        if len > self.prepared_len {
            self.prepare(len)?;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn prepare(&mut self, len: usize) -> Result<(), ApiError> {
        if len > self.memory.bytes() {
            self.grow(len)?;
        }
        let prepared_len = self.memory.bytes().min(len + CHARGED_STEP_BYTES);
        meter::charge(prepared_len - std::mem::replace(&mut self.prepared_len, prepared_len));
        Ok(())
    }

    fn grow(&mut self, len: usize) -> Result<(), ApiError> {
        let preferred = (FAST_GROWTH_FACTOR * len).min(FAST_GROWTH_BYTES_MAX).max(2 * len);
        let capacity = preferred.min(self.len_max).max(len);
        self.memory.grow(capacity - self.memory.bytes())?;
        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }

    /// Releases the spare capacity and the reservation. For a part of a response, which the port reserves
    /// itself.
    pub fn into_response_part(self) -> Bytes {
        self.bytes.into_boxed_slice().into()
    }
}

impl AsMut<[u8]> for ReservedBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl AsRef<[u8]> for ReservedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The compression of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 1952.
    Gzip,
    /// RFC 1950.
    Deflate,
}

impl Compression {
    /// Parses the header `content-encoding` or `grpc-encoding`. Returns `None` if the request is not
    /// compressed.
    ///
    /// # Errors
    /// [`ApiError::Unimplemented`] for another compression.
    pub fn from_header(value: Option<&HeaderValue>) -> Result<Option<Compression>, ApiError> {
        let Some(value) = value else { return Ok(None) };
        match value.as_bytes().to_ascii_lowercase().as_slice() {
            b"identity" | b"" => Ok(None),
            b"gzip" | b"x-gzip" => Ok(Some(Compression::Gzip)),
            b"deflate" => Ok(Some(Compression::Deflate)),
            _ => Err(ApiError::Unimplemented(format!(
                "the compression {value:?} is not supported: use gzip, deflate or none"
            ))),
        }
    }

    /// Passes the decompressed data to `append` in small parts.
    ///
    /// # Errors
    /// The first error of `append`, which must enforce the size limit. `INVALID_ARGUMENT` if the data is
    /// damaged.
    pub fn decompress<E: From<Status>>(
        self,
        input: impl BufRead,
        mut append: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let input = CompressedInput(input);
        let mut decoder: Box<dyn Read> = match self {
            Compression::Gzip => Box::new(MultiGzDecoder::new(input)),
            Compression::Deflate => Box::new(ZlibDecoder::new(input)),
        };
        let mut part = [0; DECOMPRESSED_STEP_BYTES];
        loop {
            match decoder.read(&mut part) {
                Ok(0) => return Ok(()),
                Ok(len) => append(&part[..len])?,
                Err(error) => {
                    let reason = format!("cannot be decompressed: {error}");
                    return Err(invalid(Violation::new("request", reason)).into());
                }
            }
        }
    }
}

/// Charges for the input of a decompression.
struct CompressedInput<R>(R);

impl<R: BufRead> Read for CompressedInput<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

impl<R: BufRead> BufRead for CompressedInput<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.0.fill_buf().map(|bytes| &bytes[..bytes.len().min(COMPRESSED_STEP_BYTES)])
    }

    fn consume(&mut self, len: usize) {
        meter::charge(len * COMPRESSED_BYTE_WORK);
        self.0.consume(len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompression_without_output_can_be_stopped() {
        let empty = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()).finish().unwrap();
        let input = empty.repeat(10_000);
        let decompress = || Compression::Gzip.decompress(&*input, |_| Ok::<_, Status>(()));
        assert!(meter::within(meter::MILLISECOND, decompress).is_none());
    }
}
