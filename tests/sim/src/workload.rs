//! The host of the clients: creates the collections, runs the workload during the faults, and checks the
//! final state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::v1;
use flotilla_proto::v1::plan_request::Goal;
use flotilla_tests::api::Api;
use flotilla_tests::history::Recorder;
use flotilla_tests::load::{self, Client, KeyOwners, WorkloadOptions};
use flotilla_tests::seed::Seed;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Endpoint;

use crate::backups::{self, BackupHistory, BackupOperator};
use crate::branches::{self, BranchChecks};
use crate::focus::Focus;
use crate::host::DATA;
use crate::plan::Plan;
use crate::{aliases, bugs, net, slowness};

/// The collection that all clients use.
pub const COLLECTION: &str = "sim";
/// The collection with groups that are replaced, in some plans.
pub const GROUPS: &str = "sim-groups";
/// The initial number of partitions of [`GROUPS`].
pub const GROUP_PARTITIONS: u32 = 2;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of the run, shared by the fault injector, the clients and the checks.
#[derive(Debug, Default)]
pub struct RunState {
    /// Whether the collections exist.
    pub is_ready: AtomicBool,
    /// Whether the clients must stop because the faults are over.
    pub must_stop_clients: AtomicBool,
    /// Whether all final checks passed.
    pub is_done: AtomicBool,
    /// The condition that is currently not met.
    pub unmet_condition: Mutex<String>,
    /// Pending requests of an operator.
    pub admin_requests: Mutex<Vec<AdminRequest>>,
    /// Whether a request is being planned or applied.
    pub is_planning: AtomicBool,
    /// The largest number of replicas that hibernated at the same time.
    pub hibernating_max: AtomicU64,
    /// How often a running node closed an idle replica.
    pub closed_replicas: AtomicU64,
    /// The results of completed requests.
    pub applied: Mutex<Vec<String>>,
    /// The backups and restores so far.
    pub backups: Mutex<BackupHistory>,
    /// The checks of branches and moments so far.
    pub branches: Mutex<BranchChecks>,
    /// Whether the backups and restores after the final checks have succeeded.
    pub are_backups_done: AtomicBool,
    /// Number of acknowledged switches of the alias.
    pub alias_switches: AtomicU64,
    /// The first value that has crossed from one collection to another.
    pub crossed_values: Mutex<Option<String>>,
    /// The error of an oracle in [`slowness`].
    pub violation: Mutex<Option<String>>,
    /// The replication factor that [`COLLECTION`] should have.
    pub replication_factor: AtomicU32,
    /// The goal that a self-running cluster has not reached after the faults.
    pub missing_goal: Mutex<Option<String>>,
}

/// An administrative request.
#[derive(Clone, Debug)]
pub enum AdminRequest {
    /// Plans and applies a goal.
    Plan(Goal),
    /// Scales to this number of shard nodes. `None` cancels the scaling.
    Scale(Option<u32>),
}

impl RunState {
    /// Stores the reason for the error message of a timeout.
    pub fn set_unmet_condition(&self, condition: impl Into<String>) {
        let condition = condition.into();
        tracing::debug!(condition, "a condition is not met");
        *self.unmet_condition.lock() = condition;
    }
}

/// Connects to the router with this number.
pub fn api(router: usize) -> Api {
    let uri = format!("http://router{router}:{DATA}");
    let endpoint = Endpoint::from_shared(uri).unwrap_or_else(|_| Endpoint::from_static("http://router1"));
    let endpoint = endpoint
        .connect_timeout(Duration::from_secs(1))
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2))
        .keep_alive_while_idle(true);
    Api::from_channel(net::connect(&endpoint)).with_deadline(CALL_TIMEOUT)
}

