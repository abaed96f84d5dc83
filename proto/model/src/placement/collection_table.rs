//! The collections of a placement map, with their indexes.
//!
//! The versions of a table share all unchanged parts. A copy takes constant time, a lookup or a change
//! logarithmic time, and the comparison of two versions depends only on the number of changes.

use std::borrow::Cow;
use std::ops::{Bound, Deref, DerefMut};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::{DiffItem, Values};
use imbl::shared_ptr::DefaultSharedPtr;

use super::{CollectionPlacement, Partition, ring_slots};
use crate::copy_on_write::CopyOnWrite;
use crate::history::{MOMENT_SEPARATOR, is_hidden};
use crate::ids::{CollectionId, PartitionId};
use crate::limits::UNCOUNTED_SETTINGS_BYTES_MAX;
use crate::schema::{Embedding, annotation_bytes};
use crate::stored::{EncodedField, InvalidMessage, Stored, write_nested};
use crate::tenant::Tenancy;

/// A collection that several versions of the map share.
pub type SharedCollection = CopyOnWrite<CollectionPlacement>;

/// The properties that many partitions have in common. The number of layouts depends on that of the nodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaLayout {
    /// The replicas. The id is 0.
    pub partition: Partition,
    /// The replication factor of the collection.
    pub replication_factor: u32,
}

impl ReplicaLayout {
    fn new(collection: &CollectionPlacement, partition: &Partition) -> ReplicaLayout {
        ReplicaLayout {
            partition: Partition { id: PartitionId(0), ..partition.clone() },
            replication_factor: collection.spec.replication_factor,
        }
    }
}

/// See the module. It is serialized as a list in the order of the names.
#[derive(Clone, Default)]
pub struct CollectionTable {
    by_name: OrdMap<Arc<str>, SharedCollection>,
    by_id: OrdMap<CollectionId, SharedCollection>,
    by_partition: OrdMap<PartitionId, SharedCollection>,
    /// The keys consist of the tenant and the name.
    by_tenant: OrdMap<(Arc<str>, Arc<str>), SharedCollection>,
    tenancies: OrdMap<Arc<str>, Vec<(Tenancy, usize)>>,
    layouts: OrdMap<ReplicaLayout, usize>,
    large: OrdMap<CollectionId, SharedCollection>,
    filling: OrdMap<CollectionId, SharedCollection>,
    hidden: OrdMap<Arc<str>, SharedCollection>,
    /// The collections with a derived vector of each model.
    by_model: OrdMap<String, OrdMap<Arc<str>, SharedCollection>>,
}

impl CollectionTable {
    /// Returns the number of collections.
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Whether the table has no collection.
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Returns the number of partitions of all collections.
    pub fn partition_count(&self) -> usize {
        self.by_partition.len()
    }

    /// Whether any collection has a derived vector.
    pub fn has_derived_vectors(&self) -> bool {
        !self.by_model.is_empty()
    }

    /// Returns each model of a derived vector, with its collections in the order of their names.
    pub fn models(&self) -> impl Iterator<Item = (&str, impl Iterator<Item = &SharedCollection>)> {
        self.by_model.iter().map(|(model, collections)| (model.as_str(), collections.values()))
    }

