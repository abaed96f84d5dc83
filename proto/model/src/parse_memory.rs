//! Limits and reserves the memory of a request while serde parses it.
//!
//! An element of a list has as few as two bytes in JSON, but up to a kilobyte in memory. Serde passes no
//! state to the types that it reads, so the count belongs to the thread. Parsing never waits, and therefore
//! stays on one thread.

use std::cell::Cell;

use flotilla_meter as meter;

use crate::Violation;

/// A part of the error for a request above its [`DecodingLimit`].
pub const TOO_MANY_ELEMENTS: &str = "has too many elements";
/// The base of the [`DecodingLimit`] of parsed JSON, including its later forms. It suffices for a filter of
/// Qdrant with the most conditions.
pub const PARSED_BASE_BYTES: usize = 76 << 20;
/// Bytes of memory that a request may take for each of its own bytes.
const DECODING_FACTOR: usize = 8;
/// Minimum and maximum size of one further reservation, in bytes.
const STEP_BYTES_MIN: usize = 8 << 10;
const STEP_BYTES_MAX: usize = 1 << 20;

/// The memory that the elements of a decoded request may take, in bytes. It bounds the length of every list,
/// because the limits of single fields apply only after decoding.
///
/// A valid payload can take 100 times its encoded size, and every stored record must be importable. So each
/// decoder exempts payloads up to their own limit.
#[derive(Clone, Copy, Debug)]
pub struct DecodingLimit(usize);

impl DecodingLimit {
    /// For data from the cluster itself.
    pub const NONE: DecodingLimit = DecodingLimit(usize::MAX);

    /// `base_bytes` is the limit of the smallest request.
    pub fn new(base_bytes: usize, request_bytes: usize) -> DecodingLimit {
        DecodingLimit(request_bytes.saturating_mul(DECODING_FACTOR).saturating_add(base_bytes))
    }

    /// Rejects a request that takes `bytes` of memory up to `field`.
    #[inline]
    pub fn check(self, field: &str, bytes: usize) -> Result<(), Violation> {
        if bytes <= self.0 { Ok(()) } else { Err(self.violation(field)) }
    }

    #[cold]
    fn violation(self, field: &str) -> Violation {
        let reason = format!(
            "{TOO_MANY_ELEMENTS}: a request of this size may take {} bytes of memory when it is decoded; \
             send fewer elements in one request",
            self.0
        );
        Violation::new(field, reason)
    }
}

/// All numbers are in bytes.
#[derive(Clone, Copy)]
struct ParseMemory {
    used: usize,
    reserved: usize,
    reserve: fn(usize),
    limit: DecodingLimit,
    /// The part of `used` that is exempt from the limit.
    largest_payload: usize,
}

/// The state of a thread that parses no request.
const UNLIMITED: ParseMemory = ParseMemory {
    used: 0,
    reserved: usize::MAX,
    reserve: drop,
    limit: DecodingLimit::NONE,
    largest_payload: 0,
};

thread_local! {
    static MEMORY: Cell<ParseMemory> = const { Cell::new(UNLIMITED) };
}

/// Restores the state of the thread, also after a stop.
struct ParseScope(ParseMemory);

impl Drop for ParseScope {
    fn drop(&mut self) {
        MEMORY.set(self.0);
    }
}

/// Runs `parse`, and passes its memory in advance to `reserve`, which can [stop](meter::stop) it.
///
/// # Errors
/// As soon as the memory exceeds `limit`.
pub fn with_reservations<T>(
    limit: DecodingLimit,
    reserve: fn(usize),
    parse: impl FnOnce() -> T,
) -> Result<T, Violation> {
    let _outer = ParseScope(MEMORY.replace(ParseMemory { reserved: 0, reserve, limit, ..UNLIMITED }));
    meter::catch(parse)
}

/// Counts an allocation of the parser, and charges the work to fill it.
pub fn take_memory(bytes: usize) {
    let mut memory = MEMORY.get();
    memory.used = memory.used.saturating_add(bytes);
    memory.limit.check("body", memory.used - memory.largest_payload).unwrap_or_else(meter::stop);
    if memory.used > memory.reserved {
        let reserved = memory.used.saturating_add(memory.used.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX));
        (memory.reserve)(reserved - memory.reserved);
        memory.reserved = reserved;
    }
    MEMORY.set(memory);
    meter::charge(40 + bytes / 32);
}

/// Runs `parse`, which reads one payload and limits its size itself.
pub fn with_payload_exemption<T>(parse: impl FnOnce() -> T) -> T {
    // Only the largest payload stays exempt, so the earlier ones can have exceeded the limit.
    take_memory(0);
    let before = MEMORY.get();
    MEMORY.set(ParseMemory { limit: DecodingLimit::NONE, ..before });
    let payload = parse();
    let after = MEMORY.get();
    let largest_payload = before.largest_payload.max(after.used - before.used);
    MEMORY.set(ParseMemory { limit: before.limit, largest_payload, ..after });
    payload
}

/// Runs `work`, which drops all values that it parses. Their memory is available again afterwards.
pub fn with_temporary_memory<T>(work: impl FnOnce() -> T) -> T {
    let before = MEMORY.get();
    let result = work();
    MEMORY.set(ParseMemory { reserved: MEMORY.get().reserved, ..before });
    result
}

/// Runs `parse`, and reserves room for `copies` further copies of its payload. These copies exist only for a
/// short time.
pub fn with_temporary_copies<T>(copies: usize, parse: impl FnOnce() -> T) -> T {
    let before = MEMORY.get().used;
    let value = parse();
    let bytes = MEMORY.get().used.saturating_sub(before);
    with_temporary_memory(|| with_payload_exemption(|| take_memory(bytes.saturating_mul(copies))));
    value
}
