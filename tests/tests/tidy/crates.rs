//! Compares the dependencies between the crates with the picture in `docs/src/architecture.md`.

use std::collections::BTreeMap;

use crate::assert_no_findings;
use crate::source::{File, tree};

/// The rows of the picture. A crate may use its own folder and the earlier rows.
const ROWS: [&[&str]; 3] = [&["proto"], &["client", "router", "node"], &["deploy"]];

fn top_folder(manifest: &File) -> &str {
    manifest.path.split('/').next().unwrap()
}

/// Tests and benchmarks follow the last row.
fn row(folder: &str) -> usize {
    ROWS.iter().position(|row| row.contains(&folder)).unwrap_or(ROWS.len())
}

fn package_name(manifest: &File) -> Option<&str> {
    manifest.text.split_once("[package]")?.1.split_once("name = \"")?.1.split('"').next()
}

/// Returns the names of all dependencies, except those of tests.
fn dependencies(manifest: &File) -> impl Iterator<Item = &str> {
    let tables = manifest.text.split("\n[").filter_map(|table| table.split_once("dependencies"));
    let tables = tables.filter(|(start, _)| !start.contains('\n') && !start.ends_with("dev-"));
    // The rest of the heading is also a line, because of the form `[dependencies.NAME]`.
    let lines = tables.flat_map(|(_, rest)| rest.trim_start_matches('.').lines());
    lines.filter_map(|line| match line.split_once("package = \"") {
        Some((_, renamed)) => renamed.split('"').next(),
        None => line.split(['.', ' ', '=', ']']).next(),
    })
}

fn violations<'a>(manifests: impl Iterator<Item = &'a File>) -> Vec<String> {
    let crates: BTreeMap<&str, &File> =
        manifests.filter_map(|manifest| Some((package_name(manifest)?, manifest))).collect();
    let mut findings = Vec::new();
    for manifest in crates.values().filter(|manifest| row(top_folder(manifest)) < ROWS.len()) {
        let own = top_folder(manifest);
        // Another test checks that the program does not enable the feature `fuzz`.
        for name in dependencies(manifest)
            .filter(|name| !manifest.text.contains(&format!("\nfuzz = [\"dep:{name}\"]")))
        {
            let used = crates.get(name).map_or(own, |used| top_folder(used));
            if used != own && row(used) >= row(own) {
                findings.push(format!("{}: {name}", manifest.path));
            }
        }
    }
    findings
}

#[test]
fn crates_follow_the_picture_of_the_architecture() {
    let manifests = tree().texts().filter(|file| file.path.ends_with("/Cargo.toml"));
    assert_no_findings(violations(manifests), "dependencies against docs/src/architecture.md");
}

#[test]
fn dependencies_on_siblings_and_on_later_rows_are_found() {
    let manifests = [
        ("proto", "[target.'cfg(unix)'.dependencies]\ntests = { workspace = true, optional = true }"),
        ("client", "[dependencies]\nproto.workspace = true\nnode.workspace = true\nserde = \"1\""),
        ("router", "[dependencies.deploy]\nworkspace = true"),
        ("node", "[dependencies]\nx = { package = \"router\" }\n[dev-dependencies]\nclient.workspace = true"),
        ("deploy", "[dependencies]\nclient.workspace = true\nnode.workspace = true"),
        ("tests", "[dependencies]\ndeploy.workspace = true"),
    ]
    .map(|(name, rest)| {
        File::new(&format!("{name}/Cargo.toml"), &format!("[package]\nname = \"{name}\"\n{rest}"))
    });
    assert_eq!(
        violations(manifests.iter()),
        [
            "client/Cargo.toml: node",
            "node/Cargo.toml: router",
            "proto/Cargo.toml: tests",
            "router/Cargo.toml: deploy"
        ]
    );
}
