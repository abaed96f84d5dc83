//! Creates branches, and moves names between collections: renames, promotions, undos and deletions.
//!
//! ```text
//! cut or moment -> each replica links its files -> all get the same Raft state -> one change of the map
//! ```
//!
//! Before a collection loses its name to another one, its partitions are *fenced*: they reject all writes
//! with the present epoch. So no router with an outdated map can acknowledge a write to it afterwards. The
//! change of the map requires this epoch, and any new epoch lifts the fence.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::history::{format_time, is_hidden, is_label, removed_at_ms, split_moment};
use flotilla_model::ids::{CollectionId, Epoch, KeyRule, LogIndex, NodeId};
use flotilla_model::placement::{Partition, PlacementMap};
use flotilla_model::schema::{VectorSlot, check_name};
use flotilla_model::template::is_template;
use flotilla_model::tenant::check_collection;
use flotilla_proto::api_error::{ApiError, RetryAction, invalid, retry_action};
use flotilla_proto::convert::{schema_from_wire, schema_to_wire, tenancy_to_wire};
use flotilla_proto::shard::history_step::Step;
use flotilla_proto::{shard, v1};
use futures::future::BoxFuture;
use tonic::{Code, Status};

use super::backups::forward;
use super::cluster::current_map;
use super::lineage;
use super::moments::{self, CollectionState};
use crate::Router;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::{CallError, ResendPolicy, run_all, run_all_or_fail};
use crate::nodes::node_client::{CallContext, rpc};
use crate::nodes::placement::PinnedPlacement;
use crate::request::scope::current_caller;

/// A replica that needs longer to link its files receives a copy later.
const FORK_TIMEOUT: Duration = Duration::from_secs(20);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of attempts while placements change, or nodes fail.
const ATTEMPTS_MAX: usize = 5;

/// See `Collections.Branch`. `tenancy` is that of the caller.
pub(crate) async fn branch(
    router: &Router,
    request: v1::BranchRequest,
    tenancy: Option<v1::Tenancy>,
    deadline: Deadline,
) -> Result<v1::BranchResponse, Status> {
    let map = current_map(router, deadline).await?;
    let (name, label) = split_moment(&request.name);
    check_collection("name", name).map_err(invalid)?;
    if let Some(label) = label {
        check_name("name", label).map_err(invalid)?;
        if !is_label(label) || split_moment(&request.source).0 != name || map.aliases.get(name).is_some() {
            let reason =
                "a named moment is the name of its collection, `@` and a label that starts with a letter";
            return Err(invalid(Violation::new("name", reason)));
        }
    }
    if map.resolve(&request.name).is_some() {
        return Err(ApiError::AlreadyExists("collection", request.name).into());
    }
    let target = Target { name: &request.name, tenancy, is_undo: false };
    Ok(create(router, &request.source, &target, deadline).await?.0)
}

/// Replaces a collection, or a deleted one, by a branch of `source`. Returns the moment before it.
pub(crate) async fn revert(
    router: &Router,
    name: &str,
    source: &str,
    deadline: Deadline,
) -> Result<String, Status> {
    let (_, displaced) =
        create(router, source, &Target { name, tenancy: None, is_undo: true }, deadline).await?;
    Ok(moment_before_removal(router, displaced))
}

fn moment_before_removal(router: &Router, id: Option<CollectionId>) -> String {
    let removed_ms =
        id.and_then(|id| removed_at_ms(&router.placement.map()?.collection_by_id(id)?.spec.name));
    removed_ms.map(|time_ms| format_time(time_ms - 1)).unwrap_or_default()
}

/// The collection that a branch becomes.
struct Target<'a> {
    name: &'a str,
    tenancy: Option<v1::Tenancy>,
    /// Whether it replaces the collection with this name.
    is_undo: bool,
}