/// Runs the program of the host.
pub async fn run(plan: Plan, state: Arc<RunState>, recorder: Arc<Recorder>) -> turmoil::Result {
    let routers: Vec<Api> = (1..=plan.routers).map(api).collect();
    state.replication_factor.store(plan.nodes.min(3) as u32, Ordering::SeqCst);
    set_up(&plan, &state, &routers).await;
    if plan.self_running.is_some() {
        tokio::spawn(follow_replication_factor(routers[0].clone(), state.clone()));
    }
    let work = WorkloadOptions {
        clients: plan.clients,
        keys: plan.keys,
        pause: plan.pause,
        deadline: CALL_TIMEOUT,
        clock_error_max: plan.clock_error_max(),
        groups: plan.has_groups.then(|| GROUPS.to_owned()),
        hides_missing_partitions: bugs::has(bugs::COVERAGE_HIDES_MISSING),
        ..WorkloadOptions::on_collection(COLLECTION)
    };
    let owners = owners(&state, &routers[0], &work).await;
    let seed = Seed::fixed(plan.seed);
    let mut clients = Vec::new();
    let start = tokio::time::Instant::now();
    for number in 0..plan.clients {
        let only_reads = matches!(Focus::of(plan.seed), Some(Focus::FollowerReads)) && number % 3 > 0;
        let mut client = Client::from_connections(&recorder, routers.clone(), &seed, &work);
        let state = state.clone();
        let plan = plan.clone();
        clients.push(tokio::spawn(async move {
            while !state.must_stop_clients.load(Ordering::SeqCst) {
                if only_reads {
                    client.get(None).await;
                } else {
                    client.step().await;
                }
                tokio::time::sleep(client.pause() + plan.rest_at(start.elapsed())).await;
            }
        }));
    }
    if plan.has_aliases {
        clients.push(tokio::spawn(aliases::run(routers.clone(), state.clone())));
    }
    match Focus::of(plan.seed) {
        Some(Focus::SlowImport) => clients.push(tokio::spawn(slowness::import(api(1), state.clone()))),
        Some(Focus::WrongClocks) => {
            clients.push(tokio::spawn(slowness::undo_to_true_times(plan.clone(), api(1), state.clone())));
        }
        _ => {}
    }
    let operator = tokio::spawn(execute_admin_requests(routers.clone(), state.clone()));
    let clients = async {
        if plan.has_branches {
            branches::run(plan.seed, routers.clone(), state.clone()).await;
        }
        for client in clients {
            client.await?;
        }
        Ok::<(), tokio::task::JoinError>(())
    };
    let mut backups = None;
    if plan.has_backups {
        let reader = Client::from_connections(&recorder, routers.clone(), &seed, &work);
        let created =
            BackupOperator::new(&plan, &state, &recorder, [api(1), api(plan.routers)], reader).await?;
        backups.insert(created).run_during(clients).await?;
    } else {
        clients.await?;
    }
    operator.abort();
    check_final_state(&plan, &state, &routers, &recorder, &seed, &work).await?;
    if plan.has_aliases {
        aliases::check_final_state(&routers[0], &state).await;
    }
    owners.record_moved_keys(&self::owners(&state, &routers[0], &work).await, &recorder);
    state.is_done.store(true, Ordering::SeqCst);
    if let Some(backups) = backups {
        backups.finish().await;
        state.are_backups_done.store(true, Ordering::SeqCst);
    }
    Ok(())
}

