//! Runs tasks in as few submissions as the buffers allow, usually one.
//!
//! The tasks for one page form a **job**, which has four steps:
//!
//! 1. `scan` multiplies all queries with all rows. Of each group of 32 rows, it keeps only the lowest bound.
//! 2. `groups` selects the best groups for each query.
//! 3. `refine` computes the bounds of their rows again, which must confirm those of the scan.
//! 4. `rows` selects the best of these rows: the **finalists**. No other row has a bound below the threshold.

use std::sync::Arc;

use wgpu::{Buffer, BufferUsages};

use crate::driver::Driver;
use crate::fallback::Fallback;
use crate::kernels::{Kernels, TILE_ROWS};
use crate::pages::{Cell, GROUP, place};
use crate::task::{Answer, Task};

/// Every device accepts a binding at a multiple of this number of bytes.
const ALIGNMENT: usize = 256;
/// A dispatch has at most 65,535 workgroups in each direction.
const JOB_QUERIES_MAX: usize = 32_768;
/// The buffers have these sizes, in units: the input, the work, the results, and their copy.
const UNITS: [u64; 4] = [2, 16, 1, 1];
/// With this unit, the work has the size of the largest binding that every device supports.
const UNIT_BYTES_MAX: u64 = 8 << 20;
/// The buffers take at most this fraction (1/n) of the memory.
const MEMORY_DIVISOR: u64 = 4;

/// The buffers of the running submission.
#[derive(Debug)]
pub(crate) struct Scratch {
    input: Buffer,
    work: Buffer,
    results: Buffer,
    readback: Buffer,
    /// Keeps a submission short, because drivers reset a device that is busy for seconds.
    pub multiplications_max: u64,
}

/// The demands of jobs on the buffers in bytes, and on the time.
#[derive(Clone, Copy, Default)]
struct JobSizes {
    input: usize,
    work: usize,
    results: usize,
    multiplications: u64,
}

/// Tasks with the same page and the same count.
struct Job<'a> {
    /// At least one. Each has its position among all tasks, and that of its filter in `filters`.
    tasks: Vec<(usize, &'a Task, Option<usize>)>,
    filters: Vec<&'a Arc<[u32]>>,
}

impl JobSizes {
    /// Returns the sizes of a job with this number of tasks like `task`, and of different filters.
    fn of(kernels: &Kernels, task: &Task, queries: usize, filters: usize) -> JobSizes {
        let groups = task.page.groups();
        let cells = 1 + query_cells(kernels, task, queries) + filters * groups / 4;
        JobSizes {
            input: (cells * size_of::<Cell>()).next_multiple_of(ALIGNMENT),
            work: 4 * queries * (groups.max(task.count * GROUP) + 3 + 2 * task.count),
            results: (4 * queries * task.result_words()).next_multiple_of(ALIGNMENT),
            multiplications: (queries * task.page.rows.len() * task.page.width) as u64,
        }
    }

    /// Jobs run one after the other, so they share the buffer for the work.
    fn then(self, next: JobSizes) -> JobSizes {
        JobSizes {
            input: self.input + next.input,
            work: self.work.max(next.work),
            results: self.results + next.results,
            multiplications: self.multiplications + next.multiplications,
        }
    }
}

/// Returns the size of the queries of a job, including the zeros that fill the last tile.
fn query_cells(kernels: &Kernels, task: &Task, queries: usize) -> usize {
    queries.next_multiple_of(kernels.scan_for(queries).queries.max(GROUP)) * (task.page.width / 16 + 1)
}

impl<'a> Job<'a> {
    fn first(&self) -> &'a Task {
        self.tasks[0].1
    }

    fn sizes(&self, kernels: &Kernels) -> JobSizes {
        JobSizes::of(kernels, self.first(), self.tasks.len(), self.filters.len())
    }

    /// Appends the structure of `job.wgsl`.
    fn encode(&self, kernels: &Kernels, input: &mut Vec<Cell>) {
        let Task { page, count, .. } = self.first();
        let start = input.len();
        input.resize(start + self.sizes(kernels).input / size_of::<Cell>(), Cell::default());
        input[start] = [page.width / 16, page.groups(), self.tasks.len(), *count].map(|field| field as u32);
        let data = &mut input[start + 1..];
        let first_filter = query_cells(kernels, self.first(), self.tasks.len());
        let filter_start = |filter: usize| first_filter + filter * page.groups() / 4;
        for (number, (_, Task { queries, query, .. }, filter)) in self.tasks.iter().enumerate() {
            let filter = filter.map_or(0, filter_start) as u32;
            place(data, number, queries.vector(*query), &queries.terms[*query], filter);
        }
        for (number, filter) in self.filters.iter().enumerate() {
            data[filter_start(number)..].as_flattened_mut()[..filter.len()].copy_from_slice(filter);
        }
    }

    fn dispatch(&self, kernels: &Kernels, pass: &mut wgpu::ComputePass<'_>) {
        let Task { page, count, .. } = self.first();
        let queries = self.tasks.len();
        let scan = kernels.scan_for(queries);
        // Neighbouring workgroups read the same rows, so the cache serves all but the first.
        for (pipeline, query_tiles, row_tiles) in [
            (&scan.pipeline, queries.div_ceil(scan.queries), page.groups() * GROUP / scan.rows),
            (&kernels.select_groups, queries, 1),
            (&kernels.refine, queries, (page.groups().min(*count) * GROUP).div_ceil(TILE_ROWS)),
            (&kernels.select_rows, queries, 1),
        ] {
            pass.set_pipeline(pipeline);
            pass.dispatch_workgroups(query_tiles as u32, row_tiles as u32, 1);
        }
    }
}

