//! Bodies of requests. A large body with vectors is parsed block by block, and each block is dropped when it
//! is parsed. So a body and its result together take hardly more memory than the body.
//!
//! Only bodies with the content type of JSON are accepted. Otherwise any web page could send requests to a
//! server on the machine of its reader: browsers ask a server before they send JSON to it, but not before
//! they send text.

use std::collections::VecDeque;
use std::io::{BufReader, Read};

use axum::body::Body;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use flotilla_meter as meter;
use flotilla_port::receive::{BodyReceiver, Compression, DECOMPRESSION_WORK_FACTOR, ReservedBuffer};
use flotilla_port::schedule;
use serde::de::DeserializeSeed;
use tonic::{Code, Status};

use crate::failure::Failure;
use crate::metered::Metered;

/// Size of a block, in bytes. A body of at most one block is parsed at once.
const BLOCK_BYTES: usize = 1 << 20;
/// Size of the buffer from which a body of several blocks is parsed.
const BUFFER_BYTES: usize = 64 << 10;

/// Reads the bodies of requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyReader {
    /// The configured maximum size of a body.
    pub(crate) bytes_max: usize,
}

impl BodyReader {
    /// Reads a body of at most `bytes_max` bytes, and at most the configured size. The limits also apply
    /// after decompression.
    pub(crate) async fn read(
        self,
        headers: &HeaderMap,
        body: Body,
        bytes_max: usize,
    ) -> Result<JsonBody, Failure> {
        check_content_type(headers)?;
        let compression = Compression::from_header(headers.get(CONTENT_ENCODING)).map_err(|error| {
            Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, format!("Payload error: {error}"))
        })?;
        let length =
            headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        self.check_size(length.unwrap_or(0), bytes_max)?;
        let mut received = JsonBody::new(length);
        let mut receiver = BodyReceiver::new(body);
        while let Some(part) = receiver.next_part().await.map_err(interrupted)? {
            self.check_size(received.len + part.len(), bytes_max)?;
            received.append(&part)?;
        }
        let Some(compression) = compression else { return Ok(received) };
        let work_bytes = received.len.saturating_mul(DECOMPRESSION_WORK_FACTOR);
        schedule::process(work_bytes, || {
            let mut json = JsonBody::new(None);
            compression.decompress(received.into_reader(), |part| {
                self.check_size(json.len + part.len(), bytes_max)?;
                json.append(part)
            })?;
            Ok(json)
        })
        .await
    }

    fn check_size(self, bytes: usize, bytes_max: usize) -> Result<(), Failure> {
        let limit = bytes_max.min(self.bytes_max);
        if bytes <= limit {
            return Ok(());
        }
        let setting = if limit == self.bytes_max { ", or increase qdrant.body_bytes_max" } else { "" };
        let text = format!(
            "Payload error: JSON payload ({bytes} bytes) is larger than allowed (limit: {limit} bytes). Send smaller requests{setting}"
        );
        Err(Failure::new(StatusCode::BAD_REQUEST, text))
    }
}

fn check_content_type(headers: &HeaderMap) -> Result<(), Failure> {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if kind == "application/json" || kind.ends_with("+json") {
        return Ok(());
    }
    let text = "Content type error: the request needs the header `content-type: application/json`";
    Err(Failure::new(StatusCode::BAD_REQUEST, text))
}

/// Returns the failure for a body that the client did not send completely.
pub(crate) fn interrupted(status: Status) -> Failure {
    if status.code() == Code::DeadlineExceeded {
        return status.into();
    }
    Failure::new(StatusCode::BAD_REQUEST, format!("Payload error: {}", status.message()))
}

/// The body of a request.
#[derive(Debug)]
pub(crate) struct JsonBody {
    /// At least one.
    blocks: VecDeque<ReservedBuffer>,
    /// The size in bytes.
    pub(crate) len: usize,
}

impl JsonBody {
    fn new(declared_len: Option<usize>) -> JsonBody {
        let first = ReservedBuffer::new(declared_len.unwrap_or(BLOCK_BYTES).min(BLOCK_BYTES));
        JsonBody { blocks: VecDeque::from([first]), len: 0 }
    }

    fn append(&mut self, mut bytes: &[u8]) -> Result<(), Failure> {
        self.len += bytes.len();
        while let Some(block) = self.blocks.back_mut() {
            let (now, later) = bytes.split_at(block.room().min(bytes.len()));
            block.append(now).map_err(Status::from)?;
            if later.is_empty() {
                break;
            }
            bytes = later;
            self.blocks.push_back(ReservedBuffer::new(BLOCK_BYTES));
        }
        Ok(())
    }

    fn into_reader(self) -> BufReader<BlockReader> {
        BufReader::with_capacity(BUFFER_BYTES, BlockReader { blocks: self.blocks, position: 0 })
    }

    /// Parses the body with `seed`. Drops each block when it is parsed.
    pub(crate) fn parse_blocks<S, T>(self, seed: S) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T>,
    {
        if self.blocks.len() == 1 {
            return self.parse_joined(seed);
        }
        let mut parser = serde_json::Deserializer::from_reader(self.into_reader());
        let value = seed.deserialize(Metered(&mut parser))?;
        parser.end()?;
        Ok(value)
    }

    /// Like [`JsonBody::parse_blocks`], but keeps the whole body in memory. The code of the parsed types is
    /// then compiled for one kind of input instead of two.
    pub(crate) fn parse_joined<S, T>(self, seed: S) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T>,
    {
        let json = self.join()?;
        let mut parser = serde_json::Deserializer::from_slice(json.as_ref());
        let value = seed.deserialize(Metered(&mut parser))?;
        parser.end()?;
        Ok(value)
    }

