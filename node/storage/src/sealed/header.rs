//! `SEGMENT`, the header file of a sealed segment: its schema, and the length and checksum of each file. It is written last.

use std::collections::BTreeMap;
use std::path::Path;

use flotilla_proto::schema::FieldType;
use serde::{Deserialize, Serialize};

use super::file::FileEntry;
use crate::Fault;
use crate::shape::VectorShape;
use crate::stamped_file::FileFormat;

pub(crate) const HEADER: &str = "SEGMENT";

/// The format version applies to all files in the folder.
pub(crate) const FORMAT: FileFormat = FileFormat { magic: *b"FLOTSEGM", version: 7 };

pub(super) const VERSIONS: &str = "versions";

pub(super) fn vectors_name(ordinal: usize, shape: &VectorShape) -> String {
    format!("vectors.{ordinal}.{}", shape.spec.form.datatype().name())
}

/// Name of the file with the row of each slot; exists if some rows lack the vector.
pub(super) fn rows_name(ordinal: usize) -> String {
    format!("rows.{ordinal}")
}

/// Name of the file with the original lengths of a vector; exists if some were normalized.
pub(super) fn norms_name(ordinal: usize) -> String {
    format!("norms.{ordinal}")
}

pub(super) fn sums_name(ordinal: usize) -> String {
    format!("sums.{ordinal}")
}

/// Name of the file with the end of each of a vector's lists.
pub(super) fn ends_name(ordinal: usize) -> String {
    format!("ends.{ordinal}")
}

pub(super) fn inverted_name(ordinal: usize) -> String {
    format!("inverted.{ordinal}")
}

pub(super) fn graph_name(ordinal: usize) -> String {
    format!("graph.{ordinal}")
}

/// Description of a sealed segment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SegmentHeader {
    /// Number of the segment and its folder.
    pub number: u64,
    pub rows: u32,
    /// The collection's vectors when the segment was written.
    pub shapes: Vec<VectorShape>,
    /// The stored columns, one per vector.
    pub columns: Vec<ColumnHeader>,
    /// The declared fields when the segment was written; the payload index contains these.
    pub fields: BTreeMap<String, FieldType>,
    /// All files except this one and the graphs.
    pub files: Vec<FileEntry>,
}

/// The column of one vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ColumnHeader {
    /// Number of rows with the vector.
    pub count: u32,
    /// Whether some rows lack it.
    pub has_map: bool,
    /// Whether some vectors were normalized.
    pub has_norms: bool,
}

impl SegmentHeader {
    /// Writes the header durably.
    pub fn write(&self, dir: &Path) -> Result<(), Fault> {
        let path = dir.join(HEADER);
        let body =
            postcard::to_allocvec(self).map_err(|error| Fault::damaged(&path, 0, error.to_string()))?;
        FORMAT.write(&path, &body)
    }

    /// Reads the header and checks its consistency.
    pub fn read(dir: &Path) -> Result<SegmentHeader, Fault> {
        let path = dir.join(HEADER);
        let damaged = |reason: String| Fault::damaged(&path, 0, reason);
        let header: SegmentHeader =
            postcard::from_bytes(&FORMAT.read(&path)?).map_err(|error| damaged(error.to_string()))?;
        let fits = |column: &ColumnHeader| match column.has_map {
            true => column.count < header.rows,
            false => column.count == header.rows,
        };
        if header.columns.len() != header.shapes.len() || !header.columns.iter().all(fits) {
            return Err(damaged("its columns do not match its rows".to_owned()));
        }
        Ok(header)
    }

    pub fn file(&self, dir: &Path, name: &str) -> Result<&FileEntry, Fault> {
        let found = self.files.iter().find(|entry| entry.name == name);
        found.ok_or_else(|| Fault::damaged(dir.join(HEADER), 0, format!("no entry for the file `{name}`")))
    }
}
