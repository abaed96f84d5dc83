//! Extends a [compaction](crate::admin::compaction) to the copies in the [family](lineage) of a collection.
//!
//! A copy of an erased record is either dead or live. The erasure removes the dead ones: it compacts the
//! relatives, and removes the deleted ones for good. It never deletes a live copy, but names its
//! [holder](holders). The first call checks the holders and the rights before it changes anything.

mod holders;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_model::action::{Change, Scan};
use flotilla_model::filter::Filter;
use flotilla_model::history::split_moment;
use flotilla_model::ids::CollectionId;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::decode_key;
use flotilla_proto::v1;
use itertools::Itertools as _;
use tonic::{Code, Status};

use self::holders::HolderSearch;
use super::read::{count_matches, scan};
use super::write::Write;
use crate::Router;
use crate::admin::{cluster, collections, compaction, lineage, snapshots};
use crate::nodes::deadline::Deadline;
use crate::request::record_request::RecordRequest;
use crate::request::scope::Scope;

/// A response names at most this number of collections in each list.
const NAMES_MAX: usize = 20;

/// The collections that an erasure compacts or removes.
type Affected<'a> = BTreeMap<CollectionId, &'a CollectionPlacement>;

/// The data whose live copies an erasure must report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Erased {
    AllDeadData,
    /// Those of a permanent delete, which [`check_copies`] covers.
    SelectedRecords,
}

fn subject<'a>(map: &'a PlacementMap, name: &str) -> Result<&'a CollectionPlacement, ApiError> {
    map.resolve(name)
        .map(|subject| &**subject)
        .ok_or_else(|| ApiError::NotFound("collection", name.to_owned()))
}

/// Returns the collections that each erasure of `name` affects.
fn always_affected<'a>(map: &'a PlacementMap, name: &str, subject: &'a CollectionPlacement) -> Affected<'a> {
    let namesakes = map.collections.hidden_of(&subject.spec.name).map(|other| &**other);
    let covered = namesakes.filter(|other| lineage::is_covered(map, name, other));
    covered
        .chain([subject])
        .chain(lineage::dependents(map, subject.id))
        .map(|other| (other.id, other))
        .collect()
}

/// See `Collections.Compact`. The response contains the caller's names.
pub(crate) async fn compact(
    router: &Router,
    scope: &Scope,
    request: v1::CompactCollectionRequest,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    erase(router, scope, request, Erased::AllDeadData, deadline).await
}

async fn erase(
    router: &Router,
    scope: &Scope,
    request: v1::CompactCollectionRequest,
    erased: Erased,
    deadline: Deadline,
) -> Result<v1::CompactCollectionResponse, Status> {
    let v1::CompactCollectionRequest { name, mut log_indexes, force } = request;
    // The router's own map may lack an acknowledged deletion of a vector or a collection.
    let map = &*cluster::current_map(router, deadline).await?;

    let mut search = HolderSearch::new(router, map, scope, deadline);
    let mut affected = Affected::new();
    if name.is_empty() {
        affected.extend(
            map.collections
                .hidden()
                .filter(|other| lineage::is_removed(other))
                .map(|other| (other.id, &**other)),
        );
        if log_indexes.is_empty() {
            search.compare_all().await?;
            search
                .response
                .holders
                .extend(snapshots::containing(router, scope, |_| true).await?.into_iter().take(NAMES_MAX));
        }
    } else {
        let subject = subject(map, &name)?;
        affected = always_affected(map, &name, subject);
        collections::check_erasable(map, scope, &name, affected.values().copied())?;
        let mut others = lineage::relatives(map, subject.id);
        others.retain(|other| !affected.contains_key(&other.id));
        let has_started = |other: &&CollectionPlacement| {
            other.partitions.iter().any(|partition| log_indexes.contains_key(&partition.id.0))
        };
        if affected.values().all(has_started) {
            others.retain(has_started);
        } else {
            // This is the first call, or a branch has appeared since.
            others = search.find_suspects(subject, others).await?;
            if erased == Erased::AllDeadData {
                search.compare(subject, affected.values().copied().collect()).await?;
                let count = search.response.holders.len();
                search.compare(subject, others.clone()).await?;
                // While one of them has a live copy, the end of their histories would erase nothing.
                if search.response.holders.len() > count {
                    others.clear();
                }
                search.response.holders.extend(
                    snapshots::of_family(router, scope, map, subject).await?.into_iter().take(NAMES_MAX),
                );
            }
            let names = affected.values().chain(&others).map(|other| split_moment(&other.spec.name).0);
            let names = names.filter(|other| *other != subject.spec.name).unique().take(NAMES_MAX);
            if force || search.response.holders.is_empty() {
                search
                    .response
                    .warnings
                    .extend(names.map(|other| {
                        format!("the history of `{}` has ended too", scope.visible_name(other))
                    }));
            }
        }
        collections::check_erasable(map, scope, &name, others.iter().copied())?;
        affected.extend(others.into_iter().map(|other| (other.id, other)));
    }
    let mut response = search.response;
    response.holders.sort();
    if !response.holders.is_empty() && !force {
        return Ok(response);
    }
    let (removed, live): (Vec<_>, Vec<_>) =
        affected.into_values().partition(|other| lineage::is_removed(other));
    for collection in removed {
        collections::remove(router, &collection.spec.name, deadline).await?;
    }
    let ids: Vec<_> = live.iter().map(|collection| collection.id).collect();
    log_indexes.retain(|_, index| *index > 0);
    let map = cluster::current_map(router, deadline).await?;
    v1::CompactCollectionResponse { log_indexes: response.log_indexes, pending: response.pending, .. } =
        compaction::compact(router, &map, &ids, log_indexes, deadline).await?;
    // The next call finds the affected collections by their partitions, also those that have not started.
    for partition in live.iter().flat_map(|collection| &collection.partitions) {
        response.log_indexes.entry(partition.id.0).or_insert(0);
    }
    Ok(response)
}

