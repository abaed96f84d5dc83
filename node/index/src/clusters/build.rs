//! Builds a cluster index: trains the centroids on a sample, and then reads all rows once, in order.
//!
//! The sketches are written into the buffer that becomes the index, so the build needs little more memory
//! than its result. Each list has one open block, which contains whole sketches one after the other. At the
//! end, the blocks are sorted by list in place, and their sketches are interleaved.

use std::ops::Range;

use bytes::BytesMut;
use parking_lot::Mutex;

use super::Clusters;
use super::format::{BodyLayout, ClustersHeader, List};
use super::kmeans::{BytePoints, stretch};
use super::space::{Space, squared_length};
use super::tree::CentroidTree;
use crate::codes::sketch_writer::SketchWriter;
use crate::codes::{link_sketches, sketch};
use crate::distance::code_kernels::SLOTS;
use crate::duplicates::DuplicateFinder;
use crate::file_format::{LINE, aligned_zeros};
use crate::hnsw::HnswBuildParams;
use crate::{BuildInput, Calibration, Cancelled, Distance, duplicates};

/// Number of values that one task of a thread encodes.
const TASK_VALUES: usize = 1 << 21;
/// Minimum of the mean number of rows per list. With fewer, too many slots of the blocks are empty.
const LIST_ROWS_MIN: f64 = 64.0;
/// A list is far if its centroid is this many times as far from the centre as its rows are from the centroid.
const FAR_RATIO: f32 = 16.0;
/// Factor for the error of the sketch of a far centroid. Such sketches cannot distinguish neighbouring lists,
/// so a search must compare all of these centroids exactly.
const FAR_ERROR_FACTOR: f32 = 6.0;
/// Marks a slot without a row.
const NONE: u32 = u32::MAX;

/// Returns the number of lists for this many rows. A list has 64 rows at 250,000 rows, 128 at one million,
/// and 255 at ten million. Shorter lists need fewer rows per search, but take longer to train and to order.
fn list_count(rows: usize) -> usize {
    let millions = rows as f64 / 1e6;
    let list_rows = 128.0 * millions.powf(if millions < 1.0 { 0.5 } else { 0.3 });
    (rows as f64 / list_rows.max(LIST_ROWS_MIN)).ceil() as usize
}

pub(super) fn build(input: BuildInput<'_>) -> Result<Clusters, Cancelled> {
    let BuildInput { rows, distance, .. } = input;
    let seed = HnswBuildParams::SEED;
    let space = Space::fit(rows, distance, seed);
    let tree = CentroidTree::train(input, &space, list_count(rows.len()), seed)?;
    let lists = tree.means.len();
    let mut header = ClustersHeader {
        distance,
        words: rows.dims() as u32,
        rows: rows.len() as u32,
        lists: lists as u32,
        // Each list has at most one block that is not full.
        blocks: (rows.len() / SLOTS + lists) as u32,
        has_duplicates: false,
        query_length: space.query_length,
        seed,
        codes_len: 0,
        calibration: Calibration::default(),
    };
    let mut writer = ListWriter::new(&header);
    let has_codes = distance.supports_codes() && rows.dims() >= super::CODED_DIMS_MIN;
    let mut row_codes = has_codes.then(|| SketchWriter::new(distance, &space.centre, seed, rows.len()));
    let encoder = RowEncoder { input, space: &space, tree: &tree };
    let duplicate_words = encoder.encode_all(&mut writer, row_codes.as_mut())?;
    header.blocks = writer.block_lists.len() as u32;
    header.has_duplicates = !duplicate_words.is_empty();
    let body = writer.finish(&space, &tree, input)?;
    let row_codes = row_codes.map(SketchWriter::finish);
    header.codes_len = row_codes.as_ref().map_or(0, |codes| codes.bytes().len() as u64);
    let mut duplicates = aligned_zeros((duplicate_words.len() * 4).next_multiple_of(LINE));
    duplicates[0..duplicate_words.len() * 4].copy_from_slice(bytemuck::cast_slice(&duplicate_words));
    Ok(Clusters::from_parts(header, body.freeze(), duplicates.freeze(), row_codes))
}

/// Computes the sketches of rows.
#[derive(Clone, Copy)]
struct RowEncoder<'a> {
    input: BuildInput<'a>,
    space: &'a Space,
    tree: &'a CentroidTree,
}

