//! Aggregations: computes metrics and groups over the matching records of one partition. The results of
//! several partitions can be merged.
//!
//! ```text
//! segment -> matching rows, in blocks -> the cells of each field ([`field_reader`])
//!         -> a tree of collectors, one per aggregation ([`collect`]) -> mergeable results ([`results`])
//! ```
//!
//! **Invariants.** The result depends only on the live rows, not on whether their segment is growing or
//! sealed. The values of a declared field are read from its column if it exists, otherwise from payloads,
//! with the same result. The collectors and the results [reserve](meter::reserve) their memory.
//!
//! The router converts the merged results to their final form.

mod collect;
mod field_reader;
mod prefixes;
mod results;
#[cfg(test)]
mod tests;

use flotilla_meter as meter;
use flotilla_model::aggregate::{
    AggregationKind, Datum, Group, GroupName, Groups, NamedAggregation, PartialAggregation, PartialResult,
    ResultMismatch,
};
use flotilla_model::filter::CompiledFilter;
use flotilla_model::limits::{GROUPS_MAX, MESSAGE_BYTES_MAX};
use flotilla_storage::{Fault, SegmentView};

use self::collect::Collector;
use self::field_reader::FieldReaders;

/// Number of rows read at a time.
const BLOCK_ROWS: usize = 1_024;
/// Cost of reading a term from the dictionary, in rows of a column.
const ROWS_PER_TERM: usize = 16;

/// The reason why an aggregation failed.
#[derive(Debug, thiserror::Error)]
pub enum AggregateError {
    /// A segment cannot be read.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The aggregation exceeds a limit.
    #[error("{0}")]
    TooLarge(String),
}

impl From<ResultMismatch> for AggregateError {
    fn from(mismatch: ResultMismatch) -> AggregateError {
        AggregateError::TooLarge(mismatch.to_string())
    }
}

/// Aggregates the live records that pass the filter.
///
/// # Errors
/// See [`AggregateError`].
pub fn aggregate(
    segments: &[&dyn SegmentView],
    aggregations: &[NamedAggregation],
    filter: Option<&CompiledFilter>,
) -> Result<PartialResult, AggregateError> {
    let mut result = PartialResult::new(aggregations);
    let mut reserved_bytes = 0;
    for segment in segments {
        result.merge(count(*segment, aggregations, filter, &mut reserved_bytes)?)?;
        // The collectors of the segment are dropped, and only the result remains.
        meter::release(reserved_bytes);
        reserved_bytes = result.bytes();
        meter::reserve(reserved_bytes);
    }
    for (partial, named) in result.aggregations.iter_mut().zip(aggregations) {
        limit_sent_groups(partial, named);
    }
    if result.bytes() > MESSAGE_BYTES_MAX / 2 {
        let message = format!(
            "the aggregation result of one partition has {} bytes, at most {} are allowed: narrow the filter, order the \
             groups by value, or request fewer groups or metrics",
            result.bytes(),
            MESSAGE_BYTES_MAX / 2
        );
        return Err(AggregateError::TooLarge(message));
    }
    Ok(result)
}

fn count(
    segment: &dyn SegmentView,
    aggregations: &[NamedAggregation],
    filter: Option<&CompiledFilter>,
    reserved_bytes: &mut usize,
) -> Result<PartialResult, AggregateError> {
    if let Some(result) = count_from_terms(segment, aggregations, filter)? {
        return Ok(result);
    }
    // Each iterator type gets its own loop, because dynamic dispatch would be a significant part of the cost
    // per row.
    match filter.map(|filter| segment.matching(filter)).transpose()? {
        Some(matching) => count_rows(segment, aggregations, matching.iter(), reserved_bytes),
        None if segment.live() == segment.rows() => {
            count_rows(segment, aggregations, 0..segment.rows(), reserved_bytes)
        }
        None => count_rows(segment, aggregations, segment.live_rows(), reserved_bytes),
    }
}

