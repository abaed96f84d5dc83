//! Takes the moments of collections, and finds the one for a time.
//!
//! A moment is a [cut](super::backups) that the first partition stores. A router takes one shortly after it
//! has written to a collection with several partitions, and before each destructive call. A single partition
//! needs neither, because each of its log indexes is a cut.

use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::history::{
    format_time, format_time_of, id_suffix, is_label, parse_time_ms, removed_at_ms, split_moment,
};
use flotilla_model::ids::{CollectionId, PartitionId};
use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::schema_to_wire;
use flotilla_proto::shard;
use flotilla_proto::shard::history_step::Step;
use flotilla_proto::shard::write_request::Command;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::backups::brief_cut;
use super::lineage::{aliased_at_ms, is_covered, named_at_ms};
use crate::Router;
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, PartitionCall, run_all_or_fail};
use crate::nodes::placement::{MomentResolver, PinnedPlacement};
use crate::request::moment_queue::MomentCause;
use crate::request::scope::current_caller;

/// A write waits at most this long for the moment before it.
const MOMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// A time may be this far ahead of the time of the cluster and of the last write, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;
/// A time rounds down by at most this number of milliseconds.
const ROUNDING_MS_MAX: u64 = 4_000;
/// Small deletes share a moment for this time.
const SMALL_DELETE_PAUSE: Duration = Duration::from_secs(1);
const CONCURRENT_MOMENTS_MAX: usize = 8;

/// A collection, or its state at a moment.
#[derive(Clone)]
pub(crate) struct CollectionState {
    /// The present placement. It can have a hidden name.
    pub placement: PinnedPlacement,
    /// `None`: the present state. It has a schema.
    pub moment: Option<shard::Moment>,
}

/// Calls `Shard.Timeline` on the leader of a partition.
fn timeline<'a>(
    router: &'a Router,
    placement: &'a PinnedPlacement,
    partition: PartitionId,
    request: &'a shard::TimelineRequest,
    deadline: Deadline,
) -> BoxFuture<'a, Result<PartitionResponse<shard::TimelineResponse>, CallError>> {
    let call = PartitionCall::leader("timeline", placement, partition, deadline);
    Box::pin(router.fanout.call(call, |shard, call| shard.timeline(call, request.clone())))
}

/// Like [`timeline`], for all partitions in their order.
pub(crate) async fn timelines(
    router: &Router,
    placement: &PinnedPlacement,
    request: &shard::TimelineRequest,
    deadline: Deadline,
) -> Result<Vec<PartitionResponse<shard::TimelineResponse>>, CallError> {
    let calls = placement
        .partitions
        .iter()
        .map(|partition| timeline(router, placement, partition.id, request, deadline));
    Ok(run_all_or_fail(calls.collect(), false).await?.into_iter().flatten().collect())
}

/// Returns the last moment before a time, and the oldest one.
pub(super) async fn find_moment(
    router: &Router,
    placement: &PinnedPlacement,
    partitions: &[PartitionResponse<shard::TimelineResponse>],
    before_ms: u64,
    deadline: Deadline,
) -> Result<shard::TimelineResponse, CallError> {
    let starts = partitions.iter().map(|partition| partition.value.history_start).collect();
    let request = shard::TimelineRequest { before_ms, starts, ..Default::default() };
    Ok(timeline(router, placement, placement.partitions[0].id, &request, deadline).await?.value)
}

/// Performs a step in one partition, and returns the time of the resulting moment.
pub(super) fn step<'a>(
    router: &'a Router,
    placement: &'a PinnedPlacement,
    partition: PartitionId,
    step: Step,
    deadline: Deadline,
) -> BoxFuture<'a, Result<u64, CallError>> {
    let is_automatic = step == Step::SchemaChanged(false);
    let command = Some(Command::History(shard::HistoryStep { step: Some(step) }));
    let request =
        shard::WriteRequest { command, caller: current_caller(), is_automatic, ..Default::default() };
    let call = PartitionCall::leader("history", placement, partition, deadline);
    Box::pin(async move {
        Ok(router.fanout.call(call, |shard, call| shard.write(call, request.clone())).await?.value.affected)
    })
}

