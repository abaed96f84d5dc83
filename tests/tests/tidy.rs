//! Checks conventions that the compiler does not enforce: layers, banned names and calls, file sizes, and
//! dead links. The numeric limits may only decrease. If a change lowers a number, it also lowers the limit
//! here. Raising a limit requires a discussion in the review.

// Test helpers may panic like tests. Clippy exempts only functions marked as tests.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "tidy/claims.rs"]
mod claims;
#[path = "tidy/crates.rs"]
mod crates;
#[path = "tidy/imports.rs"]
mod imports;
#[path = "tidy/language.rs"]
mod language;
#[path = "tidy/long_only.rs"]
mod long_only;
#[path = "tidy/source.rs"]
mod source;

use std::collections::BTreeSet;

use source::{File, root, root_entries, tree};

/// Required entries of the repository root.
const REQUIRED: &[&str] = &[
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "benches",
    "client",
    "deploy",
    "docs",
    "node",
    "proto",
    "router",
    "tests",
    ".ci",
    ".gitignore",
];
/// Optional entries of the repository root.
const ALLOWED: &[&str] = &[
    "helm",
    ".cargo",
    ".config",
    ".github",
    ".rustfmt.toml",
    ".clippy.toml",
    ".deny.toml",
    ".gitattributes",
];

/// Maximum number of lines of a source file.
const LINES_MAX: usize = 700;
/// Files above this number of lines must be in the list of long files.
const LINES_LONG: usize = 600;
/// Long files and their maximum number of lines.
const LONG_FILES: &[(&str, usize)] = &[];
/// Maximum width of a comment. The formatter has the same limit for code, but does not wrap comments.
const COLUMNS_MAX: usize = 110;
/// Maximum number of lines of a documentation page.
const PAGE_LINES_MAX: usize = 360;

/// The top-level modules of a source folder, lowest first. A module may use only lower ones. Cargo enforces
/// the order of the crates.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "node/src/",
        &["builders", "objects", "resources", "machine", "worker", "partition", "service", "server"],
    ),
    ("router/src/", &["nodes", "request", "admin", "records", "query", "service"]),
];
/// Modules beside the layers. Except for `lib`, they are not part of the product.
const WITHOUT_LAYER: &[&str] = &["lib", "fuzz", "planted_bug", "tests"];

/// Source folders whose top-level modules have no import cycles.
const ACYCLIC: &[&str] = &[
    "proto/src",
    "proto/model/src",
    "router/mcp/src",
    "router/models/src",
    "router/onnx/src",
    "router/qdrant/src",
    "client/cli/src",
    "client/documents/src",
    "client/formats/src",
    "client/postgres/src",
];

/// Crates that must not depend on each other: (crate, forbidden names).
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("proto", &["flotilla_node", "flotilla_router", "flotilla_client", "flotilla_cli", "flotilla_tests"]),
    // It uses the encoders of prost for stored metadata, but no message of an RPC.
    ("proto/model", &["flotilla_proto", "tonic"]),
    ("node/storage", &["flotilla_proto", "tonic", "prost"]),
    ("node/query", &["flotilla_proto", "tonic", "prost"]),
    ("node", &["flotilla_router", "flotilla_client", "flotilla_cli"]),
    ("router", &["flotilla_node", "flotilla_client", "flotilla_cli", "flotilla_mcp", "flotilla_onnx"]),
    ("router/mcp", &["flotilla_node", "flotilla_qdrant"]),
    ("router/models", &["flotilla_proto", "flotilla_model", "flotilla_router", "tonic"]),
    ("router/onnx", &["flotilla_proto", "flotilla_model", "flotilla_router", "tonic"]),
    ("client", &["flotilla_node", "flotilla_router", "flotilla_cli"]),
    ("client/cli", &["flotilla_node", "flotilla_router"]),
    ("client/documents", &["flotilla_proto", "flotilla_model", "flotilla_client"]),
    ("client/formats", &["flotilla_node", "flotilla_router", "flotilla_client", "flotilla_cli"]),
];

/// Maximum number of calls that can panic outside tests, per crate.
const PANICS_MAX: &[(&str, usize)] =
    &[("proto", 0), ("node", 0), ("router", 0), ("client", 0), ("deploy", 0), ("benches/src", 0)];

/// Maximum number of stilted constructions in the prose of a file.
const STILTED_MAX: usize = 1;
/// Minimum number of ordinary verbs, such as "returns", per 1,000 words of the Rust comments.
const ORDINARY_VERBS_MIN: usize = 7;

