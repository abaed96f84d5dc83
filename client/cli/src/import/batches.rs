//! Joins records and vectors by row number and cuts them into batches.

use std::collections::VecDeque;
use std::fs::File;
use std::io::BufReader;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_formats::read::csv::{EXPORTED_KEY, VECTOR_PREFIX};
use flotilla_formats::read::field_paths::remove_field;
use flotilla_formats::read::records::Records;
use flotilla_formats::read::row::{InvalidRow, RowPosition};
use flotilla_formats::read::row_keys::RowKeys;
use flotilla_formats::read::source::SAMPLE_ROWS;
use flotilla_formats::read::vector_encoding::{VectorEncoding, is_byte_list};
use flotilla_formats::record_size::{payload_bytes, weight};
use flotilla_formats::vector_file::VectorFileReader;
use flotilla_model::limits::BATCH_MAX;
use flotilla_model::record::{Key, Payload, Record, Value, Vector};
use flotilla_model::schema::CollectionSpec;
use flotilla_table::layout::{DERIVED_FROM, may_have_integers};

use super::batch::{Batch, RejectedRow, RowContent};
use super::derived_vectors;
use super::derived_vectors::TEXT_BYTES;
use super::key_field::KeyField;
use super::repeated_keys::SeenKeys;
use crate::json;

/// Estimated size at which a batch ends early. This is well below the maximum message size.
const BATCH_BYTES: usize = 8 << 20;
/// Maximum estimated size of the batches that are read ahead.
const AHEAD_BYTES: usize = 64 << 20;

/// Name and open file of the vectors to import.
pub type Vectors = (String, VectorFileReader<BufReader<File>>);

/// Iterator over the batches of an import.
#[derive(Default)]
pub struct Batches {
    /// The reader of the rows.
    pub records: Records,
    vectors: Option<Vectors>,
    /// The names of vectors, and the record fields that contain them.
    pub fields: Vec<(String, String)>,
    /// Meaning of the components, if they are bytes.
    pub encoding: VectorEncoding,
    /// Number of vectors in the current batch that were lists of bytes.
    byte_vectors: usize,
    /// Columns of an export without a schema that contain vectors, which are not part of the payload.
    vector_columns: Vec<String>,
    /// Exported vectors that the model of the collection replaces.
    outdated_vectors: Vec<String>,
    /// Number of records without vectors.
    pub without_vector: Arc<AtomicU64>,
    /// The field with the keys.
    pub key: Option<String>,
    /// The key field, if the collection declares it.
    declared_key: Option<KeyField>,
    /// Whether the key field is the key column of an export without a schema, which is not part of the
    /// payload.
    pub removes_key: bool,
    /// Creates the keys of rows without a key field.
    pub row_keys: RowKeys,
    /// Whether the rows are whole records.
    pub whole: bool,
    /// The maximum number of records in a batch.
    pub size: usize,
    /// Whether the server embeds the texts, so that batches of long ones must be small.
    pub has_model: bool,
    /// If present, a repeated key is an error.
    pub seen_keys: Option<SeenKeys>,
    row: u64,
    /// Batches that were read ahead.
    buffered: VecDeque<Batch>,
}

impl Batches {
    /// Creates batches of at most `size` records. `key` is the key field; without it, the row number becomes
    /// the key.
    pub fn new(records: Records, vectors: Option<Vectors>, key: Option<String>, size: usize) -> Batches {
        let whole = records.has_whole_records();
        let removes_key = key.as_deref() == Some(EXPORTED_KEY)
            && (records.starts_with_exported_key() || !records.exported_vectors().is_empty());
        let size = size.clamp(1, BATCH_MAX);
        Batches { records, vectors, key, removes_key, whole, size, ..Batches::default() }
    }

    /// Converts the key field to the type that the collection declares for it, and omits the vectors of other
    /// models.
    pub fn for_collection(self, spec: &CollectionSpec) -> Batches {
        let declared_key = self.key.as_deref().and_then(|name| KeyField::new(spec, name));
        Batches { declared_key, outdated_vectors: derived_vectors::outdated(&self.records, spec), ..self }
    }

    /// Reads the columns of an export without a schema as the vectors for which `is_read` holds. Omits those,
    /// and the columns of the collection's vectors, from the payload.
    pub fn with_vector_columns(
        mut self,
        spec: Option<&CollectionSpec>,
        is_read: impl Fn(&str) -> bool,
    ) -> Batches {
        let has_no_field = self.fields.is_empty();
        for column in self.records.exported_vectors() {
            let name = column.trim_prefix(VECTOR_PREFIX);
            let is_derived = spec.is_some_and(|spec| spec.embeddings.contains_key(name));
            if is_read(name) && !is_derived {
                self.fields.push((name.to_owned(), column.to_owned()));
            } else if spec.map_or(has_no_field, |spec| spec.vectors.contains_key(name)) {
                self.vector_columns.push(column.to_owned());
            }
        }
        self
    }

