//! Imports files of other programs with the commands of the binary.

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;

/// A server and a folder for the files of a test.
pub struct Files {
    pub server: Server,
    pub dir: tempfile::TempDir,
}

impl Files {
    /// Starts the server.
    pub fn start() -> Files {
        let dir = crate::folder();
        let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
        Files { server, dir }
    }

    /// Writes a file to the folder.
    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    /// Runs a command in the folder of the files.
    pub fn finish(&self, args: &[&str]) -> Finished {
        let url = self.server.url();
        let mut process = command(crate::binary(), &[args, &["--to", &url]].concat());
        process.current_dir(self.dir.path());
        run(process).unwrap()
    }

    /// Runs a command that must succeed. Returns its output.
    pub fn run(&self, args: &[&str]) -> Finished {
        let finished = self.finish(args);
        assert_eq!(finished.code, Some(0), "{args:?}: {finished:?}");
        finished
    }

    /// Runs a command that must fail. Returns its messages.
    pub fn error(&self, args: &[&str]) -> String {
        let finished = self.finish(args);
        assert_eq!(finished.code, Some(1), "{args:?}: {finished:?}");
        finished.stderr
    }

    /// Imports a file into the new collection `name`.
    pub fn import(&self, name: &str, args: &[&str]) -> Finished {
        self.run(&[&["import", "--collection", name, "--create"][..], args].concat())
    }

    /// Returns the records of a collection as JSON, one per line and without versions.
    pub fn records(&self, collection: &str) -> Vec<serde_json::Value> {
        let output = self
            .run(&["scan", "--collection", collection, "--all", "--with-vectors", "--output", "json"])
            .stdout;
        let record = |line: &str| {
            let mut record: serde_json::Value = serde_json::from_str(line).unwrap();
            record.as_object_mut().unwrap().remove("version");
            record
        };
        output.lines().map(record).collect()
    }
}

