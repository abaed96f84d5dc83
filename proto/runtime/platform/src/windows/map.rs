//! Advice for memory maps on Windows.

use std::io;
use std::ops::Range;

use memmap2::Mmap;
use windows_sys::Win32::Foundation::ERROR_NOT_LOCKED;
use windows_sys::Win32::System::Memory::{PrefetchVirtualMemory, VirtualUnlock, WIN32_MEMORY_RANGE_ENTRY};
use windows_sys::Win32::System::Threading::GetCurrentProcess;

use super::call::{check, has_code};

/// Windows has no such advice.
pub fn disable_read_ahead(_: &Mmap) -> io::Result<()> {
    Ok(())
}

/// Windows has no huge pages for files.
pub fn request_huge_pages(_: &Mmap) -> io::Result<()> {
    Ok(())
}

/// Starts to load a range.
pub fn prefetch(map: &Mmap, range: Range<usize>) -> io::Result<()> {
    let bytes = &map[range];
    let entry = WIN32_MEMORY_RANGE_ENTRY {
        VirtualAddress: bytes.as_ptr().cast_mut().cast(),
        NumberOfBytes: bytes.len(),
    };
    // SAFETY: the list has one entry, and the call changes no content.
    check(unsafe { PrefetchVirtualMemory(GetCurrentProcess(), 1, &entry, 0) })
}

/// Unlocking pages that are not locked removes them from the working set.
///
/// # Safety
/// The map must be a shared map of a file, and contain the range.
pub unsafe fn release(map: &Mmap, range: Range<usize>) -> io::Result<()> {
    let bytes = &map[range];
    // SAFETY: the call changes no content.
    match check(unsafe { VirtualUnlock(bytes.as_ptr().cast(), bytes.len()) }) {
        Err(error) if has_code(&error, &[ERROR_NOT_LOCKED]) => Ok(()),
        result => result,
    }
}
