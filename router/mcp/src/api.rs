//! Calls the public API with JSON, with the credentials of the agent.

use std::io::{self, BufReader, Read};

use axum::body::{Body, to_bytes};
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{Extensions, HeaderMap, HeaderValue, Request};
use flotilla_meter as meter;
use flotilla_model::history::split_moment;
use flotilla_port::budget::RequestAccount;
use flotilla_port::json_error::{API_PREFIX, CODES};
use flotilla_port::schedule;
use flotilla_proto::api_error::OVER_BUDGET_ADVICE;
use futures::future::BoxFuture;
use serde_json::Value;
use tokio::task::JoinSet;
use tonic::{Code, Status};
use tower::ServiceExt as _;

/// Maximum size of a response of the API, before a tool shortens it.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Below the 60 s that the SDKs wait by default, so that the agent receives the reason for a timeout.
const TIMEOUT_MS: u32 = 50_000;
const METHODS_WITHOUT_COLLECTION: [&str; 3] =
    ["cluster/identify", "collections/list", "collections/list_models"];

/// The API as one caller reaches it.
#[derive(Clone)]
pub struct Api {
    routes: axum::Router,
    headers: HeaderMap,
    /// The data of the connection, which contain the client certificate.
    extensions: Extensions,
    /// The protocol runs each tool on a new task, which has no current account.
    account: Option<RequestAccount>,
    /// The only collection that the tools may use.
    pub branch: Option<String>,
}

impl Api {
    /// `headers` and `extensions` are those of the current request.
    pub fn new(routes: axum::Router, mut headers: HeaderMap, extensions: Extensions) -> Api {
        for name in [ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH] {
            headers.remove(name);
        }
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Api { routes, headers, extensions, account: RequestAccount::current(), branch: None }
    }

    /// Calls a method, such as `records/get`.
    ///
    /// # Errors
    /// The error of the method, or `OUT_OF_RANGE` if the response is too large.
    pub async fn call(&self, method: &str, message: &Value) -> Result<Value, Status> {
        self.check_branch(method, message)?;
        let mut request = Request::post(format!("{API_PREFIX}{method}?timeout_ms={TIMEOUT_MS}"))
            .body(Body::from(message.to_string()))
            .map_err(|error| Status::internal(error.to_string()))?;
        *request.headers_mut() = self.headers.clone();
        *request.extensions_mut() = self.extensions.clone();
        let call = self.routes.clone().oneshot(request);
        let Ok(response) = match &self.account {
            Some(account) => {
                // On a task of its own, the call never waits for a core while this poll holds one.
                let mut task = JoinSet::from_iter([schedule::run(account.for_nested_call(), call)]);
                task.join_next()
                    .await
                    .and_then(Result::ok)
                    .ok_or_else(|| Status::internal("the call did not finish"))??
            }
            None => call.await,
        };
        let is_success = response.status().is_success();
        let json = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.map_err(|_| {
            Status::out_of_range(format!("the response has more than {RESPONSE_BYTES_MAX} bytes"))
        })?;
        schedule::process(json.len(), || self.reserve_copies(&json, 1)).await?;
        let text = BufReader::new(ChargedJson(&json));
        let response = schedule::process(json.len(), || serde_json::from_reader::<_, Value>(text)).await;
        let response = response.map_err(|error| Status::internal(error.to_string()))?;
        if is_success { Ok(response) } else { Err(status_from_json(&response["error"])) }
    }

    fn check_branch(&self, method: &str, message: &Value) -> Result<(), Status> {
        let Some(branch) = &self.branch else { return Ok(()) };
        let name = message["collection"].as_str().or(message["name"].as_str());
        if METHODS_WITHOUT_COLLECTION.contains(&method)
            || name.is_some_and(|name| split_moment(name).0 == branch)
        {
            return Ok(());
        }
        Err(Status::permission_denied(format!("this connection is confined to the collection `{branch}`")))
    }

    /// Runs a tool as a part of its request.
    pub async fn run(&self, tool: BoxFuture<'static, Result<Value, Status>>) -> Result<Value, Status> {
        let Some(account) = self.account.clone() else { return tool.await };
        account.enter(|| schedule::inherit(tool)).await?
    }

    /// Reserves memory for parsed copies of a JSON text, until the request ends.
    pub fn reserve_copies(&self, json: &[u8], copies: usize) -> Result<(), Status> {
        let Some(account) = self.account.clone() else { return Ok(()) };
        Ok(account.enter(|| RequestAccount::reserve_for_request(copies * parsed_bytes(json)))?)
    }

    /// Returns whether the caller may change the records of any collection.
    pub async fn may_write(&self) -> Result<bool, Status> {
        let caller = self.call("cluster/identify", &serde_json::json!({})).await?;
        Ok(items(&caller["grants"]).flat_map(|grant| items(&grant["rights"])).any(|right| right == "write"))
    }
}

/// Charges for each part that the parser reads.
struct ChargedJson<'a>(&'a [u8]);

impl Read for ChargedJson<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|len| meter::charge(10 * len))
    }
}

fn status_from_json(error: &Value) -> Status {
    let code =
        CODES.iter().find(|(_, name, _)| error["code"] == *name).map_or(Code::Unknown, |(code, ..)| *code);
    // Without a delay, the limit remains until the user acts.
    let is_fixed_limit = code == Code::ResourceExhausted && error["retry_after_ms"].is_null();
    let message = error["message"].as_str().unwrap_or_default();
    if message.contains(OVER_BUDGET_ADVICE) {
        return Status::out_of_range(message);
    }
    Status::new(if is_fixed_limit { Code::FailedPrecondition } else { code }, message)
}

/// Estimates the memory of a JSON text together with its tree of values.
pub fn parsed_bytes(json: &[u8]) -> usize {
    let sizes =
        json.chunks(8 << 10).inspect(|part| meter::charge(part.len())).flatten().map(|byte| match byte {
            b'{' => 640,
            b'[' => 128,
            b',' | b':' => 64,
            _ => 2,
        });
    sizes.sum()
}

/// Returns the elements of a list, and none for other values.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the entries of an object, and none for other values.
pub fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