#[test]
fn replacement_by_an_incomplete_file_needs_confirmation() {
    let files = Files::start();
    files.write("shops.csv", "id,city\n1,Rome\n2,Rome\n3,Rome\n4,Bonn\n");
    files.import("shops", &["--records", "shops.csv", "--key", "id"]);
    files.write("empty.jsonl", "");
    files.write("one.csv", "id,city\n1,Rome\n");
    let replace =
        ["import", "--collection", "shops", "--key", "id", "--replace", "city = 'Rome'", "--records"];
    let with = |args: &[&'static str]| [&replace[..], args].concat();
    // Standard input is empty.
    for (file, deleted) in [("empty.jsonl", 3), ("-", 3), ("one.csv", 2)] {
        let error = files.error(&with(&[file]));
        let expected = format!("this would delete at least {deleted} records; use --yes to confirm");
        assert!(error.contains(&expected) && error.contains("nothing was replaced"), "{file}: {error}");
        assert_eq!(files.records("shops").len(), 4, "{file}");
    }
    for (file, remaining) in [("one.csv", 2), ("-", 1)] {
        files.run(&with(&[file, "--yes"]));
        assert_eq!(files.records("shops").len(), remaining, "{file}");
    }
    files.server.terminate().unwrap();
}

#[test]
fn spreadsheets_are_read_as_written() {
    let files = Files::start();
    // Windows-1252, semicolons and decimal commas.
    files.write(
        "sales.csv",
        b"Auftrag;K\xe4ufer;Umsatz (\x80)\nA-1;M\xfcller;1.234,56\nA-2;Sch\xe4fer;99,90\n",
    );
    // The first attempt fails because of a wrong option, and does not block the second one.
    let args = ["import", "--collection", "sales", "--create", "--records", "sales.csv", "--key", "Auftrag"];
    let error = files.error(&[&args[..], &["--delimiter", ","]].concat());
    assert!(error.contains("line 2: 2 cells, but the header has 1"), "{error}");
    let finished = files.run(&args);
    let expected = "sales.csv: detected delimiter `;`, encoding windows-1252, decimal commas\n";
    assert!(finished.stderr.contains(expected), "{}", finished.stderr);
    let sum = files.run(&["aggregate", "--collection", "sales", "--sum", "Umsatz (€)"]).stdout;
    assert!(sum.contains("1334.46"), "{sum}");
    let count = files.run(&["count", "--collection", "sales", "--filter", "Käufer = \"Müller\""]).stdout;
    assert!(count.contains("\"count\":1"), "{count}");

    files.write("list.json", "\u{feff}[\n  {\"id\": 1, \"n\": 2},\n  {\"id\": 2, \"n\": 5}\n]\n");
    files.import("list", &["--records", "list.json", "--key", "id"]);
    let sum = files.run(&["aggregate", "--collection", "list", "--sum", "n"]).stdout;
    assert!(sum.contains(" 7"), "{sum}");
    files.server.terminate().unwrap();
}

#[test]
fn values_never_change_silently() {
    let files = Files::start();
    files.write(
        "orders.csv",
        "Datum;Preis;Rabatt;Menge\n31.01.2026;1.234,50;5 %;NA\n15.02.2026;99,90;12 %;3\n28.02.2026;1;0 %;4\n",
    );
    let imported = files.import("orders", &["--records", "orders.csv"]).stderr;
    let note = "orders.csv: column `Rabatt`: `5 %` is read as a fraction of 1;";
    assert!(imported.contains(note), "{imported}");
    let months =
        ["aggregate", "--collection", "orders", "--by", "Datum:month", "--sum", "Menge", "--sum", "Preis"];
    let months = files.run(&months).stdout;
    let rows: Vec<Vec<&str>> = months.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[2], ["2026-01-01T00:00:00Z", "1", "0", "1234.5"], "{months}");
    assert_eq!(rows[3], ["2026-02-01T00:00:00Z", "2", "7", "100.9"], "{months}");
    for filter in ["Datum >= \"01.02.2026\"", "Datum >= \"2026-02-01\""] {
        let count = files.run(&["count", "--collection", "orders", "--filter", filter]).stdout;
        assert!(count.contains("\"count\":2,"), "{filter}: {count}");
    }

    files.write("quoted.csv", "n,x\n1,\"1,5\"\n2,\"2,25\"\n");
    files.import("quoted", &["--records", "quoted.csv", "--decimal", ","]);
    let sum = files.run(&["aggregate", "--collection", "quoted", "--sum", "x"]).stdout;
    assert!(sum.contains(" 3.75"), "{sum}");

    // Metrics of an undeclared field with numbers and texts.
    files.write("mixed.jsonl", "{\"n\": 1}\n{\"n\": \"2\"}\n{\"n\": 3.5}\n");
    files.import("mixed", &["--records", "mixed.jsonl"]);
    let sum = files.run(&["aggregate", "--collection", "mixed", "--sum", "n"]);
    assert!(sum.stdout.contains(" 4.5"), "{}", sum.stdout);
    let warning = "warning: the metrics of `n` ignore 1 value that is not a number";
    assert!(sum.stderr.contains(warning), "{}", sum.stderr);

    for (name, text, expected) in [
        ("twice.jsonl", "{\"n\": 1, \"n\": 2}\n", "line 1: the name `n` occurs twice"),
        ("both.csv", "a,b;c\n1,2;3\n", "the delimiter can be `,` or `;`; set --delimiter"),
    ] {
        files.write(name, text);
        let error = files.error(&["import", "--collection", "failed", "--create", "--records", name]);
        assert!(error.contains(expected), "{name}: {error}");
    }
    files.server.terminate().unwrap();
}

/// Written by h5py 3 with the datasets of an ANN benchmark. `train` has three vectors, `test` only the first
/// one.
const HDF5: &[u8] = include_bytes!("../../client/formats/src/vector_file/tests/ann.hdf5");

#[test]
fn vector_files_are_read() {
    let files = Files::start();
    let header = "{'descr': '|i1', 'fortran_order': False, 'shape': (2, 2), }\n";
    let length = (header.len() as u16).to_le_bytes();
    files.write("a.npy", [&b"\x93NUMPY\x01\x00"[..], &length, header.as_bytes(), &[1, 254, 3, 4]].concat());
    files.write("b.hdf5", HDF5);
    for (name, expected) in [("a.npy", &[[1.0, -2.0], [3.0, 4.0]][..]), ("b.hdf5:test", &[[1.5, -2.0]])] {
        let collection = name.replace(':', "-");
        files.import(&collection, &["--vectors", name, "--distance", "euclidean"]);
        let vectors: Vec<serde_json::Value> =
            files.records(&collection).iter().map(|record| record["vectors"]["default"].clone()).collect();
        let expected: Vec<serde_json::Value> = expected.iter().map(|row| serde_json::json!(row)).collect();
        assert_eq!(vectors, expected, "{name}");
    }
    files.server.terminate().unwrap();
}

