//! Names of fields on the command line: names with dots, from every kind of file, and names that no record
//! has.

use std::path::Path;

use flotilla_proto::v1;
use flotilla_tests::api;
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;

/// A server, and one of its collections.
struct Collection<'a> {
    url: &'a str,
    name: &'a str,
}

impl Collection<'_> {
    fn run(&self, command_name: &str, args: &[&str]) -> Finished {
        let args = [&[command_name, "--to", self.url, "--collection", self.name], args].concat();
        run(command(crate::binary(), &args)).unwrap()
    }

    /// Runs a command that must succeed without a warning. Returns its standard output.
    fn run_ok(&self, command_name: &str, args: &[&str]) -> String {
        let Finished { code, stdout, stderr } = self.run(command_name, args);
        assert_eq!(code, Some(0), "{command_name} {args:?}\nstdout: {stdout}\nstderr: {stderr}");
        assert!(!stderr.contains("warning"), "{command_name} {args:?}: {stderr}");
        stdout
    }

    fn create(&self) {
        run(command(crate::binary(), &["collections", "create", self.name, "--to", self.url])).unwrap();
    }

    /// Checks all kinds of queries by the field `http.status_code`, which has the value 404 in two of three
    /// records.
    fn check_status_codes(&self) {
        assert_eq!(self.run_ok("query", &["http.status_code = 404", "--count"]), "2\n", "{}", self.name);
        assert_eq!(self.run_ok("query", &["`http.status_code` < 300", "--count"]), "1\n", "{}", self.name);
        assert_eq!(self.run_ok("query", &["not exists http.status_code", "--count"]), "0\n", "{}", self.name);
        let groups = self.run_ok("aggregate", &["--by", "http.status_code", "--sum", "http.status_code"]);
        let rows: Vec<Vec<&str>> = groups.lines().map(|line| line.split_whitespace().collect()).collect();
        assert!(
            rows.contains(&vec!["404", "2", "808"]) && rows.contains(&vec!["200", "1", "200"]),
            "{groups}"
        );
        let order = ["--order-by", "http.status_code", "--fields", "http.status_code", "--output", "csv"];
        assert_eq!(
            self.run_ok("query", &order),
            "key,http.status_code\nb,200\na,404\nc,404\n",
            "{}",
            self.name
        );
    }
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn names_with_dots_are_found_from_every_file() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let collection = |name| Collection { url: &url, name };
    let line = |id: &str, status: u32| {
        format!(
            "{{\"id\": \"{id}\", \"http.status_code\": {status}, \"spans\": [{{\"db.system\": \"{id}\"}}]}}\n"
        )
    };
    let json = write(dir.path(), "logs.jsonl", &(line("a", 404) + &line("b", 200) + &line("c", 404)));
    let csv = write(dir.path(), "logs.csv", "id,http.status_code\na,404\nb,200\nc,404\n");
    let parquet = dir.path().join("logs.parquet");
    let parquet = parquet.to_str().unwrap();

    let undeclared = collection("undeclared");
    undeclared.create();
    undeclared.run_ok("import", &["--records", &json, "--key", "id"]);
    undeclared.check_status_codes();
    let nested = ["spans.db.system = 'b'", "--fields", "spans.db.system", "--output", "json"];
    assert_eq!(undeclared.run_ok("query", &nested), "{\"key\":\"b\",\"spans.db.system\":[\"b\"]}\n");

    for (name, file) in [("json", json.as_str()), ("csv", &csv)] {
        collection(name).run_ok("import", &["--records", file, "--key", "id", "--create"]);
        collection(name).check_status_codes();
    }
    collection("csv").run_ok("export", &["--file", parquet]);
    for (name, args) in [("parquet", &["--create"][..]), ("undeclared-parquet", &[])] {
        if args.is_empty() {
            collection(name).create();
        }
        collection(name).run_ok("import", &[&["--records", parquet], args].concat());
        collection(name).check_status_codes();
    }

    let missing = undeclared.run("patch", &["--key", "a", "--unset", "http.status_cod"]);
    assert!(missing.stderr.contains("did you mean `http.status_code`?"), "{}", missing.stderr);
    // A patch changes the field instead of adding a second one.
    let set = ["--filter", "http.status_code = 200", "--set", "http.status_code=500"];
    assert!(undeclared.run_ok("patch", &set).contains("\"patched\":1"));
    assert_eq!(undeclared.run_ok("query", &["http.status_code = 200", "--count"]), "0\n");
    assert_eq!(undeclared.run_ok("query", &["http.status_code = 500", "--count"]), "1\n");
    server.terminate().unwrap();
}

