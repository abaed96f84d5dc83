//! Collection operations: create, get, list, update, compact, delete, and the analysis of texts.

use std::collections::BTreeMap;

use flotilla_model::ids::{CollectionId, Epoch};
use flotilla_model::placement::AliasChange;
use flotilla_model::schema::{CollectionChange, CollectionSpec, FieldType};
use flotilla_proto::convert::{
    alias_change_to_wire, collection_change_to_wire, collection_from_wire, spec_to_wire,
};
use flotilla_proto::v1;

use crate::services::{self, rpc};
use crate::{Client, Error, Result};

/// An existing collection.
#[derive(Clone, Debug, PartialEq)]
pub struct Collection {
    /// The schema.
    pub spec: CollectionSpec,
    /// Unique id. A collection that is deleted and created again under the same name gets a new id.
    pub id: CollectionId,
    /// Epoch of the last change.
    pub epoch: Epoch,
    /// Present number of voting replicas of each partition; the smallest one if partitions differ.
    pub replicas: u32,
    /// Only from [`Client::create_collection`]: for example, that the collection has fewer replicas because a
    /// node is down.
    pub warnings: Vec<String>,
    /// Only from a [`Client::update_collection`] with a drop or a new model: the moment before it.
    pub undo: String,
}

pub(crate) const LIST_PAGE_SIZE: u32 = 1_000;

/// The result of [`Client::find_collections`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CollectionPage {
    /// Ordered by name.
    pub collections: Vec<Collection>,
    /// Number of matching collections on all pages; 0 with `page_size`.
    pub total: u32,
    /// `after` for the next page; empty if this is the last one.
    pub next_after: String,
    /// The aliases of these collections, each with the name of its collection.
    pub aliases: BTreeMap<String, String>,
    /// By the name of the collection. Empty unless requested.
    pub sizes: BTreeMap<String, v1::CollectionSize>,
}

impl Collection {
    fn from_wire(collection: Option<v1::Collection>) -> Result<Collection> {
        let collection = collection.ok_or_else(|| Error::invalid_response("the collection is missing"))?;
        let replicas = collection.replicas;
        let (spec, id, epoch) = collection_from_wire(collection).map_err(Error::invalid_response)?;
        Ok(Collection { spec, id, epoch, replicas, warnings: Vec::new(), undo: String::new() })
    }
}

impl Client {
    /// Creates a collection. When this returns, the connected server can already use it. With the strategy
    /// [`Strategy::SERVER_DEFAULT`](crate::Strategy::SERVER_DEFAULT), the configuration of the server selects
    /// the partitioning.
    pub async fn create_collection(&self, spec: &CollectionSpec) -> Result<Collection> {
        let message = v1::CreateCollectionRequest { spec: Some(spec_to_wire(spec)), exist_ok: false };
        let response = self.call_once(message, rpc!(services::collections, create)).await?;
        Ok(Collection { warnings: response.warnings, ..Collection::from_wire(response.collection)? })
    }

    /// Returns a collection and its status, summed over the partitions that responded (see its coverage).
    pub async fn get_collection(&self, name: &str) -> Result<(Collection, v1::CollectionStatus)> {
        let message = v1::GetCollectionRequest { name: name.to_owned() };
        let response = self.call(message, rpc!(services::collections, get)).await?;
        Ok((Collection::from_wire(response.collection)?, response.status.unwrap_or_default()))
    }

    /// Like [`Client::get_collection`], but first creates a missing collection if its name has a template.
    pub async fn get_or_create_collection(&self, name: &str) -> Result<(Collection, v1::CollectionStatus)> {
        match self.get_collection(name).await {
            Err(error) if *error.kind() == crate::ErrorKind::NotFound => {
                self.upsert(name, Vec::new()).await?;
                self.get_collection(name).await
            }
            result => result,
        }
    }

    /// Returns all collections, ordered by name.
    pub async fn list_collections(&self) -> Result<Vec<Collection>> {
        Ok(self.find_collections(v1::ListCollectionsRequest::default()).await?.collections)
    }