/// Fails with a list of all findings.
fn assert_no_findings(findings: Vec<String>, rule: &str) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

/// Returns whether the file belongs to this test, which contains the forbidden words.
fn is_this_test(file: &File) -> bool {
    file.path.starts_with("tests/tests/tidy")
}

/// Returns the lines of product code that contain one of `words`, as `file:line: word`.
fn lines_with(file: &File, words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in file.product_code() {
        for word in words.iter().filter(|word| source::has_word(line, word)) {
            found.push(format!("{}:{number}: {word}", file.path));
        }
    }
    found
}

#[test]
fn repository_root_has_expected_entries() {
    let entries = root_entries();
    let allowed: BTreeSet<&str> = REQUIRED.iter().chain(ALLOWED).copied().collect();
    let unexpected = entries
        .iter()
        .filter(|name| !allowed.contains(name.as_str()))
        .map(|name| format!("unexpected: {name}"));
    let missing =
        REQUIRED.iter().filter(|name| !entries.contains(**name)).map(|name| format!("missing: {name}"));
    assert_no_findings(unexpected.chain(missing).collect(), "the top level of the repository");
}

#[test]
fn files_do_not_exceed_line_limit() {
    let mut findings = Vec::new();
    for file in tree().rust() {
        let lines = file.text.lines().count();
        let long_limit = LONG_FILES.iter().find(|(path, _)| *path == file.path).map(|(_, lines)| *lines);
        let limit = long_limit.unwrap_or(LINES_LONG).min(LINES_MAX);
        if lines > limit {
            findings.push(format!("{}: {lines} lines, the limit is {limit}", file.path));
        }
        if long_limit.is_some() && lines <= LINES_LONG {
            findings.push(format!("{}: {lines} lines: remove it from the list", file.path));
        }
    }
    let pages = tree().texts().filter(|file| file.path.starts_with("docs/src/"));
    let long_pages = pages
        .map(|page| (&page.path, page.text.lines().count()))
        .filter(|(_, lines)| *lines > PAGE_LINES_MAX);
    findings.extend(
        long_pages.map(|(path, lines)| format!("{path}: {lines} lines, the limit is {PAGE_LINES_MAX}")),
    );
    assert_no_findings(findings, "long files");
}

#[test]
fn comments_have_the_width_of_the_code() {
    let mut findings = Vec::new();
    for file in tree().rust() {
        for (number, line) in (1..).zip(file.text.lines()) {
            if line.trim_start().starts_with("//") && line.chars().count() > COLUMNS_MAX {
                findings.push(format!("{}:{number}", file.path));
            }
        }
    }
    assert_no_findings(findings, "comments that are too wide");
}

#[test]
fn tests_do_not_skip_themselves() {
    let found = tree().rust().filter(|file| !is_this_test(file)).flat_map(|file| file.code_with("SKIPPED"));
    assert_no_findings(found.collect(), "a test that cannot run must fail: see tests/allowed-skips.txt");
}

#[test]
fn modules_start_with_doc_comment() {
    let has_no_doc = |file: &&File| !file.text.starts_with("//!") && !file.path.ends_with("/tests.rs");
    assert_no_findings(
        tree().rust().filter(has_no_doc).map(|f| f.path.clone()).collect(),
        "files that do not begin with //!",
    );
}

#[test]
fn module_names_are_specific() {
    let banned = ["mod", "util", "utils", "helper", "helpers", "manager", "misc", "common"];
    let is_banned = |file: &&File| {
        let stem = file.path.trim_end_matches(".rs");
        stem.split('/').any(|step| banned.contains(&step))
    };
    assert_no_findings(
        tree().rust().filter(is_banned).map(|f| f.path.clone()).collect(),
        "banned module names",
    );
}

#[test]
fn openraft_is_used_in_one_folder() {
    let other_files = tree().rust().filter(|f| !f.path.starts_with("node/raft/") && !is_this_test(f));
    // The log filter must contain the name of the crate.
    let found =
        other_files.flat_map(|f| f.code_with("openraft")).filter(|line| !line.contains("openraft=error"));
    assert_no_findings(found.collect(), "openraft outside node/raft");
}

#[test]
fn unsafe_code_is_confined() {
    let allowed = [
        "node/index/src/distance.rs",
        "node/index/src/distance/",
        "node/env/src/segment_file.rs",
        "proto/runtime/platform/",
        // wgpu declares cooperative matrices and shaders without checks of their positions as unsafe.
        "node/gpu/src/kernels.rs",
        // `GlobalAlloc` is an unsafe trait. The implementation only counts and forwards.
        "proto/meter/src/allocator.rs",
        // Declares one function of the allocator.
        "deploy/flotilla/src/memory_monitor.rs",
        // The simulator replaces functions of the C library.
        "tests/sim/src/system_calls.rs",
    ];
    let other_files =
        tree().rust().filter(|f| !allowed.iter().any(|path| f.path.starts_with(path)) && !is_this_test(f));
    assert_no_findings(other_files.flat_map(|f| f.code_with("unsafe")).collect(), "unsafe code elsewhere");
}

