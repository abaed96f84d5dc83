//! Reserves the memory of a request while serde parses it.
//!
//! An element of a list has as few as two bytes in JSON, but up to a kilobyte in memory. Serde passes no
//! state to the types that it reads, so the count belongs to the thread. Parsing never waits, and therefore
//! stays on one thread.

use std::cell::Cell;

use flotilla_meter as meter;

/// Minimum and maximum size of one further reservation, in bytes.
const STEP_BYTES_MIN: usize = 8 << 10;
const STEP_BYTES_MAX: usize = 1 << 20;

/// All numbers are in bytes.
#[derive(Clone, Copy)]
struct ParseMemory {
    used: usize,
    reserved: usize,
    reserve: fn(usize),
}

thread_local! {
    static MEMORY: Cell<ParseMemory> =
        const { Cell::new(ParseMemory { used: 0, reserved: usize::MAX, reserve: drop }) };
}

/// Restores the state of the thread, also after a stop.
struct ParseScope(ParseMemory);

impl Drop for ParseScope {
    fn drop(&mut self) {
        MEMORY.set(self.0);
    }
}

/// Runs `parse`, and passes its memory in advance to `reserve`, which can [stop](meter::stop) it.
pub fn with_reservations<T>(reserve: fn(usize), parse: impl FnOnce() -> T) -> T {
    let _outer = ParseScope(MEMORY.replace(ParseMemory { used: 0, reserved: 0, reserve }));
    parse()
}

/// Counts an allocation of the parser, and charges the work to fill it.
pub fn take_memory(bytes: usize) {
    let mut memory = MEMORY.get();
    memory.used = memory.used.saturating_add(bytes);
    if memory.used > memory.reserved {
        let reserved = memory.used.saturating_add(memory.used.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX));
        (memory.reserve)(reserved - memory.reserved);
        memory.reserved = reserved;
    }
    MEMORY.set(memory);
    meter::charge(40 + bytes / 32);
}

/// Runs `work`, which drops all values that it parses. Their memory is available again afterwards.
pub fn with_temporary_memory<T>(work: impl FnOnce() -> T) -> T {
    let used = MEMORY.get().used;
    let result = work();
    MEMORY.set(ParseMemory { used, ..MEMORY.get() });
    result
}

/// Runs `parse`, and reserves room for `copies` further copies of its result. These copies exist only for a
/// short time.
pub fn with_temporary_copies<T>(copies: usize, parse: impl FnOnce() -> T) -> T {
    let before = MEMORY.get().used;
    let value = parse();
    let bytes = MEMORY.get().used.saturating_sub(before);
    with_temporary_memory(|| take_memory(bytes.saturating_mul(copies)));
    value
}