/// Rejects a permanent delete before it deletes anything, if its erasure can exceed the caller's rights or
/// would leave a copy. Returns a filter for its records.
pub(crate) async fn check(
    router: &Router,
    scope: &Scope,
    name: &str,
    delete: &RecordRequest<Write>,
    deadline: Deadline,
) -> Result<Arc<Filter>, Status> {
    let map = cluster::current_map(router, deadline).await?;
    collections::check_erasable(&map, scope, name, lineage::relatives(&map, subject(&map, name)?.id))?;
    let keys = if let Change::Delete(keys) = &delete.action.change { keys.clone() } else { Vec::new() };
    let selected = delete.filter.clone().unwrap_or_else(|| Arc::new(Filter::Keys(keys)));
    check_copies(router, scope, name, &selected, "nothing has changed", deadline).await?;
    Ok(selected)
}

/// Fails if a relative or a snapshot has one of the `selected` records. `outcome` ends the message.
async fn check_copies(
    router: &Router,
    scope: &Scope,
    name: &str,
    selected: &Arc<Filter>,
    outcome: &str,
    deadline: Deadline,
) -> Result<(), Status> {
    let map = &*cluster::current_map(router, deadline).await?;
    let subject = subject(map, name)?;
    let mut relatives = lineage::relatives(map, subject.id);
    relatives.retain(|other| !lineage::is_removed(other));
    let mut holders = BTreeSet::new();
    // A copy can have other values, so the keys of the matching records follow the filter itself.
    let page = Scan { limit: BATCH_MAX as u32, ..Scan::default() };
    let mut request = RecordRequest::new(&subject.spec.name, Some(selected.clone()), page);
    let mut filter = selected.clone();
    let mut is_last = relatives.is_empty() || matches!(*filter, Filter::Keys(_));
    loop {
        for relative in &relatives {
            match count_matches(router, &relative.spec.name, filter.clone(), deadline).await {
                Ok(1..) => _ = holders.insert(scope.visible_name(&relative.spec.name).to_owned()),
                // The filter need not fit the schema of a relative.
                Err(status)
                    if status.code() != Code::InvalidArgument || matches!(*filter, Filter::Keys(_)) =>
                {
                    return Err(status);
                }
                Ok(0) | Err(_) => {}
            }
        }
        if is_last || !holders.is_empty() {
            break;
        }
        let page = scan::scan(router, request.clone(), deadline).await?;
        let keys = page.records.iter().map(|record| decode_key("record", record));
        filter = Arc::new(Filter::Keys(keys.collect::<Result<_, _>>().map_err(ApiError::from)?));
        is_last = page.next.is_empty();
        request.action.next = page.next;
    }
    holders.extend(snapshots::of_family(router, scope, map, subject).await?);
    if holders.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "copies of the records would remain in `{}`: delete the records there, or delete these branches, labels and \
         snapshots, and repeat the call; {outcome}",
        holders.iter().take(NAMES_MAX).join("`, `")
    );
    Err(ApiError::FailedPrecondition(reason).into())
}

/// Runs the erasure after a permanent delete to its end, and returns its warnings.
pub(crate) async fn complete(
    router: &Router,
    scope: &Scope,
    name: String,
    selected: &Arc<Filter>,
    deadline: Deadline,
) -> Result<Vec<String>, Status> {
    let mut request = v1::CompactCollectionRequest { name, force: true, ..Default::default() };
    let mut warnings = Vec::new();
    // The rest of the time remains to report the pending work.
    let last_call = deadline.capped(deadline.remaining() * 3 / 4);
    let reason = loop {
        let call = router.run_part_until(deadline, |deadline| {
            erase(router, scope, request.clone(), Erased::SelectedRecords, deadline)
        });
        let response = match call.await {
            Ok(response) => response,
            Err(status) => break status.message().to_owned(),
        };
        warnings.extend(response.warnings);
        if response.pending.is_empty() {
            // Another call can have made a copy since the first check. From now on, none can.
            let outcome = "the records are deleted here";
            let check = router.run_part_until(deadline, |deadline| {
                check_copies(router, scope, &request.name, selected, outcome, deadline)
            });
            return check.await.map(|()| warnings);
        }
        if last_call.has_passed() {
            break response.pending.join("; ");
        }
        request.log_indexes = response.log_indexes;
        tokio::time::sleep(compaction::POLL_INTERVAL).await;
    };
    Err(ApiError::FailedPrecondition(format!(
        "the records are deleted, but not erased: compact the collection; {reason}"
    ))
    .into())
}
