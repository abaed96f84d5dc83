//! Admission: how many requests run at once, in which order they start, and their deadlines.
//!
//! Every request has a [`Class`]. It runs if a permit is free, else it waits in the bounded queue of its
//! class. If the queue is full, the request is rejected with `RESOURCE_EXHAUSTED` and a retry delay. A
//! released permit goes to the highest waiting class that uses less than its core share of permits, or else
//! to the highest waiting class. So a flood of one class cannot starve the others. Background work never
//! exceeds its core share: each part holds a page of records until the caller reads it, so hundreds of new
//! streams would hold hundreds of pages in memory.
//!
//! **Owners** are tenants, or keys without a tenant. Each leaves an eighth of the permits that it could get
//! to later ones, and its first request of a class may exceed the limit. Within a class, a permit goes to the
//! oldest request of the owner with the fewest permits.
//!
//! The deadline is the caller's (`grpc-timeout`) less a margin for the response, or the default. It is
//! checked before the work starts, so a request that timed out in the queue costs no work. Under overload,
//! the [`forecast`] refuses reads and writes before they wait.

pub(super) mod forecast;

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_port::budget::{QueuePlace, RequestAccount};
use flotilla_proto::api_error::ApiError;
use flotilla_proto::call_timeout;
use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::nodes::deadline::{Deadline, deadline_exceeded, subtract_margin};
use crate::nodes::metrics::QueueGauges;

const RETRY_AFTER: Duration = Duration::from_millis(250);
/// An owner may have this multiple of the permits that remain free.
const PERMITS_PER_FREE: usize = 7;

/// `None`: work of the server itself, which has no share.
type OwnerId = Option<u64>;

/// The kind of a request, in order of priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Operations on the cluster and its collections.
    System,
    /// A single read.
    Read,
    /// A single write.
    Write,
    /// A part of an import, of an export or of a comparison of replicas.
    Background,
}

impl Class {
    /// All classes, the highest priority first.
    pub const ALL: [Class; 4] = [Class::System, Class::Read, Class::Write, Class::Background];

    /// The name of the class in metrics and error messages.
    pub fn name(self) -> &'static str {
        match self {
            Class::System => "system",
            Class::Read => "read",
            Class::Write => "write",
            Class::Background => "background",
        }
    }
}

/// Whether limits can reject a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// A new request.
    New,
    /// A further step of an admitted request. It also waits in a full queue. This queue rejects new requests,
    /// which bounds the number of steps.
    Admitted,
}

/// Limits on the number of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Core share: permits that other classes cannot keep from a class for long. Also the maximum number of
    /// background tasks that run at once. Default 128, at least 1.
    pub core: usize,
    /// Maximum number of requests that run at once. Default 512, at least 1.
    pub running_max: usize,
    /// Maximum number of waiting requests per class. Default 1,000.
    pub waiting_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { core: 128, running_max: 512, waiting_max: 1_000 }
    }
}

/// Issues the permits to run requests.
#[derive(Debug)]
pub struct Admission {
    state: Mutex<AdmissionState>,
    deadline_default: Duration,
    deadline_max: Duration,
}

impl Admission {
    /// Creates an admission control. It reports the lengths of its queues in the given gauges.
    pub fn new(
        limits: Limits,
        deadline_default: Duration,
        deadline_max: Duration,
        gauges: QueueGauges,
    ) -> Admission {
        let by_class =
            |gauge_vec: &IntGaugeVec| Class::ALL.map(|class| gauge_vec.with_label_values(&[class.name()]));
        let state = AdmissionState {
            limits,
            running: [0; 4],
            lent: 0,
            owners: BTreeMap::new(),
            waiting: Default::default(),
            arrivals: 0,
            gauges: (by_class(&gauges.waiting), by_class(&gauges.running)),
        };
        Admission { state: Mutex::new(state), deadline_default, deadline_max }
    }

    /// Replaces the limits. Running and waiting requests continue.
    pub fn set_limits(&self, limits: Limits) {
        let mut state = self.state.lock();
        state.limits = limits;
        state.grant_permits();
    }

    /// Returns the deadline that the caller requests, up to the maximum, or the default.
    pub fn deadline(&self, metadata: &MetadataMap) -> Deadline {
        self.within(call_timeout::of(metadata))
    }

    /// Returns the deadline for a requested time, up to the maximum, or the default.
    pub fn within(&self, requested: Option<Duration>) -> Deadline {
        Deadline::after(subtract_margin(
            requested.map_or(self.deadline_default, |time| time.min(self.deadline_max)),
        ))
    }

