//! Backups and restores: takes a consistent cut over partitions, and forwards all other calls to their nodes.
//!
//! A cut first pins a state of each partition, and then confirms that none has changed. The first attempt
//! does not delay writes. It succeeds if there are none, and otherwise proves that all partitions have a
//! leader. Further attempts pause the writes between both phases, with a growing limit. The first two
//! attempts let hibernating partitions sleep: see [`idle`].
//!
//! If the caller allows it, the cut omits the collections with an unavailable partition, and lists them.
//! If the nodes cannot open all replicas at once, a cut contains one page of the collections.

mod idle;
pub(crate) mod jobs;
mod router_files;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_meter as meter;
use flotilla_model::history::{BRIEF_CUT_BIT, is_hidden};
use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::limits::{CUT_FINGERPRINTS_MAX, SMALL_MAP_COLLECTIONS_MAX};
use flotilla_model::placement::PlacementMap;
use flotilla_model::schema::check_max;
use flotilla_proto::api_error::{ApiError, invalid};
use flotilla_proto::convert::{schema_to_wire, tenancy_to_wire};
use flotilla_proto::shard::backups_client::BackupsClient;
use flotilla_proto::syncs::stored_syncs;
use flotilla_proto::{call_timeout, shard, v1};
use futures::future::BoxFuture;
use tonic::{Request, Response, Status};

use crate::Router;
use crate::nodes::coverage::PartitionResponse;
use crate::nodes::deadline::{Deadline, now_ms};
use crate::nodes::fanout::{CallError, PartitionCall, ResendPolicy, run_all, run_all_or_fail};
use crate::nodes::node_channel::NodeChannel;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;

/// The longest pause of writes in each attempt, in milliseconds.
const PAUSES_MS: [u64; 7] = [0, 250, 500, 1_000, 2_000, 4_000, 8_000];
/// Attempts with a longer pause wake the hibernating partitions, so that these can pause too.
const IDLE_PAUSE_MS_MAX: u64 = PAUSES_MS[1];
/// The second phase may take this long, plus twice the time of the first. The next attempt avoids a node that
/// has become silent.
const CONFIRM_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Time without a leader after which a cut omits a collection. An election takes about 3 s.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces [`LEADER_TIMEOUT`] for a collection that the previous cut has omitted, so that it does not delay
/// each marker.
const OMITTED_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type NodeBackups = BackupsClient<NodeChannel>;

/// A partition in a cut.
type CutMember<'a> = (&'a PinnedPlacement, PartitionId);

fn members_of(placement: &PinnedPlacement) -> impl Iterator<Item = CutMember<'_>> {
    placement.partitions.iter().map(move |partition| (placement, partition.id))
}

/// The result of one attempt to take a cut.
enum CutOutcome {
    Taken(idle::Pins),
    /// A partition has changed between the phases. The nodes have dropped the attempt.
    Changed,
    /// The next attempt must omit these collections.
    Unavailable(Vec<(v1::OmittedCollection, Status)>),
}

/// Calls the node with this id once.
pub(crate) async fn forward<M, T, F>(
    router: &Router,
    node: u64,
    message: M,
    deadline: Deadline,
    send: impl FnOnce(NodeBackups, Request<M>) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let map = router.placement.wait_for_map(deadline).await?;
    let member = map.node(NodeId(node)).ok_or_else(|| ApiError::NotFound("node", node.to_string()))?;
    let request = call_timeout::request(message, deadline.next_hop_timeout());
    match send(router.fanout.pool.backups(&member.address)?, request).await {
        Ok(response) => Ok(response.into_inner()),
        // The caller's own connection is intact, so the error must not look like a failure of it.
        Err(status) if std::error::Error::source(&status).is_some() => {
            let reason = flotilla_proto::api_error::status_text(&status);
            Err(ApiError::Unavailable(format!("node {node} does not respond: {reason}")).into())
        }
        Err(status) => Err(status),
    }
}

