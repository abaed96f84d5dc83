//! Progress file of an import, used to resume it after an interruption.
//!
//! The server acknowledges batches in any order. The progress is the **prefix**: all rows before it were
//! written or rejected. Each time the prefix grows, one worker replaces the file atomically (write, sync,
//! rename) and includes the progress of the others. After an interruption, at most the batches acknowledged
//! since then are written again, with the same keys and contents.
//!
//! The file also describes the import, with the length of each input and a checksum of its first 64 KiB. If
//! they do not match, the import is rejected, since its row numbers would refer to other rows.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

use anyhow::{Context as _, bail, ensure};
use flotilla_formats::read::fingerprint::Fingerprint;
use serde::{Deserialize, Serialize};

use crate::files;

/// Version of the file format.
const FORMAT: u32 = 1;
/// Maximum size of a progress file in bytes.
const STATE_BYTES_MAX: u64 = 64 << 10;

/// Identifies an import: its inputs, options and target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportIdentity {
    /// The target collection.
    pub collection: String,
    /// The records files.
    pub records: Option<Fingerprint>,
    /// The vectors file.
    pub vectors: Option<Fingerprint>,
    /// Input format and options.
    pub reading: String,
    /// The key field.
    pub key: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ProgressState {
    format: u32,
    import: ImportIdentity,
    rows: u64,
    rejected: u64,
}

/// Progress of an import and the file that stores it.
#[derive(Debug)]
pub struct ImportProgress {
    path: PathBuf,
    import: ImportIdentity,
    /// Whether the file already existed.
    pub has_existed: bool,
    prefix: Mutex<Prefix>,
    /// Number of rows that earlier runs have imported.
    pub rows: u64,
    /// Number of rows that earlier runs have rejected.
    pub rejected: u64,
    /// The prefix stored in the file.
    saved: Mutex<u64>,
}

/// Acknowledged rows: all before `end`, and separate ranges after it.
#[derive(Debug, Default)]
struct Prefix {
    end: u64,
    ranges_after_end: BTreeMap<u64, u64>,
}

impl Prefix {
    /// Adds acknowledged rows. Returns whether the prefix grew.
    fn add(&mut self, rows: Range<u64>) -> bool {
        self.ranges_after_end.insert(rows.start, rows.end);
        let before = self.end;
        while let Some(end) = self.ranges_after_end.remove(&self.end) {
            self.end = end;
        }
        self.end > before
    }
}

impl ImportProgress {
    /// Reads the progress file if it exists.
    ///
    /// # Errors
    /// Returns an error if the file is not a progress file or belongs to another import.
    pub fn open(path: &Path, import: ImportIdentity) -> anyhow::Result<ImportProgress> {
        let has_existed = files::exists(path)?;
        let (rows, rejected) = if has_existed { read(path, &import)? } else { (0, 0) };
        let prefix = Mutex::new(Prefix { end: rows, ..Prefix::default() });
        let saved = Mutex::new(rows);
        Ok(ImportProgress { path: path.to_owned(), import, rows, rejected, has_existed, prefix, saved })
    }

    /// Creates the file if it does not exist. Must be called when the collection is ready: with an existing
    /// file, a repeated `--create` continues with the existing collection.
    pub fn create_file(&self) -> anyhow::Result<()> {
        if self.has_existed { Ok(()) } else { self.write(0, 0) }
    }

    /// Marks rows as written or rejected. Returns whether the file needs an update.
    pub fn acknowledge(&self, rows: Range<u64>) -> bool {
        lock(&self.prefix).add(rows)
    }

    /// Updates the file, unless another worker is already doing so; that worker then includes this progress.
    /// `rejected` first syncs the rejects file.
    pub fn save(&self, mut rejected: impl FnMut() -> anyhow::Result<u64>) -> anyhow::Result<()> {
        let mut saved = match self.saved.try_lock() {
            Ok(saved) => saved,
            Err(TryLockError::Poisoned(saved)) => saved.into_inner(),
            Err(TryLockError::WouldBlock) => return Ok(()),
        };
        self.write_prefix(&mut saved, &mut rejected)
    }

    /// Like [`ImportProgress::save`], but waits for other workers.
    pub fn finish(&self, mut rejected: impl FnMut() -> anyhow::Result<u64>) -> anyhow::Result<()> {
        self.write_prefix(&mut lock(&self.saved), &mut rejected)
    }

