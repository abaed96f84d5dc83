//! Advice for memory maps. It affects only the speed and the resident memory. Ranges must be within the map,
//! and need no alignment.

use std::io;
use std::ops::Range;

use memmap2::{Advice, Mmap, UncheckedAdvice};

/// Stops loading more than the pages that are read or prefetched.
pub fn disable_read_ahead(map: &Mmap) -> io::Result<()> {
    map.advise(Advice::Random)
}

/// Loads and maps the file in huge pages, if the system can.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn request_huge_pages(map: &Mmap) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    map.advise(Advice::HugePage)?;
    Ok(())
}

/// Starts to load a range.
pub fn prefetch(map: &Mmap, range: Range<usize>) -> io::Result<()> {
    map.advise_range(Advice::WillNeed, range.start, range.len())
}

/// Removes a range from the resident set, with the pages that reads of it may have mapped too.
///
/// # Safety
/// The map must be a shared map of a file, and contain the range.
pub unsafe fn release(map: &Mmap, range: Range<usize>) -> io::Result<()> {
    // SAFETY: the call has no requirements.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    // A page fault can also map other cached pages of its page table: 2 MiB with pages of 4 KiB.
    let table_bytes = page_bytes / size_of::<usize>() * page_bytes;
    let address = map.as_ptr().addr();
    let start = range.start.saturating_sub((address + range.start) % table_bytes);
    let end = ((address + range.end).next_multiple_of(table_bytes) - address).min(map.len());
    // SAFETY: the next access maps the same bytes of the file again.
    unsafe { map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, end - start) }
}
