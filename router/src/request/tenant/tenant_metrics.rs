//! Metrics per tenant. The first [`TENANTS_NAMED_MAX`] tenants have their own label values; all others share
//! one.

use flotilla_model::tenant::{TENANT_OTHER, TENANTS_NAMED_MAX};
use flotilla_proto::api_error::tenant_limit;
use prometheus::{IntCounterVec, Opts, Registry};
use tonic::{Code, Status};

use crate::nodes::metrics::LabelValues;

#[derive(Clone, Debug)]
pub(crate) struct TenantMetrics {
    labelled: LabelValues,
    requests: IntCounterVec,
    rejected: IntCounterVec,
}

impl TenantMetrics {
    /// Registers the metrics.
    ///
    /// # Errors
    /// If the registry already contains one of the names.
    pub fn new(registry: &Registry) -> Result<TenantMetrics, prometheus::Error> {
        let help = "Admitted requests per tenant; tenants after the first 100 share the label `other`";
        let requests = IntCounterVec::new(Opts::new("flotilla_tenant_requests_total", help), &["tenant"])?;
        let help = "Requests rejected because of a tenant limit";
        let rejected = Opts::new("flotilla_tenant_rejected_total", help);
        let rejected = IntCounterVec::new(rejected, &["tenant", "limit"])?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(rejected.clone()))?;
        Ok(TenantMetrics { labelled: LabelValues::default(), requests, rejected })
    }

    fn label<'a>(&self, tenant: &'a str) -> &'a str {
        self.labelled.label(tenant, TENANTS_NAMED_MAX).unwrap_or(TENANT_OTHER)
    }

    /// Counts an admitted request.
    pub fn record_request(&self, tenant: &str) {
        self.requests.with_label_values(&[self.label(tenant)]).inc();
    }

    /// Counts a rejected request if a limit of the tenant caused the refusal.
    pub fn record_rejection(&self, tenant: &str, status: &Status) {
        if status.code() != Code::ResourceExhausted {
            return;
        }
        if let Some(limit) = tenant_limit(status) {
            self.rejected.with_label_values(&[self.label(tenant), &limit]).inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::tenant::TenantLimit;
    use flotilla_proto::api_error::ApiError;

    use super::*;

    #[test]
    fn tenants_beyond_limit_share_a_label() {
        let registry = Registry::new();
        let metrics = TenantMetrics::new(&registry).unwrap();
        for n in 0..TENANTS_NAMED_MAX + 20 {
            metrics.record_request(&format!("t{n}"));
        }
        assert_eq!(metrics.requests.with_label_values(&["t99"]).get(), 1);
        assert_eq!(metrics.requests.with_label_values(&[TENANT_OTHER]).get(), 20);
        let families = registry.gather();
        assert_eq!(families[0].get_metric().len(), TENANTS_NAMED_MAX + 1);
        let limit = TenantLimit::Storage;
        let error = ApiError::QuotaExceeded { tenant: "t1".into(), limit, max: 5, advice: String::new() };
        metrics.record_rejection("t1", &error.into());
        metrics.record_rejection("t1", &ApiError::Unavailable("x".into()).into());
        assert_eq!(metrics.rejected.with_label_values(&["t1", "max_storage_bytes"]).get(), 1);
    }
}
