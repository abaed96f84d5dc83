//! Compares statements of the README and of the limitations with the rest of the repository.

use crate::assert_no_findings;
use crate::source::root;

const LIMITATIONS: &str = "docs/src/limitations.md";

/// Words for a feature, and the path of its implementation.
const FEATURES: &[(&str, &str)] = &[
    ("graphical interface", "client/console"),
    ("web interface", "client/console"),
    ("mcp", "router/mcp"),
    ("local models", "router/onnx"),
    ("helm chart", "helm"),
];

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the text of a page from this heading to the next one.
fn section(path: &str, heading: &str) -> String {
    let text = read(path);
    let (_, rest) = text.split_once(&format!("\n## {heading}\n")).unwrap();
    rest.split("\n## ").next().unwrap().to_owned()
}

/// Returns the text between `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).unwrap().1.split_once(end).unwrap().0
}

#[test]
fn existing_features_are_not_listed_as_missing() {
    let mut findings = Vec::new();
    for (path, heading) in [("README.md", "Not there yet"), (LIMITATIONS, "Missing features")] {
        let text = section(path, heading).to_lowercase();
        let found =
            FEATURES.iter().filter(|(words, code)| text.contains(words) && root().join(code).exists());
        findings.extend(found.map(|(words, code)| format!("{path}: {words}, see {code}")));
    }
    assert_no_findings(findings, "features that exist");
}

#[test]
fn missing_parts_of_qdrant_match_its_page() {
    let limitations = section(LIMITATIONS, "Missing features");
    let page = section("docs/src/qdrant.md", "Missing features");
    let examples = between(&limitations, "Qdrant**, such as ", ":").replace(" and ", ", ");
    let unlisted = examples.split(", ").filter(|example| !page.contains(&format!("\n- {example}\n")));
    assert_no_findings(unlisted.map(str::to_owned).collect(), "not missing according to docs/src/qdrant.md");
}

#[test]
fn readme_repeats_the_comparison_with_faiss() {
    let results = "benches/results/compare.txt";
    let readme = read("README.md");
    let claim = readme.split("\n- ").find(|item| item.contains("Faiss")).unwrap();
    assert!(claim.contains(results), "the README does not cite {results}");

    let benchmarks = read("docs/src/benchmarks.md");
    let row = benchmarks.lines().find(|row| row.contains("Faiss") && row.contains(results)).unwrap();
    let ratio = row.split(" | ").nth(2).unwrap().split(',').next().unwrap();
    assert!(claim.contains(&format!("{ratio} times")), "the README lacks the ratio {ratio}");
}

#[test]
fn readme_names_the_features_that_its_build_lacks() {
    let dockerfile = read("deploy/Dockerfile");
    let flag = format!("--features {}", between(&dockerfile, "--features ", " "));
    assert!(section("README.md", "Set-up").contains(&flag), "the README lacks `{flag}`");
}
