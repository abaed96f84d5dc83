//! Read-only memory maps of sealed files. The only module of this crate with `unsafe` code.
//!
//! [`set_mapping_enabled`] makes the process read sealed files into memory instead. Then a disk failure
//! cannot end the process, but the memory must hold all files.
//!
//! **Invariant (sealed):** a mapped file is complete before it is mapped. Afterwards it is never written or
//! truncated, only unlinked; an unlinked file exists until the map is dropped. Writers ensure this by writing
//! under another name, syncing, and renaming. If an operator truncates a mapped file, the process ends with
//! SIGBUS. The checksums of the blocks detect changed bytes.

mod unmapped;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

pub use self::unmapped::UnmappedReader;
use super::fs::{self, File, SealedBytes};

/// Linux shortens a request to load a range to the read-ahead size of the device, which is 128 KiB by
/// default.
const PREFETCH_BYTES_MAX: usize = 128 << 10;
/// A page fault can also map other cached pages within the aligned range of this size, which one page table
/// covers.
const FAULT_AROUND_BYTES_MAX: usize = 2 << 20;

/// Expected access pattern of a map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// Default read-ahead of the kernel.
    Normal,
    /// Random reads: no read-ahead.
    Random,
    /// One sequential read from start to end.
    Sequential,
    /// Load the whole map soon.
    WillNeed,
}

/// Whether sealed files are mapped.
static MAPPING_ENABLED: AtomicBool = AtomicBool::new(true);

/// Sets whether files opened from now on are mapped (default) or read into memory.
pub fn set_mapping_enabled(is_enabled: bool) {
    MAPPING_ENABLED.store(is_enabled, Ordering::Relaxed);
}

fn is_mapping_enabled() -> bool {
    MAPPING_ENABLED.load(Ordering::Relaxed)
}

/// A read-only map of a whole sealed file.
#[derive(Debug)]
pub struct Mmap(Option<SealedBytes>);

impl Mmap {
    /// Maps the sealed file at `path`.
    pub fn open(path: &Path) -> io::Result<Mmap> {
        Mmap::of(&fs::open(path)?)
    }

    /// Maps a sealed file. `file` may be dropped afterwards. An empty file returns an empty map.
    pub fn of(file: &File) -> io::Result<Mmap> {
        if file.len()? == 0 {
            return Ok(Mmap(None));
        }
        Ok(Mmap(Some(file.map(is_mapping_enabled().then_some(map))?)))
    }

    /// Whether the file is mapped, not copied to memory.
    pub fn is_mapped(&self) -> bool {
        matches!(self.0, Some(SealedBytes::Real(_)))
    }

    /// Passes the content to a library that needs ownership, either as a memory map or as bytes.
    pub fn into_owned_with<T>(
        self,
        mapped: impl FnOnce(memmap2::Mmap) -> T,
        in_memory: impl FnOnce(Vec<u8>) -> T,
    ) -> T {
        match self.0 {
            Some(SealedBytes::Real(map)) => mapped(map),
            Some(SealedBytes::Read(bytes)) => in_memory(bytes),
            None => in_memory(Vec::new()),
        }
    }

    /// Passes the expected access pattern to the kernel. It only affects the speed.
    pub fn advise(&self, advice: Advice) -> io::Result<()> {
        let advice = match advice {
            Advice::Normal => memmap2::Advice::Normal,
            Advice::Random => memmap2::Advice::Random,
            Advice::Sequential => memmap2::Advice::Sequential,
            Advice::WillNeed => memmap2::Advice::WillNeed,
        };
        match &self.0 {
            Some(SealedBytes::Real(map)) => map.advise(advice),
            _ => Ok(()),
        }
    }

