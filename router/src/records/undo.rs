//! Returns a collection to a moment. A branch of that moment takes its name, so the cost does not depend on
//! the number of records. With a filter, an atomic [replacement](super::replace) writes the former records.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::action::{Count, RecordContent, Scan};
use flotilla_model::filter::Filter;
use flotilla_model::history::{MOMENT_SEPARATOR, is_hidden};
use flotilla_model::limits::{BATCH_MAX, FILTER_VALUES_MAX};
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::content_hash::ReplacementHash;
use flotilla_proto::convert::{filter_to_wire, record_to_encoded};
use flotilla_proto::shard::change_cursor::State;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use itertools::Itertools as _;
use tonic::Status;

use super::changes::{self, Comparison, Difference};
use super::negated_fields::FilterWrite;
use super::read::scan;
use super::replace::{self, ReplaceBatch};
use crate::Router;
use crate::admin::{branches, cluster, history};
use crate::nodes::deadline::Deadline;
use crate::nodes::read_options::ReadOptions;
use crate::request::record_request::RecordRequest;
use crate::request::restriction::decode;

/// Maximum number of records that match the filter of an undo now, but did not at its moment.
const ENTERED_KEYS_MAX: usize = 5 * FILTER_VALUES_MAX;
/// An undo without a filter counts its changes up to this number, and for at most this time.
const COUNTED_MAX: u64 = 10_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// See `Collections.Undo`.
pub(crate) async fn undo(
    router: &Arc<Router>,
    request: v1::UndoRequest,
    filter: Option<Arc<Filter>>,
    deadline: Deadline,
) -> Result<v1::UndoResponse, Status> {
    if is_hidden(&request.name) {
        return Err(invalid(Violation::new("name", "must have no moment: pass it as `to`")));
    }
    let map = cluster::current_map(router, deadline).await?;
    let name = map.aliases.get(&request.name).unwrap_or(&request.name);
    let to =
        if request.to.is_empty() { last_step(router, &request.name, deadline).await? } else { request.to };
    // An alias selects only the collections that it has referred to.
    let source = format!("{}{MOMENT_SEPARATOR}{to}", request.name);
    let present = if map.collection(name).is_some() { name } else { "" };
    if present.is_empty() && filter.is_some() {
        return Err(invalid(Violation::new(
            "filter",
            "requires an existing collection: undo its deletion first",
        )));
    }
    if let Some(filter) = &filter {
        let write = FilterWrite { filter, change: None, has_own_keys: false, read: &ReadOptions::default() };
        Box::pin(write.check(router, &[present, &source], deadline)).await?;
    }
    let mut response = v1::UndoResponse { to, ..Default::default() };
    let mut entered = Vec::new();
    let mut compared = None;
    let counts_all = request.dry_run || filter.is_some();
    // Returns whether the numbers are complete.
    let counting = async {
        if present.is_empty() {
            let all = RecordRequest::new(&source, None, Count);
            response.added = super::read::count(router, all, deadline).await?.count;
            return Ok::<_, Status>(true);
        }
        let mut cursor = changes::start(router, present, &source, deadline).await?;
        compared.clone_from(&cursor.from);
        // A replacement skips the records with an equal content.
        let comparison =
            Comparison { filter: filter.as_deref(), is_by_version: filter.is_none(), limit: BATCH_MAX };
        loop {
            let (mut differences, is_complete) =
                changes::next_page(router, &mut cursor, &comparison, deadline).await?;
            if filter.is_some() {
                differences.retain(|difference| !is_server_work(difference));
            }
            count(differences, &mut response, &mut entered)?;
            if is_complete
                || !counts_all && response.added + response.changed + response.removed >= COUNTED_MAX
            {
                return Ok(is_complete);
            }
        }
    };
    let is_complete = if counts_all {
        counting.await?
    } else {
        // The numbers are only a report, which must not prevent the undo.
        matches!(
            tokio::time::timeout(COUNT_TIMEOUT.min(deadline.remaining() / 4), counting).await,
            Ok(Ok(true))
        )
    };
    response.is_lower_bound = !is_complete;
    response.undo = match filter {
        _ if request.dry_run => String::new(),
        None => branches::revert(router, name, &source, deadline).await?,
        Some(filter) => {
            let check = check_no_record_entered(router, name, compared, &filter, deadline);
            let restored = restore_matching(router, name, source, &filter, &entered, check.boxed(), deadline);
            let v1::ReplaceResponse { written, inserted, removed, undo, .. } = Box::pin(restored).await?;
            response = v1::UndoResponse {
                added: inserted,
                changed: written.saturating_sub(inserted),
                removed,
                ..response
            };
            undo
        }
    };
    Ok(response)
}

