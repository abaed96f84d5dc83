//! Runs a whole cluster as real processes: shard nodes, replicas and routers, each with its own ports and
//! data folder.
//!
//! [`Cluster::start`] starts the processes and waits until every member is in the placement map. Tests can
//! kill, pause, drain and restart each [`Member`] with the same ports and folder. The harness keeps the logs
//! of all members and prints them when the test fails. Queries about internal state (leaders, applied log
//! indexes) go to the status call of the nodes, not to a router.
//!
//! By default everything runs on loopback. Other members can reach nodes through proxies that inject link
//! faults ([`member::Links`]). On a [`network::Network`] each node has its own address, and tests can cut the
//! links between nodes.

pub mod disk;
pub mod member;
pub mod memory;
mod moves;
pub mod network;
pub mod ports;
pub mod tracer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use flotilla_proto::{peer, v1};

use self::disk::Disk;
use self::member::{LaunchOptions, Member, Role};
use self::network::Network;
use crate::api::Api;
use crate::process::InFlight;
use crate::wait::eventually;

/// Timeout for elections, joins and catching up.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);
/// Number of log lines per member that a failing test prints.
const LOG_LINES: usize = 40;
/// Names a folder to which a failing test writes the full logs.
const LOGS_VARIABLE: &str = "FLOTILLA_TEST_LOGS";

/// The members and settings of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of shard nodes.
    pub nodes: usize,
    /// Number of learner-only nodes.
    pub replicas: usize,
    /// Number of routers.
    pub routers: usize,
    /// Configuration file of every node, as YAML.
    pub settings: &'static str,
    /// Environment variables of every process.
    pub environment: Vec<(&'static str, String)>,
    /// An existing data folder for the first node.
    pub first_folder: Option<PathBuf>,
    /// Data folders outside the cluster's own folder, by node index.
    pub data_folders: BTreeMap<usize, PathBuf>,
    /// Whether other members reach each node through a proxy that can inject link faults.
    pub has_links: bool,
    /// Whether shard nodes have ordinals, which equal their indexes.
    pub has_ordinals: bool,
    /// Whether the cluster balances itself, as it does by default. Most tests choose the moves themselves.
    pub is_balanced: bool,
    /// Another binary for the first start of the members, such as the previous release.
    pub first_binary: Option<PathBuf>,
}

impl ClusterOptions {
    /// A cluster with this number of members and the default settings.
    pub fn with_members(nodes: usize, replicas: usize, routers: usize) -> ClusterOptions {
        ClusterOptions {
            nodes,
            replicas,
            routers,
            settings: "",
            environment: vec![],
            first_folder: None,
            data_folders: BTreeMap::new(),
            has_links: false,
            has_ordinals: false,
            is_balanced: false,
            first_binary: None,
        }
    }
}

/// A running cluster. Dropping it ends all of its processes.
pub struct Cluster {
    launch: LaunchOptions,
    dir: tempfile::TempDir,
    data_folders: BTreeMap<usize, PathBuf>,
    nodes: Vec<Member>,
    routers: Vec<Member>,
}

impl Cluster {
    /// Starts a cluster on loopback and waits until all members are in the placement map.
    ///
    /// # Errors
    /// Returns an error if a process does not become ready or does not join.
    pub async fn start(binary: &Path, options: ClusterOptions) -> anyhow::Result<Cluster> {
        Cluster::start_on(binary, options, None).await
    }