#[test]
fn platform_code_is_confined() {
    let system = [
        "target_os",
        "target_family",
        "target_vendor",
        "cfg(unix)",
        "cfg!(unix)",
        "not(unix)",
        "cfg(windows)",
        "cfg!(windows)",
        "not(windows)",
        "std::os",
        "signal::unix",
        "net::UnixStream",
        "net::UnixListener",
        "libc",
        "rustix",
        "windows_sys",
        "set_reuseaddr",
    ];
    let processor = ["target_arch", "target_feature", "std::arch"];
    for (words, folder) in [(&system[..], "proto/runtime/platform/"), (&processor, "node/index/src/distance")]
    {
        let others = tree().rust().filter(|f| !f.path.starts_with(folder) && !f.path.starts_with("tests/"));
        assert_no_findings(others.flat_map(|f| lines_with(f, words)).collect(), &format!("outside {folder}"));
    }
}

#[test]
fn node_uses_env_for_files_time_and_randomness() {
    let banned = [
        "std::fs",
        "tokio::fs",
        "Mmap",
        "SystemTime::now",
        "Instant::now",
        "getrandom",
        "rand::rng",
        "thread_rng",
        "new_v4",
    ];
    let node = tree().rust().filter(|f| f.path.starts_with("node/") && !f.path.starts_with("node/env/"));
    assert_no_findings(node.flat_map(|f| lines_with(f, &banned)).collect(), "outside node/env");
}

#[test]
fn layers_only_use_lower_layers() {
    let mut findings = Vec::new();
    for file in tree().rust() {
        let Some((folder, layers)) = LAYERS.iter().find(|(folder, _)| file.path.starts_with(folder)) else {
            continue;
        };
        let rank = |name: &str| layers.iter().position(|layer| *layer == name);
        let layer = file.path[folder.len()..].split(['/', '.']).next().unwrap_or_default();
        if WITHOUT_LAYER.contains(&layer) {
            continue;
        }
        let Some(own_rank) = rank(layer) else {
            findings.push(format!("{}: `{layer}` is not in LAYERS", file.path));
            continue;
        };
        for (number, line) in file.product_code() {
            let is_not_lower =
                |used: &&str| **used != *layer && rank(used).is_some_and(|used| used >= own_rank);
            findings.extend(
                source::crate_names(line)
                    .into_iter()
                    .filter(is_not_lower)
                    .map(|used| format!("{}:{number}: {used}", file.path)),
            );
        }
    }
    assert_no_findings(findings, "modules that use their own or a higher layer");
}

#[test]
fn modules_have_no_import_cycles() {
    assert_no_findings(
        ACYCLIC.iter().flat_map(|folder| import_cycles(folder)).collect(),
        "import cycles between modules",
    );
}

#[test]
fn files_have_no_import_cycles() {
    assert_no_findings(imports::cycles(tree().rust()), "import cycles between files");
}

/// Returns the imports between top-level modules of `folder` that are part of a cycle or connect two cycles.
fn import_cycles(folder: &str) -> Vec<String> {
    let mut imports = BTreeSet::new();
    for file in tree().rust() {
        let Some(relative) = file.path.strip_prefix(folder).and_then(|path| path.strip_prefix('/')) else {
            continue;
        };
        let module = relative.split(['/', '.']).next().unwrap_or_default();
        for (_, line) in file.product_code() {
            let used = source::crate_names(line).into_iter().filter(|used| *used != module);
            imports.extend(used.map(|used| (module, used)));
        }
    }
    imports::keep_cycles(&mut imports);
    imports.iter().map(|(from, to)| format!("{folder}: {from} -> {to}")).collect()
}

#[test]
fn crates_respect_dependency_rules() {
    let mut findings = Vec::new();
    for (folder, forbidden) in FORBIDDEN_DEPENDENCIES {
        let files = tree().rust().filter(|f| f.path.starts_with(&format!("{folder}/")));
        findings.extend(files.flat_map(|f| lines_with(f, forbidden)));
        let manifest = std::fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
        let dependencies = manifest.split("[dev-dependencies]").next().unwrap_or_default();
        let names: BTreeSet<&str> =
            dependencies.lines().filter_map(|line| line.split(['.', ' ', '=']).next()).collect();
        let used = forbidden.iter().filter(|name| names.contains(name.replace('_', "-").as_str()));
        findings.extend(used.map(|name| format!("{folder}/Cargo.toml: {name}")));
    }
    assert_no_findings(findings, "forbidden dependencies between crates");
}

