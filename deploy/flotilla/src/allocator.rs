//! The allocator of the program. Requests often free memory on another thread than the one that allocated it,
//! and the system allocator is slow at this.

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

// SAFETY: this is the signature in `mimalloc.h`.
unsafe extern "C" {
    safe fn mi_malloc(size: usize) -> *mut u8;
}

/// Like [`MiMalloc`], which uses the slower function for aligned memory in each allocation.
pub(crate) struct Allocator;

// SAFETY: each block of mimalloc is aligned to a word, and all its functions accept the blocks of the others.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= align_of::<usize>() {
            return mi_malloc(layout.size());
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.realloc(pointer, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}
