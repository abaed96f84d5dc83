//! The threads of a build.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::{Cancelled, Progress};

/// Maximum number of items that a thread processes together.
const CHUNK_LEN_MAX: usize = 2048;

/// The threads and the progress of a build.
#[derive(Clone, Copy)]
pub(super) struct Workers<'a> {
    pub(super) threads: usize,
    pub(super) progress: &'a Progress,
}

impl Workers<'_> {
    /// Calls `work` for chunks of the items on all threads, and concatenates the results in the order of the items.
    pub(super) fn map_chunks<T: Sync, R: Send>(
        self,
        items: &[T],
        work: impl Fn(&[T]) -> Result<Vec<R>, Cancelled> + Sync,
    ) -> Result<Vec<R>, Cancelled> {
        let threads = self.threads.max(1);
        let chunk_len = items.len().div_ceil(threads).clamp(1, CHUNK_LEN_MAX);
        let chunks = items.chunks(chunk_len);
        let next = AtomicUsize::new(0);
        let run = || -> Result<Vec<(usize, Vec<R>)>, Cancelled> {
            let mut results = Vec::new();
            loop {
                self.progress.advance(0)?;
                let number = next.fetch_add(1, Ordering::Relaxed);
                let Some(chunk) = chunks.clone().nth(number) else { return Ok(results) };
                results.push((number, work(chunk)?));
            }
        };
        let mut results = std::thread::scope(|scope| {
            let handles: Vec<_> = (1..threads.min(chunks.len())).map(|_| scope.spawn(run)).collect();
            let mut results = run()?;
            for handle in handles {
                results.extend(handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(results)
        })?;
        results.sort_unstable_by_key(|(number, _)| *number);
        Ok(results.into_iter().flat_map(|(_, results)| results).collect())
    }
}