#[test]
fn product_code_does_not_panic() {
    let calls = [".unwrap()", ".expect(", "panic!(", "unreachable!("];
    let mut findings = Vec::new();
    for (folder, limit) in PANICS_MAX {
        let mut found = Vec::new();
        for file in tree().rust().filter(|f| f.path.starts_with(&format!("{folder}/"))) {
            for (number, line) in file.product_code() {
                let count = calls.iter().map(|call| line.matches(call).count()).sum();
                found.extend(std::iter::repeat_n(format!("{}:{number}: {}", file.path, line.trim()), count));
            }
        }
        if found.len() > *limit {
            findings.push(format!(
                "{folder}: {} calls, the limit is {limit}\n    {}",
                found.len(),
                found.join("\n    ")
            ));
        } else if found.len() < *limit {
            findings.push(format!("{folder}: only {} calls: lower the limit of {limit}", found.len()));
        }
    }
    assert_no_findings(findings, "unwrap, expect, panic and unreachable outside tests");
}

/// `.ci/run` includes the ignored tests, except those with the prefix `manual_`.
#[test]
fn ignored_tests_are_slow_or_manual() {
    let mut findings = Vec::new();
    for File { path, text, .. } in tree().rust().filter(|file| !is_this_test(file)) {
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for pair in lines.windows(2) {
            let is_manual = pair[0].starts_with("#[ignore") && pair[0] != r#"#[ignore = "slow"]"#;
            let is_skipped = pair[1].contains("fn ") && pair[1].contains("manual_");
            if is_manual != is_skipped {
                findings.push(format!("{path}: {}", pair[1]));
            }
        }
    }
    assert_no_findings(
        findings,
        "the names of ignored tests that are not slow, and no others, contain `manual_`",
    );
}

/// Maximum number of external crates in the default build. Each crate increases the build time.
const EXTERNAL_CRATES_MAX: usize = 373;

/// Runs `cargo tree`. Each line of the result starts with the name and the version of a crate.
fn dependencies(selection: &[&str]) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let arguments = ["tree", "--locked", "--prefix", "none"];
    let output = std::process::Command::new(cargo)
        .args(arguments)
        .args(selection)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn builds_without_features_compile_no_model_runtime_and_no_mcp() {
    // The workspace with its tests includes the default build.
    let lines = dependencies(&["--workspace", "--edges", "normal,build,dev"]);
    let found =
        lines.lines().filter(|line| ["rten", "tokenizers", "rmcp"].iter().any(|name| line.starts_with(name)));
    assert_no_findings(found.map(str::to_owned).collect(), "crates that require a feature");
}

#[test]
fn program_and_tests_share_one_build() {
    let crates = |selection| -> BTreeSet<String> {
        let lines = dependencies(&["--format={p} {f}", selection]);
        lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    };
    let program = crates("--edges=no-dev");
    let different = program.difference(&crates("--workspace")).cloned().collect();
    assert_no_findings(different, "crates with more features in tests, see deploy/flotilla/Cargo.toml");
    let for_tests = program.into_iter().filter(|line| {
        let features = line.rsplit(' ').next().unwrap();
        line.starts_with("flotilla-test") || ["fuzz", "planted"].iter().any(|name| features.contains(name))
    });
    assert_no_findings(for_tests.collect(), "code for tests in the program");
}

#[test]
fn default_build_has_few_external_crates() {
    let lines = dependencies(&["--package", "flotilla", "--edges", "normal,build"]);
    let external = lines.lines().filter(|line| !line.is_empty() && !line.starts_with("flotilla"));
    let crates: BTreeSet<Vec<&str>> = external.map(|line| line.split(' ').take(2).collect()).collect();
    assert!(
        crates.len() <= EXTERNAL_CRATES_MAX,
        "{} crates, the limit is {EXTERNAL_CRATES_MAX}",
        crates.len()
    );
}

#[test]
fn no_markers_of_unfinished_work() {
    let words = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
        concat!("to", "do!"),
        concat!("unimpl", "emented!"),
    ];
    let mut findings = Vec::new();
    for file in tree().texts() {
        // The checksum of an npm package can contain any letters.
        for (number, line) in file.text.lines().enumerate().filter(|(_, line)| !line.contains("\"sha512-")) {
            let found = words.iter().filter(|word| line.contains(**word));
            findings.extend(found.map(|word| format!("{}:{}: {word}", file.path, number + 1)));
        }
    }
    assert_no_findings(findings, "words for unfinished work");
}