    /// Returns all collections in the order of their names.
    pub fn iter(&self) -> Values<'_, Arc<str>, SharedCollection, DefaultSharedPtr> {
        self.by_name.values()
    }

    /// Returns the collection with the lowest name.
    pub fn first(&self) -> Option<&SharedCollection> {
        self.iter().next()
    }

    /// Returns the collection with this name. Ignores aliases.
    pub fn get(&self, name: &str) -> Option<&SharedCollection> {
        self.by_name.get(name)
    }

    /// Returns the collection with this id.
    pub fn by_id(&self, id: CollectionId) -> Option<&SharedCollection> {
        self.by_id.get(&id)
    }

    /// Returns the collection that contains this partition.
    pub fn by_partition(&self, id: PartitionId) -> Option<&SharedCollection> {
        self.by_partition.get(&id)
    }

    /// Returns the collections with names that start with `prefix` and are greater than `after`, in order.
    pub fn with_prefix<'a>(
        &'a self,
        prefix: &str,
        after: &str,
    ) -> impl Iterator<Item = &'a SharedCollection> + use<'a> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let rest = self.by_name.range::<_, str>((start, Bound::Unbounded));
        let prefix = prefix.to_owned();
        rest.map_while(move |(name, collection)| name.starts_with(&prefix).then_some(collection))
    }

    /// Returns the collections of a tenant in the order of their names.
    pub fn of_tenant<'a>(&'a self, tenant: &str) -> impl Iterator<Item = &'a SharedCollection> + use<'a> {
        let tenant: Arc<str> = tenant.into();
        let rest = self.by_tenant.range((tenant.clone(), Arc::<str>::default())..);
        rest.map_while(move |((owner, _), collection)| (*owner == tenant).then_some(collection))
    }

    /// Returns the tenants that own a collection, in order.
    pub fn tenants(&self) -> impl ExactSizeIterator<Item = &str> {
        self.tenancies.keys().map(|tenant| &**tenant)
    }

    /// Like [`CollectionTable::tenants`], for the names that are greater than `after`.
    pub fn tenants_after<'a>(&'a self, after: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.tenancies
            .range::<_, str>((Bound::Excluded(after), Bound::Unbounded))
            .map(|(tenant, _)| &**tenant)
    }

    /// Returns the different tenancies of a tenant, each with its number of collections, in no fixed order.
    pub fn tenancies<'a>(&'a self, tenant: &str) -> impl Iterator<Item = (&'a Tenancy, usize)> + use<'a> {
        self.tenancies.get(tenant).into_iter().flatten().map(|(tenancy, count)| (tenancy, *count))
    }

    /// Returns the different layouts, each with its number of partitions.
    pub fn layouts(&self) -> impl Iterator<Item = (&ReplicaLayout, usize)> {
        self.layouts.iter().map(|(layout, count)| (layout, *count))
    }

    /// Returns the collections with settings above [`UNCOUNTED_SETTINGS_BYTES_MAX`].
    pub fn large(&self) -> impl Iterator<Item = &SharedCollection> {
        self.large.values()
    }

    /// Returns the collections with a derived vector that is not complete yet.
    pub fn filling(&self) -> impl Iterator<Item = &SharedCollection> {
        self.filling.values()
    }

    /// Returns the named moments and the deleted collections, in the order of their names.
    pub fn hidden(&self) -> impl ExactSizeIterator<Item = &SharedCollection> {
        self.hidden.values()
    }

    /// Like [`CollectionTable::hidden`], for the past of one name.
    pub fn hidden_of<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a SharedCollection> + use<'a> {
        self.with_prefix(&format!("{name}{MOMENT_SEPARATOR}"), "")
    }

    /// Returns the former and the present collection for each name with a change. Their ids differ if the
    /// collection was deleted and created again.
    pub fn changes_since<'a>(
        &'a self,
        former: &'a CollectionTable,
    ) -> impl Iterator<Item = (Option<&'a SharedCollection>, Option<&'a SharedCollection>)> {
        former.by_name.diff(&self.by_name).map(|change| match change {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Update { old, new } => (Some(old.1), Some(new.1)),
            DiffItem::Remove(_, old) => (Some(old), None),
        })
    }

    /// Adds a collection, or replaces the one with the same name.
    pub fn insert(&mut self, collection: CollectionPlacement) {
        self.insert_shared(collection.into());
    }

    /// Like [`CollectionTable::insert`], for a collection of another table.
    pub fn insert_shared(&mut self, collection: SharedCollection) {
        let spec = &collection.spec;
        let name: Arc<str> = spec.name.as_str().into();
        if let Some(replaced) = self.by_name.insert(name.clone(), collection.clone()) {
            self.remove_from_indexes(&replaced);
        }
        self.by_id.insert(collection.id, collection.clone());
        for partition in &collection.partitions {
            self.by_partition.insert(partition.id, collection.clone());
            *self.layouts.entry(ReplicaLayout::new(&collection, partition)).or_default() += 1;
        }
        if let Some(tenancy) = &collection.tenancy {
            let tenant: Arc<str> = tenancy.tenant.as_str().into();
            self.by_tenant.insert((tenant.clone(), name.clone()), collection.clone());
            let counts = self.tenancies.entry(tenant).or_insert_with(|| Vec::with_capacity(1));
            match counts.iter_mut().find(|(other, _)| other == tenancy) {
                Some((_, count)) => *count += 1,
                None => counts.push((tenancy.clone(), 1)),
            }
        }
        let embedding_bytes = spec.embeddings.values().map(Embedding::bytes).sum();
        let sizes = [spec.word_list_bytes(), annotation_bytes(&spec.annotations), embedding_bytes];
        if sizes.iter().any(|bytes| *bytes > UNCOUNTED_SETTINGS_BYTES_MAX) {
            self.large.insert(collection.id, collection.clone());
        }
        if is_hidden(&name) {
            self.hidden.insert(name.clone(), collection.clone());
        } else if spec.embeddings.values().any(|embedding| embedding.is_filling) {
            self.filling.insert(collection.id, collection.clone());
        }
        for embedding in spec.embeddings.values() {
            self.by_model
                .entry(embedding.model.clone())
                .or_default()
                .insert(name.clone(), collection.clone());
        }
    }

    /// Removes the collection with this name, and returns it.
    pub fn remove(&mut self, name: &str) -> Option<SharedCollection> {
        self.by_name.remove(name).inspect(|removed| self.remove_from_indexes(removed))
    }

    fn remove_from_indexes(&mut self, collection: &CollectionPlacement) {
        for index in [&mut self.by_id, &mut self.large, &mut self.filling] {
            // A restore can reuse the id under another name, and changes arrive in the order of the names.
            if index.get(&collection.id).is_some_and(|other| other.spec.name == collection.spec.name) {
                index.remove(&collection.id);
            }
        }
        self.hidden.remove(collection.spec.name.as_str());
        for partition in &collection.partitions {
            // The same holds for the partitions of a renamed collection.
            if self
                .by_partition
                .get(&partition.id)
                .is_some_and(|other| other.spec.name == collection.spec.name)
            {
                self.by_partition.remove(&partition.id);
            }
            let layout = ReplicaLayout::new(collection, partition);
            if let Some(count @ 2..) = self.layouts.remove(&layout) {
                self.layouts.insert(layout, count - 1);
            }
        }
        if let Some(tenancy) = &collection.tenancy {
            let tenant: Arc<str> = tenancy.tenant.as_str().into();
            self.by_tenant.remove(&(tenant.clone(), Arc::<str>::from(collection.spec.name.as_str())));
            let mut counts = self.tenancies.remove(&tenant).unwrap_or_default();
            counts.retain_mut(|(other, count)| {
                *count -= usize::from(other == tenancy);
                *count > 0
            });
            if !counts.is_empty() {
                self.tenancies.insert(tenant, counts);
            }
        }
        for embedding in collection.spec.embeddings.values() {
            let mut collections = self.by_model.remove(&embedding.model).unwrap_or_default();
            collections.remove(collection.spec.name.as_str());
            if !collections.is_empty() {
                self.by_model.insert(embedding.model.clone(), collections);
            }
        }
    }

    /// Returns an editor for the collection with this name.
    pub fn get_mut(&mut self, name: &str) -> Option<CollectionEditor<'_>> {
        let former = self.get(name)?.clone();
        Some(self.edit(former))
    }

    /// Returns an editor for the collection with this id.
    pub fn by_id_mut(&mut self, id: CollectionId) -> Option<CollectionEditor<'_>> {
        let former = self.by_id(id)?.clone();
        Some(self.edit(former))
    }

    /// Returns an editor for the collection with the lowest name.
    pub fn first_mut(&mut self) -> Option<CollectionEditor<'_>> {
        let former = self.first()?.clone();
        Some(self.edit(former))
    }

    fn edit(&mut self, former: SharedCollection) -> CollectionEditor<'_> {
        CollectionEditor { table: self, edited: former.clone(), former }
    }

    /// Changes the collection with this name, if it exists.
    pub fn update<T>(&mut self, name: &str, change: impl FnOnce(&mut CollectionPlacement) -> T) -> Option<T> {
        self.get_mut(name).map(|mut collection| change(&mut collection))
    }

    /// Changes all collections in the order of their names.
    pub fn update_all(&mut self, mut change: impl FnMut(&mut CollectionPlacement)) {
        for collection in &self.clone() {
            change(&mut self.edit(collection.clone()));
        }
    }
}

