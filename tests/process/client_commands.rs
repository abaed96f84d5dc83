//! The common options of all client commands: address, collection, filter and output. Also groups of sales,
//! completion scripts and manual pages.

use std::path::Path;

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;
use serde_json::{Value, json};

/// Runs a command that must succeed, with the server's address in `FLOTILLA_URL`. Returns its stdout.
fn run_with(url: &str, args: &[&str]) -> String {
    let mut command = command(crate::binary(), args);
    command.env("FLOTILLA_URL", url);
    let Finished { code, stdout, stderr } = run(command).unwrap();
    assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    stdout
}

/// Parses the last line of an output.
fn last_json(output: &str) -> Value {
    let line = output.lines().last().unwrap_or_default();
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {output}"))
}

/// Writes 3,000 sales of 1,000 shops. Shop 7 has a single sale, of the highest price. Every tenth sale has no
/// shop.
fn write_sales(dir: &Path) -> String {
    let mut text = "id,shop,price,sold\n".to_owned();
    for row in 0..3_000 {
        let shop = match row {
            _ if row % 10 == 0 => String::new(),
            _ if row % 1_000 == 7 && row != 7 => "shop-8".to_owned(),
            _ => format!("shop-{}", row % 1_000),
        };
        let price = if row == 7 { 90_000 } else { row % 1_000 + 1 };
        text.push_str(&format!("s{row},{shop},{price},2026-{:02}-01T00:00:00Z\n", row / 1_000 + 1));
    }
    let path = dir.join("sales.csv");
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[test]
fn export_saves_all_partitions_except_a_damaged_one() {
    let dir = crate::folder();
    let sales = write_sales(dir.path());
    let data = dir.path().join("data");
    let start = || Server::start(crate::binary(), &data, &[]).unwrap();
    let server = start();
    run_with(&server.url(), &["collections", "create", "--collection", "sales", "--partitions", "4"]);
    run_with(&server.url(), &["import", "--collection", "sales", "--records", &sales, "--key", "id"]);
    server.terminate().unwrap();
    let partition = std::fs::read_dir(data.join("partitions")).unwrap().next().unwrap().unwrap().path();
    std::fs::write(partition.join("QUARANTINED"), "damaged").unwrap();

    let server = start();
    let file = dir.path().join("rest.jsonl").to_str().unwrap().to_owned();
    let export = ["export", "--collection", "sales", "--file", &file, "--allow-partial"];
    let summary = last_json(&run_with(&server.url(), &export));
    assert_eq!(summary["missing_partitions"], 1);
    assert!((1_500..3_000).contains(&summary["records"].as_u64().unwrap()), "{summary}");
    let import = ["import", "--collection", "rest", "--records", &file, "--create"];
    assert_eq!(last_json(&run_with(&server.url(), &import))["records"], summary["records"]);
    server.terminate().unwrap();
}

#[test]
fn groups_are_ordered_by_revenue_and_missing_records_are_reported() {
    let dir = crate::folder();
    let sales = write_sales(dir.path());
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let run = |args: &[&str]| run_with(&server.url(), args);
    let fields = ["--field", "shop:keyword", "--field", "price:integer", "--field", "sold:datetime"];
    run(&[&["collections", "create", "--collection", "sales", "--partitions", "4"][..], &fields].concat());
    run(&["import", "--collection", "sales", "--records", &sales, "--key", "id"]);

    let by_shop = ["aggregate", "--collection", "sales", "--by", "shop"];
    let table = run(&[&by_shop[..], &["--order", "sum:price", "--limit", "2"]].concat());
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    // Shop 999 has three sales of 1,000 each. Shop 7 has one sale.
    assert_eq!(rows[0], ["shop", "records", "sum(price)"]);
    assert_eq!(rows[2..4], [["shop-7", "1", "90000"], ["shop-999", "3", "3000"]], "{table}");
    assert!(table.contains("\n  2696 records are in groups not shown; increase --limit\n"), "{table}");
    assert!(table.contains("\n  300 records have no value in `shop` to group by\n"), "{table}");

    let having = ["--having", "sum:price >= 2997", "--having", "count > 1", "--output", "json"];
    let groups = last_json(&run(&[&by_shop[..], &having].concat()))["results"]["groups"].take();
    let names: Vec<&Value> = groups["buckets"].as_array().unwrap().iter().map(|b| &b["value"]).collect();
    assert_eq!(names, ["shop-998", "shop-999"]);
    assert_eq!((&groups["missing_count"], &groups["other_count"]), (&json!(300), &json!(0)));

    let months = ["aggregate", "--collection", "sales", "--by", "sold:month", "--order", "max:price"];
    let months = run(&[&months[..], &["--limit", "1"]].concat());
    assert!(months.contains("2026-01-01T00:00:00Z     1000       90000"), "{months}");
    assert!(months.contains("2000 records are in groups not shown"), "{months}");
    server.terminate().unwrap();
}

#[test]
fn new_collections_use_the_strategy_of_the_server() {
    let dir = crate::folder();
    let config = dir.path().join("flotilla.yaml");
    let records = dir.path().join("records.jsonl");
    std::fs::write(&config, "cluster: {partitions: 3, sharding: {strategy: range}}\n").unwrap();
    std::fs::write(&records, "{\"id\": \"a\"}\n").unwrap();
    let flags = ["--config", config.to_str().unwrap()];
    let server = Server::start(crate::binary(), &dir.path().join("data"), &flags).unwrap();
    let run = |args: &[&str]| run_with(&server.url(), args);
    run(&["collections", "create", "created"]);
    let records = records.to_str().unwrap();
    run(&["import", "--collection", "imported", "--records", records, "--key", "id", "--create"]);
    run(&["collections", "create", "files", "--shard-delimiter", "/"]);
    for (name, strategy, partitions) in
        [("created", "range", 1), ("imported", "range", 1), ("files", "shard_key", 3)]
    {
        let described = last_json(&run(&["collections", "describe", name, "--output", "json"]));
        assert_eq!(
            (&described["strategy"], &described["partitions"]),
            (&json!(strategy), &json!(partitions))
        );
    }
    server.terminate().unwrap();
}

#[test]
fn client_commands_share_address_names_and_json_output() {
    let dir = crate::folder();
    let sales = write_sales(dir.path());
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let all = ["--collection", "sales", "--output", "json"];
    let on_sales = |args: &[&str]| last_json(&run_with(&url, &[args, &all].concat()));
    let filter = ["--filter", "price = 5"];
    let filtered = |args: &[&str]| on_sales(&[args, &filter].concat());

    let vector = ["--vector", "default:2:cosine"];
    let created = on_sales(&[&["collections", "create"][..], &vector].concat());
    assert_eq!(created, json!({"created": "sales"}));
    let import = ["import", "--records", &sales, "--key", "id", "--without-vectors"];
    assert_eq!(on_sales(&import)["records"], 3_000);
    let updated = on_sales(&["collections", "update", "--field", "price:integer"]);
    assert_eq!(updated, json!({"updated": "sales"}));
    assert_eq!(on_sales(&["collections", "describe"])["fields"], json!({"price": "integer"}));
    let list = last_json(&run_with(&url, &["collections", "list", "--output", "json"]));
    assert_eq!((list.as_array().unwrap().len(), &list[0]["name"]), (1, &json!("sales")));

    assert_eq!(filtered(&["count"])["count"], 3);
    assert_eq!(filtered(&["query", "--count"])["count"], 3);
    assert_eq!(filtered(&["scan", "--limit", "1"])["payload"]["price"], 5);
    assert_eq!(filtered(&["aggregate", "--sum", "price"])["results"]["sum(price)"], 15);
    let file = dir.path().join("export.jsonl");
    assert_eq!(filtered(&["export", "--file", file.to_str().unwrap()])["records"], 3);
    assert_eq!(filtered(&["search", "--vector", "[1, 0]"])["hits"], json!([]));
    assert_eq!(filtered(&["patch", "--set", "checked=true"])["patched"], 3);
    assert_eq!(filtered(&["delete", "--yes"]), json!({"deleted": 3}));
    let partitions = on_sales(&["collections", "describe"])["partitions"].as_u64().unwrap().to_string();
    assert_eq!(on_sales(&["grow", "--partitions", &partitions])["moves"], 0);
    assert!(on_sales(&["verify"]).is_object());
    let nodes = last_json(&run_with(&url, &["ctl", "nodes", "--output", "json"]));
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 1);

    // --to overrides the variable, and an empty variable counts as not set.
    let count = ["count", "--collection", "sales", "--to", &url];
    assert_eq!(last_json(&run_with("http://127.0.0.1:1", &count))["count"], 2_997);
    assert_eq!(last_json(&run_with("", &count))["count"], 2_997);

    // A read needs a name only if there are several collections. Templates do not count.
    run_with(&url, &["collections", "create", "tenant-*"]);
    for read in [
        "count",
        "scan",
        "query price=6",
        "aggregate --sum price",
        "export",
        "search --vector [1,0]",
        "collections describe",
    ] {
        run_with(&url, &read.split(' ').collect::<Vec<_>>());
    }
    assert!(run_with(&url, &["history"]).starts_with("`sales` keeps 1 hour"));
    assert_eq!(last_json(&run_with(&url, &["history", "--output", "json"]))["events"], json!([]));
    run_with(&url, &["collections", "create", "other"]);
    assert_eq!(run_with(&url, &["history"]), "no deleted collection can be restored\n");
    assert_eq!(last_json(&run_with(&url, &["count", "sales"]))["count"], 2_997);
    let ambiguous = run(command(crate::binary(), &["count", "--to", &url])).unwrap();
    assert!(ambiguous.stderr.contains("several collections, such as `other`, `sales`"), "{ambiguous:?}");
    assert_eq!(on_sales(&["collections", "delete", "--yes"]), json!({"deleted": "sales"}));
    server.terminate().unwrap();
}

