//! Makes every row reachable, except rows that are equal to an earlier one.
//!
//! The selection of links can leave a vertex or a whole cluster without incoming links. So one thread marks all vertices of
//! layer 0 that are reachable from the entry. For each remaining row, it adds a link from a near reachable vertex with a free
//! slot. If all are full, it changes the last link `v -> w` of the nearest one to `v -> row -> w`. Reachable vertices stay
//! reachable, so one pass over the rows is sufficient.

use super::super::{Bitset, Cancelled, Duplicates, Progress};
use super::beam::{BeamSize, Scratch};
use super::build::BottomLayer;
use super::layer::{Layer, QueryDistance as _};
use super::metric::RowMetric;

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