impl Scratch {
    /// Allocates the buffers for a device with `memory_bytes` for all its data.
    pub fn allocate(driver: &Driver, memory_bytes: u64) -> Result<Scratch, Fallback> {
        let unit = (memory_bytes / MEMORY_DIVISOR / UNITS.iter().sum::<u64>()).min(UNIT_BYTES_MAX);
        let unit =
            Some(unit - unit % ALIGNMENT as u64).filter(|unit| *unit > 0).ok_or(Fallback::OverBudget)?;
        let storage = BufferUsages::STORAGE;
        Ok(Scratch {
            input: driver.allocate(UNITS[0] * unit, storage | BufferUsages::COPY_DST)?,
            work: driver.allocate(UNITS[1] * unit, storage)?,
            results: driver.allocate(UNITS[2] * unit, storage | BufferUsages::COPY_SRC)?,
            readback: driver.allocate(UNITS[3] * unit, BufferUsages::MAP_READ | BufferUsages::COPY_DST)?,
            multiplications_max: 1 << 36,
        })
    }

    pub fn bytes(&self) -> u64 {
        self.buffers().iter().map(|buffer| buffer.size()).sum()
    }

    pub fn destroy(&self) {
        self.buffers().into_iter().for_each(Buffer::destroy);
    }

    fn buffers(&self) -> [&Buffer; 4] {
        [&self.input, &self.work, &self.results, &self.readback]
    }

    fn has_room(&self, sizes: JobSizes) -> bool {
        [sizes.input, sizes.work, sizes.results]
            .into_iter()
            .zip(self.buffers())
            .all(|(bytes, buffer)| bytes as u64 <= buffer.size())
    }

    /// Whether the buffers suffice for this task alone.
    pub fn fits(&self, kernels: &Kernels, task: &Task) -> bool {
        self.has_room(JobSizes::of(kernels, task, 1, usize::from(task.filter.is_some())))
    }

    /// Returns the answer to each task. All of them must [fit](Scratch::fits). Only one thread may call it at
    /// a time.
    pub fn run(&self, driver: &Driver, tasks: &[Task]) -> Result<Vec<Answer>, Fallback> {
        let kernels = &driver.kernels;
        let kind = |task: &Task| (Arc::as_ptr(&task.page), task.count);
        let mut sorted: Vec<(usize, &Task)> = tasks.iter().enumerate().collect();
        sorted.sort_by_key(|(_, task)| kind(task));
        let mut answers = vec![Answer::default(); tasks.len()];
        let mut rest = sorted.into_iter().peekable();
        let mut jobs = Vec::new();
        let mut used = JobSizes::default();
        while let Some(&(_, first)) = rest.peek() {
            let mut job = Job { tasks: Vec::new(), filters: Vec::new() };
            while let Some(&(position, task)) = rest.peek().filter(|(_, task)| kind(task) == kind(first)) {
                let filter = task.filter.as_ref().map(|own| {
                    let equal = job.filters.iter().position(|other| Arc::ptr_eq(own, other) || own == *other);
                    equal.unwrap_or(job.filters.len())
                });
                let filters = job.filters.len().max(filter.map_or(0, |filter| filter + 1));
                let sizes = used.then(JobSizes::of(kernels, task, job.tasks.len() + 1, filters));
                let fits = self.has_room(sizes)
                    && sizes.multiplications <= self.multiplications_max
                    && job.tasks.len() < JOB_QUERIES_MAX;
                if !fits && (!job.tasks.is_empty() || !jobs.is_empty()) {
                    break;
                }
                job.filters.extend(task.filter.as_ref().filter(|_| filters > job.filters.len()));
                job.tasks.push((position, task, filter));
                rest.next();
            }
            if job.tasks.is_empty() {
                self.submit(driver, &std::mem::take(&mut jobs), &mut answers)?;
                used = JobSizes::default();
            } else {
                used = used.then(job.sizes(kernels));
                jobs.push(job);
            }
        }
        self.submit(driver, &jobs, &mut answers)?;
        Ok(answers)
    }

    /// Runs the jobs, and sets the answers of their tasks.
    fn submit(&self, driver: &Driver, jobs: &[Job<'_>], answers: &mut [Answer]) -> Result<(), Fallback> {
        let kernels = &driver.kernels;
        let mut input = Vec::new();
        let mut used = JobSizes::default();
        let mut starts = Vec::with_capacity(jobs.len());
        let mut commands = driver.device.create_command_encoder(&Default::default());
        let mut pass = commands.begin_compute_pass(&Default::default());
        for job in jobs {
            let sizes = job.sizes(kernels);
            debug_assert!(self.has_room(used.then(sizes)), "the shaders do not check their positions");
            let page = &job.first().page.buffer;
            let parts = [
                (&self.input, used.input, sizes.input),
                (page, 0, page.size() as usize),
                (&self.work, 0, sizes.work),
                (&self.results, used.results, sizes.results),
            ];
            pass.set_bind_group(0, &driver.bind(parts), &[]);
            job.encode(kernels, &mut input);
            job.dispatch(kernels, &mut pass);
            starts.push(used.results / 4);
            used = used.then(sizes);
        }
        drop(pass);
        let bytes = used.results as u64;
        commands.copy_buffer_to_buffer(&self.results, 0, &self.readback, 0, bytes);
        let words = driver.run(&self.input, bytemuck::cast_slice(&input), commands, &self.readback, bytes)?;
        for (job, start) in jobs.iter().zip(starts) {
            for (number, (position, task, _)) in job.tasks.iter().enumerate() {
                answers[*position] =
                    Answer { words: words.clone(), start: start + number * task.result_words() };
            }
        }
        driver.stats.lock().submissions += 1;
        Ok(())
    }
}
