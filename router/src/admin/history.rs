//! Lists the events, the named moments and the branches of a collection.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::history::{format_time, is_hidden, removed_at_ms, split_moment};
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::{shard, v1};
use tonic::Status;

use super::{cluster, lineage, moments};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::nodes::placement::PinnedPlacement;

const ENTRIES_MAX: usize = 1_000;
/// Number of collections with the same name that a list reads.
const PREDECESSORS_MAX: usize = 16;
const EVENTS_DEFAULT: usize = 100;
/// The partitions report the writes of a caller separately. Those within this time are one event.
const SPAN_MS: u64 = 2_000;

/// The events that a list contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventSelection {
    All,
    Steps,
}

/// See `Collections.History`. `can_see` selects the collections that the response may name.
pub(crate) async fn history(
    router: &Router,
    request: v1::HistoryRequest,
    selection: EventSelection,
    can_see: impl Fn(&str) -> bool,
    deadline: Deadline,
) -> Result<v1::HistoryResponse, Status> {
    check_max("limit", "events", ENTRIES_MAX, request.limit as usize).map_err(invalid)?;
    let limit = if request.limit == 0 { EVENTS_DEFAULT } else { request.limit as usize };
    let before_ms = if request.before_ms == 0 { u64::MAX } else { request.before_ms };
    let map = cluster::current_map(router, deadline).await?;
    let name = map.aliases.get(&request.name).unwrap_or(&request.name);
    let hidden: Vec<&CollectionPlacement> = if name.is_empty() {
        let restored = restored_ids(&map);
        let all = map.collections.hidden().map(|other| &**other);
        all.filter(|other| can_see(&other.spec.name))
            .filter(|other| !(lineage::is_removed(other) && restored.contains(&other.id.to_string())))
            .collect()
    } else {
        map.collections
            .hidden_of(name)
            .map(|other| &**other)
            .filter(|other| lineage::is_covered(&map, &request.name, other))
            .collect()
    };
    let present = map.collection(name).filter(|_| !is_hidden(name));
    if present.is_none() && hidden.is_empty() && !name.is_empty() {
        return Err(ApiError::NotFound("collection", request.name).into());
    }
    let (mut removed, named): (Vec<_>, Vec<_>) =
        hidden.into_iter().partition(|other| removed_at_ms(&other.spec.name).is_some());
    removed.sort_by_key(|other| std::cmp::Reverse(removed_at_ms(&other.spec.name)));
    let mut response = v1::HistoryResponse {
        events: removed.iter().map(|other| removal_event(&map, other)).collect(),
        keep_seconds: present.or(removed.first().copied()).map_or(0, |last| last.spec.history().as_secs()),
        ..Default::default()
    };
    response.moments = named
        .iter()
        .take(ENTRIES_MAX)
        .map(|moment| v1::NamedMoment {
            name: moment.spec.name.clone(),
            time_ms: lineage::origin(&map, moment.id).time_ms,
        })
        .collect();
    if let Some(present) = present {
        response.parent = lineage::parent_name(&map, present.id)
            .filter(|parent| can_see(parent))
            .unwrap_or_default()
            .to_owned();
        let branches = lineage::dependents(&map, present.id).into_iter().map(|branch| &branch.spec.name);
        response.branches =
            branches.filter(|name| !is_hidden(name) && can_see(name)).take(ENTRIES_MAX).cloned().collect();
        response.branches.sort();
    }
    // Each collection contributes the time in which it had the name.
    let line: Vec<_> = present.into_iter().chain(removed).filter(|_| !name.is_empty()).collect();
    for (position, collection) in line.iter().enumerate().take(PREDECESSORS_MAX) {
        let since_ms =
            line.get(position + 1).and_then(|earlier| removed_at_ms(&earlier.spec.name)).unwrap_or(0);
        let since_ms = since_ms.max(lineage::aliased_at_ms(&map, collection.id, &request.name));
        let request = shard::TimelineRequest {
            events: limit as u32,
            before_ms,
            only_steps: selection == EventSelection::Steps,
            ..Default::default()
        };
        let (events, oldest_ms) = events_of(router, collection, &request, deadline).await?;
        response.events.extend(events.into_iter().filter(|event| event.time_ms >= since_ms));
        if oldest_ms > 0 {
            response.oldest_ms = oldest_ms;
        }
    }
    response.events.retain(|event| {
        event.time_ms < before_ms && (!name.is_empty() || event.operation == "delete_collection")
    });
    response.events.sort_by_key(|event| std::cmp::Reverse(event.time_ms));
    response.events.truncate(limit);
    for event in response.events.iter_mut().filter(|event| event.operation != "branch") {
        let is_available =
            name.is_empty() || (1..event.time_ms).contains(&response.oldest_ms) || event.records == 0;
        event.undo = if is_available { format_time(event.time_ms - 1) } else { String::new() };
    }
    Ok(response)
}

