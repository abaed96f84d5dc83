//! Reads pages of records: finds the rows of a page and encodes them.
//!
//! Short reads run on the calling task, because a switch to a CPU thread and back would take longer.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_model::filter::CompiledFilter;
use flotilla_model::ids::LogIndex;
use flotilla_model::order::OrderBy;
use flotilla_model::schema::CollectionSpec;
use flotilla_port::budget::Reservation;
use flotilla_port::schedule;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::key_to_wire;
use flotilla_proto::shard;
use flotilla_query::KeyRange;
use flotilla_storage::{Fault, View};

use super::compute::try_read_inline;
use super::read_view::ReadView;
use super::record_encoder::{EncodedRecords, encode_rows, encode_table};
use super::{ReadTerms, RecordParts, Replica};

/// At most this number of records are encoded on the calling task.
pub(super) const INLINE_ROWS_MAX: usize = 16;

/// A page ends with the record that exceeds this size in bytes. The router keeps one page of each partition.
const PAGE_BYTES: usize = 8 << 20;

/// A filter that examines at most this number of index values (about 0.1 ms) runs on the calling task.
/// Measured on 2026-11-23 with one core and an equality filter that matches one of 500,000 rows: see
/// `benches/results/scan-threshold.txt`.
const INLINE_VALUES_MAX: u64 = 32_000;

/// Whether indexes can evaluate the filter on this view, and at a low cost.
fn is_cheap(view: &View, filter: &CompiledFilter) -> bool {
    schedule::try_inline(|| {
        let costs = view.segments().map(|segment| segment.cost(filter));
        view.segments().all(|segment| segment.evaluates_cheaply(filter))
            && costs.fold(0, u64::saturating_add) <= INLINE_VALUES_MAX
    })
    .unwrap_or(false)
}

/// A request for a page of records.
#[derive(Debug)]
pub struct ScanQuery {
    /// Selects the records; `None`: all.
    pub filter: Option<CompiledFilter>,
    /// Sort order and start of the page.
    pub start: ScanStart,
    /// Maximum number of records.
    pub limit: usize,
    /// Determines whether the page contains payloads and vectors.
    pub parts: RecordParts,
    /// Whether to keep the view for the following pages.
    pub keep_view: bool,
    /// Requests a page of a table instead of records: see
    /// [`PageBuilder::new`](flotilla_table::PageBuilder::new).
    pub table_schema: Option<Bytes>,
}

/// Sort order of a page, and the end of the previous page.
#[derive(Debug)]
pub enum ScanStart {
    /// By key, within this range.
    Key(KeyRange),
    /// By a field, then by key.
    Field(OrderBy, Option<Vec<u8>>),
}

/// Encoded records in the requested order, with the log index of their state.
#[derive(Debug)]
pub struct RecordPage {
    /// The records, encoded for the wire.
    pub records: Vec<Bytes>,
    /// Instead of records, if there are any.
    pub table: Option<shard::TablePage>,
    /// The sort position of each record, or of the last row of the table; empty if the order is by key.
    pub positions: Vec<Vec<u8>>,
    /// Whether more records follow.
    pub has_more: bool,
    /// The view's log index.
    pub at: LogIndex,
}

/// A page request with the frozen view that it reads.
struct PageReader {
    read: ReadView,
    spec: Arc<CollectionSpec>,
    scan: ScanQuery,
}

struct PageRows {
    rows: Vec<flotilla_query::PageRow>,
    positions: Vec<Vec<u8>>,
    has_more: bool,
}

impl PageReader {
    /// Whether the rows can be found on the calling task.
    fn runs_inline(&self) -> bool {
        let ScanQuery { filter, start, limit, .. } = &self.scan;
        match (&self.read.ownership_filter, start, filter) {
            (Some(_), ..) => false,
            (None, ScanStart::Field(..), _) => self.read.is_tiny(),
            (None, ScanStart::Key(_), None) => *limit <= INLINE_ROWS_MAX,
            (None, ScanStart::Key(range), Some(filter)) => {
                range.prefix.is_none() && is_cheap(&self.read.view, filter)
            }
        }
    }