impl RowEncoder<'_> {
    /// Adds all rows to `row_codes`, and the first row of each group of equal rows to its list. Returns the
    /// words of the [`Duplicates`](crate::Duplicates).
    fn encode_all(
        self,
        writer: &mut ListWriter,
        mut row_codes: Option<&mut SketchWriter>,
    ) -> Result<Vec<u32>, Cancelled> {
        let RowEncoder { input, space, .. } = self;
        let BuildInput { rows, threads, progress, .. } = input;
        let task_rows = (TASK_VALUES / space.width()).min(8_192);
        let starts = (0..rows.len()).step_by(task_rows);
        let tasks: Vec<Range<usize>> = starts.map(|start| start..rows.len().min(start + task_rows)).collect();
        let mut finder = DuplicateFinder::new(rows);
        let wave_rows = task_rows * threads.max(1);
        // The threads reuse their buffers for points, because new memory of this size costs page faults.
        let buffers = Mutex::new(Vec::new());
        rows.will_read(0..wave_rows);
        for wave in tasks.chunks(threads.max(1)) {
            let start = wave[0].start;
            rows.will_read(start + wave_rows..start + 2 * wave_rows);
            let batches = input.map(wave, |range| {
                let mut points = buffers.lock().pop().unwrap_or_default();
                let batch = self.encode(range.clone(), row_codes.as_deref(), &mut points);
                buffers.lock().push(points);
                Ok(batch)
            })?;
            for (range, batch) in wave.iter().zip(batches) {
                if let Some(row_codes) = &mut row_codes {
                    row_codes.write(range.start, &batch.row_sketches);
                }
                for (row, sketch) in
                    batch.rows.iter().zip(batch.sketches.chunks_exact(sketch::len(space.width())))
                {
                    if finder.is_first(row.row, row.hash) {
                        writer.push(row, sketch);
                    }
                }
                progress.advance(batch.rows.len() as u64)?;
            }
            rows.release(start..start + wave_rows);
        }
        Ok(finder.finish())
    }

    /// Encodes consecutive rows. `points` is a buffer.
    fn encode(
        self,
        range: Range<usize>,
        row_codes: Option<&SketchWriter>,
        points: &mut Vec<f32>,
    ) -> EncodedBatch {
        let RowEncoder { input: BuildInput { rows, progress, .. }, space, tree } = self;
        let width = space.width();
        points.resize(range.len() * width, 0.0);
        let mut bytes = BytePoints::with_capacity(range.len(), width);
        let mut encoded = Vec::with_capacity(range.len());
        let mut row_sketches = vec![0; row_codes.map_or(0, |_| range.len() * sketch::len(width))];
        let mut row_outputs = row_sketches.chunks_exact_mut(sketch::len(width));
        for (row, point) in (range.start as u32..).zip(points.chunks_exact_mut(width)) {
            let term = space.map_row(rows.row(row), point);
            bytes.push(point);
            if let Some((row_codes, to)) = row_codes.zip(row_outputs.next()) {
                row_codes.encode(rows.row(row), point, to);
            }
            let hash = duplicates::hash(rows.row(row));
            let squared_length = squared_length(point);
            encoded.push(EncodedRow { row, hash, term, squared_length, ..EncodedRow::default() });
        }
        let lists = tree.assign(progress.device(), &bytes, 0..range.len() as u32);
        let mut sketches = vec![0; range.len() * sketch::len(width)];
        let outputs = encoded.iter_mut().zip(sketches.chunks_exact_mut(sketch::len(width)));
        for ((point, list), (row, sketch)) in points.chunks_exact_mut(width).zip(lists).zip(outputs) {
            let centroid = tree.means.mean(list as usize);
            point.iter_mut().zip(centroid).for_each(|(value, centroid)| *value -= centroid);
            row.list = list;
            row.residual = squared_length(point);
            // A row whose estimate would be infinite must still be found.
            let add = Some(row.residual + row.term).filter(|add| add.is_finite()).unwrap_or(f32::NAN);
            sketch::write(point, row.residual.sqrt(), add, sketch);
            point.iter_mut().for_each(|value| *value = if *value > 0.0 { 1.0 } else { -1.0 });
            row.centroid_sum = -Distance::Dot.between(point, centroid);
        }
        EncodedBatch { rows: encoded, sketches, row_sketches }
    }
}

/// The sketches of consecutive rows.
struct EncodedBatch {
    rows: Vec<EncodedRow>,
    /// Relative to the centroids of their lists.
    sketches: Vec<u8>,
    /// Relative to the centre of the space; empty if the index has no row codes.
    row_sketches: Vec<u8>,
}