/// Also returns the id of the replaced collection.
async fn create(
    router: &Router,
    source: &str,
    target: &Target<'_>,
    deadline: Deadline,
) -> Result<(v1::BranchResponse, Option<CollectionId>), Status> {
    let mut attempt = 1;
    loop {
        let state = moments::resolve(router, source, deadline).await?;
        if is_template(&state.placement.spec.name) {
            return Err(invalid(Violation::new("source", "a template has no records and no branches")));
        }
        match Box::pin(try_create(router, state, target, deadline)).await {
            Ok(created) => return Ok(created),
            Err(CallError::Failed(status)) if status.code() != Code::Aborted || attempt == ATTEMPTS_MAX => {
                return Err(status);
            }
            Err(_) if attempt == ATTEMPTS_MAX => return Err(changing(source)),
            Err(_) => drop(current_map(router, deadline).await?),
        }
        attempt += 1;
    }
}

fn changing(name: &str) -> Status {
    ApiError::Unavailable(format!(
        "the placement of collection `{name}` has changed during each attempt; retry"
    ))
    .into()
}

async fn try_create(
    router: &Router,
    source: CollectionState,
    target: &Target<'_>,
    deadline: Deadline,
) -> Result<(v1::BranchResponse, Option<CollectionId>), CallError> {
    let CollectionState { placement, moment } = source;
    let is_present = moment.is_none();
    let moment = match moment {
        Some(moment) => moment,
        None => moments::present_cut(router, &placement, deadline).await?,
    };
    let map = placement.map();
    let replaced = PinnedPlacement::new(map.clone(), target.name).filter(|_| target.is_undo);
    let random = u128::from(router.random.next_u64()) << 64 | u128::from(router.random.next_u64());
    let fork = Fork {
        router,
        id: KeyRule::of(placement.id).collection_id(CollectionId::from_u128(random)),
        schema: branch_schema(&placement, &moment, target, replaced.as_ref())
            .map_err(|violation| CallError::Failed(invalid(violation)))?,
        source: &placement,
        moment: &moment,
    };
    let prepared = async {
        let partitions = fork.prepare(is_present, deadline).await?;
        let Some(replaced) = &replaced else { return Ok((partitions, None)) };
        let time_ms = fence(router, replaced, None, deadline).await?;
        Ok((partitions, Some(displacement(replaced, "undo", time_ms))))
    };
    let (partitions, displaced) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => {
            fork.discard().await;
            return Err(error);
        }
    };
    let replicas = partitions.iter().map(|start| start.voters.len()).min().unwrap_or(0) as u32;
    let mut warnings = Vec::new();
    if replicas < placement.replicas_min() {
        warnings.push(format!("a partition of the branch has {replicas} replicas, because a node is unavailable; the cluster copies the others"));
    }
    let line = lineage::line(map, placement.id);
    // Unrelated collections can have had the name too, with other aliases.
    let removed = map
        .collections
        .hidden_of(target.name)
        .filter(|other| target.is_undo && lineage::line(map, other.id) == line);
    let last_removed = removed.filter_map(|other| Some((removed_at_ms(&other.spec.name)?, other.id))).max();
    let predecessor = replaced.as_ref().map(|replaced| replaced.id).or(last_removed.map(|(_, id)| id));
    let mut origin = shard::Origin {
        ancestors: lineage::ancestors_at(map, placement.id, &moment),
        predecessors: Vec::from_iter(target.is_undo.then(|| line.clone())),
        parent_line: Some(if target.is_undo { String::new() } else { line }),
        first_index: partitions.first().map_or(0, |start| start.log_index),
        time_ms: match &displaced {
            Some(displaced) => displaced.time_ms,
            None if moment.time_ms == 0 => router.fanout.cluster_time(deadline).await?,
            None => moment.time_ms,
        },
    };
    if let Some(predecessor) = predecessor {
        origin = lineage::succeeding(map, predecessor, origin);
    }
    let mut schema = fork.schema.clone();
    schema.aliases = predecessor.map(|id| lineage::removal(map, id).aliases).unwrap_or_default();
    let request = shard::CommitBranchRequest {
        collection_id: fork.id.to_string(),
        schema: Some(schema),
        partitions,
        origin: Some(origin),
        displaced,
    };
    let committed =
        router.fanout.meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(commit_branch)).await;
    // After any other error, the change can still be applied.
    let rejections = [Code::Aborted, Code::AlreadyExists, Code::InvalidArgument, Code::ResourceExhausted];
    if committed.as_ref().is_err_and(|status| rejections.contains(&status.code())) {
        fork.discard().await;
    }
    finish_change(router, committed, replaced.as_ref(), deadline).await.map_err(CallError::Failed)?;
    Ok((v1::BranchResponse { time_ms: moment.time_ms, warnings }, replaced.map(|replaced| replaced.id)))
}

