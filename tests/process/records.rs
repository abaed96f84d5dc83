//! Records without vectors on the command line: import, aggregate, sort, text search and patch, with the same
//! results after a kill.

use std::path::Path;

use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::server::Server;

const ROWS: usize = 1_500;

/// Runs a command that must succeed. Returns its stdout.
fn run_ok(args: &[&str]) -> String {
    let Finished { code, stdout, stderr } = run(command(crate::binary(), args)).unwrap();
    assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    stdout
}

/// Writes a CSV file with machines of five teams, with 8 to 64 cores each. Every seventh row contains a note
/// about a full disk.
fn write_rows(dir: &Path) -> String {
    let mut text = "id,owner.team,cores,created,note\n".to_owned();
    for row in 0..ROWS {
        let note = if row % 7 == 0 { "the disk is FULL, again" } else { "nothing to report, \"really\"" };
        let quoted = note.replace('"', "\"\"");
        let created = format!("2026-{:02}-15T08:00:00Z", row % 12 + 1);
        text.push_str(&format!(
            "vm-{row:04},team-{},{},{created},\"{quoted}\"\n",
            row % 5,
            (row % 8 + 1) * 8
        ));
    }
    let path = dir.join("rows.csv");
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Returns the output of a fixed set of queries, without durations.
fn query_results(url: &str) -> Vec<String> {
    let run_query = |args: &[&str]| {
        let mut all_args = vec![args[0], "--to", url, "--collection", "vms"];
        all_args.extend(&args[1..]);
        let output = run_ok(&all_args);
        let lines = output.lines().filter(|line| !line.contains(" ms") && !line.contains("\"ms\""));
        lines.map(|line| format!("{line}\n")).collect::<String>()
    };
    vec![
        run_query(&[
            "aggregate",
            "--by",
            "owner.team",
            "--by",
            "created:quarter",
            "--avg",
            "cores",
            "--distinct",
            "note",
        ]),
        run_query(&["aggregate", "--by", "cores:every=16", "--order", "value"]),
        run_query(&["scan", "--order-by", "cores", "--descending", "--limit", "40"]),
        run_query(&[
            "query",
            "note match \"disk full\" and cores >= 32",
            "--fields",
            "owner.team,cores",
            "--output",
            "csv",
        ]),
        run_query(&["query", "note ~ \"*FULL*\"", "--count"]),
        run_query(&[
            "search",
            "--text",
            "full disk",
            "--text-field",
            "note",
            "--limit",
            "5",
            "--output",
            "table",
        ]),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_without_vectors_can_be_queried_and_patched() {
    let dir = crate::folder();
    let rows = write_rows(dir.path());
    let data = dir.path().join("data");
    let settings = crate::small_settings(dir.path());
    let server = Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    let url = server.url();
    let create = ["collections", "create", "vms", "--to", &url, "--partitions", "3"];
    let fields = ["owner.team:keyword", "cores:integer", "created:datetime", "note:text"];
    run_ok(&create.into_iter().chain(fields.iter().flat_map(|field| ["--field", field])).collect::<Vec<_>>());
    let import = ["import", "--to", &url, "--collection", "vms", "--records", &rows, "--key", "id"];
    assert!(run_ok(&import).contains("\"records\":1500"));

    let by_team = ["aggregate", "--to", &url, "--collection", "vms", "--by", "owner.team", "--sum", "cores"];
    let output = run_ok(&by_team);
    // Each team has 300 rows. Their cores cycle through 8 to 64.
    let cores =
        |team: usize| (0..ROWS).filter(|row| row % 5 == team).map(|row| (row % 8 + 1) * 8).sum::<usize>();
    for team in 0..5 {
        let line = output.lines().find(|line| line.contains(&format!("team-{team}"))).unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        assert_eq!(words, [format!("team-{team}"), "300".to_owned(), cores(team).to_string()], "{output}");
    }
    let full = ["query", "--to", &url, "--collection", "vms", "note ~ \"*FULL*\"", "--count"];
    assert!(run_ok(&full).contains("215"), "{}", run_ok(&full));

    // Inserts do not change existing records, and a patch changes the records that a filter matches.
    let insert = [&import[..], &["--mode", "insert"]].concat();
    assert!(run_ok(&insert).contains("\"conflicts\":1500"));
    let patch =
        ["patch", "--to", &url, "--collection", "vms", "--filter", "note match \"full\" and cores = 8"];
    run_ok(&[&patch[..], &["--set", "state=\"cleaned\""]].concat());
    let cleaned = (0..ROWS).filter(|row| row % 7 == 0 && row % 8 == 0).count();
    let count = ["query", "--to", &url, "--collection", "vms", "state = \"cleaned\"", "--count"];
    assert!(run_ok(&count).contains(&cleaned.to_string()), "{}", run_ok(&count));

    // A field can be declared later. Deleting by filter requires a confirmation.
    run_ok(&["collections", "update", "vms", "--to", &url, "--field", "state:keyword"]);
    assert!(run_ok(&["collections", "describe", "vms", "--to", &url]).contains("field state"));
    let delete = ["delete", "--to", &url, "--collection", "vms", "--filter", "state = \"cleaned\""];
    let refused = run(command(crate::binary(), &delete)).unwrap();
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains(&format!("would delete {cleaned} records")), "{}", refused.stderr);
    assert_eq!(run_ok(&[&delete[..], &["--yes"]].concat()), format!("{{\"deleted\":{cleaned}}}\n"));
    assert_eq!(
        run_ok(&["delete", "--to", &url, "--collection", "vms", "--key", "none"]),
        "{\"deleted\":0}\n"
    );

    let before = query_results(&url);
    server.kill9();
    let server = Server::start(crate::binary(), &data, &["--config", &settings]).unwrap();
    assert_eq!(query_results(&server.url()), before);
    server.terminate().unwrap();
}