/// The specs contain no passwords.
fn sync_definitions(map: &PlacementMap) -> Vec<v1::TableSync> {
    stored_syncs(map)
        .filter(|sync| sync.spec.as_ref().is_some_and(|spec| spec.stored && !spec.removing))
        .map(|sync| v1::TableSync { status: None, term: 0, ..sync })
        .collect()
}

/// Takes a cut: see the module.
pub(crate) async fn cut(
    router: &Router,
    request: v1::CutRequest,
    deadline: Deadline,
) -> Result<v1::ConsistentCut, Status> {
    let server_files = if request.with_server_files {
        router.server_files.read(&*router.placement.wait_for_map(deadline).await?)?
    } else {
        BTreeMap::new()
    };
    let shard::NodeResponse { cluster, cut_partitions_max, .. } =
        router.fanout.meta(deadline, ResendPolicy::Always, shard::NodeRequest::default(), rpc!(node)).await?;
    check_max("fingerprints", "partitions", CUT_FINGERPRINTS_MAX, request.fingerprints.len())
        .map_err(invalid)?;
    let mut omitted: Vec<v1::OmittedCollection> = Vec::new();
    let mut attempt = 0;
    while let Some(&pause_ms) = PAUSES_MS.get(attempt) {
        // This map contains all acknowledged changes.
        let map = super::cluster::current_map(router, deadline).await?;
        let unchanged = idle::find_unchanged(router, &map, &request.fingerprints, deadline).await;
        let (names, next_page_after) =
            select_collections(&map, &request, &unchanged, cut_partitions_max as usize)?;
        let is_page = request.collections.is_empty()
            && names.len() < map.collections.len() - map.collections.hidden().len();
        let (unchanged, mut placements): (Vec<_>, Vec<_>) =
            pin_placements(&map, names)?.into_iter().partition(|placement| unchanged.contains(&placement.id));
        let omitted_ids: BTreeSet<String> = omitted.iter().map(|collection| collection.id.clone()).collect();
        placements.retain(|placement| !omitted_ids.contains(&placement.id.to_string()));
        let id = (router.random.next_u64() & !BRIEF_CUT_BIT).max(1);
        let outcome = try_cut(router, &request, id, &placements, pause_ms, deadline).await;
        if matches!(outcome, Err(_) | Ok(CutOutcome::Unavailable(_))) {
            let partitions = placements.iter().flat_map(|placement| &placement.partitions);
            release(router, id, partitions.flat_map(|partition| partition.replica_nodes()).collect()).await;
        }
        match outcome {
            Ok(CutOutcome::Taken(pins)) => {
                let cut =
                    describe_cut(id, &placements, pins, map.collections.len() > SMALL_MAP_COLLECTIONS_MAX);
                let unchanged =
                    unchanged.iter().map(|c| cut_collection(c, true, std::iter::empty())).collect();
                return Ok(v1::ConsistentCut {
                    server_files,
                    syncs: if request.with_server_files { sync_definitions(&map) } else { Vec::new() },
                    cluster,
                    omitted,
                    next_page_after,
                    unchanged,
                    ..cut
                });
            }
            Ok(CutOutcome::Unavailable(unavailable)) => {
                if let Some((_, status)) =
                    unavailable.first().filter(|_| !is_page && unavailable.len() == placements.len())
                {
                    return Err(status.clone());
                }
                // The number of collections limits these repetitions.
                omitted.extend(unavailable.into_iter().map(|(collection, _)| collection));
            }
            Ok(CutOutcome::Changed) | Err(CallError::StalePlacement) => attempt += 1,
            Err(CallError::Failed(status)) => return Err(status),
        }
    }
    Err(changed_error())
}