/// Returns the current owners of the keys. Retries until it succeeds.
async fn owners(state: &RunState, router: &Api, work: &WorkloadOptions) -> KeyOwners {
    loop {
        match KeyOwners::load(router, &work.collection, work.keys).await {
            Ok(owners) => return owners,
            Err(error) => state.set_unmet_condition(format!("the owners of the keys are unknown: {error}")),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for all members and creates the collections.
async fn set_up(plan: &Plan, state: &RunState, routers: &[Api]) {
    loop {
        let members = routers[0].placement().await.map_or(0, |map| map.nodes.len());
        if members == plan.nodes + plan.learners {
            match create_collections(plan, &routers[0]).await {
                Ok(()) => break,
                Err(error) => state.set_unmet_condition(format!("creating a collection failed: {error}")),
            }
        } else {
            state.set_unmet_condition(format!("{members} members"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    state.set_unmet_condition("");
    state.is_ready.store(true, Ordering::SeqCst);
}

async fn create_collections(plan: &Plan, router: &Api) -> Result<(), Status> {
    let groups = plan.has_groups.then(|| load::group_collection(GROUPS, GROUP_PARTITIONS));
    let sequence = plan.has_backups.then(backups::sequence_collection);
    let aliased = aliases::COLLECTIONS.into_iter().filter(|_| plan.has_aliases).map(aliases::collection);
    let specs = [load::collection(COLLECTION, plan.partitions)].into_iter().chain(groups).chain(sequence);
    for spec in specs.chain(aliased).chain(plan.has_branches.then(|| branches::collection(plan.seed))) {
        let spec = v1::CollectionSpec { replication_factor: plan.nodes.min(3) as u32, ..spec };
        match router.create(v1::CreateCollectionRequest { spec: Some(spec), exist_ok: false }).await {
            Err(error) if error.code() != tonic::Code::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    if plan.has_aliases {
        aliases::set_up(router).await?;
    }
    Ok(())
}

/// Sets each new replication factor. Compares it with the map, because a call that has timed out can take
/// effect later.
async fn follow_replication_factor(router: Api, state: Arc<RunState>) {
    let initial = state.replication_factor.load(Ordering::SeqCst);
    while state.replication_factor.load(Ordering::SeqCst) == initial {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        let replication_factor = Some(state.replication_factor.load(Ordering::SeqCst));
        let map = router.placement().await.unwrap_or_default();
        let mut specs =
            map.collections.iter().filter_map(|placement| placement.collection.as_ref()?.spec.as_ref());
        if specs.any(|spec| spec.name == COLLECTION && Some(spec.replication_factor) != replication_factor) {
            let name = COLLECTION.to_owned();
            let update = v1::UpdateCollectionRequest { name, replication_factor, ..Default::default() };
            if let Err(error) = router.update(update).await {
                tracing::info!(%error, "changing the replication factor failed");
            }
        }
        tokio::time::sleep(POLL_INTERVAL * 4).await;
    }
}

/// Executes the administrative requests one by one. Tries all routers until one succeeds.
async fn execute_admin_requests(routers: Vec<Api>, state: Arc<RunState>) {
    loop {
        let admin_request = state.admin_requests.lock().pop();
        if let Some(admin_request) = admin_request {
            state.is_planning.store(true, Ordering::SeqCst);
            for router in routers.iter().cycle().take(20) {
                if let Ok(applied) = execute(router, &admin_request).await {
                    state.applied.lock().push(applied);
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            state.is_planning.store(false, Ordering::SeqCst);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn execute(router: &Api, admin_request: &AdminRequest) -> Result<String, Status> {
    match admin_request {
        AdminRequest::Plan(goal) => {
            let request = v1::PlanRequest { goal: Some(goal.clone()) };
            let plan = router.plan(request.clone()).await?;
            let apply = v1::ApplyRequest { plan: Some(request), epoch: plan.epoch };
            Ok(format!("{:?}", router.apply(apply).await?.moves))
        }
        AdminRequest::Scale(to) => {
            let status = router.scale(v1::ScaleRequest { to: *to }).await?.status;
            Ok(format!("{to:?} nodes: {:?}", status.map(|status| status.leaving)))
        }
    }
}

/// Checks the cluster after the faults: replicas are equal, the meta group accepts a change, expired records
/// are deleted, and every key can be read.
async fn check_final_state(
    plan: &Plan,
    state: &RunState,
    routers: &[Api],
    recorder: &Arc<Recorder>,
    seed: &Seed,
    work: &WorkloadOptions,
) -> turmoil::Result {
    loop {
        let missing_goal = state.missing_goal.lock().clone();
        let result = match missing_goal {
            Some(goal) => Err(goal),
            None => check_placement(plan, &routers[0]).await,
        };
        match result {
            Ok(()) => break,
            Err(error) => state.set_unmet_condition(error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let resume = v1::ControlRequest { control: v1::MoveControl::Resume.into(), ..Default::default() };
    while let Err(error) = routers[0].control(resume).await {
        state.set_unmet_condition(format!("the meta group accepts no change: {error}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut reader = Client::from_connections(recorder, routers.to_vec(), seed, work);
    loop {
        match reader.keys_about_to_expire().await {
            Ok(keys) if keys.is_empty() => break,
            Ok(keys) => state.set_unmet_condition(format!("expired records still exist: keys {keys:?}")),
            Err(error) => {
                state.set_unmet_condition(format!("reading the records that expire failed: {error}"))
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    state.set_unmet_condition("reading every key");
    loop {
        let before = recorder.update(|history| history.acknowledged());
        let calls = reader.get_all().await + 1;
        reader.scan().await;
        if recorder.update(|history| history.acknowledged()) == before + calls {
            break;
        }
    }
    Ok(())
}

/// Returns the name of the collection.
pub fn collection_name(placement: &v1::CollectionPlacement) -> Option<&str> {
    Some(placement.collection.as_ref()?.spec.as_ref()?.name.as_str())
}

async fn check_placement(plan: &Plan, router: &Api) -> Result<(), String> {
    let optional = [plan.has_groups.then_some(GROUPS), plan.has_backups.then_some(backups::SEQUENCE)];
    let aliased = aliases::COLLECTIONS.into_iter().filter(|_| plan.has_aliases);
    for collection in [COLLECTION].into_iter().chain(optional.into_iter().flatten()).chain(aliased) {
        compare_replicas(router, collection).await?;
    }
    if plan.self_running.is_some() {
        let health = router.nodes(v1::NodesRequest::default()).await.map_err(|error| error.to_string())?;
        if let Some(problem) = health.problems.first() {
            return Err(format!("the cluster is not fully replicated: {problem}"));
        }
    }
    check_drained(router).await
}

/// Checks that draining nodes have no replicas left.
async fn check_drained(router: &Api) -> Result<(), String> {
    let map = router.placement().await.map_err(|error| format!("no map: {error}"))?;
    let is_leaving = |node: &&v1::Node| node.state() == v1::NodeState::Draining;
    let leaving: BTreeSet<u64> = map.nodes.iter().filter(is_leaving).map(|node| node.id).collect();
    let mut partitions = map.collections.iter().flat_map(|collection| &collection.partitions);
    match partitions.find(|partition| partition.replicas.iter().any(|node| leaving.contains(node))) {
        Some(partition) => Err(format!("nodes {leaving:?} are not drained: partition {partition:?}")),
        None => Ok(()),
    }
}

/// Checks that every replica returns a digest and that all replicas of a partition are equal.
async fn compare_replicas(router: &Api, name: &str) -> Result<(), String> {
    let map = router.placement().await.map_err(|error| format!("no map: {error}"))?;
    let collection = map
        .collections
        .iter()
        .find(|c| collection_name(c) == Some(name))
        .ok_or_else(|| format!("collection {name} does not exist"))?;
    let mut by_partition: BTreeMap<u64, BTreeSet<(u64, String)>> = BTreeMap::new();
    let responses = router.verify(name, true).await.map_err(|error| format!("no digests: {error}"))?;
    let digests: Vec<v1::ReplicaDigest> =
        responses.into_iter().flat_map(|response| response.replicas).collect();
    let expected: usize = collection.partitions.iter().map(|p| p.replicas.len() + p.learners.len()).sum();
    if digests.len() < expected {
        return Err(format!("{} of {expected} replicas return a digest", digests.len()));
    }
    for digest in digests {
        if !digest.error.is_empty() {
            return Err(format!("partition {} on node {}: {}", digest.partition, digest.node, digest.error));
        }
        by_partition.entry(digest.partition).or_default().insert((digest.log_index, digest.digest));
    }
    match by_partition.iter().find(|(_, digests)| digests.len() != 1) {
        Some(differ) => Err(format!("replicas differ: {differ:?}")),
        None => Ok(()),
    }
}