/// Returns the collections that an undo has brought back, or whose line another one continues.
fn restored_ids(map: &PlacementMap) -> BTreeSet<String> {
    let successors = lineage::origins(map).filter(|(_, origin)| !origin.predecessors.is_empty());
    let ids = successors.flat_map(|(_, origin)| {
        origin.ancestors.into_iter().take(1).map(|source| source.id).chain(origin.predecessors)
    });
    ids.collect()
}

/// Returns the operations of the other calls that a return to the moment before `step` would take back.
pub(crate) async fn operations_beside(
    router: &Router,
    name: &str,
    step: &v1::HistoryEvent,
    deadline: Deadline,
) -> Result<BTreeSet<String>, Status> {
    // A time rounds down, so the moment can also lack writes from before the step.
    let state = moments::resolve(router, &format!("{name}@{}", step.undo), deadline).await?;
    let since_ms = state.moment.map_or(step.time_ms - 1, |moment| moment.time_ms);
    let Some(id) = state.placement.map().resolve(name).map(|present| present.id) else {
        return Ok(BTreeSet::new());
    };
    let request =
        shard::TimelineRequest { events: ENTRIES_MAX as u32, before_ms: u64::MAX, ..Default::default() };
    let mut placements = router.placement.sequence_of(id, deadline).await?;
    let partitions = loop {
        match moments::timelines(router, &placements.next().await?, &request, deadline).await {
            Ok(partitions) => break partitions,
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    };
    let parts = partitions.into_iter().flat_map(|partition| partition.value.events);
    let parts: Vec<_> = parts.filter_map(|part| Some((part.call, part.last_ms, part.event?))).collect();
    let own =
        parts.iter().find(|(call, _, event)| *call != 0 && event.time_ms == step.time_ms).map(|part| part.0);
    let later = parts
        .into_iter()
        .filter(|(call, last_ms, event)| Some(*call) != own && event.time_ms.max(*last_ms) > since_ms);
    let operations = later.map(|(.., event)| event.operation);
    Ok(operations.filter(|operation| !matches!(operation.as_str(), "branch" | "fill" | "expire")).collect())
}

fn removal_event(map: &PlacementMap, removed: &CollectionPlacement) -> v1::HistoryEvent {
    let shard::Removal { operation, caller, .. } = lineage::removal(map, removed.id);
    let collection = split_moment(&removed.spec.name).0.to_owned();
    let time_ms = removed_at_ms(&removed.spec.name).unwrap_or(1);
    v1::HistoryEvent { collection, time_ms, caller, operation, is_step: true, ..Default::default() }
}

/// Returns the events of all partitions, and the time of the oldest moment.
async fn events_of(
    router: &Router,
    collection: &CollectionPlacement,
    request: &shard::TimelineRequest,
    deadline: Deadline,
) -> Result<(Vec<v1::HistoryEvent>, u64), Status> {
    let mut placements = router.placement.sequence_of(collection.id, deadline).await?;
    loop {
        match try_events_of(router, &placements.next().await?, request, deadline).await {
            Ok(events) => return Ok(events),
            Err(CallError::StalePlacement) => {}
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
}

async fn try_events_of(
    router: &Router,
    placement: &PinnedPlacement,
    request: &shard::TimelineRequest,
    deadline: Deadline,
) -> Result<(Vec<v1::HistoryEvent>, u64), CallError> {
    if placement.spec.history().is_zero() {
        return Ok((Vec::new(), 0));
    }
    let partitions = moments::timelines(router, placement, request, deadline).await?;
    let oldest_ms = moments::find_moment(router, placement, &partitions, 0, deadline).await?.oldest_ms;
    let parts = partitions.into_iter().flat_map(|partition| partition.value.events);
    let mut parts: Vec<(u64, v1::HistoryEvent)> =
        parts.filter_map(|part| Some((part.call, part.event?))).collect();
    parts.sort_by_key(|(_, event)| event.time_ms);
    let mut events: Vec<v1::HistoryEvent> = Vec::new();
    let mut positions: BTreeMap<(u64, String, String), usize> = BTreeMap::new();
    for (call, event) in parts {
        let key =
            (call, event.caller.clone(), if call == 0 { event.operation.clone() } else { String::new() });
        let position = positions
            .get(&key)
            .filter(|position| call != 0 || event.time_ms < events[**position].time_ms + SPAN_MS);
        if let Some(position) = position {
            let first = &mut events[*position];
            first.records += event.records;
            if first.operation != event.operation {
                first.operation = "batch".to_owned();
            }
            continue;
        }
        if call != 0 {
            // Later writes must not appear before a destructive call.
            positions.retain(|(call, ..), _| *call != 0);
        }
        positions.insert(key, events.len());
        events.push(v1::HistoryEvent {
            collection: split_moment(&placement.spec.name).0.to_owned(),
            is_step: call != 0,
            ..event
        });
    }
    Ok((events, oldest_ms))
}
