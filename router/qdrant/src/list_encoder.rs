//! Lists of points in responses. Queries, scrolls and reads by id encode them here, for both APIs.

use flotilla_model::record::Key;
use flotilla_proto::passed;

use crate::failure::Failure;
use crate::ids::ShownId;
use crate::selection::{Selection, ShownGroup, ShownPoint};

/// The message of a point usually exceeds its record by less than this number of bytes.
const POINT_BYTES: usize = 32;

/// The result that contains a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListForm {
    /// `{"points": [...]}`, with scores.
    Query,
    /// `[...]`, with scores. For the older searches.
    Search,
    /// `[...]`.
    Retrieve,
    /// `{"points": [...], "next_page_offset": ...}`.
    Scroll,
}

/// Encodes the fields of gRPC responses. Protobuf merges fields that follow each other, so a response can
/// grow by one point at a time.
pub(crate) struct MessageEncoder {
    pub(crate) add_point: fn(ShownPoint<'_>, ListForm, &mut Vec<u8>),
    pub(crate) add_next_offset: fn(Key, &mut Vec<u8>),
    /// Appends the encoded points of one query to the response to a batch.
    pub(crate) add_to_batch: fn(Vec<u8>, &mut Vec<u8>) -> Result<(), Failure>,
    pub(crate) groups: fn(Vec<ShownGroup<'_>>) -> Vec<u8>,
}

#[derive(Clone, Copy)]
pub(crate) struct ListFormat {
    pub(crate) form: ListForm,
    /// `None`: JSON.
    pub(crate) messages: Option<&'static MessageEncoder>,
}

impl ListFormat {
    /// Encodes a complete list.
    pub(crate) fn encode(self, hits: &[passed::Hit], selection: &Selection) -> Result<Vec<u8>, Failure> {
        let mut list = ListEncoder::new(self);
        if self.messages.is_some() {
            list.part.reserve_exact(hits.iter().map(|hit| hit.record.len() + POINT_BYTES).sum());
        }
        for hit in hits {
            list.push(selection.hit(hit)?)?;
        }
        list.finish(None)
    }
}

/// Encodes one point at a time, because a decoded payload can use much more memory than its encoding.
pub(crate) struct ListEncoder {
    format: ListFormat,
    part: Vec<u8>,
    separator: Option<u8>,
}

impl ListEncoder {
    pub(crate) fn new(format: ListFormat) -> ListEncoder {
        let start = match format.form {
            _ if format.messages.is_some() => "",
            ListForm::Search | ListForm::Retrieve => "[",
            ListForm::Query | ListForm::Scroll => "{\"points\":[",
        };
        ListEncoder { format, part: start.into(), separator: None }
    }

    pub(crate) fn push(&mut self, point: ShownPoint<'_>) -> Result<(), Failure> {
        if let Some(messages) = self.format.messages {
            (messages.add_point)(point, self.format.form, &mut self.part);
            return Ok(());
        }
        self.part.extend(self.separator.replace(b','));
        serde_json::to_writer(&mut self.part, &point).map_err(Failure::internal)
    }

    /// Returns the bytes since the previous part.
    pub(crate) fn take_part(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.part)
    }

    /// Returns the last part. `next` is the first point of the next page of a scroll.
    pub(crate) fn finish(mut self, next: Option<Key>) -> Result<Vec<u8>, Failure> {
        debug_assert!(next.is_none() || self.format.form == ListForm::Scroll, "only scrolls have pages");
        match (self.format.messages, self.format.form, next) {
            (Some(messages), _, Some(next)) => (messages.add_next_offset)(next, &mut self.part),
            (Some(_), _, None) => {}
            (None, ListForm::Search | ListForm::Retrieve, _) => self.part.push(b']'),
            (None, ListForm::Query, _) => self.part.extend_from_slice(b"]}"),
            (None, ListForm::Scroll, next) => {
                self.part.extend_from_slice(b"],\"next_page_offset\":");
                serde_json::to_writer(&mut self.part, &next.as_ref().map(ShownId))
                    .map_err(Failure::internal)?;
                self.part.push(b'}');
            }
        }
        Ok(self.part)
    }
}
