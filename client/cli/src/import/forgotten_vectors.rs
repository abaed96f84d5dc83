//! Finds vectors that an import would omit or store as an ordinary field, because an option is missing.
//!
//! Without these checks, a repeated import would replace all records with a vector by records without one.

use std::ops::ControlFlow;

use anyhow::{bail, ensure};
use flotilla_model::record::Value;
use flotilla_model::schema::{CollectionSpec, VectorForm};
use itertools::Itertools as _;

use super::batch::Batch;
use super::batches::Batches;
use super::derived_vectors;
use crate::cells::for_each_leaf;
use crate::shell;

/// Name of the vector without `--vector-name`.
const DEFAULT_VECTOR: &str = "default";

/// Rejects a batch with an undeclared field that contains lists of numbers, as many as a vector of the
/// collection has dimensions. Whole records contain their vectors elsewhere.
pub fn check_fields(spec: &CollectionSpec, batch: &Batch) -> anyhow::Result<()> {
    for record in batch.records.iter().filter(|_| !batch.whole) {
        let mut found = None;
        // Names with dots are paths in the options, too.
        let _ = for_each_leaf(&record.payload, &|_| false, &mut |path, value| {
            if found.is_none() && !spec.fields.contains_key(path) {
                found = vector_like(spec, value).map(|(name, dims)| (path.to_owned(), name, dims));
            }
        });
        if let Some((field, name, dims)) = found {
            bail!(
                "the field `{field}` contains {dims} numbers, like the vector `{name}` of the collection: set {}, or \
                 --without-vectors to write the records without vectors",
                vector_options(&field, name)
            );
        }
    }
    Ok(())
}

/// Returns the name and the dimensions of a dense vector that the value could be.
fn vector_like<'a>(spec: &'a CollectionSpec, value: &Value) -> Option<(&'a str, usize)> {
    let Value::List(items) = value else { return None };
    let (name, _) = spec.vectors.iter().find(|(_, vector)| {
        matches!(vector.form, VectorForm::Dense(_))
            && vector.dims as usize == items.len()
            && items.iter().all(is_number)
    })?;
    Some((name.as_str(), items.len()))
}

fn is_number(item: &Value) -> bool {
    matches!(item, Value::Int(_) | Value::Unsigned(_) | Value::Float(_))
}

/// Rejects an input without any vector. Reads `survey` until a record has one, or else the first rows of
/// `batches`.
pub fn check_records(batches: &mut Batches, survey: Option<Batches>) -> anyhow::Result<()> {
    let has_columns = !batches.fields.is_empty();
    let mut has_records = false;
    let mut has_vector = false;
    batches.inspect(survey, |batch| {
        has_records |= !batch.records.is_empty();
        has_vector |= batch.records.iter().any(|record| !record.vectors.is_empty());
        // Without an option, only whole records and exports have vectors.
        let is_decided = has_vector || has_records && !batch.whole && !has_columns;
        Ok(if is_decided { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    ensure!(
        has_vector || !has_records,
        "the collection has vectors, but the records have none: set --vectors or --vector-field, --mode merge to keep the vectors \
         of existing records, or --without-vectors to remove them"
    );
    Ok(())
}

/// Rejects an import of one vector into a collection with several, because the replaced records would lose
/// the others. The server rejects unknown names.
pub fn check_others(spec: &CollectionSpec, name: &str) -> anyhow::Result<()> {
    let others = derived_vectors::supplied(spec)
        .filter(|other| *other != name)
        .map(|other| format!("`{other}`"))
        .join(", ");
    ensure!(
        others.is_empty() || !spec.vectors.contains_key(name),
        "the import contains only the vector `{name}`, so replaced records would lose their other vectors ({others}): set --mode merge \
         to keep the vectors of existing records, or --without-vectors to remove them"
    );
    Ok(())
}

/// Returns the options that read a vector from a field.
fn vector_options(field: &str, vector: &str) -> String {
    let field = shell::option("--vector-field", field);
    if vector == DEFAULT_VECTOR {
        field
    } else {
        format!("{field} {}", shell::option("--vector-name", vector))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;
    use flotilla_model::schema::{Distance, FieldType, IndexKind, VectorSpec};

    use super::*;

    #[test]
    fn lists_with_the_dimensions_of_a_vector_are_found() {
        let vector = VectorSpec::new(3, Distance::Cosine, IndexKind::Flat);
        let spec = CollectionSpec {
            vectors: [("text".to_owned(), vector)].into(),
            fields: [("sizes".to_owned(), FieldType::Float)].into(),
            ..CollectionSpec::default()
        };
        let list = |items: &[f64]| Value::List(items.iter().map(|item| (*item).into()).collect());
        let error = |name: &str, value: Value| {
            let record = Record::new(1).field(name, value);
            let batch = Batch { records: vec![record], ..Batch::default() };
            check_fields(&spec, &batch).err().map(|error| error.to_string())
        };
        assert_eq!(
            error("embedding", list(&[0.5, 1.0, 2.0])).unwrap(),
            "the field `embedding` contains 3 numbers, like the vector `text` of the collection: set --vector-field embedding \
             --vector-name text, or --without-vectors to write the records without vectors"
        );
        let dotted = error("my.embedding", list(&[0.5, 1.0, 2.0])).unwrap();
        assert!(dotted.contains("set --vector-field my.embedding"), "{dotted}");
        assert_eq!(error("sizes", list(&[0.5, 1.0, 2.0])), None, "declared fields are not vectors");
        assert_eq!(error("other", list(&[0.5, 1.0])), None);
        assert_eq!(error("tags", Value::List(vec!["a".into(), "b".into(), "c".into()])), None);
    }

    #[test]
    fn other_vectors_of_the_collection_are_named() {
        let vector = VectorSpec::new(3, Distance::Cosine, IndexKind::Flat);
        let vectors = |names: &[&str]| CollectionSpec {
            vectors: names.iter().map(|name| ((*name).to_owned(), vector)).collect(),
            ..CollectionSpec::default()
        };
        let error = check_others(&vectors(&["a", "b", "c"]), "b").unwrap_err().to_string();
        assert!(error.contains("would lose their other vectors (`a`, `c`): set --mode merge"), "{error}");
        assert!(check_others(&vectors(&["b"]), "b").is_ok());
        assert!(check_others(&vectors(&["a"]), "b").is_ok(), "the server rejects unknown names");
    }
}
