//! Tenancies and tenant limits.

use flotilla_model::Violation;
use flotilla_model::tenant::{Isolation, Limits, Tenancy, TenantClass, check_tenant};

use super::enums::WireEnum as _;
use crate::v1;

/// Converts limits to a message.
pub fn limits_to_wire(limits: &Limits) -> v1::TenantLimits {
    v1::TenantLimits {
        max_collections: limits.max_collections,
        max_vectors_per_collection: limits.max_vectors_per_collection,
        max_storage_bytes: limits.max_storage_bytes,
        max_requests_per_minute: limits.max_requests_per_minute,
    }
}

/// Converts limits.
pub fn limits_from_wire(limits: &v1::TenantLimits) -> Limits {
    Limits {
        max_collections: limits.max_collections,
        max_vectors_per_collection: limits.max_vectors_per_collection,
        max_storage_bytes: limits.max_storage_bytes,
        max_requests_per_minute: limits.max_requests_per_minute,
    }
}

/// Converts a tenancy to a message.
pub fn tenancy_to_wire(tenancy: &Tenancy) -> v1::Tenancy {
    v1::Tenancy {
        tenant: tenancy.tenant.clone(),
        class: tenancy.class.name().to_owned(),
        isolation: tenancy.isolation.into_wire(),
        limits: Some(limits_to_wire(&tenancy.limits)),
        is_full: tenancy.is_full,
    }
}

/// Converts a tenancy. Without limits, it gets the default limits of its class.
pub fn tenancy_from_wire(tenancy: v1::Tenancy) -> Result<Tenancy, Violation> {
    check_tenant("tenancy.tenant", &tenancy.tenant)?;
    let class = TenantClass::from_name("tenancy.class", &tenancy.class)?;
    let isolation = Isolation::from_wire(tenancy.isolation).unwrap_or(Isolation::None);
    let limits = tenancy.limits.as_ref().map_or_else(|| class.limits(), limits_from_wire);
    Ok(Tenancy { tenant: tenancy.tenant, class, isolation, limits, is_full: tenancy.is_full })
}
