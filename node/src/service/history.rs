//! Converts the calls that concern the history of a partition, and prepares the replicas of branches.

use std::time::Duration;

use flotilla_env::clock;
use flotilla_env::objects::ObjectId;
use flotilla_meta::catalogue::Change;
use flotilla_meta::catalogue::names::{BranchOrigin, Displacement, NameChange, objects_entry};
use flotilla_meta::catalogue::restore::RestoredCollection;
use flotilla_model::Violation;
use flotilla_model::history::entry_name;
use flotilla_model::ids::{Epoch, NodeId};
use flotilla_model::key_set::KeySet;
use flotilla_model::limits::{NODES_MAX, PARTITIONS_MAX};
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{schema_from_wire, tenancy_from_wire};
use flotilla_proto::shard::history_step::Step;
use flotilla_proto::{shard, v1};
use flotilla_storage::PastState;
use prost::Message as _;

use super::parse_id;
use crate::machine::timeline::{Event, HistoryStep};
use crate::partition::registry::Registry;
use crate::partition::staging::{BranchStart, StagedId};
use crate::partition::{Ownership, ReadTerms, Replica};

/// Maximum number of events in a response.
const EVENTS_MAX: usize = 1_000;

pub(super) fn state_from_wire(state: Option<&shard::PartitionState>) -> Result<PastState, Violation> {
    let Some(shard::PartitionState { log_index, hidden_keys }) = state else {
        return Ok(PastState::default());
    };
    let hidden = if hidden_keys.is_empty() { Ok(KeySet::Empty) } else { postcard::from_bytes(hidden_keys) };
    Ok(PastState {
        at: *log_index,
        hidden: hidden.map_err(|error| Violation::new("hidden_keys", error.to_string()))?,
    })
}

fn state_to_wire(PastState { at, hidden }: PastState) -> shard::PartitionState {
    shard::PartitionState { log_index: at, hidden_keys: crate::partition::cuts::encode_keys(&hidden) }
}

/// Performs a step in this partition, which this node leads.
pub(super) async fn step(
    replica: &Replica,
    ownership: &Ownership,
    step: shard::HistoryStep,
) -> Result<shard::WriteResponse, ApiError> {
    let step = match step.step.ok_or_else(|| Violation::new("history.step", "is missing"))? {
        Step::Moment(shard::Moment { time_ms, partitions, .. }) => {
            check_max("partitions", "partitions", PARTITIONS_MAX as usize, partitions.len())?;
            let states = partitions
                .iter()
                .map(|state| state_from_wire(Some(state)).map(|state| (state.at, state.hidden)));
            HistoryStep::Moment(time_ms, states.collect::<Result<_, _>>()?)
        }
        Step::SchemaChanged(_) => HistoryStep::Event,
        Step::Fence(log_index) => HistoryStep::Fence(log_index),
    };
    Ok(shard::WriteResponse { affected: replica.history_step(step, ownership).await?, ..Default::default() })
}

/// See `Shard.Timeline`.
pub(super) async fn timeline(
    replica: &Replica,
    read_terms: ReadTerms<'_>,
    request: shard::TimelineRequest,
) -> Result<shard::TimelineResponse, ApiError> {
    let shard::TimelineRequest {
        events,
        before_ms,
        starts,
        wait_after,
        wait_ms,
        only_steps,
        with_inserts,
        selected_ms,
        ..
    } = request;
    if wait_ms > 0 {
        let changed = replica.group().wait_applied(wait_after.saturating_add(1));
        let has_changed = tokio::time::timeout(Duration::from_millis(wait_ms.into()), changed).await.is_ok();
        return Ok(shard::TimelineResponse {
            present: has_changed.then(Default::default),
            ..Default::default()
        });
    }
    let present = replica.present_state(read_terms).await?;
    let history_start = replica.store.history_start();
    let now_ms = clock::unix_millis();
    let mut timeline = replica.timeline();
    let jumps = clock::steady().merge_jumps(&[]).into_iter().map(|jump| (jump.start_ms, jump.end_ms));
    let mut wrong_times = jumps.chain(timeline.find_wrong_times(now_ms));
    let events = timeline
        .events
        .iter()
        .rev()
        .filter(|event| event.time_ms < before_ms && (event.call != 0 || !only_steps))
        .take(EVENTS_MAX.min(events as usize));
    let mut response = shard::TimelineResponse {
        present: Some(state_to_wire(present)),
        last_write: timeline.last_change(),
        written_ms: if before_ms > 0 { timeline.written_before(before_ms) } else { 0 },
        inserts: if with_inserts { timeline.inserts.clone() } else { Default::default() },
        last_write_ms: timeline.last_write_ms,
        new_keys: if with_inserts { timeline.new_keys.clone() } else { Default::default() },
        history_start,
        now_ms,
        is_ambiguous: wrong_times.any(|(first_ms, last_ms)| (first_ms..=last_ms).contains(&selected_ms)),
        is_exact: selected_ms > 0 && timeline.has_time(selected_ms),
        events: events.map(event_to_wire).collect(),
        ..Default::default()
    };
    if !starts.is_empty() {
        response.oldest_ms =
            timeline.readable_moments(&starts).next().map_or(0, |(moment, _)| moment.time_ms);
        if let Some((moment, schema)) =
            timeline.readable_moments(&starts).rfind(|(moment, _)| moment.time_ms < before_ms)
        {
            response.is_open = timeline.is_open(moment.time_ms, now_ms);
            response.moment = Some(shard::Moment {
                time_ms: moment.time_ms,
                partitions: moment.states().map(state_to_wire).collect(),
                schema: Some(
                    v1::CollectionSchema::decode(&schema[..])
                        .map_err(|error| ApiError::Internal(error.to_string()))?,
                ),
            });
        }
    }
    Ok(response)
}

