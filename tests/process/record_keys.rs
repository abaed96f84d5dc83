//! Keys of imported records: their type, and the keys of rows without a key field.

use std::fs::File;
use std::path::Path;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;
use serde_json::Value as Json;

/// A server, and the folder with its data and the imported files.
struct KeyTest {
    server: Server,
    dir: tempfile::TempDir,
}

impl KeyTest {
    fn start() -> KeyTest {
        let dir = crate::folder();
        let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
        KeyTest { server, dir }
    }

    /// Runs a command on the collection `c`. Returns the last line of its output, which is JSON.
    fn run(&self, name: &str, args: &[&str], stdin: Option<&Path>) -> Json {
        let url = self.server.url();
        let args = [&[name, "--to", &url, "--collection", "c"], args].concat();
        let mut command = command(crate::binary(), &args);
        if let Some(path) = stdin {
            command.stdin(File::open(path).unwrap());
        }
        let Finished { code, stdout, stderr } = run(command).unwrap();
        assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
        stdout.lines().last().map_or(Json::Null, |line| serde_json::from_str(line).unwrap())
    }

    /// Imports a file with this content. Returns the numbers of inserted and replaced records.
    fn import(&self, name: &str, content: &str, args: &[&str]) -> (u64, u64) {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        let args = [&["--records", path.to_str().unwrap()], args].concat();
        counts(&self.run("import", &args, None))
    }

    fn count(&self, filter: &str) -> u64 {
        self.run("count", &["--filter", filter], None)["count"].as_u64().unwrap()
    }
}

fn counts(report: &Json) -> (u64, u64) {
    let count = |name: &str| report[name].as_u64().unwrap_or_else(|| panic!("no `{name}` in {report}"));
    assert_eq!(count("records"), count("inserted") + count("replaced"), "{report}");
    (count("inserted"), count("replaced"))
}

#[test]
fn second_file_without_keys_adds_records() {
    let test = KeyTest::start();
    let january = "city,n\nBerlin,1\nParis,2\nRome,3\n";
    let february = "city,n\nBerlin,1\nOslo,5\n";
    assert_eq!(test.import("january.csv", january, &["--create"]), (3, 0));
    assert_eq!(test.import("february.csv", february, &[]), (2, 0));
    assert_eq!(test.count("true"), 5);
    assert_eq!(test.import("copy.csv", january, &[]), (0, 3), "the same content has the same keys");
    assert_eq!((test.count("true"), test.count("city = \"Berlin\"")), (5, 2));

    // The same applies to standard input.
    let path = |name: &str| test.dir.path().join(name);
    let from_stdin =
        |name: &str| counts(&test.run("import", &["--records", "-", "--format", "csv"], Some(&path(name))));
    assert_eq!([from_stdin("january.csv"), from_stdin("february.csv")], [(3, 0), (2, 0)]);
    assert_eq!(from_stdin("january.csv"), (0, 3));
    assert_eq!(test.count("true"), 10);

    assert_eq!(test.import("rows.csv", january, &["--row-numbers"]), (3, 0));
    assert_eq!(test.import("rows.csv", february, &["--row-numbers"]), (0, 2));
    assert_eq!(test.count("key in (0, 1, 2)"), 3);
    test.server.terminate().unwrap();
}

