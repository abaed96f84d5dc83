//! Pages of records in the order of a field.
//!
//! Each segment returns its first rows after the end of the previous page, and the first of these form the
//! page. For a declared field, the values are read from its column and compared as integers, called
//! **ranks**, which sort like the values. Rows without a column value are decoded. Only the rows of the
//! result get a full sort key ([`flotilla_model::order`]).
//!
//! The further fields of an order are read from the payload, for the rows that their rank does not exclude.

use std::collections::BinaryHeap;

use flotilla_index::metered;
use flotilla_meter as meter;
use flotilla_model::aggregate::Datum;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::limits::ORDER_BYTES_MAX;
use flotilla_model::order::{NO_VALUE, OrderBy, sortable_number, sortable_time};
use flotilla_model::record::Payload;
use flotilla_storage::{ColumnBuffers, ColumnValue, Fault, FieldColumn, SegmentView};

/// Number of rows read at a time.
const BLOCK_ROWS: usize = 1_024;

/// A row and its sort key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderedRow {
    /// The sort key: the encoded values, then the key of the record.
    pub sort_key: Vec<u8>,
    /// Index of the segment in the view.
    pub segment: usize,
    /// Row number in the segment.
    pub row: u32,
}

/// Returns the first `limit` live rows after the sort key `after` that pass the filter, in order, and whether
/// there are more.
pub fn scan_ordered(
    segments: &[&dyn SegmentView],
    order: &OrderBy,
    filter: Option<&CompiledFilter>,
    after: Option<&[u8]>,
    limit: usize,
) -> Result<(Vec<OrderedRow>, bool), Fault> {
    let wanted = limit.saturating_add(1);
    let mut page = Vec::new();
    for (number, segment) in segments.iter().enumerate() {
        let first = FirstRows::new(*segment, order, after, wanted)?.find(filter)?;
        page.extend(first.into_iter().map(|(sort_key, row)| OrderedRow { sort_key, segment: number, row }));
        // Sort keys can be long, so those of all segments must not accumulate.
        page.sort_by(metered::compare);
        page.truncate(wanted);
    }
    let more = page.len() > limit;
    page.truncate(limit);
    Ok((page, more))
}

/// Collects the first rows of a segment.
struct FirstRows<'a> {
    segment: &'a dyn SegmentView,
    order: &'a OrderBy,
    after: Option<&'a [u8]>,
    wanted: usize,
    column: Option<FieldColumn>,
    /// The ranks that are after the previous page.
    bound: Bound,
    /// The ranks that count: see [`OrderBy::start`].
    start: Bound,
    ranked: BinaryHeap<(u128, Vec<u8>, u32)>,
    decoded: BinaryHeap<(Vec<u8>, u32)>,
}

/// The ranks of a column that are after a sort key.
enum Bound {
    All,
    None,
    /// Greater ranks; for an equal rank, rows with a greater [tie breaker](OrderBy::tie_breaker).
    Above(u128, Vec<u8>),
}

impl Bound {
    /// Whether a row with this rank can be after the sort key.
    fn includes(&self, rank: u128) -> bool {
        match self {
            Bound::All => true,
            Bound::None => false,
            Bound::Above(bound, _) => rank >= *bound,
        }
    }
}