    fn find(&self) -> Result<PageRows, Fault> {
        let ScanQuery { filter, start, limit, .. } = &self.scan;
        self.read.with_segments(|segments| match start {
            ScanStart::Key(range) => {
                let (rows, has_more) = flotilla_query::scan(segments, filter.as_ref(), range, *limit)?;
                Ok(PageRows { rows, positions: vec![], has_more })
            }
            ScanStart::Field(order, after) => {
                let after = after.as_deref();
                let (ordered, has_more) =
                    flotilla_query::scan_ordered(segments, order, filter.as_ref(), after, *limit)?;
                let rows =
                    ordered.iter().map(|row| Ok((segments[row.segment].key(row.row)?, row.segment, row.row)));
                let rows = rows.collect::<Result<Vec<flotilla_query::PageRow>, Fault>>()?;
                Ok(PageRows {
                    rows,
                    positions: ordered.into_iter().map(|row| row.sort_key).collect(),
                    has_more,
                })
            }
        })
    }

    /// Returns the records or the only page of a table, and the number of their rows.
    fn read(&self, found: &PageRows) -> Result<(EncodedRecords, usize), Fault> {
        let mut memory = Reservation::empty();
        if let Err(refusal) = memory.grow(found.positions.iter().map(Vec::len).sum()) {
            return Ok((Err(refusal), 0));
        }
        let rows = found.rows.iter().map(|(key, segment, row)| (key, *segment, *row));
        let ScanQuery { parts, table_schema, .. } = &self.scan;
        if let Some(schema) = table_schema.as_ref().filter(|_| !found.rows.is_empty()) {
            return encode_table(&self.read.view, &self.spec, parts, rows, schema, memory);
        }
        let records = encode_rows(&self.read.view, &self.spec, parts, rows, PAGE_BYTES, memory)?;
        let count = records.as_ref().map_or(0, Vec::len);
        Ok((records, count))
    }
}

impl Replica {
    /// Returns the next records in the order of [`ScanQuery::start`], at most [`ScanQuery::limit`].
    pub async fn scan(&self, scan: ScanQuery, read_terms: ReadTerms<'_>) -> Result<RecordPage, ApiError> {
        let read = self.read_view(read_terms).await?;
        let log_index = read.view.at;
        let kept_view = (scan.keep_view && read_terms.ownership.past.is_none()).then(|| read.view.clone());
        let is_table = scan.table_schema.is_some();
        let page = PageReader { read, spec: self.store.spec(), scan };
        let found = page.runs_inline().then(|| try_read_inline(|| page.find())).flatten();
        let mut found = found.transpose().map_err(|fault| self.read_failed(&fault))?;
        let is_short = !is_table && found.as_ref().is_some_and(|found| found.rows.len() <= INLINE_ROWS_MAX);
        let read = self.compute_unless_cheap(is_short, move || {
            let found = found.take().map_or_else(|| page.find(), Ok)?;
            Ok((page.read(&found)?, found))
        });
        let ((records, count), found) = read.await?;
        let mut records = records?;
        let PageRows { rows, mut positions, has_more } = found;
        let has_more = has_more || count < rows.len();
        positions.truncate(count);
        if let Some(view) = kept_view.filter(|_| has_more || count > 0) {
            self.views.insert_for_scan(&view, has_more);
        }
        let table = records.pop_if(|_| is_table).map(|data| {
            positions.drain(..positions.len().saturating_sub(1));
            shard::TablePage { data, rows: count as u32, last: Some(key_to_wire(&rows[count - 1].0)) }
        });
        Ok(RecordPage { records, table, positions, has_more, at: log_index })
    }

    /// Returns the number of records that match the filter, and the view's log index.
    pub async fn count(
        &self,
        filter: Option<CompiledFilter>,
        read_terms: ReadTerms<'_>,
    ) -> Result<(u64, LogIndex), ApiError> {
        let read = self.read_view(read_terms).await?;
        let log_index = read.view.at;
        let is_filter_cheap = filter.as_ref().is_none_or(|filter| is_cheap(&read.view, filter));
        let is_light = read.ownership_filter.is_none() && is_filter_cheap;
        let count = move || read.with_segments(|segments| flotilla_query::count(segments, filter.as_ref()));
        Ok((self.compute_unless_cheap(is_light, count).await?, log_index))
    }
}