#[test]
fn misspelled_fields_are_reported() {
    let files = Files::start();
    let row = |n: u64| match n {
        7 => format!("{{\"id\":{n},\"city\":\"Bonn\"}}\n"),
        _ => format!("{{\"id\":{n},\"city\":\"Bonn\",\"place\":[{n},1]}}\n"),
    };
    files.write("cities.jsonl", (0..10).map(row).collect::<String>());
    let import = ["--records", "cities.jsonl", "--key", "id", "--vector-field"];
    let imported = files.import("cities", &[&import[..], &["place"]].concat());
    assert!(imported.stdout.contains("\"without_vector\":1}"), "{}", imported.stdout);
    let again = ["import", "--collection", "cities"];
    let error = files.error(&[&again[..], &import, &["plaec"]].concat());
    let expected = "--vector-field: none of 10 rows has a value in the field `plaec`; did you mean `place`?";
    assert!(error.contains(expected), "{error}");

    let export = ["export", "--collection", "cities", "--format", "csv", "--fields"];
    let exported = files.run(&[&export[..], &["city,citty"]].concat());
    assert!(exported.stdout.starts_with("key,city,citty\n0,Bonn,\n"), "{}", exported.stdout);
    let warning = "unknown field `citty`: neither the schema nor any record has it; did you mean `city`?";
    assert!(exported.stderr.contains(warning), "{}", exported.stderr);
    // Without --fields, the export reads the records twice.
    let filter = ["--filter", "city = \"Bonn\" or citty = \"Bonn\""];
    let filtered = files.run(&[&export[..5], &filter].concat()).stderr;
    assert_eq!(filtered.matches("unknown field `citty`").count(), 1, "{filtered}");
    let query = ["query", "--collection", "cities", "--order-by"];
    assert!(files.run(&[&query[..], &["citty"]].concat()).stderr.contains(warning));
    files.server.terminate().unwrap();
}

#[test]
fn repeated_imports_keep_vectors() {
    let files = Files::start();
    files.write("docs.jsonl", "{\"id\":1,\"n\":5,\"v\":[1,2]}\n{\"id\":2,\"n\":6,\"v\":[3,4]}\n");
    let docs = ["--records", "docs.jsonl", "--key", "id"];
    files.import("docs", &[&docs[..], &["--vector-field", "v", "--distance", "dot"]].concat());
    let written = files.records("docs");
    let again = ["import", "--collection", "docs"];
    let error = files.error(&[&again[..], &docs].concat());
    let expected = "the field `v` contains 2 numbers, like the vector `default` of the collection: set --vector-field v, or \
                    --without-vectors";
    assert!(error.contains(expected), "{error}");
    assert_eq!(files.records("docs"), written);

    files.run(&["export", "--collection", "docs", "--file", "copy.csv"]);
    let copy = ["import", "--collection", "copy", "--create", "--records", "copy.csv"];
    let options = ["--key", "key", "--vector-field", "vector:default", "--distance", "dot"];
    files.run(&[&copy[..], &options].concat());
    assert_eq!(files.records("copy"), written);

    // A second file with other columns.
    files.write("names.csv", "id,owner.name\n2,Ada\n3,Bob\n3,Eve\n");
    let names = [&again[..], &["--records", "names.csv", "--key", "id", "--allow-repeated-keys"]].concat();
    let merged = files.run(&[&names[..], &["--mode", "merge"]].concat()).stdout;
    assert!(merged.contains("\"inserted\":1,\"records\":3,"), "{merged}");
    let expected = [
        serde_json::json!({"key": 1, "payload": {"id": 1, "n": 5}, "vectors": {"default": [1.0, 2.0]}}),
        serde_json::json!({
            "key": 2, "payload": {"id": 2, "n": 6, "owner": {"name": "Ada"}}, "vectors": {"default": [3.0, 4.0]},
        }),
        serde_json::json!({"key": 3, "payload": {"id": 3, "owner": {"name": "Eve"}}}),
    ];
    let mut records = files.records("docs");
    records.sort_by_key(|record| record["key"].as_u64());
    assert_eq!(records, expected);
    let error = files.error(&names);
    assert!(
        error.contains("the collection has vectors, but the records have none: set --vectors"),
        "{error}"
    );
    let replaced = files.run(&[&names[..], &["--without-vectors"]].concat()).stdout;
    assert!(replaced.contains("\"without_vector\":3}"), "{replaced}");
    files.server.terminate().unwrap();
}

