//! Decides whether a replica can close, and describes it for the time without it.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_log::Lanes;
use flotilla_model::history::is_hidden;
use flotilla_model::ids::{LogIndex, NodeId, PartitionId};
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::schema::CollectionSpec;
use flotilla_proto::convert::spec_to_wire;
use flotilla_raft::closing::{IdlePosition, read_note};
use flotilla_storage::View;
use parking_lot::Mutex;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Replica, ReplicaContext};
use crate::worker::write_pause::WritePause;

/// Time after which a replica opens again, if its derived vectors wait for a model that fails.
const FILL_RETRY_MS: u64 = 600_000;

/// When the replicas of a node close.
#[derive(Clone, Copy, Debug, SmartDefault)]
pub struct OpenLimits {
    /// A node with more replicas closes the idle ones, and the least recently used beyond this number.
    #[default(512)]
    pub replicas: usize,
    /// Time without requests after which a small replica is idle.
    #[default(Duration::from_secs(60))]
    pub idle_after: Duration,
}

/// The progress of an open replica towards its closing.
#[derive(SmartDefault)]
pub(super) struct ClosingState {
    #[default(WritePause::new())]
    pause: WritePause,
    /// Whether the leader has decided to close the group.
    pub is_requested: AtomicBool,
    /// On the leader: the log index at which all other members have closed, except for these silent ones.
    pub agreement: Mutex<Option<(LogIndex, Vec<NodeId>)>>,
    /// If the replica was closed before: its log index then, and the time for which it stayed closed.
    pub previous: Mutex<Option<(LogIndex, Duration)>>,
}

/// The description of a closed replica. A note that a version cannot decode only causes an opening.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClosingNote {
    pub position: IdlePosition,
    /// See [`Replica::digest_hash`].
    pub digest_hash: u64,
    /// See [`placement_hash`].
    pub placement_hash: u64,
    /// See [`Replica::fingerprint`].
    pub fingerprint: u64,
    pub records: u64,
    pub disk_bytes: u64,
    pub stored_bytes: u64,
    /// When the replica has work without a request, in milliseconds since 1970.
    pub due_ms: Option<u64>,
    /// The time of the oldest history that needs space, in the same unit.
    pub history_ms: Option<u64>,
    /// The members that may lack entries. Only the note of the leader lists them.
    pub lagging: Vec<NodeId>,
    /// See [`Replica::history_usage`].
    pub history_bytes: u64,
}

impl ClosingNote {
    pub fn read(lanes: &Lanes, id: PartitionId) -> Option<ClosingNote> {
        // A note in another layout counts as missing. The replica then opens, and writes a new one.
        postcard::from_bytes_exact(&read_note(&lanes.group(id.0).ok()?)?).ok()
    }
}

fn member_nodes(collection: &CollectionPlacement, id: PartitionId) -> BTreeSet<NodeId> {
    collection.partition(id).into_iter().flat_map(|partition| partition.replica_nodes()).collect()
}

fn encode_spec(spec: &CollectionSpec) -> Vec<u8> {
    let mut bytes = spec_to_wire(spec).encode_to_vec();
    // A vector that was dropped and added again has the same description.
    bytes.extend(postcard::to_vec(&spec.vector_slots).unwrap_or_default());
    bytes
}

/// Hashes the parts of a placement, and the settings, that cause work in a replica when they change.
pub(super) fn placement_hash(
    collection: &CollectionPlacement,
    id: PartitionId,
    context: &ReplicaContext,
) -> u64 {
    let mut bytes = encode_spec(&collection.spec);
    let has_object_store =
        context.work_permits.objects.as_ref().is_some_and(|tier| tier.options.url.is_some());
    bytes.extend(has_object_store.then_some(1));
    bytes.extend(member_nodes(collection, id).into_iter().flat_map(|node| node.0.to_le_bytes()));
    xxh3_64_with_seed(&bytes, collection.replacements.generation)
}

/// Returns false during moves and replacements, which also need replicas without requests.
pub(super) fn can_stay_closed(collection: &CollectionPlacement, id: PartitionId) -> bool {
    collection.slot_move.is_none()
        && collection.replacements.open.is_empty()
        && collection.partition(id).is_some_and(|partition| partition.change.is_none())
}

/// Whether a leader must still end the fill of a new derived vector.
pub(super) fn is_filling(collection: &CollectionPlacement) -> bool {
    collection.spec.embeddings.values().any(|embedding| embedding.is_filling)
}

impl Replica {
    /// Returns the time since a call has noticed a request or a write.
    pub(super) fn idle_time(&self) -> Duration {
        self.closing.pause.elapsed(self.requests() + self.store.last_change())
    }

