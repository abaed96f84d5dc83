//! Detects continuous backups that fall behind. A marker can be slow without any error, for example on a busy
//! machine.

use std::time::Duration;

use tokio::time::Instant;

/// The time span of writes that a loss of the cluster may lose.
const LAG_MAX: Duration = Duration::from_secs(10);

/// Reports an error when the last marker is older than [`LAG_MAX`], and again after each further such time.
pub(super) struct MarkerLag {
    last_cut_at: Instant,
    next_report_at: Instant,
}

impl MarkerLag {
    /// Starts the measurement now. The time before belongs to another leader, or to a stopped server.
    pub fn start() -> MarkerLag {
        let now = Instant::now();
        MarkerLag { last_cut_at: now, next_report_at: now + LAG_MAX }
    }

    /// Records that the marker of the cut at this time is durable.
    pub fn record(&mut self, cut_at: Instant) {
        self.last_cut_at = cut_at;
        self.next_report_at = self.next_report_at.max(cut_at + LAG_MAX);
    }

    /// Runs `work`, and calls `report` while the markers are behind.
    pub async fn watch<T>(&mut self, work: impl Future<Output = T>, report: impl Fn(&anyhow::Error)) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                // If the whole process has stalled, both branches are ready.
                biased;
                () = tokio::time::sleep_until(self.next_report_at) => {}
                result = &mut work => return result,
            }
            self.next_report_at = Instant::now() + LAG_MAX;
            report(&anyhow::anyhow!(
                "the continuous backups are behind: the last marker is {} s old, the limit is {} s",
                self.last_cut_at.elapsed().as_secs(),
                LAG_MAX.as_secs()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_marker_is_reported_while_it_is_missing() {
        let mut lag = MarkerLag::start();
        let reports = Mutex::new(Vec::new());
        for seconds in [4, 9, 4, 25, 4] {
            let marker = tokio::time::sleep(Duration::from_secs(seconds));
            lag.watch(marker, |error| reports.lock().push(error.to_string())).await;
            lag.record(Instant::now());
        }
        let expected = [10, 20].map(|age| {
            format!("the continuous backups are behind: the last marker is {age} s old, the limit is 10 s")
        });
        assert_eq!(reports.into_inner(), expected);
    }
}
