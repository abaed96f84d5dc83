//! The API that a write comes from. It determines which vectors of the caller the router accepts.

use std::collections::BTreeMap;
use std::fmt::Display;

use flotilla_model::Violation;
use flotilla_model::record::Vector;
use flotilla_model::schema::CollectionSpec;
use tokio::time::Instant;
use tonic::Request;

/// An extension of requests within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOrigin {
    /// Applies without the extension.
    OwnApi,
    /// Can store zero vectors, and has already computed its derived vectors.
    QdrantApi {
        /// Present if earlier writes of the same request are applied. The write then leaves a text to the
        /// background fill if its model has failed, or has no result at this time.
        embed_until: Option<Instant>,
    },
}

impl WriteOrigin {
    pub(crate) fn of<M>(request: &Request<M>) -> WriteOrigin {
        request.extensions().get().copied().unwrap_or(WriteOrigin::OwnApi)
    }

    /// In Flotilla's own API, rejects zero vectors with the distance cosine and empty sparse vectors, because
    /// they usually result from a failed embedding. `location` is the path of their record or patch in the
    /// request.
    pub(crate) fn check_directions(
        self,
        location: impl Display,
        spec: &CollectionSpec,
        vectors: &BTreeMap<String, Vector>,
    ) -> Result<(), Violation> {
        if self != WriteOrigin::OwnApi {
            return Ok(());
        }
        for (name, vector) in vectors {
            let Some(declared) = spec.vectors.get(name) else { continue };
            declared.check_direction(format_args!("{location}.vectors[{name}]"), vector)?;
        }
        Ok(())
    }
}
