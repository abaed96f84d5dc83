//! `SEGMENT`, the header file of a sealed segment: its schema, and the length and checksum of each file. It
//! is written last.

use std::collections::BTreeMap;
use std::path::Path;

use flotilla_model::schema::FieldType;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::file::FileEntry;
use crate::Fault;
use crate::shape::VectorShape;
use crate::stamped_file::FileFormat;

pub(crate) const HEADER: &str = "SEGMENT";

/// The format version applies to all files in the folder.
pub(crate) const FORMAT: FileFormat = FileFormat { magic: *b"FLOTSEGM", version: 8 };
/// The oldest readable version. It has the same layout, but only one part per vector.
const VERSION_MIN: u32 = 7;

/// Name of a file with values of a vector. Parts are numbered from 0, and each vector has at least one.
pub(super) fn part_name(ordinal: usize, shape: &VectorShape, part: usize) -> String {
    let datatype = shape.spec.form.datatype();
    match part {
        0 => format!("vectors.{ordinal}.{datatype}"),
        _ => format!("vectors.{ordinal}.{datatype}.{part}"),
    }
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

/// Name of the file with the start and the end of each passage in its text.
pub(super) fn spans_name(ordinal: usize) -> String {
    format!("spans.{ordinal}")
}

/// Name of the file with the end of each of a vector's lists.
pub(super) fn ends_name(ordinal: usize) -> String {
    format!("ends.{ordinal}")
}

/// Name of the file with a log index at or after the last patch of a vector; exists if it was patched.
pub(super) fn last_patch_name(ordinal: usize) -> String {
    format!("last_patch.{ordinal}")
}

pub(super) fn inverted_name(ordinal: usize) -> String {
    format!("inverted.{ordinal}")
}

pub(super) fn graph_name(ordinal: usize) -> String {
    format!("graph.{ordinal}")
}

/// Identifies the files of a sealed segment on all replicas, which have their own numbers for it. Two builds
/// never have the same name, because it covers the random file names of the payload index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentName(pub [u8; 16]);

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
    /// Hashes everything except the number.
    pub fn name(&self) -> SegmentName {
        let SegmentHeader { number: _, rows, shapes, columns, fields, files } = self;
        let bytes = postcard::to_vec(&(rows, shapes, columns, fields, files)).unwrap_or_default();
        SegmentName(xxh3_128(&bytes).to_le_bytes())
    }

    /// Returns the body of the file.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        postcard::to_vec(self).map_err(|error| Fault::damaged(HEADER, 0, error.to_string()))
    }

    /// Writes the header durably.
    pub fn write(&self, dir: &Path) -> Result<(), Fault> {
        FORMAT.write(&dir.join(HEADER), &self.encode()?)
    }

    /// Reads the header and checks its consistency.
    pub fn read(dir: &Path) -> Result<SegmentHeader, Fault> {
        SegmentHeader::decode(dir, &FORMAT.read_since(&dir.join(HEADER), VERSION_MIN)?)
    }

    /// Like [`SegmentHeader::read`], for the body of the file.
    pub fn decode(dir: &Path, body: &[u8]) -> Result<SegmentHeader, Fault> {
        let path = dir.join(HEADER);
        let header: SegmentHeader =
            postcard::from_bytes(body).map_err(|error| Fault::damaged(&path, 0, error.to_string()))?;
        let columns_fit = header.columns.iter().all(|column| {
            if column.has_map { column.count < header.rows } else { column.count == header.rows }
        });
        if header.columns.len() != header.shapes.len() || !columns_fit {
            return Err(Fault::damaged(&path, 0, "its columns do not match its rows"));
        }
        Ok(header)
    }

    /// Returns the files with the values of a vector, in the order of their slots. They are adjacent in
    /// [`SegmentHeader::files`].
    pub fn parts(&self, ordinal: usize) -> &[FileEntry] {
        let Some(shape) = self.shapes.get(ordinal) else { return &[] };
        let first_name = part_name(ordinal, shape, 0);
        let Some(first) = self.files.iter().position(|entry| entry.name == first_name) else { return &[] };
        let files = &self.files[first..];
        let count = (0..files.len()).take_while(|part| files[*part].name == part_name(ordinal, shape, *part));
        &files[..count.count()]
    }

    pub fn file(&self, dir: &Path, name: &str) -> Result<&FileEntry, Fault> {
        let found = self.files.iter().find(|entry| entry.name == name);
        found.ok_or_else(|| Fault::damaged(dir.join(HEADER), 0, format!("no entry for the file `{name}`")))
    }
}
