//! The leader's part of templates and of the deletion of tenants: it proposes the steps of a
//! [`BulkChange`](crate::catalogue::bulk_change::BulkChange).

use flotilla_model::ids::{Epoch, KeyRule};
use flotilla_model::placement::CollectionPlacement;
use flotilla_model::schema::CollectionSpec;
use flotilla_model::template::INCOMPLETE_ANNOTATION;
use flotilla_proto::api_error::ApiError;

use crate::MetaGroup;
use crate::catalogue::replica_placement::with_absent_voters;
use crate::catalogue::{Change, Owner};

impl MetaGroup {
    /// Creates a collection unless it exists, and returns an epoch with it. The catalogue copies the template
    /// again, because it may have changed since `spec`.
    pub async fn create_from_template(
        &self,
        spec: CollectionSpec,
        owner: Option<Owner>,
    ) -> Result<Epoch, ApiError> {
        // A write must not wait for a silent node.
        let alive = with_absent_voters(&self.map(), &self.reachable_nodes(), spec.replication_factor)
            .ok_or_else(|| ApiError::Unavailable("too few nodes answer for a new collection".to_owned()))?;
        let id = KeyRule::Canonical.collection_id(flotilla_env::random::uuid());
        self.change_map(Change::CreateFromTemplate { id, name: spec.name, alive, owner }).await
    }

    /// Makes a change of many collections, and waits for its last step.
    pub async fn change_all(&self, change: Change) -> Result<(), ApiError> {
        loop {
            match self.change(change.clone()).await {
                Ok(_) => break,
                // The previous one must end first.
                Err(ApiError::Aborted(_)) => self.continue_bulk_change(usize::MAX).await?,
                Err(error) => return Err(error),
            }
        }
        // The caller must not repeat the change at the next leader, which continues it.
        let rest = async {
            self.read_fence().await?;
            self.continue_bulk_change(usize::MAX).await
        };
        rest.await.map_err(|error| {
            ApiError::Aborted(format!("the change was accepted, and continues in the background: {error}"))
        })
    }

    /// Proposes further steps of the unfinished bulk change, if there is one.
    pub async fn continue_bulk_change(&self, steps_max: usize) -> Result<(), ApiError> {
        for _ in 0..steps_max {
            if self.read_catalogue(|catalogue| catalogue.bulk_change.is_none()) {
                break;
            }
            self.change(Change::ContinueBulkChange).await?;
        }
        Ok(())
    }

    /// Changes a template and its collections, and returns the template.
    pub(crate) async fn change_template(
        &self,
        name: String,
        change: Change,
    ) -> Result<CollectionPlacement, ApiError> {
        self.change_all(change).await?;
        let map = self.map();
        let template = map.collection(&name).ok_or(ApiError::NotFound("collection", name.clone()))?;
        match template.spec.annotations.get(INCOMPLETE_ANNOTATION) {
            Some(status) => Err(ApiError::FailedPrecondition(format!(
                "the template was changed, but {status}: update that collection to see the reason, and then \
                 repeat the change"
            ))),
            None => Ok(template.clone()),
        }
    }
}
