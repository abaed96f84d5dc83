//! Memory for large, short-lived buffers.

use std::io;

/// Returns `len` zeros directly from the operating system. Dropping them frees the memory, while an allocator
/// may keep it.
pub fn page_buffer(len: usize) -> io::Result<impl AsRef<[u8]> + AsMut<[u8]> + Send + 'static> {
    memmap2::MmapMut::map_anon(len)
}

#[cfg(test)]
mod tests {
    #[test]
    fn page_buffer_is_zeroed_and_writable() {
        for len in [0, 1, 100_000] {
            let mut pages = super::page_buffer(len).unwrap();
            assert_eq!(pages.as_ref(), vec![0; len]);
            pages.as_mut().fill(7);
            assert_eq!(pages.as_ref(), vec![7; len]);
        }
    }
}
