//! The collection of a request, and its vectors.

use std::fmt::Display;
use std::ops::Deref;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::query::similarity::normalize;
use flotilla_model::record::Vector;
use flotilla_model::schema::{CollectionSpec, Datatype, Distance, VectorForm, VectorSpec};
use flotilla_proto::v1;
use flotilla_router::nodes::placement::PinnedPlacement;

use crate::backend::Backend;
use crate::failure::Failure;
use crate::names::{shown_vector, stored_collection, stored_vector};
use crate::settings;
use crate::strict_mode::StrictMode;

/// An existing collection.
#[derive(Clone, Debug)]
pub(crate) struct TargetCollection {
    /// The stored name of the collection or of its alias, without the tenant. For requests.
    pub(crate) name: String,
    placement: PinnedPlacement,
    pub(crate) strict_mode: Arc<StrictMode>,
}

/// Returns the stored name of a collection.
pub(crate) fn collection_name(shown: &str) -> Result<String, Failure> {
    stored_collection(shown).map(|name| name.into_owned()).map_err(|reason| {
        let text = format!("Validation error in path parameters: [name: {reason}]");
        Failure::new(axum::http::StatusCode::UNPROCESSABLE_ENTITY, text)
    })
}

impl TargetCollection {
    /// Returns an update of this collection without changes.
    pub(crate) fn update_request(&self) -> v1::UpdateCollectionRequest {
        v1::UpdateCollectionRequest { name: self.name.clone(), ..Default::default() }
    }

    /// Opens the collection with this name in Qdrant.
    pub(crate) async fn open(backend: &Backend, shown: &str) -> Result<TargetCollection, Failure> {
        let name = collection_name(shown)?;
        let placement = backend.collection(&name).await?;
        TargetCollection::new(name, placement)
    }

    /// Opens the collection of `lookup_from` or `with_lookup`. Qdrant has another error text for it.
    pub(crate) async fn open_lookup(backend: &Backend, shown: &str) -> Result<TargetCollection, Failure> {
        match TargetCollection::open(backend, shown).await {
            Err(failure) if failure.is_not_found() => {
                Err(Failure::not_found(format!("Collection {shown} not found")))
            }
            opened => opened,
        }
    }

    pub(crate) fn new(name: String, placement: PinnedPlacement) -> Result<TargetCollection, Failure> {
        let strict_mode = Arc::new(StrictMode::of(&placement.spec)?);
        Ok(TargetCollection { name, placement, strict_mode })
    }

    pub(crate) fn placement(&self) -> &PinnedPlacement {
        &self.placement
    }

    /// Returns the vector with this name in Qdrant. Without a name, returns the vector without one, or else
    /// the only vector.
    pub(crate) fn vector(&self, using: &str) -> Result<VectorField<'_>, Failure> {
        vector_field(self, using)
    }

    /// Like [`TargetCollection::vector`], for a document. If no vector fits an empty name, returns the only
    /// one with this model.
    pub(crate) fn document_vector(&self, using: &str, model: &str) -> Result<VectorField<'_>, Failure> {
        let named = self.vector(using);
        let is_plain = named.as_ref().is_ok_and(|field| !self.embeddings.contains_key(field.stored));
        let mut derived =
            self.embeddings.iter().filter(|(_, embedding)| embedding.model.eq_ignore_ascii_case(model));
        match (derived.next(), derived.next()) {
            (Some((stored, _)), None) if using.is_empty() && !is_plain => self.vector(&shown_vector(stored)),
            _ => named,
        }
    }

    /// Returns the failure for a point that violates the schema, without the name of the tenant.
    pub(crate) fn violation(&self, violation: &Violation) -> Failure {
        let text = violation.to_string().replace(&self.placement.spec.name, &self.name);
        Failure::bad_input(text.replacen("records[", "points[", 1))
    }
}

impl Deref for TargetCollection {
    type Target = CollectionSpec;

    fn deref(&self) -> &CollectionSpec {
        &self.placement.spec
    }
}

fn vector_field<'a>(spec: &'a CollectionSpec, using: &str) -> Result<VectorField<'a>, Failure> {
    let only = spec.vectors.first_key_value().filter(|_| using.is_empty() && spec.vectors.len() == 1);
    let only = only.filter(|(name, _)| spec.check_unnamed_vector("using", name).is_ok());
    let found = spec.vectors.get_key_value(&*stored_vector(using)).or(only);
    let (stored, vector) = found.ok_or_else(|| Failure::no_vector(using))?;
    let is_uint8 = vector.form.datatype() == Datatype::F16 && settings::datatype(spec, stored) == "uint8";
    Ok(VectorField { stored, spec: vector, is_uint8 })
}

/// A vector of a collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VectorField<'a> {
    /// The stored name.
    pub(crate) stored: &'a str,
    pub(crate) spec: &'a VectorSpec,
    /// Whether all components are integers from 0 to 255.
    pub(crate) is_uint8: bool,
}

