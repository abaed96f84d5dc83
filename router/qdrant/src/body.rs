//! Bodies of requests. A large body is parsed block by block, and each block is dropped when it is parsed. So a body and its result
//! together take hardly more memory than the body.
//!
//! Only bodies with the content type of JSON are accepted. Otherwise any web page could send requests to a server on the machine of its
//! reader: browsers ask a server before they send JSON to it, but not before they send text.

use std::collections::VecDeque;
use std::error::Error as _;
use std::io::{BufReader, Read};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use futures::StreamExt as _;
use serde::de::{DeserializeOwned, DeserializeSeed};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::failure::Failure;

/// Size of a block, in bytes. A body of at most one block is parsed at once.
const BLOCK_BYTES: usize = 1 << 20;
/// Size of the first block if the length of the body is unknown.
const FIRST_BLOCK_BYTES: usize = 16 << 10;
/// Size of the buffer from which a body of several blocks is parsed.
const BUFFER_BYTES: usize = 64 << 10;

/// Reads the body of a request. All clones together limit the memory of the bodies.
#[derive(Debug)]
pub(crate) struct BodyReader {
    bytes_max: usize,
    /// The number of further blocks that all bodies together may take.
    free_blocks: Arc<Semaphore>,
    /// The blocks of the body that this reader has read. They remain reserved until the reader is dropped, because the parsed values
    /// take about as much memory.
    reserved_blocks: Option<OwnedSemaphorePermit>,
}

impl Clone for BodyReader {
    /// Creates a reader for another request.
    fn clone(&self) -> BodyReader {
        let BodyReader { bytes_max, free_blocks, .. } = self;
        BodyReader { bytes_max: *bytes_max, free_blocks: free_blocks.clone(), reserved_blocks: None }
    }
}

impl BodyReader {
    /// Limits each body to `bytes_max`, and all bodies together to twice this size.
    pub(crate) fn new(bytes_max: usize) -> BodyReader {
        let blocks = 2 * bytes_max.div_ceil(BLOCK_BYTES);
        let free_blocks = Arc::new(Semaphore::new(blocks.min(Semaphore::MAX_PERMITS)));
        BodyReader { bytes_max, free_blocks, reserved_blocks: None }
    }

    /// Reads a body of at most `bytes_max` bytes, and at most the configured size.
    pub(crate) async fn read(
        &mut self,
        headers: &HeaderMap,
        body: Body,
        bytes_max: usize,
    ) -> Result<JsonBody, Failure> {
        check_content_type(headers)?;
        let length =
            headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
        self.check_size(length.unwrap_or(0), bytes_max)?;
        let first = Vec::with_capacity(length.unwrap_or(FIRST_BLOCK_BYTES).min(BLOCK_BYTES));
        let (mut blocks, mut count) = (VecDeque::from([first]), 0);
        let mut body = body.into_data_stream();
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(interrupted)?;
            count += bytes.len();
            self.check_size(count, bytes_max)?;
            self.append(&mut blocks, &bytes)?;
        }
        Ok(JsonBody { blocks })
    }

    fn check_size(&self, bytes: usize, bytes_max: usize) -> Result<(), Failure> {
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

    fn append(&mut self, blocks: &mut VecDeque<Vec<u8>>, mut bytes: &[u8]) -> Result<(), Failure> {
        while !bytes.is_empty() {
            let room = blocks.back().map_or(0, |block| block.capacity().max(FIRST_BLOCK_BYTES) - block.len());
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            if let Some(block) = blocks.back_mut() {
                block.extend_from_slice(now);
            }
            bytes = later;
            if !bytes.is_empty() {
                let permit = self.free_blocks.clone().try_acquire_owned().map_err(|_| busy())?;
                match &mut self.reserved_blocks {
                    Some(reserved) => reserved.merge(permit),
                    none => *none = Some(permit),
                }
                blocks.push_back(Vec::with_capacity(BLOCK_BYTES));
            }
        }
        Ok(())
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
fn interrupted(error: axum::Error) -> Failure {
    let mut cause = error.source();
    while let Some(inner) = cause {
        if let Some(status) = inner.downcast_ref::<Status>() {
            return status.clone().into();
        }
        cause = inner.source();
    }
    Failure::new(StatusCode::BAD_REQUEST, format!("Payload error: {error}"))
}

/// The body of a request.
#[derive(Debug)]
pub(crate) struct JsonBody {
    /// At least one.
    blocks: VecDeque<Vec<u8>>,
}

impl JsonBody {
    /// Parses the body. Other requests do not wait for a large one.
    pub(crate) fn parse<T: DeserializeOwned>(self) -> Result<T, Failure> {
        let bytes: usize = self.blocks.iter().map(Vec::len).sum();
        parse_in_place(bytes, || self.deserialize(PhantomData::<T>))
    }

    /// Parses a body of any size with `seed`. A large body is parsed on a thread for blocking work.
    pub(crate) async fn parse_with<S, T>(self, seed: S) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T> + Send + 'static,
        T: Send + 'static,
    {
        if self.is_small() {
            return self.deserialize(seed);
        }
        tokio::task::spawn_blocking(move || self.deserialize(seed)).await.map_err(Failure::internal)?
    }

    fn is_small(&self) -> bool {
        self.blocks.len() <= 1
    }

    /// Parses the body on this thread. Drops each block when it is parsed.
    fn deserialize<S, T>(mut self, seed: S) -> Result<T, Failure>
    where
        S: for<'de> DeserializeSeed<'de, Value = T>,
    {
        if self.is_small() {
            let bytes = self.blocks.pop_front().unwrap_or_default();
            let mut deserializer = serde_json::Deserializer::from_slice(&bytes);
            let value = seed.deserialize(&mut deserializer)?;
            deserializer.end()?;
            return Ok(value);
        }
        let reader = BlockReader { blocks: self.blocks, position: 0 };
        let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
        let mut deserializer = serde_json::Deserializer::from_reader(reader);
        let value = seed.deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(value)
    }
}

/// Parses a body of this size that is already in memory, on this thread. Other requests do not wait for a large one.
pub(crate) fn parse_in_place<T>(bytes: usize, parse: impl FnOnce() -> T) -> T {
    let has_other_threads =
        || Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread);
    if bytes > BLOCK_BYTES && has_other_threads() { tokio::task::block_in_place(parse) } else { parse() }
}

/// Parses a body of this size that is already in memory. A large body is parsed on a thread for blocking work.
pub(crate) async fn parse_blocking<T: Send + 'static>(
    bytes: usize,
    parse: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    match bytes {
        0..=BLOCK_BYTES => parse(),
        _ => tokio::task::spawn_blocking(parse).await.map_err(Failure::internal)?,
    }
}

