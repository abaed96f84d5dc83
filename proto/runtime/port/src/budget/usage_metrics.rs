//! The metrics of the resources that each tenant uses.
//!
//! Each process counts its own work while it happens. So the sum over a cluster also contains the calls that
//! have failed, or that a router has dropped.

use std::collections::BTreeSet;

use flotilla_model::tenant::{TENANT_OTHER, TENANTS_NAMED_MAX};
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{Counter, CounterVec, Opts};

use super::cost::Cost;

#[derive(Debug)]
pub(super) struct UsageMetrics {
    named_tenants: Mutex<BTreeSet<String>>,
    families: [CounterVec; 3],
}

/// The counters of one tenant.
#[derive(Debug)]
pub(super) struct UsageCounters([Counter; 3]);

impl UsageMetrics {
    pub(super) fn new() -> prometheus::Result<UsageMetrics> {
        let families = [
            family("flotilla_tenant_cpu_seconds_total", "CPU time of requests")?,
            family("flotilla_tenant_read_bytes_total", "Stored bytes that requests have read")?,
            family("flotilla_tenant_model_tokens_total", "Tokens that requests have sent to models")?,
        ];
        Ok(UsageMetrics { named_tenants: Mutex::default(), families })
    }

    pub(super) fn counters(&self, tenant: Option<&str>) -> UsageCounters {
        let label = tenant.map_or("", |tenant| {
            let mut named = self.named_tenants.lock();
            if named.len() < TENANTS_NAMED_MAX {
                named.insert(tenant.to_owned());
            }
            if named.contains(tenant) { tenant } else { TENANT_OTHER }
        });
        UsageCounters(self.families.each_ref().map(|family| family.with_label_values(&[label])))
    }

    pub(super) fn collectors(&self) -> [Box<dyn Collector>; 3] {
        self.families.clone().map(|family| Box::new(family) as Box<dyn Collector>)
    }
}

fn family(name: &str, help: &str) -> prometheus::Result<CounterVec> {
    let help = format!("{help} in this process; the label is empty for callers without a tenant");
    CounterVec::new(Opts::new(name, help), &["tenant"])
}

impl UsageCounters {
    pub(super) fn add(&self, cost: Cost) {
        let amounts = [cost.cpu_time.as_secs_f64(), cost.bytes_read as f64, cost.model_tokens as f64];
        for (counter, amount) in self.0.iter().zip(amounts).filter(|(_, amount)| *amount > 0.0) {
            counter.inc_by(amount);
        }
    }
}
