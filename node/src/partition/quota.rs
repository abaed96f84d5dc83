//! Limits the bytes that each tenant can write through this node.
//!
//! The leader of the meta group sums up the storage of each tenant every few seconds. To keep the writes
//! between two sums within the limit, it grants each node a part of the remaining bytes
//! (`server/tenant_quotas.rs`). Both sides use totals since the start of this process, so that late and
//! repeated messages do no harm: `accepted` is the number of bytes accepted so far, and `accepted_max` is its
//! upper bound.
//!
//! For a new tenant, which had no collection when the leader computed the sums, a node accepts its equal
//! share of the tenant's whole limit. Until the first message from a leader arrives, writes of tenants wait.
//! That message can grant almost nothing, because the other nodes must first confirm their smaller parts. A
//! write then also waits for the second one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{clock, random};
use flotilla_model::tenant::{Tenancy, TenantLimit};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::peer;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum time that a write waits for the first message from a leader.
const LIMITS_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry delay after a rejection. The leader sends new limits within this time.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// After this number of equal messages without a write, the leader has measured all writes, and the share
/// stays as it is.
const SETTLED_MESSAGES: u32 = 2;

/// Storage quotas of the tenants on this node.
#[derive(Debug)]
pub struct StorageQuotas {
    boot: u64,
    tenants: Mutex<HashMap<String, TenantQuota>>,
    /// The tenants with a recent write or a recent change of their quota. Locked after `tenants`.
    active: Mutex<BTreeSet<String>>,
    messages: watch::Sender<LeaderMessages>,
}

#[derive(Clone, Copy, Debug, Default)]
struct LeaderMessages {
    count: u64,
    /// Number of nodes that share the limits; 0 before the first message.
    nodes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct TenantQuota {
    accepted: u64,
    in_flight: u64,
    accepted_max: Option<u64>,
    /// Number of consecutive messages with this `accepted_max` since the last accepted write.
    equal_messages: u32,
}

impl Default for StorageQuotas {
    fn default() -> StorageQuotas {
        // A leader sends 0 until it has received this process's number.
        let boot = random::u64().max(1);
        StorageQuotas {
            boot,
            tenants: Mutex::default(),
            active: Mutex::default(),
            messages: watch::Sender::default(),
        }
    }
}

/// Bytes reserved for a write. They count as in flight until this value is dropped.
#[derive(Debug)]
pub struct QuotaReservation {
    quotas: Arc<StorageQuotas>,
    tenant: String,
    bytes: u64,
}

impl Drop for QuotaReservation {
    fn drop(&mut self) {
        if let Some(quota) = self.quotas.tenants.lock().get_mut(&self.tenant) {
            quota.in_flight = quota.in_flight.saturating_sub(self.bytes);
        }
    }
}

impl StorageQuotas {
    /// Random id of this process.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Reserves bytes for a write of the tenant.
    ///
    /// # Errors
    /// [`ApiError::TenantLimitReached`] if the node's remaining share is too small for now,
    /// [`ApiError::QuotaExceeded`] if no later share will suffice. [`ApiError::Unavailable`] if no leader has
    /// sent a share in time.
    pub async fn reserve(
        self: &Arc<StorageQuotas>,
        tenancy: &Tenancy,
        bytes: u64,
    ) -> Result<QuotaReservation, ApiError> {
        let mut messages = self.messages.subscribe();
        let granted = messages.wait_for(|messages| match messages.count {
            0 => false,
            1 => {
                let quota = self.tenants.lock().get(&tenancy.tenant).copied().unwrap_or_default();
                quota.accepted_max.is_none_or(|max| quota.accepted + bytes <= max)
            }
            _ => true,
        });
        let deadline = (clock::now() + LIMITS_TIMEOUT).to_tokio();
        let nodes = match tokio::time::timeout_at(deadline, granted).await {
            Ok(Ok(messages)) => messages.nodes,
            Ok(Err(_)) | Err(_) => {
                let tenant = &tenancy.tenant;
                return Err(ApiError::Unavailable(format!(
                    "the storage quota of tenant `{tenant}` is not available yet; retry"
                )));
            }
        };
        let mut tenants = self.tenants.lock();
        let quota = tenants.entry(tenancy.tenant.clone()).or_default();
        let max = tenancy.limits.max_storage_bytes;
        let share_max = max / nodes;
        let remaining = quota.accepted_max.unwrap_or(share_max).saturating_sub(quota.accepted);
        if bytes > remaining {
            let tenant = tenancy.tenant.clone();
            let limit = TenantLimit::Storage;
            let advice = if bytes > share_max {
                format!(
                    "the write has {bytes} bytes, but a node accepts at most {share_max} at once; write less"
                )
            } else if quota.equal_messages >= SETTLED_MESSAGES {
                format!(
                    "the write has {bytes} bytes, but {remaining} remain for this node; delete records, or have the limit raised"
                )
            } else {
                // The next message may grant more, because records were deleted or other nodes wrote less.
                return Err(ApiError::TenantLimitReached { tenant, limit, max, retry_after: RETRY_AFTER });
            };
            return Err(ApiError::QuotaExceeded { tenant, limit, max, advice });
        }
        self.active.lock().insert(tenancy.tenant.clone());
        quota.accepted += bytes;
        quota.equal_messages = 0;
        quota.in_flight = quota.in_flight.saturating_add(bytes);
        Ok(QuotaReservation { quotas: self.clone(), tenant: tenancy.tenant.clone(), bytes })
    }