#[test]
fn no_machine_specific_paths() {
    let words = [
        concat!("/wo", "rk/"),
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
        concat!("/tmp/ba", "sh"),
        concat!("this ses", "sion"),
        concat!("another ses", "sion"),
        concat!("work", "tree"),
        concat!("sub", "agent"),
    ];
    let mut findings = Vec::new();
    for file in tree().texts() {
        for (number, line) in file.text.lines().enumerate() {
            let lower = line.to_lowercase();
            let found = words.iter().filter(|word| lower.contains(**word));
            findings.extend(found.map(|word| format!("{}:{}: {word}", file.path, number + 1)));
        }
    }
    assert_no_findings(findings, "machine paths and workplaces");
}

#[test]
fn relative_links_exist() {
    let mut findings = Vec::new();
    for file in tree().texts().filter(|f| f.path.ends_with(".md")) {
        let folder = root().join(&file.path).parent().unwrap().to_owned();
        for target in source::links(&file.text) {
            let path = target.split('#').next().unwrap_or_default();
            let is_elsewhere = target.contains("://") || target.starts_with("mailto:") || path.is_empty();
            if !is_elsewhere && !folder.join(path).exists() {
                findings.push(format!("{}: {target}", file.path));
            }
            if let (false, Some((_, anchor))) = (target.contains("://"), target.split_once('#')) {
                let page = if path.is_empty() { root().join(&file.path) } else { folder.join(path) };
                let text = std::fs::read_to_string(page).unwrap_or_default();
                if !source::anchors(&text).any(|heading| heading == anchor) {
                    findings.push(format!("{}: {target}: no such heading", file.path));
                }
            }
        }
    }
    assert_no_findings(findings, "dead links");
}

#[test]
fn prose_is_plain() {
    assert_eq!(
        language::stilted(
            "It returns what is there, and tells whom. There are no others. They are none of ours, and it is no longer used."
        ),
        4
    );
    let counts =
        language::stilted_files(tree()).into_iter().filter(|(path, _)| !path.starts_with("tests/tests/tidy"));
    let above = counts.filter(|(_, count)| *count > STILTED_MAX);
    let found =
        above.map(|(path, count)| format!("{path}: {count} constructions, the limit is {STILTED_MAX}"));
    assert_no_findings(found.collect(), "prose that is hard to read: see tests/tests/tidy/language.rs");
    let verbs = language::ordinary_verbs(tree());
    assert!(
        verbs >= ORDINARY_VERBS_MIN,
        "{verbs} ordinary verbs per 1,000 words, at least {ORDINARY_VERBS_MIN}"
    );
}

#[test]
fn metrics_reference_is_complete() {
    let is_name =
        |text: &String| text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    let mut in_code = BTreeSet::new();
    for file in tree().rust() {
        let literals = file.literals();
        // Some files add the prefix to all names. Their other literals are labels.
        let adds_prefix = literals.iter().any(|literal| literal == "flotilla_{name}");
        let names = literals.into_iter().filter(is_name);
        in_code.extend(names.filter_map(|name| match name.strip_prefix("flotilla_") {
            Some(name) => Some(name.to_owned()),
            None => adds_prefix.then_some(name),
        }));
    }
    let reference = tree().texts().find(|file| file.path == "docs/src/metrics.md").unwrap();
    let quoted: BTreeSet<&str> = reference.text.split('`').skip(1).step_by(2).collect();
    let documented: BTreeSet<&str> = quoted.iter().filter_map(|text| text.split('{').next()).collect();
    let has_row = |name: &String| {
        documented.contains(name.as_str()) || documented.contains(format!("flotilla_{name}").as_str())
    };
    let missing = in_code.iter().filter(|name| name.contains('_') && !has_row(name));
    let missing = missing.map(|name| format!("no row for flotilla_{name}"));
    let metrics = documented.iter().filter_map(|name| name.strip_prefix("flotilla_"));
    let removed =
        metrics.filter(|name| !in_code.contains(*name)).map(|name| format!("no metric flotilla_{name}"));
    assert_no_findings(missing.chain(removed).collect(), "docs/src/metrics.md");
}

#[test]
fn type_names_are_unique_in_their_crate() {
    assert_no_findings(language::shared_type_names(tree()), "types with the same name");
}
