//! Finds the *holders* of an erasure: the relatives with a live copy of a record that the erased collection
//! has deleted or replaced.
//!
//! A patch leaves no trace of the record's origin. So each record of a relative that differs counts as a
//! copy, unless one of these facts is proven:
//!
//! - the record was added to the relative after both have parted;
//! - the erased collection has not changed the record since then.
//!
//! The last common state proves them while the history contains it. Later, versions do in most cases.

use std::collections::BTreeSet;

use flotilla_model::history::{key_hash, split_moment};
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::placement::{CollectionPlacement, PlacementMap};
use flotilla_model::record::{Key, Record};
use flotilla_proto::shard::change_cursor::State;
use flotilla_proto::shard::origin::Ancestor;
use flotilla_proto::{shard, v1};
use tonic::{Code, Status};

use super::NAMES_MAX;
use crate::Router;
use crate::admin::{lineage, moments};
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::CallError;
use crate::records::changes::{self, Comparison, Difference};
use crate::request::scope::Scope;

pub(super) struct HolderSearch<'a> {
    router: &'a Router,
    map: &'a PlacementMap,
    scope: &'a Scope,
    deadline: Deadline,
    found: BTreeSet<CollectionId>,
    /// The holders so far, and a warning for each.
    pub response: v1::CompactCollectionResponse,
}

impl<'a> HolderSearch<'a> {
    pub fn new(router: &'a Router, map: &'a PlacementMap, scope: &'a Scope, deadline: Deadline) -> Self {
        HolderSearch { router, map, scope, deadline, found: BTreeSet::new(), response: Default::default() }
    }

    /// Finds the holders for all collections. If each branch agrees with its parent, all relatives agree.
    pub async fn compare_all(&mut self) -> Result<(), Status> {
        let map = self.map;
        let branches: Vec<_> = lineage::origins(map).map(|(branch, _)| branch).collect();
        for branch in branches {
            if lineage::is_removed(branch) || lineage::parent_line(map, branch.id).is_empty() {
                continue;
            }
            let parent = lineage::parent(map, branch.id);
            let mut others = Vec::from_iter(parent);
            if parent.is_none_or(lineage::is_removed) {
                others.extend(
                    lineage::relatives(map, branch.id)
                        .into_iter()
                        .filter(|other| !lineage::is_removed(other)),
                );
                let name = &branch.spec.name;
                // A branch is independent of its deleted parent, but a named moment is a part of it.
                if lineage::is_named_moment(branch) {
                    self.add(branch, "the records of a deleted collection");
                } else if self.response.warnings.len() < NAMES_MAX {
                    self.response.warnings.push(format!(
                        "`{name}` keeps the records that it has inherited from a deleted collection"
                    ));
                }
            }
            for other in others {
                self.compare(other, vec![branch]).await?;
                self.compare(branch, vec![other]).await?;
            }
        }
        Ok(())
    }

    /// Finds the holders for `subject` among some relatives.
    pub async fn compare(
        &mut self,
        subject: &CollectionPlacement,
        mut relatives: Vec<&CollectionPlacement>,
    ) -> Result<(), Status> {
        relatives.retain(|other| {
            other.id != subject.id && !lineage::is_removed(other) && !self.found.contains(&other.id)
        });
        for relative in relatives {
            if self.found.len() == NAMES_MAX || lineage::is_named_moment(subject) {
                break;
            }
            if dropped_columns(subject).any(|column| relative.spec.vector_of_column(column).is_some()) {
                self.add(relative, "a dropped vector");
                continue;
            }
            let Some(key) = self.find_copy(subject, relative).await? else { continue };
            let mut content = "deleted or replaced records".to_owned();
            if self.scope.can_see(&relative.spec.name) && self.scope.can_see(&subject.spec.name) {
                let name = self.scope.local_name(split_moment(&subject.spec.name).0);
                content = format!("values that `{name}` lacks, first in record `{key}`");
            }
            self.add(relative, &content);
        }
        Ok(())
    }

