//! The keys that a partition owns at an epoch, and the rows that it returns to reads at that epoch.
//!
//! A request uses one epoch of its collection, so all partitions that answer it agree on the owner of each
//! slot. While slots move, a partition may contain rows that it does not own at that epoch; it hides them. It
//! may also lack rows that it owns at that epoch, because it has given them away since or has not received
//! them yet. It then rejects the request as stale, and the router repeats it with the newer map. The state
//! that a read uses contains this information ([`Presence`](flotilla_storage::Presence)), so the decision
//! does not depend on clocks or timing.
//!
//! Generations work in the same way. A partition rejects requests with an earlier generation than its own. It
//! catches up before it answers requests with a later one ([`generation`](super::generation)).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::LogIndex;
use flotilla_model::ids::{Epoch, PartitionId};
use flotilla_model::key_set::KeySet;
use flotilla_model::placement::ring_slots;
use flotilla_model::placement::{CollectionPlacement, Replacements};
use flotilla_model::record::Key;
use flotilla_model::schema::CollectionSpec;
use flotilla_model::tenant::Tenancy;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::schema_to_wire;
use flotilla_query::KeyMask;
use flotilla_storage::PastState;
use flotilla_storage::View;
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

/// Ownership of a partition at an epoch.
#[derive(Clone, Default)]
pub struct Ownership {
    /// Epoch of the collection's placement.
    pub epoch: Epoch,
    /// The keys that the partition owns.
    pub area: KeySet,
    /// The collection's committed replacements up to this epoch.
    pub replaces: Arc<Replacements>,
    /// The tenant that owns the collection, if any.
    pub tenancy: Option<Arc<Tenancy>>,
    /// The partition's share of the tenant's record limit for the collection.
    pub records_max: Option<u64>,
    /// Number of vectors that were dropped up to this epoch; `None` without derived vectors.
    pub dropped_vectors: Option<usize>,
    /// How long the collection keeps its past.
    pub history: Duration,
    /// Whether the collection has no other partition.
    pub is_only_partition: bool,
    /// Only in the first partition: see [`encode_schema`].
    pub schema: Option<(u64, Bytes)>,
    /// The name of a write's caller, for the history.
    pub caller: String,
    /// The time of the moment before a write, in milliseconds since 1970, or 0.
    pub after_ms: u64,
    /// The relation of a write to the steps of an undo.
    pub role: WriteRole,
    /// The earlier state that a read requests.
    pub past: Option<Arc<PastRead>>,
}

/// The relation of a write to the steps of an undo.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum WriteRole {
    /// Its operation decides whether it is a step.
    #[default]
    Plain,
    /// It belongs to the step with this id.
    Step(u64),
    /// A sync or the server sends it, so it is not a step.
    Automatic,
}

/// Selects an earlier state for a read.
pub struct PastRead {
    /// The state to read.
    pub state: PastState,
    /// The read may omit the records that are equal in this state.
    pub base: PastState,
    /// The replica of `base` if it is another one, and the log index up to which both logs are equal.
    pub other: Option<(Arc<super::Replica>, LogIndex)>,
}

/// Returns the hash and the encoding of a schema for the history. Omits the name, which can change.
pub(super) fn encode_schema(spec: &CollectionSpec, slots: &[u16]) -> (u64, Bytes) {
    let has_ring_slots = spec.strategy.is_hashed() && **ring_slots(spec.partitions) == *slots;
    let mut schema = schema_to_wire(spec, if has_ring_slots { &[] } else { slots });
    schema.spec.iter_mut().for_each(|spec| spec.name.clear());
    let bytes = schema.encode_to_vec();
    (xxh3_64(&bytes).max(1), bytes.into())
}

fn dropped_vectors(spec: &CollectionSpec) -> usize {
    spec.vector_slots.iter().filter(|slot| slot.is_dropped).count()
}

impl Ownership {
    /// Returns the partition's ownership according to `placement`.
    pub fn of(placement: &CollectionPlacement, partition: PartitionId) -> Ownership {
        let replaces = Arc::new(placement.replacements.clone());
        Ownership {
            epoch: placement.epoch,
            area: placement.owned_keys(partition),
            replaces,
            tenancy: placement.tenancy.clone().map(Arc::new),
            records_max: placement.records_max(partition),
            dropped_vectors: (!placement.spec.embeddings.is_empty())
                .then(|| dropped_vectors(&placement.spec)),
            history: placement.spec.history(),
            is_only_partition: placement.partitions.len() == 1,
            schema: placement
                .partitions
                .first()
                .filter(|first| first.id == partition)
                .map(|_| encode_schema(&placement.spec, &placement.slots)),
            caller: String::new(),
            after_ms: 0,
            role: WriteRole::Plain,
            past: None,
        }
    }

