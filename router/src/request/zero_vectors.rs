//! Zero vectors with the distance cosine, and empty sparse vectors. Nodes store them for the Qdrant API. Flotilla's own API rejects
//! them, because they usually result from a failed embedding.

use std::collections::BTreeMap;
use std::fmt::Display;

use flotilla_model::Violation;
use flotilla_model::record::Vector;
use flotilla_model::schema::{CollectionSpec, VectorForm, VectorSpec};
use tonic::Request;

/// Whether a write can contain such vectors. An extension of requests within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroVectors {
    /// Applies without the extension.
    Rejected,
    /// They have the score 0 in searches.
    Stored,
}

impl ZeroVectors {
    pub(crate) fn of<M>(request: &Request<M>) -> ZeroVectors {
        request.extensions().get().copied().unwrap_or(ZeroVectors::Rejected)
    }

    /// Checks vectors that fit the collection. `location` is the path of their record or patch in the request.
    pub(crate) fn check(
        self,
        location: impl Display,
        spec: &CollectionSpec,
        vectors: &BTreeMap<String, Vector>,
    ) -> Result<(), Violation> {
        if self == ZeroVectors::Stored {
            return Ok(());
        }
        for (name, vector) in vectors {
            let Some(declared) = spec.vectors.get(name) else { continue };
            if let Vector::Multi(members) = vector
                && let Some(n) = members.iter().position(|member| member.iter().all(|value| *value == 0.0))
            {
                let member = VectorSpec { form: VectorForm::Dense(declared.form.datatype()), ..*declared };
                member
                    .check_vector(&format!("{location}.vectors[{name}][{n}]"), &members[n].clone().into())?;
            } else if declared.lacks_direction(vector) {
                declared.check_vector(&format!("{location}.vectors[{name}]"), vector)?;
            }
        }
        Ok(())
    }
}
