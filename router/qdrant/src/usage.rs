//! The limits of the strict mode that depend on earlier requests: rates, the size of a collection, and the
//! memory of its nodes. Each router has its own token buckets.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::StatusCode;
use flotilla_model::ids::CollectionId;
use flotilla_model::record::Vector;
use flotilla_model::schema::{Datatype, check_values};
use flotilla_proto::convert::record_from_encoded;
use flotilla_proto::v1;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::failure::Failure;
use crate::names::shown_vector;
use crate::target::TargetCollection;

/// The time in which an empty token bucket becomes full.
const RATE_PERIOD: Duration = Duration::from_secs(60);
/// Number of points from which the size of a collection is estimated.
const SAMPLE_POINTS: u32 = 32;
const SAMPLE_LIFETIME: Duration = Duration::from_secs(10);
const MEMORY_LIFETIME: Duration = Duration::from_secs(1);

/// The state of the collections with such limits and with recent requests.
#[derive(Debug, Default)]
pub(crate) struct UsageTracker {
    reads: ExpiringMap<TokenBucket>,
    writes: ExpiringMap<TokenBucket>,
    point_sizes: ExpiringMap<PointSize>,
    memory_percents: ExpiringMap<u64>,
}

/// Values with their time of expiry.
#[derive(Debug)]
struct ExpiringMap<T>(Mutex<BTreeMap<CollectionId, (T, Instant)>>);

#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    capacity: u64,
    tokens: f64,
    filled_at: Instant,
}

/// The mean size of a point, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct PointSize {
    vectors: f64,
    payload: f64,
}

impl UsageTracker {
    pub(crate) fn charge_read(&self, collection: &TargetCollection, cost: usize) -> Result<(), Failure> {
        let Some(rate) = collection.strict_mode.read_rate_limit else { return Ok(()) };
        self.reads.charge(collection.placement().id, "Read", rate, cost)
    }

    pub(crate) fn charge_write(&self, collection: &TargetCollection, cost: usize) -> Result<(), Failure> {
        let Some(rate) = collection.strict_mode.write_rate_limit else { return Ok(()) };
        self.writes.charge(collection.placement().id, "Write", rate, cost)
    }

    /// Rejects a write that adds data, if the collection has reached a limit before it.
    pub(crate) async fn check_growth(
        &self,
        backend: &Backend,
        collection: &TargetCollection,
    ) -> Result<(), Failure> {
        let mode = &collection.strict_mode;
        if let Some(max) = mode.max_resident_memory_percent {
            let percent = self.memory_percent(backend, collection).await;
            if percent >= max {
                return Err(Failure::bad_request(&format!(
                    "Resident memory usage is at {percent}% of total memory, and max_resident_memory_percent is {max}"
                )));
            }
        }
        let bytes_max = mode.max_collection_vector_size_bytes.or(mode.max_collection_payload_size_bytes);
        if bytes_max.or(mode.max_points_count).is_none() {
            return Ok(());
        }
        let points = backend.count_matches(&collection.name, None).await?;
        if let Some(max) = mode.max_points_count.filter(|max| points >= *max) {
            return Err(Failure::bad_request(&format!("Max points count limit of {max} reached!")));
        }
        if bytes_max.is_none() {
            return Ok(());
        }
        let size = self.point_size(backend, collection).await?;
        for (part, mean, max) in [
            ("vector", size.vectors, mode.max_collection_vector_size_bytes),
            ("payload", size.payload, mode.max_collection_payload_size_bytes),
        ] {
            if let Some(max) = max.filter(|max| (mean * points as f64).round() >= *max as f64) {
                let mebibytes = max as f32 / (1 << 20) as f32;
                return Err(Failure::bad_request(&format!(
                    "Max {part} storage size limit of {mebibytes}MB reached!"
                )));
            }
        }
        Ok(())
    }

    async fn memory_percent(&self, backend: &Backend, collection: &TargetCollection) -> u64 {
        let id = collection.placement().id;
        if let Some(percent) = self.memory_percents.get(id) {
            return percent;
        }
        let percent = backend.api.memory_percent(collection.placement()).await;
        self.memory_percents.update(id, MEMORY_LIFETIME, percent, |cached| *cached = percent);
        percent
    }

