//! Tenants: the owners of collections, and their limits.
//!
//! The credentials of a caller contain its tenant. With [`Isolation::Collection`] and [`Isolation::Storage`],
//! each tenant has its own namespace: its collection `docs` has the name `acme/docs` in the cluster. Names
//! given by users cannot contain the separator, so names of different tenants never collide. Routers add the
//! tenant to names in requests and remove it from names in responses. All other components use only the full
//! name.
//!
//! The limits depend on the [`TenantClass`] of the tenant. The meta group stores the limits of each class and
//! copies them to the placement of each collection ([`Tenancy`]), so nodes need no credentials. The limit on
//! the records of a collection is divided among its partitions by the slots that they own
//! ([`records_max`](crate::placement::CollectionPlacement::records_max)). Each partition enforces its share
//! without communication, and the sum never exceeds the limit. [`TokenBucket`] limits the rates of requests
//! and of model tokens.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::checks::{check_max, check_name};
use crate::stored::{closed, message};

/// Maximum size of a tenant name, in bytes. The name is also the name of a folder.
pub const TENANT_BYTES_MAX: usize = 63;
/// Maximum size of the name of a tenant class, in bytes.
const CLASS_BYTES_MAX: usize = 32;
/// Maximum number of tenants that have their own label value in metrics.
pub const TENANTS_NAMED_MAX: usize = 100;
/// The label value in metrics for all other tenants. No tenant can have this name.
pub const TENANT_OTHER: &str = "other";
/// Separates the tenant from the name of its collection.
pub const SEPARATOR: char = '/';
/// The variable part in the name of a template.
pub const WILDCARD: &str = "*";
/// Capacity of a bucket, in seconds of requests. At most 3.3 % more requests than the limit pass within a
/// minute.
const BURST_SECONDS: u64 = 2;

/// Rejects an invalid tenant name. A valid one has 1 to 63 of the characters `a-z 0-9 -` and is not `other`.
pub fn check_tenant(field: &str, tenant: &str) -> Result<(), Violation> {
    if tenant.is_empty() {
        return Err(Violation::new(field, "a tenant name has at least 1 character"));
    }
    check_max(field, "bytes", TENANT_BYTES_MAX, tenant.len())?;
    match tenant.chars().find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '-')) {
        None if tenant == TENANT_OTHER => {
            Err(Violation::new(field, "`other` is reserved; choose another tenant name"))
        }
        None => Ok(()),
        Some(bad) => Err(Violation::new(
            field,
            format!("character {bad:?} is not allowed in a tenant name; allowed are a-z 0-9 -"),
        )),
    }
}

/// Returns the full name of a tenant's collection.
pub fn qualified_name(tenant: &str, name: &str) -> String {
    format!("{tenant}{SEPARATOR}{name}")
}

/// Splits the full name of a collection into the tenant, if any, and the name within the tenant's namespace.
pub fn split_qualified_name(name: &str) -> (Option<&str>, &str) {
    match name.split_once(SEPARATOR) {
        Some((tenant, name)) => (Some(tenant), name),
        None => (None, name),
    }
}

/// Rejects an invalid full name of a collection: a name with or without a tenant.
pub fn check_collection(field: &str, name: &str) -> Result<(), Violation> {
    let (tenant, name) = split_qualified_name(name);
    tenant.map_or(Ok(()), |tenant| check_tenant(field, tenant))?;
    check_name(field, name)
}

/// Rejects a full name that is valid neither for a collection nor for a template.
pub fn check_name_or_pattern(field: &str, name: &str) -> Result<(), Violation> {
    let (tenant, name) = split_qualified_name(name);
    tenant.filter(|tenant| *tenant != WILDCARD).map_or(Ok(()), |tenant| check_tenant(field, tenant))?;
    match name.strip_suffix(WILDCARD) {
        Some(prefix) => check_name(field, &format!("{prefix}_")),
        None => check_name(field, name),
    }
}

/// The class of a tenant. It selects the limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TenantClass {
    /// The class of tenants without an explicit class.
    #[default]
    Default,
    /// Ten times the default limits, unless configured otherwise.
    Enterprise,
    /// A class that the configuration defines: its name, padded with zeros.
    Custom([u8; CLASS_BYTES_MAX]),
}
closed!(TenantClass);

impl TenantClass {
    /// The classes that exist without configuration.
    const BUILT_IN: [TenantClass; 2] = [TenantClass::Default, TenantClass::Enterprise];

    /// Returns the name used in configuration and tokens.
    pub fn name(&self) -> &str {
        match self {
            TenantClass::Default => "default",
            TenantClass::Enterprise => "enterprise",
            TenantClass::Custom(name) => str::from_utf8(name).unwrap_or_default().trim_end_matches('\0'),
        }
    }