/// Returns the schema of the moment, adapted to the files that the branch links.
fn branch_schema(
    source: &PinnedPlacement,
    moment: &shard::Moment,
    target: &Target<'_>,
    replaced: Option<&PinnedPlacement>,
) -> Result<v1::CollectionSchema, Violation> {
    let mut schema = moment.schema.clone().unwrap_or_default();
    schema.spec.get_or_insert_default().name = target.name.to_owned();
    let (mut spec, slots) = schema_from_wire(&schema)?;
    // A later merge can have added the columns of newer vectors to a segment.
    let mut columns = spec.stored_vectors();
    let newer = source.spec.stored_vectors().into_iter().skip(columns.len());
    if newer.len() > 0 {
        columns.extend(newer.map(|slot| VectorSlot { is_dropped: true, ..slot }));
        spec.vector_slots = columns;
    }
    // These settings protect the records, so no moment takes them back.
    let present = &replaced.unwrap_or(source).spec;
    spec.replication_factor = present.replication_factor;
    spec.copy_history_of(present);
    let tenancy = target.tenancy.clone().or_else(|| source.tenancy.as_ref().map(tenancy_to_wire));
    Ok(v1::CollectionSchema { tenancy, ..schema_to_wire(&spec, &slots) })
}

/// The replicas of a branch before the map contains it.
struct Fork<'a> {
    router: &'a Router,
    id: CollectionId,
    schema: v1::CollectionSchema,
    source: &'a PinnedPlacement,
    moment: &'a shard::Moment,
}