impl VectorField<'_> {
    /// Whether Qdrant returns distances instead of scores: the least one is the best.
    pub(crate) fn has_distances(&self) -> bool {
        matches!(self.spec.distance, Distance::Euclidean | Distance::Manhattan | Distance::Hamming)
    }

    /// Checks a vector of a request. `location` is its position in the request.
    pub(crate) fn check(&self, location: &str, vector: &Vector) -> Result<(), Failure> {
        self.check_dimensions(vector)?;
        self.spec.check_stored_vector(location, vector).map_err(Failure::bad_input)
    }

    /// Scales a stored vector to the length that it has in Qdrant.
    pub(crate) fn normalize(&self, vector: &mut Vector) {
        if !self.is_uint8 {
            normalize(self.spec.distance, vector);
        }
    }

    /// Truncates and clamps the components for the datatype `uint8`.
    pub(crate) fn cast(&self, vector: &mut Vector) {
        let rows = match vector {
            Vector::Dense(values) if self.is_uint8 => std::slice::from_mut(values),
            Vector::Multi(rows) if self.is_uint8 => rows,
            _ => return,
        };
        rows.iter_mut().flatten().for_each(|value| *value = value.clamp(0.0, 255.0).trunc());
    }

    /// Converts a plain vector for a multivector to one row, and checks the shape. `location` is its position
    /// in the request.
    pub(crate) fn fit(&self, location: impl Display, vector: &mut Vector) -> Result<(), Failure> {
        self.cast(vector);
        let reason = match vector {
            Vector::Dense(values) if matches!(self.spec.form, VectorForm::Multi(_)) => {
                *vector = Vector::Multi(vec![std::mem::take(values)]);
                None
            }
            Vector::Dense(values) if values.is_empty() && self.spec.form == VectorForm::Sparse => {
                return Err(Failure::bad_input(format!(
                    "{location}: expected a sparse vector, got a dense one"
                )));
            }
            Vector::Multi(rows) if rows.iter().any(Vec::is_empty) => {
                Some("all vectors must be non-empty".to_owned())
            }
            Vector::Multi(rows) => rows.iter().map(Vec::len).find(|len| *len != rows[0].len()).map(|len| {
                format!("all vectors must have the same dimension, found vector with dimension {len}")
            }),
            _ => None,
        };
        match reason {
            // The path has the form of Qdrant's errors.
            Some(reason) => Err(Failure::invalid(&format!("{location}.?.data"), reason)),
            None => self.check_dimensions(vector),
        }
    }

    fn check_dimensions(&self, vector: &Vector) -> Result<(), Failure> {
        let expected = self.spec.dims as usize;
        let wrong = match (self.spec.form.of_query(), vector) {
            (VectorForm::Dense(_), Vector::Dense(values)) => {
                Some(values.len()).filter(|len| *len != expected)
            }
            (VectorForm::Multi(_), Vector::Multi(members)) => {
                members.iter().map(Vec::len).find(|len| *len != expected)
            }
            _ => None,
        };
        match wrong {
            None => Ok(()),
            Some(got) => Err(Failure::bad_input(format!(
                "Vector dimension error: expected dim: {expected}, got {got}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_model::schema::IndexKind;

    use super::*;

    fn spec(names: &[&str]) -> CollectionSpec {
        let vector = VectorSpec::new(2, Distance::Euclidean, IndexKind::Flat);
        let vectors: BTreeMap<String, VectorSpec> =
            names.iter().map(|name| ((*name).to_owned(), vector)).collect();
        CollectionSpec { vectors, ..CollectionSpec::default() }
    }

    #[test]
    fn vectors_are_found_by_their_name_in_qdrant() {
        let found = |names: &[&str], using: &str| {
            vector_field(&spec(names), using).map(|field| field.stored.to_owned())
        };
        let named = |stored: &str| Ok(stored.to_owned());
        assert_eq!(found(&["default", "image"], ""), named("default"));
        assert_eq!(found(&["default", "image"], "image"), named("image"));
        assert_eq!(found(&["image"], ""), named("image"));
        assert_eq!(found(&["default", "q--default"], "default"), named("q--default"));
        for (names, using) in [(&["image", "text"][..], ""), (&["default"][..], "image"), (&[][..], "")] {
            let failure = found(names, using).unwrap_err();
            assert_eq!(failure.text, format!("Wrong input: Not existing vector name error: {using}"));
        }
    }

    #[test]
    fn wrong_dimensions_have_the_text_of_qdrant() {
        let spec = spec(&["default"]);
        let field = vector_field(&spec, "").unwrap();
        let error = |vector: Vector| field.check("vector", &vector).unwrap_err().text;
        assert_eq!(error(vec![1.0].into()), "Wrong input: Vector dimension error: expected dim: 2, got 1");
        assert_eq!(
            error(vec![(1, 1.0)].into()),
            "Wrong input: vector: expected a dense vector, got a sparse one"
        );
        assert!(field.check("vector", &vec![1.0, 2.0].into()).is_ok());
    }
}