    fn join(self) -> Result<ReservedBuffer, Status> {
        let mut json = ReservedBuffer::new(self.len);
        for block in self.blocks {
            if block.as_ref().len() == self.len {
                return Ok(block);
            }
            json.append(block.as_ref())?;
        }
        Ok(json)
    }
}

/// Reads blocks one after another, and drops each one after its last byte.
struct BlockReader {
    blocks: VecDeque<ReservedBuffer>,
    /// Number of bytes of the first block that were read.
    position: usize,
}

impl Read for BlockReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while let Some(block) = self.blocks.front() {
            let rest = &block.as_ref()[self.position..];
            let count = rest.len().min(buffer.len());
            if count > 0 || buffer.is_empty() {
                buffer[..count].copy_from_slice(&rest[..count]);
                meter::charge(2 * count);
                self.position += count;
                return Ok(count);
            }
            self.blocks.pop_front();
            self.position = 0;
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use std::marker::PhantomData;
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use flotilla_port::budget::{MemoryBudget, RequestAccount};

    use super::*;

    fn headers(content_type: &str) -> HeaderMap {
        HeaderMap::from_iter([(CONTENT_TYPE, content_type.parse().unwrap())])
    }

    /// Reads a body that arrives in parts of this size.
    async fn read(reader: BodyReader, json: &str, part_bytes: usize) -> Result<JsonBody, Failure> {
        let parts: Vec<Result<Bytes, std::io::Error>> =
            json.as_bytes().chunks(part_bytes).map(|part| Ok(Bytes::copy_from_slice(part))).collect();
        let body = Body::from_stream(futures::stream::iter(parts));
        reader.read(&headers("application/json; charset=utf-8"), body, usize::MAX).await
    }

    fn account(budget: &Arc<MemoryBudget>) -> RequestAccount {
        RequestAccount::new(budget.clone(), Duration::from_secs(60))
    }

    #[tokio::test]
    async fn bodies_of_any_size_are_parsed() {
        let reader = BodyReader { bytes_max: 8 << 20 };
        let budget = Arc::default();
        for count in [0, 1, 1_000, 600_000] {
            let expected: Vec<u64> = (0..count).collect();
            let json = serde_json::to_string(&expected).unwrap();
            for part_bytes in [700, 50_000, 3 << 20] {
                let parse = async {
                    let seed = PhantomData::<Vec<u64>>;
                    let joined = read(reader, &json, part_bytes).await?.parse_joined(seed)?;
                    assert!(joined == expected);
                    read(reader, &json, part_bytes).await?.parse_blocks(seed)
                };
                assert!(account(&budget).scope(parse).await.unwrap() == expected);
            }
        }
        assert_eq!(budget.used(), 0, "all memory is released");
    }

    #[tokio::test]
    async fn invalid_bodies_are_rejected() {
        let reader = BodyReader { bytes_max: 4 << 20 };
        let text = async |json: &str| {
            let body = read(reader, json, 1 << 16).await?;
            body.parse_blocks(PhantomData::<Vec<u64>>).map(drop)
        };
        let long = format!("[{}0]", "0,".repeat(1 << 20));
        for (json, expected) in [
            ("", "Format error in JSON body: EOF while parsing"),
            ("[1", "Format error in JSON body: EOF while parsing"),
            ("[1] 2", "Format error in JSON body: trailing characters"),
            (&long[..long.len() - 1], "Format error in JSON body: EOF while parsing"),
            (" ".repeat((4 << 20) + 1).as_str(), "is larger than allowed (limit: 4194304 bytes)"),
        ] {
            let failure = text(json).await.unwrap_err();
            assert_eq!(failure.code, StatusCode::BAD_REQUEST);
            assert!(failure.text.contains(expected), "{}", failure.text);
        }
        for kind in ["text/plain", "application/x-www-form-urlencoded"] {
            let failure = reader.read(&headers(kind), Body::from("[]"), 10).await.unwrap_err();
            assert!(failure.text.contains("Content type error"), "{}", failure.text);
        }
    }

    #[tokio::test]
    async fn only_the_configured_limit_can_be_increased() {
        for (configured, bytes_max, is_configured) in [(10, 20, true), (10, 10, true), (20, 10, false)] {
            let reader = BodyReader { bytes_max: configured };
            let body = Body::from(" ".repeat(11));
            let failure = reader.read(&headers("application/json"), body, bytes_max).await.unwrap_err();
            assert!(failure.text.contains("(limit: 10 bytes)"), "{}", failure.text);
            assert_eq!(failure.text.contains("qdrant.body_bytes_max"), is_configured, "{}", failure.text);
        }
    }

    #[tokio::test]
    async fn all_requests_together_are_limited() {
        let reader = BodyReader { bytes_max: 2 << 20 };
        let budget = Arc::new(MemoryBudget::default());
        budget.set_process_limit(12 << 20);
        let json = " ".repeat(2 << 20);
        let first = account(&budget).scope(read(reader, &json, 1 << 16)).await.unwrap();
        let _second = account(&budget).scope(read(reader, &json, 1 << 16)).await.unwrap();
        let failure = account(&budget).scope(read(reader, &json, 1 << 16)).await.unwrap_err();
        assert_eq!((failure.code, failure.retry_after.is_some()), (StatusCode::TOO_MANY_REQUESTS, true));
        drop(first);
        assert!(account(&budget).scope(read(reader, &json, 1 << 16)).await.is_ok());
    }
}
