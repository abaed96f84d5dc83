//! Writes Parquet exports: typed columns for declared fields, JSON for everything else.
//!
//! The columns are the key as text, each declared field by its dotted path, `payload`, `expires_at`, and
//! `vector:NAME` for each vector. If a field has one of these names, the other column gets a trailing
//! underscore.
//!
//! The column of a field contains all its values, see [`field_column`]. Datetimes are microseconds in UTC,
//! and geo points are JSON in their original form. `payload` contains the undeclared fields as JSON. It also
//! contains the original form of a value that its column changes, such as a datetime with a time zone, or a
//! single value among lists. So an import returns equal records. The metadata contains the schema of the
//! collection, see [`ExportLayout`].
//!
//! Rows are buffered into row groups of at most [`GROUP_ROWS`] rows and about [`GROUP_BYTES`], and written
//! column by column.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use flotilla_model::record::{Record, Vector};
use flotilla_model::schema::{CollectionSpec, VectorForm};
use parquet::basic::FieldRepetitionType::{OPTIONAL, REPEATED, REQUIRED};
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical, ZstdLevel};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FloatType, Int64Type};
use parquet::errors::Result as ParquetResult;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::types::{Type, TypePtr};

use super::export_output::ExportOutput;
use crate::json;
use crate::read::parquet::ExportLayout;
use crate::record_size::weight;

mod field_column;

pub use field_column::FieldColumn;
use field_column::{Element, ElementType};

/// Maximum number of records per row group.
const GROUP_ROWS: usize = 50_000;
/// Estimated size in bytes at which a row group is written.
const GROUP_BYTES: usize = 64 << 20;

/// An open Parquet file.
pub struct ParquetExporter {
    file: SerializedFileWriter<ExportOutput>,
    fields: Vec<FieldColumn>,
    vectors: Vec<VectorColumn>,
    rows: Vec<Record>,
    bytes: usize,
}

struct VectorColumn {
    column: String,
    /// Name of the vector.
    name: String,
    /// Whether the column contains lists of floats. Other vectors are JSON.
    is_dense: bool,
}

impl ParquetExporter {
    /// Creates a file with columns for the declared fields of a collection and, if requested, its vectors.
    /// The key column has the name `key`, unless the user selects another one.
    pub fn begin(
        out: ExportOutput,
        key_column: Option<&str>,
        spec: &CollectionSpec,
        fields: Vec<FieldColumn>,
        includes_vectors: bool,
    ) -> anyhow::Result<ParquetExporter> {
        let mut names: BTreeSet<String> = spec.fields.keys().cloned().collect();
        if let Some(key) = key_column.filter(|key| names.contains(*key)) {
            bail!("--key-column: the collection has a field `{key}`; choose another name");
        }
        let mut layout = ExportLayout {
            collection: serde_json::to_value(spec)?,
            key: unique_name(&mut names, key_column.unwrap_or("key")),
            payload: unique_name(&mut names, "payload"),
            expires_at: unique_name(&mut names, "expires_at"),
            vectors: Default::default(),
            has_all_values: true,
        };
        let mut vectors = Vec::new();
        for (name, vector) in spec.vectors.iter().filter(|_| includes_vectors) {
            let column = unique_name(&mut names, &format!("vector:{name}"));
            layout.vectors.insert(column.clone(), name.clone());
            let is_dense = matches!(vector.form, VectorForm::Dense(_));
            vectors.push(VectorColumn { column, name: name.clone(), is_dense });
        }
        let schema = schema(&layout, &fields, &vectors)?;
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_key_value_metadata(Some(vec![layout.to_metadata()?]));
        let file = SerializedFileWriter::new(out, schema, Arc::new(properties.build()))?;
        Ok(ParquetExporter { file, fields, vectors, rows: Vec::new(), bytes: 0 })
    }