    /// Starts a cluster on a network with links that tests can cut.
    ///
    /// # Errors
    /// Returns an error if a process does not become ready or does not join.
    pub async fn start_on(
        binary: &Path,
        options: ClusterOptions,
        network: Option<Network>,
    ) -> anyhow::Result<Cluster> {
        let dir = tempfile::tempdir().context("cannot create a temporary folder")?;
        let config = dir.path().join("flotilla.yaml");
        std::fs::write(&config, options.settings).context("cannot write the settings")?;
        let later_binary = binary;
        let binary = options.first_binary.as_deref().unwrap_or(binary).to_owned();
        let mut environment = options.environment.clone();
        if !options.is_balanced {
            environment.push(("FLOTILLA_CLUSTER_AUTO_BALANCE", "false".to_owned()));
        }
        let ClusterOptions { has_links, has_ordinals, .. } = options;
        let launch = LaunchOptions { binary, config, environment, network, has_links, has_ordinals };
        let data_folders = options.data_folders.clone();
        let mut cluster = Cluster { launch, dir, data_folders, nodes: vec![], routers: vec![] };
        cluster.add_first(options.first_folder.clone()).await?;
        let roles = std::iter::repeat_n(Role::Node, options.nodes.saturating_sub(1));
        let roles: Vec<Role> = roles.chain(std::iter::repeat_n(Role::Replica, options.replicas)).collect();
        cluster.add(&roles).await?;
        for _ in 0..options.routers {
            cluster.add_router().await?;
        }
        if options.routers > 0 {
            cluster.wait_until_complete(options.nodes + options.replicas).await?;
        }
        cluster.launch.binary = later_binary.to_owned();
        Ok(cluster)
    }

    async fn add_first(&mut self, folder: Option<PathBuf>) -> anyhow::Result<()> {
        let folder = folder.unwrap_or_else(|| self.folder(0));
        let mut first = Member::new(Role::Node, 0, folder, vec!["--bootstrap".to_owned()]);
        first.start(&mut self.launch).await?;
        self.nodes.push(first);
        Ok(())
    }

    fn folder(&self, index: usize) -> PathBuf {
        let default_folder = || self.dir.path().join(format!("node-{index}"));
        self.data_folders.get(&index).cloned().unwrap_or_else(default_folder)
    }

    /// Starts nodes and replicas at the same time, which join through the first node. Returns their indexes.
    ///
    /// # Errors
    /// Returns an error if one does not become ready.
    pub async fn add(&mut self, roles: &[Role]) -> anyhow::Result<Vec<usize>> {
        let seeds = vec!["--seed".to_owned(), self.nodes[0].advertised().1.to_string()];
        let begin = self.nodes.len();
        for role in roles {
            let index = self.nodes.len();
            let folder = self.folder(index);
            let mut member = Member::new(*role, index, folder, seeds.clone());
            member.spawn(&mut self.launch)?;
            self.nodes.push(member);
        }
        for index in begin..self.nodes.len() {
            self.nodes[index].ready(&mut self.launch).await?;
        }
        Ok((begin..self.nodes.len()).collect())
    }

    /// Starts a router that has the addresses of all shard nodes. Returns its index.
    ///
    /// # Errors
    /// Returns an error if it does not become ready.
    pub async fn add_router(&mut self) -> anyhow::Result<usize> {
        let index = self.routers.len();
        let shards = self.nodes.iter().filter(|node| node.role() == Role::Node);
        let node_args =
            shards.flat_map(|node| ["--node".to_owned(), node.advertised().0.to_string()]).collect();
        let folder = self.dir.path().join(format!("router-{index}"));
        let mut router = Member::new(Role::Router, index, folder, node_args);
        router.start(&mut self.launch).await?;
        self.routers.push(router);
        Ok(index)
    }

    /// Waits until the placement map contains `nodes` nodes, and the meta group has all voters: 3 shard
    /// nodes, or 1 if there are fewer.
    async fn wait_until_complete(&self, nodes: usize) -> anyhow::Result<()> {
        let shards = self.nodes.iter().filter(|node| node.role() == Role::Node).count();
        let client = self.client().await?.with_deadline(Duration::from_secs(5));
        let voters = if shards < 3 { 1 } else { 3 };
        let condition = format!("the placement map contains {nodes} nodes, the meta group {voters}");
        eventually(&condition, SETTLE_TIMEOUT, async || {
            let map = client.placement().await.ok()?;
            (map.nodes.len() == nodes && map.meta.len() >= voters).then_some(())
        })
        .await
    }

    /// Returns a node or replica by index. Shard nodes come first.
    pub fn node(&self, index: usize) -> &Member {
        &self.nodes[index]
    }

