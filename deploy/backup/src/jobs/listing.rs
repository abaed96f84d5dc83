//! Lists the backups of a repository by pages. Reads only the manifests of the page.

use flotilla_model::schema::check_max;
use flotilla_proto::v1;
use futures::{StreamExt as _, TryStreamExt as _};

use super::NAMES_MAX;
use crate::repository::BadObject;
use crate::{Repository, Schedule};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;

pub(super) async fn list(
    schedule: &Schedule,
    repository: &Repository,
    request: v1::ListBackupsRequest,
) -> anyhow::Result<v1::ListBackupsResponse> {
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit as usize };
    check_max("limit", "backups", LIMIT_MAX, limit)?;
    let mut ids = repository.backup_ids().await?;
    let total = ids.len() as u32;
    ids.retain(|id| request.before.is_empty() || *id < request.before);
    let reads = futures::stream::iter(ids.into_iter().rev().take(limit)).map(|id| describe(repository, id));
    let backups = reads.buffered(repository.parallelism).try_collect().await?;
    let settings = v1::BackupRepository {
        url: repository.url().to_owned(),
        is_encrypted: schedule.key_file.is_some(),
        interval_seconds: schedule.interval.as_secs(),
        is_continuous: schedule.is_continuous,
    };
    Ok(v1::ListBackupsResponse { repository: Some(settings), backups, total })
}

async fn describe(repository: &Repository, id: String) -> anyhow::Result<v1::StoredBackup> {
    let summary = match repository.read_manifest(&format!("backups/{id}")).await {
        Err(error) if error.is::<BadObject>() => {
            return Ok(v1::StoredBackup { id, error: error.to_string(), ..Default::default() });
        }
        result => result?.summary(),
    };
    Ok(v1::StoredBackup {
        id,
        time_ms: summary.time_ms,
        collection_count: summary.collections.len() as u32,
        collections: summary.collections.iter().take(NAMES_MAX).cloned().collect(),
        records: summary.records,
        bytes: summary.bytes,
        is_partial: summary.is_partial,
        omitted_count: summary.omitted.0.len() as u32,
        error: String::new(),
    })
}