#[test]
fn unknown_fields_are_named() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let shops = Collection { url: &url, name: "shops" };
    let csv = write(dir.path(), "shops.csv", "id,stadt,Preis €\na,Berlin,150\nb,Paris,50\nc,Rom,200\n");
    shops.run_ok("import", &["--records", &csv, "--key", "id", "--create"]);

    let warning = |name: &str, similar: &str| {
        format!("unknown field `{name}`: neither the schema nor any record has it; did you mean `{similar}`?")
    };
    for (command_name, args, name, similar) in [
        ("query", &["Preis > 100"][..], "Preis", "Preis €"),
        ("query", &["--fields", "stad", "--output", "json"], "stad", "stadt"),
        ("query", &["--order-by", "pries"], "pries", "Preis €"),
        ("scan", &["--filter", "stadtt = 'Rom'"], "stadtt", "stadt"),
        ("count", &["--filter", "stadtt = 'Rom'"], "stadtt", "stadt"),
        ("export", &["--filter", "stadtt = 'Rom'"], "stadtt", "stadt"),
        ("aggregate", &["--sum", "Pries €"], "Pries €", "Preis €"),
        ("aggregate", &["--by", "stadtt"], "stadtt", "stadt"),
    ] {
        let Finished { code, stderr, .. } = shops.run(command_name, args);
        assert_eq!(code, Some(0), "{command_name} {args:?}: {stderr}");
        let expected = format!("warning: {}", warning(name, similar));
        assert!(stderr.lines().any(|line| line == expected), "{command_name} {args:?}: {stderr}");
    }
    assert_eq!(shops.run_ok("query", &["`Preis €` > 100", "--count"]), "2\n");

    let negated = ["--filter", "stadtt != \"Berlin\""];
    let effect = "so its negated condition matches every record; did you mean `stadt`?";
    for (command_name, args) in [("delete", &["--yes"][..]), ("delete", &[]), ("patch", &["--set", "x=1"])] {
        let Finished { code, stdout, stderr } = shops.run(command_name, &[&negated[..], args].concat());
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{command_name} {args:?}: {stderr}");
        assert!(stderr.contains(effect) && stderr.contains("--allow-unknown-fields"), "{stderr}");
    }
    let new = write(dir.path(), "new.csv", "id,stadt,Preis €\nd,Bonn,70\n");
    let replace = ["--key", "id", "--replace", negated[1], "--records"];
    let Finished { code, stdout, stderr } = shops.run("import", &[&replace[..], &[new.as_str()]].concat());
    assert_eq!((code, stdout.as_str()), (Some(1), ""), "{stderr}");
    assert!(stderr.contains(effect) && stderr.contains("--allow-unknown-fields"), "{stderr}");
    assert_eq!(shops.run_ok("query", &["exists stadt", "--count"]), "3\n", "nothing was changed");
    let accepted = [&replace[..], &[csv.as_str(), "--allow-unknown-fields"]].concat();
    let delete = [&negated[..], &["--yes", "--allow-unknown-fields"]].concat();
    for (command_name, args) in [("import", &accepted), ("delete", &delete)] {
        let Finished { code, stderr, .. } = shops.run(command_name, args);
        assert!(code == Some(1) && stderr.contains("declare the field"), "{stderr}");
    }
    let harmless = ["--filter", "stadtt = 1 or stadt = 'Rom'", "--yes", "--allow-unknown-fields"];
    assert_eq!(shops.run("delete", &harmless).stdout, "{\"deleted\":1}\n");
    server.terminate().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_warns_about_unknown_fields_and_changes_only_matching_records() {
    let dir = crate::folder();
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let client = server.client().await.unwrap();
    let spec = Some(api::collection("c", 2, vec![]));
    client.create(v1::CreateCollectionRequest { spec, exist_ok: false }).await.unwrap();
    let record = |row| api::record(api::number_key(row), vec![1.0, 0.0], vec![("stadt", api::text("Rom"))]);
    client.upsert_records("c", (0..3).map(record).collect()).await.unwrap();
    let unknown = || api::equal("stadtt", api::text("Rom"));

    let target = Some(v1::delete_request::Target::Filter(unknown()));
    let request = v1::DeleteRequest {
        permanent: false,
        sync_term: 0,
        undo_step: 0,
        collection: "c".to_owned(),
        target,
        request: None,
    };
    let deleted = client.delete(request).await.unwrap();
    let warnings = deleted.coverage.unwrap().warnings;
    assert_eq!((deleted.deleted, warnings.len()), (0, 1), "{warnings:?}");
    assert!(warnings[0].ends_with("did you mean `stadt`?"), "{warnings:?}");

    let matching = v1::PatchMatching {
        filter: Some(api::not(unknown())),
        set: [("checked".to_owned(), api::boolean(true))].into(),
        unset: vec![],
    };
    let target = Some(v1::patch_request::Target::Matching(matching));
    let request =
        v1::PatchRequest { undo_step: 0, sync_term: 0, collection: "c".to_owned(), target, request: None };
    let refusal = client.patch(request).await.unwrap_err();
    assert!(refusal.message().contains("negates the unknown field `stadtt`"), "{refusal}");

    let request =
        v1::ReplaceRequest { collection: "c".to_owned(), filter: Some(unknown()), ..Default::default() };
    let replaced = client.replace(futures::stream::iter([request])).await.unwrap();
    let warnings = replaced.coverage.unwrap().warnings;
    assert_eq!((replaced.removed, warnings.len()), (0, 1), "{warnings:?}");
    drop(client);
    server.terminate().unwrap();
}
