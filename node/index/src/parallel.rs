//! Runs independent tasks on several threads.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::{Cancelled, Progress};

/// Returns the result of `work` for each task, in the order of the tasks. Uses the calling thread and up to
/// `threads - 1` others.
///
/// # Errors
/// [`Cancelled`] if `progress` was cancelled before the end.
pub(crate) fn map<T: Sync, R: Send>(
    tasks: &[T],
    threads: usize,
    progress: &Progress,
    work: impl Fn(&T) -> Result<R, Cancelled> + Sync,
) -> Result<Vec<R>, Cancelled> {
    let next = AtomicUsize::new(0);
    let run = || -> Result<Vec<(usize, R)>, Cancelled> {
        let mut results = Vec::new();
        loop {
            progress.advance(0)?;
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(task) = tasks.get(number) else { return Ok(results) };
            results.push((number, work(task)?));
        }
    };
    let mut results = std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads.min(tasks.len())).map(|_| scope.spawn(run)).collect();
        let mut results = run()?;
        for other in others {
            results.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })?;
    results.sort_unstable_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
