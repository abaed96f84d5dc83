//! Records successful reads and writes: for the metrics, and for the meta leader, which adapts the replicas
//! and the partitions to the load.

use std::sync::atomic::Ordering;

use flotilla_env::clock::{self, Instant};
use flotilla_model::ids::PartitionId;
use flotilla_port::schedule;
use flotilla_proto::shard;
use flotilla_trace::LatencyHistograms;

use crate::partition::registry::Registry;

/// The CPU time of a call outside of its meter, in microseconds.
const TRANSPORT_MICROS: u64 = 100;

/// A running read or write of one partition.
pub(super) struct RequestTimer<'a> {
    registry: &'a Registry,
    timings: Option<&'a LatencyHistograms>,
    partition: PartitionId,
    started_at: Instant,
}

impl<'a> RequestTimer<'a> {
    pub(super) fn start(
        registry: &'a Registry,
        timings: Option<&'a LatencyHistograms>,
        target: Option<&shard::Target>,
    ) -> RequestTimer<'a> {
        let partition = PartitionId(target.map_or(0, |target| target.partition));
        RequestTimer { registry, timings, partition, started_at: clock::now() }
    }

    /// Ends one of the `reads` of the current call.
    pub(super) fn record_read(self, reads: usize) {
        self.observe("read");
        if !self.registry.is_alone()
            && let Some(replica) = self.registry.serving_replica(self.partition)
        {
            let micros = TRANSPORT_MICROS + schedule::current_cost().cpu_time.as_micros() as u64;
            replica.read_micros.fetch_add(micros / reads as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn record_write(self, records: u64) {
        self.observe("write");
        if !self.registry.is_alone()
            && let Some(replica) = self.registry.serving_replica(self.partition)
        {
            replica.written_records.fetch_add(records, Ordering::Relaxed);
        }
    }

    fn observe(&self, class: &str) {
        if let Some(timings) = self.timings {
            timings.observe(&[&self.partition.to_string(), class], self.started_at.elapsed().as_secs_f64());
        }
    }
}