impl<'a> FirstRows<'a> {
    fn new(
        segment: &'a dyn SegmentView,
        order: &'a OrderBy,
        after: Option<&'a [u8]>,
        wanted: usize,
    ) -> Result<FirstRows<'a>, Fault> {
        let column = segment.column(&order.field)?.filter(|column| column.has_type(order.kind.as_ref()));
        let bound = match (after, &column) {
            (Some(after), Some(column)) => bound(order, column, after)?,
            _ => Bound::All,
        };
        let start = match (&order.start, &column) {
            (Some(start), Some(column)) => self::bound(order, column, start)?,
            _ => Bound::All,
        };
        let ranked = BinaryHeap::new();
        let decoded = BinaryHeap::new();
        Ok(FirstRows { segment, order, after, wanted, column, bound, start, ranked, decoded })
    }

    fn find(mut self, filter: Option<&CompiledFilter>) -> Result<Vec<(Vec<u8>, u32)>, Fault> {
        let segment = self.segment;
        let matching = filter.map(|filter| segment.matching(filter)).transpose()?;
        let mut rows: Box<dyn Iterator<Item = u32> + '_> = match &matching {
            Some(matching) => Box::new(matching.iter()),
            None => segment.live_rows(),
        };
        let mut block = Vec::with_capacity(BLOCK_ROWS);
        let mut scratch = ColumnBuffers::default();
        let mut best: Vec<Option<u128>> = Vec::with_capacity(BLOCK_ROWS);
        loop {
            block.clear();
            block.extend(rows.by_ref().take(BLOCK_ROWS));
            if block.is_empty() {
                return self.finish();
            }
            meter::charge(10 * block.len());
            let Some(column) = self.column.take() else {
                block.iter().try_for_each(|row| self.add_decoded(*row))?;
                continue;
            };
            best.clear();
            best.resize(block.len(), None);
            column.read(&block, &mut scratch, |position, cell| {
                let rank = rank(cell, self.order.is_descending).filter(|rank| self.start.includes(*rank));
                if let (Some(best), Some(rank)) = (best.get_mut(position as usize), rank) {
                    *best = Some(best.map_or(rank, |best| best.min(rank)));
                }
            });
            for (row, rank) in block.iter().zip(&best) {
                match rank {
                    _ if column.is_unindexed(*row) => self.add_decoded(*row)?,
                    Some(rank) => self.rank(*row, *rank)?,
                    None => self.add_without_value(*row)?,
                }
            }
            self.column = Some(column);
        }
    }

    /// Adds a row with a rank.
    fn rank(&mut self, row: u32, rank: u128) -> Result<(), Fault> {
        let is_after = match &self.bound {
            Bound::All => true,
            Bound::None => false,
            Bound::Above(bound, _) if rank != *bound => rank > *bound,
            Bound::Above(_, tie_breaker) => self.tie_breaker(row)? > *tie_breaker,
        };
        if !is_after {
            return Ok(());
        }
        if self.ranked.len() >= self.wanted {
            // Read the tie breaker only if the ranks are equal.
            let Some((worst, tie_breaker, _)) = self.ranked.peek() else { return Ok(()) };
            if rank > *worst || rank == *worst && self.tie_breaker(row)? >= *tie_breaker {
                return Ok(());
            }
            self.ranked.pop();
        }
        self.ranked.push((rank, self.tie_breaker(row)?, row));
        Ok(())
    }

    fn tie_breaker(&self, row: u32) -> Result<Vec<u8>, Fault> {
        let key = self.segment.key(row)?;
        if self.order.then_by.is_empty() {
            return Ok(key.to_bytes());
        }
        Ok(self.order.tie_breaker(&self.segment.payload(row)?, &key))
    }

    /// Adds a row without a value, which sorts last.
    fn add_without_value(&mut self, row: u32) -> Result<(), Fault> {
        if self.ranked.len() >= self.wanted {
            return Ok(());
        }
        let mut sort_key = vec![NO_VALUE];
        sort_key.extend(self.tie_breaker(row)?);
        self.add_sort_key(sort_key, row);
        Ok(())
    }

    /// Adds a row whose value must be decoded from the payload.
    fn add_decoded(&mut self, row: u32) -> Result<(), Fault> {
        let payload = if self.order.needs_payload() { self.segment.payload(row)? } else { Payload::new() };
        let sort_key = self.order.position(&payload, &self.segment.key(row)?);
        self.add_sort_key(sort_key, row);
        Ok(())
    }

    fn add_sort_key(&mut self, sort_key: Vec<u8>, row: u32) {
        meter::charge(50 + sort_key.len());
        if self.after.is_some_and(|after| sort_key.as_slice() <= after) {
            return;
        }
        if self.decoded.len() >= self.wanted {
            if self.decoded.peek().is_none_or(|(worst, _)| sort_key >= *worst) {
                return;
            }
            self.decoded.pop();
        }
        self.decoded.push((sort_key, row));
    }

    fn finish(self) -> Result<Vec<(Vec<u8>, u32)>, Fault> {
        let mut found = self.decoded.into_vec();
        let ranked = self.ranked.into_sorted_vec();
        let values = match &self.column {
            Some(column) => values(column, self.order, &ranked)?,
            None => vec![],
        };
        found.extend(
            metered::each(100, ranked).zip(values).map(|((_, key, row), value)| ([value, key].concat(), row)),
        );
        found.sort_unstable_by(metered::compare);
        found.truncate(self.wanted);
        Ok(found)
    }
}

