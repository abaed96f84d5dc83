//! Writes Parquet exports: the table of a scan, with the schema of the collection in the metadata
//! ([`ExportLayout`]). `docs/src/import-export.md` describes the columns.

use std::sync::Arc;

use anyhow::ensure;
use arrow_array::{RecordBatch, StringArray};
use arrow_schema::{DataType, Field, Schema, SchemaRef};
use flotilla_model::schema::CollectionSpec;
use flotilla_table::TableRows;
use flotilla_table::layout::{self, DERIVED_FROM, KEY, Role};
use parquet::arrow::arrow_writer::{ArrowWriter, ArrowWriterOptions};
use parquet::basic::{Compression, ZstdLevel};
use parquet::file::properties::WriterProperties;

use super::export_output::ExportOutput;
use crate::json;
use crate::read::parquet::ExportLayout;

/// Limits of a row group, which the writer keeps in memory.
const GROUP_ROWS: usize = 50_000;
const GROUP_BYTES: usize = 64 << 20;

/// An open Parquet file.
pub struct ParquetExporter {
    file: ArrowWriter<ExportOutput>,
    schema: SchemaRef,
    /// Present if the file has derived vectors, and so the column [`DERIVED_FROM`].
    spec: Option<CollectionSpec>,
}

impl ParquetExporter {
    /// Creates a file with the columns of a scan. The user can select another name for the key column.
    pub fn begin(
        out: ExportOutput,
        key_column: Option<&str>,
        spec: &CollectionSpec,
        scan: &Schema,
    ) -> anyhow::Result<ParquetExporter> {
        let key = key_column.unwrap_or(KEY);
        ensure!(
            key == KEY || scan.column_with_name(key).is_none(),
            "--key-column: the collection has a field or a vector `{key}`; choose another name"
        );
        let columns = scan.fields().iter().map(|column| {
            Field::clone(column).with_name(if column.name() == KEY { key } else { column.name().as_str() })
        });
        let is_derived =
            |role: &Role| matches!(role, Role::Vector(name) if spec.embeddings.contains_key(name));
        let has_derived = layout::roles(scan, spec)?.iter().any(is_derived);
        let sources = has_derived.then(|| Field::new(DERIVED_FROM, DataType::Utf8, true));
        let schema = Arc::new(Schema::new(columns.chain(sources).collect::<Vec<_>>()));
        let layout = ExportLayout { collection: serde_json::to_value(spec)?, key: key.to_owned(), old: None };
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_max_row_group_row_count(Some(GROUP_ROWS))
            .set_max_row_group_bytes(Some(GROUP_BYTES))
            // Selects the standard names for the levels of lists.
            .set_coerce_types(true)
            .set_key_value_metadata(Some(vec![layout.to_metadata()?]));
        // Without the schema of Arrow, readers see lists of any size, which all of them support.
        let options =
            ArrowWriterOptions::new().with_properties(properties.build()).with_skip_arrow_metadata(true);
        Ok(ParquetExporter {
            file: ArrowWriter::try_new_with_options(out, Arc::clone(&schema), options)?,
            schema,
            spec: has_derived.then(|| spec.clone()),
        })
    }

    /// Buffers the rows of a batch, and writes complete row groups.
    pub fn write(&mut self, batch: &RecordBatch) -> anyhow::Result<()> {
        let mut columns = batch.columns().to_vec();
        if let Some(spec) = &self.spec {
            let rows = TableRows::new(batch, spec)?;
            let sources = (0..batch.num_rows())
                .map(|row| Ok(json::vector_sources(&rows.record(row)?, spec).map(|json| json.to_string())));
            columns.push(Arc::new(sources.collect::<anyhow::Result<StringArray>>()?));
        }
        Ok(self.file.write(&RecordBatch::try_new(Arc::clone(&self.schema), columns)?)?)
    }

