//! Tests of whole tables: records to a stream and back, and streams of other writers.

use std::sync::Arc;

use arrow_array::builder::{FixedSizeBinaryBuilder, FixedSizeListBuilder};
use arrow_array::types::{Float32Type, Int32Type};
use arrow_array::{
    ArrayRef, DictionaryArray, FixedSizeListArray, Float64Array, Int32Array, Int64Array, ListArray,
    NullArray, RecordBatch, StringArray,
};
use arrow_buffer::OffsetBuffer;
use arrow_ipc::writer::StreamWriter;
use arrow_schema::{DataType, Field, Schema};
use bytes::Bytes;
use flotilla_model::Violation;
use flotilla_model::record::{Key, Payload, Record, Value, Vector};
use flotilla_model::schema::{CollectionSpec, FieldType};
use flotilla_tests::seed::Seed;
use half::bf16;
use rand::RngExt;
use rand::seq::IndexedRandom as _;
use serde_json::json;

use crate::layout::{COLUMNS_MAX, JSON_METADATA};
use crate::{Decoder, PageBuilder, Selection, TableRows, TableShape, WriteColumns, ipc, json};

const ALL: Selection<'_> =
    Selection { with_payload: true, fields: None, with_vectors: true, restriction: None };

fn spec() -> CollectionSpec {
    let mut spec = crate::fuzz::spec();
    spec.fields.extend(["t.x", "t.y.z"].map(|path| (path.to_owned(), FieldType::Datetime)));
    spec
}

fn page(records: &[Record], schema: &Bytes) -> Result<Vec<u8>, Violation> {
    let mut page = PageBuilder::new(schema, &spec())?;
    records.iter().try_for_each(|record| page.add_record(record.clone(), &spec()))?;
    page.finish()
}

fn schema_of<'a>(pages: impl IntoIterator<Item = &'a [Record]>) -> Result<Schema, Violation> {
    let mut shape = TableShape::default();
    for records in pages {
        shape.merge(TableShape::decode(&page(records, &Bytes::new())?)?)?;
    }
    Ok(shape.schema(&spec(), ALL))
}

fn stream_of(records: &[Record], schema: &Schema) -> Result<Vec<u8>, Violation> {
    let first = Bytes::from(ipc::encode_schema(schema)?);
    let mut stream = first.to_vec();
    for records in records.chunks(3) {
        stream.extend(page(records, &first)?);
    }
    Ok([&stream[..], &ipc::END].concat())
}

fn records_of(stream: Vec<u8>) -> Result<Vec<Record>, Violation> {
    let mut data = Bytes::from(stream);
    let mut decoder = Decoder::default();
    let mut records = Vec::new();
    while let Some(batch) = decoder.next_batch(&mut data)? {
        let rows = TableRows::new(&batch, &spec())?;
        (0..batch.num_rows()).try_for_each(|row| rows.record(row).map(|record| records.push(record)))?;
    }
    decoder.check_end().map(|()| records)
}

fn with_values(values: serde_json::Value) -> Vec<Record> {
    let Value::List(values) = json::value_from(values) else { panic!("not a list") };
    values.into_iter().zip(0..).map(|(value, key)| Record::new(key).field("a", value)).collect()
}

/// A low `variety` yields values of few types, which typed columns can contain.
fn random_value(rng: &mut impl RngExt, depth: u32, variety: u32) -> Value {
    let kind = if rng.random_ratio(1, 8) {
        0
    } else {
        variety / 8_u32.pow(depth) % 8 + rng.random_range(0..=variety % 2)
    };
    match kind {
        1 => rng.random_bool(0.5).into(),
        2 => [-1, 0, 5, 1 << 53, i64::MAX].choose(rng).copied().unwrap().into(),
        3 => [0.1, 5.0, -0.0, 1e300].choose(rng).copied().unwrap().into(),
        4 => ["", "null", "5", "\"é\"", &"x".repeat(200)].choose(rng).copied().unwrap().into(),
        5 if depth < 3 => {
            Value::List((0..rng.random_range(0..3)).map(|_| random_value(rng, depth + 1, variety)).collect())
        }
        6 if depth < 3 => {
            Value::Map(random_fields(rng, &["x", "y", ""], |rng, _| random_value(rng, depth + 1, variety)))
        }
        7 => Value::unsigned([3, u64::MAX].choose(rng).copied().unwrap()),
        _ => Value::Null,
    }
}

fn random_fields<R: RngExt>(rng: &mut R, names: &[&str], value: impl Fn(&mut R, usize) -> Value) -> Payload {
    let mut fields = Payload::new();
    for (position, name) in names.iter().enumerate() {
        if rng.random_ratio(4, 5) {
            fields.insert((*name).to_owned(), value(rng, position));
        }
    }
    fields
}

