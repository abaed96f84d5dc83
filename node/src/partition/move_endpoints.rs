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
use tonic::Status;

use super::Replica;
use super::registry::Registry;
use crate::machine::command::{Command, Operation};
use crate::machine::moves::{ImportBatch, ImportCursor, MoveStep, PublishedState, StepRejection};
use crate::worker::slot_moves::{MoveSource, MoveTarget, StepResult};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The target's reply: its progress, or the reason for a rejection.
type ImportReply = Result<ImportCursor, StepRejection>;

impl MoveSource for Replica {
    fn id(&self) -> PartitionId {
        self.id
    }

    async fn step(&self, step: MoveStep) -> StepResult<LogIndex> {
        Replica::propose_move_step(self, step).await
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
        let step = match command.body {
            Operation::Move(
                step @ (MoveStep::BeginImport { .. } | MoveStep::Import(_) | MoveStep::RaiseVersions { .. }),
            ) => step,
            _ => return Err(Violation::new("command", "must be an import step of a slot move").into()),
        };
        if command.collection != self.collection {
            return Err(ApiError::NotFound("collection", command.collection.to_string()));
        }
        let reply = self.apply_import(step).await?;
        postcard::to_stdvec(&reply).map_err(|e| ApiError::Internal(e.to_string()))
    }

    async fn apply_import(&self, step: MoveStep) -> StepResult<ImportCursor> {
        if let MoveStep::Import(batch) = &step {
            let known = self.spec().stored_vectors().len();
            if batch
                .rows
                .iter()
                .flat_map(|row| &row.vectors)
                .any(|vector| usize::from(vector.ordinal) >= known)
            {
                return Err(ApiError::Unavailable(
                    "this node has not received a new vector of the collection yet; retry".to_owned(),
                ));
            }
        }
        // Like other writes, imports wait while background work is too far behind.
        self.wait_for_capacity().await?;
        let result = Replica::propose_move_step(self, step).await?;
        let moves = self.published_state.moves();
        let cursor = moves.incoming.as_ref().map(|incoming| incoming.cursor.clone());
        Ok(result.and_then(|_| cursor.ok_or(StepRejection::Ended)))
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

    /// Sends the step to the replica that leads the partition.
    async fn send(&self, step: MoveStep) -> StepResult<ImportCursor> {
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
                    return reply.map_err(|e| ApiError::Internal(e.to_string()));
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
        Err(last)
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
            collection_id: self.collection.to_string(),
            partition: self.id.0,
            epoch: self.epoch.0,
            fresh: None,
        };
        let mut request =
            tonic::Request::new(shard::ImportRequest { target: Some(target), command: command.to_vec() });
        request.set_timeout(STEP_TIMEOUT);
        client
            .import(request)
            .await
            .map(|response| response.into_inner().response)
            .map_err(|status| error_and_leader(&status))
    }
}

fn error_and_leader(status: &Status) -> (ApiError, Option<u64>) {
    let leader = match retry_action(status) {
        RetryAction::TryNode(leader) => leader,
        _ => None,
    };
    (ApiError::Unavailable(status.message().to_owned()), leader)
}

impl MoveTarget for MoveTargetClient {
    async fn step(&self, step: MoveStep) -> StepResult<ImportCursor> {
        self.send(step).await
    }

    async fn import(&self, import: ImportBatch) -> StepResult<()> {
        Ok(self.send(MoveStep::Import(import)).await?.map(drop))
    }
}
