//! The blocks that the computation on this thread has loaded.
//!
//! Readers borrow slices of a map, and no borrow tells the cache when it ends. So a pin lasts until the end
//! of a scope: a whole search, or the copy of one row.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;

use flotilla_meter as meter;

use super::cached_object::{BlockPin, CachedObject};
use crate::Fault;

thread_local! {
    static PINS: RefCell<Vec<BlockPin>> = const { RefCell::new(Vec::new()) };
    /// The number of pins at the start of the innermost scope; `None` outside of all scopes.
    static SCOPE_START: Cell<Option<usize>> = const { Cell::new(None) };
    static IS_PATIENT: Cell<bool> = const { Cell::new(false) };
}

/// Restores the enclosing scope, also after a stop.
struct OuterScope {
    start: Option<usize>,
    was_patient: bool,
}

impl OuterScope {
    fn enter() -> OuterScope {
        let start = SCOPE_START.replace(Some(PINS.with_borrow(Vec::len)));
        OuterScope { start, was_patient: IS_PATIENT.get() }
    }
}

impl Drop for OuterScope {
    fn drop(&mut self) {
        let inner_start = SCOPE_START.replace(self.start);
        PINS.with_borrow_mut(|pins| pins.truncate(self.start.and(inner_start).unwrap_or(0)));
        IS_PATIENT.set(self.was_patient);
    }
}

/// Runs `work`, and keeps the blocks that it loads on this thread until it returns. Its result must not
/// borrow them.
pub fn pinned<T>(work: impl FnOnce() -> T) -> T {
    let _outer = OuterScope::enter();
    work()
}

/// Like [`pinned`], for a whole computation. Code that cannot return the failure of a load
/// [stops](meter::stop) with it, and this function returns it.
pub fn reading<T>(work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    pinned(|| meter::catch::<Fault, _>(work))?
}

/// Like [`pinned`], for work that must not fail, such as the command of a state machine. Loads are retried
/// until they succeed, or until the meter stops the work.
pub fn reading_patiently<T>(work: impl FnOnce() -> T) -> T {
    pinned(|| {
        IS_PATIENT.set(true);
        work()
    })
}

pub(super) fn is_patient() -> bool {
    IS_PATIENT.get()
}

/// Whether the last pin contains the blocks. Consecutive rows usually share their block.
pub(super) fn is_last_pin(object: &Arc<CachedObject>, blocks: &Range<u32>) -> bool {
    PINS.with_borrow(|pins| {
        pins.last().is_some_and(|pin| {
            Arc::ptr_eq(&pin.object, object)
                && pin.blocks.start <= blocks.start
                && blocks.end <= pin.blocks.end
        })
    })
}

/// Keeps the pin of present blocks until the end of the scope.
pub(super) fn keep(pin: BlockPin) {
    debug_assert!(SCOPE_START.get().is_some(), "only a scope releases the pins of a thread");
    PINS.with_borrow_mut(|pins| pins.push(pin));
}

/// Ends the pins of the innermost scope that start within these blocks.
pub(super) fn release(object: &Arc<CachedObject>, blocks: &Range<u32>) {
    let is_released =
        |pin: &mut BlockPin| Arc::ptr_eq(&pin.object, object) && blocks.contains(&pin.blocks.start);
    PINS.with_borrow_mut(|pins| {
        pins.extract_if(SCOPE_START.get().unwrap_or(0).., is_released).for_each(drop)
    });
}
