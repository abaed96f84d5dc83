//! The page `POST /documents/convert?file=NAME`, which converts a file to records for the console.
//!
//! With `stored=N`, the body starts with N bytes of JSON: the stored records that the file replaces.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use flotilla_documents::process::{self, ParserProcess};
use flotilla_documents::{DocumentPart, Format, check_name, update_uploaded};
use flotilla_port::receive::{BodyReceiver, ReservedBuffer};
use flotilla_proto::access::{Authenticator, Right};
use tokio::sync::Semaphore;
use tonic::Status;

/// The method in the audit log.
const METHOD: &str = "POST /documents/convert";
const FILE_BYTES_MAX: usize = 32 << 20;
const STORED_BYTES_MAX: usize = 2 << 20;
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

/// Whether this program can start its parsers.
pub(crate) fn has_parser_command() -> bool {
    HAS_PARSER_COMMAND.load(Ordering::Relaxed)
}

pub(crate) async fn answer(
    authenticator: Option<Arc<dyn Authenticator>>,
    request: Request,
) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    crate::table_page::authorize(authenticator.as_ref(), &head, METHOD, Right::Write)?;
    if !has_parser_command() {
        return Err(Status::unimplemented("only the program `flotilla` converts documents"));
    }
    let parameters = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let parameter =
        |name| parameters.clone().find(|(key, _)| key == name).map(|(_, value)| value.into_owned());
    let name = parameter("file").unwrap_or_default();
    let stored_bytes = parameter("stored").map(|length| length.parse().unwrap_or(usize::MAX));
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
        let Some(length) = stored_bytes else { return convert(&name, format, content.as_ref(), None) };
        let invalid = || {
            Status::invalid_argument(format!(
                "stored: must be the size of a list of records, at most {STORED_BYTES_MAX}"
            ))
        };
        let (stored, file) = content
            .as_ref()
            .split_at_checked(length)
            .filter(|_| length <= STORED_BYTES_MAX)
            .ok_or_else(invalid)?;
        convert(&name, format, file, Some(serde_json::from_slice(stored).map_err(|_| invalid())?))
    });
    let json = conversion.await.map_err(|error| Status::internal(error.to_string()))??;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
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
fn convert(
    name: &str,
    format: Format,
    content: &[u8],
    stored: Option<Vec<DocumentPart>>,
) -> Result<String, Status> {
    let conversion = ParserProcess::default().parse(format, content);
    let conversion = conversion.map_err(|error| Status::unavailable(format!("{error:#}")))?;
    let document = conversion.map_err(invalid_file)?;
    let mut parts = document.parts(name);
    if parts.is_empty() {
        return Err(invalid_file("contains no text"));
    }
    stored.map(|stored| update_uploaded(&mut parts, stored)).transpose().map_err(invalid_file)?;
    let mut response = serde_json::json!({"records": parts, "guessed_encodings": document.guessed_encodings});
    if !document.warnings.is_empty() {
        response["warnings"] = document.warnings.into();
    }
    Ok(response.to_string())
}

fn invalid_file(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("file: {reason}"))
}
