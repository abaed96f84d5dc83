//! Reads the rows of an area from a view, in batches and in key order.

use flotilla_env::task;
use flotilla_model::key_set::KeySet;
use flotilla_model::record::Key;
use flotilla_proto::api_error::ApiError;
use flotilla_query::KeyRange;
use flotilla_storage::{Fault, SegmentView, StoredRow, View};

const KEYS_PER_PAGE: usize = 4_096;

/// A batch of rows, and the position of the scan.
#[derive(Debug, Default)]
pub(super) struct RowBatch {
    pub rows: Vec<StoredRow>,
    /// The last scanned key; `None` at the end of the view.
    pub after: Option<Vec<u8>>,
    /// Number of scanned keys.
    pub scanned: u64,
    /// Number of live rows in the view.
    pub live: u64,
}

/// Runs `work` on a CPU thread.
pub(super) async fn run_on_cpu<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, ApiError> {
    match task::spawn_cpu(|| flotilla_env::objects::reading(work)).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(Fault::Unavailable(reason) | Fault::ObjectStore(reason))) => {
            Err(ApiError::Unavailable(reason))
        }
        Ok(Err(fault)) => Err(ApiError::DataLoss(fault.to_string())),
        Err(error) => Err(ApiError::Internal(error.to_string())),
    }
}

/// Scans the rows after `after`, until `visit` returns false. Returns the last scanned key, or `None` at the
/// end of the view.
fn scan_rows(
    view: &View,
    after: Option<Vec<u8>>,
    mut visit: impl FnMut(&dyn SegmentView, Key, u32) -> Result<bool, Fault>,
) -> Result<Option<Vec<u8>>, Fault> {
    let segments: Vec<&dyn SegmentView> = view.segments().collect();
    let mut after = after.and_then(|key| Key::from_bytes(&key));
    loop {
        let (page, has_more) =
            flotilla_query::scan(&segments, None, &KeyRange::after(after.clone()), KEYS_PER_PAGE)?;
        for (key, segment, row) in page {
            after = Some(key.clone());
            if !visit(segments[segment], key, row)? {
                return Ok(after.map(|key| key.to_bytes()));
            }
        }
        if !has_more {
            return Ok(None);
        }
    }
}

/// Returns the rows of `area` after `after`, up to approximately `rows_max` rows and `bytes_max` bytes.
pub(super) fn next_rows(
    view: &View,
    area: &KeySet,
    after: Option<Vec<u8>>,
    rows_max: usize,
    bytes_max: usize,
) -> Result<RowBatch, Fault> {
    let mut batch = RowBatch { live: view.live(), ..RowBatch::default() };
    let mut bytes = 0;
    batch.after = scan_rows(view, after, |segment, key, row| {
        batch.scanned += 1;
        if area.contains(&key.to_bytes()) {
            let row = view.copy(segment, row)?;
            bytes += row.size();
            batch.rows.push(row);
        }
        Ok(batch.rows.len() < rows_max && bytes < bytes_max)
    })?;
    Ok(batch)
}

/// Returns the first keys of `area` after `after`.
pub(super) fn next_keys(
    view: &View,
    area: &KeySet,
    after: Option<Vec<u8>>,
    keys_max: usize,
) -> Result<Vec<Vec<u8>>, Fault> {
    let mut found = Vec::new();
    scan_rows(view, after, |_, key, _| {
        let key = key.to_bytes();
        if area.contains(&key) {
            found.push(key);
        }
        Ok(found.len() < keys_max)
    })?;
    Ok(found)
}

/// Current rows, keys without a row, and the number of keys examined.
type CurrentRows = (Vec<StoredRow>, Vec<Vec<u8>>, usize);

/// Returns the current rows of these keys, and the keys without a row. Stops at approximately `bytes_max`
/// bytes.
pub(super) fn rows_of_keys(view: &View, keys: &[Vec<u8>], bytes_max: usize) -> Result<CurrentRows, Fault> {
    let mut rows = Vec::new();
    let mut missing = Vec::new();
    let mut bytes = 0;
    for (index, key) in keys.iter().enumerate() {
        if bytes >= bytes_max {
            return Ok((rows, missing, index));
        }
        match view.copy_of(key)? {
            Some(row) => {
                bytes += row.size();
                rows.push(row);
            }
            None => missing.push(key.clone()),
        }
    }
    Ok((rows, missing, keys.len()))
}
