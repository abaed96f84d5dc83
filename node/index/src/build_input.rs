//! The input of every index build, and the threads that run its tasks.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::{BuildThreads, Cancelled, Distance, Progress, Rows, VectorBlock};

/// Maximum number of items that a thread of [`BuildInput::map_chunks`] processes together.
const CHUNK_LEN_MAX: usize = 2048;
/// Rows that one task of [`BuildInput::load_codes`] encodes.
const LOAD_TASK_ROWS: usize = 8_192;

/// The rows to index, and the resources of the build.
#[derive(Clone, Copy, Debug)]
pub struct BuildInput<'a> {
    /// Searches must pass the same rows.
    pub rows: Rows<'a>,
    /// The distance function of the searches.
    pub distance: Distance,
    /// Maximum number of threads, including the calling one. 0 counts as 1.
    pub threads: usize,
    /// Counts the indexed rows, and cancels the build.
    pub progress: &'a Progress,
}

impl<'a> BuildInput<'a> {
    /// Creates the input of a build on the calling thread.
    pub fn new(rows: Rows<'a>, distance: Distance, progress: &'a Progress) -> BuildInput<'a> {
        BuildInput { rows, distance, threads: 1, progress }
    }

    /// Lets the device of the progress encode a block with these rows, as far as it has free memory.
    ///
    /// # Errors
    /// [`Cancelled`] if the progress was cancelled.
    pub fn load_codes(self, block: VectorBlock<'_>) -> Result<(), Cancelled> {
        let load = |rows_max| self.progress.device().load(block, 0, rows_max);
        if load(0) {
            return Ok(());
        }
        self.run(self.rows.len().div_ceil(LOAD_TASK_ROWS), &|_| {
            load(LOAD_TASK_ROWS);
            self.progress.advance(0)
        })
    }

    /// Returns the result of `work` for each task, in the order of the tasks.
    pub(crate) fn map<T: Sync, R: Send>(
        self,
        tasks: &[T],
        work: impl Fn(&T) -> Result<R, Cancelled> + Sync,
    ) -> Result<Vec<R>, Cancelled> {
        let results: Vec<Mutex<Option<R>>> = tasks.iter().map(|_| Mutex::new(None)).collect();
        self.run(tasks.len(), &|task| work(&tasks[task]).map(|result| *results[task].lock() = Some(result)))?;
        Ok(results.into_iter().filter_map(Mutex::into_inner).collect())
    }

    /// Calls `work` for chunks of the items, and concatenates the results in the order of the items.
    pub(crate) fn map_chunks<T: Sync, R: Send>(
        self,
        items: &[T],
        work: impl Fn(&[T]) -> Result<Vec<R>, Cancelled> + Sync,
    ) -> Result<Vec<R>, Cancelled> {
        let chunk_len = items.len().div_ceil(self.threads.max(1)).clamp(1, CHUNK_LEN_MAX);
        let chunks: Vec<&[T]> = items.chunks(chunk_len).collect();
        Ok(self.map(&chunks, |chunk| work(chunk))?.into_iter().flatten().collect())
    }

    /// Calls `work` with the number of each task. Not generic, so that the code for threads is compiled once.
    fn run(
        self,
        tasks: usize,
        work: &(dyn Fn(usize) -> Result<(), Cancelled> + Sync),
    ) -> Result<(), Cancelled> {
        let next = AtomicUsize::new(0);
        let shared = self.progress.threads.as_deref();
        let has_work = || next.load(Ordering::Relaxed) < tasks && !self.progress.is_cancelled();
        let run = |limit: Option<&BuildThreads>| loop {
            let _running = limit.map(|limit| limit.enter(self.threads, has_work));
            self.progress.advance(0)?;
            match next.fetch_add(1, Ordering::Relaxed) {
                task if task < tasks => work(task)?,
                _ => return Ok(()),
            }
        };
        std::thread::scope(|scope| {
            let running = shared.map(|shared| shared.enter(self.threads, || false));
            let others: Vec<_> =
                (1..self.threads.min(tasks)).map(|_| scope.spawn(move || run(shared))).collect();
            run(None)?;
            drop(running);
            others
                .into_iter()
                .try_for_each(|other| other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }
}
