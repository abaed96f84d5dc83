//! The documents in a folder.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use flotilla_documents::{Format, PartState};
use flotilla_platform::names::with_slashes;
use ignore::{DirEntry, WalkBuilder};

const FILE_BYTES_MAX: u64 = 256 << 20;
/// FAT has the coarsest timestamps.
const TIMESTAMP_STEP_US: u64 = 2_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ListedFile {
    pub format: Format,
    pub size: u64,
    /// `None` if the last change is so recent that the next one can get the same timestamp.
    pub modified_us: Option<u64>,
}

impl ListedFile {
    /// Whether the size and the time show that the file is unchanged.
    pub fn has_timestamp_of(&self, state: &PartState) -> bool {
        self.modified_us.is_some() && (self.size, self.modified_us) == (state.size, state.modified_us)
    }
}

/// All paths except `root` are relative to the folder.
#[derive(Clone, Default)]
pub struct FolderListing {
    /// The canonical path, which identifies the folder in the records.
    pub root: String,
    pub files: BTreeMap<String, ListedFile>,
    /// The files and folders that could not be listed, with the reasons.
    pub errors: BTreeMap<String, String>,
    /// The files of other types.
    pub unsupported: Vec<String>,
    /// The part of the folder that the run concerns.
    pub source: PathBuf,
}

impl FolderListing {
    pub fn read(folder: &Path) -> anyhow::Result<FolderListing> {
        FolderListing::walk(folder).with_context(|| format!("cannot read the folder {}", folder.display()))
    }

    fn walk(folder: &Path) -> anyhow::Result<FolderListing> {
        let source = folder.canonicalize()?;
        let root = source.parent().filter(|_| source.is_file()).unwrap_or(&source).to_owned();
        let name = root.to_str().context("its path is not UTF-8")?.to_owned();
        let mut listing = FolderListing { root: name, source: source.clone(), ..FolderListing::default() };
        // An unreadable folder must not look empty.
        fs::read_dir(&root)?;
        // Outside a repository, only the rules within the folder apply.
        let is_in_git = root.ancestors().any(|parent| parent.join(".git").exists());
        for entry in
            WalkBuilder::new(&source).require_git(is_in_git).parents(is_in_git).git_global(false).build()
        {
            match entry {
                Ok(entry) => {
                    listing.add(&entry).unwrap_or_else(|error| listing.add_error(entry.path(), error))
                }
                Err(ignore::Error::WithPath { path, err }) => listing.add_error(&path, err),
                Err(error) => listing.add_error(&root, error),
            }
        }
        Ok(listing)
    }

    fn add(&mut self, entry: &DirEntry) -> anyhow::Result<()> {
        if !entry.file_type().is_some_and(|kind| kind.is_file()) {
            return Ok(());
        }
        let path = entry.path().strip_prefix(&self.root)?;
        let Some(format) = Format::of(&entry.file_name().to_string_lossy()) else {
            self.unsupported.push(with_slashes(&path.to_string_lossy()));
            return Ok(());
        };
        let path = path.to_str().context("the name is not UTF-8")?;
        // A change of the permissions keeps the size and the time.
        let metadata = File::open(entry.path())?.metadata()?;
        let modified_us = Some(micros(metadata.modified()?))
            .filter(|modified_us| micros(SystemTime::now()).abs_diff(*modified_us) > TIMESTAMP_STEP_US);
        self.files.insert(with_slashes(path), ListedFile { format, size: metadata.len(), modified_us });
        Ok(())
    }

    fn add_error(&mut self, path: &Path, reason: impl ToString) {
        let path = path.strip_prefix(&self.root).unwrap_or(path);
        self.errors.insert(with_slashes(&path.to_string_lossy()), reason.to_string());
    }

    /// Makes the paths relative to a folder that contains the present one.
    pub fn widen(&mut self, root: &str) {
        let steps = Path::new(&self.root).strip_prefix(root).unwrap_or(Path::new(""));
        let longer = |path: String| with_slashes(&steps.join(path).to_string_lossy());
        self.files = take(&mut self.files).into_iter().map(|(path, file)| (longer(path), file)).collect();
        self.errors = take(&mut self.errors).into_iter().map(|(path, error)| (longer(path), error)).collect();
        self.unsupported = take(&mut self.unsupported).into_iter().map(longer).collect();
        root.clone_into(&mut self.root);
    }

    /// Returns whether a file of the run is deleted or ignored, or cannot be listed.
    pub fn lacks(&self, path: &str) -> bool {
        Path::new(&self.root).join(path).starts_with(&self.source) && !self.files.contains_key(path)
    }

    pub fn content(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        let file = File::open(PathBuf::from_iter([&self.root, path]))?;
        let size = file.metadata()?.len();
        ensure!(size <= FILE_BYTES_MAX, "the file has {size} bytes, the limit is {FILE_BYTES_MAX}");
        let mut content = Vec::with_capacity(size as usize);
        file.take(size).read_to_end(&mut content)?;
        Ok(content)
    }
}

fn micros(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}