fn busy() -> Failure {
    let text = "Rate limiting exceeded: the bodies of other requests take too much memory";
    let failure = Failure::new(StatusCode::TOO_MANY_REQUESTS, text);
    Failure { retry_after: Some(Duration::from_secs(1)), ..failure }
}

/// Reads blocks one after another, and drops each one after its last byte.
struct BlockReader {
    blocks: VecDeque<Vec<u8>>,
    /// Number of bytes of the first block that were read.
    position: usize,
}

impl Read for BlockReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while let Some(block) = self.blocks.front() {
            let rest = &block[self.position..];
            let count = rest.len().min(buffer.len());
            if count > 0 || buffer.is_empty() {
                buffer[..count].copy_from_slice(&rest[..count]);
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
    use bytes::Bytes;

    use super::*;

    fn headers(content_type: &str) -> HeaderMap {
        HeaderMap::from_iter([(CONTENT_TYPE, content_type.parse().unwrap())])
    }

    /// Reads a body that arrives in parts of this size.
    async fn read(reader: &mut BodyReader, json: &str, part_bytes: usize) -> Result<JsonBody, Failure> {
        let parts: Vec<Result<Bytes, std::io::Error>> =
            json.as_bytes().chunks(part_bytes).map(|part| Ok(Bytes::copy_from_slice(part))).collect();
        let body = Body::from_stream(futures::stream::iter(parts));
        reader.read(&headers("application/json; charset=utf-8"), body, usize::MAX).await
    }

    #[tokio::test]
    async fn bodies_of_any_size_are_parsed() {
        let reader = BodyReader::new(8 << 20);
        for count in [0, 1, 1_000, 600_000] {
            let expected: Vec<u64> = (0..count).collect();
            let json = serde_json::to_string(&expected).unwrap();
            for part_bytes in [700, 50_000, 3 << 20] {
                let body = read(&mut reader.clone(), &json, part_bytes).await.unwrap();
                let parsed: Vec<u64> = body.parse().unwrap();
                assert!(parsed == expected);
                let body = read(&mut reader.clone(), &json, part_bytes).await.unwrap();
                let parsed = body.parse_with(PhantomData::<Vec<u64>>).await.unwrap();
                assert!(parsed == expected);
            }
        }
        let free = reader.free_blocks.available_permits();
        assert_eq!(free, 16, "all memory is released");
    }

    #[tokio::test]
    async fn invalid_bodies_are_rejected() {
        let reader = BodyReader::new(4 << 20);
        let text = async |json: &str| {
            let body = read(&mut reader.clone(), json, 1 << 16).await?;
            body.parse_with(PhantomData::<Vec<u64>>).await.map(drop)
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
            let failure = reader.clone().read(&headers(kind), Body::from("[]"), 10).await.unwrap_err();
            assert!(failure.text.contains("Content type error"), "{}", failure.text);
        }
    }

    #[tokio::test]
    async fn only_the_configured_limit_can_be_increased() {
        for (configured, bytes_max, is_configured) in [(10, 20, true), (10, 10, true), (20, 10, false)] {
            let mut reader = BodyReader::new(configured);
            let body = Body::from(" ".repeat(11));
            let failure = reader.read(&headers("application/json"), body, bytes_max).await.unwrap_err();
            assert!(failure.text.contains("(limit: 10 bytes)"), "{}", failure.text);
            assert_eq!(failure.text.contains("qdrant.body_bytes_max"), is_configured, "{}", failure.text);
        }
    }

    #[tokio::test]
    async fn all_requests_together_are_limited() {
        let reader = BodyReader::new(2 << 20);
        let json = " ".repeat(2 << 20);
        let (mut readers, mut failure) = (Vec::new(), None);
        while failure.is_none() && readers.len() < 10 {
            let mut reader = reader.clone();
            // The parsed values still take memory when the body is dropped.
            failure = read(&mut reader, &json, 1 << 16).await.map(drop).err();
            readers.push(reader);
        }
        let failure = failure.unwrap();
        assert_eq!((failure.code, failure.retry_after.is_some()), (StatusCode::TOO_MANY_REQUESTS, true));
        readers.clear();
        assert!(read(&mut reader.clone(), &json, 1 << 16).await.is_ok());
    }
}
