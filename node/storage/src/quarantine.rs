//! Quarantine of damaged replicas.
//!
//! A replica that is damaged, or differs from the others, is *quarantined*: it stops answering, and the other
//! replicas serve the reads. The reason is also written to the file [`QUARANTINE_FILE`] in the replica's
//! folder, so that the quarantine survives a restart. The file is removed with the folder when the replica is
//! rebuilt. An operator can also delete it after repairing the damaged data files. If they are still damaged,
//! the replica is quarantined again.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use flotilla_env::fs;
use tokio::sync::watch;

use super::Fault;
use crate::io_context::IoContext;

/// Name of the file that contains the reason for the quarantine.
pub const QUARANTINE_FILE: &str = "QUARANTINED";

/// The quarantine state of a replica. By default it has no folder and ends with the process.
#[derive(Debug, Default)]
pub struct Quarantine {
    folder: Option<PathBuf>,
    reason: OnceLock<String>,
    entered: watch::Sender<bool>,
}

impl Quarantine {
    /// Creates the state for the replica in `folder`, which is not quarantined.
    ///
    /// # Errors
    /// Damage, with the reason, if the replica is quarantined.
    pub fn of(folder: &Path) -> Result<Quarantine, Fault> {
        let path = folder.join(QUARANTINE_FILE);
        if fs::exists(&path).at_path(&path)? {
            let reason = fs::read(&path).at_path(&path)?;
            return Err(Fault::damaged(path, 0, String::from_utf8_lossy(&reason)));
        }
        Ok(Quarantine { folder: Some(folder.to_owned()), ..Quarantine::default() })
    }

    /// Quarantines the replica. Only the first reason is stored. Blocks while the file is written; if that
    /// fails, the replica may answer after a restart until the damage is found again.
    pub fn enter(&self, reason: &str) {
        if self.reason.set(reason.to_owned()).is_err() {
            return;
        }
        self.entered.send_replace(true);
        tracing::error!(reason, folder = ?self.folder, "a replica is quarantined");
        let Some(folder) = &self.folder else { return };
        if let Err(error) = fs::write_atomic(&folder.join(QUARANTINE_FILE), reason.as_bytes()) {
            tracing::warn!(%error, "cannot write the quarantine file; a restart ends the quarantine");
        }
    }

    /// Quarantines the replica because of `fault`. Ignores cancelled work, a full disk and failures of the
    /// object store, which are not damage.
    pub fn enter_for_fault(&self, fault: &Fault) {
        match fault {
            Fault::Cancelled
            | Fault::Unavailable(_)
            | Fault::ObjectStore(_)
            | Fault::Io { is_full: true, .. } => {}
            fault => self.enter(&fault.to_string()),
        }
    }

    /// Returns why the replica is quarantined; `None` if it is not.
    pub fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Waits until the replica is quarantined.
    pub async fn entered(&self) {
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.entered.subscribe().wait_for(|entered| *entered).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_reason_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let quarantine = Quarantine::of(dir.path()).unwrap();
        quarantine.enter_for_fault(&Fault::Cancelled);
        quarantine.enter_for_fault(&Fault::Io { file: "f".into(), reason: "no space".into(), is_full: true });
        assert_eq!(quarantine.reason(), None);
        quarantine.enter_for_fault(&Fault::damaged("seg-3/keys", 7, "rotten"));
        quarantine.enter("something else");
        quarantine.entered().await;
        assert_eq!(quarantine.reason(), Some("seg-3/keys: damaged at byte 7: rotten"));
        let fault = Quarantine::of(dir.path()).unwrap_err().to_string();
        assert!(fault.contains("QUARANTINED") && fault.contains("rotten"), "{fault}");
        fs::remove_file(&dir.path().join(QUARANTINE_FILE)).unwrap();
        assert!(Quarantine::of(dir.path()).is_ok());
    }
}