/// Returns the names for a cut, and the last one if further pages follow. `partitions_max` is 0 for no limit.
fn select_collections(
    map: &PlacementMap,
    request: &v1::CutRequest,
    unchanged: &BTreeSet<CollectionId>,
    partitions_max: usize,
) -> Result<(Vec<String>, String), ApiError> {
    if !request.collections.is_empty() {
        return Ok((request.collections.clone(), String::new()));
    }
    if partitions_max > 0 && request.page_after.is_none() {
        return Err(ApiError::FailedPrecondition(format!(
            "the nodes cannot open all {} collections for one cut; backups then need several cuts, and \
             backup.continuous must be false",
            map.collections.len()
        )));
    }
    // The caller has further fingerprints for the next page, possibly also for this collection.
    let fingerprinted =
        request.fingerprints.keys().filter_map(|id| map.collections.by_partition(PartitionId(*id)));
    let end = fingerprinted.map(|collection| &collection.spec.name).max();
    let end = end.filter(|_| request.fingerprints.len() == CUT_FINGERPRINTS_MAX);
    let mut names: Vec<String> = Vec::new();
    let mut partitions = 0;
    for collection in
        map.collections.with_prefix("", request.page_after()).filter(|c| !is_hidden(&c.spec.name))
    {
        if !unchanged.contains(&collection.id) {
            partitions += collection.partitions.len();
        }
        let is_full = (1..partitions).contains(&partitions_max);
        if (is_full || end.is_some_and(|end| collection.spec.name >= *end))
            && let Some(last) = names.last().cloned()
        {
            return Ok((names, last));
        }
        names.push(collection.spec.name.clone());
    }
    Ok((names, String::new()))
}

fn pin_placements(map: &Arc<PlacementMap>, names: Vec<String>) -> Result<Vec<PinnedPlacement>, Status> {
    let mut placements = BTreeMap::new();
    for name in names {
        meter::charge(200);
        let placement =
            PinnedPlacement::new(map.clone(), &name).ok_or(ApiError::NotFound("collection", name))?;
        placements.insert(placement.spec.name.clone(), placement);
    }
    Ok(placements.into_values().collect())
}

async fn try_cut(
    router: &Router,
    request: &v1::CutRequest,
    cut: u64,
    placements: &[PinnedPlacement],
    pause_ms: u64,
    deadline: Deadline,
) -> Result<CutOutcome, CallError> {
    let members: Vec<CutMember<'_>> = placements.iter().flat_map(members_of).collect();
    let idle_pins = if pause_ms <= IDLE_PAUSE_MS_MAX {
        idle::pin(router, cut, &members, deadline).await
    } else {
        idle::Pins::new()
    };
    let awake: Vec<CutMember<'_>> =
        members.iter().copied().filter(|(_, id)| !idle_pins.contains_key(id)).collect();
    let started = tokio::time::Instant::now();
    // Near the deadline, attempts fail at once, and a pin can arrive after its release.
    let pause_ms = pause_ms.min(deadline.remaining().as_millis() as u64);
    let message = shard::PinRequest { target: None, cut, pause_ms };
    let pins = awake.iter().map(|member| pin(router, request, *member, message.clone(), deadline));
    let results = run_all_or_fail(pins.collect(), request.allows_omissions).await?;
    let unavailable = unavailable_collections(&awake, &results);
    if !unavailable.is_empty() {
        return Ok(CutOutcome::Unavailable(unavailable));
    }
    let pinned: Vec<_> = results.into_iter().flatten().collect();
    let deadline = deadline.capped(CONFIRM_TIMEOUT_MIN + 2 * started.elapsed());
    let confirmations =
        awake.iter().zip(&pinned).map(|((placement, partition), pinned)| -> BoxFuture<'_, _> {
            let message = shard::ConfirmRequest {
                target: Some(placement.target(*partition)),
                cut,
                log_index: pinned.value.log_index,
            };
            Box::pin(deadline.enforce(forward(router, pinned.node.0, message, deadline, rpc!(confirm))))
        });
    // After an error, such as a change of the leader, the next attempt finds the new state or reports the
    // reason.
    let (confirmed, are_idle_unchanged) =
        tokio::join!(run_all(confirmations.collect()), idle::confirm(router, &members, &idle_pins, deadline));
    let mut pins = idle_pins;
    pins.extend(awake.iter().map(|(_, partition)| *partition).zip(pinned));
    if !are_idle_unchanged
        || !confirmed.iter().all(|result| result.as_ref().is_ok_and(|response| response.is_unchanged))
    {
        release(router, cut, pins.values().map(|pinned| pinned.node).collect()).await;
        return Ok(CutOutcome::Changed);
    }
    Ok(CutOutcome::Taken(pins))
}

