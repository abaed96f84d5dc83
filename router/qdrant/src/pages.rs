//! Points that are read page by page and written to the response in the same steps, so that a response of any
//! size takes little memory.

use bytes::Bytes;
use flotilla_model::action::Scan;
use flotilla_port::schedule;
use flotilla_proto::convert::decode_key;
use flotilla_proto::passed;
use flotilla_router::RecordRequest;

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
    request: RecordRequest<Scan>,
    /// Whether the last page was read.
    pub(crate) is_finished: bool,
}

impl RecordPages {
    /// Starts at the position in `request`.
    pub(crate) fn new(backend: Backend, request: RecordRequest<Scan>) -> RecordPages {
        RecordPages { backend, request, is_finished: false }
    }

    /// Returns the next records, `wanted` at most. A page can have fewer records although others follow.
    pub(crate) async fn next(&mut self, wanted: usize) -> Result<Vec<Bytes>, Failure> {
        self.request.action.limit = u32::try_from(wanted.clamp(1, PAGE_RECORDS)).unwrap_or(1);
        let page = self.backend.scan(self.request.clone()).await?;
        self.is_finished = page.next.is_empty();
        self.request.action.next = page.next;
        Ok(page.records)
    }
}

/// A list of points in a response.
pub(crate) struct PointList {
    pages: RecordPages,
    selection: Selection,
    options: ListOptions,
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
        PointList { pages, selection, options }
    }

    /// Returns the response.
    pub(crate) async fn answer(self) -> Result<Answer, Failure> {
        Answer::written(move |mut writer| async move { self.write(&mut writer).await }).await
    }

    /// Writes the JSON text.
    pub(crate) async fn write(mut self, writer: &mut ResultWriter) -> Result<(), Failure> {
        let ListOptions { mut offset, mut limit, score, next_offset, is_bare } = self.options;
        let needs_next_id = next_offset == NextOffset::Id;
        let mut order = ValueOrder::default();
        let mut json = Vec::from(if is_bare { "[" } else { "{\"points\":[" });
        let mut separator = None;
        let next = loop {
            let wanted = offset.saturating_add(limit).saturating_add(usize::from(needs_next_id));
            let mut records = if wanted == 0 { Vec::new() } else { self.pages.next(wanted).await? };
            let mut values = Vec::new();
            if let Some(field) = self.selection.order.as_ref().filter(|_| next_offset == NextOffset::Null) {
                // Each byte can be a value to sort.
                schedule::prepare(20 * records.iter().map(Bytes::len).sum::<usize>()).await;
                (values, records) =
                    order.merge(field, records, self.pages.is_finished, wanted)?.into_iter().unzip();
            }
            let skipped = offset.min(records.len());
            let (shown, further) = records[skipped..].split_at(limit.min(records.len() - skipped));
            let mut values = values.into_iter().skip(skipped);
            for record in shown {
                json.extend(separator.replace(b','));
                let mut point = self.selection.point(record)?;
                point.score = score;
                point.order_value = values.next().map_or(point.order_value, OrderValue::of);
                serde_json::to_writer(&mut json, &point).map_err(Failure::internal)?;
            }
            offset -= skipped;
            limit -= shown.len();
            if !further.is_empty() || limit == 0 && !needs_next_id || self.pages.is_finished {
                break further.first().map(|record| decode_key("record", record)).transpose();
            }
            // A slow client must not keep the page in memory.
            drop(records);
            writer.write(std::mem::take(&mut json).into()).await?;
        };
        json.push(b']');
        if next_offset != NextOffset::Absent {
            json.extend_from_slice(b",\"next_page_offset\":");
            let next = next.map_err(Failure::internal)?;
            serde_json::to_writer(&mut json, &next.as_ref().map(ShownId)).map_err(Failure::internal)?;
        }
        json.extend((!is_bare).then_some(b'}'));
        writer.write(json.into()).await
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
}