impl Fork<'_> {
    /// Returns the nodes of a partition of the source that accept a further replica.
    fn voters(&self, partition: &Partition) -> impl Iterator<Item = NodeId> {
        let accepts =
            |node: &NodeId| self.source.map().node(*node).is_some_and(|node| node.accepts_replicas());
        partition.replicas.iter().copied().filter(accepts)
    }

    /// Returns each replica that can link its files, with the ordinal of its partition.
    fn candidates(&self) -> Vec<(usize, NodeId)> {
        let down = self.router.monitor.down_nodes();
        let partitions = self.source.partitions.iter().take(self.moment.partitions.len()).enumerate();
        let replicas = partitions
            .flat_map(|(ordinal, partition)| self.voters(partition).map(move |node| (ordinal, node)));
        replicas.filter(|(_, node)| !down.contains(node)).collect()
    }

    fn call(
        &self,
        (ordinal, node): (usize, NodeId),
        start: Option<shard::ForkStart>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<shard::ForkResponse, Status>> {
        let past =
            shard::PastState { state: Some(self.moment.partitions[ordinal].clone()), ..Default::default() };
        let target = shard::Target {
            past: Some(past.into()),
            ..self.source.target(self.source.partitions[ordinal].id)
        };
        let schema = Some(self.schema.clone());
        let request = shard::ForkRequest {
            target: None,
            node: node.0,
            collection_id: self.id.to_string(),
            ordinal: ordinal as u32,
            schema,
            start,
        };
        Box::pin(async move {
            let deadline = deadline.capped(FORK_TIMEOUT.min(deadline.remaining() / 2));
            let shard = self.router.fanout.pool.shard(self.source.address(node).unwrap_or_default())?;
            let call = CallContext { target, node, timeout: deadline.next_hop_timeout() };
            Ok(deadline.enforce(shard.fork(call, request)).await?.into_inner())
        })
    }

    /// Builds the replicas, and returns the state of each partition.
    async fn prepare(
        &self,
        is_present: bool,
        deadline: Deadline,
    ) -> Result<Vec<shard::ForkStart>, CallError> {
        let candidates = self.candidates();
        let linked =
            run_all(candidates.iter().map(|replica| self.call(*replica, None, deadline)).collect()).await;
        let log_index = linked.iter().flatten().map(|response| response.log_index_min).max().unwrap_or(0);
        let time_ms = self.router.fanout.cluster_time(deadline).await?;
        let start = shard::ForkStart { log_index, time_ms, caller: current_caller(), ..Default::default() };
        let mut partitions = vec![start; self.moment.partitions.len()];
        let mut replicas = Vec::new();
        let mut errors = BTreeMap::new();
        for ((ordinal, node), result) in candidates.into_iter().zip(linked) {
            match result {
                Ok(response) => {
                    partitions[ordinal].voters.push(node.0);
                    partitions[ordinal].objects.extend(response.objects);
                    replicas.push((ordinal, node));
                }
                Err(status) if matches!(retry_action(&status), RetryAction::RefreshPlacement(_)) => {
                    return Err(CallError::StalePlacement);
                }
                Err(status) => drop(errors.insert(ordinal, status)),
            }
        }
        if let Some(ordinal) = partitions.iter().position(|start| start.voters.is_empty()) {
            let id = self.source.partitions[ordinal].id;
            return Err(match errors.remove(&ordinal) {
                // Without a history, a merge since the cut can have removed its state.
                Some(status) if status.code() == Code::FailedPrecondition && is_present => {
                    CallError::StalePlacement
                }
                Some(status) if std::error::Error::source(&status).is_none() => CallError::Failed(status),
                _ => CallError::Failed(
                    ApiError::Unavailable(format!(
                        "no node with partition {id} can accept a new replica; retry"
                    ))
                    .into(),
                ),
            });
        }
        for (start, partition) in partitions.iter_mut().zip(&self.source.partitions) {
            // The other nodes keep their votes, so that their return protects against the loss of a further
            // one.
            let absent =
                self.voters(partition).map(|node| node.0).filter(|node| !start.voters.contains(node));
            let absent: Vec<u64> = absent.collect();
            if absent.len() < start.voters.len() {
                start.voters.extend(absent);
            }
        }
        let calls = replicas
            .into_iter()
            .map(|replica| self.call(replica, Some(partitions[replica.0].clone()), deadline));
        match run_all(calls.collect()).await.into_iter().find_map(Result::err) {
            // In the next attempt, this node is an absent voter.
            Some(status) => Err(CallError::Failed(
                ApiError::Aborted(format!("a replica of the branch has failed: {}", status.message())).into(),
            )),
            None => Ok(partitions),
        }
    }

    /// Removes the folders. A node that does not respond removes its own later.
    async fn discard(&self) {
        let deadline = Deadline::after(CLEANUP_TIMEOUT);
        let calls = self.candidates().into_iter().map(|(ordinal, node)| -> BoxFuture<'_, _> {
            let step = Some(v1::stage_request::Step::Discard(true));
            let request = v1::StageRequest {
                node: node.0,
                collection_id: self.id.to_string(),
                ordinal: ordinal as u32,
                step,
            };
            Box::pin(deadline.enforce(forward(self.router, node.0, request, deadline, rpc!(stage))))
        });
        run_all(calls.collect()).await;
    }
}

/// Makes all partitions reject the writes with the present epoch. With `since`, fails if a user has written
/// after these log indexes. Lifts the fence after a failure. Returns a time after all moments.
async fn fence(
    router: &Router,
    placement: &PinnedPlacement,
    since: Option<&[LogIndex]>,
    deadline: Deadline,
) -> Result<u64, CallError> {
    let calls = placement.partitions.iter().enumerate().map(|(ordinal, partition)| {
        let since = since.map_or(LogIndex::MAX, |since| since.get(ordinal).copied().unwrap_or(0));
        moments::step(router, placement, partition.id, Step::Fence(since), deadline)
    });
    let fenced = async {
        let times = run_all_or_fail(calls.collect(), false).await?;
        Ok(times.into_iter().flatten().fold(router.fanout.cluster_time(deadline).await?, u64::max) + 1)
    };
    let fenced = fenced.await;
    if fenced.is_err() {
        lift_fence(router, placement.id).await;
    }
    fenced
}

