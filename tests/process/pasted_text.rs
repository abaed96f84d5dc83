//! Users' text stays text in commands, terminals, spreadsheets and pages. A command that does less than it
//! was asked to do fails.

use std::path::Path;
use std::process::Command;

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;
use parquet::data_type::Int64Type;
use parquet::file::writer::SerializedFileWriter;
use serde_json::{Value, json};

/// A server, and a working folder.
struct Fixture {
    server: Server,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        Fixture { server: Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap(), dir }
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn command(&self, line: &str, more: &[&str]) -> Command {
        let mut command = command(crate::binary(), &line.split(' ').collect::<Vec<_>>());
        command.args(more).current_dir(self.dir.path()).env("FLOTILLA_URL", self.server.url());
        command
    }

    /// Runs the words of `line`, followed by `more`, and checks the exit code.
    fn run(&self, code: i32, line: &str, more: &[&str]) -> Finished {
        let finished = run(self.command(line, more)).unwrap();
        assert_eq!(finished.code, Some(code), "{line} {more:?}: {finished:?}");
        finished
    }

    fn ok(&self, line: &str) -> String {
        self.run(0, line, &[]).stdout
    }

    fn records(&self, collection: &str) -> Vec<(Value, Value)> {
        let lines = self.ok(&format!("scan {collection}"));
        let records = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        records.map(|record| (record["key"].clone(), record["payload"].clone())).collect()
    }
}

/// Runs a printed command in bash.
#[cfg(unix)]
fn paste(dir: &Path, line: &str) {
    let script = format!("flotilla() {{ \"$0\" \"$@\"; }}; {line}");
    let mut shell = command(Path::new("bash"), &["-c", &script, crate::binary().to_str().unwrap()]);
    shell.current_dir(dir);
    let finished = run(shell).unwrap();
    assert_eq!(finished.code, Some(0), "{line}: {finished:?}");
    assert!(!dir.join("marker").exists(), "{line}");
}

#[cfg(unix)]
#[test]
fn pasted_advice_does_what_it_says() {
    let test = Fixture::new();
    let data = ["--data", "My 'Data"];
    let names =
        ["a'$(touch marker)'b", "`touch marker`", "-c", "d\\'; touch marker #", "e\u{1b}[2J!", "f\ng *"];
    test.write("t.csv", &format!("id,\"{}\"\n1{}\n", names.join("\",\""), ",x".repeat(names.len())));
    test.run(0, "collections create c", &data);
    let import = test.run(0, "import c --records t.csv --key id", &data).stderr;
    let advice = import.split_once("run `").unwrap().1.lines().next().unwrap().strip_suffix('`').unwrap();
    paste(test.dir.path(), advice);
    let described = test.run(0, "collections describe c --output json", &data).stdout;
    for name in names {
        assert!(described.contains(&json!(name).to_string()), "{name}: {described}");
    }
    let delete = test.run(0, "delete c --filter id=1 --yes", &data).stderr;
    let undo = delete.lines().find_map(|line| line.strip_prefix("to undo: ")).unwrap();
    paste(test.dir.path(), &format!("{undo} --yes"));
    assert_eq!(test.run(0, "count c --output table", &data).stdout, "1\n");
}

#[test]
fn no_output_contains_control_characters() {
    let test = Fixture::new();
    let text = "a\u{1b}]0;x\u{7}\u{9b}2J\u{7f}\rb";
    let record = json!({"id": text, text: text, "body": format!("disk {text}")});
    test.write("t.jsonl", &record.to_string());
    let filter = format!("`{text}x` = 1");
    for (code, line, more) in [
        (0, "import c --records t.jsonl --key id --create --dry-run", &[][..]),
        (0, "import c --records t.jsonl --key id --create --field body:text", &[]),
        (1, "import c --key id --records", &[text]),
        (1, "import c --records t.jsonl --key", &[text.trim_end_matches('b')]),
        (0, "collections describe c", &[]),
        (0, "query c", &[]),
        (0, "query c --output json", &[]),
        (0, "query c", &[&filter]),
        (0, "scan c --output table", &[]),
        (0, "scan c", &[]),
        (0, "search c --text disk --with-payload", &[]),
        (0, "aggregate c --by", &[text, "--distinct", text]),
        (1, "patch c --output table --increment body=1 --key", &[text]),
        (2, "count c --output", &[text]),
    ] {
        let Finished { stdout, stderr, .. } = test.run(code, line, more);
        assert!(!(stdout + &stderr).contains(|c: char| c.is_control() && c != '\n'), "{line}");
    }
    assert_eq!(test.records("c"), [(json!(text), record)]);
    assert!(test.ok("export c --format csv").contains(text), "a file contains the text itself");
}

