//! The records of an import: standard input, or any number of files and folders.
//!
//! The rows of all files form one sequence, in the order of the arguments. Progress files and `--row-numbers`
//! refer to this sequence. Generated keys depend only on their own file, so they stay the same when a folder
//! gets another file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use flotilla_model::schema::FieldType;
use xxhash_rust::xxh3::xxh3_64;

use super::csv::ColumnTypes;
use super::fingerprint::Fingerprint;
use super::folder::{self, RecordFile};
use super::format::Format;
use super::read_options::ReadOptions;
use super::records::Records;
use super::row_keys::{HashedFile, RowKeys};
use super::source::{ImportSource, STANDARD_INPUT};
use crate::json;

/// The sources of an import. There is at least one.
#[derive(Debug)]
pub struct ImportInput {
    sources: Vec<ImportSource>,
    /// The name for messages.
    pub name: String,
}

impl ImportInput {
    /// Finds the files of these paths. `-` is standard input.
    pub fn new(paths: &[PathBuf], options: ReadOptions) -> anyhow::Result<ImportInput> {
        ensure!(
            paths.len() == 1 || paths.iter().all(|path| path != Path::new(STANDARD_INPUT)),
            "--records: standard input cannot be combined with files"
        );
        let mut found = Vec::new();
        for path in paths {
            if path.is_dir() {
                found.extend(folder::record_files(path, options.form.format)?);
            } else {
                found.push(RecordFile { path: path.clone(), ..RecordFile::default() });
            }
        }
        let mut seen = BTreeSet::new();
        if let Some(file) = found.iter().find(|file| !seen.insert(&file.path)) {
            bail!("--records contains {} twice", file.path.display());
        }
        let options = Arc::new(options);
        let sources = found.into_iter().map(|file| ImportSource::new(file, Arc::clone(&options)));
        let sources = sources.collect::<anyhow::Result<Vec<_>>>()?;
        let name = match sources.as_slice() {
            [] => bail!("--records contains no file"),
            [only] => only.name(),
            [first, .., last] => {
                eprintln!("reading {} files, from {} to {}", sources.len(), first.name(), last.name());
                format!("{} files", sources.len())
            }
        };
        Ok(ImportInput { sources, name })
    }

    /// Reads a file from memory. Its name selects the format, and never refers to the disk.
    pub fn in_memory(name: &Path, content: Bytes, options: ReadOptions) -> anyhow::Result<ImportInput> {
        let file = RecordFile { path: name.to_owned(), content: Some(content), ..RecordFile::default() };
        let source = ImportSource::new(file, Arc::new(options))?;
        Ok(ImportInput { name: source.name(), sources: vec![source] })
    }

    /// Returns the guessed encodings other than UTF-8, by file. Requires [`ImportInput::prescan`].
    pub fn guessed_encodings(&self) -> BTreeMap<String, &'static str> {
        self.sources
            .iter()
            .filter_map(|source| Some((source.name(), source.guessed_encoding?.name())))
            .collect()
    }

    /// Returns the paths of the files. Standard input has none.
    fn paths(&self) -> impl Iterator<Item = &Path> {
        self.sources.iter().filter_map(|source| source.path.as_deref())
    }

    /// Returns whether the input can be read several times.
    pub fn is_file(&self) -> bool {
        self.paths().next().is_some()
    }

    /// Returns whether a source is CSV.
    pub fn is_csv(&self) -> bool {
        self.sources.iter().any(|source| source.format == Format::Csv)
    }

    /// Returns the format options as text. With other options, the same files could have other rows.
    pub fn format_key(&self) -> String {
        self.sources.first().map(ImportSource::format_key).unwrap_or_default()
    }

    /// Identifies the files and their order.
    pub fn fingerprint(&self) -> anyhow::Result<Fingerprint> {
        let files = self.paths().map(Fingerprint::of).collect::<anyhow::Result<Vec<_>>>()?;
        let combined = files.into_iter().reduce(Fingerprint::followed_by);
        combined.context("standard input cannot be read again: --resume needs a file")
    }

    /// Reads all files once to count their rows and to infer CSV column types. `declared` types override
    /// inferred ones. Returns `None` for standard input.
    pub fn prescan(&mut self, declared: &BTreeMap<String, FieldType>) -> anyhow::Result<Option<u64>> {
        self.sources.iter_mut().try_for_each(|source| source.prescan(declared))?;
        // The first file selects the form of the records, so it must have some.
        if self.sources.iter().any(|source| source.rows != Some(0)) {
            self.sources.retain(|source| source.rows != Some(0));
        }
        let whole = self.sources.iter().find(|source| source.has_whole_records);
        if let Some((whole, other)) = whole.zip(self.sources.iter().find(|source| !source.has_whole_records))
        {
            bail!(
                "{} contains whole records with their keys and vectors, but {} does not: import them separately",
                whole.name(),
                other.name()
            );
        }
        let mut types: Vec<&mut ColumnTypes> =
            self.sources.iter_mut().map(|source| &mut source.column_types).collect();
        for column in ColumnTypes::unify(&mut types) {
            eprintln!("column `{column}` is text in all files, because no other type fits all of them");
        }
        Ok(self.sources.iter().map(|source| source.rows).sum())
    }

    /// Returns the keys of rows without a key field. Requires [`ImportInput::prescan`].
    pub fn row_keys(&self) -> anyhow::Result<RowKeys> {
        if !self.is_file() {
            return Ok(RowKeys::of_stream());
        }
        let mut files = Vec::new();
        let mut hashes = BTreeSet::new();
        let mut first_row = 0;
        for source in &self.sources {
            // Files with the same content contain different records if their folders add different fields.
            let fields = &source.folder_fields;
            let seed =
                if fields.is_empty() { 0 } else { xxh3_64(json::payload_to(fields).to_string().as_bytes()) };
            let file = HashedFile::read(source.content()?, seed, first_row).with_context(|| source.name())?;
            files.push(file.distinct_from(&mut hashes));
            first_row += source.rows.unwrap_or(0);
        }
        Ok(RowKeys::Files(files))
    }

    /// Opens the records from the start.
    pub fn open(&self) -> anyhow::Result<Records> {
        Records::of_sources(self.sources.iter().cloned().collect())
    }
}

/// Opens the records of one file with the default options. Its extension determines the format.
pub fn open_records(path: &Path) -> anyhow::Result<Records> {
    let mut input = ImportInput::new(&[path.to_owned()], ReadOptions::default())?;
    input.prescan(&BTreeMap::new())?;
    input.open()
}