    /// Returns the collections with a prefix or a text in their names, optionally with their sizes. Without
    /// `limit` and `page_size`, it reads all pages.
    pub async fn find_collections(&self, mut message: v1::ListCollectionsRequest) -> Result<CollectionPage> {
        let reads_all = message.limit == 0 && message.page_size == 0 && message.offset == 0;
        if reads_all {
            message.page_size = LIST_PAGE_SIZE;
        }
        let mut all = CollectionPage::default();
        loop {
            let page = self.call(message.clone(), rpc!(services::collections, list)).await?;
            for collection in page.collections {
                all.collections.push(Collection::from_wire(Some(collection))?);
            }
            all.sizes.extend(page.sizes);
            all.aliases.extend(page.aliases);
            if !reads_all || page.next_after.is_empty() {
                let total = if reads_all { all.collections.len() as u32 } else { page.total };
                return Ok(CollectionPage { total, next_after: page.next_after, ..all });
            }
            message.after = page.next_after;
        }
    }

    /// Returns the name of the collection of each alias.
    pub async fn list_aliases(&self) -> Result<BTreeMap<String, String>> {
        Ok(self.find_collections(v1::ListCollectionsRequest::default()).await?.aliases)
    }

    /// Changes aliases in order, all or none. Each later call uses either the old or the new collection of an
    /// alias.
    pub async fn update_aliases(&self, changes: impl IntoIterator<Item = AliasChange>) -> Result<()> {
        let message =
            v1::UpdateAliasesRequest { changes: changes.into_iter().map(alias_change_to_wire).collect() };
        self.call_once(message, rpc!(services::collections, update_aliases)).await.map(drop)
    }

    /// Adds and drops fields and vectors, and changes search defaults and the replication factor. Keeps
    /// everything else.
    pub async fn update_collection(&self, name: &str, change: &CollectionChange) -> Result<Collection> {
        let message = collection_change_to_wire(name, change);
        let response = self.call_once(message, rpc!(services::collections, update)).await?;
        Ok(Collection { undo: response.undo, ..Collection::from_wire(response.collection)? })
    }

    /// Starts to remove the deleted and replaced records of a collection from the disks of all nodes. `None`
    /// selects all collections, including deleted ones. Pass the previous response as `progress` until its
    /// `pending` is empty; then the data that was deleted before the first call is gone. Also ends the
    /// history. If the first response has `holders`, these keep some of the data, and the call starts only
    /// with `force`.
    pub async fn compact_collection(
        &self,
        name: Option<&str>,
        progress: Option<v1::CompactCollectionResponse>,
        force: bool,
    ) -> Result<v1::CompactCollectionResponse> {
        let log_indexes = progress.unwrap_or_default().log_indexes;
        let message =
            v1::CompactCollectionRequest { name: name.unwrap_or_default().to_owned(), log_indexes, force };
        self.call_once(message, rpc!(services::collections, compact)).await
    }

    /// Splits a text into tokens, with the rules and the stop words of a text field.
    pub async fn analyze(&self, collection: &str, field: &str, text: &str) -> Result<v1::AnalyzeResponse> {
        let message = v1::AnalyzeRequest {
            collection: collection.to_owned(),
            field: field.to_owned(),
            text: text.to_owned(),
            ..Default::default()
        };
        self.call(message, rpc!(services::collections, analyze)).await
    }

    /// Like [`Client::analyze`], for a new field of this text type.
    pub async fn analyze_as(&self, field_type: &FieldType, text: &str) -> Result<v1::AnalyzeResponse> {
        let message =
            v1::AnalyzeRequest { field_type: field_type.name(), text: text.to_owned(), ..Default::default() };
        self.call(message, rpc!(services::collections, analyze)).await
    }

    /// Returns the models that derived vectors and rerankers may use, ordered by name.
    pub async fn list_models(&self) -> Result<Vec<v1::ModelInfo>> {
        Ok(self.call(v1::ListModelsRequest {}, rpc!(services::collections, list_models)).await?.models)
    }

    /// Deletes all collections and stored keys of a tenant, and returns descriptions of the remaining work.
    /// Repeat the call until there are none: then no node has the tenant's records.
    pub async fn delete_tenant(&self, tenant: &str) -> Result<Vec<String>> {
        let message =
            v1::DeleteCollectionRequest { permanent: false, tenant: tenant.to_owned(), ..Default::default() };
        Ok(self.call_once(message, rpc!(services::collections, delete)).await?.pending)
    }

    /// Deletes a collection and all its records, or a named moment. [`Client::undo`] restores a collection
    /// until its history ends.
    pub async fn delete_collection(&self, name: &str) -> Result<v1::DeleteCollectionResponse> {
        let permanent = self.deletes_permanently;
        let message = v1::DeleteCollectionRequest { name: name.to_owned(), permanent, ..Default::default() };
        self.call_once(message, rpc!(services::collections, delete)).await
    }
}
