//! Connects replicas to slot moves: as the source, and as the target on this or another node.

use std::sync::Arc;
use std::time::Duration;

use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, Epoch, LogIndex, NodeId, PartitionId};
use flotilla_model::placement::CollectionPlacement;
use flotilla_proto::api_error::{ApiError, RetryAction, retry_action};
use flotilla_proto::shard;
use flotilla_raft::peers::Peers;
use flotilla_storage::View;

use super::Replica;
use super::registry::Registry;
use crate::machine::command::{Command, Operation};
use crate::machine::moves::{ImportCursor, MoveStep, PublishedState, StepRejection};
use crate::machine::{Rejection, Reply};
use crate::worker::slot_moves::{MoveSource, MoveTarget, StepError, StepResult};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The target's reply: its progress, or the reason for a rejection.
type ImportReply = Result<ImportCursor, StepRejection>;

impl MoveSource for Replica {
    fn id(&self) -> PartitionId {
        self.id
    }

    async fn step(&self, step: MoveStep) -> StepResult<LogIndex> {
        match self.propose(Operation::Move(step)).await? {
            Reply::Written { log_index, .. } => Ok(log_index),
            Reply::Rejected(Rejection::Step(rejection)) => Err(StepError::Rejected(rejection)),
            other => Err(self.reply_to_error(other).into()),
        }
    }

    fn state(&self) -> View {
        self.store.view()
    }

    fn published_state(&self) -> Arc<PublishedState> {
        self.published_state.clone()
    }
}

impl Replica {
    /// Applies an import step that another node sent, and returns the encoded reply.
    pub async fn import(&self, command: &[u8]) -> Result<Vec<u8>, ApiError> {
        let command = Command::decode(command)
            .map_err(|reason| Violation::new("command", format!("cannot be decoded: {reason:?}")))?;
        let known = self.spec().stored_vectors().len();
        let mut vectors = command.body.rows().iter().flat_map(|row| &row.vectors);
        let has_unknown_vector = vectors.any(|vector| usize::from(vector.ordinal) >= known);
        let step = match command.body {
            Operation::Move(
                step @ (MoveStep::BeginImport { .. } | MoveStep::Import(_) | MoveStep::RaiseVersions { .. }),
            ) => step,
            _ => return Err(Violation::new("command", "must be an import step of a slot move").into()),
        };
        if command.collection != self.collection {
            return Err(ApiError::NotFound("collection", command.collection.to_string()));
        }
        if has_unknown_vector {
            let reason = "this node has not received a new vector of the collection yet; retry";
            return Err(ApiError::Unavailable(reason.to_owned()));
        }
        // Like other writes, imports wait while background work is too far behind.
        self.wait_for_capacity(|| usize::MAX).await?;
        let reply: ImportReply = match self.step(step).await {
            Ok(_) => {
                let moves = self.published_state.moves();
                moves.incoming.as_ref().map(|incoming| incoming.cursor.clone()).ok_or(StepRejection::Ended)
            }
            Err(StepError::Rejected(rejection)) => Err(rejection),
            Err(StepError::Failed(error)) => return Err(error),
        };
        postcard::to_vec(&reply).map_err(|e| ApiError::Internal(e.to_string()))
    }
}

/// The target partition of a slot move, on any node.
pub struct MoveTargetClient {
    registry: Arc<Registry>,
    peers: Arc<Peers>,
    collection: CollectionId,
    epoch: Epoch,
    id: PartitionId,
    replicas: Vec<NodeId>,
}

impl MoveTargetClient {
    /// Creates the target for partition `id` of a collection. Uses `peers` to call replicas on other nodes.
    pub fn new(
        registry: Arc<Registry>,
        peers: Arc<Peers>,
        placement: &CollectionPlacement,
        id: PartitionId,
    ) -> MoveTargetClient {
        let replicas = placement.partition(id).map(|partition| partition.replicas.clone());
        let collection = placement.id;
        let epoch = placement.epoch;
        MoveTargetClient { registry, peers, collection, epoch, id, replicas: replicas.unwrap_or_default() }
    }

    /// Returns the answer of one replica, or its error and the leader that it reports.
    async fn send_to(&self, node: NodeId, command: &[u8]) -> Result<Vec<u8>, (ApiError, Option<u64>)> {
        let local = self.registry.replica(self.id, self.epoch, STEP_TIMEOUT).await;
        if let Some(replica) = local.map_err(|error| (error, None))?.filter(|_| node == self.registry.node())
        {
            return replica.import(command).await.map_err(|error| match error {
                ApiError::NotLeader { leader, .. } => (error, leader),
                error => (error, None),
            });
        }
        let mut client = self.peers.shard(node).map_err(|error| (error, None))?;
        let target = shard::Target {
            past: None,
            collection_id: self.collection.to_string(),
            partition: self.id.0,
            epoch: self.epoch.0,
            fresh: None,
        };
        let mut request =
            tonic::Request::new(shard::ImportRequest { target: Some(target), command: command.to_vec() });
        request.set_timeout(STEP_TIMEOUT);
        let response = client.import(request).await.map_err(|status| {
            let leader = if let RetryAction::TryNode(leader) = retry_action(&status) { leader } else { None };
            (ApiError::Unavailable(status.message().to_owned()), leader)
        })?;
        Ok(response.into_inner().response)
    }
}

impl MoveTarget for MoveTargetClient {
    /// Sends the step to the replica that leads the partition.
    async fn step(&self, step: MoveStep) -> StepResult<ImportCursor> {
        let command = Command::new(self.collection, None, Operation::Move(step));
        let command = command.encode().map_err(|e| ApiError::Internal(e.to_string()))?;
        let mut candidates = self.replicas.clone();
        let mut last =
            ApiError::Unavailable(format!("the placement map contains no replica of partition {}", self.id));
        // If the leader changes in the meantime, the next attempt tries all replicas again.
        while let Some(node) = candidates.pop() {
            let leader = match self.send_to(node, &command).await {
                Ok(reply) => {
                    let reply: Result<ImportReply, _> = postcard::from_bytes(&reply);
                    return reply
                        .map_err(|e| ApiError::Internal(e.to_string()))?
                        .map_err(StepError::Rejected);
                }
                Err((error, leader)) => {
                    last = error;
                    leader.map(NodeId)
                }
            };
            if let Some(position) = candidates.iter().position(|other| Some(*other) == leader) {
                let leader = candidates.remove(position);
                candidates.push(leader);
            }
        }
        Err(last.into())
    }
}
