//! Writes Parquet exports: typed columns for declared fields, JSON for everything else.
//!
//! The columns are the key as text, each declared field by its dotted path, `payload`, `expires_at`, and `vector:NAME` for each
//! vector. If a field has one of these names, the other column gets a trailing underscore.
//!
//! The column of a field contains the value if it fits the type: integers below 2^63, floats (and integers that a float represents
//! exactly), booleans, text, datetimes as microseconds in UTC, and geo points as JSON in their original form. `payload`
//! contains everything else as JSON, such as lists. It also contains the original form of a value that its column changes, such
//! as a datetime with a time zone. So an import returns equal records. The metadata contains the schema of the collection, see
//! [`ExportLayout`].
//!
//! Rows are buffered into row groups of at most [`GROUP_ROWS`] rows and about [`GROUP_BYTES`], and written column by
//! column.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::ensure;
use flotilla_proto::record::{FLOAT_INTEGERS_END, Payload, Record, Value, Vector};
use flotilla_proto::schema::{CollectionSpec, FieldType, VectorForm, datetime_micros};
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as Physical, ZstdLevel};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FloatType, Int64Type};
use parquet::errors::Result as ParquetResult;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::types::{Type, TypePtr};

use super::export_output::ExportOutput;
use crate::datetime::rfc3339;
use crate::import::batches::weight;
use crate::import::parquet::ExportLayout;
use crate::json;

/// Maximum number of records per row group.
const GROUP_ROWS: usize = 50_000;
/// Estimated size in bytes at which a row group is written.
const GROUP_BYTES: usize = 64 << 20;

/// An open Parquet file.
pub struct ParquetExporter {
    file: SerializedFileWriter<ExportOutput>,
    fields: Vec<(Vec<String>, FieldType)>,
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
    /// Creates a file with columns for the declared fields of a collection and, if requested, its vectors. The key column has
    /// the name `key`, unless the user selects another one.
    pub fn begin(
        out: ExportOutput,
        key_column: Option<&str>,
        spec: &CollectionSpec,
        includes_vectors: bool,
    ) -> anyhow::Result<ParquetExporter> {
        let mut names: BTreeSet<String> = spec.fields.keys().cloned().collect();
        if let Some(key) = key_column {
            ensure!(
                !names.contains(key),
                "--key-column: the collection has a field `{key}`; choose another name"
            );
        }
        let mut unique_name = |name: &str| {
            let mut name = name.to_owned();
            while !names.insert(name.clone()) {
                name.push('_');
            }
            name
        };
        let mut layout = ExportLayout {
            collection: serde_json::to_value(spec)?,
            key: unique_name(key_column.unwrap_or("key")),
            payload: unique_name("payload"),
            expires_at: unique_name("expires_at"),
            vectors: Default::default(),
        };
        let mut vectors = Vec::new();
        for (name, vector) in spec.vectors.iter().filter(|_| includes_vectors) {
            let column = unique_name(&format!("vector:{name}"));
            layout.vectors.insert(column.clone(), name.clone());
            let is_dense = matches!(vector.form, VectorForm::Dense(_));
            vectors.push(VectorColumn { column, name: name.clone(), is_dense });
        }
        let schema = schema(&layout, spec, &vectors)?;
        let properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_key_value_metadata(Some(vec![layout.to_metadata()?]));
        let file = SerializedFileWriter::new(out, schema, Arc::new(properties.build()))?;
        let steps = |path: &String| path.split('.').map(str::to_owned).collect();
        let fields = spec.fields.iter().map(|(path, kind)| (steps(path), *kind)).collect();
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
        for (steps, kind) in &self.fields {
            let payloads = rows.iter_mut().map(|row| &mut row.payload);
            write_field_column(&mut group, payloads, steps, *kind)?;
        }
        let rest =
            |row: &Record| (!row.payload.is_empty()).then(|| json::payload_to(&row.payload).to_string());
        write_optional_column::<ByteArrayType>(&mut group, rows.iter().map(|row| rest(row).map(bytes)))?;
        let expiry = |row: &Record| row.expires_at_ms.and_then(|ms| i64::try_from(ms).ok());
        write_optional_column::<Int64Type>(&mut group, rows.iter().map(expiry))?;
        for VectorColumn { name, is_dense, .. } in &self.vectors {
            let vectors = rows.iter().map(|row| row.vectors.get(name));
            if *is_dense {
                write_vector_column(&mut group, vectors.map(|vector| vector.and_then(Vector::dense)))?;
            } else {
                let text = |vector| bytes(json::vector_to(vector).to_string());
                write_optional_column::<ByteArrayType>(&mut group, vectors.map(|vector| vector.map(text)))?;
            }
        }
        group.close()?;
        Ok(())
    }
}

