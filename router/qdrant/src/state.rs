//! The state that all requests to all ports share.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use prost_types::Timestamp;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::body::BodyReader;
use crate::snapshot_store::SnapshotStore;
use crate::usage::UsageTracker;

/// Number of creations and recoveries of snapshots that run or wait.
pub(crate) const SNAPSHOT_TASKS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct SharedState {
    /// Random, as in Qdrant.
    pub(crate) id: u64,
    pub(crate) started: SystemTime,
    pub(crate) reader: BodyReader,
    pub(crate) usage: UsageTracker,
    pub(crate) snapshots: Option<Arc<dyn SnapshotStore>>,
    pub(crate) snapshot_tasks: Arc<Semaphore>,
    pub(crate) rest: ResponseStatistics,
    pub(crate) grpc: ResponseStatistics,
}

impl SharedState {
    pub(crate) fn new(body_bytes_max: usize, snapshots: Option<Arc<dyn SnapshotStore>>) -> SharedState {
        let started = SystemTime::now();
        SharedState {
            id: RandomState::new().hash_one(started),
            started,
            reader: BodyReader { bytes_max: body_bytes_max },
            usage: UsageTracker::default(),
            snapshots,
            snapshot_tasks: Arc::new(Semaphore::new(SNAPSHOT_TASKS_MAX)),
            rest: ResponseStatistics::default(),
            grpc: ResponseStatistics::default(),
        }
    }
}

/// The responses since the start, by endpoint and status code.
#[derive(Debug, Default)]
pub(crate) struct ResponseStatistics(Mutex<BTreeMap<(&'static str, u16), ResponseTimes>>);

#[derive(Clone, Copy, Debug)]
struct ResponseTimes {
    count: u64,
    total: Duration,
    min: Duration,
    max: Duration,
    last: SystemTime,
}

impl ResponseStatistics {
    pub(crate) fn record(&self, endpoint: &'static str, code: u16, duration: Duration) {
        let last = SystemTime::now();
        let empty = ResponseTimes { count: 0, total: Duration::ZERO, min: duration, max: duration, last };
        let mut responses = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let times = responses.entry((endpoint, code)).or_insert(empty);
        times.count += 1;
        times.total += duration;
        times.min = times.min.min(duration);
        times.max = times.max.max(duration);
        times.last = last;
    }

    /// `shown` returns the name of an endpoint in the report.
    pub(crate) fn report(&self, shown: fn(&str) -> String) -> Value {
        let recorded = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut responses = json!({});
        for ((endpoint, code), times) in recorded {
            responses[shown(endpoint)][code.to_string()] = json!({
                "count": times.count,
                "avg_duration_micros": times.total.as_micros() as f64 / times.count as f64,
                "min_duration_micros": times.min.as_micros() as u64,
                "max_duration_micros": times.max.as_micros() as u64,
                "total_duration_micros": times.total.as_micros() as u64,
                "last_responded": Timestamp::from(times.last).to_string(),
            });
        }
        json!({"responses": responses})
    }
}
