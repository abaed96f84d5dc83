//! The role of a process in a cluster, from the keys `cluster.*` and `replication.*`.
//!
//! All members can share one file: `cluster.shards` lists the shards, `cluster.shard_id` selects the entry of
//! this process, and `flotilla up --config FILE` starts the configured role. A shard with a new folder joins
//! the cluster through `replication.master_address`, through the other shards, or through the members that
//! the router at `cluster.router_address` returns. The first shard creates the cluster when all others have
//! answered that they belong to none. Flags override all of these keys.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, anyhow};
use flotilla_node::server::Bootstrap;

use super::problem_list::ProblemList;
use super::sections::{ClusterMode, Config, ReplicationRole};
use super::settings::Settings;
use super::shards::host_and_port;

/// Default port for other nodes.
pub const PEER_PORT: u16 = 15_003;

/// Checks the addresses of a key, or of a flag such as `--seed`.
///
/// # Errors
/// If one of them is not `host:port`, for example because it contains a scheme.
pub fn check_addresses(flag: &str, addresses: &[String]) -> anyhow::Result<()> {
    let result = addresses.iter().try_for_each(|address| host_and_port(address).map(drop));
    result.map_err(|error| anyhow!("{flag}: {error}"))
}

/// Returns the number at the end of a shard's name: a number, or the name of a pod (`db-shard-2`).
///
/// # Errors
/// If the name does not end in a number.
pub fn ordinal(text: &str) -> anyhow::Result<u32> {
    let digits = text.rsplit('-').next().unwrap_or(text);
    digits.parse().with_context(|| format!("`{text}` does not end in a number"))
}

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// The whole database in one process.
    Standalone,
    /// A shard node.
    Shard,
    /// A read replica, which does not vote.
    Replica,
    /// A router, which stores no records.
    Router,
}

impl MemberRole {
    /// The keys that determine the role.
    pub const KEYS: [&str; 4] =
        ["cluster.enabled", "cluster.mode", "replication.enabled", "replication.role"];

    /// Returns the role that `settings` describe.
    pub fn of(settings: &Settings) -> MemberRole {
        let Config { cluster, replication, .. } = Config::from(settings);
        match (cluster.mode, replication.role) {
            _ if !cluster.enabled && !replication.enabled => MemberRole::Standalone,
            (ClusterMode::Router, _) => MemberRole::Router,
            (ClusterMode::Shard, ReplicationRole::Replica) => MemberRole::Replica,
            (ClusterMode::Shard, ReplicationRole::Master) => MemberRole::Shard,
        }
    }
}

/// The configured role of this process in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// Determines whether the process stores records, and whether its replicas vote.
    pub kind: MemberRole,
    /// The address for connections of other members.
    pub peer_address: SocketAddr,
    /// Members to join through, as `host:port` of their peer ports.
    pub seeds: Vec<String>,
    /// A router that can return further members, as `host:port`.
    pub router: Option<String>,
    /// Nodes that a router asks for the placement map, as `host:port` of their data ports.
    pub nodes: Vec<String>,
    /// The shard id.
    pub ordinal: Option<u32>,
    /// Host name or address under which other members reach this process.
    pub host: Option<String>,
    /// Relative share of the replicas.
    pub weight: f64,
    /// Whether this process may create the cluster.
    pub bootstrap: Bootstrap,
}

