//! The pages `POST /tables/import` and `POST /tables/export`, which run these commands for the console.
//!
//! The body is a line of JSON with pairs of options and values, followed by the bytes of the file. A child
//! process runs the command, so that no file can exhaust the server. It calls the API through a port that
//! exists only for this request and adds the caller's credentials, so it has exactly the caller's rights.
//!
//! The response contains the messages of an import, or the file of an export, as they arise. It ends with a
//! line break and a line of JSON: whether the command has succeeded, and its other output.

use std::io::{BufRead as _, Read as _};
use std::net::Ipv4Addr;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use clap::Parser;
use flotilla_cli::Command;
use flotilla_platform::process::{own_program, used_memory};
use flotilla_port::budget::{Owner, RequestAccount};
use flotilla_port::receive::BodyReceiver;
use flotilla_proto::access::{AuditRecord, Authenticator, AuthorizedCall, Caller, Right};
use flotilla_router::server::NestedApi;
use flotilla_security::Secret;
use flotilla_security::client_auth::{API_KEY, credentials};
use flotilla_security::tls::Connection;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::process::Child;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::{Code, Status};
use tower::ServiceExt as _;

/// The first argument of the child process.
const COMMAND: &str = "run-for-console";
/// The options that name neither a file nor an address. `--records` is only the name of the uploaded file.
const OPTIONS: &str = "collection records format delimiter quotes decimal missing date-order header-line \
    keep-total sheet encoding layout records-field whole-records skip-field json-field vector-encoding \
    vector-field vector-name without-vectors with-vectors key row-numbers allow-repeated-keys create field \
    language distance datatype index embed model partitions mode ttl dry-run rejects-max filter fields \
    key-column keep-formulas";
const BODY_BYTES_MAX: usize = 256 << 20;
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
const MEMORY_BYTES_MAX: u64 = 1 << 30;
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory of these processes is outside the budget of the server.
static CHILDREN: Semaphore = Semaphore::const_new(3);
/// False in other programs that embed the database.
static HAS_COMMAND: AtomicBool = AtomicBool::new(false);

/// A page, with the right that it needs on any collection.
#[derive(Clone, Copy)]
pub(crate) struct TablePage {
    command: &'static str,
    method: &'static str,
    right: Right,
}

pub(crate) const IMPORT: TablePage =
    TablePage { command: "import", method: "POST /tables/import", right: Right::Write };
pub(crate) const EXPORT: TablePage =
    TablePage { command: "export", method: "POST /tables/export", right: Right::Read };

#[derive(Parser)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

/// Runs the command and returns its exit code, if this process was started for it. Otherwise enables the
/// pages.
pub fn run_if_requested() -> Option<ExitCode> {
    HAS_COMMAND.store(true, Ordering::Relaxed);
    let is_child = std::env::args_os().nth(1)? == COMMAND;
    is_child.then(|| crate::process::run("flotilla", "error", run_command))
}

fn run_command() -> anyhow::Result<()> {
    // In a container with less memory than the limit, Linux then kills this process and not the server.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    std::thread::spawn(|| {
        while used_memory().is_none_or(|bytes| bytes <= MEMORY_BYTES_MAX) {
            std::thread::sleep(MEMORY_INTERVAL);
        }
        eprintln!(
            "flotilla: the file needs more than {MEMORY_BYTES_MAX} bytes of memory; use the command line"
        );
        std::process::exit(1);
    });
    let mut input = std::io::stdin().lock();
    let mut line = String::new();
    input.read_line(&mut line)?;
    let mut arguments = vec!["flotilla".to_owned(), std::env::args().nth(2).unwrap_or_default()];
    for (name, value) in serde_json::from_str::<Vec<(String, Option<String>)>>(&line)? {
        let is_allowed = OPTIONS.split(' ').any(|known| known == name)
            || name == "rejects" && value.as_deref() == Some("-");
        ensure!(is_allowed, "--{name:.100} is available only on the command line");
        arguments.push(value.map_or(format!("--{name}"), |value| format!("--{name}={value}")));
    }
    let mut command = CommandLine::try_parse_from(arguments)?.command;
    if let Command::Import(import) = &mut command {
        let mut content = Vec::new();
        input.read_to_end(&mut content)?;
        import.set_upload(content);
    }
    command.run()
}

pub(crate) fn authorize(
    authenticator: Option<&Arc<dyn Authenticator>>,
    head: &Parts,
    method: &'static str,
    right: Right,
) -> Result<(), Status> {
    let caller = authenticator.map(|authenticator| -> Result<Arc<Caller>, Status> {
        let caller = authenticator.caller(&head.headers, &head.extensions).inspect_err(|_| {
            authenticator.record(&AuditRecord {
                caller: None,
                method,
                collection: None,
                outcome: Code::Unauthenticated,
            });
        })?;
        Ok(AuthorizedCall::new(authenticator, caller, method, right)?.caller)
    });
    RequestAccount::open(Owner::new(caller.transpose()?.as_deref(), authenticator.is_some()))?;
    Ok(())
}