#[test]
fn completions_and_man_pages_cover_all_commands() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run_with("", &["completions", shell]);
        assert!(script.contains("aggregate") && script.contains("having"), "{shell}");
    }
    assert!(run_with("", &["count", "--help"]).contains("http://127.0.0.1:15002"));
    let dir = crate::folder();
    let script = dir.path().join("completions.sh");
    std::fs::write(&script, run_with("", &["completions", "bash"])).unwrap();
    let complete = "source \"$0\"; COMP_WORDS=(flotilla aggregate --hav); COMP_CWORD=2
        _flotilla flotilla --hav aggregate; echo \"${COMPREPLY[@]}\"";
    let mut bash = std::process::Command::new("bash");
    bash.arg("-c").arg(complete).arg(&script);
    assert_eq!(run(bash).unwrap().stdout, "--having\n");

    let pages = dir.path().join("man1");
    run_with("", &["man", "--dir", pages.to_str().unwrap()]);
    for (name, text) in [("flotilla", "FLOTILLA_URL"), ("flotilla-collections-create", "shard\\-delimiter")] {
        let page = std::fs::read_to_string(pages.join(format!("{name}.1"))).unwrap();
        assert!(page.contains(".SH SYNOPSIS") && page.contains(text), "{page}");
    }
    let page = run_with("", &["man", "collections", "create"]);
    assert!(page.contains("flotilla\\-collections\\-create") || page.contains("shard\\-delimiter"), "{page}");
    let unknown = run(command(crate::binary(), &["man", "collections", "explode"])).unwrap();
    assert_eq!(unknown.code, Some(1));
    assert!(unknown.stderr.contains("`collections` has no command `explode`"), "{}", unknown.stderr);
}

#[test]
fn short_commands_on_a_folder_see_no_expired_record() {
    let dir = crate::folder();
    let sales = write_sales(dir.path());
    let in_folder = |args: &[&str]| {
        let mut command = command(crate::binary(), args);
        command.arg("--data").arg(dir.path().join("data"));
        let Finished { code, stdout, stderr } = run(command).unwrap();
        assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
        last_json(&stdout)
    };
    in_folder(&["import", "sales", "--create", "--records", &sales, "--key", "id", "--ttl", "2s"]);
    std::thread::sleep(std::time::Duration::from_millis(2_200));
    assert_eq!(in_folder(&["count", "sales"])["count"], 0);
}