    /// Returns the deadline that the caller requests, up to the maximum, if there is one.
    pub fn requested(&self, metadata: &MetadataMap) -> Option<Deadline> {
        call_timeout::of(metadata).map(|time| self.within(Some(time)))
    }

    /// Waits for a permit until the deadline.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the queue or the caller's share of it is full, `DEADLINE_EXCEEDED` if no
    /// permit is released in time.
    pub async fn acquire(&self, class: Class, deadline: Deadline) -> Result<Permit<'_>, Status> {
        self.acquire_as(Arrival::New, class, deadline).await
    }

    /// Lets one more request run while the caller waits for a model, so that a slow model blocks no other
    /// request.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if as many requests wait for models as may run and wait together, or if the
    /// caller has its share of these places.
    pub(crate) fn lend_permit(&self) -> Result<LentPermit<'_>, Status> {
        let mut state = self.state.lock();
        let lent_max = state.limits.running_max.max(1).saturating_add(state.limits.waiting_max);
        if state.lent >= lent_max {
            let what = format!("{} requests are waiting for models", state.lent);
            return Err(ApiError::Exhausted { what, retry_after: RETRY_AFTER }.into());
        }
        let place = QueuePlace::take(lent_max - state.lent)?;
        let owner = RequestAccount::current_owner();
        state.lent += 1;
        state.change_owner(owner, |permits| permits.lent += 1);
        state.grant_permits();
        Ok(LentPermit { admission: self, owner, _place: place })
    }

    /// Like [`Admission::acquire`], also for a step of an admitted request.
    pub(crate) async fn acquire_as(
        &self,
        arrival: Arrival,
        class: Class,
        deadline: Deadline,
    ) -> Result<Permit<'_>, Status> {
        if deadline.has_passed() {
            return Err(deadline_exceeded("deadline exceeded before the request started"));
        }
        let owner = RequestAccount::current_owner();
        let (_place, (position, permit_rx)) = {
            let mut state = self.state.lock();
            if state.try_start(class, owner) {
                return Ok(Permit { admission: self, class, owner });
            }
            let waiting_max = state.limits.waiting_max;
            if arrival == Arrival::New && state.waiting[class as usize].len() >= waiting_max {
                let reason = format!(
                    "the queue is full: {waiting_max} requests of class {} are waiting (server.thread_pool.queue_size)",
                    class.name()
                );
                return Err(ApiError::Exhausted { what: reason, retry_after: RETRY_AFTER }.into());
            }
            let free_places = match arrival {
                Arrival::New => waiting_max - state.waiting[class as usize].len(),
                Arrival::Admitted => usize::MAX,
            };
            (QueuePlace::take(free_places)?, state.enqueue(class, owner))
        };
        let queued = QueuedRequest { admission: self, class, owner, position };
        let is_timed_out = tokio::time::timeout_at(deadline.at(), permit_rx).await.is_err();
        // A permit may have arrived at the same moment as the timeout: then dropping `queued` releases it.
        if is_timed_out || deadline.has_passed() {
            return Err(deadline_exceeded("deadline exceeded in the request queue"));
        }
        std::mem::forget(queued);
        Ok(Permit { admission: self, class, owner })
    }
}

/// The permission to run one request; released when dropped.
#[derive(Debug)]
pub struct Permit<'a> {
    admission: &'a Admission,
    class: Class,
    owner: OwnerId,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.admission.state.lock().release(self.class, self.owner);
    }
}

/// See [`Admission::lend_permit`]. After it is dropped, new requests wait until the running ones are within
/// the limit again.
pub(crate) struct LentPermit<'a> {
    admission: &'a Admission,
    owner: OwnerId,
    _place: QueuePlace,
}

impl Drop for LentPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.lent -= 1;
        state.change_owner(self.owner, |permits| permits.lent -= 1);
    }
}

/// A position in a queue. When dropped, it leaves the queue, or releases a permit that it already received.
struct QueuedRequest<'a> {
    admission: &'a Admission,
    class: Class,
    owner: OwnerId,
    position: u64,
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        if state.waiting[self.class as usize].remove(&(self.owner, self.position)).is_none() {
            state.release(self.class, self.owner);
        }
        state.update_gauges(self.class);
    }
}

