//! The metrics of a schedule, and the counting of its failures.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::clock;
use flotilla_proto::v1;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse};
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{Gauge, IntCounter};

use super::{RETRY_PAUSE, Schedule, age, newest_complete};
use crate::{BackupSummary, Timeline};

/// The schedule retries within this time, so an older failure has ended.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Default)]
pub(super) struct LeaderState {
    /// The time at which this process became the leader, in milliseconds since 1970.
    since_ms: u64,
    /// The newest backup of all collections.
    pub backup: Option<BackupSummary>,
    /// The time up to which all collections can be restored; 0 without one.
    pub marker_ms: u64,
    /// The time of the last failure; 0 without one.
    failed_ms: u64,
}

/// The metrics of a schedule. Only the leader exports the gauges.
#[derive(Clone, Debug)]
pub struct ScheduleMetrics {
    state: Arc<Mutex<Option<LeaderState>>>,
    schedule: Schedule,
    gauges: [Gauge; 6],
    failures: IntCounter,
}

impl ScheduleMetrics {
    /// Creates the collector for this schedule.
    pub fn new(schedule: &Schedule) -> prometheus::Result<ScheduleMetrics> {
        let gauges = [
            gauge("backup_interval_seconds", "Configured time between two backups")?,
            gauge(
                "backup_age_seconds",
                "Age of the newest backup of all collections; without one, time since the node leads",
            )?,
            gauge(
                "backup_size_bytes",
                "Size of the newest backup, including the data that it shares with others",
            )?,
            gauge("backup_sent_bytes", "Size of the data that the newest backup added to the repository")?,
            gauge("backup_duration_seconds", "Time that the newest backup took")?,
            gauge(
                "backup_marker_age_seconds",
                "Age of the newest state that can be restored, with continuous backups",
            )?,
        ];
        let failures = IntCounter::new(
            "flotilla_backup_failures_total",
            "Failed attempts to write a backup or a marker, or to prune; omitted collections; late markers",
        )?;
        Ok(ScheduleMetrics { state: Arc::default(), schedule: schedule.clone(), gauges, failures })
    }

    /// Returns the state of the schedule, or `None` unless this process runs it.
    pub fn summary(&self) -> Option<v1::BackupSummary> {
        let state = self.state.lock();
        let state = state.as_ref()?;
        let last_success_ms = state.backup.as_ref().map_or(0, |backup| backup.time_ms);
        Some(v1::BackupSummary {
            interval_seconds: self.schedule.interval.as_secs(),
            last_success_ms,
            has_failed: state.failed_ms > last_success_ms && age(state.failed_ms) < FAILURE_AGE_MAX,
        })
    }

    pub(super) fn set_leading(&self, is_leader: bool) {
        *self.state.lock() =
            is_leader.then(|| LeaderState { since_ms: clock::unix_millis(), ..LeaderState::default() });
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut LeaderState)) {
        self.state.lock().as_mut().map(change);
    }

    /// Exports the newest backup and marker.
    pub(super) fn record_timeline(&self, timeline: &Timeline) {
        self.update(|state| {
            state.backup = newest_complete(timeline).cloned();
            state.marker_ms = timeline.at(u64::MAX, &[]).map_or(0, |point| point.time_ms);
        });
    }

    /// Returns `work`, which pauses after an error.
    pub(super) fn count_failure<'a>(
        &'a self,
        work: impl Future<Output = anyhow::Result<()>> + Send + 'a,
    ) -> Fuse<BoxFuture<'a, ()>> {
        let counted = async {
            if let Err(error) = work.await {
                self.fail(&error);
                clock::sleep(RETRY_PAUSE).await;
            }
        };
        counted.boxed().fuse()
    }

    pub(super) fn fail(&self, error: &anyhow::Error) {
        tracing::error!("the automatic backup failed: {error:#}");
        self.failures.inc();
        self.update(|state| state.failed_ms = clock::unix_millis());
    }
}

fn gauge(name: &str, help: &str) -> prometheus::Result<Gauge> {
    Gauge::new(format!("flotilla_{name}"), help)
}

impl Collector for ScheduleMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.iter().flat_map(Collector::desc).chain(self.failures.desc()).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.failures.collect();
        let Some(state) = self.state.lock().clone() else { return families };
        let age = |time_ms: u64| age(if time_ms == 0 { state.since_ms } else { time_ms }).as_secs_f64();
        let backup = state.backup.clone().unwrap_or_default();
        let values = [
            Some(self.schedule.interval.as_secs_f64()),
            Some(age(backup.omitted.oldest_state_ms(backup.time_ms))),
            Some(backup.bytes as f64),
            Some(backup.sent_bytes as f64),
            Some(backup.duration_ms as f64 / 1e3),
            self.schedule.is_continuous.then(|| age(state.marker_ms)),
        ];
        for (gauge, value) in self.gauges.iter().zip(values) {
            let Some(value) = value else { continue };
            gauge.set(value);
            families.extend(gauge.collect());
        }
        families
    }
}
