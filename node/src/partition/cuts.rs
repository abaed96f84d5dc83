//! The states of partitions that this node keeps for backups.
//!
//! A cut has two phases. First, the leader of each partition *pins* a linearizable view. When all have done
//! so, each one *confirms* that its partition is still at the same log index. Then all views were current at
//! one instant between the phases, so the cut is a state that the cluster really had (a double collect: Afek
//! et al., "Atomic snapshots of shared memory", 1993). To let this succeed under load, a leader can pause its
//! proposals between the phases.
//!
//! A partition without recent writes is pinned without a lease, so that it can hibernate. The logs of its
//! voters then confirm it.
//!
//! A cut ends [`IDLE_MAX`] after its last renewal, because its views keep the files of merged segments.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, task};
use flotilla_model::Violation;
use flotilla_model::backup::BaseState;
use flotilla_model::history::BRIEF_CUT_BIT;
use flotilla_model::ids::{Epoch, LogIndex, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::columns_to_wire;
use flotilla_proto::{shard, v1};
use flotilla_raft::{History, HistoryPosition};
use flotilla_storage::Fault;
use flotilla_storage::backup::{Export, OwnedRows};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, oneshot};

use super::read_view::ReadView;
use super::{ReadTerms, Replica};

const IDLE_MAX: Duration = Duration::from_secs(60);
const CUTS_MAX: usize = 16;
/// The limit for the cuts of moments and branches.
const BRIEF_CUTS_MAX: usize = 1_024;
/// Replaces [`IDLE_MAX`] if a new cut finds no room. Callers renew their cuts every 2 s, so the others were
/// abandoned.
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(10);
/// Number of reads for backups that run at once. Searches need the other cores.
const READS_MAX: usize = 1;
/// Time after a pin until which a description waits for a content digest that requires a read of all records.
const DIGEST_WAIT_MAX: Duration = Duration::from_millis(500);

/// Selects a description of a partition: all its data, or the changes since another cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportKind {
    /// All data.
    Complete,
    /// The changes since this cut, or since the partition was empty.
    Since(Option<u64>),
}

struct PinnedPartition {
    rows: OwnedRows,
    owned: KeySet,
    history: History,
    pinned_at: clock::Instant,
    /// Dropping the sender ends the pause of the proposals.
    pause: Mutex<Option<oneshot::Sender<()>>>,
    complete: OnceCell<Arc<Export>>,
    /// With the cut that the changes refer to.
    changes: OnceCell<(Option<u64>, Arc<Export>)>,
    /// The description of the same state in an earlier cut. A marker does not request one for an unchanged
    /// partition.
    inherited: Option<Arc<Export>>,
}

struct PinnedCut {
    renewed_at: clock::Instant,
    partitions: BTreeMap<PartitionId, Arc<PinnedPartition>>,
}

/// The cuts of this node, by id.
pub struct Cuts {
    cuts: Mutex<BTreeMap<u64, PinnedCut>>,
    /// Separate permits for complete exports and for changes, so that a long backup does not delay the
    /// markers.
    read_permits: [Arc<Semaphore>; 2],
}

impl Default for Cuts {
    fn default() -> Cuts {
        Cuts { cuts: Mutex::default(), read_permits: [(); 2].map(|()| Arc::new(Semaphore::new(READS_MAX))) }
    }
}

impl Cuts {
    /// Keeps the present state of a partition that this node leads, and describes it.
    /// Pauses new writes until [`Cuts::confirm`], but at most for `pause`.
    pub async fn pin(
        self: &Arc<Cuts>,
        cut: u64,
        replica: &Replica,
        read_terms: ReadTerms<'_>,
        pause: Duration,
    ) -> Result<shard::PinResponse, ApiError> {
        // Before the pause, because this can propose the steps of a replacement.
        let mut read = replica.read_view(read_terms).await?;
        let (end_pause, pause_ended) = oneshot::channel();
        let until = (clock::now() + pause).to_tokio();
        if !pause.is_zero()
            && let Ok(paused) = tokio::time::timeout_at(until, replica.group.pause_proposals()).await
        {
            drop(task::spawn(async move {
                let _ = tokio::time::timeout_at(until, pause_ended).await;
                drop(paused);
            }));
            read = replica.read_view(read_terms).await?;
        }
        self.keep(cut, replica, read, read_terms.ownership.area.clone(), Some(end_pause))
    }

