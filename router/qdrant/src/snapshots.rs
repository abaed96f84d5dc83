//! Snapshots: backups as single files. The store works with all rights, and a file bypasses the limits of
//! tenants. So, as for other backups, a caller needs its right on all collections, and has no tenant.

mod location;
mod multipart;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::StatusCode;
use flotilla_port::credential_check::body_while_valid;
use flotilla_proto::access::{AuditRecord, AuthorizedCall};
use flotilla_proto::api_error::ApiError;
use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _};
use prost_types::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use self::multipart::FormReader;
use crate::answer::Answer;
use crate::backend::Identity;
use crate::call::{CallBody, RestCall};
use crate::failure::Failure;
use crate::snapshot_store::{FileContent, SnapshotStore, StoredSnapshot};
use crate::state::SNAPSHOT_TASKS_MAX;
use crate::target::collection_name;

/// A request with `wait=false` still receives the errors within this time.
const EARLY_ERROR_TIME: Duration = Duration::from_secs(1);

type SnapshotTask = JoinHandle<Result<Value, Failure>>;

/// The snapshots of one collection, for a caller with the right.
#[derive(Clone)]
struct SnapshotAccess {
    store: Arc<dyn SnapshotStore>,
    identity: Option<Identity>,
    /// The name in the audit log.
    method: &'static str,
    /// The stored name. Empty for the snapshots of all collections.
    collection: String,
    /// The error if the collection does not exist. Its snapshots outlive it.
    missing: Option<Failure>,
}

impl SnapshotAccess {
    /// `collection` is a name or an alias in Qdrant.
    async fn open(
        call: &RestCall,
        method: &'static str,
        collection: Option<&String>,
    ) -> Result<SnapshotAccess, Failure> {
        let identity = call.backend.identity.clone();
        if !call.backend.has_right_on_cluster(call.right) {
            record(identity.as_ref(), method, "", Code::PermissionDenied);
            let reason = format!(
                "snapshots require the right {:?} on all collections, and a caller without a tenant",
                call.right
            );
            return Err(Status::from(ApiError::PermissionDenied(reason)).into());
        }
        let store = call.state.snapshots.clone().ok_or_else(|| {
            let text = "Snapshots need a folder: set qdrant.snapshots_dir to one that all routers share";
            Failure::new(StatusCode::NOT_IMPLEMENTED, text)
        })?;
        let mut access = SnapshotAccess { store, identity, method, collection: String::new(), missing: None };
        if let Some(shown) = collection {
            access.collection = collection_name(shown)?;
            match call.backend.collection(&access.collection).await {
                Ok(placement) => access.collection.clone_from(&placement.spec.name),
                Err(failure) if failure.is_not_found() => access.missing = Some(failure),
                Err(failure) => return Err(failure),
            }
        }
        Ok(access)
    }

    /// Adds the outcome to the audit log.
    fn recorded<T>(&self, result: Result<T, ApiError>) -> Result<T, Failure> {
        let result = result.map_err(Status::from);
        let outcome = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
        record(self.identity.as_ref(), self.method, &self.collection, outcome);
        Ok(result?)
    }

    fn start_recovery(
        mut self,
        call: &RestCall,
        content: FileContent,
        checksum: Option<String>,
    ) -> Result<SnapshotTask, Failure> {
        // Like a deletion, a recovery does not follow an alias.
        self.collection = collection_name(call.path_part(0))?;
        let api = call.backend.api.clone();
        start(call, async move {
            let result = self.store.recover(&api, &self.collection, content, checksum.as_deref()).await;
            self.recorded(result).map(|()| true.into())
        })
    }
}

fn record(identity: Option<&Identity>, method: &str, collection: &str, outcome: Code) {
    if let Some(Identity { authenticator, caller }) = identity {
        let collection = Some(collection).filter(|name| !name.is_empty());
        authenticator.record(&AuditRecord { caller: Some(caller), method, collection, outcome });
    }
}

pub(crate) async fn create(call: RestCall) -> Result<Answer, Failure> {
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/Create", call.path.first()).await?;
    if let Some(failure) = access.missing {
        return Err(failure);
    }
    let api = call.backend.api.clone();
    let task = start(&call, async move {
        access.recorded(access.store.create(&api, &access.collection).await).map(description)
    })?;
    respond(&call, task).await
}

pub(crate) async fn list(call: RestCall) -> Result<Answer, Failure> {
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/List", call.path.first()).await?;
    let snapshots = access.store.list(&access.collection).await.map_err(Status::from)?;
    match access.missing {
        Some(failure) if snapshots.is_empty() => Err(failure),
        _ => Answer::json(&snapshots.into_iter().map(description).collect::<Value>()),
    }
}

pub(crate) async fn download(mut call: RestCall) -> Result<Answer, Failure> {
    let name = call.path.pop().unwrap_or_default();
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/Download", call.path.first()).await?;
    let (bytes, content) = access.recorded(access.store.read(&access.collection, &name).await)?;
    let body = while_valid(&call, Body::from_stream(content))?;
    Ok(Answer::File { bytes, content: body.into_data_stream().map_err(std::io::Error::other).boxed() })
}

