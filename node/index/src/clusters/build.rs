//! Builds a cluster index: trains the centroids on a sample, and then reads all rows once, in order.

use parking_lot::Mutex;

use super::Clusters;
use super::copies::second_list;
use super::format::{ClustersHeader, REVISION};
use super::list_writer::{EncodedRow, ListWriter, Placement};
use super::points::BytePoints;
use super::space::Space;
use super::tree::{CentroidTree, SEED, request_rows};
use crate::codes::sketch;
use crate::codes::sketch_writer::SketchWriter;
use crate::distance::code_kernels::SLOTS;
use crate::duplicates::DuplicateFinder;
use crate::file_format::{LINE, aligned_zeros};
use crate::widened::squared_length;
use crate::{BuildInput, Calibration, Cancelled, Distance, duplicates};

/// Number of values that one task of a thread encodes.
const TASK_VALUES: usize = 1 << 21;
/// Minimum of the mean number of rows per list. With fewer, too many slots of the blocks are empty.
const LIST_ROWS_MIN: f64 = 64.0;

/// Returns the number of lists for this many rows. A list has 64 rows at 250,000 rows, 128 at one million,
/// and 255 at ten million. Shorter lists need fewer rows per search, but take longer to train and to order.
pub(super) fn list_count(rows: usize) -> usize {
    let millions = rows as f64 / 1e6;
    let list_rows = 128.0 * millions.powf(if millions < 1.0 { 0.5 } else { 0.3 });
    (rows as f64 / list_rows.max(LIST_ROWS_MIN)).ceil() as usize
}

/// Whether rows get [copies](super::copies).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Copies {
    Add,
    Omit,
}

pub(super) fn build(input: BuildInput<'_>, lists: usize, copies: Copies) -> Result<Clusters, Cancelled> {
    let space = Space::fit(input.rows, input.distance, SEED);
    let all: Vec<u32> = (0..input.rows.len() as u32).collect();
    let tree = CentroidTree::train(input, &space, &all, lists)?;
    let encoder = RowEncoder { input, space: &space, tree: &tree, copies };
    encoder.finish(&all, encoder.list_writer(), encoder.sketch_writer())
}

/// Computes the sketches of rows.
#[derive(Clone, Copy)]
pub(super) struct RowEncoder<'a> {
    pub input: BuildInput<'a>,
    pub space: &'a Space,
    pub tree: &'a CentroidTree,
    pub copies: Copies,
}

/// Receives a row, and two sketches: relative to the centroid of its list, and to that of its copy.
type RowConsumer<'a> = dyn FnMut(&EncodedRow, &[u8]) -> Result<(), Cancelled> + 'a;

