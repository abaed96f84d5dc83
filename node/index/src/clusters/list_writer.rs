//! Writes the lists of a cluster index.
//!
//! The sketches are written into the buffer that becomes the index, so the build needs little more memory
//! than its result. Each list has one open block, which contains whole sketches one after the other. At the
//! end, the blocks are sorted by list in place, and their sketches are interleaved.

use std::cmp::Reverse;
use std::ops::Range;

use bytes::BytesMut;
use parking_lot::Mutex;

use super::copies::COPY;
use super::format::{BodyLayout, ClustersHeader, LINKS, List};
use super::points::stretch;
use super::space::Space;
use super::tree::{CentroidTree, NearestLists};
use crate::codes::{link_sketches, sketch};
use crate::distance::code_kernels::{SLOTS, SketchBlock};
use crate::file_format::aligned_zeros;
use crate::widened::squared_length;
use crate::{BuildInput, Cancelled};

/// A list links to another one if it is the second or third choice of at least this many of its rows.
const LINK_VOTES_MIN: usize = 2;
/// A list is far if its centroid is this many times as far from the centre as its rows are from the centroid.
const FAR_RATIO: f32 = 16.0;
/// Factor for the error of the sketch of a far centroid. Such sketches cannot distinguish neighbouring lists,
/// so a search must compare all of these centroids exactly.
const FAR_ERROR_FACTOR: f32 = 6.0;
/// Marks a slot without a row.
pub(super) const NONE: u32 = u32::MAX;

#[derive(Default)]
pub(super) struct EncodedRow {
    pub row: u32,
    pub lists: NearestLists,
    pub hash: u64,
    /// See [`Space::map_row`].
    pub term: f32,
    /// Squared length of the point.
    pub squared_length: f32,
    /// Its place in the first of `lists`.
    pub own: Placement,
    pub copy: Option<Placement>,
}

/// A row in one list.
#[derive(Clone, Copy, Default)]
pub(super) struct Placement {
    pub list: u32,
    /// Squared distance to the centroid.
    pub residual: f32,
    /// Sum of the values of the centroid, each with the sign of the row's bit.
    pub centroid_sum: f32,
}

/// A list during the build.
#[derive(Clone, Default)]
struct OpenList {
    /// Number of used slots, and of the copies among them.
    slots: u32,
    copies: u32,
    open_block: u32,
    term_sum: f64,
    squared_length_sum: f64,
    residual_sum: f64,
    /// The list of each row for which this list is a further choice.
    votes: Vec<u32>,
    /// Its entry in an earlier index, on which the copied sketches depend.
    former: Option<List>,
}

/// Collects the sketches of all lists in the body of the index.
///
/// A slot of an open block contains the bits and factors of a sketch, and the row number in place of its last
/// word.
pub(super) struct ListWriter {
    body: BytesMut,
    layout: BodyLayout,
    width: usize,
    lists: Vec<OpenList>,
    /// The list of each block.
    pub block_lists: Vec<u32>,
    /// By row: the [`Placement::centroid_sum`] of its own sketch, and that of its copy.
    centroid_sums: Vec<[f32; 2]>,
}

impl ListWriter {
    pub fn new(header: &ClustersHeader) -> ListWriter {
        let layout = header.layout();
        ListWriter {
            body: aligned_zeros(layout.blocks.end),
            layout,
            width: header.width(),
            lists: vec![OpenList::default(); header.lists as usize],
            block_lists: Vec::new(),
            centroid_sums: vec![[0.0; 2]; header.rows as usize],
        }
    }

    /// `sketches` contains the own sketch of the row, and then the space for that of its copy.
    pub fn push(&mut self, row: &EncodedRow, sketches: &[u8]) {
        let [number, second, third, ..] = row.lists;
        for other in [second, third].into_iter().filter(|other| *other != number) {
            self.lists[other as usize].votes.push(number);
        }
        let list = &mut self.lists[number as usize];
        if row.term.is_finite() {
            list.term_sum += f64::from(row.term);
            list.squared_length_sum += f64::from(row.squared_length);
            list.residual_sum += f64::from(row.own.residual);
        }
        self.centroid_sums[row.row as usize] =
            [row.own, row.copy.unwrap_or_default()].map(|to| to.centroid_sum);
        let slot = self.next_slot(number, row.row);
        slot.copy_from_slice(&sketches[..slot.len()]);
        if let Some(copy) = row.copy {
            let slot = self.next_slot(copy.list, row.row | COPY);
            slot.copy_from_slice(&sketches[sketches.len() / 2..][..slot.len()]);
        }
    }

    /// Returns the number of copies in all lists.
    pub fn copies(&self) -> u32 {
        self.lists.iter().map(|list| list.copies).sum()
    }

    /// Continues a list of an earlier index. `links` contains new numbers, the strongest link first.
    pub fn keep_list(&mut self, number: u32, former: &List, links: impl Iterator<Item = u32>) {
        let list = &mut self.lists[number as usize];
        list.former = Some(former.clone());
        for (position, link) in links.enumerate() {
            list.votes.extend(std::iter::repeat_n(link, LINK_VOTES_MIN + (LINKS - position) / 4));
        }
    }

    /// Copies a sketch of a [kept list](ListWriter::keep_list).
    pub fn keep_row(&mut self, number: u32, row: u32, block: &SketchBlock<'_>, slot: usize) {
        link_sketches::read_slot(block, slot, self.next_slot(number, row));
    }

