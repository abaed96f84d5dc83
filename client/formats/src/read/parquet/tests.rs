use std::sync::Arc;

use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArray, FixedLenByteArrayType,
    Int32Type, Int64Type, Int96, Int96Type,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::SchemaDescriptor;

use super::*;
use crate::tests::payload;

const DAY_MICROS: i64 = 86_400_000_000;

/// Writes one column of a row group, with definition and repetition levels if needed.
fn column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, std::fs::File>,
    values: &[T::T],
    levels: Option<(&[i16], Option<&[i16]>)>,
) {
    let mut writer = group.next_column().unwrap().unwrap();
    let (defined, repeated) = levels.map_or((None, None), |(d, r)| (Some(d), r));
    writer.typed::<T>().write_batch(values, defined, repeated).unwrap();
    writer.close().unwrap();
}

fn text(text: &str) -> ByteArray {
    ByteArray::from(text)
}

#[test]
fn column_types_are_converted() {
    let schema = "message m {
        required binary name (UTF8); optional int64 rank; optional double share; required boolean on;
        required int64 at (TIMESTAMP(MILLIS,true)); required int64 fine (TIMESTAMP(NANOS,true));
        required int32 day (DATE);
        optional binary extra (JSON); optional binary owner.team (UTF8);
        optional group tags (LIST) { repeated group list { optional binary element (UTF8); } } }";
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let file = std::fs::File::create(&path).unwrap();
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(WriterProperties::default())).unwrap();
    let mut group = writer.next_row_group().unwrap();
    column::<ByteArrayType>(&mut group, &[text("ä"), text("b")], None);
    column::<Int64Type>(&mut group, &[7], Some((&[1, 0], None)));
    column::<DoubleType>(&mut group, &[0.5, f64::NAN], Some((&[1, 1], None)));
    column::<BoolType>(&mut group, &[true, false], None);
    column::<Int64Type>(&mut group, &[1_500, 0], None);
    column::<Int64Type>(&mut group, &[1_000_000_500, 0], None);
    column::<Int32Type>(&mut group, &[1, -1], None);
    column::<ByteArrayType>(&mut group, &[text(r#"{"a": [1]}"#)], Some((&[1, 0], None)));
    column::<ByteArrayType>(&mut group, &[text("core")], Some((&[1, 0], None)));
    column::<ByteArrayType>(&mut group, &[text("x"), text("y")], Some((&[3, 3, 0], Some(&[0, 1, 0]))));
    group.close().unwrap();
    writer.close().unwrap();

    let mut file = ParquetRecordReader::open(&path, &ReadOptions::default()).unwrap();
    assert_eq!(file.count, 2);
    let first = file.next_row().unwrap().unwrap().unwrap();
    assert_eq!(
        crate::json::payload_to(&first).to_string(),
        concat!(
            r#"{"at":"1970-01-01T00:00:01.500Z","day":"1970-01-02","extra":{"a":[1]},"#,
            r#""fine":"1970-01-01T00:00:01.000000500Z","name":"ä","on":true,"owner.team":"core","rank":7,"share":0.5,"tags":["x","y"]}"#
        )
    );
    let second = file.next_row().unwrap().unwrap().unwrap();
    for null in ["rank", "share", "tags", "owner.team"] {
        assert!(!second.contains_key(null), "{null}");
    }
    assert_eq!(second["day"], Value::Text("1969-12-31".into()));
    assert!(file.next_row().unwrap().is_none());
}

#[test]
fn plain_rows_omit_nan() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let schema = Arc::new(parse_message_type("message m { required int64 id; required double x; }").unwrap());
    let mut writer = SerializedFileWriter::new(file.reopen().unwrap(), schema, Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    column::<Int64Type>(&mut group, &Vec::from_iter(0..1_000), None);
    let floats = (0..1_000).map(|row| if row == 600 { f64::NAN } else { 0.5 });
    column::<DoubleType>(&mut group, &floats.collect_vec(), None);
    group.close().unwrap();
    writer.close().unwrap();

    let options = ReadOptions { key: Some("id".to_owned()), ..ReadOptions::default() };
    let mut reader = ParquetRecordReader::open(file.path(), &options).unwrap();
    assert_eq!(reader.next_plain_rows(10, &options).unwrap().unwrap().len, 10);
    let rows = reader.next_plain_rows(1_000, &options).unwrap().unwrap();
    assert_eq!(rows.keys, (10..1_000).map(flotilla_model::record::Key::Number).collect_vec());
    let table =
        TableRows::new(&rows.columns.finish(&rows.keys).unwrap(), &CollectionSpec::default()).unwrap();
    assert_eq!(table.record(501).unwrap(), Record::new(511).field("id", 511).field("x", 0.5));
    assert_eq!(table.record(590).unwrap(), Record::new(600).field("id", 600));
}

#[test]
fn names_lose_final_dots() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let open = |columns: &str| {
        let schema = Arc::new(parse_message_type(&format!("message m {{ {columns} }}")).unwrap());
        let file = std::fs::File::create(&path).unwrap();
        let mut writer =
            SerializedFileWriter::new(file, schema, Arc::new(WriterProperties::default())).unwrap();
        let mut group = writer.next_row_group().unwrap();
        column::<Int64Type>(&mut group, &[7], None);
        column::<Int64Type>(&mut group, &[8], None);
        group.close().unwrap();
        writer.close().unwrap();
        ParquetRecordReader::open(&path, &ReadOptions::default())
    };
    let mut file = open("required int64 Kd.Nr.; required group a { required int64 b.; }").unwrap();
    let row = file.next_row().unwrap().unwrap().unwrap();
    assert_eq!(crate::json::payload_to(&row).to_string(), r#"{"Kd.Nr":7,"a":{"b":8}}"#);
    let mut file = open("required int64 Art.; required int64 Art.-Nr.;").unwrap();
    let row = file.next_row().unwrap().unwrap().unwrap();
    assert_eq!(crate::json::payload_to(&row).to_string(), r#"{"Art":7,"Art.-Nr":8}"#);
    let error = open("required int64 Nr; required int64 Nr.;").err().unwrap().to_string();
    assert!(error.starts_with("the columns `Nr` and `Nr.` would have the same name"), "{error}");
}

#[test]
fn binary_columns_are_skipped_unless_all_values_are_text() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let schema =
        "message m { required binary image; required fixed_len_byte_array(1) hash; required binary name; }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(file.reopen().unwrap(), schema, Arc::default()).unwrap();
    for image in [&b"<svg/>"[..], b"\x89PNG"] {
        let mut group = writer.next_row_group().unwrap();
        column::<ByteArrayType>(&mut group, &[image.into()], None);
        column::<FixedLenByteArrayType>(&mut group, &[vec![7_u8].into()], None);
        column::<ByteArrayType>(&mut group, &[text("cat")], None);
        group.close().unwrap();
    }
    writer.close().unwrap();
    let mut reader = ParquetRecordReader::open(file.path(), &ReadOptions::default()).unwrap();
    assert_eq!(reader.notes().len(), 2);
    for _ in 0..2 {
        let row = reader.next_row().unwrap().unwrap().unwrap();
        assert_eq!(crate::json::payload_to(&row).to_string(), r#"{"name":"cat"}"#);
    }
}

#[test]
fn unsupported_column_type_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let file = std::fs::File::create(&path).unwrap();
    let schema = "message m { required fixed_len_byte_array(12) pause (INTERVAL); }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let writer = SerializedFileWriter::new(file, schema, Arc::new(WriterProperties::default())).unwrap();
    writer.close().unwrap();
    let error = ParquetRecordReader::open(&path, &ReadOptions::default()).err().unwrap().to_string();
    assert!(error.starts_with("column `pause` contains an interval"), "{error}");
}

#[test]
fn decimals_uuids_and_times_are_read_with_each_compression() {
    let schema = "message m {
        required int32 price (DECIMAL(9,2)); required fixed_len_byte_array(16) total (DECIMAL(38,3));
        required fixed_len_byte_array(16) id (UUID);
        required int32 opens (TIME(MILLIS,true)); required int64 closes (TIME(NANOS,true)); }";
    for compression in [
        Compression::UNCOMPRESSED,
        Compression::SNAPPY,
        Compression::GZIP(Default::default()),
        Compression::BROTLI(Default::default()),
        Compression::LZ4,
        Compression::LZ4_RAW,
        Compression::ZSTD(Default::default()),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f.parquet");
        let file = std::fs::File::create(&path).unwrap();
        let schema = Arc::new(parse_message_type(schema).unwrap());
        let properties = WriterProperties::builder().set_compression(compression).build();
        let mut writer = SerializedFileWriter::new(file, schema, Arc::new(properties)).unwrap();
        let mut group = writer.next_row_group().unwrap();
        let bytes = |number: i128| FixedLenByteArray::from(number.to_be_bytes().to_vec());
        column::<Int32Type>(&mut group, &[123_456, -5], None);
        column::<FixedLenByteArrayType>(&mut group, &[bytes(-7_500), bytes(i128::MAX)], None);
        column::<FixedLenByteArrayType>(&mut group, &[bytes(1), bytes(2)], None);
        column::<Int32Type>(&mut group, &[25_689_500, 0], None);
        column::<Int64Type>(&mut group, &[72_000_000_000_000, 0], None);
        group.close().unwrap();
        writer.close().unwrap();
        let mut file = ParquetRecordReader::open(&path, &ReadOptions::default()).unwrap();
        let first = file.next_row().unwrap().unwrap().unwrap();
        assert_eq!(
            crate::json::payload_to(&first).to_string(),
            concat!(
                r#"{"closes":"20:00:00","id":"00000000-0000-0000-0000-000000000001","opens":"07:08:09.5","#,
                r#""price":1234.56,"total":-7.5}"#
            ),
            "{compression}"
        );
        let invalid = file.next_row().unwrap().unwrap().unwrap_err();
        assert!(invalid.reason.starts_with("column `total`: the decimal 17014118346"), "{}", invalid.reason);
    }
}

#[test]
fn unsupported_compression_is_rejected() {
    use parquet::file::metadata::{ColumnChunkMetaData, FileMetaData, RowGroupMetaData};
    let schema = Arc::new(parse_message_type("message m { required int32 n; }").unwrap());
    let schema = Arc::new(SchemaDescriptor::new(schema));
    for (compression, is_supported) in [(Compression::LZ4, true), (Compression::LZO, false)] {
        let column = ColumnChunkMetaData::builder(schema.column(0)).set_compression(compression).build();
        let group = RowGroupMetaData::builder(Arc::clone(&schema)).add_column_metadata(column.unwrap());
        let file = FileMetaData::new(1, 0, None, None, Arc::clone(&schema), None);
        let metadata = ParquetMetaData::new(file, vec![group.build().unwrap()]);
        let checked = check_compression(&metadata);
        assert_eq!(checked.is_ok(), is_supported, "{checked:?}");
    }
}

#[test]
fn export_of_version_0_2_is_restored() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, include_bytes!("tests/export-0.2.parquet")).unwrap();
    let mut reader = ParquetRecordReader::open(file.path(), &ReadOptions::default()).unwrap();
    let records: Vec<Record> =
        std::iter::from_fn(|| reader.next_record().unwrap()).map(Result::unwrap).collect();
    let first = r#"{"at": "2026-01-02T03:04:05Z", "tags": ["a", "b"], "owner": {"team": "core", "x": null},
        "site": [13.5, 52], "key": 7}"#;
    let first = Record { payload: payload(first), ..Record::new(1) };
    let second = r#"{"at": "2026-01-02T03:04:05+01:00", "tags": "c", "owner.team": "dot"}"#;
    let expected = [
        first.vector("v", vec![0.1, 7.038_531_3e-26]).vector("words", vec![(3, 0.5)]),
        Record { payload: payload(second), expires_at_ms: Some(4_102_444_800_001), ..Record::new("0042") },
        Record::new("k"),
    ];
    assert_eq!(records, expected);
}

