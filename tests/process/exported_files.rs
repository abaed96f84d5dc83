//! Output that other programs read: columns of exports, exports with values of other types, and results in a
//! pipe.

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