    /// Replaces [`ClusterOptions::settings`] for all later starts.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn replace_settings(&self, settings: &str) -> anyhow::Result<()> {
        std::fs::write(self.dir.path().join("flotilla.yaml"), settings).context("cannot write the settings")
    }

    /// Returns all nodes and replicas.
    pub fn nodes(&self) -> &[Member] {
        &self.nodes
    }

    /// Returns a router by its index. Panics if it does not exist.
    pub fn router(&self, index: usize) -> &Member {
        &self.routers[index]
    }

    /// Returns the URLs of all routers.
    pub fn urls(&self) -> Vec<String> {
        self.routers.iter().map(Member::url).collect()
    }

    /// Connects to the first router.
    ///
    /// # Errors
    /// Returns an error if the router does not answer.
    pub async fn client(&self) -> anyhow::Result<Api> {
        Api::connect(&self.routers[0].url()).await
    }

    /// Returns the network if the cluster does not run on loopback.
    pub fn network(&self) -> Option<&Network> {
        self.launch.network.as_ref()
    }

    /// Kills a node or replica with SIGKILL.
    pub fn kill9(&mut self, index: usize) {
        self.nodes[index].kill9();
    }

    /// Kills a router with SIGKILL.
    pub fn kill9_router(&mut self, index: usize) {
        self.routers[index].kill9();
    }

    /// Returns whether the process of a running node has exited by itself.
    pub fn has_exited(&mut self, index: usize) -> bool {
        self.nodes[index].has_ended()
    }

    /// Sends SIGSTOP. The process keeps its connections but does not run.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn pause(&self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].pause()
    }

    /// Returns the panics in the logs of all nodes and routers: the line with the location and the line with
    /// the message.
    pub fn panics(&self) -> Vec<String> {
        let panics_of = |member: &Member| {
            let log = member.log();
            let lines: Vec<&str> = log.lines().collect();
            let matches = (0..lines.len()).filter(|i| lines[*i].contains("panicked at"));
            matches.map(|i| lines[i..lines.len().min(i + 2)].join(" ")).collect::<Vec<_>>()
        };
        self.nodes.iter().chain(&self.routers).flat_map(panics_of).collect()
    }

    /// Cuts the power of a disk and of the nodes that use it, then mounts the disk again. The nodes stay
    /// down.
    ///
    /// The processes are frozen first, because a machine without power does not observe the failure of its
    /// disk. Otherwise a sync that is in progress when ext4 shuts down may succeed although its data is lost
    /// (observed with Linux 6.18 in about 10 % of cuts).
    ///
    /// # Errors
    /// Returns an error if one of the nodes is not running, or if the host does not support power cuts.
    pub fn power_cut(&mut self, disk: &Disk, indexes: &[usize]) -> anyhow::Result<()> {
        disk.cut_after(|| {
            indexes.iter().try_for_each(|index| self.nodes[*index].freeze(InFlight::DiskCalls))
        })?;
        indexes.iter().for_each(|index| self.kill9(*index));
        disk.restore_power()
    }

    /// Cuts the power of a node's disk while the node keeps running. No system call of the node is in
    /// progress during the cut (see [`Cluster::power_cut`]).
    ///
    /// # Errors
    /// Returns an error if the node is not running, or if the host does not support power cuts.
    pub fn fail_disk(&self, disk: &Disk, index: usize) -> anyhow::Result<()> {
        disk.cut_after(|| self.nodes[index].freeze(InFlight::Nothing))?;
        self.resume(index)
    }

    /// Sends SIGCONT to a paused node.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn resume(&self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].resume()
    }

    /// Sends SIGTERM and waits until the node has drained.
    ///
    /// # Errors
    /// Returns an error if the node does not exit cleanly before the timeout.
    pub async fn terminate(&mut self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].terminate().await
    }

    /// Restarts a node that has exited, with the same folder and ports.
    ///
    /// # Errors
    /// Returns an error if the node does not become ready.
    pub async fn restart(&mut self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].start(&mut self.launch).await
    }

    /// Like [`Cluster::restart`], but does not wait until the node is ready.
    ///
    /// # Errors
    /// Returns an error if the process cannot be started.
    pub fn spawn_node(&mut self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].spawn(&mut self.launch)
    }

    /// Deletes the data folder of a node that has exited, and restarts the node with the same command. It
    /// joins with a new id.
    ///
    /// # Errors
    /// Returns an error if the folder cannot be deleted, or if the node does not become ready.
    pub async fn restart_without_data(&mut self, index: usize) -> anyhow::Result<()> {
        self.nodes[index].delete_data()?;
        self.restart(index).await
    }

    /// Restarts a router that has exited, with the same port.
    ///
    /// # Errors
    /// Returns an error if the router does not become ready.
    pub async fn restart_router(&mut self, index: usize) -> anyhow::Result<()> {
        self.routers[index].start(&mut self.launch).await
    }

    /// Restarts all nodes that have exited, at the same time. No node may depend on another one to become
    /// ready first.
    ///
    /// # Errors
    /// Returns an error if one does not become ready.
    pub async fn restart_all(&mut self) -> anyhow::Result<()> {
        let ended: Vec<usize> =
            (0..self.nodes.len()).filter(|index| !self.nodes[*index].is_running()).collect();
        for index in &ended {
            self.nodes[*index].spawn(&mut self.launch)?;
        }
        for index in ended {
            self.nodes[index].ready(&mut self.launch).await?;
        }
        Ok(())
    }

    /// Returns the replica status of each running node, by node id. Nodes that do not answer are missing.
    pub async fn statuses(&self) -> BTreeMap<u64, peer::StatusResponse> {
        let requests = self.nodes.iter().filter(|node| node.is_running()).map(Member::status);
        let responses = futures::future::join_all(requests).await;
        responses.into_iter().flatten().map(|status| (status.node, status)).collect()
    }

    /// Returns the leader node of each partition, as reported by the nodes. Group 0, if reported, is the meta
    /// group.
    pub async fn leaders(&self) -> BTreeMap<u64, u64> {
        let mut leaders = BTreeMap::new();
        for (node, status) in self.statuses().await {
            let leads = status.replicas.iter().filter(|replica| replica.is_leader);
            leaders.extend(leads.map(|replica| (replica.partition, node)));
        }
        leaders
    }

    /// Returns the index of the node with this id.
    ///
    /// # Errors
    /// Returns an error if no node has the id.
    pub fn index_of(&self, id: u64) -> anyhow::Result<usize> {
        let index = self.nodes.iter().position(|node| node.id() == id);
        index.with_context(|| format!("no node of the cluster has the id {id}"))
    }

    /// Returns the index of the node that leads most partitions of a collection.
    ///
    /// # Errors
    /// Returns an error if a partition has no leader before the timeout.
    pub async fn node_with_most_leaders(&self, collection: &str) -> anyhow::Result<usize> {
        let leaders = self.wait_for_leaders(collection, &[]).await?;
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        leaders.values().for_each(|node| *counts.entry(*node).or_default() += 1);
        let busiest =
            counts.iter().max_by_key(|(_, count)| **count).context("the collection has no partitions")?;
        self.index_of(*busiest.0)
    }

    /// Waits until every partition of a collection has a leader that is not in `excluded`. Returns the
    /// leaders by partition.
    ///
    /// # Errors
    /// Returns an error on timeout.
    pub async fn wait_for_leaders(
        &self,
        collection: &str,
        excluded: &[usize],
    ) -> anyhow::Result<BTreeMap<u64, u64>> {
        let placement = self.placement(collection).await?;
        let partitions: BTreeSet<u64> = placement.partitions.iter().map(|partition| partition.id).collect();
        let excluded: Vec<u64> = excluded.iter().map(|index| self.nodes[*index].id()).collect();
        eventually("every partition has a leader", SETTLE_TIMEOUT, async || {
            let mut leaders = self.leaders().await;
            leaders.retain(|partition, node| partitions.contains(partition) && !excluded.contains(node));
            (leaders.len() == partitions.len()).then_some(leaders)
        })
        .await
    }

    /// Measures the time until every partition of a collection has a leader other than the node `old_leader`.
    ///
    /// # Errors
    /// Returns an error on timeout.
    pub async fn measure_failover(&self, collection: &str, old_leader: usize) -> anyhow::Result<Duration> {
        let begin = Instant::now();
        self.wait_for_leaders(collection, &[old_leader]).await?;
        Ok(begin.elapsed())
    }

    /// Returns the placement of a collection's partitions.
    ///
    /// # Errors
    /// Returns an error if the router does not answer before the timeout.
    pub async fn placement(&self, collection: &str) -> anyhow::Result<v1::CollectionPlacement> {
        let client = self.client().await?.with_deadline(Duration::from_secs(5));
        eventually(&format!("the router returns the placement of {collection}"), SETTLE_TIMEOUT, async || {
            let map = client.placement().await.ok()?;
            let has_name = |c: &v1::CollectionPlacement| {
                let spec = c.collection.as_ref().and_then(|collection| collection.spec.as_ref());
                spec.is_some_and(|spec| spec.name == collection)
            };
            map.collections.into_iter().find(has_name)
        })
        .await
    }

    /// Waits until all replicas of a collection have applied the same log index. Requires that all nodes run
    /// and no client writes.
    ///
    /// # Errors
    /// Returns an error on timeout, with the state of the replicas that differ.
    pub async fn wait_until_caught_up(&self, collection: &str) -> anyhow::Result<()> {
        let mut last = String::new();
        let result = eventually("all replicas have applied the same log index", SETTLE_TIMEOUT, async || {
            let placement = self.placement(collection).await.ok()?;
            let statuses = self.statuses().await;
            last = describe_lagging_replicas(&placement, &statuses)?;
            last.is_empty().then_some(())
        })
        .await;
        result.with_context(|| last)
    }

    /// Compares the replicas through the cluster's own `verify` call. Repeats the call until every replica
    /// returns a digest.
    ///
    /// # Errors
    /// Returns an error if replicas differ, or if one does not answer before the timeout.
    pub async fn verify_replicas(&self, collection: &str) -> anyhow::Result<()> {
        let client = self.client().await?.with_deadline(Duration::from_secs(20));
        let mut last = String::new();
        let result = eventually("every replica returns a digest", SETTLE_TIMEOUT, async || {
            let placement = self.placement(collection).await.ok()?;
            let expected: usize =
                placement.partitions.iter().map(|p| p.replicas.len() + p.learners.len()).sum();
            let responses = client.verify(collection, true).await;
            last = format!("expected {expected} digests: {responses:?}");
            let digests: Vec<v1::ReplicaDigest> =
                responses.ok()?.into_iter().flat_map(|a| a.replicas).collect();
            let is_complete =
                digests.len() >= expected && digests.iter().all(|digest| digest.error.is_empty());
            is_complete.then_some(digests)
        })
        .await;
        let mut by_partition: BTreeMap<u64, BTreeSet<(u64, String)>> = BTreeMap::new();
        for digest in result.with_context(|| last)? {
            let partition_digests = by_partition.entry(digest.partition).or_default();
            partition_digests.insert((digest.log_index, digest.digest));
        }
        let differ = by_partition.iter().find(|(_, digests)| digests.len() != 1);
        ensure!(differ.is_none(), "replicas differ: {differ:?}");
        Ok(())
    }
}