fn describe_cut(
    id: u64,
    placements: &[PinnedPlacement],
    mut pins: idle::Pins,
    is_large: bool,
) -> v1::ConsistentCut {
    let time_ms = pins.values().map(|pinned| pinned.value.time_ms).max().unwrap_or_else(now_ms);
    let mut pinned =
        placements.iter().flat_map(members_of).filter_map(|(_, partition)| pins.remove(&partition));
    let collections =
        placements.iter().map(|placement| cut_collection(placement, is_large, &mut pinned)).collect();
    let version = env!("CARGO_PKG_VERSION").to_owned();
    v1::ConsistentCut { id, time_ms, collections, version, ..Default::default() }
}

/// Takes a cut of one collection, and releases it at once: the history keeps its state.
pub(super) async fn brief_cut(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
) -> Result<shard::Moment, CallError> {
    for pause_ms in PAUSES_MS {
        let id = router.random.next_u64() | BRIEF_CUT_BIT;
        let outcome = try_cut(
            router,
            &v1::CutRequest::default(),
            id,
            std::slice::from_ref(placement),
            pause_ms,
            deadline,
        )
        .await;
        let nodes = match &outcome {
            Ok(CutOutcome::Changed) => continue,
            Ok(CutOutcome::Taken(pins)) => pins.values().map(|pinned| pinned.node).collect(),
            _ => placement.partitions.iter().flat_map(|partition| partition.replica_nodes()).collect(),
        };
        release(router, id, nodes).await;
        if let CutOutcome::Taken(mut pins) = outcome? {
            let time_ms = pins.values().map(|pinned| pinned.value.last_write_ms).max().unwrap_or(0);
            let pins = placement.partitions.iter().filter_map(|partition| pins.remove(&partition.id));
            let states = pins.map(|pinned| shard::PartitionState {
                log_index: pinned.value.log_index,
                hidden_keys: pinned.value.hidden_keys,
            });
            return Ok(shard::Moment { time_ms, partitions: states.collect(), schema: None });
        }
    }
    Err(CallError::Failed(changed_error()))
}

fn changed_error() -> Status {
    ApiError::Unavailable("the partitions changed during each attempt to take a cut; retry".to_owned()).into()
}

/// Describes a collection of the cut. Consumes one item of `pinned` per partition.
fn cut_collection(
    placement: &PinnedPlacement,
    is_large_cut: bool,
    pinned: impl Iterator<Item = PartitionResponse<shard::PinResponse>>,
) -> v1::CutCollection {
    // With the slots, 55,000 collections would fill a message.
    let omits_slots = is_large_cut && placement.spec.strategy.is_hashed() && placement.has_ring_slots();
    let mut schema = schema_to_wire(&placement.spec, if omits_slots { &[] } else { &placement.slots });
    schema.tenancy = placement.tenancy.as_ref().map(tenancy_to_wire);
    schema.aliases = placement.aliases();
    let mut partitions = Vec::new();
    for (partition, PartitionResponse { value, node }) in placement.partitions.iter().zip(pinned) {
        schema.columns = value.columns;
        partitions.push(v1::CutPartition {
            id: partition.id.0,
            node: node.0,
            log_index: value.log_index,
            content: None,
            history: value.history,
            fingerprint: value.fingerprint,
        });
    }
    v1::CutCollection { id: placement.id.to_string(), schema: Some(schema), partitions }
}

