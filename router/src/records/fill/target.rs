//! A derived vector, and the calls of the fill to its model and to the cluster.

use std::time::Duration;

use flotilla_model::action::{Change, PatchBatch};
use flotilla_model::filter::Filter;
use flotilla_model::ids::{CollectionId, LogIndex};
use flotilla_model::patch::Patch;
use flotilla_model::payload_change::CONDITION_FAILED;
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::record::{Key, Vector};
use flotilla_model::schema::{Embedding, text_hash};
use flotilla_model::tenant::Tenancy;
use flotilla_models::Priority;
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::shard;
use tonic::Status;

use super::switch::uncovered_records;
use crate::Router;
use crate::admin::moments::{self, SchemaAuthor};
use crate::admin::status::read_status;
use crate::nodes::deadline::Deadline;
use crate::nodes::fanout::ResendPolicy;
use crate::nodes::node_client::rpc;
use crate::nodes::placement::PinnedPlacement;
use crate::nodes::read_options::ReadOptions;
use crate::records::text_vectors::{PassageCache, VectorRequest};
use crate::records::write::check::CheckedWrite;
use crate::records::write::{Write, apply};
use crate::request::embedding;
use crate::request::model_budget::{Payer, paid_by};
use crate::request::read_context::ReadContext;
use crate::request::record_request::RecordRequest;
use crate::request::tenant::TenantIdentity;

/// Timeout of one request to the model, including its wait behind searches and writes.
const MODEL_TIMEOUT: Duration = Duration::from_secs(120);
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of just changed records that may be pending when a fill ends.
pub(super) const BACKLOG_MAX: u64 = 1_000;

/// Identifies a derived vector. A later collection or vector with the same name has another id or column.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FillTarget {
    id: CollectionId,
    pub column: String,
    pub collection: String,
    pub vector: String,
    pub model: String,
    /// Empty for a collection without a tenant.
    pub tenant: String,
    pub is_filling: bool,
}

pub(super) struct EmbeddedText {
    version: LogIndex,
    key: Key,
    text_hash: u64,
    vector: Vector,
}

pub(super) struct RejectedText {
    pub version: LogIndex,
    pub key: Key,
    pub reason: String,
}

pub(super) struct EmbeddedBatch {
    pub embedded: Vec<EmbeddedText>,
    pub rejected: Vec<RejectedText>,
    /// The failure of the model that has left the other texts without a result.
    pub outage: Option<Status>,
}

impl FillTarget {
    pub fn new(collection: &CollectionPlacement, vector: &str, embedding: &Embedding) -> FillTarget {
        FillTarget {
            id: collection.id,
            column: collection.spec.column_name(vector).to_owned(),
            collection: collection.spec.name.clone(),
            vector: vector.to_owned(),
            model: embedding.model.clone(),
            tenant: collection.tenancy.as_ref().map(|tenancy| tenancy.tenant.clone()).unwrap_or_default(),
            is_filling: embedding.is_filling,
        }
    }

    /// Returns the newest placement, if it contains this vector.
    async fn placement(&self, router: &Router) -> Result<PinnedPlacement, Status> {
        let placement = router.placement.pinned(&self.collection, Deadline::after(CALL_TIMEOUT)).await?;
        let spec = &placement.spec;
        let has_vector =
            spec.embeddings.contains_key(&self.vector) && spec.column_name(&self.vector) == self.column;
        if placement.id == self.id && has_vector {
            Ok(placement)
        } else {
            Err(ApiError::NotFound("vector", self.vector.clone()).into())
        }
    }

    /// Embeds the texts of records, as far as the budget of the tenant allows, and logs truncations.
    pub async fn embed(
        &self,
        router: &Router,
        records: &[(LogIndex, Key, String)],
        cache: &mut PassageCache,
    ) -> Result<EmbeddedBatch, Status> {
        let placement = self.placement(router).await?;
        let texts: Vec<&str> = records.iter().map(|(_, _, text)| text.as_str()).collect();
        let deadline = Deadline::after(MODEL_TIMEOUT);
        let payer = placement.tenancy.clone().map(|Tenancy { tenant, class, isolation, .. }| {
            Payer::Fill(TenantIdentity { tenant, class, isolation })
        });
        let context =
            ReadContext { router, placement: &placement, options: &ReadOptions::default(), deadline };
        let request = VectorRequest { context, name: &self.vector, priority: Priority::Background };
        let outcome = paid_by(payer, cache.embed(request, &texts, &mut Reservation::empty())).await?;
        let outage = outcome.outage.map(embedding::model_status);
        let mut batch = EmbeddedBatch { embedded: Vec::new(), rejected: Vec::new(), outage };
        let mut truncated = Vec::new();
        for ((version, key, text), result) in records.iter().zip(outcome.results) {
            match result {
                Ok(output) => {
                    truncated.extend(output.is_truncated.then_some(key));
                    batch.embedded.push(EmbeddedText {
                        version: *version,
                        key: key.clone(),
                        text_hash: text_hash(text),
                        vector: output.value,
                    });
                }
                Err(reason) => {
                    batch.rejected.push(RejectedText { version: *version, key: key.clone(), reason })
                }
            }
        }
        if let Some(first) = truncated.first() {
            let FillTarget { collection, vector, .. } = self;
            let count = truncated.len();
            let first_key = first.to_string();
            tracing::warn!(collection, vector, count, first_key, "the model has truncated texts");
        }
        Ok(batch)
    }