fn random_records(rng: &mut impl RngExt) -> Vec<Record> {
    const NAMES: [&str; 10] =
        ["a", "a.b", "", "key", "vector", "default", "multi", "text", "$original.a", "$fields"];
    let varieties = NAMES.map(|_| rng.random_range(0..4_096));
    let vectors = [
        ("default", Vector::Dense(vec![0.1, 2.0])),
        ("sparse", Vector::Sparse(vec![(3, 0.5), (u32::MAX, -1.0)])),
        ("multi", Vector::Multi(vec![vec![1.0, 2.0]; 3])),
        ("text", Vector::Dense(vec![3.0, 4.0])),
        ("text", Vector::from_spans(vec![vec![1.0, 2.0]; 2], &[0, 5, 5, 9]).unwrap()),
    ];
    let records = (0..rng.random_range(0..8)).map(|number| Record {
        payload: random_fields(rng, &NAMES, |rng, position| random_value(rng, 0, varieties[position])),
        vectors: vectors
            .iter()
            .filter(|_| rng.random_ratio(2, 3))
            .map(|(name, vector)| ((*name).to_owned(), vector.clone()))
            .collect(),
        expires_at_ms: rng.random_ratio(1, 9).then_some(77),
        ..Record::new(match rng.random_range(0..12) {
            0 => Key::from("0042"),
            1 => Key::from(u64::MAX),
            _ => Key::from(number),
        })
    });
    records.collect()
}

#[test]
fn written_table_has_the_records_that_were_read() {
    let seed = Seed::for_test("written_table_has_the_records_that_were_read");
    let mut rng = seed.generator(0);
    let mut typed_nested_columns = 0;
    for _ in 0..1_000 {
        let records = random_records(&mut rng);
        let schema = schema_of([&records[..]]).unwrap();
        assert_eq!(schema_of(records.rchunks(2)).unwrap(), schema, "the pages must not matter");
        let written = records_of(stream_of(&records, &schema).unwrap()).unwrap();
        // The text distinguishes -0.0 from 0.0.
        assert_eq!(format!("{written:?}"), format!("{records:?}"), "{schema:?}");
        typed_nested_columns +=
            usize::from(schema.field_with_name("a").is_ok_and(|a| a.data_type().is_nested()));
    }
    assert!(typed_nested_columns > 50, "{typed_nested_columns}");
}

#[test]
fn columns_of_a_write_keep_their_values() {
    let seed = Seed::for_test("columns_of_a_write_keep_their_values");
    let mut rng = seed.generator(0);
    for _ in 0..1_000 {
        let variety = rng.random_range(0..4_096);
        let vector = [0.1, 2.0];
        let mut records = random_records(&mut rng);
        for record in &mut records {
            let mut simple = Record::new(record.key.clone()).field("key", random_value(&mut rng, 0, variety));
            simple.vectors.extend(rng.random_bool(0.5).then(|| ("text".to_owned(), vector.to_vec().into())));
            *record = simple;
        }
        let mut columns = WriteColumns::default();
        columns
            .add_values("key", &Vec::from_iter(records.iter().map(|record| &record.payload["key"])))
            .unwrap();
        columns.add_dense(
            "text",
            &Vec::from_iter(records.iter().map(|record| record.vectors.get("text")?.dense())),
        );
        let batch = columns.finish(&Vec::from_iter(records.iter().map(|record| record.key.clone()))).unwrap();
        let written = records_of(ipc::encode_stream(&batch).unwrap()).unwrap();
        assert_eq!(format!("{written:?}"), format!("{records:?}"));
    }
}

#[test]
fn values_determine_the_type_of_their_column() {
    let list = |item| DataType::new_list(item, true);
    let map =
        DataType::Struct(["x", "y"].map(|name| Field::new(name, DataType::Int64, true)).to_vec().into());
    let wide: serde_json::Map<_, _> = (0..257).map(|n| (n.to_string(), json!(1))).collect();
    for (values, data_type, has_originals) in [
        (json!([1, -2]), Some(DataType::Int64), false),
        (json!([1, u64::MAX]), Some(DataType::UInt64), false),
        (json!([1, null]), Some(DataType::Int64), true),
        (json!([1, 2.5]), Some(DataType::Float64), true),
        (json!([["a", null], []]), Some(list(DataType::Utf8)), false),
        (json!([{"x": 1, "y": null}, {"x": 2, "y": 3}]), Some(map.clone()), false),
        (json!([{"x": 1}, {"y": 3}]), Some(map), true),
        (json!([-1, u64::MAX]), None, true),
        (json!([i64::MAX, 2.5]), None, true),
        (json!(["a", ["a"]]), None, true),
        (json!([{}]), None, true),
        (json!([wide]), None, true),
    ] {
        let schema = schema_of([&with_values(values.clone())[..]]).unwrap();
        let column = schema.field_with_name("a").unwrap();
        let found = (!column.metadata().contains_key(JSON_METADATA)).then(|| column.data_type().clone());
        assert_eq!((found, schema.index_of("$original.a").is_ok()), (data_type, has_originals), "{values}");
    }
}

