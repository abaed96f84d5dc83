//! Finds the record files in a folder and its subfolders.
//!
//! Folders of Hugging Face, Spark and other programs also contain descriptions, caches and markers, which are
//! not records. A subfolder such as `year=2026` contains a field that its files lack (Hive partitioning).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use flotilla_model::record::{Payload, Value};
use itertools::Itertools as _;
use percent_encoding::percent_decode_str;

use super::compression::uncompressed_name;
use super::format::Format;
use crate::cells::canonical_integer;

/// Maximum number of entries of a folder and its subfolders.
const ENTRIES_MAX: usize = 100_000;
/// Maximum depth of subfolders. Symbolic links can form a cycle.
const DEPTH_MAX: usize = 16;
/// Descriptions of Hugging Face datasets that have the extension of a record file.
const DESCRIPTIONS: [&str; 4] =
    ["dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json"];
/// The value in the name of a subfolder for records without the field.
const NULL_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";
/// Maximum number of skipped files that a note names.
const SHOWN_MAX: usize = 3;

/// A record file, and the fields that the names of its folders add to each record.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecordFile {
    pub path: PathBuf,
    pub fields: Payload,
    /// If present, the path is only a name.
    pub content: Option<Bytes>,
}

/// Returns the record files of a folder, sorted by name. `format` selects the files of one format. Prints the
/// skipped files.
///
/// # Errors
/// Returns an error if the folder has no record files, or files of several formats and `format` is not set.
pub fn record_files(folder: &Path, format: Option<Format>) -> anyhow::Result<Vec<RecordFile>> {
    let mut paths = Vec::new();
    list(folder, 0, &mut 0, &mut paths)?;
    paths.sort_by_cached_key(|path| (natural_order(path), path.clone()));
    // Beside other files, texts and workbooks usually describe the data.
    let is_plain = |path: &PathBuf| Format::of(&uncompressed_name(path)).is_ok();
    let has_plain =
        paths.iter().any(is_plain) || has_extension(&paths, "arrow") || has_extension(&paths, "npy");
    let (selected, skipped): (Vec<PathBuf>, Vec<PathBuf>) = paths.into_iter().partition(|path| {
        is_plain(path) == has_plain
            && Format::of_input(path).is_ok_and(|found| format.is_none_or(|format| format == found))
    });
    let name = folder.display();
    ensure!(!selected.is_empty(), "{name} contains no record files{}", advice(&skipped));
    let first_format = Format::of_input(&selected[0]).ok();
    if let Some(other) = selected.iter().find(|path| Format::of_input(path).ok() != first_format) {
        bail!(
            "{name} contains files of several formats, such as {} and {}: select one with --format, or list the files",
            selected[0].display(),
            other.display()
        );
    }
    if !skipped.is_empty() {
        let shown = skipped.iter().take(SHOWN_MAX).map(|path| path.display()).join(", ");
        let more = if skipped.len() > SHOWN_MAX { ", .." } else { "" };
        eprintln!("{name}: skipped {shown}{more}");
    }
    Ok(with_folder_fields(folder, selected))
}

/// Adds the files below a folder to `paths`. `entries` counts all visited entries.
fn list(folder: &Path, depth: usize, entries: &mut usize, paths: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    let name = folder.display();
    ensure!(depth <= DEPTH_MAX, "{name}: the folders have more than {DEPTH_MAX} levels");
    for entry in std::fs::read_dir(folder).with_context(|| name.to_string())? {
        let entry = entry.with_context(|| name.to_string())?;
        *entries += 1;
        ensure!(*entries <= ENTRIES_MAX, "{name}: the folders have more than {ENTRIES_MAX} entries");
        let file_name = entry.file_name().to_string_lossy().into_owned();
        ensure!(
            file_name != "_delta_log",
            "{name} is a Delta Lake table, whose files also contain deleted rows: write the table to Parquet first"
        );
        let is_hidden =
            file_name.starts_with(['.', '_']) && !file_name.contains('=') || file_name.starts_with("~$");
        if is_hidden || DESCRIPTIONS.contains(&file_name.as_str()) {
            continue;
        }
        let path = entry.path();
        if path.is_dir() {
            list(&path, depth + 1, entries, paths)?;
        } else {
            paths.push(path);
        }
    }
    Ok(())
}

/// Returns the next step for a folder with only these files.
fn advice(paths: &[PathBuf]) -> &'static str {
    if has_extension(paths, "arrow") {
        ", only Arrow files: write the dataset with `to_parquet()` instead of `save_to_disk()`"
    } else if has_extension(paths, "npy") {
        ", only NumPy arrays: --vectors reads one of them"
    } else {
        " (.jsonl, .json, .csv, .tsv or .parquet, or those that --format selects)"
    }
}

fn has_extension(paths: &[PathBuf], extension: &str) -> bool {
    paths.iter().any(|path| path.extension().is_some_and(|found| found == extension))
}

/// Returns a sort key that puts `2.parquet` before `10.parquet`.
fn natural_order(path: &Path) -> Vec<(usize, Vec<u8>)> {
    let parts = path.as_os_str().as_encoded_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    parts.map(|part| (part.len(), part.to_vec())).collect()
}

/// Adds the fields in the names of subfolders. A field is an integer if all its values are integers.
fn with_folder_fields(folder: &Path, paths: Vec<PathBuf>) -> Vec<RecordFile> {
    let fields: Vec<Vec<(String, String)>> = paths.iter().map(|path| folder_fields(folder, path)).collect();
    let text_fields = fields.iter().flatten().filter(|(_, text)| canonical_integer(text).is_none());
    let texts: BTreeSet<&String> = text_fields.map(|(name, _)| name).collect();
    let files = paths.into_iter().zip(&fields).map(|(path, fields)| {
        let typed = fields.iter().map(|(name, text)| {
            let number = canonical_integer(text).filter(|_| !texts.contains(name));
            (name.clone(), number.map_or_else(|| Value::Text(text.clone()), Value::Int))
        });
        RecordFile { path, fields: typed.collect(), content: None }
    });
    files.collect()
}

fn folder_fields(folder: &Path, path: &Path) -> Vec<(String, String)> {
    let subfolders = path.strip_prefix(folder).ok().and_then(Path::parent).into_iter().flatten();
    subfolders
        .filter_map(|name| name.to_str()?.split_once('='))
        .filter(|(name, value)| !name.is_empty() && *value != NULL_PARTITION)
        .map(|(name, value)| (percent_decoded(name), percent_decoded(value)))
        .collect()
}

fn percent_decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