    /// Adds a row to a list, and returns the space for its bits and factors.
    fn next_slot(&mut self, number: u32, row: u32) -> &mut [u8] {
        let list = &mut self.lists[number as usize];
        let slot = list.slots as usize % SLOTS;
        if slot == 0 {
            list.open_block = self.block_lists.len() as u32;
            self.block_lists.push(number);
        }
        list.slots += 1;
        list.copies += u32::from(row & COPY != 0);
        let slot_len = self.layout.block_len / SLOTS;
        let start =
            self.layout.blocks.start + list.open_block as usize * self.layout.block_len + slot * slot_len;
        let (sketch, row_number) = self.body[start..start + slot_len].split_at_mut(slot_len - 4);
        row_number.copy_from_slice(&row.to_le_bytes());
        sketch
    }

    /// Returns the body of the index.
    pub fn finish(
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
        let list_links: Vec<_> = self.lists.into_iter().map(|list| strongest_links(list.votes)).collect();
        let link_bytes: &[u8] = bytemuck::cast_slice(list_links.as_flattened());
        self.body[links.start..links.start + link_bytes.len()].copy_from_slice(link_bytes);
        self.body[centre].copy_from_slice(bytemuck::cast_slice(&space.centre));
        self.body[centroid_range].copy_from_slice(bytemuck::cast_slice(centroids));
        for (to, list) in self.body[lists].as_chunks_mut::<{ List::LEN }>().0.iter_mut().zip(&table) {
            to.copy_from_slice(bytemuck::cast_slice(&list.encode()));
        }
        self.body.truncate(blocks.start + self.block_lists.len() * block_len);
        Ok(self.body)
    }

    fn table(&self, centroids: &[f32]) -> Vec<List> {
        let mut end = 0;
        let entries = self.lists.iter().zip(centroids.chunks_exact(self.width)).map(|(list, centroid)| {
            let start = end;
            end += list.slots.div_ceil(SLOTS as u32);
            if let Some(former) = &list.former {
                return List { blocks: start..end, ..*former };
            }
            let count = f64::from((list.slots - list.copies).max(1));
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
        let slot_len = block_len / SLOTS;
        let mut rest = &mut self.body[self.layout.blocks.clone()];
        let mut tasks = Vec::with_capacity(table.len());
        for (entry, list) in table.iter().zip(&self.lists) {
            let blocks = rest.split_off_mut(..entry.blocks.len() * block_len).unwrap_or_default();
            tasks.push((Mutex::new(blocks), list.slots as usize, entry.is_far));
        }
        input.map(&tasks, |(blocks, count, is_far)| {
            let centroid_sums = (!is_far).then_some(&self.centroid_sums[..]);
            let mut blocks = blocks.lock();
            let mut unsorted = blocks[..count * slot_len].to_vec();
            let mut slots: Vec<&mut [u8]> = unsorted.chunks_exact_mut(slot_len).collect();
            slots.sort_by_key(|slot| link_of(slot) & COPY);
            for (block, slots) in blocks.chunks_exact_mut(block_len).zip(slots.chunks_mut(SLOTS)) {
                interleave_block(block, slots, self.width, centroid_sums);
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

/// Returns the lists with the most votes, followed by [`NONE`].
fn strongest_links(mut votes: Vec<u32>) -> [u32; LINKS] {
    votes.sort_unstable();
    let mut lists: Vec<&[u32]> =
        votes.chunk_by(u32::eq).filter(|same| same.len() >= LINK_VOTES_MIN).collect();
    lists.sort_by_key(|same| Reverse(same.len()));
    std::array::from_fn(|position| lists.get(position).map_or(NONE, |same| same[0]))
}

/// Positions of factors after the bits of a sketch.
const ADD: usize = 0;
const ERROR: usize = 2;

fn change_factor(sketch: &mut [u8], width: usize, position: usize, change: impl FnOnce(f32) -> f32) {
    let factor = &mut sketch[sketch::bits_len(width)..].as_chunks_mut::<4>().0[position];
    *factor = change(f32::from_le_bytes(*factor)).to_le_bytes();
}

fn link_of(slot: &[u8]) -> u32 {
    slot.last_chunk().map_or(NONE, |bytes| u32::from_le_bytes(*bytes))
}

/// Writes slots of open blocks into a block for searches.
///
/// A sketch estimates `<q - c, r>` for the query `q`, the centroid `c` and the residual `r`. With
/// `centroid_sums`, the part `<c, r>` becomes part of the constant of the row, so that one lookup table of
/// `q` serves all lists.
fn interleave_block(
    block: &mut [u8],
    slots: &mut [&mut [u8]],
    width: usize,
    centroid_sums: Option<&[[f32; 2]]>,
) {
    let mut rows = [NONE; SLOTS];
    for (slot, row) in slots.iter_mut().zip(&mut rows) {
        *row = link_of(slot);
        if let Some(sums) = centroid_sums {
            let sum = sums[(*row & !COPY) as usize][usize::from(*row & COPY != 0)];
            let scale = sketch::read(slot, width).factors.scale;
            change_factor(slot, width, ADD, |add| add + 2.0 * scale * sum);
        }
    }
    link_sketches::write_blocks(0..slots.len() as u32, width, |slot| &*slots[slot as usize], block);
    let links_start = block.len() - size_of_val(&rows);
    block[links_start..].copy_from_slice(bytemuck::cast_slice(&rows));
}