    /// Returns the error for a request that used an outdated placement.
    pub fn stale(&self) -> ApiError {
        ApiError::StaleEpoch { seen: self.epoch.0, current: self.epoch.0 + 1, placement: None }
    }

    /// Returns an error if `spec` is so much newer that a name may refer to the vector of another model.
    pub fn check_vector_names(&self, spec: &CollectionSpec) -> Result<(), ApiError> {
        let is_current = self.dropped_vectors.is_none_or(|known| dropped_vectors(spec) <= known);
        if is_current { Ok(()) } else { Err(self.stale()) }
    }

    /// Returns an error if the partition does not own one of the keys.
    pub fn check<'a>(&self, mut keys: impl Iterator<Item = &'a [u8]>) -> Result<(), ApiError> {
        if keys.all(|key| self.area.contains(key)) { Ok(()) } else { Err(self.stale()) }
    }

    /// Returns the keys in `keys` that a read must not return.
    pub(super) fn hidden_keys(&self, view: &View, keys: &[Key]) -> Result<BTreeSet<Key>, ApiError> {
        let presence = view.presence();
        if presence.incomplete.is_empty() && presence.not_owned.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut hidden = BTreeSet::new();
        for key in keys {
            let bytes = key.to_bytes();
            match (self.area.contains(&bytes), presence.incomplete.contains(&bytes)) {
                (true, true) => return Err(self.stale()),
                (true, false) => {}
                (false, _) => {
                    hidden.insert(key.clone());
                }
            }
        }
        Ok(hidden)
    }
}

/// The ownership state of a replica, and the filter that it used last.
#[derive(Default)]
pub(super) struct OwnershipState {
    history: ArcSwap<OwnershipHistory>,
    last_filter: ArcSwap<KeyMask>,
}

/// The current ownership, and the keys owned before.
#[derive(Clone, Default)]
struct OwnershipHistory {
    ownership: Arc<Ownership>,
    /// Time at which this process received the current area. At startup the previous area is unknown, so the
    /// first placement counts as a change.
    changed_at: Option<Instant>,
    /// Keys owned earlier. A lagging replica may not have applied yet that it gave them away.
    previous_area: KeySet,
}

impl OwnershipState {
    /// Applies a newer placement. Ignores older ones.
    pub fn apply(&self, ownership: Ownership) {
        let former = self.history.load_full();
        if former.ownership.epoch >= ownership.epoch {
            return;
        }
        let mut history = (*former).clone();
        let is_first = former.ownership.epoch == Epoch(0);
        if is_first || former.ownership.area != ownership.area {
            history.changed_at = Some(clock::now());
        }
        if !is_first && former.ownership.area != ownership.area {
            history.previous_area =
                former.previous_area.union(&former.ownership.area).difference(&ownership.area);
        }
        history.ownership = Arc::new(ownership);
        self.history.store(Arc::new(history));
    }

    /// Copies the state of another replica of the partition.
    pub fn copy_from(&self, former: &OwnershipState) {
        self.history.store(former.history.load_full());
    }

    /// Returns the ownership according to the newest placement.
    pub fn current(&self) -> Arc<Ownership> {
        self.history.load().ownership.clone()
    }

    /// Returns the time of the last change of the owned keys, as seen by this process. A replica that has
    /// applied all writes acknowledged before then contains all keys that it received, and has recorded those
    /// that it gave away.
    pub fn changed_at(&self) -> Option<Instant> {
        self.history.load().changed_at
    }

    /// Returns the filter for rows that an owner of `ownership` must not see; `None` if the view has no such
    /// rows.
    pub fn ownership_filter(
        &self,
        view: &View,
        ownership: &Ownership,
    ) -> Result<Option<Arc<KeyMask>>, ApiError> {
        let presence = view.presence();
        let mut hidden = presence.keys_to_hide(&ownership.area).map_err(|_| ownership.stale())?;
        let previous_area = &self.history.load().previous_area;
        if !previous_area.is_subset(&presence.incomplete) {
            hidden =
                hidden.union(&previous_area.difference(&presence.incomplete).difference(&ownership.area));
        }
        if hidden.is_empty() {
            return Ok(None);
        }
        let last = self.last_filter.load_full();
        if *last.hidden() == hidden {
            return Ok(Some(last));
        }
        let filter = Arc::new(KeyMask::new(hidden));
        self.last_filter.store(filter.clone());
        Ok(Some(filter))
    }
}
