//! The commands of the binary, run as a user runs them.

use std::path::Path;

use flotilla_tests::api::{self, text_of};
use flotilla_tests::process::{Finished, command, run};
use flotilla_tests::seed::unit_vector;
use flotilla_tests::server::Server;

const ROWS: usize = 300;
const DIMS: usize = 8;

/// Runs a command that must succeed. Returns its stdout.
fn run_ok(args: &[&str]) -> String {
    let Finished { code, stdout, stderr } = run(command(crate::binary(), args)).unwrap();
    assert_eq!(code, Some(0), "{args:?}\nstdout: {stdout}\nstderr: {stderr}");
    stdout
}

fn exit_code(args: &[&str]) -> Option<i32> {
    run(command(crate::binary(), args)).unwrap().code
}

#[test]
fn help_lists_every_command_with_examples() {
    let help = run_ok(&["--help"]);
    for name in [
        "demo",
        "up",
        "import",
        "export",
        "query",
        "search",
        "scan",
        "count",
        "collections",
        "verify",
        "keys",
        "config",
    ] {
        assert!(help.contains(&format!("  {name} ")), "the help does not list `{name}`:\n{help}");
        let command_help = run_ok(&[name, "--help"]);
        assert!(command_help.contains("Usage: flotilla"), "{command_help}");
        assert!(
            command_help.contains(&format!("flotilla {name}")),
            "the help of `{name}` has no example:\n{command_help}"
        );
    }
    assert!(run_ok(&["--version"]).starts_with("flotilla "));
    let finished = run(command(crate::binary(), &["serve"])).unwrap();
    assert_eq!(finished.code, Some(2), "{finished:?}");
}

#[test]
#[ignore = "slow"]
fn demo_shows_all_steps() {
    let output = run_ok(&["demo", "--rows", "2000"]);
    let lower = output.to_lowercase();
    for text in [
        "2000",
        "nearest to",
        "where",
        "a page",
        "count",
        " ms",
        "restarted from disk",
        "the same results",
        "flotilla up --data",
    ] {
        assert!(lower.contains(text), "the demo does not show {text:?}:\n{output}");
    }
    let last_line = output.lines().find(|line| line.ends_with(" demo --keep --port 15002")).unwrap();
    assert!(last_line.contains(crate::binary().to_str().unwrap()), "{last_line}");
}

fn vector(row: usize) -> Vec<f32> {
    unit_vector(row as u64, DIMS)
}

fn write_files(dir: &Path) -> (String, String) {
    let line = |row: usize| {
        format!(
            "{{\"id\": \"r{row:03}\", \"group\": {}, \"name\": \"row {row}\", \"nested\": {{\"odd\": {}}}}}\n",
            row % 10,
            row % 2 == 1
        )
    };
    let records = dir.join("records.jsonl");
    std::fs::write(&records, (0..ROWS).map(line).collect::<String>()).unwrap();
    let mut header = format!("{{'descr': '<f4', 'fortran_order': False, 'shape': ({ROWS}, {DIMS}), }}");
    while !(10 + header.len() + 1).is_multiple_of(64) {
        header.push(' ');
    }
    header.push('\n');
    let mut bytes = b"\x93NUMPY\x01\x00".to_vec();
    bytes.extend_from_slice(&(header.len() as u16).to_le_bytes());
    bytes.extend_from_slice(header.as_bytes());
    bytes.extend((0..ROWS).flat_map(vector).flat_map(f32::to_le_bytes));
    let vectors = dir.join("vectors.npy");
    std::fs::write(&vectors, bytes).unwrap();
    let utf8 = |path: &Path| path.to_str().unwrap().to_owned();
    (utf8(&records), utf8(&vectors))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_records_can_be_searched_scanned_and_counted() {
    let dir = crate::folder();
    let (records, vectors) = write_files(dir.path());
    let server = Server::start(crate::binary(), &dir.path().join("data"), &[]).unwrap();
    let url = server.url();
    let run = |command: &'static str, args: &[&str]| {
        let mut all_args = vec![command, "--to", &url, "--collection", "docs"];
        all_args.extend(args);
        run_ok(&all_args)
    };
    let import = ["--records", &records, "--vectors", &vectors, "--key", "id", "--create"];
    let report = run("import", &import);
    let report = report.lines().last().unwrap_or_default().to_owned();
    assert!(report.contains("\"records\":300") && report.contains("\"rejected\":0"), "{report}");

    assert!(run("count", &[]).contains("\"count\":300"));
    assert!(run("count", &["--filter", "group >= 8"]).contains("\"count\":60"));
    assert!(run("count", &["--filter", "nested.odd = true"]).contains("\"count\":150"));

    // A single replica always equals itself, but the command still prints its digest.
    let digests = run("verify", &[]);
    assert!(
        digests.lines().count() > 2 && digests.lines().skip(2).all(|line| line.ends_with("yes")),
        "{digests}"
    );
    let deep = run("verify", &["--deep", "--output", "json"]);
    assert!(deep.contains("\"equal\":true") && !deep.contains("\"equal\":false"), "{deep}");
    assert!(deep.contains("\"is_damaged\":false") && !deep.contains("\"is_damaged\":true"), "{deep}");
    let unknown = ["verify", "--to", &url, "--collection", "nothing"];
    assert_eq!(exit_code(&unknown), Some(1));

    let page = run("scan", &["--limit", "3", "--filter", "group = 7"]);
    let keys: Vec<bool> =
        page.lines().zip(["r007", "r017", "r027"]).map(|(line, key)| line.contains(key)).collect();
    assert_eq!(keys, [true; 3], "{page}");
    assert_eq!(run("scan", &["--all"]).lines().count(), ROWS);

    let hits = run("search", &["--vector-file", &vectors, "--row", "299", "--limit", "3", "--with-payload"]);
    let first = hits.lines().find(|line| line.contains(" r")).unwrap_or_default();
    assert!(first.contains("1.0000  r299"), "{hits}");

    let client = server.client().await.unwrap();
    let mut request = api::search("docs", vector(123), 1);
    request.exact = true;
    request.with_payload = true;
    let hits = client.search(request).await.unwrap().hits;
    let record = hits[0].record.as_ref().unwrap();
    assert_eq!(text_of(record, "name"), Some("row 123"), "{record:?}");

    // A second import has the same keys and therefore replaces the same records.
    run("import", &import[..6]);
    assert!(run("count", &[]).contains("\"count\":300"));
    drop(client);
    server.terminate().unwrap();
}

#[test]
fn missing_server_is_reported() {
    let finished =
        run(command(crate::binary(), &["count", "--to", "http://127.0.0.1:1", "--collection", "c"])).unwrap();
    assert_eq!(finished.code, Some(1), "{finished:?}");
    assert!(finished.stderr.contains("no server answers at http://127.0.0.1:1"), "{}", finished.stderr);
    assert_eq!(finished.stderr.lines().count(), 1, "{}", finished.stderr);
}
