//! The input of every index search.

use super::{Distance, RowFilter, Rows};

/// A search for the rows that are nearest to a vector.
#[derive(Clone, Copy, Debug)]
pub struct VectorQuery<'a> {
    /// The rows. An index requires the rows that it was built over.
    pub rows: Rows<'a>,
    /// The distance function.
    pub distance: Distance,
    /// The query vector, packed like a row.
    pub vector: &'a [f32],
    /// The rows that the search may return.
    pub filter: RowFilter<'a>,
    /// A search by codes may omit rows beyond this distance, and then reads fewer vectors.
    pub distance_max: f32,
}

impl<'a> VectorQuery<'a> {
    /// Creates a query that accepts every row.
    #[inline]
    pub fn new(rows: Rows<'a>, distance: Distance, vector: &'a [f32]) -> VectorQuery<'a> {
        VectorQuery { rows, distance, vector, filter: RowFilter::All, distance_max: f32::INFINITY }
    }

    /// Replaces the filter of the query.
    #[inline]
    #[must_use]
    pub fn with_filter(self, filter: RowFilter<'a>) -> VectorQuery<'a> {
        VectorQuery { filter, ..self }
    }

    /// Whether the row exists and passes the filter.
    #[inline]
    pub(crate) fn accepts(&self, row: u32) -> bool {
        (row as usize) < self.rows.len() && self.filter.contains(row)
    }
}
