//! Limits the memory of a request while serde parses it.
//!
//! An element of a list has as few as two bytes in JSON, but up to a kilobyte in memory. Serde passes no
//! state to the types that it reads, so the count belongs to the thread. Parsing never waits, and therefore
//! stays on one thread.

use std::cell::{Cell, RefCell};

use serde::de::Error;

use crate::Violation;

/// Minimum and maximum size of one further reservation, in bytes.
const STEP_BYTES_MIN: usize = 8 << 10;
const STEP_BYTES_MAX: usize = 1 << 20;

/// Why a request gets no further memory: a [`Violation`] if it exceeds its limit, or the error of the memory
/// budget.
pub type MemoryRefusal = Box<dyn std::error::Error + Send + Sync>;

/// Reserves a further number of bytes in the memory budget of the server.
type Reserve = fn(usize) -> Result<(), MemoryRefusal>;

/// All numbers are in bytes.
#[derive(Clone, Copy)]
struct ParseMemory {
    used: usize,
    reserved: usize,
    limit: usize,
    reserve: Reserve,
}

/// The state of a thread that parses no request.
const UNLIMITED: ParseMemory =
    ParseMemory { used: 0, reserved: usize::MAX, limit: usize::MAX, reserve: |_| Ok(()) };

thread_local! {
    static MEMORY: Cell<ParseMemory> = const { Cell::new(UNLIMITED) };
    /// The reason for the last refusal. The errors of the parser can only contain a text.
    static REFUSAL: RefCell<Option<MemoryRefusal>> = const { RefCell::new(None) };
}

/// Removes the limit of the thread, also after a panic.
struct ParseScope;

impl Drop for ParseScope {
    fn drop(&mut self) {
        MEMORY.set(UNLIMITED);
    }
}

/// Runs `parse`, which may take `limit` bytes, and passes these bytes to `reserve` in advance.
///
/// # Errors
/// If `parse` has exceeded the limit, or the error of `reserve`.
pub fn limit_memory<T>(
    limit: usize,
    reserve: Reserve,
    parse: impl FnOnce() -> T,
) -> Result<T, MemoryRefusal> {
    MEMORY.set(ParseMemory { used: 0, reserved: 0, limit, reserve });
    let _scope = ParseScope;
    let result = parse();
    REFUSAL.take().map_or(Ok(result), Err)
}

/// Counts memory that the parser allocates. Has no effect outside of [`limit_memory`].
///
/// # Errors
/// If the memory is refused. [`limit_memory`] then returns the reason.
pub fn take_memory<E: Error>(bytes: usize) -> Result<(), E> {
    if try_take(bytes) { Ok(()) } else { Err(E::custom("the request takes too much memory")) }
}

fn try_take(bytes: usize) -> bool {
    let mut memory = MEMORY.get();
    memory.used = memory.used.saturating_add(bytes);
    if memory.used > memory.reserved
        && let Err(refusal) = memory.grow()
    {
        REFUSAL.set(Some(refusal));
        return false;
    }
    MEMORY.set(memory);
    true
}

/// Runs `work`, which drops all values that it parses. Their memory is available again afterwards.
pub fn with_temporary_memory<T>(work: impl FnOnce() -> T) -> T {
    let used = MEMORY.get().used;
    let result = work();
    MEMORY.set(ParseMemory { used, ..MEMORY.get() });
    result
}

/// Runs `parse`, and checks that `copies` further copies of its result also fit. These copies exist only for
/// a short time.
///
/// # Errors
/// The error of `parse`, or as [`take_memory`].
pub fn with_temporary_copies<T, E: Error>(
    copies: usize,
    parse: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let before = MEMORY.get().used;
    let value = parse()?;
    let bytes = MEMORY.get().used.saturating_sub(before);
    with_temporary_memory(|| take_memory::<E>(bytes.saturating_mul(copies)))?;
    Ok(value)
}

impl ParseMemory {
    #[cold]
    fn grow(&mut self) -> Result<(), MemoryRefusal> {
        if self.used > self.limit {
            let reason = format!(
                "has too many elements: it may take {} bytes of memory when it is parsed, and takes more; send fewer elements in \
                 one request",
                self.limit
            );
            return Err(Violation::new("body", reason).into());
        }
        let reserved =
            self.used.saturating_add(self.used.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)).min(self.limit);
        (self.reserve)(reserved - self.reserved)?;
        self.reserved = reserved;
        Ok(())
    }
}