fn bytes(text: String) -> ByteArray {
    ByteArray::from(text.into_bytes())
}

fn schema(layout: &ExportLayout, spec: &CollectionSpec, vectors: &[VectorColumn]) -> ParquetResult<TypePtr> {
    let text = Some(LogicalType::String);
    let timestamp = |unit| Some(LogicalType::Timestamp { is_adjusted_to_u_t_c: true, unit });
    let mut columns =
        vec![primitive_column_type(&layout.key, Repetition::REQUIRED, Physical::BYTE_ARRAY, text)?];
    for (path, kind) in &spec.fields {
        let (physical, logical) = match kind {
            FieldType::Integer => (Physical::INT64, None),
            FieldType::Float => (Physical::DOUBLE, None),
            FieldType::Bool => (Physical::BOOLEAN, None),
            FieldType::Keyword
            | FieldType::Text
            | FieldType::TextIn(_)
            | FieldType::TextIgnoringAccents(_)
            | FieldType::Uuid => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
            // Keeps the original form of the point.
            FieldType::Geo => (Physical::BYTE_ARRAY, Some(LogicalType::Json)),
            FieldType::Datetime => (Physical::INT64, timestamp(TimeUnit::MICROS)),
        };
        columns.push(primitive_column_type(path, Repetition::OPTIONAL, physical, logical)?);
    }
    let json = |name: &str| {
        primitive_column_type(name, Repetition::OPTIONAL, Physical::BYTE_ARRAY, Some(LogicalType::Json))
    };
    columns.push(json(&layout.payload)?);
    let expires_at = timestamp(TimeUnit::MILLIS);
    columns.push(primitive_column_type(
        &layout.expires_at,
        Repetition::OPTIONAL,
        Physical::INT64,
        expires_at,
    )?);
    for VectorColumn { column, is_dense, .. } in vectors {
        columns.push(if *is_dense { vector_column_type(column)? } else { json(column)? });
    }
    Ok(Arc::new(Type::group_type_builder("records").with_fields(columns).build()?))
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

/// Builds the type of a list of floats, in the three-level structure that Parquet requires.
fn vector_column_type(name: &str) -> ParquetResult<TypePtr> {
    let element = primitive_column_type("element", Repetition::REQUIRED, Physical::FLOAT, None)?;
    let group = |name: &str, repetition, logical, inner| {
        let builder = Type::group_type_builder(name).with_repetition(repetition);
        Ok(Arc::new(builder.with_logical_type(logical).with_fields(vec![inner]).build()?))
    };
    let repeated = group("list", Repetition::REPEATED, None, element)?;
    group(name, Repetition::OPTIONAL, Some(LogicalType::List), repeated)
}

type RowGroupWriter<'a> = SerializedRowGroupWriter<'a, ExportOutput>;

fn write_column<T: DataType>(
    group: &mut RowGroupWriter<'_>,
    values: &[T::T],
    defined: Option<&[i16]>,
    repeated: Option<&[i16]>,
) -> anyhow::Result<()> {
    let mut writer =
        group.next_column()?.ok_or_else(|| anyhow::anyhow!("the schema has fewer columns than the data"))?;
    writer.typed::<T>().write_batch(values, defined, repeated)?;
    Ok(writer.close()?)
}

fn write_optional_column<T: DataType>(
    group: &mut RowGroupWriter<'_>,
    cells: impl Iterator<Item = Option<T::T>>,
) -> anyhow::Result<()> {
    let (mut values, mut defined) = (Vec::new(), Vec::new());
    for cell in cells {
        defined.push(i16::from(cell.is_some()));
        values.extend(cell);
    }
    write_column::<T>(group, &values, Some(&defined), None)
}

/// Writes vectors as lists. Definition level 0 means missing, 1 empty, 2 a component. All components except the first have
/// repetition level 1.
fn write_vector_column<'a>(
    group: &mut RowGroupWriter<'_>,
    vectors: impl Iterator<Item = Option<&'a [f32]>>,
) -> anyhow::Result<()> {
    let (mut values, mut defined, mut repeated) = (Vec::new(), Vec::new(), Vec::new());
    for vector in vectors {
        match vector {
            None => defined.push(0),
            Some([]) => defined.push(1),
            Some(components) => {
                values.extend_from_slice(components);
                defined.extend(std::iter::repeat_n(2, components.len()));
                repeated.push(0);
                repeated.extend(std::iter::repeat_n(1, components.len() - 1));
                continue;
            }
        }
        repeated.push(0);
    }
    write_column::<FloatType>(group, &values, Some(&defined), Some(&repeated))
}

