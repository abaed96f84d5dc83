//! Limits the size of errors on the wire.
//!
//! An error is sent in HTTP/2 trailers, and clients limit the size of these. gRPC clients in Python, Ruby and
//! PHP start to reject trailers at 8 KiB, those in Rust at 16 KiB, and nginx has a buffer of 4 KiB. The
//! caller would then see a protocol error instead of the reason. Every port passes its trailers through
//! [`limit_trailers`], so that no other code must limit the length of its texts.

use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic_types::{ErrorDetails, FieldViolation, QuotaViolation, StatusExt as _};

use super::PLACEMENT_TRAILER;

/// Maximum size of all trailers of a response in bytes, with 32 bytes for each entry as in RFC 9113.
pub const TRAILERS_BYTES_MAX: usize = 4 << 10;
/// The same with a placement, which only routers receive.
const PLACEMENT_BYTES_MAX: usize = 8 << 10;
/// Room for the headers that the HTTP server adds.
const RESERVED_BYTES: usize = 512;
const ENTRY_BYTES: usize = 32;
/// Maximum length of each text in bytes. If the trailers are still too large, the next limit applies. An
/// error contains its text up to three times, and percent encoding can triple the length.
const TEXT_BYTES_MAX: [usize; 5] = [1_024, 768, 512, 256, 64];
/// Maximum number of violations in a shortened error.
const VIOLATIONS_MAX: usize = 4;

/// Shortens the error in `trailers` if they are larger than [`TRAILERS_BYTES_MAX`]. The code and the field
/// names remain.
pub fn limit_trailers(trailers: &mut HeaderMap) {
    if fits(trailers) {
        return;
    }
    // Optional: without it, the router requests the placement map.
    trailers.remove(PLACEMENT_TRAILER);
    if fits(trailers) {
        return;
    }
    let Some(status) = Status::from_header_map(trailers) else { return };
    for bytes_max in TEXT_BYTES_MAX {
        if shorten_status(&status, bytes_max).add_header(trailers).is_ok() && fits(trailers) {
            return;
        }
    }
    trailers.remove(Status::GRPC_STATUS_DETAILS);
}

fn fits(trailers: &HeaderMap) -> bool {
    let bytes = trailers.iter().map(|(name, value)| name.as_str().len() + value.len() + ENTRY_BYTES);
    let max = if trailers.contains_key(PLACEMENT_TRAILER) { PLACEMENT_BYTES_MAX } else { TRAILERS_BYTES_MAX };
    bytes.sum::<usize>() <= max - RESERVED_BYTES
}

/// Limits each text of the status to `bytes_max` bytes.
fn shorten_status(status: &Status, bytes_max: usize) -> Status {
    let short = |text: &str| shorten(text, bytes_max);
    let details = status.get_error_details();
    let mut shortened = ErrorDetails::new();
    if let Some(info) = details.error_info() {
        let metadata: std::collections::HashMap<String, String> =
            info.metadata.iter().map(|(name, value)| (name.clone(), short(value))).collect();
        shortened.set_error_info(info.reason.clone(), info.domain.clone(), metadata);
    }
    if let Some(retry) = details.retry_info() {
        shortened.set_retry_info(retry.retry_delay);
    }
    if let Some(bad) = details.bad_request() {
        let violations = bad.field_violations.iter().take(VIOLATIONS_MAX);
        let violations = violations.map(|v| FieldViolation::new(short(&v.field), short(&v.description)));
        shortened.set_bad_request(violations.collect::<Vec<_>>());
    }
    if let Some(quota) = details.quota_failure() {
        let violations = quota.violations.iter().take(VIOLATIONS_MAX);
        let violations = violations.map(|v| QuotaViolation::new(short(&v.subject), short(&v.description)));
        shortened.set_quota_failure(violations.collect::<Vec<_>>());
    }
    Status::with_error_details(status.code(), short(status.message()), shortened)
}

/// Replaces the middle of a long text by the number of omitted bytes.
fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let start = text.floor_char_boundary(bytes_max / 4 * 3);
    let end = text.ceil_char_boundary(text.len() - bytes_max / 4);
    format!("{} ... ({} bytes omitted) ... {}", &text[..start], end - start, &text[end..])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_model::Violation;
    use tonic::Code;

    use super::*;
    use crate::api_error::{ApiError, RetryAction, retry_action};
    use crate::v1;

    /// Returns the error as a client receives it, and the size of its trailers.
    fn received(status: &Status) -> (Status, usize) {
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).unwrap();
        limit_trailers(&mut trailers);
        let bytes = trailers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
        (Status::from_header_map(&trailers).unwrap(), bytes)
    }

    #[test]
    fn long_errors_are_shortened() {
        for text in ["x".repeat(1 << 20), "ü ".repeat(9_000), "\u{1F600}".repeat(3_000), "% ".repeat(1_400)]
        {
            let errors = [
                Violation::new("filter.preis", format!("starts here {text} and ends here")).into(),
                ApiError::NotFound("collection", text.clone()),
                ApiError::Exhausted { what: text.clone(), retry_after: Duration::from_secs(7) },
                ApiError::Internal(text),
            ];
            for error in errors {
                let sent = Status::from(error);
                let (status, bytes) = received(&sent);
                assert!(bytes < TRAILERS_BYTES_MAX, "{bytes} bytes");
                assert_eq!(status.code(), sent.code());
                assert!(status.message().contains("bytes omitted"), "{}", status.message());
                assert_eq!(
                    status.get_details_error_info().unwrap().reason,
                    sent.get_details_error_info().unwrap().reason
                );
                let delay =
                    |status: &Status| status.get_details_retry_info().and_then(|info| info.retry_delay);
                assert_eq!(delay(&status), delay(&sent));
                if let Some(bad) = status.get_details_bad_request() {
                    assert_eq!(bad.field_violations[0].field, "filter.preis");
                    assert!(status.message().starts_with("filter.preis: starts here"));
                    assert!(status.message().ends_with("and ends here"), "{}", status.message());
                }
            }
        }
    }

    #[test]
    fn short_errors_are_unchanged() {
        let sent = crate::api_error::invalid(Violation::new("limit", "é".repeat(250)));
        let (status, _) = received(&sent);
        assert_eq!((status.message(), status.details()), (sent.message(), sent.details()));
    }

    #[test]
    fn large_placement_is_omitted() {
        let placement =
            |slots: usize| v1::CollectionPlacement { slots: vec![300; slots], ..Default::default() };
        let action = |slots: usize| {
            let placement = Some(Box::new(placement(slots)));
            let (status, bytes) = received(&ApiError::StaleEpoch { seen: 1, current: 2, placement }.into());
            assert!(bytes < PLACEMENT_BYTES_MAX, "{bytes} bytes");
            assert_eq!(status.code(), Code::FailedPrecondition);
            retry_action(&status)
        };
        assert_eq!(action(1_024), RetryAction::RefreshPlacement(Some(Box::new(placement(1_024)))));
        assert_eq!(action(9_000), RetryAction::RefreshPlacement(None));
    }
}
