//! The parameters for writing a sealed segment.

use std::collections::BTreeMap;
use std::path::Path;

use flotilla_index::Progress;
use flotilla_model::schema::FieldType;

use crate::shape::Shapes;
use crate::{Compression, Fault};

/// Parameters for writing a draft.
pub(crate) struct DraftOptions<'a> {
    /// Folder of the new segment.
    pub dir: &'a Path,
    /// Number of the new segment.
    pub number: u64,
    /// The collection's vectors.
    pub shapes: &'a Shapes,
    /// The fields to index.
    pub fields: &'a BTreeMap<String, FieldType>,
    /// Compression of the payloads.
    pub compression: Compression,
    /// See [`Options::part_bytes_min`](crate::Options::part_bytes_min).
    pub part_bytes_min: u64,
    /// Cancels the work.
    pub progress: &'a Progress,
}

impl DraftOptions<'_> {
    pub(super) fn check_cancelled(&self) -> Result<(), Fault> {
        if self.progress.is_cancelled() { Err(Fault::Cancelled) } else { Ok(()) }
    }
}