/// Writes the column of a declared field. Removes its values from the payloads, unless the column changes their form.
fn write_field_column<'a>(
    group: &mut RowGroupWriter<'_>,
    payloads: impl Iterator<Item = &'a mut Payload>,
    steps: &[String],
    kind: FieldType,
) -> anyhow::Result<()> {
    let is_any = |_: &Value| true;
    match kind {
        FieldType::Integer => {
            write_optional_column::<Int64Type>(group, payloads.map(|p| take(p, steps, &as_integer, &is_any)))
        }
        FieldType::Float => {
            write_optional_column::<DoubleType>(group, payloads.map(|p| take(p, steps, &float, &is_float)))
        }
        FieldType::Bool => {
            write_optional_column::<BoolType>(group, payloads.map(|p| take(p, steps, &as_bool, &is_any)))
        }
        FieldType::Datetime => write_optional_column::<Int64Type>(
            group,
            payloads.map(|p| take(p, steps, &as_micros, &is_canonical_datetime)),
        ),
        FieldType::Geo => write_optional_column::<ByteArrayType>(
            group,
            payloads.map(|p| take(p, steps, &as_geo_json, &is_any)),
        ),
        FieldType::Keyword
        | FieldType::Text
        | FieldType::TextIn(_)
        | FieldType::TextIgnoringAccents(_)
        | FieldType::Uuid => {
            write_optional_column::<ByteArrayType>(group, payloads.map(|p| take(p, steps, &text, &is_any)))
        }
    }
}

fn as_integer(value: &Value) -> Option<i64> {
    if let Value::Int(number) = value { Some(*number) } else { None }
}

fn float(value: &Value) -> Option<f64> {
    match value {
        Value::Float(float) => Some(*float),
        Value::Int(number) if number.unsigned_abs() <= FLOAT_INTEGERS_END => Some(*number as f64),
        _ => None,
    }
}

fn is_float(value: &Value) -> bool {
    matches!(value, Value::Float(_))
}

fn as_bool(value: &Value) -> Option<bool> {
    if let Value::Bool(truth) = value { Some(*truth) } else { None }
}

fn text(value: &Value) -> Option<ByteArray> {
    if let Value::Text(text) = value { Some(ByteArray::from(text.as_bytes().to_vec())) } else { None }
}

/// Converts one or several geo points to JSON.
fn as_geo_json(value: &Value) -> Option<ByteArray> {
    (*value != Value::Null).then(|| bytes(json::value_to(value).to_string()))
}

/// Converts a datetime to microseconds if RFC 3339 can represent it.
fn as_micros(value: &Value) -> Option<i64> {
    datetime_micros(value).filter(|micros| rfc3339(*micros).is_some())
}

/// Returns whether an import restores the same text from the microseconds.
fn is_canonical_datetime(value: &Value) -> bool {
    matches!(value, Value::Text(text) if as_micros(value).and_then(rfc3339).as_ref() == Some(text))
}

/// Converts a value of the payload if it fits the column. Removes it if `is_exact` returns true, and maps that become empty.
fn take<T>(
    payload: &mut Payload,
    steps: &[String],
    convert: &impl Fn(&Value) -> Option<T>,
    is_exact: &impl Fn(&Value) -> bool,
) -> Option<T> {
    let (first, rest) = steps.split_first()?;
    let value = payload.get_mut(first)?;
    let (converted, is_empty) = match (value, rest) {
        (value, []) => (convert(value)?, is_exact(value)),
        (Value::Map(fields), rest) => (take(fields, rest, convert, is_exact)?, fields.is_empty()),
        _ => return None,
    };
    if is_empty {
        payload.remove(first);
    }
    Some(converted)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::schema::{Distance, IndexKind, VectorSpec};

    use super::*;
    use crate::import::records::Records;
    use crate::tests::payload;

    fn spec(fields: &[(&str, FieldType)]) -> CollectionSpec {
        let dense = VectorSpec::new(2, Distance::Cosine, IndexKind::default());
        let sparse = VectorSpec { dims: 0, form: VectorForm::Sparse, ..dense };
        CollectionSpec {
            vectors: [("v".to_owned(), dense), ("words".to_owned(), sparse)].into(),
            fields: fields.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect(),
            ..CollectionSpec::default()
        }
    }

    /// Writes records and reads them again. Returns them with the names of the columns.
    fn written(spec: &CollectionSpec, records: &[Record]) -> (Vec<Record>, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.parquet");
        let mut file = ParquetExporter::begin(ExportOutput::begin(&path).unwrap(), None, spec, true).unwrap();
        let columns = file.file.schema_descr().root_schema().get_fields();
        let columns = columns.iter().map(|column| column.name().to_owned()).collect();
        file.write(records.to_vec()).unwrap();
        file.finish().unwrap();
        let mut read = Records::open(&path).unwrap();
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
        let error = ParquetExporter::begin(out, Some("key"), &spec, true).err().unwrap().to_string();
        assert_eq!(error, "--key-column: the collection has a field `key`; choose another name");
    }
}
