//! A table with its collection: makes records equal to rows.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use anyhow::ensure;
use arrow_array::RecordBatch;
use flotilla_client::{
    Client, Collection, CollectionSpec, Distance, ErrorKind, Get, Key, Patch, Record, RecordParts, WriteMode,
};
use flotilla_model::components::rounded;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::Vector;
use flotilla_model::schema::check_key;
use flotilla_proto::convert::record_to_encoded;
use flotilla_proto::v1;
use flotilla_table::WriteColumns;
use itertools::Itertools as _;
use tokio::time::Instant;

use crate::collections::stored_name;
use crate::reader::{REPEATED_KEY, SourceCell, SourceRow, TableReader};
use crate::table::{Table, TableChanged};

/// A local model embeds only about 20 long texts per second, and changes wait for the running batch.
const EMBEDDED_ROWS_MAX: usize = 64;
const EMBEDDING_TIMEOUT: Duration = Duration::from_secs(600);
/// After this time, an overloaded server becomes the error of the sync.
const OVERLOAD_WAIT_MAX: Duration = Duration::from_secs(60);
const CONCURRENT_WRITES_MAX: usize = 16;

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
    /// `spec` must need no [`schema_change`](crate::schema_change).
    pub fn new(mut client: Client, table: Table, spec: CollectionSpec) -> anyhow::Result<Mirror> {
        let mut reader = TableReader::new(table)?;
        if !spec.embeddings.is_empty() {
            reader.rows_max = EMBEDDED_ROWS_MAX;
            client = client.with_long_timeout(EMBEDDING_TIMEOUT);
        }
        Ok(Mirror { reader, spec, client: client.bulk(CONCURRENT_WRITES_MAX) })
    }

    /// Returns a function that decides whether a write that starts now waits after a refusal.
    fn waits(&self) -> impl Fn(&flotilla_client::Error) -> bool {
        let started = Instant::now();
        move |error| {
            if error.is_model_pause() {
                tracing::warn!(collection = self.spec.name, "the sync waits: {error}");
            }
            error.is_model_pause() || started.elapsed() < OVERLOAD_WAIT_MAX
        }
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
        for SourceRow { key, cells } in rows {
            let mut record = cells.map(|cells| self.reader.record(&key, cells));
            if let Ok(record) = &mut record {
                self.adapt_vectors(record)?;
            }
            let stored_key = key.canonical();
            let problem = if checked.contains_key(&stored_key) {
                Some(REPEATED_KEY.to_owned())
            } else if !has_usual_notation(&key) {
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

    /// Returns the parts of a record that its row determines.
    pub(crate) fn compared_parts(&self) -> RecordParts {
        RecordParts { payload: true, vectors: self.spec.vectors.len() > self.spec.embeddings.len() }
    }

    /// Returns bytes that equal those of the stored record. Rounds the vectors as the server does.
    pub(crate) fn row_bytes(&self, mut record: Record) -> Vec<u8> {
        for (name, spec) in &self.spec.vectors {
            if let Some(vector) = record.vectors.get_mut(name) {
                *vector = rounded(spec, vector.clone());
            }
        }
        self.record_bytes(record)
    }

    /// Ignores the version and the derived vectors.
    pub(crate) fn record_bytes(&self, mut record: Record) -> Vec<u8> {
        let spec = &self.spec;
        record
            .vectors
            .retain(|name, _| spec.vectors.contains_key(name) && !spec.embeddings.contains_key(name));
        record_to_encoded(&Record { key: record.key.canonical(), version: 0, ..record })
    }

    /// Returns the records that exist, by key.
    pub(crate) async fn get(
        &self,
        keys: impl Iterator<Item = &Key>,
        parts: RecordParts,
    ) -> anyhow::Result<HashMap<Key, Record>> {
        let keys = keys.filter(|key| check_key("", key).is_ok()).map(Key::canonical).unique().collect_vec();
        let mut records = HashMap::new();
        for keys in keys.chunks(BATCH_MAX) {
            let found = self.client.get(&self.spec.name, Get::new(keys.to_vec()).with(parts)).await?;
            records.extend(found.records.into_iter().map(|record| (record.key.canonical(), record)));
        }
        Ok(records)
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
        let stored = self.get(rows.keys().filter_map(|key| former_keys.get(key)), RecordParts::ALL).await?;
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

    /// Like [`Mirror::write`]. Unless the table is plain, it omits the equal records, and patches those with
    /// equal vectors.
    pub(crate) async fn write_changes(
        &self,
        keys: &[Key],
        mut rows: CheckedRows,
    ) -> anyhow::Result<Vec<(Key, String)>> {
        if self.reader.table.is_plain() {
            return self.write(keys, rows).await;
        }
        // A record without a row can have any size, so only its existence is read.
        let without_row = keys.iter().filter(|key| !rows.contains_key(&key.canonical()));
        let deleted = self.get(without_row, RecordParts::KEY).await?.into_keys().collect_vec();
        let mut patches = Vec::new();
        for (key, stored) in
            self.get(rows.values().flatten().map(|row| &row.key), self.compared_parts()).await?
        {
            let Some(Ok(row)) = rows.get(&key) else { continue };
            let wanted = self.row_bytes(row.clone());
            if self.record_bytes(stored.clone()) == wanted {
                rows.remove(&key);
            } else {
                patches.extend(self.patch_for(row, stored, &wanted));
            }
        }
        for patches in patches.chunks(BATCH_MAX) {
            let waits = self.waits();
            let result = self.client.patch_despite_overload(&self.spec.name, patches.to_vec(), waits).await?;
            // A conflict shows the write of another client. The whole row replaces that.
            let conflicts: HashSet<Key> =
                result.conflicts.into_iter().map(|conflict| conflict.key.canonical()).collect();
            patches
                .iter()
                .filter(|patch| !conflicts.contains(&patch.key))
                .for_each(|patch| _ = rows.remove(&patch.key));
        }
        self.write(&deleted, rows).await
    }

    /// Returns a patch that gives a record the `wanted` bytes of its row, if it has vectors and keeps them.
    fn patch_for(&self, row: &Record, mut stored: Record, wanted: &[u8]) -> Option<Patch> {
        let mut embeddings = self.spec.embeddings.values();
        if self.spec.vectors.is_empty()
            || embeddings.any(|vector| vector.text(&stored.payload) != vector.text(&row.payload))
        {
            return None;
        }
        let mut patch = Patch::new(row.key.clone()).if_version(stored.version);
        let edit = &mut patch.edit;
        edit.unset.extend(stored.payload.keys().filter(|name| !row.payload.contains_key(*name)).cloned());
        let changed = row.payload.iter().filter(|(name, value)| stored.payload.get(*name) != Some(value));
        edit.set.extend(changed.map(|(name, value)| (name.clone(), value.clone())));
        // In a patch, a dot separates the steps of a path.
        let is_valid = edit.check("").is_ok() && edit.paths().all(|name| !name.contains('.'));
        stored.payload.retain(|name, _| row.payload.contains_key(name));
        stored.payload.extend(edit.set.clone());
        (is_valid && self.record_bytes(stored) == wanted).then_some(patch)
    }

    /// Stores a page of the first copy as a table, which the server checks. If that fails, the records show
    /// the rejected rows. Returns these rows.
    pub(crate) async fn copy(&self, rows: Vec<SourceRow>) -> anyhow::Result<Vec<(Key, String)>> {
        if let Some(table) = self.table(&rows).filter(|_| self.client.batch_size(rows.len()) == rows.len()) {
            let waits = self.waits();
            match self
                .client
                .upsert_table(&self.spec.name, &table, WriteMode::Upsert, Duration::ZERO, waits)
                .await
            {
                Ok(_) => return Ok(Vec::new()),
                Err(error) if *error.kind() != ErrorKind::FixRequest => return Err(error.into()),
                Err(_) => {}
            }
        }
        self.write(&[], self.check_rows(rows)?).await
    }

    /// Returns `None` if a row is invalid, or has a vector that is not dense.
    fn table(&self, rows: &[SourceRow]) -> Option<RecordBatch> {
        let keys = rows.iter().map(|row| row.key.canonical()).collect_vec();
        if rows.is_empty()
            || !keys.iter().all_unique()
            || !rows.iter().all(|row| has_usual_notation(&row.key))
        {
            return None;
        }
        let mut columns = WriteColumns::default();
        for (position, column) in self.reader.table.columns.iter().enumerate() {
            let mut values = Vec::new();
            let mut vectors = Vec::new();
            for row in rows {
                match row.cells.as_ref().ok()?.get(position)? {
                    SourceCell::Value(value) => values.push(value),
                    SourceCell::Vector(None) => vectors.push(None),
                    SourceCell::Vector(Some(vector)) => vectors.push(Some(vector.dense()?)),
                }
            }
            if column.form.is_none() {
                columns.add_values(&column.name, &values).ok()?;
            } else {
                columns.add_dense(&stored_name(&column.name), &vectors);
            }
        }
        columns.finish(&keys).ok()
    }

    /// Stores the rows, and deletes the records of the other `keys` and of rejected rows. Returns these rows.
    pub(crate) async fn write(&self, keys: &[Key], rows: CheckedRows) -> anyhow::Result<Vec<(Key, String)>> {
        let mut deleted = keys.iter().map(Key::canonical).filter(|key| !rows.contains_key(key)).collect_vec();
        let (records, mut rejected): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|(key, record)| record.map_err(|reason| (key, reason))).partition_result();
        let mut batches = records.chunks(self.client.batch_size(records.len().max(1))).collect_vec();
        while let Some(batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            let waits = self.waits();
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

fn has_usual_notation(key: &Key) -> bool {
    let stored = key.canonical();
    *key == stored || stored.notations().contains(key)
}

/// Whether a model has refused a text, or the vectors of the texts exceed the size of a request.
fn is_caused_by_text(error: &flotilla_client::Error) -> bool {
    *error.kind() == ErrorKind::FixRequest
        && (error.to_string().starts_with("record `")
            || error.violations().iter().any(|violation| violation.field == "request"))
}