    /// Returns the class with this name. An empty name selects the default.
    ///
    /// # Errors
    /// The name is invalid. Routers reject callers with a class that their configuration lacks.
    pub fn from_name(field: &str, name: &str) -> Result<TenantClass, Violation> {
        if name.is_empty() {
            return Ok(TenantClass::Default);
        }
        check_max(field, "bytes", CLASS_BYTES_MAX, name.len())?;
        check_name(field, name)?;
        let mut padded = [0; CLASS_BYTES_MAX];
        padded[..name.len()].copy_from_slice(name.as_bytes());
        let built_in = TenantClass::BUILT_IN.into_iter().find(|class| class.name() == name);
        Ok(built_in.unwrap_or(TenantClass::Custom(padded)))
    }

    /// Returns whether the class exists only by configuration.
    pub fn is_custom(&self) -> bool {
        matches!(self, TenantClass::Custom(_))
    }

    /// Returns the default limits of the class.
    pub const fn limits(self) -> Limits {
        match self {
            TenantClass::Default | TenantClass::Custom(_) => Limits {
                max_collections: 100,
                max_vectors_per_collection: 10_000_000,
                max_storage_bytes: 100 << 30,
                max_requests_per_minute: 1_000,
            },
            TenantClass::Enterprise => Limits {
                max_collections: 1_000,
                max_vectors_per_collection: 100_000_000,
                max_storage_bytes: 1 << 40,
                max_requests_per_minute: 10_000,
            },
        }
    }
}

/// The limits of a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of collections.
    pub max_collections: u64,
    /// Maximum number of vectors per collection. A record counts once for each vector that the collection
    /// declares.
    pub max_vectors_per_collection: u64,
    /// Maximum size of all collections in bytes, with one replica of each partition.
    pub max_storage_bytes: u64,
    /// Maximum number of requests per minute, over all routers.
    pub max_requests_per_minute: u64,
}
message!(Limits {
    max_collections = 1, max_vectors_per_collection = 2, max_storage_bytes = 3, max_requests_per_minute = 4,
});

/// Limits by class. A class without an entry has its default limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClassLimits(pub BTreeMap<TenantClass, Limits>);
message!(ClassLimits { 0 = 1 });

impl Default for ClassLimits {
    fn default() -> ClassLimits {
        ClassLimits(TenantClass::BUILT_IN.into_iter().map(|class| (class, class.limits())).collect())
    }
}

impl ClassLimits {
    /// Returns the configured limits of a class, or else its default limits.
    pub fn limits(&self, class: TenantClass) -> Limits {
        self.0.get(&class).copied().unwrap_or_else(|| class.limits())
    }
}

/// How the collections of a tenant are separated from those of other tenants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Isolation {
    /// All tenants share one namespace.
    None,
    /// Each tenant has its own namespace.
    #[default]
    Collection,
    /// Each tenant has its own namespace and its own folders.
    Storage,
}
closed!(Isolation);

impl Isolation {
    /// Returns whether each tenant has its own namespace.
    pub fn has_namespaces(self) -> bool {
        self != Isolation::None
    }
}

/// The tenant that owns a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenancy {
    /// Name of the tenant.
    pub tenant: String,
    /// Class that determines the limits of the tenant.
    pub class: TenantClass,
    /// Isolation when the collection was created.
    pub isolation: Isolation,
    /// The limits of the class.
    pub limits: Limits,
    /// The tenant has reached `max_storage_bytes`.
    pub is_full: bool,
}
message!(Tenancy { tenant = 1, class = 2, isolation = 3, limits = 4, is_full = 5 });

impl Tenancy {
    /// Rejects a tenancy that is inconsistent with the name of its collection.
    pub fn check(&self, collection: &str) -> Result<(), Violation> {
        check_tenant("tenancy.tenant", &self.tenant)?;
        let expected = self.isolation.has_namespaces().then_some(self.tenant.as_str());
        if split_qualified_name(collection).0 == expected {
            return Ok(());
        }
        Err(Violation::new("spec.name", format!("`{collection}` is not a name of tenant `{}`", self.tenant)))
    }
}

/// Identifies one of the [`Limits`] of a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenantLimit {
    /// See [`Limits::max_collections`].
    Collections,
    /// See [`Limits::max_vectors_per_collection`].
    Vectors,
    /// See [`Limits::max_storage_bytes`].
    Storage,
    /// See [`Limits::max_requests_per_minute`].
    Requests,
    /// The tokens that models read per minute. Routers have this limit in their configuration.
    ModelTokens,
}

impl TenantLimit {
    /// Returns the name of the limit: its configuration key, if it has one.
    pub fn name(self) -> &'static str {
        match self {
            TenantLimit::Collections => "max_collections",
            TenantLimit::Vectors => "max_vectors_per_collection",
            TenantLimit::Storage => "max_storage_bytes",
            TenantLimit::Requests => "max_requests_per_minute",
            TenantLimit::ModelTokens => "max_model_tokens_per_minute",
        }
    }
}

/// A token bucket that limits the rate of requests, or that of model tokens. Times are durations since any
/// fixed point in time.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    per_minute: u64,
    burst_seconds: u64,
    /// Fill level. One request costs 60,000,000 units, so that the bucket gains `per_minute` units per
    /// microsecond. Negative after an overdraft.
    level: i128,
    updated_at: Duration,
}

