//! The label and the stage of a request, for the list of running requests and for the log of slow ones.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_proto::access::Caller;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Account, CURRENT, RequestAccount};
use crate::poll_clock::recent_time;

/// The stage outside of the operations of a request: it converts a message, or waits for its client.
pub const TRANSFER_STAGE: &str = "transfer";

/// Describes a request, or its latest step, to operators.
#[derive(Debug, Default)]
pub struct RequestLabel {
    /// The name in metrics, such as `search`.
    pub operation: &'static str,
    /// The name in the cluster. Empty if the request concerns no single collection.
    pub collection: String,
    /// `None` on a server without authentication.
    pub caller: Option<Arc<Caller>>,
}

impl RequestLabel {
    /// Empty on a server without authentication.
    pub fn caller_name(&self) -> &str {
        self.caller.as_ref().map_or("", |caller| &caller.name)
    }

    /// Empty for a caller without a tenant.
    pub fn tenant(&self) -> &str {
        self.caller.as_ref().and_then(|caller| caller.tenant.as_deref()).unwrap_or_default()
    }
}

/// The state of a running request. Concurrent steps overwrite each other's label and stage.
#[derive(Clone, Debug)]
pub struct RequestProgress {
    /// Unique within the process.
    pub id: u64,
    /// The label of the latest step.
    pub label: Arc<RequestLabel>,
    /// The start of the first step.
    pub started: Instant,
    /// The running stage.
    pub stage: &'static str,
    stage_started: Instant,
    longest: (Duration, &'static str),
}

impl RequestProgress {
    /// Returns the stage with the longest time so far, which can be the running one.
    pub fn longest_stage(&self) -> &'static str {
        self.longest_at(Instant::now()).1
    }

    fn longest_at(&self, now: Instant) -> (Duration, &'static str) {
        let time = now - self.stage_started;
        if time >= self.longest.0 && self.stage != TRANSFER_STAGE { (time, self.stage) } else { self.longest }
    }
}

/// The requests of a process that have a label.
#[derive(Debug, Default)]
pub struct RequestList(pub(super) Mutex<BTreeMap<u64, Weak<Account>>>);

impl RequestList {
    /// Returns the requests, oldest first.
    pub fn accounts(&self) -> Vec<RequestAccount> {
        self.0.lock().values().filter_map(Weak::upgrade).map(RequestAccount).collect()
    }
}

impl RequestAccount {
    /// Labels the current request. The [`RequestList`] contains it until its response is sent.
    pub fn set_label(label: Arc<RequestLabel>) {
        let _ = CURRENT.try_with(|RequestAccount(account)| match &mut *account.progress.lock() {
            Some(progress) => progress.label = label,
            empty => {
                let started = recent_time();
                *empty = Some(RequestProgress {
                    id: account.id,
                    label,
                    started,
                    stage: TRANSFER_STAGE,
                    stage_started: started,
                    longest: (Duration::ZERO, TRANSFER_STAGE),
                });
                account.budget.running.0.lock().insert(account.id, Arc::downgrade(account));
            }
        });
    }

    /// Ends the running stage of the current request, and starts the next one.
    pub fn set_stage(stage: &'static str) {
        let _ = CURRENT.try_with(|account| {
            if let Some(progress) =
                account.0.progress.lock().as_mut().filter(|progress| progress.stage != stage)
            {
                let now = recent_time();
                progress.longest = progress.longest_at(now);
                progress.stage = stage;
                progress.stage_started = now;
            }
        });
    }

    /// Returns `None` for a request without a label.
    pub fn progress(&self) -> Option<RequestProgress> {
        self.0.progress.lock().clone()
    }
}
