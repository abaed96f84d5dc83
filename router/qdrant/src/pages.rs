//! Points that are read page by page and written to the response in the same steps, so that a response of any
//! size takes little memory.

use bytes::Bytes;
use flotilla_proto::convert::decode_key;
use flotilla_proto::{passed, v1};

use crate::answer::{Answer, ResultWriter, check_result_size};
use crate::backend::Backend;
use crate::call::HitsEncoder;
use crate::failure::Failure;
use crate::ids::ShownId;
use crate::selection::{OrderValue, Selection};
use crate::value_order::ValueOrder;

/// Maximum number of records in a page.
const PAGE_RECORDS: usize = 1_000;

/// The pages of a scan.
pub(crate) struct RecordPages {
    backend: Backend,
    request: v1::ScanRequest,
    /// Whether the last page was read.
    pub(crate) is_finished: bool,
}

impl RecordPages {
    /// Starts at the position in `request`.
    pub(crate) fn new(backend: Backend, request: v1::ScanRequest) -> RecordPages {
        RecordPages { backend, request, is_finished: false }
    }

    /// Returns the next records, `wanted` at most. A page can have fewer records although others follow.
    pub(crate) async fn next(&mut self, wanted: usize) -> Result<Vec<Bytes>, Failure> {
        self.request.limit = u32::try_from(wanted.clamp(1, PAGE_RECORDS)).unwrap_or(1);
        let page = self.backend.scan(self.request.clone()).await?;
        self.is_finished = page.next.is_empty();
        self.request.next = page.next;
        Ok(page.records)
    }
}

/// A list of points in a response.
pub(crate) struct PointList {
    pages: RecordPages,
    selection: Selection,
    options: ListOptions,
    order: ValueOrder,
    /// The JSON text so far contains a point.
    has_points: bool,
    is_started: bool,
    is_complete: bool,
}

/// The range and the form of a list of points.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ListOptions {
    /// Number of points to skip.
    pub(crate) offset: usize,
    /// Maximum number of points.
    pub(crate) limit: usize,
    /// The score of all points, in the result of a query.
    pub(crate) score: Option<f32>,
    pub(crate) next_offset: NextOffset,
    /// Whether the result is only the list, not an object that contains it.
    pub(crate) is_bare: bool,
}

/// The member `next_page_offset` of a result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NextOffset {
    #[default]
    Absent,
    /// A scroll by a field continues with `start_from` instead. It contains a point at each of its values.
    Null,
    /// The id of the next point, or null after the last one.
    Id,
}

impl PointList {
    pub(crate) fn new(pages: RecordPages, selection: Selection, options: ListOptions) -> PointList {
        PointList {
            pages,
            selection,
            options,
            order: ValueOrder::default(),
            has_points: false,
            is_started: false,
            is_complete: false,
        }
    }

    /// Returns the response.
    pub(crate) async fn answer(self) -> Result<Answer, Failure> {
        Answer::written(move |mut writer| async move { self.write(&mut writer).await }).await
    }

    /// Writes the JSON text.
    pub(crate) async fn write(mut self, writer: &mut ResultWriter) -> Result<(), Failure> {
        while let Some(part) = self.next_part().await? {
            writer.write(part).await?;
        }
        Ok(())
    }

    /// Returns the points for a gRPC response.
    pub(crate) async fn encode(mut self, encoder: HitsEncoder) -> Result<Vec<u8>, Failure> {
        let ListOptions { mut offset, mut limit, score, .. } = self.options;
        let mut encoded = Vec::new();
        while limit > 0 && !self.pages.is_finished {
            let records = self.pages.next(offset.saturating_add(limit)).await?;
            let skipped = offset.min(records.len());
            let shown = records.into_iter().skip(skipped).take(limit);
            let hits: Vec<_> = shown
                .map(|record| passed::Hit { record, score: score.unwrap_or(0.0), ..Default::default() })
                .collect();
            offset -= skipped;
            limit -= hits.len();
            encoded.extend((encoder.points)(&hits, &self.selection)?);
            check_result_size(encoded.len())?;
        }
        Ok(encoded)
    }

    /// Returns the next part of the JSON text.
    async fn next_part(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.is_complete {
            return Ok(None);
        }
        let ListOptions { offset, limit, score, next_offset, is_bare } = self.options;
        let needs_next_id = next_offset == NextOffset::Id;
        let wanted = offset.saturating_add(limit).saturating_add(usize::from(needs_next_id));
        let mut records = if wanted == 0 { Vec::new() } else { self.pages.next(wanted).await? };
        let mut values = Vec::new();
        if let Some(field) = self.selection.order.as_ref().filter(|_| next_offset == NextOffset::Null) {
            (values, records) =
                self.order.merge(field, records, self.pages.is_finished, wanted)?.into_iter().unzip();
        }
        let mut json = Vec::new();
        if !self.is_started {
            self.is_started = true;
            let start: &[u8] = if is_bare { b"[" } else { b"{\"points\":[" };
            json.extend_from_slice(start);
        }
        let skipped = offset.min(records.len());
        let (shown, further) = records[skipped..].split_at(limit.min(records.len() - skipped));
        let mut values = values.into_iter().skip(skipped);
        for record in shown {
            if std::mem::replace(&mut self.has_points, true) {
                json.push(b',');
            }
            let mut point = self.selection.point(record)?;
            point.score = score;
            point.order_value = values.next().map_or(point.order_value, OrderValue::of);
            serde_json::to_writer(&mut json, &point).map_err(Failure::internal)?;
        }
        self.options.offset -= skipped;
        self.options.limit -= shown.len();
        let is_full = self.options.limit == 0 && !needs_next_id;
        if !further.is_empty() || is_full || self.pages.is_finished {
            self.is_complete = true;
            json.push(b']');
            if next_offset != NextOffset::Absent {
                json.extend_from_slice(b",\"next_page_offset\":");
                let next = further.first().map(|record| decode_key("record", record)).transpose();
                let next = next.map_err(Failure::internal)?;
                serde_json::to_writer(&mut json, &next.as_ref().map(ShownId)).map_err(Failure::internal)?;
            }
            if !is_bare {
                json.push(b'}');
            }
        }
        Ok(Some(json.into()))
    }
}