    /// Like [`Cuts::pin`], for an idle partition of this leader with the placement of `epoch`. Returns `None`
    /// for all others.
    pub fn pin_idle(
        self: &Arc<Cuts>,
        cut: u64,
        replica: &Replica,
        epoch: Epoch,
    ) -> Result<Option<shard::PinResponse>, ApiError> {
        let Some(log_index) = replica.group.idle_index() else { return Ok(None) };
        let view = replica.store.view();
        let ownership = replica.ownership();
        if view.at != log_index
            || ownership.epoch != epoch
            || view.presence().generation != ownership.replaces.generation
        {
            return Ok(None);
        }
        let Ok(ownership_filter) = replica.ownership.ownership_filter(&view, &ownership) else {
            return Ok(None);
        };
        self.keep(cut, replica, ReadView { view, ownership_filter }, ownership.area.clone(), None).map(Some)
    }

    fn keep(
        self: &Arc<Cuts>,
        cut: u64,
        replica: &Replica,
        read: ReadView,
        owned: KeySet,
        end_pause: Option<oneshot::Sender<()>>,
    ) -> Result<shard::PinResponse, ApiError> {
        let log_index = read.view.at;
        let history = replica.group.history();
        let position = history.position_at(log_index);
        let fingerprint = replica.fingerprint(&read.view);
        let hidden = read.ownership_filter.map(|mask| mask.hidden().clone()).unwrap_or_default();
        let hidden_keys = encode_keys(&hidden);
        let rows = OwnedRows { view: read.view, hidden };
        let pinned = PinnedPartition {
            inherited: (cut & BRIEF_CUT_BIT == 0)
                .then(|| self.unchanged_description(replica.id(), &rows))
                .flatten(),
            rows,
            owned,
            history,
            pinned_at: clock::now(),
            pause: Mutex::new(end_pause),
            complete: OnceCell::new(),
            changes: OnceCell::new(),
        };
        let mut cuts = self.cuts.lock();
        let is_brief = cut & BRIEF_CUT_BIT != 0;
        let cuts_max = if is_brief { BRIEF_CUTS_MAX } else { CUTS_MAX };
        let is_full = |cuts: &BTreeMap<u64, PinnedCut>| {
            cuts.keys().filter(|id| (*id & BRIEF_CUT_BIT != 0) == is_brief).count() >= cuts_max
        };
        if is_full(&cuts) {
            cuts.retain(|id, other| *id == cut || other.renewed_at.elapsed() < CROWDED_IDLE_MAX);
        }
        if is_full(&cuts) && !cuts.contains_key(&cut) {
            let what = format!("the node keeps {cuts_max} cuts for other backups");
            return Err(ApiError::Exhausted { what, retry_after: CROWDED_IDLE_MAX });
        }
        let entry = cuts.entry(cut).or_insert_with(|| {
            drop(task::spawn(expire(Arc::downgrade(self), cut)));
            PinnedCut { renewed_at: clock::now(), partitions: BTreeMap::new() }
        });
        entry.partitions.insert(replica.id(), Arc::new(pinned));
        Ok(shard::PinResponse {
            log_index,
            time_ms: clock::unix_millis(),
            // If the specification is newer than the caller's map, the second phase fails.
            columns: columns_to_wire(&replica.spec().vector_slots),
            history: Some(v1::HistoryPosition { id: position.id, log_index: position.index }),
            fingerprint,
            hidden_keys,
            last_write_ms: replica.timeline().last_write_ms,
        })
    }