#[test]
fn datetimes_are_timestamps_and_keep_their_notation() {
    const NOON: &str = "2026-03-01T12:00:00Z";
    let time = crate::times::data_type();
    let map = |name, member| DataType::Struct(vec![Field::new(name, member, true)].into());
    let check = |name: &str, values: serde_json::Value, expected: &DataType, has_originals: bool| {
        let records = with_values(values.clone()).into_iter();
        let records: Vec<_> =
            records.map(|record| Record::new(record.key).field(name, record.payload["a"].clone())).collect();
        let schema = schema_of(records.chunks(1)).unwrap();
        assert_eq!(schema.field_with_name(name).unwrap().data_type(), expected, "{values}");
        assert_eq!(schema.index_of(&format!("$original.{name}")).is_ok(), has_originals, "{values}");
        assert_eq!(records_of(stream_of(&records, &schema).unwrap()).unwrap(), records);
    };
    check("t.x", json!([NOON, "1969-12-31T23:59:59.500Z", "9999-12-31T23:59:59.999999Z"]), &time, false);
    for other in [".000Z", ".5Z", ".12 Z", ".500000Z", ".000000001Z", "z", "+01:00", ""] {
        check("t.x", json!([NOON, format!("2026-03-01T12:00:00{other}")]), &time, true);
    }
    for other in [json!("2016-12-31T23:59:60Z"), json!("31.01.2026"), json!("2026"), json!(2026), json!(-1)] {
        check("t.x", json!([NOON, other, null]), &time, true);
        check("t.x", json!([[other, NOON], []]), &DataType::new_list(time.clone(), true), true);
        check("t", json!([{"x": other}]), &map("x", time.clone()), true);
    }
    check("t", json!([{"y.z": NOON}]), &map("y.z", time.clone()), false);
    check("t.y", json!([{"z": NOON}]), &map("z", time.clone()), false);
    check("t.y", json!([NOON]), &DataType::Utf8, false);
    check("t.x", json!([NOON, "soon"]), &DataType::Utf8, false);
    check("t.x", json!([0, i64::MAX / 1_000]), &DataType::Int64, false);
}

#[test]
fn empty_table_has_the_declared_columns() {
    let fields = [("n", FieldType::Integer), ("at", FieldType::Datetime), ("a.b", FieldType::Bool)];
    let mut spec = spec();
    spec.fields.extend(fields.map(|(path, kind)| (path.to_owned(), kind)));
    let schema = TableShape::default().schema(&spec, Selection { with_vectors: false, ..ALL });
    let columns: Vec<String> =
        schema.fields().iter().map(|field| format!("{} {}", field.name(), field.data_type())).collect();
    assert_eq!(columns, ["key Int64", "at Timestamp(µs, \"UTC\")", "n Int64"]);
}

#[test]
fn scans_and_writes_have_the_same_limit_of_columns() {
    let name = |n: usize| format!("{n:05}");
    let records: Vec<Record> = (0..=COLUMNS_MAX).map(|n| Record::new(1).field(&name(n), 1)).collect();
    let write = |count| {
        let mut columns = WriteColumns::default();
        (0..count).for_each(|n| columns.add_values(&name(n), &[&1.into()]).unwrap());
        records_of(ipc::encode_stream(&columns.finish(&[1.into()]).unwrap()).unwrap())
    };
    let widest = write(COLUMNS_MAX).unwrap();
    assert!(records_of(stream_of(&widest, &schema_of([&widest[..]]).unwrap()).unwrap()).unwrap() == widest);
    assert!(write(COLUMNS_MAX + 1).unwrap_err().to_string().contains("16385 columns"));
    assert!(schema_of([&records[1..]]).is_ok());
    for pages in [vec![&records[..]], records.chunks(1_000).collect()] {
        assert!(
            schema_of(pages)
                .unwrap_err()
                .to_string()
                .starts_with("fields: a table has at most 16384 columns")
        );
    }
}

#[test]
fn value_that_does_not_fit_a_given_schema_is_an_error() {
    for (known, other) in
        [(json!([1]), json!([1.5])), (json!([{"x": 1}]), json!([{"y": 1}])), (json!([[1]]), json!([["a"]]))]
    {
        let error =
            stream_of(&with_values(other), &schema_of([&with_values(known)[..]]).unwrap()).unwrap_err();
        assert!(
            error.to_string().starts_with("table.schema: record `0`, column `a`: the value does not fit"),
            "{error}"
        );
    }
}