/// Mutable access to a collection. Updates the table and its indexes when it is dropped.
#[derive(Debug)]
pub struct CollectionEditor<'a> {
    table: &'a mut CollectionTable,
    former: SharedCollection,
    edited: SharedCollection,
}

impl Deref for CollectionEditor<'_> {
    type Target = CollectionPlacement;

    fn deref(&self) -> &CollectionPlacement {
        &self.edited
    }
}

impl DerefMut for CollectionEditor<'_> {
    fn deref_mut(&mut self) -> &mut CollectionPlacement {
        &mut self.edited
    }
}

impl Drop for CollectionEditor<'_> {
    fn drop(&mut self) {
        if self.edited != self.former {
            self.table.remove(&self.former.spec.name);
            self.table.insert_shared(self.edited.clone());
        }
    }
}

impl PartialEq for CollectionTable {
    fn eq(&self, other: &CollectionTable) -> bool {
        self.by_name == other.by_name
    }
}

impl std::fmt::Debug for CollectionTable {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self).finish()
    }
}

impl<'a> IntoIterator for &'a CollectionTable {
    type Item = &'a SharedCollection;
    type IntoIter = Values<'a, Arc<str>, SharedCollection, DefaultSharedPtr>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<C: Into<SharedCollection>> FromIterator<C> for CollectionTable {
    fn from_iter<I: IntoIterator<Item = C>>(collections: I) -> CollectionTable {
        let mut table = CollectionTable::default();
        collections.into_iter().for_each(|collection| table.insert_shared(collection.into()));
        table
    }
}

impl<const N: usize> From<[CollectionPlacement; N]> for CollectionTable {
    fn from(collections: [CollectionPlacement; N]) -> CollectionTable {
        collections.into_iter().collect()
    }
}

impl CollectionTable {
    /// Creates a table from stored collections. Those with the slots of the ring, or without slots, share one
    /// copy of them.
    pub(crate) fn with_shared_slots(mut collections: Vec<CollectionPlacement>) -> CollectionTable {
        for collection in &mut collections {
            if collection.slots.is_empty() || collection.has_ring_slots() {
                collection.slots = ring_slots(collection.spec.partitions);
            }
        }
        collections.into_iter().collect()
    }
}

impl Stored for CollectionTable {
    fn write(&self, number: u32, out: &mut Vec<u8>) {
        write_nested(number, out, &|out| {
            for collection in self.iter() {
                let mut stored = Cow::Borrowed(&**collection);
                // The slots would be 90 % of a collection.
                if collection.has_ring_slots() {
                    stored.to_mut().slots = CopyOnWrite::default();
                }
                stored.write(1, out);
            }
        });
    }

    fn read(field: EncodedField<'_>) -> Result<CollectionTable, InvalidMessage> {
        Vec::read(field).map(CollectionTable::with_shared_slots)
    }
}
