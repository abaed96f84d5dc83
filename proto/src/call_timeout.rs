//! The timeout of a gRPC call, in its header `grpc-timeout`.

use std::time::Duration;

use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request};

/// Parsed only once, because every call reads this header.
static HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// The number in the header has at most 8 digits.
const COUNT_MAX: u128 = 99_999_999;

/// Returns the timeout of a call. Returns `None` without a valid one.
pub fn of(metadata: &MetadataMap) -> Option<Duration> {
    of_headers(metadata.as_ref())
}

/// Like [`of`], before the call is decoded.
pub fn of_headers(headers: &HeaderMap) -> Option<Duration> {
    parse(headers.get(&HEADER)?.to_str().ok()?)
}

/// Creates a request with this timeout. Faster than [`Request::set_timeout`], because it does not parse the
/// name and the value.
pub fn request<M>(message: M, timeout: Duration) -> Request<M> {
    let mut headers = HeaderMap::with_capacity(1);
    if let Ok(value) = HeaderValue::try_from(format(timeout)) {
        headers.insert(&HEADER, value);
    }
    Request::from_parts(MetadataMap::from_headers(headers), Extensions::default(), message)
}

/// The timeout of a call that never becomes an HTTP request.
#[derive(Clone, Copy)]
struct LocalTimeout(Duration);

/// Like [`request`], for a direct call of a service in this process. Only [`of_request`] reads its timeout.
pub fn local_request<M>(message: M, timeout: Duration) -> Request<M> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(LocalTimeout(timeout));
    request
}

/// Like [`of`], also for a [`local_request`].
pub fn of_request<M>(request: &Request<M>) -> Option<Duration> {
    request.extensions().get().map(|LocalTimeout(timeout)| *timeout).or_else(|| of(request.metadata()))
}

/// Formats a timeout in microseconds, or in milliseconds if it is long.
fn format(timeout: Duration) -> String {
    match timeout.as_micros() {
        micros @ 0..=COUNT_MAX => format!("{micros}u"),
        _ => format!("{}m", timeout.as_millis().min(COUNT_MAX)),
    }
}

/// Parses a timeout: up to 8 digits and a unit.
fn parse(header: &str) -> Option<Duration> {
    let (digits, unit) = header.split_at_checked(header.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3_600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_header_is_parsed() {
        assert_eq!(parse("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse("1500m"), Some(Duration::from_millis(1_500)));
        assert_eq!(parse("2M"), Some(Duration::from_secs(120)));
        assert_eq!(parse("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        for invalid in ["", "S", "5", "-5S", "123456789S", "5é", "+5S", "1X"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn request_contains_its_timeout() {
        for timeout in [0, 1_500, 99_999_999].map(Duration::from_micros) {
            assert_eq!(of_request(&request((), timeout)), Some(timeout));
            assert_eq!(of_request(&local_request((), timeout)), Some(timeout));
        }
        let long = Duration::from_secs(36_000);
        assert_eq!(of(request((), long + Duration::from_micros(7)).metadata()), Some(long));
        let mut by_tonic = Request::new(());
        by_tonic.set_timeout(long);
        assert_eq!(of(by_tonic.metadata()), Some(long));
        assert_eq!(of(Request::new(()).metadata()), None);
    }
}
