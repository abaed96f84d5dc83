//! The filter of a search, with the rows of each segment that pass it.
//!
//! A segment counts each evaluation as another use of the filter, and copies the codes of the rows once a
//! filter is repeated. A search that visits a segment several times therefore evaluates the filter only once.

use std::cell::OnceCell;

use flotilla_model::filter::CompiledFilter;
use flotilla_storage::{Fault, FilterMatches, SegmentView};

/// See the module.
pub(super) struct RoundFilter<'a> {
    pub(super) filter: &'a CompiledFilter,
    /// The rows by position of the segment.
    rows: Vec<OnceCell<FilterMatches>>,
}

impl<'a> RoundFilter<'a> {
    /// Creates the filter for a view with this number of segments.
    pub(super) fn new(filter: &'a CompiledFilter, segments: usize) -> RoundFilter<'a> {
        RoundFilter { filter, rows: vec![OnceCell::new(); segments] }
    }

    /// Creates the filter with the rows that pass it in each segment.
    pub(super) fn with_rows(filter: &'a CompiledFilter, rows: Vec<FilterMatches>) -> RoundFilter<'a> {
        RoundFilter { filter, rows: rows.into_iter().map(OnceCell::from).collect() }
    }

    /// Returns the live rows that pass the filter in `segment`, which has this position in the view.
    pub(super) fn matching(
        &self,
        position: usize,
        segment: &dyn SegmentView,
    ) -> Result<FilterMatches, Fault> {
        let evaluated = self.rows.get(position);
        if let Some(rows) = evaluated.and_then(OnceCell::get) {
            return Ok(rows.clone());
        }
        let rows = segment.matching(self.filter)?;
        if let Some(evaluated) = evaluated {
            evaluated.get_or_init(|| rows.clone());
        }
        Ok(rows)
    }
}
