//! The threads that run models.
//!
//! Queries, reranking and records each have a lane of threads. A thread cannot raise its priority again, so
//! shared threads would let a query wait behind work that the operating system rarely schedules.

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_models::Error;
use parking_lot::{Condvar, Mutex};
use rten::ThreadPool;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::failure::{OrFaulty, catch_panic};

/// Maximum number of calls in a lane. Each call queues about one job for each thread.
pub(crate) const CALLS_MAX: usize = 1024;
/// One of this many jobs is a background job, so that continuous writes do not stop a fill.
pub(crate) const BACKGROUND_TURN: usize = 8;
/// Under contention, a normal thread receives about 3 times as much CPU time.
const RERANK_NICE: i32 = 5;
/// Under contention, a normal thread receives about 10 times as much CPU time.
const RECORDS_NICE: i32 = 10;

pub(crate) struct Workers {
    pub queries: Lane,
    pub reranking: Lane,
    pub records: Lane,
}

/// Threads with equal priority. They start on demand, and end when the lane is dropped.
pub(crate) struct Lane {
    pub threads: usize,
    nice: i32,
    calls: Semaphore,
    queue: Arc<JobQueue>,
}

type Job = Box<dyn FnOnce(&Arc<ThreadPool>) + Send>;

#[derive(Default)]
struct JobQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    foreground: VecDeque<Job>,
    background: VecDeque<Job>,
    turn: usize,
    started_threads: usize,
    idle_threads: usize,
    is_closed: bool,
}

impl Workers {
    pub fn new(threads: usize) -> Workers {
        // The count respects the CPU quota of a container. Priorities do not apply to a quota, so records
        // leave half of it unused.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let configured = (threads > 0).then_some(threads);
        Workers {
            queries: Lane::new(configured.unwrap_or(cores), 0),
            reranking: Lane::new(configured.unwrap_or(cores), RERANK_NICE),
            records: Lane::new(configured.unwrap_or((cores / 2).max(1)), RECORDS_NICE),
        }
    }
}

impl Lane {
    fn new(threads: usize, nice: i32) -> Lane {
        Lane { threads, nice, calls: Semaphore::new(CALLS_MAX), queue: Arc::default() }
    }

    /// Admits a call. Only new calls are rejected, so overload discards no finished work.
    pub fn admit(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.calls.try_acquire().map_err(|_| overloaded())
    }

    /// Runs `work` on a thread of the lane, unless the future is dropped before it starts.
    pub async fn run<T: Send + 'static>(
        &self,
        is_background: bool,
        work: impl FnOnce(&Arc<ThreadPool>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move |pool| {
            if !sender.is_closed() {
                drop(sender.send(catch_panic(|| work(pool))));
            }
        });
        self.push(is_background, job)?;
        receiver.await.or_faulty("the thread of the model ended")?
    }

    fn push(&self, is_background: bool, job: Job) -> Result<(), Error> {
        let mut state = self.queue.state.lock();
        let waiting = state.foreground.len() + state.background.len();
        // The jobs of cancelled calls remain in the queue until their turn.
        if waiting / CALLS_MAX > self.threads {
            return Err(overloaded());
        }
        if waiting >= state.idle_threads && state.started_threads < self.threads {
            let queue = self.queue.clone();
            let nice = self.nice;
            let thread = std::thread::Builder::new().name("model".to_owned());
            thread.spawn(move || queue.serve(nice)).or_faulty("cannot start a thread")?;
            state.started_threads += 1;
        }
        let jobs = if is_background { &mut state.background } else { &mut state.foreground };
        jobs.push_back(job);
        self.queue.changed.notify_one();
        Ok(())
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        self.queue.state.lock().is_closed = true;
        self.queue.changed.notify_all();
    }
}

impl JobQueue {
    fn serve(&self, nice: i32) {
        // On other systems, the value applies to the whole process.
        if cfg!(target_os = "linux")
            && let Err(error) = rustix::process::nice(nice)
        {
            tracing::debug!(%error, "cannot lower the priority of a model");
        }
        // The runtime computes only inside of a pool. The thread of this pool inherits the priority. It also
        // runs the loop, which saves two thread switches for each job.
        let pool = Arc::new(ThreadPool::with_num_threads(1));
        pool.run(|| {
            while let Some(job) = self.pop() {
                job(&pool);
            }
        });
    }

    fn pop(&self) -> Option<Job> {
        let mut state = self.state.lock();
        state.idle_threads += 1;
        while state.foreground.is_empty() && state.background.is_empty() && !state.is_closed {
            self.changed.wait(&mut state);
        }
        state.idle_threads -= 1;
        state.turn = (state.turn + 1) % BACKGROUND_TURN;
        if state.turn == 0 {
            state.background.pop_front().or_else(|| state.foreground.pop_front())
        } else {
            state.foreground.pop_front().or_else(|| state.background.pop_front())
        }
    }
}

fn overloaded() -> Error {
    Error::Overloaded(format!("{CALLS_MAX} calls already wait for local models; retry later"))
}
