//! The headers `traceparent` and `tracestate` of the W3C standard Trace Context, level 1. Writes version 00,
//! and reads later versions as far as they are compatible.

use std::str::FromStr as _;

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

static PARENT: HeaderName = HeaderName::from_static("traceparent");
const STATE: &str = "tracestate";
/// Maximum size of a `tracestate` to forward, in bytes. The standard requires at least this size.
const STATE_BYTES_MAX: usize = 512;

/// Returns the span of the caller, if the headers contain a valid one.
pub(crate) fn extract(headers: &HeaderMap) -> Option<SpanContext> {
    let parent = parse(headers.get(&PARENT)?.to_str().ok()?)?;
    let state = headers.get(STATE).filter(|state| state.len() <= STATE_BYTES_MAX);
    let state = state.and_then(|state| TraceState::from_str(state.to_str().ok()?).ok());
    let Some(state) = state else { return Some(parent) };
    Some(SpanContext::new(parent.trace_id(), parent.span_id(), parent.trace_flags(), true, state))
}

/// Parses `00-<32 hex digits: trace>-<16: span>-<2: flags>`.
pub(crate) fn parse(text: &str) -> Option<SpanContext> {
    let mut parts = text.split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    let version = u8::try_from(hex(version, 2)?).ok()?;
    if version == u8::MAX || (version == 0 && parts.next().is_some()) {
        return None;
    }
    let trace = TraceId::from(hex(trace, 32)?);
    let span = SpanId::from(u64::try_from(hex(span, 16)?).ok()?);
    let flags = TraceFlags::new(u8::try_from(hex(flags, 2)?).ok()?) & TraceFlags::SAMPLED;
    let parent = SpanContext::new(trace, span, flags, true, TraceState::NONE);
    parent.is_valid().then_some(parent)
}

/// Parses a hexadecimal number with exactly `digits` lower-case digits.
fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_valid = text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_valid.then(|| u128::from_str_radix(text, 16).ok()).flatten()
}

/// Writes the current span, if any, to the headers.
pub(crate) fn inject(headers: &mut HeaderMap) {
    Context::map_current(|context| {
        let span = context.span();
        let span_context = span.span_context();
        if !span_context.is_valid() {
            return;
        }
        let flags = (span_context.trace_flags() & TraceFlags::SAMPLED).to_u8();
        let parent = format!("00-{}-{}-{flags:02x}", span_context.trace_id(), span_context.span_id());
        if let Ok(parent) = HeaderValue::from_str(&parent) {
            headers.insert(&PARENT, parent);
        }
        let state = span_context.trace_state().header();
        if let Some(state) = HeaderValue::from_str(&state).ok().filter(|state| !state.is_empty()) {
            headers.insert(STATE, state);
        }
    });
}