/// Returns an integer that sorts like the value within one column.
fn rank(cell: ColumnValue, is_descending: bool) -> Option<u128> {
    let rank = match cell {
        ColumnValue::Integer(integer) => sortable_number(Datum::Whole(i128::from(integer))),
        ColumnValue::Unsigned(integer) => sortable_number(Datum::Whole(i128::from(integer))),
        ColumnValue::Float(float) => sortable_number(Datum::Float(float)),
        ColumnValue::Time(micros) => u128::from(sortable_time(micros)),
        ColumnValue::Bool(truth) => u128::from(truth),
        // Terms have odd ranks. An even rank represents a text between two terms of the column.
        ColumnValue::Term(term) => u128::from(term) * 2 + 1,
        ColumnValue::Map => return None,
    };
    Some(if is_descending { !rank } else { rank })
}

/// Returns the encoded values for the sort keys of these rows, in order of rank.
fn values(
    column: &FieldColumn,
    order: &OrderBy,
    ranked: &[(u128, Vec<u8>, u32)],
) -> Result<Vec<Vec<u8>>, Fault> {
    let Some(class) = column.class() else { return Ok(vec![]) };
    if class != 3 {
        let values = ranked.iter().map(|(rank, ..)| {
            let bytes = rank.to_be_bytes();
            let width = match class {
                1 => 1,
                4 => 8,
                _ => 16,
            };
            let class = if order.is_descending { !class } else { class };
            let mut value = vec![class];
            value.extend_from_slice(&bytes[16 - width..]);
            value
        });
        return Ok(values.collect());
    }
    let mut ordinals: Vec<u64> = ranked.iter().map(|(rank, ..)| term_ordinal(*rank, order)).collect();
    ordinals.sort_unstable();
    ordinals.dedup();
    let mut encoded = Vec::with_capacity(ordinals.len());
    column.texts(&ordinals, |text| encoded.push(order.encode(Datum::Text(text)).unwrap_or_default()))?;
    let values = ranked.iter().map(|(rank, ..)| {
        let index = ordinals.binary_search(&term_ordinal(*rank, order)).ok();
        let value = index.and_then(|index| encoded.get(index)).cloned().unwrap_or_default();
        meter::charge(value.len());
        value
    });
    Ok(values.collect())
}

/// Returns the ordinal of the term that has this rank in a text column.
fn term_ordinal(rank: u128, order: &OrderBy) -> u64 {
    let ascending = if order.is_descending { !rank } else { rank };
    u64::try_from((ascending - 1) / 2).unwrap_or(u64::MAX)
}

/// Returns the ranks of the column that are after the sort key `after`.
fn bound(order: &OrderBy, column: &FieldColumn, after: &[u8]) -> Result<Bound, Fault> {
    let Some((value, key)) = order.split(after) else { return Ok(Bound::All) };
    // Records without a value are last, so no record with a value is after them.
    let (Some(value), Some(class)) = (value, column.class()) else { return Ok(Bound::None) };
    let (after_class, rest) = value.split_first().map_or((0, &[][..]), |(class, rest)| (*class, rest));
    if after_class != class {
        let is_after = (class > after_class) != order.is_descending;
        return Ok(if is_after { Bound::All } else { Bound::None });
    }
    let rank = match class {
        3 => {
            // Terms in a column are never longer than the part of a text that is used for sorting, so the
            // sort key contains the whole term.
            debug_assert!(rest.len() <= 2 * ORDER_BYTES_MAX + 2);
            let term = unescaped(rest);
            match column.ordinal_of(&term)? {
                Ok(ordinal) => u128::from(ordinal) * 2 + 1,
                Err(next) => u128::from(next) * 2,
            }
        }
        _ => rest.iter().fold(0, |rank, byte| rank << 8 | u128::from(*byte)),
    };
    Ok(Bound::Above(if order.is_descending { !rank } else { rank }, key.to_vec()))
}

/// Decodes a text from a sort key.
fn unescaped(escaped: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(escaped.len());
    let mut rest = escaped.iter().copied();
    while let Some(byte) = rest.next() {
        if byte == 0 && rest.next() != Some(0xff) {
            break;
        }
        bytes.push(byte);
    }
    bytes
}
