//! Points that are read page by page and written to the response in the same steps, so that a response of any
//! size takes little memory.

use bytes::Bytes;
use flotilla_model::action::Scan;
use flotilla_port::schedule;
use flotilla_proto::convert::decode_key;
use flotilla_router::RecordRequest;

use crate::answer::{Answer, ResultWriter};
use crate::backend::Backend;
use crate::failure::Failure;
use crate::list_encoder::{ListEncoder, ListForm, ListFormat};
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
    pub(crate) pages: RecordPages,
    pub(crate) selection: Selection,
    pub(crate) options: ListOptions,
    pub(crate) format: ListFormat,
}

/// The range of a list of points.
#[derive(Clone, Copy, Default)]
pub(crate) struct ListOptions {
    /// Number of points to skip.
    pub(crate) offset: usize,
    /// Maximum number of points.
    pub(crate) limit: usize,
    /// The score of all points, in the result of a query.
    pub(crate) score: Option<f32>,
}

impl PointList {
    /// Returns the response.
    pub(crate) async fn answer(self) -> Result<Answer, Failure> {
        Answer::written(move |mut writer| async move { self.write(&mut writer).await }).await
    }

    /// Writes one part of the result for each page.
    pub(crate) async fn write(mut self, writer: &mut ResultWriter) -> Result<(), Failure> {
        let ListOptions { mut offset, mut limit, score } = self.options;
        let is_scroll = self.format.form == ListForm::Scroll;
        // A scroll by a field continues with `start_from` instead. It contains a point at each of its values.
        let needs_next_id = is_scroll && self.selection.order.is_none();
        let mut order = ValueOrder::default();
        let mut list = ListEncoder::new(self.format);
        let next = loop {
            let wanted = offset.saturating_add(limit).saturating_add(usize::from(needs_next_id));
            let mut records = if wanted == 0 { Vec::new() } else { self.pages.next(wanted).await? };
            let mut values = Vec::new();
            if let Some(field) = self.selection.order.as_ref().filter(|_| is_scroll) {
                // Each byte can be a value to sort.
                schedule::prepare(20 * records.iter().map(Bytes::len).sum::<usize>()).await;
                (values, records) =
                    order.merge(field, records, self.pages.is_finished, wanted)?.into_iter().unzip();
            }
            let skipped = offset.min(records.len());
            let (shown, further) = records[skipped..].split_at(limit.min(records.len() - skipped));
            let mut values = values.into_iter().skip(skipped);
            for record in shown {
                let mut point = self.selection.point(record)?;
                point.score = score;
                point.order_value = values.next().map_or(point.order_value, OrderValue::of);
                list.push(point)?;
            }
            offset -= skipped;
            limit -= shown.len();
            if !further.is_empty() || limit == 0 && !needs_next_id || self.pages.is_finished {
                let next = further.first().filter(|_| is_scroll);
                break next.map(|record| decode_key("record", record)).transpose();
            }
            // A slow client must not keep the page in memory.
            drop(records);
            writer.write(list.take_part().into()).await?;
        };
        writer.write(list.finish(next.map_err(Failure::internal)?)?.into()).await
    }
}
