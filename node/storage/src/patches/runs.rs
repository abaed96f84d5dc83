//! Indexes of the patched texts and vectors of a log, in memory.
//!
//! The first search after a patch adds a **run** with the rows that have changed since the last search. It
//! includes the previous runs unless they are much larger, so there are O(log rows) runs. The newest run with
//! a row has its present value. Without searches, nothing is built.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_index::metered;
use flotilla_meter as meter;
use parking_lot::Mutex;

use super::PatchLog;
use crate::Fault;

/// A new run or layer includes the previous one if that has at most this multiple of its rows.
pub(crate) const INCLUDED_ROWS_FACTOR: usize = 4;
/// Maximum number of cached states of a log, and of one field or vector. Concurrent views differ in age.
const STATES_MAX: usize = 64;
const KEY_STATES_MAX: usize = 4;
/// Interval between the checkpoints of a waiting read.
const WAIT_STEP: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub(super) struct Run<T> {
    /// The rows of the segment, ascending.
    pub rows: Arc<[u32]>,
    pub index: T,
}

/// The runs after a number of patches, the oldest first.
struct RunState<K, T> {
    key: K,
    patches: usize,
    /// The number of those patches that have changed the indexed values.
    changes: u64,
    runs: Vec<Run<T>>,
}

/// The most recently built state is last.
pub(super) struct RunCache<K, T> {
    states: Mutex<Vec<Arc<RunState<K, T>>>>,
    /// The read that builds a run holds this lock, also while it is paused. The others then use its result.
    building: Mutex<()>,
}

impl<K, T> Default for RunCache<K, T> {
    fn default() -> Self {
        RunCache { states: Mutex::default(), building: Mutex::default() }
    }
}

impl<K: PartialEq, T: Clone> RunCache<K, T> {
    /// Returns the runs for the rows in `range` in which `log` has changed one of `names`, the oldest first.
    /// `build` indexes the present values of ascending rows.
    pub fn runs(
        &self,
        key: K,
        log: &PatchLog,
        (names, range): (&[&[u8]], Range<u32>),
        build: impl FnOnce(&[u32]) -> Result<T, Fault>,
    ) -> Result<Vec<Run<T>>, Fault> {
        let fields = || names.iter().filter_map(|name| log.fields.get(*name));
        if fields().all(|field| field.cells.range(range.clone()).next().is_none()) {
            return Ok(Vec::new());
        }
        let changes = fields().map(|field| field.changes).sum();
        let (earlier, _build_guard) = loop {
            let guard = self.building.try_lock();
            let states = self.states.lock();
            let usable = states.iter().filter(|state| state.key == key && state.changes <= changes);
            match (usable.max_by_key(|state| state.changes).cloned(), guard) {
                (Some(state), _) if state.changes == changes => return Ok(state.runs.clone()),
                (earlier, Some(guard)) => break (earlier, guard),
                _ => drop(states),
            }
            if self.building.try_lock_for(WAIT_STEP).is_none() {
                meter::charge(meter::MILLISECOND);
            }
        };
        let mut rows: Vec<u32> = match &earlier {
            Some(earlier) => metered::each(100, log.patches(earlier.patches..log.len()))
                .filter(|patch| patch.after.fields.entries().any(|(name, _)| names.contains(&name)))
                .map(|patch| patch.row)
                .collect(),
            None => names.iter().flat_map(|name| metered::each(10, log.rows_of_field(name))).collect(),
        };
        rows.retain(|row| range.contains(row));
        let mut runs = earlier.map_or_default(|earlier| earlier.runs.clone());
        while let Some(run) = runs.pop_if(|run| run.rows.len() <= INCLUDED_ROWS_FACTOR * rows.len()) {
            rows.extend_from_slice(&run.rows);
        }
        metered::sort(&mut rows);
        rows.dedup();
        if !rows.is_empty() {
            runs.push(Run { index: build(&rows)?, rows: rows.into() });
        }
        let mut states = self.states.lock();
        let same_key: Vec<usize> =
            (0..states.len()).filter(|position| states[*position].key == key).collect();
        if same_key.len() >= KEY_STATES_MAX {
            states.remove(same_key[0]);
        } else if states.len() >= STATES_MAX {
            states.remove(0);
        }
        states.push(Arc::new(RunState { key, patches: log.len(), changes, runs: runs.clone() }));
        Ok(runs)
    }
}
