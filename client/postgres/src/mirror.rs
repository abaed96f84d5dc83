//! A table with its collection: adapts the schema, and makes records equal to rows.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_client::{
    Client, Collection, CollectionChange, CollectionSpec, Distance, ErrorKind, FieldType, Get, IndexKind,
    Key, Record, RecordParts, VectorSpec, WriteMode,
};
use flotilla_model::limits::FIELDS_MAX;
use flotilla_model::record::Vector;
use flotilla_model::schema::{VectorForm, check_key, check_path};
use flotilla_proto::v1;
use itertools::Itertools as _;
use tokio::time::Instant;

use crate::reader::{SourceRow, TableChanged, TableReader};
use crate::table::Table;

/// The annotation with [`Table::origin`]. A sync never writes to a collection without it.
pub const SOURCE_ANNOTATION: &str = "flotilla.source";
/// A local model embeds only about 20 long texts per second, and changes wait for the running batch.
const EMBEDDED_ROWS_MAX: usize = 64;
const EMBEDDING_TIMEOUT: Duration = Duration::from_secs(600);
/// After this time, an overloaded server becomes the error of the sync.
const OVERLOAD_WAIT_MAX: Duration = Duration::from_secs(60);
const CONCURRENT_WRITES_MAX: usize = 16;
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

/// The record of each row or the reason for its rejection, by the key of the record.
pub(crate) type CheckedRows = BTreeMap<Key, Result<Record, String>>;

/// See the module.
#[derive(Debug)]
pub struct Mirror {
    pub(crate) reader: TableReader,
    pub(crate) spec: CollectionSpec,
    pub(crate) client: Client,
}