/// Running and waiting requests. Invariant: no waiting request may run.
#[derive(Debug)]
struct AdmissionState {
    limits: Limits,
    running: [usize; 4],
    /// Number of running requests that wait for a model.
    lent: usize,
    /// Only the owners with permits.
    owners: BTreeMap<OwnerId, OwnerPermits>,
    /// By owner and position.
    waiting: [BTreeMap<(OwnerId, u64), oneshot::Sender<()>>; 4],
    /// Number of requests that ever waited; used as the queue position.
    arrivals: u64,
    gauges: ([IntGauge; 4], [IntGauge; 4]),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OwnerPermits {
    running: [usize; 4],
    lent: usize,
}

impl OwnerPermits {
    fn total(self) -> usize {
        self.running.iter().sum::<usize>().saturating_sub(self.lent)
    }
}

impl AdmissionState {
    fn has_core(&self, class: Class) -> bool {
        self.running[class as usize] < self.limits.core.max(1)
    }

    fn permits_of(&self, owner: OwnerId) -> OwnerPermits {
        self.owners.get(&owner).copied().unwrap_or_default()
    }

    fn change_owner(&mut self, owner: OwnerId, change: impl FnOnce(&mut OwnerPermits)) {
        let permits = self.owners.entry(owner).or_default();
        change(permits);
        if *permits == OwnerPermits::default() {
            self.owners.remove(&owner);
        }
    }

    /// Whether another request of this class and owner may run.
    fn may_run(&self, class: Class, owner: OwnerId) -> bool {
        let permits = self.permits_of(owner);
        let in_class = permits.running[class as usize];
        let fits = |owned: usize, running: usize, limit: usize| match owner {
            None => running < limit,
            Some(_) if in_class == 0 || owned == 0 => running / 2 < limit,
            Some(_) => owned / PERMITS_PER_FREE < limit.saturating_sub(running + 1),
        };
        let limit = self.limits.running_max.max(1).saturating_add(self.lent);
        fits(permits.total(), self.running.iter().sum(), limit)
            && (class != Class::Background
                || fits(in_class, self.running[class as usize], self.limits.core.max(1)))
    }

    /// Takes a permit if one is free.
    fn try_start(&mut self, class: Class, owner: OwnerId) -> bool {
        let is_allowed = self.may_run(class, owner);
        if is_allowed {
            self.start(class, owner);
        }
        is_allowed
    }

    fn start(&mut self, class: Class, owner: OwnerId) {
        self.running[class as usize] += 1;
        self.change_owner(owner, |permits| permits.running[class as usize] += 1);
        self.update_gauges(class);
    }

    fn enqueue(&mut self, class: Class, owner: OwnerId) -> (u64, oneshot::Receiver<()>) {
        let (permit_tx, permit_rx) = oneshot::channel();
        self.arrivals += 1;
        self.waiting[class as usize].insert((owner, self.arrivals), permit_tx);
        self.update_gauges(class);
        (self.arrivals, permit_rx)
    }

    fn release(&mut self, class: Class, owner: OwnerId) {
        self.running[class as usize] -= 1;
        self.change_owner(owner, |permits| permits.running[class as usize] -= 1);
        self.grant_permits();
        self.update_gauges(class);
    }

    /// Returns the key of the waiting request that starts next in its class, if any may run.
    fn next_in(&self, class: Class) -> Option<(OwnerId, u64)> {
        let waiting = &self.waiting[class as usize];
        let oldest_of_each = std::iter::successors(waiting.keys().next().copied(), |(owner, _)| {
            waiting.range((*owner, u64::MAX)..).next().map(|(key, _)| *key)
        });
        let allowed = oldest_of_each.filter(|(owner, _)| self.may_run(class, *owner));
        allowed.min_by_key(|(owner, position)| (self.permits_of(*owner).total(), *position))
    }

    /// Passes the free permits to waiting requests.
    fn grant_permits(&mut self) {
        while self.waiting.iter().any(|waiting| !waiting.is_empty()) {
            let candidates = Class::ALL.into_iter().filter_map(|class| Some((class, self.next_in(class)?)));
            let Some((class, key)) = candidates.min_by_key(|(class, _)| !self.has_core(*class)) else {
                return;
            };
            if let Some(permit_tx) = self.waiting[class as usize].remove(&key) {
                self.start(class, key.0);
                // A request that was just cancelled releases the permit itself.
                let _ = permit_tx.send(());
            }
        }
    }

    fn update_gauges(&self, class: Class) {
        self.gauges.0[class as usize].set(self.waiting[class as usize].len().try_into().unwrap_or(i64::MAX));
        self.gauges.1[class as usize].set(self.running[class as usize].try_into().unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests;
