//! Writes to a collection, branches it, undoes and promotes, while a watcher follows it.
//!
//! **The oracle: each state equals the model's.** One client performs all changes, one after the other, and
//! repeats each write until it succeeds. So the model has the exact state of each moment and of each branch.
//! A call with an unknown outcome must have had its whole effect or none. The history may end early, because
//! disks fill up and clocks jump, but only with an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::api::{self, Api};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::workload::{AdminRequest, POLL_INTERVAL, RunState, collection_name};

/// The collection. The names of its branches start with this one.
pub const COLLECTION: &str = "sim-past";
const KEYS: u64 = 40;
const BRANCHES_MAX: usize = 2;
const PAUSE: Duration = Duration::from_millis(10);

/// The field `value` of each key. No value is written twice.
type Records = BTreeMap<u64, i64>;

/// The observations of a run.
#[derive(Debug, Default)]
pub struct BranchChecks {
    /// The first difference from the model.
    pub violation: Option<String>,
    /// Number of successful operations, by kind.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Returns the schema of [`COLLECTION`].
pub fn collection(seed: u64) -> v1::CollectionSpec {
    let spec = api::collection(COLLECTION, 2, vec![("value", v1::FieldType::Integer)]);
    v1::CollectionSpec { partitions: 1 + (seed / 5 % 3) as u32, ..spec }
}

fn entry_of(record: &v1::Record) -> (u64, i64) {
    let key = record.key.as_ref().map_or(u64::MAX, |key| api::sort_key(key).1);
    (key, api::int_of(record, "value").unwrap_or(-1))
}

fn count(state: &RunState, kind: &'static str) {
    *state.branches.lock().counts.entry(kind).or_default() += 1;
}

fn report(state: &RunState, violation: String) {
    tracing::warn!(violation, "a state differs from the model");
    state.branches.lock().violation.get_or_insert(violation);
}

/// Runs until the clients must stop. Then checks all states, and deletes them.
pub async fn run(seed: u64, routers: Vec<Api>, state: Arc<RunState>) {
    let mut author = Author {
        routers: &routers,
        state: &state,
        rng: SmallRng::seed_from_u64(seed ^ 0x0b7a_9c4e),
        serial: 0,
        records: Records::new(),
        moments: Vec::new(),
        branches: Vec::new(),
    };
    let watched = Mutex::new(None);
    let work = async {
        while !state.must_stop_clients.load(Ordering::SeqCst) {
            author.step().await;
            sleep(PAUSE).await;
        }
        author.check("the last state", COLLECTION, &[&author.records]).await;
        while watched.lock().as_ref() != Some(&author.records) {
            state.set_unmet_condition(format!(
                "the watcher has {:?}, not {:?}",
                watched.lock(),
                author.records
            ));
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = work => {}
        () = watch(&routers, &state, &watched) => {}
    }
    while !author.branches.is_empty() {
        author.remove_branch().await;
    }
    author.remove_all().await;
}

/// Maintains a copy of the collection, and publishes each complete state.
async fn watch(routers: &[Api], state: &RunState, complete: &Mutex<Option<Records>>) {
    let mut records = Records::new();
    let mut request = v1::ChangesRequest {
        collection: COLLECTION.into(),
        follow: true,
        limit: 7,
        wait_ms: 500,
        with_previous: true,
        ..Default::default()
    };
    for router in routers.iter().cycle() {
        match router.changes(request.clone()).await {
            Ok(page) => {
                for change in &page.changes {
                    let (key, value) = change.record.as_ref().map(entry_of).unwrap_or_default();
                    let previous = match change.kind() {
                        v1::ChangeKind::Removed => records.remove(&key),
                        _ => records.insert(key, value),
                    };
                    if previous != change.previous.as_ref().map(|record| entry_of(record).1) {
                        report(state, format!("the watcher had {previous:?} before {change:?}"));
                    }
                    count(state, "changes");
                }
                if page.is_complete {
                    *complete.lock() = Some(records.clone());
                }
                request.next = page.next;
            }
            Err(status) if status.code() == Code::FailedPrecondition => {
                tracing::info!(%status, "the watcher starts again");
                count(state, "watch-restarts");
                records.clear();
                request.next.clear();
                sleep(POLL_INTERVAL).await;
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
        sleep(PAUSE).await;
    }
}

/// The only client that changes the collection and its branches.
struct Author<'a> {
    routers: &'a [Api],
    state: &'a RunState,
    rng: SmallRng,
    serial: u64,
    records: Records,
    /// The moments before destructive calls.
    moments: Vec<(String, Records)>,
    branches: Vec<(String, Records)>,
}

impl Author<'_> {
    async fn step(&mut self) {
        match self.rng.random_range(0..40) {
            0..=19 => {
                let (written, request) = self.random_upsert(COLLECTION);
                self.upsert(request).await;
                self.records.extend(written);
            }
            20..=25 => self.delete().await,
            26..=30 => self.read_moment().await,
            31..=33 => self.branch().await,
            34..=35 => self.undo().await,
            36..=37 => self.promote().await,
            38 if self.branches.len() < BRANCHES_MAX => {
                let partitions = self.rng.random_range(2..=4);
                let growth = v1::AddPartitions { collection: COLLECTION.into(), partitions };
                self.state.admin_requests.lock().push(AdminRequest::Plan(Goal::AddPartitions(growth)));
            }
            _ => self.remove_branch().await,
        }
    }

    fn router(&mut self) -> Api {
        self.routers[self.rng.random_range(0..self.routers.len())].clone()
    }

    fn request_id(&mut self) -> Option<v1::RequestId> {
        self.serial += 1;
        Some(v1::RequestId { client: 0xb7a9, serial: self.serial })
    }

    /// Repeats a call with all routers. Also returns whether the first attempt has succeeded.
    async fn until_success<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Api) -> Result<T, Status>,
    ) -> (T, bool) {
        let mut attempt = 0;
        loop {
            match call(self.routers[(attempt + self.serial as usize) % self.routers.len()].clone()).await {
                Ok(response) => return (response, attempt == 0),
                Err(error) => self.state.set_unmet_condition(format!("{action} failed: {error}")),
            }
            attempt += 1;
            sleep(POLL_INTERVAL).await;
        }
    }

