//! Responses: `{"result": ..., "status": "ok", "time": SECONDS}`, or the error in the member `status`.

use std::fmt::Display;
use std::io;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use flotilla_meter as meter;
use flotilla_model::limits::MESSAGE_BYTES_MAX;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{SinkExt as _, StreamExt as _};
use serde::Serialize;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::snapshot_store::FileContent;

const START: &str = "{\"result\":";
/// Maximum size of the rest of a response after the result, in bytes.
const END_BYTES_MAX: usize = 64;
/// Size up to which the start of a result is kept in memory, in bytes. An error before it has its own status
/// code.
const FIRST_BYTES: usize = 4 << 20;

/// The response to a successful request.
pub(crate) enum Answer {
    /// The JSON text of the result. For a gRPC call that returns points, the fields of its response.
    Whole(Vec<u8>),
    /// Parts of such a result. An error ends the connection, so that the client does not take
    /// the part before it for the whole result.
    Parts(BoxStream<'static, Result<Bytes, Failure>>),
    /// A text that is not JSON.
    Text(&'static str),
    /// A JSON text that is the whole response.
    Document(&'static str),
    /// A download.
    File { bytes: u64, content: FileContent },
    /// The client does not wait for the result.
    Accepted,
}

impl Answer {
    pub(crate) fn json(result: &impl Serialize) -> Result<Answer, Failure> {
        let mut json = ChargedText(Vec::with_capacity(2 * END_BYTES_MAX));
        serde_json::to_writer(&mut json, result).map_err(Failure::internal)?;
        Ok(Answer::Whole(json.0))
    }

    /// Creates the response with the result that `write` writes in parts. A result of any size takes
    /// little memory.
    pub(crate) fn written<F, W>(write: F) -> BoxFuture<'static, Result<Answer, Failure>>
    where
        F: FnOnce(ResultWriter) -> W,
        W: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let (sender, parts) = mpsc::channel(0);
        Box::pin(Answer::of_parts(Box::pin(write(ResultWriter(sender))), parts))
    }

    async fn of_parts(
        writing: BoxFuture<'static, Result<(), Failure>>,
        parts: mpsc::Receiver<Bytes>,
    ) -> Result<Answer, Failure> {
        let failure = stream::once(writing)
            .filter_map(|outcome| std::future::ready(outcome.err().map(Err::<Bytes, Failure>)));
        let mut parts = stream::select(parts.map(Ok::<Bytes, Failure>), failure).boxed();
        let mut first = Vec::new();
        while let Some(part) = parts.next().await {
            first.extend_from_slice(&part?);
            if first.len() > FIRST_BYTES {
                let first = stream::iter([Ok(Bytes::from(first))]);
                return Ok(Answer::Parts(first.chain(parts).boxed()));
            }
        }
        Ok(Answer::Whole(first))
    }

    /// Returns the result, which is limited to the size of a gRPC message.
    pub(crate) async fn into_result(self) -> Result<Vec<u8>, Failure> {
        let mut result = Vec::new();
        match self {
            Answer::Whole(whole) => result = whole,
            Answer::Parts(mut parts) => {
                while let Some(part) = parts.next().await {
                    result.extend_from_slice(&part?);
                    check_result_size(result.len())?;
                }
            }
            Answer::Document(json) => result = json.into(),
            Answer::File { .. } | Answer::Accepted => {
                return Err(Failure::internal("the result is not in JSON"));
            }
            Answer::Text(text) => result = serde_json::to_vec(text).map_err(Failure::internal)?,
        }
        Ok(result)
    }

    /// Creates the response. The time is the duration since `started`.
    pub(crate) fn into_response(self, started: Instant) -> Response {
        let (kind, body) = match self {
            Answer::Whole(mut json) => {
                // A large result usually has spare capacity, and then needs no copy.
                json.reserve_exact(START.len() + END_BYTES_MAX);
                json.splice(..0, START.bytes());
                json.extend_from_slice(end(started).as_bytes());
                ("application/json", Body::from(json))
            }
            Answer::Parts(parts) => {
                let start = stream::iter([Ok(Bytes::from_static(START.as_bytes()))]);
                let rest = stream::once(async move { Ok(Bytes::from(end(started))) });
                let parts = start.chain(parts).chain(rest);
                let parts = parts.map(|part| part.map_err(|failure| std::io::Error::other(failure.text)));
                ("application/json", Body::from_stream(parts))
            }
            Answer::File { bytes, content } => {
                let mut file =
                    response(StatusCode::OK, "application/octet-stream", Body::from_stream(content));
                file.headers_mut().insert(CONTENT_LENGTH, bytes.into());
                return file;
            }
            Answer::Accepted => {
                let json = format!("{{\"status\":\"accepted\",\"time\":{}}}", seconds(started));
                return response(StatusCode::ACCEPTED, "application/json", Body::from(json));
            }
            Answer::Document(json) => ("application/json", Body::from(json)),
            Answer::Text(text) => ("text/plain; charset=utf-8", Body::from(text)),
        };
        response(StatusCode::OK, kind, body)
    }
}

/// The text of a result, which charges for its bytes.
struct ChargedText(Vec<u8>);

impl io::Write for ChargedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        meter::charge(5 + bytes.len());
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Rejects a result that does not fit into a gRPC message.
pub(crate) fn check_result_size(bytes: usize) -> Result<(), Failure> {
    if bytes > MESSAGE_BYTES_MAX {
        return Err(Failure::bad_input(format!(
            "the response has more than {MESSAGE_BYTES_MAX} bytes: request fewer points"
        )));
    }
    Ok(())
}

/// Writes the parts of a result.
pub(crate) struct ResultWriter(mpsc::Sender<Bytes>);

impl ResultWriter {
    /// Writes a part. Waits until the response can take it.
    pub(crate) async fn write(&mut self, part: Bytes) -> Result<(), Failure> {
        self.0.send(part).await.map_err(Failure::internal)
    }
}

impl Failure {
    /// Creates the error response.
    pub(crate) fn into_response(self, started: Instant) -> Response {
        let retry_seconds = self.retry_seconds();
        let text = serde_json::Value::from(self.text);
        let json = format!("{{\"status\":{{\"error\":{text}}},\"time\":{}}}", seconds(started));
        let mut response = response(self.code, "application/json", Body::from(json));
        if let Some(seconds) = retry_seconds {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

/// The rest of a response after the result.
fn end(started: Instant) -> String {
    format!(",\"status\":\"ok\",\"time\":{}}}", seconds(started))
}

fn seconds(started: Instant) -> impl Display {
    started.elapsed().as_secs_f64()
}

fn response(code: StatusCode, kind: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn body(response: Response) -> Result<String, String> {
        let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await;
        bytes.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn results_are_in_an_envelope() {
        let started = Instant::now();
        let part = |text: &'static str| Ok(Bytes::from_static(text.as_bytes()));
        let parts = Answer::Parts(stream::iter([part("[1,"), part("2]")]).boxed());
        for answer in [Answer::json(&[1, 2]).unwrap(), parts] {
            let text = body(answer.into_response(started)).await.unwrap();
            let json: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(json["result"], serde_json::json!([1, 2]));
            assert_eq!(json["status"], "ok");
            assert!(json["time"].as_f64().unwrap() < 60.0);
        }
        let broken = Answer::Parts(stream::iter([part("[1,"), Err(Failure::internal("lost"))]).boxed());
        assert!(body(broken.into_response(started)).await.is_err(), "the response is not complete");
    }

    #[tokio::test]
    async fn results_are_written_in_parts() {
        async fn write(mut writer: ResultWriter, parts: usize, fails: bool) -> Result<(), Failure> {
            for _ in 0..parts {
                writer.write(Bytes::from(vec![b' '; FIRST_BYTES / 2])).await?;
            }
            if fails { Err(Failure::bad_input("lost")) } else { Ok(()) }
        }
        let answer = |parts, fails| Answer::written(move |writer| write(writer, parts, fails));
        assert!(matches!(answer(2, false).await, Ok(Answer::Whole(json)) if json.len() == FIRST_BYTES));
        assert_eq!(answer(2, true).await.err(), Some(Failure::bad_input("lost")));
        let complete = answer(4, false).await.unwrap();
        assert!(matches!(complete, Answer::Parts(_)));
        assert_eq!(complete.into_result().await.unwrap().len(), 2 * FIRST_BYTES);
        let broken = answer(4, true).await.unwrap();
        assert_eq!(broken.into_result().await, Err(Failure::bad_input("lost")));
    }

    #[tokio::test]
    async fn results_are_returned_without_the_envelope() {
        let part = |bytes: usize| Ok(Bytes::from(vec![b' '; bytes]));
        let parts = |parts: Vec<_>| Answer::Parts(stream::iter(parts).boxed());
        for (answer, expected) in [
            (Answer::json(&[1, 2]).unwrap(), "[1,2]"),
            (parts(vec![part(1), Ok(Bytes::from_static(b"[3]"))]), " [3]"),
            (Answer::Text("ok"), "\"ok\""),
        ] {
            assert_eq!(answer.into_result().await.unwrap(), expected.as_bytes());
        }
        let large = parts(vec![part(MESSAGE_BYTES_MAX), part(1)]).into_result().await.unwrap_err();
        assert!(large.text.contains("request fewer points"), "{large:?}");
        let lost = parts(vec![part(1), Err(Failure::internal("lost"))]).into_result().await;
        assert_eq!(lost, Err(Failure::internal("lost")));
    }

    #[tokio::test]
    async fn errors_contain_their_text_and_the_delay_before_a_retry() {
        let failure =
            Failure { retry_after: Some(Duration::from_millis(1_250)), ..Failure::bad_input("\"a\"") };
        let response = failure.into_response(Instant::now());
        assert_eq!(response.status(), StatusCode::BAD_REQUEST);
        assert_eq!(response.headers()[RETRY_AFTER], "2");
        let json: serde_json::Value = serde_json::from_str(&body(response).await.unwrap()).unwrap();
        assert_eq!(json["status"]["error"], "Wrong input: \"a\"");
    }
}