#[test]
fn formulas_are_escaped_and_restored() {
    let test = Fixture::new();
    let texts =
        ["=HYPERLINK(\"http://a\",\"b\")", "+49 30 1004", "-1+1", "@a", "\t=1", "'=1", "'a", "-", "-5"];
    let lines = texts.map(|text| json!({"key": format!("={text}"), "payload": {"=t": text, "-n": -2.5}}));
    test.write("t.jsonl", &lines.map(|line| line.to_string()).join("\n"));
    test.ok("import c --records t.jsonl --whole-records --create");
    for (index, line) in ["export c --format csv", "query c --output csv"].into_iter().enumerate() {
        let file = test.ok(line);
        assert!(file.starts_with("key,'-n,") && file.contains("\"'=@a\",-2.5,\"'@a\"\n"), "{file}");
        test.write("t.csv", &file);
        test.ok(&format!("import copy{index} --records t.csv --key key --create"));
        assert_eq!(test.records(&format!("copy{index}")), test.records("c"), "{file}");
    }
    let groups = test.ok("aggregate c --by =t --sum=-n --output csv");
    assert!(groups.starts_with("\"'=t\",") && groups.contains("\n\"'-1+1\",1,-2.5\n"), "{groups}");
    test.write("groups.csv", &groups);
    test.ok("import groups --records groups.csv --create");
    let restored: Vec<Value> = test.records("groups").iter().map(|(_, group)| group["=t"].clone()).collect();
    assert!(texts.iter().all(|text| restored.contains(&json!(text))), "{restored:?}");
    assert!(test.ok("export c --format csv --keep-formulas").contains("\n=@a,-2.5,@a\n"));
}

#[test]
fn patch_with_a_conflict_fails() {
    let test = Fixture::new();
    test.write("t.csv", "id,n\n1,1\n2,2\n");
    test.ok("import c --records t.csv --key id --create");
    let before = test.records("c");
    let stale = test.run(1, "patch c --key 1 --if-version 99999 --set n=7", &[]);
    assert!(stale.stdout.contains("\"conflict_count\":1"), "{stale:?}");
    for keys in ["--key 3", "--key 1 --key 3", "--key 1 --key 2 --if-version 99999"] {
        test.run(1, &format!("patch c {keys} --set n=7"), &[]);
    }
    assert_eq!(test.records("c"), before);
    assert!(test.ok("patch c --key 1 --key 2 --set n=7").contains("\"patched\":2"));
}

#[test]
fn import_with_a_repeated_key_changes_nothing() {
    let test = Fixture::new();
    let rows: String = (0..2_500).map(|id| format!("{id},first\n")).collect();
    test.write("t.csv", &format!("id,v\n{rows}0,last\n"));
    test.run(1, "import c --records t.csv --key id --create", &[]);
    test.ok("collections create c");
    for options in
        ["--mode upsert", "--mode insert", "--mode merge", "--rejects r.jsonl", "--dry-run", "--replace true"]
    {
        let refused = test.run(1, &format!("import c --records t.csv --key id {options}"), &[]);
        assert!(refused.stderr.contains("line 2502: an earlier row has the key `0`"), "{refused:?}");
    }
    assert_eq!(test.records("c"), []);
    let mut piped = test.command("import c --records - --format csv --key id", &[]);
    piped.stdin(std::fs::File::open(test.dir.path().join("t.csv")).unwrap());
    assert_eq!(run(piped).unwrap().code, Some(1));
    test.ok("import c --records t.csv --key id --allow-repeated-keys");
    assert!(test.ok("query c id=0 --output json").contains("last"));

    // Without the key column of an export, the rows of Parquet pass as columns.
    let schema = parquet::schema::parser::parse_message_type("message m { required int64 id; }").unwrap();
    let file = std::fs::File::create(test.dir.path().join("t.parquet")).unwrap();
    let mut writer = SerializedFileWriter::new(file, schema.into(), Default::default()).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    column.typed::<Int64Type>().write_batch(&Vec::from_iter((0..2_500).chain([0])), None, None).unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.close().unwrap();
    test.ok("export c --file c.parquet");
    std::fs::copy(test.dir.path().join("c.parquet"), test.dir.path().join("copy.parquet")).unwrap();
    test.ok("collections create empty");
    for target in ["empty", "new --create"] {
        for input in ["t.parquet --key id", "c.parquet --records copy.parquet"] {
            let refused = test.run(1, &format!("import {target} --records {input}"), &[]);
            assert!(refused.stderr.contains("an earlier row has the key `0`"), "{refused:?}");
        }
    }
    assert_eq!(test.records("empty"), []);
}