    /// Applies the limits sent by a leader. Ignores messages that were meant for an earlier process of this
    /// node.
    pub fn apply_limits(&self, request: &peer::StatusRequest) {
        if request.boot != self.boot {
            return;
        }
        let limits: BTreeMap<&str, u64> =
            request.quotas.iter().map(|limit| (limit.tenant.as_str(), limit.accepted_max)).collect();
        let mut tenants = self.tenants.lock();
        if !request.is_partial {
            // Remove tenants that the leader no longer lists: they have no collection any more.
            tenants.retain(|tenant, quota| {
                quota.accepted_max.is_none() || quota.in_flight > 0 || limits.contains_key(tenant.as_str())
            });
        }
        for (tenant, accepted_max) in limits {
            let quota = tenants.entry(tenant.to_owned()).or_default();
            let is_unchanged = quota.accepted_max.replace(accepted_max) == Some(accepted_max);
            quota.equal_messages = if is_unchanged { quota.equal_messages.saturating_add(1) } else { 0 };
            if quota.equal_messages >= SETTLED_MESSAGES && quota.in_flight == 0 {
                self.active.lock().remove(tenant);
            } else {
                self.active.lock().insert(tenant.to_owned());
            }
        }
        self.active.lock().retain(|tenant| tenants.contains_key(tenant));
        drop(tenants);
        self.messages.send_modify(|messages| {
            messages.count += 1;
            messages.nodes = u64::from(request.nodes.max(1));
        });
    }

