//! The page `POST /documents/convert?file=NAME`, which converts a file to records for the console.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use flotilla_documents::process::{self, ParserProcess};
use flotilla_documents::{Format, check_name};
use flotilla_port::budget::{Owner, RequestAccount};
use flotilla_port::receive::{BodyReceiver, ReservedBuffer};
use flotilla_proto::access::{AuditRecord, Authenticator, AuthorizedCall, Caller, Right};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

/// The method in the audit log.
const METHOD: &str = "POST /documents/convert";
const FILE_BYTES_MAX: usize = 32 << 20;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory of a parser is outside the budget of the server, so only one runs at a time.
static PARSERS: Semaphore = Semaphore::const_new(1);
/// False in other programs that embed the database, because they lack the command of the parser.
static HAS_PARSER_COMMAND: AtomicBool = AtomicBool::new(false);

/// Runs the parser and returns its exit code, if this process was started for it. Otherwise enables the page.
pub fn run_parser_if_requested() -> Option<ExitCode> {
    HAS_PARSER_COMMAND.store(true, Ordering::Relaxed);
    let is_parser = std::env::args_os().nth(1)? == process::COMMAND;
    is_parser.then(|| process::serve().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

pub(crate) async fn answer(
    authenticator: Option<Arc<dyn Authenticator>>,
    request: Request,
) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    let caller = authenticator.as_ref().map(|authenticator| authorize(authenticator, &head)).transpose()?;
    RequestAccount::open(Owner::new(caller.as_deref(), authenticator.is_some()))?;
    if !HAS_PARSER_COMMAND.load(Ordering::Relaxed) {
        return Err(Status::unimplemented("only the program `flotilla` converts documents"));
    }
    let mut parameters = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let name = parameters.find(|(key, _)| key == "file").unwrap_or_default().1.into_owned();
    check_name(&name).map_err(invalid_file)?;
    let format = Format::of(&name).ok_or_else(|| {
        invalid_file(format!("must have a supported type such as PDF, DOCX, XLSX or text, got `{name}`"))
    })?;
    let content = receive(body).await?;
    let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, PARSERS.acquire()).await else {
        return Err(Status::unavailable("the server is converting other files; retry later"));
    };
    let conversion = tokio::task::spawn_blocking(move || {
        // The parser continues if the caller disconnects.
        let _permit = permit;
        convert(&name, format, content.as_ref())
    });
    let json = conversion.await.map_err(|error| Status::internal(error.to_string()))??;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

fn authorize(authenticator: &Arc<dyn Authenticator>, head: &Parts) -> Result<Arc<Caller>, Status> {
    let caller = authenticator.caller(&head.headers, &head.extensions).inspect_err(|_| {
        let outcome = Code::Unauthenticated;
        authenticator.record(&AuditRecord { caller: None, method: METHOD, collection: None, outcome });
    })?;
    Ok(AuthorizedCall::new(authenticator, caller, METHOD, Right::Write)?.caller)
}

async fn receive(body: Body) -> Result<ReservedBuffer, Status> {
    let mut receiver = BodyReceiver::new(body);
    let mut buffer = ReservedBuffer::new(FILE_BYTES_MAX);
    while let Some(part) = receiver.next_part().await? {
        if part.len() > buffer.room() {
            let reason =
                format!("file: has more than {FILE_BYTES_MAX} bytes; `flotilla ingest` reads larger files");
            return Err(Status::out_of_range(reason));
        }
        buffer.append(&part)?;
    }
    Ok(buffer)
}

/// Each file has its own process, so that callers share no state.
fn convert(name: &str, format: Format, content: &[u8]) -> Result<String, Status> {
    let conversion = ParserProcess::default().parse(format, content);
    let conversion = conversion.map_err(|error| Status::unavailable(format!("{error:#}")))?;
    let document = conversion.map_err(invalid_file)?;
    let parts = document.parts(name);
    if parts.is_empty() {
        return Err(invalid_file("contains no text"));
    }
    let mut response = serde_json::json!({"records": parts});
    if !document.warnings.is_empty() {
        response["warnings"] = document.warnings.into();
    }
    Ok(response.to_string())
}

fn invalid_file(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("file: {reason}"))
}
