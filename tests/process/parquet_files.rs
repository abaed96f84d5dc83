//! Parquet files of other programs: every compression, and the types that JSON does not have.

use std::path::Path;
use std::sync::Arc;

use flotilla_tests::process::{command, run};
use flotilla_tests::server::Server;
use parquet::basic::Compression;
use parquet::data_type::{
    ByteArray, ByteArrayType, DataType, FixedLenByteArray, FixedLenByteArrayType, FloatType, Int32Type,
    Int64Type, Int96, Int96Type,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;

const SCHEMA: &str = "message m {
    required int64 id;
    required int64 hash (INTEGER(64,false));
    required fixed_len_byte_array(16) uid (UUID);
    required int32 price (DECIMAL(9,2));
    required fixed_len_byte_array(16) total (DECIMAL(38,2));
    required float rate;
    required int96 at;
    optional group times (LIST) { repeated group list { optional int64 element (TIMESTAMP(NANOS,false)); } }
    optional group lines (LIST) { repeated group list { optional group element {
        required binary sku (UTF8); optional int32 n; } } } }";
/// 2026-01-02T03:04:05.123456Z in microseconds since 1970.
const AT: i64 = 1_767_323_045_123_456;
const DAY_MICROS: i64 = 86_400_000_000;

/// Definition and repetition levels.
type Levels<'a> = (&'a [i16], &'a [i16]);

pub fn column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, std::fs::File>,
    values: &[T::T],
    levels: Option<Levels<'_>>,
) {
    let mut writer = group.next_column().unwrap().unwrap();
    let (defined, repeated) = levels.unzip();
    writer.typed::<T>().write_batch(values, defined, repeated).unwrap();
    writer.close().unwrap();
}

/// Encodes microseconds since 1970 as Spark does.
fn int96(micros: i64) -> Int96 {
    let nanos = micros.rem_euclid(DAY_MICROS) * 1_000;
    let mut value = Int96::new();
    value.set_data(nanos as u32, (nanos >> 32) as u32, (micros.div_euclid(DAY_MICROS) + 2_440_588) as u32);
    value
}

/// Writes two records.
fn write(path: &Path, compression: Compression) {
    let schema = Arc::new(parse_message_type(SCHEMA).unwrap());
    let properties = WriterProperties::builder().set_compression(compression).build();
    let file = std::fs::File::create(path).unwrap();
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(properties)).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let bytes = |number: i128| FixedLenByteArray::from(number.to_be_bytes().to_vec());
    column::<Int64Type>(&mut group, &[1, 2], None);
    column::<Int64Type>(&mut group, &[-1, -2], None);
    column::<FixedLenByteArrayType>(&mut group, &[bytes(1), bytes(2)], None);
    column::<Int32Type>(&mut group, &[123_456, 9_990], None);
    column::<FixedLenByteArrayType>(&mut group, &[bytes(-750), bytes(100_000_025)], None);
    column::<FloatType>(&mut group, &[19.99, 0.1], None);
    column::<Int96Type>(&mut group, &[int96(AT), int96(-1)], None);
    column::<Int64Type>(&mut group, &[AT * 1_000 + 999, 0], Some((&[3, 3, 0], &[0, 1, 0])));
    let lines: (&[i16], &[i16]) = (&[3, 3, 1], &[0, 1, 0]);
    column::<ByteArrayType>(&mut group, &[ByteArray::from("a"), ByteArray::from("b")], Some(lines));
    column::<Int32Type>(&mut group, &[7], Some((&[4, 3, 1], &[0, 1, 0])));
    group.close().unwrap();
    writer.close().unwrap();
}

#[test]
#[ignore = "slow"]
fn types_and_compressions_of_other_programs_are_read() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let path = dir.path().join("sales.parquet");
    let compressions = [
        ("plain", Compression::UNCOMPRESSED),
        ("snappy", Compression::SNAPPY),
        ("gzip", Compression::GZIP(Default::default())),
        ("brotli", Compression::BROTLI(Default::default())),
        ("lz4", Compression::LZ4),
        ("lz4-raw", Compression::LZ4_RAW),
        ("zstd", Compression::ZSTD(Default::default())),
    ];
    for (name, compression) in compressions {
        write(&path, compression);
        let run = |command_name: &str, args: &[&str]| {
            let args = [&[command_name, "--to", &url, "--collection", name], args].concat();
            let finished = run(command(crate::binary(), &args)).unwrap();
            assert_eq!(finished.code, Some(0), "{args:?}: {finished:?}");
            finished.stdout
        };
        run("import", &["--records", path.to_str().unwrap(), "--key", "id", "--create"]);
        for filter in [
            "key = 1 and hash = 18446744073709551615",
            "hash < 18446744073709551615 and hash > 9223372036854775808",
            "uid = \"00000000-0000-0000-0000-000000000002\"",
            "price = 99.9",
            "total = -7.5",
            "rate = 19.99",
            "rate <= 0.1",
            "at > \"2026-01-02 03:04:05.123455\" and at < \"2026-01-02 03:04:05.123457\"",
            "at = \"1969-12-31T23:59:59.999999Z\"",
            "times = \"2026-01-02T03:04:05.123456Z\" and times = \"1970-01-01\"",
            "lines.sku = \"b\" and lines.n = 7",
        ] {
            assert!(run("count", &["--filter", filter]).contains("\"count\":1,"), "{name}: {filter}");
        }
        let sums = run("aggregate", &["--sum", "price", "--sum", "total", "--output", "json"]);
        let sums: serde_json::Value = serde_json::from_str(&sums).unwrap();
        let expected = serde_json::json!({"records": 2, "sum(price)": 1334.46, "sum(total)": 999_992.75});
        assert_eq!(sums["results"], expected, "{name}");
    }
    server.terminate().unwrap();
}