    /// Returns the description of `rows` if another cut has described the same state.
    fn unchanged_description(&self, partition: PartitionId, rows: &OwnedRows) -> Option<Arc<Export>> {
        let cuts = self.cuts.lock();
        let earlier = cuts.values().filter_map(|cut| cut.partitions.get(&partition));
        let mut unchanged =
            earlier.filter(|other| other.rows.view.at == rows.view.at && other.rows.hidden == rows.hidden);
        let described = unchanged.find_map(|other| other.described())?;
        // Reads nothing. The result refers to the new view, so the files of the earlier one can be deleted.
        Export::changes(rows.clone(), Some(&described)).ok().map(Arc::new)
    }

    /// Returns whether the pinned state with this log index is still the present one. Ends the pause.
    pub async fn confirm(
        &self,
        cut: u64,
        replica: &Replica,
        read_terms: ReadTerms<'_>,
        log_index: LogIndex,
    ) -> Result<bool, ApiError> {
        let Ok(pinned) = self.pinned(cut, replica.id()) else { return Ok(false) };
        let _pause = pinned.pause.lock().take();
        Ok(pinned.rows.view.at == log_index && replica.is_still_at(log_index, read_terms).await?)
    }

    /// Whether any cut contains the partition.
    pub fn has_pinned(&self, partition: PartitionId) -> bool {
        self.cuts.lock().values().any(|cut| cut.partitions.contains_key(&partition))
    }

    /// Keeps a cut for another [`IDLE_MAX`].
    pub fn renew(&self, cut: u64) -> Result<(), ApiError> {
        self.cuts.lock().get_mut(&cut).ok_or_else(missing_cut)?.renewed_at = clock::now();
        Ok(())
    }

    /// Drops a cut, if it exists.
    pub fn release(&self, cut: u64) {
        let _released = self.cuts.lock().remove(&cut);
    }

    fn pinned(&self, cut: u64, partition: PartitionId) -> Result<Arc<PinnedPartition>, ApiError> {
        self.cuts
            .lock()
            .get(&cut)
            .and_then(|cut| cut.partitions.get(&partition))
            .cloned()
            .ok_or_else(missing_cut)
    }

    /// Returns the description of a partition. Uses `base_state` if this node has not described the base.
    pub async fn export(
        self: &Arc<Cuts>,
        cut: u64,
        partition: PartitionId,
        kind: ExportKind,
        base_state: Option<BaseState>,
    ) -> Result<Arc<Export>, ApiError> {
        let pinned = self.pinned(cut, partition)?;
        let rows = pinned.rows.clone();
        let ExportKind::Since(base_cut) = kind else {
            let described = pinned
                .complete
                .get_or_try_init(|| self.compute(kind, move || Export::complete(rows.clone()).map(Arc::new)));
            return described.await.cloned();
        };
        let described = pinned.changes.get_or_try_init(|| async {
            let compared = async {
                let base = match base_cut {
                    Some(cut) => Some(self.pinned(cut, partition)?.described().ok_or_else(missing_cut)?),
                    None => None,
                };
                self.compute(kind, move || Export::changes(rows.clone(), base.as_deref())).await
            };
            let export = match (compared.await, base_state) {
                (Err(ApiError::Aborted(_) | ApiError::DataLoss(_)), Some(state)) => {
                    self.export_without_view(&pinned, kind, state).await?
                }
                (result, _) => result?,
            };
            Ok::<_, ApiError>((base_cut, Arc::new(export)))
        });
        let (described_base, export) = described.await?;
        if *described_base == base_cut { Ok(export.clone()) } else { Err(missing_cut()) }
    }