fn stream_with(column: Field, array: ArrayRef) -> Vec<u8> {
    let keys = Arc::new(Int64Array::from_iter_values(0..array.len() as i64));
    let schema = Arc::new(Schema::new(vec![Field::new("key", DataType::Int64, true), column]));
    let mut writer = StreamWriter::try_new(Vec::new(), &schema).unwrap();
    writer.write(&RecordBatch::try_new(schema, vec![keys, array]).unwrap()).unwrap();
    writer.into_inner().unwrap()
}

fn stream(name: &str, array: ArrayRef) -> Vec<u8> {
    stream_with(Field::new(name, array.data_type().clone(), true), array)
}

#[test]
fn edited_cells_override_their_originals() {
    let restore = |cell: serde_json::Value, original: &str| {
        crate::original::restore(json::value_from(cell), original).unwrap()
    };
    let value = |json| Some(json::value_from(json));
    assert_eq!(restore(json!(6.0), "5"), value(json!(6.0)));
    assert_eq!(restore(json!(null), "5"), None);
    assert_eq!(restore(json!({"x": 5.0, "y": 2, "z": null}), r#"{"x":5}"#), value(json!({"x": 5, "y": 2})));
    assert_eq!(restore(json!("2026-01-02T00:00:00Z"), "2026"), value(json!("2026-01-02T00:00:00Z")));
    let moved = json!([{"x": null, "y": 2.0}]);
    assert_eq!(restore(moved, r#"[{"x":1},{"x":null,"y":2}]"#), value(json!([{"x": null, "y": 2}])));
}

#[test]
fn bfloat16_and_tensors_are_vectors() {
    let mut halves = FixedSizeListBuilder::new(FixedSizeBinaryBuilder::new(2), 2);
    for value in [1.5, -3.0] {
        halves.values().append_value(bf16::from_f32(value).to_le_bytes()).unwrap();
    }
    halves.append(true);
    let records = records_of(stream("vector", Arc::new(halves.finish()))).unwrap();
    assert_eq!(records, [Record::new(0).vector("default", vec![1.5, -3.0])]);

    let tensor = |metadata: &str| {
        let values = FixedSizeListArray::from_iter_primitive::<Float32Type, _, _>(
            [Some([1.0, 2.0, 3.0, 4.0].map(Some))],
            4,
        );
        let extension =
            [("ARROW:extension:name", "arrow.fixed_shape_tensor"), ("ARROW:extension:metadata", metadata)];
        let column = Field::new("multi", arrow_array::Array::data_type(&values).clone(), true)
            .with_metadata(extension);
        records_of(stream_with(column, Arc::new(values)))
    };
    assert_eq!(
        tensor(r#"{"shape":[2,2]}"#).unwrap(),
        [Record::new(0).vector("multi", vec![vec![1.0, 2.0], vec![3.0, 4.0]])]
    );
    assert!(
        tensor(r#"{"shape":[2,2],"permutation":[1,0]}"#)
            .unwrap_err()
            .description
            .contains("without a permutation")
    );
}

#[test]
fn stream_that_is_cut_off_is_an_error() {
    let whole = stream("a", Arc::new(Float64Array::from(vec![1.5; 3])));
    assert_eq!(records_of(whole.clone()).unwrap().len(), 3);
    for len in 1..whole.len() {
        assert!(records_of(whole[..len].to_vec()).is_err(), "{len} bytes");
    }
}

#[test]
fn wrong_offset_names_batch_row_and_column() {
    let mut damaged =
        stream("name", Arc::new(StringArray::from(vec!["a".repeat(17), "b".repeat(19), "c".to_owned()])));
    let offsets = [17_i32, 36].map(i32::to_le_bytes).concat();
    let position = damaged.windows(8).position(|bytes| bytes == offsets).unwrap();
    damaged[position + 4] = 99;
    let expected =
        "table.batches[0].rows[1]: column `name`: the offsets 17 and 99 are no range within 0 to 37";
    assert_eq!(records_of(damaged).unwrap_err().to_string(), expected);
}

#[test]
fn repeated_values_count_for_the_size_of_a_row() {
    let list_of = |items: ArrayRef| -> ArrayRef {
        let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
        Arc::new(ListArray::new(item, OffsetBuffer::from_lengths([items.len()]), items, None))
    };
    let text = Arc::new(StringArray::from(vec!["x".repeat(100_000)]));
    let texts = DictionaryArray::<Int32Type>::new(Int32Array::from(vec![0; 1_000]), text);
    for items in [Arc::new(texts) as ArrayRef, Arc::new(NullArray::new(5_000_000))] {
        let error = records_of(stream("a", list_of(items))).unwrap_err();
        assert_eq!(
            error.to_string(),
            "payload.a: the payload has more than 1048576 bytes, which is the limit"
        );
    }
}