/// Returns a state with all writes that were acknowledged before the call.
pub(super) async fn present_cut(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
) -> Result<shard::Moment, CallError> {
    let mut moment = if placement.partitions.len() == 1 {
        let partition = timelines(router, placement, &Default::default(), deadline).await?.remove(0).value;
        shard::Moment {
            time_ms: partition.last_write_ms,
            partitions: Vec::from_iter(partition.present),
            schema: None,
        }
    } else {
        brief_cut(router, placement, deadline).await?
    };
    moment.schema = Some(schema_to_wire(&placement.spec, &placement.slots));
    Ok(moment)
}

/// Stores the present state as a moment, with at least this time.
async fn store_cut(
    router: &Router,
    placement: &PinnedPlacement,
    time_ms_min: u64,
    deadline: Deadline,
) -> Result<shard::Moment, CallError> {
    let mut moment = present_cut(router, placement, deadline).await?;
    // Without a recorded write, the state is known only from now on.
    let time_ms = match moment.time_ms {
        0 => router.fanout.cluster_time(deadline).await?,
        time_ms => time_ms.max(time_ms_min),
    };
    let stored = Step::Moment(shard::Moment { time_ms, partitions: moment.partitions.clone(), schema: None });
    moment.time_ms = step(router, placement, placement.partitions[0].id, stored, deadline).await?;
    Ok(moment)
}