    /// Hashes the rolling digest. A leader stays open while that of another member differs.
    pub(super) fn digest_hash(&self) -> u64 {
        xxh3_64(self.store.digest().to_string().as_bytes())
    }

    /// Hashes the commands, the segments and the schema of a view, so that a later backup can skip a closed
    /// replica with the same state. With the segments, a backup after an erasure contains no erased record.
    pub(super) fn fingerprint(&self, view: &View) -> u64 {
        let position = self.group.history().position_at(view.at);
        // Without a command, the index is that of the last election.
        let index = if position.id == 0 { 0 } else { position.index };
        let segments = view.segment_rows().into_iter().flat_map(|(number, rows)| [number, rows.into()]);
        let numbers = [self.group.node().0, position.id, index].into_iter().chain(segments);
        let mut bytes = encode_spec(&self.spec());
        bytes.extend(numbers.flat_map(u64::to_le_bytes));
        bytes.extend(view.digest().to_string().as_bytes());
        xxh3_64(&bytes).max(1)
    }

    /// Elects a leader for a replica that was closed, once for all callers.
    pub(super) async fn find_leader(&self) {
        self.leader_search.get_or_init(|| self.group.find_leader()).await;
    }

    /// Starts the remaining work. Returns the note when the replica can close.
    pub(super) async fn prepare_closing(&self, collection: &CollectionPlacement) -> Option<ClosingNote> {
        let position = self.group.idle_position()?;
        let members = member_nodes(collection, self.id);
        let is_settled = can_stay_closed(collection, self.id)
            && members.contains(&self.group.node())
            && members == self.group.replica_nodes().into_iter().collect()
            && *self.spec() == collection.spec
            && self.published_state.moves().is_settled()
            && self.published_state.replaces.borrow().staged.is_empty()
            && self.store.view().presence().generation == collection.replacements.generation;
        if !is_settled || !self.worker.prepare_closing() {
            return None;
        }
        let status = self.status();
        // A hidden collection builds no indexes.
        let is_hidden = is_hidden(&collection.spec.name);
        if !is_hidden && (status.waiting_vectors > 0 || status.stale_records > 0)
            || self.store.has_undeclared_drop()
        {
            return None;
        }
        // The search also raises the bound of the next expiry above the times of deleted records.
        let soon_ms = clock::unix_millis() + self.shared.home.options.heartbeat_ms;
        if !self.store.expired_keys(soon_ms, 1, 1).ok()?.is_empty() {
            return None;
        }
        let offloading_pause = self.worker.offloading_pause(*self.closing.previous.lock());
        let offloading_ms = offloading_pause.map(|pause| soon_ms + pause.as_millis() as u64);
        if self.history_due_ms().is_some_and(|due_ms| due_ms <= soon_ms) {
            return None;
        }
        let mut due_ms =
            [self.store.next_expiry(), offloading_ms, self.history_due_ms()].into_iter().flatten().min();
        let mut lagging = Vec::new();
        if position.leader == self.group.node() {
            if members.len() > 1 {
                let agreement = self.closing.agreement.lock().clone();
                lagging = agreement.filter(|(log_index, _)| *log_index == position.log_index)?.1;
            }
            let fills = self.embedding_status().await.ok()?;
            if is_hidden {
                // No fill runs.
            } else if fills.values().any(|fill| !fill.error.is_empty()) {
                due_ms = Some(due_ms.unwrap_or(u64::MAX).min(soon_ms + FILL_RETRY_MS));
            } else if is_filling(collection) || fills.values().any(|fill| fill.pending > 0) {
                return None;
            }
        }
        let history = self.history_usage();
        Some(ClosingNote {
            position,
            digest_hash: self.digest_hash(),
            placement_hash: placement_hash(collection, self.id, &self.shared),
            fingerprint: self.fingerprint(&self.store.view()),
            records: status.records,
            disk_bytes: status.disk_bytes,
            stored_bytes: status.stored_bytes,
            due_ms,
            history_ms: history.map(|(time_ms, _)| time_ms),
            history_bytes: history.map_or(0, |(_, bytes)| bytes),
            lagging,
        })
    }

    /// Stops the replica. Returns the note if it is still true.
    pub(super) async fn close(&self, note: ClosingNote) -> std::io::Result<Option<ClosingNote>> {
        self.stop().await;
        if let Some(reason) = self.quarantine_reason() {
            return Err(std::io::Error::other(reason));
        }
        let encoded = postcard::to_vec(&note).map_err(std::io::Error::other)?;
        Ok(self.group.leave_note(note.position, &encoded).await?.then_some(note))
    }
}
