//! Drives slot moves on the leader of a partition: gives slots away, ends moves, and deletes rows that are
//! left over.
//!
//! Each replica has a [`SlotMover`], which follows the placement map and the state of the replica's moves.
//! [`next_task`] returns the next task. A slot mover only acts through commands in the log. If its replica
//! does not lead, the commands are rejected and the slot mover waits. After a crash, the next one continues
//! from the stored state.
//!
//! ```text
//! Begin (fence) -> BeginImport (returns the cursor) -> copy -> tail rounds -> Freeze -> last round, replies
//!   -> HandOver -> the meta group commits -> End -> Drop
//! ```
//!
//! An error ends the attempt. The next attempt begins with a new fence and requests the target's cursor.
//! [`crate::machine::moves`] describes the rules that make this safe.
//!
//! **Effects on clients.** Writes to the moving slots wait from `Freeze` until the new placement map: for one
//! round over fewer than [`MoveLimits::tail_min`] keys, four log entries, and one entry of the meta group.
//! Reads wait from `HandOver` on, for one entry of the meta group. A moved record gets the log index of its
//! import as its version. A commit token of the source partition does not apply to the target, but
//! linearizable reads of the target return all writes.

mod attempt;
mod rows;

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_model::ids::{LogIndex, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_proto::api_error::ApiError;
use flotilla_storage::View;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::machine::moves::{ImportCursor, MoveStep, PublishedState, SlotMoves, StepRejection};

/// Pause between two attempts: initial and maximum value.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));

/// Batch sizes and limits of a move. Tests use smaller values than the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveLimits {
    /// Maximum number of rows per import, and of keys per deletion.
    pub rows: usize,
    /// Approximate maximum size of an import in bytes.
    pub bytes: usize,
    /// The area is frozen when fewer touched keys than this are left.
    pub tail_min: usize,
    /// Maximum number of touched keys during a move. If there are more, the move starts again.
    pub touched_max: u32,
}

impl Default for MoveLimits {
    fn default() -> MoveLimits {
        MoveLimits { rows: 1_000, bytes: 1 << 20, tail_min: 1_000, touched_max: 1_000_000 }
    }
}

/// The result of a step of a move.
pub type StepResult<T> = Result<T, StepError>;

/// The reason why a step of a move has not completed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The state machine has rejected the step.
    #[error("the step was rejected: {0:?}")]
    Rejected(StepRejection),
    /// The step may or may not have taken effect.
    #[error(transparent)]
    Failed(#[from] ApiError),
}

/// The source replica of a move.
pub trait MoveSource: Send + Sync + 'static {
    /// Returns the partition's ID.
    fn id(&self) -> PartitionId;
    /// Proposes a step and waits until it is applied here.
    fn step(&self, step: MoveStep) -> impl Future<Output = StepResult<LogIndex>> + Send;
    /// Returns the newest local state, which contains at least the last step.
    fn state(&self) -> View;
    /// Returns the published state of the moves.
    fn published_state(&self) -> Arc<PublishedState>;
}

/// The target partition of a move, on any node.
pub trait MoveTarget: Send + Sync {
    /// Proposes [`MoveStep::BeginImport`] or [`MoveStep::RaiseVersions`], and returns the target's cursor.
    fn step(&self, step: MoveStep) -> impl Future<Output = StepResult<ImportCursor>> + Send;
}

/// Access to other partitions and to the meta group.
pub trait MoveContext: Send + Sync + 'static {
    /// The target partition of a move.
    type Target: MoveTarget;
    /// Returns the partition `id` of this collection.
    fn target(&self, collection: &CollectionPlacement, id: PartitionId) -> Self::Target;
    /// Requests that the meta group assign the moved slots to their new owner. Repeated requests do no harm.
    fn commit(
        &self,
        collection: &CollectionPlacement,
        id: u64,
    ) -> impl Future<Output = Result<(), ApiError>> + Send;
    /// Waits until the rate limit permits this number of bytes. Only the initial copy uses it: writes wait
    /// for later phases.
    fn wait_for_rate_limit(&self, _bytes: usize) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// A task of a slot mover.
#[derive(Clone, Debug, PartialEq)]
pub enum MoveTask {
    /// Drives the move from this partition that the placement map contains.
    Run,
    /// Ends a move from this partition.
    End {
        /// The ID of the move.
        id: u64,
        /// Whether the move was committed.
        is_committed: bool,
    },
    /// Ends a move to this partition.
    EndImport {
        /// The ID of the move.
        id: u64,
        /// Whether the move was committed.
        is_committed: bool,
    },
    /// Deletes the rows that a move left over.
    Drop {
        /// The ID of the move.
        id: u64,
        /// The keys to delete.
        area: KeySet,
    },
}

/// Returns the next task, based on the placement map and the state of the moves. Maps older than a move
/// cannot end it.
pub fn next_task(map: &PlacementMap, id: PartitionId, moves: &SlotMoves) -> Option<MoveTask> {
    let (placement, _) = map.partition(id)?;
    let current = placement.slot_move.as_ref();
    if let Some(outgoing) = moves.outgoing.as_ref().filter(|outgoing| outgoing.epoch <= map.epoch) {
        if current.is_some_and(|slot_move| slot_move.id == outgoing.id) {
            return Some(MoveTask::Run);
        }
        let is_committed = !placement.owned_keys(id).overlaps(&outgoing.area);
        return Some(MoveTask::End { id: outgoing.id, is_committed });
    }
    if let Some(incoming) = moves.incoming.as_ref().filter(|incoming| incoming.epoch <= map.epoch)
        && current.is_none_or(|slot_move| slot_move.id != incoming.id)
    {
        let is_committed = incoming.area.is_subset(&placement.owned_keys(id));
        return Some(MoveTask::EndImport { id: incoming.id, is_committed });
    }
    if let Some((id, area)) = moves.dropping.first() {
        return Some(MoveTask::Drop { id: *id, area: area.clone() });
    }
    // Open replacements are older than the move: the meta group opens none while slots move.
    let is_starting = current.is_some_and(|slot_move| slot_move.from == id)
        && moves.outgoing.is_none()
        && placement.replacements.open.is_empty();
    (is_starting && !moves.moved_away.overlaps(&placement.moving_keys())).then_some(MoveTask::Run)
}

