//! Layers: the vectors and the words that [patches](crate::patches) have given to some rows of a segment.
//!
//! The indexes of a segment never change, so they still contain the former values. A layer is a small index
//! of one vector or one text field. The newest layer with a row has its present value, and a search skips
//! that row in the older layers and in the segment's own index. The newest layers are in memory.

use std::sync::Arc;

use flotilla_index::{Bitset, metered};
use flotilla_meter as meter;

use crate::{Fault, FilterMatches, MaskedSegment, SegmentView, WordIndex};

/// The new values of one vector for some rows of a segment.
#[derive(Clone)]
pub struct VectorLayer {
    /// Has one live row for each of `rows`, with its key. A row without the vector removes it.
    pub(crate) segment: Arc<dyn SegmentView>,
    pub(crate) rows: Arc<[u32]>,
}

/// Some live rows of a segment, which one index of a vector serves.
pub struct VectorSource<'a> {
    /// Only its keys and its values of the vector are valid.
    pub view: Arc<dyn SegmentView + 'a>,
    /// The row in the segment of each row of `view`; `None` if they are equal.
    rows: Option<Arc<[u32]>>,
}

impl<'a> VectorSource<'a> {
    /// Divides the live rows among the stored values, which are first, and the layers of the vector.
    ///
    /// # Errors
    /// If a key is damaged.
    pub fn of(segment: &'a dyn SegmentView, vector: &str) -> Result<Vec<VectorSource<'a>>, Fault> {
        meter::charge(segment.rows() as usize / 32);
        let mut remaining = Bitset::full(segment.rows() as usize);
        metered::each(2, segment.dead_rows()).for_each(|row| _ = remaining.remove(row));
        let mut sources = Vec::new();
        for VectorLayer { segment: layer, rows } in segment.vector_layers(vector)?.into_iter().rev() {
            meter::charge(2 * rows.len());
            let present = (0..).zip(&*rows).filter(|(_, row)| remaining.remove(**row));
            let shown = Bitset::with_rows(rows.len(), present.map(|(position, _)| position));
            let view = match shown.count() {
                0 => continue,
                count if count == rows.len() => layer,
                _ => Arc::new(MaskedSegment::new(layer, shown)),
            };
            sources.push(VectorSource { view, rows: Some(rows) });
        }
        sources.push(VectorSource { view: Arc::new(MaskedSegment::new(segment, remaining)), rows: None });
        sources.reverse();
        Ok(sources)
    }

    /// Converts a row of the view to one of the segment.
    pub fn segment_row(&self, row: u32) -> u32 {
        self.rows.as_ref().map_or(row, |rows| rows[row as usize])
    }

    /// Converts the result of a filter in the segment to live rows of the view.
    pub fn select(&self, matches: &FilterMatches) -> FilterMatches {
        let Some(rows) = &self.rows else { return self.view.live_among(matches.clone()) };
        meter::charge(2 * rows.len());
        let passing = (0..).zip(&**rows).filter(|(_, row)| matches.contains(**row));
        self.view.live_among(Bitset::with_rows(rows.len(), passing.map(|(position, _)| position)).into())
    }
}

/// The new words of one text field for some rows of a part.
#[derive(Clone, Debug)]
pub struct WordLayer {
    pub(crate) rows: Arc<Bitset>,
    /// Numbers the rows like the index of the part. The other rows have no words.
    pub(crate) index: Arc<WordIndex>,
}

/// The index of a text field for some adjacent rows of a segment.
#[derive(Clone, Debug)]
pub struct WordIndexPart {
    /// The row of the segment that is row 0 of the index.
    pub base: u32,
    /// Also contains the deleted rows, and the former words of the rows of the layers.
    pub index: Arc<WordIndex>,
    /// The oldest is first.
    pub(crate) layers: Vec<WordLayer>,
}

/// The index of a part, or one of its layers.
#[derive(Debug)]
pub struct WordSource<'a> {
    /// Also contains the deleted and the outdated rows.
    pub index: &'a WordIndex,
    /// The rows for which it has the present words; `None` for all rows of the part.
    pub present: Option<Bitset>,
    /// The rows for which it has former words.
    pub outdated: Bitset,
}

impl WordIndexPart {
    /// Iterates over the index and its layers.
    pub fn indexes(&self) -> impl Iterator<Item = &WordIndex> {
        std::iter::once(&*self.index).chain(self.layers.iter().map(|layer| &*layer.index))
    }

    /// Divides the rows among the index and its layers.
    pub fn sources(&self) -> Vec<WordSource<'_>> {
        if self.layers.is_empty() {
            return vec![WordSource { index: &self.index, present: None, outdated: Bitset::new(0) }];
        }
        let all = Bitset::full(self.index.rows() as usize);
        let mut newer = Bitset::new(all.len());
        let layers = self.layers.iter().rev().map(|layer| (&*layer.index, &*layer.rows));
        let sources = layers.chain([(&*self.index, &all)]).map(|(index, rows)| {
            meter::charge(all.len() / 16);
            let mut present = rows.clone();
            present.and_not(&newer);
            let mut outdated = rows.clone();
            outdated.and(&newer);
            newer.or(rows);
            WordSource { index, present: Some(present), outdated }
        });
        sources.collect()
    }
}
