//! Imports files that wrap or encode their records: from Milvus, Chroma, Qdrant and pandas, compressed, and
//! in folders.

use std::io::Write as _;
use std::sync::Arc;

use parquet::data_type::{ByteArray, ByteArrayType, Int32Type, Int64Type};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;
use serde_json::{Value as Json, json};

use crate::files::Files;
use crate::parquet_files::column;

/// Splits a command line at its spaces.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Imports into a new collection and returns its records.
fn imported(files: &Files, collection: &str, options: &str) -> Json {
    files.import(collection, &words(&format!("--partitions 1 --records {options}")));
    files.records(collection).into()
}

/// Checks that an import into a new collection fails with this advice.
fn assert_refused(files: &Files, options: &str, advice: &str) {
    let error = files.error(&words(&format!("import --collection refused --create --records {options}")));
    assert!(error.contains(advice), "{options}: {error}");
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn tables_in_one_document_become_records() {
    let files = Files::start();
    let rows = r#"[{"id": 7, "t": "a"}, {"id": 8, "t": "b"}]"#;
    let expected =
        json!([{"key": 7, "payload": {"id": 7, "t": "a"}}, {"key": 8, "payload": {"id": 8, "t": "b"}}]);
    // Each document, and the option that it needs.
    let documents = [
        (format!("{{\n  \"rows\": {rows}\n}}"), ""),
        (r#"{"rows": [{"id": 7, "t": "a"}]} {"rows": []} {"rows": [{"id": 8, "t": "b"}]}"#.to_owned(), ""),
        (r#"{"id": {"0": 7, "1": 8}, "t": {"0": "a", "1": "b"}}"#.to_owned(), ""),
        (r#"{"columns": ["id", "t"], "index": [0, 1], "data": [[7, "a"], [8, "b"]]}"#.to_owned(), ""),
        (format!(r#"{{"schema": {{"fields": []}}, "data": {rows}}}"#), ""),
        (r#"{"0": {"id": 7, "t": "a"}, "1": {"id": 8, "t": "b"}}"#.to_owned(), "--layout index"),
        (r#"{"id": [7, 8], "t": ["a", "b"]}"#.to_owned(), "--layout columns"),
        (format!(r#"{{"total": 2, "hits": {{"hits": {rows}}}}}"#), "--records-field hits.hits"),
        (format!(r#"{{"rows": {rows}, "total": 2}}"#), "--records-field rows"),
    ];
    for (number, (document, option)) in documents.iter().enumerate() {
        files.write("t.json", document);
        if !option.is_empty() {
            assert_refused(&files, "t.json", option);
        }
        let options = format!("t.json --key id {option}");
        assert_eq!(imported(&files, &format!("t{number}"), options.trim_end()), expected, "{document}");
    }

    // Rows keep their order and their labels.
    files.write("t.json", r#"{"t": {"10": "a", "9": "b"}}"#);
    assert_eq!(
        imported(&files, "labels", "t.json --layout columns --row-numbers"),
        json!([{"key": 0, "payload": {"index": 10, "t": "a"}}, {"key": 1, "payload": {"index": 9, "t": "b"}}])
    );
    files.write("t.json", r#"[[7, "a"]]"#);
    assert_refused(&files, "t.json", "--layout values");
    let expected = json!([{"key": 7, "payload": {"0": 7, "1": "a"}}]);
    assert_eq!(imported(&files, "values", "t.json --layout values --key 0"), expected);

    // An object with a key is a record, whatever else it contains.
    let record = json!({"rows": [{"a": 1}, {"a": 2}], "id": 1});
    files.write("t.json", r#"{"rows": [{"a": 1}, {"a": 2}], "id": 1}"#);
    assert_eq!(imported(&files, "record", "t.json --key id"), json!([{"key": 1, "payload": record}]));
    files.server.terminate().unwrap();
}

#[test]
fn results_of_chroma_and_qdrant_keep_keys_and_vectors() {
    let files = Files::start();
    let expected = json!([
        {"key": "a", "payload": {"document": "x", "n": 1}, "vectors": {"default": [0.5, 2.0]}},
        {"key": "b", "payload": {}, "vectors": {"default": [1.0, 0.0]}},
    ]);
    let first = r#"{"id": "a", "payload": {"document": "x", "n": 1}, "vector": [0.5, 2.0]}"#;
    let second = r#"{"id": "b", "payload": null, "vector": {"": [1.0, 0.0]}, "shard_key": null}"#;
    let page = |point: &str| {
        format!(r#"{{"result": {{"points": [{point}], "next_page_offset": null}}, "status": "ok"}}"#)
    };
    let chroma = json!({
        "ids": ["a", "b"], "embeddings": [[0.5, 2.0], [1.0, 0.0]], "documents": ["x", null], "uris": null,
        "metadatas": [{"n": 1}, null], "included": ["embeddings", "documents", "metadatas"],
    });
    let documents = [
        (chroma.to_string(), ""),
        (format!("{}\n{}\n", page(first), page(second)), ""),
        (format!("{first}\n{second}\n"), " --key id --vector-field vector"),
        (format!("[[{first}, {second}], null]"), " --layout qdrant"),
    ];
    for (number, (document, options)) in documents.iter().enumerate() {
        files.write("p.json", document);
        let found = imported(&files, &format!("p{number}"), &format!("p.json --distance dot{options}"));
        assert_eq!(found, expected, "{document}");
    }
    assert_refused(&files, "p.json", "--layout qdrant");
    files.write("p.json", r#"{"id": 1, "payload": {"n": 1}}"#);
    assert_refused(&files, "p.json --key id", "--layout points");
    files.write("p.json", r#"{"ids": ["a", "b"], "documents": ["x"]}"#);
    assert_refused(&files, "p.json", "`documents` must be a list with a value for each of the 2 ids");
    files.server.terminate().unwrap();
}

/// Writes one row with the columns of Milvus' bulk writer, an image, and an index that pandas stores in the
/// metadata.
fn write_encoded_columns(files: &Files) {
    let schema = "message schema {
        optional group v (LIST) { repeated group list { optional int32 element (INTEGER(8,false)); } }
        required binary sparse (UTF8); required binary $meta (UTF8); required binary extra (UTF8);
        required group image { required binary bytes; required int64 width; } }";
    let index = r#"{"index_columns": [{"kind": "range", "name": "id", "start": 5, "stop": 6, "step": 1}]}"#;
    let metadata = vec![KeyValue::new("pandas".to_owned(), index.to_owned())];
    let properties = WriterProperties::builder().set_key_value_metadata(Some(metadata)).build();
    let file = std::fs::File::create(files.dir.path().join("m.parquet")).unwrap();
    let schema = Arc::new(parse_message_type(schema).unwrap());
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(properties)).unwrap();
    let mut group = writer.next_row_group().unwrap();
    column::<Int32Type>(&mut group, &[0, 56, 0, 188], Some((&[3; 4], &[0, 1, 1, 1])));
    for bytes in [&br#"{"10": 2.0, "7": 0.5}"#[..], br#"{"color": "red"}"#, br#"{"a": 1}"#, b"\x89PNG"] {
        column::<ByteArrayType>(&mut group, &[ByteArray::from(bytes)], None);
    }
    column::<Int64Type>(&mut group, &[640], None);
    group.close().unwrap();
    writer.close().unwrap();
}

#[test]
fn encoded_vectors_and_fields_are_decoded_or_refused() {
    let files = Files::start();
    write_encoded_columns(&files);
    assert_refused(&files, "m.parquet --vector-field v", "set --vector-encoding float16");
    assert_refused(&files, "m.parquet --vector-field sparse", "--skip-field v");
    assert_refused(&files, "m.parquet --skip-field v --key image.bytes", "binary data");
    let messages = files.import("images", &words("--records m.parquet --skip-field v")).stderr;
    assert_eq!(messages.matches("warning: skipped the column `image.bytes`").count(), 1, "{messages}");
    assert_eq!(files.records("images")[0]["payload"]["image"], json!({"width": 640}));
    let options =
        "m.parquet --key id --vector-field sparse --skip-field v --skip-field image.bytes --json-field extra";
    let payload = json!({"id": 5, "color": "red", "extra": {"a": 1}, "image": {"width": 640}});
    let sparse = json!({"default": {"indices": [7, 10], "values": [0.5, 2.0]}});
    assert_eq!(
        imported(&files, "sparse", options),
        json!([{"key": 5, "payload": payload, "vectors": sparse}])
    );
    let options = "m.parquet --vector-field v --skip-field image --distance dot --vector-encoding";
    for (encoding, expected) in [
        ("float16", json!([0.5, -1.0])),
        ("bfloat16", json!([1.0 / 32_768.0, -1.0 / 128.0])),
        ("numbers", json!([0.0, 56.0, 0.0, 188.0])),
    ] {
        assert_eq!(
            imported(&files, encoding, &format!("{options} {encoding}"))[0]["vectors"]["default"],
            expected
        );
    }

    files.write("bits.json", r#"{"rows": [{"id": 1, "v": [161], "$meta": {"color": "red"}}]}"#);
    assert_refused(&files, "bits.json --vector-field v", "--vector-encoding bits");
    let bits = json!({"default": [1.0, 0.0, 1.0, 0.0, 0.0, 0.0, 0.0, 1.0]});
    assert_eq!(
        imported(&files, "bits", "bits.json --key id --vector-field v --vector-encoding bits"),
        json!([{"key": 1, "payload": {"id": 1, "color": "red"}, "vectors": bits}])
    );
    files.server.terminate().unwrap();
}

#[test]
fn quotes_in_tsv_never_join_rows_silently() {
    let files = Files::start();
    files.write("q.tsv", "id\tt\n1\t\"open\n2\tplain\n3\t5 inch\"\n");
    assert_refused(&files, "q.tsv --key id --rejects bad.jsonl", "--quotes none");
    let texts = |records: Json| -> Json {
        records.as_array().unwrap().iter().map(|record| record["payload"]["t"].clone()).collect()
    };
    assert_eq!(
        texts(imported(&files, "none", "q.tsv --key id --quotes none")),
        json!(["\"open", "plain", "5 inch\""])
    );
    let joined = json!(["open\n2\tplain\n3\t5 inch"]);
    assert_eq!(texts(imported(&files, "standard", "q.tsv --key id --quotes standard")), joined);
    files.write("q.tsv", "id\tt\n1\t\"two\nlines\"\n");
    assert_eq!(texts(imported(&files, "lines", "q.tsv --key id")), json!(["two\nlines"]));
    files.server.terminate().unwrap();
}

#[test]
fn folders_and_compressed_files_form_one_input() {
    let files = Files::start();
    for folder in ["set/data", "set/.cache", "parts/year=2026", "parts/year=2025"] {
        std::fs::create_dir_all(files.dir.path().join(folder)).unwrap();
    }
    files.write("set/README.md", "# Data");
    files.write("set/dataset_infos.json", "{}");
    files.write("set/.cache/x.json", "{}");
    files.write("set/data/train-2.jsonl.gz", [gzip("{\"n\": 1}\n"), gzip("{\"n\": 2}\n")].concat());
    files.write("set/data/train-10.jsonl.zst", zstd::encode_all(&b"{\"n\": 3}\n"[..], 1).unwrap());
    let numbers = |collection: &str| -> Vec<i64> {
        files.records(collection).iter().map(|record| record["payload"]["n"].as_i64().unwrap()).collect()
    };
    imported(&files, "rows", "set --row-numbers");
    assert_eq!(numbers("rows"), [1, 2, 3]);

    // Generated keys depend only on the content of their file.
    let records = imported(&files, "c", "set");
    files.write("plain.jsonl", "{\"n\": 3}\n");
    files.run(&words("import --collection c --records plain.jsonl set/data/train-2.jsonl.gz"));
    assert_eq!(Json::from(files.records("c")), records);

    let copies = imported(&files, "copies", "plain.jsonl set/data/train-10.jsonl.zst");
    assert_eq!(copies.as_array().unwrap().len(), 2, "equal files of one import keep their rows");

    files.write("set/data/train-11.jsonl", "{\"n\": 4}\n{\"n\": \"x\"}\n{\"n\": 5}\n");
    let dry_run = files.run(&words("import --collection c --records set --dry-run")).stdout;
    assert!(
        dry_run.contains("train-11.jsonl, line 2: payload.n") && dry_run.contains("\"records\":5"),
        "{dry_run}"
    );
    let resumed = "import --collection c --records set --resume progress --batch 1 --workers 1";
    assert!(files.error(&words(resumed)).contains("train-11.jsonl, line 2"));
    let summary = files.run(&words(&format!("{resumed} --rejects bad.jsonl"))).stdout;
    assert!(summary.contains("\"skipped\":4") && summary.contains("\"inserted\":1"), "{summary}");
    let rejected = std::fs::read_to_string(files.dir.path().join("bad.jsonl")).unwrap();
    assert!(rejected.contains(r#""file":"set/data/train-11.jsonl","line":2"#), "{rejected}");
    assert_eq!(numbers("c").len(), 5);
    files.write("set/data/train-11.jsonl", "{\"n\": 4}\n");
    assert!(files.error(&words(resumed)).contains("the records file differs"));
    files.run(&words("import --collection c --records set --replace n>0"));
    assert_eq!(numbers("c").iter().sum::<i64>(), 1 + 2 + 3 + 4);
    assert_refused(&files, "set --rejects set/bad.jsonl", "is in the input folder");

    // A column has one type in all files, and folders add the fields in their names.
    files.write("parts/year=2025/a.tsv.gz", gzip("id\tzip\n1\t01067\n"));
    files.write("parts/year=2026/a.csv", "id,zip\n2,10115\n");
    let expected = json!([
        {"key": 1, "payload": {"id": 1, "year": 2025, "zip": "01067"}},
        {"key": 2, "payload": {"id": 2, "year": 2026, "zip": "10115"}},
    ]);
    assert_eq!(imported(&files, "parts", "parts --key id"), expected);
    files.write("parts/other.jsonl", "{}\n");
    assert_refused(&files, "parts", "select one with --format");
    let complete = gzip("{\"n\": 1}\n{\"n\": 2}\n");
    files.write("cut.jsonl.gz", &complete[..complete.len() - 6]);
    assert_refused(&files, "cut.jsonl.gz", "cut.jsonl.gz");
    files.server.terminate().unwrap();
}