    async fn export_without_view(
        self: &Arc<Cuts>,
        pinned: &Arc<PinnedPartition>,
        kind: ExportKind,
        base: BaseState,
    ) -> Result<Export, ApiError> {
        let partition = pinned.clone();
        let log_index = base.log_index;
        let earlier = HistoryPosition { id: base.history_id, index: log_index };
        let described = self.compute(kind, move || {
            if !partition.history.continues(earlier) {
                return Ok(None);
            }
            Export::changes_without_view(partition.rows.clone(), &partition.owned, &base)
        });
        let Some((export, digest)) = described.await? else {
            let reason = format!(
                "the log does not continue entry {log_index}: the partition has another history than the base"
            );
            return Err(Violation::new("base_state", reason).into());
        };
        let cuts = self.clone();
        let digest = Arc::new(digest);
        let computed = task::spawn(async move {
            let work = digest.clone();
            let result = tokio::select! {
                biased;
                () = digest.abandoned() => Ok(()),
                result = cuts.compute(ExportKind::Complete, move || work.compute()) => result,
            };
            if let Err(error) = result {
                tracing::warn!(%error, "the next markers of a partition have no content digest");
            }
        });
        let _ = tokio::time::timeout_at((pinned.pinned_at + DIGEST_WAIT_MAX).to_tokio(), computed).await;
        Ok(export)
    }

    /// Runs a read for a backup on a thread with low priority.
    ///
    /// # Errors
    /// [`ApiError::DataLoss`] if a file of the cut is damaged or missing.
    pub async fn compute<T: Send + 'static>(
        &self,
        kind: ExportKind,
        work: impl Fn() -> Result<T, Fault> + Send + Sync + 'static,
    ) -> Result<T, ApiError> {
        let permit =
            self.read_permits[usize::from(kind == ExportKind::Complete)].clone().acquire_owned().await;
        let done = task::spawn_cpu(move || {
            let _permit = permit;
            let work = || flotilla_env::objects::reading(&work);
            // Markers are small and must be on time.
            if kind == ExportKind::Complete { task::run_with_low_priority(work) } else { work() }
        });
        done.await.unwrap_or(Err(Fault::Cancelled)).map_err(|fault| match fault {
            Fault::Cancelled => ApiError::Aborted("the read of the cut was cancelled".to_owned()),
            // The caller would repeat the read for minutes, without a message.
            Fault::Unavailable(reason) | Fault::ObjectStore(reason) => ApiError::Aborted(reason),
            // A file is also missing if a Raft snapshot or a move has replaced the folder. A check of the
            // files shows the cause.
            fault => ApiError::DataLoss(fault.to_string()),
        })
    }
}

impl Replica {
    /// Returns whether the partition is still at this log index.
    async fn is_still_at(&self, log_index: LogIndex, read_terms: ReadTerms<'_>) -> Result<bool, ApiError> {
        #[cfg(feature = "planted")]
        if flotilla_env::planted::has(flotilla_env::planted::Bug::CutUnconfirmed) {
            return Ok(true);
        }
        Ok(self.view_for(read_terms).await?.at == log_index)
    }
}

impl PinnedPartition {
    fn described(&self) -> Option<Arc<Export>> {
        self.complete
            .get()
            .or(self.changes.get().map(|(_, export)| export))
            .or(self.inherited.as_ref())
            .cloned()
    }
}

/// Encodes hidden keys for a router, which only returns them.
pub fn encode_keys(keys: &KeySet) -> Vec<u8> {
    if keys.is_empty() { Vec::new() } else { postcard::to_vec(keys).unwrap_or_default() }
}

fn missing_cut() -> ApiError {
    ApiError::Aborted("the node does not have the cut any more: take a new one".to_owned())
}

async fn expire(cuts: std::sync::Weak<Cuts>, cut: u64) {
    let mut remaining = IDLE_MAX;
    loop {
        clock::sleep(remaining).await;
        let Some(cuts) = cuts.upgrade() else { return };
        let idle = cuts.cuts.lock().get(&cut).map_or(IDLE_MAX, |cut| cut.renewed_at.elapsed());
        remaining = IDLE_MAX.saturating_sub(idle);
        if remaining.is_zero() {
            return cuts.release(cut);
        }
    }
}
