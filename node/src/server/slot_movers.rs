//! Runs a [`SlotMover`] for each partition that this node leads, while its slots may move.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_meta::catalogue::Change;
use flotilla_model::ids::PartitionId;
use flotilla_model::placement::CollectionPlacement;
use flotilla_proto::api_error::ApiError;
use parking_lot::Mutex;

use crate::partition::Replica;
use crate::partition::move_endpoints::MoveTargetClient;
use crate::service::NodeHandles;
use crate::worker::slot_moves::{MoveContext, MoveLimits, MoveProgress, RunningSlotMover, SlotMover};

/// Minimum time between two progress reports of a move.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(5);

impl MoveContext for NodeHandles {
    type Target = MoveTargetClient;

    fn target(&self, collection: &CollectionPlacement, id: PartitionId) -> MoveTargetClient {
        MoveTargetClient::new(self.registry.clone(), self.peers.clone(), collection, id)
    }

    async fn commit(&self, _: &CollectionPlacement, id: u64) -> Result<(), ApiError> {
        let change = Change::EndMove { id, failure: None };
        self.meta.submit(change, SUBMIT_TIMEOUT).await.map(drop)
    }

    async fn wait_for_rate_limit(&self, bytes: usize) {
        self.registry.throttle().take(bytes).await;
    }
}

/// A running slot mover and its replica.
struct RunningMover {
    replica: Arc<Replica>,
    mover: RunningSlotMover,
    last_reported: MoveProgress,
    last_report_at: Option<clock::Instant>,
}

/// The running slot movers of this node.
pub(super) struct SlotMovers {
    context: Arc<NodeHandles>,
    limits: MoveLimits,
    running: Mutex<HashMap<PartitionId, RunningMover>>,
}

impl SlotMovers {
    /// Creates the set without slot movers.
    pub fn new(node: NodeHandles, limits: MoveLimits) -> SlotMovers {
        SlotMovers { context: Arc::new(node), limits, running: Mutex::default() }
    }

    /// Runs the slot movers that these replicas need, and reports the progress of their moves. Returns
    /// whether there are any.
    pub async fn reconcile(&self, led: &[Arc<Replica>]) -> bool {
        let NodeHandles { registry, meta, .. } = &*self.context;
        let map = meta.map();
        // A waiting slot mover starts the next move without delay, but keeps its replica open.
        let may_wait = !registry.has_many() && meta.read_catalogue(|catalogue| catalogue.moves.has_open());
        let mut moving = led.to_vec();
        moving.retain(|replica| {
            may_wait
                || !replica.published_state().moves().is_settled()
                || map.partition(replica.id()).is_some_and(|(collection, _)| collection.slot_move.is_some())
        });
        for progress in self.start_and_stop(&moving) {
            let MoveProgress { id, share, phase, .. } = progress;
            let permille = (share * 1000.0) as u16;
            let report = Change::ReportMove { id, permille, note: phase.to_owned() };
            if let Err(error) = self.context.meta.submit(report, SUBMIT_TIMEOUT).await {
                tracing::debug!(%error, "could not report the progress of a move");
            }
        }
        !moving.is_empty()
    }

    /// Starts and stops slot movers; returns the progress to report.
    fn start_and_stop(&self, led: &[Arc<Replica>]) -> Vec<MoveProgress> {
        let mut running = self.running.lock();
        let led_by_id: HashMap<PartitionId, &Arc<Replica>> =
            led.iter().map(|replica| (replica.id(), replica)).collect();
        // A reopened replica is a new object and needs a new slot mover.
        running.retain(|id, entry| {
            led_by_id.get(id).is_some_and(|replica| Arc::ptr_eq(replica, &entry.replica))
        });
        let mut due = Vec::new();
        for replica in led {
            let entry = running.entry(replica.id()).or_insert_with(|| {
                let slot_mover = SlotMover::new(replica.clone(), self.context.clone(), self.limits);
                let mover = slot_mover.start(self.context.meta.watch());
                RunningMover {
                    replica: replica.clone(),
                    mover,
                    last_reported: MoveProgress::default(),
                    last_report_at: None,
                }
            });
            let progress = entry.mover.progress();
            let is_late = entry.last_report_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL);
            if progress.id != 0 && progress != entry.last_reported && is_late {
                entry.last_reported = progress.clone();
                entry.last_report_at = Some(clock::now());
                due.push(progress);
            }
        }
        due
    }
}