    fn random_upsert(&mut self, collection: &str) -> (Records, v1::UpsertRequest) {
        let request = self.request_id();
        let written: Records = (0..8).map(|_| (self.rng.random_range(0..KEYS), self.serial as i64)).collect();
        let record = |(key, value): (&u64, &i64)| {
            api::record(api::number_key(*key), vec![1.0, *value as f32], vec![("value", api::int(*value))])
        };
        let records = written.iter().map(record).collect();
        (written, v1::UpsertRequest { collection: collection.into(), records, request, ..Default::default() })
    }

    async fn upsert(&self, request: v1::UpsertRequest) {
        self.until_success("an upsert", async |router| router.upsert(request.clone()).await).await;
    }

    /// Deletes the older records.
    async fn delete(&mut self) {
        let limit = self.serial as i64 - self.rng.random_range(0..6);
        let filter = api::between("value", None, Some(api::int(limit)));
        let request = v1::DeleteRequest {
            sync_term: 0,
            undo_step: 0,
            collection: COLLECTION.into(),
            target: Some(v1::delete_request::Target::Filter(filter)),
            request: self.request_id(),
            permanent: false,
        };
        let (response, is_first) =
            self.until_success("a delete", async |router| router.delete(request.clone()).await).await;
        // A failed attempt can have been applied without a moment before it.
        if is_first && !response.undo.is_empty() {
            self.moments.push((response.undo, self.records.clone()));
        }
        self.records.retain(|_, value| *value >= limit);
    }

    /// Returns the records, which must equal one of the expected states.
    async fn check(&self, subject: &str, name: &str, expected: &[&Records]) -> Records {
        let (records, _) =
            self.until_success("a scan", async |router| router.scan_all(name, None).await).await;
        let records = records.iter().map(entry_of).collect();
        if !expected.contains(&&records) {
            report(self.state, format!("{subject} `{name}` has {records:?}, expected one of {expected:?}"));
        }
        records
    }

    async fn read_moment(&mut self) {
        let Some((moment, expected)) = self.moments.choose(&mut self.rng).cloned() else { return };
        let Ok(records) = self.router().scan_all(&format!("{COLLECTION}@{moment}"), None).await else {
            return;
        };
        let records: Records = records.iter().map(entry_of).collect();
        if records != expected {
            report(self.state, format!("the moment {moment} has {records:?}, expected {expected:?}"));
        }
        count(self.state, "past-reads");
    }