impl RowEncoder<'_> {
    /// Returns the header before the rows are encoded.
    fn header(self) -> ClustersHeader {
        let BuildInput { rows, distance, .. } = self.input;
        let lists = self.tree.means.len();
        let sketches = if self.copies == Copies::Add { 2 * rows.len() } else { rows.len() };
        ClustersHeader {
            distance,
            words: rows.dims() as u32,
            rows: rows.len() as u32,
            lists: lists as u32,
            // Each list has at most one block that is not full.
            blocks: (sketches / SLOTS + lists) as u32,
            has_duplicates: false,
            query_length: self.space.query_length,
            seed: SEED,
            codes_len: 0,
            calibration: Calibration::default(),
            revision: REVISION,
            changed_rows: 0,
            has_removed_rows: false,
            is_coarse: false,
            copies: 0,
        }
    }

    pub fn list_writer(self) -> ListWriter {
        ListWriter::new(&self.header())
    }

    /// Returns `None` if the index has no sketches in row order.
    pub fn sketch_writer(self) -> Option<SketchWriter> {
        let BuildInput { rows, distance, .. } = self.input;
        let has_codes = distance.supports_codes() && rows.dims() >= super::CODED_DIMS_MIN;
        has_codes.then(|| SketchWriter::new(distance, &self.space.centre, SEED, rows.len()))
    }

    /// Adds the rows that the writers lack, and returns the index. Of equal rows, only the first gets a list.
    pub fn finish(
        self,
        missing: &[u32],
        mut writer: ListWriter,
        mut row_codes: Option<SketchWriter>,
    ) -> Result<Clusters, Cancelled> {
        let mut finder = DuplicateFinder::new(self.input.rows);
        self.encode_rows(missing, row_codes.as_mut(), &mut |row, sketches| {
            if finder.is_first(row.row, row.hash) {
                writer.push(row, sketches);
            }
            self.input.progress.advance(1)
        })?;
        let duplicate_words = finder.finish();
        let row_codes = row_codes.map(SketchWriter::finish);
        let header = ClustersHeader {
            blocks: writer.block_lists.len() as u32,
            copies: writer.copies(),
            has_duplicates: !duplicate_words.is_empty(),
            codes_len: row_codes.as_ref().map_or(0, |codes| codes.bytes().len() as u64),
            ..self.header()
        };
        let body = writer.finish(self.space, self.tree, self.input)?;
        let mut duplicates = aligned_zeros((duplicate_words.len() * 4).next_multiple_of(LINE));
        duplicates[0..duplicate_words.len() * 4].copy_from_slice(bytemuck::cast_slice(&duplicate_words));
        Ok(Clusters::from_parts(header, body.freeze(), duplicates.freeze(), row_codes))
    }

    /// Passes these ascending rows to `consume` in order, and adds them to `row_codes`.
    pub fn encode_rows(
        self,
        numbers: &[u32],
        mut row_codes: Option<&mut SketchWriter>,
        consume: &mut RowConsumer<'_>,
    ) -> Result<(), Cancelled> {
        let RowEncoder { input, space, .. } = self;
        let task_rows = (TASK_VALUES / space.width()).min(8_192);
        let sketch_len = sketch::len(space.width());
        // The threads reuse their buffers for points, because new memory of this size costs page faults.
        let buffers = Mutex::new(Vec::new());
        let mut waves = numbers.chunks(task_rows * input.threads.max(1)).peekable();
        request_rows(input.rows, waves.peek().copied().unwrap_or_default());
        while let Some(wave) = waves.next() {
            request_rows(input.rows, waves.peek().copied().unwrap_or_default());
            let tasks: Vec<&[u32]> = wave.chunks(task_rows).collect();
            let batches = input.map(&tasks, |numbers| {
                let mut points = buffers.lock().pop().unwrap_or_default();
                let batch = self.encode(numbers, row_codes.as_deref(), &mut points);
                buffers.lock().push(points);
                Ok(batch)
            })?;
            for batch in batches {
                for (position, row) in batch.rows.iter().enumerate() {
                    let bytes = position * sketch_len..(position + 1) * sketch_len;
                    if let Some(row_codes) = &mut row_codes {
                        row_codes.write(row.row as usize, &batch.row_sketches[bytes.clone()]);
                    }
                    consume(row, &batch.sketches[2 * bytes.start..2 * bytes.end])?;
                }
            }
            input.rows.release(wave[0] as usize..wave[wave.len() - 1] as usize + 1);
        }
        Ok(())
    }

    /// Encodes some rows. `points` is a buffer.
    fn encode(
        self,
        numbers: &[u32],
        row_codes: Option<&SketchWriter>,
        points: &mut Vec<f32>,
    ) -> EncodedBatch {
        let RowEncoder { input: BuildInput { rows, progress, .. }, space, tree, copies } = self;
        let width = space.width();
        points.resize(numbers.len() * width, 0.0);
        let mut bytes = BytePoints::with_capacity(numbers.len(), width);
        let mut encoded = Vec::with_capacity(numbers.len());
        let mut row_sketches = vec![0; row_codes.map_or(0, |_| numbers.len() * sketch::len(width))];
        let mut row_outputs = row_sketches.chunks_exact_mut(sketch::len(width));
        for (&row, point) in numbers.iter().zip(points.chunks_exact_mut(width)) {
            let term = space.map_row(rows.row(row), point);
            bytes.push(point);
            if let Some((row_codes, to)) = row_codes.zip(row_outputs.next()) {
                row_codes.encode(rows.row(row), point, to);
            }
            let hash = duplicates::hash(rows.row(row));
            let squared_length = squared_length(point);
            encoded.push(EncodedRow { row, hash, term, squared_length, ..EncodedRow::default() });
        }
        let lists = tree.assign(progress.device(), &bytes, 0..numbers.len() as u32);
        let mut sketches = vec![0; 2 * numbers.len() * sketch::len(width)];
        let outputs = encoded.iter_mut().zip(sketches.chunks_exact_mut(2 * sketch::len(width)));
        let mut residual = vec![0.0; width];
        for ((point, lists), (row, sketches)) in points.chunks_exact(width).zip(lists).zip(outputs) {
            let (own_sketch, copy_sketch) = sketches.split_at_mut(sketch::len(width));
            subtract(point, tree.means.mean(lists[0] as usize), &mut residual);
            let second = (copies == Copies::Add).then(|| second_list(point, &residual, lists, &tree.means));
            row.lists = lists;
            row.own = self.place(lists[0], &mut residual, row.term, own_sketch);
            if let Some(list) = second.flatten() {
                subtract(point, tree.means.mean(list as usize), &mut residual);
                row.copy = Some(self.place(list, &mut residual, row.term, copy_sketch));
            }
        }
        EncodedBatch { rows: encoded, sketches, row_sketches }
    }

    /// Writes the sketch of a row in a list. Overwrites the residual.
    fn place(self, list: u32, residual: &mut [f32], term: f32, to: &mut [u8]) -> Placement {
        let squared = squared_length(residual);
        // A row whose estimate would be infinite must still be found.
        let add = Some(squared + term).filter(|add| add.is_finite()).unwrap_or(f32::NAN);
        sketch::write(residual, squared.sqrt(), add, to);
        residual.iter_mut().for_each(|value| *value = if *value > 0.0 { 1.0 } else { -1.0 });
        let centroid_sum = -Distance::Dot.between(residual, self.tree.means.mean(list as usize));
        Placement { list, residual: squared, centroid_sum }
    }
}

fn subtract(point: &[f32], centroid: &[f32], to: &mut [f32]) {
    to.iter_mut().zip(point.iter().zip(centroid)).for_each(|(to, (value, centroid))| *to = value - centroid);
}

/// The sketches of some rows.
struct EncodedBatch {
    rows: Vec<EncodedRow>,
    /// Two for each row: see [`RowConsumer`].
    sketches: Vec<u8>,
    /// Relative to the centre of the space; empty if the index has no row codes.
    row_sketches: Vec<u8>,
}
