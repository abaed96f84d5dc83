//! Imports files that people and other programs edited: exports without their schema, titles above the
//! header, and names with commas.

use std::path::Path;
use std::sync::Arc;

use parquet::data_type::{ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use crate::files::Files;

/// The columns of an exported file after pandas wrote it again.
const SCHEMA: &str = "message schema {
    optional binary key (UTF8);
    optional int64 n;
    optional binary payload (UTF8);
    optional int64 expires_at (TIMESTAMP(MILLIS,true));
    optional group vector:default (LIST) { repeated group list { optional double element; } } }";

/// Writes one record with the key 1.
fn write_edited_export(path: &Path) {
    let schema = Arc::new(parse_message_type(SCHEMA).unwrap());
    let file = std::fs::File::create(path).unwrap();
    let mut writer = SerializedFileWriter::new(file, schema, Arc::new(WriterProperties::default())).unwrap();
    let mut group = writer.next_row_group().unwrap();
    for text in [Some("1"), None, Some(r#"{"tags":["a"]}"#), None] {
        let mut column = group.next_column().unwrap().unwrap();
        let written = match text {
            Some(text) => {
                column.typed::<ByteArrayType>().write_batch(&[ByteArray::from(text)], Some(&[1]), None)
            }
            None => column.typed::<Int64Type>().write_batch(&[], Some(&[0]), None),
        };
        written.unwrap();
        column.close().unwrap();
    }
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<DoubleType>().write_batch(&[0.5, 2.0], Some(&[3, 3]), Some(&[0, 1])).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
}

fn import_docs<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["import", "--collection", "docs", "--records"][..], args].concat()
}

fn query_prices<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["query", "--collection", "prices", "--output", "csv"][..], args].concat()
}

#[test]
fn edited_exports_replace_their_records() {
    let files = Files::start();
    files.run(&["collections", "create", "docs", "--vector", "default:2:dot", "--field", "n:integer"]);
    files.write("docs.jsonl", r#"{"key": 1, "payload": {"n": 5}, "vectors": {"default": [1.0, 0.0]}}"#);
    files.run(&import_docs(&["docs.jsonl", "--whole-records"]));
    write_edited_export(&files.dir.path().join("docs.parquet"));
    files.run(&import_docs(&["docs.parquet"]));
    let expected = r#"{"key": 1, "payload": {"tags": ["a"]}, "vectors": {"default": [0.5, 2.0]}}"#;
    let expected: serde_json::Value = serde_json::from_str(expected).unwrap();
    assert_eq!(files.records("docs"), [expected]);

    files.write("hosts.csv", "key,cpu\nweb-1,8\n");
    let args = ["--records", "hosts.csv", "--key", "key"];
    files.import("hosts", &args);
    files.run(&["import", "--collection", "hosts", "--records", "hosts.csv"]);
    assert_eq!(files.records("hosts").len(), 1);
    files.server.terminate().unwrap();
}

#[test]
fn names_with_commas_and_dots_are_selected() {
    let files = Files::start();
    files.write("prices.csv", "Kd.Nr.;Preis, netto;Menge\n7;1,5;k.A.\n8;2,5;3\n9;3,5;4\n");
    let args = ["--records", "prices.csv", "--key", "Kd.Nr.", "--missing", "k.A."];
    files.import("prices", &args);
    let output = files.run(&query_prices(&["Menge = 3", "--fields", "`Preis, netto`,Menge"])).stdout;
    assert_eq!(output, "key,\"Preis, netto\",Menge\n8,2.5,3\n");
    for (args, expected) in [
        (["--fields", "Preis, netto"], "a name with a comma in backquotes: '`Preis, netto`'"),
        (["--fields", "Kd.Nr."], "use `Kd.Nr`"),
        (["--filter", "Kd.Nr. = 7"], "field names have no dot at the end, so omit it"),
    ] {
        // Invalid arguments have the exit status 2.
        let finished = files.finish(&query_prices(&args));
        assert!(finished.code == Some(2) && finished.stderr.contains(expected), "{args:?}: {finished:?}");
    }
    for (name, title) in [("title", "Preise 2026"), ("padded", "Preise 2026;;")] {
        files.write("title.csv", format!("{title}\nNr;Preis;Menge\n1;2,5;3\n"));
        files.import(name, &["--records", "title.csv"]);
        assert_eq!(files.records(name)[0]["payload"].to_string(), r#"{"Menge":3,"Nr":1,"Preis":2.5}"#);
    }
    files.server.terminate().unwrap();
}