    /// Returns the name of the branch, unless the call fails.
    async fn create_branch(&mut self, source: String) -> Option<String> {
        self.serial += 1;
        let name = format!("{COLLECTION}-{}", self.serial);
        let created = self.router().branch(v1::BranchRequest { source, name: name.clone() }).await;
        created.inspect_err(|status| tracing::info!(%status, "no branch")).ok().map(|_| name)
    }

    async fn branch(&mut self) {
        if self.branches.len() == BRANCHES_MAX {
            return self.remove_branch().await;
        }
        let moment = self.moments.choose(&mut self.rng).filter(|_| self.rng.random());
        let moment = moment.map(|(moment, records)| (format!("{COLLECTION}@{moment}"), records.clone()));
        let (source, mut records) = moment.unwrap_or_else(|| (COLLECTION.to_owned(), self.records.clone()));
        let Some(name) = self.create_branch(source).await else { return };
        let (written, request) = self.random_upsert(&name);
        self.upsert(request).await;
        records.extend(written);
        self.branches.push((name, records));
        count(self.state, "branches");
    }

    async fn remove_branch(&mut self) {
        if !self.branches.is_empty() {
            let (name, records) = self.branches.remove(0);
            self.check("the branch", &name, &[&records]).await;
            self.remove(&name).await;
        }
    }

    async fn remove(&self, name: &str) {
        let request =
            v1::DeleteCollectionRequest { name: name.into(), permanent: true, ..Default::default() };
        let call = async |router: Api| match router.drop_collection(request.clone()).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        };
        self.until_success("a deletion", call).await;
    }

    /// Also removes the branches of failed calls, and the replaced collections.
    async fn remove_all(&self) {
        let (map, _) = self.until_success("reading the map", async |router| router.placement().await).await;
        let names = map.collections.iter().filter_map(collection_name);
        let mut names: Vec<_> = names.filter(|name| name.starts_with(COLLECTION)).collect();
        // A permanent deletion requires that the branches are gone.
        names.sort_by_key(|name| (!name[COLLECTION.len()..].starts_with('-'), name.len()));
        for name in names {
            self.remove(name).await;
        }
    }

    /// Gives the collection a new epoch, so that a failed call cannot replace it later.
    async fn end_failed_calls(&mut self) {
        self.serial += 1;
        let annotations = [("serial".to_owned(), self.serial.to_string())].into();
        let request =
            v1::UpdateCollectionRequest { name: COLLECTION.into(), annotations, ..Default::default() };
        self.until_success("an update", async |router| router.update(request.clone()).await).await;
    }

    async fn undo(&mut self) {
        let Some((to, expected)) = self.moments.choose(&mut self.rng).cloned() else { return };
        match self.router().undo(v1::UndoRequest { name: COLLECTION.into(), to, ..Default::default() }).await
        {
            Ok(response) => {
                self.check("after an undo,", COLLECTION, &[&expected]).await;
                self.moments.push((response.undo, std::mem::replace(&mut self.records, expected)));
                count(self.state, "undos");
            }
            Err(status) => {
                tracing::info!(%status, "no undo");
                self.end_failed_calls().await;
                self.records =
                    self.check("after a failed undo,", COLLECTION, &[&expected, &self.records]).await;
            }
        }
    }

    /// Promotes a changed branch during a write to its parent. The write must survive in any case.
    async fn promote(&mut self) {
        let Some(name) = self.create_branch(COLLECTION.to_owned()).await else { return };
        let (written, request) = self.random_upsert(&name);
        self.upsert(request).await;
        let mut promoted = self.records.clone();
        promoted.extend(written);
        let (written, request) = self.random_upsert(COLLECTION);
        let delay = Duration::from_millis(self.rng.random_range(0..150));
        let router = self.router();
        let write = async {
            sleep(delay).await;
            self.upsert(request).await;
        };
        let (result, ()) =
            tokio::join!(router.promote(v1::PromoteRequest { name: name.clone(), force: false }), write);
        promoted.extend(written.clone());
        self.records.extend(written);
        self.records = if result.is_ok() {
            count(self.state, "promotions");
            self.check("after a promotion,", COLLECTION, &[&promoted]).await
        } else {
            self.end_failed_calls().await;
            self.remove(&name).await;
            self.check("after a failed promotion,", COLLECTION, &[&promoted, &self.records]).await
        };
    }
}
