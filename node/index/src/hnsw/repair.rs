//! Makes every row reachable, except rows that are equal to an earlier one.
//!
//! The selection of links can leave a vertex or a whole cluster without incoming links. So one thread marks
//! all vertices of layer 0 that are reachable from the entry. For each remaining row, it adds a link from a
//! near reachable vertex with a free slot. If all are full, it changes the last link `v -> w` of the nearest
//! one to `v -> row -> w`. Reachable vertices stay reachable, so one pass over the rows is sufficient.

use super::super::{Bitset, Cancelled, Duplicates, Progress};
use super::beam::{BeamSize, Scratch};
use super::layer::{Layer, NONE};
use super::metric::RowMetric;
use super::query_distance::QueryDistance as _;

/// Number of reachable vertices that are checked for a free slot.
const NEAREST: usize = 16;

/// Makes every row of layer 0 reachable from `entry`.
pub(super) fn make_reachable<M: RowMetric>(
    layer: &mut BottomLayer,
    entry: u32,
    metric: &M,
    duplicates: Duplicates<'_>,
    progress: &Progress,
) -> Result<(), Cancelled> {
    let mut reached = Bitset::new(layer.len());
    let mut scratch = Scratch::default();
    mark_reachable(layer, entry, &mut reached);
    for row in 0..layer.len() as u32 {
        if reached.contains(row) || !duplicates.is_first(row) {
            continue;
        }
        progress.advance(0)?;
        let mut nearest: Vec<u32> = layer.links(row).filter(|link| reached.contains(*link)).collect();
        if !nearest.iter().any(|vertex| layer.add_link(*vertex, row)) {
            nearest.push(entry);
            let mut probe = metric.from(row);
            scratch.starts.clear();
            scratch.starts.extend(nearest.iter().map(|vertex| (*vertex, probe.one(*vertex))));
            scratch.search_layer(layer, &mut probe, BeamSize { k: NEAREST, width: NEAREST }, &[]);
            link_row(layer, row, scratch.beam.found().map(|(vertex, _)| vertex));
        }
        mark_reachable(layer, row, &mut reached);
    }
    Ok(())
}

/// Marks `start` and all vertices that are reachable from it.
fn mark_reachable(layer: &BottomLayer, start: u32, reached: &mut Bitset) {
    let mut stack = vec![start];
    reached.insert(start);
    while let Some(vertex) = stack.pop() {
        stack.extend(layer.links(vertex).filter(|link| reached.insert(*link)));
    }
}

/// Adds a link to `row` from one of `nearest`. All of these are reachable and sorted by distance.
fn link_row(layer: &mut BottomLayer, row: u32, nearest: impl Iterator<Item = u32>) {
    let mut nearest = nearest.peekable();
    let Some(&closest) = nearest.peek() else { return };
    if nearest.any(|vertex| layer.add_link(vertex, row)) {
        return;
    }
    let displaced = layer.replace_last(closest, row);
    if layer.links(row).all(|link| link != displaced) && !layer.add_link(row, displaced) {
        layer.replace_last(row, displaced);
    }
}

/// Layer 0 during its repair. As a [`Layer`], it has only the essential links, so a new link may replace one
/// of the others.
pub(super) struct BottomLayer {
    pub slots: Vec<u32>,
    /// Number of essential links of each row.
    essential: Vec<u16>,
    stride: usize,
}

impl BottomLayer {
    /// `rows` and `links` belong to the members of the layer; the other of the `len` rows have no links. Each
    /// item of `links` contains the number of essential links, and all links.
    pub(super) fn new(
        len: usize,
        stride: usize,
        rows: &[u32],
        links: impl Iterator<Item = (usize, Vec<u32>)>,
    ) -> BottomLayer {
        let mut layer = BottomLayer { slots: vec![NONE; len * stride], essential: vec![0; len], stride };
        for (row, (essential, links)) in rows.iter().zip(links) {
            layer.essential[*row as usize] = essential as u16;
            for (slot, link) in layer.block_mut(*row).iter_mut().zip(links) {
                *slot = rows[link as usize];
            }
        }
        layer
    }

    fn block_mut(&mut self, vertex: u32) -> &mut [u32] {
        &mut self.slots[vertex as usize * self.stride..][..self.stride]
    }

    /// Adds an essential link, unless all slots contain such links.
    pub(super) fn add_link(&mut self, vertex: u32, link: u32) -> bool {
        let essential = usize::from(self.essential[vertex as usize]);
        let others = &mut self.block_mut(vertex)[essential..];
        let Some(last) = others.len().checked_sub(1) else { return false };
        let position = others.iter().position(|other| *other == link || *other == NONE).unwrap_or(last);
        others[position] = link;
        others[..=position].rotate_right(1);
        self.essential[vertex as usize] += 1;
        true
    }

    /// Replaces the last link of a vertex without free slots, and returns the old link.
    pub(super) fn replace_last(&mut self, vertex: u32, link: u32) -> u32 {
        self.block_mut(vertex).last_mut().map_or(NONE, |slot| std::mem::replace(slot, link))
    }
}

impl Layer for BottomLayer {
    fn len(&self) -> usize {
        self.essential.len()
    }

    #[inline]
    fn row(&self, vertex: u32) -> u32 {
        vertex
    }

    #[inline]
    fn links(&self, vertex: u32) -> impl Iterator<Item = u32> + '_ {
        let essential = usize::from(self.essential[vertex as usize]);
        self.slots[vertex as usize * self.stride..][..essential].iter().copied()
    }

    fn prefetch_links(&self, _: u32) {}
}
