//! Measures the memory of a computation, including that of libraries and of code without a reservation.

use std::alloc::{GlobalAlloc, Layout};

use crate::COUNTERS;

/// Allocations from this size on advance the next checkpoint.
const LARGE_BYTES: usize = 4 << 10;

/// A global allocator that adds the allocations of each thread to its [`Usage`](crate::Usage).
#[derive(Debug)]
pub struct CountingAllocator<A>(pub A);

#[inline]
fn count(allocated: usize, freed: usize) {
    COUNTERS.with(|counters| {
        let bytes = counters.allocated_bytes.get();
        counters.allocated_bytes.set(bytes.wrapping_add_unsigned(allocated).wrapping_sub_unsigned(freed));
        if allocated >= LARGE_BYTES {
            counters.advance_checkpoint(allocated);
        }
    });
}

// SAFETY: each method passes its arguments to `A` unchanged. The counters have a constant initializer and no
// destructor, so access to them never allocates or unwinds.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.realloc(pointer, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.dealloc(pointer, layout) }
    }
}
