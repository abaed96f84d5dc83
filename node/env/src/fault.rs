//! Local failures of a node: damaged files, I/O errors, and cancelled work.

use std::path::PathBuf;

/// A failure of the node. After damage, the replica must stop serving from the affected files. Never used
/// for invalid requests.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fault {
    /// The content of a file does not match its checksum, or the file is missing or too short.
    #[error("{file}: damaged at byte {offset}: {reason}")]
    Damaged {
        /// Path of the damaged or missing file.
        file: PathBuf,
        /// Approximate offset of the damage, in bytes.
        offset: u64,
        /// Description of the damage.
        reason: String,
    },
    /// Another version of the program wrote the file in a format that this version cannot read.
    #[error("{file} {reason}")]
    OtherFormat {
        /// Path of the file in the unsupported format.
        file: PathBuf,
        /// The version that wrote the file, and the steps to take. The message is a sentence with the file as
        /// its subject.
        reason: String,
    },
    /// The operating system returned an error.
    #[error("{file}: {reason}")]
    Io {
        /// Path that the failed operation used.
        file: PathBuf,
        /// Message of the operating system.
        reason: String,
        /// Whether the disk or the quota is full.
        is_full: bool,
    },
    /// Data in the object store cannot be read at present. The replica itself is intact.
    #[error("{0}")]
    Unavailable(String),
    /// Like [`Fault::Unavailable`], but an early retry is useless: the store is down, or an object is lost.
    #[error("{0}")]
    ObjectStore(String),
    /// The work was cancelled.
    #[error("cancelled")]
    Cancelled,
}

impl Fault {
    /// Creates a [`Fault::Damaged`]. `offset` is the approximate position of the damage in bytes.
    pub fn damaged(file: impl Into<PathBuf>, offset: u64, reason: impl Into<String>) -> Fault {
        Fault::Damaged { file: file.into(), offset, reason: reason.into() }
    }

    /// Creates a [`Fault::OtherFormat`] for a file of format `found`. This program reads only format `known`.
    pub fn other_format(file: impl Into<PathBuf>, found: u32, known: u32) -> Fault {
        let reason = if found > known {
            format!("was written by a newer version: its format is {found}, this version reads {known}")
        } else {
            "was written by a development version before 0.1.0, which this version does not read: export \
                      the data with the version that wrote it, and import it here"
                .to_owned()
        };
        Fault::OtherFormat { file: file.into(), reason }
    }

    /// Converts an I/O error for `file`. A missing file and an unexpected end of the file are damage.
    pub fn io(file: impl Into<PathBuf>, error: &std::io::Error) -> Fault {
        use std::io::ErrorKind::{NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
        if let Some(fault) = error.get_ref().and_then(|inner| inner.downcast_ref::<Fault>()) {
            return fault.clone();
        }
        match error.kind() {
            UnexpectedEof | NotFound => Fault::damaged(file, 0, error.to_string()),
            kind => Fault::Io {
                file: file.into(),
                reason: error.to_string(),
                is_full: matches!(kind, StorageFull | QuotaExceeded),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_format_error_names_the_next_step() {
        let newer = Fault::other_format("/d/NODE", 9, 3).to_string();
        assert_eq!(newer, "/d/NODE was written by a newer version: its format is 9, this version reads 3");
        let older = Fault::other_format("/d/NODE", 2, 3).to_string();
        assert!(older.starts_with("/d/NODE was written by a development version before 0.1.0"), "{older}");
        assert!(
            older.ends_with("export the data with the version that wrote it, and import it here"),
            "{older}"
        );
    }
}