#[test]
fn last_row_of_a_key_remains() {
    let test = KeyTest::start();
    let rows: String = (0..2_000).map(|row| format!("{},{row}\n", row % 7)).collect();
    let args = ["--key", "id", "--create", "--batch", "10", "--workers", "16", "--allow-repeated-keys"];
    assert_eq!(test.import("changes.csv", &format!("id,n\n{rows}"), &args), (7, 1_993));
    assert_eq!([test.count("true"), test.count("n >= 1993")], [7, 7]);
    test.server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn type_of_a_key_depends_only_on_how_it_is_written() {
    let test = KeyTest::start();
    let client = test.server.client().await.unwrap();
    let spec = v1::CollectionSpec { name: "c".to_owned(), partitions: 4, ..Default::default() };
    client.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await.unwrap();
    let by_id = ["--key", "id"];
    assert_eq!(test.import("a.csv", "id,n\n1,1\n2,1\n3,1\n", &by_id), (3, 0));
    assert_eq!(test.import("b.csv", "id,n\n1,2\n2,2\nX9,2\n", &by_id), (1, 2));
    // As pandas writes integers if a value of the column is missing, alone and beside text.
    assert_eq!(test.import("c.csv", "id,n\n1.0,3\n2.0,3\n", &by_id), (0, 2));
    assert_eq!(test.import("d.csv", "id,n\n3.0,4\nX9,4\n", &by_id), (0, 2));
    let lines = [1.into(), "2".into(), 3.0.into(), "0042".into(), Json::from(42)];
    let lines: String =
        lines.iter().map(|id| format!("{}\n", serde_json::json!({"id": id, "n": 5}))).collect();
    assert_eq!(test.import("e.jsonl", &lines, &by_id), (2, 3));
    assert_eq!(test.count("true"), 6);
    assert_eq!(
        [test.count("key in (1, '2', 3.0)"), test.count("key = 0042"), test.count("key = '42'")],
        [3, 1, 1]
    );

    // The API applies the same rule.
    let found = client.get(v1::GetRequest {
        collection: "c".to_owned(),
        keys: vec![api::key("42"), api::key("0042"), api::number_key(1), api::key("1.0")],
        ..Default::default()
    });
    let found: Vec<_> = found.await.unwrap().records.into_iter().filter_map(|record| record.key).collect();
    assert_eq!(found, [api::number_key(42), api::key("0042"), api::number_key(1)]);
    let response =
        client.upsert_records("c", vec![api::record(api::key("42"), vec![], vec![])]).await.unwrap();
    assert_eq!((response.upserted, response.inserted), (1, 0));

    assert_eq!(test.run("delete", &["--key", "0042"], None)["deleted"], 1);
    assert_eq!([test.count("key = 42"), test.count("key = '0042'")], [1, 0]);
    assert_eq!(test.run("delete", &["--key", "42"], None)["deleted"], 1);
    assert_eq!(test.count("true"), 4);
    drop(client);
    test.server.terminate().unwrap();
}

#[test]
fn first_file_does_not_restrict_the_keys_of_later_files() {
    let test = KeyTest::start();
    assert_eq!(test.import("a.csv", "id,n\n1,1\n2,1\n3,1\n", &["--key", "id", "--create"]), (3, 0));
    assert_eq!(test.import("b.csv", "id,n\n1,2\n2,2\nX9,2\n0042,2\n", &["--key", "id"]), (2, 2));
    assert_eq!(
        test.import("c.jsonl", "{\"id\": \"3\", \"n\": 3}\n{\"id\": \"X9\", \"n\": 3}\n", &["--key", "id"]),
        (0, 2)
    );
    let filters = ["true", "id >= 1", "id = 3 and n = 3", "key = 'X9' and n = 3", "key = '0042'"];
    assert_eq!(filters.map(|filter| test.count(filter)), [5, 3, 1, 1, 1]);
    assert_eq!(test.import("d.csv", "id,n\n+1,4\n2E0,4\n", &["--key", "id"]), (2, 0));
    test.server.terminate().unwrap();

    let test = KeyTest::start();
    assert_eq!(test.import("b.csv", "id\n1\nX9\n", &["--key", "id", "--create"]), (2, 0));
    assert_eq!(test.import("c.jsonl", "{\"id\": 1}\n{\"id\": 2.0}\n", &["--key", "id"]), (1, 1));
    assert_eq!(test.import("d.csv", "id\n1.0\n", &["--key", "id"]), (0, 1));
    assert_eq!(test.count("id in ('1', '2', 'X9')"), 3);
    test.server.terminate().unwrap();
}
