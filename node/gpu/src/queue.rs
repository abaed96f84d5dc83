//! Lets the calls that wait for the device at the same time share one submission.
//!
//! A call that finds the device free runs at once, together with all that are waiting. So a lone call never
//! waits for company, and the batches grow with the load. The device has no thread of its own.

use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::fallback::Fallback;
use crate::task::{Answer, Task};

type Outcome = Result<Vec<Answer>, Fallback>;

#[derive(Debug, Default)]
pub(crate) struct CallQueue {
    state: Mutex<QueueState>,
    batch_ended: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    /// The tasks of the waiting calls, and their estimated time on the device.
    tasks: Vec<Task>,
    seconds: f64,
    /// Receives the answers to these tasks.
    outcome: Arc<OnceLock<Outcome>>,
    /// The estimated time of the running batch.
    running_seconds: Option<f64>,
}

impl CallQueue {
    /// Returns the estimated time of all tasks that run or wait.
    pub fn pending_seconds(&self) -> f64 {
        let state = self.state.lock();
        state.seconds + state.running_seconds.unwrap_or(0.0)
    }

    #[cfg(test)]
    pub fn waiting_tasks(&self) -> usize {
        self.state.lock().tasks.len()
    }

    /// Returns the answers to `tasks`, which add `seconds` to their batch. `submit` runs a whole batch if
    /// this call starts one. It must end within a bounded time, and must not unwind.
    pub fn run(&self, tasks: &[Task], seconds: f64, submit: impl FnOnce(&[Task]) -> Outcome) -> Outcome {
        let mut state = self.state.lock();
        let own = state.tasks.len()..state.tasks.len() + tasks.len();
        state.tasks.extend_from_slice(tasks);
        state.seconds += seconds;
        let outcome = state.outcome.clone();
        self.batch_ended
            .wait_while(&mut state, |state| state.running_seconds.is_some() && outcome.get().is_none());
        if outcome.get().is_none() {
            let next = QueueState { running_seconds: Some(state.seconds), ..QueueState::default() };
            let batch = std::mem::replace(&mut *state, next).tasks;
            MutexGuard::unlocked(&mut state, || outcome.get_or_init(|| submit(&batch)));
            state.running_seconds = None;
            self.batch_ended.notify_all();
        }
        drop(state);
        outcome.wait().as_ref().map(|answers| answers[own].to_vec()).map_err(Fallback::clone)
    }
}