    /// Buffers records and writes complete row groups.
    pub fn write(&mut self, records: Vec<Record>) -> anyhow::Result<()> {
        for record in records {
            self.bytes += weight(&record);
            self.rows.push(record);
            if self.rows.len() >= GROUP_ROWS || self.bytes >= GROUP_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Completes the file and returns its size in bytes.
    pub fn finish(mut self) -> anyhow::Result<u64> {
        self.flush()?;
        self.file.into_inner()?.finish()
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let mut rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        let mut group = self.file.next_row_group()?;
        let keys: Vec<ByteArray> = rows.iter().map(|row| bytes(row.key.to_string())).collect();
        write_column::<ByteArrayType>(&mut group, &keys, None, None)?;
        for column in &self.fields {
            write_field_column(&mut group, &rows, column)?;
        }
        // Lenient fields can contain each other, so all columns are written first.
        for row in &mut rows {
            self.fields.iter().for_each(|column| column.remove_exact(&mut row.payload));
        }
        let payloads = rows
            .iter()
            .map(|row| (!row.payload.is_empty()).then(|| bytes(json::payload_to(&row.payload).to_string())));
        write_optional_column::<ByteArrayType>(&mut group, payloads)?;
        let expiries = rows.iter().map(|row| row.expires_at_ms.and_then(|ms| i64::try_from(ms).ok()));
        write_optional_column::<Int64Type>(&mut group, expiries)?;
        for VectorColumn { name, is_dense, .. } in &self.vectors {
            let vectors = rows.iter().map(|row| row.vectors.get(name));
            if *is_dense {
                write_vector_column(&mut group, vectors.map(|vector| vector.and_then(Vector::dense)))?;
            } else {
                let texts = vectors.map(|vector| Some(bytes(json::vector_to(vector?).to_string())));
                write_optional_column::<ByteArrayType>(&mut group, texts)?;
            }
        }
        group.close()?;
        Ok(())
    }
}

/// Appends underscores until the name is not in `names`, and adds it there.
fn unique_name(names: &mut BTreeSet<String>, name: &str) -> String {
    let mut name = name.to_owned();
    while !names.insert(name.clone()) {
        name.push('_');
    }
    name
}

fn bytes(text: String) -> ByteArray {
    ByteArray::from(text.into_bytes())
}

fn schema(layout: &ExportLayout, fields: &[FieldColumn], vectors: &[VectorColumn]) -> ParquetResult<TypePtr> {
    let text = Some(LogicalType::String);
    let mut columns = vec![primitive_column_type(&layout.key, REQUIRED, Physical::BYTE_ARRAY, text)?];
    for field in fields {
        let (physical, logical) = match field.element {
            ElementType::Integer => (Physical::INT64, None),
            ElementType::Unsigned => {
                (Physical::INT64, Some(LogicalType::Integer { bit_width: 64, is_signed: false }))
            }
            ElementType::Float => (Physical::DOUBLE, None),
            ElementType::Bool => (Physical::BOOLEAN, None),
            ElementType::Text => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
            ElementType::Json => (Physical::BYTE_ARRAY, Some(LogicalType::Json)),
            ElementType::Datetime => (Physical::INT64, timestamp(TimeUnit::MICROS)),
        };
        columns.push(if field.is_list() {
            list_column_type(&field.path, primitive_column_type("element", OPTIONAL, physical, logical)?)?
        } else {
            primitive_column_type(&field.path, OPTIONAL, physical, logical)?
        });
    }
    columns.push(json_column_type(&layout.payload)?);
    let expires_at = timestamp(TimeUnit::MILLIS);
    columns.push(primitive_column_type(&layout.expires_at, OPTIONAL, Physical::INT64, expires_at)?);
    for VectorColumn { column, is_dense, .. } in vectors {
        let component = primitive_column_type("element", REQUIRED, Physical::FLOAT, None)?;
        let kind = if *is_dense { list_column_type(column, component) } else { json_column_type(column) };
        columns.push(kind?);
    }
    Ok(Arc::new(Type::group_type_builder("records").with_fields(columns).build()?))
}

fn json_column_type(name: &str) -> ParquetResult<TypePtr> {
    primitive_column_type(name, OPTIONAL, Physical::BYTE_ARRAY, Some(LogicalType::Json))
}

fn timestamp(unit: TimeUnit) -> Option<LogicalType> {
    Some(LogicalType::Timestamp { is_adjusted_to_u_t_c: true, unit })
}

fn primitive_column_type(
    name: &str,
    repetition: Repetition,
    physical: Physical,
    logical: Option<LogicalType>,
) -> ParquetResult<TypePtr> {
    let builder = Type::primitive_type_builder(name, physical).with_repetition(repetition);
    Ok(Arc::new(builder.with_logical_type(logical).build()?))
}

/// Builds the type of a list, in the three-level structure that Parquet requires.
fn list_column_type(name: &str, element: TypePtr) -> ParquetResult<TypePtr> {
    let repeated = Type::group_type_builder("list").with_repetition(REPEATED).with_fields(vec![element]);
    let list = Type::group_type_builder(name).with_fields(vec![Arc::new(repeated.build()?)]);
    Ok(Arc::new(list.with_repetition(OPTIONAL).with_logical_type(Some(LogicalType::List)).build()?))
}

type RowGroupWriter<'a> = SerializedRowGroupWriter<'a, ExportOutput>;

fn write_column<T: DataType>(
    group: &mut RowGroupWriter<'_>,
    values: &[T::T],
    defined: Option<&[i16]>,
    repeated: Option<&[i16]>,
) -> anyhow::Result<()> {
    let mut writer = group.next_column()?.context("the schema has fewer columns than the data")?;
    writer.typed::<T>().write_batch(values, defined, repeated)?;
    Ok(writer.close()?)
}

fn write_optional_column<T: DataType>(
    group: &mut RowGroupWriter<'_>,
    cells: impl Iterator<Item = Option<T::T>>,
) -> anyhow::Result<()> {
    let mut values = Vec::new();
    let mut defined = Vec::new();
    for cell in cells {
        defined.push(i16::from(cell.is_some()));
        values.extend(cell);
    }
    write_column::<T>(group, &values, Some(&defined), None)
}

/// Writes vectors as lists. Definition level 0 means missing, 1 empty, 2 a component. All components except
/// the first have repetition level 1.
fn write_vector_column<'a>(
    group: &mut RowGroupWriter<'_>,
    vectors: impl Iterator<Item = Option<&'a [f32]>>,
) -> anyhow::Result<()> {
    let mut values = Vec::new();
    let mut defined = Vec::new();
    let mut repeated = Vec::new();
    for vector in vectors {
        repeated.push(0);
        match vector {
            None => defined.push(0),
            Some([]) => defined.push(1),
            Some(components) => {
                values.extend_from_slice(components);
                defined.extend(std::iter::repeat_n(2, components.len()));
                repeated.extend(std::iter::repeat_n(1, components.len() - 1));
            }
        }
    }
    write_column::<FloatType>(group, &values, Some(&defined), Some(&repeated))
}

/// Writes the column of a declared field. Definition level 0 means missing. In a column of lists, 1 means an
/// empty list, 2 a null in a list, and 3 a value.
fn write_field_column(
    group: &mut RowGroupWriter<'_>,
    rows: &[Record],
    column: &FieldColumn,
) -> anyhow::Result<()> {
    let value_level = if column.is_list() { 3 } else { 1 };
    let mut integers = Vec::new();
    let mut floats = Vec::new();
    let mut bools = Vec::new();
    let mut texts = Vec::new();
    let mut defined = Vec::new();
    let mut repeated = Vec::new();
    for row in rows {
        let cell = column.cell(&row.payload).with_context(|| format!("record `{}`", row.key))?;
        if cell.as_ref().is_none_or(Vec::is_empty) {
            defined.push(i16::from(cell.is_some()));
            repeated.push(0);
        }
        for (position, element) in cell.into_iter().flatten().enumerate() {
            defined.push(value_level - i16::from(element.is_none()));
            repeated.push(i16::from(position > 0));
            match element {
                Some(Element::Int64(number)) => integers.push(number),
                Some(Element::Double(float)) => floats.push(float),
                Some(Element::Bool(truth)) => bools.push(truth),
                Some(Element::Text(text)) => texts.push(bytes(text)),
                None => {}
            }
        }
    }
    let defined = Some(defined.as_slice());
    let repeated = column.is_list().then_some(repeated.as_slice());
    match column.element {
        ElementType::Integer | ElementType::Unsigned | ElementType::Datetime => {
            write_column::<Int64Type>(group, &integers, defined, repeated)
        }
        ElementType::Float => write_column::<DoubleType>(group, &floats, defined, repeated),
        ElementType::Bool => write_column::<BoolType>(group, &bools, defined, repeated),
        ElementType::Text | ElementType::Json => {
            write_column::<ByteArrayType>(group, &texts, defined, repeated)
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::schema::{Distance, FieldType, IndexKind, VectorSpec};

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
        let mut fields: Vec<FieldColumn> =
            spec.fields.iter().map(|(path, kind)| FieldColumn::new(path, kind.clone())).collect();
        for record in records {
            fields.iter_mut().for_each(|column| column.widen(&record.payload));
        }
        let out = ExportOutput::begin(&path).unwrap();
        let mut file = ParquetExporter::begin(out, None, spec, fields, true).unwrap();
        let columns = file.file.schema_descr().root_schema().get_fields();
        let columns = columns.iter().map(|column| column.name().to_owned()).collect();
        file.write(records.to_vec()).unwrap();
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
        let expected =
            ["key", "at", "cpu", "load", "on", "owner.id", "owner.team", "site", "payload", "expires_at"];
        assert_eq!(columns, [&expected[..], &["vector:v", "vector:words"]].concat());
    }

    #[test]
    fn mixed_values_are_restored_exactly() {
        use FieldType::{Datetime, Float, Geo, Integer, Keyword};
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
        for kind in [Integer, Float, Keyword, Datetime, Geo] {
            for spec in [
                spec(&[("a", kind.clone())]),
                spec(&[("a.b", kind.clone())]),
                spec(&[("a", Geo), ("a.b", kind)]),
            ] {
                for (index, first) in values.iter().enumerate() {
                    for second in [values[1], values[8], values[(index + 1) % values.len()]] {
                        let records = [record(1, first), record(2, second)];
                        assert_eq!(written(&spec, &records).0, records, "{:?}", spec.fields);
                    }
                }
            }
        }
    }

    #[test]
    fn value_that_appears_during_the_export_is_not_written_as_null() {
        let column = FieldColumn::new("tags", FieldType::Keyword);
        let error = column.cell(&payload(r#"{"tags": ["a"]}"#)).unwrap_err().to_string();
        assert_eq!(error, "the field `tags` got a value of another type during the export: export again");
    }

    #[test]
    fn fields_keep_their_column_names() {
        let names = ["key", "payload", "expires_at", "vector:v", "vector:v_"];
        let spec = spec(&names.map(|name| (name, FieldType::Integer)));
        let mut record = Record::new(7).vector("v", vec![0.5, 1.0]);
        record.payload = names.iter().map(|name| ((*name).to_owned(), 1.into())).collect();
        let (read, columns) = written(&spec, std::slice::from_ref(&record));
        assert_eq!(read, [record]);
        assert_eq!(columns[0], "key_");
        assert_eq!(columns[6..], ["payload_", "expires_at_", "vector:v__", "vector:words"]);
        let dir = tempfile::tempdir().unwrap();
        let out = ExportOutput::begin(&dir.path().join("f.parquet")).unwrap();
        let error =
            ParquetExporter::begin(out, Some("key"), &spec, Vec::new(), true).err().unwrap().to_string();
        assert_eq!(error, "--key-column: the collection has a field `key`; choose another name");
    }
}