    /// Calls `visit` with the batches of about the next `rows` rows, until it returns `Break`.
    /// [`Batches::next_batch`] returns them again.
    pub fn read_ahead(
        &mut self,
        rows: usize,
        mut visit: impl FnMut(&Batch) -> anyhow::Result<ControlFlow<()>>,
    ) -> anyhow::Result<()> {
        let mut row_count = 0;
        let mut bytes = 0;
        let mut position = 0;
        while row_count < rows && bytes < AHEAD_BYTES {
            if position == self.buffered.len() {
                let Some(batch) = self.read_batch()? else { break };
                self.buffered.push_back(batch.without_table()?);
            }
            let batch = &self.buffered[position];
            if visit(batch)?.is_break() {
                break;
            }
            row_count += batch.records.len() + batch.rejects.len();
            bytes += batch.records.iter().map(weight).sum::<usize>();
            position += 1;
        }
        Ok(())
    }

    /// Visits batches until `visit` breaks: those of `survey`, which reads the input a second time, or else
    /// the first rows of an input that can be read only once.
    pub fn inspect(
        &mut self,
        survey: Option<Batches>,
        mut visit: impl FnMut(&Batch) -> anyhow::Result<ControlFlow<()>>,
    ) -> anyhow::Result<()> {
        let Some(mut survey) = survey else { return self.read_ahead(SAMPLE_ROWS, visit) };
        while let Some(batch) = survey.next_batch()?
            && visit(&batch)?.is_continue()
        {}
        Ok(())
    }

    /// Returns the next batch and the reader of the rows. [`Batches::next_batch`] returns the batch again.
    pub fn first_batch(&mut self) -> anyhow::Result<Option<(&Batch, &Records)>> {
        self.read_ahead(1, |_| Ok(ControlFlow::Break(())))?;
        Ok(self.buffered.front().map(|batch| (batch, &self.records)))
    }

    /// Skips rows that an earlier run imported.
    ///
    /// # Errors
    /// Returns read errors, and an error if the input has fewer rows.
    pub fn skip(&mut self, rows: u64) -> anyhow::Result<()> {
        while self.row < rows {
            let has_row = if self.whole {
                self.records.next_record()?.is_some()
            } else {
                self.records.next_row()?.is_some()
            };
            anyhow::ensure!(has_row, "the input has {} records, but {rows} were imported before", self.row);
            self.next_vector()?;
            self.row += 1;
        }
        Ok(())
    }

    /// Returns the next batch, or `None` at the end of the records.
    pub fn next_batch(&mut self) -> anyhow::Result<Option<Batch>> {
        self.next_to_send()?.map(Batch::without_table).transpose()
    }

    /// Like [`Batches::next_batch`], but the batch can have a [table](Batch::table).
    pub fn next_to_send(&mut self) -> anyhow::Result<Option<Batch>> {
        let mut batch = if self.buffered.is_empty() { self.read_batch()? } else { self.buffered.pop_front() };
        if let (Some(batch), Some(field)) = (&mut batch, &mut self.declared_key) {
            batch.records.iter_mut().for_each(|record| field.convert(record));
        }
        for name in &self.outdated_vectors {
            for record in batch.iter_mut().flat_map(|batch| &mut batch.records) {
                record.vectors.remove(name);
            }
        }
        Ok(batch)
    }

    /// Returns the next rows as a table, if they need no conversion.
    fn read_table(&mut self) -> anyhow::Result<Option<Batch>> {
        if self.whole || self.removes_key || self.has_model || self.vectors.is_some() {
            return Ok(None);
        }
        let Some(plain) = self.records.next_plain_rows(self.size)? else { return Ok(None) };
        let rows = self.row..self.row + plain.len as u64;
        self.row = rows.end;
        self.without_vector.fetch_add((plain.len - plain.vectors) as u64, Ordering::Relaxed);
        let last = self.records.position();
        let places = rows.clone().map(|row| RowPosition { row, ..last.clone() }).collect();
        let keys = if self.key.is_some() {
            plain.keys
        } else {
            rows.clone().map(|row| self.row_keys.key(row)).collect()
        };
        let table = plain.columns.finish(&keys)?;
        let converts_key = self
            .declared_key
            .as_ref()
            .is_some_and(|field| field.converts(|name| may_have_integers(&table, name)));
        let records = keys.into_iter().map(Record::new).collect();
        let batch = Batch { rows, places, records, table: Some(table), ..Batch::default() };
        Ok(Some(if converts_key { batch.without_table()? } else { batch }))
    }

