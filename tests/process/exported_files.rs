//! Output that other programs read: columns of exports, exports with values of other types, and results in a
//! pipe.

use std::time::Duration;

use flotilla_tests::process::{command, run};
use flotilla_tests::proxy::Proxy;
use flotilla_tests::wait::eventually;
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use serde_json::json;

use crate::files::Files;
use crate::wrapped_files::words;

/// Returns the cells of a column as the Parquet library shows them.
fn cells(files: &Files, file: &str, column: &str) -> Vec<String> {
    let reader =
        SerializedFileReader::new(std::fs::File::open(files.dir.path().join(file)).unwrap()).unwrap();
    let cell = |row: parquet::record::Row| {
        row.get_column_iter().find(|(name, _)| *name == column).unwrap().1.to_string()
    };
    reader.get_row_iter(None).unwrap().map(Result::unwrap).map(cell).collect()
}

#[test]
fn columns_contain_lists_and_values_of_other_types() {
    let files = Files::start();
    files.run(&words("collections create c --field tags:keyword --field disks.gb:integer --field n:integer"));
    let rows = [
        json!({"id": 1, "tags": ["a", "b"], "y": "2024", "disks": [{"gb": 1}, {"gb": 2}], "n": 1}),
        json!({"id": 2, "tags": "c", "y": 2025, "n": u64::MAX}),
        json!({"id": 3, "tags": []}),
    ];
    files.write("c.json", json!(rows).to_string());
    files.run(&words("import --collection c --records c.json --key id"));
    files.run(&words("collections update c --field y:integer"));
    for file in ["c.jsonl", "c.parquet"] {
        files.run(&["export", "--collection", "c", "--file", file]);
        let notes = files.import(file, &["--records", file]).stderr;
        assert!(notes.contains("the field `y` becomes lenient"), "{notes}");
        assert_eq!(files.records(file), files.records("c"), "{file}");
    }
    assert_eq!(cells(&files, "c.parquet", "tags"), [r#""["a","b"]""#, r#"""c"""#, r#""[]""#]);
    assert_eq!(cells(&files, "c.parquet", "disks"), ["[{gb: 1}, {gb: 2}]", "null", "null"]);
    assert_eq!(cells(&files, "c.parquet", "n"), ["1", "18446744073709551615", "null"]);
    assert_eq!(cells(&files, "c.parquet", "y"), [r#"""2024"""#, r#""2025""#, "null"]);

    let error = files.error(&words("export --collection c --file c.csv"));
    assert!(error.contains("CSV cannot contain fields with values of several types (`y`);"), "{error}");
    files.run(&words("export --collection c --file c.csv --fields tags,y"));
    files.import("csv", &words("--records c.csv --key key"));
    let tags: Vec<_> = files.records("csv").iter().map(|record| record["payload"]["tags"].clone()).collect();
    assert_eq!(tags, [json!(["a", "b"]), json!("c"), json!([])]);
    files.server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parquet_export_starts_again_after_a_broken_connection() {
    let files = Files::start();
    let row = |n| json!({"n": n, "text": "x".repeat(10_000)}).to_string() + "\n";
    files.write("c.jsonl", (0..100).map(row).collect::<String>());
    files.run(&words("collections create c"));
    files.run(&words("import c --records c.jsonl --key n"));
    let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), files.server.address()).unwrap();
    // The rows would need 10 s.
    proxy.limit(100_000);
    let address = proxy.address();
    let line = format!("export c --file c.parquet --to http://{address}");
    let mut export = command(crate::binary(), &words(&line));
    export.current_dir(files.dir.path());
    let export = tokio::task::spawn_blocking(|| run(export).unwrap());
    let timeout = Duration::from_secs(60);
    let partial_file = async || {
        let mut entries = std::fs::read_dir(files.dir.path()).unwrap().map(Result::unwrap);
        entries.find(|entry| entry.file_name().to_string_lossy().contains(".part-"))
    };
    eventually("the export has started", timeout, partial_file).await.unwrap();
    drop(proxy);
    let fast_proxy = async || Proxy::start(address, files.server.address()).ok();
    let _proxy = eventually("the port is free", timeout, fast_proxy).await.unwrap();
    let finished = export.await.unwrap();
    assert!(finished.code == Some(0) && finished.stderr.contains("starts again"), "{finished:?}");
    assert_eq!(cells(&files, "c.parquet", "key"), (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
    files.server.terminate().unwrap();
}

#[test]
fn output_to_a_pipe_is_complete() {
    let files = Files::start();
    files.write("c.jsonl", (0..250).map(|n| format!("{{\"n\": {n}}}\n")).collect::<String>());
    files.import("c", &words("--records c.jsonl --key n"));
    // Each command, and the number of its lines that are not rows.
    for (command, other_lines) in [
        ("query --output csv", 1),
        ("query --output json", 0),
        ("query", 2),
        ("scan", 0),
        ("aggregate --by n", 3),
    ] {
        let output = files.run(&words(&format!("{command} --collection c"))).stdout;
        assert_eq!(output.lines().count(), 250 + other_lines, "{command}");
    }
    for (command, note) in [
        ("query --output csv", "increase --limit"),
        ("scan", "next page"),
        ("aggregate --by n --output json", "more than 5 groups"),
    ] {
        let notes = files.run(&words(&format!("{command} --collection c --limit 5"))).stderr;
        assert!(notes.contains(note), "{command}: {notes}");
    }
    files.server.terminate().unwrap();
}

#[test]
fn closed_pipe_for_messages_changes_no_result() {
    let files = Files::start();
    // The import reports the delimiter and the new collection before it writes.
    files.write("c.csv", "n;x\n1;a\n2;b\n");
    for (line, code) in [("import c --create --records c.csv --key n", 0), ("count missing", 1)] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut process = command(crate::binary(), &words(&format!("{line} --to {}", files.server.url())));
        let output = process.current_dir(files.dir.path()).stderr(writer).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}");
    }
    assert_eq!(files.records("c").len(), 2);
    files.server.terminate().unwrap();
}