/// Returns the moment before the last step, if only that step has changed records since.
async fn last_step(router: &Router, name: &str, deadline: Deadline) -> Result<String, Status> {
    let request = v1::HistoryRequest { name: name.to_owned(), limit: 1_000, before_ms: 0 };
    let history =
        history::history(router, request, history::EventSelection::Steps, |_| false, deadline).await?;
    if history.keep_seconds == 0 {
        return Err(ApiError::FailedPrecondition(format!("collection `{name}` keeps no history")).into());
    }
    let last = history.events.into_iter().find(|event| event.is_step);
    let Some(step) = last.filter(|step| !step.undo.is_empty()) else {
        let reason =
            format!("the history of collection `{name}` has no recent destructive call: name a moment");
        return Err(ApiError::FailedPrecondition(reason).into());
    };
    let others = history::operations_beside(router, name, &step, deadline).await?;
    if others.is_empty() {
        return Ok(step.undo);
    }
    let reason = format!(
        "an undo of the last step of collection `{name}` ({}) would also take back other calls ({}): to take back \
         all of them, name the moment {}; the history lists the moments before the others. Nothing has changed",
        step.operation,
        others.iter().join(", "),
        step.undo
    );
    Err(ApiError::FailedPrecondition(reason).into())
}

/// Whether a record differs only by a fill or by the schema, which an undo with a filter keeps.
fn is_server_work(Difference { old, new, kind }: &Difference) -> bool {
    let pair = old.as_ref().zip(new.as_ref()).filter(|_| *kind == v1::ChangeKind::Changed);
    pair.is_some_and(|(old, new)| old.version == new.version && old.payload == new.payload)
}

/// Counts the changes from the present state to the moment. Collects the keys that match only now.
fn count(
    differences: Vec<Difference>,
    response: &mut v1::UndoResponse,
    entered: &mut Vec<Key>,
) -> Result<(), Status> {
    for Difference { old, new, kind } in differences {
        match (old, new) {
            (None, _) => response.added += 1,
            (_, None) => response.removed += 1,
            (_, Some(former)) => {
                response.changed += 1;
                entered.extend((kind == v1::ChangeKind::Removed).then_some(former.key));
            }
        }
    }
    if entered.len() > ENTERED_KEYS_MAX {
        return Err(ApiError::LimitReached(format!(
            "more than {ENTERED_KEYS_MAX} records match the filter only now: use a filter that they matched at the moment too"
        ))
        .into());
    }
    Ok(())
}

/// Fails if a record has started to match since the `compared` state. A replacement would delete it.
async fn check_no_record_entered(
    router: &Router,
    name: &str,
    compared: Option<State>,
    filter: &Filter,
    deadline: Deadline,
) -> Result<(), Status> {
    let mut cursor =
        shard::ChangeCursor { from: compared, ..changes::start(router, "", name, deadline).await? };
    let comparison = Comparison { filter: Some(filter), is_by_version: true, limit: BATCH_MAX };
    loop {
        let (differences, is_complete) =
            changes::next_page(router, &mut cursor, &comparison, deadline).await?;
        if differences.iter().any(|change| change.kind == v1::ChangeKind::Added && change.old.is_some()) {
            return Err(ApiError::Aborted(
                "a record has started to match the filter during the undo: retry".to_owned(),
            )
            .into());
        }
        if is_complete {
            return Ok(());
        }
    }
}

/// Replaces the matching records by those of the moment. `check` runs when the replacement has begun,
/// from which on it keeps the writes of others.
async fn restore_matching(
    router: &Arc<Router>,
    name: &str,
    source: String,
    filter: &Filter,
    entered: &[Key],
    check: BoxFuture<'_, Result<(), Status>>,
    deadline: Deadline,
) -> Result<v1::ReplaceResponse, Status> {
    // The replacement would otherwise delete the records that did not match at the moment.
    let keys = entered.chunks(FILTER_VALUES_MAX).map(|keys| Filter::Keys(keys.to_vec()));
    let filter = Arc::new(Filter::Any([filter.clone()].into_iter().chain(keys).collect()));
    let spec = router.placement.pinned(name, deadline).await?.spec.clone();
    let content = RecordContent { with_payload: true, with_vectors: true, fields: Vec::new() };
    let former = router.placement.pinned(&source, deadline).await?;
    let mut request = RecordRequest::new(source, Some(filter.clone()), Scan { content, ..Scan::default() });
    request.read.accepts_present_schema = true;
    let pages = scan::scan_stream(router.clone(), request).await?;
    let batches = check.map_ok(|()| pages).try_flatten_stream().and_then(|page| async {
        let mut records = Vec::new();
        for encoded in page.records {
            let mut record = decode(&encoded).await?;

            record.vectors.retain(|name, _| is_restorable(&spec, &former.spec, name));
            records.push(record_to_encoded(&record).into());
        }
        let batches: Vec<_> = records
            .chunks(BATCH_MAX)
            .map(|records| {
                Ok(RecordRequest::new(
                    "",
                    None,
                    ReplaceBatch { records: records.to_vec(), ..Default::default() },
                ))
            })
            .collect();
        Ok(futures::stream::iter(batches))
    });
    let hash = Some(ReplacementHash::new(&filter_to_wire(&filter)));
    let first =
        RecordRequest::new(name, Some(filter), ReplaceBatch { hash, is_undo: true, ..Default::default() });
    replace::replace(router, futures::stream::iter([Ok(first)]).chain(batches.try_flatten()).boxed()).await
}

/// Whether a former value fits the present vector. The write derives that of another model again.
fn is_restorable(present: &CollectionSpec, former: &CollectionSpec, name: &str) -> bool {
    let [now, then] = [present, former].map(|spec| {
        spec.embeddings
            .get(name)
            .map(|embedding| (&embedding.model, &embedding.fields, &embedding.passage_prefix))
    });
    present.vectors.contains_key(name) && (now.is_none() || now == then)
}