    fn read_batch(&mut self) -> anyhow::Result<Option<Batch>> {
        let batch = match self.read_table()? {
            Some(table) => Some(table),
            None => self.read_records()?,
        };
        if let (Some(batch), Some(keys)) = (&batch, &mut self.seen_keys) {
            keys.add(batch)?;
        }
        Ok(batch)
    }

    fn read_records(&mut self) -> anyhow::Result<Option<Batch>> {
        let mut batch = Batch { rows: self.row..self.row, whole: self.whole, ..Batch::default() };
        let mut bytes = 0;
        let mut text_bytes = 0;
        while batch.records.len() + batch.rejects.len() < self.size
            && bytes < BATCH_BYTES
            && text_bytes < self.size * TEXT_BYTES
        {
            let Some((position, record)) = self.next_record()? else { break };
            batch.rows.end = self.row;
            match record {
                Ok(record) => {
                    self.without_vector.fetch_add(u64::from(record.vectors.is_empty()), Ordering::Relaxed);
                    bytes += weight(&record);
                    text_bytes += if self.has_model { payload_bytes(&record.payload) } else { 0 };
                    batch.push(position, record);
                }
                Err(reject) => {
                    bytes += reject.reason.len() + reject.content.estimated_bytes();
                    batch.rejects.push(reject);
                }
            }
        }
        if batch.rows.is_empty() {
            self.check_end()?;
            return Ok(None);
        }
        batch.byte_vectors = std::mem::take(&mut self.byte_vectors);
        self.row_keys.finish_batch(&batch.places, &mut batch.records);
        Ok(Some(batch))
    }

    /// Returns the next row as a record or as a [`RejectedRow`], or `None` at the end.
    fn next_record(&mut self) -> anyhow::Result<Option<(RowPosition, Result<Record, RejectedRow>)>> {
        let (position, record) = if self.whole {
            let Some(record) = self.records.next_record()? else { return Ok(None) };
            let position = self.records.position();
            (position.clone(), record.map_err(|invalid_row| RejectedRow::text(position, invalid_row)))
        } else {
            let Some(payload) = self.records.next_row()? else { return Ok(None) };
            let position = self.records.position();
            let vector = self.next_vector()?;
            let record = match payload {
                Ok(payload) => self.record(&position, payload, vector),
                Err(invalid_row) => Err(RejectedRow::text(position.clone(), invalid_row)),
            };
            (position, record)
        };
        self.row += 1;
        Ok(Some((position, record)))
    }

    /// Rejects surplus vectors. For standard input, the number of records is only known at its end.
    fn check_end(&self) -> anyhow::Result<()> {
        let vectors = self.vectors.as_ref().map_or(self.row, |(_, file)| file.rows());
        anyhow::ensure!(vectors == self.row, "the input has {} records but {vectors} vectors", self.row);
        Ok(())
    }

    fn next_vector(&mut self) -> anyhow::Result<Option<(String, Vector)>> {
        let Some((name, file)) = &mut self.vectors else { return Ok(None) };
        let mut vector = Vec::with_capacity(file.columns());
        let row = self.row;
        anyhow::ensure!(file.next_f32(&mut vector)?, "the input has only {row} vectors but more records");
        let decoded = self.encoding.decode(Vector::Dense(vector));
        let vector = decoded.map_err(|error| anyhow::anyhow!("vector {row}: {error}"))?;
        Ok(Some((name.clone(), vector)))
    }

    fn record(
        &mut self,
        position: &RowPosition,
        mut payload: Payload,
        vector: Option<(String, Vector)>,
    ) -> Result<Record, RejectedRow> {
        let key = self.key_of(position.row, &payload);
        match key.and_then(|key| Ok((key, self.vectors_of(&mut payload)?))) {
            Ok((key, field_vectors)) => {
                if self.removes_key {
                    payload.remove(EXPORTED_KEY);
                }
                for column in &self.vector_columns {
                    remove_field(&mut payload, column);
                }
                let vectors = vector.into_iter().chain(field_vectors).collect();
                let sources = self.removes_key.then(|| payload.remove(DERIVED_FROM)).flatten();
                let sources = sources.as_ref().map(json::value_to).unwrap_or_default();
                json::without_edited_vectors(Record { vectors, payload, ..Record::new(key) }, sources)
                    .map_err(|reason| RejectedRow::text(position.clone(), InvalidRow::new(reason, b"")))
            }
            Err(reason) => {
                Err(RejectedRow { place: position.clone(), reason, content: RowContent::Fields(payload) })
            }
        }
    }

