//! Replays the corpora of the fuzz entry points with mutations. An ignored test rewrites their seeds.

use std::sync::Arc;

use flotilla_tests::replay::{replay, store_input};
use parquet::basic::Compression;
use parquet::data_type::{ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::*;

#[test]
fn import_jsonl_corpus_passes() {
    replay("import_jsonl", 3_000, import_jsonl);
}

#[test]
fn import_csv_corpus_passes() {
    replay("import_csv", 3_000, import_csv);
}

#[test]
fn import_npy_corpus_passes() {
    replay("import_npy", 3_000, import_npy);
}

/// Some corrupt files make the Parquet library panic. The panics are caught but appear in the test output.
#[test]
fn import_parquet_corpus_passes() {
    replay("import_parquet", 2_000, import_parquet);
}

#[test]
#[ignore = "rewrites the seed corpora"]
fn manual_write_seed_corpora() {
    store_input(
        "import_jsonl",
        "seed-rows",
        b"{\"a\": 1, \"b\": {\"c\": [1.5, null]}}\n\n  \r\n{}\r\n{\"last\": true}",
    );
    store_input(
        "import_jsonl",
        "seed-bad",
        b"{\"a\": 1}\n[1]\n{\"a\": }\n{\"d\": \"2026-01-02T03:04:05Z\"}\n",
    );
    store_input(
        "import_csv",
        "seed-types",
        b"id,f,b,owner.team,zip\n1,2.5,TRUE,\"a, \"\"b\"\"\",01\n-2,1e3,false,,\"\"\r\n",
    );
    store_input(
        "import_csv",
        "seed-bad",
        b"\xef\xbb\xbfa,b\n1\n\"x\ny\",2\na\"b,3\n\"c\"d,4\n\xff,5\n\"open,6\n",
    );
    for (kind, shape, body) in
        [("<f4", "(2, 2)", 16), ("<f2", "(3,)", 6), ("<i8", "(1, 2)", 16), ("<u8", "(9,)", 72)]
    {
        let header = format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': {shape}, }}\n");
        let start = [&b"\x93NUMPY\x01\x00"[..], &(header.len() as u16).to_le_bytes()].concat();
        let body: Vec<u8> = (0..body).collect();
        store_input(
            "import_npy",
            &format!("seed-{}", &kind[1..]),
            &[start, header.into_bytes(), body].concat(),
        );
    }
    for (name, compression) in [
        ("plain", Compression::UNCOMPRESSED),
        ("snappy", Compression::SNAPPY),
        ("zstd", Compression::ZSTD(Default::default())),
    ] {
        store_input("import_parquet", &format!("seed-{name}"), &parquet(compression));
    }
}

/// Creates a small file with a list, nulls and a dictionary.
fn parquet(compression: Compression) -> Vec<u8> {
    let schema = "message m { required binary name (UTF8); optional int64 rank; optional double share;
        optional group tags (LIST) { repeated group list { optional binary element (UTF8); } } }";
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let properties = Arc::new(WriterProperties::builder().set_compression(compression).build());
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, properties).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let texts = ["a", "b", "a"].map(ByteArray::from);
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<ByteArrayType>().write_batch(&texts, None, None).unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<Int64Type>().write_batch(&[7, 8], Some(&[1, 0, 1]), None).unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<DoubleType>().write_batch(&[0.5, -1.0], Some(&[1, 1, 0]), None).unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    let levels: (&[i16], &[i16]) = (&[3, 3, 0, 3], &[0, 1, 0, 0]);
    column.typed::<ByteArrayType>().write_batch(&texts, Some(levels.0), Some(levels.1)).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.into_inner().unwrap()
}