#[test]
fn merged_files_keep_fields_without_a_value() {
    let files = Files::start();
    files
        .write("shops.jsonl", "{\"id\":1,\"city\":\"Bonn\",\"n\":5}\n{\"id\":2,\"city\":\"Köln\",\"n\":6}\n");
    files.import("shops", &["--records", "shops.jsonl", "--key", "id"]);
    files.write("more.jsonl", "{\"id\":1,\"city\":null,\"n\":7}\n");
    let merge = ["import", "--collection", "shops", "--mode", "merge", "--key"];
    files.run(&[&merge[..], &["id", "--records", "more.jsonl"]].concat());
    // The second row has no values, and the column `key` is not a field.
    files.write("since.csv", "key,since\n1,2026-01-31\n2,\n");
    let merged = files.run(&[&merge[..], &["key", "--records", "since.csv"]].concat());
    assert!(merged.stdout.contains("\"records\":2,"), "{}", merged.stdout);
    let command = "`flotilla collections update shops --field since:datetime";
    assert!(merged.stderr.contains(command), "{}", merged.stderr);
    let mut payloads: Vec<String> =
        files.records("shops").iter().map(|record| record["payload"].to_string()).collect();
    payloads.sort();
    let expected =
        [r#"{"city":"Bonn","id":1,"n":7,"since":"2026-01-31"}"#, r#"{"city":"Köln","id":2,"n":6}"#];
    assert_eq!(payloads, expected);
    files.server.terminate().unwrap();
}

#[test]
fn ambiguous_numbers_are_not_guessed() {
    let files = Files::start();
    files.write("sales.csv", "sep=;\r\nPLZ;Umsatz;;\r\n01067;1.500;;\r\n10115;12.000;;\r\n");
    let import = ["import", "--collection", "sales", "--create", "--records", "sales.csv"];
    let error = files.error(&import);
    assert!(error.contains("column `Umsatz`: `1.500` can be 1.5 or 1500"), "{error}");
    files.run(&[&import[..], &["--decimal", ","]].concat());
    let sum = ["aggregate", "--collection", "sales", "--by", "`PLZ`", "--sum", "`Umsatz`", "--having"];
    let sum = files.run(&[&sum[..], &["sum:`Umsatz` < 2000"]].concat()).stdout;
    let rows: Vec<Vec<&str>> = sum.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows[2], ["01067", "1", "1500"], "{sum}");
    let count = files.finish(&["count", "--collection", "sales", "--filter", "PLZ = 01067"]);
    assert!(count.stderr.contains("expected keyword (text in quotes"), "{count:?}");

    files.run(&["collections", "create", "places", "--field", "plz:integer"]);
    let places = ["import", "--collection", "places", "--records"];
    files.write("zeros.csv", "plz\n01067\n");
    let error = files.error(&[&places[..], &["zeros.csv"]].concat());
    let expected =
        "column `plz`: \"01067\" has leading zeros, which a number cannot keep; use a field of type keyword";
    assert!(error.contains(expected), "{error}");
    files.write("pandas.csv", "plz\n10115.0\n");
    files.write("pandas.jsonl", "{\"plz\": 10115.0}\n");
    for name in ["pandas.csv", "pandas.jsonl"] {
        files.run(&[&places[..], &[name]].concat());
    }
    let count = files.run(&["count", "--collection", "places", "--filter", "plz = 10115"]).stdout;
    assert!(count.contains("\"count\":2"), "{count}");
    let error = files.error(&[&places[..], &["none.csv"]].concat());
    assert_eq!(error.matches("none.csv").count(), 1, "{error}");
    files.server.terminate().unwrap();
}