    fn add(&mut self, holder: &CollectionPlacement, content: &str) {
        if self.found.len() < NAMES_MAX && self.found.insert(holder.id) {
            let name = self.scope.visible_name(&holder.spec.name);
            self.response.holders.push(name.to_owned());
            self.response.warnings.push(format!("`{name}` still contains {content}"));
        }
    }

    /// Returns those of the relatives that do not derive from `subject`, but can have one of its erased
    /// records, now or in their history.
    pub async fn find_suspects<'r>(
        &self,
        subject: &CollectionPlacement,
        relatives: Vec<&'r CollectionPlacement>,
    ) -> Result<Vec<&'r CollectionPlacement>, Status> {
        let mut suspects = Vec::new();
        for relative in relatives {
            if self.may_have_lost_shared_record(subject, relative).await? {
                suspects.push(relative);
            }
        }
        Ok(suspects)
    }

    async fn may_have_lost_shared_record(
        &self,
        subject: &CollectionPlacement,
        relative: &CollectionPlacement,
    ) -> Result<bool, Status> {
        let Some(base) = lineage::merge_base(self.map, subject.id, relative.id) else { return Ok(true) };
        if dropped_columns(subject).next().is_some() {
            return Ok(true);
        }
        let mut cursor = changes::start(self.router, "", &subject.spec.name, self.deadline).await?;
        cursor.from = Some(state_of(&base));
        let is_addition = |Difference { old, new, .. }: &Difference| {
            old.iter().all(|old| new.as_ref().is_some_and(|new| has_all_values(new, old, relative)))
        };
        let comparison = Comparison { filter: None, is_by_version: false, limit: BATCH_MAX };
        loop {
            match unless_forgotten(
                changes::next_page(self.router, &mut cursor, &comparison, self.deadline).await,
            )? {
                Some((differences, is_complete)) if differences.iter().all(is_addition) => {
                    if is_complete {
                        return Ok(false);
                    }
                }
                _ => return Ok(true),
            }
        }
    }

    /// Returns the key of a record in `relative` that counts as a copy.
    async fn find_copy(
        &self,
        subject: &CollectionPlacement,
        relative: &CollectionPlacement,
    ) -> Result<Option<Key>, Status> {
        let HolderSearch { router, deadline, .. } = *self;
        let mut cursor = changes::start(router, &subject.spec.name, &relative.spec.name, deadline).await?;
        let base = lineage::merge_base(self.map, subject.id, relative.id);
        let inserts = self.inserts_of(relative).await?;
        let inherited = lineage::shared_indexes(self.map, [subject.id, relative.id]);
        let comparison = Comparison { filter: None, is_by_version: false, limit: BATCH_MAX };
        loop {
            let (differences, is_complete) =
                changes::next_page(router, &mut cursor, &comparison, deadline).await?;
            let mut suspects =
                Vec::from_iter(differences.into_iter().filter_map(|change| Some((change.old, change.new?))));
            suspects
                .retain(|(own, copy)| own.as_ref().is_none_or(|own| !has_all_values(own, copy, relative)));
            if let Some(base) = &base {
                let keys = suspects.iter().map(|(_, copy)| &copy.key).collect();
                let shared =
                    unless_forgotten(changes::versions(router, &state_of(base), keys, deadline).await)?;
                let proof = VersionProof { subject, relative, shared: &base.log_indexes, inserts: &inserts };
                suspects.retain(|(own, copy)| match &shared {
                    Some(shared) => shared
                        .get(&copy.key)
                        .is_some_and(|version| own.as_ref().is_none_or(|own| own.version != *version)),
                    // After an undo or a promotion, the subject may not derive from the base.
                    None => {
                        !proof.is_independent(own.as_ref().filter(|_| inherited == base.log_indexes), copy)
                    }
                });
            }
            if is_complete || !suspects.is_empty() {
                return Ok(suspects.into_iter().next().map(|(_, copy)| copy.key));
            }
        }
    }

    /// Returns the known inserts of each partition; none if keys have moved meanwhile.
    async fn inserts_of(
        &self,
        collection: &CollectionPlacement,
    ) -> Result<Vec<shard::TimelineResponse>, Status> {
        let request = shard::TimelineRequest { with_inserts: true, ..Default::default() };
        let mut placements = self.router.placement.sequence_of(collection.id, self.deadline).await?;
        loop {
            let placement = placements.next().await?;
            match moments::timelines(self.router, &placement, &request, self.deadline).await {
                Ok(_) if placement.slots != collection.slots => return Ok(Vec::new()),
                Ok(partitions) => {
                    return Ok(partitions.into_iter().map(|partition| partition.value).collect());
                }
                Err(CallError::StalePlacement) => {}
                Err(CallError::Failed(status)) => return Err(status),
            }
        }
    }
}

