//! Requests that consist of several calls of the services: batches, streams of writes, and the requests of
//! other APIs.
//!
//! Such a request is admitted once, with its first step. Further steps count against the tenant's rate limit,
//! but no limit rejects them, because a request that stops halfway could never succeed. And all steps use the
//! collections that the names had at the start, so that a switch of an alias cannot move values from one
//! collection to another.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use flotilla_model::placement::PlacementMap;
use flotilla_proto::api_error::ApiError;
use tokio::sync::OnceCell;
use tonic::Status;

/// The state that the steps of one request share. A call is a step if its extensions contain an
/// `Arc<RequestSteps>`.
#[derive(Debug, Default)]
pub struct RequestSteps {
    /// The result of the admission, once the first step has one.
    pub(super) admission: OnceCell<Result<(), Status>>,
    /// The estimated tokens of all calls to models.
    pub(super) model_tokens: AtomicU64,
    /// The same with a minimum for each reranked hit.
    pub(super) weighted_model_tokens: AtomicU64,
    /// The placement map at the first step.
    first_map: OnceLock<Arc<PlacementMap>>,
}

impl RequestSteps {
    /// Replaces an alias by the name of the collection that it had at the first step. `map` is the current
    /// placement map. A name that did not exist at the first step stays unchanged.
    ///
    /// # Errors
    /// `NOT_FOUND` if that collection was deleted, or `ABORTED` if another collection has its name now.
    pub(crate) fn bind(&self, name: &mut String, map: &Arc<PlacementMap>) -> Result<(), Status> {
        let first_map = self.first_map.get_or_init(|| map.clone());
        let Some(bound) = first_map.resolve(name) else { return Ok(()) };
        if *name != bound.spec.name {
            name.clone_from(&bound.spec.name);
        }
        if Arc::ptr_eq(first_map, map) {
            return Ok(());
        }
        match map.resolve(name) {
            Some(current) if current.id == bound.id => Ok(()),
            Some(_) => {
                let reason = format!("collection `{name}` was deleted and recreated during the request");
                Err(ApiError::Aborted(reason).into())
            }
            None => Err(ApiError::NotFound("collection", name.clone()).into()),
        }
    }
}
