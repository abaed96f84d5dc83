//! The threads of a build.

use crate::{Cancelled, Progress, parallel};

/// Maximum number of items that a thread processes together.
const CHUNK_LEN_MAX: usize = 2048;

/// The threads and the progress of a build.
#[derive(Clone, Copy)]
pub(super) struct Workers<'a> {
    pub(super) threads: usize,
    pub(super) progress: &'a Progress,
}

impl Workers<'_> {
    /// Calls `work` for chunks of the items on all threads, and concatenates the results in the order of the
    /// items.
    pub(super) fn map_chunks<T: Sync, R: Send>(
        self,
        items: &[T],
        work: impl Fn(&[T]) -> Result<Vec<R>, Cancelled> + Sync,
    ) -> Result<Vec<R>, Cancelled> {
        let threads = self.threads.max(1);
        let chunk_len = items.len().div_ceil(threads).clamp(1, CHUNK_LEN_MAX);
        let chunks: Vec<&[T]> = items.chunks(chunk_len).collect();
        let results = parallel::map(&chunks, threads, self.progress, |chunk| work(chunk))?;
        Ok(results.into_iter().flatten().collect())
    }
}