fn event_to_wire(event: &Event) -> shard::TimelineEvent {
    let Event { time_ms, caller, kind, records, call, last_ms, .. } = event.clone();
    let event =
        v1::HistoryEvent { time_ms, caller, operation: kind.to_string(), records, ..Default::default() };
    shard::TimelineEvent { event: Some(event), call, last_ms }
}

fn objects_from_wire(objects: &[shard::StoredObject]) -> impl Iterator<Item = ObjectId> {
    objects.iter().map(|&shard::StoredObject { partition, log_index, random }| ObjectId {
        partition,
        log_index,
        random,
    })
}

/// See `Shard.Fork`.
pub(super) async fn fork(
    registry: &Registry,
    replica: &Replica,
    read_terms: ReadTerms<'_>,
    request: shard::ForkRequest,
) -> Result<shard::ForkResponse, ApiError> {
    let id =
        StagedId { collection: parse_id("collection_id", &request.collection_id)?, ordinal: request.ordinal };
    let (spec, slots) = schema_from_wire(&request.schema.unwrap_or_default())?;
    let Some(start) = request.start else {
        registry.resources().check_disk_space()?;
        let (log_index_min, objects) = registry.staging.fork(id, replica, read_terms, spec).await?;
        let objects = objects.into_iter().map(|ObjectId { partition, log_index, random }| {
            shard::StoredObject { partition, log_index, random }
        });
        return Ok(shard::ForkResponse { log_index_min, objects: objects.collect() });
    };
    check_max("start.voters", "nodes", NODES_MAX, start.voters.len())?;
    let at = read_terms.ownership.past.as_ref().map_or(0, |past| past.state.at);
    let inserts =
        replica.timeline().inserts.range(..=at).map(|(first, last)| (*first, at.min(*last))).collect();
    let mut new_keys = replica.timeline().new_keys.clone();
    new_keys.retain(|_, index| *index <= at);
    let start = BranchStart {
        inserts,
        new_keys,
        log_index: start.log_index.max(1),
        voters: start.voters.into_iter().map(NodeId).collect(),
        objects: objects_from_wire(&start.objects).collect(),
        time_ms: start.time_ms,
        caller: start.caller,
        spec,
        slots,
    };
    registry.staging.finish_fork(id, start).await.map(|()| shard::ForkResponse::default())
}

fn displacement_from_wire(displaced: shard::Displacement) -> Result<Displacement, Violation> {
    Ok(Displacement {
        id: parse_id("displaced.collection_id", &displaced.collection_id)?,
        epoch: Some(Epoch(displaced.epoch)).filter(|epoch| epoch.0 > 0),
        time_ms: displaced.time_ms.max(1),
        removal: displaced.removal.unwrap_or_default().encode_to_vec().into(),
    })
}

/// Converts a request to a change of the catalogue.
pub(super) fn branch_from_wire(request: shard::CommitBranchRequest) -> Result<Change, Violation> {
    let id = parse_id("collection_id", &request.collection_id)?;
    let schema = request.schema.unwrap_or_default();
    let (spec, slots) = schema_from_wire(&schema)?;
    let voters =
        request.partitions.iter().map(|start| start.voters.iter().copied().map(NodeId).collect::<Vec<_>>());
    let replicas: Vec<Vec<NodeId>> = voters.filter(|voters| !voters.is_empty()).collect();
    if replicas.len() != spec.partitions as usize {
        return Err(Violation::new(
            "partitions",
            format!("expected {} with voters, got {}", spec.partitions, replicas.len()),
        ));
    }
    let origin = request.origin.unwrap_or_default();
    // A restored collection has only a predecessor.
    let source = origin.ancestors.first().map(|parent| &parent.id).or(origin.predecessors.first());
    let source = parse_id("origin.ancestors", source.map_or("", String::as_str))?;
    let mut entries = vec![(entry_name(id, "origin"), origin.encode_to_vec().into())];
    for (ordinal, start) in
        request.partitions.iter().enumerate().filter(|(_, start)| !start.objects.is_empty())
    {
        let objects = postcard::to_vec(&Vec::from_iter(objects_from_wire(&start.objects)));
        entries.push((objects_entry(id, ordinal), objects.unwrap_or_default().into()));
    }
    let nodes = replicas.iter().map(|voters| voters[0]).collect();
    let owner = schema.tenancy.map(tenancy_from_wire).transpose()?.map(Into::into);
    let displaced = request.displaced.map(displacement_from_wire).transpose()?;
    let restored = RestoredCollection { id, spec, slots, nodes, owner, aliases: schema.aliases };
    Ok(Change::Branch(restored, BranchOrigin { source, replicas, entries, displaced }))
}

/// Converts a request to a change of the catalogue.
pub(super) fn name_change_from_wire(request: shard::SetNameRequest) -> Result<Change, Violation> {
    let shard::SetNameRequest { collection_id, name, origin, displaced } = request;
    if name.is_empty() && displaced.is_none() {
        return Ok(Change::RenewEpoch(parse_id("collection_id", &collection_id)?));
    }
    let renamed =
        (!name.is_empty()).then(|| Ok::<_, Violation>((parse_id("collection_id", &collection_id)?, name)));
    Ok(Change::SetName(NameChange {
        renamed: renamed.transpose()?,
        origin: origin.map(|origin| origin.encode_to_vec().into()),
        displaced: displaced.map(displacement_from_wire).transpose()?,
    }))
}