    /// Completes the file and returns its size in bytes.
    pub fn finish(self) -> anyhow::Result<u64> {
        self.file.into_inner()?.finish()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::record::Record;
    use flotilla_model::schema::{Distance, FieldType, IndexKind, VectorForm, VectorSpec};
    use flotilla_table::{Decoder, PageBuilder, Selection, TableShape, ipc};

    use super::*;
    use crate::tests::payload;

    fn spec(fields: &[(&str, FieldType)]) -> CollectionSpec {
        let dense = VectorSpec::new(2, Distance::Cosine, IndexKind::default());
        let sparse = VectorSpec { dims: 0, form: VectorForm::Sparse, ..dense };
        CollectionSpec {
            vectors: [("v".to_owned(), dense), ("words".to_owned(), sparse)].into(),
            fields: fields.iter().map(|(path, kind)| ((*path).to_owned(), kind.clone())).collect(),
            ..CollectionSpec::default()
        }
    }

    /// Writes records and reads them again. Returns them with the names of the columns.
    fn written(spec: &CollectionSpec, records: &[Record]) -> (Vec<Record>, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.parquet");
        let page = |schema: &bytes::Bytes| {
            let mut page = PageBuilder::new(schema, spec).unwrap();
            records.iter().for_each(|record| page.add_record(record.clone(), spec).unwrap());
            page.finish().unwrap()
        };
        let all = Selection { with_payload: true, with_vectors: true, ..Selection::default() };
        let schema = TableShape::decode(&page(&bytes::Bytes::new())).unwrap().schema(spec, all);
        let start = bytes::Bytes::from(ipc::encode_schema(&schema).unwrap());
        let mut stream = [start.to_vec(), page(&start)].concat().into();
        let batch = Decoder::default().next_batch(&mut stream).unwrap().unwrap();
        let out = ExportOutput::begin(&path).unwrap();
        let mut file = ParquetExporter::begin(out, Some("id"), spec, &schema).unwrap();
        let columns = file.schema.fields().iter().map(|column| column.name().clone()).collect();
        file.write(&batch).unwrap();
        file.finish().unwrap();
        let mut read = crate::read::input::open_records(&path).unwrap();
        assert_eq!(read.collection(), Some(&serde_json::to_value(spec).unwrap()));
        let next = || read.next_record().unwrap();
        (std::iter::from_fn(next).map(Result::unwrap).collect(), columns)
    }

    #[test]
    fn records_are_restored_exactly() {
        use FieldType::{Bool, Datetime, Float, Geo, Integer, Keyword, Uuid};
        let spec = spec(&[
            ("at", Datetime),
            ("cpu", Integer),
            ("load", Float),
            ("on", Bool),
            ("owner.id", Uuid),
            ("owner.team", Keyword),
            ("site", Geo),
        ]);
        let payloads = [
            r#"{"at": "2026-01-02T03:04:05Z", "cpu": -9223372036854775808, "load": 3.0, "on": true, "free": "ä",
                "owner": {"id": "{0191D2A4-7B3C-7DEF-8ABC-0123456789AB}", "team": "core"}, "site": [13.5, 52]}"#,
            r#"{"at": "2026-01-02T03:04:05+01:00", "cpu": [1, 2], "load": 3, "owner": {"team": null, "x": {}}}"#,
            r#"{"at": 1500, "load": 9223372036854775807, "owner": {}, "key": 7, "payload": {"key": null}, "n": null}"#,
            r#"{"at": ["2026-01-02T03:04:05.5Z"], "load": -0.0, "owner.team": "dot", "site": {"lat": 1, "lon": 2.0}}"#,
            "{}",
        ];
        let mut records: Vec<Record> = (0..)
            .zip(payloads)
            .map(|(key, text)| Record { payload: payload(text), ..Record::new(key) })
            .collect();
        records[0] = records[0].clone().vector("v", vec![0.1, -0.0]).vector("words", vec![(3, 0.5)]);
        records[1].expires_at_ms = Some(4_102_444_800_001);
        records.push(Record::new(u64::MAX));
        records.push(Record::new("0042"));
        let (read, columns) = written(&spec, &records);
        assert_eq!(read, records);
        assert_eq!(columns[..7], ["id", "v", "words", "at", "cpu", "free", "$payload.key"]);
    }

    #[test]
    fn mixed_values_are_restored_exactly() {
        let values = [
            "null",
            "1",
            "-1",
            "18446744073709551615",
            "2.5",
            r#""2026-01-02T03:04:05Z""#,
            "[]",
            "[null]",
            "[1, null, 2]",
            r#"["x"]"#,
            "[[1], [2]]",
            "{}",
            r#"{"b": 1}"#,
            r#"{"b": [1], "c": 2}"#,
            r#"[{"b": 1}, {"b": [2]}, {}]"#,
            r#"{"b": 1}, "a.b": 2"#,
            r#"[], "a.b": 2"#,
            r#"null, "a.b": 2"#,
        ];
        let record = |key: u64, value: &str| Record {
            payload: payload(&format!(r#"{{"a": {value}}}"#)),
            ..Record::new(key)
        };
        for first in values {
            for second in values {
                let records = [record(1, first), record(2, second)];
                assert_eq!(written(&spec(&[]), &records).0, records);
            }
        }
    }

    #[test]
    fn key_column_cannot_have_the_name_of_a_field() {
        let dir = tempfile::tempdir().unwrap();
        let out = ExportOutput::begin(&dir.path().join("f.parquet")).unwrap();
        let columns = [KEY, "id"].map(|name| Field::new(name, arrow_schema::DataType::Int64, true));
        let file = ParquetExporter::begin(out, Some("id"), &spec(&[]), &Schema::new(columns.to_vec()));
        assert!(file.err().unwrap().to_string().starts_with("--key-column: the collection has a field"));
    }
}
