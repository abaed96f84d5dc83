//! Replaces the filters in text form by their structured form, before the router works on a request.
//!
//! So the conversion of keys, the warnings and the tokens of scans handle only one form. Nodes never receive
//! an expression, which older versions would reject.

use flotilla_port::budget::Reservation;
use flotilla_proto::api_error::invalid;
use flotilla_proto::convert::{check_expression_bytes, expression_bytes, filter_from_wire, filter_to_wire};
use tonic::Status;

use crate::request::scope::ScopedRequest;

/// Memory of the parsed forms for each byte of an expression. An item of a list has at least 2 bytes as text,
/// and 32 bytes in each of up to 4 copies.
const MEMORY_FACTOR: usize = 64;

/// Parses the expressions of a request. Returns the memory of their structured form: keep it until the
/// request ends.
///
/// # Errors
/// `INVALID_ARGUMENT` if an expression is invalid or all are too large together. `RESOURCE_EXHAUSTED` if
/// memory is short.
pub(crate) fn parse<M: ScopedRequest>(message: &mut M) -> Result<Option<Reservation>, Status> {
    let mut bytes = 0;
    message.visit_filters(&mut |filter| bytes += expression_bytes(filter));
    if bytes == 0 {
        return Ok(None);
    }
    check_expression_bytes(bytes).map_err(invalid)?;
    let mut memory = Reservation::empty();
    memory.grow(bytes * MEMORY_FACTOR)?;
    let mut result = Ok(());
    message.visit_filters(&mut |filter| {
        if result.is_ok() && expression_bytes(filter) > 0 {
            result = filter_from_wire(filter.clone()).map(|parsed| *filter = filter_to_wire(&parsed));
        }
    });
    if !M::LOCATES_FILTER_ERRORS {
        result.map_err(invalid)?;
    }
    Ok(Some(memory))
}
