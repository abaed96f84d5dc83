//! Searches segments in which patches have changed the vector: each [`VectorSource`] counts as a segment, and
//! so gets its own plan.

use flotilla_index::Bitset;
use flotilla_storage::{Fault, FilterMatches, SegmentView, SparseStats, VectorSource};

use super::{PartitionSearch, PlanReport, RoundFilter, SearchResult, SearchRound};

/// Whether the search needs [`run_round`].
pub(super) fn are_needed(segments: &[&dyn SegmentView], search: &PartitionSearch) -> bool {
    search.is_by_vector() && segments.iter().any(|segment| segment.has_vector_layers(search.column_name()))
}

/// Runs one pass of `search` over the sources. The result refers to the rows of `segments`.
pub(super) fn run_round(
    segments: &[&dyn SegmentView],
    round: SearchRound<'_>,
    search: impl FnOnce(&[&dyn SegmentView], SearchRound<'_>) -> Result<SearchResult, Fault>,
) -> Result<SearchResult, Fault> {
    let vector = round.search.column_name();
    // Each source with the position of its segment; `None` for a segment without layers.
    let mut sources = Vec::new();
    for (position, segment) in segments.iter().enumerate() {
        if segment.has_vector_layers(vector) {
            sources.extend(
                VectorSource::of(*segment, vector)?.into_iter().map(|source| (position, Some(source))),
            );
        } else {
            sources.push((position, None));
        }
    }
    let mut views: Vec<&dyn SegmentView> = Vec::new();
    let mut accepted = Vec::new();
    for (position, source) in &sources {
        views.push(source.as_ref().map_or(segments[*position], |source| &*source.view));
        if let Some(filter) = round.filter {
            let rows = filter.matching(*position, segments[*position])?;
            accepted.push(source.as_ref().map(|source| source.select(&rows)).unwrap_or(rows));
        }
    }
    let filter = round.filter.map(|filter| RoundFilter::with_rows(filter.filter, accepted));
    let mut result = search(&views, SearchRound { filter: filter.as_ref(), ..round })?;
    for hit in result.hits.iter_mut().chain(&mut result.last_hit) {
        let (position, source) = &sources[hit.segment];
        hit.segment = *position;
        hit.row = source.as_ref().map_or(hit.row, |source| source.segment_row(hit.row));
        hit.version = segments[*position].version(hit.row);
    }
    result.plan.segments = segments.len() as u64;
    let mut reports = std::mem::take(&mut result.segment_plans).into_iter();
    if reports.len() > 0 {
        for own in sources.chunk_by(|a, b| a.0 == b.0) {
            let own: Vec<PlanReport> = reports.by_ref().take(own.len()).collect();
            result.segment_plans.push(PlanReport { rounds: 0, segments: 0, ..PlanReport::of_round(&own) });
        }
    }
    Ok(result)
}

/// Like [`SegmentView::add_sparse_stats`], with the patched vectors.
pub(super) fn add_sparse_stats(
    segment: &dyn SegmentView,
    vector: &str,
    rows: Option<&FilterMatches>,
    stats: &mut SparseStats,
) -> Result<(), Fault> {
    segment.add_sparse_stats(vector, rows, stats)?;
    if !segment.has_vector_layers(vector) {
        return Ok(());
    }
    // The segment has cached the sums of all its rows, so only the patched ones are counted.
    let mut patched = Bitset::new(segment.rows() as usize);
    for layer in VectorSource::of(segment, vector)?.iter().skip(1) {
        let selected = rows.map(|rows| layer.select(rows));
        layer.view.add_sparse_stats(vector, selected.as_ref(), stats)?;
        let counted =
            layer.view.live_rows().filter(|row| selected.as_ref().is_none_or(|rows| rows.contains(*row)));
        counted.for_each(|row| _ = patched.insert(layer.segment_row(row)));
    }
    let mut former = stats.emptied();
    segment.add_sparse_stats(vector, Some(&patched.into()), &mut former)?;
    stats.subtract(&former);
    Ok(())
}
