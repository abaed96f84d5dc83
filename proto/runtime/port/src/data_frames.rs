//! Counts the DATA frames that a connection receives.
//!
//! The HTTP/2 library buffers a frame of one byte with 25 times its size. It limits this to half of the
//! window of each connection, but not for all connections together.

/// The first bytes of an HTTP/2 connection.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(crate) const PREFACE_BYTES: usize = PREFACE.len();
/// Size of the header of a frame.
pub(crate) const FRAME_HEADER_BYTES: usize = 9;
/// The memory of a buffered frame, without its bytes.
pub(crate) const FRAME_OVERHEAD_BYTES: usize = 256;

/// The position in the received frames. The text of HTTP/1 looks like long frames of other types.
pub(crate) struct DataFrameCounter {
    /// The number of bytes before the next header.
    skipped: usize,
    /// The start of a header: three bytes of length, and the type, which is 0 for DATA.
    start: u32,
    start_len: usize,
}

impl DataFrameCounter {
    pub(crate) fn new() -> DataFrameCounter {
        DataFrameCounter { skipped: PREFACE_BYTES, start: 0, start_len: 0 }
    }

    /// Returns the number of DATA frames that start in the next bytes.
    pub(crate) fn count(&mut self, bytes: &[u8]) -> usize {
        let mut frames = 0;
        while let Some(byte) = bytes.get(self.skipped) {
            self.start = (self.start << 8) | u32::from(*byte);
            self.start_len += 1;
            self.skipped += 1;
            if self.start_len == size_of::<u32>() {
                frames += usize::from(*byte == 0);
                self.skipped += FRAME_HEADER_BYTES - self.start_len + (self.start >> 8) as usize;
                self.start_len = 0;
            }
        }
        self.skipped -= bytes.len();
        frames
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_does_not_depend_on_the_reads() {
        let mut bytes = vec![0; PREFACE_BYTES];
        for (len, kind) in [(0_u32, 4), (1, 0), (300, 1), (300, 0), (0, 0)] {
            bytes.extend((len * 256 + kind).to_be_bytes());
            bytes.resize(bytes.len() + 5 + len as usize, 0);
        }
        for len in [1, 2, 7, 1_000] {
            let mut counter = DataFrameCounter::new();
            assert_eq!(bytes.chunks(len).map(|part| counter.count(part)).sum::<usize>(), 3);
        }
    }
}