impl TablePage {
    pub async fn answer(
        self,
        authenticator: Option<Arc<dyn Authenticator>>,
        request: Request,
    ) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        authorize(authenticator.as_ref(), &head, self.method, self.right)?;
        let api = head.extensions.get::<NestedApi>().filter(|_| HAS_COMMAND.load(Ordering::Relaxed)).cloned();
        let api =
            api.ok_or_else(|| Status::unimplemented("only the program `flotilla` reads and writes files"))?;
        let Ok(Ok(permit)) = tokio::time::timeout(QUEUE_TIMEOUT, CHILDREN.acquire()).await else {
            return Err(Status::unavailable(
                "the server is busy with other imports and exports; retry later",
            ));
        };
        let key = Secret::random(32).map_err(Status::internal)?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut child = tokio::process::Command::new(own_program()?)
            .args([COMMAND, self.command])
            .env("FLOTILLA_URL", format!("http://{}", listener.local_addr()?))
            .env("FLOTILLA_API_KEY", key.expose())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        upload(body, &mut child).await?;
        let (sender, receiver) = mpsc::channel::<Bytes>(2);
        // The body owns the task, so the command and the port end when the caller disconnects.
        let task = JoinSet::from_iter([async move {
            let _permit = permit;
            let calls = with_credentials(api.calls, key, head);
            tokio::select! {
                () = api.port.listen(listener, calls, std::future::pending()) => {}
                _ = self.relay(child, sender) => {}
            }
        }]);
        let parts = futures::stream::unfold((receiver, task), |(mut receiver, task)| async move {
            Some((Ok::<Bytes, std::io::Error>(receiver.recv().await?), (receiver, task)))
        });
        let headers = [("content-type", "application/octet-stream"), ("x-accel-buffering", "no")];
        Ok((headers, Body::from_stream(parts)).into_response())
    }

    async fn relay(self, mut child: Child, sender: mpsc::Sender<Bytes>) -> Option<()> {
        let mut live: Box<dyn AsyncRead + Send + Unpin> = Box::new(child.stdout.take()?);
        let mut other: Box<dyn AsyncRead + Send + Unpin> = Box::new(child.stderr.take()?);
        if self.command == IMPORT.command {
            std::mem::swap(&mut live, &mut other);
        }
        let mut output = Vec::new();
        let forward = async {
            let mut buffer = vec![0; 64 << 10];
            while let len @ 1.. = live.read(&mut buffer).await.ok()? {
                sender.send(Bytes::copy_from_slice(&buffer[..len])).await.ok()?;
            }
            Some(())
        };
        let collect = async { other.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await };
        tokio::join!(forward, collect).0?;
        let end = serde_json::json!({"ok": child.wait().await.ok()?.success(), "output": String::from_utf8_lossy(&output)});
        sender.send(format!("\n{end}").into()).await.ok()
    }
}

/// After an error, the input of the child stays open, so it never imports a part of a file.
async fn upload(body: Body, child: &mut Child) -> Result<(), Status> {
    let mut receiver = BodyReceiver::new(body);
    let mut len = 0;
    while let Some(part) = receiver.next_part().await? {
        len += part.len();
        if len > BODY_BYTES_MAX {
            let reason =
                format!("file: has more than {BODY_BYTES_MAX} bytes; `flotilla import` reads larger files");
            return Err(Status::out_of_range(reason));
        }
        // A child that has stopped reading reports the reason itself.
        if let Some(input) = &mut child.stdin {
            let _ = input.write_all(&part).await;
        }
    }
    child.stdin = None;
    Ok(())
}

/// Accepts only calls with `key`, and gives them the credentials of the request `head`.
fn with_credentials(calls: axum::Router, key: Secret, head: Parts) -> axum::Router {
    let shared = Arc::new((key, head));
    axum::Router::new().fallback(async move |mut request: Request| {
        let (key, head) = &*shared;
        if !credentials(request.headers()).is_some_and(|sent| key.equals(sent.as_bytes())) {
            return Status::unauthenticated("this port serves one import or export").into_http();
        }
        for name in ["authorization", API_KEY] {
            request.headers_mut().remove(name);
            if let Some(value) = head.headers.get(name) {
                request.headers_mut().insert(name, value.clone());
            }
        }
        if let Some(connection) = head.extensions.get::<Connection>() {
            request.extensions_mut().insert(connection.clone());
        }
        let Ok(response) = calls.oneshot(request).await;
        response
    })
}
