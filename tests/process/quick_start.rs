//! Runs the quick start of the README as written, in an empty folder.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use flotilla_tests::process::run;

const README: &str = include_str!("../../README.md");
/// Runs the binary under test on a free port instead of the default port. Other commands use the port from
/// the server's log.
const WRAPPER: &str = r#"#!/bin/sh
if [ "$1" = up ]; then
    exec "$FLOTILLA" "$@" --port 0
fi
export FLOTILLA_URL="$(sed -n 's/.*ready on \(http[^,]*\),.*/\1/p' server.log)"
exec "$FLOTILLA" "$@"
"#;

/// Returns the code blocks of a page with this language, without their first lines.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Runs the shell blocks of a page in an empty folder, and returns their standard output.
pub(crate) fn run_shell_blocks(page: &str) -> String {
    let dir = crate::folder();
    let commands = blocks(page, "sh").concat();
    let wrapper = dir.path().join("flotilla");
    std::fs::write(&wrapper, WRAPPER).unwrap();
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755)).unwrap();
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
    finished.stdout
}

#[test]
fn quick_start_works_as_written() {
    let section = README.split("\n## Quick start").nth(1).unwrap().split("\n## ").next().unwrap();
    let commands = blocks(section, "sh").concat();
    assert!(commands.contains("flotilla import") && commands.contains("flotilla search"), "{commands}");
    let output = run_shell_blocks(section);
    // Each row of the sample output must appear; scores and times differ between machines.
    let samples = blocks(section, "text").into_iter().flat_map(str::lines);
    let rows: Vec<&str> =
        samples.filter(|line| line.contains("disk") || line.contains("Uploading")).collect();
    assert!(rows.len() >= 4, "{rows:?}");
    for row in rows {
        let title =
            row.trim_start_matches(|c: char| !c.is_alphabetic() && c != '[').split("  ").next().unwrap();
        assert!(output.contains(title), "{title:?} is missing in:\n{output}");
    }
}