const REQUEST: i128 = 60_000_000;

impl TokenBucket {
    /// Creates a full bucket for requests.
    pub fn new(per_minute: u64, now: Duration) -> TokenBucket {
        TokenBucket::for_limit(TenantLimit::Requests, per_minute, now)
    }

    /// Creates a full bucket. That for model tokens contains a whole minute, because one call can need as
    /// many.
    pub fn for_limit(limit: TenantLimit, per_minute: u64, now: Duration) -> TokenBucket {
        let burst_seconds = if limit == TenantLimit::ModelTokens { 60 } else { BURST_SECONDS };
        let empty = TokenBucket { per_minute, burst_seconds, level: 0, updated_at: now };
        TokenBucket { level: empty.capacity(), ..empty }
    }

    fn capacity(&self) -> i128 {
        i128::from((self.per_minute.saturating_mul(self.burst_seconds) / 60).max(1)) * REQUEST
    }

    /// Changes the rate.
    pub fn set_rate(&mut self, per_minute: u64, now: Duration) {
        self.refill(now);
        self.per_minute = per_minute;
        self.level = self.level.min(self.capacity());
    }

    fn refill(&mut self, now: Duration) {
        let micros = i128::try_from(now.saturating_sub(self.updated_at).as_micros()).unwrap_or(i128::MAX);
        let gained = micros.saturating_mul(self.per_minute.into());
        self.level = self.level.saturating_add(gained).min(self.capacity());
        self.updated_at = self.updated_at.max(now);
    }

    /// Takes up to `wanted` requests from the bucket. Returns how many it took.
    pub fn take(&mut self, wanted: u64, now: Duration) -> u64 {
        self.refill(now);
        let taken = u64::try_from(self.level.max(0) / REQUEST).unwrap_or(u64::MAX).min(wanted);
        self.level -= i128::from(taken) * REQUEST;
        taken
    }

    /// Takes `count` requests, even if the bucket contains fewer. It then grants none until it has regained
    /// the difference.
    pub fn overdraw(&mut self, count: u64, now: Duration) {
        self.refill(now);
        self.level = self.level.saturating_sub(i128::from(count) * REQUEST);
    }

    /// Returns the time until the bucket contains `wanted` requests, if nothing else is taken.
    pub fn time_until(&self, wanted: u64) -> Duration {
        let missing = (i128::from(wanted) * REQUEST).saturating_sub(self.level).max(0).unsigned_abs();
        let micros = missing.div_ceil(u128::from(self.per_minute.max(1)));
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }
}

/// Returns how many requests a router reserves at once: those of 250 ms.
pub fn reservation_size(per_minute: u64) -> u64 {
    (per_minute / 240).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_names_are_checked_and_separate_collections() {
        for good in ["a", "acme", "0-9", "-", &"a".repeat(63)] {
            check_tenant("tenant", good).unwrap();
        }
        for bad in ["", "other", ".", "..", "a/b", "A", "a_b", "a b", "a\0", "é", "%2e", &"a".repeat(64)] {
            assert!(check_tenant("tenant", bad).is_err(), "{bad}");
        }
        assert_eq!(split_qualified_name(&qualified_name("acme", "docs")), (Some("acme"), "docs"));
        assert_eq!(split_qualified_name("docs"), (None, "docs"));
        for bad in ["acme/", "/docs", "acme/a/b", "Acme/docs", "acme/.x", "../docs"] {
            assert!(check_collection("name", bad).is_err(), "{bad}");
        }
        check_collection("name", "acme/docs").unwrap();
    }

    #[test]
    fn classes_keep_their_names() {
        for name in ["default", "enterprise", "free", &"a".repeat(32)] {
            assert_eq!(TenantClass::from_name("class", name).unwrap().name(), name);
        }
        assert_eq!(TenantClass::from_name("class", "enterprise"), Ok(TenantClass::Enterprise));
        for bad in ["a b", "a\0", "é", &"a".repeat(33)] {
            assert!(TenantClass::from_name("class", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn bucket_enforces_the_rate_per_minute() {
        for per_minute in [60, 1_000, 10_000] {
            let mut bucket = TokenBucket::new(per_minute, Duration::ZERO);
            let taken: u64 = (0..6_000).map(|n| bucket.take(50, Duration::from_millis(n * 10))).sum();
            assert!((per_minute..=per_minute + per_minute / 20).contains(&taken), "{taken} of {per_minute}");
        }
    }

    #[test]
    fn bucket_returns_the_waiting_time() {
        let mut bucket = TokenBucket::new(1_000, Duration::ZERO);
        assert_eq!(bucket.take(100, Duration::ZERO), 33);
        assert_eq!(bucket.take(1, Duration::ZERO), 0);
        let wait = bucket.time_until(1);
        assert_eq!(bucket.take(1, wait - Duration::from_micros(1)), 0);
        assert_eq!(bucket.take(1, wait), 1);
    }
}
