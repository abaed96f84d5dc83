//! Creates [`Codes`] with sketches from rows that the caller has centred and rotated already.

use std::ops::Range;

use bytes::BytesMut;

use super::{CodeKind, Codes, CodesHeader, dot, sketch};
use crate::Distance;

/// Codes of the kind [`CodeKind::Binary`] that are being written.
pub(crate) struct SketchWriter {
    header: CodesHeader,
    centre: Vec<f32>,
    buffer: BytesMut,
}

impl Codes {
    /// Returns the range of [`Codes::bytes`] with the sketches of these rows.
    pub(crate) fn sketch_range(&self, rows: Range<usize>) -> Range<usize> {
        let start = self.layout.sketches + rows.start.min(self.header.len) * self.layout.sketch;
        start..self.layout.sketches + rows.end.min(self.header.len) * self.layout.sketch
    }
}

impl SketchWriter {
    /// Creates the writer for `len` rows. The centre may be longer than the rows, which are then padded with
    /// zeros.
    pub fn new(distance: Distance, centre: &[f32], seed: u64, len: usize) -> SketchWriter {
        let header =
            CodesHeader { dims: centre.len(), len, seed, distance, blocks: 0, kind: CodeKind::Binary };
        SketchWriter { header, centre: centre.to_vec(), buffer: header.start_file(centre) }
    }

    /// Writes the sketch of a row to `to`. `point` is the centred and rotated row.
    pub fn encode(&self, row: &[f32], point: &[f32], to: &mut [u8]) {
        let squared_length = dot(point, point);
        let add = if self.header.distance == Distance::Euclidean {
            squared_length
        } else {
            -dot(row, &self.centre)
        };
        sketch::write(point, squared_length.sqrt(), add, to);
    }

    /// Stores the sketches of consecutive rows.
    pub fn write(&mut self, first_row: usize, sketches: &[u8]) {
        let layout = self.header.layout();
        let start = layout.sketches + first_row * layout.sketch;
        self.buffer[start..start + sketches.len()].copy_from_slice(sketches);
    }

    pub fn finish(self) -> Codes {
        Codes::from_parts(self.header, self.buffer.freeze())
    }
}
