//! The audit log: one JSON line for each administrative call, and for each call that was rejected for missing
//! credentials or rights.
//!
//! `{"time":"2026-11-20T10:00:00Z","caller":"key 1f…
//! (ci)","method":"flotilla.v1.Collections/Delete","collection":"docs", "outcome":"Ok"}`. Calls do not wait
//! for the log: a bounded queue passes the lines to a writer thread, and a counter contains the number of
//! lines that did not fit. A file that has reached its maximum size is renamed to `FILE.1` and replaces the
//! previous one. Names are truncated. Lines contain no other data of the request.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use flotilla_proto::access::AuditRecord;
use parking_lot::Mutex;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::reload::Reload;
use crate::{FileError, SecurityMetrics};

/// Maximum number of lines in the queue.
const QUEUE_MAX: usize = 4_096;
/// Maximum length of a name, in characters.
const NAME_MAX: usize = 256;

#[derive(Serialize)]
struct AuditLine<'a> {
    time: String,
    caller: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<&'a str>,
    method: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    collection: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    outcome: String,
}

/// The audit log. Dropping it writes all queued lines.
#[derive(Debug)]
pub struct AuditLog {
    queue: Mutex<Option<SyncSender<String>>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Whether the writer must open the path again before its next line.
    must_reopen: Arc<AtomicBool>,
}

impl AuditLog {
    /// Opens the file for appending, and creates it if necessary.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn open(path: &Path, bytes_max: u64, metrics: &SecurityMetrics) -> Result<AuditLog, FileError> {
        let file = LogFile::open(path, bytes_max).map_err(|error| FileError::new(path, error))?;
        let (queue, lines) = sync_channel(QUEUE_MAX);
        let metrics = metrics.clone();
        let writer = std::thread::Builder::new().name("audit".to_owned());
        let must_reopen = Arc::<AtomicBool>::default();
        let writer_must_reopen = must_reopen.clone();
        let writer = writer
            .spawn(move || write(file, &lines, &writer_must_reopen, &metrics))
            .map_err(|error| FileError::new(path, error))?;
        Ok(AuditLog { queue: Mutex::new(Some(queue)), writer: Mutex::new(Some(writer)), must_reopen })
    }

    fn enqueue(&self, line: String, metrics: &SecurityMetrics) {
        let is_queued = self.queue.lock().as_ref().is_some_and(|queue| queue.try_send(line).is_ok());
        if !is_queued {
            metrics.audit_lost.inc();
        }
    }
}

/// Tools such as logrotate rename the file, and then request a reload.
impl Reload for AuditLog {
    fn refresh(&self, _: &SecurityMetrics) {}

    fn invalidate(&self) {
        self.must_reopen.store(true, Ordering::SeqCst);
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        self.queue.lock().take();
        if let Some(writer) = self.writer.lock().take() {
            // A failed writer has already counted the lost lines.
            let _ = writer.join();
        }
    }
}

fn write(mut log: LogFile, lines: &Receiver<String>, must_reopen: &AtomicBool, metrics: &SecurityMetrics) {
    for first in lines {
        for line in std::iter::once(first).chain(lines.try_iter()) {
            if must_reopen.swap(false, Ordering::SeqCst)
                && let Err(error) = log.reopen()
            {
                tracing::error!(%error, "cannot open the audit log again, the previous file remains in use");
            }
            if let Err(error) = log.add(&line) {
                tracing::error!(%error, "writing a line of the audit log failed");
                metrics.audit_lost.inc();
            }
        }
        if let Err(error) = log.file.flush() {
            tracing::error!(%error, "writing the audit log failed");
            metrics.audit_lost.inc();
        }
    }
}

struct LogFile {
    path: PathBuf,
    file: BufWriter<File>,
    bytes: u64,
    bytes_max: u64,
}

impl LogFile {
    fn open(path: &Path, bytes_max: u64) -> std::io::Result<LogFile> {
        let file = flotilla_platform::private::open(File::options().append(true), path)?;
        let bytes = file.metadata()?.len();
        Ok(LogFile { path: path.to_owned(), file: BufWriter::new(file), bytes, bytes_max })
    }

    fn reopen(&mut self) -> std::io::Result<()> {
        self.file.flush()?;
        *self = LogFile::open(&self.path, self.bytes_max)?;
        Ok(())
    }

    fn add(&mut self, line: &str) -> std::io::Result<()> {
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            self.file.flush()?;
            let mut rotated_path = self.path.clone().into_os_string();
            rotated_path.push(".1");
            std::fs::rename(&self.path, rotated_path)?;
            *self = LogFile::open(&self.path, self.bytes_max)?;
        }
        self.file.write_all(line.as_bytes())?;
        self.bytes += line.len() as u64;
        Ok(())
    }
}

/// Records calls in the metrics, and in the audit log if there is one.
#[derive(Clone, Debug)]
pub struct AuditRecorder {
    audit: Option<Arc<AuditLog>>,
    metrics: SecurityMetrics,
}

impl AuditRecorder {
    /// Creates a recorder with an optional audit log.
    pub fn new(audit: Option<Arc<AuditLog>>, metrics: SecurityMetrics) -> AuditRecorder {
        AuditRecorder { audit, metrics }
    }

    /// Records a call.
    pub fn record(&self, record: &AuditRecord<'_>) {
        use tonic::Code;
        match record.outcome {
            Code::Unauthenticated => self.metrics.rejected(false),
            Code::PermissionDenied => self.metrics.rejected(true),
            _ => {}
        }
        let Some(audit) = &self.audit else { return };
        let is_key =
            matches!(record.method, "flotilla.v1.Cluster/CreateKey" | "flotilla.v1.Cluster/RevokeKey");
        let line = AuditLine {
            time: OffsetDateTime::now_utc().format(&Rfc3339).unwrap_or_default(),
            caller: record.caller.map(|caller| caller.name.as_str()),
            tenant: record.caller.and_then(|caller| caller.tenant.as_deref()),
            method: truncate(record.method),
            collection: record.collection.filter(|_| !is_key).map(truncate),
            key: record.collection.filter(|_| is_key).map(truncate),
            outcome: format!("{:?}", record.outcome),
        };
        match serde_json::to_string(&line) {
            Ok(mut line) => {
                line.push('\n');
                audit.enqueue(line, &self.metrics);
            }
            Err(_) => self.metrics.audit_lost.inc(),
        }
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(NAME_MAX).collect()
}
