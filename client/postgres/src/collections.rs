//! The collection of a table: its name, its schema, and the annotation that connects both.

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{
    Client, Collection, CollectionChange, CollectionSpec, Distance, ErrorKind, FieldType, IndexKind,
    Strategy, VectorSpec,
};
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::schema::{VectorForm, check_path};
use flotilla_proto::v1;
use itertools::Itertools as _;

use crate::table::Table;

/// The annotation with [`Table::origin`]. A sync never writes to a collection without it.
pub const SOURCE_ANNOTATION: &str = "flotilla.source";
const DISTANCES: [Distance; 5] =
    [Distance::Cosine, Distance::Dot, Distance::Euclidean, Distance::Manhattan, Distance::Hamming];

/// Replaces the characters that the name of a collection or a vector cannot contain.
pub fn stored_name(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-', "_")
}

/// Returns the change that lets a collection store a table. Only `options` override the present distances and
/// types of fields.
pub fn schema_change(
    table: &Table,
    options: &v1::SyncTable,
    spec: &CollectionSpec,
) -> anyhow::Result<CollectionChange> {
    let mut change = CollectionChange { is_lenient: true, ..Default::default() };
    let vectors =
        table.columns.iter().filter_map(|column| Some((stored_name(&column.name), column, column.form?)));
    let names = vectors.clone().map(|(name, ..)| name).chain(spec.embeddings.keys().cloned()).collect_vec();
    if let Some(name) = names.iter().duplicates().next() {
        bail!("two vectors of {} would have the name `{name}`: omit one with --columns", table.name);
    }
    for (name, embedding) in &spec.embeddings {
        // Without their texts, all records would lose the vector.
        embedding.fields.iter().try_for_each(|path| table.column("its field", path).map(drop)).with_context(|| {
            format!("vector `{name}` needs its column, or `flotilla collections update {} --drop-vector {name}`", spec.name)
        })?;
    }
    change.drop_vectors.extend(spec.vectors.keys().filter(|name| !names.contains(name)).cloned());
    for (name, column, form) in vectors {
        let existing = spec.vectors.get(&name);
        let similar = existing.filter(|old| old.form.distance() == form.distance());
        let distance = match options.distances.get(&column.name) {
            Some(text) => {
                DISTANCES.into_iter().find(|distance| distance.to_string() == *text).with_context(|| {
                    format!("distance: must be one of {}, got `{text}`", DISTANCES.iter().join(", "))
                })?
            }
            None => similar.map(|old| old.distance).or(column.distance()).unwrap_or(form.distance()),
        };
        let dims = similar.filter(|_| column.has_sampled_dims).map_or(column.dims, |old| old.dims);
        if existing.is_some_and(|old| old.dims == dims && old.form == form && old.distance == distance) {
            continue;
        }
        change.drop_vectors.extend(existing.map(|_| name.clone()));
        if dims > 0 || form == VectorForm::Sparse {
            let index = if matches!(form, VectorForm::Dense(_)) {
                IndexKind::SERVER_DEFAULT
            } else {
                IndexKind::Flat
            };
            change.add_vectors.insert(name, VectorSpec { dims, distance, index, form });
        }
    }
    for (path, name) in &options.fields {
        let kind = FieldType::from_name(name).with_context(|| format!("field: `{name}` is not a type"))?;
        if spec.fields.get(path) != Some(&kind) {
            change.drop_fields.extend(spec.fields.get(path).map(|_| path.clone()));
            change.add_fields.insert(path.clone(), kind);
        }
    }
    for (path, kind) in &table.fields {
        let has_room = spec.fields.len() + change.add_fields.len() < FIELDS_MAX;
        if has_room && !spec.fields.contains_key(path) && check_path("", path).is_ok() {
            change.add_fields.entry(path.clone()).or_insert_with(|| kind.clone());
        }
    }
    Ok(change)
}

/// Whether `spec` has this name, rather than this alias, and was created for the table.
pub fn is_copy_of(spec: &CollectionSpec, name: &str, table: &Table) -> bool {
    spec.name == name && spec.annotations.get(SOURCE_ANNOTATION) == Some(&table.origin)
}

/// Returns the collection of a table.
///
/// # Errors
/// If it is missing, or was not created for this table.
pub async fn find_collection(client: &Client, name: &str, table: &Table) -> anyhow::Result<Collection> {
    let advice = "bring it back with `flotilla undo`, or repeat the command `flotilla sync`";
    let (collection, _) = match client.get_collection(name).await {
        Err(error) if *error.kind() == ErrorKind::NotFound => bail!("{error}: {advice}"),
        found => found?,
    };
    ensure!(
        is_copy_of(&collection.spec, name, table),
        "collection `{name}` is not a copy of {}: to make it one, repeat `flotilla sync` with --overwrite",
        table.origin
    );
    Ok(collection)
}

/// Returns notes for the user. `own` contains the vectors that do not depend on the table.
pub async fn create_collection(
    client: &Client,
    table: &Table,
    options: &v1::SyncTable,
    own: CollectionChange,
) -> anyhow::Result<Vec<String>> {
    let mut spec = CollectionSpec {
        name: options.collection.clone(),
        vectors: own.add_vectors,
        embeddings: own.embeddings,
        annotations: [(SOURCE_ANNOTATION.to_owned(), table.origin.clone())].into(),
        // The server chooses them.
        partitions: 0,
        strategy: Strategy::SERVER_DEFAULT,
        ..Default::default()
    };
    let change = schema_change(table, options, &spec)?;
    spec.vectors.extend(change.add_vectors);
    spec.lenient_fields = change.add_fields.keys().cloned().collect();
    spec.fields = change.add_fields;
    let created = client.create_collection(&spec).await?;
    let guesses = table.columns.iter().filter_map(|column| {
        let name = &column.name;
        let distance = column.form.filter(|_| column.distance().is_none() && !options.distances.contains_key(name))?.distance();
        Some(format!("the vector '{name}' has the distance {distance}, because its indexes select none that fits; see --distance"))
    });
    Ok(table.notes.iter().cloned().chain(guesses).chain(created.warnings).collect())
}
