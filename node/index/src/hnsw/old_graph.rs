//! The kept vertices of an old graph, with the row numbers of the new graph that extends it.

use super::super::{BaseIndex, Duplicates};
use super::NONE;
use super::format::{FrozenLayer, Graph};
use super::layer::Layer as _;

/// An old graph during the build of a new one.
pub(super) struct OldGraph<'a> {
    layers: Vec<FrozenLayer<'a>>,
    duplicates: Duplicates<'a>,
    kept: &'a [u32],
    /// The new row of each old row; [`NONE`] for removed rows.
    new_rows: Vec<u32>,
}

impl<'a> OldGraph<'a> {
    /// Returns `None` if the graph cannot be extended: it has only one layer, or does not have `links_max` links per vertex.
    pub fn new(base: &BaseIndex<'a, Graph>, links_max: usize) -> Option<OldGraph<'a>> {
        let view = base.index.view();
        let layers: Vec<FrozenLayer<'a>> = (0..view.layers()).map(|number| view.layer(number)).collect();
        let mut new_rows = vec![NONE; base.index.len()];
        for (new, old) in (0..).zip(base.kept) {
            *new_rows.get_mut(*old as usize)? = new;
        }
        let is_extensible = layers.len() > 1 && layers.first()?.stride == links_max;
        is_extensible.then(|| OldGraph { layers, duplicates: view.duplicates(), kept: base.kept, new_rows })
    }

    /// Number of kept rows.
    pub fn rows(&self) -> u32 {
        self.kept.len() as u32
    }

    /// Whether this row of the new graph is a kept vertex. A kept row is not, if it was equal to a removed one.
    pub fn has_vertex(&self, row: u32) -> bool {
        self.kept.get(row as usize).is_some_and(|old| self.duplicates.is_first(*old))
    }

    /// Returns the highest layer of each kept row.
    pub fn tops(&self) -> Vec<usize> {
        let mut tops = vec![0; self.kept.len()];
        for (number, layer) in self.layers.iter().enumerate().skip(1) {
            for old in layer.rows {
                let row = self.new_rows.get(*old as usize).copied().unwrap_or(NONE);
                if let Some(top) = tops.get_mut(row as usize) {
                    *top = number;
                }
            }
        }
        tops
    }

    /// Replaces the contents of `linked` by the rows that a kept row links to on a layer. For a link to a removed row, adds the rows
    /// that the removed row links to. Returns whether there was such a link.
    pub fn links(&self, number: usize, row: u32, linked: &mut Vec<u32>) -> bool {
        linked.clear();
        let Some((layer, vertex)) = self.vertex(number, row) else { return false };
        let new_row =
            |link: u32| self.new_rows.get(layer.row(link) as usize).copied().filter(|row| *row != NONE);
        let mut has_removed = false;
        for link in layer.links(vertex) {
            match new_row(link) {
                Some(row) => linked.push(row),
                None => {
                    has_removed = true;
                    linked.extend(layer.links(link).filter_map(new_row));
                }
            }
        }
        has_removed
    }

    fn vertex(&self, number: usize, row: u32) -> Option<(&FrozenLayer<'a>, u32)> {
        let (layer, old) = (self.layers.get(number)?, *self.kept.get(row as usize)?);
        let vertex = if number == 0 { old } else { layer.rows.binary_search(&old).ok()? as u32 };
        Some((layer, vertex))
    }
}
