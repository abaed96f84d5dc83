//! The placement of one collection, which a request uses for all its calls.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::ids::{CollectionId, NodeId, PartitionId};
use flotilla_model::placement::{CollectionPlacement, PlacementMap, SharedCollection};
use flotilla_model::record::{Key, Record};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::checked_records::CheckedRecords;
use flotilla_proto::convert::schema_from_wire;
use flotilla_proto::shard;
use tonic::Status;

use crate::nodes::node_channel::INPROC;

/// One collection at one epoch.
#[derive(Clone, Debug)]
pub struct PinnedPlacement {
    map: Arc<PlacementMap>,
    collection: SharedCollection,
    past: Option<Arc<PastPlacement>>,
}

/// The moment that a request reads.
#[derive(Debug)]
struct PastPlacement {
    partitions: Vec<shard::PartitionState>,
    spec: CollectionSpec,
}

/// Nodes read a moment with the present schema. A read that depends on a difference must fail.
fn changed_since(kind: &str, name: &str) -> Status {
    ApiError::FailedPrecondition(format!("{kind} `{name}` was added, changed or dropped after this moment: read without it, or branch the moment")).into()
}

impl Deref for PinnedPlacement {
    type Target = CollectionPlacement;
    fn deref(&self) -> &CollectionPlacement {
        &self.collection
    }
}

impl PinnedPlacement {
    /// Returns the placement of the collection with this name or alias, if the map contains it.
    pub fn new(map: Arc<PlacementMap>, name: &str) -> Option<PinnedPlacement> {
        map.resolve(name).cloned().map(|collection| PinnedPlacement { map, collection, past: None })
    }

    /// Like [`PinnedPlacement::new`], for an id.
    pub(crate) fn by_id(map: Arc<PlacementMap>, id: CollectionId) -> Option<PinnedPlacement> {
        map.collections.by_id(id).cloned().map(|collection| PinnedPlacement { map, collection, past: None })
    }

    /// Returns the placement for reads of a moment under `name`. It has the partitions and the slots of that
    /// time, but the present replicas and the present schema.
    pub(crate) fn at_moment(
        mut self,
        name: &str,
        moment: shard::Moment,
    ) -> Result<PinnedPlacement, Violation> {
        let mut schema = moment.schema.unwrap_or_default();
        schema.spec.get_or_insert_default().name = name.to_owned();
        let (former, slots) = schema_from_wire(&schema)?;
        let collection: &mut CollectionPlacement = &mut self.collection;
        collection.partitions.truncate(moment.partitions.len());
        collection.slots = slots.into();
        collection.slot_move = None;
        collection.spec.name.clone_from(&former.name);
        collection.spec.strategy = former.strategy.clone();
        collection.spec.partitions = former.partitions;
        Ok(PinnedPlacement {
            past: Some(Arc::new(PastPlacement { partitions: moment.partitions, spec: former })),
            ..self
        })
    }

    /// Returns the state of each partition, if the placement belongs to a moment.
    pub(crate) fn past(&self) -> Option<&[shard::PartitionState]> {
        Some(&self.past.as_ref()?.partitions)
    }

    /// Rejects the use of a vector that was another one at the moment.
    pub(crate) fn check_former_vector(&self, name: &str) -> Result<(), Status> {
        match &self.past {
            Some(past) if past.spec.vector_ordinal(name) != self.spec.vector_ordinal(name) => {
                Err(changed_since("vector", name))
            }
            _ => Ok(()),
        }
    }

    /// Like [`PinnedPlacement::check_former_vector`], for all vectors of the moment.
    pub(crate) fn check_former_vectors(&self) -> Result<(), Status> {
        self.past
            .iter()
            .flat_map(|past| past.spec.vectors.keys())
            .try_for_each(|name| self.check_former_vector(name))
    }

    /// Rejects the use of the selected fields if their values had another meaning at the moment.
    pub(crate) fn check_former_fields(
        &self,
        is_used: &dyn Fn(&str, &FieldType) -> bool,
    ) -> Result<(), Status> {
        let Some(past) = &self.past else { return Ok(()) };
        for (path, kind) in past.spec.fields.iter().chain(&self.spec.fields) {
            let [then, now] =
                [&past.spec, &self.spec].map(|spec| (spec.fields.get(path), spec.text_settings.get(path)));
            // The other types only add an index.
            if (kind.is_text() || *kind == FieldType::Datetime) && then != now && is_used(path, kind) {
                return Err(changed_since("field", path));
            }
        }
        Ok(())
    }

    /// Returns the map that the placement belongs to.
    pub(crate) fn map(&self) -> &Arc<PlacementMap> {
        &self.map
    }

    /// Returns the aliases of the collection.
    pub(crate) fn aliases(&self) -> Vec<String> {
        self.map.aliases.of(&self.spec.name).cloned().collect()
    }

    /// Returns the target of a call to `partition`. The caller adds the required freshness.
    pub fn target(&self, partition: PartitionId) -> shard::Target {
        // Faster than `to_string`.
        let mut id = CollectionId::encode_buffer();
        let collection_id = String::from(self.id.hyphenated().encode_lower(&mut id));
        let past = self.past.as_ref().map(|past| {
            let state = self.partitions.iter().zip(&past.partitions).find(|(own, _)| own.id == partition);
            Box::new(shard::PastState { state: state.map(|(_, state)| state.clone()), ..Default::default() })
        });
        shard::Target { collection_id, partition: partition.0, epoch: self.epoch.0, fresh: None, past }
    }

    /// Returns the partition that owns `key`.
    pub(crate) fn owner(&self, key: &Key) -> Result<PartitionId, Status> {
        let partition = self.partition_of(key).map(|partition| partition.id);
        partition
            .ok_or_else(|| Status::internal(format!("the placement map has no partition for key `{key}`")))
    }

    /// Returns a hash of the assignment of keys to partitions. Placements with the same assignment have the
    /// same hash, even if one of them has further partitions without keys.
    pub fn layout(&self) -> u64 {
        let ids =
            self.slots.iter().map(|owner| self.partitions.get(usize::from(*owner)).map_or(0, |p| p.id.0));
        // FNV-1a, applied to whole numbers.
        ids.fold(0xcbf2_9ce4_8422_2325, |hash, id| (hash ^ id).wrapping_mul(0x0100_0000_01b3))
    }

    /// Whether a node of the map runs in this process.
    pub fn is_in_process(&self) -> bool {
        self.map.nodes.iter().any(|node| node.address == INPROC)
    }

    /// Decodes and checks records of the collection.
    ///
    /// # Errors
    /// Names the first invalid record by its position in the request.
    pub fn check_records(
        &self,
        records: &[Bytes],
        decoded: Vec<Record>,
        visit: impl FnMut(&Record),
    ) -> Result<CheckedRecords, Violation> {
        CheckedRecords::new(self.collection.clone(), records, decoded, visit)
    }

    /// Returns the address of the node's data API, or `None` if it is not a member of the cluster.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.map.node(node).map(|node| node.address.as_str())
    }

    /// Returns the zone of a node.
    pub(crate) fn zone(&self, node: NodeId) -> Option<&String> {
        self.map.node(node).map(|node| &node.zone)
    }

    /// Whether this placement assigns each key to the same partition as the older `other`. It can have new
    /// partitions without slots.
    pub fn has_layout_of(&self, other: &PinnedPlacement) -> bool {
        let ids = self.partitions.iter().take(other.partitions.len()).map(|p| p.id);
        self.id == other.id && self.slots == other.slots && ids.eq(other.partitions.iter().map(|p| p.id))
    }
}
