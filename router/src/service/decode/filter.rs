//! Decodes the filters of one request, and limits the size and the memory of those in text form.

use std::convert::identity;
use std::sync::Arc;

use flotilla_model::Violation;
use flotilla_model::filter::Filter;
use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::ApiError;
use flotilla_proto::convert::{check_expression_bytes, expression_bytes, filter_from_wire, filter_to_wire};
use flotilla_proto::v1;

/// Memory of the parsed forms for each byte of an expression. An item of a list has at least 2 bytes as text,
/// and 32 bytes in each of up to 4 copies.
const MEMORY_FACTOR: usize = 64;

type DecodedFilter = Result<Option<Arc<Filter>>, ApiError>;

#[derive(Default)]
pub(crate) struct FilterDecoder {
    expression_bytes: usize,
    /// `None` if the request has no expression.
    pub(super) memory: Option<Reservation>,
}

impl FilterDecoder {
    pub(super) fn decode(&mut self, filter: Option<v1::Filter>) -> DecodedFilter {
        self.decode_at(filter, &identity)
    }

    /// `locate` adds the place of the filter in the request to a violation.
    pub(super) fn decode_at(
        &mut self,
        filter: Option<v1::Filter>,
        locate: &dyn Fn(Violation) -> Violation,
    ) -> DecodedFilter {
        let Some(filter) = filter else { return Ok(None) };
        if let bytes @ 1.. = expression_bytes(&filter) {
            self.expression_bytes += bytes;
            check_expression_bytes(self.expression_bytes)?;
            self.memory.get_or_insert_with(Reservation::empty).grow(bytes * MEMORY_FACTOR)?;
        }
        Ok(Some(Arc::new(filter_from_wire(filter).map_err(locate)?)))
    }

    /// Decodes the only filter of a write. Leaves the message in the form that the content hash covers:
    /// without expressions, and otherwise unchanged.
    pub(super) fn decode_for_hash(&mut self, sent: Option<&mut v1::Filter>) -> DecodedFilter {
        let filter = self.decode(sent.as_deref().cloned())?;
        if let Some((sent, filter)) = sent.zip(filter.as_ref()).filter(|_| self.expression_bytes > 0) {
            *sent = filter_to_wire(filter);
        }
        Ok(filter)
    }
}