/// Aggregates these rows, which must be in ascending order.
fn count_rows(
    segment: &dyn SegmentView,
    aggregations: &[NamedAggregation],
    mut rows: impl Iterator<Item = u32>,
    reserved_bytes: &mut usize,
) -> Result<PartialResult, AggregateError> {
    let mut readers = FieldReaders::open(segment, aggregations)?;
    let mut collectors: Vec<Collector<'_>> =
        aggregations.iter().map(|named| Collector::new(named, &mut readers, 1)).collect::<Result<_, _>>()?;
    let mut records = 0;
    let mut block = Vec::with_capacity(BLOCK_ROWS);
    // At the top level, all rows are in group 0.
    let mut ungrouped: Vec<(u32, u32)> = Vec::with_capacity(BLOCK_ROWS);
    loop {
        block.clear();
        block.extend(rows.by_ref().take(BLOCK_ROWS));
        if block.is_empty() {
            break;
        }
        meter::charge(block.len());
        records += block.len() as u64;
        readers.load(segment, &block)?;
        if ungrouped.len() != block.len() {
            ungrouped.clear();
            ungrouped.extend((0..block.len() as u32).map(|position| (position, 0)));
        }
        for collector in &mut collectors {
            collector.collect(&ungrouped, &mut readers, reserved_bytes)?;
        }
    }
    let mut partials = Vec::with_capacity(collectors.len());
    for collector in collectors {
        partials.extend(collector.into_partials(&readers, 1, reserved_bytes)?);
    }
    Ok(PartialResult { records, aggregations: partials })
}

/// Returns a result that the segment can provide without reading rows: the number of rows per term, if no row
/// is excluded.
fn count_from_terms(
    segment: &dyn SegmentView,
    aggregations: &[NamedAggregation],
    filter: Option<&CompiledFilter>,
) -> Result<Option<PartialResult>, AggregateError> {
    let records = u64::from(segment.live());
    let mut partials = Vec::with_capacity(aggregations.len());
    for NamedAggregation { aggregation, .. } in aggregations {
        let is_plain = matches!(aggregation.kind, AggregationKind::Terms { prefix: 0, .. });
        let field = aggregation.field.as_ref().filter(|_| {
            is_plain && filter.is_none() && aggregation.nested.is_empty() && segment.live() == segment.rows()
        });
        let Some(field) = field else { return Ok(None) };
        if !segment.column(&field.name)?.is_some_and(|column| column.has_type(field.kind.as_ref())) {
            return Ok(None);
        }
        let terms_max = segment.rows() as usize / ROWS_PER_TERM;
        let Some(counts) = segment.term_counts(&field.name, terms_max)? else { return Ok(None) };
        let mut list = Vec::with_capacity(counts.terms.len());
        let mut other_count = 0;
        for (text, count) in counts.terms {
            meter::charge(50 + text.len());
            match GroupName::of(Datum::Text(&text), 0) {
                Some(name) => list.push(Group { name, count, count_error_max: 0, nested: vec![] }),
                None => other_count += count,
            }
        }
        let missing_count = records.saturating_sub(counts.rows);
        partials.push(PartialAggregation::Groups(Groups { other_count, missing_count, ..Groups::of(list)? }));
    }
    Ok(Some(PartialResult { records, aggregations: partials }))
}

/// Reserves memory for the current segment, and adds it to `reserved_bytes`.
fn reserve(bytes: usize, reserved_bytes: &mut usize) {
    meter::reserve(bytes);
    *reserved_bytes += bytes;
}

/// Returns the error for more than [`GROUPS_MAX`] groups.
fn too_many_groups(name: &str) -> AggregateError {
    AggregateError::TooLarge(format!(
        "aggregation `{name}` has more than {GROUPS_MAX} groups in one partition: narrow the filter, or use \
         coarser groups"
    ))
}

/// Limits the number of groups that are sent to the router, including nested groups.
fn limit_sent_groups(partial: &mut PartialAggregation, named: &NamedAggregation) {
    let PartialAggregation::Groups(groups) = partial else { return };
    if let AggregationKind::Terms { order, .. } = named.aggregation.kind {
        groups.truncate_partial(named.aggregation.partition_groups_max(), order);
    }
    for group in &mut groups.list {
        meter::charge(10 + 5 * group.nested.len());
        for (partial, named) in group.nested.iter_mut().zip(&named.aggregation.nested) {
            limit_sent_groups(partial, named);
        }
    }
}