/// Stores a moment of the collection with this id, and returns its time.
async fn take(router: &Router, id: CollectionId, deadline: Deadline) -> Result<u64, Status> {
    let mut placements = router.placement.sequence_of(id, deadline).await?;
    loop {
        let placement = placements.next().await?;
        // Each alias must be able to select the moment.
        let aliased_ms =
            placement.aliases().iter().map(|alias| aliased_at_ms(placement.map(), id, alias)).max();
        match store_cut(
            router,
            &placement,
            aliased_ms.map_or(0, |time_ms| time_ms.max(named_at_ms(placement.map(), id))),
            deadline,
        )
        .await
        {
            Ok(moment) => return Ok(moment.time_ms),
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

/// Returns a moment with all acknowledged writes, in the form that selects it again.
pub(crate) async fn pin(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
) -> Result<String, Status> {
    if placement.spec.history().is_zero() {
        let name = &placement.spec.name;
        let reason = format!("collection `{name}` keeps no history, so it has no moment to pin");
        return Err(ApiError::FailedPrecondition(reason).into());
    }
    // The history drops a cut if a newer one has its millisecond, and returns the moment before both. That
    // can lack acknowledged writes. The moment before a second cut is never older than the first cut.
    take(router, placement.id, deadline).await?;
    Ok(undo_text(placement, Some(take(router, placement.id, deadline).await?)))
}

/// Requests a moment after a write, if the collection needs one.
pub(crate) fn request(router: &Router, placement: &PinnedPlacement) {
    if placement.partitions.len() > 1 && !placement.spec.history().is_zero() {
        router.moments.request(placement.id);
    }
}

/// Takes the moment before a destructive call, and returns its time. Returns `None` within a series of
/// small deletes, or after a failure: a delete must also work while the history does not.
pub(crate) async fn take_before(
    router: &Router,
    placement: &PinnedPlacement,
    cause: MomentCause,
    deadline: Deadline,
) -> Option<u64> {
    if placement.spec.history().is_zero() {
        return None;
    }
    let called = Instant::now();
    let deadline = deadline.capped(MOMENT_TIMEOUT.min(deadline.remaining() / 4));
    let last = router.moments.request(placement.id);
    let taken = deadline.enforce(async {
        let mut cuts = if cause != MomentCause::SmallDelete {
            last.lock().await
        } else {
            last.try_lock().map_err(|_| Status::aborted("busy"))?
        };
        if let MomentCause::Step(step) = cause {
            if let Some(&time_ms) = cuts.steps.get(&step) {
                return Ok((time_ms > 0).then_some(time_ms));
            }
            cuts.steps.insert(step, 0);
        }
        let time_ms = match cuts.last {
            Some((started, time_ms, _)) if started > called && time_ms > 0 => time_ms,
            Some((started, _, last @ MomentCause::SmallDelete))
                if last == cause && started + SMALL_DELETE_PAUSE > called =>
            {
                return Ok(None);
            }
            _ => {
                let started = Instant::now();
                cuts.last = Some((started, 0, cause));
                let time_ms = take(router, placement.id, deadline).await?;
                cuts.last = Some((started, time_ms, cause));
                time_ms
            }
        };
        if let MomentCause::Step(step) = cause {
            cuts.steps.insert(step, time_ms);
        }
        Ok(Some(time_ms))
    });
    let taken = taken.await.inspect_err(|status| {
        tracing::debug!(error = status.message(), "no moment before a destructive call")
    });
    taken.ok().flatten()
}

/// Formats the time of a moment for an undo. It never selects a collection that had the name before.
pub(crate) fn undo_text(placement: &PinnedPlacement, time_ms: Option<u64>) -> String {
    let Some(time_ms) = time_ms else { return String::new() };
    let name = &placement.spec.name;
    if holder_at(placement.map(), name, time_ms) == name
        && time_ms >= named_at_ms(placement.map(), placement.id)
    {
        format_time(time_ms)
    } else {
        format_time_of(placement.id, time_ms)
    }
}

/// Only a user's change of the schema is a step of an undo.
#[derive(PartialEq, Eq)]
pub(crate) enum SchemaAuthor {
    User,
    Server,
}

/// Records a change of the schema, so that later moments have the new one.
pub(crate) async fn record_schema(router: &Router, name: &str, author: SchemaAuthor, deadline: Deadline) {
    let deadline = match author {
        SchemaAuthor::User => deadline.capped(MOMENT_TIMEOUT.min(deadline.remaining() / 2)),
        SchemaAuthor::Server => deadline,
    };
    let change = Step::SchemaChanged(author == SchemaAuthor::User);
    let recorded = async {
        let mut placements = router.placement.sequence(name, deadline);
        while let Ok(placement) = placements.next().await {
            let result = step(router, &placement, placement.partitions[0].id, change.clone(), deadline).await;
            if !matches!(result, Err(CallError::StalePlacement)) {
                return request(router, &placement);
            }
        }
    };
    // After a failure, the next write records the schema.
    let _ = tokio::time::timeout_at(deadline.at(), recorded).await;
}

/// Takes a moment of each collection now.
pub(crate) async fn take_all(router: &Router, ids: Vec<CollectionId>) {
    let moments = futures::stream::iter(ids).for_each_concurrent(CONCURRENT_MOMENTS_MAX, |id| async move {
        let deadline = Deadline::after(MOMENT_TIMEOUT);
        if let Err(status) = deadline.enforce(take(router, id, deadline)).await {
            tracing::debug!(collection = %id, error = status.message(), "cannot take a moment");
            let is_deleted = router.placement.map().is_some_and(|map| map.collection_by_id(id).is_none());
            if !is_deleted && !matches!(status.code(), Code::NotFound | Code::FailedPrecondition) {
                router.moments.request(id);
            }
        }
    });
    moments.await;
}

/// Takes the requested moments. Never returns.
pub(crate) async fn take_requested(router: &Router) {
    loop {
        take_all(router, router.moments.next_due().await).await;
    }
}

/// Takes the requested moments now, because the router stops.
pub(crate) async fn take_remaining(router: &Router) {
    let _ = tokio::time::timeout(MOMENT_TIMEOUT, take_all(router, router.moments.take_all())).await;
}

/// Returns the name of the collection that had `name` at this time.
fn holder_at<'a>(map: &'a PlacementMap, name: &'a str, time_ms: u64) -> &'a str {
    let removed = map
        .collections
        .hidden_of(name)
        .filter_map(|other| Some((removed_at_ms(&other.spec.name)?, &other.spec.name)));
    removed.filter(|(removed_ms, _)| *removed_ms > time_ms).min().map_or(name, |(_, name)| name)
}

/// Returns the state for the name of a collection or an alias, with or without a moment.
pub(crate) async fn resolve(
    router: &Router,
    name: &str,
    deadline: Deadline,
) -> Result<CollectionState, Status> {
    let (base, moment) = split_moment(name);
    let Some(moment) = moment else {
        return Ok(CollectionState {
            placement: router.placement.pinned(name, deadline).await?,
            moment: None,
        });
    };
    // An outdated map could lack the collection that had the name at that time.
    let map = super::cluster::current_map(router, deadline).await?;
    let requested = base;
    let base = map.aliases.get(base).map_or(base, String::as_str);
    if is_label(moment) || removed_at_ms(name).is_some() {
        let placement = PinnedPlacement::new(map.clone(), &format!("{base}@{moment}"))
            .filter(|placement| is_covered(&map, requested, placement));
        return Ok(CollectionState {
            placement: placement.ok_or(ApiError::NotFound("moment", name.to_owned()))?,
            moment: None,
        });
    }
    let time_ms = parse_time_ms(moment).map_err(invalid)?;
    let holder = match id_suffix(moment) {
        None => holder_at(&map, base, time_ms),
        Some(suffix) => {
            let mut line =
                map.collection(base).into_iter().chain(map.collections.hidden_of(base).map(|other| &**other));
            let found = line.find(|collection| collection.id.to_string().ends_with(suffix));
            &found.ok_or_else(|| ApiError::NotFound("moment", name.to_owned()))?.spec.name
        }
    };
    let collection =
        map.collection(holder).ok_or_else(|| ApiError::NotFound("collection", base.to_owned()))?;
    let id = collection.id;
    let aliased_ms = aliased_at_ms(&map, id, requested);
    if !is_covered(&map, requested, collection) || time_ms < aliased_ms {
        let reason = format!(
            "the alias did not refer to its present collection at {}: use a later time, or the name of a collection",
            format_time(time_ms)
        );
        return Err(ApiError::FailedPrecondition(reason).into());
    }
    let mut placements = router.placement.sequence_of(id, deadline).await?;
    loop {
        let placement = placements.next().await?;
        // The last millisecond before a removal selects all writes, whatever the clocks of their leaders are.
        if removed_at_ms(holder) == Some(time_ms.saturating_add(1)) {
            return Ok(CollectionState { placement, moment: None });
        }
        // The predecessor is removed. This collection can have a moment at that time, but under another name.
        let named_ms = named_at_ms(&map, id);
        if time_ms < named_ms && (id_suffix(moment).is_none() || requested != base) {
            let [time, oldest] = [time_ms, named_ms].map(format_time);
            let reason = format!(
                "the history of collection `{base}` does not contain {time}: its oldest moment is {oldest}"
            );
            return Err(ApiError::FailedPrecondition(reason).into());
        }
        match moment_at(router, &placement, time_ms, aliased_ms, deadline).await {
            Ok(moment) => return Ok(CollectionState { placement, moment: Some(moment) }),
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

async fn moment_at(
    router: &Router,
    placement: &PinnedPlacement,
    time_ms: u64,
    aliased_ms: u64,
    deadline: Deadline,
) -> Result<shard::Moment, CallError> {
    let name = split_moment(&placement.spec.name).0;
    let refusal = |reason: String| CallError::Failed(ApiError::FailedPrecondition(reason).into());
    if placement.spec.history().is_zero() {
        return Err(refusal(format!("collection `{name}` keeps no history")));
    }
    // A time must not round down to a state that the alias has never shown.
    let before_ms = time_ms.saturating_sub(ROUNDING_MS_MAX).max(aliased_ms);
    let request = shard::TimelineRequest { before_ms, selected_ms: time_ms, ..Default::default() };
    let partitions = timelines(router, placement, &request, deadline).await?;
    let now_ms = partitions.iter().map(|partition| partition.value.now_ms).max().unwrap_or(0);
    let now = partitions.iter().map(|partition| partition.value.last_write_ms).fold(now_ms, u64::max);
    if time_ms > now + CLOCK_SKEW_MS_MAX {
        let reason = format!("is in the future: it is now {}", format_time(now));
        return Err(CallError::Failed(invalid(Violation::new("moment", reason))));
    }
    let is_ambiguous = partitions.iter().any(|partition| partition.value.is_ambiguous);
    if is_ambiguous && !partitions.iter().any(|partition| partition.value.is_exact) {
        return Err(refusal(format!(
            "the history of collection `{name}` cannot place {}, because a clock was wrong at that time: use a \
             moment that `flotilla history {name}` lists",
            format_time(time_ms)
        )));
    }
    let mut found = find_moment(router, placement, &partitions, time_ms + 1, deadline).await?;
    let is_latest = partitions.iter().all(|partition| partition.value.last_write_ms <= time_ms);
    let has_all_writes = found.moment.as_ref().is_some_and(|moment| {
        let index_of = |ordinal: usize| moment.partitions.get(ordinal).map_or(0, |state| state.log_index);
        partitions
            .iter()
            .enumerate()
            .all(|(ordinal, partition)| partition.value.last_write <= index_of(ordinal))
    });
    // The cut after the last write can be missing. It also keeps later writes out of an open moment.
    if found.is_open || is_latest && !has_all_writes {
        let moment = store_cut(router, placement, 0, deadline).await?;
        found = find_moment(router, placement, &partitions, time_ms + 1, deadline).await?;
        // After an erasure or an expiry, the new moment is the only one with the last write.
        if is_latest && found.moment.is_none() && moment.time_ms <= time_ms + 1 {
            return Ok(moment);
        }
    }
    // The router of a write can have died before its cut.
    let written_ms = partitions.iter().map(|partition| partition.value.written_ms).max().unwrap_or(0);
    if let Some(moment) = found.moment.as_ref().filter(|moment| written_ms > moment.time_ms) {
        let [time, last] = [time_ms, moment.time_ms].map(format_time);
        return Err(refusal(format!(
            "the history of collection `{name}` has no moment with the last writes before {time}: use {last}, or a later time"
        )));
    }
    found.moment.ok_or_else(|| {
        let oldest = if found.oldest_ms == 0 { now_ms } else { found.oldest_ms };
        let [time, oldest] = [time_ms, oldest].map(format_time);
        refusal(format!(
            "the history of collection `{name}` does not contain {time}: its oldest moment is {oldest}"
        ))
    })
}

/// Lets all reads of a router select a moment.
#[derive(Debug)]
pub(crate) struct RouterMoments(pub Weak<Router>);

impl MomentResolver for RouterMoments {
    fn resolve<'a>(
        &'a self,
        name: &'a str,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<PinnedPlacement, Status>> {
        Box::pin(async move {
            let router: Arc<Router> =
                self.0.upgrade().ok_or_else(|| Status::unavailable("the router is stopping"))?;
            match resolve(&router, name, deadline).await? {
                CollectionState { placement, moment: None } => Ok(placement),
                CollectionState { placement, moment: Some(moment) } => {
                    placement.at_moment(name, moment).map_err(invalid)
                }
            }
        })
    }
}