/// Progress of a move, as shown to operators.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MoveProgress {
    /// The ID of the move; 0 for none.
    pub id: u64,
    /// Completed share, from 0 to 1.
    pub share: f64,
    /// The current phase.
    pub phase: &'static str,
    /// Number of rows sent.
    pub rows: u64,
}

/// Drives the slot moves of one replica.
pub struct SlotMover<H, R> {
    source: Arc<H>,
    context: Arc<R>,
    progress: Arc<Mutex<MoveProgress>>,
    limits: MoveLimits,
}

/// A running slot mover. It stops when this value is dropped.
pub struct RunningSlotMover {
    task: task::JoinHandle<()>,
    progress: Arc<Mutex<MoveProgress>>,
}

impl RunningSlotMover {
    /// Returns the progress of the move from this partition.
    pub fn progress(&self) -> MoveProgress {
        self.progress.lock().clone()
    }
}

impl Drop for RunningSlotMover {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<H: MoveSource, R: MoveContext> SlotMover<H, R> {
    /// Creates a slot mover for a replica.
    pub fn new(source: Arc<H>, context: Arc<R>, limits: MoveLimits) -> SlotMover<H, R> {
        SlotMover { source, context, progress: Arc::default(), limits }
    }

    /// Starts the slot mover. It runs until the returned value or the sender of the placement map is dropped.
    pub fn start(self, maps: watch::Receiver<Arc<PlacementMap>>) -> RunningSlotMover {
        let progress = self.progress.clone();
        RunningSlotMover { task: task::spawn(self.run(maps)), progress }
    }

    async fn run(self, mut maps: watch::Receiver<Arc<PlacementMap>>) {
        let mut states = self.source.published_state().moves.subscribe();
        let mut backoff = RETRY_BACKOFF.0;
        loop {
            let map = maps.borrow_and_update().clone();
            let moves = states.borrow_and_update().clone();
            let Some(task) = next_task(&map, self.source.id(), &moves) else {
                tokio::select! {
                    changed = maps.changed() => if changed.is_err() { return },
                    changed = states.changed() => if changed.is_err() { return },
                }
                continue;
            };
            // Boxed, so that partitions without moves do not reserve memory for it.
            let result = tokio::select! {
                result = Box::pin(self.run_task(&map, &moves, task.clone())) => result,
                // Canceling is safe at any point: the next task continues from the stored state.
                () = wait_until_obsolete(&mut maps, self.source.id(), &moves, &task) => continue,
            };
            match result {
                Ok(()) => backoff = RETRY_BACKOFF.0,
                Err(error) => {
                    let partition = self.source.id().0;
                    tracing::debug!(partition, %error, "a slot move failed and will be retried");
                    clock::sleep(backoff).await;
                    backoff = RETRY_BACKOFF.1.min(backoff * 2);
                }
            }
        }
    }

    /// Runs one task. A move is driven up to its commit.
    pub async fn run_task(&self, map: &PlacementMap, moves: &SlotMoves, task: MoveTask) -> StepResult<()> {
        let Some((placement, _)) = map.partition(self.source.id()) else { return Ok(()) };
        match task {
            MoveTask::Run => self.run_move(placement, map.epoch).await,
            MoveTask::End { id, is_committed } => self.step(MoveStep::End { id, is_committed }).await,
            MoveTask::EndImport { id, is_committed } => {
                self.step(MoveStep::EndImport { id, is_committed }).await
            }
            MoveTask::Drop { id, area } => self.drop_rows(moves, id, area).await,
        }
    }

    async fn step(&self, step: MoveStep) -> StepResult<()> {
        self.source.step(step).await.map(drop)
    }

    /// Deletes the rows of an area in batches. The state machine rejects new rows in the meantime.
    async fn drop_rows(&self, moves: &SlotMoves, id: u64, area: KeySet) -> StepResult<()> {
        let area = Arc::new(area);
        let rows_max = self.limits.rows;
        let mut after = None;
        loop {
            let view = self.source.state();
            let area = area.clone();
            let keys = rows::run_on_cpu(move || rows::next_keys(&view, &area, after, rows_max)).await?;
            let is_last = keys.len() < rows_max;
            after = keys.last().cloned();
            self.step(MoveStep::Drop { id, keys, is_last }).await?;
            if is_last {
                tracing::info!(
                    partition = self.source.id().0,
                    id,
                    layout = moves.layout,
                    "deleted the rows that a slot move left over"
                );
                return Ok(());
            }
        }
    }
}

/// Waits until a newer placement map makes the task obsolete, for example because a move was aborted.
async fn wait_until_obsolete(
    maps: &mut watch::Receiver<Arc<PlacementMap>>,
    id: PartitionId,
    moves: &SlotMoves,
    task: &MoveTask,
) {
    while *task != MoveTask::Run || next_task(&maps.borrow_and_update(), id, moves).as_ref() == Some(task) {
        if maps.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