pub(crate) async fn delete(mut call: RestCall) -> Result<Answer, Failure> {
    let name = call.path.pop().unwrap_or_default();
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/Delete", call.path.first()).await?;
    access.recorded(access.store.delete(&access.collection, &name).await)?;
    if waits(&call) { Answer::json(&true) } else { Ok(Answer::Accepted) }
}

#[derive(Deserialize)]
struct RecoverRequest {
    location: String,
    priority: Option<String>,
    checksum: Option<String>,
}

pub(crate) async fn recover(mut call: RestCall) -> Result<Answer, Failure> {
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/Recover", call.path.first()).await?;
    let RecoverRequest { location, priority, checksum } = call.body().await?.parse()?;
    check_options(&access, priority.as_deref(), checksum.as_deref())?;
    let content = location::open(&*access.store, &location).await?;
    respond(&call, access.start_recovery(&call, content, checksum)?).await
}

pub(crate) async fn upload(mut call: RestCall) -> Result<Answer, Failure> {
    let access = SnapshotAccess::open(&call, "qdrant.Snapshots/Upload", call.path.first()).await?;
    let checksum = call.parameter("checksum");
    check_options(&access, call.parameter("priority").as_deref(), checksum.as_deref())?;
    let CallBody::Json(body) = call.take_body() else { return Err(Failure::internal("the body is missing")) };
    let form = FormReader::open(&call.headers, while_valid(&call, body)?).await?;
    let (mut sender, parts) = mpsc::channel(0);
    // Only `None` marks a complete upload. So a failed or cancelled request recovers nothing.
    let interrupted = futures::stream::iter([Some(Err(std::io::Error::other("the upload was interrupted")))]);
    let content = parts.chain(interrupted).scan((), |(), part| std::future::ready(part));
    let task = access.start_recovery(&call, content.boxed(), checksum)?;
    form.send_file(&mut sender).await?;
    respond(&call, task).await
}

/// Ends the transfer of a file when the key of the caller is revoked or its token expires.
fn while_valid(call: &RestCall, body: Body) -> Result<Body, Status> {
    let Some(Identity { authenticator, caller }) = &call.backend.identity else { return Ok(body) };
    let call = AuthorizedCall::new(authenticator, caller.clone(), "qdrant.Snapshots/Transfer", call.right)?;
    Ok(body_while_valid(body, call))
}

fn check_options(
    access: &SnapshotAccess,
    priority: Option<&str>,
    checksum: Option<&str>,
) -> Result<(), Failure> {
    if checksum.is_some_and(|text| text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit())) {
        return Err(Failure::invalid("checksum", "must be a SHA-256 of 64 hexadecimal digits"));
    }
    match priority {
        Some("replica") if access.missing.is_none() => Err(Failure::bad_request(
            "priority: `replica` prefers the existing data, but a recovery replaces all replicas; use `snapshot`",
        )),
        None | Some("snapshot" | "no_sync" | "replica") => Ok(()),
        Some(other) => Err(Failure::bad_input(format!(
            "priority: expected snapshot, no_sync or replica, got `{other:.50}`"
        ))),
    }
}

/// Runs `work` to its end, also after a timeout or without a client.
fn start(
    call: &RestCall,
    work: impl Future<Output = Result<Value, Failure>> + Send + 'static,
) -> Result<SnapshotTask, Failure> {
    let permit = call.state.snapshot_tasks.clone().try_acquire_owned().map_err(|_| {
        let what = format!("the server already creates or recovers {SNAPSHOT_TASKS_MAX} snapshots");
        Status::from(ApiError::Exhausted { what, retry_after: Duration::from_secs(5) })
    })?;
    Ok(tokio::spawn(async move {
        let _permit = permit;
        work.await
    }))
}

async fn respond(call: &RestCall, task: SnapshotTask) -> Result<Answer, Failure> {
    if waits(call) {
        return Answer::json(&task.await.map_err(Failure::internal)??);
    }
    if let Ok(result) = tokio::time::timeout(EARLY_ERROR_TIME, task).await {
        result.map_err(Failure::internal)??;
    }
    Ok(Answer::Accepted)
}

/// Unlike writes, requests for snapshots wait by default.
fn waits(call: &RestCall) -> bool {
    call.parameters.waits || call.parameter("wait").is_none()
}

fn description(StoredSnapshot { name, time, bytes, checksum }: StoredSnapshot) -> Value {
    json!({"name": name, "creation_time": shown_time(time), "size": bytes, "checksum": checksum})
}

/// Qdrant shows whole seconds of UTC, without a zone.
fn shown_time(time: SystemTime) -> String {
    Timestamp { nanos: 0, ..time.into() }.to_string().replace('Z', "")
}
