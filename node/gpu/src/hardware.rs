//! An open device with its memory and its queue. Unlike [`Gpu`](crate::Gpu), it returns its failures.

use std::sync::Arc;

use flotilla_index::byte_vectors::{ByteVectors, Finalists};
use flotilla_index::residency::{Admission, Residency, code_bytes};
use flotilla_index::{Quantizer, VectorBlock};
use flotilla_meter as meter;

use crate::driver::{Driver, catch_panic};
use crate::fallback::Fallback;
use crate::pages::{Page, Pages};
use crate::queue::CallQueue;
use crate::speed::Speed;
use crate::submission::Scratch;
use crate::task::Task;

#[derive(Debug)]
pub(crate) struct Hardware {
    pub driver: Arc<Driver>,
    pub scratch: Scratch,
    pub residency: Residency<Pages>,
    pub resident_bytes_max: u64,
    pub queue: CallQueue,
    /// `None` if the device is forced.
    pub speed: Option<Speed>,
}

impl Hardware {
    /// `memory_bytes` limits all buffers together.
    pub fn new(driver: Driver, memory_bytes: u64) -> Result<Hardware, Fallback> {
        let scratch = Scratch::allocate(&driver, memory_bytes)?;
        Ok(Hardware {
            driver: Arc::new(driver),
            resident_bytes_max: memory_bytes - scratch.bytes(),
            scratch,
            residency: Residency::default(),
            queue: CallQueue::default(),
            speed: None,
        })
    }

    /// See [`Device::load`](flotilla_index::Device::load).
    pub fn load(&self, block: VectorBlock<'_>, queries: usize, rows_max: usize) -> Result<(), Fallback> {
        let rows = block.rows.len();
        Quantizer::width_for(block.rows, block.distance).filter(|_| rows > 0).ok_or(Fallback::Unsupported)?;
        let admission = Admission { queries, bytes_max: self.resident_bytes_max };
        let codes =
            self.residency.admit(block, admission, |width| Pages::allocate(&self.driver, rows, width).ok());
        let is_complete = codes.map(|codes| codes.encode(block, rows_max));
        self.driver.check()?;
        is_complete.ok_or(Fallback::OverBudget)?.then_some(()).ok_or(Fallback::Uploading)
    }

    pub fn fits(&self, task: &Task) -> bool {
        self.scratch.fits(&self.driver.kernels, task)
    }

    /// Returns the finalists of each task. All tasks must [fit](Hardware::fits).
    pub fn select(&self, tasks: &[Task]) -> Result<Vec<Finalists>, Fallback> {
        if tasks.is_empty() {
            return Ok(Vec::new());
        }
        let seconds = self.speed.map_or(0.0, |speed| {
            tasks.iter().map(|task| speed.per_query(task.page.rows.len(), task.page.width, task.count)).sum()
        });
        // The thread needs no core while it waits. The queue has no checkpoint, so a request that is stopped
        // never abandons the other calls of its batch.
        meter::wait();
        let answers = self.queue.run(tasks, seconds, |batch| {
            self.driver.check()?;
            // The calls that wait must not use the device after a failure.
            catch_panic(|| self.scratch.run(&self.driver, batch))
                .inspect_err(|error| self.driver.record(error))
        })?;
        meter::checkpoint();
        tasks.iter().zip(&answers).map(|(task, answer)| task.finalists(answer)).collect()
    }

    /// See [`Device::finalists`](flotilla_index::Device::finalists). The rows leave the device afterwards.
    pub fn finalists(
        &self,
        rows: &ByteVectors,
        queries: ByteVectors,
        count: usize,
    ) -> Result<Vec<Finalists>, Fallback> {
        if !(1..=Page::rows_max(&self.driver, rows.width)).contains(&rows.len()) {
            return Err(Fallback::Unsupported);
        }
        let page = Page::allocate(&self.driver, 0..rows.len(), rows.width)?;
        page.write(&self.driver, 0, rows);
        let tasks = Task::for_each_query(&page, queries, count);
        if tasks.first().is_some_and(|task| !self.fits(task)) {
            return Err(Fallback::OverBudget);
        }
        let finalists = self.select(&tasks)?;
        let task_bytes = tasks.iter().map(|task| (rows.width + 16 + 4 * task.result_words()) as u64);
        let mut stats = self.driver.stats.lock();
        stats.matrix_bytes += code_bytes(rows.len(), rows.width) + task_bytes.sum::<u64>();
        stats.products += 1;
        Ok(finalists)
    }
}
