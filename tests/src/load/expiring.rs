//! Records that expire: the last few keys of a workload, with times to live that follow from the upserted
//! value.
//!
//! The value of an upsert determines whether its record expires and when, so a read can verify the expiry
//! time. An upsert without an expiry time removes the old one, and a patch keeps it. A record expires when
//! the leader proposes the expiry by its own clock: not before its time, apart from clock errors, and
//! possibly later. The history therefore contains the expiry as a write of unknown outcome that begins at the
//! earliest possible moment.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flotilla_proto::v1;
use rand::RngExt as _;

use super::{Client, wire_key};
use crate::history::{Key, NEVER, Operation, OperationKind, Outcome};
use crate::seed::generator;

/// Number of keys with records that expire.
const EXPIRING_KEYS: Key = 4;
/// Range of the times to live that end during a test, in milliseconds.
const SHORT_TTL_MS: std::ops::Range<u64> = 50..1_500;
/// A time to live that exceeds the duration of a test and all clock errors.
const LONG_TTL: Duration = Duration::from_secs(4 * 3_600);
/// Rounding error: the expiry time and the current time are both rounded to whole milliseconds.
const ROUNDING_ERROR: Duration = Duration::from_millis(2);

impl Client {
    /// Returns the first key with records that expire. All later keys have such records too.
    pub(super) fn first_expiring_key(&self) -> Key {
        self.work.keys.saturating_sub(EXPIRING_KEYS) + 1
    }

    /// Returns the time to live of the record that an upsert creates, or `None` if the record does not
    /// expire.
    pub(super) fn time_to_live(&self, key: Key, value: u64) -> Option<Duration> {
        let mut rng = generator(value ^ 0x11fe);
        let ttl = match rng.random_range(0..4) {
            0 => None,
            1 => Some(LONG_TTL),
            _ => Some(Duration::from_millis(rng.random_range(SHORT_TTL_MS))),
        };
        ttl.filter(|_| (self.first_expiring_key()..=self.work.keys).contains(&key))
    }

    /// Sets the expiry times in an upsert request: relative to the leader's clock for a single record,
    /// otherwise absolute by the client's clock.
    pub(super) fn set_expiry_times(&self, request: &mut v1::UpsertRequest, keys: &[Key], value: u64) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for (record, key) in request.records.iter_mut().zip(keys) {
            let Some(ttl) = self.time_to_live(*key, value) else { continue };
            if keys.len() == 1 {
                request.ttl_ms = millis(ttl);
            } else {
                record.expires_at_ms = Some(millis(now + ttl));
            }
        }
    }

    /// Returns the possible expiries of the upserted records as writes of unknown outcome.
    pub(super) fn expiry_operations(&self, operations: &[Operation]) -> Vec<Operation> {
        // The clocks of two different leaders may set the expiry time and check it.
        let margin = self.work.clock_error_max * 2 + ROUNDING_ERROR;
        let expiry = |write: &Operation| {
            let (OperationKind::Upsert(value) | OperationKind::UpsertIf(value, _)) = write.kind else {
                return None;
            };
            let ttl = self.time_to_live(write.key, value)?.saturating_sub(margin);
            let invoked = write.invoked.saturating_add(u64::try_from(ttl.as_micros()).unwrap_or(NEVER));
            let kind = OperationKind::Expire(value);
            let outcome = Outcome::Unknown;
            let returned = NEVER;
            Some(Operation { kind, outcome, invoked, returned, position: None, ..*write })
        };
        operations.iter().filter(|write| write.outcome != Outcome::Failed).filter_map(expiry).collect()
    }

    /// Returns the keys with records that expire soon or should have expired, allowing for clock errors.
    ///
    /// # Errors
    /// Returns the error of the read.
    pub async fn keys_about_to_expire(&mut self) -> Result<Vec<Key>, tonic::Status> {
        let keys = (self.first_expiring_key()..=self.work.keys).map(wire_key).collect();
        let collection = self.work.collection.clone();
        let response = self.api().get(v1::GetRequest { collection, keys, ..Default::default() }).await?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let soon = millis(now.saturating_sub(self.work.clock_error_max)) + SHORT_TTL_MS.end;
        let expires_soon = |record: &&v1::Record| record.expires_at_ms.is_some_and(|expiry| expiry < soon);
        Ok(self.test_keys(response.records.iter().filter(expires_soon).map(|record| &record.key)))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