#[derive(Default)]
struct EncodedRow {
    row: u32,
    list: u32,
    hash: u64,
    /// See [`Space::map_row`].
    term: f32,
    /// Squared length of the point.
    squared_length: f32,
    /// Squared distance to the centroid.
    residual: f32,
    /// Sum of the values of the centroid, each with the sign of the row's bit.
    centroid_sum: f32,
}

/// A list during the build.
#[derive(Clone, Default)]
struct OpenList {
    rows: u32,
    open_block: u32,
    term_sum: f64,
    squared_length_sum: f64,
    residual_sum: f64,
}

/// Collects the sketches of all lists in the body of the index.
///
/// A slot of an open block contains the bits and factors of a sketch, and the row number in place of its last
/// word.
struct ListWriter {
    body: BytesMut,
    layout: BodyLayout,
    width: usize,
    lists: Vec<OpenList>,
    /// The list of each block.
    block_lists: Vec<u32>,
    /// [`EncodedRow::centroid_sum`] by row.
    centroid_sums: Vec<f32>,
}

impl ListWriter {
    fn new(header: &ClustersHeader) -> ListWriter {
        let layout = header.layout();
        ListWriter {
            body: aligned_zeros(layout.blocks.end),
            layout,
            width: header.width(),
            lists: vec![OpenList::default(); header.lists as usize],
            block_lists: Vec::new(),
            centroid_sums: vec![0.0; header.rows as usize],
        }
    }

    fn push(&mut self, row: &EncodedRow, sketch: &[u8]) {
        let list = &mut self.lists[row.list as usize];
        let slot = list.rows as usize % SLOTS;
        if slot == 0 {
            list.open_block = self.block_lists.len() as u32;
            self.block_lists.push(row.list);
        }
        list.rows += 1;
        if row.term.is_finite() {
            list.term_sum += f64::from(row.term);
            list.squared_length_sum += f64::from(row.squared_length);
            list.residual_sum += f64::from(row.residual);
        }
        let slot_len = self.layout.block_len / SLOTS;
        let start =
            self.layout.blocks.start + list.open_block as usize * self.layout.block_len + slot * slot_len;
        let (to, row_number) = self.body[start..start + slot_len].split_at_mut(slot_len - 4);
        to.copy_from_slice(&sketch[..slot_len - 4]);
        row_number.copy_from_slice(&row.row.to_le_bytes());
        self.centroid_sums[row.row as usize] = row.centroid_sum;
    }

    /// Returns the body of the index.
    fn finish(
        mut self,
        space: &Space,
        tree: &CentroidTree,
        input: BuildInput<'_>,
    ) -> Result<BytesMut, Cancelled> {
        let centroids = &tree.means.values;
        let table = self.table(centroids);
        self.sort_blocks(&table);
        self.interleave(&table, input)?;
        self.write_routing(&table, centroids);
        let BodyLayout { centre, lists, links, centroids: centroid_range, blocks, block_len, .. } =
            self.layout;
        let list_links = tree.links(input)?;
        let link_bytes: &[u8] = bytemuck::cast_slice(list_links.as_flattened());
        self.body[links.start..links.start + link_bytes.len()].copy_from_slice(link_bytes);
        self.body[centre].copy_from_slice(bytemuck::cast_slice(&space.centre));
        self.body[centroid_range].copy_from_slice(bytemuck::cast_slice(centroids));
        for (to, list) in self.body[lists].chunks_exact_mut(List::LEN).zip(&table) {
            to.copy_from_slice(bytemuck::cast_slice(&list.encode()));
        }
        self.body.truncate(blocks.start + self.block_lists.len() * block_len);
        Ok(self.body)
    }

    fn table(&self, centroids: &[f32]) -> Vec<List> {
        let mut end = 0;
        let entries = self.lists.iter().zip(centroids.chunks_exact(self.width)).map(|(list, centroid)| {
            let start = end;
            end += list.rows.div_ceil(SLOTS as u32);
            let count = f64::from(list.rows.max(1));
            let residual = (list.residual_sum / count) as f32;
            let is_far = squared_length(centroid) > FAR_RATIO * FAR_RATIO * residual;
            let stretch = stretch(squared_length(centroid), (list.squared_length_sum / count) as f32);
            let term = (list.term_sum / count) as f32;
            List { blocks: start..end, term, stretch, squared_length: squared_length(centroid), is_far }
        });
        entries.collect()
    }

