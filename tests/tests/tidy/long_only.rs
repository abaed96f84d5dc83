//! Checks `tests/long-only.txt`, so that each test in it keeps the test that covers it in the default run.

use crate::assert_no_findings;
use crate::source::{root, tree};

/// The folder of the tests whose names have no module.
const SIMULATOR_TESTS: &str = "tests/sim/tests/";

/// Returns whether a test has this name, and no other name begins with it. `--skip` would also match those.
fn is_one_test(name: &str) -> bool {
    let name = name.split('[').next().unwrap();
    let (module, function) = name.rsplit_once("::").unwrap_or(("", name));
    let rust_file = format!("/{}.rs", module.replace("::", "/"));
    let is_in_module = |path: &str| match module {
        "" => path.starts_with(SIMULATOR_TESTS),
        _ => path == module || path.ends_with(&rust_file),
    };
    let start = format!("{} {function}", if module.ends_with(".py") { "def" } else { "fn" });
    let files = tree().texts().filter(|file| is_in_module(&file.path));
    let rests: Vec<&str> = files.flat_map(|file| file.text.split(&start).skip(1)).collect();
    matches!(rests[..], [rest] if rest.starts_with('('))
}

#[test]
fn long_only_tests_are_covered_in_the_default_run() {
    let text = std::fs::read_to_string(root().join("tests/long-only.txt")).unwrap();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let pairs: Vec<_> = lines.map(|line| line.split_once(": ").expect("TEST: COVERING_TEST")).collect();
    let mut findings = Vec::new();
    for (test, covering) in &pairs {
        let unknown = [test, covering].into_iter().filter(|name| !is_one_test(name));
        findings.extend(unknown.map(|name| format!("{name} is not the name of exactly one test")));
        if pairs.iter().any(|(other, _)| other == covering) {
            findings.push(format!("{covering} does not run by default"));
        }
    }
    assert_no_findings(findings, "tests/long-only.txt");
}