    /// Asks the kernel to load a range, and returns immediately. The range may exceed the map.
    pub fn prefetch(&self, start: usize, len: usize) {
        let Some(SealedBytes::Real(map)) = &self.0 else { return };
        let end = start.saturating_add(len).min(map.len());
        for start in (start..end).step_by(PREFETCH_BYTES_MAX) {
            let len = PREFETCH_BYTES_MAX.min(end - start);
            if let Err(error) = map.advise_range(memmap2::Advice::WillNeed, start, len) {
                tracing::debug!(%error, start, len, "cannot prefetch a range of a file");
            }
        }
    }

    /// Removes a range from the resident set, with the pages that reads of it may have mapped too. The pages
    /// stay in the page cache, and remain readable. The range may exceed the map.
    pub fn release(&self, start: usize, len: usize) {
        let Some(SealedBytes::Real(map)) = &self.0 else { return };
        let end = start.saturating_add(len).min(map.len());
        if start >= end {
            return;
        }
        let address = map.as_ptr().addr();
        let start = start.saturating_sub((address + start) % FAULT_AROUND_BYTES_MAX);
        let end = ((address + end).next_multiple_of(FAULT_AROUND_BYTES_MAX) - address).min(map.len());
        // SAFETY: the range is inside a read-only, shared map of a sealed file. The next access maps the same
        // bytes again.
        let result =
            unsafe { map.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, start, end - start) };
        if let Err(error) = result {
            tracing::debug!(%error, start, end, "cannot release a range of a file");
        }
    }
}

/// Zeroed memory directly from the operating system. Use it for large, short-lived buffers: the memory is
/// returned on drop, while an allocator may keep it.
#[derive(Debug)]
pub struct PageBuffer(Option<memmap2::MmapMut>);

impl PageBuffer {
    /// Allocates `len` bytes.
    pub fn zeroed(len: usize) -> io::Result<PageBuffer> {
        if len == 0 {
            return Ok(PageBuffer(None));
        }
        Ok(PageBuffer(Some(memmap2::MmapMut::map_anon(len)?)))
    }
}

impl AsRef<[u8]> for PageBuffer {
    fn as_ref(&self) -> &[u8] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl std::ops::Deref for PageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_ref()
    }
}

impl std::ops::DerefMut for PageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.0.as_deref_mut().unwrap_or_default()
    }
}

/// Maps a sealed file that is not empty.
fn map(file: &std::fs::File) -> io::Result<memmap2::Mmap> {
    // SAFETY: sealed files are never changed or truncated, only unlinked (see the module docs). The bytes
    // behind the returned slice therefore stay the same as long as the map exists.
    unsafe { memmap2::Mmap::map(file) }
}

impl AsRef<[u8]> for Mmap {
    fn as_ref(&self) -> &[u8] {
        match &self.0 {
            Some(SealedBytes::Real(map)) => map,
            Some(SealedBytes::Read(bytes)) => bytes,
            None => &[],
        }
    }
}

impl std::ops::Deref for Mmap {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_survives_deletion_of_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sealed");
        fs::write_atomic(&path, b"twelve bytes").unwrap();
        let map = Mmap::open(&path).unwrap();
        map.advise(Advice::Random).unwrap();
        fs::remove_file(&path).unwrap();
        for (start, len) in [(0, 12), (3, 4), (12, 1), (0, usize::MAX), (usize::MAX, 1)] {
            map.prefetch(start, len);
            map.release(start, len);
        }
        assert_eq!(map.as_ref(), b"twelve bytes");
    }

    #[test]
    fn page_buffer_is_zeroed_and_writable() {
        for len in [0, 1, 100_000] {
            let mut pages = PageBuffer::zeroed(len).unwrap();
            assert!(pages.len() == len && pages.iter().all(|byte| *byte == 0));
            pages.fill(7);
            assert_eq!(pages.as_ref(), vec![7; len]);
        }
    }

    #[test]
    fn an_empty_file_is_an_empty_map() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("empty");
        fs::write_atomic(&path, b"").unwrap();
        let map = Mmap::open(&path).unwrap();
        map.advise(Advice::WillNeed).unwrap();
        assert!(map.is_empty());
    }
}