/// Returns each collection with a failed partition, and its first error.
fn unavailable_collections<T>(
    members: &[CutMember<'_>],
    results: &[Result<T, Status>],
) -> Vec<(v1::OmittedCollection, Status)> {
    let mut unavailable = BTreeMap::new();
    for ((placement, partition), result) in members.iter().zip(results) {
        let Err(status) = result else { continue };
        unavailable.entry(placement.id).or_insert_with(|| {
            let collection = v1::OmittedCollection {
                id: placement.id.to_string(),
                name: placement.spec.name.clone(),
                aliases: placement.aliases(),
                reason: format!("partition {partition} is not available: {}", status.message()),
                state_ms: 0,
            };
            (collection, status.clone())
        });
    }
    unavailable.into_values().collect()
}

fn pin<'a>(
    router: &'a Router,
    request: &'a v1::CutRequest,
    (placement, partition): CutMember<'a>,
    message: shard::PinRequest,
    deadline: Deadline,
) -> BoxFuture<'a, Result<PartitionResponse<shard::PinResponse>, CallError>> {
    Box::pin(async move {
        meter::charge(request.omitted_before.len());
        // The wait starts with the call, which may have waited behind those to other partitions.
        let deadline = if !request.allows_omissions {
            deadline
        } else if request.omitted_before.contains(&placement.id.to_string()) {
            deadline.capped(OMITTED_LEADER_TIMEOUT + Duration::from_millis(message.pause_ms))
        } else {
            deadline.capped(LEADER_TIMEOUT + Duration::from_millis(message.pause_ms))
        };
        let call = PartitionCall::leader("cut", placement, partition, deadline);
        let pinned = router.fanout.call(call, move |_, call| {
            let message = shard::PinRequest { target: Some(call.target), ..message.clone() };
            let request = call_timeout::request(message, call.timeout);
            let address = placement.address(call.node).unwrap_or_default();
            async move { router.fanout.pool.backups(address)?.pin(request).await }
        });
        // A frozen node does not enforce the deadline itself.
        deadline.enforce(async { Ok(pinned.await) }).await?
    })
}

/// Drops a failed attempt on the nodes, which also ends its pauses. A node that does not respond drops it
/// later.
async fn release(router: &Router, cut: u64, nodes: BTreeSet<NodeId>) {
    let deadline = Deadline::after(RELEASE_TIMEOUT);
    let calls = nodes.into_iter().map(|node| -> BoxFuture<'_, _> {
        let message = v1::KeepCutRequest { node: node.0, cut, release: true };
        Box::pin(deadline.enforce(forward(router, node.0, message, deadline, rpc!(keep))))
    });
    run_all(calls.collect()).await;
}

#[cfg(test)]
mod tests {
    use flotilla_model::placement::{CollectionPlacement, Partition};
    use flotilla_model::schema::CollectionSpec;

    use super::*;

    #[test]
    fn page_opens_no_collection_for_lack_of_its_fingerprint() {
        let known = CUT_FINGERPRINTS_MAX as u64;
        let mut map = PlacementMap::default();
        for number in 1..=known + 10 {
            map.collections.insert(CollectionPlacement {
                id: CollectionId::from_u128(number.into()),
                spec: CollectionSpec { name: format!("c{number:05}"), ..Default::default() },
                epoch: Default::default(),
                partitions: [Partition::new(PartitionId(number), vec![NodeId(1)])].into_iter().collect(),
                slots: Vec::new().into(),
                slot_move: None,
                replacements: Default::default(),
                tenancy: None,
            });
        }
        let page = |count: u64| {
            let fingerprints = (1..=count).map(|id| (id, 1)).collect();
            let request =
                v1::CutRequest { page_after: Some(String::new()), fingerprints, ..Default::default() };
            let unchanged = (1..=count).map(|id| CollectionId::from_u128(id.into())).collect();
            select_collections(&map, &request, &unchanged, 5).unwrap().0.len() as u64
        };
        assert_eq!(page(known), known - 1);
        assert_eq!(page(known - 1), known - 1 + 5, "the earlier backup has no further collection");
    }
}