impl Member {
    /// Returns the role that `settings` describe for a process that listens on `bind`.
    ///
    /// # Errors
    /// If keys contradict each other, or a required key is missing. Contains all problems.
    pub fn of(settings: &Settings, bind: IpAddr) -> anyhow::Result<Member> {
        let mut problems = ProblemList::default();
        let Config { cluster, replication, .. } = Config::from(settings);
        let kind = MemberRole::of(settings);
        if kind == MemberRole::Router && replication.role == ReplicationRole::Replica {
            problems.add("cluster.mode is router and replication.role is replica: a router stores no data");
        }
        let peer_address = replication.bind_address.and_then(|text| {
            let address = match text.strip_prefix("localhost:") {
                Some(port) => format!("127.0.0.1:{port}").parse(),
                None => text.parse::<SocketAddr>(),
            };
            problems.record(address.map_err(|_| {
                anyhow!("replication.bind_address: must be an IP address and a port, got {text}")
            }))
        });
        let peer_address = peer_address.unwrap_or(SocketAddr::new(bind, PEER_PORT));
        let shard_id = cluster.shard_id;
        let ordinal = shard_id.as_deref().map(ordinal).transpose().context("cluster.shard_id");
        let ordinal = problems.record(ordinal).flatten();
        let shards = settings.shards();
        let own_shard = shards.iter().find(|shard| Some(shard.id) == ordinal);
        let has_invalid_id = shard_id.is_some() && ordinal.is_none();
        if kind == MemberRole::Shard && !shards.is_empty() && own_shard.is_none() && !has_invalid_id {
            problems.add(format!(
                "cluster.shard_id: must be the id of one of cluster.shards, got {}",
                shard_id.as_deref().unwrap_or("nothing")
            ));
        }
        // All shards use the same peer port.
        let others = shards.iter().filter(|shard| Some(shard.id) != ordinal);
        let others = others.map(|shard| format!("{}:{}", shard.host(), peer_address.port()));
        let master = replication.master_address;
        problems.record(check_addresses("replication.master_address", master.as_slice()));
        let router = cluster.router_address;
        if let Some(url) = &router {
            let address = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
            problems.record(check_addresses("cluster.router_address", &[address.to_owned()]));
        }
        // Without the list, the first shard cannot ask the others. A router without a map also occurs in an
        // outage.
        let first_shard = shards.iter().map(|shard| shard.id).min();
        let is_first = kind == MemberRole::Shard
            && master.is_none()
            && first_shard.is_some_and(|id| ordinal == Some(id));
        problems.into_result()?;
        Ok(Member {
            kind,
            peer_address,
            seeds: master.into_iter().chain(others).collect(),
            router,
            nodes: shards.iter().map(|shard| shard.address.clone()).collect(),
            ordinal,
            host: own_shard.map(|shard| shard.host().trim_matches(['[', ']']).to_owned()),
            weight: own_shard.map_or(1.0, |shard| shard.weight),
            bootstrap: if is_first { Bootstrap::AllSeedsNew } else { Bootstrap::Never },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn member(text: &str) -> Result<Member, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f.yaml");
        std::fs::write(&file, text).unwrap();
        let settings =
            Settings::load(Some(&file), std::iter::empty(), &[]).map_err(|error| error.to_string())?;
        Member::of(&settings, IpAddr::from([127, 0, 0, 1])).map_err(|error| format!("{error:#}"))
    }

    const SHARDS: &str =
        "  shards:\n    - {id: 1, address: \"b:15002\", weight: 2}\n    - {id: 0, address: \"a:15002\"}\n";

    #[test]
    fn one_shard_list_configures_every_member() {
        let router = member(&format!("cluster:\n  enabled: true\n  mode: router\n{SHARDS}")).unwrap();
        assert_eq!(
            (router.kind, router.nodes),
            (MemberRole::Router, vec!["b:15002".to_owned(), "a:15002".to_owned()])
        );
        let first = member(&format!("cluster:\n  enabled: true\n  shard_id: db-0\n{SHARDS}")).unwrap();
        assert_eq!((first.kind, first.ordinal), (MemberRole::Shard, Some(0)));
        assert_eq!(first.bootstrap, Bootstrap::AllSeedsNew);
        assert_eq!((first.seeds, first.weight), (vec!["b:15003".to_owned()], 1.0));
        let second = member(&format!(
            "replication:\n  bind_address: 127.0.0.2:7\ncluster:\n  enabled: true\n  shard_id: 1\n{SHARDS}"
        ))
        .unwrap();
        assert_eq!((second.bootstrap, second.weight), (Bootstrap::Never, 2.0));
        assert_eq!(second.host.as_deref(), Some("b"));
        assert_eq!(second.seeds, ["a:7"]);
    }

    #[test]
    fn localhost_is_an_address_to_listen_on() {
        let member = member("server: {bind: localhost}\nreplication: {bind_address: \"localhost:7\"}\n");
        assert_eq!(member.unwrap().peer_address, SocketAddr::from(([127, 0, 0, 1], 7)));
    }

    #[test]
    fn disabled_cluster_runs_standalone() {
        let replica = "replication:\n  enabled: true\n  role: replica\n  master_address: a:15003\n";
        let replica = member(replica).unwrap();
        assert_eq!((replica.kind, replica.seeds), (MemberRole::Replica, vec!["a:15003".to_owned()]));
        assert_eq!(
            member(&format!("cluster:\n  shard_id: 0\n{SHARDS}")).unwrap().kind,
            MemberRole::Standalone
        );
        assert_eq!(member("").unwrap().kind, MemberRole::Standalone);
    }

    #[test]
    fn invalid_member_config_is_rejected() {
        for (text, expected) in [
            (
                "cluster:\n  enabled: true\n  mode: router\nreplication:\n  role: replica\n",
                "a router stores no data",
            ),
            ("cluster:\n  shards: []\n", "cluster.shards: must be 1 to 1024 shards, got 0"),
            ("cluster:\n  shards:\n    - {id: 0}\n", "cluster.shards: 0: address is missing"),
            ("cluster:\n  shards:\n    - {id: 0, address: a}\n", "must be host:port, got a"),
            (
                "cluster:\n  shards:\n    - {id: 0, address: \"a:1\", weight: 0}\n",
                "weight must be above 0, got 0",
            ),
            ("cluster:\n  shards:\n    - {id: 0, adress: \"a:1\"}\n", "unknown `adress`"),
            ("cluster:\n  shards: \"0=a:1, 0=b:1\"\n", "0=b:1 and 0=a:1 have the same id"),
            ("cluster:\n  shard_id: here\n", "cluster.shard_id: `here` does not end in a number"),
            ("replication:\n  master_address: a\n", "replication.master_address: must be host:port, got a"),
            ("replication:\n  master_address: http://a:1\n", "must be host:port, got http://a:1"),
            (
                "replication:\n  bind_address: a:1\n",
                "replication.bind_address: must be an IP address and a port, got a:1",
            ),
        ] {
            let error = member(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = member(&format!("cluster:\n  enabled: true\n  shard_id: 7\n{SHARDS}")).unwrap_err();
        assert!(error.contains("must be the id of one of cluster.shards, got 7"), "{error}");
    }

    #[test]
    fn addresses_of_members_have_no_scheme() {
        let check = |address: &str| {
            check_addresses("--seed", &[address.to_owned()]).map_err(|error| error.to_string())
        };
        for address in ["db-0.db:15003", "127.0.0.1:15003", "[::1]:15003"] {
            assert_eq!(check(address), Ok(()));
        }
        for address in
            ["http://127.0.0.1:15003", "https://db-0.db:15003", "db-0.db", "db-0.db:15003/", ":15003"]
        {
            assert_eq!(check(address), Err(format!("--seed: must be host:port, got {address}")));
        }
        let router =
            "replication:\n  enabled: true\n  role: replica\ncluster:\n  router_address: https://a:15010\n";
        assert_eq!(member(router).unwrap().router.as_deref(), Some("https://a:15010"));
    }
}
