//! Values that are read from files and reloaded when the files change.
//!
//! One task ([`start_reloading`]) checks all files every second. It compares modification time, size and
//! inode, so that it also detects a replaced file or link. A new value replaces the old one atomically. If
//! the new files are invalid, the task logs an error once, increments a counter, keeps the old value, and
//! retries. This also covers the moment when a certificate is already replaced but its key is not. A
//! [`ReloadTrigger`] reloads all files at once, also those that seem unchanged.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::Notify;
use zeroize::Zeroizing;

use crate::{FileError, SecurityMetrics};

/// Interval between two checks.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a file, in bytes.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

/// Parses the content of the files, in their order. Errors must not contain content of the files.
type Parser<T> = Box<dyn Fn(&[Zeroizing<Vec<u8>>]) -> Result<T, String> + Send + Sync>;

/// A value that is reloaded when its files change.
pub struct Reloaded<T> {
    what: &'static str,
    files: Vec<PathBuf>,
    parse: Parser<T>,
    current: ArcSwap<T>,
    state: Mutex<ReloadState>,
}

#[derive(Default)]
struct ReloadState {
    stamps: Vec<Option<FileStamp>>,
    last_error: Option<FileError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    changed: Option<SystemTime>,
    bytes: u64,
    inode: u64,
}

impl<T> std::fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloaded")
            .field("what", &self.what)
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

impl<T: Send + Sync + 'static> Reloaded<T> {
    /// Reads the files. `what` is the label value in the metric of failed reloads.
    ///
    /// # Errors
    /// A file cannot be read, or the content is invalid.
    pub fn open(
        what: &'static str,
        files: Vec<PathBuf>,
        parse: impl Fn(&[Zeroizing<Vec<u8>>]) -> Result<T, String> + Send + Sync + 'static,
    ) -> Result<Arc<Reloaded<T>>, FileError> {
        let stamps = file_stamps(&files);
        let parse: Parser<T> = Box::new(parse);
        let first = parse_files(&files, &parse)?;
        let state = Mutex::new(ReloadState { stamps, last_error: None });
        Ok(Arc::new(Reloaded { what, files, parse, current: ArcSwap::from_pointee(first), state }))
    }

    /// Returns the value of the last valid files.
    pub fn get(&self) -> Arc<T> {
        self.current.load_full()
    }
}

fn parse_files<T>(files: &[PathBuf], parse: &Parser<T>) -> Result<T, FileError> {
    let mut all = Vec::with_capacity(files.len());
    let mut errors = Vec::new();
    for file in files {
        match read_bounded(file) {
            Ok(bytes) => all.push(Zeroizing::new(bytes)),
            Err(error) => errors.push(error),
        }
    }
    if let Some(error) = errors
        .into_iter()
        .reduce(|first, next| FileError { reason: format!("{}; {next}", first.reason), file: first.file })
    {
        return Err(error);
    }
    let names = files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(", ");
    parse(&all).map_err(|reason| FileError { file: names, reason })
}

fn file_stamps(files: &[PathBuf]) -> Vec<Option<FileStamp>> {
    let stamps = files.iter().map(|file| {
        let metadata = std::fs::metadata(file).ok()?;
        let (_, inode) = flotilla_platform::file::info_at(file).ok()?.id;
        Some(FileStamp { changed: metadata.modified().ok(), bytes: metadata.len(), inode })
    });
    stamps.collect()
}

/// Reads a file of at most [`FILE_BYTES_MAX`] bytes.
///
/// # Errors
/// The file cannot be read or is too long.
pub fn read_bounded(path: &Path) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| FileError::new(path, error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(FileError::new(path, format!("is longer than {FILE_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// A value that can be reloaded.
pub trait Reload: Send + Sync {
    /// Reloads the value if its files have changed.
    fn refresh(&self, metrics: &SecurityMetrics);

    /// Makes the value open its files again, even if they seem unchanged.
    fn invalidate(&self);
}

impl<T: Send + Sync + 'static> Reload for Reloaded<T> {
    fn invalidate(&self) {
        *self.state.lock() = ReloadState::default();
    }

    fn refresh(&self, metrics: &SecurityMetrics) {
        let mut state = self.state.lock();
        // Read the stamps before the files, so that the next check detects a change in between.
        let stamps = file_stamps(&self.files);
        if state.last_error.is_none() && state.stamps == stamps {
            return;
        }
        match parse_files(&self.files, &self.parse) {
            Ok(value) => {
                self.current.store(Arc::new(value));
                tracing::info!(what = self.what, "reloaded after a change of the files");
                *state = ReloadState { stamps, last_error: None };
            }
            Err(error) => {
                if state.last_error.as_ref() != Some(&error) {
                    tracing::error!(what = self.what, %error, "reloading failed, the previous content remains in use");
                    metrics.reload_failed(self.what);
                }
                state.last_error = Some(error);
            }
        }
    }
}

/// Requests a reload of all files.
#[derive(Clone, Debug, Default)]
pub struct ReloadTrigger(Arc<Notify>);

impl ReloadTrigger {
    /// Starts the reload, and returns at once.
    pub fn reload(&self) {
        self.0.notify_one();
    }
}

/// The reload task. Dropping it stops the task.
#[derive(Debug)]
pub struct ReloadTask {
    task: tokio::task::JoinHandle<()>,
    trigger: ReloadTrigger,
}

impl ReloadTask {
    /// Returns a trigger for this task. It has no effect after the task has stopped.
    pub fn trigger(&self) -> ReloadTrigger {
        self.trigger.clone()
    }
}

impl Drop for ReloadTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts the reload task. Requires a tokio runtime.
pub fn start_reloading(values: Vec<Arc<dyn Reload>>, metrics: SecurityMetrics) -> ReloadTask {
    let trigger = ReloadTrigger::default();
    let requests = trigger.0.clone();
    let task = tokio::spawn(async move {
        let values = Arc::new(values);
        while !values.is_empty() {
            let is_requested = tokio::time::timeout(RELOAD_INTERVAL, requests.notified()).await.is_ok();
            let values = values.clone();
            let metrics = metrics.clone();
            let refreshed = tokio::task::spawn_blocking(move || {
                if is_requested {
                    values.iter().for_each(|value| value.invalidate());
                }
                for value in values.iter() {
                    value.refresh(&metrics);
                }
            });
            if refreshed.await.is_err() {
                return;
            }
        }
    });
    ReloadTask { task, trigger }
}
