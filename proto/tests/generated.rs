//! Checks that the committed code in `src/generated` and `router/qdrant/src/generated` matches the `.proto`
//! files, or updates it.
//!
//! protox compiles the files, so no `protoc` is required. Normal builds use the committed code and do not
//! need protox. The test only runs if the crate compiles: change a `.proto` file first, update the generated
//! code, and then change the code that uses it.

// Test helpers may panic.
#![allow(clippy::unwrap_used)]

#[path = "generated/services.rs"]
mod services;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use prost::Message as _;

const FILES: [&str; 11] = [
    "flotilla/v1/record.proto",
    "flotilla/v1/history.proto",
    "flotilla/v1/collections.proto",
    "flotilla/v1/aggregate.proto",
    "flotilla/v1/records.proto",
    "flotilla/v1/search.proto",
    "flotilla/v1/syncs.proto",
    "flotilla/v1/cluster.proto",
    "flotilla/v1/backups.proto",
    "flotilla/shard/v2/shard.proto",
    "flotilla/peer/v2/peer.proto",
];
/// Files with the messages of Qdrant's gRPC API. They import the others of their folder.
const QDRANT_FILES: [&str; 3] = ["qdrant/points.proto", "qdrant/health.proto", "qdrant/snapshots.proto"];
/// Fields and packages with `Bytes` instead of `Vec<u8>`, to share buffers.
const SHARED: [&str; 19] = [
    ".flotilla.peer.v2",
    ".flotilla.shard.v2.CallResult.read_response",
    ".flotilla.shard.v2.EncodedRead.request",
    ".flotilla.shard.v2.GetResponse.records",
    ".flotilla.shard.v2.ScanResponse.records",
    ".flotilla.shard.v2.ScanRequest.table_schema",
    ".flotilla.shard.v2.TablePage.data",
    ".flotilla.shard.v2.SearchResponse.records",
    ".flotilla.shard.v2.Records.records",
    ".flotilla.shard.v2.ReplacePart.records",
    ".flotilla.v1.FilePiece.data",
    ".flotilla.v1.PatchRequest.table",
    ".flotilla.v1.ReadCutResponse.data",
    ".flotilla.v1.ReplaceRequest.table",
    ".flotilla.v1.ScanPlan.schema",
    ".flotilla.v1.ScanResponse.table",
    ".flotilla.v1.TableOptions.schema",
    ".flotilla.v1.UpsertRequest.table",
    ".flotilla.v1.StagedChanges.page",
];
/// Messages that `src/passed.rs` defines by hand, with encoded records.
const PASSED: [&str; 7] = [
    "GetResponse",
    "PipelineResponse",
    "ReplaceRequest",
    "ScanResponse",
    "SearchBatchResponse",
    "SearchResponse",
    "UpsertRequest",
];
/// Files with the services that have these messages.
const PASSED_FILES: [&str; 2] = ["flotilla/v1/records.proto", "flotilla/v1/search.proto"];
const UPDATE: &str = "UPDATE_GENERATED=1 cargo test -p flotilla-proto --test generated";

fn generator(out: &Path) -> prost_build::Config {
    let mut config = prost_build::Config::new();
    config.btree_map(["."]).out_dir(out);
    config
}

/// Generates the content of `src/generated` in `out`.
fn generate(out: &Path) {
    let package = env!("CARGO_MANIFEST_DIR");
    let mut descriptors = protox::compile(FILES, [package]).unwrap();
    std::fs::write(out.join("flotilla.bin"), descriptors.encode_to_vec()).unwrap();
    let mut messages = generator(out);
    messages.bytes(SHARED).service_generator(Box::new(services::Services));
    // Each call contains a target, and few of them have this field.
    messages.boxed(".flotilla.shard.v2.Target.past");
    messages.extern_path(".flotilla.v1.Vector", "crate::vector_message::VectorMessage");
    for name in ["SharedFilter", "SharedQuery", "SharedText"] {
        messages.extern_path(format!(".flotilla.shard.v2.{name}"), format!("crate::shared_query::{name}"));
    }
    messages.compile_fds(descriptors.clone()).unwrap();
    // Generate the services for records and searches a second time, with the messages that contain encoded
    // records.
    let passing = out.join("passing");
    std::fs::create_dir(&passing).unwrap();
    descriptors.file.retain(|file| PASSED_FILES.contains(&file.name()));
    let mut service = generator(&passing);
    service.service_generator(Box::new(services::Services));
    for name in PASSED {
        service.extern_path(format!(".flotilla.v1.{name}"), format!("crate::passed::{name}"));
    }
    service.extern_path(".flotilla.v1", "crate::v1").compile_fds(descriptors).unwrap();
}

/// Generates the content of `router/qdrant/src/generated` in `out`: only messages and their descriptors,
/// because that crate serves all methods with the same code.
fn generate_qdrant(out: &Path) {
    let descriptors = protox::compile(QDRANT_FILES, [env!("CARGO_MANIFEST_DIR")]).unwrap();
    // Without the comments, so that the file only changes with the messages.
    let mut plain = descriptors.clone();
    plain.file.iter_mut().for_each(|file| file.source_code_info = None);
    std::fs::write(out.join("qdrant.bin"), plain.encode_to_vec()).unwrap();
    let mut messages = generator(out);
    messages.extern_path(".qdrant.Filter", "crate::EncodedFilter");
    messages.extern_path(".qdrant.MinShould", "crate::grpc::filter::EncodedMinShould");
    // The `Debug` of prost defines a type for each field, and is always compiled. The standard one is only
    // compiled where it is used.
    messages.skip_debug(["."]).type_attribute(".", "#[derive(Debug)]");
    // These results have the same members in JSON.
    for name in ["SearchMatrixPair", "SearchMatrixPairs", "SearchMatrixOffsets"] {
        messages.type_attribute(format!(".qdrant.{name}"), "#[derive(serde::Deserialize)]");
    }
    messages.compile_fds(descriptors).unwrap();
}

/// Returns the files below `folder` by relative path.
fn read(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in std::fs::read_dir(next).into_iter().flatten() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                let name = path.strip_prefix(folder).unwrap().to_owned();
                files.insert(name, std::fs::read(path).unwrap());
            }
        }
    }
    files
}

fn replace(folder: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) {
    if folder.exists() {
        std::fs::remove_dir_all(folder).unwrap();
    }
    for (name, bytes) in files {
        let path = folder.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

/// Compares the files of a committed folder with newly generated ones, or replaces them.
fn check(generate: fn(&Path), committed: &Path) {
    let out = tempfile::tempdir().unwrap();
    generate(out.path());
    let expected = read(out.path());
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        replace(committed, &expected);
        return;
    }
    let found = read(committed);
    let names = expected.keys().chain(found.keys());
    let mut different: Vec<&PathBuf> = names.filter(|name| expected.get(*name) != found.get(*name)).collect();
    different.sort();
    different.dedup();
    assert!(
        different.is_empty(),
        "{} differs from the .proto files in {different:?}; update it with:\n  {UPDATE}",
        committed.display()
    );
}

#[test]
fn generated_code_matches_the_proto_files() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    check(generate, &package.join("src/generated"));
    check(generate_qdrant, &package.join("../router/qdrant/src/generated"));
}