/// Makes all partitions reject the writes that are under way. Their routers check and send them again.
pub(super) async fn end_epoch(router: &Router, name: &str, deadline: Deadline) -> Result<(), Status> {
    for _ in 0..ATTEMPTS_MAX {
        let placement = named(current_map(router, deadline).await?, name)?;
        match fence(router, &placement, None, deadline).await {
            Ok(_) => {
                lift_fence(router, placement.id).await;
                return Ok(());
            }
            Err(CallError::Failed(status)) => return Err(status),
            Err(CallError::StalePlacement) => {}
        }
    }
    Err(changing(name))
}

/// If this fails, the next write lifts the fence after some seconds.
async fn lift_fence(router: &Router, id: CollectionId) {
    let request = shard::SetNameRequest { collection_id: id.to_string(), ..Default::default() };
    let _ = router
        .fanout
        .meta(Deadline::after(CLEANUP_TIMEOUT), ResendPolicy::Always, request, rpc!(set_name))
        .await;
}

fn displacement(placement: &PinnedPlacement, operation: &str, time_ms: u64) -> shard::Displacement {
    let removal = shard::Removal {
        operation: operation.to_owned(),
        caller: current_caller(),
        aliases: placement.aliases(),
    };
    shard::Displacement {
        collection_id: placement.id.to_string(),
        epoch: placement.epoch.0,
        removal: Some(removal),
        time_ms,
    }
}

/// Waits until the router's map contains a change, or lifts the fence of the `replaced` collection.
async fn finish_change(
    router: &Router,
    result: Result<shard::SetNameResponse, Status>,
    replaced: Option<&PinnedPlacement>,
    deadline: Deadline,
) -> Result<(), Status> {
    if let (Err(_), Some(replaced)) = (&result, replaced) {
        lift_fence(router, replaced.id).await;
    }
    router.placement.wait_for(Epoch(result?.epoch), deadline).await
}

async fn set_name(
    router: &Router,
    request: shard::SetNameRequest,
    replaced: Option<&PinnedPlacement>,
    deadline: Deadline,
) -> Result<(), Status> {
    let result = router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(set_name)).await;
    finish_change(router, result, replaced, deadline).await
}

/// Returns the collection with exactly this name.
fn named(map: std::sync::Arc<PlacementMap>, name: &str) -> Result<PinnedPlacement, ApiError> {
    let placement =
        PinnedPlacement::new(map, name).filter(|placement| placement.spec.name == name && !is_hidden(name));
    placement.ok_or_else(|| ApiError::NotFound("collection", name.to_owned()))
}

/// See `Collections.Rename`.
pub(crate) async fn rename(
    router: &Router,
    request: v1::RenameRequest,
    deadline: Deadline,
) -> Result<v1::RenameResponse, Status> {
    check_collection("to", &request.to).map_err(invalid)?;
    let collection_id = named(current_map(router, deadline).await?, &request.name)?.id.to_string();
    set_name(
        router,
        shard::SetNameRequest { collection_id, name: request.to, ..Default::default() },
        None,
        deadline,
    )
    .await?;
    Ok(v1::RenameResponse {})
}

