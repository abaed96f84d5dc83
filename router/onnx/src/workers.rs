//! The threads that run models.
//!
//! Queries, reranking and records each have a lane of threads. A thread cannot raise its priority again, so
//! shared threads would let a query wait behind work that the operating system rarely schedules.
//!
//! Each job needs a turn in the fair queue of its lane. A graph cannot pause, and can run for a second.
//! So a lane has one thread more than a caller may use, on which the job of another caller starts at once.

use std::sync::{Arc, mpsc};

use flotilla_models::Error;
use flotilla_platform::process::{lower_thread_priority, thread_cpu_time};
use flotilla_port::budget::{Cost, RequestAccount};
use flotilla_port::schedule::{FairQueue, cores_of_owner};
use parking_lot::Mutex;
use rten::ThreadPool;
use tokio::sync::oneshot;

use crate::failure::{OrFaulty, catch_panic};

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
    /// The number for one caller.
    pub threads: usize,
    nice: i32,
    turns: FairQueue,
    idle_threads: Arc<Mutex<Vec<mpsc::Sender<Job>>>>,
    /// Each waiting or running job of a request has a clone.
    foreground: Arc<()>,
    /// Limits fills to one thread while requests use the lane.
    background: tokio::sync::Mutex<()>,
}

type Job = Box<dyn FnOnce(&Arc<ThreadPool>) + Send>;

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
        Lane {
            threads,
            nice,
            turns: FairQueue::with_owner_capacity(threads + 1, |capacity| cores_of_owner(capacity - 1)),
            idle_threads: Arc::default(),
            foreground: Arc::default(),
            background: tokio::sync::Mutex::default(),
        }
    }

    /// Runs `work` on a thread of the lane, unless the future is dropped before it starts. Its CPU time
    /// counts for the current request.
    pub async fn run<T: Send + 'static>(
        &self,
        is_background: bool,
        work: impl FnOnce(&Arc<ThreadPool>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let _foreground = (!is_background).then(|| self.foreground.clone());
        let must_yield = is_background && Arc::strong_count(&self.foreground) > 1;
        let _background = if must_yield { Some(self.background.lock().await) } else { None };
        let turn = self.turns.acquire().await;

        let idle_thread = self.idle_threads.lock().pop();
        let thread = idle_thread.map_or_else(|| self.start_thread(), Ok)?;
        let own_thread = thread.clone();
        let idle_threads = self.idle_threads.clone();
        let account = RequestAccount::current();
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move |pool| {
            let started = thread_cpu_time();
            let result = catch_panic(|| work(pool));
            if let Some(account) = account {
                account.add_cost(Cost {
                    cpu_time: thread_cpu_time().saturating_sub(started),
                    ..Cost::default()
                });
            }
            // In this order, the lane never has more threads than turns.
            idle_threads.lock().push(own_thread);
            drop(turn);
            drop(sender.send(result));
        });
        drop(thread.send(job));
        receiver.await.or_faulty("the thread of the model ended")?
    }

    fn start_thread(&self) -> Result<mpsc::Sender<Job>, Error> {
        let (sender, jobs) = mpsc::channel();
        let nice = self.nice;
        let thread = std::thread::Builder::new().name("model".to_owned());
        thread.spawn(move || serve(jobs, nice)).or_faulty("cannot start a thread")?;
        Ok(sender)
    }
}

fn serve(jobs: mpsc::Receiver<Job>, nice: i32) {
    // The runtime computes only inside of a pool. Its thread also runs the loop, which saves two thread
    // switches for each job.
    let pool = Arc::new(ThreadPool::with_num_threads(1));
    pool.run(|| {
        if let Err(error) = lower_thread_priority(nice) {
            tracing::debug!(%error, "cannot lower the priority of a model");
        }
        jobs.into_iter().for_each(|job| job(&pool));
    });
}