    fn write_prefix(
        &self,
        saved: &mut u64,
        rejected: &mut impl FnMut() -> anyhow::Result<u64>,
    ) -> anyhow::Result<()> {
        loop {
            let rows = lock(&self.prefix).end;
            if rows == *saved {
                return Ok(());
            }
            self.write(rows, rejected()?)?;
            *saved = rows;
        }
    }

    fn write(&self, rows: u64, rejected: u64) -> anyhow::Result<()> {
        let state = ProgressState { format: FORMAT, import: self.import.clone(), rows, rejected };
        files::write_atomic(&self.path, &serde_json::to_vec(&state)?).context("writing the --resume file")
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the imported and rejected rows of a progress file. Fails if it belongs to another import.
fn read(path: &Path, import: &ImportIdentity) -> anyhow::Result<(u64, u64)> {
    let name = path.display();
    let file = files::open(path)?;
    let mut bytes = Vec::new();
    ensure!(file.size()? <= STATE_BYTES_MAX, "{name} is too large for an import progress file");
    file.take(STATE_BYTES_MAX).read_to_end(&mut bytes).with_context(|| name.to_string())?;
    let state: ProgressState =
        serde_json::from_slice(&bytes).with_context(|| format!("{name} is not an import progress file"))?;
    ensure!(state.format == FORMAT, "{name} has format {}, this version supports {FORMAT}", state.format);
    let stored = &state.import;
    let differs = [
        ("the collection", stored.collection != import.collection),
        ("the records file", stored.records != import.records),
        ("the vectors file", stored.vectors != import.vectors),
        ("the input format", stored.reading != import.reading),
        ("the key field", stored.key != import.key),
    ];
    if let Some((difference, _)) = differs.iter().find(|(_, differs)| *differs) {
        bail!("{name} belongs to another import: {difference} differs; delete it to start over");
    }
    Ok((state.rows, state.rejected))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn import(path: &Path) -> ImportIdentity {
        let records = Some(Fingerprint::of(path).unwrap());
        let collection = "docs".to_owned();
        let reading = "jsonl".to_owned();
        let key = Some("id".to_owned());
        ImportIdentity { collection, records, vectors: None, reading, key }
    }

    #[test]
    fn progress_is_contiguous_prefix() {
        let mut prefix = Prefix::default();
        assert!(!prefix.add(20..30) && !prefix.add(10..20));
        assert!(prefix.add(0..10));
        assert_eq!((prefix.end, prefix.ranges_after_end.len()), (30, 0));
        assert!(prefix.add(30..31));
    }

    #[test]
    fn import_resumes_from_progress_file() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("d.jsonl");
        let path = dir.path().join("resume");
        std::fs::write(&data, "{}\n").unwrap();
        let resume = ImportProgress::open(&path, import(&data)).unwrap();
        assert_eq!((resume.rows, resume.has_existed, path.exists()), (0, false, false));
        assert!(!resume.acknowledge(5..9));
        assert!(resume.acknowledge(0..5));
        resume.save(|| Ok(2)).unwrap();
        resume.finish(|| panic!("nothing new")).unwrap();
        let reopened = ImportProgress::open(&path, import(&data)).unwrap();
        assert_eq!((reopened.rows, reopened.rejected, reopened.has_existed), (9, 2, true));
        assert!(reopened.acknowledge(9..12));
        reopened.finish(|| Ok(2)).unwrap();
        assert_eq!(ImportProgress::open(&path, import(&data)).unwrap().rows, 12);
    }

    #[test]
    fn progress_file_of_another_import_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("d.jsonl");
        let path = dir.path().join("resume");
        std::fs::write(&data, "{}\n").unwrap();
        let first = import(&data);
        ImportProgress::open(&path, first.clone()).unwrap().create_file().unwrap();
        let error_of = |import| ImportProgress::open(&path, import).unwrap_err().to_string();
        assert!(error_of(ImportIdentity { key: None, ..first.clone() }).contains("the key field differs"));
        assert!(
            error_of(ImportIdentity { collection: "x".into(), ..first }).contains("the collection differs")
        );
        std::fs::write(&data, "[]\n").unwrap();
        assert!(error_of(import(&data)).contains("the records file differs"));
        std::fs::write(&path, "{\"format\": 1}").unwrap();
        assert!(error_of(import(&data)).ends_with("is not an import progress file"));
    }
}
