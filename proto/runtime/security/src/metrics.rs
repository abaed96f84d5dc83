//! Metrics: failed reloads of files, rejected calls, failed handshakes, and lost lines of the audit log.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntCounterVec, Opts};

/// The counters. Clones share them.
#[derive(Clone, Debug)]
pub struct SecurityMetrics {
    reloads_failed: IntCounterVec,
    rejected: IntCounterVec,
    pub(crate) handshakes_failed: IntCounter,
    pub(crate) audit_lost: IntCounter,
}

impl SecurityMetrics {
    /// Creates the counters.
    ///
    /// # Errors
    /// None in practice: the names of the metrics are fixed.
    pub fn new() -> Result<SecurityMetrics, prometheus::Error> {
        let metrics = SecurityMetrics {
            reloads_failed: labelled(
                "flotilla_security_reload_failures_total",
                "Failed reloads of changed key or certificate files, or of the keys of an issuer; the previous content remains in use",
                "file",
            )?,
            rejected: labelled(
                "flotilla_security_rejected_total",
                "Calls rejected for credentials or rights",
                "reason",
            )?,
            handshakes_failed: IntCounter::new(
                "flotilla_tls_handshake_failures_total",
                "Connections with a failed TLS handshake",
            )?,
            audit_lost: IntCounter::new(
                "flotilla_audit_lost_total",
                "Audit log lines that could not be written",
            )?,
        };
        for reason in ["unauthenticated", "denied"] {
            metrics.rejected.with_label_values(&[reason]);
        }
        for file in ["keys", "tokens", "oidc", "cluster key", "certificates"] {
            metrics.reloads_failed.with_label_values(&[file]);
        }
        Ok(metrics)
    }

    pub(crate) fn reload_failed(&self, file: &str) {
        self.reloads_failed.with_label_values(&[file]).inc();
    }

    pub(crate) fn rejected(&self, is_authenticated: bool) {
        self.rejected.with_label_values(&[if is_authenticated { "denied" } else { "unauthenticated" }]).inc();
    }

    /// Returns the number of failed reloads for a label value.
    pub fn reload_failures(&self, file: &str) -> u64 {
        self.reloads_failed.with_label_values(&[file]).get()
    }
}

fn labelled(name: &str, help: &str, label: &str) -> prometheus::Result<IntCounterVec> {
    IntCounterVec::new(Opts::new(name, help), &[label])
}

impl Collector for SecurityMetrics {
    fn desc(&self) -> Vec<&Desc> {
        let parts: [&dyn Collector; 4] =
            [&self.reloads_failed, &self.rejected, &self.handshakes_failed, &self.audit_lost];
        parts.into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let parts: [&dyn Collector; 4] =
            [&self.reloads_failed, &self.rejected, &self.handshakes_failed, &self.audit_lost];
        parts.into_iter().flat_map(Collector::collect).collect()
    }
}
