//! Values of imported files that other tools write: datetimes without a time zone, and integers above 2^63.

use std::path::Path;

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;

fn run_ok(args: &[&str]) -> String {
    let Finished { code, stdout, stderr } = run(command(crate::binary(), args)).unwrap();
    assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    stdout
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let file = dir.join(name);
    std::fs::write(&file, text).unwrap();
    file.to_str().unwrap().to_owned()
}

#[test]
fn datetimes_and_large_integers_of_files_are_exact() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let csv = "id,at,hash\n\
               a,2026-01-02,9223372036854775809\n\
               b,2026-01-02 03:04:05.123456,9223372036854775810\n\
               c,2026-01-03T00:00:00+01:00,18446744073709551615\n";
    let jsonl = "{\"id\": \"a\", \"at\": \"2026-01-02\", \"hash\": 9223372036854775809}\n\
                 {\"id\": \"b\", \"at\": \"2026-01-02 03:04:05.123456\", \"hash\": 9223372036854775810}\n\
                 {\"id\": \"c\", \"at\": \"2026-01-03T00:00:00+01:00\", \"hash\": 18446744073709551615}\n";
    let mut files =
        vec![("csv", write(dir.path(), "f.csv", csv)), ("jsonl", write(dir.path(), "f.jsonl", jsonl))];
    // The last file is an export of an earlier collection.
    files.push(("parquet", dir.path().join("f.parquet").to_str().unwrap().to_owned()));
    for (name, file) in &files {
        let collection = ["--to", &url, "--collection", name];
        let run = |command: &str, args: &[&str]| run_ok(&[&[command][..], &collection, args].concat());
        // Exported records contain their keys.
        let key: &[&str] = if *name == "parquet" { &[] } else { &["--key", "id"] };
        run("import", &[&["--records", file.as_str(), "--create"], key].concat());
        let described = run_ok(&["collections", "describe", name, "--to", &url]);
        let words: Vec<&str> = described.split_whitespace().collect();
        for field in [["field", "at", "datetime"], ["field", "hash", "integer"]] {
            assert!(words.windows(3).any(|window| window == field), "{name}: {described}");
        }
        for (filter, count) in [
            ("at >= \"2026-01-02\"", 3),
            ("at > \"2026-01-02 03:04:05.123455\"", 2),
            ("at > \"2026-01-02 03:04:05.123456\"", 1),
            ("at = \"2026-01-02T23:00\"", 1),
            ("hash = 9223372036854775809", 1),
            ("hash > 9223372036854775809", 2),
        ] {
            let output = run("count", &["--filter", filter]);
            assert!(output.contains(&format!("\"count\":{count}")), "{name}: {filter}: {output}");
        }
        let max = run("aggregate", &["--min", "hash", "--max", "hash", "--output", "json"]);
        assert!(max.contains("9223372036854775809") && max.contains("18446744073709551615"), "{name}: {max}");
        let exported = dir.path().join("exported.jsonl");
        run("export", &["--file", exported.to_str().unwrap()]);
        let exported = std::fs::read_to_string(exported).unwrap();
        for hash in ["9223372036854775809", "9223372036854775810", "18446744073709551615"] {
            assert!(exported.contains(&format!("\"hash\":{hash}")), "{name}: {exported}");
        }
        if *name == "csv" {
            run("export", &["--file", &files[2].1]);
        }
    }
    server.terminate().unwrap();
}

#[test]
fn integers_that_are_not_milliseconds_are_reported() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    run_ok(&["collections", "create", "c", "--field", "at:datetime", "--to", &url]);
    let call = |args: &[&str]| {
        run(command(crate::binary(), &[args, &["--to", &url, "--collection", "c"]].concat())).unwrap()
    };
    for (name, text, problem) in [
        ("compact.csv", "at\n202501310800\n", "202501310800 looks like a date and a time"),
        ("excel.csv", "at\n45688\n", "45688 is a time around 1970"),
        ("seconds.csv", "at\n1767225600\n", "1767225600 is a time around 1970"),
        ("no-date.csv", "at\n20251331\n", "20251331 is a time around 1970"),
        ("seconds.jsonl", "{\"at\": 1738310400}\n", "1738310400 is a time around 1970"),
        ("micros.jsonl", "{\"at\": [[1738310400000000]]}\n", "is a time after the year 9999"),
    ] {
        let import = call(&["import", "--records", &write(dir.path(), name, text)]);
        assert!(import.code == Some(1) && import.stderr.contains(problem), "{import:?}");
    }
    let import =
        call(&["import", "--records", &write(dir.path(), "millis.jsonl", "{\"at\": 1738310400000}\n")]);
    assert_eq!(import.code, Some(0), "{import:?}");
    for (filter, has_warning) in [
        ("at >= 20250201", true),
        ("not at in (1738310400)", true),
        ("at >= 2025", false),
        ("at = 1738310400000", false),
    ] {
        let query = call(&["query", filter, "--count"]);
        assert_eq!(
            (query.stdout.as_str(), query.stderr.contains("around 1970")),
            ("1\n", has_warning),
            "{query:?}"
        );
    }
    for (having, has_warning) in [("min:at > 20260131", true), ("count:at < 20000", false)] {
        let groups = call(&["aggregate", "--by", "at:year", "--having", having]);
        assert_eq!(
            (groups.code, groups.stderr.contains("around 1970")),
            (Some(0), has_warning),
            "{groups:?}"
        );
    }
    server.terminate().unwrap();
}