    /// Removes the vectors from their payload fields and returns them. Skips fields that are missing or null.
    fn vectors_of(&mut self, payload: &mut Payload) -> Result<Vec<(String, Vector)>, String> {
        let mut vectors = Vec::new();
        for (name, field) in &self.fields {
            let vector_json = match json::field(payload, field) {
                None | Some(Value::Null) => continue,
                // CSV cells contain the JSON as text.
                Some(Value::Text(text)) => serde_json::from_str(text).unwrap_or_default(),
                Some(value) => json::value_to(value),
            };
            let vector = json::vector_from(&vector_json)
                .map_err(str::to_owned)
                .and_then(|vector| self.encoding.decode(vector));
            vectors.push((name.clone(), vector.map_err(|error| format!("field `{field}`: {error}"))?));
            self.byte_vectors += usize::from(is_byte_list(&vector_json));
            remove_field(payload, field);
        }
        Ok(vectors)
    }

    fn key_of(&self, row: u64, payload: &Payload) -> Result<Key, String> {
        let Some(field) = &self.key else { return Ok(self.row_keys.key(row)) };
        if let Some(key) = self.records.key() {
            return Ok(key.clone());
        }
        let value = json::field(payload, field);
        let value = value.ok_or_else(|| format!("the key field `{field}` is missing"))?;
        json::key_of(value).ok_or_else(|| {
            let text = json::value_to(value);
            format!("field `{field}` is {text}; {}", json::KEY_FORMAT)
        })
    }
}

impl RejectedRow {
    fn text(place: RowPosition, InvalidRow { reason, text }: InvalidRow) -> RejectedRow {
        RejectedRow { place, reason, content: RowContent::Text(text) }
    }
}

