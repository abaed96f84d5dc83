//! Fault injection for file calls in tests.
//!
//! [`inject`] makes one type of call fail for all paths that contain a given text. Tests pass their own
//! folder, so parallel tests are not affected. The fault ends after a number of calls or when it is dropped.
//! A failed call has no side effects.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::fs::FileOp;
use flotilla_env::hooks::BEFORE_FILE_CALL;
use flotilla_platform::names::with_slashes;
use parking_lot::RwLock;

static ACTIVE_FAULTS: RwLock<Vec<Arc<FaultState>>> = RwLock::new(Vec::new());

/// Error of a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// `EIO`: device error.
    Io,
    /// `ENOSPC`: the disk is full.
    Full,
}

impl Failure {
    pub(crate) fn error(self) -> io::Error {
        match self {
            Failure::Io => io::Error::other("Input/output error"),
            Failure::Full => io::Error::new(io::ErrorKind::StorageFull, "No space left on device"),
        }
    }
}

#[derive(Debug)]
struct FaultState {
    path: String,
    op: FileOp,
    failure: Failure,
    /// Number of calls that will still fail.
    left: AtomicU64,
    failed: AtomicU64,
}

/// An active fault. Dropping it removes the fault.
#[derive(Debug)]
pub struct InjectedFault(Arc<FaultState>);

impl InjectedFault {
    /// Returns the number of calls that failed because of this fault.
    pub fn failed_calls(&self) -> u64 {
        self.0.failed.load(Ordering::SeqCst)
    }
}

impl Drop for InjectedFault {
    fn drop(&mut self) {
        ACTIVE_FAULTS.write().retain(|fault| !Arc::ptr_eq(fault, &self.0));
    }
}

/// Makes the next `times` calls of type `op` fail for paths that contain `path`. `None`: all calls.
pub fn inject(path: impl Into<String>, op: FileOp, failure: Failure, times: Option<u64>) -> InjectedFault {
    let left = AtomicU64::new(times.unwrap_or(u64::MAX));
    let fault = Arc::new(FaultState {
        path: with_slashes(&path.into()),
        op,
        failure,
        left,
        failed: AtomicU64::new(0),
    });
    BEFORE_FILE_CALL.get_or_init(|| check);
    ACTIVE_FAULTS.write().push(fault.clone());
    InjectedFault(fault)
}

/// Returns the error of a matching fault.
fn check(op: FileOp, path: &Path) -> io::Result<()> {
    let active_faults = ACTIVE_FAULTS.read();
    if active_faults.is_empty() {
        return Ok(());
    }
    let path = with_slashes(&path.to_string_lossy());
    for fault in active_faults.iter().filter(|fault| fault.op == op && path.contains(&fault.path)) {
        if fault.left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok() {
            fault.failed.fetch_add(1, Ordering::SeqCst);
            return Err(fault.failure.error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_env::fs;

    use super::*;

    #[test]
    fn injected_fault_matches_path_type_and_count() {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().to_str().unwrap();
        let file = fs::create(&dir.path().join("f")).unwrap();
        let fault = inject(format!("{name}/f"), FileOp::Write, Failure::Full, Some(2));
        for _ in 0..2 {
            let error = file.write_at(b"x", 0).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            assert!(error.to_string().contains(&format!("{}: ", file.path().display())), "{error}");
        }
        file.write_at(b"x", 0).unwrap();
        assert_eq!((fault.failed_calls(), file.len().unwrap()), (2, 1));
        let fault = inject(name, FileOp::Sync, Failure::Io, None);
        assert!(file.sync_data().is_err() && fs::sync_dir(dir.path()).is_err());
        fs::rename(&dir.path().join("f"), &dir.path().join("g")).unwrap();
        drop(fault);
        file.sync_data().unwrap();
        let _other = inject("no such folder", FileOp::Sync, Failure::Io, None);
        file.sync_all().unwrap();
    }
}