    /// Adds the vectors to the records that still have their texts. Returns the unchanged records that reject
    /// the patch.
    pub async fn write(&self, router: &Router, texts: &[EmbeddedText]) -> Result<Vec<RejectedText>, Status> {
        let placement = self.placement(router).await?;
        let mut batch = PatchBatch { is_fill: true, ..PatchBatch::default() };
        for (position, text) in (0..).zip(texts) {
            let vectors = [(self.vector.clone(), text.vector.clone())].into();
            batch.patches.push(Patch { vectors, ..Patch::new(text.key.clone()) });
            batch.text_hashes.insert(position, [(self.vector.clone(), text.text_hash)].into());
        }
        // A condition on the version would never hold for a record that changes more often than the model
        // responds.
        let condition = Some(self.lacks_vector().into());
        let request = RecordRequest::new(&self.collection, condition, Write::new(Change::Patch(batch)));
        let checked = CheckedWrite { has_stored_keys: true, ..CheckedWrite::default() };
        let conflicts =
            apply(router, &placement, request, checked, Deadline::after(CALL_TIMEOUT)).await?.conflicts;
        // The condition fails if an earlier attempt has added the vector.
        let rejected = conflicts
            .into_iter()
            .filter(|conflict| conflict.reason != CONDITION_FAILED)
            .filter_map(|conflict| {
                let text =
                    texts.get(conflict.index as usize).filter(|text| text.version == conflict.version)?;
                Some(RejectedText { version: text.version, key: text.key.clone(), reason: conflict.reason })
            });
        Ok(rejected.collect())
    }

    fn lacks_vector(&self) -> Filter {
        Filter::Not(Box::new(Filter::HasVector(self.vector.clone())))
    }

    /// Whether this vector replaces a complete one, and each record with that one also has this one.
    async fn covers_predecessor(&self, router: &Router, deadline: Deadline) -> Result<bool, Status> {
        let placement = self.placement(router).await?;
        let embeddings = &placement.spec.embeddings;
        let replaced = embeddings.get(&self.vector).and_then(|embedding| embedding.replaces.clone());
        let Some(replaced) = replaced.filter(|name| embeddings.get(name).is_some_and(|old| !old.is_filling))
        else {
            return Ok(false);
        };
        Ok(uncovered_records(router, &self.collection, [&replaced, &self.vector], deadline).await? == 0)
    }

    /// Ends `filling` if the leaders of all partitions have finished it.
    ///
    /// Each leader that answers rejects older placements from then on. A write that it has admitted before
    /// can still lack the vector; the fill finds that record like any other.
    pub async fn complete_if_filled(&self, router: &std::sync::Arc<Router>) -> Result<(), Status> {
        let deadline = Deadline::after(CALL_TIMEOUT);
        let response = read_status(router, &self.collection, &ReadOptions::default(), deadline).await?;
        let embeddings = response.status.unwrap_or_default().embeddings;
        let is_filled = match embeddings.get(&self.vector) {
            Some(status) if !status.error.is_empty() => false,
            Some(status) if status.pending == 0 => {
                match self.placement(router).await?.spec.name_after_fill(&self.vector) {
                    Some(old) => {
                        uncovered_records(router, &self.collection, [old, &self.vector], deadline).await? == 0
                    }
                    None => true,
                }
            }
            // Continuous patches by filter always leave some records pending. These lack the old vector too.
            Some(status) if status.pending <= BACKLOG_MAX => {
                self.covers_predecessor(router, deadline).await?
            }
            _ => false,
        };
        if is_filled {
            let request = shard::CompleteFillRequest {
                collection_id: self.id.to_string(),
                column: self.column.clone(),
            };
            let router = router.clone();
            let name = self.collection.clone();
            // The new schema cancels this fill, but the history must still record it.
            let completion = tokio::spawn(async move {
                router
                    .fanout
                    .meta(deadline, ResendPolicy::IfNotReceived, request, rpc!(complete_fill))
                    .await?;
                crate::admin::cluster::current_map(&router, deadline).await?;
                moments::record_schema(&router, &name, SchemaAuthor::Server, deadline).await;
                Ok(())
            });
            return completion.await.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(())
    }
}