/// The facts about versions that outlast the history.
struct VersionProof<'a> {
    subject: &'a CollectionPlacement,
    relative: &'a CollectionPlacement,
    /// The log indexes of the last common state.
    shared: &'a [LogIndex],
    /// Those of the relative.
    inserts: &'a [shard::TimelineResponse],
}

impl VersionProof<'_> {
    /// Whether the relative has added the record, or has changed it alone.
    fn is_independent(&self, own: Option<&Record>, copy: &Record) -> bool {
        let VersionProof { subject, relative, shared, inserts } = *self;
        let hash = key_hash(&copy.key.to_bytes());
        if inserts.iter().zip(shared).any(|(partition, index)| partition.new_keys.get(&hash) > Some(index)) {
            return true;
        }
        let owner = relative.partition_of(&copy.key).map(|owner| owner.id);
        let Some(ordinal) = relative.partitions.iter().position(|partition| Some(partition.id) == owner)
        else {
            return false;
        };
        // After a growth, the version of a record can come from the log of any partition.
        let has_same_layout = subject.slots == relative.slots && shared.len() == relative.partitions.len();
        let shared = if has_same_layout { &shared[ordinal..=ordinal] } else { shared };
        let range =
            inserts.get(ordinal).and_then(|partition| partition.inserts.range(..=copy.version).next_back());
        let is_inserted = range.is_some_and(|(_, last)| copy.version <= *last);
        let is_unchanged = own.is_some_and(|own| shared.iter().all(|index| own.version <= *index));
        shared.iter().all(|index| copy.version > *index) && (is_inserted || is_unchanged)
    }
}

/// Iterates over the columns of the dropped vectors, except for those of former models.
fn dropped_columns(collection: &CollectionPlacement) -> impl Iterator<Item = &str> {
    let dropped = collection
        .spec
        .vector_slots
        .iter()
        .filter(|slot| slot.is_dropped && !collection.spec.embeddings.contains_key(slot.final_name()));
    dropped.map(|slot| slot.column.as_str())
}

/// Derived vectors do not count, because the relative can have another model for the same text.
fn has_all_values(own: &Record, copy: &Record, relative: &CollectionPlacement) -> bool {
    let mut vectors = copy.vectors.iter().filter(|(name, _)| !relative.spec.embeddings.contains_key(*name));
    copy.payload.iter().all(|(name, value)| own.payload.get(name) == Some(value))
        && vectors.all(|(name, vector)| own.vectors.get(name) == Some(vector))
}

/// The layout of the state is unknown, so a comparison looks for each key in all partitions.
fn state_of(base: &Ancestor) -> State {
    let partitions =
        base.log_indexes.iter().map(|&log_index| shard::PartitionState { log_index, ..Default::default() });
    State { collection_id: base.id.clone(), partitions: partitions.collect(), layout: 0 }
}

/// Returns `None` if the history lacks a state.
fn unless_forgotten<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
        result => result.map(Some),
    }
}