impl RowContent {
    fn estimated_bytes(&self) -> usize {
        match self {
            RowContent::Text(text) => text.len(),
            RowContent::Fields(payload) => payload_bytes(payload),
            RowContent::Whole(record) => weight(record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batches(text: &str, key: Option<&str>, size: usize) -> Vec<Batch> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.jsonl");
        std::fs::write(&path, text).unwrap();
        let mut batches = Batches::new(
            flotilla_formats::read::input::open_records(&path).unwrap(),
            None,
            key.map(str::to_owned),
            size,
        );
        std::iter::from_fn(|| batches.next_batch().unwrap()).collect()
    }

    #[test]
    fn row_numbers_become_keys() {
        let got = batches("{\"a\":1}\n{\"a\":2}\nnonsense\n{\"a\":4}\n", None, 3);
        assert_eq!(got.len(), 2);
        let rows = |batch: &Batch| batch.places.iter().map(|position| position.row).collect::<Vec<u64>>();
        assert_eq!((rows(&got[0]), rows(&got[1])), (vec![0, 1], vec![3]));
        assert_eq!((got[0].rows.clone(), got[1].rows.clone()), (0..3, 3..4));
        assert_eq!(got[1].records[0].key, Key::Number(3));
        let reject = &got[0].rejects[0];
        assert_eq!((reject.place.row, reject.place.to_string()), (2, "line 3".to_owned()));
        assert_eq!(reject.content, RowContent::Text("nonsense".to_owned()));
    }

    #[test]
    fn rows_without_valid_key_are_rejected() {
        let got = batches("{\"id\":\"x\"}\n{\"id\":7}\n{\"id\":7.5}\n{\"id\":null}\n{}\n", Some("id"), 100);
        let keys: Vec<&Key> = got[0].records.iter().map(|record| &record.key).collect();
        assert_eq!(keys, [&Key::from("x"), &Key::from(7)]);
        let reasons: Vec<&str> = got[0].rejects.iter().map(|reject| reject.reason.as_str()).collect();
        assert_eq!(reasons[0], "field `id` is 7.5; a key must be text or an integer");
        assert_eq!(reasons[2], "the key field `id` is missing");
    }

    #[test]
    fn vector_field_is_removed_from_payload() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.jsonl");
        let sparse = r#"{"a":1,"v":{"indices":[2,5],"values":[1,0.5]}}"#;
        std::fs::write(&path, format!("{sparse}\n{{\"v\":[[1,2],[3,4]]}}\n{{\"a\":2}}\n{{\"v\":\"x\"}}\n"))
            .unwrap();
        let batches =
            Batches::new(flotilla_formats::read::input::open_records(&path).unwrap(), None, None, 10);
        let fields = vec![("words".to_owned(), "v".to_owned())];
        let mut batches = Batches { fields, ..batches };
        let batch = batches.next_batch().unwrap().unwrap();
        assert_eq!(batches.without_vector.load(Ordering::Relaxed), 1);
        let vectors: Vec<Option<&Vector>> =
            batch.records.iter().map(|record| record.vectors.get("words")).collect();
        let sparse = vec![(2, 1.0), (5, 0.5)].into();
        let several = vec![vec![1.0, 2.0], vec![3.0, 4.0]].into();
        assert_eq!(vectors, [Some(&sparse), Some(&several), None]);
        assert_eq!(batch.records[0].payload, Payload::from([("a".into(), 1.into())]));
        assert!(batch.rejects[0].reason.starts_with("field `v`: a vector is"), "{:?}", batch.rejects);
    }

    #[test]
    fn vector_field_can_be_a_path() {
        let row = r#"{"doc": {"embedding": [1], "lang": "en"}, "x": {"y": 1}, "a.b": {"c": 2}}"#;
        let serde_json::Value::Object(fields) = serde_json::from_str(row).unwrap() else { panic!("{row}") };
        let mut payload = json::payload_from(fields);
        assert!(["doc.embedding", "x.y", "a.b.c"].iter().all(|path| remove_field(&mut payload, path)));
        assert!(!remove_field(&mut payload, "doc.embedding") && !remove_field(&mut payload, "doc.lang.x"));
        assert_eq!(json::payload_to(&payload).to_string(), r#"{"doc":{"lang":"en"}}"#);
    }

    #[test]
    fn skip_continues_after_imported_rows() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.jsonl");
        std::fs::write(&path, "{\"a\":1}\nbad\n{\"a\":3}\n").unwrap();
        let open =
            || Batches::new(flotilla_formats::read::input::open_records(&path).unwrap(), None, None, 10);
        let mut batches = open();
        batches.skip(2).unwrap();
        let batch = batches.next_batch().unwrap().unwrap();
        assert_eq!((batch.rows, batch.records[0].key.clone()), (2..3, Key::Number(2)));
        assert!(batches.next_batch().unwrap().is_none());
        open().skip(3).unwrap();
        let error = open().skip(4).unwrap_err().to_string();
        assert_eq!(error, "the input has 3 records, but 4 were imported before");
    }

    #[test]
    fn whole_records_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.jsonl");
        let line = r#"{"key":"k","version":9,"payload":{"a":1},"vectors":{"v":[0.5]}}"#;
        std::fs::write(&path, format!("{line}\n{{\"a\":1}}\n")).unwrap();
        let mut batches =
            Batches::new(flotilla_formats::read::input::open_records(&path).unwrap(), None, None, 10);
        batches.whole = true;
        let batch = batches.next_batch().unwrap().unwrap();
        assert_eq!(batch.records, [Record::new("k").field("a", 1).vector("v", vec![0.5])]);
        assert_eq!(batch.rejects[0].reason, "`key` is missing");
    }

    #[test]
    fn key_column_of_an_export_is_not_a_field() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.csv");
        std::fs::write(&path, "key,n\nk,1\n").unwrap();
        let mut batches = Batches::new(
            flotilla_formats::read::input::open_records(&path).unwrap(),
            None,
            Some("key".into()),
            10,
        );
        assert_eq!(batches.next_batch().unwrap().unwrap().records, [Record::new("k").field("n", 1)]);
    }

    #[test]
    fn batches_read_ahead_are_returned_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.jsonl");
        std::fs::write(&path, "{\"a\":1}\nbad\n{\"a\":3}\n{\"a\":4}\n").unwrap();
        let mut batches =
            Batches::new(flotilla_formats::read::input::open_records(&path).unwrap(), None, None, 1);
        let mut visited = Vec::new();
        batches
            .read_ahead(9, |batch| {
                visited.push(batch.rows.start);
                Ok(if batch.rows.start == 1 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })
            .unwrap();
        assert_eq!(visited, [0, 1]);
        visited.clear();
        batches
            .read_ahead(3, |batch| {
                visited.push(batch.rows.start);
                Ok(ControlFlow::Continue(()))
            })
            .unwrap();
        assert_eq!(visited, [0, 1, 2]);
        let rows: Vec<u64> =
            std::iter::from_fn(|| batches.next_batch().unwrap()).map(|batch| batch.rows.start).collect();
        assert_eq!(rows, [0, 1, 2, 3]);
    }

    #[test]
    fn large_rows_end_batch_early() {
        let row = format!("{{\"a\":\"{}\"}}\n", "x".repeat(3 << 20));
        assert_eq!(batches(&row.repeat(7), None, 500).len(), 3);
    }
}