impl Mirror {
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
        let is_own = collection.spec.name == name
            && collection.spec.annotations.get(SOURCE_ANNOTATION) == Some(&table.origin);
        ensure!(
            is_own,
            "collection `{name}` is not a copy of {}: to make it one, repeat `flotilla sync` with --overwrite",
            table.origin
        );
        Ok(collection)
    }

    /// `spec` must need no [`schema_change`].
    pub fn new(mut client: Client, table: Table, spec: CollectionSpec) -> anyhow::Result<Mirror> {
        let mut reader = TableReader::new(table)?;
        if !spec.embeddings.is_empty() {
            reader.rows_max = EMBEDDED_ROWS_MAX;
            client = client.with_long_timeout(EMBEDDING_TIMEOUT);
        }
        Ok(Mirror { reader, spec, client: client.bulk(CONCURRENT_WRITES_MAX) })
    }

    /// Fails if a user has changed the fields or the vectors of the collection. Wakes no partition.
    pub(crate) async fn check_schema(&self) -> anyhow::Result<()> {
        let known = &self.spec;
        let request =
            v1::ListCollectionsRequest { prefix: known.name.clone(), page_size: 1, ..Default::default() };
        let is_same = self.client.find_collections(request).await?.collections.iter().all(
            |Collection { spec, .. }| {
                spec.checked_fields().eq(known.checked_fields())
                    && (!spec.strict || spec.fields == known.fields)
                    && spec.vectors.keys().eq(known.vectors.keys())
            },
        );
        ensure!(is_same, TableChanged(format!("collection `{}`", known.name)));
        Ok(())
    }

    /// Applies the checks of the server, so that one row cannot fail its batch.
    pub(crate) fn check_rows(&self, rows: Vec<SourceRow>) -> anyhow::Result<CheckedRows> {
        let mut checked = CheckedRows::new();
        for SourceRow { key, mut record } in rows {
            if let Ok(record) = &mut record {
                self.adapt_vectors(record)?;
            }
            let stored_key = key.canonical();
            let problem = if checked.contains_key(&stored_key) {
                Some("key: several rows have notations of this UUID".to_owned())
            } else if key != stored_key && !stored_key.notations().contains(&key) {
                Some(format!("key: `{key}` is a UUID in an unusual notation, such as mixed case"))
            } else {
                record
                    .as_ref()
                    .ok()
                    .and_then(|record| Some(self.spec.check_record("row", record).err()?.to_string()))
            };
            checked.insert(stored_key, problem.map_or(record, Err));
        }
        Ok(checked)
    }

    /// Omits the vectors that match nothing, as the indexes of pgvector do.
    fn adapt_vectors(&self, record: &mut Record) -> Result<(), TableChanged> {
        for (column, mut vector) in std::mem::take(&mut record.vectors) {
            if vector.value_count() == 0 {
                continue;
            }
            let name = stored_name(&column);
            // A column without a size has received its first value.
            let spec =
                self.spec.vectors.get(&name).ok_or_else(|| TableChanged(self.reader.table.name.clone()))?;
            if let (Vector::Multi(members), Distance::Cosine) = (&mut vector, spec.distance) {
                members.retain(|values| values.iter().any(|value| *value != 0.0));
            }
            if !spec.lacks_direction(&vector) {
                record.vectors.insert(name, vector);
            }
        }
        Ok(())
    }

    /// Returns the records that exist, by key.
    pub(crate) async fn get(&self, keys: impl Iterator<Item = &Key>) -> anyhow::Result<HashMap<Key, Record>> {
        let keys = keys.filter(|key| check_key("", key).is_ok()).map(Key::canonical).unique().collect_vec();
        if keys.is_empty() {
            return Ok(HashMap::new());
        }
        let found = self.client.get(&self.spec.name, Get::new(keys).with(RecordParts::ALL)).await?;
        Ok(found.records.into_iter().map(|record| (record.key.canonical(), record)).collect())
    }

    /// Copies the derived vectors to rows with a new key. The server only reuses those of the same key.
    pub(crate) async fn keep_embeddings(
        &self,
        rows: &mut CheckedRows,
        former_keys: &HashMap<Key, Key>,
    ) -> anyhow::Result<()> {
        if self.spec.embeddings.is_empty() {
            return Ok(());
        }
        let stored = self.get(rows.keys().filter_map(|key| former_keys.get(key))).await?;
        for record in rows.values_mut().flatten() {
            let Some(former) = former_keys.get(&record.key).and_then(|key| stored.get(key)) else { continue };
            for (name, embedding) in &self.spec.embeddings {
                if embedding.text(&former.payload) == embedding.text(&record.payload) {
                    record
                        .vectors
                        .extend(former.vectors.get(name).map(|vector| (name.clone(), vector.clone())));
                }
            }
        }
        Ok(())
    }

    /// Stores the rows, and deletes the records of the other `keys` and of rejected rows. Returns these rows.
    pub(crate) async fn write(&self, keys: &[Key], rows: CheckedRows) -> anyhow::Result<Vec<(Key, String)>> {
        let mut deleted = keys.iter().map(Key::canonical).filter(|key| !rows.contains_key(key)).collect_vec();
        let (records, mut rejected): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|(key, record)| record.map_err(|reason| (key, reason))).partition_result();
        let mut batches = records.chunks(self.client.batch_size(records.len().max(1))).collect_vec();
        while let Some(batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            let started = Instant::now();
            let waits = |_: &_| started.elapsed() < OVERLOAD_WAIT_MAX;
            let upsert = self.client.upsert_despite_overload(
                &self.spec.name,
                batch,
                WriteMode::Upsert,
                Duration::ZERO,
                waits,
            );
            match (upsert.await, batch) {
                (Ok(_), _) => {}
                (Err(error), _) if !is_caused_by_text(&error) => return Err(error.into()),
                (Err(error), [record]) => rejected.push((record.key.clone(), error.to_string())),
                (Err(_), _) => batches.extend(batch.chunks(batch.len().div_ceil(2))),
            }
        }
        deleted.extend(rejected.iter().map(|(key, _)| key.clone()));
        deleted.retain(|key| check_key("", key).is_ok());
        for keys in deleted.chunks(self.reader.rows_max) {
            self.client.delete_keys(&self.spec.name, keys.iter().cloned()).await?;
        }
        Ok(rejected)
    }
}

/// Whether a model has refused a text, or the vectors of the texts exceed the size of a request.
fn is_caused_by_text(error: &flotilla_client::Error) -> bool {
    *error.kind() == ErrorKind::FixRequest
        && (error.to_string().starts_with("record `")
            || error.violations().iter().any(|violation| violation.field == "request"))
}