#[test]
fn invalid_items_reject_only_their_row() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let schema = "message m { repeated int96 times; optional group span { required int96 end; }
        required group images (MAP) { repeated group key_value {
            required int32 key; required binary value; } } }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(file.reopen().unwrap(), schema, Arc::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let times = [0, i64::MAX, 0].map(int96);
    column::<Int96Type>(&mut group, &times, Some((&[0, 1, 1, 1], Some(&[0, 0, 1, 0]))));
    column::<Int96Type>(&mut group, &[], Some((&[0, 0, 0], None)));
    column::<Int32Type>(&mut group, &[1], Some((&[1, 0, 0], Some(&[0, 0, 0]))));
    column::<ByteArrayType>(&mut group, &[vec![0x89_u8].into()], Some((&[1, 0, 0], Some(&[0, 0, 0]))));
    group.close().unwrap();
    writer.close().unwrap();
    let mut reader = ParquetRecordReader::open(file.path(), &ReadOptions::default()).unwrap();
    let mut next = || reader.next_row().unwrap().unwrap();
    assert_eq!(next(), Ok(payload(r#"{"times": []}"#)));
    assert!(next().unwrap_err().reason.starts_with("column `times`: a timestamp outside"));
    assert_eq!(next(), Ok(payload(r#"{"times": ["1970-01-01T00:00:00Z"]}"#)));
}

#[test]
fn invalid_parquet_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    for bytes in [&b""[..], b"PAR1", b"not a parquet file, but longer than a footer"] {
        std::fs::write(&path, bytes).unwrap();
        assert!(ParquetRecordReader::open(&path, &ReadOptions::default()).is_err());
    }
}

/// Encodes microseconds since 1970 as Spark does.
fn int96(micros: i64) -> Int96 {
    let nanos = micros.rem_euclid(DAY_MICROS) * 1_000;
    let mut value = Int96::new();
    value.set_data(nanos as u32, (nanos >> 32) as u32, (micros.div_euclid(DAY_MICROS) + 2_440_588) as u32);
    value
}

#[test]
fn timestamps_keep_all_digits_at_every_level() {
    let schema = "message m {
        required int96 at;
        optional group times (LIST) { repeated group list { optional int96 element; } }
        optional group fine (LIST) { repeated group list { optional int64 element (TIMESTAMP(NANOS,false)); } }
        required group span { required int64 n; required int64 until (TIMESTAMP(NANOS,true)); }
        required group by_name (MAP) { repeated group key_value {
            required binary key (UTF8); required int64 value (TIMESTAMP(NANOS,true)); } } }";
    const AT: i64 = 1_767_323_045_123_456;
    const YEAR_20000: i64 = 568_971_820_800_000_000;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f.parquet");
    let file = std::fs::File::create(&path).unwrap();
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(WriterProperties::default())).unwrap();
    for first in [AT, YEAR_20000] {
        let mut group = writer.next_row_group().unwrap();
        let lists: (&[i16], Option<&[i16]>) = (&[3, 2, 3, 0], Some(&[0, 1, 1, 0]));
        column::<Int96Type>(&mut group, &[int96(first), int96(-1)], None);
        column::<Int96Type>(&mut group, &[int96(AT + 1), int96(AT + 2)], Some(lists));
        column::<Int64Type>(&mut group, &[AT * 1_000 + 999, 0], Some(lists));
        column::<Int64Type>(&mut group, &[AT, 7], None);
        column::<Int64Type>(&mut group, &[AT * 1_000, -1], None);
        column::<ByteArrayType>(&mut group, &[text("x")], Some((&[1, 0], Some(&[0, 0]))));
        column::<Int64Type>(&mut group, &[AT * 1_000], Some((&[1, 0], Some(&[0, 0]))));
        group.close().unwrap();
    }
    writer.close().unwrap();

    let mut file = ParquetRecordReader::open(&path, &ReadOptions::default()).unwrap();
    let mut next =
        || file.next_row().unwrap().map(|row| row.map(|row| crate::json::payload_to(&row).to_string()));
    let full = concat!(
        r#"{"at":"2026-01-02T03:04:05.123456Z","by_name":{"x":"2026-01-02T03:04:05.123456Z"},"#,
        r#""fine":["2026-01-02T03:04:05.123456999Z",null,"1970-01-01T00:00:00Z"],"#,
        r#""span":{"n":1767323045123456,"until":"2026-01-02T03:04:05.123456Z"},"#,
        r#""times":["2026-01-02T03:04:05.123457Z",null,"2026-01-02T03:04:05.123458Z"]}"#
    );
    let before_1970 = concat!(
        r#"{"at":"1969-12-31T23:59:59.999999Z","by_name":{},"#,
        r#""span":{"n":7,"until":"1969-12-31T23:59:59.999999999Z"}}"#
    );
    assert_eq!(next(), Some(Ok(full.to_owned())));
    assert_eq!(next(), Some(Ok(before_1970.to_owned())));
    let invalid = next().unwrap().unwrap_err();
    assert_eq!(
        invalid.reason,
        "column `at`: a timestamp outside the years 0 to 9999; --skip-field at omits the column"
    );
    assert_eq!(next(), Some(Ok(before_1970.to_owned())));
    assert_eq!(next(), None);
}

#[test]
fn panic_of_the_reader_becomes_an_error() {
    let error = super::catch_panics::<()>(|| panic!("a fault of the reader")).unwrap_err();
    assert_eq!(error.to_string(), "the file is corrupt");
}
