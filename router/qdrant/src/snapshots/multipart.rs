//! Reads the file in a body of the type `multipart/form-data` (RFC 7578), part by part.

use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use bytes::{Buf as _, Bytes, BytesMut};
use flotilla_port::receive::BodyReceiver;
use futures::SinkExt as _;
use futures::channel::mpsc;
use memchr::memmem;
use tokio::time::Instant;

use crate::body::interrupted;
use crate::failure::Failure;

/// Size of the headers and the other fields before the file, in bytes.
const PREAMBLE_BYTES_MAX: usize = 64 << 10;
const BOUNDARY_BYTES_MAX: usize = 200;
/// A longer wait for the store restarts the timeout for slow clients.
const STORE_DELAY_MAX: Duration = Duration::from_secs(1);

pub(super) struct FormReader {
    receiver: BodyReceiver,
    buffer: BytesMut,
    /// Precedes each field, and follows the last one.
    delimiter: Vec<u8>,
}

impl FormReader {
    /// Reads up to the content of the field `snapshot`.
    pub(super) async fn open(headers: &HeaderMap, body: Body) -> Result<FormReader, Failure> {
        let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let boundary = attribute(kind, "boundary").filter(|text| text.len() <= BOUNDARY_BYTES_MAX);
        let delimiter = format!("\r\n--{}", boundary.ok_or_else(invalid_form)?).into_bytes();
        // The first delimiter can lack its line break.
        let mut form = FormReader { receiver: BodyReceiver::new(body), buffer: "\r\n".into(), delimiter };
        let delimiter = form.delimiter.clone();
        let mut end = 0;
        loop {
            let start = form.find_end(&delimiter, end).await?;
            end = form.find_end(b"\r\n\r\n", start).await?;
            if attribute(&String::from_utf8_lossy(&form.buffer[start..end]), "name") == Some("snapshot") {
                form.buffer.advance(end);
                return Ok(form);
            }
        }
    }

    /// Sends the parts of the file, and then `None`. Continues if the receiver has failed, because most
    /// clients read a response only after their whole request.
    pub(super) async fn send_file(
        mut self,
        sender: &mut mpsc::Sender<Option<std::io::Result<Bytes>>>,
    ) -> Result<(), Failure> {
        loop {
            let end = memmem::find(&self.buffer, &self.delimiter);
            // The last bytes can be the start of the delimiter.
            let len = end.unwrap_or(self.buffer.len().saturating_sub(self.delimiter.len()));
            let started = Instant::now();
            let _ = sender.send(Some(Ok(self.buffer.split_to(len).freeze()))).await;
            if started.elapsed() > STORE_DELAY_MAX {
                self.receiver.finish_message();
            }
            if end.is_some() {
                break;
            }
            self.receive().await?;
        }
        while self.receiver.next_part().await.map_err(interrupted)?.is_some() {}
        let _ = sender.send(None).await;
        Ok(())
    }

    /// Returns the position in the buffer after the next `text` from `start` on.
    async fn find_end(&mut self, text: &[u8], start: usize) -> Result<usize, Failure> {
        loop {
            if let Some(position) = memmem::find(&self.buffer[start..], text) {
                return Ok(start + position + text.len());
            }
            if self.buffer.len() > PREAMBLE_BYTES_MAX {
                return Err(invalid_form());
            }
            self.receive().await?;
        }
    }

    async fn receive(&mut self) -> Result<(), Failure> {
        let part = self.receiver.next_part().await.map_err(interrupted)?;
        self.buffer.extend_from_slice(&part.ok_or_else(invalid_form)?);
        Ok(())
    }
}

/// Returns the value of `; name=value` in headers.
fn attribute<'a>(headers: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = headers.split([';', '\r']).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim_matches('"'))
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

    async fn file(form: &'static str, part_bytes: usize) -> Result<Vec<u8>, Failure> {
        let kind = "multipart/form-data; boundary=\"xy\"".parse().unwrap();
        let parts = futures::stream::iter(form.as_bytes().chunks(part_bytes).map(std::io::Result::Ok));
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, kind)]);
        let (mut sender, received) = mpsc::channel(form.len());
        FormReader::open(&headers, Body::from_stream(parts)).await?.send_file(&mut sender).await?;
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
}
