//! Runs the walkthrough of the page about backups as written, in an empty folder.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use flotilla_tests::process::run;

const PAGE: &str = include_str!("../../docs/src/backup.md");
/// Runs the binary under test on a free port instead of the default port. Other commands use the port from the server's log.
const WRAPPER: &str = r#"#!/bin/sh
if [ "$1" = up ]; then
    exec "$FLOTILLA" "$@" --port 0
fi
export FLOTILLA_URL="$(sed -n 's/.*ready on \(http[^,]*\),.*/\1/p' server.log)"
exec "$FLOTILLA" "$@"
"#;

#[test]
fn backup_walkthrough_works_as_written() {
    let dir = crate::folder();
    let wrapper = dir.path().join("flotilla");
    std::fs::write(&wrapper, WRAPPER).unwrap();
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755)).unwrap();
    let (walkthrough, _) = PAGE.split_once("\n## Contents of a backup").unwrap();
    let blocks: Vec<&str> = walkthrough.split("```").skip(1).step_by(2).collect();
    let commands: String = blocks.iter().filter_map(|block| block.strip_prefix("sh\n")).collect();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.arg("-ec").arg(format!("trap 'kill $! 2> /dev/null || true' EXIT\n{commands}wait $! || true\n"));
    shell
        .current_dir(dir.path())
        .env("TMPDIR", dir.path())
        .env("PATH", path)
        .env("FLOTILLA", crate::binary());
    let finished = run(shell).unwrap();
    assert_eq!(finished.code, Some(0), "{finished:?}");
    // Ids and times differ between runs, but content digests do not.
    let samples = blocks.iter().filter_map(|block| block.strip_prefix("text\n")).flat_map(str::lines);
    let restored: Vec<&str> = samples.filter(|line| line.starts_with("restored ")).collect();
    assert_eq!(restored.len(), 2, "{restored:?}");
    for text in restored.into_iter().chain(["sent 0 B", "is intact"]) {
        assert!(finished.stdout.contains(text), "{text:?} is missing in:\n{}", finished.stdout);
    }
}
