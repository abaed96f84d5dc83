//! Reads the file in a body of the type `multipart/form-data` (RFC 7578), part by part.
//!
//! The parser receives a part only when it needs one. With direct access to the body, it would buffer all
//! parts that are ready, which can be the whole upload of a fast client.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use bytes::Bytes;
use flotilla_port::receive::BodyReceiver;
use futures::channel::mpsc;
use futures::{FutureExt as _, SinkExt as _};
use multer::{Field, Multipart};
use tokio::time::Instant;

use crate::body::interrupted;
use crate::failure::Failure;

/// Size of the headers and the other fields before the file, in bytes.
const PREAMBLE_BYTES_MAX: u64 = 64 << 10;
const BOUNDARY_BYTES_MAX: usize = 200;
/// A longer wait for the store restarts the timeout for slow clients.
const STORE_DELAY_MAX: Duration = Duration::from_secs(1);

pub(super) struct FormReader {
    input: ParserInput,
    file: Field<'static>,
}

impl FormReader {
    /// Reads up to the content of the field `snapshot`.
    pub(super) async fn open(headers: &HeaderMap, body: Body) -> Result<FormReader, Failure> {
        let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let boundary = multer::parse_boundary(kind).ok().filter(|text| text.len() <= BOUNDARY_BYTES_MAX);
        let (parser, parts) = mpsc::unbounded();
        let mut form = Multipart::new(parts, boundary.ok_or_else(invalid_form)?);
        let mut input = ParserInput { receiver: BodyReceiver::new(body), parser, received_bytes: 0 };
        loop {
            let field = input.feed(form.next_field(), PREAMBLE_BYTES_MAX).await?.ok_or_else(invalid_form)?;
            if field.name() == Some("snapshot") {
                return Ok(FormReader { input, file: field });
            }
        }
    }

    /// Sends the parts of the file, and then `None`. Continues if the receiver has failed, because most
    /// clients read a response only after their whole request.
    pub(super) async fn send_file(
        mut self,
        sender: &mut mpsc::Sender<Option<std::io::Result<Bytes>>>,
    ) -> Result<(), Failure> {
        while let Some(part) = self.input.feed(self.file.chunk(), u64::MAX).await? {
            let started = Instant::now();
            let _ = sender.send(Some(Ok(part))).await;
            if started.elapsed() > STORE_DELAY_MAX {
                self.input.receiver.finish_message();
            }
        }
        while self.input.receiver.next_part().await.map_err(interrupted)?.is_some() {}
        let _ = sender.send(None).await;
        Ok(())
    }
}

struct ParserInput {
    receiver: BodyReceiver,
    parser: mpsc::UnboundedSender<Result<Bytes, Infallible>>,
    received_bytes: u64,
}

impl ParserInput {
    /// Passes parts to the parser until its `step` ends. Fails if it needs more than the first `bytes_max`.
    async fn feed<T>(
        &mut self,
        step: impl Future<Output = multer::Result<T>>,
        bytes_max: u64,
    ) -> Result<T, Failure> {
        let mut step = pin!(step);
        loop {
            match step.as_mut().now_or_never() {
                Some(result) => return result.map_err(|_| invalid_form()),
                None if self.received_bytes > bytes_max => return Err(invalid_form()),
                None => {}
            }
            let part = self.receiver.next_part().await.map_err(interrupted)?.ok_or_else(invalid_form)?;
            self.received_bytes += part.len() as u64;
            self.parser.unbounded_send(Ok(part)).map_err(|_| invalid_form())?;
        }
    }
}

fn invalid_form() -> Failure {
    Failure::bad_request(
        "the body must be a complete `multipart/form-data` with the file in the field `snapshot`",
    )
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    async fn open(
        parts: impl Iterator<Item = &'static [u8]> + Send + 'static,
    ) -> Result<FormReader, Failure> {
        let kind = "multipart/form-data; boundary=\"xy\"".parse().unwrap();
        let body = Body::from_stream(futures::stream::iter(parts.map(std::io::Result::Ok)));
        FormReader::open(&HeaderMap::from_iter([(CONTENT_TYPE, kind)]), body).await
    }

    async fn file(form: &'static str, part_bytes: usize) -> Result<Vec<u8>, Failure> {
        let (mut sender, received) = mpsc::channel(form.len());
        open(form.as_bytes().chunks(part_bytes)).await?.send_file(&mut sender).await?;
        drop(sender);
        Ok(received.collect::<Vec<_>>().await.into_iter().flatten().flat_map(Result::unwrap).collect())
    }

    #[tokio::test]
    async fn file_is_found_in_parts_of_any_size() {
        let form = "--xy\r\nContent-Disposition: form-data; name=\"a\"; filename=\"snapshot\"\r\n\r\n1\r\n\
            --xy\r\nContent-Disposition: form-data; name=snapshot\r\n\r\n\r\n--x\r\n\r\n--xy--\r\n";
        for part_bytes in 1..form.len() {
            assert_eq!(file(form, part_bytes).await.unwrap(), b"\r\n--x\r\n");
            assert_eq!(file(&form[..form.len() - 5], part_bytes).await, Err(invalid_form()));
        }
    }

    #[tokio::test]
    async fn endless_body_is_not_buffered() {
        const PART: &[u8] = &[b'a'; 4_096];
        let endless =
            |start: &'static str| open([start.as_bytes()].into_iter().chain(std::iter::repeat(PART)));
        for start in ["", "--xy\r\n", "--xy\r\nContent-Disposition: form-data; name=a\r\n\r\n"] {
            assert_eq!(endless(start).await.err(), Some(invalid_form()));
        }
        let form = endless("--xy\r\nContent-Disposition: form-data; name=snapshot\r\n\r\n").await.unwrap();
        let (mut sender, mut received) = mpsc::channel(0);
        tokio::select! {
            result = form.send_file(&mut sender) => panic!("the file has no end: {result:?}"),
            part = received.next() => assert_eq!(part.flatten().unwrap().unwrap(), PART),
        }
    }
}