/// See `Collections.Promote`. `authorize` checks the name of the parent.
pub(crate) async fn promote(
    router: &Router,
    request: v1::PromoteRequest,
    authorize: impl Fn(&str) -> Result<(), Status>,
    deadline: Deadline,
) -> Result<v1::PromoteResponse, Status> {
    for _ in 0..ATTEMPTS_MAX {
        let branch = named(current_map(router, deadline).await?, &request.name)?;
        let map = branch.map();
        let name = lineage::parent_name(map, branch.id).ok_or_else(|| {
            ApiError::FailedPrecondition(format!(
                "collection `{}` has no parent, or its parent is gone: rename it instead",
                request.name
            ))
        })?;
        authorize(name)?;
        let parent = named(map.clone(), name).ok();
        let mut origin = lineage::origin(map, branch.id);
        let ancestor = parent
            .as_ref()
            .and_then(|parent| origin.ancestors.iter().find(|ancestor| ancestor.id == parent.id.to_string()));
        if ancestor.is_none() && !request.force {
            let reason = format!(
                "collection `{name}` was deleted or replaced since the branch: force the promotion to ignore that"
            );
            return Err(ApiError::FailedPrecondition(reason).into());
        }
        let mut displaced = None;
        if let Some(parent) = &parent {
            let since = ancestor.filter(|_| !request.force).map(|ancestor| &ancestor.log_indexes[..]);
            match fence(router, parent, since, deadline).await {
                Ok(time_ms) => displaced = Some(displacement(parent, "promote", time_ms)),
                Err(CallError::StalePlacement) => continue,
                Err(CallError::Failed(status)) => return Err(status),
            }
        }
        if let Some(predecessor) = lineage::parent(map, branch.id) {
            origin = lineage::succeeding(map, predecessor.id, origin);
        }
        origin.time_ms = match &displaced {
            Some(displaced) => displaced.time_ms,
            None => router.fanout.cluster_time(deadline).await?,
        };
        let change = shard::SetNameRequest {
            collection_id: branch.id.to_string(),
            name: name.to_owned(),
            origin: Some(origin),
            displaced,
        };
        match set_name(router, change, parent.as_ref(), deadline).await {
            Err(status) if status.code() == Code::Aborted => continue,
            result => result?,
        }
        return Ok(v1::PromoteResponse {
            name: name.to_owned(),
            undo: moment_before_removal(router, parent.map(|parent| parent.id)),
        });
    }
    Err(changing(&request.name))
}

/// Deletes a collection so that an undo can restore it, and returns the moment for that. Returns `None` and
/// changes nothing if the collection keeps no history.
pub(super) async fn hide(
    router: &Router,
    placement: &PinnedPlacement,
    deadline: Deadline,
) -> Result<Option<String>, Status> {
    if placement.spec.history().is_zero()
        || is_hidden(&placement.spec.name)
        || is_template(&placement.spec.name)
    {
        return Ok(None);
    }
    let time_ms = router.fanout.cluster_time(deadline).await? + 1;
    let displaced =
        Some(shard::Displacement { epoch: 0, ..displacement(placement, "delete_collection", time_ms) });
    set_name(router, shard::SetNameRequest { displaced, ..Default::default() }, None, deadline).await?;
    Ok(Some(moment_before_removal(router, Some(placement.id))))
}

/// Commits a restore in the place of a collection, so that an undo can bring that one back. Changes nothing
/// in the same cases as [`hide`]. The regular commit follows in each case.
pub(crate) async fn restore_over(
    router: &Router,
    restore: &v1::CommitRestoreRequest,
    deadline: Deadline,
) -> Result<(), Status> {
    let Ok(id) = restore.replaced_id.parse() else { return Ok(()) };
    let spec = restore.schema.as_ref().and_then(|schema| schema.spec.as_ref());
    let replaced = named(current_map(router, deadline).await?, spec.map_or("", |spec| &spec.name)).ok();
    let Some(replaced) = replaced.filter(|replaced| replaced.id == id && !replaced.spec.history().is_zero())
    else {
        return Ok(());
    };
    let time_ms = router.fanout.cluster_time(deadline).await? + 1;
    let partitions =
        restore.nodes.iter().map(|node| shard::ForkStart { voters: vec![*node], ..Default::default() });
    let request = shard::CommitBranchRequest {
        collection_id: restore.collection_id.clone(),
        schema: restore.schema.clone(),
        partitions: partitions.collect(),
        origin: Some(lineage::succeeding(
            replaced.map(),
            id,
            shard::Origin { time_ms, ..Default::default() },
        )),
        displaced: Some(shard::Displacement { epoch: 0, ..displacement(&replaced, "restore", time_ms) }),
    };
    let result = router.fanout.meta(deadline, ResendPolicy::Always, request, rpc!(commit_branch)).await;
    finish_change(router, result, None, deadline).await
}
