//! Reports about the server. They omit the optional members that describe the internals of Qdrant.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::time::SystemTime;

use flotilla_proto::v1;
use prost_types::Timestamp;
use serde_json::{Value, json};

use crate::answer::Answer;
use crate::call::RestCall;
use crate::failure::Failure;

/// The members that are constant while the process runs. The id is random, as in Qdrant.
static PROCESS: LazyLock<Value> = LazyLock::new(|| {
    let startup = Timestamp::from(SystemTime::now()).to_string();
    let id = format!("{:016x}", RandomState::new().hash_one(&startup));
    json!({"id": id, "app": {"name": "flotilla", "version": crate::VERSION, "startup": startup}})
});

pub(crate) fn record_start() {
    LazyLock::force(&PROCESS);
}

/// Counts only the collections that the caller may read.
pub(crate) async fn telemetry(call: RestCall) -> Result<Answer, Failure> {
    let listed =
        call.backend.list_collections(v1::ListCollectionsRequest { limit: 1, ..Default::default() }).await?;
    let mut report = PROCESS.clone();
    report["collections"] = json!({"number_of_collections": listed.total});
    Answer::json(&report)
}

/// The server stores no issues: each response contains its own warning in a header.
pub(crate) async fn issues() -> Result<Answer, Failure> {
    Answer::json(&json!({"issues": []}))
}