    /// Returns this process's number, and the bytes accepted for each tenant. Call this before measuring the
    /// stores: the stores then contain all bytes that are not in flight. `is_partial` omits the tenants
    /// without a recent change.
    pub fn accepted_writes(&self, is_partial: bool) -> (u64, Vec<peer::TenantWrites>) {
        let tenants = self.tenants.lock();
        let listed: Vec<_> = if is_partial {
            self.active.lock().iter().filter_map(|tenant| tenants.get_key_value(tenant)).collect()
        } else {
            tenants.iter().collect()
        };
        let writes = listed.into_iter().map(|(tenant, quota)| peer::TenantWrites {
            tenant: tenant.clone(),
            accepted: quota.accepted,
            in_flight: quota.in_flight,
        });
        (self.boot, writes.collect())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::tenant::{Isolation, Limits, TenantClass};
    use futures::FutureExt as _;

    use super::*;

    fn tenancy(max_storage_bytes: u64) -> Tenancy {
        let limits = Limits { max_storage_bytes, ..TenantClass::Default.limits() };
        Tenancy {
            tenant: "acme".into(),
            class: TenantClass::Default,
            isolation: Isolation::Collection,
            limits,
            is_full: false,
        }
    }

    fn limits_request(quotas: &StorageQuotas, nodes: u32, limits: &[(&str, u64)]) -> peer::StatusRequest {
        let to_wire = |(tenant, accepted_max): &(&str, u64)| peer::TenantQuota {
            tenant: (*tenant).to_owned(),
            accepted_max: *accepted_max,
        };
        peer::StatusRequest {
            boot: quotas.boot,
            nodes,
            quotas: limits.iter().map(to_wire).collect(),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn writes_wait_for_first_limits() {
        let quotas = Arc::new(StorageQuotas::default());
        assert!(quotas.reserve(&tenancy(100), 1).now_or_never().is_none(), "it waits");
        // A message for another process of this node.
        quotas.apply_limits(&peer::StatusRequest { boot: quotas.boot + 1, nodes: 1, ..Default::default() });
        assert!(quotas.reserve(&tenancy(100), 1).now_or_never().is_none());
        quotas.apply_limits(&limits_request(&quotas, 2, &[]));
        // A new tenant can use half of its limit on each of two nodes.
        let reservation = quotas.reserve(&tenancy(100), 50).await.unwrap();
        assert!(matches!(quotas.reserve(&tenancy(100), 1).await, Err(ApiError::TenantLimitReached { .. })));
        assert_eq!(quotas.accepted_writes(false).1[0].in_flight, 50);
        drop(reservation);
        assert_eq!(
            (quotas.accepted_writes(false).1[0].in_flight, quotas.accepted_writes(false).1[0].accepted),
            (0, 50)
        );
    }

    #[tokio::test]
    async fn write_waits_until_other_nodes_have_released_its_share() {
        let quotas = Arc::new(StorageQuotas::default());
        let tenancy = tenancy(100);
        quotas.apply_limits(&limits_request(&quotas, 2, &[("acme", 1)]));
        let mut write = std::pin::pin!(quotas.reserve(&tenancy, 10));
        assert!(write.as_mut().now_or_never().is_none());
        quotas.apply_limits(&limits_request(&quotas, 2, &[("acme", 50)]));
        write.await.unwrap();
    }

    #[tokio::test]
    async fn repeated_limits_grant_nothing_more() {
        let quotas = Arc::new(StorageQuotas::default());
        quotas.apply_limits(&limits_request(&quotas, 1, &[("acme", 30)]));
        quotas.reserve(&tenancy(1_000), 30).await.unwrap();
        quotas.apply_limits(&limits_request(&quotas, 1, &[("acme", 30)]));
        assert!(quotas.reserve(&tenancy(1_000), 1).await.is_err(), "a repeated message grants nothing more");
        quotas.apply_limits(&limits_request(&quotas, 1, &[("acme", 40)]));
        quotas.reserve(&tenancy(1_000), 10).await.unwrap();
        // The tenant deletes its last collection and creates a new one.
        quotas.apply_limits(&limits_request(&quotas, 1, &[]));
        assert!(quotas.accepted_writes(false).1.is_empty());
        quotas.reserve(&tenancy(1_000), 1_000).await.unwrap();
    }

    #[tokio::test]
    async fn only_a_share_that_can_grow_advises_a_retry() {
        let quotas = Arc::new(StorageQuotas::default());
        let grant =
            |accepted_max| quotas.apply_limits(&limits_request(&quotas, 2, &[("acme", accepted_max)]));
        let error = async |bytes| quotas.reserve(&tenancy(100), bytes).await.unwrap_err().to_string();
        (0..=SETTLED_MESSAGES).for_each(|_| grant(50));
        assert!(
            error(51).await.ends_with(
                "= 100: the write has 51 bytes, but a node accepts at most 50 at once; write less"
            )
        );
        quotas.reserve(&tenancy(100), 40).await.unwrap();
        assert!(error(31).await.contains("try again"));
        // The leader has measured the write, and shares the remaining 60 bytes.
        grant(70);
        assert!(error(31).await.contains("try again"));
        (0..SETTLED_MESSAGES).for_each(|_| grant(70));
        assert!(error(31).await.contains("= 100: the write has 31 bytes, but 30 remain"));
    }
}