    /// Moves each block to the range of its list. The blocks of a list keep their order, so only its last one
    /// has empty slots.
    fn sort_blocks(&mut self, table: &[List]) {
        let mut free: Vec<Range<u32>> = table.iter().map(|list| list.blocks.clone()).collect();
        let mut targets: Vec<u32> =
            self.block_lists.iter().filter_map(|list| free[*list as usize].next()).collect();
        let block_len = self.layout.block_len;
        let blocks = &mut self.body[self.layout.blocks.clone()];
        for position in 0..targets.len() {
            // Earlier positions are final, so the target is always later.
            while targets[position] as usize != position {
                let target = targets[position] as usize;
                let (front, back) = blocks.split_at_mut(target * block_len);
                front[position * block_len..][..block_len].swap_with_slice(&mut back[..block_len]);
                targets.swap(position, target);
            }
        }
    }

    /// Converts the sorted blocks to the format of searches.
    fn interleave(&mut self, table: &[List], input: BuildInput<'_>) -> Result<(), Cancelled> {
        let block_len = self.layout.block_len;
        let mut rest = &mut self.body[self.layout.blocks.clone()];
        let mut tasks = Vec::with_capacity(table.len());
        for (entry, list) in table.iter().zip(&self.lists) {
            let blocks = rest.split_off_mut(..entry.blocks.len() * block_len).unwrap_or_default();
            tasks.push((Mutex::new(blocks), list.rows as usize, entry.is_far));
        }
        input.map(&tasks, |(blocks, rows, is_far)| {
            let centroid_sums = (!is_far).then_some(&self.centroid_sums[..]);
            for (number, block) in blocks.lock().chunks_exact_mut(block_len).enumerate() {
                interleave_block(block, (rows - number * SLOTS).min(SLOTS), self.width, centroid_sums);
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Writes the sketches of the centroids.
    fn write_routing(&mut self, table: &[List], centroids: &[f32]) {
        let sketch_len = sketch::len(self.width);
        let mut sketches = vec![0; table.len() * sketch_len];
        let inputs = table.iter().zip(centroids.chunks_exact(self.width));
        for ((list, centroid), to) in inputs.zip(sketches.chunks_exact_mut(sketch_len)) {
            let stretched: Vec<f32> = centroid.iter().map(|value| value * list.stretch).collect();
            let squared = squared_length(&stretched);
            sketch::write(&stretched, squared.sqrt(), squared + list.term, to);
            if list.is_far {
                change_factor(to, self.width, ERROR, |error| error * FAR_ERROR_FACTOR);
            }
        }
        link_sketches::write_blocks(
            0..table.len() as u32,
            self.width,
            |list| &sketches[list as usize * sketch_len..][..sketch_len],
            &mut self.body[self.layout.routing.clone()],
        );
    }
}

/// Positions of factors after the bits of a sketch.
const ADD: usize = 0;
const ERROR: usize = 2;

fn change_factor(sketch: &mut [u8], width: usize, position: usize, change: impl FnOnce(f32) -> f32) {
    let factor = &mut sketch[sketch::bits_len(width)..].as_chunks_mut::<4>().0[position];
    *factor = change(f32::from_le_bytes(*factor)).to_le_bytes();
}

/// Interleaves the first `count` slots of an open block.
///
/// A sketch estimates `<q - c, r>` for the query `q`, the centroid `c` and the residual `r`. With
/// `centroid_sums`, the part `<c, r>` becomes part of the constant of the row, so that one lookup table of
/// `q` serves all lists.
fn interleave_block(block: &mut [u8], count: usize, width: usize, centroid_sums: Option<&[f32]>) {
    let slot_len = block.len() / SLOTS;
    let mut slots = block[..count * slot_len].to_vec();
    let mut rows = [NONE; SLOTS];
    for (slot, row) in slots.chunks_exact_mut(slot_len).zip(&mut rows) {
        *row = slot.last_chunk().map_or(NONE, |bytes| u32::from_le_bytes(*bytes));
        if let Some(sums) = centroid_sums {
            let scale = sketch::read(slot, width).factors.scale;
            change_factor(slot, width, ADD, |add| add + 2.0 * scale * sums[*row as usize]);
        }
    }
    // The rows of a block are ascending.
    let sketch =
        |row: u32| &slots[rows[..count].partition_point(|other| *other < row) * slot_len..][..slot_len];
    link_sketches::write_blocks(rows[..count].iter().copied(), width, sketch, block);
}
