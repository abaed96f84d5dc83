//! Backups of a partition: its state as immutable pieces, and the way back to a partition's folder.
//!
//! ```text
//! view ──Export──> files of sealed segments, MANIFEST ──StagedFolder──> folder ─┐
//!                  pages of changes: rows in memory, or all since a base ───────┴─> Store
//! ```
//!
//! The files of an export form a valid partition's folder, so the formats of that folder also version them. A
//! [`ContentDigest`] proves that the restored records equal the exported ones, in whichever partitions they
//! end.

mod export;
mod page;
mod staged_folder;
#[cfg(test)]
mod tests;

pub use export::{Export, OwnedRows, PendingDigest};
pub use page::{ChangePage, KeptKeys, PAGE_BYTES, RecordPatch};
pub use staged_folder::StagedFolder;

pub use crate::content_digest::ContentDigest;
pub use crate::sealed::SealedFiles;