    async fn point_size(
        &self,
        backend: &Backend,
        collection: &TargetCollection,
    ) -> Result<PointSize, Failure> {
        let id = collection.placement().id;
        // The sample of a restricted caller describes only its own points.
        let is_shared = !backend.is_restricted();
        if let Some(size) = self.point_sizes.get(id).filter(|_| is_shared) {
            return Ok(size);
        }
        let request = v1::SearchRequest {
            collection: collection.name.clone(),
            limit: Some(SAMPLE_POINTS),
            sample_seed: Some(0),
            with_payload: true,
            with_vectors: true,
            ..Default::default()
        };
        let hits = backend.search(request.into()).await?.hits;
        let mut size = PointSize::default();
        for hit in &hits {
            let record =
                record_from_encoded(|| "record".to_owned(), &hit.record).map_err(Failure::internal)?;
            let vectors: usize =
                record.vectors.iter().map(|(name, vector)| vector_bytes(collection, name, vector)).sum();
            let payload = check_values("payload", &record.payload).map_err(Failure::internal)?;
            size.vectors += vectors as f64 / hits.len() as f64;
            size.payload += payload as f64 / hits.len() as f64;
        }
        // The mean of a smaller collection changes with each write.
        if is_shared && hits.len() == SAMPLE_POINTS as usize {
            self.point_sizes.update(id, SAMPLE_LIFETIME, size, |cached| *cached = size);
        }
        Ok(size)
    }
}

fn vector_bytes(collection: &TargetCollection, stored_name: &str, vector: &Vector) -> usize {
    match (vector, collection.vector(&shown_vector(stored_name))) {
        (Vector::Sparse(pairs), _) => size_of_val(pairs.as_slice()),
        (_, Ok(field)) if field.is_uint8 => vector.value_count(),
        (_, Ok(field)) if field.spec.form.datatype() != Datatype::F32 => vector.value_count() * 2,
        _ => vector.value_count() * 4,
    }
}

impl<T> Default for ExpiringMap<T> {
    fn default() -> ExpiringMap<T> {
        ExpiringMap(Mutex::default())
    }
}

impl<T: Copy> ExpiringMap<T> {
    fn get(&self, id: CollectionId) -> Option<T> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(&id).filter(|(_, expiry)| Instant::now() < *expiry).map(|(value, _)| *value)
    }

    /// Changes a value and renews its lifetime. A new entry starts with `initial`, and evicts the expired
    /// ones.
    fn update<R>(
        &self,
        id: CollectionId,
        lifetime: Duration,
        initial: T,
        change: impl FnOnce(&mut T) -> R,
    ) -> R {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if !entries.contains_key(&id) {
            entries.retain(|_, (_, expiry)| now < *expiry);
        }
        let (value, expiry) = entries.entry(id).or_insert((initial, now));
        *expiry = now + lifetime;
        change(value)
    }
}

impl ExpiringMap<TokenBucket> {
    /// `kind` starts the text of the error.
    fn charge(&self, id: CollectionId, kind: &str, capacity: u64, cost: usize) -> Result<(), Failure> {
        let full = TokenBucket { capacity, tokens: capacity as f64, filled_at: Instant::now() };
        self.update(id, RATE_PERIOD, full, |bucket| {
            if bucket.capacity != capacity {
                *bucket = full;
            }
            bucket.consume(kind, cost as f64, Instant::now())
        })
    }
}

impl TokenBucket {
    fn consume(&mut self, kind: &str, cost: f64, now: Instant) -> Result<(), Failure> {
        let capacity = self.capacity as f64;
        let added = capacity * (now - self.filled_at).div_duration_f64(RATE_PERIOD);
        self.tokens = capacity.min(self.tokens + added);
        self.filled_at = now;
        if cost <= self.tokens {
            self.tokens -= cost;
            return Ok(());
        }
        let retry_after = (cost <= capacity).then(|| RATE_PERIOD.mul_f64((cost - self.tokens) / capacity));
        let reason = match retry_after {
            None => {
                format!(
                    ", request larger than rate limiter capacity, please try to split your request: it requires {cost} tokens, the limit is {capacity}"
                )
            }
            Some(delay) => format!(
                ": Operation requires {cost} tokens but only {:.1} were available. Retry after {}s",
                self.tokens,
                delay.as_secs_f64().ceil()
            ),
        };
        let text = format!("Rate limiting exceeded: {kind} rate limit exceeded{reason}");
        Err(Failure { retry_after, ..Failure::new(StatusCode::TOO_MANY_REQUESTS, text) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_refills_up_to_its_capacity() {
        let start = Instant::now();
        let mut bucket = TokenBucket { capacity: 4, tokens: 4.0, filled_at: start };
        for (seconds, cost, expected) in
            [(0, 4.0, Ok(())), (15, 3.0, Err(Some(30))), (45, 3.0, Ok(())), (900, 5.0, Err(None))]
        {
            let result = bucket.consume("Read", cost, start + Duration::from_secs(seconds));
            assert_eq!(result.map_err(|failure| failure.retry_seconds()), expected);
        }
    }
}