/// Describes the replicas that differ from the others of their partition. Returns `None` if a node reports no
/// status.
fn describe_lagging_replicas(
    placement: &v1::CollectionPlacement,
    statuses: &BTreeMap<u64, peer::StatusResponse>,
) -> Option<String> {
    let mut description = String::new();
    for partition in &placement.partitions {
        let mut applied = BTreeMap::new();
        for node in partition.replicas.iter().chain(&partition.learners) {
            let replica = statuses.get(node)?.replicas.iter().find(|r| r.partition == partition.id);
            applied.insert(*node, replica.map(|r| (r.applied, r.records, r.quarantined.clone())));
        }
        let first = applied.values().next()?;
        let is_healthy = first.as_ref().is_some_and(|(_, _, quarantined)| quarantined.is_empty());
        if !is_healthy || applied.values().any(|other| other != first) {
            description += &format!("partition {}: (applied, records) by node: {applied:?}\n", partition.id);
        }
    }
    Some(description)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let folder = std::env::var_os(LOGS_VARIABLE).map(PathBuf::from);
        for member in self.nodes.iter().chain(&self.routers) {
            let log = member.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {}: the last of {} lines", member.name(), lines.len());
            eprintln!("{}", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
            if let Some(folder) = &folder {
                // Best effort: the test fails already.
                let _ = std::fs::create_dir_all(folder);
                let _ = std::fs::write(folder.join(format!("{}.log", member.name())), &log);
            }
        }
    }
}
